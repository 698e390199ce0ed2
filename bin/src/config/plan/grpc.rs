//! The settings of the gRPC ports, from which proxies such as Envoy get their configuration.
//!
//! Version 0.3.0 accepted any value of these settings, and an upgrade must not stop an agent. An
//! unusable address therefore only causes a warning, and its port stays closed.

use std::net::SocketAddr;

use net_tokio::{envoy::GrpcConfig, start::AgentConfig};

use super::{
    http::{UNIX, sockets},
    values::{Context, Mode, Result, covers, listen},
};
use crate::config::settings::Settings;

/// The default gRPC port in `-dev` mode. In normal mode, gRPC is off by default.
const DEV_PORT: i64 = 8502;

/// Sets the gRPC listen addresses. `agent.tls` must be filled in already. `used` has the addresses
/// on which other parts of the agent listen.
pub(super) fn plan(
    s: &Settings,
    cx: &mut Context<'_>,
    agent: &mut AgentConfig,
    mut used: Vec<(&'static str, SocketAddr)>,
) {
    let default = if cx.mode == Mode::Dev { DEV_PORT } else { -1 };
    let plain = (("addresses.grpc", &s.grpc_addr), ("ports.grpc", s.grpc_port.unwrap_or(default)));
    let secure = (
        ("addresses.grpc_tls", &s.grpc_tls_addr),
        ("ports.grpc_tls", s.grpc_tls_port.unwrap_or(-1)),
    );
    // Decide whether `ports.grpc` itself uses TLS, as in Consul before 1.14, which had no
    // `ports.grpc_tls`. Later versions refuse TLS settings with `ports.grpc` alone, so a file with
    // that combination must have been written for the old behavior.
    // An adoption gives HTTPS a certificate, which must not change what Envoy finds on this port.
    let is_https_own = s.adopted.ca_file.is_none()
        || agent.tls.https.cert_file.is_some()
        || s.issues_certificates
        || s.wants_certificate;
    let is_wanted = s.tls_grpc.cert_file.is_some()
        || agent.tls.grpc.verify_incoming
        || s.grpc_has_issued == Some(true)
        || is_https_own && !agent.http.https_addrs.is_empty();
    let is_single = is_wanted && s.grpc_port.is_some() && s.grpc_tls_port.is_none();
    let has_certificate = agent.tls.grpc.cert_file.is_some() || agent.tls.grpc.issued.is_some();
    let all = [(secure, true), (plain, is_single)];
    for ((addr, port), is_tls) in all.into_iter().filter(|((_, port), _)| port.1 > 0) {
        let key = port.0;
        let mut found = GrpcConfig::default();
        let problem = match addresses(s, cx, addr, port, &mut found) {
            Err(e) => Some(e.to_string()),
            Ok(()) if is_tls && !has_certificate => {
                Some("there is no certificate; set cert_file and key_file, or auto_encrypt".into())
            }
            Ok(()) if is_tls && !found.sockets.is_empty() => {
                Some(format!("a Unix socket cannot have TLS; use IP addresses in {}", addr.0))
            }
            Ok(()) => used
                .iter()
                .find(|(_, a)| found.addrs.iter().any(|b| covers(a, b) || covers(b, a)))
                .map(|(other, _)| format!("{other} is the same port")),
        };
        if let Some(problem) = problem {
            cx.warn(format!("{key} has no effect: {problem}"));
            continue;
        }
        used.extend(found.addrs.iter().map(|at| (key, *at)));
        agent.grpc.sockets.extend(found.sockets);
        if is_tls {
            agent.grpc.tls_addrs.extend(found.addrs);
        } else {
            agent.grpc.addrs.extend(found.addrs);
        }
    }
}

/// Resolves the listen addresses and Unix sockets of one gRPC port (plain or TLS) into `found`.
fn addresses(
    s: &Settings,
    cx: &Context<'_>,
    (key, given): (&'static str, &Option<String>),
    port: (&'static str, i64),
    found: &mut GrpcConfig,
) -> Result {
    let words = given.as_deref().unwrap_or_default().split_whitespace();
    let (paths, ips): (Vec<_>, Vec<_>) = words.partition(|word| word.starts_with(UNIX));
    found.sockets = sockets(s, key, &paths)?;
    if paths.is_empty() || !ips.is_empty() {
        found.addrs = listen(s, cx.host, (key, &Some(ips.join(" "))), port)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{addr::Host, files::Format, plan::Plan};

    const FILES: &str = r#"cert_file = "/a", key_file = "/k", ca_file = "/c""#;

    fn planned(mode: Mode, text: &str) -> Plan {
        let mut s = Settings { bind_addr: Some("127.0.0.1".into()), ..Settings::default() };
        s.node_name = Some("one".into());
        s.data_dir = (mode == Mode::Normal).then(|| "/d".into());
        s.add_text("a.hcl".as_ref(), Format::Hcl, &text.replace("FILES", FILES)).unwrap();
        Plan::new(mode, s, &Host::current()).unwrap()
    }

    /// The ports without and with TLS, the number of Unix sockets, and the warnings.
    fn ports(mode: Mode, text: &str) -> String {
        let Plan { agent: AgentConfig { grpc, .. }, warnings, .. } = planned(mode, text);
        let [plain, tls] =
            [grpc.addrs, grpc.tls_addrs].map(|all| all.first().map_or(0, |a| a.port()));
        format!("{plain} {tls} {} {}", grpc.sockets.len(), warnings.concat())
    }

    #[test]
    fn ports_are_open_when_asked_for_and_with_the_promised_protection() {
        assert_eq!(ports(Mode::Dev, ""), "8502 0 0 ");
        for (text, want) in [
            ("server = true", "0 0 0 "),
            ("ports { grpc = 1 }, FILES", "1 0 0 "),
            ("ports { grpc = 1, grpc_tls = 2, https = 3 }, FILES", "1 2 0 "),
            ("ports { grpc = 1, grpc_tls = -1, https = 3 }, FILES", "1 0 0 "),
            ("ports { grpc = 1, https = 3 }, FILES", "0 1 0 "),
            ("ports { grpc = 1 }, tls { grpc { FILES } }", "0 1 0 "),
            (r#"ports { grpc = 1 }, addresses { grpc = "unix:///a" }"#, "0 0 1 "),
            ("ports { grpc_tls = 2 }", "0 0 0 ports.grpc_tls has no effect: there is no cert"),
            ("ports { grpc = 1 }, tls { grpc { verify_incoming = true } }", "0 0 0 ports.grpc has"),
            ("ports { grpc = 8500 }", "0 0 0 ports.grpc has no effect: ports.http is the same"),
            ("ports { grpc = 70000 }", "0 0 0 ports.grpc has no effect: "),
        ] {
            let got = ports(Mode::Normal, text);
            assert!(got.starts_with(want), "{text}: {got}");
        }
    }

    #[test]
    fn the_old_key_for_client_certificates_does_not_concern_proxies() {
        let needs = |text| planned(Mode::Normal, text).agent.tls.grpc.verify_incoming;
        assert!(!needs("FILES, verify_incoming = true"));
        assert!(needs("tls { defaults { FILES, verify_incoming = true } }"));
        assert!(needs("FILES, tls { grpc { verify_incoming = true } }"));
    }
}

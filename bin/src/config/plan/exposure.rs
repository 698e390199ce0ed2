//! Warnings about settings that give too much access to every host of the network, or to every
//! container.

use net_tokio::{services::Scripts, start::AgentConfig};

/// The warnings about too much access. The listen addresses in `agent` must be set already.
pub(super) fn warnings(agent: &AgentConfig) -> Vec<String> {
    let unless = match agent.access.switch {
        Some(switch) if switch.is_on && switch.denies => return unrestricted_sources(agent),
        Some(_) => "",
        // Without ACL settings, the agent adopts those of its servers, which are not known here.
        None => ", unless the servers enforce ACLs",
    };
    let [http, grpc] = agent.open_addrs();
    let or = "set http_config.allow_write_http_from, or enable ACLs with default_policy = \"deny\"";
    let allows_scripts = agent.services.settings.scripts == Scripts::Always;
    let open_to_scripts = if allows_scripts { http } else { None };
    let scripts = open_to_scripts.map(|addr| {
        format!(
            "enable_script_checks is dangerous: every host that reaches {addr} can run programs on \
             this one{unless} (use enable_local_script_checks instead, {or})"
        )
    });
    let grpc = grpc.map(|addr| {
        format!(
            "gRPC is open to the network: every host that reaches {addr} gets the private key of \
             any service{unless} (use 127.0.0.1 in addresses.grpc and addresses.grpc_tls, {or})"
        )
    });
    scripts.into_iter().chain(grpc).collect()
}

/// Warns that registration from Docker and Nomad needs no token, which an operator would not expect
/// where ACLs deny by default.
fn unrestricted_sources(agent: &AgentConfig) -> Vec<String> {
    let docker = &agent.registration.docker;
    let nomad = &agent.registration.nomad;
    let all = [
        ("docker", "container", docker.enabled, &docker.allowed_services),
        ("nomad", "job", nomad.enabled, &nomad.allowed_services),
    ];
    let open = all.iter().filter(|(.., enabled, names)| *enabled == Some(true) && names.is_empty());
    open.map(|(key, who, ..)| {
        format!(
            "{key}.allowed_services is not set: despite ACLs, every {who} can add an instance to \
             any service (list the names that it may use)"
        )
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use crate::config::{
        addr::Host,
        files::Format,
        plan::{Mode, Plan},
        settings::Settings,
    };

    /// Returns the first word of each security warning that the HCL configuration `text` causes.
    fn warned(text: &str) -> String {
        let mut s = Settings { bind_addr: Some("127.0.0.1".into()), ..Settings::default() };
        s.node_name = Some("one".into());
        s.data_dir = Some("/d".into());
        let text = text.replace("FILES", r#"cert_file = "/a", key_file = "/k", ca_file = "/c""#);
        s.add_text("a.hcl".as_ref(), Format::Hcl, &text).unwrap();
        let plan = Plan::new(Mode::Normal, s, &Host::current()).unwrap();
        let all = super::warnings(&plan.agent);
        assert!(all.iter().all(|warning| plan.warnings.contains(warning)));
        all.iter().filter_map(|warning| warning.split(' ').next()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn with_acls_docker_and_nomad_need_a_list_of_services() {
        let deny = r#"acl { enabled = true, default_policy = "deny" }"#;
        let both = "docker.allowed_services nomad.allowed_services";
        assert_eq!(warned(&format!("{deny}, docker {{}}, nomad {{}}")), both);
        assert_eq!(warned(&format!(r#"{deny}, docker {{ allowed_services = ["*"] }}"#)), "");
        assert_eq!(warned("docker {}, nomad {}"), "");
    }

    #[test]
    fn script_checks_and_grpc_on_the_network_need_acls() {
        let both = "enable_script_checks gRPC";
        let open = r#"client_addr = "0.0.0.0", enable_script_checks = true, ports { grpc = 1 }"#;
        for (more, want) in [
            ("", both),
            ("acl { enabled = true }", both),
            (r#"acl { enabled = false, default_policy = "deny" }"#, both),
            (r#"acl { enabled = true, default_policy = "deny" }"#, ""),
            (r#"http_config { allow_write_http_from = ["127.0.0.0/8"] }"#, ""),
            (r#"http_config { allow_write_http_from = ["0.0.0.0/0"] }"#, both),
            (r#"addresses { http = "127.0.0.1" }"#, "gRPC"),
            (r#"addresses { grpc = "::1" }"#, "enable_script_checks"),
        ] {
            assert_eq!(warned(&format!("{open}, {more}")), want, "{more}");
        }
        let tls = r#"client_addr = "::", enable_script_checks = true,
            ports { http = -1, https = 1, grpc_tls = 2 }"#;
        assert_eq!(warned(&format!("{tls}, FILES")), both);
        let verified = "tls { defaults { FILES, verify_incoming = true } }";
        assert_eq!(warned(&format!("{tls}, {verified}")), "");
        assert_eq!(warned("enable_script_checks = true, ports { grpc = 1 }"), "");
        assert_eq!(warned(r#"client_addr = "0.0.0.0", enable_local_script_checks = true"#), "");
    }
}

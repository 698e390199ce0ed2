//! The settings of the DNS server, and the names that it answers.

use std::{net::SocketAddr, time::Duration};

use net_tokio::{
    dns::{DnsConfig, ServiceTtl},
    start::AgentConfig,
};
use quorate_host::net::lookup_host_blocking;

use super::values::{Context, Result};
use crate::config::{error::ConfigError, settings::Settings, value::is_plain_name};

/// Checks and converts the DNS settings: TTLs, recursors and domains.
pub(super) fn plan(s: &Settings, cx: &mut Context<'_>, agent: &mut AgentConfig) -> Result {
    let dns = &mut agent.dns;
    dns.node_ttl_s = ttl_s(s.node_ttl);
    dns.service_ttl = ServiceTtl::new(
        s.service_ttl.iter().map(|(name, time)| (name.clone(), ttl_s(*time))).collect(),
    );
    dns.a_record_limit = dns.a_record_limit.filter(|n| *n > 0);
    dns.recursors = recursors(&s.recursors, cx)?;
    if dns.recursor_timeout.is_zero() {
        dns.recursor_timeout = DnsConfig::default().recursor_timeout;
    }
    agent.domain = domain("domain", s.domain.as_deref().unwrap_or(&agent.domain))?;
    agent.alt_domain = s.alt_domain.as_deref().map(|d| domain("alt_domain", d)).transpose()?;
    Ok(())
}

/// Converts a duration to a DNS TTL in seconds, capped at the largest TTL.
fn ttl_s(time: Duration) -> u32 {
    u32::try_from(time.as_secs()).unwrap_or(u32::MAX)
}

/// The DNS servers in `recursors`. As in Consul, host names are looked up once, at startup.
fn recursors(given: &[String], cx: &mut Context<'_>) -> Result<Vec<SocketAddr>> {
    const PORT: u16 = 53;
    let mut out = Vec::new();
    for text in given {
        let failed = |cause| ConfigError::Recursor { text: text.clone(), cause };
        if text.contains("{{") {
            let ips = cx.addrs("recursors", text)?;
            out.extend(ips.into_iter().map(|ip| SocketAddr::new(ip, PORT)));
        } else if let Ok(ip) = text.parse() {
            out.push(SocketAddr::new(ip, PORT));
        } else {
            let (host, port) = match text.rsplit_once(':') {
                Some((host, port)) => (host.trim_matches(['[', ']']), port.parse().ok()),
                None => (text.as_str(), Some(PORT)),
            };
            let port = port.ok_or_else(|| failed(std::io::Error::other("invalid port value")))?;
            out.extend(lookup_host_blocking(host, port).map_err(failed)?.first());
        }
    }
    Ok(out)
}

/// Checks a domain name. Returns it in lower case, without dots at the ends.
fn domain(key: &'static str, value: &str) -> Result<String> {
    let name = value.trim_matches('.').to_ascii_lowercase();
    let label_fits = |l: &str| (1..=63).contains(&l.len()) && is_plain_name(l);
    // Limit the domain, so that a node name and a datacenter still fit into DNS's 255 octets.
    if name.len() <= 128 && name.split('.').all(label_fits) {
        Ok(name)
    } else {
        Err(ConfigError::Domain { key, value: value.to_owned() })
    }
}

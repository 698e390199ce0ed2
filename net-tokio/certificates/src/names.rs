//! The names in certificates from `auto_encrypt` that an agent cannot choose itself.

use std::net::IpAddr;

/// The DNS labels that mark the name of a service, as in `web.service.consul`.
const SERVICE_LABELS: [&str; 4] = ["service", "connect", "virtual", "query"];

/// Converts `server.DATACENTER.DOMAIN` into the name that the datacenter's servers have under every
/// DNS domain. Returns `None` for other names.
///
/// An operator changes `domain` host by host, so agents with different domains must recognize each
/// other's servers. Each certificate that the cluster issues to a server therefore has this second
/// name. It uses the default domain, so that most certificates need no second name at all.
pub fn stable_server_name(name: &str) -> Option<String> {
    let (datacenter, _) = name.strip_prefix("server.")?.split_once('.')?;
    Some(format!("server.{datacenter}.consul"))
}

/// The labels without `PORT.port`, which selects a named port. `PORT` may be any word, even `node`.
fn without_port<'a>(labels: &[&'a str]) -> Vec<&'a str> {
    match labels.iter().rposition(|label| *label == "port") {
        Some(at @ 1..) => [&labels[..at - 1], &labels[at + 1..]].concat(),
        _ => labels.to_vec(),
    }
}

/// Whether the labels before a DNS domain name a service, other than `consul` for a server.
fn names_service(labels: &[&str], is_server: bool) -> bool {
    // As in the agent's DNS server, the last label such as `node` or `service` decides what
    // kind of name this is.
    let kind = |label: &&str| *label == "node" || SERVICE_LABELS.contains(label);
    match labels.iter().rposition(kind).map(|at| &labels[..=at]) {
        Some(["consul", "service"]) => !is_server,
        Some([.., "node"]) => false,
        Some(_) => true,
        // An RFC 2782 name such as `_web._tcp.consul` names a service without the label
        // `service`.
        None => labels.first().is_some_and(|label| label.starts_with('_')),
    }
}

/// Whether a certificate for `name` would let an agent impersonate a server or a service. Such
/// names are never issued, because an agent needs no permission to get its certificate. `zones` are
/// the cluster's DNS domains, in lower case.
pub fn is_reserved(name: &str, zones: &[String], is_server: bool) -> bool {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    let is_of_service = |zone: &String| {
        let Some(rest) = name.strip_suffix(&format!(".{zone}")) else { return false };
        let labels: Vec<&str> = rest.split('.').collect();
        // Whether DNS takes `port` for a keyword depends on the datacenter, so both readings count.
        names_service(&labels, is_server) || names_service(&without_port(&labels), is_server)
    };
    name.split('.').next() == Some("server")
        || name.contains('*')
        || zones.iter().any(is_of_service)
}

/// The node for which a DNS name can stand: `NODE` in `NODE.node.consul`, or else the whole name.
pub fn node_in(name: &str, zones: &[String]) -> String {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    let is_in_zone = zones.iter().any(|zone| name.ends_with(&format!(".{zone}")));
    match name.rsplit_once(".node.") {
        Some((node, _)) if is_in_zone => node.to_owned(),
        _ => name,
    }
}

/// The IP address for which a name stands: the name itself, or `HEX` in `HEX.addr.consul`.
pub fn address_in(name: &str) -> Option<IpAddr> {
    let name = name.to_ascii_lowercase();
    let ip: IpAddr = match name.split_once(".addr.") {
        Some((hex, _)) if hex.len() == 8 => u32::from_str_radix(hex, 16).ok()?.to_be_bytes().into(),
        Some((hex, _)) if hex.len() == 32 => {
            u128::from_str_radix(hex, 16).ok()?.to_be_bytes().into()
        }
        _ => name.parse().ok()?,
    };
    Some(ip.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_get_no_names_of_services() {
        let zones = ["consul".to_owned(), "example.internal".to_owned()];
        for name in [
            "db.service.consul",
            "DB.Service.dc2.consul.",
            "primary.db.service.example.internal",
            "node.service.consul",
            "db.virtual.consul",
            "db.connect.consul",
            "nearest.query.consul",
            "_db._tcp.consul",
            "db.service.node.port.consul",
            "_db._tcp.node.port.dc1.consul",
            "db.*.consul",
            "server.dc1.consul",
        ] {
            assert!(is_reserved(name, &zones, false) && is_reserved(name, &zones, true), "{name}");
        }
        for name in ["one.node.consul", "service.node.consul", "a.service.example.com", "::1"] {
            assert!(!is_reserved(name, &zones, false), "{name}");
        }
        assert!(is_reserved("consul.service.consul", &zones, false));
        assert!(!is_reserved("consul.service.dc1.consul", &zones, true));
    }
}

//! Parses addresses of agents to join: `10.0.0.1`, `host:9301`, `[fe80::1]:8301`, or the name of
//! SRV records such as `_gossip._tcp.example.com`.

mod srv;

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr, SocketAddr},
};

use quorate_host::net::lookup_host;

/// The default gossip port.
pub const DEFAULT_GOSSIP_PORT: u16 = 8301;
/// Maximum number of resolved addresses that a join tries for one DNS name.
pub const MAX_CANDIDATES: usize = 16;

/// The address of an agent to join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinAddr {
    /// An IP address and port.
    Socket(SocketAddr),
    /// A host name, to be resolved before each join.
    Host {
        /// The name.
        name: String,
        /// The gossip port.
        port: u16,
    },
    /// The name of SRV records, which contain host names and ports.
    Service(String),
}

/// Why an address cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// The text is empty.
    #[error("the address is empty; use an IP address or host name, with or without :port")]
    Empty,
    /// The port is not a number from 1 to 65535.
    #[error("'{text}' has the invalid port '{port}'; use a number from 1 to 65535")]
    Port {
        /// The whole text.
        text: String,
        /// The part after the last colon.
        port: String,
    },
    /// Brackets that do not contain an IPv6 address, or text after them that is not a port.
    #[error("'{0}' is not a valid IPv6 address; write it like [::1] or [::1]:8301")]
    Brackets(String),
    /// Neither an IP address nor a host name.
    #[error("'{0}' is not a valid address; use an IP address or host name, with or without :port")]
    Host(String),
    /// `provider=aws` lacks a tag, or asks for ECS containers.
    #[error("provider=aws needs tag_key and tag_value, and cannot find containers (service=ecs)")]
    Aws,
    /// `provider=gce` lacks a valid tag or label.
    #[error("provider=gce needs a valid tag_value, or label_key and label_value")]
    Gce,
    /// There is no program after `exec:`.
    #[error("'{0}' has no program; write it like exec:/usr/local/bin/find-agents")]
    NoProgram(String),
    /// The name cannot be resolved.
    #[error("lookup {host}: {cause}")]
    Lookup {
        /// The host name.
        host: String,
        /// The system's error.
        cause: std::io::Error,
    },
    /// The host name exists but has no address.
    #[error("lookup {0}: no address")]
    NoAddress(String),
}

/// Parses `ip`, `ip:port`, `host`, `host:port`, `[v6]`, `[v6]:port` or `_service._protocol.domain`.
/// Names are not resolved.
///
/// # Errors
/// Fails if the text is empty, or has an invalid host or port.
pub fn parse_join_addr(text: &str, default_port: u16) -> Result<JoinAddr, AddressError> {
    let text = text.trim();
    if text.is_empty() {
        return Err(AddressError::Empty);
    }
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok(JoinAddr::Socket(SocketAddr::new(ip, default_port)));
    }
    if let Some(rest) = text.strip_prefix('[') {
        return parse_brackets(text, rest, default_port);
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host, parse_port(text, port)?),
        None => (text, default_port),
    };
    if let Ok(ip) = host.parse::<std::net::Ipv4Addr>() {
        return Ok(JoinAddr::Socket(SocketAddr::new(ip.into(), port)));
    }
    if !is_host_name(host) {
        return Err(AddressError::Host(text.to_owned()));
    }
    let mut labels = host.split('.');
    let mut is_marked = || labels.next().is_some_and(|label| label.starts_with('_'));
    if host == text && is_marked() && is_marked() {
        return Ok(JoinAddr::Service(host.to_owned()));
    }
    Ok(JoinAddr::Host { name: host.to_owned(), port })
}

fn parse_brackets(text: &str, rest: &str, default_port: u16) -> Result<JoinAddr, AddressError> {
    let bad = || AddressError::Brackets(text.to_owned());
    let (ip, tail) = rest.split_once(']').ok_or_else(bad)?;
    let ip: Ipv6Addr = ip.parse().map_err(|_| bad())?;
    let port = match tail.strip_prefix(':') {
        Some(port) => parse_port(text, port)?,
        None if tail.is_empty() => default_port,
        None => return Err(bad()),
    };
    Ok(JoinAddr::Socket(SocketAddr::new(ip.into(), port)))
}

fn parse_port(text: &str, port: &str) -> Result<u16, AddressError> {
    match port.parse::<u16>() {
        Ok(n) if n > 0 && port.bytes().all(|b| b.is_ascii_digit()) => Ok(n),
        _ => Err(AddressError::Port { text: text.to_owned(), port: port.to_owned() }),
    }
}

/// Whether the text is a host name: labels of letters, digits, dashes and underscores, with at most
/// 253 bytes. A text with only digits and dots is a mistyped IPv4 address, not a name.
fn is_host_name(host: &str) -> bool {
    let name = host.strip_suffix('.').unwrap_or(host);
    let label = |l: &str| {
        !l.is_empty()
            && l.len() <= 63
            && l.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
    };
    name.len() <= 253
        && name.split('.').all(label)
        && !name.bytes().all(|b| b.is_ascii_digit() || b == b'.')
}

impl JoinAddr {
    /// Resolves a name. Returns 1 to [`MAX_CANDIDATES`] addresses, in the resolver's order.
    ///
    /// # Errors
    /// Fails if a name cannot be resolved or has no address. An IP address never fails.
    pub async fn candidates(&self) -> Result<Vec<SocketAddr>, AddressError> {
        let failed = |host: &str, cause| AddressError::Lookup { host: host.to_owned(), cause };
        let (name, hosts) = match self {
            Self::Socket(addr) => return Ok(vec![*addr]),
            Self::Host { name, port } => (name, vec![(name.clone(), *port)]),
            Self::Service(name) => {
                (name, srv::lookup(name).await.map_err(|cause| failed(name, cause))?)
            }
        };
        let mut out: Vec<SocketAddr> = Vec::new();
        let mut error = None;
        for (host, port) in hosts.iter().take(MAX_CANDIDATES) {
            match lookup_host(host, *port).await {
                Ok(found) => out.extend(found),
                Err(cause) => error = Some(failed(host, cause)),
            }
        }
        let mut seen = BTreeSet::new();
        out.retain(|addr| seen.insert(*addr));
        out.truncate(MAX_CANDIDATES);
        if out.is_empty() {
            return Err(error.unwrap_or_else(|| AddressError::NoAddress(name.clone())));
        }
        Ok(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn all_forms_are_parsed() {
        for (text, want) in [
            ("10.0.0.1", "10.0.0.1:8301"),
            (" 10.0.0.1:9 ", "10.0.0.1:9"),
            ("::1", "[::1]:8301"),
            ("[::1]", "[::1]:8301"),
            ("[2001:db8::7]:9301", "[2001:db8::7]:9301"),
        ] {
            let want = JoinAddr::Socket(want.parse().unwrap());
            assert_eq!(parse_join_addr(text, DEFAULT_GOSSIP_PORT).unwrap(), want, "{text}");
        }
        for (text, name, port) in
            [("n1.example.com", "n1.example.com", 8301), ("my_host-2:53", "my_host-2", 53)]
        {
            let want = JoinAddr::Host { name: name.into(), port };
            assert_eq!(parse_join_addr(text, DEFAULT_GOSSIP_PORT).unwrap(), want, "{text}");
        }
        for (text, is_service) in
            [("_gossip._tcp.example.com", true), ("_my.host", false), ("_a._tcp.example:1", false)]
        {
            let addr = parse_join_addr(text, DEFAULT_GOSSIP_PORT).unwrap();
            assert_eq!(addr == JoinAddr::Service(text.into()), is_service, "{text}");
        }
    }

    #[test]
    fn errors_contain_the_input() {
        for text in [
            "10.0.0.1:0",
            "10.0.0.1:65536",
            "10.0.0.1:+5",
            "host:",
            "host:http",
            "[::1",
            "[::1]9",
            "[host]:9",
            "10.0.0",
            "10.0.0.256",
            "a b",
            "a..b",
            "http://n1:8301",
            "x/y",
            "-:-",
        ] {
            let e = parse_join_addr(text, DEFAULT_GOSSIP_PORT).expect_err(text).to_string();
            assert!(e.contains(text), "{text}: {e}");
        }
        assert!(matches!(parse_join_addr("  ", DEFAULT_GOSSIP_PORT), Err(AddressError::Empty)));
    }

    #[tokio::test]
    async fn localhost_resolves_and_an_invalid_name_does_not() {
        let local = parse_join_addr("localhost:77", DEFAULT_GOSSIP_PORT)
            .unwrap()
            .candidates()
            .await
            .unwrap();
        assert!(local.iter().all(|a| a.ip().is_loopback() && a.port() == 77), "{local:?}");
        let none = parse_join_addr("no-such-host.invalid", DEFAULT_GOSSIP_PORT)
            .unwrap()
            .candidates()
            .await;
        assert!(none.unwrap_err().to_string().starts_with("lookup no-such-host.invalid: "));
    }

    proptest! {
        #[test]
        fn any_text_is_an_address_or_an_error(text in "\\PC{0,40}") {
            let _ = parse_join_addr(&text, DEFAULT_GOSSIP_PORT);
        }

        #[test]
        fn sockets_round_trip(ip: [u8; 4], v6: [u8; 16], port in 1u16..) {
            for addr in [SocketAddr::new(ip.into(), port), SocketAddr::new(v6.into(), port)] {
                let read = parse_join_addr(&addr.to_string(), DEFAULT_GOSSIP_PORT).unwrap();
                prop_assert_eq!(read, JoinAddr::Socket(addr));
            }
        }
    }
}

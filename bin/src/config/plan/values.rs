//! Parses the kinds of values that many settings share: ports, addresses and networks.

use std::net::{IpAddr, SocketAddr};

use net_tokio::http::IpNet;

use crate::config::{
    addr::{AddrError, Host, network},
    error::ConfigError,
    settings::Settings,
};

/// Whether the agent runs in development mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Without `-dev`.
    Normal,
    /// `-dev`: a single server on the loopback address that stores nothing on disk.
    Dev,
}

pub(super) type Result<T = (), E = ConfigError> = std::result::Result<T, E>;

/// Returns the error for an invalid value of the setting `key`. `allowed` tells the operator what
/// to use instead.
pub(super) fn invalid<T>(
    key: &'static str,
    value: impl ToString,
    allowed: &'static str,
) -> Result<T> {
    Err(ConfigError::Value { key, value: value.to_string(), allowed })
}

pub(super) fn port(key: &'static str, value: i64) -> Result<u16> {
    match u16::try_from(value) {
        Ok(port) if port > 0 => Ok(port),
        _ => Err(ConfigError::Range { key, value, allowed: "a port from 1 to 65535" }),
    }
}

/// The state that all steps of checking a configuration share: whether `-dev` is set, the host's
/// name and addresses, and the warnings collected so far.
pub(super) struct Context<'a> {
    pub(super) mode: Mode,
    pub(super) host: &'a Host,
    /// Warnings, one line each.
    pub(super) warnings: Vec<String>,
}

impl Context<'_> {
    pub(super) fn warn(&mut self, line: impl Into<String>) {
        self.warnings.push(line.into());
    }

    /// The addresses in a text with templates. As in Consul, a template without a result counts as
    /// not given.
    pub(super) fn addrs(&mut self, key: &'static str, text: &str) -> Result<Vec<IpAddr>> {
        match self.host.several(text) {
            Err(cause @ AddrError::NoMatch { .. }) => {
                self.warn(format!("{key} has no effect: {cause}"));
                Ok(Vec::new())
            }
            other => other.map_err(|cause| ConfigError::Addr { key, cause }),
        }
    }

    /// The first address from [`Self::addrs`], if the setting is given.
    pub(super) fn addr(
        &mut self,
        key: &'static str,
        text: &Option<String>,
    ) -> Result<Option<IpAddr>> {
        let Some(text) = text else { return Ok(None) };
        Ok(self.addrs(key, text)?.first().copied())
    }
}

/// Parses the CIDRs of the setting `key`.
pub(super) fn networks(key: &'static str, given: &[String]) -> Result<Vec<IpNet>> {
    let wrong = |text: &str| invalid(key, text.escape_debug(), "a network such as 10.0.0.0/8");
    given.iter().map(|text| network(text).map_or_else(|| wrong(text), Ok)).collect()
}

/// Where HTTP, DNS or gRPC listens: at its `own` addresses, or else at `client_addr`. A port below
/// 1 turns it off.
pub(super) fn listen(
    s: &Settings,
    host: &Host,
    (key, own): (&'static str, &Option<String>),
    (port_key, value): (&'static str, i64),
) -> Result<Vec<SocketAddr>> {
    let ips = |key, text| host.several(text).map_err(|cause| ConfigError::Addr { key, cause });
    let chosen = s.client_addr.as_deref().unwrap_or("127.0.0.1");
    let client = ips("client_addr", chosen)?;
    if value <= 0 {
        return Ok(Vec::new());
    }
    let port = port(port_key, value)?;
    // In `addresses.*`, the literal word `client_addr` expands to the value of that setting. A
    // packaged configuration file can thus add an address to those that the operator has chosen.
    let text = own.as_deref().unwrap_or_default().replace("client_addr", chosen);
    // An address such as `127.0.0.1:53` keeps its own port. Bare IP addresses get `port`.
    let parsed = text.split(' ').map(|word| word.parse::<SocketAddr>().map_err(|_| word));
    let (complete, other): (Vec<_>, Vec<_>) = parsed.partition(Result::is_ok);
    let other: Vec<&str> = other.into_iter().filter_map(Result::err).collect();
    let ips = match (text.trim(), other.join(" ")) {
        ("", _) => client,
        (_, other) if other.trim().is_empty() => Vec::new(),
        (_, other) => ips(key, &other)?,
    };
    let mut all: Vec<_> = ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect();
    for own in complete.into_iter().flatten() {
        let dual_stack = SocketAddr::from(([0_u16; 8], own.port()));
        if !all.iter().any(|a| covers(a, &own) || *a == dual_stack) {
            all.push(own);
        }
    }
    Ok(all)
}

/// Whether a socket bound to `a` also occupies `b`.
pub(super) fn covers(a: &SocketAddr, b: &SocketAddr) -> bool {
    let is_any = a.ip().is_unspecified() && a.is_ipv4() == b.is_ipv4();
    a.port() == b.port() && (is_any || a.ip() == b.ip())
}

//! Addresses of this host: parses IP addresses and templates such as `{{ GetPrivateIP }}`, and
//! chooses the default address to advertise.

mod bridges;
mod template;
mod temporary;

use std::{
    env,
    ffi::OsString,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use net_tokio::http::IpNet;
use quorate_host::net::InterfaceFlags as Flags;
use quorate_host::{
    fs,
    net::{self, Interface},
    process,
};

/// Examples of templates, for error messages.
const FORMS: &str = "{{ GetPrivateIP }} or {{ GetInterfaceIP \"eth0\" }}";

/// Name and addresses of a host.
#[derive(Clone, Debug, Default)]
pub(crate) struct Host {
    pub(crate) name: String,
    /// The addresses, in the order of the interfaces.
    pub(crate) addrs: Vec<HostAddr>,
    /// Those of the addresses that are temporary IPv6 addresses.
    pub(crate) temporary: Vec<IpAddr>,
    /// The interface of the default route.
    pub(crate) default_interface: Option<String>,
    /// The bridges that connect only containers and virtual machines, whatever their names.
    pub(crate) guest_bridges: Vec<String>,
    /// The directories with programs, as in `PATH`.
    pub(crate) path: OsString,
}

/// An address of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostAddr {
    pub(crate) interface: String,
    /// The state of the interface.
    pub(crate) flags: Flags,
    pub(crate) ip: IpAddr,
    /// The CIDR prefix length of the address's network, such as 24.
    pub(crate) prefix: u8,
}

/// Why no address can be determined.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AddrError {
    #[error("'{0}' is not an IP address; use one, or a template such as {FORMS}")]
    NotAnIp(String),
    #[error("the template '{text}' is not valid: {cause}")]
    Template { text: String, cause: template::AddrTemplateError },
    #[error("no address of this host matches '{text}' (it has {})", list(found))]
    NoMatch { text: String, found: Vec<HostAddr> },
    #[error("this host has no {what} address (it has {}); set one with -bind", list(found))]
    Missing { what: &'static str, found: Vec<HostAddr> },
    #[error(
        "this host has several {what} addresses: {}; choose one with -bind or -advertise",
        list(found)
    )]
    Several { what: &'static str, found: Vec<HostAddr> },
    #[error("'{0}' contains several addresses; use one")]
    TooMany(String),
    #[error("'{0}' does not end with a port from 1 to 65535")]
    Port(String),
    #[error("the address is empty; use an IP address, or a template such as {FORMS}")]
    Empty,
}

fn list(addrs: &[HostAddr]) -> String {
    if addrs.is_empty() {
        return "none".into();
    }
    let down = |a: &HostAddr| if a.is_up() { "" } else { ", which is down" };
    let one = |a: &HostAddr| format!("{} on {}{}", a.ip, a.interface, down(a));
    addrs.iter().map(one).collect::<Vec<_>>().join(", ")
}

impl fmt::Display for HostAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.ip, self.prefix) {
            (IpAddr::V4(ip), 32) => write!(f, "{ip}"),
            (IpAddr::V6(ip), 128) => write!(f, "{ip}"),
            (ip, prefix) => write!(f, "{ip}/{prefix}"),
        }
    }
}

impl HostAddr {
    fn is_up(&self) -> bool {
        self.flags.contains(Flags::IFF_UP)
    }

    /// The address of the network that contains this address: `10.1.0.0` for `10.1.0.7/16`.
    fn network(&self) -> IpAddr {
        IpNet::new(self.ip, self.prefix).map_or(self.ip, |net| net.network())
    }
}

/// Reads a network such as `10.0.0.0/8`, or a single address.
pub(crate) fn network(text: &str) -> Option<IpNet> {
    let text = text.trim();
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

/// Splits `10.0.0.7:31234`, `[fd00::7]:31234` or `{{ GetPrivateIP }}:31234` at the port.
pub(crate) fn split_port(text: &str) -> (&str, Option<&str>) {
    let has_host = |host: &str| host.ends_with([']', '}']) || host.parse::<Ipv4Addr>().is_ok();
    match text.trim().rsplit_once(':') {
        Some((host, port)) if has_host(host) => (host, Some(port)),
        _ => (text, None),
    }
}

/// Whether Consul 1.8 advertises the IPv4 address by default: private, shared, loopback and
/// link-local addresses, and two reserved blocks.
fn is_private_v4(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V4(v4) if v4.is_private() || v4.is_loopback() || v4.is_link_local()
        || matches!(v4.octets(), [100, 64..=127, _, _] | [192, 0, 0 | 2, _]))
}

fn is_public_v4(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V4(v4) if !is_private_v4(ip) && v4.octets()[0] < 224)
}

fn is_public_v6(ip: IpAddr) -> bool {
    is_routable_v6(ip) && !is_unique_local(ip)
}

fn is_unique_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(v6) if v6.is_unique_local())
}

fn is_routable_v6(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(v6)
        if !v6.is_loopback() && !v6.is_unicast_link_local() && !v6.is_unspecified())
}

impl Host {
    /// Reads name and addresses from the system. Anything that cannot be read stays empty.
    pub(crate) fn current() -> Self {
        let name = process::host_name();
        // The system groups addresses by family, so remember the order of the interfaces to sort by
        // it.
        let mut interfaces: Vec<String> = Vec::new();
        let mut addrs = Vec::new();
        for Interface { name, flags, address } in net::interfaces() {
            if !interfaces.contains(&name) {
                interfaces.push(name.clone());
            }
            if let Some((ip, prefix)) = address {
                addrs.push(HostAddr { interface: name, flags, ip, prefix });
            }
        }
        let has_ipv6 = addrs.iter().any(|a| is_routable_v6(a.ip));
        let temporary = if has_ipv6 { temporary::current() } else { Vec::new() };
        // Templates take the first address that fits, so temporary ones come last in an interface.
        addrs.sort_by_key(|a| temporary.contains(&a.ip));
        addrs.sort_by_key(|a: &HostAddr| interfaces.iter().position(|i| *i == a.interface));
        let outbound = outbound();
        let default = addrs.iter().find(|a| Some(a.ip) == outbound);
        let path = process::variable_os("PATH").unwrap_or_default();
        let default_interface = default.map(|a| a.interface.clone());
        interfaces.retain(|name| bridges::has_only_guests(name));
        Self { name, default_interface, guest_bridges: interfaces, addrs, temporary, path }
    }

    /// Replaces a temporary address by a permanent one in the same network, if there is one.
    pub(crate) fn permanent(&self, ip: IpAddr) -> IpAddr {
        let is_temporary = |a: &HostAddr| self.temporary.contains(&a.ip);
        let Some(own) = self.addrs.iter().find(|a| a.ip == ip && is_temporary(a)) else {
            return ip;
        };
        let is_beside = |a: &HostAddr| a.interface == own.interface && a.network() == own.network();
        self.addrs.iter().find(|a| is_beside(a) && !is_temporary(a)).map_or(ip, |a| a.ip)
    }

    /// Whether `ip` is the only routable IPv6 address, apart from its temporary addresses, and an
    /// agent that listens on `::` advertises it.
    pub(crate) fn is_only_ipv6(&self, ip: IpAddr) -> bool {
        let mut all = self.addrs.iter().filter(|a| is_routable_v6(a.ip));
        all.all(|a| self.permanent(a.ip) == ip)
            && self.advertised_for(Ipv6Addr::UNSPECIFIED.into()) == Ok(ip)
    }

    /// Whether an address is in a network for the containers or virtual machines of this host.
    pub(crate) fn is_for_guests(&self, addr: &HostAddr) -> bool {
        Some(&addr.interface) != self.default_interface.as_ref()
            && (bridges::is_known(&addr.interface) || self.guest_bridges.contains(&addr.interface))
    }

    /// The first address of an interface, preferably an IPv4 address.
    pub(crate) fn first_on(&self, interface: &str) -> Result<IpAddr, AddrError> {
        let own = self.addrs.iter().filter(|a| a.interface == interface).map(|a| a.ip);
        let usable = own.filter(|ip| ip.is_ipv4() || ip.is_loopback() || is_routable_v6(*ip));
        usable.min_by_key(IpAddr::is_ipv6).ok_or_else(|| self.no_match(interface))
    }

    fn no_match(&self, text: &str) -> AddrError {
        AddrError::NoMatch { text: text.to_owned(), found: self.addrs.clone() }
    }

    /// Whether a program is installed.
    pub(crate) fn has_program(&self, name: &str) -> bool {
        env::split_paths(&self.path).any(|dir| fs::is_file(dir.join(name)))
    }

    /// The addresses of interfaces that are up, except link-local IPv6 addresses, which need a
    /// zone.
    pub(crate) fn reachable(&self) -> Vec<IpAddr> {
        let is_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local());
        let up = self.addrs.iter().filter(|a| a.is_up());
        up.map(|a| a.ip).filter(|ip| !is_local(ip)).collect()
    }

    /// Whether this host still has `ip` and should keep advertising it. Loopback, link-local and
    /// container addresses are only stopgaps until the network is up.
    pub(crate) fn can_keep(&self, ip: IpAddr) -> bool {
        let is_local = matches!(ip, IpAddr::V4(v4) if v4.is_link_local()) || ip.is_loopback();
        !is_local && self.addrs.iter().any(|a| a.ip == ip && a.is_up() && !self.is_for_guests(a))
    }

    /// The address to advertise if the agent listens on `any`, which is `0.0.0.0` or `::`. Only
    /// interfaces that are up count, and the loopback interface only if there is no other one.
    /// Networks of containers count only if no other address fits.
    pub(crate) fn advertised_for(&self, any: IpAddr) -> Result<IpAddr, AddrError> {
        let up = || self.addrs.iter().filter(|a| a.is_up());
        let mut usable: Vec<&HostAddr> =
            up().filter(|a| !a.flags.contains(Flags::IFF_LOOPBACK)).collect();
        if usable.is_empty() {
            usable = up().collect();
        }
        usable.retain(|a| self.permanent(a.ip) == a.ip);
        let matching = |fits: fn(IpAddr) -> bool| -> Vec<HostAddr> {
            usable.iter().filter(|a| fits(a.ip)).map(|a| (*a).clone()).collect()
        };
        let (what, mut found) = match any {
            IpAddr::V4(_) => ("private IPv4", matching(is_private_v4)),
            IpAddr::V6(_) => ("public IPv6", matching(is_public_v6)),
        };
        if found.is_empty() && any.is_ipv6() {
            found = matching(is_unique_local);
        }
        if found.iter().any(|a| !self.is_for_guests(a)) {
            found.retain(|a| !self.is_for_guests(a));
        } else if let ([public], [_, ..]) = (&*matching(is_public_v4), &*found) {
            // All private addresses are on container bridges, which no other host reaches. Use the
            // only public address, on which the agent listens anyway.
            return Ok(public.ip);
        }
        match found.as_slice() {
            [only] => Ok(only.ip),
            [] => Err(AddrError::Missing { what, found: self.addrs.clone() }),
            _ => Err(AddrError::Several { what, found }),
        }
    }

    /// Parses an IP address or a template that results in one address.
    pub(crate) fn one(&self, text: &str) -> Result<IpAddr, AddrError> {
        match self.several(text)?.as_slice() {
            [ip] => Ok(*ip),
            _ => Err(AddrError::TooMany(text.to_owned())),
        }
    }

    /// Parses several addresses or templates, separated by spaces. Each address is returned once.
    /// If a wildcard (`0.0.0.0` or `::`) is among them, the result is that wildcard alone.
    pub(crate) fn several(&self, text: &str) -> Result<Vec<IpAddr>, AddrError> {
        let rendered = template::render(self, text)
            .map_err(|cause| AddrError::Template { text: text.trim().to_owned(), cause })?;
        let mut out: Vec<IpAddr> = Vec::new();
        for word in rendered.split_whitespace() {
            let bare = word.strip_prefix('[').and_then(|t| t.strip_suffix(']')).unwrap_or(word);
            let ip = bare.parse().map_err(|_| AddrError::NotAnIp(word.to_owned()))?;
            if !out.contains(&ip) {
                out.push(ip);
            }
        }
        if let Some(any) = out.iter().copied().filter(IpAddr::is_unspecified).min() {
            out = vec![any];
        }
        match out.is_empty() {
            true if text.trim().is_empty() => Err(AddrError::Empty),
            true => Err(self.no_match(text.trim())),
            false => Ok(out),
        }
    }
}

/// The local address of the default route.
fn outbound() -> Option<IpAddr> {
    // Addresses reserved for documentation (RFC 5737, RFC 3849). They are not local, so the system
    // uses the default route.
    ["198.51.100.1:9", "[2001:db8::1]:9"]
        .iter()
        .find_map(|far| net::source_for(far.parse().ok()?).ok())
}

pub(crate) const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// The wildcard address, `0.0.0.0`.
pub(crate) const ANY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

#[cfg(test)]
pub(crate) mod tests;

//! The gossip pools: where this agent listens, and whom it joins.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

use net_tokio::{
    certificates::tls::{ISSUED, names_in},
    http::IpNet,
    pool::retry::JoinTarget,
    start::{AgentConfig, ChooseAddrs, PoolConfig},
};
use quorate_core::{PROTOCOL_VERSIONS, Tuning};

use super::values::{Context, Mode, Result, networks, port};
use crate::config::{
    addr::{self, AddrError, Host},
    error::ConfigError,
    layout::{addresses, read_own},
    settings::Settings,
};

/// Consul's newest protocol version. In a file written for Consul, `protocol = 3` means "the
/// newest", so this value selects quorate's newest version.
const CONSULS_NEWEST: i64 = 3;

/// The oldest and the newest protocol version to use. As in Consul, 0 means the newest.
fn protocol(newest: i64, cx: &mut Context<'_>) -> Result<(u8, u8)> {
    let (min, max) = PROTOCOL_VERSIONS;
    match newest {
        0 | CONSULS_NEWEST => Ok((min, max)),
        value if value > max.into() => {
            // Only warn, because the file may have been written for Consul, whose versions differ.
            cx.warn(format!(
                "protocol is {value}: this agent uses version {max}, its newest (remove the \
                 setting if the file was written for Consul)"
            ));
            Ok((min, max))
        }
        value => match u8::try_from(value).ok().filter(|n| *n >= min) {
            Some(newest) => Ok((min, newest)),
            None => Err(ConfigError::Protocol { value, min, max }),
        },
    }
}

/// Applies the gossip protocol version, `disable_coordinates` and the LAN join addresses to `pool`.
pub(super) fn join(s: &Settings, cx: &mut Context<'_>, pool: &mut PoolConfig) -> Result {
    pool.tuning.protocol = protocol(s.protocol, cx)?;
    pool.tuning.coordinates = !s.disable_coordinates;
    pool.start_join = join_addrs("start_join", &pool.start_join, cx)?;
    pool.retry_join = join_addrs("retry_join", &pool.retry_join, cx)?;
    Ok(())
}

/// The addresses of agents to join, with their templates filled in.
fn join_addrs(key: &'static str, given: &[String], cx: &mut Context<'_>) -> Result<Vec<String>> {
    let mut out = Vec::new();
    for text in given {
        let is_mdns = text.split_whitespace().any(|word| word == "provider=mdns");
        if is_mdns || text.trim_start().starts_with("exec:") {
            out.push(text.clone());
        } else if text.contains("{{") {
            out.extend(cx.addrs(key, text)?.iter().map(ToString::to_string));
        } else if text.contains("provider=") {
            match without_cloud(text, cx.host) {
                None => out.push(text.clone()),
                Some(why) => cx.warn(format!("{key} without effect: {why}")),
            }
        } else {
            JoinTarget::parse(text, 0).map_err(|cause| ConfigError::Join { key, cause })?;
            out.push(text.clone());
        }
    }
    Ok(out)
}

/// Why a cloud auto-join address (`provider=...`) cannot work on this host, or `None` if it can.
fn without_cloud(text: &str, host: &Host) -> Option<String> {
    let provider = text.split_whitespace().find(|word| word.starts_with("provider="));
    let provider = provider.unwrap_or("provider");
    let why = match provider {
        "provider=aws" if !host.has_program("aws") => {
            "install Amazon's program 'aws' for that, or list the addresses or a DNS name of other \
             agents"
        }
        "provider=gce" if !host.has_program("gcloud") => {
            "install Google's CLI 'gcloud' for that, or list the addresses"
        }
        "provider=aws" | "provider=gce" => &JoinTarget::parse(text, 0).err()?.to_string(),
        _ => "list the addresses or a DNS name of other agents instead",
    };
    Some(format!("{provider} (Consul would ask this cloud for addresses; {why})"))
}

/// Sets the bind and advertise addresses for LAN gossip, WAN gossip and the server port.
pub(super) fn plan(s: &mut Settings, cx: &mut Context<'_>, agent: &mut AgentConfig) -> Result {
    let data_dir = if agent.enrollment.is_on() { agent.data_dir.clone() } else { None };
    let addrs = GossipAddrs { data_dir, ..GossipAddrs::new(s, cx)? };
    let published = published_port(s)?;
    let (bind, advertise, server_bind) = addrs.find(cx.host)?;
    let port = port("ports.serf_lan", s.serf_lan_port.unwrap_or(8301))?;
    agent.pool.bind = SocketAddr::new(bind, port);
    agent.pool.advertise = SocketAddr::new(advertise, published.unwrap_or(port));
    agent.pool.choose_addrs = Some(Arc::new(addrs.clone()));
    agent.pool.allowed = allowed("serf_lan_allowed_cidrs", &s.allowed_lan, advertise)?;
    agent.versions = versions(s, cx)?;
    agent.outside = cx.addr("advertise_addr_wan", &s.advertise_addr_wan)?;
    // If the `serf_lan` address is the only one that this agent advertises, and `bind_addr` is
    // unset, bind the server RPC port to that address too.
    let is_same = s.bind_addr.is_none() && agent.outside.is_none() && advertise == bind;
    agent.server.bind = if is_same { bind } else { server_bind };
    agent.wan = wan(s, cx, agent, GossipAddrs { is_wan: true, ..addrs })?;
    Ok(())
}

/// The port given in `advertise_addr`, if any. It is needed where NAT or a container engine maps
/// the gossip port to a different external port.
fn published_port(s: &Settings) -> Result<Option<u16>> {
    let given = s.advertise_addr.as_deref().unwrap_or_default();
    let Some(port) = addr::split_port(given).1 else { return Ok(None) };
    let cause = AddrError::Port(given.to_owned());
    let port = port.parse().ok().filter(|port| *port != 0);
    port.map(Some).ok_or(ConfigError::Addr { key: "advertise_addr", cause })
}

/// Parses the CIDRs from which gossip is allowed. They must contain this agent's own address, or
/// agents with the same setting would refuse it.
fn allowed(key: &'static str, given: &[String], own: IpAddr) -> Result<Vec<IpNet>> {
    let networks = networks(key, given)?;
    match networks.is_empty() || networks.iter().any(|network| network.contains(&own)) {
        true => Ok(networks),
        false => Err(ConfigError::NotAllowed { key, own }),
    }
}

/// The addresses in `advertise_addr_ipv4` and `advertise_addr_ipv6`. One of the wrong family only
/// causes a warning.
fn versions(s: &Settings, cx: &mut Context<'_>) -> Result<Vec<IpAddr>> {
    let mut all = Vec::new();
    for (key, text, is_v4) in [
        ("advertise_addr_ipv4", &s.advertise_addr_ipv4, true),
        ("advertise_addr_ipv6", &s.advertise_addr_ipv6, false),
    ] {
        match cx.addr(key, text)? {
            Some(ip) if ip.is_ipv4() == is_v4 && !ip.is_unspecified() => all.push(ip),
            Some(ip) => cx.warn(format!("{key} has no effect: it cannot be {ip}")),
            None => {}
        }
    }
    Ok(all)
}

/// The WAN gossip pool, or `None` if this agent does not take part. The LAN addresses in `agent`
/// must be set already.
fn wan(
    s: &mut Settings,
    cx: &mut Context<'_>,
    agent: &AgentConfig,
    addrs: GossipAddrs,
) -> Result<Option<PoolConfig>> {
    // As in Consul, port 0 turns WAN gossip off, like a negative port.
    let is_off = s.serf_wan_port.is_some_and(|port| port <= 0);
    let wan = s.wan().clone();
    if !agent.role.is_server() || is_off || leaves_port_to_consul(s, &wan) {
        return Ok(None);
    }
    let port = port("ports.serf_wan", s.serf_wan_port.unwrap_or(8302))?;
    let bind = cx.addr("serf_wan", &s.serf_wan)?.unwrap_or(agent.server.bind);
    let advertise = agent.outside.unwrap_or_else(|| agent.pool.advertise.ip());
    let allowed = match allowed("serf_wan_allowed_cidrs", &s.allowed_wan, advertise) {
        Ok(allowed) => allowed,
        // Turn WAN gossip off instead of failing: version 0.2 accepted an invalid
        // `serf_wan_allowed_cidrs`, and an upgrade must not stop the agent.
        Err(e) => {
            cx.warn(format!("this server cannot join other datacenters: {e}"));
            return Ok(None);
        }
    };
    // The WAN pool follows a change of the host's address only if it has no address of its own.
    let is_usual = bind == agent.pool.bind.ip() && agent.outside.is_none();
    let Tuning { protocol, coordinates, .. } = agent.pool.tuning;
    Ok(Some(PoolConfig {
        bind: SocketAddr::new(bind, port),
        advertise: SocketAddr::new(advertise, port),
        choose_addrs: is_usual.then(|| Arc::new(addrs) as _),
        allowed,
        start_join: join_addrs("start_join_wan", &wan.start_join, cx)?,
        retry_join: join_addrs("retry_join_wan", &wan.retry_join, cx)?,
        tuning: Tuning { protocol, coordinates, ..wan.tuning },
        ..wan
    }))
}

/// Whether to leave the WAN port 8302 free, because the agent may run beside a Consul that needs it
/// to start. Explicit WAN settings make the agent take the port anyway.
fn leaves_port_to_consul(s: &Settings, wan: &PoolConfig) -> bool {
    let asks = s.serf_wan_port.is_some()
        || s.serf_wan.is_some()
        || s.advertise_addr_wan.is_some()
        || !wan.start_join.is_empty()
        || !wan.retry_join.is_empty();
    !asks && s.serf_lan_port.is_some_and(|port| port != 8301)
}

/// The settings from which the gossip bind and advertise addresses are computed. They are kept as
/// text, so that they can be evaluated again when the host's addresses change.
#[derive(Clone, Debug, PartialEq, Eq)]
struct GossipAddrs {
    /// The address to bind if `bind_addr` is not set.
    default: IpAddr,
    bind: Option<String>,
    /// Replaces `bind_addr` for gossip.
    listen: Option<String>,
    advertise: Option<String>,
    /// The data directory, in which an enrolled host records its addresses. `None` on other hosts.
    data_dir: Option<PathBuf>,
    /// Whether these are the addresses of the WAN pool. Only the LAN pool saves its advertised
    /// address in `data_dir`.
    is_wan: bool,
}

impl GossipAddrs {
    /// Collects the LAN settings. An `advertise_addr` whose template matches no address counts as
    /// not set.
    fn new(s: &Settings, cx: &mut Context<'_>) -> Result<Self> {
        let advertise = match s.advertise_addr.as_deref().map(|text| addr::split_port(text).0) {
            Some(text) if cx.addrs("advertise_addr", text)?.is_empty() => None,
            given => given.map(str::to_owned),
        };
        Ok(Self {
            default: if cx.mode == Mode::Dev { addr::LOOPBACK } else { addr::ANY },
            bind: s.bind_addr.clone(),
            listen: s.serf_lan.clone(),
            data_dir: None,
            is_wan: false,
            advertise,
        })
    }

    /// The address to advertise if no setting names one. An enrolled host keeps the one it had.
    fn automatic(&self, host: &Host, any: IpAddr) -> Result<IpAddr, AddrError> {
        let Some(dir) = &self.data_dir else { return host.advertised_for(any) };
        let fits = |ip: &IpAddr| ip.is_ipv4() == any.is_ipv4() && host.can_keep(*ip);
        if let Some(ip) = addresses::read(dir).into_iter().find(fits) {
            return Ok(ip);
        }
        // Version 0.5.0 did not save the advertised address. If the host has several candidates,
        // take the one that the agent's certificate names. The certificate also names the HTTPS
        // addresses, so more than one match decides nothing.
        host.advertised_for(any).or_else(|e| {
            let AddrError::Several { found, .. } = &e else { return Err(e) };
            let names = read_own(&dir.join(ISSUED)).map(|pem| names_in(&pem)).unwrap_or_default();
            let mut named = found.iter().map(|a| a.ip).filter(|ip| names.contains(&ip.to_string()));
            match (named.next(), named.next()) {
                (Some(only), None) => Ok(only),
                _ => Err(e),
            }
        })
    }

    /// Returns the bind address for gossip, the advertise address, and the bind address for the
    /// server port and WAN gossip.
    fn find(&self, host: &Host) -> Result<(IpAddr, IpAddr, IpAddr)> {
        let ip = |key, text: &Option<String>| {
            let found = text.as_deref().map(|text| host.one(text)).transpose();
            found.map_err(|cause| ConfigError::Addr { key, cause })
        };
        let bind = ip("bind_addr", &self.bind)?;
        let listen = ip("serf_lan", &self.listen)?;
        let advertise = ip("advertise_addr", &self.advertise)?;
        if let Some(ip) = advertise.filter(IpAddr::is_unspecified) {
            return Err(ConfigError::AdvertiseAny { key: "advertise_addr", ip });
        }
        // Without bind_addr, listen on all addresses of the same family as advertise_addr.
        let bind = bind.unwrap_or(match advertise {
            Some(IpAddr::V6(_)) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
            _ => self.default,
        });
        let listen = listen.unwrap_or(bind);
        let known = [advertise, Some(bind), Some(listen)].into_iter().flatten();
        let advertise = match known.into_iter().find(|ip| !ip.is_unspecified()) {
            Some(ip) => ip,
            None => self
                .automatic(host, listen)
                .map_err(|cause| ConfigError::Addr { key: "bind_addr", cause })?,
        };
        // `0.0.0.0` and `::` both mean all addresses. Use the family of the advertised address.
        let all = |ip: IpAddr| match (ip.is_unspecified(), advertise) {
            (true, IpAddr::V4(_)) => Ipv4Addr::UNSPECIFIED.into(),
            (true, IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            (false, _) => ip,
        };
        let bind = all(bind);
        let listen = all(listen);
        if listen.is_ipv4() != advertise.is_ipv4() {
            return Err(ConfigError::Families { bind: listen, advertise });
        }
        // Other agents connect to the server port at the advertised address. If `bind_addr` is a
        // different one, bind the server port to the gossip address instead.
        let is_elsewhere = !bind.is_unspecified() && advertise != bind;
        Ok((listen, advertise, if is_elsewhere { listen } else { bind }))
    }
}

impl ChooseAddrs for GossipAddrs {
    fn choose(&self) -> Result<(IpAddr, IpAddr), String> {
        let (listen, advertise, _) = self.find(&Host::current()).map_err(|e| e.to_string())?;
        Ok((listen, advertise))
    }

    fn all(&self) -> Vec<IpAddr> {
        Host::current().reachable()
    }

    fn is_for_guests(&self, ip: IpAddr) -> bool {
        let host = Host::current();
        host.addrs.iter().any(|addr| addr.ip == ip && host.is_for_guests(addr))
    }

    fn remember(&self, ip: IpAddr) -> bool {
        let Some(dir) = &self.data_dir else { return false };
        if !self.is_wan
            && Host::current().can_keep(ip)
            && let Err(e) = addresses::add(dir, ip)
        {
            tracing::warn!(error = %e, "{e}");
        }
        addresses::is_substitute(dir, ip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::addr::tests::host;

    #[test]
    fn an_enrolled_host_keeps_the_address_that_it_had() {
        let lo = ("lo", "127.0.0.1/8");
        let docker = ("docker0", "172.17.0.1/16");
        let public = ("eth0", "8.8.4.7/24");
        let private = ("eth1", "10.1.0.7/16");
        let vpn = ("wg0", "100.64.0.7/10");
        for (had, addrs, want) in [
            ("10.1.0.7", &[private, vpn][..], "10.1.0.7"),
            ("8.8.4.7", &[public, docker, vpn], "8.8.4.7"),
            ("8.8.4.7", &[public, private, vpn], "8.8.4.7"),
            // The host has booted, and Docker has not created its bridge yet.
            ("8.8.4.7", &[public], "8.8.4.7"),
            // The host has used the VPN during an outage, and returns to its first address.
            ("10.1.0.7 100.64.0.7", &[vpn, private], "10.1.0.7"),
            ("10.1.0.6 100.64.0.7 10.1.0.6 10.1.0.7", &[vpn, private], "10.1.0.7"),
            // The host no longer has its recorded address.
            ("10.1.0.6", &[public, private], "10.1.0.7"),
            ("8.8.4.7", &[("down0", "8.8.4.7/24"), private], "10.1.0.7"),
            // The agent once started before the network was up, and recorded a Docker, loopback or
            // link-local address, which it must not keep.
            ("172.17.0.1", &[docker, private], "10.1.0.7"),
            ("127.0.0.1", &[lo, private], "10.1.0.7"),
            ("169.254.0.7 10.1.0.7", &[("eth1", "169.254.0.7/16"), private], "10.1.0.7"),
            // The recorded address is IPv6, but the agent now listens on IPv4.
            ("fd00::7", &[("eth1", "fd00::7/64"), private], "10.1.0.7"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            had.split(' ').for_each(|ip| addresses::add(dir.path(), ip.parse().unwrap()).unwrap());
            let default = addr::ANY;
            let data_dir = Some(dir.path().into());
            let own = GossipAddrs {
                default,
                bind: None,
                listen: None,
                advertise: None,
                data_dir,
                is_wan: false,
            };
            assert_eq!(own.find(&host(addrs)).unwrap().1.to_string(), want, "{had} in {addrs:?}");
        }
    }
}

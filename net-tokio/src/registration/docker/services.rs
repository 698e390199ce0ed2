//! Computes the services of a container, with the names and IDs that Registrator gives them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use quorate_agent::services::{Found, Outcome, ServiceDefinition, ServiceFields};
use quorate_catalog::record::CheckStatus;
use quorate_host::net::is_local;

use super::{
    check::{self, CheckTarget, PortError},
    container::{Binding, Container, Network},
    labels::{Labels, PortLabels},
};
use crate::registration::{config::DockerConfig, registrar::Group};

/// If a container has more ports than this, only those with `SERVICE_<port>_NAME` are registered.
const MAX_UNNAMED_PORTS: usize = 100;
/// Maximum number of services per container, so that one container cannot crowd out the others.
const MAX_SERVICES: usize = 256;
/// Maximum number of warnings that are logged about one container.
const MAX_WARNINGS: usize = 100;
/// The suffixes that turn a service's ID into the IDs of the checks that registration adds.
const CHECK_SUFFIXES: [&str; 3] = [":health", ":labels", ":port"];

/// The settings and facts of this agent that are needed to compute a container's services.
pub(super) struct Host<'a> {
    pub(super) config: &'a DockerConfig,
    /// The name of the node.
    pub(super) name: &'a str,
    /// The node's advertised address.
    pub(super) ip: IpAddr,
    /// Where the agent serves HTTP and gRPC.
    pub(super) api: &'a [SocketAddr],
    /// Whether a binding to `0.0.0.0` excludes IPv6, as in Docker. In Podman it includes IPv6.
    pub(super) separates_ipv6: bool,
    /// Whether a service of another container has this ID.
    pub(super) is_taken: &'a dyn Fn(&str) -> bool,
}

/// A port inside a container.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Port {
    number: u16,
    is_udp: bool,
}

impl Port {
    /// Parses a port such as `80/tcp`. Returns `None` if it is malformed, or neither TCP nor UDP.
    fn named(name: &str) -> Option<Self> {
        let (number, protocol) = name.split_once('/').unwrap_or((name, "tcp"));
        let port = Self { number: number.parse().ok()?, is_udp: protocol == "udp" };
        matches!(protocol, "tcp" | "udp").then_some(port)
    }
}

/// Where clients reach a container's port. A wildcard IP stands for the host's address. `None` if
/// the port is published only where other hosts cannot reach it.
type PortAddress = Option<SocketAddr>;

/// Computes the services of a running container, with warnings about the ports and labels that are
/// ignored.
pub(super) fn of(container: &Container, host: &Host<'_>) -> Group {
    let labels = container.labels();
    let mut services = Vec::new();
    let mut warnings = BTreeSet::new();
    let mut warn = |text: String| {
        if warnings.len() < MAX_WARNINGS {
            warnings.insert(format!("container {}: {text}", container.name()));
        }
    };
    let named = labels.named_ports();
    let ports = ports(container, host, &named);
    let published: BTreeSet<_> = ports.keys().map(|port| port.number).collect();
    let advice = missing_port_advice(container);
    for port in named.difference(&published) {
        let advice = advice.as_deref();
        let advice = advice.unwrap_or("use the number inside the container, and publish it");
        warn(format!(
            "SERVICE_{port}_NAME is ignored: the container does not publish this port; {advice}"
        ));
    }
    let general = labels.of_port(0);
    if ports.is_empty() && named.is_empty() && !general.is_ignored && general.name.is_some() {
        let usual = "publish one, or use SERVICE_<port>_NAME on the host's network";
        let advice = advice.as_deref().unwrap_or(usual);
        warn(format!("SERVICE_NAME is ignored: the container has no port; {advice}"));
    }
    let is_range = ports.len() > MAX_UNNAMED_PORTS;
    if is_range && !general.is_ignored {
        warn(format!(
            "it has more than {MAX_UNNAMED_PORTS} ports: only those with SERVICE_<port>_NAME are \
             registered, up to {MAX_SERVICES}"
        ));
    }
    let maker = ServiceBuilder { container, host, labels: &labels, ports: &ports };
    let wanted = ports.iter().filter(|(port, _)| !is_range || named.contains(&port.number));
    for (port, place) in wanted.take(MAX_SERVICES) {
        let found = maker.service(*port, *place, &services, &mut warn);
        services.extend(found);
    }
    Group { services, warnings }
}

/// Advice for a container that shares another's network or runs in Swarm, and so cannot publish a
/// port in the usual way.
fn missing_port_advice(container: &Container) -> Option<String> {
    if let Some(owner) = container.network_owner() {
        return Some(format!(
            "publish it on the container {owner}, whose network it uses, and start this one after \
             that one"
        ));
    }
    let swarm = "a port in Swarm's routing mesh belongs to no container: publish it with mode=host";
    container.is_swarm_task().then(|| swarm.to_owned())
}

/// The address at which all of a container's ports are reachable, on the host network or with
/// `docker.internal`. Returns `None` if only published ports are reachable.
fn own_address(container: &Container, host: &Host<'_>) -> Option<IpAddr> {
    if container.is_on_host_network() {
        Some(IpAddr::from([0; 4]))
    } else if host.config.internal {
        container.first_network()?.ip()
    } else {
        None
    }
}

/// The ports that can become services. `named` are the ports that have a `SERVICE_<port>_NAME`.
fn ports(
    container: &Container,
    host: &Host<'_>,
    named: &BTreeSet<u16>,
) -> BTreeMap<Port, PortAddress> {
    let published = &container.network_settings.ports;
    if let Some(ip) = own_address(container, host) {
        let exposed = container.config.exposed_ports.keys().chain(published.keys());
        let mut all: BTreeSet<_> = exposed.filter_map(|name| Port::named(name)).collect();
        for &number in named {
            if !all.contains(&Port { number, is_udp: true }) {
                all.insert(Port { number, is_udp: false });
            }
        }
        return all
            .into_iter()
            .map(|port| (port, Some(SocketAddr::new(ip, port.number))))
            .collect();
    }
    let place = |(name, bindings): (&String, &Option<Vec<Binding>>)| {
        let bindings = bindings.as_deref().filter(|all| !all.is_empty())?;
        Some((Port::named(name)?, best(bindings, host)))
    };
    published.iter().filter_map(place).collect()
}

/// Chooses the binding of a published port that other hosts are most likely to reach.
///
/// In order of preference: the node's address or a wildcard of its IP version, another specific
/// address, loopback if the node itself advertises loopback, and Podman's dual-stack `0.0.0.0`.
fn best(bindings: &[Binding], host: &Host<'_>) -> PortAddress {
    let own = host.config.ip.unwrap_or(host.ip);
    let ranked = bindings.iter().filter_map(|binding| {
        let ip: IpAddr = binding.host_ip.parse().unwrap_or(IpAddr::from([0; 4]));
        let rank = match ip {
            _ if ip == own || ip.is_unspecified() && ip.is_ipv4() == own.is_ipv4() => 0,
            _ if ip.is_loopback() && own.is_loopback() => 2,
            _ if ip.is_loopback() => return None,
            _ if !ip.is_unspecified() => 1,
            IpAddr::V4(_) if !host.separates_ipv6 => 3,
            _ => return None,
        };
        Some((rank, SocketAddr::new(ip, binding.host_port.parse().ok()?)))
    });
    ranked.min().map(|(_, place)| place)
}

/// Makes the services of one container.
struct ServiceBuilder<'a> {
    container: &'a Container,
    host: &'a Host<'a>,
    labels: &'a Labels<'a>,
    ports: &'a BTreeMap<Port, PortAddress>,
}

impl ServiceBuilder<'_> {
    /// Builds the service for a port, if it gets one. `others` are the container's services so far.
    fn service(
        &self,
        port: Port,
        place: PortAddress,
        others: &[Found],
        warn: &mut dyn FnMut(String),
    ) -> Option<Found> {
        let Self { container, host: Host { config, ip, .. }, .. } = self;
        let Port { number, is_udp } = port;
        let mut labels = self.labels.of_port(number);
        let needs_name = config.explicit || container.is_managed();
        if labels.is_ignored || needs_name && labels.name.is_none() {
            return None;
        }
        let Some(mut at) = place else {
            warn(format!(
                "port {number} is not registered: other hosts cannot reach the address at which \
                 it is published; publish it at {ip}, or set SERVICE_{number}_IGNORE=true"
            ));
            return None;
        };
        let network = self.network(&labels, warn);
        let address = network.and_then(Network::ip).unwrap_or(at.ip());
        let address = if address.is_unspecified() { config.ip } else { Some(address) };
        at.set_ip(address.unwrap_or(*ip));
        let mut tags = std::mem::take(&mut labels.tags);
        tags.extend(config.tags.iter().cloned());
        if is_udp {
            tags.push("udp".to_owned());
        }
        let subject = CheckTarget {
            at,
            container: &container.id,
            has_scripts: config.enable_script_checks,
            locate: &|other, is_for_port| self.check_address(port, at, other, is_for_port),
        };
        let check = check::of(&mut labels, &subject);
        let name = labels.service_name(container.default_name(), self.ports.len() > 1);
        let service = ServiceDefinition::new(ServiceFields {
            id: Some(self.id(port, &name, labels.id, others, warn)),
            name: Some(name),
            tags,
            address: address.map(|ip| ip.to_string()),
            port: Some(at.port().into()),
            meta: labels.meta(&config.env_meta, warn),
            checks: check.iter().flatten().cloned().collect(),
            ..ServiceFields::default()
        });
        let service = service.map_err(|e| warn(format!("port {number} is not registered: {e}")));
        let target = if is_udp { None } else { Some(at.to_string()) };
        let mut found = Found::new(service.ok()?, target, !is_udp);
        found.is_reachable = network.map_or(Some(at.ip()), Network::gateway).is_some_and(is_local);
        // Invalid check labels make the service critical, because its health is unknown.
        if let Err(output) = check.map_err(|e| e.to_string()) {
            warn(format!("{output} (the service is critical)"));
            let result = Outcome { status: CheckStatus::Critical, output };
            found.add_copied("labels", "Container labels", Some(result));
        }
        if let Some(result) = container.health() {
            found.add_copied("health", "Container health", Some(result));
        }
        Some(found)
    }

    /// The container network that provides the service's address, or `None` if the service uses an
    /// address of the host.
    fn network(&self, labels: &PortLabels<'_>, warn: &mut dyn FnMut(String)) -> Option<&Network> {
        let Self { container, host, .. } = *self;
        let is_internal = host.config.internal && !container.is_on_host_network();
        let first = if is_internal { container.first_network() } else { None };
        let Some(label) = labels.network() else { return first };
        let why = match (container.network(label.value), is_internal) {
            (Some(network), true) => return Some(network),
            (None, true) => "the container has no address in a network with this name",
            (Some(_), false) => "a published port has the host's address; set docker.internal",
            // `SERVICE_NETWORK` matches none of the container's networks, so it is probably meant
            // as ordinary metadata. Do not warn.
            (None, false) => return None,
        };
        warn(format!("{} chooses no network: {why}", label.name));
        first
    }

    /// Chooses a service's ID: `wanted`, from `SERVICE_ID`, if it is allowed and unused, and
    /// otherwise `NODE:CONTAINER:PORT`. That default is always free, because `SERVICE_ID` is
    /// ignored if it looks like another container's default ID.
    fn id(
        &self,
        port: Port,
        service: &str,
        wanted: Option<&str>,
        others: &[Found],
        warn: &mut dyn FnMut(String),
    ) -> String {
        let node = self.host.name;
        let own = self.container.name();
        let end = format!("{}{}", port.number, if port.is_udp { ":udp" } else { "" });
        let default = format!("{node}:{own}:{end}");
        let id = match wanted {
            Some(id) if others.iter().all(|other| other.id != id) => id.to_owned(),
            Some(id) => format!("{id}:{end}"),
            None => return default,
        };
        let is_of_other = match id.split(':').collect::<Vec<_>>()[..] {
            [first, name, port, ..] => first == node && name != own && port.parse::<u16>().is_ok(),
            _ => false,
        };
        let allocation = id.strip_prefix("nomad-").and_then(|rest| rest.split('-').next());
        let is_uuid = |start: &str| start.len() == 8 && u32::from_str_radix(start, 16).is_ok();
        let why = if is_of_other || allocation.is_some_and(is_uuid) {
            "IDs of this form belong to other containers, or to Nomad"
        } else if CHECK_SUFFIXES.iter().any(|suffix| id.ends_with(suffix)) {
            "IDs with this end belong to checks"
        } else if !self.host.config.allowed_services.is_empty() && !id.starts_with(service) {
            "with docker.allowed_services, it must begin with the name of its service"
        } else if (self.host.is_taken)(&id) {
            "the service of another container has this ID"
        } else {
            return id;
        };
        warn(format!("SERVICE_ID is ignored: {why} (the service is registered as {default})"));
        default
    }

    /// Where the check of a service connects: always to a TCP port of its container, and never to
    /// the agent. `other` is the value of `SERVICE_CHECK_PORT`. Returns `None` for a UDP service if
    /// the check is meant for the container's TCP ports.
    fn check_address(
        &self,
        port: Port,
        at: SocketAddr,
        other: Option<u16>,
        is_for_port: bool,
    ) -> Result<Option<SocketAddr>, PortError> {
        let Self { container, host, ports, .. } = *self;
        let number = other.unwrap_or(port.number);
        let place = ports.get(&Port { number, is_udp: false });
        if place.is_none() && other.is_none() && !is_for_port && ports.keys().any(|p| !p.is_udp) {
            return Ok(None);
        }
        let own = own_address(container, host);
        let on_loopback = || {
            let bindings = container.network_settings.ports.get(&format!("{number}/tcp"))?;
            let parse = |b: &Binding| {
                Some(SocketAddr::new(b.host_ip.parse().ok()?, b.host_port.parse().ok()?))
            };
            bindings.iter().flatten().filter_map(parse).find(|at| at.ip().is_loopback())
        };
        let to = match own {
            Some(_) => Some(SocketAddr::new(at.ip(), number)),
            None => place.copied().flatten().or_else(on_loopback),
        };
        let mut to = to.ok_or(PortError::NotPublished(number))?;
        if to.ip().is_unspecified() {
            to.set_ip(host.config.ip.unwrap_or(host.ip));
        }
        let is_on_host = own.is_none_or(|ip| ip.is_unspecified() || is_local(to.ip()));
        let takes = |api: &SocketAddr| {
            api.port() == to.port()
                && (api.ip() == to.ip() || api.ip().is_unspecified() && is_on_host)
        };
        if host.api.iter().any(takes) {
            return Err(PortError::AgentPort(to.port()));
        }
        Ok(Some(to))
    }
}

//! The addresses and ports that belong to a service.
//!
//! The host's proxy forwards the clients of an instance to its registered port. An instance that
//! registered another service's port would let its clients bypass that service's intentions.

use std::net::{IpAddr, Ipv4Addr};

use quorate_catalog::{
    record::{PROXY, ServiceRecord},
    services::proxy::sidecar_id,
};
use quorate_host::net::is_local;
use serde_json::Value;
use store::names;

use super::{Found, Local, Registry, Source};

/// The prefix of the IDs of services that Nomad registers.
pub const NOMAD: &str = "_nomad-task-";
/// Stands for all addresses of this host.
pub const THIS_HOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// An address and port that belongs to a service: its own listener, or an upstream listener of its
/// proxy, through which connections get the service's identity.
#[derive(Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The name of the service.
    pub service: String,
    address: String,
    port: u16,
    /// Whether this endpoint is the listener of an upstream.
    is_upstream: bool,
}

impl Endpoint {
    /// The endpoints of an instance. For a proxy, these are its destination's ports and its
    /// upstream listeners.
    pub fn all(record: &ServiceRecord) -> Vec<Self> {
        if record.is_ordinary() {
            let service = record.name.clone();
            let address = record.address.clone();
            let own = Self { service, address, port: record.port, is_upstream: false };
            return if own.port > 0 { vec![own] } else { Vec::new() };
        }
        if record.extra("Kind").is_none_or(|kind| kind != PROXY) {
            return Vec::new();
        }
        let proxy = record.extra("Proxy").unwrap_or_default();
        let service = proxy["DestinationServiceName"].as_str().unwrap_or(&record.name);
        let at = |address: &Value, port: &Value| {
            let port = port.as_u64().or_else(|| port.as_str()?.parse().ok())?;
            Some(Self {
                service: service.to_owned(),
                address: address.as_str().unwrap_or_default().to_owned(),
                port: u16::try_from(port).ok().filter(|port| *port > 0)?,
                is_upstream: false,
            })
        };
        let local = &proxy["LocalServiceAddress"];
        let paths = proxy["Expose"]["Paths"].as_array().into_iter().flatten();
        let upstreams = proxy["Upstreams"].as_array().into_iter().flatten();
        let listeners = upstreams.map(|one| at(&one["LocalBindAddress"], &one["LocalBindPort"]));
        let listeners = listeners.map(|at| Some(Self { is_upstream: true, ..at? }));
        let exposed = paths.map(|path| at(local, &path["LocalPathPort"]));
        listeners.chain(exposed).chain([at(local, &proxy["LocalServicePort"])]).flatten().collect()
    }

    /// The endpoints of all instances on this agent, each with the ID of its instance.
    pub fn registered(registry: &Registry) -> impl Iterator<Item = (&String, Self)> {
        let all = registry.services();
        // Check the sidecar's destination as well as its ID: anybody can register an ID, but only
        // the service's own token can name the service as a destination.
        let has_sidecar = |id: &str, name: &str| {
            let sidecar = all.get(&sidecar_id(id)).map(|one| &one.record);
            let proxy = sidecar.filter(|one| one.extra("Kind").is_some_and(|kind| kind == PROXY));
            let proxy = proxy.and_then(|one| one.extra("Proxy")).unwrap_or_default();
            proxy["DestinationServiceName"].as_str().is_some_and(|own| names::same(own, name))
        };
        // Skip Nomad's sidecars and their services, whose ports are inside the allocation's
        // network.
        let on_host = all.iter().filter(move |(id, one)| {
            !id.starts_with(NOMAD) || one.record.is_ordinary() && !has_sidecar(id, &one.record.name)
        });
        on_host.flat_map(|(id, one)| Self::all(&one.record).into_iter().map(move |at| (id, at)))
    }

    /// Whether connections to `record` can arrive at this endpoint. `node` is this agent's address.
    pub fn is_reached_by(&self, record: &ServiceRecord, node: Option<IpAddr>) -> bool {
        self.is_at(&record.address, record.port, node)
    }

    /// Whether connections to one endpoint can arrive at the other. Two upstream listeners never
    /// conflict, because only one of them can bind the port.
    pub fn conflicts_with(&self, other: &Self, node: Option<IpAddr>) -> bool {
        !(self.is_upstream && other.is_upstream) && self.is_at(&other.address, other.port, node)
    }

    fn is_at(&self, address: &str, port: u16, node: Option<IpAddr>) -> bool {
        self.port == port
            && match (host(address, node), host(&self.address, node)) {
                (Some(theirs), Some(own)) => own == theirs,
                // Assume a match, because a host name can resolve to any address.
                _ => true,
            }
    }
}

/// Parses an instance's address, and maps all local ones to [`THIS_HOST`]. `None` for a host name.
pub fn host(address: &str, node: Option<IpAddr>) -> Option<IpAddr> {
    let ip = match address {
        "" | "localhost" => THIS_HOST,
        given => given.parse::<IpAddr>().ok()?.to_canonical(),
    };
    Some(if Some(ip) == node || is_local(ip) { THIS_HOST } else { ip })
}

impl Local {
    /// Keeps discovered instances, such as containers, from interfering with services outside their
    /// `allowed_services`. Removes from `all` the instances that claim such a service's port, and
    /// the tags that would hide it in DNS. Returns a log line for each removal.
    pub fn protect_others(
        &self,
        all: &mut Vec<Found>,
        is_allowed: impl Fn(&str) -> bool,
    ) -> Vec<String> {
        let view = self.view.load();
        let registry = self.registry();
        let node = view.by_name(&registry.node).map(|own| own.record.addr.ip());
        let services = registry.services();
        let foreign = Endpoint::registered(&registry).filter(|(_, at)| !is_allowed(&at.service));
        let foreign: Vec<_> = foreign.map(|(id, at)| (at, services[id].source)).collect();
        let exists = |name: &str| {
            view.services.listing(name).is_some()
                || services.values().any(|one| names::same(&one.record.name, name))
        };
        let mut lines = Vec::new();
        all.retain_mut(|Found { id, record, .. }| {
            // Refuse a discovered instance whose port belongs to a service outside
            // `allowed_services`. If the instance had the port first, only services from
            // configuration files count, so that no HTTP registration can displace it.
            let was_first = services.get(id.as_str()).is_some_and(|old| {
                let is_found = matches!(old.source, Source::Found(_));
                let old = &old.record;
                is_found && (&old.address, old.port) == (&record.address, record.port)
            });
            let mut rivals = foreign.iter().filter(|(_, of)| !was_first || *of == Source::File);
            if let Some((at, _)) = rivals.find(|(at, _)| at.is_reached_by(record, node)) {
                lines.push(format!(
                    "service not registered: id={id}: the port {} belongs to {}, which is not in \
                     allowed_services; use another port",
                    at.port, at.service
                ));
                return false;
            }
            record.tags.retain(|tag| {
                let name = format!("{tag}.{}", record.name);
                let hides = !is_allowed(&name) && exists(&name);
                if hides {
                    lines.push(format!(
                        "tag not registered: {tag} id={id}: it would hide {name} in DNS, which is \
                         not in allowed_services; use another tag"
                    ));
                }
                !hides
            });
            true
        });
        lines
    }
}

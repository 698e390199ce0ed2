//! Translates a proxy's configuration into xDS resources for Envoy.
//!
//! Envoy ends the connections of a listener some minutes after its content has changed. So a
//! listener depends on as little as possible, and must stay the same from one version of quorate
//! to the next.

mod access_logs;
mod expose;
mod intentions;
mod parts;
#[cfg(test)]
pub(super) mod tests;
mod tuning;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use quorate_agent::services::missing_feature;
use quorate_certificates::service::uri;
use quorate_proxy::{
    PEER_KEEPALIVE,
    plan::{self, Destination, Endpoints, Rules, Service, Setup, Sidecar, Transport, Upstream},
};
use ring::digest::{SHA256, digest};
use serde_json::Value;

use super::message::{
    Any, Assignment, BindConfig, Cluster, CommonTls, ConnectionOptions, DataSource, DownstreamTls,
    EdsClusterConfig, Extension, ExtensionSource, Filter, FilterChain, FilterChainMatch,
    LbEndpoint, Listener, RbacFilter, Secret, SocketOption, StringMatcher, TcpKeepalive,
    TlsCertificate, TransportSocketMatch, Typed, UpstreamTls, merged,
};
use parts::{
    CA_SECRET, CLIENTS_SECRET, LEAF_SECRET, ads, assignment, listener, tcp_proxy, tls, transport,
};

/// The name of the Envoy cluster for the local service behind the proxy.
const LOCAL_CLUSTER: &str = "local_app";
/// The name of the RBAC filter that enforces intentions on incoming connections.
const INTENTIONS_FILTER: &str = "intentions";
/// TCP keepalive of incoming connections if the kernel lacks [`RTO_MAX`]: idle seconds, seconds
/// between probes, and their number. Changing this or [`PEER_KEEPALIVE`] changes the listener, and
/// Envoy then ends its connections.
const KEEPALIVE: (u32, u32, u32) = (60, 10, 6);
/// Level, name and value of `TCP_RTO_MAX_MS`. With it, Linux's 15 retransmissions to a dead host
/// take about 20 seconds instead of 15 minutes. `TCP_USER_TIMEOUT` would also end connections whose
/// receiver is alive and does not read.
const RTO_MAX: (i64, i64, u32) = (6, 44, 1500);
/// Envoy's discovery type for a cluster whose endpoints are sent as a separate resource.
const EDS: i32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Secret,
    Cluster,
    Instances,
    Filter,
    Listener,
}

impl Kind {
    /// All kinds, in the order in which Envoy needs them.
    pub(super) const ALL: [Self; 5] =
        [Self::Secret, Self::Cluster, Self::Instances, Self::Filter, Self::Listener];

    /// The type URL that identifies this kind of resource in xDS.
    pub(super) const fn url(self) -> &'static str {
        match self {
            Self::Secret => Secret::URL,
            Self::Cluster => Cluster::URL,
            Self::Instances => Assignment::URL,
            Self::Filter => Extension::URL,
            Self::Listener => Listener::URL,
        }
    }

    /// The kind with this URL.
    pub(super) fn of(url: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.url() == url)
    }
}

pub(super) struct Item {
    /// A hash of the content, so that it is the same after a restart of the agent.
    pub(super) version: String,
    pub(super) body: Any,
    /// Whether the resource is a placeholder, built before the agent knew the upstream's instances.
    /// A placeholder is sent only if Envoy has no version of the resource yet.
    pub(super) is_guess: bool,
}

/// All resources of one proxy, by kind and name.
#[derive(Default)]
pub(super) struct Resources([BTreeMap<String, Item>; 5]);

/// The parts of a [`Setup`] that concern one proxy.
#[derive(Clone, Copy)]
pub(super) struct ProxySetup<'a> {
    setup: &'a Setup,
    pub(super) sidecar: &'a Sidecar,
    service: &'a Service,
    /// Whether Envoy's kernel has the socket option `TCP_RTO_MAX_MS`. This never changes while an
    /// Envoy runs. See [`super::message::HAS_RTO_MAX`].
    has_rto_max: bool,
    /// Whether this Envoy is too old to load filters as separate resources. The intentions are then
    /// part of its listener, so each change of them drains its connections.
    pub(super) needs_inline_filters: bool,
}

/// Why a proxy cannot get resources.
#[derive(Debug, thiserror::Error)]
pub(super) enum SetupError {
    #[error("it is not registered")]
    NotRegistered,
    #[error("there is no certificate yet")]
    NoCertificate,
    #[error("{0}")]
    UnsupportedFeature(String),
}

impl<'a> ProxySetup<'a> {
    /// Finds the proxy with this ID.
    pub(super) fn new(setup: &'a Setup, id: &str, has_rto_max: bool) -> Result<Self, SetupError> {
        let sidecar = setup.sidecars.get(id).ok_or(SetupError::NotRegistered)?;
        let service = setup.services.get(&sidecar.service).ok_or(SetupError::NoCertificate)?;
        match missing_feature("", &sidecar.settings) {
            Some(why) => Err(SetupError::UnsupportedFeature(why)),
            None => Ok(Self { setup, sidecar, service, has_rto_max, needs_inline_filters: false }),
        }
    }
}

impl Resources {
    /// Builds a proxy's secrets, its public listener and its exposed paths.
    /// [`Resources::set_destination`] adds the resources for each upstream.
    pub(super) fn new(own: ProxySetup<'_>) -> Self {
        let mut all = Self::default();
        all.add_secrets(own);
        if let Some(address) = &own.sidecar.listen {
            all.add_incoming(own, address);
        }
        expose::add(&mut all, own.sidecar);
        all
    }

    /// The resources of one kind, by name.
    pub(super) fn of(&self, kind: Kind) -> &BTreeMap<String, Item> {
        &self.0[kind as usize]
    }

    fn add<T: Typed>(&mut self, name: &str, message: &T, is_guess: bool) {
        self.add_encoded(name, message.any(), is_guess);
    }

    fn add_encoded(&mut self, name: &str, body: Any, is_guess: bool) {
        let Some(kind) = Kind::of(&body.type_url) else { return };
        let hash = digest(&SHA256, &body.value);
        let version = store::hex(&hash.as_ref()[..12]);
        self.0[kind as usize].insert(name.to_owned(), Item { version, body, is_guess });
    }

    fn add_secrets(&mut self, own: ProxySetup<'_>) {
        let text = |pem: &String| Some(DataSource { inline_string: pem.clone() });
        let tls_certificate = Some(TlsCertificate {
            certificate_chain: text(&own.service.certificate),
            private_key: text(&own.service.key),
        });
        let secret = Secret { name: LEAF_SECRET.into(), tls_certificate, ..Secret::default() };
        self.add(LEAF_SECRET, &secret, false);
        let clients = intentions::allowed_clients(&own.service.rules);
        for (name, names) in [(CA_SECRET, Vec::new()), (CLIENTS_SECRET, clients)] {
            let validation_context = Some(parts::validation(text(&own.setup.authorities), names));
            let secret = Secret { name: name.into(), validation_context, ..Secret::default() };
            self.add(name, &secret, false);
        }
    }

    /// Adds the resources for incoming mesh connections: the public listener, its intentions
    /// filter, and the cluster of the local service.
    fn add_incoming(&mut self, own: ProxySetup<'_>, address: &plan::Address) {
        let Service { rules, most, patience_ms, .. } = own.service;
        let local = parts::local(LOCAL_CLUSTER, &own.sidecar.local, *patience_ms, *most);
        self.add(LOCAL_CLUSTER, &local, false);
        let typed_config = Some(parts::rules(rules).any());
        let filter = Extension { name: INTENTIONS_FILTER.into(), typed_config };
        self.add(INTENTIONS_FILTER, &filter, false);

        let source =
            ExtensionSource { config_source: ads(), type_urls: vec![RbacFilter::URL.into()] };
        let (typed_config, config_discovery) = match own.needs_inline_filters {
            true => (filter.typed_config, None),
            false => (None, Some(source)),
        };
        let rules = Filter { name: INTENTIONS_FILTER.into(), typed_config, config_discovery };
        let settings = &own.sidecar.settings;
        let filters = vec![rules, tcp_proxy(LOCAL_CLUSTER, "public_listener", settings)];
        let chain = |common_tls_context, filter_chain_match| FilterChain {
            filter_chain_match,
            filters: filters.clone(),
            transport_socket: transport(&DownstreamTls {
                common_tls_context,
                require_client_certificate: Some(true),
            }),
        };
        // The listener has no TLS inspector, so Envoy takes every connection for `raw_buffer` and
        // sends it to this chain.
        let all = FilterChainMatch { transport_protocol: "raw_buffer".into() };
        let current = chain(parts::tls_with(CLIENTS_SECRET, Vec::new()), Some(all));
        // Keep the filter chain that quorate 0.4 configured. It gets no new connections, but
        // removing it would end those that were opened before an upgrade.
        let former = chain(tls(parts::any_service()), None);
        // Each socket option is a level, a name and a value, with Linux's numbers for SO_KEEPALIVE,
        // TCP_KEEPIDLE, TCP_KEEPINTVL and TCP_KEEPCNT.
        let (idle, interval, probes) = if own.has_rto_max { PEER_KEEPALIVE } else { KEEPALIVE };
        let mut options = vec![(1, 9, 1), (6, 4, idle), (6, 5, interval), (6, 6, probes)];
        if own.has_rto_max {
            options.push(RTO_MAX);
        }
        let is_unix_socket = address.1 == 0;
        if is_unix_socket || !quorate_host::net::proxy::HAS_LINUX_SOCKET_OPTIONS {
            options.clear();
        }
        let balance = tuning::balance(&settings["Config"], "balanceinboundconnections");
        for at in parts::dual_stack(own.sidecar, address) {
            let mut public = listener("public_listener", &at, former.clone());
            public.filter_chains.push(current.clone());
            public.socket_options = options.iter().copied().map(socket_option).collect();
            self.add_encoded(&public.name, merged(&public, &balance), false);
        }
    }

    /// Adds or replaces the cluster, endpoints and upstream listeners for the destination `to`,
    /// whose instances may still be unknown (`None`).
    pub(super) fn set_destination(
        &mut self,
        own: ProxySetup<'_>,
        to: &Destination,
        reach: Option<&Endpoints>,
    ) {
        let name = cluster_name(to);
        let is_guess = reach.is_none();
        let settings = &own.sidecar.settings;
        let upstreams = own.sidecar.upstreams.iter().filter(|upstream| upstream.destination == *to);
        let Some(patience_ms) = upstreams.clone().map(|u| u.patience_ms).max() else { return };
        let found = reach.filter(|reach| !reach.service.is_empty());
        let mut cluster = cluster(own.setup, to, found, patience_ms);
        if own.has_rto_max {
            cluster.upstream_bind_config =
                Some(BindConfig { socket_options: vec![socket_option(RTO_MAX)] });
        }
        let config = upstream_config(settings, to);
        cluster.circuit_breakers = Some(tuning::circuit_breakers(config));
        self.add_encoded(&name, merged(&cluster, &tuning::passive_health_check(config)), is_guess);

        let targets = found.into_iter().flat_map(endpoints);
        self.add(&name, &assignment(&name, targets), reach.is_none_or(|reach| reach.is_unseen));

        // If intentions deny this upstream, add a deny-all filter to its listener. The RBAC filter
        // at the destination only stops new connections, but changing this listener makes Envoy end
        // the open ones too.
        let rules = found.and_then(|reach| reach.rules.as_ref());
        let is_forbidden = rules.is_some_and(|rules| !rules.allow(&own.sidecar.service));
        let mut chain = FilterChain::default();
        if is_forbidden {
            chain.filters.push(parts::filter(&parts::rules(&Rules::default())));
        }
        chain.filters.push(tcp_proxy(&name, &name, settings));
        let balance = tuning::balance(config, "balanceoutboundconnections");
        for upstream in upstreams {
            for at in parts::dual_stack(own.sidecar, &upstream.listen) {
                let mut listener = listener("upstream", &at, chain.clone());
                if let Some(pipe) = listener.address.as_mut().and_then(|at| at.pipe.as_mut()) {
                    pipe.mode = socket_mode(settings, upstream).unwrap_or_default();
                }
                self.add_encoded(&listener.name, merged(&listener, &balance), is_guess);
            }
        }
    }
}

fn socket_option((level, name, value): (i64, i64, u32)) -> SocketOption {
    SocketOption { level, name, int_value: value.into() }
}

/// Converts a destination's instances to Envoy endpoints, leaving out those without TLS or without
/// an IP address and port.
fn endpoints(reach: &Endpoints) -> impl Iterator<Item = LbEndpoint> {
    let targets = reach.targets.iter().filter(|(_, way)| **way != Transport::Plain);
    targets.filter_map(|(target, _)| {
        // Skip targets without an IP address, because one host name would make Envoy refuse the
        // whole list.
        let at = plan::split(target)
            .filter(|(host, port)| *port != 0 && host.parse::<IpAddr>().is_ok())?;
        let selectors = reach.selectors.get(target).map(Vec::as_slice);
        Some(parts::endpoint(&at, reach.weight(target), selectors))
    })
}

/// The name of the Envoy cluster for a destination, such as `service_db@dc2`. It also appears in
/// Envoy's statistics.
fn cluster_name(to: &Destination) -> String {
    let kind = if to.is_query { "query" } else { "service" };
    let at = if to.datacenter.is_empty() { "" } else { "@" };
    format!("{kind}_{}{at}{}", to.name, to.datacenter)
}

/// Builds the Envoy cluster for the destination `to`. Its TLS settings accept only certificates of
/// the destination service.
fn cluster(
    setup: &Setup,
    to: &Destination,
    reach: Option<&Endpoints>,
    patience_ms: u32,
) -> Cluster {
    let (service, datacenter) = match reach {
        Some(reach) => (reach.service.clone(), &reach.datacenter),
        None => (store::names::key(&to.name), &to.datacenter),
    };
    let datacenter = if datacenter.is_empty() { &setup.datacenter } else { datacenter };
    let name = if datacenter.eq_ignore_ascii_case(&setup.datacenter) {
        let exact = uri(&setup.trust_domain, datacenter, &service);
        StringMatcher { exact, ignore_case: true, ..StringMatcher::default() }
    } else {
        // Accept any trust domain, because another datacenter may have its own.
        let name = uri("[^/]+", &regex::escape(datacenter), &regex::escape(&service));
        parts::matching(format!("(?i){name}"))
    };
    let offering = |alpn_protocols| {
        transport(&UpstreamTls {
            common_tls_context: tls(name.clone()).map(|tls| CommonTls { alpn_protocols, ..tls }),
            sni: plan::server_name(&service, datacenter, &setup.trust_domain),
        })
    };
    let lists: BTreeSet<_> = reach.iter().flat_map(|reach| reach.selectors.values()).collect();
    let matches = lists.into_iter().map(|selectors| TransportSocketMatch {
        name: "instances".into(),
        matches: Some(parts::label(selectors)),
        transport_socket: offering(selectors.clone()),
    });
    let (idle, interval, probes) = PEER_KEEPALIVE;
    let tcp_keepalive = Some(TcpKeepalive {
        keepalive_probes: Some(probes),
        keepalive_time: Some(idle),
        keepalive_interval: Some(interval),
    });
    Cluster {
        discovery_type: EDS,
        eds_cluster_config: Some(EdsClusterConfig { eds_config: ads() }),
        transport_socket: offering(Vec::new()),
        transport_socket_matches: matches.collect(),
        upstream_connection_options: Some(ConnectionOptions { tcp_keepalive }),
        ..parts::cluster(&cluster_name(to), patience_ms, 0)
    }
}

/// The `Config` of the upstream that leads to a destination. Several upstreams with one destination
/// share an Envoy cluster, so the first one counts.
fn upstream_config<'a>(settings: &'a Value, to: &Destination) -> &'a Value {
    let mut upstreams = settings["Upstreams"].as_array().into_iter().flatten();
    let found = upstreams.find(|given| {
        let is_query = given["DestinationType"] == "prepared_query";
        let datacenter = given["Datacenter"].as_str().unwrap_or_default();
        given["DestinationName"] == to.name
            && is_query == to.is_query
            && datacenter == to.datacenter
    });
    found.map_or(&Value::Null, |given| &given["Config"])
}

/// The permissions that the registration gives to the Unix socket of an upstream.
fn socket_mode(settings: &Value, upstream: &Upstream) -> Option<u32> {
    let mut all = settings["Upstreams"].as_array()?.iter();
    let given = all.find(|given| given["LocalBindSocketPath"] == upstream.listen.0.as_str())?;
    u32::from_str_radix(given["LocalBindSocketMode"].as_str()?, 8).ok()
}

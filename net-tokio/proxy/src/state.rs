//! A proxy's current configuration. New connections use the latest one, and open connections
//! continue unless it forbids them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering::Relaxed},
};

use arc_swap::ArcSwap;
use quorate_base::limit::ConnectionCount;
use quorate_host::net::is_local;

use super::{
    balance::Turns,
    identity::Identity,
    incidents::{Incident, Incidents},
    ledger::{Ledger, Side},
    plan::{Count, Endpoints, Setup},
    port_owners::PortOwners,
    shares::Shares,
    targets::Targets,
};

/// A [`Setup`], with the state that the proxy derives from it.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) setup: Arc<Setup>,
    pub(super) own: BTreeMap<String, LocalService>,
    /// Whether a local interface has the host's advertised address, which is not so behind NAT.
    pub(super) has_address: bool,
}

/// The runtime state of a service that this proxy serves.
#[derive(Clone, Debug)]
pub(super) struct LocalService {
    pub(super) identity: Arc<Identity>,
    /// The round-robin position among the service's local instances.
    pub(super) turn: Arc<Turns>,
    /// The number of open incoming connections to the service, for `max_inbound_connections`.
    pub(super) inbound: ConnectionCount,
}

/// The core of the mesh proxy, which authorizes and forwards incoming and outgoing connections. All
/// threads of a process share one `Proxy`.
#[derive(Debug, Default)]
pub struct Proxy {
    pub(super) state: ArcSwap<State>,
    pub(super) ledger: Ledger,
    pub(super) incidents: Incidents,
    /// The revoked hosts, each as the number that identifies it in its service certificates.
    pub(super) revoked: ArcSwap<BTreeSet<u64>>,
    /// The service certificates that other datacenters have revoked.
    pub(super) elsewhere: ArcSwap<store::access::elsewhere::Elsewhere>,
    connections: ConnectionCount,
    pub(super) shares: Shares,
    pub(super) port_owners: Arc<PortOwners>,
    /// Whether connections to hosts without a proxy are in plain text. Otherwise they fail.
    pub(super) allows_plain_text: bool,
}

impl Proxy {
    /// A proxy that refuses everything until it has a [`Setup`]. With `allows_plain_text`, it
    /// connects to instances on hosts without a proxy if their intentions allow connections by
    /// default.
    pub fn new(allows_plain_text: bool) -> Self {
        Self { allows_plain_text, ..Self::default() }
    }

    /// The proxy's current configuration.
    pub fn setup(&self) -> Arc<Setup> {
        Arc::clone(&self.state.load().setup)
    }

    /// The counter of the proxy's connections. Listeners also add those that are still being
    /// opened.
    pub const fn connections(&self) -> &ConnectionCount {
        &self.connections
    }

    /// Tells the proxy its limit of open files, so that it can keep one client from taking all.
    #[doc(hidden)]
    pub fn set_file_limit(&self, files: u64) {
        self.shares.files.store(usize::try_from(files).unwrap_or(0), Relaxed);
    }

    /// The record of which users and units listen on the ports of this host's services.
    pub const fn port_owners(&self) -> &Arc<PortOwners> {
        &self.port_owners
    }

    /// Applies a new configuration. Open connections end immediately if the new intentions deny
    /// them, or the proxy's ACL token has lost the permission for their service.
    pub fn set(&self, setup: Setup) {
        let old = self.state.load_full();
        let mut own = BTreeMap::new();
        for (name, service) in &setup.services {
            let before = old.own.get(name);
            let key = &service.key;
            let certificate = &service.certificate;
            let identity = before.map(|own| &own.identity);
            match Identity::renew(identity, [key, certificate, &setup.authorities]) {
                Ok(identity) => {
                    let turn = before.map(|own| Arc::clone(&own.turn)).unwrap_or_default();
                    let inbound = before.map(|own| own.inbound.clone()).unwrap_or_default();
                    own.insert(name.clone(), LocalService { identity, turn, inbound });
                }
                Err(e) => {
                    tracing::error!(
                        service = %name, error = %e,
                        "certificate not used: {name}: {e}"
                    );
                    own.extend(before.map(|own| (name.clone(), own.clone())));
                }
            }
        }
        let has_address = setup.address.parse().is_ok_and(is_local);
        let setup = Arc::new(setup);
        self.state.store(Arc::new(State { setup: Arc::clone(&setup), own, has_address }));
        for (name, service) in &setup.services {
            self.ledger.enforce(Side::Here, name, |source| service.rules.allow(source));
        }
        self.ledger.revoke(|service| setup.is_denied(service));
    }

    /// Replaces the instances of a destination. Outgoing connections that its intentions now deny
    /// are ended on this side, because an Envoy at the other end would keep them open.
    pub fn set_reach(&self, targets: &Targets, reach: Endpoints) {
        let service = reach.service.clone();
        let rules = reach.rules.clone();
        if reach.omitted > 0 {
            self.warn(format!(
                "{} instances of {service} get no connections: their host has too many",
                reach.omitted
            ));
        }
        targets.set(reach);
        if let Some(rules) = rules {
            self.ledger.enforce(Side::Near, &service, |source| rules.allow(source));
        }
    }

    /// The traffic between each pair of services since the last call.
    pub fn counts(&self) -> Vec<Count> {
        self.ledger.take()
    }

    /// Why connections and listeners have failed since the last call.
    #[doc(hidden)]
    pub fn incidents(&self) -> Vec<Incident> {
        for incident in self.ledger.hang_ups() {
            self.incidents.add(incident);
        }
        self.incidents.take()
    }

    /// Logs a warning about a connection, unless an identical one was logged recently.
    pub fn warn(&self, line: String) {
        self.ledger.warn(line);
    }

    /// Whether the rate limit lets the caller log this warning now. If so, it counts as logged.
    #[doc(hidden)]
    pub fn admit_warning(&self, line: &str) -> bool {
        self.ledger.admit_warning(line)
    }
}

//! What a proxy knows. New connections use the latest state, and open ones go on as they are.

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
    ledger::{Ledger, Side},
    plan::{Count, Endpoints, Setup},
    port_owners::PortOwners,
    shares::Shares,
    targets::Targets,
};

/// A [`Setup`], and what follows from it.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) setup: Arc<Setup>,
    pub(super) own: BTreeMap<String, LocalService>,
    /// Whether this host has the address at which others reach it. Behind NAT, it has not.
    pub(super) has_address: bool,
}

/// What belongs to a service of this proxy.
#[derive(Clone, Debug)]
pub(super) struct LocalService {
    pub(super) identity: Arc<Identity>,
    /// Which instance is next.
    pub(super) turn: Arc<Turns>,
    /// The connections to the service.
    pub(super) inbound: ConnectionCount,
}

/// Carries connections in both directions. All threads of a process share one.
#[derive(Debug, Default)]
pub struct Proxy {
    pub(super) state: ArcSwap<State>,
    pub(super) ledger: Ledger,
    /// The tags of the hosts whose certificates are revoked.
    pub(super) revoked: ArcSwap<BTreeSet<u64>>,
    connections: ConnectionCount,
    pub(super) shares: Shares,
    pub(super) port_owners: Arc<PortOwners>,
    /// Whether connections to hosts without a proxy are in plain text. Otherwise they fail.
    pub(super) allows_plain_text: bool,
}

impl Proxy {
    /// A proxy that refuses everything until it has a [`Setup`]. `allows_plain_text`: it connects
    /// to instances on hosts without a proxy, if everybody may connect to them anyway.
    pub fn new(allows_plain_text: bool) -> Self {
        Self { allows_plain_text, ..Self::default() }
    }

    /// The latest setup.
    pub fn setup(&self) -> Arc<Setup> {
        Arc::clone(&self.state.load().setup)
    }

    /// The connections that it carries. A caller adds those that it is about to pass in.
    pub const fn connections(&self) -> &ConnectionCount {
        &self.connections
    }

    /// Tells it the limit of open files, so that no client takes all of them.
    #[doc(hidden)]
    pub fn set_file_limit(&self, files: u64) {
        self.shares.files.store(usize::try_from(files).unwrap_or(0), Relaxed);
    }

    /// Who has the ports of this host's services.
    pub const fn port_owners(&self) -> &Arc<PortOwners> {
        &self.port_owners
    }

    /// Replaces the setup. Connections that its rules or its token forbid end at once.
    pub fn set(&self, setup: Setup) {
        let old = self.state.load_full();
        let mut own = BTreeMap::new();
        for (name, service) in &setup.services {
            let before = old.own.get(name);
            let (key, certificate) = (&service.key, &service.certificate);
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

    /// Replaces the instances of a destination. Connections that its rules forbid end here, too,
    /// because Envoy at the other end would keep them.
    pub fn set_reach(&self, targets: &Targets, reach: Endpoints) {
        let (service, rules) = (reach.service.clone(), reach.rules.clone());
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

    /// What has happened since the last call.
    pub fn counts(&self) -> Vec<Count> {
        self.ledger.take()
    }

    /// Writes a warning about a connection, unless the log has just got the same.
    pub fn warn(&self, line: String) {
        self.ledger.warn(line);
    }

    /// Whether the caller may write such a warning itself. If so, it counts as written.
    #[doc(hidden)]
    pub fn admit_warning(&self, line: &str) -> bool {
        self.ledger.admit_warning(line)
    }
}

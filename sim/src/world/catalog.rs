//! The services that applications register, and what the catalogs must say about them.

use std::{
    collections::BTreeMap,
    hash::{Hash, Hasher},
};

use quorate_core::{
    Command, Instant, Node, NodeId,
    catalog::{Body, CatalogCopy, Entry, RecordKey, is_shared, shared_owner},
};
use siphasher::sip::SipHasher13;

use super::{World, host::Order, signing::needs};
use crate::{
    invariants::{
        Invariant, Violation,
        liveness::{Late, late},
    },
    keyed::Purpose,
    scenario::{DiskFault, ServiceVerb, Topic},
};

/// What the applications on a host have registered, and the catalog on its disk.
#[derive(Clone, Debug, Default)]
pub(super) struct Services {
    registered: BTreeMap<RecordKey, Body>,
    copy: CatalogCopy,
    backup: CatalogCopy,
    /// The records that the process has reported, each with the time of its registration.
    pub(super) shown: BTreeMap<(NodeId, RecordKey), u64>,
}

/// The record of service `name`. Each `n` gives a different body.
fn record(name: &Topic, n: u64) -> Option<(RecordKey, Body)> {
    let mut content = n.to_le_bytes().to_vec();
    content.resize(if name.as_str().starts_with("large") { 3000 } else { 60 }, 0);
    Some((RecordKey::service(name.as_str()).ok()?, Body::new(content).ok()?))
}

/// The owner in `World::written` of services that belong to no agent. Other services have their
/// member's index as the owner.
const ANYONE: u32 = u32::MAX;

fn hash(key: &RecordKey, body: &Body) -> u64 {
    let mut h = SipHasher13::new();
    (key, body).hash(&mut h);
    h.finish()
}

impl Services {
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.registered.keys().map(RecordKey::id)
    }

    /// Builds the command that registers all of the host's services with its agent.
    pub(super) fn command(&self) -> Command {
        let all = self.registered.iter();
        let changes: Vec<Entry> = all.map(|(k, b)| (k.clone(), Some(b.clone()))).collect();
        Command::SetRecords { changes, replace: true }
    }

    /// Gives a starting node its saved catalog, and registers the host's services.
    pub(super) fn start(&self, node: &mut Node, now: Instant) {
        // Half of the agents use the compact in-memory form of catalog records from the start, to
        // exercise code that otherwise runs only with a large catalog.
        if node.record().id.as_bytes()[15].is_multiple_of(2) {
            node.pack_records_from(0);
        }
        node.read_records_with(needs);
        node.restore_catalog(self.copy.clone());
        // The result can be ignored, because a node refuses commands only while it leaves.
        node.command(now, self.command()).ok();
    }

    /// Erases the saved catalog and its backup. The applications will register their services
    /// again.
    pub(super) fn wipe(&mut self) {
        (self.copy, self.backup) = Default::default();
    }
}

impl World {
    /// An application at `h` registers, changes or removes a service.
    pub(super) fn service_step(&mut self, h: usize, verb: ServiceVerb, name: &Topic) {
        let Some((key, body)) = record(name, self.now) else { return };
        if name.as_str().starts_with("shared") {
            let body = if verb == ServiceVerb::Deregister { None } else { Some(body) };
            self.written.extend(body.iter().map(|b| (ANYONE, hash(&key, b))));
            self.shared.insert(key.clone());
            self.has_changed();
            return self.order(h, Order::Shared(key, body));
        }
        if verb == ServiceVerb::Deregister
            && let Some((owner, _)) = self.identities.get(self.hosts[h].identity as usize)
        {
            self.allows_removal(*owner, &key);
        }
        let all = &mut self.hosts[h].services.registered;
        match verb {
            ServiceVerb::Register => drop(all.insert(key, body)),
            ServiceVerb::Change => all.get_mut(&key).into_iter().for_each(|b| *b = body.clone()),
            ServiceVerb::Deregister => drop(all.remove(&key)),
        }
        self.services_written(h);
        self.has_changed();
        self.order(h, Order::Services);
    }

    /// Remembers the services registered on host `h`, for the check that catalogs contain only
    /// services that were really registered (invariant S13).
    pub(super) fn services_written(&mut self, h: usize) {
        if self.is_small {
            let host = &self.hosts[h];
            let all = host.services.registered.iter().map(|(k, b)| (host.identity, hash(k, b)));
            self.written.extend(all);
        }
    }

    /// Decides at random what the ending process on `h` leaves on disk: its current catalog, the
    /// one saved earlier, or none, as if the file were damaged.
    pub(super) fn saves_catalog(&mut self, h: usize) {
        let host = &mut self.hosts[h];
        let n = u64::from(host.number);
        let life = u64::from(host.life);
        let coin = if self.is_small { self.keyed.below(Purpose::Crash, !n, life, 3) } else { 0 };
        match (coin, &host.node) {
            (0, Some(node)) => host.services.copy = node.catalog().copy(),
            (1, _) => {}
            _ => host.services.copy = CatalogCopy::default(),
        }
    }

    /// Applies a disk fault to the catalog that host `h` has saved.
    pub(super) fn catalog_fault(&mut self, h: usize, fault: DiskFault) {
        let host = &mut self.hosts[h];
        let services = &mut host.services;
        match fault {
            DiskFault::Backup => {
                let current = host.node.as_ref().map(|n| n.catalog().copy());
                services.backup = current.unwrap_or_else(|| services.copy.clone());
            }
            DiskFault::Restore => services.copy = services.backup.clone(),
            DiskFault::Corrupt => services.copy = CatalogCopy::default(),
            _ => {}
        }
    }

    /// Takes the catalog changes of `h`, and checks that each record was really registered (S13).
    pub(super) fn checks_records(&mut self, h: usize, node: &mut Node) {
        self.allows_held_removals(h, node);
        while let Some(c) = node.poll_record() {
            if !self.is_small {
                continue;
            }
            self.checks_change(h, node, &c);
            let Some(body) = c.body else { continue };
            if self.is_liar(c.owner) {
                continue;
            }
            let owner = if is_shared(c.owner) { Some(ANYONE) } else { self.identity_of(c.owner) };
            if !owner.is_some_and(|o| self.written.contains(&(o, hash(&c.key, &body)))) {
                let message = format!("{:?} of {} was never registered there", c.key, c.owner);
                self.check(h, Err(Violation { invariant: Invariant::S13, message }));
            }
        }
    }

    /// Checks that the catalog of `h` has exactly the services that `owner` has registered (L7).
    pub(super) fn checks_services(&self, h: usize, owner: usize) -> Result<(), Late> {
        let (Some(node), Some(other)) = (&self.hosts[h].node, &self.hosts[owner].node) else {
            return Ok(());
        };
        let with_catalog = [h, owner].iter().all(|h| self.hosts[*h].speaks.1 >= 2);
        let shared = |n: &Node, key| n.catalog().get(shared_owner(key), key).cloned();
        if let Some(key) = self.shared.iter().find(|key| shared(node, key) != shared(other, key))
            && with_catalog
        {
            let message = format!("it has another {key:?} than n{owner}, or only one has it");
            return late(self.hosts[h].number, Invariant::L7, message);
        }
        let id = other.record().id;
        let count = node.catalog().records(id).count();
        let there = |(key, body)| node.catalog().get(id, key) == Some(body);
        let registered = self.hosts[owner].services.registered.iter();
        let registered =
            Vec::from_iter(registered.filter(|(key, _)| self.may_announce(node, id, key.id())));
        if !with_catalog || count == registered.len() && registered.iter().copied().all(there) {
            return Ok(());
        }
        let has = registered.len();
        let message = format!("n{owner} has {has} services, {count} of them or others are known");
        late(self.hosts[h].number, Invariant::L7, message)
    }
}

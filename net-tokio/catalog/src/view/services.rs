//! The services and checks of all nodes, indexed for lookups.
//!
//! [`Services`] is immutable for its readers. A change makes a new value that shares everything
//! else with the old one. Records keep their encoded form, which they share with the catalog of
//! `core`. Only what DNS needs is decoded in advance, and in a large catalog only on demand.

mod bulk;
mod instance;
mod of_node;
mod outline;
mod packed_node;
mod packing;
mod peek;
mod service;
mod unpacked;

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use quorate_core::{
    NodeId,
    catalog::{Body, PackedRecords, RecordChange, RecordKey},
};

use self::packed_node::PackedNode;
use super::{
    members::{candidates, ip_key, suffix_keys},
    sorted::HasId,
    tree::Tree,
};
use crate::{
    record::{CheckRecord, CheckStatus},
    topics::{Topic, Touched},
};

pub use bulk::BulkLoad;
pub use instance::{Address, Instance};
pub use of_node::OfNode;
pub use outline::{CheckOutline, InstanceOutline, NodeRecords, Outline};
pub use packing::ServiceListing;
pub use peek::NodeTotals;
pub use service::{Instances, Service};

impl HasId for Check {
    fn id(&self) -> &str {
        self.key.id()
    }
}

/// A check.
#[derive(Debug)]
pub struct Check {
    key: RecordKey,
    /// The record as it is gossiped.
    pub body: Body,
    /// The instance that it checks. `None`: the node.
    service: Option<RecordKey>,
    /// The latest result.
    pub status: CheckStatus,
    /// The index at which the check appeared.
    pub create_index: u64,
    /// The index at which it last changed, also if this agent has learned of that much later.
    pub modify_index: u64,
    /// The index at which this agent has learned of its latest output.
    pub written: u64,
}

impl Check {
    /// The key in the catalog.
    pub const fn key(&self) -> &RecordKey {
        &self.key
    }

    /// The ID, unique on its node.
    pub fn id(&self) -> &str {
        self.key.id()
    }

    /// See [`CheckRecord::with_stamp`]. 0: it has none.
    #[doc(hidden)]
    pub fn stamp(&self) -> u64 {
        crate::record::stamp_of(&self.body)
    }

    /// The ID of the instance that it checks. Empty for a check of the node.
    pub fn service_id(&self) -> &str {
        self.service.as_ref().map_or("", RecordKey::id)
    }

    /// All fields.
    pub fn record(&self) -> CheckRecord {
        CheckRecord::decode(&self.body).unwrap_or_default()
    }
}

/// An instance that was added to a service, or removed. A change is both.
struct Move {
    instance: Arc<Instance>,
    is_added: bool,
    /// Whether more than its checks has changed.
    is_own: bool,
    /// Whether its node is packed.
    is_packed: bool,
}

/// A node before and after a change, or the part of it that the change concerns.
struct NodeChange {
    old: Arc<OfNode>,
    new: Arc<OfNode>,
    concerned: of_node::Concerned,
    checks_changed: bool,
}

impl NodeChange {
    fn new(id: NodeId, old: Arc<OfNode>, changes: Vec<RecordChange>, index: u64) -> Self {
        let mut new = OfNode::clone(&old);
        let (concerned, checks_changed) = new.write(&old, id, changes, index);
        Self { old, new: Arc::new(new), concerned, checks_changed }
    }
}

/// Moves by service: whether it is among the secure ones, and its name in lower case. Each has the
/// name as it was written.
type Moves = BTreeMap<(bool, String), (String, Vec<Move>)>;

/// See the module documentation.
#[derive(Clone, Debug, Default)]
pub struct Services {
    nodes: Tree<NodeId, Arc<OfNode>>,
    /// The other nodes.
    packed: Tree<NodeId, Arc<PackedNode>>,
    /// By name, in lower case.
    services: Tree<Arc<str>, Arc<Service>>,
    /// The instances to which clients connect with certificates, by the service that they reach:
    /// proxies, and services that use certificates themselves.
    secure: Tree<Arc<str>, Arc<Service>>,
    /// The keys of `services`, by [`suffix_keys`].
    by_suffix: Tree<(u32, String), u32>,
    /// Number of instances by the hash of their own address, and by node.
    addresses: Tree<(u32, NodeId), u32>,
    /// The sum over `services`.
    instance_count: usize,
}

impl Services {
    /// All services, sorted by name. It unpacks a large catalog: prefer [`Services::listings`].
    pub fn iter(&self) -> impl Iterator<Item = &Service> {
        self.matching(|_| true)
    }

    /// The service with this name. Its case does not matter.
    pub fn get(&self, name: &str) -> Option<&Service> {
        self.get_if(name, false, |_| true)
    }

    /// As [`Services::get`] or [`Services::secure`]. It unpacks only what the caller `sees`.
    pub fn get_if(
        &self,
        name: &str,
        is_secure: bool,
        sees: impl FnOnce(&str) -> bool,
    ) -> Option<&Service> {
        let service = find(if is_secure { &self.secure } else { &self.services }, name)?;
        sees(service.name()).then(|| self.complete(service, is_secure))
    }

    /// Whether there is an instance of this service, or a proxy for it.
    pub fn is_offered(&self, name: &str) -> bool {
        find(&self.services, name).or(find(&self.secure, name)).is_some()
    }

    /// The instances to which clients of the service with this name connect with certificates.
    pub fn secure(&self, name: &str) -> Option<&Service> {
        self.get_if(name, true, |_| true)
    }

    /// What a node has registered. `None`: nothing.
    pub fn of_node(&self, node: NodeId) -> Option<&OfNode> {
        let plain = self.nodes.get(&node).map(|n| &**n);
        plain.or_else(|| Some(self.packed.get(&node)?.whole(node)))
    }

    /// The first instance that has this address of its own.
    pub fn by_ip(&self, ip: IpAddr) -> Option<&Arc<Instance>> {
        let nodes = candidates(&self.addresses, ip_key(ip)).filter_map(|id| self.of_node(id));
        nodes.flat_map(|node| node.instances.iter()).find(|i| i.ip() == Some(ip))
    }

    /// Adds the topics that depend on the health of a node, and, with `is_entry`, on its address
    /// and metadata.
    pub fn touch(&self, node: NodeId, is_entry: bool, touched: &mut Touched) {
        let (names, offered) = self.names_on(node);
        if is_entry && !names.is_empty() {
            touched.change(Topic::Services);
        }
        for name in names {
            if is_entry {
                touched.change(Topic::Instances(name.clone()));
            }
            touched.change(Topic::Service(name));
        }
        offered.into_iter().for_each(|name| touched.change(Topic::Connect(name)));
    }

    /// Takes changed records, and adds the topics whose answers have changed. `name` returns the
    /// name of a node.
    pub fn apply(
        &mut self,
        changes: Vec<RecordChange>,
        index: u64,
        name: impl Fn(NodeId) -> Option<String>,
        touched: &mut Touched,
    ) {
        self.apply_packed(changes, index, name, |_| None, touched);
    }

    /// The same. `packed` returns the records of a node after the changes, if the catalog has
    /// packed them. They are shared if they are what readers should see.
    pub fn apply_packed<'a>(
        &mut self,
        changes: Vec<RecordChange>,
        index: u64,
        name: impl Fn(NodeId) -> Option<String>,
        packed: impl Fn(NodeId) -> Option<&'a PackedRecords>,
        touched: &mut Touched,
    ) {
        let mut by_node: BTreeMap<NodeId, Vec<RecordChange>> = BTreeMap::new();
        for change in changes {
            by_node.entry(change.owner).or_default().push(change);
        }
        let (mut moves, mut to_pack) = (Moves::default(), Vec::new());
        for (node, changes) in by_node {
            let change = self.change_node(node, changes, index, packed(node));
            self.follow(node, name(node), change, &mut moves, touched);
            to_pack.extend(packed(node).map(|records| (node, records)));
        }
        for (key, (name, moves)) in moves {
            self.change_service(key, &name, &moves, touched);
        }
        to_pack.into_iter().for_each(|(node, records)| self.pack_node(node, records, index));
    }

    fn change_node(
        &mut self,
        id: NodeId,
        changes: Vec<RecordChange>,
        index: u64,
        records: Option<&PackedRecords>,
    ) -> NodeChange {
        if let Some((old, records)) = self.packed.get(&id).zip(records)
            && let Some((new, change)) = old.change(id, &changes, index, records)
        {
            self.packed.insert(id, Arc::new(new));
            return change;
        }
        self.unpack_node(id);
        let old = self.nodes.get(&id).cloned().unwrap_or_default();
        let change = NodeChange::new(id, old, changes, index);
        if change.new.instances.is_empty() && change.new.checks.is_empty() {
            self.nodes.remove(&id);
        } else {
            self.nodes.insert(id, Arc::clone(&change.new));
        }
        change
    }

    /// Derives addresses, moves and topics from the change of a node.
    fn follow(
        &mut self,
        id: NodeId,
        name: Option<String>,
        change: NodeChange,
        moves: &mut Moves,
        touched: &mut Touched,
    ) {
        let NodeChange { old, new: node, concerned, mut checks_changed } = change;
        let is_packed = self.packed.get(&id).is_some();
        let mut is_own = false;
        let mut find = node.instances.finder();
        for key in concerned.iter().flatten() {
            let (before, now) = (old.instance(key.id()), find(key.id()));
            if before.map(Arc::as_ptr) == now.map(Arc::as_ptr) {
                continue;
            }
            let same_body = before.zip(now).is_some_and(|(a, b)| a.body == b.body);
            is_own |= !same_body;
            // A check shows the name and the tags of its service.
            let checks = [before, now].into_iter().flatten().any(|i| !i.checks.is_empty());
            checks_changed |= !same_body && checks;
            let [old_ip, new_ip] = [before, now].map(|i| i.and_then(|i| i.ip()));
            if old_ip != new_ip {
                old_ip.into_iter().for_each(|ip| self.addresses.count((ip_key(ip), id), false));
                new_ip.into_iter().for_each(|ip| self.addresses.count((ip_key(ip), id), true));
            }
            for (instance, is_added) in [(before, false), (now, true)] {
                let Some(instance) = instance else { continue };
                for (is_secure, name) in instance.services() {
                    let key = (is_secure, name.to_ascii_lowercase());
                    let (written, moves) = moves.entry(key).or_default();
                    (*name).clone_into(written);
                    let instance = Arc::clone(instance);
                    moves.push(Move { instance, is_added, is_own: !same_body, is_packed });
                }
            }
        }
        // A node that is gone has no name here, and its topics are forgotten already.
        if let Some(name) = name {
            if is_own {
                touched.change(Topic::node(&name));
            }
            if checks_changed {
                touched.change(Topic::node_checks(&name));
            }
        }
        if checks_changed {
            touched.change(Topic::Checks);
        }
        // Checks of the node count for all of its services.
        if concerned.contains(&None) {
            self.touch(id, false, touched);
        }
    }

    /// Changes the service with this name, which is created or removed if need be.
    fn edit<T>(&mut self, is_secure: bool, name: &str, edit: impl FnOnce(&mut Service) -> T) -> T {
        let all = if is_secure { &mut self.secure } else { &mut self.services };
        let (key, mut new) = (store::names::canonical(name), None);
        let service = match all.get_mut(&*key) {
            // It is copied only if a reader may still have it.
            Some(service) => Arc::make_mut(service),
            None => new.insert(Service::new(name.to_owned())),
        };
        let before = service.len();
        let result = edit(service);
        if !is_secure {
            self.instance_count = self.instance_count + service.len() - before;
        }
        let is_empty = service.is_empty();
        if !is_secure && is_empty != new.is_some() {
            suffix_keys(name)
                .for_each(|hash| self.by_suffix.count((hash, key.to_string()), !is_empty));
        }
        if is_empty {
            all.remove(&*key);
        } else if let Some(new) = new {
            all.insert(key.into(), Arc::new(new));
        }
        result
    }

    fn change_service(
        &mut self,
        (is_secure, key): (bool, String),
        name: &str,
        moves: &[Move],
        touched: &mut Touched,
    ) {
        let is_gone = self.edit(is_secure, name, |service| {
            moves.iter().for_each(|m| service.write(&m.instance, m.is_added, m.is_packed));
            service.is_empty()
        });
        self.complete_if_missed(&key, is_secure);
        let note = if is_gone { Touched::forget } else { Touched::change };
        if is_secure {
            return note(touched, Topic::Connect(key));
        }
        let has_own = moves.iter().any(|m| m.is_own);
        if has_own {
            touched.change(Topic::Services);
        }
        if has_own || is_gone {
            note(touched, Topic::Instances(key.clone()));
        }
        note(touched, Topic::Service(key));
    }
}

/// The service with this name, in any case.
fn find<'a>(all: &'a Tree<Arc<str>, Arc<Service>>, name: &str) -> Option<&'a Service> {
    let found = all.get(name);
    found.or_else(|| all.get(&*store::names::canonical(name))).map(|s| &**s)
}

#[cfg(test)]
mod tests;

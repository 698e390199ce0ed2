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

/// A health check in the catalog, with its latest status.
#[derive(Debug)]
pub struct Check {
    key: RecordKey,
    /// The record as it is gossiped.
    pub body: Body,
    /// The checked instance, or `None` for a node check.
    service: Option<RecordKey>,
    /// The latest result.
    pub status: CheckStatus,
    /// The index at which the check appeared.
    pub create_index: u64,
    /// The `ModifyIndex` of the check's last change. Indexes follow the clock, so if this agent
    /// learned of a new status much later, the index is backdated to the time of the change.
    pub modify_index: u64,
    /// The index at which this agent learned of the check's latest output.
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

    /// A number that rises whenever the check is created, becomes critical or recovers, or 0 if the
    /// record has none. Sessions compare it, so that they notice even a short failure. See
    /// [`CheckRecord::with_stamp`].
    #[doc(hidden)]
    pub fn stamp(&self) -> u64 {
        crate::record::stamp_of(&self.body)
    }

    /// The ID of the checked instance. Empty for a node check.
    pub fn service_id(&self) -> &str {
        self.service.as_ref().map_or("", RecordKey::id)
    }

    /// Decodes the whole record.
    pub fn record(&self) -> CheckRecord {
        CheckRecord::decode(&self.body).unwrap_or_default()
    }
}

/// The addition of an instance to a service, or its removal. An update is a removal followed by an
/// addition.
struct Move {
    instance: Arc<Instance>,
    is_added: bool,
    /// Whether the instance's own record has changed, and not just its checks.
    is_own: bool,
    /// Whether the records of the instance's node are stored compressed.
    is_packed: bool,
}

/// A node's services and checks before and after a change. If the node's records are stored
/// compressed, `old` and `new` may hold only the affected ones.
struct NodeUpdate {
    old: Arc<OfNode>,
    new: Arc<OfNode>,
    concerned: of_node::Concerned,
    checks_changed: bool,
}

impl NodeUpdate {
    fn new(id: NodeId, old: Arc<OfNode>, changes: Vec<RecordChange>, index: u64) -> Self {
        let mut new = OfNode::clone(&old);
        let (concerned, checks_changed) = new.write(&old, id, changes, index);
        Self { old, new: Arc::new(new), concerned, checks_changed }
    }
}

/// Added and removed instances, grouped by service. The key says whether they are for the index of
/// mesh endpoints, and has the service's name in lower case. The value has the name in its original
/// case.
type Moves = BTreeMap<(bool, String), (String, Vec<Move>)>;

/// The services and checks of all nodes, indexed by node, service name and address. Clones share
/// what has not changed.
#[derive(Clone, Debug, Default)]
pub struct Services {
    nodes: Tree<NodeId, Arc<OfNode>>,
    /// The nodes whose records are stored compressed, to save memory. A node is either here or in
    /// `nodes`.
    packed: Tree<NodeId, Arc<PackedNode>>,
    /// The services by their names in lower case.
    services: Tree<Arc<str>, Arc<Service>>,
    /// The mesh endpoints (proxies and Connect-native instances), by the service for which they
    /// accept connections.
    secure: Tree<Arc<str>, Arc<Service>>,
    /// An index of the service names by the hashes of their suffixes, see [`suffix_keys`].
    by_suffix: Tree<(u32, Arc<str>), u32>,
    /// An index for reverse lookups: the number of instances with an IP address of their own, by
    /// the hash of that address and by node.
    addresses: Tree<(u32, NodeId), u32>,
    /// The total number of instances in `services`.
    instance_count: usize,
}

impl Services {
    /// All services, sorted by name. In a large catalog, this decompresses the records of all
    /// nodes, so prefer [`Services::listings`].
    pub fn iter(&self) -> impl Iterator<Item = &Service> {
        self.matching(|_| true)
    }

    /// The service with this name. Its case does not matter.
    pub fn get(&self, name: &str) -> Option<&Service> {
        self.get_if(name, false, |_| true)
    }

    /// The service with this name or, with `is_secure`, its proxies and Connect-native instances.
    /// Returns `None`, without decompressing any records, if the filter `sees` rejects the name.
    pub fn get_if(
        &self,
        name: &str,
        is_secure: bool,
        sees: impl FnOnce(&str) -> bool,
    ) -> Option<&Service> {
        let service = find(if is_secure { &self.secure } else { &self.services }, name)?;
        if !sees(service.name()) {
            return None;
        }
        Some(self.complete(service, is_secure))
    }

    /// Whether there is an instance of this service, or a proxy for it.
    pub fn is_offered(&self, name: &str) -> bool {
        find(&self.services, name).or(find(&self.secure, name)).is_some()
    }

    /// A number that no `CreateIndex` in the service with this name exceeds. It decompresses no
    /// records.
    pub fn newest_create_index(&self, name: &str) -> u64 {
        find(&self.services, name).map_or(0, Service::newest_create_index)
    }

    /// The mesh endpoints of the service with this name: its proxies and Connect-native instances.
    pub fn secure(&self, name: &str) -> Option<&Service> {
        self.get_if(name, true, |_| true)
    }

    /// The services and checks of a node, or `None` if it has none.
    pub fn of_node(&self, node: NodeId) -> Option<&OfNode> {
        let plain = self.nodes.get(&node).map(|n| &**n);
        plain.or_else(|| Some(self.packed.get(&node)?.whole(node)))
    }

    /// The first instance that was registered with this IP address, rather than inheriting it from
    /// its node.
    pub fn by_ip(&self, ip: IpAddr) -> Option<&Arc<Instance>> {
        let nodes = candidates(&self.addresses, ip_key(ip)).filter_map(|id| self.of_node(id));
        nodes.flat_map(|node| node.instances.iter()).find(|i| i.ip() == Some(ip))
    }

    /// Records in `touched` that blocking queries about the services on `node` must wake, because
    /// the node's health has changed. `is_entry` says that its address or metadata has changed,
    /// which also affects the catalog's lists of services and instances.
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

    /// Like [`Services::touch`] for all nodes, without reading their records. Does nothing, and
    /// returns `false`, if there are more than `limit` services.
    pub fn touch_all(&self, limit: usize, touched: &mut Touched) -> bool {
        if self.services.iter().nth(limit).is_some() {
            return false;
        }
        if !self.services.is_empty() {
            touched.change(Topic::Services);
        }
        for (name, _) in self.services.iter() {
            touched.change(Topic::instances(name));
            touched.change(Topic::service(name));
        }
        self.secure.iter().for_each(|(name, _)| touched.change(Topic::connect(name)));
        true
    }

    /// Applies changed service and check records, and notes in `touched` which blocking queries
    /// must wake. `index` is the `ModifyIndex` of the changes, and `name` returns the name of a
    /// node.
    pub fn apply(
        &mut self,
        changes: Vec<RecordChange>,
        index: u64,
        name: impl Fn(NodeId) -> Option<String>,
        touched: &mut Touched,
    ) {
        self.apply_packed(changes, index, name, |_| None, touched);
    }

    /// Applies changes like [`Services::apply`], and keeps a node's records compressed where it
    /// can. `packed` returns the compressed records that the gossiped catalog has for a node after
    /// the changes. They are shared instead of copied if they equal what lookups should return.
    pub fn apply_packed<'a>(
        &mut self,
        changes: Vec<RecordChange>,
        index: u64,
        name: impl Fn(NodeId) -> Option<String>,
        packed: impl Fn(NodeId) -> Option<&'a PackedRecords>,
        touched: &mut Touched,
    ) {
        self.write(changes, index, name, packed, Some(touched));
    }

    /// Applies changes to a private copy, on which no blocking query waits. A change of a node
    /// check then needs no pass over the node's instances.
    pub(crate) fn apply_unwatched(&mut self, changes: Vec<RecordChange>, index: u64) {
        self.write(changes, index, |_| None, |_| None, None);
    }

    fn write<'a>(
        &mut self,
        changes: Vec<RecordChange>,
        index: u64,
        name: impl Fn(NodeId) -> Option<String>,
        packed: impl Fn(NodeId) -> Option<&'a PackedRecords>,
        touched: Option<&mut Touched>,
    ) {
        let is_watched = touched.is_some();
        let mut discarded = Touched::default();
        let touched = touched.unwrap_or(&mut discarded);
        let mut by_node: BTreeMap<NodeId, Vec<RecordChange>> = BTreeMap::new();
        for change in changes {
            by_node.entry(change.owner).or_default().push(change);
        }
        let mut moves = Moves::default();
        let mut to_pack = Vec::new();
        for (node, changes) in by_node {
            let change = self.change_node(node, changes, index, packed(node));
            // `None` means that a node-level check has changed, which affects the health of all
            // services on the node.
            let affects_all = change.concerned.contains(&None);
            self.follow(node, name(node), change, &mut moves, touched);
            if affects_all && is_watched {
                self.touch(node, false, touched);
            }
            to_pack.extend(packed(node).map(|records| (node, records)));
        }
        for ((is_secure, key), (name, moves)) in moves {
            self.change_service(is_secure, key, &name, &moves, touched);
        }
        to_pack.into_iter().for_each(|(node, records)| self.pack_node(node, records, index));
    }

    fn change_node(
        &mut self,
        id: NodeId,
        changes: Vec<RecordChange>,
        index: u64,
        records: Option<&PackedRecords>,
    ) -> NodeUpdate {
        if let Some((old, records)) = self.packed.get(&id).zip(records)
            && let Some((new, change)) = old.change(id, &changes, index, records)
        {
            self.packed.insert(id, Arc::new(new));
            return change;
        }
        self.unpack_node(id);
        debug_assert!(self.packed.get(&id).is_none(), "a node is either packed or plain");
        let old = self.nodes.get(&id).cloned().unwrap_or_default();
        let change = NodeUpdate::new(id, old, changes, index);
        if change.new.instances.is_empty() && change.new.checks.is_empty() {
            self.nodes.remove(&id);
        } else {
            self.nodes.insert(id, Arc::clone(&change.new));
        }
        change
    }

    /// Propagates a change of a node's records: updates the address index, collects in `moves` the
    /// instances to add to or remove from each service, and notes in `touched` which blocking
    /// queries must wake.
    fn follow(
        &mut self,
        id: NodeId,
        name: Option<String>,
        change: NodeUpdate,
        moves: &mut Moves,
        touched: &mut Touched,
    ) {
        let NodeUpdate { old, new: node, concerned, mut checks_changed } = change;
        let is_packed = self.packed.get(&id).is_some();
        let mut is_own = false;
        let mut find = node.instances.finder();
        for key in concerned.iter().flatten() {
            let before = old.instance(key.id());
            let now = find(key.id());
            if before.map(Arc::as_ptr) == now.map(Arc::as_ptr) {
                continue;
            }
            let same_body = before.zip(now).is_some_and(|(a, b)| a.body == b.body);
            is_own |= !same_body;
            // Answers about a check include the name and tags of its service, so they change with
            // the service.
            let checks = [before, now].into_iter().flatten().any(|i| !i.checks.is_empty());
            checks_changed |= !same_body && checks;
            let [old_ip, new_ip] = [before, now].map(|i| i.and_then(|i| i.ip()));
            if old_ip != new_ip {
                if let Some(ip) = old_ip {
                    self.addresses.count((ip_key(ip), id), false);
                }
                if let Some(ip) = new_ip {
                    self.addresses.count((ip_key(ip), id), true);
                }
            }
            for (instance, is_added) in [(before, false), (now, true)] {
                let Some(instance) = instance else { continue };
                for (is_secure, name) in instance.services() {
                    let key = (is_secure, name.to_ascii_lowercase());
                    let (written, moves) = moves.entry(key).or_default();
                    name.clone_into(written);
                    let instance = Arc::clone(instance);
                    moves.push(Move { instance, is_added, is_own: !same_body, is_packed });
                }
            }
        }
        // `name` is `None` for a removed node. Blocking queries about that node were already told
        // of its removal.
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
    }

    /// Calls `edit` on the service with this name or, with `is_secure`, on its mesh endpoints. A
    /// missing service is created first, and one that ends up without instances is removed.
    fn edit<T>(&mut self, is_secure: bool, name: &str, edit: impl FnOnce(&mut Service) -> T) -> T {
        let all = if is_secure { &mut self.secure } else { &mut self.services };
        let key = store::names::canonical(name);
        let mut new = None;
        let service = match all.get_mut(&*key) {
            // The service is copied only if an older view still shares it.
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
            let shared = Arc::<str>::from(&*key);
            for hash in suffix_keys(name) {
                self.by_suffix.count((hash, Arc::clone(&shared)), !is_empty);
            }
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
        is_secure: bool,
        key: String,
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

/// The service with this name, ignoring case.
fn find<'a>(all: &'a Tree<Arc<str>, Arc<Service>>, name: &str) -> Option<&'a Service> {
    let found = all.get(name);
    found.or_else(|| all.get(&*store::names::canonical(name))).map(|s| &**s)
}

#[cfg(test)]
mod tests;

//! The services and checks of all nodes, indexed for lookups.
//!
//! [`Services`] is immutable for its readers. A change makes a new value that shares everything
//! else with the old one. Records keep their encoded form, which they share with the catalog of
//! `core`. Only what DNS needs is decoded in advance.

mod instance;
mod of_node;
mod service;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use quorate_core::{
    NodeId,
    catalog::{Body, RecordChange, RecordKey},
};
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use super::sorted::HasId;
use crate::{
    record::{CheckRecord, CheckStatus},
    topics::{Topic, Touched},
};

pub use instance::{Address, Instance};
pub use of_node::OfNode;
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
}

/// Moves by service, in lower case, each with the name as it was written.
type ByName = BTreeMap<String, (String, Vec<Move>)>;

/// The moves of the instances that have changed.
#[derive(Default)]
struct Moves {
    services: ByName,
    /// By the service that clients with certificates reach there.
    secure: ByName,
}

impl Moves {
    fn add(&mut self, instance: &Arc<Instance>, is_added: bool, is_own: bool) {
        let add_to = |all: &mut ByName, name: &str| {
            let (written, moves) = all.entry(name.to_ascii_lowercase()).or_default();
            name.clone_into(written);
            moves.push(Move { instance: Arc::clone(instance), is_added, is_own });
        };
        add_to(&mut self.services, instance.name_and_tags().0);
        instance.offers().into_iter().for_each(|name| add_to(&mut self.secure, &name));
    }
}

/// See the module documentation.
#[derive(Clone, Debug, Default)]
pub struct Services {
    nodes: RedBlackTreeMapSync<NodeId, Arc<OfNode>>,
    /// By name, in lower case.
    services: RedBlackTreeMapSync<Arc<str>, Arc<Service>>,
    /// The instances to which clients connect with certificates, by the service that they reach:
    /// proxies, and services that use certificates themselves.
    secure: RedBlackTreeMapSync<Arc<str>, Arc<Service>>,
    /// The addresses that instances have of their own, each with the node and the instance.
    addresses: RedBlackTreeSetSync<(IpAddr, NodeId, RecordKey)>,
}

impl Services {
    /// All services, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &Service> {
        self.services.values().map(|s| &**s)
    }

    /// The service with this name. Its case does not matter.
    pub fn get(&self, name: &str) -> Option<&Service> {
        find(&self.services, name)
    }

    /// The instances to which clients of the service with this name connect with certificates.
    pub fn secure(&self, name: &str) -> Option<&Service> {
        find(&self.secure, name)
    }

    /// What a node has registered. `None`: nothing.
    pub fn of_node(&self, node: NodeId) -> Option<&OfNode> {
        self.nodes.get(&node).map(|n| &**n)
    }

    /// The first instance that has this address of its own.
    pub fn by_ip(&self, ip: IpAddr) -> Option<&Arc<Instance>> {
        let first = (ip, NodeId::from_bytes([0; 16]), RecordKey::service("").ok()?);
        let (found, node, key) = self.addresses.range(first..).next()?;
        self.of_node(*node)?.instance(key.id()).filter(|_| *found == ip)
    }

    /// The names of the services on a node, in lower case.
    pub(crate) fn names_on(&self, node: NodeId) -> BTreeSet<String> {
        let instances = self.of_node(node).into_iter().flat_map(|n| n.instances.iter());
        instances.map(|i| i.name_and_tags().0.to_ascii_lowercase()).collect()
    }

    /// Adds the topics that depend on the health of a node, and, with `is_entry`, on its address
    /// and metadata.
    pub fn touch(&self, node: NodeId, is_entry: bool, touched: &mut Touched) {
        let (mut names, mut offered) = (BTreeSet::new(), BTreeSet::new());
        for instance in self.of_node(node).into_iter().flat_map(|n| n.instances.iter()) {
            offered.extend(instance.offers().map(|name| name.to_ascii_lowercase()));
            names.insert(instance.name_and_tags().0.to_ascii_lowercase());
        }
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
        let mut by_node: BTreeMap<NodeId, Vec<RecordChange>> = BTreeMap::new();
        for change in changes {
            by_node.entry(change.owner).or_default().push(change);
        }
        let mut moves = Moves::default();
        for (node, changes) in by_node {
            self.change_node(node, name(node), changes, index, &mut moves, touched);
        }
        for (is_secure, all) in [(false, moves.services), (true, moves.secure)] {
            for (key, (name, moves)) in all {
                self.change_service((is_secure, key), name, moves, touched);
            }
        }
    }

    fn change_node(
        &mut self,
        id: NodeId,
        name: Option<String>,
        changes: Vec<RecordChange>,
        index: u64,
        moves: &mut Moves,
        touched: &mut Touched,
    ) {
        let old = self.nodes.get(&id).cloned().unwrap_or_default();
        let mut node = OfNode::clone(&old);
        let (concerned, mut checks_changed) = node.write(&old, id, changes, index);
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
                if let Some(ip) = old_ip {
                    self.addresses.remove_mut(&(ip, id, key.clone()));
                }
                new_ip.into_iter().for_each(|ip| self.addresses.insert_mut((ip, id, key.clone())));
            }
            for (instance, is_added) in [(before, false), (now, true)] {
                instance.into_iter().for_each(|i| moves.add(i, is_added, !same_body));
            }
        }
        drop(find);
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
        if node.instances.is_empty() && node.checks.is_empty() {
            self.nodes.remove_mut(&id);
        } else {
            self.nodes.insert_mut(id, Arc::new(node));
        }
        // Checks of the node count for all of its services.
        if concerned.contains(&None) {
            self.touch(id, false, touched);
        }
    }

    fn change_service(
        &mut self,
        (is_secure, key): (bool, String),
        name: String,
        moves: Vec<Move>,
        touched: &mut Touched,
    ) {
        let all = if is_secure { &mut self.secure } else { &mut self.services };
        if !all.contains_key(key.as_str()) {
            all.insert_mut(key.as_str().into(), Arc::new(Service::new(name)));
        }
        // It is copied only if a reader may still have it.
        let Some(service) = all.get_mut(key.as_str()).map(Arc::make_mut) else { return };
        for m in &moves {
            if m.is_added {
                service.add(&m.instance);
            } else {
                service.remove(&m.instance);
            }
        }
        let is_gone = service.is_empty();
        if is_gone {
            all.remove_mut(key.as_str());
        }
        if is_secure {
            let topic = Topic::Connect(key);
            return if is_gone { touched.forget(topic) } else { touched.change(topic) };
        }
        let has_own = moves.iter().any(|m| m.is_own);
        if has_own {
            touched.change(Topic::Services);
        }
        if is_gone {
            touched.forget(Topic::Instances(key.clone()));
            touched.forget(Topic::Service(key));
            return;
        }
        if has_own {
            touched.change(Topic::Instances(key.clone()));
        }
        touched.change(Topic::Service(key));
    }
}

/// The service with this name, in any case.
fn find<'a>(
    all: &'a RedBlackTreeMapSync<Arc<str>, Arc<Service>>,
    name: &str,
) -> Option<&'a Service> {
    let found = all.get(name);
    found.or_else(|| all.get(&*store::names::canonical(name))).map(|s| &**s)
}

#[cfg(test)]
mod tests;

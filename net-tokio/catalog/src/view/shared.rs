//! Records that belong to no agent: nodes without an agent, and requests to agents.
//!
//! A node without an agent is registered with `catalog/register` at any agent, and so are its
//! services and checks. A removal asks an agent to remove one of its services or checks. Until the
//! agent has done so, which may take until its next start, all others hide it. In the same way, an
//! agent can be asked to give a service other tags, if the service allows that.
//!
//! What others register on a node with an agent is temporary: the agent removes it after one to two
//! minutes, as in Consul. If the agent has a service or check with the same ID, the agent's own
//! takes precedence.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::Bound,
    sync::Arc,
};

use quorate_core::{
    Coordinate, Name, NodeId, Pairs, Record, TooLong,
    catalog::{Body, Catalog, RecordChange, RecordKey, RecordKind, is_shared, shared_owner},
};
use rpds::RedBlackTreeMapSync;
use serde::{Deserialize, Serialize};

use super::{Instance, Member, Status, View};
use crate::record::{NodeRecord, ServiceRecord, encode};

/// A service or check, and the node that it is on.
pub type RecordOnNode = (NodeId, RecordKey);

/// The key of a node without an agent. The case of its name does not matter.
pub fn node_key(name: &str) -> Result<RecordKey, TooLong> {
    RecordKey::new(RecordKind::NODE, &name.to_ascii_lowercase())
}

/// The ID of a node without an agent. `None`: its name is too long.
pub fn host_id(name: &str) -> Option<NodeId> {
    node_key(name).ok().map(|key| shared_owner(&key))
}

/// The key of the coordinate of a node without an agent.
pub fn coordinate_key(node: &str) -> Result<RecordKey, TooLong> {
    RecordKey::new(RecordKind::COORDINATE, &node.to_ascii_lowercase())
}

/// Encodes a network coordinate as the body of a catalog record.
pub fn coordinate_body(c: &Coordinate) -> Result<Body, TooLong> {
    encode(&(c.vec_ns, c.height_ns, c.adjustment_ns, c.error_ppm), &[])
}

fn coordinate(body: &Body) -> Option<Coordinate> {
    let (vec_ns, height_ns, adjustment_ns, error_ppm) = postcard::from_bytes(body).ok()?;
    Some(Coordinate { vec_ns, height_ns, adjustment_ns, error_ppm })
}

/// The key of a service or check on a node without an agent.
pub fn key_on(node: &str, key: &RecordKey) -> Result<RecordKey, TooLong> {
    RecordKey::new(key.kind, &format!("{}\0{}", node.to_ascii_lowercase(), key.id()))
}

fn about(kind: RecordKind, (owner, key): &RecordOnNode) -> Result<RecordKey, TooLong> {
    RecordKey::new(kind, &format!("{owner}\0{}\0{}", key.kind.0, key.id()))
}

/// The key of the catalog record that asks an agent to remove a service or check.
pub fn removal_key(target: &RecordOnNode) -> Result<RecordKey, TooLong> {
    about(RecordKind::REMOVAL, target)
}

/// The key of the catalog record for a service or check that was registered through the catalog API
/// on a node with an agent.
pub fn temporary_key(target: &RecordOnNode) -> Result<RecordKey, TooLong> {
    about(RecordKind::TEMPORARY, target)
}

/// The key of the catalog record that asks an agent to override the tags of a service.
pub fn tags_key((owner, key): &RecordOnNode) -> Result<RecordKey, TooLong> {
    RecordKey::new(RecordKind::TAGS, &format!("{owner}\0{}", key.id()))
}

/// New tags for a service of an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewTags {
    /// The target agent's generation, a number that rises each time it starts, when the new tags
    /// were requested.
    pub generation: u64,
    /// The tag lists that this request replaces. If the service has any other tags, it was
    /// registered again since, and that registration wins.
    pub from: Vec<Vec<String>>,
    /// The new tags.
    pub to: Vec<String>,
}

impl NewTags {
    /// The body of a request for these tags.
    #[doc(hidden)]
    pub fn encode(&self) -> Result<Body, TooLong> {
        encode(self, &[])
    }

    /// Reads the body of a request for new tags.
    #[doc(hidden)]
    pub fn decode(body: &Body) -> Option<Self> {
        postcard::from_bytes(body).ok()
    }

    /// The service's record with the new tags. `None` if the request does not apply to it.
    fn apply(&self, body: &Body) -> Option<Body> {
        let record = ServiceRecord::decode(body)?;
        let counts = record.enable_tag_override && self.from.contains(&record.tags);
        if !counts {
            return None;
        }
        let tags = self.to.clone();
        ServiceRecord { tags, ..record }.encode().ok()
    }
}

/// The parsed key of a shared record, which is a catalog record that belongs to no agent.
#[doc(hidden)]
#[derive(Debug)]
pub enum About {
    Node,
    /// The coordinate of a node without an agent.
    Coordinate(NodeId),
    /// A service or check on a node without an agent.
    On(RecordOnNode),
    Removal(RecordOnNode),
    Temporary(RecordOnNode),
    Tags(RecordOnNode),
}

impl About {
    /// Parses the key of a catalog record that belongs to no agent. Returns `None` if it is
    /// malformed, or of a kind that only a later version knows.
    pub fn new(key: &RecordKey) -> Option<Self> {
        match key.kind {
            RecordKind::NODE => Some(Self::Node),
            RecordKind::COORDINATE => host_id(key.id()).map(Self::Coordinate),
            RecordKind::REMOVAL | RecordKind::TEMPORARY => {
                let (owner, rest) = key.id().split_once('\0')?;
                let (kind, id) = rest.split_once('\0')?;
                let target = RecordKey::new(RecordKind(kind.parse().ok()?), id).ok()?;
                let target = (owner.parse().ok()?, target);
                let is_removal = key.kind == RecordKind::REMOVAL;
                Some(if is_removal { Self::Removal(target) } else { Self::Temporary(target) })
            }
            RecordKind::TAGS => {
                let (owner, id) = key.id().split_once('\0')?;
                Some(Self::Tags((owner.parse().ok()?, RecordKey::service(id).ok()?)))
            }
            kind @ (RecordKind::SERVICE | RecordKind::CHECK) => {
                let (node, id) = key.id().split_once('\0')?;
                Some(Self::On((host_id(node)?, RecordKey::new(kind, id).ok()?)))
            }
            _ => None,
        }
    }
}

/// A node without an agent, as an entry for the list of nodes.
fn entry(id: NodeId, node: NodeRecord) -> Option<Member> {
    let ip = node.address.parse().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    let meta = Pairs::new(node.meta.iter().map(|(k, v)| (k.as_str(), v.as_str()))).ok()?;
    let name = Name::new(node.name.as_str()).ok()?;
    let record = Record { meta, ..Record::of_client(id, name, SocketAddr::new(ip, 0)) };
    let external = Some(Arc::new(node));
    Some(Member { external, ..Member::new(Arc::new(record), Status::Alive) })
}

/// The decoded shared records, which belong to no agent: external nodes, and requests to agents.
#[derive(Debug, Default)]
pub struct Shared {
    /// The registered external nodes, including any on which an agent has started since.
    pub nodes: BTreeMap<NodeId, Member>,
    /// The network coordinates of external nodes.
    pub coordinates: Located,
    /// The services and checks that agents should remove, each with the agent's generation (a
    /// number that rises each time it starts) at the time of the request.
    pub removals: Removals,
    /// The tag overrides that agents should apply to their services.
    pub tags: Tags,
    /// The services and checks that were registered through the catalog API on nodes with an agent.
    pub temporary: Temporary,
    /// Whether any of these records has changed since they were last saved to disk.
    pub has_news: bool,
}

/// Requests to remove a service or check. The value is the target agent's generation, a number that
/// rises each time it starts, at the time of the request.
pub(crate) type Removals = Requests<u64>;
/// Requests to override the tags of a service.
pub(crate) type Tags = Requests<NewTags>;
/// The network coordinates of external nodes.
pub(crate) type Located = RedBlackTreeMapSync<NodeId, Coordinate>;
/// Services and checks that were registered through the catalog API on nodes with an agent.
pub type Temporary = Requests<Body>;
/// A map whose keys are services and checks of agents. It can be large, so clones share their
/// unchanged entries.
pub(crate) type Requests<T> = RedBlackTreeMapSync<RecordOnNode, T>;

/// What has changed after applying catalog records that belong to no agent.
#[derive(Clone, Debug, Default)]
pub struct News {
    /// The nodes that have changed, with or without an agent.
    pub nodes: BTreeSet<NodeId>,
    /// Whether the removals, tag overrides or temporary registrations that agents must act on have
    /// changed.
    pub requests: bool,
    /// Whether the network coordinate of a node without an agent has changed.
    pub coordinates: bool,
}

impl Shared {
    /// Whether a pending removal, tag override or temporary registration may alter the services or
    /// checks that `agent` has published.
    pub fn concerns(&self, agent: NodeId) -> bool {
        of_agent(&self.removals, Some(agent)).next().is_some()
            || of_agent(&self.tags, Some(agent)).next().is_some()
            || of_agent(&self.temporary, Some(agent)).next().is_some()
    }

    /// Applies pending removals, tag overrides and temporary registrations to a record that an
    /// agent has published.
    fn as_seen(&self, target: &RecordOnNode, body: Option<Body>) -> Option<Body> {
        let body = match body {
            Some(body) if !self.removals.contains_key(target) => body,
            _ => return self.temporary.get(target).cloned(),
        };
        let other = self.tags.get(target).and_then(|tags| tags.apply(&body));
        Some(other.unwrap_or(body))
    }

    /// Applies changed catalog records. Returns the resulting changes of services and checks, with
    /// pending removals and tag overrides taken into account.
    pub fn take(
        &mut self,
        changes: Vec<RecordChange>,
        catalog: &Catalog,
    ) -> (Vec<RecordChange>, News) {
        let mut seen = Vec::with_capacity(changes.len());
        let mut news = News::default();
        let mut asked = BTreeSet::new();
        let mut replaced = BTreeSet::new();
        for change in changes {
            let RecordChange { owner, key, body } = change;
            if !is_shared(owner) {
                let target = (owner, key);
                news.requests |= body.is_some() && self.temporary.contains_key(&target);
                let body = self.as_seen(&target, body);
                seen.push(RecordChange { owner, key: target.1, body });
                continue;
            }
            self.has_news = true;
            match About::new(&key) {
                Some(About::Node) => {
                    news.nodes.insert(owner);
                    let node = body.and_then(|b| entry(owner, NodeRecord::decode(&b)?));
                    match node {
                        Some(node) => drop(self.nodes.insert(owner, node)),
                        None => drop(self.nodes.remove(&owner)),
                    }
                }
                Some(About::Coordinate(node)) => {
                    news.coordinates = true;
                    set(&mut self.coordinates, &node, body.as_ref().and_then(coordinate));
                }
                Some(About::On((owner, key))) => seen.push(RecordChange { owner, key, body }),
                Some(About::Removal(target)) => {
                    let generation = body.map(|b| postcard::from_bytes(&b).unwrap_or(0));
                    set(&mut self.removals, &target, generation);
                    asked.insert(target);
                }
                Some(About::Temporary(target)) => {
                    set(&mut self.temporary, &target, body);
                    replaced.insert(target);
                }
                Some(About::Tags(target)) => {
                    let tags = body.as_ref().and_then(NewTags::decode);
                    set(&mut self.tags, &target, tags);
                    asked.insert(target);
                }
                None => {}
            }
        }
        news.requests |= !asked.is_empty();
        let targets = Vec::from_iter(asked.into_iter().chain(replaced));
        for of_owner in targets.chunk_by(|a, b| a.0 == b.0) {
            let packed = catalog.packed(of_owner[0].0).map(|all| all.unpack());
            for target @ (owner, key) in of_owner {
                let published = match &packed {
                    Some(all) => all.get(key).map(|record| record.to_body()),
                    None => catalog.find(*owner, key),
                };
                let body = self.as_seen(target, published);
                seen.push(RecordChange { owner: *owner, key: key.clone(), body });
            }
        }
        (seen, news)
    }
}

/// Applies writes of the catalog API to a private copy of the view, to see their effect in
/// advance. Changed entries get a `ModifyIndex` that no real change at this agent has.
#[doc(hidden)]
pub fn anticipate(view: &mut View, writes: &[(RecordKey, Option<Body>)]) {
    let index = view.index + 1;
    let changes =
        writes.iter().filter_map(|(key, body)| anticipate_one(view, key, body.clone(), index));
    let changes = changes.collect();
    view.services.apply_unwatched(changes, index);
}

/// Applies one write, except for its change of a service or check, which is returned.
fn anticipate_one(
    view: &mut View,
    key: &RecordKey,
    body: Option<Body>,
    index: u64,
) -> Option<RecordChange> {
    let ((owner, key), body) = match About::new(key) {
        Some(About::Node) => {
            let id = shared_owner(key);
            let old = view.hosts.get(id);
            let new = body.and_then(|b| NodeRecord::decode(&b));
            if old.and_then(|m| m.external.as_deref()) != new.as_ref() {
                let create_index = old.map_or(index, |m| m.create_index);
                let new = new.and_then(|node| entry(id, node));
                view.hosts.set(id, new.map(|m| Member { create_index, modify_index: index, ..m }));
            }
            return None;
        }
        Some(About::On(target)) => (target, body),
        Some(About::Removal(target)) => (target, None),
        Some(About::Temporary(target)) => {
            set(&mut view.temporary, &target, body.clone());
            (target, body)
        }
        Some(About::Tags(target)) => {
            let tags = body.as_ref().and_then(NewTags::decode);
            let old = view.services.of_node(target.0).and_then(|n| n.instance(target.1.id()));
            let new = tags.as_ref()?.apply(&old?.body)?;
            set(&mut view.tags, &target, tags);
            (target, Some(new))
        }
        Some(About::Coordinate(_)) | None => return None,
    };
    Some(RecordChange { owner, key, body })
}

pub(super) fn set<K: Clone + Ord, T>(all: &mut RedBlackTreeMapSync<K, T>, key: &K, new: Option<T>) {
    match new {
        Some(new) => all.insert_mut(key.clone(), new),
        None => drop(all.remove_mut(key)),
    }
}

/// The entries about the services and checks of one agent, or of all agents if `agent` is `None`.
pub fn of_agent<T>(
    all: &Requests<T>,
    agent: Option<NodeId>,
) -> impl Iterator<Item = (&RecordOnNode, &T)> {
    // The range starts at a service with an empty ID, because no key sorts before that.
    let first = agent.and_then(|agent| Some((agent, RecordKey::service("").ok()?)));
    let start = first.map_or(Bound::Unbounded, Bound::Included);
    let found = all.range((start, Bound::Unbounded));
    found.take_while(move |((owner, _), _)| agent.is_none_or(|agent| agent == *owner))
}

/// The record that asks an agent to give one of its services other tags.
pub fn ask_for_tags(
    view: &View,
    agent: &Member,
    service: &Instance,
    to: Vec<String>,
) -> Result<(RecordKey, Body), TooLong> {
    let target = (agent.record.id, service.key().clone());
    let now = service.record().tags;
    // `now` may come from an earlier request that the agent has not applied yet. The agent then
    // still has older tags, so `from`, the tag lists that may be replaced, must include those too.
    let earlier = view.tags.get(&target).filter(|earlier| earlier.to == now);
    let mut from = earlier.map(|earlier| earlier.from.clone()).unwrap_or_default();
    if !from.contains(&now) {
        from.push(now);
    }
    let tags = NewTags { generation: agent.record.version.generation, from, to };
    let body = tags.encode()?;
    Ok((tags_key(&target)?, body))
}

/// The record that asks an agent to remove one of its services or checks. `None`: its key would be
/// too long, so such a service does not exist.
pub fn ask_to_remove(agent: &Member, key: RecordKey) -> Option<(RecordKey, Body)> {
    let body = encode(&agent.record.version.generation, &[]);
    removal_key(&(agent.record.id, key)).ok().zip(body.ok())
}

/// The services and checks of a node.
pub fn keys_of(view: &View, node: NodeId) -> Vec<RecordKey> {
    let Some(node) = view.services.of_node(node) else { return Vec::new() };
    let checks = node.checks.iter().map(|c| c.key());
    node.instances.iter().map(|i| i.key()).chain(checks).cloned().collect()
}

//! The members, indexed for lookups. A change shares all others with the view before it.

use std::{cmp::Reverse, collections::HashMap, net::IpAddr, sync::Arc};

use quorate_core::{BootstrapStatus, NodeId};
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};
use store::server::Leads;

use super::{Member, Status, steps::counted};

/// A member at its place in the list: servers come first, sorted by name, then by ID.
#[derive(Clone, Debug)]
struct Listed(Arc<Member>);

impl Listed {
    fn key(&self) -> (bool, &str, NodeId) {
        let record = &self.0.record;
        (!record.role.is_server(), record.name.as_str(), record.id)
    }
}

impl PartialEq for Listed {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Listed {}

impl PartialOrd for Listed {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Listed {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.key().cmp(&other.key())
    }
}

/// See the module documentation.
#[derive(Clone, Debug, Default)]
pub(super) struct Members {
    list: RedBlackTreeSetSync<Listed>,
    by_id: RedBlackTreeMapSync<NodeId, Arc<Member>>,
    /// Names are in lower case. Several members can have the same name or address.
    by_name: RedBlackTreeSetSync<(String, NodeId)>,
    by_ip: RedBlackTreeSetSync<(IpAddr, NodeId)>,
    pub(super) bootstrap: BootstrapStatus,
    /// What servers say about the store when they lead it. The latest term counts.
    pub(super) leads: Leads,
}

/// The order of members that share a name or an address. The highest one is found by name and
/// address: live members first, and among them the one that this agent has reached and that keeps
/// the name. Among the others, it is the one that used the name last.
fn priority(m: &Member) -> impl Ord + use<> {
    let rank = match m.status {
        Status::Alive => 3,
        Status::Leaving => 2,
        Status::Failed => 1,
        Status::Left => 0,
    };
    let live = m.status == Status::Alive;
    let keeps_name = live.then_some((m.verified, Reverse(m.record.name_order())));
    (rank, keeps_name, m.record.name_epoch, m.record.version.generation)
}

impl Members {
    /// Servers come first. Sorted by name, then by ID.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Member>> {
        counted(self.list.iter().map(|listed| &listed.0))
    }

    pub(super) fn get(&self, id: NodeId) -> Option<&Arc<Member>> {
        self.by_id.get(&id)
    }

    /// Of these members, the one that is found by the name or address that they share.
    fn best<'m>(&'m self, ids: impl Iterator<Item = &'m NodeId>) -> Option<&'m Member> {
        let order = |m: &&Arc<Member>| (priority(m), Reverse(Listed(Arc::clone(m))));
        ids.filter_map(|id| self.by_id.get(id)).max_by_key(order).map(|m| &**m)
    }

    /// The one with this name. Its case does not matter.
    pub(super) fn by_name(&self, name: &str) -> Option<&Member> {
        let name = store::names::canonical(name).into_owned();
        let first = (name.clone(), NodeId::from_bytes([0; 16]));
        let found = self.by_name.range(first..).take_while(|(found, _)| *found == name);
        self.best(found.map(|(_, id)| id))
    }

    /// The one with this address.
    pub(super) fn by_ip(&self, ip: IpAddr) -> Option<&Member> {
        let first = (ip, NodeId::from_bytes([0; 16]));
        let found = self.by_ip.range(first..).take_while(|(found, _)| *found == ip);
        self.best(found.map(|(_, id)| id))
    }

    /// Whether one has an IPv6 address.
    pub(super) fn has_ipv6(&self) -> bool {
        // IPv6 addresses are sorted behind all others.
        self.by_ip.last().is_some_and(|(ip, _)| ip.is_ipv6())
    }

    /// Adds, replaces or removes the member with this ID.
    pub(super) fn set(&mut self, id: NodeId, new: Option<Member>) {
        let name = |m: &Member| (m.record.name.as_str().to_ascii_lowercase(), id);
        if let Some(old) = self.by_id.get(&id).cloned() {
            self.by_name.remove_mut(&name(&old));
            for ip in old.ips() {
                self.by_ip.remove_mut(&(ip, id));
            }
            self.list.remove_mut(&Listed(old));
        }
        let Some(new) = new.map(Arc::new) else {
            self.by_id.remove_mut(&id);
            return;
        };
        self.by_name.insert_mut(name(&new));
        new.ips().for_each(|ip| self.by_ip.insert_mut((ip, id)));
        self.list.insert_mut(Listed(Arc::clone(&new)));
        self.by_id.insert_mut(id, new);
    }
}

/// The members in another order than usual.
#[derive(Debug)]
pub(super) struct Sorted {
    pub(super) list: Vec<Arc<Member>>,
    places: HashMap<NodeId, usize>,
}

impl Sorted {
    /// `list` can have external nodes, too. They only get a place.
    pub(super) fn new(mut list: Vec<Arc<Member>>) -> Self {
        let places = list.iter().enumerate().map(|(i, m)| (m.record.id, i)).collect();
        list.retain(|m| m.external.is_none());
        Self { list, places }
    }
}

/// The place of a node in a list. Nodes without an agent share the last one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place(usize, Option<Listed>);

impl Place {
    pub(super) fn new(members: &Members, sorted: Option<&Sorted>, id: NodeId) -> Self {
        const LAST: Place = Place(usize::MAX, None);
        match sorted {
            Some(sorted) => sorted.places.get(&id).map_or(LAST, |place| Self(*place, None)),
            None => members.get(id).map_or(LAST, |m| Self(0, Some(Listed(Arc::clone(m))))),
        }
    }
}

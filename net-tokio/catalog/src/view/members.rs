//! The members, indexed for lookups. After a change, the new view shares all unchanged members with
//! the previous one.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::Arc,
};

use quorate_core::{BootstrapStatus, NodeId, Standing};
use store::{replica::Verdict, server::Leads};

use super::{Member, Status, digest, steps::counted, tree::Tree};

/// A member, ordered as in the member list: servers first, then by name, then by ID.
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

#[derive(Clone, Debug, Default)]
pub(super) struct Members {
    list: Tree<Listed, ()>,
    by_id: Tree<NodeId, Arc<Member>>,
    /// An index by the [`name_key`] of each name, and of each of its suffixes that begins with a
    /// dot. The key includes the ID, because several members can have the same name.
    by_name: Tree<(u32, NodeId), ()>,
    by_ip: Tree<(u32, NodeId), ()>,
    /// Number of members with an IPv6 address.
    with_ipv6: usize,
    /// Number of members with each status, indexed by `Status as usize`.
    counts: [usize; 5],
    /// The members whose current or recent failure may be a fault of this agent's own network. The
    /// value says whether lookups still return their instances. All others are `Standing::Certain`.
    standings: Tree<NodeId, Standing>,
    pub(super) silent_count: usize,
    /// The sum of the hashes of all members and of all entries in `standings`. It is equal at
    /// agents that know the same about the members.
    pub(super) digest: u64,
    pub(super) bootstrap: BootstrapStatus,
    /// The Raft status that each server has published. If several claim to be the leader, the one
    /// with the highest term is believed.
    pub(super) leads: Leads,
    /// The verdict on the servers' health that came with a server's entry in `leads`.
    pub(super) verdicts: BTreeMap<NodeId, Verdict>,
}

/// Ranks members that share a name or an address: a lookup returns the highest one. Live members
/// rank first, and among them one that this agent has reached and that wins the name conflict.
/// Among the others, the last one to use the name ranks first.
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

/// A hash that ignores letter case (FNV-1a).
fn name_key(name: impl Iterator<Item = u8>) -> u32 {
    name.fold(0x811c_9dc5, |h, b| (h ^ u32::from(b.to_ascii_lowercase())).wrapping_mul(0x0100_0193))
}

/// Suffixes share an index key if this many of their last labels are equal. That limits the keys of
/// a name, however many dots it has.
const INDEXED_LABELS: usize = 8;

/// The index keys of all suffixes of a name that begin with a dot.
pub(super) fn suffix_keys(name: &str) -> impl Iterator<Item = u32> {
    name.rmatch_indices('.').take(INDEXED_LABELS).map(|(at, _)| suffix_key(&name[at + 1..]))
}

/// The index key for the name suffix that consists of a dot followed by `labels`.
pub(super) fn suffix_key(labels: &str) -> u32 {
    let start = labels.rmatch_indices('.').nth(INDEXED_LABELS - 1).map_or(0, |(at, _)| at + 1);
    name_key(".".bytes().chain(labels[start..].bytes()))
}

/// A hash of an address.
pub(super) fn ip_key(ip: IpAddr) -> u32 {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.to_bits(),
        IpAddr::V6(ip) => name_key(ip.octets().into_iter()),
    }
}

/// The IDs of the nodes that `index` lists under `key`, in ascending order. If the key is a hash,
/// the caller must still compare the real name or address.
pub(super) fn candidates<K: Copy + Ord, V: Clone>(
    index: &Tree<(K, NodeId), V>,
    key: K,
) -> impl Iterator<Item = NodeId> {
    let all = index.iter_from((key, NodeId::from_bytes([0; 16])));
    all.map_while(move |((found, id), _)| (*found == key).then_some(*id))
}

impl Members {
    /// All members: servers first, then by name, then by ID.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Member>> {
        counted(self.list.iter().map(|(listed, ())| &listed.0))
    }

    pub(super) fn iter_by_id(&self) -> impl Iterator<Item = &Member> {
        counted(self.by_id.iter().map(|(_, m)| &**m))
    }

    pub(super) fn len(&self) -> usize {
        self.counts.iter().sum()
    }

    pub(super) fn get(&self, id: NodeId) -> Option<&Arc<Member>> {
        self.by_id.get(&id)
    }

    pub(super) const fn count(&self, status: Status) -> usize {
        self.counts[status as usize]
    }

    /// The matching member with the highest [`priority`], for a name or address that several
    /// members share.
    fn best(
        &self,
        ids: impl Iterator<Item = NodeId>,
        matches: impl Fn(&Member) -> bool,
    ) -> Option<&Member> {
        let order = |m: &Arc<Member>| (priority(m), Reverse(Listed(Arc::clone(m))));
        let all = ids.filter_map(|id| self.get(id)).filter(|m| matches(m));
        all.max_by(|a, b| order(a).cmp(&order(b))).map(|m| &**m)
    }

    /// The member with this name, ignoring case.
    pub(super) fn by_name(&self, name: &str) -> Option<&Member> {
        let ids = candidates(&self.by_name, name_key(name.bytes()));
        self.best(ids, |m| m.record.name.as_str().eq_ignore_ascii_case(name))
    }

    /// The members whose names end with a dot followed by `labels`. The lookup is by hash, so it
    /// can return other members too, and the caller must check the names.
    pub(super) fn below(&self, labels: &str) -> impl Iterator<Item = &Member> {
        let ids = candidates(&self.by_name, suffix_key(labels));
        ids.filter_map(|id| self.get(id)).map(|m| &**m)
    }

    /// The member with this IP address. A host can put any address into its tags, so a live member
    /// that gossips from the address comes first.
    pub(super) fn by_ip(&self, ip: IpAddr) -> Option<&Member> {
        let ids = || candidates(&self.by_ip, ip_key(ip));
        let holder = self.best(ids(), |m| m.status == Status::Alive && m.ip() == Some(ip));
        holder.or_else(|| self.best(ids(), |m| m.ips().any(|own| own == ip)))
    }

    /// Whether any member has an IPv6 address.
    pub(super) const fn has_ipv6(&self) -> bool {
        self.with_ipv6 > 0
    }

    pub(super) fn standing(&self, id: NodeId) -> Standing {
        self.standings.get(&id).copied().unwrap_or(Standing::Certain)
    }

    pub(super) fn set_standing(&mut self, id: NodeId, new: Standing) {
        let digest = |standing: Standing| digest::hash([&id.as_bytes()[..], &[standing as u8]]);
        if let Some(old) = self.standings.remove(&id) {
            self.silent_count -= usize::from(old == Standing::Silent);
            self.digest = self.digest.wrapping_sub(digest(old));
        }
        if new != Standing::Certain {
            self.standings.insert(id, new);
            self.silent_count += usize::from(new == Standing::Silent);
            self.digest = self.digest.wrapping_add(digest(new));
        }
    }

    /// Adds, replaces or removes the member with this ID.
    pub(super) fn set(&mut self, id: NodeId, new: Option<Member>) {
        let old = self.get(id).cloned();
        if old.as_deref() == new.as_ref() {
            return;
        }
        let has_same_keys = (old.as_ref().zip(new.as_ref()))
            .is_some_and(|(a, b)| a.record.name == b.record.name && a.ips().eq(b.ips()));
        if !has_same_keys {
            if let Some(old) = &old {
                self.index(id, old, false);
            }
            if let Some(new) = &new {
                self.index(id, new, true);
            }
        }
        if let Some(old) = old {
            self.counts[old.status as usize] -= 1;
            self.digest = self.digest.wrapping_sub(digest::of_node(&old));
            self.list.remove(&Listed(old));
        }
        let Some(new) = new.map(Arc::new) else {
            self.by_id.remove(&id);
            return;
        };
        self.counts[new.status as usize] += 1;
        self.digest = self.digest.wrapping_add(digest::of_node(&new));
        self.list.insert(Listed(Arc::clone(&new)), ());
        self.by_id.insert(id, new);
    }

    fn index(&mut self, id: NodeId, m: &Member, is_added: bool) {
        let write = |index: &mut Tree<_, ()>, key| match is_added {
            true => index.insert((key, id), ()),
            false => index.remove(&(key, id)).unwrap_or_default(),
        };
        let name = m.record.name.as_str();
        suffix_keys(name)
            .chain([name_key(name.bytes())])
            .for_each(|key| write(&mut self.by_name, key));
        m.ips().for_each(|ip| write(&mut self.by_ip, ip_key(ip)));
        if m.ips().any(|ip| ip.is_ipv6()) {
            self.with_ipv6 = if is_added { self.with_ipv6 + 1 } else { self.with_ipv6 - 1 };
        }
    }
}

/// The members in an order that a request has asked for, such as by distance.
#[derive(Debug)]
pub(super) struct Sorted {
    pub(super) list: Vec<Arc<Member>>,
    places: HashMap<NodeId, usize>,
}

impl Sorted {
    /// Remembers the position of each node in `list`, which is already sorted. External nodes,
    /// which have no agent, get a position too, but are then dropped from the member list.
    pub(super) fn new(mut list: Vec<Arc<Member>>) -> Self {
        let places = list.iter().enumerate().map(|(i, m)| (m.record.id, i)).collect();
        list.retain(|m| m.external.is_none());
        Self { list, places }
    }
}

/// A key that sorts nodes as the member list does, or in the order that a request has asked for,
/// such as by distance. Nodes that are missing from that order sort last.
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

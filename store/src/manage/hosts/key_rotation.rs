//! The rotations of the gossip key that operators have asked for, and the evictions that wait for
//! them. They are in the Raft log, so that whichever server leads can finish them.
//!
//! Both records are outside `acl/`, so they are neither in saved snapshots nor replicated to
//! agents, and a restore does not change them.

use serde::{Deserialize, Serialize};

use crate::{
    access::{Access, Whole, records::Token},
    manage::{
        operation::{Handled, Step, commit},
        request::{Managed, PlanContext, content, put},
    },
    state::{Entry, Key, Op, State, Verb, own::key},
};

/// A lease expires this long after its last renewal. It also counts as expired if the renewal lies
/// this far in the future, as after a backward clock step.
const LEASE_MS: u64 = 15_000;
/// Maximum number of listed evictions. An older one leaves the list, but its host stays revoked,
/// and its revocation still keeps a new gossip key from it.
const MAX_EVICTIONS: usize = 256;
/// The text of an obstacle is cut to this many characters.
const OBSTACLE_CHARS: usize = 2000;

/// The progress of the rotations of the gossip key.
///
/// Requests are numbered. A rotation completes all requests that were made before it began. A later
/// request needs another rotation, because its evicted host may have learned the new key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Rotation {
    /// The number of the latest request.
    pub requested: u64,
    /// The number of the latest completed request.
    pub completed: u64,
    /// The accessor of the token of the latest request. The leader sends that token to other
    /// datacenters, so that it changes no keyring there which the operator could not.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub requester: String,
    /// The revoked hosts that still know a valid gossip key.
    pub evictions: Vec<Eviction>,
    /// What the leader waits for.
    pub obstacle: Option<String>,
    /// The other datacenters that have answered a leader. A rotation waits for them for as long as
    /// the WAN pool lists them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub datacenters: Vec<String>,
}

/// A host that is being evicted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Eviction {
    /// The node name, in lower case.
    pub node: String,
    /// Whether the host was a server.
    pub server: bool,
    /// The number of the request that ends this eviction.
    pub request: u64,
    /// The node ID of the agent that has run with the host's token under another name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alias: Option<String>,
}

impl Rotation {
    /// The key of the record.
    pub const KEY: &str = "rotation/gossip-key";

    /// Reads the record. Without one, nothing is pending.
    pub fn of(entry: Option<&Entry>) -> Self {
        entry.map(content).unwrap_or_default()
    }

    pub(super) fn read(state: &State) -> Self {
        Self::of(state.own().get(Self::KEY))
    }

    /// The operation that stores the record. It fails if the `known` entry has changed.
    pub fn save(&self, known: Option<&Entry>) -> Op {
        put(Self::KEY.into(), self, known)
    }

    /// Whether a request is not completed.
    pub const fn is_pending(&self) -> bool {
        self.completed < self.requested
    }

    /// The unfinished eviction of the host with this name.
    pub fn eviction(&self, node: &str) -> Option<&Eviction> {
        self.evictions.iter().find(|eviction| eviction.node.eq_ignore_ascii_case(node))
    }

    /// The key of the requester's token, if a token has made the latest request.
    pub fn requester_key(&self) -> Option<Key> {
        (!self.requester.is_empty()).then(|| key("token", &self.requester))
    }

    /// The secret in the entry under [`Self::requester_key`].
    pub fn secret_of(token: &Entry) -> String {
        content::<Token>(token).secret
    }

    /// Adds a request. It clears the obstacle, so that its operator gets a current one.
    pub fn request(&mut self, requester: &str) {
        self.requested = self.requested.saturating_add(1);
        self.requester = requester.to_owned();
        self.obstacle = None;
    }

    /// Notes why the work on `request` cannot go on, unless a newer request may have changed that.
    pub fn block(&mut self, request: u64, obstacle: &str) {
        if request == self.requested && self.is_pending() {
            self.obstacle = Some(obstacle.chars().take(OBSTACLE_CHARS).collect());
        }
    }

    /// Notes that a rotation has succeeded which began after `request`.
    pub fn complete(&mut self, request: u64) {
        self.completed = self.completed.max(request);
        self.evictions.retain(|eviction| eviction.request > request);
        self.obstacle = None;
    }
}

/// The operation that lists a host as being evicted, and requests the rotation that ends that.
pub(super) fn begin_eviction(
    cx: &PlanContext<'_>,
    node: &str,
    server: bool,
    alias: Option<String>,
) -> Op {
    let mut rotation = Rotation::read(cx.state);
    // If the eviction is repeated, the host's record is gone.
    let alias = alias.or_else(|| rotation.eviction(node)?.alias.clone());
    rotation.request(cx.who.accessor());
    let evictions = &mut rotation.evictions;
    evictions.retain(|earlier| earlier.node != node);
    evictions.push(Eviction { node: node.to_owned(), server, request: rotation.requested, alias });
    evictions.drain(..evictions.len().saturating_sub(MAX_EVICTIONS));
    rotation.save(cx.state.own().get(Rotation::KEY))
}

/// Requests a rotation, and answers with the number to wait for. If the host `evicted` is being
/// evicted, its request is enough.
pub(in crate::manage) fn request(cx: &PlanContext<'_>, evicted: Option<&str>) -> Handled<u64> {
    cx.who.check_whole(Whole::Keyring, Access::Write)?;
    let mut rotation = Rotation::read(cx.state);
    if let Some(eviction) = evicted.and_then(|node| rotation.eviction(node)) {
        return Ok(Step::Done(Vec::new(), eviction.request));
    }
    rotation.request(cx.who.accessor());
    Ok(Step::Done(vec![rotation.save(cx.state.own().get(Rotation::KEY))], rotation.requested))
}

/// The progress of the rotations, without the token of the requester.
pub(in crate::manage) fn progress(cx: &PlanContext<'_>) -> Handled<Rotation> {
    cx.who.check_whole(Whole::Keyring, Access::Read)?;
    Ok(Step::Done(Vec::new(), Rotation { requester: String::new(), ..Rotation::read(cx.state) }))
}

/// The lease that lets one agent rotate at a time. Two rotations would remove each other's new
/// keys, which can leave members without a common one. Besides the leader, its deposed predecessor
/// and agents of version 0.6 may rotate.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RotationLease {
    /// A random number that identifies the rotation.
    holder: u64,
    /// When the lease was last taken or renewed, in milliseconds since 1970.
    renewed: u64,
}

impl RotationLease {
    /// The key of the lease.
    pub const KEY: &str = "key-rotation";

    /// The operation that takes or renews the lease. `None` if another rotation has it.
    pub fn hold(entry: Option<&Entry>, holder: u64, now: u64) -> Option<Op> {
        let is_taken =
            |lease: Self| lease.holder != holder && lease.renewed.abs_diff(now) < LEASE_MS;
        if entry.map(content).is_some_and(is_taken) {
            return None;
        }
        Some(put(Self::KEY.into(), &Self { holder, renewed: now }, entry))
    }

    /// The operation that releases the lease. `None` if `holder` does not have it.
    pub fn release(entry: Option<&Entry>, holder: u64) -> Option<Op> {
        let own = entry.filter(|entry| content::<Self>(entry).holder == holder)?;
        Some(Op { key: Self::KEY.into(), verb: Verb::DeleteCas(own.modify_index) })
    }
}

/// Takes or renews the lease for an agent. Answers `false` if another rotation has it.
pub(in crate::manage) fn hold(cx: &PlanContext<'_>, holder: u64) -> Handled<bool> {
    cx.who.check_whole(Whole::Keyring, Access::Write)?;
    match RotationLease::hold(cx.state.own().get(RotationLease::KEY), holder, cx.now) {
        Some(op) => commit(vec![op]),
        None => Ok(Step::Done(Vec::new(), false)),
    }
}

/// Releases the lease, if `holder` has it.
pub(in crate::manage) fn release(cx: &PlanContext<'_>, holder: u64) -> Handled<bool> {
    cx.who.check_whole(Whole::Keyring, Access::Write)?;
    commit(Vec::from_iter(RotationLease::release(cx.state.own().get(RotationLease::KEY), holder)))
}

/// Fails unless the sender may have the gossip keys. Without enforcement, keys travel by gossip.
pub(in crate::manage) fn permit_fetch(cx: &PlanContext<'_>) -> Handled<Vec<String>> {
    if cx.acls.enforces_hosts() && (cx.sender.is_server() || cx.acls.is_enrolled(cx.sender)) {
        return Ok(Step::Done(Vec::new(), Vec::new()));
    }
    Err(Managed::denied("Permission denied: only enrolled hosts get the gossip key"))
}

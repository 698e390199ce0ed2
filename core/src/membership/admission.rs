//! Keeps clusters apart: decides whether a datagram or a stream comes from this node's cluster.
//!
//! Splitting one cluster would be worse than merging two. So agents with different cluster IDs are
//! admitted, and their IDs merge, whenever there is evidence that they belong together:
//!
//! - Each lists the other under its node ID. Parts of one cluster get different IDs if they are
//!   upgraded from a version without IDs at the same time.
//! - An operator has asked for the join, or one expects the other's node ID at that address.
//! - One has the other as a join address. Parts of a forming cluster meet like this. That is no
//!   evidence if both have bootstrapped servers, or if the address was that of another member.
//! - One replaces a member that the other has lost, see [`Admission::is_successor`].
//!
//! Agents before protocol version 5 name no cluster, and are always admitted.

use alloc::{boxed::Box, sync::Arc, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use super::{
    context::{Context, Outgoing},
    members::{Member, Members},
};
use crate::{
    bootstrap::{Memory, Stage},
    cluster::{ClusterHello, ClusterIdentity, ClusterStamp, Intent},
    error::JoinError,
    event::Event,
    identity::NodeId,
    record::Record,
    stats::Counter,
    stream::StreamId,
    time::Instant,
    wire::{self, Hello, Mark, Message, NotMe, Purpose},
};

/// The first protocol version in which agents send their cluster ID.
const CLUSTER_IDS: u8 = 5;
/// How long a node tries only its own cluster after its start. After this time, a client without
/// live servers may ask another cluster's server to adopt it, and a node without a cluster may be
/// taken for the replacement of a failed member with its name.
const STARTUP_GRACE: Duration = Duration::from_secs(3);
/// Minimum time between two `Event::OtherCluster` warnings.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// What to do with a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Screened {
    /// The datagram is from this cluster: handle its messages.
    Admitted,
    /// The datagram is from another cluster: drop it.
    Foreign,
    /// A ping with another cluster ID is addressed to this node's ID. Drop the datagram, and open a
    /// TCP connection to the sender to find out whether the two clusters belong together.
    ForeignPing,
    /// An agent of another cluster has answered this node's probe, saying that it is not the
    /// target. Open a TCP connection to find out who has taken the target's address.
    ForeignNotMe(NotMe),
}

#[derive(Debug, Default)]
pub(crate) struct Admission {
    pub(super) identity: ClusterIdentity,
    started: Instant,
    /// Whether this node had members but no cluster ID at the last call of `on_tick`.
    lacked_id: bool,
    reported: Option<Instant>,
    /// The servers that this node knew before it left the cluster, kept until its member list has a
    /// server again. Their names identify a server that was rebuilt in the meantime. The peers on
    /// disk cannot serve for that, because they are overwritten as soon as this node meets a
    /// client.
    former_servers: Vec<Arc<Record>>,
}

impl Admission {
    /// Called when the node starts to run. If an earlier run has saved a quorum, the cluster counts
    /// as bootstrapped at once.
    pub(crate) fn start(&mut self, cx: &mut Context, memory: &Memory) {
        self.started = cx.now;
        if cx.durable.left {
            let servers = cx.durable.peers.iter().filter(|p| p.role.is_server());
            self.former_servers = servers.cloned().collect();
        }
        if is_enabled(cx) && matches!(memory.stage, Stage::Final { .. }) {
            self.merge(cx, &[], true);
        }
    }

    /// Runs every few seconds: creates a missing cluster ID, and marks the cluster as bootstrapped.
    /// Both are delayed on purpose. A node that has met only agents too old for cluster IDs may
    /// still receive an ID from a newer one. And two servers that start together no longer merge
    /// their clusters automatically once both are marked as bootstrapped.
    pub(crate) fn on_tick(&mut self, cx: &mut Context, members: &Members, has_quorum: bool) {
        let lacks_id = is_enabled(cx) && self.identity.id().is_none() && !members.is_empty();
        let lacked_id = core::mem::replace(&mut self.lacked_id, lacks_id);
        if lacked_id && lacks_id {
            let id = cx.rng.u64();
            self.merge(cx, &[id], false);
        }
        if is_enabled(cx) && has_quorum {
            self.merge(cx, &[], true);
        }
        let is_server = |m: &Member| m.claim.record.role.is_server();
        if !self.former_servers.is_empty() && members.iter().any(is_server) {
            self.former_servers = Vec::new();
        }
    }

    /// On a client, notes that the cluster is bootstrapped without waiting for [`Self::on_tick`],
    /// because the client may be restarted with other join addresses before then.
    pub(crate) fn note_quorum(&mut self, cx: &mut Context, members: &Members, has_quorum: bool) {
        let is_news = has_quorum && !self.identity.is_bootstrapped;
        if is_news && is_enabled(cx) && !members.me().role.is_server() {
            self.merge(cx, &[], true);
        }
    }

    fn merge(&mut self, cx: &mut Context, ids: &[u64], is_bootstrapped: bool) {
        let before = self.identity.clone();
        self.identity.add(ids);
        if cx.enforced().is_some() {
            self.identity.keep_former(&before);
        }
        self.identity.is_bootstrapped |= is_bootstrapped;
        if self.identity != before && self.identity.id().is_some() {
            cx.persist();
        }
    }

    /// Forgets the cluster ID and the saved peers if this node has left its cluster. It may now
    /// join a different cluster, and bringing the old ID along would make the two clusters merge.
    fn forget_if_departed(&mut self, cx: &mut Context, members: &Members) {
        if has_departed(cx, members) && self.identity.id().is_some() {
            self.identity = ClusterIdentity::default();
            self.former_servers = Vec::new();
            cx.durable.peers = Arc::default();
            cx.persist();
        }
    }

    /// Counts a stream that was refused because the agent at `addr` belongs to another cluster, and
    /// reports it at a limited rate.
    pub(crate) fn report(&mut self, cx: &mut Context, addr: SocketAddr) {
        cx.count(Counter::DropCluster);
        if self.reported.is_none_or(|at| cx.now.since(at) >= REPORT_INTERVAL) {
            self.reported = Some(cx.now);
            cx.event(Event::OtherCluster { addr });
        }
    }

    // ---- datagrams ----

    /// Builds the message that carries this node's cluster ID in a datagram. `to` is the receiving
    /// member, if known. `None` if there is no cluster ID, or if either side's protocol version has
    /// no cluster IDs.
    pub(crate) fn stamp(
        &self,
        cx: &Context,
        members: &Members,
        to: Option<NodeId>,
    ) -> Option<Message> {
        // Believe the receiver's protocol version only while it is alive, because an agent of any
        // version may have taken the address of a member that is gone.
        let is_old = |id| members.is_live(id) && members.version_with(cx, id) < Some(CLUSTER_IDS);
        if !is_enabled(cx) || to.is_some_and(is_old) {
            return None;
        }
        let cluster = self.identity.id()?;
        let pair = to.map_or(0, |to| pair(members.my_id(), to));
        Some(Message::ClusterStamp(ClusterStamp { cluster, pair }))
    }

    /// Builds the message that carries this node's cluster ID when it rejects a ping from another
    /// cluster.
    pub(crate) fn refusal_stamp(&self) -> Message {
        Message::ClusterStamp(ClusterStamp { cluster: self.identity.id().unwrap_or(0), pair: 0 })
    }

    /// Decides from the cluster ID in a datagram whether it comes from this cluster. If another
    /// cluster pings a node that had this address before, the ping is answered with `NotMe`.
    pub(crate) fn screen(
        &mut self,
        cx: &mut Context,
        members: &Members,
        from: SocketAddr,
        body: &[u8],
    ) -> Screened {
        if !is_enabled(cx) {
            return Screened::Admitted;
        }
        let Some(stamp) = wire::cluster_stamp(body) else {
            return Screened::Admitted;
        };
        if self.identity.has_any(&[stamp.cluster]) {
            return Screened::Admitted;
        }
        let me = members.my_id();
        if stamp.pair != 0 && known(cx, members).any(|r| pair(r.id, me) == stamp.pair) {
            self.merge(cx, &[stamp.cluster], false);
            return Screened::Admitted;
        }
        let screened = match wire::messages(body).next() {
            Some(Ok(Some(Message::Ping(p)))) if p.target != Mark::new(p.cookie, me) => {
                let not_me = NotMe { cookie: p.cookie, from: members.sender() };
                cx.send(from, Outgoing::Refusal { not_me });
                Screened::Foreign
            }
            Some(Ok(Some(Message::Ping(_)))) if self.identity.id().is_none() => {
                return Screened::Admitted;
            }
            Some(Ok(Some(Message::Ping(_)))) => Screened::ForeignPing,
            Some(Ok(Some(Message::NotMe(n)))) => Screened::ForeignNotMe(n),
            _ => Screened::Foreign,
        };
        cx.count(Counter::DropCluster);
        screened
    }

    // ---- streams that this node opens ----

    /// Builds the `ClusterHello`, which names this node's cluster at the start of an outgoing TCP
    /// stream. `intent` is the reason for a join or an exchange of member lists, and `None` for
    /// other streams.
    pub(crate) fn greeting(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
        intent: Option<Intent>,
    ) -> Option<Message> {
        if !is_enabled(cx) {
            return None;
        }
        let to = cx.streams.get(&id)?.remote;
        if matches!(intent, Some(Intent::Join | Intent::Node(_) | Intent::Fallback)) {
            self.forget_if_departed(cx, members);
        }
        // A client leaves at each shutdown, so having left does not mean that it wants another
        // cluster. After a restart, it first asks only to be admitted to its old one.
        let is_returning = has_departed(cx, members) && self.identity.id().is_some();
        let former = || self.former_servers.iter().find(|r| r.addr == to).map(|r| &**r);
        let addressee =
            if intent.is_some() { known_at(cx, members, to).or_else(former) } else { None };
        // A client that has lost all its servers asks to be adopted (`is_orphan`), but only at an
        // address where it expects a server. Otherwise another cluster's server could adopt it just
        // by having the name and address of a failed client.
        let seeks_server =
            intent == Some(Intent::Fallback) || addressee.is_some_and(|r| r.role.is_server());
        let intent = match intent {
            Some(intent) if !is_returning => intent,
            _ => Intent::Member,
        };
        let hello = ClusterHello {
            is_orphan: seeks_server && self.is_orphan(cx, members),
            ..self.hello(intent, addressee)
        };
        cx.streams.get_mut(&id)?.cluster = Some(Box::new(hello.clone()));
        Some(Message::ClusterHello(hello))
    }

    fn hello(&self, intent: Intent, addressee: Option<&Record>) -> ClusterHello {
        ClusterHello {
            ids: self.identity.ids.clone(),
            // A server without a cluster ID has never met another agent. It does not claim to be
            // bootstrapped, so that it can still join any cluster.
            is_bootstrapped: self.identity.is_bootstrapped && self.identity.id().is_some(),
            is_orphan: false,
            intent,
            addressee: addressee.map(|r| (r.id, r.name.clone())),
        }
    }

    fn is_orphan(&self, cx: &Context, members: &Members) -> bool {
        let is_server = |m: &Member| m.claim.record.role.is_server();
        let had_servers =
            self.identity.is_bootstrapped || known(cx, members).any(|r| r.role.is_server());
        had_servers
            && !members.me().role.is_server()
            && !members.iter().any(|m| m.is_live() && is_server(m))
            && cx.now.since(self.started) >= STARTUP_GRACE
    }

    /// Merges cluster IDs after the other side has accepted this node's stream. A new agent joins
    /// several addresses in parallel, and may have entered another cluster since it opened this
    /// stream. In that case the conditions for a merge are checked again.
    pub(crate) fn on_admitted(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
        theirs: &ClusterHello,
    ) -> Result<(), JoinError> {
        let Some(s) = cx.streams.get(&id) else { return Ok(()) };
        let Some(sent) = &s.cluster else { return Ok(()) };
        let has_entered = sent.ids.is_empty() && self.identity.id().is_some();
        let is_automatic = matches!(sent.intent, Intent::AutoJoin | Intent::Fallback);
        if has_entered && is_automatic && !self.identity.has_any(&theirs.ids) {
            let Some((id, name)) = &theirs.addressee else { return Err(JoinError::NotQuorate) };
            let is_reused = known_at(cx, members, s.remote).is_some_and(|r| r.name != *name);
            let has_two_quorums = self.identity.is_bootstrapped && theirs.is_bootstrapped;
            if (is_reused || has_two_quorums) && !is_known(cx, members, *id) {
                return Err(JoinError::OtherCluster);
            }
        }
        self.merge(cx, &theirs.ids, theirs.is_bootstrapped);
        Ok(())
    }

    // ---- streams that others open ----

    /// Whether to accept a stream, because its opener belongs to this cluster or may merge with it.
    /// `has_quorum` says whether this node knows a bootstrap quorum.
    pub(crate) fn admits(
        &self,
        cx: &Context,
        members: &Members,
        id: StreamId,
        h: &Hello,
        has_quorum: bool,
    ) -> bool {
        let Some(theirs) = cx.streams.get(&id).and_then(|s| s.cluster.as_deref()) else {
            return true;
        };
        if self.identity.has_any(&theirs.ids) {
            return true;
        }
        let me = members.me();
        let is_listed = is_known(cx, members, h.record.id);
        let is_for_me = match h.purpose {
            Purpose::Probe { target, .. }
            | Purpose::Liveness { target }
            | Purpose::Keys { target } => target == me.id,
            Purpose::Catalog => is_listed,
            _ => theirs.addressee.as_ref().is_some_and(|a| a.0 == me.id),
        };
        // If both sides have a cluster ID, each must know the other, because a host that only one
        // side remembers may have been moved to another cluster.
        let belongs = match (self.identity.id(), theirs.ids.first()) {
            (Some(_), Some(_)) => is_for_me && is_listed,
            (None, Some(_)) => is_for_me,
            (_, None) => is_for_me || is_listed,
        };
        let is_reused = theirs.addressee.as_ref().is_some_and(|a| a.1 != me.name);
        let is_bootstrapped =
            self.identity.is_bootstrapped || has_quorum && !h.record.role.is_server();
        let has_two_quorums = is_bootstrapped && theirs.is_bootstrapped;
        let may_join = match theirs.intent {
            Intent::Join => true,
            Intent::Node(id) => id == me.id,
            Intent::AutoJoin | Intent::Fallback => !is_reused && !has_two_quorums,
            Intent::Member => false,
        };
        belongs || may_join || self.is_successor(cx, me, theirs, has_quorum)
    }

    /// Whether this node, started with an empty disk, replaces a failed member of the connecting
    /// agent's cluster, and should therefore admit that agent.
    ///
    /// This node must have that member's name, or the connecting agent must have found another
    /// cluster at most of its join addresses. That alone proves little, because clouds derive names
    /// from addresses. So this node must also not have joined an existing cluster, and a
    /// bootstrapped server adopts only clients that have no server left.
    fn is_successor(
        &self,
        cx: &Context,
        me: &Record,
        theirs: &ClusterHello,
        has_quorum: bool,
    ) -> bool {
        let has_name = theirs.addressee.as_ref().is_some_and(|a| a.1 == me.name);
        let is_waiting =
            self.identity.id().is_none() && cx.now.since(self.started) >= STARTUP_GRACE;
        let takes_over = if has_quorum || self.identity.is_bootstrapped {
            theirs.is_orphan && me.role.is_server()
        } else {
            is_waiting || self.identity.is_founder
        };
        if has_name && is_waiting && !has_quorum {
            return true;
        }
        let is_sought = has_name || theirs.intent == Intent::Fallback;
        is_sought && takes_over
    }

    /// Merges the cluster IDs of both sides after this node has accepted a stream. Returns the
    /// `ClusterHello` to send before the `Welcome`.
    pub(crate) fn on_accepted(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
    ) -> Option<Message> {
        let theirs = cx.streams.get_mut(&id)?.cluster.take()?;
        // A node that has left normally forgets its cluster ID when a stranger connects. A
        // bootstrapped server keeps the ID if the stranger is not bootstrapped: under a new ID it
        // would count as a second bootstrapped cluster, and its original cluster would refuse it.
        let brings_quorum = members.me().role.is_server()
            && self.identity.is_bootstrapped
            && !theirs.is_bootstrapped;
        if !self.identity.has_any(&theirs.ids) && !brings_quorum {
            self.forget_if_departed(cx, members);
        }
        let is_first = self.identity.id().is_none() && theirs.ids.is_empty();
        if is_first && theirs.intent != Intent::Member && cx.durable.peers.is_empty() {
            self.identity.is_founder = true;
            let id = cx.rng.u64();
            self.merge(cx, &[id], false);
        }
        self.merge(cx, &theirs.ids, theirs.is_bootstrapped);
        Some(Message::ClusterHello(self.hello(theirs.intent, Some(members.me()))))
    }
}

/// Whether this node speaks a protocol version with cluster IDs.
pub(crate) fn is_enabled(cx: &Context) -> bool {
    cx.config.tuning.protocol.1 >= CLUSTER_IDS
}

/// Whether this node has left in an earlier run, and waits for a join.
pub(super) fn has_departed(cx: &Context, members: &Members) -> bool {
    cx.is_running() && cx.durable.left && !cx.config.rejoin_after_leave && members.is_empty()
}

/// All nodes that this node knows of: the members in any state, and the peers saved on disk.
fn known<'a>(cx: &'a Context, members: &'a Members) -> impl Iterator<Item = &'a Record> {
    members.iter().map(|m| &*m.claim.record).chain(cx.durable.peers.iter().map(|p| &**p))
}

fn is_known(cx: &Context, members: &Members, id: NodeId) -> bool {
    members.get(id).is_some() || cx.durable.peers.iter().any(|p| p.id == id)
}

/// The member that has an address, or had it last.
fn known_at<'a>(cx: &'a Context, members: &'a Members, addr: SocketAddr) -> Option<&'a Record> {
    let listed = members.iter().filter(|m| m.addr() == addr).max_by_key(|m| (m.is_live(), m.since));
    let saved = || cx.durable.peers.iter().find(|p| p.addr == addr).map(|p| &**p);
    listed.map(|m| &*m.claim.record).or_else(saved)
}

/// The hash of sender and receiver for [`ClusterStamp::pair`].
fn pair(from: NodeId, to: NodeId) -> u64 {
    xxhash_rust::xxh3::xxh3_64([*from.as_bytes(), *to.as_bytes()].as_flattened())
}

#[cfg(test)]
mod tests;

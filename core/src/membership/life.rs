//! The life of a node: finding the cluster again after a start, contacting failed members, leaving,
//! and removing members that have been gone for long.

mod comeback;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    vec::Vec,
};
use core::{net::SocketAddr, time::Duration};

use super::{
    context::{Action, Context, LocalState, Origin, Reason},
    head_start::{self, HeadStart},
    members::{Member, Members, differs},
    timers::Timer,
};
use crate::{
    backoff::Backoff,
    bounded::BoundedVec,
    error::{CommandError, JoinError},
    event::Event,
    identity::{Name, NodeId},
    record::{Claim, Evidence, Record, State, Statement},
    signed::{Identity, PROOF_TAG, member::Proof},
    stats::Counter,
    time::Instant,
    wire::{Cookie, Leave, LeaveAck, Message, Packed},
};

/// Delay between a change of the member list and saving the peers, so that several changes share
/// one disk write.
const SAVE_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of members that are saved on disk, to rejoin through them after a restart.
const SAVED_PEERS: usize = 128;
/// Up to this many live servers come first among the saved peers.
const SAVED_SERVERS: usize = 3;
/// Number of saved peers that are contacted at the same time after a restart.
const REJOIN_PARALLEL: usize = 3;
/// Time between two attempts to reach saved peers.
const REJOIN_WAIT: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(2));
/// Maximum time between two checks for failed or left members that are due to be reaped.
const REAP_EVERY: Duration = Duration::from_secs(30);
/// Number of members that are asked to confirm a leave, and number of confirmations to wait for.
const LEAVE_CONFIRMATIONS: (usize, usize) = (6, 3);
/// How often a leaving node repeats its `Leave` to the members that have not confirmed it.
const LEAVE_REPEAT: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct Leaving {
    /// The members that have not confirmed this node's leave yet, by the cookie that each was sent.
    asked: BTreeMap<Cookie, NodeId>,
    confirmed: usize,
    /// Number of confirmations to wait for.
    enough: usize,
}

#[derive(Debug)]
pub(crate) struct Life {
    /// The members that were saved on disk before the restart, and that this node still looks for.
    peers: Vec<Arc<Record>>,
    /// The saved members that this node tries although it has left. See [`comeback`].
    former_peers: Vec<Arc<Record>>,
    rejoin_wait: Backoff,
    /// When to stop looking for saved peers.
    rejoin_until: Instant,
    /// Whether a member has refused this node because of its name, its ID or its gossip key.
    was_refused: bool,
    leaving: Option<Leaving>,
}

impl Default for Life {
    fn default() -> Self {
        Self {
            peers: Vec::new(),
            former_peers: Vec::new(),
            rejoin_wait: REJOIN_WAIT,
            rejoin_until: Instant::ZERO,
            was_refused: false,
            leaving: None,
        }
    }
}

impl Life {
    /// Starts the timers for reconnecting and reaping, and contacts the peers of the last run.
    pub(crate) fn start(&mut self, cx: &mut Context, members: &Members) {
        if !cx.durable.left || cx.config.rejoin_after_leave {
            self.peers = saved_peers(cx, members);
        }
        self.rejoin_wait.reset();
        self.rejoin_until = cx.now + cx.config.tuning.reconnect_timeout;
        cx.timers.set(Timer::Reconnect, cx.now + cx.config.tuning.reconnect_interval);
        self.arm_reap(cx);
        // A long list from a server takes far fewer verifications than one from a client, so a
        // server gets a head start. A saved list is compared with that of this one server.
        let is_list_costly = cx.enforced().is_some() && self.peers.len() == SAVED_PEERS;
        if (is_list_costly || cx.saved_list.is_some())
            && let Some(server) = self.peers.iter().find(|p| p.role.is_server())
        {
            cx.act(Action::Contact(server.addr));
            cx.head_start = Some(HeadStart::new(server.addr));
            cx.timers.set(Timer::Rejoin, cx.now + head_start::POLL_INTERVAL);
            return;
        }
        cx.saved_list = None;
        self.on_rejoin_timer(cx, members);
    }

    // ---- finding members ----

    /// Contacts peers of an earlier run: several at once until a live member is found, then one at
    /// a time. They may be on the other side of a partition that began before the restart.
    pub(crate) fn on_rejoin_timer(&mut self, cx: &mut Context, members: &Members) {
        if cx.poll_head_start() {
            return cx.timers.set(Timer::Rejoin, cx.now + head_start::POLL_INTERVAL);
        }
        let alone = members.live_ids().is_empty();
        let mut unknown: BTreeSet<SocketAddr> = self.peers.iter().map(|p| p.addr).collect();
        for m in members.iter() {
            unknown.remove(&m.addr());
        }
        // Stop looking for a saved peer that is alive at another address or was removed. If it did
        // not answer, a removed peer would be added to the member list again, as failed.
        let is_known = |id: NodeId| members.is_live(id) || members.tombstone(id).is_some();
        let missed = |p: &Arc<Record>| alone || unknown.contains(&p.addr) && !is_known(p.id);
        self.peers.retain(|p| missed(p) && cx.now < self.rejoin_until);
        // A peer that this node would refuse leaves no tombstone to end the search.
        if !alone && let Some(verifier) = cx.enforced() {
            self.peers.retain(|p| signer_of(p).is_some_and(|by| !verifier.is_revoked(p.id, &by)));
        }
        if self.peers.is_empty() {
            return;
        }
        let parallel = if alone { REJOIN_PARALLEL } else { 1 }.min(self.peers.len());
        self.peers[..parallel].iter().for_each(|p| cx.act(Action::Contact(p.addr)));
        self.peers.rotate_left(parallel);
        cx.timers.set(Timer::Rejoin, cx.now + self.rejoin_wait.next_pause());
    }

    /// Called when no agent of this cluster answers at `addr`. A saved peer with that address is
    /// listed as failed, unless it is in the list already or another member has its name.
    pub(crate) fn on_unreachable(&self, cx: &mut Context, members: &Members, addr: SocketAddr) {
        if !cx.is_running() {
            return;
        }
        let is_replaced = |p: &Record| {
            members.me().name.eq_ignore_case(&p.name) || members.named(&p.name).next().is_some()
        };
        let is_missed =
            |p: &&Arc<Record>| p.addr == addr && members.get(p.id).is_none() && !is_replaced(p);
        for p in self.peers.iter().filter(is_missed) {
            let statement = Statement::Failed { by: members.my_id() };
            let claim = Claim { record: Arc::clone(p), statement };
            cx.act(Action::Learn(Packed::new(claim), Origin::Own));
        }
    }

    /// Remembers whether an exchange that this node began was refused because of its name, its ID
    /// or its gossip key.
    pub(crate) const fn on_exchange_failed(&mut self, error: &JoinError) {
        use JoinError::{IdTaken, Key, NameTaken};
        self.was_refused |= matches!(error, NameTaken { .. } | IdTaken { .. } | Key);
    }

    /// The peers of an earlier run that this node still looks for.
    pub(crate) fn unmet_peers(&self) -> BTreeSet<NodeId> {
        self.peers.iter().map(|peer| peer.id).collect()
    }

    /// Lists all saved peers that have not been met yet as failed. Behind a firewall, waiting for
    /// each connection to time out would take minutes.
    ///
    /// A node that was refused does not do this. It would ping the members that it lists as failed,
    /// and so enter the cluster without the checks of a join.
    pub(crate) fn fail_unmet_peers(&self, cx: &mut Context, members: &Members) {
        if self.was_refused && members.live_ids().is_empty() {
            return;
        }
        for peer in &self.peers {
            self.on_unreachable(cx, members, peer.addr);
        }
    }

    /// Contacts failed members. Each of them is contacted by two members per interval, on average.
    pub(crate) fn on_reconnect_timer(&self, cx: &mut Context, members: &Members) {
        cx.timers.set(Timer::Reconnect, cx.now + cx.config.tuning.reconnect_interval);
        for _ in 0..2 {
            if cx.rng.below(members.live_count()) < members.missing_count()
                && let Some(id) = members.random_missing(&mut cx.rng, |_| true)
            {
                cx.act(Action::Probe(id, Reason::Contact));
            }
        }
    }

    /// Schedules a save of the peers to contact after a restart, because the member list has
    /// changed.
    pub(crate) fn on_change(&self, cx: &mut Context) {
        // Save the first peer without delay, because a node that crashes without saved peers cannot
        // rejoin by itself.
        let wait = if cx.durable.peers.is_empty() { Duration::ZERO } else { SAVE_AFTER };
        cx.timers.set_if_idle(Timer::SavePeers, cx.now + wait);
    }

    /// Saves up to `SAVED_PEERS` members on disk, to rejoin through them after a restart. Live
    /// members come first, preferably those saved already, so that a large cluster does not cause a
    /// write for each change. Failed members and saved ones that have not been seen since the start
    /// share the remaining places, in the order of their IDs.
    pub(crate) fn save_peers(&self, cx: &mut Context, members: &Members) {
        // A node that knows a live member has joined: clear the `left` flag of an earlier run, and
        // note that its keyring works.
        let joined = cx.is_running() && !members.live_ids().is_empty();
        let flags_changed = joined && (cx.durable.left || !cx.durable.keys_proven);
        if joined {
            cx.durable.left = false;
            cx.durable.keys_proven = true;
        }
        let saved: BTreeSet<NodeId> = cx.durable.peers.iter().map(|p| p.id).collect();
        if !flags_changed
            && saved.len() == SAVED_PEERS
            && saved.iter().all(|id| members.is_live(*id))
            && (cx.signer.is_none() || are_saved_peers_current(cx, members))
        {
            return;
        }
        let record = |m: &Member| m.claim.on_wire().record;
        let is_server = |m: &&Member| m.is_live() && m.claim.record.role.is_server();
        let servers = members.iter().filter(is_server).take(SAVED_SERVERS);
        let kept = saved.iter().filter_map(|id| members.get(*id));
        let others = members.iter().filter(|m| !saved.contains(&m.claim.id()));
        let mut chosen = BTreeSet::new();
        let live = servers
            .chain(kept)
            .chain(others)
            .filter(|m| m.is_live() && chosen.insert(m.claim.id()));
        let mut peers: Vec<Arc<Record>> = live.take(SAVED_PEERS).map(record).collect();
        if peers.len() < SAVED_PEERS {
            let failed = members.iter().filter(|m| m.state() == State::Failed).map(record);
            let is_unmet = |id| members.get(id).is_none() && members.tombstone(id).is_none();
            let unmet = self.peers.iter().filter(|p| is_unmet(p.id));
            let mut rest: Vec<Arc<Record>> = failed.chain(unmet.cloned()).collect();
            rest.sort_by_key(|p| p.id);
            rest.truncate(SAVED_PEERS - peers.len());
            peers.extend(rest);
        }
        peers.sort_by_key(|p| p.id);
        let same = |(a, b): (&Arc<Record>, &Arc<Record>)| is_same_peer(a, b);
        let old = &cx.durable.peers;
        if flags_changed || peers.len() != old.len() || !peers.iter().zip(old.iter()).all(same) {
            cx.durable.peers = Arc::new(BoundedVec::truncated(peers));
            cx.persist();
        }
    }

    // ---- removing members ----

    fn arm_reap(&self, cx: &mut Context) {
        let t = &cx.config.tuning;
        let shortest = t.reconnect_timeout.min(t.tombstone_timeout) / 4;
        let every = shortest.clamp(Duration::from_millis(100), REAP_EVERY);
        cx.timers.set(Timer::Reap, cx.now + every);
    }

    pub(crate) fn on_reap_timer(&self, cx: &mut Context, members: &Members) {
        self.arm_reap(cx);
        let now = cx.now;
        let t = &cx.config.tuning;
        let failed = t.reconnect_timeout;
        let left = t.tombstone_timeout;
        for m in members.gone().take_while(|m| now.since(m.since) >= failed.min(left)) {
            let timeout = if m.state() == State::Failed { failed } else { left };
            if now.since(m.since) >= timeout {
                cx.act(Action::Remove(m.claim.id()));
            }
        }
    }

    /// Marks a member as left on an operator's command. A member that still runs refutes that.
    pub(crate) fn force_leave(
        &mut self,
        cx: &mut Context,
        members: &Members,
        name: Name,
        prune: bool,
    ) -> Result<(), CommandError> {
        // If several members have the name, the failed one is meant.
        let order = |m: &&Member| (m.state() == State::Failed, m.state());
        let Some(m) = members.named(&name).max_by_key(order) else {
            // A reaped member may still be among the saved peers, and would return as failed after
            // a restart. Prune it there, too.
            let is_pruned = |p: &Arc<Record>| prune && p.name.eq_ignore_case(&name);
            if cx.durable.peers.iter().any(is_pruned) {
                self.peers.retain(|p| !is_pruned(p));
                let others = cx.durable.peers.iter().filter(|p| !is_pruned(p)).cloned().collect();
                cx.durable.peers = Arc::new(BoundedVec::truncated(others));
                cx.persist();
            }
            return Err(if members.me().name.eq_ignore_case(&name) {
                CommandError::Myself(name)
            } else {
                CommandError::UnknownMember(name)
            });
        };
        declare(cx, m, Statement::Left { by: members.my_id(), prune });
        if prune {
            // If the member has left already, the claim changes nothing, so remove the member
            // explicitly.
            cx.act(Action::Remove(m.claim.id()));
        }
        // Update the peers on disk immediately. After a crash, this node would otherwise list the
        // member as failed again, and there may be no other member to correct that.
        cx.timers.set(Timer::SavePeers, cx.now);
        Ok(())
    }

    /// Suspects a live member, because an operator says that it is gone.
    pub(crate) fn suspect(cx: &mut Context, members: &Members, id: NodeId) {
        let Some(m) = members.get(id).filter(|m| m.claim.is_live()) else { return };
        let by = members.my_id();
        let evidence = Evidence::Unreachable;
        declare(cx, m, Statement::Suspect { by, evidence, confirmations: 0 });
    }

    // ---- leaving ----

    /// This node leaves: it announces that until a few members have confirmed it.
    pub(crate) fn begin_leave(&mut self, cx: &mut Context, members: &Members) {
        self.save_peers(cx, members);
        cx.durable.left = true;
        cx.persist();
        cx.timers.stop(Timer::Rejoin);
        let (ask, enough) = LEAVE_CONFIRMATIONS;
        let asked = members.random_live(&mut cx.rng, ask, |_| true);
        let enough = asked.len().min(enough);
        let asked = asked.into_iter().map(|id| (cx.rng.u64(), id)).collect();
        self.leaving = Some(Leaving { asked, confirmed: 0, enough });
        cx.timers.set(Timer::LeaveEnd, cx.now + cx.config.tuning.leave_timeout);
        self.on_leave_timer(cx, members);
    }

    pub(crate) fn is_leave_confirmed(&self) -> bool {
        self.leaving.as_ref().is_some_and(|l| l.confirmed >= l.enough)
    }

    pub(crate) fn on_leave_timer(&self, cx: &mut Context, members: &Members) {
        let Some(l) = &self.leaving else { return };
        for (cookie, id) in &l.asked {
            if let Some(to) = members.addr(*id) {
                let claim = members.my_claim().on_wire();
                cx.reply(to, Message::Leave(Leave { cookie: *cookie, claim }));
            }
        }
        cx.timers.set(Timer::Leave, cx.now + LEAVE_REPEAT);
    }

    pub(crate) fn on_leave_ack(&mut self, cx: &mut Context, a: LeaveAck) {
        let Some(l) = &mut self.leaving else { return };
        if l.asked.get(&a.cookie) == Some(&a.from) {
            l.asked.remove(&a.cookie);
            l.confirmed += 1;
        } else {
            cx.count(Counter::StrayReply);
        }
    }

    pub(crate) fn end_leave(&mut self, cx: &mut Context) {
        let Some(l) = self.leaving.take() else { return };
        cx.state = LocalState::Left;
        cx.revision += 1;
        cx.event(Event::LeaveFinished { confirmed: l.confirmed });
    }

    /// Learns that another member leaves, and sends it the confirmation that it waits for.
    pub(crate) fn on_leave(&self, cx: &mut Context, members: &Members, from: SocketAddr, l: Leave) {
        let id = l.claim.id();
        let own = matches!(l.claim.statement, Statement::Left { by, prune: false } if by == id);
        if !own || id == members.my_id() {
            cx.count(Counter::DropMalformed);
            return;
        }
        cx.act(Action::Learn(Packed::new(l.claim), Origin::Datagram(from)));
        cx.reply(from, Message::LeaveAck(LeaveAck { cookie: l.cookie, from: members.my_id() }));
    }
}

/// Who has signed a saved peer's record, according to that record.
fn signer_of(peer: &Record) -> Option<Identity> {
    Proof::read(&peer.tags).map(|proof| proof.identity())
}

/// Whether saving one record in place of the other is not worth a disk write. The signature changes
/// with each version, so only the credential counts.
fn is_same_peer(a: &Record, b: &Record) -> bool {
    let unsigned = |r: &Record| Record { tags: r.tags.without(PROOF_TAG), ..r.clone() };
    a.id == b.id && signer_of(a) == signer_of(b) && !differs(&unsigned(a), &unsigned(b))
}

/// The other members of the last run, in random order.
fn saved_peers(cx: &mut Context, members: &Members) -> Vec<Arc<Record>> {
    let me = members.me();
    let others = cx.durable.peers.iter().filter(|p| p.addr != me.addr && p.id != me.id);
    let mut peers = Vec::from_iter(others.cloned());
    cx.rng.shuffle(&mut peers);
    peers
}

/// Whether the saved peers include a server, and have their current credentials.
fn are_saved_peers_current(cx: &Context, members: &Members) -> bool {
    let is_current = |peer: &Arc<Record>| {
        members.claim(peer.id).is_some_and(|claim| {
            claim.version() == peer.version
                || claim.proof().map(|proof| proof.identity()) == signer_of(peer)
        })
    };
    let peers = &cx.durable.peers;
    peers.iter().any(|p| p.role.is_server()) && peers.iter().all(is_current)
}

/// Applies an operator's statement about a member, such as a force-leave. The member is sent the
/// claim, so that it can refute it if it is alive.
fn declare(cx: &mut Context, m: &Member, statement: Statement) {
    let mut claim = Claim { statement, ..m.claim.on_wire() };
    if let Some(signer) = &cx.signer {
        claim = signer.sign_leave(claim);
    }
    cx.reply(m.addr(), Message::Claim(claim.clone()));
    cx.act(Action::Learn(Packed::new(claim), Origin::Own));
}

#[cfg(test)]
mod tests;

//! Judges whether a failed member is down, or this agent is cut off and therefore in doubt.
//!
//! Failure detection says which members this agent cannot reach. That does not say whose fault it
//! is: to an agent behind a firewall, all others look dead. This part decides what a failure means
//! for the failed member's services. It changes nothing in the member list, and is not gossiped.
//!
//! A failure is confirmed immediately if another member has seen the process exit. A member that
//! merely stops answering is confirmed as down only after a `roll_call` (pings to the voters and
//! some members) has shown that this agent reaches enough of the cluster, as `rule` defines it.
//! Until then the failure is *unconfirmed*, and lookups use the member's instances rather than give
//! an empty answer. An agent whose last roll call has failed is *in doubt*. `restart` covers the
//! time in which an agent does not even know the members.
//!
//! Invariant: `unconfirmed` has only members that are listed as failed.

mod node;
mod restart;
mod roll_call;
mod rule;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use core::time::Duration;

pub use restart::Knowledge;

use self::{
    restart::{RETURN_TIME, Restart},
    roll_call::{RollCall, SAMPLE},
    rule::Tally,
};
use super::{
    context::{Action, Context, Origin, Reason},
    members::{MemberChange, Members},
    timers::Timer,
};
use crate::{
    catalog::{Catalog, is_shared},
    identity::NodeId,
    record::{Claim, Evidence, State, Statement},
    time::Instant,
};

/// Minimum time between the starts of two roll calls, in which this agent pings some members to
/// find out whether it is cut off.
const ROLL_CALL_GAP: Duration = Duration::from_millis(100);
/// Time that members get to refute their failures after a partition has healed.
const HEALING_TIME: Duration = Duration::from_secs(3);
/// Members that stop answering within this time of each other are probably behind a broken switch
/// or a new firewall rule, and their services may still work.
const GROUP_WINDOW: Duration = Duration::from_secs(10);
/// Members that stop answering together are confirmed as down only after this time. Serf takes up
/// to 24 s to declare a failure, so with a shorter time, lookups would return no instances during
/// network outages that go unnoticed with Consul.
const GROUP_PATIENCE: Duration = Duration::from_secs(30);
/// A member is saved as down only after this time, because all agents may be restarting together.
const REMEMBER_AFTER: Duration = Duration::from_secs(10);
/// For this long after its start, an agent that reaches no member assumes that its own network is
/// not up yet, and does not conclude that the others are down.
const NETWORK_START_TIME: Duration = Duration::from_secs(30);
/// After a failure, all agents ping the Raft voters to check their own connectivity. In a large
/// cluster, they spread those pings over this time per member, so that a voter gets about 5,000 a
/// second.
const SPREAD_PER_MEMBER: Duration = Duration::from_micros(200);

/// Whether lookups may return a member's service instances, given that its failure may be a fault
/// of this agent's own network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Standing {
    /// The member's state in the member list decides whether its instances count.
    Certain,
    /// The member has failed, and the agent has not yet checked which others it still reaches. The
    /// member's instances count as before, because those that seem alive may be unreachable too.
    Pending,
    /// The member has failed, but may only be out of this agent's reach. Its instances count if a
    /// lookup would find nothing otherwise.
    Silent,
    /// The member has just refuted its failure, so a partition is healing. Lookups return its
    /// instances, but for now also those of `Silent` members. Otherwise the first member to come
    /// back would get all the traffic.
    Returned,
}

/// A failure that may be the fault of this agent's own network.
#[derive(Debug)]
struct Unconfirmed {
    noticed: Instant,
    /// The member has until this time to answer. Only a check of this agent's own connectivity (a
    /// roll call) that begins then or later can confirm the failure.
    due: Instant,
    /// Whether lookups return the member's service instances meanwhile. This is
    /// [`Standing::Certain`] only if an earlier run of this agent has confirmed the failure.
    standing: Standing,
}

#[derive(Debug)]
pub(crate) struct FailureJudge {
    started: Instant,
    restart: Restart,
    /// Whether the saved peers that did not come back have been listed as failed.
    has_listed_peers: bool,
    voters: Vec<NodeId>,
    unconfirmed: BTreeMap<NodeId, Unconfirmed>,
    /// The member that most recently stopped answering probes, and when.
    last_silence: Option<(NodeId, Instant)>,
    /// A member that fails before this time is taken for part of a network outage that has hit
    /// several, so its failure is confirmed only after [`GROUP_PATIENCE`].
    group_until: Instant,
    /// Suspected or failed members whose process is known to have exited.
    exited: BTreeSet<NodeId>,
    returned: BTreeSet<NodeId>,
    roll_call: Option<RollCall>,
    /// The earliest time for the next roll call, the pings that show whether this agent is cut off.
    next_roll_call: Instant,
    /// In a large cluster: the random time until which roll calls leave out the Raft voters, so
    /// that not all agents ping them at the same moment.
    turn: Option<Instant>,
    /// Whether the agent has, at some time since its start, had a synced catalog and reached enough
    /// members to rule out that it is cut off.
    has_seen_cluster: bool,
    doubt_since: Option<Instant>,
    /// After this agent has regained contact with the cluster, roll calls confirm no failure until
    /// this time, so that the members that were out of reach can refute theirs.
    healing_until: Instant,
}

impl FailureJudge {
    fn new(cx: &mut Context, members: &Members, catalog: &Catalog, owners: Vec<NodeId>) -> Self {
        let peers = &cx.durable.peers;
        let servers = peers.iter().chain([members.me()]).filter(|peer| peer.role.is_server());
        let voters: Vec<NodeId> = servers.map(|server| server.id).collect();
        let has_copy = catalog.owners().any(|id| id != members.my_id() && !is_shared(id));
        // An agent that knew a server had a catalog even if its saved copy is missing, because
        // servers always publish records.
        let had_cluster = has_copy || !peers.is_empty() && !voters.is_empty();
        let rejoins = !cx.durable.left || cx.config.rejoin_after_leave;
        let restart = match had_cluster {
            true => Restart::new(owners, has_copy && rejoins),
            false => Restart::default(),
        };
        cx.timers.set(Timer::Restart, cx.now + RETURN_TIME);
        Self {
            started: cx.now,
            restart,
            has_listed_peers: false,
            voters,
            unconfirmed: BTreeMap::new(),
            last_silence: None,
            group_until: cx.now,
            exited: BTreeSet::new(),
            returned: BTreeSet::new(),
            roll_call: None,
            next_roll_call: cx.now,
            turn: None,
            has_seen_cluster: false,
            doubt_since: None,
            healing_until: cx.now,
        }
    }

    // ---- reading ----

    fn standing(&self, id: NodeId) -> Standing {
        match self.unconfirmed.get(&id) {
            Some(failure) => failure.standing,
            None if self.returned.contains(&id) => Standing::Returned,
            None => Standing::Certain,
        }
    }

    fn in_doubt_since(&self) -> Option<Instant> {
        match self.restart.knowledge {
            Knowledge::Starting => None,
            Knowledge::Partial => Some(self.started),
            Knowledge::Complete => self.doubt_since,
        }
    }

    fn may_lack_network(&self, now: Instant, catalog: &Catalog) -> bool {
        !catalog.is_synced() && now < self.started + NETWORK_START_TIME
    }

    /// Counts the members and Raft voters that this agent can reach: by the answers to the pings of
    /// `roll_call` if one is given, and otherwise by the member list.
    fn tally(&self, members: &Members, roll_call: Option<&RollCall>) -> Tally {
        let is_heard = |id: NodeId| {
            id == members.my_id() || roll_call.map_or(members.is_live(id), |c| c.has_heard(id))
        };
        let is_gone = |id: NodeId| {
            self.exited.contains(&id) || members.get(id).is_some_and(|m| m.state() == State::Left)
        };
        let live = members.live_count();
        let heard = roll_call.map_or(live, |call| call.heard(members));
        // Count the failed members that may merely be unreachable. An agent that is alone leaves
        // out those that it knew to be down before its restart. With other live members, this
        // function runs too often for that scan.
        let unconfirmed = match live {
            1 => self.unconfirmed.values().filter(|f| f.standing != Standing::Certain).count(),
            _ => self.unconfirmed.len(),
        };
        Tally {
            members: live + members.failed_count(),
            heard,
            silent: (live + unconfirmed).saturating_sub(heard),
            voters: self.voters.len(),
            heard_voters: self.voters.iter().filter(|id| is_heard(**id)).count(),
            silent_voters: self
                .voters
                .iter()
                .filter(|id| !is_heard(**id) && !is_gone(**id))
                .count(),
        }
    }

    // ---- inputs ----

    /// Replaces the Raft voters. An empty list is ignored, because an agent that has lost the
    /// catalog records of its servers must still notice that it cannot reach them.
    fn set_voters(&mut self, cx: &mut Context, voters: Vec<NodeId>) {
        if !voters.is_empty() && voters != self.voters {
            self.voters = voters;
            self.request_roll_call(cx, cx.now);
        }
    }

    /// Confirms a member as down if the claim says that its process was seen to exit. That evidence
    /// counts even if the claim has not changed the member list.
    pub(crate) fn on_claim(&mut self, cx: &mut Context, members: &mut Members, claim: &Claim) {
        let Statement::Suspect { confirmations: Statement::EXITED, .. } = claim.statement else {
            return;
        };
        let Some(known) = members.get(claim.id()) else { return };
        if known.claim.version() == claim.version() {
            self.exited.insert(claim.id());
            self.confirm(cx, members, claim.id());
        }
    }

    pub(crate) fn on_change(&mut self, cx: &mut Context, catalog: &mut Catalog, c: &MemberChange) {
        let id = c.id();
        if c.before.as_ref().is_some_and(|before| before.version() != c.after.version()) {
            self.exited.remove(&id);
        }
        if c.after.state() != State::Failed {
            catalog.set_down(id, false);
            cx.timers.stop(Timer::Down(id));
            if self.unconfirmed.remove(&id).is_some() && c.is_live() {
                self.on_return(cx, c);
            }
        } else if self.exited.contains(&id) {
            cx.timers.set(Timer::Down(id), cx.now + REMEMBER_AFTER);
        } else if c.state_before() != Some(State::Failed) {
            self.unconfirmed.insert(id, Unconfirmed::new(cx, c, catalog.is_down(id)));
        }
        // The member was suspected or has failed, and nobody has seen it exit.
        let is_silence = match c.after.statement {
            Statement::Suspect { confirmations, .. } => confirmations != Statement::EXITED,
            _ => self.unconfirmed.contains_key(&id),
        };
        if is_silence && c.was_live() {
            self.on_silence(cx.now, id);
        }
        if !c.is_live() {
            self.returned.remove(&id);
        }
        // Joins and leaves are frequent in a large cluster. They matter only to an agent that has
        // reached too few members so far.
        let is_about_failure =
            [c.state_before(), Some(c.after.state())].contains(&Some(State::Failed));
        let lacks_members = self.doubt_since.is_some() || !self.has_seen_cluster;
        let stays_live = c.was_live() && c.is_live();
        if is_about_failure || (lacks_members && !stays_live) {
            self.request_roll_call(cx, cx.now);
        }
    }

    /// Notes that a member has stopped answering. If another one did so shortly before, their
    /// failures are confirmed later, because the network is the likely cause.
    fn on_silence(&mut self, now: Instant, id: NodeId) {
        let Some((previous, at)) = self.last_silence.replace((id, now)) else { return };
        if previous != id && now.since(at) <= GROUP_WINDOW {
            self.group_until = now + GROUP_WINDOW;
        }
        if now >= self.group_until {
            return;
        }
        for id in [previous, id] {
            if let Some(failure) = self.unconfirmed.get_mut(&id) {
                failure.due = failure.noticed + GROUP_PATIENCE;
            }
        }
    }

    /// Handles a member that is back before its failure was confirmed. Unless it has restarted, it
    /// was only unreachable, so the other unreachable members will probably return, too.
    fn on_return(&mut self, cx: &mut Context, c: &MemberChange) {
        if c.restarted() {
            return;
        }
        self.returned.insert(c.id());
        cx.timers.set(Timer::Returned(c.id()), cx.now + HEALING_TIME);
    }

    pub(crate) fn on_returned_timer(&mut self, members: &mut Members, id: NodeId) {
        if self.returned.remove(&id) {
            members.touch(id);
        }
    }

    /// Drops the state about a member that was removed from the list.
    pub(crate) fn forget(&mut self, cx: &mut Context, id: NodeId) {
        self.unconfirmed.remove(&id);
        self.exited.remove(&id);
        cx.timers.stop(Timer::Down(id));
        self.request_roll_call(cx, cx.now);
    }

    /// Counts a member's ack, direct or indirect, for the running check of whether this agent is
    /// cut off (the roll call).
    pub(crate) fn on_answer(&mut self, id: NodeId) {
        if let Some(call) = &mut self.roll_call {
            call.on_answer(id);
        }
    }

    /// Gives the saved peers their time to answer again, because the search for them begins late.
    pub(crate) fn expect_peers(&mut self, cx: &mut Context) {
        self.has_listed_peers = false;
        cx.timers.set(Timer::Restart, cx.now + RETURN_TIME);
    }

    fn on_restart_timer(&mut self, cx: &mut Context, members: &Members, catalog: &Catalog) {
        self.has_listed_peers |= !cx.has_partial_list();
        if self.restart.knowledge == Knowledge::Starting {
            self.restart.knowledge = Knowledge::Partial;
        }
        self.restart.recount(members, catalog);
        if self.restart.knowledge == Knowledge::Partial || !self.has_listed_peers {
            cx.timers.set(Timer::Restart, cx.now + RETURN_TIME / 2);
        }
    }

    /// Runs after each input. Ends the check of this agent's connectivity (the roll call) once its
    /// result is clear, and stops assuming that the agent may be cut off if no failure is left to
    /// confirm. After a restart, it also checks whether the agent knows enough to answer lookups.
    pub(crate) fn review(&mut self, cx: &mut Context, members: &mut Members, catalog: &Catalog) {
        if let Some(call) = &self.roll_call
            && (call.is_over(members) || self.tally(members, Some(call)).can_judge())
        {
            self.end_roll_call(cx, members, catalog);
        }
        if self.unconfirmed.is_empty() {
            self.turn = None;
            self.end_doubt(cx.now);
        }
        if self.restart.knowledge != Knowledge::Complete {
            let is_with_cluster = self.is_with_cluster(cx.now, members, catalog);
            self.restart.review(cx.now, members, catalog, is_with_cluster);
        } else if !self.has_seen_cluster && catalog.is_synced() && self.doubt_since.is_none() {
            self.has_seen_cluster = self.tally(members, None).can_judge();
        }
    }

    /// Whether a restarted agent is in contact with enough of its cluster to learn about the
    /// members that it misses. Agents that have restarted behind one firewall, and have met only
    /// each other, are not.
    fn is_with_cluster(&self, now: Instant, members: &Members, catalog: &Catalog) -> bool {
        let tally = self.tally(members, None);
        if tally.heard > 1 && !catalog.is_synced() {
            return false;
        }
        let lists_voter = self.voters.iter().any(|id| members.get(*id).is_some());
        let is_majority = tally.heard > self.restart.missing.len() && catalog.is_synced();
        // A sole server always reaches a quorum, namely itself, even if its network is not up yet.
        // So shortly after the start, a quorum does not count while members are still missing.
        let should_wait = !self.restart.missing.is_empty() && self.may_lack_network(now, catalog);
        let has_quorum = tally.hears_quorum() && !should_wait;
        self.voters.is_empty() || has_quorum || (lists_voter && is_majority)
    }

    // ---- roll calls: pings that show whether this agent is cut off ----

    fn request_roll_call(&self, cx: &mut Context, at: Instant) {
        if !self.unconfirmed.is_empty() && self.roll_call.is_none() {
            cx.timers.set_earlier(Timer::RollCall, at.max(self.next_roll_call).max(cx.now));
        }
    }

    /// Ends the running roll call (the pings that show whether this agent is cut off) at its
    /// timeout. If none runs, begins one if a member's failure is still to be confirmed.
    pub(crate) fn on_roll_call_timer(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        catalog: &Catalog,
    ) {
        if self.roll_call.is_some() {
            self.end_roll_call(cx, members, catalog);
        } else if !self.unconfirmed.is_empty() && cx.is_running() {
            self.begin_roll_call(cx, members);
        }
    }

    fn begin_roll_call(&mut self, cx: &mut Context, members: &Members) {
        if self.turn.is_none() && members.is_large() {
            let count = u32::try_from(members.live_count()).unwrap_or(u32::MAX);
            self.turn = Some(cx.now + cx.rng.part_of(SPREAD_PER_MEMBER * count));
        }
        self.turn.take_if(|turn| *turn <= cx.now);
        let mut voters = None;
        if self.turn.is_none() {
            voters = Some(&self.voters[..]);
            // If the network is back, this ping makes a failed member refute its failure. In a
            // large cluster, thousands of agents share that work, unless this one is cut off.
            let has_company = members.is_large() && self.doubt_since.is_none();
            let count = if has_company { 1 } else { SAMPLE };
            let failed: Vec<NodeId> = self.unconfirmed.keys().copied().collect();
            for id in cx.rng.pick(&failed, count, |_| true) {
                cx.act(Action::Probe(id, Reason::Contact));
            }
        }
        self.roll_call = Some(RollCall::begin(cx, members, voters));
        self.next_roll_call = cx.now + ROLL_CALL_GAP;
        cx.timers.set(Timer::RollCall, cx.now + cx.config.tuning.probe_interval);
    }

    /// Evaluates which members have answered the pings of the roll call, and schedules the next
    /// roll call if it could change anything.
    ///
    /// An agent that reaches enough of the cluster confirms failed members as down once their time
    /// to answer is over. Otherwise it may be cut off itself, and confirms none. It also confirms
    /// none right after regaining contact, because the others need time to refute their failures.
    fn end_roll_call(&mut self, cx: &mut Context, members: &mut Members, catalog: &Catalog) {
        let Some(call) = self.roll_call.take() else { return };
        cx.timers.stop(Timer::RollCall);
        let tally = self.tally(members, Some(&call));
        let is_alone_at_start = tally.heard == 1 && self.may_lack_network(cx.now, catalog);
        let can_judge = tally.can_judge() && !is_alone_at_start;
        let list_can_judge = self.tally(members, None).can_judge();
        if can_judge {
            self.end_doubt(cx.now);
        } else if call.includes_voters || !list_can_judge {
            let first_failure = self.unconfirmed.values().map(|failure| failure.noticed).min();
            self.doubt_since = self.doubt_since.or(first_failure);
        }
        let pause = cx.config.tuning.probe_interval;
        if cx.now < self.healing_until {
            return self.request_roll_call(cx, self.healing_until.min(cx.now + pause));
        }
        if can_judge || call.is_complete() {
            self.apply(cx, members, call.began, can_judge);
        }
        // Repeat the pings only if their result could change how lookups treat a failed member. If
        // the member list already shows that too few members are reachable, wait for it to change.
        if self.unconfirmed.values().any(|failure| failure.standing == Standing::Pending) {
            self.request_roll_call(cx, cx.now);
        } else if can_judge {
            let due = self.unconfirmed.values().map(|failure| failure.due).min();
            self.request_roll_call(cx, due.unwrap_or(cx.now));
        } else if list_can_judge {
            self.request_roll_call(cx, self.turn.unwrap_or(call.began + pause));
        }
    }

    /// Applies the result of the connectivity check (roll call) that started at `began`. If this
    /// agent is not cut off (`can_judge`), failed members whose time to answer was over by then are
    /// confirmed as down. Other `Pending` failures from before the check become `Silent`: lookups
    /// then use those members' instances only as a last resort.
    fn apply(&mut self, cx: &mut Context, members: &mut Members, began: Instant, can_judge: bool) {
        let mut confirmed = Vec::new();
        for (id, failure) in &mut self.unconfirmed {
            debug_assert!(members.get(*id).is_some_and(|m| m.state() == State::Failed));
            if can_judge && failure.due <= began {
                confirmed.push(*id);
            } else if failure.noticed <= began && failure.standing == Standing::Pending {
                failure.standing = Standing::Silent;
                members.touch(*id);
            }
        }
        for id in confirmed {
            self.confirm(cx, members, id);
        }
    }

    fn confirm(&mut self, cx: &mut Context, members: &mut Members, id: NodeId) {
        if self.unconfirmed.remove(&id).is_some() {
            cx.timers.set(Timer::Down(id), cx.now + REMEMBER_AFTER);
            members.touch(id);
        }
    }

    fn end_doubt(&mut self, now: Instant) {
        if self.doubt_since.take().is_some() {
            self.healing_until = now + HEALING_TIME;
        }
    }
}

impl Unconfirmed {
    fn new(cx: &Context, c: &MemberChange, was_down: bool) -> Self {
        let wait = match c.before.as_ref().map(|before| before.statement) {
            // The member's host refuses connections, so the network works. Wait only for one more
            // ping, in case the refusal came from a firewall rule that is gone again.
            Some(Statement::Suspect { evidence: Evidence::Refused, .. }) => ROLL_CALL_GAP,
            Some(_) => cx.config.tuning.probe_interval,
            // A saved peer has not answered since the restart. Give it time, because it may be
            // restarting too.
            None if c.origin == Origin::Own => RETURN_TIME,
            // The member had failed before this agent learned of it, so it has had its time to
            // answer.
            None => Duration::ZERO,
        };
        let standing = if c.was_live() {
            Standing::Pending
        } else if was_down {
            Standing::Certain
        } else {
            Standing::Silent
        };
        Self { noticed: cx.now, due: cx.now + wait, standing }
    }
}

#[cfg(test)]
mod tests;

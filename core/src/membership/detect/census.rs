//! A census finds the members that have failed together with all their observers.
//!
//! After a loss of many hosts, most of them have no observer left, and regular probes would take
//! minutes to reach them all. So a node that sees signs of such a loss takes a census of its
//! successors in the ring of IDs:
//!
//! 1. It *searches*: it pings them once each, in batches that double, until three have answered.
//!    These are the *witnesses*. They show that this node's own network works.
//! 2. It *probes* the members that were silent on the way, with the witnesses as helpers.
//!
//! Each lost member is thus probed by the three survivors before it in the ring, and the work of
//! all survivors together is proportional to the loss. If nothing is lost, a census costs four
//! pings.
//!
//! The small side of a partition takes a census, too, and suspects the whole other side. Therefore
//! a census reports its suspicions as unconfirmed, which every receiver checks before it passes
//! them on: see `suspicion`.

use alloc::{collections::BTreeMap, vec::Vec};
use core::time::Duration;

use super::{
    health,
    isolation::Isolation,
    probe::{Answered, Probes},
    suspicion::Suspicions,
};
use crate::{
    identity::NodeId,
    membership::{
        context::{Context, Reason},
        members::{MemberChange, Members},
        timers::Timer,
    },
    record::{Evidence, Statement},
    time::Instant,
};

/// Number of pings in the first batch of a search.
const FIRST_BATCH: usize = 4;
/// Number of batches that a search sends within one probe timeout.
const BATCHES_PER_TIMEOUT: u32 = 4;
/// Maximum number of members that one search pings.
const MAX_PINGED: usize = 1024;
/// A search ends once this many members have answered. The first to suspect a member needs two
/// others to confirm that, or the suspicion takes its longest timeout.
const WITNESSES: usize = 3;
/// Maximum number of members that one census probes, because each probe needs a stream. The next
/// census takes the rest.
const MAX_PROBED: usize = 128;
/// A node that nobody answers searches only this often if it has more members than it could probe.
const LONELY_PAUSE: Duration = Duration::from_secs(30);
/// Suspicions within this time of each other count as one loss.
const LOSS_WINDOW: Duration = Duration::from_secs(10);
/// A member has three observers, so a smaller loss than this cannot have hidden another one.
const MIN_LOSS: usize = 3;
/// In a large cluster, where some member is always failing, a loss must also be at least the number
/// of members divided by this.
const LOSS_DIVISOR: usize = 100;

#[derive(Debug, Default)]
pub(crate) struct Census {
    running: Option<Run>,
    /// Whether a sign of a loss has come since the last census began.
    is_due: bool,
    not_before: Instant,
    /// The members that were suspected lately and have not refuted that, and when.
    lost: BTreeMap<NodeId, Instant>,
    /// Number of probes whose helpers were silent, and for which the census has yet to show whether
    /// the helpers are gone or this node is slow.
    unexplained: u32,
    /// Until this time, a loss that a census has found explains silent helpers.
    explained_until: Instant,
}

#[derive(Debug, Default)]
struct Run {
    began: Instant,
    /// The members that the search has pinged, in the order of the ring.
    pinged: Vec<NodeId>,
    /// Those of them that have answered the ping promptly.
    witnesses: Vec<NodeId>,
    /// Number of silent members that are being probed. Zero during the search.
    probed: usize,
    /// Number of answers that came after the probe timeout, or only to a probe.
    late_answers: usize,
}

/// What a census has found out about the silent helpers that have led to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// Members are lost, or this node is cut off from them.
    Loss,
    /// No member is missing, so this node is slow or loses packets.
    OwnFault,
    /// Nothing yet. The next census decides.
    Open,
}

impl Census {
    // ---- signs of a loss ----

    /// Schedules a census.
    pub(super) fn request(&mut self, cx: &mut Context) {
        if !is_enabled(cx) {
            return;
        }
        self.is_due = true;
        if self.running.is_none() {
            cx.timers.set(Timer::Census, self.not_before.max(cx.now));
        }
    }

    /// Handles a failed probe whose helpers were silent, too. Lifeguard concludes from that that
    /// this node is slow, but the helpers may have been lost with the target. So the local health
    /// score gets worse only once a census has found no loss.
    pub(super) fn explain_silent_helpers(&mut self, cx: &mut Context) {
        if !is_enabled(cx) {
            return health::worse(cx);
        }
        if cx.now >= self.explained_until {
            self.unexplained = (self.unexplained + 1).min(cx.config.tuning.awareness_max);
        }
        self.request(cx);
    }

    /// Schedules a census if many members have been suspected lately. That reaches the survivors
    /// whose own probes have so far met only other survivors.
    pub(super) fn on_change(&mut self, cx: &mut Context, members: &Members, c: &MemberChange) {
        match c.after.statement {
            Statement::Suspect { evidence: Evidence::Unreachable | Evidence::Refused, .. } => {
                self.lost.retain(|_, at| cx.now.since(*at) < LOSS_WINDOW);
                self.lost.insert(c.id(), cx.now);
            }
            Statement::Failed { .. } => {}
            _ => drop(self.lost.remove(&c.id())),
        }
        if self.lost.len() >= MIN_LOSS.max(members.live_count() / LOSS_DIVISOR) {
            self.lost.clear();
            self.request(cx);
        }
    }

    // ---- the census ----

    /// Begins a census, or takes its next step.
    pub(super) fn on_timer(
        &mut self,
        cx: &mut Context,
        members: &Members,
        probes: &mut Probes,
        suspicions: &Suspicions,
        isolation: &Isolation,
    ) {
        if self.running.is_none() {
            self.is_due = false;
        }
        let run = self.running.get_or_insert_with(|| Run { began: cx.now, ..Run::default() });
        if run.probed > 0 {
            // Gossip about the first suspicions went mostly to lost members. Now it finds
            // survivors.
            run.silent().for_each(|id| suspicions.repeat_own_report(cx, members, id));
            let outcome =
                if run.late_answers < run.probed { Outcome::Loss } else { Outcome::OwnFault };
            return self.end(cx, outcome);
        }
        if run.witnesses.len() < WITNESSES && run.search(cx, members, probes) {
            return;
        }
        // Packets of members arrive, but no answer in time: this node's link is congested.
        if run.witnesses.is_empty() && isolation.has_heard_since(run.began) {
            return self.end(cx, Outcome::OwnFault);
        }
        // A node that nobody answers is more likely cut off than the only survivor, and each member
        // that it suspects has to refute that later. So it waits until a short interruption is
        // ruled out, and leaves a large cluster to its regular probes.
        if run.witnesses.is_empty() {
            if members.live_ids().len() > MAX_PROBED {
                self.not_before = cx.now + LONELY_PAUSE;
                return self.end(cx, Outcome::Loss);
            }
            if !isolation.is_isolated() {
                return self.end(cx, Outcome::Open);
            }
        }
        let is_open = |id: &NodeId| suspicions.lacks_report(cx, members, *id);
        let silent: Vec<NodeId> = run.silent().filter(is_open).take(MAX_PROBED).collect();
        if silent.is_empty() {
            let is_any_silent = run.silent().next().is_some();
            return self.end(cx, if is_any_silent { Outcome::Loss } else { Outcome::OwnFault });
        }
        for id in &silent {
            probes.start_for_census(cx, members, *id, &run.witnesses);
        }
        run.probed = silent.len();
        let end = cx.now + health::scaled(cx, cx.config.tuning.probe_interval);
        cx.timers.set(Timer::Census, end);
    }

    /// Counts the answer to a ping or probe of the census.
    ///
    /// Where hosts are lost, a member answers the first ping promptly or never. If more members
    /// answer late, packets are being lost or delayed instead. Silence then proves little, so the
    /// census ends without suspecting anybody.
    pub(super) fn on_answer(&mut self, cx: &mut Context, probes: &mut Probes, answer: &Answered) {
        let Some(run) = &mut self.running else { return };
        let is_prompt = answer.round_trip.is_some_and(|t| t <= cx.config.tuning.probe_timeout);
        match answer.reason {
            Reason::Search if !is_prompt => run.late_answers += 1,
            Reason::Search if !run.witnesses.contains(&answer.target) => {
                run.witnesses.push(answer.target);
                if run.probed == 0 {
                    cx.timers.set_earlier(Timer::Census, cx.now + batch_time(cx));
                }
            }
            Reason::Census => run.late_answers += 1,
            _ => {}
        }
        if run.late_answers > run.witnesses.len() {
            probes.cancel(cx, |reason| reason == Some(Reason::Census));
            self.end(cx, Outcome::OwnFault);
        }
    }

    /// Begins the running census again, because its probes were cancelled.
    pub(super) fn restart(&mut self, cx: &mut Context) {
        self.not_before = cx.now;
        if self.running.take().is_some() {
            self.request(cx);
        }
    }

    fn end(&mut self, cx: &mut Context, outcome: Outcome) {
        self.running = None;
        cx.timers.stop(Timer::Census);
        match outcome {
            Outcome::Loss => {
                self.unexplained = 0;
                self.explained_until = cx.now + LOSS_WINDOW;
            }
            Outcome::OwnFault => {
                (0..self.unexplained).for_each(|_| health::worse(cx));
                self.unexplained = 0;
                self.explained_until = cx.now;
            }
            Outcome::Open => {}
        }
        let pause = health::scaled(cx, cx.config.tuning.probe_timeout);
        self.not_before = self.not_before.max(cx.now + pause);
        if self.is_due {
            self.request(cx);
        }
    }

    pub(super) fn stop(&mut self, cx: &mut Context) {
        *self = Self::default();
        cx.timers.stop(Timer::Census);
    }
}

/// A census only makes up for lost observers. Without observers, regular probes are all that a node
/// relies on.
fn is_enabled(cx: &Context) -> bool {
    cx.config.tuning.observers > 0 && cx.is_running()
}

fn batch_time(cx: &Context) -> Duration {
    health::scaled(cx, cx.config.tuning.probe_timeout / BATCHES_PER_TIMEOUT)
}

impl Run {
    /// Pings the next batch of successors. Returns `false` if none is left.
    fn search(&mut self, cx: &mut Context, members: &Members, probes: &mut Probes) -> bool {
        let done = self.pinged.len();
        let size = (done + FIRST_BATCH).min(MAX_PINGED - done);
        let last = self.pinged.last().copied().unwrap_or_else(|| members.my_id());
        let mut rest = members.followers(last).take_while(|id| !self.pinged.contains(id));
        let batch: Vec<NodeId> = rest.by_ref().take(size).collect();
        if batch.is_empty() {
            return false;
        }
        let is_last = batch.len() < size || rest.next().is_none();
        for id in &batch {
            probes.start(cx, members, *id, Reason::Search);
        }
        self.pinged.extend(batch);
        // On a slow network, the only answers may still be on their way when the ring ends.
        let batches = if is_last && self.witnesses.is_empty() { BATCHES_PER_TIMEOUT } else { 1 };
        cx.timers.set(Timer::Census, cx.now + batch_time(cx) * batches);
        true
    }

    /// The members that have not answered, as far as the ring goes before the last needed witness.
    /// Those behind it are left to the witnesses.
    fn silent(&self) -> impl Iterator<Item = NodeId> {
        let is_witness = |id: &NodeId| self.witnesses.contains(id);
        let mut positions = (0..self.pinged.len()).filter(|i| is_witness(&self.pinged[*i]));
        let end = positions.nth(WITNESSES - 1).unwrap_or(self.pinged.len());
        self.pinged[..end].iter().copied().filter(move |id| !is_witness(id))
    }
}

//! Suspicions (SWIM §4.2): a member that fails a probe is suspected. It is declared failed unless
//! it refutes the suspicion before a timeout.
//!
//! A report that a member is unreachable, which no helper has confirmed, is *hearsay*: the reporter
//! may have been cut off itself. When a partition heals, its small side brings such a report about
//! nearly every member. If these spread, some refutations would come too late for somebody. So a
//! node sends hearsay to the suspected member first, and gossips it only if no refutation comes
//! back.

use alloc::{collections::BTreeMap, sync::Arc, vec::Vec};
use core::time::Duration;

use super::{
    direct,
    history::History,
    timeout::{Case, FREE_FLAPS, suspicion_timeout},
};
use crate::{
    identity::NodeId,
    membership::{
        context::{Action, Context, Origin, Outgoing, Reason},
        members::{MemberChange, Members},
        timers::Timer,
    },
    record::{Evidence, State, Statement},
    stats::Counter,
    time::Instant,
    wire::Packed,
};

/// Several members ping a suspected member once more before it is declared failed. Their number is
/// divided by this if it still accepts connections, since more packets do not help a slow process.
const UNRESPONSIVE_FINAL_PROBES: usize = 8;
/// The node that first found a member unreachable pings it again after this many probe intervals,
/// so that the member learns of the suspicion.
const REMINDER: u32 = 2;

#[derive(Debug)]
struct Suspicion {
    started: Instant,
    evidence: Evidence,
    /// Number of members whose indirect pings got no answer either. The special value
    /// [`Statement::SILENT`] means that the member stopped abruptly, as after a loss of power.
    confirmations: u8,
    /// The members that have reported the suspicion, in the order of arrival.
    by: Vec<NodeId>,
    /// Whether the timer for the final probe, which gives the member a last chance to refute, has
    /// fired.
    final_probe: bool,
    /// The latest report, while it is hearsay that the member still has time to refute.
    hearsay: Option<Arc<Packed>>,
}

impl Suspicion {
    /// Whether this node keeps probing the suspected member. It does if it was the first to find
    /// the member unreachable: if this node was cut off, nobody else knows of the suspicion and
    /// could tell the member.
    fn is_repeated(&self, members: &Members) -> bool {
        self.evidence == Evidence::Unreachable && self.by.first() == Some(&members.my_id())
    }
}

/// Ranks the evidence for a suspicion: if members report different evidence, the highest rank sets
/// the timeout. A proven exit ranks highest, and refused connections next. Getting no answer at all
/// ranks low, because the suspecting member's own network may be at fault.
const fn weight(e: Evidence, confirmations: u8) -> u8 {
    match (e, confirmations) {
        (_, Statement::EXITED) => 4,
        (Evidence::Unreachable, Statement::SILENT) => 1,
        (Evidence::Unreachable, _) => 0,
        (Evidence::Unresponsive, _) => 2,
        (Evidence::Refused, _) => 3,
    }
}

#[derive(Debug, Default)]
pub(crate) struct Suspicions {
    all: BTreeMap<NodeId, Suspicion>,
    pub(crate) history: History,
}

impl Suspicions {
    pub(crate) fn on_change(&mut self, cx: &mut Context, members: &Members, c: &MemberChange) {
        let id = c.id();
        if let Statement::Suspect { by, evidence, confirmations } = c.after.statement {
            self.history.suspected(cx.now, id);
            let mut suspicion = Suspicion {
                started: cx.now,
                evidence,
                confirmations,
                by: alloc::vec![by],
                final_probe: false,
                hearsay: None,
            };
            if c.is_hearsay() {
                suspicion.hearsay = Some(Arc::clone(&c.after));
                cx.send(c.after.record.addr, Outgoing::Claim { about: id });
                cx.timers.set(Timer::PassOn(id), cx.now + cx.config.tuning.refused_grace / 2);
            }
            self.all.insert(id, suspicion);
            self.set_timers(cx, members, id);
        } else {
            self.stop(cx, id);
        }
        if c.state_before() == Some(State::Failed) && c.is_live() {
            let flaps = self.history.came_back(cx.now, id);
            if flaps > FREE_FLAPS {
                cx.count(Counter::FlapsDamped);
            }
        }
        if c.is_refutation() {
            self.history.refuted(cx.now, id);
        }
    }

    /// Gossips hearsay that the suspected member has not refuted in time.
    pub(crate) fn pass_on(&mut self, cx: &mut Context, id: NodeId) {
        if let Some(claim) = self.all.get_mut(&id).and_then(|s| s.hearsay.take()) {
            cx.act(Action::Spread(claim));
        }
    }

    /// Gossips a suspicion again if this node has raised it.
    pub(super) fn repeat_own_report(&self, cx: &mut Context, members: &Members, id: NodeId) {
        if self.all.get(&id).is_some_and(|s| s.by.first() == Some(&members.my_id()))
            && let Some(claim) = members.claim(id)
        {
            cx.act(Action::Spread(Arc::clone(claim)));
        }
    }

    /// Whether a failed probe by this node would be news: the member is not suspected yet, or its
    /// suspicion still needs confirmations and has none from this node.
    pub(super) fn lacks_report(&self, cx: &Context, members: &Members, id: NodeId) -> bool {
        let needed = cx.config.tuning.suspicion_confirmations as usize;
        match self.all.get(&id) {
            Some(s) => s.by.len() <= needed && !s.by.contains(&members.my_id()),
            None => members.is_live(id),
        }
    }

    /// Adds another report to a running suspicion, which may change its timeout. Returns whether
    /// the report adds anything. It is then gossiped.
    pub(crate) fn confirm(
        &mut self,
        cx: &mut Context,
        members: &Members,
        claim: &Arc<Packed>,
    ) -> bool {
        let Statement::Suspect { by, evidence, confirmations } = claim.statement else {
            return false;
        };
        let k = cx.config.tuning.suspicion_confirmations as usize;
        let Some(s) = self.all.get_mut(&claim.id()) else { return false };
        let stronger = weight(evidence, confirmations) > weight(s.evidence, s.confirmations);
        let another = !s.by.contains(&by) && s.by.len() <= k;
        if !stronger && !another {
            return false;
        }
        if stronger {
            // The proof of an exit does not restart the time that refused connections have begun.
            if s.evidence != Evidence::Refused {
                s.started = cx.now;
            }
            s.evidence = evidence;
            s.final_probe = false;
            s.confirmations = match confirmations {
                Statement::EXITED => Statement::EXITED,
                _ => s.confirmations.max(confirmations),
            };
            s.hearsay = None;
        }
        if another {
            s.by.push(by);
        }
        match &mut s.hearsay {
            Some(held) => *held = Arc::clone(claim),
            None => cx.act(Action::Spread(Arc::clone(claim))),
        }
        self.set_timers(cx, members, claim.id());
        true
    }

    /// Computes the timeouts of all suspicions again.
    pub(super) fn reschedule(&self, cx: &mut Context, members: &Members) {
        self.all.keys().for_each(|id| self.set_timers(cx, members, *id));
    }

    fn set_timers(&self, cx: &mut Context, members: &Members, id: NodeId) {
        let Some(s) = self.all.get(&id) else { return };
        let others = u32::try_from(s.by.len()).unwrap_or(u32::MAX).saturating_sub(1);
        let own = s.by.first() == Some(&members.my_id());
        let (flaps, slow) = self.history.of(s.started, id);
        // Suspected members confirm nothing. But unless the cluster has only two members, a node
        // that suspects all others must not take its own word as confirmed.
        let unsuspected = members.live_count().saturating_sub(self.all.len() - 1);
        let case = Case {
            evidence: s.evidence,
            confirmations: u32::from(s.confirmations) + others,
            silent: s.confirmations == Statement::SILENT,
            exited: s.confirmations == Statement::EXITED,
            members: unsuspected.max(members.live_count().min(3)),
            health: if own { cx.stats.awareness } else { 0 },
            flaps,
            slow,
        };
        let timeout = suspicion_timeout(&cx.config.tuning, &case);
        cx.timers.set(Timer::Suspicion(id), (s.started + timeout).max(cx.now));
        direct::schedule(cx, members, &self.history, id, s.started + timeout);
        let t = &cx.config.tuning;
        if s.evidence != Evidence::Refused && !s.final_probe && t.final_probes > 0 {
            let mut before = timeout.saturating_sub(t.probe_interval);
            if s.is_repeated(members) {
                before = before.min(t.probe_interval * REMINDER);
            }
            cx.timers.set(Timer::FinalProbe(id), (s.started + before).max(cx.now));
        }
    }

    /// Shortly before the timeout ends, members probe the suspected one once more. The ping carries
    /// the suspicion and the ack the refutation. Otherwise, the one member that missed a refutation
    /// would declare the failure, and all others would believe it.
    pub(crate) fn on_final_probe(&mut self, cx: &mut Context, members: &Members, id: NodeId) {
        let Some(s) = self.all.get_mut(&id) else { return };
        s.final_probe = true;
        if s.is_repeated(members) {
            let interval = cx.config.tuning.probe_interval;
            let end = cx.timers.deadline(Timer::Suspicion(id)).unwrap_or(cx.now);
            let until_last = end.since(cx.now).saturating_sub(interval);
            if !until_last.is_zero() {
                cx.timers.set(Timer::FinalProbe(id), cx.now + until_last.min(interval * REMINDER));
            }
            return cx.act(Action::Probe(id, Reason::Contact));
        }
        let all = cx.config.tuning.final_probes;
        let few = s.evidence == Evidence::Unresponsive;
        let wanted = if few { all.div_ceil(UNRESPONSIVE_FINAL_PROBES) } else { all };
        if cx.rng.below(members.live_count()) < wanted {
            cx.act(Action::Probe(id, Reason::Contact));
        }
    }

    /// Declares a member failed, because it has not refuted a suspicion in time.
    pub(crate) fn on_timeout(&mut self, cx: &mut Context, members: &Members, id: NodeId) {
        self.stop(cx, id);
        let Some(m) = members.get(id).filter(|m| m.state() == State::Suspect) else { return };
        cx.count(Counter::FailuresDeclared);
        let to = m.addr();
        let statement = Statement::Failed { by: members.my_id() };
        cx.act(Action::Learn(m.claim.restate(statement), Origin::Own));
        // Send the failure to the member itself, so that it can refute it quickly if it is alive
        // after all.
        cx.send(to, Outgoing::Claim { about: id });
    }

    fn stop(&mut self, cx: &mut Context, id: NodeId) {
        if self.all.remove(&id).is_some() {
            cx.timers.stop(Timer::Suspicion(id));
            cx.timers.stop(Timer::FinalProbe(id));
            cx.timers.stop(Timer::PassOn(id));
        }
    }

    /// Moves the start of all suspicions forward after this process was delayed. The caller has
    /// shifted their timers already.
    pub(crate) fn shift(&mut self, by: Duration) {
        self.all.values_mut().for_each(|s| s.started = s.started + by);
    }
}

//! Suspicions (SWIM §4.2): a member that fails a probe is suspected. It is declared failed unless
//! it refutes the suspicion before a timeout.

use alloc::{collections::BTreeMap, vec::Vec};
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
        members::{Change, Members},
        timers::Timer,
    },
    record::{Claim, Evidence, State, Statement},
    stats::Counter,
    time::Instant,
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
/// the timeout. Refused connections rank highest. Getting no answer at all ranks low, because the
/// suspecting member's own network may be at fault.
const fn weight(e: Evidence, confirmations: u8) -> u8 {
    match (e, confirmations) {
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
    pub(crate) fn on_change(&mut self, cx: &mut Context, members: &Members, c: &Change) {
        let id = c.id();
        if let Statement::Suspect { by, evidence, confirmations } = c.after.statement {
            self.history.suspected(cx.now, id);
            let started = cx.now;
            let by = alloc::vec![by];
            let final_probe = false;
            self.all.insert(id, Suspicion { started, evidence, confirmations, by, final_probe });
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

    /// Adds another member's report to a running suspicion, which may change its timeout. Returns
    /// whether the report adds anything, and should be gossiped.
    pub(crate) fn confirm(&mut self, cx: &mut Context, members: &Members, claim: &Claim) -> bool {
        let Statement::Suspect { by, evidence, confirmations } = claim.statement else {
            return false;
        };
        let k = cx.config.tuning.suspicion_confirmations as usize;
        let Some(s) = self.all.get_mut(&claim.id()) else { return false };
        let stronger = weight(evidence, confirmations) > weight(s.evidence, s.confirmations);
        let another = !s.by.contains(&by) && s.by.len() <= k;
        if stronger {
            s.evidence = evidence;
            s.started = cx.now;
            s.final_probe = false;
            s.confirmations = s.confirmations.max(confirmations);
        }
        if another {
            s.by.push(by);
        }
        if stronger || another {
            self.set_timers(cx, members, claim.id());
        }
        stronger || another
    }

    fn set_timers(&self, cx: &mut Context, members: &Members, id: NodeId) {
        let Some(s) = self.all.get(&id) else { return };
        let others = u32::try_from(s.by.len()).unwrap_or(u32::MAX).saturating_sub(1);
        let own = s.by.first() == Some(&members.my_id());
        let (flaps, slow) = self.history.of(s.started, id);
        let case = Case {
            evidence: s.evidence,
            confirmations: u32::from(s.confirmations) + others,
            silent: s.confirmations == Statement::SILENT,
            members: members.live_count(),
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
        }
    }

    /// Moves the start of all suspicions forward after this process was delayed. The caller has
    /// shifted their timers already.
    pub(crate) fn shift(&mut self, by: Duration) {
        self.all.values_mut().for_each(|s| s.started = s.started + by);
    }
}

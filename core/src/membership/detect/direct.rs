//! Direct checks: under enforcement, a server's own contact with a member, and a member's own
//! contact with a server, outrank every verdict of gossip.
//!
//! Anybody with the gossip key can report a failure, and can suppress the datagrams that refute it.
//! So such a failure enters the member list only after the member has left a check unanswered. A
//! check is a ping and then a TCP probe. It has no helpers, so no third member learns its cookie or
//! has a say in its result. A member that answers stays a suspect, which counts as alive, and is
//! checked again until its refutation arrives.
//!
//! The first check runs during the end of the suspicion, so a real failure does not wait for it.
//! Clients do not check each other, because each failure would cost a probe from every member.

use alloc::{collections::BTreeMap, sync::Arc};

use super::{history::History, timeout::FREE_FLAPS};
use crate::{
    identity::{NodeId, Version},
    membership::{
        context::{Action, Context, Origin, Reason},
        members::Members,
        timers::Timer,
    },
    record::{Evidence, Statement},
    time::Instant,
    wire::Packed,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The member still has time to answer.
    Asked,
    /// The member has answered the latest check.
    Answered,
    /// The member has not answered in time, so its failure counts.
    Silent,
}

#[derive(Debug)]
struct Check {
    stage: Stage,
    /// The newest verdict that the member has failed. It takes effect if the member is silent.
    held: Option<(Arc<Packed>, Origin)>,
}

/// At most one check for each listed member. It ends with the next change of that member.
#[derive(Debug, Default)]
pub(crate) struct DirectChecks(BTreeMap<NodeId, Check>);

/// Whether this node checks the member itself before it lists the member as failed.
fn is_required(cx: &Context, members: &Members, history: &History, id: NodeId) -> bool {
    if cx.enforced().is_none() || !cx.is_running() {
        return false;
    }
    if members.me().role.is_server() {
        return true;
    }
    let Some(server) = members.claim(id).filter(|c| c.record.role.is_server()) else {
        return false;
    };
    // All clients check at the same moment. If they are too many for a server's streams, a short
    // interruption must not set them off, so they wait until the server keeps failing and refuting.
    let is_affordable = members.live_count() <= cx.config.limits.streams / 2;
    let (flaps, _) = history.of(cx.now, id);
    is_affordable || flaps > FREE_FLAPS || !server.is_live()
}

/// Schedules the check of a member whose suspicion times out at `end`. The check comes late,
/// because most suspicions are refuted before.
pub(super) fn schedule(
    cx: &mut Context,
    members: &Members,
    history: &History,
    id: NodeId,
    end: Instant,
) {
    if is_required(cx, members, history, id) {
        let tuning = &cx.config.tuning;
        let wait = end.since(cx.now).saturating_sub(tuning.probe_timeout.max(tuning.refused_grace));
        cx.timers.set(Timer::DirectCheck(id), cx.now + wait);
    }
}

impl DirectChecks {
    /// Holds a claim back if it would list a member as failed that may still answer this node.
    /// Returns whether it has done so.
    pub(crate) fn hold(
        &mut self,
        cx: &mut Context,
        members: &Members,
        history: &History,
        claim: &Arc<Packed>,
        origin: Origin,
    ) -> bool {
        let id = claim.id();
        if !members.would_fail(cx, claim, origin) {
            return false;
        }
        if !self.0.contains_key(&id) && !is_required(cx, members, history, id) {
            return false;
        }
        let check = self.0.entry(id).or_insert_with(|| Check::begin(cx, id));
        if check.stage == Stage::Silent {
            return false;
        }
        if check.held.as_ref().is_none_or(|(held, _)| held.version() < claim.version()) {
            check.held = Some((Arc::clone(claim), origin));
        }
        true
    }

    /// Begins the first check of a member, or repeats one that the member has answered.
    pub(crate) fn on_timer(&mut self, cx: &mut Context, id: NodeId) {
        let check = self.0.entry(id).or_insert_with(|| Check::begin(cx, id));
        if check.stage == Stage::Answered {
            check.stage = Stage::Asked;
            // Gossip has been wrong about this member, so it gets the time of a whole probe.
            ask(cx, id, cx.now + cx.config.tuning.probe_interval);
        }
    }

    /// Lets the failure of a member count, because it has not answered in time.
    pub(crate) fn on_timeout(&mut self, cx: &mut Context, id: NodeId) {
        let Some(check) = self.0.get_mut(&id) else { return };
        check.stage = Stage::Silent;
        if let Some((claim, origin)) = check.held.take() {
            cx.act(Action::Learn(claim, origin));
        }
    }

    /// Handles the answer to a check, in which the member has named its `version`.
    pub(super) fn on_answer(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: NodeId,
        version: Version,
    ) {
        let Some((check, listed)) = self.0.get_mut(&id).zip(members.claim(id)) else { return };
        let accused = check.held.as_ref().map_or(listed, |(held, _)| held);
        // Another run of the member says nothing about this one, and may have no valid credential.
        if version.generation != accused.version().generation {
            return;
        }
        check.stage = Stage::Answered;
        cx.timers.stop(Timer::DirectCheckEnd(id));
        cx.timers.set(Timer::DirectCheck(id), cx.now + cx.config.tuning.probe_interval);
        // The report has overtaken the refutation with the same version. Take its record, or a liar
        // who is always first could keep a member that has once failed from returning.
        if accused.version() > listed.version() {
            let by = accused.statement.by().unwrap_or_else(|| members.my_id());
            let statement =
                Statement::Suspect { by, evidence: Evidence::Unreachable, confirmations: 0 };
            cx.act(Action::Learn(accused.restate(statement), Origin::Stream { spread: false }));
        }
    }

    /// Ends the check of a member that has changed or was removed.
    pub(crate) fn forget(&mut self, cx: &mut Context, id: NodeId) {
        self.0.remove(&id);
        cx.timers.stop(Timer::DirectCheck(id));
        cx.timers.stop(Timer::DirectCheckEnd(id));
    }
}

impl Check {
    /// The first check takes only as long as the shortest suspicion.
    fn begin(cx: &mut Context, id: NodeId) -> Self {
        ask(cx, id, cx.now + cx.config.tuning.refused_grace);
        Self { stage: Stage::Asked, held: None }
    }
}

fn ask(cx: &mut Context, id: NodeId, until: Instant) {
    cx.act(Action::Probe(id, Reason::DirectCheck));
    cx.timers.set(Timer::DirectCheckEnd(id), until);
}

//! Merges claims into the member list. A claim says that a member, at some version, is alive,
//! suspected, failed or has left.
//!
//! A stored version never goes down (invariant S1). A failed or left member becomes alive only at a
//! higher version, even after it was removed from the list (invariant S2).

use alloc::sync::Arc;
use core::time::Duration;

use super::Members;
use crate::{
    event::Event,
    identity::{NodeId, Version},
    membership::context::{Action, Context, Origin, Reason},
    merge::{Order, compare, is_plausible, is_refutable, stays_removed},
    record::{Evidence, Record, State, Statement},
    signed::member::carry_leave,
    stats::{Activity, Counter},
    wire::{Message, Packed},
};

/// A failed member that comes back within this time counts as a flap in the metrics, as in Serf.
const FLAP_TIME: Duration = Duration::from_secs(60);

/// What a claim changed about a member other than this node.
#[derive(Clone, Debug)]
pub(crate) struct MemberChange {
    /// The claim that was known before. `None` for a new member.
    pub(crate) before: Option<Arc<Packed>>,
    /// The claim that is known now.
    pub(crate) after: Arc<Packed>,
    /// Where the claim came from.
    pub(crate) origin: Origin,
}

impl MemberChange {
    pub(crate) fn id(&self) -> NodeId {
        self.after.id()
    }

    pub(crate) fn was_live(&self) -> bool {
        self.before.as_ref().is_some_and(|b| b.is_live())
    }

    pub(crate) fn is_live(&self) -> bool {
        self.after.is_live()
    }

    pub(crate) fn state_before(&self) -> Option<State> {
        self.before.as_ref().map(|b| b.state())
    }

    pub(crate) fn restarted(&self) -> bool {
        let generation = self.after.version().generation;
        self.before.as_ref().is_some_and(|b| b.version().generation < generation)
    }

    /// Whether the member only said that it is alive, at a higher incarnation.
    pub(crate) fn is_refutation(&self) -> bool {
        self.before.as_ref().is_some_and(|b| {
            self.after.state() == State::Alive
                && !self.restarted()
                && self.after.version().incarnation > b.version().incarnation
                && b.record.name_epoch == self.after.record.name_epoch
                && !differs(&b.record, &self.after.record)
        })
    }

    /// Whether the member has another address than before.
    pub(crate) fn moved(&self) -> bool {
        self.before.as_ref().is_some_and(|b| b.record.addr != self.after.record.addr)
    }

    /// Whether the change can affect who holds a name: the member came, went or was renamed.
    pub(crate) fn may_free_name(&self) -> bool {
        let renamed = |b: &Arc<Packed>| b.record.name != self.after.record.name;
        self.is_live() != self.was_live() || self.before.as_ref().is_some_and(renamed)
    }

    /// Whether the change is another member's unconfirmed suspicion, which this node gossips only
    /// after the suspected member has had the chance to refute it.
    pub(crate) fn is_hearsay(&self) -> bool {
        let is_unconfirmed = matches!(
            self.after.statement,
            Statement::Suspect { evidence: Evidence::Unreachable, confirmations: 0, .. }
        );
        is_unconfirmed && self.origin != Origin::Own && self.spreads()
    }

    /// Whether this node should gossip the change.
    pub(crate) const fn spreads(&self) -> bool {
        use Origin::{Introduction, Stream};
        !matches!(self.origin, Stream { spread: false } | Introduction { spread: false })
    }
}

/// Whether two member records differ in name, address, role, tags or metadata.
pub(crate) fn differs(a: &Record, b: &Record) -> bool {
    (&a.name, a.addr, a.role, &a.tags, &a.meta) != (&b.name, b.addr, b.role, &b.tags, &b.meta)
}

/// The result of comparing a received claim with the known claim about the same member.
#[derive(Debug)]
pub(crate) enum Verdict {
    /// The claim overrides the known one, and was stored.
    Changed(MemberChange),
    /// The claim has the same version and state as the known one.
    Known,
    /// The known claim overrides the received one, whose sender is out of date.
    Outdated,
    /// The claim is not believed, or the list is full.
    Ignored,
}

impl Members {
    /// Stores a claim about another member's state if it overrides the one in the member list.
    pub(crate) fn learn(
        &mut self,
        cx: &mut Context,
        claim: &Arc<Packed>,
        origin: Origin,
    ) -> Verdict {
        let Some(known) = self.claim(claim.id()) else {
            return self.learn_unknown(cx, claim, origin);
        };
        match compare(known.rank(), claim.rank()) {
            Order::Same => Verdict::Known,
            Order::Older => {
                cx.count(Counter::StaleClaim);
                Verdict::Outdated
            }
            Order::Newer => {
                // Accept any jump in version if the claim comes from this node or from the member
                // itself: refuting forged claims may have pushed its real version far ahead.
                // Under enforcement, the member itself has signed every version.
                let first_hand = cx.enforced().is_some()
                    || matches!(origin, Origin::Own | Origin::Introduction { .. });
                if !first_hand && !is_plausible(known.version(), claim.version()) {
                    cx.count(Counter::ImplausibleClaim);
                    return Verdict::Ignored;
                }
                let known = Arc::clone(known);
                self.accept(cx, &known, claim, origin)
            }
        }
    }

    fn accept(
        &mut self,
        cx: &mut Context,
        known: &Packed,
        claim: &Arc<Packed>,
        origin: Origin,
    ) -> Verdict {
        if let Statement::Failed { by } = claim.statement
            && origin != Origin::Own
            && known.is_live()
        {
            // Treat a failure report about an unsuspected member only as a suspicion (as in
            // memberlist), and ping the member. A real failure is preceded by a suspicion, so this
            // report may come from a member that was cut off and saw all others fail.
            if known.state() == State::Alive {
                let statement =
                    Statement::Suspect { by, evidence: Evidence::Unreachable, confirmations: 0 };
                let suspicion = claim.restate(statement);
                cx.act(Action::Probe(claim.id(), Reason::Contact));
                return self.store(cx, &suspicion, Origin::Stream { spread: false });
            }
            if self.is_too_recent(cx, claim.id()) {
                return Verdict::Ignored;
            }
        }
        if claim.version() < known.version() {
            // Only `Left` can win with an older incarnation, because it holds until the member
            // restarts. Store it with the known record, so that the version does not go down.
            let left = carry_leave(claim, known);
            if self.objection(cx, &left).is_some() {
                return Verdict::Ignored;
            }
            return self.store(cx, &left, origin);
        }
        self.store(cx, claim, origin)
    }

    /// Whether a suspicion is so recent that the member could not have refuted it yet. A report of
    /// its failure is then ignored.
    fn is_too_recent(&self, cx: &Context, id: NodeId) -> bool {
        let since = self.get(id).map_or(cx.now, |m| m.since);
        cx.now.since(since) < cx.config.tuning.refused_grace / 2
    }

    /// Whether a claim would make a suspect fail, or keep a member failed at a newer version.
    pub(crate) fn would_fail(&self, cx: &Context, claim: &Packed, origin: Origin) -> bool {
        if claim.state() != State::Failed {
            return false;
        }
        let Some(known) = self.claim(claim.id()) else { return false };
        let is_due = match known.state() {
            State::Suspect => origin == Origin::Own || !self.is_too_recent(cx, claim.id()),
            State::Failed => true,
            State::Alive | State::Left => false,
        };
        is_due && compare(known.rank(), claim.rank()) == Order::Newer
    }

    fn store(&mut self, cx: &mut Context, claim: &Arc<Packed>, origin: Origin) -> Verdict {
        Verdict::Changed(self.change(cx, claim, origin))
    }

    /// Puts a claim into the list, and emits the events for that.
    pub(super) fn change(
        &mut self,
        cx: &mut Context,
        claim: &Arc<Packed>,
        origin: Origin,
    ) -> MemberChange {
        let time_in_state = self.get(claim.id()).map(|m| cx.now.since(m.since));
        let before = self.put(claim, cx.now);
        let change = MemberChange { before, after: Arc::clone(claim), origin };
        count(&mut cx.stats.activity, &change, time_in_state.unwrap_or_default());
        report(cx, &change);
        change
    }

    fn learn_unknown(&mut self, cx: &mut Context, claim: &Arc<Packed>, origin: Origin) -> Verdict {
        if let Some((version, state)) = self.tombstone(claim.id())
            && stays_removed((version, state), claim.rank())
        {
            cx.count(Counter::StaleClaim);
            if !claim.is_live() {
                // Correct the sender, which may have missed the removal, but only if its claim is
                // older. Two nodes with the same tombstone would correct each other without end.
                let is_older = compare((version, state), claim.rank()) == Order::Older;
                return if is_older { Verdict::Outdated } else { Verdict::Ignored };
            }
            if let Some(last) = self.last_claim(claim.id())
                && cx.may_correct()
            {
                // Send the removed member the last claim about it. If it is alive after all, only
                // its own refutation can bring it back into the list.
                cx.reply(claim.record.addr, Message::Claim(last.on_wire()));
            }
            return Verdict::Ignored;
        }
        if cx.enforced().is_none() && !is_refutable(Version::default(), claim.version()) {
            cx.count(Counter::ImplausibleClaim);
            return Verdict::Ignored;
        }
        let is_server = claim.is_live() && claim.record.role.is_server();
        let reserve = if is_server { cx.config.limits.server_reserve } else { 0 };
        let limit = cx.config.limits.members.saturating_add(reserve);
        if self.all.len() + 1 >= limit && !self.make_room(cx) {
            cx.count(Counter::DropFull);
            return Verdict::Ignored;
        }
        self.store(cx, claim, origin)
    }

    /// Makes room by removing the member that has been gone for longest.
    fn make_room(&self, cx: &mut Context) -> bool {
        let Some(oldest) = self.gone().next() else { return false };
        cx.act(Action::Remove(oldest.claim.id()));
        true
    }
}

/// Counts a change for the metrics. `time_in_state` is how long the member had its former state.
fn count(stats: &mut Activity, c: &MemberChange, time_in_state: Duration) {
    let has_changed = |before: &Arc<Packed>| differs(&before.record, &c.after.record);
    if c.is_live() && !c.was_live() {
        stats.joins += 1;
        if c.state_before() == Some(State::Failed) && time_in_state < FLAP_TIME {
            stats.flaps += 1;
        }
    } else if c.is_live() && c.before.as_ref().is_some_and(has_changed) {
        stats.updates += 1;
    }
    match c.after.state() {
        State::Alive => stats.alive_claims += 1,
        State::Suspect => stats.suspect_claims += 1,
        State::Failed if c.was_live() => stats.failures += 1,
        State::Left if c.state_before().is_some_and(|s| s != State::Left) => stats.leaves += 1,
        State::Failed | State::Left => {}
    }
}

/// Emits the events for a change of a member. Replaying all events must yield exactly the live
/// members (invariant S7).
fn report(cx: &mut Context, c: &MemberChange) {
    let record = || Arc::clone(&c.after.record);
    match (&c.before, c.was_live(), c.is_live()) {
        (_, false, true) => cx.event(Event::Alive { record: record() }),
        (Some(old), true, true) => {
            if old.state() == State::Suspect && c.after.state() == State::Alive {
                cx.event(Event::SuspicionRefuted { record: record() });
            }
            if differs(&old.record, &c.after.record) {
                cx.event(Event::Updated { record: record() });
            }
        }
        _ => {}
    }
    match c.after.statement {
        Statement::Suspect { by, evidence, .. } => {
            cx.event(Event::Suspected { record: record(), by, evidence });
        }
        Statement::Failed { .. } if c.was_live() => cx.event(Event::Failed { record: record() }),
        Statement::Left { .. } if c.state_before().is_some_and(|s| s != State::Left) => {
            cx.event(Event::Left { record: record() });
        }
        _ => {}
    }
}

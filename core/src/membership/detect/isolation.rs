//! Isolation: a node that hears from no other member probably has a network problem of its own.
//!
//! An isolated node still declares the others failed, because they may really be down. But it keeps
//! pinging one member after another, so that it notices at once when the problem ends. It then
//! stops gossiping its suspicions and tells only the suspected members, which refute them.

use core::time::Duration;

use crate::{
    identity::NodeId,
    membership::{
        context::{Action, Context, Reason},
        members::{Member, Members},
        timers::Timer,
    },
    record::{State, Statement},
    time::Instant,
};

/// Maximum number of suspected or failed members that this node pings when its isolation ends, so
/// that they can announce that they are alive. The next exchange of member lists corrects the rest.
const MAX_ASKED: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Isolation {
    /// When this node last got a ping or an ack from any member.
    last_heard: Instant,
    isolated: bool,
}

impl Isolation {
    pub(crate) const fn is_isolated(&self) -> bool {
        self.isolated
    }

    pub(super) fn has_heard_since(&self, time: Instant) -> bool {
        self.last_heard > time
    }

    /// Starts the timer after which a node that has heard no member counts as isolated.
    pub(crate) fn start(&mut self, cx: &mut Context) {
        self.last_heard = cx.now;
        let after = cx.config.tuning.isolated_after;
        if !after.is_zero() {
            cx.timers.set(Timer::Isolation, cx.now + after);
        }
    }

    /// Discounts a time in which this process was paused and could not hear anybody.
    pub(crate) fn shift(&mut self, by: Duration) {
        self.last_heard = self.last_heard + by;
    }

    /// A member answered, or pinged this node. Returns whether that ends an isolation.
    pub(crate) fn heard(&mut self, cx: &mut Context, members: &Members) -> bool {
        let since = core::mem::replace(&mut self.last_heard, cx.now);
        if !core::mem::take(&mut self.isolated) {
            return false;
        }
        let me = members.my_id();
        let doubtful = |m: &&Member| match m.claim.statement {
            Statement::Failed { by } => by == me && m.since >= since,
            s => s.state() == State::Suspect,
        };
        for m in members.iter().filter(doubtful).take(MAX_ASKED) {
            cx.act(Action::Withdraw(m.claim.id()));
            cx.act(Action::Probe(m.claim.id(), Reason::Contact));
        }
        true
    }

    pub(crate) fn on_timer(&mut self, cx: &mut Context, members: &Members) {
        let t = &cx.config.tuning;
        let due = self.last_heard + t.isolated_after;
        let next = cx.now + t.probe_interval;
        if cx.now < due || !cx.is_running() {
            cx.timers.set(Timer::Isolation, due.max(next));
            return;
        }
        cx.timers.set(Timer::Isolation, next);
        self.isolated = true;
        let live = members.live_ids().len();
        let missing = members.missing_count();
        let target: Option<NodeId> = if cx.rng.below(live + missing) < live {
            members.random_live(&mut cx.rng, 1, |_| true).pop()
        } else {
            members.random_missing(&mut cx.rng, |_| true)
        };
        if let Some(id) = target {
            cx.act(Action::Probe(id, Reason::Contact));
        }
    }
}

//! A roll call finds out which members an agent can reach at this moment.
//!
//! The member list cannot say that. An agent that has just been cut off declares the others failed
//! one by one, so at the first failure its list still shows a healthy cluster. A roll call pings
//! the voters and a random sample of the members, and counts only those that answer.

use alloc::collections::BTreeSet;

use crate::{
    identity::NodeId,
    membership::{
        context::{Action, Context, Reason},
        members::Members,
    },
    time::Instant,
};

/// Number of random members that a roll call pings. If half of the members that are listed as alive
/// are in fact unreachable, only one roll call in 256 misses that.
pub(super) const SAMPLE: usize = 8;

#[derive(Debug)]
pub(super) struct RollCall {
    pub(super) began: Instant,
    pub(super) includes_voters: bool,
    awaited: BTreeSet<NodeId>,
    answered: BTreeSet<NodeId>,
}

impl RollCall {
    /// Pings a sample of the live members, and the live ones among `voters`.
    pub(super) fn begin(cx: &mut Context, members: &Members, voters: Option<&[NodeId]>) -> Self {
        let mut awaited = BTreeSet::from_iter(members.random_live(&mut cx.rng, SAMPLE, |_| true));
        awaited.extend(voters.into_iter().flatten().filter(|id| members.is_live(**id)));
        for id in &awaited {
            cx.act(Action::Probe(*id, Reason::RollCall));
        }
        let includes_voters = voters.is_some();
        Self { began: cx.now, includes_voters, awaited, answered: BTreeSet::new() }
    }

    pub(super) fn on_answer(&mut self, id: NodeId) {
        if self.awaited.remove(&id) {
            self.answered.insert(id);
        }
    }

    /// Whether all that were asked have answered, so that the member list is probably accurate.
    pub(super) fn is_complete(&self) -> bool {
        self.awaited.is_empty()
    }

    /// Whether nobody is left who could still answer.
    pub(super) fn is_over(&self, members: &Members) -> bool {
        !self.awaited.iter().any(|id| members.is_live(*id))
    }

    pub(super) fn has_heard(&self, id: NodeId) -> bool {
        self.answered.contains(&id)
    }

    /// Number of members that this agent can reach, including itself. If all pinged members have
    /// answered, every live member is assumed to be reachable.
    pub(super) fn heard(&self, members: &Members) -> usize {
        if self.is_complete() { members.live_count() } else { self.answered.len() + 1 }
    }
}

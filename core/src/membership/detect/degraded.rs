//! Degraded members are alive, but direct pings do not reach them, or their acks do not come back.
//! They answer only indirect pings through other members, or probes over TCP.
//!
//! No member is declared failed for that. But the operator should know: a firewall, a wrong route
//! or a full NAT table is between the two hosts.

use alloc::{collections::BTreeMap, sync::Arc};

use crate::{
    event::Event,
    identity::NodeId,
    membership::{context::Context, members::Members},
    stats::Counter,
};

/// Number of probes in a row that a member must answer only indirectly to count as degraded. A
/// single one may be due to a lost packet.
const DEGRADED_AFTER_PROBES: u8 = 3;

/// Number of probes in a row without a direct ack, by member.
#[derive(Debug, Default)]
pub(crate) struct Degraded(BTreeMap<NodeId, u8>);

impl Degraded {
    /// The degraded members, sorted by ID.
    pub(crate) fn iter(&self) -> impl Iterator<Item = NodeId> {
        self.0.iter().filter(|(_, n)| **n >= DEGRADED_AFTER_PROBES).map(|(id, _)| *id)
    }

    /// A member that has answered only indirectly, but not yet often enough to count as degraded.
    /// It is probed next, to find out soon whether direct pings keep failing.
    pub(crate) fn next_doubtful(&self) -> Option<NodeId> {
        self.0.iter().find(|(_, n)| **n < DEGRADED_AFTER_PROBES).map(|(id, _)| *id)
    }

    /// Counts an answered probe, and reports if the member has become degraded or has recovered.
    pub(crate) fn answered(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: NodeId,
        directly: bool,
    ) {
        let Some(m) = members.get(id).filter(|m| m.is_live()) else { return };
        let before = self.0.remove(&id).unwrap_or(0);
        let after = if directly { 0 } else { before.saturating_add(1) };
        if after > 0 {
            self.0.insert(id, after);
        }
        let was = before >= DEGRADED_AFTER_PROBES;
        let is = after >= DEGRADED_AFTER_PROBES;
        if was != is {
            cx.stats.degraded = self.iter().count();
            if is {
                cx.count(Counter::Degradations);
            }
            cx.revision += 1;
            cx.event(Event::Degraded { record: Arc::clone(&m.claim.record), degraded: is });
        }
    }

    /// Resets the count of indirectly answered probes for a member that did not answer at all,
    /// since that does not point to a fault of the direct path. A degraded member stays degraded.
    pub(crate) fn silent(&mut self, id: NodeId) {
        if self.0.get(&id).is_some_and(|n| *n < DEGRADED_AFTER_PROBES) {
            self.0.remove(&id);
        }
    }

    pub(crate) fn forget(&mut self, cx: &mut Context, id: NodeId) {
        if self.0.remove(&id).is_some_and(|n| n >= DEGRADED_AFTER_PROBES) {
            cx.stats.degraded = self.iter().count();
        }
    }
}

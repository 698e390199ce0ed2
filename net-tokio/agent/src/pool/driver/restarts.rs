//! Members that have announced that they stop without leaving. They are probably being upgraded,
//! so their services stay available for [`RETURN_TIME`] after their failure.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use quorate_core::{
    Instant, NodeId, TooLong,
    catalog::{RecordKey, RecordKind},
};

/// How long the services of a failed agent stay available, if the agent had announced that it stops
/// without leaving, as for a restart.
const RETURN_TIME: Duration = Duration::from_secs(10);

/// The key of the catalog record with which an agent announces that it stops without leaving.
pub fn stopping() -> Result<RecordKey, TooLong> {
    RecordKey::new(RecordKind::STOPPING, "")
}

/// The failed members, and which of them are expected back.
#[derive(Debug, Default)]
pub(super) struct Restarts {
    /// When each member failed. Kept for all failed members, because the record saying that a
    /// member is only restarting may arrive after its failure.
    failed: BTreeMap<NodeId, Instant>,
    /// The members that are expected back, ordered by deadline.
    expected: BTreeSet<(Instant, NodeId)>,
}

impl Restarts {
    /// Records that a member has failed. Returns whether its services stay available for now: they
    /// do for `RETURN_TIME` if the member `has_announced` that it stops without leaving.
    pub(super) fn note_failed(&mut self, now: Instant, id: NodeId, has_announced: bool) -> bool {
        let end = *self.failed.entry(id).or_insert(now) + RETURN_TIME;
        let is_expected = has_announced && now < end;
        if is_expected {
            self.expected.insert((end, id));
        }
        is_expected
    }

    /// Notes that a member is alive, has left, or was removed.
    pub(super) fn forget(&mut self, id: NodeId) {
        if let Some(failed) = self.failed.remove(&id) {
            self.expected.remove(&(failed + RETURN_TIME, id));
        }
    }

    /// Takes the next member that has not come back within [`RETURN_TIME`].
    pub(super) fn pop_overdue(&mut self, now: Instant) -> Option<NodeId> {
        let (end, id) = *self.expected.first()?;
        if end > now {
            return None;
        }
        debug_assert!(self.failed.contains_key(&id), "only failed members are expected back");
        self.expected.pop_first();
        Some(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_stopped_without_leaving_has_ten_seconds_each_time() {
        let at = |second| Instant::ZERO + Duration::from_secs(second);
        let id = NodeId::from_bytes([4; 16]);
        let mut restarts = Restarts::default();
        assert!(!restarts.note_failed(at(60), id, false));
        assert!(restarts.note_failed(at(69), id, true));
        assert_eq!(restarts.pop_overdue(at(69)), None);
        assert_eq!(restarts.pop_overdue(at(70)), Some(id));
        assert!(!restarts.note_failed(at(70), id, true));
        restarts.forget(id);
        assert!(restarts.note_failed(at(90), id, true));
        restarts.forget(id);
        assert_eq!(restarts.pop_overdue(at(100)), None);
    }
}

//! Checks the stored members again when enforcement begins, or when a credential is withdrawn.
//!
//! A member that fails the check is dropped without a tombstone, so that a forged version cannot
//! keep the real one out. Every node decides that by itself, and gossips nothing.

use alloc::vec::Vec;
use core::time::Duration;

use super::{Node, context::LocalState, timers::Timer};
use crate::identity::NodeId;

/// Number of members that are checked in one step. Each can take two verifications.
const BATCH: usize = 32;
/// Time between two steps, in which the node handles packets.
const STEP_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(super) struct Recheck {
    /// The members and tombstones that the current pass has not reached yet.
    waiting: Vec<NodeId>,
    /// Whether a new pass follows. Starting over at each change might never reach the last members.
    is_due: bool,
}

impl Node {
    pub(super) fn recheck_members(&mut self) {
        self.recheck.is_due = true;
        self.on_recheck_timer();
    }

    pub(super) fn on_recheck_timer(&mut self) {
        if !self.is_enforcing() || self.cx.state == LocalState::Left {
            self.recheck = Recheck::default();
            return;
        }
        if self.recheck.waiting.is_empty() && core::mem::take(&mut self.recheck.is_due) {
            let claims = self.members.tombstones().chain(self.members.iter().map(|m| &m.claim));
            self.recheck.waiting = claims.map(|claim| claim.id()).collect();
        }
        let rest = self.recheck.waiting.len().saturating_sub(BATCH);
        for id in self.recheck.waiting.split_off(rest) {
            self.recheck_member(id);
        }
        if rest > 0 || self.recheck.is_due {
            self.cx.timers.set(Timer::Recheck, self.cx.now + STEP_INTERVAL);
        } else {
            self.recheck = Recheck::default();
        }
    }

    fn recheck_member(&mut self, id: NodeId) {
        if let Some(change) = self.members.expel_if_refused(&mut self.cx, id) {
            self.spread.withdraw(id);
            self.on_change(&change);
            self.run_actions();
        }
        self.members.forget_if_refused(&self.cx, id);
    }
}

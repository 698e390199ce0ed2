//! Keeps an enforcing catalog right although a member lies in comparisons, or has lied earlier.
//!
//! Digests and tops are unsigned, so a member can draw comparisons to itself and then hold records
//! back. An *audit* is a comparison that no other member can prevent or redirect: this node chooses
//! the partner, and does not wait for other streams. Audits run only while digests differ.
//!
//! A *review* applies a changed verifier or horizon to the stored records, a few owners at a time.
//!
//! When enforcement begins, honest records may lack their signature, because an older agent has
//! relayed them. They stay in lookups until audits have had the chance to fetch it.

use alloc::vec::Vec;
use core::time::Duration;

use super::{OWNERS_PER_STEP, STEP_INTERVAL, Session, Sharing, settings, understands};
use crate::{
    catalog::{Overdue, Refused, is_shared},
    identity::NodeId,
    membership::{context::Context, members::Members, timers::Timer},
};

/// Time from a differing digest to the next audit.
const AUDIT_INTERVAL: Duration = Duration::from_secs(20);
/// Records that are still unsigned after this many complete audits are dropped.
const GRACE_AUDITS: u8 = 2;

#[derive(Debug, Default)]
pub(super) struct Audits {
    /// Number of complete audits since enforcement began.
    completed: u8,
    overdue: Overdue,
    /// The last owner that the running review has visited.
    reviewed: Option<NodeId>,
    /// Whether a client was too slow, so that the next audit should be with a server.
    pub(super) wants_server: bool,
    /// Whether the last comparison with a server has failed.
    has_server_failed: bool,
}

impl Sharing {
    /// Applies a new signer or verifier, or a restored copy.
    pub(crate) fn on_settings_change(&mut self, cx: &mut Context, members: &Members) {
        if self.catalog.follow(settings(cx)) {
            self.audits = Audits::default();
        }
        self.catalog.renew_permits(settings(cx));
        self.publish(cx, members);
        self.begin_review(cx, members);
    }

    pub(super) fn begin_review(&mut self, cx: &mut Context, members: &Members) {
        if self.catalog.needs_review() {
            self.audits.reviewed = None;
            self.review(cx, members);
        }
    }

    /// Takes the next step of the review.
    pub(crate) fn review(&mut self, cx: &mut Context, members: &Members) {
        let mut work = 0;
        while work < OWNERS_PER_STEP {
            let Some(owner) = self.catalog.owners_after(self.audits.reviewed).next() else { break };
            work += self.catalog.review(settings(cx), owner, self.audits.overdue);
            self.audits.reviewed = Some(owner);
        }
        self.report_refused(cx, members);
        if work >= OWNERS_PER_STEP {
            cx.timers.set(Timer::ReviewRecords, cx.now + STEP_INTERVAL);
        } else if self.catalog.has_unsigned() {
            Self::plan_audit(cx);
        }
    }

    pub(super) fn report_refused(&mut self, cx: &mut Context, members: &Members) {
        for Refused { owner, subject, reason } in self.catalog.take_refused() {
            let name = members.claim(owner).map(|claim| &claim.record.name);
            let node = if is_shared(owner) { None } else { Some(owner) };
            cx.refuse(node, name, subject, reason);
        }
    }

    pub(super) fn plan_audit(cx: &mut Context) {
        if cx.enforced().is_some() {
            cx.timers.set_if_idle(Timer::AuditRecords, cx.now + AUDIT_INTERVAL);
        }
    }

    pub(crate) fn on_audit_timer(&mut self, cx: &mut Context, members: &Members) {
        if self.catalog.has_unsigned() {
            Self::plan_audit(cx);
        }
        let is_running = self.sessions.values().any(|s| s.is_audit);
        if is_running || cx.enforced().is_none() || !self.catalog.is_synced() {
            return;
        }
        let wants_server = core::mem::take(&mut self.audits.wants_server);
        let wants_server = wants_server || self.catalog.has_unsigned();
        let server = if wants_server { self.choose_server(cx, members) } else { None };
        let partner = server.or_else(|| members.random_live(&mut cx.rng, 1, |_| true).pop());
        if let Some(session) = partner.and_then(|id| self.comparison(cx, members, id)) {
            self.open(cx, Session { is_audit: true, ..session });
        }
    }

    /// A random live server. After a failure, any member gets one turn instead, so that the catalog
    /// does not depend on servers that are busy or have just gone down.
    pub(super) fn choose_server(&mut self, cx: &mut Context, members: &Members) -> Option<NodeId> {
        if core::mem::take(&mut self.audits.has_server_failed) {
            return None;
        }
        let servers = members.iter().filter(|m| m.is_live() && m.claim.record.role.is_server());
        let servers = Vec::from_iter(
            servers.map(|m| m.claim.id()).filter(|id| understands(cx, members, *id)),
        );
        cx.rng.pick(&servers, 1, |_| true).pop()
    }

    pub(super) fn note_end(&mut self, cx: &mut Context, members: &Members, s: &Session, ok: bool) {
        if s.is_with_server {
            self.audits.has_server_failed = !ok;
        }
        if !ok || !s.is_audit || !self.catalog.has_unsigned() {
            return;
        }
        self.audits.completed = self.audits.completed.saturating_add(1);
        if self.audits.completed >= GRACE_AUDITS {
            // Only a server can sign a shared record, so those wait while the servers are down.
            let has_server = s.is_with_server || members.me().role.is_server();
            self.audits.overdue = if has_server { Overdue::All } else { Overdue::OfAgents };
            self.begin_review(cx, members);
        }
    }
}

#[cfg(test)]
mod tests;

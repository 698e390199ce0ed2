//! Warns when this agent drops members or catalog records because it has reached a limit. Other
//! agents may have higher limits.

use std::time::Duration;

use quorate_catalog::doctor::report::{Notice, NoticeKind};
use quorate_core::{Counter, Instant, Node};

use crate::catalog::notices::Notices;

/// Time between two warnings about the same limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Limits the rate of warnings about one limit.
#[derive(Debug, Default)]
struct Throttle {
    /// How many members or records had been dropped when the last warning was logged.
    drops: u64,
    next_warning: Instant,
}

impl Throttle {
    fn admits(&mut self, drops: u64, now: Instant) -> bool {
        if drops <= self.drops || now < self.next_warning {
            return false;
        }
        self.drops = drops;
        self.next_warning = now + WARNING_INTERVAL;
        true
    }
}

#[derive(Debug, Default)]
pub(super) struct LimitWarnings {
    members: Throttle,
    catalog: Throttle,
}

impl LimitWarnings {
    pub(super) fn log(&mut self, node: &Node, now: Instant, notices: &Notices) {
        let member_drops = node.stats().get(Counter::DropFull) - node.catalog_drops();
        if self.members.admits(member_drops, now) {
            notices.add(Notice::new(NoticeKind::LimitReached, "limits.max_members", ""));
            let limit = node.limits().members;
            tracing::warn!(
                limit,
                "the member list is full: limit={limit} (further members and their services are \
                 missing on this agent; raise limits.max_members)"
            );
        }
        if self.catalog.admits(node.catalog_drops(), now) {
            notices.add(Notice::new(NoticeKind::LimitReached, "limits.catalog_max_size", ""));
            let limit = node.limits().catalog_bytes;
            tracing::warn!(
                limit,
                "the catalog is full: limit={limit} (services of other members are missing or \
                 outdated on this agent; raise limits.catalog_max_size)"
            );
        }
    }
}

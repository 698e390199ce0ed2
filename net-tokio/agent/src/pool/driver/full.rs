//! Warns when this agent has no room for what other members have. Their limits may be higher.

use std::time::Duration;

use quorate_catalog::doctor::report::{Notice, NoticeKind};
use quorate_core::{Counter, Instant, Node};

use crate::catalog::notices::Notices;

/// Time between two warnings about the same limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// For members and for the catalog: the number of drops at the last warning, and the earliest time
/// of the next one.
#[derive(Debug, Default)]
pub(super) struct LimitWarnings([(u64, Instant); 2]);

impl LimitWarnings {
    pub(super) fn log(&mut self, node: &Node, now: Instant, notices: &Notices) {
        let mut is_due = |kind: usize, drops: u64| {
            let is_due = drops > self.0[kind].0 && now >= self.0[kind].1;
            if is_due {
                self.0[kind] = (drops, now + WARNING_INTERVAL);
                let setting = ["limits.max_members", "limits.catalog_max_size"][kind];
                notices.add(Notice::new(NoticeKind::LimitReached, setting, ""));
            }
            is_due
        };
        if is_due(0, node.stats().get(Counter::DropFull) - node.catalog_drops()) {
            let limit = node.limits().members;
            tracing::warn!(
                limit,
                "the member list is full: limit={limit} (further members and their services are \
                 missing on this agent; raise limits.max_members)"
            );
        }
        if is_due(1, node.catalog_drops()) {
            let limit = node.limits().catalog_bytes;
            tracing::warn!(
                limit,
                "the catalog is full: limit={limit} (services of other members are missing or \
                 outdated on this agent; raise limits.catalog_max_size)"
            );
        }
    }
}

//! Warns if the agent has joined its cluster but receives no catalog. That happens on a network
//! path that drops large packets: the join and gossip probes get through, and the catalog does not.

use std::time::Duration;

use quorate_catalog::{
    doctor::{
        listed,
        report::{Notice, subject::CATALOG_MISSING},
    },
    view::Status,
};
use tokio::time::sleep;

use crate::handle::AgentHandle;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Number of consecutive polls with live members but no catalog before a warning. The node tries to
/// sync at least every 5 s.
const MAX_POLLS: u32 = 6;

/// Warns if the catalog does not arrive. Returns after the first catalog sync with another agent.
pub(super) async fn watch(handle: AgentHandle) {
    let mut polls = 0_u32;
    let mut notice = None;
    loop {
        sleep(POLL_INTERVAL).await;
        let view = handle.view();
        if view.is_synced {
            if notice.is_some() {
                tracing::info!("catalog received");
            }
            return;
        }
        let others = view.members().filter(|m| m.record.id != view.local_id);
        let alive = others.filter(|m| m.status == Status::Alive);
        let from = listed(alive.map(|m| format!("{} ({})", m.record.name, m.record.addr)));
        polls = if from.is_empty() { 0 } else { polls.saturating_add(1) };
        if polls == 0 {
            notice = None;
        } else if polls == MAX_POLLS {
            tracing::warn!(
                %from,
                "catalog not received: it does not arrive from {from}; DNS lacks services or has \
                 outdated ones (check the MTU of the path, and firewalls for TCP to that port)"
            );
            notice = Some(handle.history().notices.hold(Notice::about(CATALOG_MISSING, "")));
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::task::Task;
    use quorate_catalog::testing;

    use super::*;
    use crate::acl::AccessConfig;

    #[tokio::test(start_paused = true)]
    async fn only_a_catalog_that_stays_away_is_noted() {
        for is_synced in [false, true] {
            let mut view = testing::view(20);
            view.is_synced = is_synced;
            let (handle, _parts) = AgentHandle::new(testing::info(), view, AccessConfig::default());
            let _task = Task::start(watch(handle.clone()));
            let notice = Notice::about(CATALOG_MISSING, "");
            let is_noted = || handle.history().notices.all().contains(&notice);
            sleep(POLL_INTERVAL * (MAX_POLLS - 1)).await;
            assert!(!is_noted());
            sleep(POLL_INTERVAL * 2).await;
            assert_eq!(is_noted(), !is_synced);
        }
    }
}

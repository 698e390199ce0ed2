//! After a restart: the other agents with services, which may have been restarted as well.

use std::time::Duration;

use quorate_agent::{handle::AgentHandle, pool::retry::is_whole};
use quorate_base::task;
use quorate_catalog::view::View;
use quorate_core::{Node, NodeId};
use tokio::time::{sleep, timeout};

/// Maximum time after a restart to wait for other agents that were restarted as well.
const PEER_RETURN_TIMEOUT: Duration = Duration::from_secs(2);

/// The other agents that have services in the copy of the catalog. The copy is as good as another
/// agent, if it is from the time with one. `None`: it is not.
pub(super) fn known_others(
    handle: &AgentHandle,
    node: &Node,
    is_to_join: bool,
) -> Option<Vec<NodeId>> {
    let mut others: Vec<NodeId> = node.catalog().owners().collect();
    others.retain(|id| *id != handle.info.id);
    handle.history().expect_cluster(is_to_join && others.is_empty());
    if is_whole(handle.info.role) {
        let handle = handle.clone();
        task::spawn(async move {
            sleep(PEER_RETURN_TIMEOUT).await;
            handle.history().expect_cluster(false);
        });
    }
    let is_old = !others.is_empty();
    others.retain(|id| handle.view().services.has_node(*id));
    is_old.then_some(others)
}

/// Waits until the agents that had services when this one stopped are members again, and until the
/// copy was compared with that of another agent, but not longer than [`PEER_RETURN_TIMEOUT`]. If
/// all agents restart at the same time, none of them knows the services of the others for a moment.
/// After a crash, the latest services are not in the copy. Requests wait in the sockets until then.
pub(super) async fn until_back(handle: &AgentHandle, others: Option<Vec<NodeId>>) {
    let Some(others) = others else { return };
    let is_back = |view: &View, id| {
        let has_services = view.services.has_node(id);
        view.by_id(id).is_some_and(|m| match m.is_passing() {
            true => has_services,
            // Others know of the failure. If only this agent has noticed it, it may be a restart.
            false => view.failed_by(m).is_none_or(|by| by.record.id != view.local_id),
        })
    };
    let all_back = async {
        let is_current = || handle.view().is_synced;
        while !is_current() || !others.iter().all(|id| is_back(&handle.view(), *id)) {
            sleep(Duration::from_millis(5)).await;
        }
    };
    // Those that do not return in time have failed.
    let _ = timeout(PEER_RETURN_TIMEOUT, all_back).await;
}

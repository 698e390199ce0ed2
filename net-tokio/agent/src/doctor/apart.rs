//! Notices that this agent stands apart from a cluster that still works. To a server, that looks
//! like a lost quorum, but a recovery would replace the cluster's data with its own older data.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use quorate_catalog::{
    doctor::report::{Notice, subject::LEFT_CLUSTER},
    view::Status,
};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::wire::{Dialer, SessionKind};
use crate::handle::AgentHandle;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for a server to show that it runs. A recovery from lost servers may wait this long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Reports that this agent has left its cluster in an earlier run, until it is in a cluster again.
/// `former` is the gossip address of a member of that cluster.
pub async fn report_left(handle: AgentHandle, former: SocketAddr) {
    tracing::info!(
        addr = %former,
        "this agent has left its cluster, and stays alone until you run 'quorate join {former}'"
    );
    let _held = handle.history().notices.hold(Notice::about(LEFT_CLUSTER, &former.to_string()));
    while handle.view().count(Status::Alive) <= 1 && handle.view().lead().is_none() {
        sleep(POLL_INTERVAL).await;
    }
}

/// The gossip address of a server that runs, although this agent lists it as failed or not at all.
/// Both of its ports are tried, because a firewall may block one.
pub(super) async fn running_server(dialer: &Dialer) -> Option<SocketAddr> {
    let view = dialer.handle.view();
    let mut servers = BTreeMap::clone(&dialer.handle.saved_servers);
    servers.extend(view.servers().map(|m| (m.record.id, m.record.addr)));
    servers.retain(|id, _| view.member(*id).is_none_or(|m| m.status == Status::Failed));
    servers.retain(|_, addr| view.live_servers().all(|m| m.record.addr != *addr));
    drop(view);
    let mut asked = JoinSet::new();
    for (id, addr) in servers {
        let handle = dialer.handle.clone();
        asked.spawn(async move {
            // A replacement with an empty log may have taken over the address of a lost server.
            let (end, _) = handle.leader().log_end(id).await?;
            (end.index > 0).then_some(addr)
        });
        let dialer = dialer.clone();
        asked.spawn(async move {
            dialer.open(id, addr, SessionKind::DatagramTest).await.ok().map(|_| addr)
        });
    }
    let first = async {
        loop {
            if let Ok(Some(addr)) = asked.join_next().await? {
                return Some(addr);
            }
        }
    };
    timeout(ANSWER_TIMEOUT, first).await.ok()?
}

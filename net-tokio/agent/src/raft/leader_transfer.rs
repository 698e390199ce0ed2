//! Transfers Raft leadership, so that no write has an unknown outcome. A leader does so before it
//! stops. During an upgrade, a newer server requests the transfer, because older versions stop
//! without one.

use std::{sync::Arc, time::Duration};

use quorate_base::task;
use quorate_catalog::{
    lead,
    topics::changed_at,
    view::{Member, Status, View},
};
use quorate_core::NodeId;
use quorate_host::clock::now_ms;
use store::{
    client::LEADER_POLL_INTERVAL,
    replica::Replica,
    server::{Request, Response},
};
use tokio::time::{Instant, sleep};

use crate::servers::Store;

/// Time that a stopping server gets to transfer its leadership and answer pending requests.
const RETIRE_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before a server stops, so that its last responses are still sent.
const FLUSH_TIME: Duration = Duration::from_millis(20);
/// Time for which the other servers must have been alive before a leader of an older version is
/// asked to transfer its leadership. It could otherwise pick a server that has just started and
/// cannot lead, which stalls writes for a second.
const STABILIZATION_TIME: Duration = Duration::from_secs(5);
/// A leader counts as working if this follower has heard from it within this many Raft ticks.
const MAX_SILENT_TICKS: u64 = 3;
/// The first protocol version whose leaders offer a leadership transfer to each server in turn.
const ROUND_ROBIN_SINCE: u8 = 3;

impl Store {
    /// Prepares the local server for stopping. If it leads, it transfers leadership and answers its
    /// pending requests.
    pub async fn retire(&self) {
        let end = Instant::now() + RETIRE_TIMEOUT;
        while self.server().is_some() && Instant::now() < end {
            match self.ask_self(Request::Retire).await {
                Some(Response::Busy) => sleep(LEADER_POLL_INTERVAL).await,
                _ => return sleep(FLUSH_TIME).await,
            }
        }
    }

    /// Asks `leader` in the background to transfer its leadership.
    pub(crate) fn relieve(self: &Arc<Self>, leader: NodeId) {
        let store = Arc::clone(self);
        task::spawn(async move {
            // The request serves to trigger a leadership transfer: a leader that is asked to remove
            // itself from the Raft configuration transfers its leadership instead.
            store.attempt(leader, Request::Remove(leader).into(), RETIRE_TIMEOUT, true).await;
        });
    }
}

/// The leader, if it runs an older protocol version than this server, and can safely be asked to
/// transfer its leadership now.
pub(crate) fn older_leader(view: &View, replica: &Replica) -> Option<NodeId> {
    let version = |m: &Member| m.record.protocol.1;
    let leader = replica.leader().filter(|id| *id != view.local_id && replica.is_ready())?;
    let old = view.by_id(leader).filter(|m| m.status == Status::Alive).map(version)?;
    let own = view.local().map(version)?;
    let now = Duration::from_millis(now_ms());
    let is_settled = |m: &Member| changed_at(m.status_index) + STABILIZATION_TIME <= now;
    // A leader from before `ROUND_ROBIN_SINCE` could keep passing leadership among old servers, so
    // wait until all other servers are upgraded.
    let is_sure = |m: &Member| is_settled(m) && (old >= ROUND_ROBIN_SINCE || version(m) > old);
    let mut others = view.live_servers().filter(|m| m.record.id != leader);
    (old < own && others.all(is_sure)).then_some(leader)
}

/// The leader, if it still sends Raft heartbeats but gossip lists it as failed, while enough other
/// servers are alive to replace it. It should step down, because agents send it no requests.
pub(crate) fn unseen_leader(view: &View, replica: &Replica) -> Option<NodeId> {
    let leader = replica.leader()?;
    let is_unseen = view.by_id(leader)?.status == Status::Failed
        && replica.progress()?.silence? <= MAX_SILENT_TICKS
        && lead::members(view).obstacle().is_none();
    is_unseen.then_some(leader)
}

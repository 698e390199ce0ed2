//! When a follower asks the leader to transfer its leadership.
//!
//! A leader does so by itself before it stops, so that no write has an unknown outcome. Older
//! versions stop without a transfer, so during an upgrade a newer server requests one.

use std::{sync::Arc, time::Duration};

use quorate_base::task;
use quorate_catalog::{
    lead,
    topics::changed_at,
    view::{Member, Status, View},
};
use quorate_core::NodeId;
use quorate_host::clock::now_ms;
use store::{replica::Replica, server::Request};

use crate::{leader::LeaderClient, local_server::RETIRE_TIMEOUT};

/// Time for which the other servers must have been alive before a leader of an older version is
/// asked to transfer its leadership. It could otherwise pick a server that has just started and
/// cannot lead, which stalls writes for a second.
const STABILIZATION_TIME: Duration = Duration::from_secs(5);
/// A leader counts as working if this follower has heard from it within this many Raft ticks.
const MAX_SILENT_TICKS: u64 = 3;
/// The first protocol version whose leaders offer a leadership transfer to each server in turn.
const ROUND_ROBIN_SINCE: u8 = 3;

/// Asks `leader` in the background to transfer its leadership.
pub(super) fn relieve(client: &Arc<LeaderClient>, leader: NodeId) {
    let client = Arc::clone(client);
    task::spawn(async move {
        // The request serves to trigger a leadership transfer: a leader that is asked to remove
        // itself from the Raft configuration transfers its leadership instead.
        client.attempt(leader, Request::Remove(leader).into(), RETIRE_TIMEOUT, true).await;
    });
}

/// The leader, if it runs an older protocol version than this server, and can safely be asked to
/// transfer its leadership now.
pub(super) fn older_leader(view: &View, replica: &Replica) -> Option<NodeId> {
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
pub(super) fn unseen_leader(view: &View, replica: &Replica) -> Option<NodeId> {
    let leader = replica.leader()?;
    let is_unseen = view.by_id(leader)?.status == Status::Failed
        && replica.progress()?.silence? <= MAX_SILENT_TICKS
        && lead::members(view).obstacle().is_none();
    is_unseen.then_some(leader)
}

/// Whether this server may be cut off, so that the failures that it lists say nothing about others.
pub(super) fn may_be_cut_off(view: &View, replica: &Replica) -> bool {
    replica.leader().is_none() || view.doubt().is_some()
}

//! Blocking queries: waits until the requested part of the catalog (its `Topic`) changes.

use std::time::Duration;

use quorate_agent::handle::AgentHandle;
use quorate_catalog::{
    topics::{STEP, Topic, has_digest, is_own, portable_index},
    view::{Status, View},
};
use quorate_host::random;
use store::access::{Access, Kind, Who};
use tokio::time::{Instant, sleep};

use crate::{
    error::ApiError,
    query::{JITTER_DIVISOR, Query},
};

/// The query parameter that lists the datacenters to ask if no local instance is healthy.
pub(super) const FALLBACK_PARAMETER: &str = "fallback_datacenters";
/// Longest wait of a blocking query with fallback datacenters, whose changes do not wake it.
const MAX_FALLBACK_WAIT: Duration = Duration::from_secs(5);
/// Time for this agent to receive a change that the client has already seen at another agent. The
/// delay also limits the rate of a client that alternates between two agents that disagree.
const CATCH_UP_TIME: Duration = Duration::from_millis(250);
/// Delay before a client behind a load balancer is told of a change. The client will ask other
/// agents for the details, so gossip must have reached them by then.
const SPREAD_TIME: Duration = Duration::from_millis(100);

/// The indexes of the watched part of the catalog (the topic) when a blocking query stops waiting.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    /// The index of the topic's last change at this agent.
    pub(super) own: u64,
    /// The index to send to the client. It is `own`, unless the client came with another agent's
    /// index: then it contains a digest that any agent can check. See [`quorate_catalog::topics`].
    pub(super) shown: u64,
}

/// The part of the catalog (`topic`) that a blocking query waits on, with the caller's ACL
/// permissions.
#[derive(Clone, Copy)]
pub(super) struct Watch<'a> {
    pub(super) handle: &'a AgentHandle,
    pub(super) topic: &'a Topic,
    pub(super) who: &'a Who,
}

impl Watch<'_> {
    /// Waits for a change if the query blocks. The caller must read the data afterwards, so that
    /// the data is at least as new as the returned position.
    pub(super) async fn wait(self, query: &Query) -> Result<Position, ApiError> {
        let changes = self.handle.changes();
        if let Some((index, mut wait)) = query.blocking()? {
            if query.has(FALLBACK_PARAMETER) {
                wait = wait.min(MAX_FALLBACK_WAIT);
            }
            wait += jitter(wait);
            // If the client has its index from another agent, compare the content by digest
            // instead. That excludes indexes below `STEP`, which no agent issues (clients begin
            // with 1), and `?after=`, which works only with this agent's own indexes.
            if index >= STEP && !is_own(index, changes.latest()) && !query.has("after") {
                return Ok(Box::pin(self.wait_by_digest(index, wait)).await);
            }
            changes.wait(self.topic, index, wait).await;
        }
        let own = changes.index(self.topic);
        Ok(Position { own, shown: own })
    }

    /// Waits while this agent's answer is the one that the client has got from another agent.
    ///
    /// Each agent counts its own indexes, so a client behind a load balancer sends an index that
    /// cannot be compared with ours. Such a client gets portable indexes, which contain a digest of
    /// the answer. The query blocks for longer than [`CATCH_UP_TIME`] only if that digest matches
    /// this agent's data, so the client never waits long with an outdated answer.
    async fn wait_by_digest(self, known: u64, wait: Duration) -> Position {
        let changes = self.handle.changes();
        let end = Instant::now() + wait;
        let mut agreed_at = None;
        let agrees = || {
            let own = changes.index(self.topic);
            agreed_at = has_digest(known, self.digest()).then_some(own);
            agreed_at.is_some()
        };
        changes.wait_until(self.topic, wait.min(CATCH_UP_TIME), agrees).await;
        if let Some(agreed_at) = agreed_at {
            let has_changed = || changes.index(self.topic) > agreed_at;
            changes.wait_until(self.topic, end - Instant::now(), has_changed).await;
            if has_changed() {
                sleep(SPREAD_TIME).await;
            }
        }
        let own = changes.index(self.topic);
        let digest = self.digest();
        if agreed_at == Some(own) && has_digest(known, digest) {
            return Position { own, shown: known };
        }
        Position { own, shown: portable_index(known, changes.latest(), digest) }
    }

    fn digest(self) -> u64 {
        match self.topic {
            Topic::Intentions | Topic::Pairs => self.handle.access().copy_index(),
            topic if *topic == Topic::acls() => self.handle.access().copy_index(),
            // Coordinates have no digest, because they differ between agents and change every few
            // seconds.
            Topic::Coordinates => 0,
            topic => {
                let sees = |service: &str| self.who.may(Kind::Service, service, Access::Read);
                self.handle.view().digest(topic, sees)
            }
        }
    }

    /// Brings a position up to date, if the caller has waited for something else since it got it.
    /// For a client that came from another agent, [`Self::index_after`] covers such changes.
    pub(super) fn refresh(self, position: Position) -> Position {
        let own = self.handle.changes().index(self.topic);
        if position.shown == position.own { Position { own, shown: own } } else { position }
    }

    /// The index to send with an answer that was computed after `position`. For a client that came
    /// from another agent, the index contains a digest of the data. If the data has changed since
    /// `position`, the digest is spoiled by adding 1. Otherwise the data could change back, and the
    /// client's next query would block although its answer is outdated.
    pub(super) fn index_after(self, position: Position) -> u64 {
        let is_portable = position.shown != position.own;
        let has_changed = is_portable && self.handle.changes().index(self.topic) != position.own;
        position.shown.saturating_add(has_changed.into())
    }
}

/// Runs [`Watch::wait`] without ACL filtering, for a `topic` whose digest does not depend on which
/// services the caller may read. Returns the index for the client.
pub(super) async fn wait_for_change(
    handle: &AgentHandle,
    query: &Query,
    topic: &Topic,
) -> Result<u64, ApiError> {
    Ok(Watch { handle, topic, who: &Who::unrestricted() }.wait(query).await?.shown)
}

/// Fails if this agent has left the cluster. Its catalog then lacks the services of its own host,
/// which would mislead clients if the agent is only restarting.
pub(super) fn check_member(view: &View) -> Result<(), ApiError> {
    let has_left = view.local().is_some_and(|m| m.status == Status::Left);
    if has_left { Err(ApiError::Stopped) } else { Ok(()) }
}

/// A random extra time of up to 1/16, so that clients do not all return at the same moment.
pub(super) fn jitter(wait: Duration) -> Duration {
    // Without random data there is no jitter, which does no harm.
    let random = random::u32().unwrap_or(0);
    (wait / JITTER_DIVISOR).mul_f64(f64::from(random) / f64::from(u32::MAX))
}

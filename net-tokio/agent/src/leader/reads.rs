//! Reads of the store, and how old their answers are.
//!
//! Any server may answer a stale read, and reports how long ago it was last caught up with a
//! leader. If that exceeds [`MAX_LAG`], the agent asks the leader instead. It keeps the old answer
//! only if no leader answers, because working without one is the purpose of stale reads.

use std::time::Duration;

use quorate_base::counters::count;
use quorate_core::NodeId;
use store::{
    access::Caller,
    client::{Delivery, ReadOptions},
    server::{Call, Response},
    state::{Answer, Query},
};
use tokio::time::{sleep, timeout};

use super::LeaderClient;
use crate::{local_server::freshness::MAX_LAG, rpc::message, store_error::StoreError};

/// Time to wait for the leader before falling back to a lagging server's answer.
const LEADER_PATIENCE: Duration = Duration::from_millis(500);
/// How often a waiting stale read checks whether its server is suspected.
const SUSPICION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The answer to a query.
#[derive(Debug)]
#[non_exhaustive]
pub struct Read {
    /// The Raft index at which the result last changed.
    pub index: u64,
    /// What was found.
    pub answer: Answer,
    /// Whether something is left out because of the caller's permissions.
    pub is_filtered: bool,
    /// How long ago the server was last caught up with a leader. Zero from servers of version 0.6.
    pub age: Duration,
}

impl Read {
    fn new(response: Response, age: Duration) -> Option<Self> {
        match response {
            Response::Answer(index, answer) => {
                Some(Self { index, answer, is_filtered: false, age })
            }
            Response::Filtered(inner) => {
                Some(Self { is_filtered: true, ..Self::new(*inner, age)? })
            }
            _ => None,
        }
    }

    /// Whether the server that has answered is out of touch with the leader, or knows none.
    pub fn lags(&self) -> bool {
        self.age > MAX_LAG
    }
}

impl LeaderClient {
    /// [`Self::read`] without the age: the index, the answer, and whether it is filtered.
    pub(crate) async fn query(
        &self,
        caller: &Caller,
        query: Query,
        reading: ReadOptions,
    ) -> Result<(u64, Answer, bool), StoreError> {
        let read = self.read(caller, query, reading).await?;
        Ok((read.index, read.answer, read.is_filtered))
    }

    /// Answers a query. If a blocking query times out, this returns the current answer.
    pub(crate) async fn read(
        &self,
        caller: &Caller,
        query: Query,
        reading: ReadOptions,
    ) -> Result<Read, StoreError> {
        if let Some((_, time)) = reading.blocking {
            match timeout(time, self.read_once(caller, &query, reading)).await {
                Ok(Err(StoreError::NoLeader(_))) if reading.is_stale => {}
                Ok(answer) => return answer,
                Err(_) => {}
            }
        }
        self.read_once(caller, &query, reading.after_timeout()).await
    }

    async fn read_once(
        &self,
        caller: &Caller,
        query: &Query,
        reading: ReadOptions,
    ) -> Result<Read, StoreError> {
        if reading.is_stale
            && let Some(read) = Box::pin(self.read_stale(caller, query, reading)).await
        {
            return Ok(read);
        }
        self.read_at_leader(caller, query, reading).await
    }

    async fn read_at_leader(
        &self,
        caller: &Caller,
        query: &Query,
        reading: ReadOptions,
    ) -> Result<Read, StoreError> {
        let (request, time) = ReadOptions { is_stale: false, ..reading }.request(query.clone());
        let response = self.ask_leader(caller, request, time).await?;
        let refusal = || StoreError::NoLeader("the leader does not answer reads".into());
        Read::new(response, Duration::ZERO).ok_or_else(refusal)
    }

    /// Tries a stale read at any server. Returns `None` if the query has to go to the leader.
    async fn read_stale(
        &self,
        caller: &Caller,
        query: &Query,
        reading: ReadOptions,
    ) -> Option<Read> {
        let is_news = |read: &Read| reading.blocking.is_none_or(|(known, _)| read.index > known);
        loop {
            let (request, time) = reading.request(query.clone());
            let call = Call { caller: caller.clone(), ..request.into() };
            let server = self.servers.any_server()?;
            count(&self.stats.requests);
            let read = tokio::select! {
                biased;
                read = self.read_at(server, call, time) => read?,
                () = self.until_replaceable(server) => continue,
            };
            // If the answering server lags, the leader is asked below for a fresher answer. A stale
            // snapshot is exempt, because operators use it to save that one server's data.
            if !read.lags() || *query == Query::Snapshot || self.known_leader().is_none() {
                return Some(read);
            }
            let current = self.read_at_leader(caller, query, ReadOptions::default());
            match timeout(LEADER_PATIENCE, current).await {
                Ok(Ok(current)) if is_news(&current) => return Some(current),
                Ok(Ok(_) | Err(StoreError::Denied(_))) => return None,
                _ if is_news(&read) => return Some(read),
                _ => {}
            }
        }
    }

    /// Waits until gossip suspects `server`, and a stale read would go to an unsuspected one. A
    /// frozen server keeps its connections open, and is declared failed only after many seconds.
    async fn until_replaceable(&self, server: NodeId) {
        if server == self.view.load().local_id {
            return std::future::pending().await;
        }
        let is_suspect = |id| self.view.load().by_id(id).is_some_and(|m| m.suspect);
        while !is_suspect(server) || self.servers.any_server().is_none_or(is_suspect) {
            sleep(SUSPICION_POLL_INTERVAL).await;
        }
    }

    async fn read_at(&self, server: NodeId, call: Call, time: Duration) -> Option<Read> {
        if server == self.view.load().local_id {
            let ask = |call| self.attempt(server, call, time, false);
            let freshness = &self.local.freshness;
            let Delivery::Answered(response) = freshness.unless_left_behind(call, ask).await else {
                return None;
            };
            return Read::new(response, freshness.age());
        }
        match self.servers.attempt_there(server, call.into(), time, false).await {
            Delivery::Answered(message::Response::Aged(response, age)) => Read::new(response, age),
            Delivery::Answered(message::Response::Store(response)) => {
                Read::new(response, Duration::ZERO)
            }
            _ => None,
        }
    }
}

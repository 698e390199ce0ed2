//! Reads of the store, and how old their answers are.
//!
//! Any server may answer a stale read, and reports how long ago it was last caught up with a
//! leader. If that exceeds [`MAX_LAG`], the agent asks the leader instead. It keeps the old answer
//! only if no leader answers, because working without one is the purpose of stale reads.

use std::time::Duration;

use quorate_catalog::view::UNKNOWN_AGE;
use quorate_core::NodeId;
use quorate_host::sync::Lock as _;
use store::{
    access::{Caller, Sender},
    client::{Delivery, ReadOptions},
    replica::{Replica, TICK},
    server::{Call, Request, Response},
    state::{Answer, Query},
};
use tokio::time::{Instant, sleep, timeout};

use crate::{rpc::message, server_port::ask_store, servers::Store, store_error::StoreError};

/// A server lags if it has not been caught up with a leader for this long: one election timeout.
const MAX_LAG: Duration = Duration::from_secs(1);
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

/// Tracks when the local server was last caught up with a leader.
///
/// A heartbeat alone does not prove freshness, because the server may still be applying a backlog.
/// The time of a heartbeat therefore counts only once the server has applied the commit index that
/// the leader had then. Later heartbeats do not raise that target index, or a server under steady
/// writes might never reach it.
#[derive(Debug, Default)]
pub(crate) struct Freshness {
    level_at: Option<Instant>,
    /// The time of a contact with the leader, and its commit index, which is not yet applied here.
    contact: Option<(Instant, u64)>,
}

impl Freshness {
    fn follow(&mut self, replica: &Replica) {
        let applied = replica.state().index();
        if self.contact.is_none() || replica.leader_commit() <= applied {
            let silence = replica.ticks_since_quorum().and_then(|n| u32::try_from(n).ok());
            let at = silence.and_then(|ticks| Instant::now().checked_sub(TICK * ticks));
            self.contact = at.map(|at| (at, replica.leader_commit()));
        }
        if let Some((at, _)) = self.contact.take_if(|(_, commit)| *commit <= applied) {
            self.level_at = Some(at);
        }
    }

    fn age(&self) -> Duration {
        self.level_at.map_or(UNKNOWN_AGE, |at| at.elapsed())
    }
}

impl Store {
    /// [`Store::read`] without the age: the index, the answer, and whether it is filtered.
    pub async fn query(
        &self,
        caller: &Caller,
        query: Query,
        reading: ReadOptions,
    ) -> Result<(u64, Answer, bool), StoreError> {
        let read = self.read(caller, query, reading).await?;
        Ok((read.index, read.answer, read.is_filtered))
    }

    /// Answers a query. If a blocking query times out, this returns the current answer.
    pub async fn read(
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
            let server = self.any_server()?;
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
        while !is_suspect(server) || self.any_server().is_none_or(is_suspect) {
            sleep(SUSPICION_POLL_INTERVAL).await;
        }
    }

    async fn read_at(&self, server: NodeId, call: Call, time: Duration) -> Option<Read> {
        if server == self.view.load().local_id {
            let ask = |call| self.attempt(server, call, time, false);
            let Delivery::Answered(response) = self.unless_left_behind(call, ask).await else {
                return None;
            };
            return Read::new(response, self.freshness.locked().age());
        }
        match self.attempt_there(server, call.into(), time, false).await {
            Delivery::Answered(message::Response::Aged(response, age)) => Read::new(response, age),
            Delivery::Answered(message::Response::Store(response)) => {
                Read::new(response, Duration::ZERO)
            }
            _ => None,
        }
    }

    /// Answers the stale read of another agent.
    pub(crate) async fn answer_stale(&self, sender: Sender, call: Call) -> message::Response {
        let response =
            self.unless_left_behind(call, |call| ask_store(self, sender.clone(), call)).await;
        message::Response::Aged(response, self.freshness.locked().age())
    }

    /// Lets the local server answer a stale read. If the cluster goes on without this server, a
    /// blocking query would miss all changes. In that case the query returns the old answer early,
    /// whose age makes the requesting agent turn to the leader.
    async fn unless_left_behind<F: Future>(
        &self,
        mut call: Call,
        ask: impl Fn(Call) -> F,
    ) -> F::Output {
        if matches!(call.request, Request::Query { after: Some(_), .. }) {
            let left_behind = async {
                // Block for at least `MAX_LAG` even if this server already lags. Otherwise an agent
                // that cannot reach the leader would repeat its query here in a busy loop.
                sleep(MAX_LAG).await;
                drop(self.is_left_behind.subscribe().wait_for(|is_behind| *is_behind).await);
            };
            tokio::select! {
                biased;
                answer = ask(call.clone()) => return answer,
                () = left_behind => {}
            }
        }
        if let Request::Query { after, .. } = &mut call.request {
            *after = None;
        }
        ask(call).await
    }

    /// Updates the age of the local server's data. Called on each tick.
    pub(crate) fn follow_freshness(&self, replica: &Replica) {
        let age = {
            let mut freshness = self.freshness.locked();
            freshness.follow(replica);
            freshness.age()
        };
        let is_behind = age > MAX_LAG && self.known_leader().is_some();
        self.is_left_behind.send_if_modified(|old| std::mem::replace(old, is_behind) != is_behind);
    }
}

//! Drives the agent's client of the store, [`store::client`], in virtual time.

use std::{sync::Arc, time::Duration};

use store::{
    access::Caller,
    client::{
        ClusterStatus, Delivery, KnownLeader, LEADER_POLL_INTERVAL, LeaderRequest, RetryError,
        WriteIds,
    },
    server::{Request, Response},
};

use super::{Event, HEAL, World, host::AttemptId};
use crate::keyed::Draws;

/// Timeout of an attempt, in microseconds. The real agent's timeout would outlast a whole run.
pub(super) const ATTEMPT_TIMEOUT: u64 = 1_500_000;
/// Timeout of an attempt at a blocking query, in microseconds.
pub(super) const BLOCKING_TIMEOUT: u64 = 400_000;
/// Time between two attempts, in microseconds.
pub(super) const RETRY_INTERVAL: u64 = LEADER_POLL_INTERVAL.as_micros() as u64;

/// A request that is still in progress, possibly over several attempts.
#[derive(Debug)]
pub(super) struct PendingRequest {
    request: LeaderRequest,
    began: u64,
    /// Whether the latest attempt went to a server.
    is_sent: bool,
}

/// How a request has ended.
#[derive(Debug)]
pub(super) enum Completion {
    Answered(Response),
    /// The request certainly had no effect.
    Refused,
    /// The request may or may not have taken effect.
    InDoubt,
    /// A blocking query has seen no change.
    TimedOut,
}

impl PendingRequest {
    pub(super) fn new(
        now: u64,
        ids: &Arc<WriteIds>,
        caller: Caller,
        request: Request,
        blocking_timeout: u64,
    ) -> Self {
        let timeout = Duration::from_micros(match request {
            Request::Query { after: Some(_), .. } => blocking_timeout,
            _ => ATTEMPT_TIMEOUT,
        });
        let request = LeaderRequest::new(ids, caller, request, timeout);
        Self { request, began: now, is_sent: false }
    }

    pub(super) const fn is_in_doubt(&self) -> bool {
        self.request.is_in_doubt()
    }

    /// Handles the answer to the latest attempt, or its timeout (`answer` is `None`). Returns how
    /// the request has ended, or `None` if it must be retried.
    pub(super) fn on_answer(
        &mut self,
        now: u64,
        answer: Option<Response>,
        draws: &mut Draws,
    ) -> Option<Completion> {
        let delivery = match answer {
            Some(response) => Delivery::Answered(response),
            None if !self.is_sent => Delivery::NotSent,
            None if self.request.is_blocking() => return Some(Completion::TimedOut),
            None => Delivery::Lost,
        };
        let elapsed = Duration::from_micros(now - self.began);
        let result = self.request.on_delivery(elapsed, delivery).transpose().or_else(|| {
            // During the faults, gossip may report the loss of a quorum, rightly or not.
            let cannot_elect = now < HEAL && draws.percent(2);
            let status = ClusterStatus { cannot_elect, is_loading: false };
            self.request.check_retry(elapsed, status).err().map(Err)
        })?;
        Some(match result {
            // This response refuses only the last attempt. An earlier one may have been applied.
            Ok(Response::Disk(_)) if self.is_in_doubt() => Completion::InDoubt,
            Ok(Response::Busy | Response::Disk(_)) => Completion::Refused,
            Ok(response) => Completion::Answered(response),
            Err(RetryError::NoLeader { .. }) => Completion::Refused,
            Err(RetryError::InDoubt) => Completion::InDoubt,
        })
    }
}

impl World {
    /// Sends the next attempt to `host`, which the sender believes to be the leader.
    pub(super) fn send_attempt(
        &mut self,
        from: AttemptId,
        pending: &mut PendingRequest,
        host: Option<usize>,
    ) {
        // Every simulated server runs the current code, so it recognizes a retried write by its ID
        // even if it announces an older protocol version.
        let leader = host.map(|n| &self.hosts[n]).map(|host| KnownLeader {
            id: host.node,
            term: host.term(),
            knows_write_ids: true,
        });
        let elapsed = Duration::from_micros(self.now - pending.began);
        let transmit = pending.request.next_attempt(elapsed, leader);
        pending.is_sent = transmit.is_some();
        let Some((host, transmit)) = host.zip(transmit) else {
            return self.after(0, Event::Answer(from, None));
        };
        let latency = self.draws.between(100, 1_000);
        self.after(transmit.timeout.as_micros() as u64, Event::Answer(from, None));
        self.after(latency, Event::Request(host, from, transmit.call));
    }
}

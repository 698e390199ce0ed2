//! The retry rules for requests to the leader.
//!
//! If the leader is lost, requests are retried at the next leader. That is safe for writes, because
//! the leader can tell by their [IDs](crate::state::Name) whether they were applied already. A
//! leader of version 0.3.0 ignores these IDs, so only idempotent writes are retried there.

#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use quorate_core::NodeId;

use super::write_ids::{OpenWrite, WriteIds};
use crate::{
    access::Caller,
    server::{Call, Request, Response},
    state::Command,
};

/// Time that a request waits for a new leader, if one can be elected.
pub const LEADER_TIMEOUT: Duration = Duration::from_secs(7);
/// Time that one attempt at an ordinary request may take.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Pause between two attempts to send a request to the leader.
pub const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Longest time for which a write with an unknown outcome is retried, counted from its start. It
/// also applies to a step of a restore that is refused because of overload.
const WRITE_RETRY_TIMEOUT: Duration = REQUEST_TIMEOUT.saturating_add(LEADER_TIMEOUT);
/// Time after which an unanswered session renewal is retried on a new connection. It is short,
/// because a firewall may have dropped the idle connection, and clients renew only 5 s before the
/// shortest TTL ends.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How many times in a row one leader may answer that it does not know whether a write was applied,
/// before the write fails with `RetryError::InDoubt`. A single such answer is not enough, because a
/// leader that is shutting down gives it briefly.
const MAX_UNKNOWN_RESPONSES: u32 = 50;

/// The Raft leader, as far as the local agent knows. The information may be outdated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnownLeader {
    /// Its node ID.
    pub id: NodeId,
    /// Its Raft term.
    pub term: u64,
    /// Whether the leader supports write IDs ([`crate::versions::NAMES`]), and so applies a retried
    /// write only once.
    pub knows_write_ids: bool,
}

/// What the local agent knows about whether waiting for a Raft leader is worthwhile.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterStatus {
    /// No leader can be elected, for example without a quorum.
    pub cannot_elect: bool,
    /// Whether the server in this process is still loading its Raft data from disk.
    pub is_loading: bool,
}

/// One attempt at a request, which the caller has to send to the Raft leader.
#[derive(Debug)]
pub struct Transmit {
    /// The node ID of the leader to which the attempt goes.
    pub to: NodeId,
    /// What to send.
    pub call: Call,
    /// Time after which the attempt is [`Delivery::Lost`].
    pub timeout: Duration,
    /// Whether the sender has to open a new connection to the leader if no answer arrives.
    pub reconnects_if_lost: bool,
}

/// The outcome of one attempt to send a request to the Raft leader.
#[derive(Debug)]
pub enum Delivery<R = Response> {
    /// The server has answered.
    Answered(R),
    /// The request was not sent, for lack of a leader or a connection, so it had no effect.
    NotSent,
    /// The connection broke or timed out before the answer.
    Lost,
}

/// Why a request is not repeated any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RetryError {
    /// No leader has taken the request.
    #[error("no leader has taken the request")]
    NoLeader {
        /// The leader, if the last attempt got no connection to it.
        unreachable: Option<NodeId>,
    },
    /// The write may have been applied or not.
    #[error("no leader has confirmed the write")]
    InDoubt,
}

/// The retry state of one request to the leader. The methods' parameter `elapsed` is the time since
/// this value was created.
///
/// Call [`Self::next_attempt`], [`Self::on_delivery`] and [`Self::check_retry`] in this order. If
/// they yield neither a response nor an error, wait for [`LEADER_POLL_INTERVAL`] and repeat.
#[derive(Debug)]
pub struct LeaderRequest {
    ids: Arc<WriteIds>,
    caller: Caller,
    request: Request,
    /// The ID of the write. `None` if the request is a read.
    write: Option<OpenWrite>,
    attempt_timeout: Duration,
    deadline: Duration,
    /// When the latest attempt began.
    attempted: Duration,
    /// The leader to which the latest attempt was sent.
    leader: Option<KnownLeader>,
    unreachable: Option<NodeId>,
    /// Number of attempts that ended without telling whether the write was applied.
    doubts: u32,
    is_in_doubt: bool,
    is_repeated_read: bool,
    /// The leader and term of the last attempt that ended without telling whether the write was
    /// applied.
    unknown_from: Option<(NodeId, u64)>,
    /// How many attempts in a row at the leader `unknown_from` have ended with an unknown outcome.
    unknown_count: u32,
}

fn is_read(request: &Request) -> bool {
    match request {
        Request::Query { .. } | Request::Renew(_) => true,
        Request::Manage(request) => request.is_read(),
        _ => false,
    }
}

const fn is_idempotent(write: &Request) -> bool {
    matches!(
        write,
        Request::Remove(_) | Request::Write(Command::CreateSession(_) | Command::End { .. })
    )
}

impl LeaderRequest {
    /// Begins a request. Servers remember the result of a write until this value is dropped.
    pub fn new(
        ids: &Arc<WriteIds>,
        caller: Caller,
        mut request: Request,
        attempt_timeout: Duration,
    ) -> Self {
        Self {
            write: if is_read(&request) { None } else { Some(ids.begin(&mut request)) },
            ids: Arc::clone(ids),
            caller,
            request,
            attempt_timeout,
            deadline: LEADER_TIMEOUT,
            attempted: Duration::ZERO,
            leader: None,
            unreachable: None,
            doubts: 0,
            is_in_doubt: false,
            is_repeated_read: false,
            unknown_from: None,
            unknown_count: 0,
        }
    }

    /// Whether this request is a write that an earlier attempt may have applied.
    pub const fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    /// Whether this request is a blocking query.
    pub const fn is_blocking(&self) -> bool {
        matches!(self.request, Request::Query { after: Some(_), .. })
    }

    /// The next attempt to send. `None` if no leader is known at which the request is safe to try.
    /// The caller then passes [`Delivery::NotSent`] to `on_delivery`.
    pub fn next_attempt(
        &mut self,
        elapsed: Duration,
        leader: Option<KnownLeader>,
    ) -> Option<Transmit> {
        // Do not retry at a leader that ignores write IDs, because it could apply the write twice.
        let needs_id = self.is_in_doubt && !is_idempotent(&self.request);
        self.leader = leader.filter(|leader| leader.knows_write_ids || !needs_id);
        self.attempted = elapsed;
        let leader = self.leader?;
        let attempt = self.write.as_ref().map(|write| write.attempt(leader.term, self.doubts));
        let is_first_renewal = matches!(self.request, Request::Renew(_)) && !self.is_repeated_read;
        Some(Transmit {
            to: leader.id,
            call: Call { request: self.request.clone(), caller: self.caller.clone(), attempt },
            timeout: if is_first_renewal { RENEWAL_TIMEOUT } else { self.attempt_timeout },
            reconnects_if_lost: is_first_renewal,
        })
    }

    /// Handles the result of the latest attempt. Returns the response if it is final.
    ///
    /// # Errors
    /// Fails with [`RetryError::InDoubt`] if no retry can find out whether the write was applied.
    pub fn on_delivery(
        &mut self,
        elapsed: Duration,
        delivery: Delivery,
    ) -> Result<Option<Response>, RetryError> {
        let is_read = self.write.is_none();
        let is_old = !is_read && self.leader.is_some_and(|leader| !leader.knows_write_ids);
        let has_timed_out = elapsed.saturating_sub(self.attempted) >= self.attempt_timeout;
        self.unreachable = None;
        match delivery {
            // An old leader, which ignores write IDs, also answers `NotLeader` when it stops. The
            // write may still be applied then, so count the attempt as one with an unknown outcome.
            Delivery::Answered(Response::NotLeader) => self.doubts += u32::from(is_old),
            // `Busy` means no effect, but an earlier attempt may have had one.
            Delivery::Answered(Response::Busy) if self.is_in_doubt => {}
            Delivery::Answered(Response::Busy)
                if self.request.is_step_of_restore() && elapsed < WRITE_RETRY_TIMEOUT =>
            {
                self.deadline = elapsed + LEADER_TIMEOUT;
            }
            Delivery::NotSent => self.unreachable = self.leader.map(|leader| leader.id),
            Delivery::Lost if is_read && !self.is_repeated_read && !has_timed_out => {
                // Extend the deadline once, because noticing the dead connection may have used up
                // most of it.
                self.is_repeated_read = true;
                self.deadline = elapsed + LEADER_TIMEOUT;
            }
            Delivery::Answered(Response::Unknown) | Delivery::Lost if is_read => {}
            Delivery::Answered(Response::Unknown) | Delivery::Lost => {
                let lead = self.leader.map(|leader| (leader.id, leader.term));
                let is_same =
                    matches!(delivery, Delivery::Answered(_)) && self.unknown_from == lead;
                self.unknown_from = lead;
                self.unknown_count = if is_same { self.unknown_count + 1 } else { 1 };
                // For a management write (ACLs, intentions and so on), the leader puts the write ID
                // into the log. An old leader does not, so a retry could apply the write twice.
                let has_no_id = is_old && matches!(self.request, Request::Manage(_));
                if has_no_id || self.unknown_count >= MAX_UNKNOWN_RESPONSES {
                    return Err(RetryError::InDoubt);
                }
                self.doubts += 1;
                self.is_in_doubt = true;
                self.deadline = (elapsed + LEADER_TIMEOUT).min(WRITE_RETRY_TIMEOUT);
            }
            Delivery::Answered(response) => {
                self.ids.learn(&response);
                return Ok(Some(response));
            }
        }
        Ok(None)
    }

    /// Decides whether another attempt follows.
    ///
    /// # Errors
    /// Fails if the deadline has passed, or no leader can be elected.
    pub fn check_retry(
        &mut self,
        elapsed: Duration,
        status: ClusterStatus,
    ) -> Result<(), RetryError> {
        // Time spent blocking for a change, or waiting for the local server to load its file, does
        // not count against the deadline.
        let has_waited = self.is_blocking() && elapsed > self.attempted + LEADER_POLL_INTERVAL;
        if has_waited || status.is_loading {
            self.deadline = elapsed + LEADER_TIMEOUT;
        }
        if !status.cannot_elect && elapsed < self.deadline {
            Ok(())
        } else if self.is_in_doubt {
            Err(RetryError::InDoubt)
        } else {
            Err(RetryError::NoLeader { unreachable: self.unreachable })
        }
    }
}

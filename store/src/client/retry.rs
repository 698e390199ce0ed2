//! The retry rules for requests to the leader.
//!
//! If the leader is lost, reads are repeated at the next one. So are writes: they have
//! [IDs](crate::state::Name), by which that leader knows whether they were applied. Version 0.3.0
//! does not know that, so only idempotent writes are repeated there.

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
/// Time between two attempts.
pub const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time during which a write is repeated.
const WRITE_RETRY_TIMEOUT: Duration = REQUEST_TIMEOUT.saturating_add(LEADER_TIMEOUT);
/// Time after which the renewal of a session is repeated on a new connection. A firewall may have
/// forgotten the present one, and clients renew only 5 s before the shortest TTL ends.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of times that a leader has to say that it does not know what became of a write. One that
/// is about to stop says so for a moment.
const MAX_UNKNOWN_RESPONSES: u32 = 50;

/// The leader, as far as the driver knows. That may be outdated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KnownLeader {
    /// Its node ID.
    pub id: NodeId,
    /// Its Raft term.
    pub term: u64,
    /// Whether it speaks [`crate::versions::NAMES`], and so applies a repeated write once.
    pub knows_write_ids: bool,
}

/// What the driver knows about the chance that a leader appears.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterStatus {
    /// No leader can be elected, for example without a quorum.
    pub cannot_elect: bool,
    /// The server in this process still reads its file.
    pub is_loading: bool,
}

/// An attempt that the driver has to send.
#[derive(Debug)]
pub struct Transmit {
    /// The server.
    pub to: NodeId,
    /// What to send.
    pub call: Call,
    /// Time after which the attempt is [`Delivery::Lost`].
    pub timeout: Duration,
    /// Whether the driver has to open a new connection in that case.
    pub reconnects_if_lost: bool,
}

/// What became of one attempt.
#[derive(Debug)]
pub enum Delivery<R = Response> {
    /// The server has answered.
    Answered(R),
    /// The request had no effect.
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

/// A request to the leader, with all its attempts. `elapsed` is the time since its creation.
///
/// The driver calls [`Self::next_attempt`], [`Self::on_delivery`] and [`Self::check_retry`] in this
/// order. Until one has a result, it waits for [`LEADER_POLL_INTERVAL`] and begins again.
#[derive(Debug)]
pub struct LeaderRequest {
    ids: Arc<WriteIds>,
    caller: Caller,
    request: Request,
    /// `None`: it is a read.
    write: Option<OpenWrite>,
    attempt_timeout: Duration,
    deadline: Duration,
    /// When the latest attempt began.
    attempted: Duration,
    /// Where it went.
    leader: Option<KnownLeader>,
    unreachable: Option<NodeId>,
    /// Number of attempts that may have had an effect.
    doubts: u32,
    is_in_doubt: bool,
    is_repeated_read: bool,
    /// The leader and term that have last left the write in doubt, and how often in a row.
    unknown: (Option<(NodeId, u64)>, u32),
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
            write: (!is_read(&request)).then(|| ids.begin(&mut request)),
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
            unknown: (None, 0),
        }
    }

    /// Whether it is a write that an earlier attempt may have applied.
    pub const fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    /// Whether it is a blocking query.
    pub const fn is_blocking(&self) -> bool {
        matches!(self.request, Request::Query { after: Some(_), .. })
    }

    /// What to send now. `None`: nothing, which counts as [`Delivery::NotSent`].
    pub fn next_attempt(
        &mut self,
        elapsed: Duration,
        leader: Option<KnownLeader>,
    ) -> Option<Transmit> {
        // An older leader would apply the write a second time.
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

    /// Takes what became of the attempt. Returns the response if it is final.
    ///
    /// # Errors
    /// No server will ever know what became of the write.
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
            // Older leaders also say so when they stop, whatever becomes of the write.
            Delivery::Answered(Response::NotLeader) => self.doubts += u32::from(is_old),
            Delivery::NotSent => self.unreachable = self.leader.map(|leader| leader.id),
            Delivery::Lost if is_read && !self.is_repeated_read && !has_timed_out => {
                // It takes seconds to notice that a connection is dead.
                (self.is_repeated_read, self.deadline) = (true, elapsed + LEADER_TIMEOUT);
            }
            Delivery::Answered(Response::Unknown) | Delivery::Lost if is_read => {}
            Delivery::Answered(Response::Unknown) | Delivery::Lost => {
                let lead = self.leader.map(|leader| (leader.id, leader.term));
                let is_same = matches!(delivery, Delivery::Answered(_)) && self.unknown.0 == lead;
                self.unknown = (lead, if is_same { self.unknown.1 + 1 } else { 1 });
                // An older leader has written no ID.
                let has_no_id = is_old && matches!(self.request, Request::Manage(_));
                if has_no_id || self.unknown.1 >= MAX_UNKNOWN_RESPONSES {
                    return Err(RetryError::InDoubt);
                }
                (self.doubts, self.is_in_doubt) = (self.doubts + 1, true);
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
    /// The time is over, or no leader can be elected.
    pub fn check_retry(
        &mut self,
        elapsed: Duration,
        status: ClusterStatus,
    ) -> Result<(), RetryError> {
        // It was waiting for a change when the leader was lost, or for the disk of this server.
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

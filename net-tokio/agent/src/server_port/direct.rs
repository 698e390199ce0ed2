//! The short way of plain KV requests: from the connection to the Raft server, and back.
//!
//! Other requests get a task each, which checks them, and waits with a timeout. For a KV request,
//! that task would cost the leader about as much as the request itself. The Raft server checks such
//! a request alone, and ends its wait by itself, so it can put the response straight into the
//! connection's queue.
//!
//! Invariant: each request gets exactly one response, because only a response frees the request's
//! room in the sender's window of writes.

use store::{
    access::Sender,
    server::{self, Call},
    state::{Command, Query},
};
use tokio::sync::mpsc::{self, OwnedPermit};

use super::requests::without_false_ack;
use crate::{
    local_server::{LocalServer, RemoteRequest, ReplyTo},
    rpc::message::Response,
};

/// A response, and the number of its request.
pub(super) type Numbered = (u64, Response);

/// Capacity of a connection's queue of responses. A request on the short way holds its place there
/// from the start.
pub(super) const MAX_QUEUED_RESPONSES: usize = 1024;
/// The places in that queue that the short way leaves free. Otherwise, writes that wait under
/// overload would hold up the responses to all other requests.
const SPARE_PLACES: usize = 64;

/// The places that a request needs for the short way.
pub(super) struct Places {
    request: OwnedPermit<RemoteRequest>,
    response: OwnedPermit<Numbered>,
}

/// Whether a request needs no check outside the Raft server, and waits for no change.
fn is_plain(request: &server::Request) -> bool {
    match request {
        server::Request::Write(Command::Keys(_)) => !request.needs_vetting(),
        server::Request::Query { query: Query::Key(_), is_stale: false, after: None, .. } => true,
        _ => false,
    }
}

impl Places {
    /// `None` if the request has to go the usual way.
    pub(super) fn reserve(
        call: &Call,
        local: &LocalServer,
        responses: &mpsc::Sender<Numbered>,
    ) -> Option<Self> {
        if !is_plain(&call.request) || responses.capacity() <= SPARE_PLACES {
            return None;
        }
        let request = local.reserve_remote()?;
        let response = responses.clone().try_reserve_owned().ok()?;
        Some(Self { request, response })
    }

    pub(super) fn submit(self, number: u64, sender: Sender, call: Call) {
        let call = without_false_ack(&sender, call);
        let mut owed = Owed { number, place: Some(self.response) };
        let reply = ReplyTo::Callback(Box::new(move |response| owed.send(response)));
        self.request.send((sender, call, reply));
    }
}

/// A response that the connection has yet to get.
struct Owed {
    number: u64,
    place: Option<OwnedPermit<Numbered>>,
}

impl Owed {
    fn send(&mut self, response: server::Response) {
        if let Some(place) = self.place.take() {
            place.send((self.number, response.into()));
        }
    }
}

/// If the server stops without a response, it may still have carried the request out.
impl Drop for Owed {
    fn drop(&mut self) {
        self.send(server::Response::Unknown);
    }
}

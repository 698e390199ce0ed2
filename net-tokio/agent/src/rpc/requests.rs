//! Sends requests on one connection to a server, and matches the responses to them.
//!
//! Writes pass a [`Backlog`], so the connection holds only a window of them. Reads and session
//! renewals then wait for no more than that window, and excess writes never use the network.
//!
//! A blocking query whose caller has gone is cancelled, because the server would otherwise keep it
//! for up to ten minutes.

use std::{collections::BTreeMap, io, sync::Mutex, time::Duration};

use quorate_host::sync::Lock as _;
use store::server::{self, Backlog, Call, Turn};
use tokio::{
    sync::{Notify, mpsc, oneshot},
    time::{Instant, sleep, sleep_until},
};

use crate::rpc::{
    link::{Reader, Writer},
    message::{Request, Response, decode_response, encode_cancel, encode_request},
};

/// Time between checks for writes that have waited too long, and for callers that have given up.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time between searches for blocking queries whose callers have gone.
const CANCEL_INTERVAL: Duration = Duration::from_secs(1);

/// A request, and where its response goes.
pub(super) type Submitted = (Request, oneshot::Sender<Response>);

/// A request that was sent.
struct Sent {
    reply: oneshot::Sender<Response>,
    /// The room that a write takes in the backlog's window.
    weight: Option<usize>,
    may_block: bool,
}

/// The requests of a connection that have no response yet.
struct Open {
    began: Instant,
    expired_at: Duration,
    backlog: Backlog<Submitted>,
    last_number: u64,
    sent: BTreeMap<u64, Sent>,
    /// When to look for abandoned queries next. `None` while no blocking query is open.
    cancel_at: Option<Instant>,
}

const fn call_of(request: &Request) -> Option<&Call> {
    match request {
        Request::Store(call) | Request::Forward(_, call) => Some(call),
        _ => None,
    }
}

impl Open {
    /// Takes a new request. Returns its encoding, unless it has to wait.
    fn submit(&mut self, submitted: Submitted) -> Option<Vec<u8>> {
        let now = self.began.elapsed();
        if let Some(call) = call_of(&submitted.0)
            && let Some(weight) = call.weight()
            && self.backlog.must_wait(now, weight)
        {
            self.backlog.push(now, call.origin(), weight, submitted);
            return None;
        }
        Some(self.begin(submitted))
    }

    /// The encoding of the next write whose wait is over.
    fn next_admitted(&mut self) -> Option<Vec<u8>> {
        let now = self.began.elapsed();
        if now >= self.expired_at + POLL_INTERVAL {
            self.expired_at = now;
            self.backlog.expire(now);
        }
        loop {
            match self.backlog.poll(now)? {
                Turn::Admitted((_, reply)) if reply.is_closed() => {}
                Turn::Admitted(submitted) => return Some(self.begin(submitted)),
                Turn::Refused((_, reply)) => drop(reply.send(server::Response::Busy.into())),
            }
        }
    }

    fn begin(&mut self, (request, reply): Submitted) -> Vec<u8> {
        let weight = call_of(&request).and_then(Call::weight);
        if let Some(weight) = weight {
            self.backlog.begin(weight);
        }
        self.last_number += 1;
        let may_block = request.may_block();
        if may_block {
            self.cancel_at.get_or_insert_with(|| Instant::now() + CANCEL_INTERVAL);
        }
        self.sent.insert(self.last_number, Sent { reply, weight, may_block });
        encode_request(self.last_number, &request)
    }

    fn finish(&mut self, number: u64, response: Response) {
        let Some(Sent { reply, weight, .. }) = self.sent.remove(&number) else { return };
        if let Some(weight) = weight {
            self.backlog.finish(self.began.elapsed(), weight);
        }
        // Sending fails if the client has stopped waiting.
        let _ = reply.send(response);
    }

    /// Forgets the blocking queries whose callers have gone, and returns their numbers.
    fn take_abandoned(&mut self) -> Vec<u64> {
        let now = Instant::now();
        if self.cancel_at.is_none_or(|at| now < at) {
            return Vec::new();
        }
        let is_abandoned = |_: &u64, sent: &mut Sent| sent.may_block && sent.reply.is_closed();
        let abandoned = self.sent.extract_if(.., is_abandoned).map(|(number, _)| number).collect();
        let has_queries = self.sent.values().any(|sent| sent.may_block);
        self.cancel_at = has_queries.then_some(now + CANCEL_INTERVAL);
        abandoned
    }

    const fn has_backlog(&self) -> bool {
        self.backlog.waiting_bytes() > 0
    }

    fn is_needed(&self) -> bool {
        self.has_backlog() || self.sent.values().any(|sent| !sent.reply.is_closed())
    }
}

/// Sends requests and receives answers, until the connection breaks or nobody needs it.
/// `may_cancel` says whether the server tolerates the message that cancels a query.
/// `outdated` completes when the connection must close without waiting for pending responses.
pub(super) async fn run(
    mut rd: Reader,
    wr: Writer,
    requests: mpsc::Receiver<Submitted>,
    may_cancel: bool,
    outdated: impl Future<Output = ()>,
) {
    let open = Mutex::new(Open {
        began: Instant::now(),
        expired_at: Duration::ZERO,
        backlog: Backlog::default(),
        last_number: 0,
        sent: BTreeMap::new(),
        cancel_at: None,
    });
    let room = Notify::new();
    let receive = async {
        while let Some((number, response)) =
            rd.receive().await.ok().and_then(|bytes| decode_response(&bytes))
        {
            let mut open = open.locked();
            open.finish(number, response);
            if open.has_backlog() {
                room.notify_one();
            }
        }
    };
    let exchange = async {
        tokio::select! {
            () = receive => {}
            _ = send(wr, requests, may_cancel, &open, &room) => {}
        }
    };
    // Returning drops `open`, which tells all pending requests that the connection is gone.
    tokio::select! {
        // An outdated connection must send nothing more: it may be too weak for the next request.
        biased;
        () = outdated => {}
        () = exchange => {}
    }
}

/// `room` is notified when a response may have made room for a waiting write.
async fn send(
    mut wr: Writer,
    mut requests: mpsc::Receiver<Submitted>,
    may_cancel: bool,
    open: &Mutex<Open>,
    room: &Notify,
) -> io::Result<()> {
    // The request queue closes when a newer connection takes over. This connection then stays open
    // while callers still wait for responses on it.
    let mut is_replaced = false;
    while !is_replaced || open.locked().is_needed() {
        let polls = is_replaced || open.locked().has_backlog();
        let cancel_at = open.locked().cancel_at;
        let mut new = None;
        tokio::select! {
            biased;
            received = requests.recv(), if !is_replaced => {
                is_replaced = received.is_none();
                new = received;
            }
            () = room.notified(), if polls => {}
            () = sleep(POLL_INTERVAL), if polls => {}
            () = sleep_until(cancel_at.unwrap_or_else(Instant::now)), if cancel_at.is_some() => {}
        }
        let abandoned = open.locked().take_abandoned();
        if may_cancel {
            for number in abandoned {
                wr.send(encode_cancel(number)).await?;
            }
        }
        // Take all new requests before the next waiting write, so that each caller gets its turn.
        let queued = (0..requests.len()).map_while(|_| requests.try_recv().ok());
        for submitted in Vec::from_iter(new.into_iter().chain(queued)) {
            let Some(bytes) = open.locked().submit(submitted) else { continue };
            wr.send(bytes).await?;
        }
        let admitted = Vec::from_iter(std::iter::from_fn(|| open.locked().next_admitted()));
        for bytes in admitted {
            wr.send(bytes).await?;
        }
        wr.flush().await?;
    }
    Ok(())
}

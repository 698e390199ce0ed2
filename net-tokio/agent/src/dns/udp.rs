//! DNS over UDP.
//!
//! Where the operating system can receive and send datagrams in batches, a socket moves to its own
//! thread at its first query. The thread needs two system calls per batch, and does not wait for
//! the rest of the agent. A thread that gets a full batch wakes a further thread, which helps until
//! the queue is empty.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use hickory_server::net::xfer::Protocol;
use quorate_base::relay::Relay;
use quorate_host::{
    net::{Batch, BatchSocket, DatagramSocket, Received},
    thread::{self, Worker},
};
use tokio::{runtime::Handle, sync::mpsc, task::JoinSet, time::sleep};
use tracing::debug;

use super::{
    packet::{ERROR_BACKOFF, MAX_QUERY_BYTES, PendingReply, reply_to},
    responder::Responder,
};

/// Maximum number of threads per socket. More would only contend for the socket's queue.
const MAX_THREADS: usize = 4;
/// Maximum number of queries that wait for other DNS servers. It is also the capacity of the queue
/// that hands such queries from the receiving threads to the event loop. The threads drop queries
/// when that queue is full.
const MAX_PENDING: usize = 1024;

pub(super) async fn serve_udp(
    socket: DatagramSocket,
    responder: Arc<Responder>,
    relay: Option<Arc<Relay>>,
) {
    // Wait for the first query. An error can be ignored, because it recurs when the socket is read.
    let _ = socket.readable().await;
    let (pending, mut replies) = mpsc::channel(MAX_PENDING);
    let threads = socket.for_batches().and_then(|socket| {
        let shared = Arc::new(Shared {
            socket,
            responder: Arc::clone(&responder),
            relay: relay.clone(),
            pending,
            runtime: Handle::current(),
            max_threads: thread::parallelism().min(MAX_THREADS),
            is_stopped: AtomicBool::new(false),
        });
        Ok(Threads { _first: shared.spawn(1)?, shared })
    });
    let Ok(threads) = threads else {
        return serve_on_event_loop(Arc::new(socket), responder, relay).await;
    };
    drop(socket);
    let mut forwards = JoinSet::new();
    while let Some((reply, query)) = replies.recv().await {
        while forwards.try_join_next().is_some() {}
        if forwards.len() >= MAX_PENDING {
            forwards.join_next().await;
        }
        let shared = Arc::downgrade(&threads.shared);
        forwards.spawn(async move {
            let bytes = reply.await;
            if !bytes.is_empty()
                && let Some(shared) = shared.upgrade()
                && let Err(error) = shared.socket.try_reply(&bytes, query)
            {
                log_unsent(error, query);
            }
        });
    }
}

/// The worker threads that serve one UDP socket. Dropping this ends them, and closes the socket.
struct Threads {
    shared: Arc<Shared>,
    _first: Worker,
}

struct Shared {
    socket: BatchSocket,
    responder: Arc<Responder>,
    relay: Option<Arc<Relay>>,
    pending: mpsc::Sender<(PendingReply, Received)>,
    runtime: Handle,
    max_threads: usize,
    is_stopped: AtomicBool,
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        self.shared.socket.interrupt();
    }
}

impl Shared {
    fn spawn(self: &Arc<Self>, number: usize) -> io::Result<Worker> {
        let shared = Arc::clone(self);
        Worker::spawn("dns", move || shared.serve(number))
    }

    fn serve(self: &Arc<Self>, number: usize) {
        let _runtime = self.runtime.enter();
        let mut batch = Batch::new(MAX_QUERY_BYTES);
        let mut next = None::<Worker>;
        loop {
            let received = batch.receive(&self.socket, number == 1);
            if self.is_stopped.load(Ordering::SeqCst) {
                return;
            }
            match (received, &next) {
                (Ok(true), Some(next)) => next.wake(),
                (Ok(true), None) if number < self.max_threads => next = self.spawn(number + 1).ok(),
                (Ok(_), _) => {}
                (Err(_), _) if number > 1 => Worker::pause(None),
                (Err(error), _) if error.kind() == io::ErrorKind::Interrupted => {}
                (Err(error), _) => {
                    debug!(text.error = %error, "cannot read DNS socket");
                    Worker::pause(Some(ERROR_BACKOFF));
                }
            }
            self.answer(&mut batch);
            batch.send(&self.socket, log_unsent);
        }
    }

    fn answer(&self, batch: &mut Batch) {
        let mut state = None;
        for (packet, query, out) in batch.requests().filter(|(_, got, _)| got.from.port() != 0) {
            let state = state.get_or_insert_with(|| self.responder.state());
            let relay = self.relay.as_ref();
            let answer = || reply_to(state, relay, packet, query.from, Protocol::Udp, out);
            match catch_unwind(AssertUnwindSafe(answer)) {
                Ok(Some(reply)) => drop(self.pending.try_send((reply, query))),
                Ok(None) => {}
                // A panic drops only this query, and the thread keeps serving.
                Err(_) => out.clear(),
            }
        }
    }
}

async fn serve_on_event_loop(
    socket: Arc<DatagramSocket>,
    responder: Arc<Responder>,
    relay: Option<Arc<Relay>>,
) {
    let mut forwards = JoinSet::new();
    let mut buf = vec![0; MAX_QUERY_BYTES];
    let mut out = Vec::new();
    loop {
        while forwards.try_join_next().is_some() {}
        let got = match socket.recv(&mut buf).await {
            Ok(got) if got.from.port() == 0 => continue,
            Ok(got) => got,
            Err(error) => {
                debug!(text.error = %error, "cannot read DNS socket");
                sleep(ERROR_BACKOFF).await;
                continue;
            }
        };
        let packet = &buf[..got.len];
        out.clear();
        if let Some(reply) =
            reply_to(&responder.state(), relay.as_ref(), packet, got.from, Protocol::Udp, &mut out)
        {
            let socket = Arc::clone(&socket);
            forwards.spawn(async move { send(&socket, &reply.await, got).await });
        }
        send(&socket, &out, got).await;
    }
}

/// Replies to `query` from the address to which it was sent.
async fn send(socket: &DatagramSocket, bytes: &[u8], query: Received) {
    if !bytes.is_empty()
        && let Err(error) = socket.send(bytes, query.from, query.to).await
    {
        log_unsent(error, query);
    }
}

fn log_unsent(error: io::Error, query: Received) {
    debug!(text.error = %error, text.client = %query.from, "cannot send DNS reply");
}

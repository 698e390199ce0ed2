//! Streams between members. Each has a task that copies bytes between its socket and the driver.
//!
//! Limits: the number of accepted streams, in total and per remote address, the data on its way to
//! the driver, and the data that waits to be sent, per stream and in total. If the driver is slow,
//! the remote ends have to wait.
//! The node decides when to close an idle stream.
//!
//! Invariant: the node receives no input of a stream after `Close`, `Abort` or `Failed`.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use quorate_base::{
    counters::{IoCounters, count},
    limit::{ConnectionLimit, Permit},
    transport::{Listener, Net, stream_error},
};
use quorate_core::{StreamError, StreamId};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf},
    sync::mpsc,
    task::{JoinSet, yield_now},
    time::{sleep, timeout},
};

/// Maximum number of received chunks, from all streams, that are queued for the driver.
const MAX_QUEUED_CHUNKS: usize = 64;
/// Size of a stream's read buffer until data first arrives. It is small to keep idle streams cheap.
const FIRST_CHUNK_BYTES: usize = 512;
/// Size of a stream's read buffer once data has arrived.
const CHUNK_BYTES: usize = 16 << 10;
/// Maximum bytes queued on one stream, on top of the size of the member list and the catalog.
const STREAM_BYTES: usize = 16 << 20;
/// Maximum bytes queued on all streams together, on top of twice the size of the catalog and
/// [`CONCURRENT_LISTS`] member lists.
const TOTAL_BYTES: usize = 64 << 20;
/// Number of full member lists that may wait to be sent at the same time. Each joining agent is
/// sent one, and many may join together.
const CONCURRENT_LISTS: usize = 8;
/// Time that a closing stream gets to send its queued data, for each [`FLUSH_BYTES`] of that data,
/// rounded up.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
const FLUSH_BYTES: usize = 2 << 20;
/// Time that a closing stream, after sending its data, waits for the remote end to close. Closing
/// earlier could reset the connection and lose data.
const LINGER: Duration = Duration::from_secs(1);
/// Pause after a failed accept, for example because of too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) enum Input {
    /// A remote member has connected.
    Accepted {
        from: SocketAddr,
    },
    /// An outgoing connection is open.
    Connected,
    Data(Vec<u8>),
    /// The remote end sends no more data.
    Finished,
    /// The stream has failed, and its task has ended.
    Failed(StreamError),
}

/// A message from a stream's task to the gossip driver. The first message of an accepted stream
/// carries the channel (`Link`) through which the driver writes to that stream.
type Message = (StreamId, Input, Option<Link>);

#[derive(Debug)]
enum Output {
    Write(Vec<u8>),
    Close,
}

/// The channel through which the gossip driver has a stream's task write or close, with the count
/// of queued bytes. Dropping it aborts the stream.
#[derive(Debug)]
struct Link {
    outputs: mpsc::UnboundedSender<Output>,
    waiting: Arc<Waiting>,
}

/// Counts the bytes that wait to be sent, on one stream and on all.
#[derive(Debug)]
struct Waiting {
    here: AtomicUsize,
    all: Arc<AtomicUsize>,
}

impl Waiting {
    /// Counts `n` more queued bytes, and returns `false` if a limit is exceeded. The limits grow
    /// with `catalog` and `list`, the sizes of the catalog and the member list in bytes.
    fn add(&self, n: usize, catalog: usize, list: usize) -> bool {
        let here = self.here.fetch_add(n, Ordering::Relaxed) + n;
        let all = self.all.fetch_add(n, Ordering::Relaxed) + n;
        here <= STREAM_BYTES + catalog + list
            && all <= TOTAL_BYTES + 2 * catalog + CONCURRENT_LISTS * list
    }

    fn remove(&self, n: usize) {
        self.here.fetch_sub(n, Ordering::Relaxed);
        self.all.fetch_sub(n, Ordering::Relaxed);
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.all.fetch_sub(*self.here.get_mut(), Ordering::Relaxed);
    }
}

/// What the tasks of all streams share.
#[derive(Clone, Debug)]
struct Shared {
    inputs: mpsc::Sender<Message>,
    waiting: Arc<AtomicUsize>,
    io: Arc<IoCounters>,
}

impl Shared {
    /// Creates the channels of a new stream. Returns the gossip driver's end and the end for the
    /// task that serves the socket.
    fn link(&self, id: StreamId) -> (Link, Task) {
        let (sender, outputs) = mpsc::unbounded_channel();
        let waiting = Arc::new(Waiting { here: 0.into(), all: Arc::clone(&self.waiting) });
        let link = Link { outputs: sender, waiting: Arc::clone(&waiting) };
        (link, Task { id, inputs: self.inputs.clone(), outputs, waiting })
    }
}

#[derive(Debug)]
pub(super) struct Streams<N: Net> {
    net: N,
    links: BTreeMap<StreamId, Link>,
    shared: Shared,
    inputs: mpsc::Receiver<Message>,
    tasks: JoinSet<()>,
    /// Size of the catalog in bytes. It raises the send limits, because a new member is sent all of
    /// it.
    pub(super) catalog_bytes: usize,
    /// Size of the member list in bytes. It raises the send limits, because a join sends all of it.
    pub(super) list_bytes: usize,
}

impl<N: Net> Streams<N> {
    /// Starts accepting streams, at most `accepted_max` at the same time. `net` opens new ones.
    pub(super) fn start(
        net: N,
        listener: N::Listener,
        accepted_max: usize,
        io: Arc<IoCounters>,
    ) -> Self {
        let (sender, inputs) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let shared = Shared { inputs: sender, waiting: Arc::default(), io };
        let mut tasks = JoinSet::new();
        tasks.spawn(accept_loop::<N>(listener, ConnectionLimit::new(accepted_max), shared.clone()));
        Self { net, links: BTreeMap::new(), shared, inputs, tasks, catalog_bytes: 0, list_bytes: 0 }
    }

    /// The next input of an open stream, if there is one.
    pub(super) fn try_next(&mut self) -> Option<(StreamId, Input)> {
        // Remove the results of finished tasks.
        while self.tasks.try_join_next().is_some() {}
        loop {
            let message = self.inputs.try_recv().ok()?;
            if let Some(next) = self.admit(message) {
                return Some(next);
            }
        }
    }

    /// Waits for the next input of an open stream. Cancel safe.
    pub(super) async fn next(&mut self) -> (StreamId, Input) {
        while let Some(message) = self.inputs.recv().await {
            if let Some(next) = self.admit(message) {
                return next;
            }
        }
        // Never reached: the channel cannot close, because `self` holds one of its senders.
        std::future::pending().await
    }

    /// Tracks which streams are open, and drops input of a stream that was closed or aborted.
    fn admit(&mut self, (id, input, link): Message) -> Option<(StreamId, Input)> {
        self.links.extend(link.map(|link| (id, link)));
        let is_open = match input {
            Input::Failed(_) => self.links.remove(&id).is_some(),
            _ => self.links.contains_key(&id),
        };
        is_open.then_some((id, input))
    }

    /// Starts a task that opens the stream `id` to `to`. Its result arrives as `Input::Connected`
    /// or `Input::Failed`.
    pub(super) fn open(&mut self, id: StreamId, to: SocketAddr) {
        let (link, task) = self.shared.link(id);
        self.links.insert(id, link);
        self.tasks.spawn(run_opened(self.net.clone(), to, task));
    }

    /// Queues data to send.
    ///
    /// # Errors
    /// Fails, and aborts the stream, if too much data is queued because the peer does not read.
    pub(super) fn write(&mut self, id: StreamId, bytes: Vec<u8>) -> Result<(), StreamError> {
        let Some(link) = self.links.get(&id) else { return Ok(()) };
        if !link.waiting.add(bytes.len(), self.catalog_bytes, self.list_bytes) {
            count(&self.shared.io.io_streams_stalled);
            self.abort(id);
            return Err(StreamError::TimedOut);
        }
        // Sending fails if the stream's task has ended, which it reports with `Input::Failed`.
        let _ = link.outputs.send(Output::Write(bytes));
        Ok(())
    }

    /// Closes a stream after sending the queued data.
    pub(super) fn close(&mut self, id: StreamId) {
        if let Some(link) = self.links.remove(&id) {
            let _ = link.outputs.send(Output::Close);
        }
    }

    /// Resets a stream immediately. Queued data is lost.
    pub(super) fn abort(&mut self, id: StreamId) {
        self.links.remove(&id);
    }

    /// Stops all tasks. Streams that are closing have `limit` to finish.
    pub(super) async fn finish(mut self, limit: Duration) {
        self.links.clear();
        self.inputs.close();
        let _ = timeout(limit, async { while self.tasks.join_next().await.is_some() {} }).await;
        self.tasks.shutdown().await;
    }
}

async fn accept_loop<N: Net>(mut listener: N::Listener, limit: ConnectionLimit, shared: Shared) {
    let Shared { inputs, io, .. } = &shared;
    let mut tasks = JoinSet::new();
    let mut n = 0;
    loop {
        while tasks.try_join_next().is_some() {}
        let accepted = tokio::select! {
            biased;
            () = inputs.closed() => break,
            accepted = listener.accept() => accepted,
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(e) => {
                if io.io_accept_errors.fetch_add(1, Ordering::Relaxed) == 0 {
                    tracing::warn!(
                        error = %e,
                        "cannot accept a gossip stream: {e} (further errors only increase the \
                         counter io_accept_errors)"
                    );
                }
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Some(permit) = limit.admit(from.ip()) else {
            count(&io.io_streams_refused);
            N::abort(stream);
            continue;
        };
        let (link, task) = shared.link(StreamId::accepted(n));
        n += 1;
        tasks.spawn(run_accepted::<N>(listener.screen(stream), from, link, task, permit));
    }
    drop(listener);
    while tasks.join_next().await.is_some() {}
}

/// The channels of a stream's task.
struct Task {
    id: StreamId,
    inputs: mpsc::Sender<Message>,
    outputs: mpsc::UnboundedReceiver<Output>,
    waiting: Arc<Waiting>,
}

impl Task {
    /// Sends input to the driver. Returns `false` if the driver has stopped.
    async fn tell(&self, input: Input) -> bool {
        self.inputs.send((self.id, input, None)).await.is_ok()
    }
}

async fn run_accepted<N: Net>(
    screened: impl Future<Output = Option<N::Stream>>,
    from: SocketAddr,
    link: Link,
    task: Task,
    _permit: Permit,
) {
    let stream = tokio::select! {
        biased;
        stream = screened => stream,
        () = task.inputs.closed() => None,
    };
    let Some(stream) = stream else { return };
    if task.inputs.send((task.id, Input::Accepted { from }, Some(link))).await.is_ok() {
        Pump::<N>::run(stream, task, Vec::new(), false).await;
    }
}

async fn run_opened<N: Net>(net: N, to: SocketAddr, mut task: Task) {
    let mut early = Vec::new();
    let mut close = false;
    let mut connect = std::pin::pin!(net.connect(to));
    let connected = loop {
        tokio::select! {
            biased;
            output = task.outputs.recv(), if !close => match output {
                Some(Output::Write(bytes)) if bytes.is_empty() => {}
                Some(Output::Write(bytes)) => early.push(bytes),
                Some(Output::Close) => close = true,
                None => return,
            },
            connected = &mut connect => break connected,
        }
    };
    match connected {
        Ok(stream) => {
            if task.tell(Input::Connected).await {
                Pump::<N>::run(stream, task, early, close).await;
            }
        }
        Err(e) => _ = task.tell(Input::Failed(stream_error(&e, true))).await,
    }
}

/// Copies data between a connected stream and the driver.
struct Pump<N: Net> {
    rd: ReadHalf<N::Stream>,
    wr: WriteHalf<N::Stream>,
    task: Task,
    queue: VecDeque<Vec<u8>>,
    /// Number of bytes already sent from the first entry of the queue.
    written: usize,
}

enum End {
    /// Close the stream after sending the queued data.
    Closed,
    /// Reset the connection.
    Abort,
    Broken(io::Error),
}

impl<N: Net> Pump<N> {
    /// Runs a connected stream to its end. `early` is data that the driver queued during the
    /// connect, and `is_closed` says whether it has already closed the stream.
    async fn run(stream: N::Stream, task: Task, early: Vec<Vec<u8>>, is_closed: bool) {
        let (rd, wr) = tokio::io::split(stream);
        let mut pump = Self { rd, wr, task, queue: early.into(), written: 0 };
        let end = if is_closed { End::Closed } else { pump.exchange().await };
        let parts = pump.task.waiting.here.load(Ordering::Relaxed) / FLUSH_BYTES + 1;
        let limit = FLUSH_TIMEOUT * u32::try_from(parts).unwrap_or(1);
        match end {
            End::Closed if matches!(timeout(limit, pump.flush()).await, Ok(Ok(()))) => {
                let _ = timeout(LINGER, pump.read_to_end()).await;
            }
            End::Closed | End::Abort => N::abort(pump.rd.unsplit(pump.wr)),
            End::Broken(e) => _ = pump.task.tell(Input::Failed(stream_error(&e, false))).await,
        }
    }

    /// Copies data in both directions until the driver ends the stream or it fails.
    async fn exchange(&mut self) -> End {
        let mut buf = vec![0; FIRST_CHUNK_BYTES];
        // The number of bytes read into `buf` but not yet passed to the driver. `Some(0)` means
        // EOF.
        let mut received = None;
        let mut is_finished = false;
        // Clone the sender, so that the permit from `inputs.reserve()` below does not borrow
        // `self`.
        let inputs = self.task.inputs.clone();
        loop {
            let head = self.queue.front().map_or(&[][..], |b| &b[self.written..]);
            tokio::select! {
                biased;
                output = self.task.outputs.recv() => match output {
                    Some(Output::Write(bytes)) if bytes.is_empty() => {}
                    Some(Output::Write(bytes)) => self.queue.push_back(bytes),
                    Some(Output::Close) => return End::Closed,
                    None => return End::Abort,
                },
                done = self.wr.write(head), if !head.is_empty() => match done {
                    Ok(0) => return End::Broken(io::ErrorKind::WriteZero.into()),
                    Ok(n) => self.wrote(n),
                    Err(e) => return End::Broken(e),
                },
                room = inputs.reserve(), if received.is_some() => {
                    let Ok(room) = room else { return End::Abort };
                    if let Some(n @ 1..) = received.take() {
                        room.send((self.task.id, Input::Data(buf[..n].to_vec()), None));
                        buf.resize(CHUNK_BYTES, 0);
                        if n == CHUNK_BYTES {
                            // A transfer must not fill the queue that probes pass, too.
                            yield_now().await;
                        }
                    } else {
                        room.send((self.task.id, Input::Finished, None));
                        is_finished = true;
                    }
                }
                got = self.rd.read(&mut buf), if received.is_none() && !is_finished => match got {
                    Ok(n) => received = Some(n),
                    Err(e) => return End::Broken(e),
                },
            }
        }
    }

    fn wrote(&mut self, n: usize) {
        self.task.waiting.remove(n);
        self.written += n;
        if self.queue.front().is_some_and(|b| self.written >= b.len()) {
            self.queue.pop_front();
            self.written = 0;
        }
    }

    async fn flush(&mut self) -> io::Result<()> {
        for bytes in std::mem::take(&mut self.queue) {
            self.wr.write_all(&bytes[self.written..]).await?;
            self.written = 0;
        }
        self.wr.shutdown().await
    }

    /// Reads and discards data until the remote end closes.
    async fn read_to_end(&mut self) {
        let mut sink = [0; 1024];
        while matches!(self.rd.read(&mut sink).await, Ok(n) if n > 0) {}
    }
}

#[cfg(test)]
mod tests;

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
    task::JoinSet,
    time::{sleep, timeout},
};

/// Number of chunks that can wait for the driver.
const MAX_QUEUED_CHUNKS: usize = 64;
/// Size of the first chunk of a stream. Idle streams need no more memory.
const FIRST_CHUNK_BYTES: usize = 512;
/// Size of the following chunks.
const CHUNK_BYTES: usize = 16 << 10;
/// Maximum data waiting to be sent on one stream, besides all members, services and checks.
const STREAM_BYTES: usize = 16 << 20;
/// Maximum data waiting to be sent on all streams together, besides twice the services and checks,
/// and [`CONCURRENT_LISTS`] member lists.
const TOTAL_BYTES: usize = 64 << 20;
/// A join storm needs eight.
const CONCURRENT_LISTS: usize = 8;
/// Time after `Close` to send the queued data, and again for each [`FLUSH_BYTES`] of it.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
const FLUSH_BYTES: usize = 2 << 20;
/// Time to wait afterwards for the remote end to close. An earlier close could reset the connection
/// and lose data.
const LINGER: Duration = Duration::from_secs(1);
/// Pause after a failed accept, for example because of too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// An event on a stream.
#[derive(Debug)]
pub(super) enum Input {
    /// A remote member has connected.
    Accepted { from: SocketAddr },
    /// An outgoing connection is open.
    Connected,
    /// Received data.
    Data(Vec<u8>),
    /// The remote end sends no more data.
    Finished,
    /// The stream has failed, and its task has ended.
    Failed(StreamError),
}

/// A message from a stream's task to the driver.
#[derive(Debug)]
enum Message {
    /// The first message of an accepted stream, with the link to its task.
    Accepted(SocketAddr, Link),
    /// Any other message.
    Input(Input),
}

#[derive(Debug)]
enum Output {
    Write(Vec<u8>),
    Close,
    Abort,
}

/// The driver's link to a stream's task. Dropping it aborts the stream.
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
    /// Adds `n` bytes. Returns `false` if a limit is exceeded. `catalog`: the size of all services
    /// and checks. `list`: that of the member list.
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

fn link(all: &Arc<AtomicUsize>) -> (Link, mpsc::UnboundedReceiver<Output>, Arc<Waiting>) {
    let (outputs, rx) = mpsc::unbounded_channel();
    let waiting = Arc::new(Waiting { here: AtomicUsize::new(0), all: Arc::clone(all) });
    (Link { outputs, waiting: Arc::clone(&waiting) }, rx, waiting)
}

/// All streams of the driver.
#[derive(Debug)]
pub(super) struct Streams<N: Net> {
    net: N,
    links: BTreeMap<StreamId, Link>,
    inputs_tx: mpsc::Sender<(StreamId, Message)>,
    inputs: mpsc::Receiver<(StreamId, Message)>,
    waiting: Arc<AtomicUsize>,
    tasks: JoinSet<()>,
    io: Arc<IoCounters>,
    /// Size of all services and checks in bytes. A member that knows none gets them at once.
    pub(super) catalog_bytes: usize,
    /// The same for the member list.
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
        let (inputs_tx, inputs) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let waiting = Arc::new(AtomicUsize::new(0));
        let mut tasks = JoinSet::new();
        tasks.spawn(accept_loop::<N>(
            listener,
            ConnectionLimit::new(accepted_max),
            inputs_tx.clone(),
            Arc::clone(&waiting),
            Arc::clone(&io),
        ));
        Self {
            net,
            links: BTreeMap::new(),
            inputs_tx,
            inputs,
            waiting,
            tasks,
            io,
            catalog_bytes: 0,
            list_bytes: 0,
        }
    }

    /// The next input of an open stream, if there is one.
    pub(super) fn try_next(&mut self) -> Option<(StreamId, Input)> {
        // Remove the results of finished tasks.
        while self.tasks.try_join_next().is_some() {}
        loop {
            let (id, message) = self.inputs.try_recv().ok()?;
            if let Some(input) = self.admit(id, message) {
                return Some((id, input));
            }
        }
    }

    /// Waits for the next input of an open stream. Cancel safe.
    pub(super) async fn next(&mut self) -> (StreamId, Input) {
        loop {
            let Some((id, message)) = self.inputs.recv().await else {
                // Cannot happen: `self` holds a sender.
                std::future::pending().await
            };
            if let Some(input) = self.admit(id, message) {
                return (id, input);
            }
        }
    }

    fn admit(&mut self, id: StreamId, message: Message) -> Option<Input> {
        match message {
            Message::Accepted(from, link) => {
                self.links.insert(id, link);
                Some(Input::Accepted { from })
            }
            // The stream was closed or aborted meanwhile.
            Message::Input(_) if !self.links.contains_key(&id) => None,
            Message::Input(Input::Failed(e)) => {
                self.links.remove(&id);
                Some(Input::Failed(e))
            }
            Message::Input(input) => Some(input),
        }
    }

    /// Connects in the background.
    pub(super) fn open(&mut self, id: StreamId, to: SocketAddr) {
        let (link, outputs, waiting) = link(&self.waiting);
        self.links.insert(id, link);
        let (net, inputs) = (self.net.clone(), self.inputs_tx.clone());
        self.tasks.spawn(run_opened(net, to, Task { id, inputs, outputs, waiting }));
    }

    /// Queues data to send.
    ///
    /// # Errors
    /// Too much data is waiting, because the remote end does not read. The stream is aborted.
    pub(super) fn write(&mut self, id: StreamId, bytes: Vec<u8>) -> Result<(), StreamError> {
        let Some(link) = self.links.get(&id) else { return Ok(()) };
        if !link.waiting.add(bytes.len(), self.catalog_bytes, self.list_bytes) {
            count(&self.io.io_streams_stalled);
            self.abort(id);
            return Err(StreamError::TimedOut);
        }
        // This fails if the task has ended. Its `Failed` follows then.
        let _ = link.outputs.send(Output::Write(bytes));
        Ok(())
    }

    /// Closes a stream after sending the queued data.
    pub(super) fn close(&mut self, id: StreamId) {
        if let Some(link) = self.links.remove(&id) {
            let _ = link.outputs.send(Output::Close);
        }
    }

    /// Closes a stream at once. Queued data is lost.
    pub(super) fn abort(&mut self, id: StreamId) {
        if let Some(link) = self.links.remove(&id) {
            let _ = link.outputs.send(Output::Abort);
        }
    }

    /// Stops all tasks. Streams that are closing have `limit` to finish.
    pub(super) async fn finish(mut self, limit: Duration) {
        self.links.clear();
        self.inputs.close();
        let _ = timeout(limit, async { while self.tasks.join_next().await.is_some() {} }).await;
        self.tasks.shutdown().await;
    }
}

async fn accept_loop<N: Net>(
    mut listener: N::Listener,
    limit: ConnectionLimit,
    inputs: mpsc::Sender<(StreamId, Message)>,
    all: Arc<AtomicUsize>,
    io: Arc<IoCounters>,
) {
    let mut tasks = JoinSet::new();
    let mut n = 0_u64;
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
        let id = StreamId::accepted(n);
        n += 1;
        let (link, outputs, waiting) = link(&all);
        let task = Task { id, inputs: inputs.clone(), outputs, waiting };
        tasks.spawn(run_accepted::<N>(listener.screen(stream), from, link, task, permit));
    }
    drop(listener);
    while tasks.join_next().await.is_some() {}
}

/// The channels of a stream's task.
struct Task {
    id: StreamId,
    inputs: mpsc::Sender<(StreamId, Message)>,
    outputs: mpsc::UnboundedReceiver<Output>,
    waiting: Arc<Waiting>,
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
    if task.inputs.send((task.id, Message::Accepted(from, link))).await.is_ok() {
        pump::<N>(stream, task).await;
    }
}

async fn run_opened<N: Net>(net: N, to: SocketAddr, mut task: Task) {
    let mut early = Vec::new();
    let mut close = false;
    let connect = net.connect(to);
    tokio::pin!(connect);
    let connected = loop {
        tokio::select! {
            biased;
            output = task.outputs.recv(), if !close => match output {
                Some(Output::Write(bytes)) if bytes.is_empty() => {}
                Some(Output::Write(bytes)) => early.push(bytes),
                Some(Output::Close) => close = true,
                Some(Output::Abort) | None => return,
            },
            connected = &mut connect => break connected,
        }
    };
    match connected {
        Ok(stream) => {
            if task.inputs.send((task.id, Message::Input(Input::Connected))).await.is_ok() {
                Pump::<N>::new(stream, task, early, close).run().await;
            }
        }
        Err(e) => {
            let failed = Message::Input(Input::Failed(stream_error(&e, true)));
            let _ = task.inputs.send((task.id, failed)).await;
        }
    }
}

async fn pump<N: Net>(stream: N::Stream, task: Task) {
    Pump::<N>::new(stream, task, Vec::new(), false).run().await;
}

/// The state of the receiving side.
enum Reading {
    /// Waits for data from the socket.
    Socket,
    /// The buffer contains this number of bytes for the driver.
    Chunk(usize),
    /// The remote end has finished. The driver does not know yet.
    Eof,
    /// The remote end has finished, and the driver knows.
    Done,
}

/// Copies data between a connected stream and the driver.
struct Pump<N: Net> {
    rd: ReadHalf<N::Stream>,
    wr: WriteHalf<N::Stream>,
    task: Task,
    queue: VecDeque<Vec<u8>>,
    /// Number of bytes already sent from the first entry of the queue.
    written: usize,
    closing: bool,
}

/// How a stream ends.
enum End {
    /// Close it after sending the queued data.
    Closed,
    /// Reset it.
    Abort,
    /// It has failed.
    Broken(io::Error),
}

impl<N: Net> Pump<N> {
    fn new(stream: N::Stream, task: Task, early: Vec<Vec<u8>>, closing: bool) -> Self {
        let (rd, wr) = tokio::io::split(stream);
        Self { rd, wr, task, queue: early.into(), written: 0, closing }
    }

    async fn run(mut self) {
        let mut end = if self.closing { End::Closed } else { self.exchange().await };
        if matches!(end, End::Closed) {
            let parts = self.task.waiting.here.load(Ordering::Relaxed) / FLUSH_BYTES + 1;
            let limit = FLUSH_TIMEOUT * u32::try_from(parts).unwrap_or(1);
            end = match timeout(limit, self.flush()).await {
                Ok(Ok(())) => End::Closed,
                _ => End::Abort,
            };
        }
        match end {
            End::Closed => {
                let _ = timeout(LINGER, self.read_to_end()).await;
            }
            End::Abort => N::abort(self.rd.unsplit(self.wr)),
            End::Broken(e) => {
                let failed = Message::Input(Input::Failed(stream_error(&e, false)));
                let _ = self.task.inputs.send((self.task.id, failed)).await;
            }
        }
    }

    /// Copies data in both directions until the driver ends the stream or it fails.
    async fn exchange(&mut self) -> End {
        let mut buf = vec![0; FIRST_CHUNK_BYTES];
        let mut reading = Reading::Socket;
        // A clone, because a permit must not borrow from `self`.
        let inputs = self.task.inputs.clone();
        loop {
            let head = self.queue.front().map_or(&[][..], |b| &b[self.written..]);
            tokio::select! {
                biased;
                output = self.task.outputs.recv() => match output {
                    Some(Output::Write(bytes)) if bytes.is_empty() => {}
                    Some(Output::Write(bytes)) => self.queue.push_back(bytes),
                    Some(Output::Close) => return End::Closed,
                    Some(Output::Abort) | None => return End::Abort,
                },
                done = self.wr.write(head), if !head.is_empty() => match done {
                    Ok(0) => return End::Broken(io::ErrorKind::WriteZero.into()),
                    Ok(n) => self.wrote(n),
                    Err(e) => return End::Broken(e),
                },
                room = inputs.reserve(),
                    if matches!(reading, Reading::Chunk(_) | Reading::Eof) =>
                {
                    let Ok(room) = room else { return End::Abort };
                    reading = match reading {
                        Reading::Chunk(n) => {
                            let data = Input::Data(buf[..n].to_vec());
                            room.send((self.task.id, Message::Input(data)));
                            buf.resize(CHUNK_BYTES, 0);
                            Reading::Socket
                        }
                        _ => {
                            room.send((self.task.id, Message::Input(Input::Finished)));
                            Reading::Done
                        }
                    };
                }
                got = self.rd.read(&mut buf), if matches!(reading, Reading::Socket) => match got {
                    Ok(0) => reading = Reading::Eof,
                    Ok(n) => reading = Reading::Chunk(n),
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

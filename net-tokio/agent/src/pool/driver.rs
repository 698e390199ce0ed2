//! The task that owns the gossip node, which is the protocol's state machine. No other task
//! accesses the node.
//!
//! In each round it:
//! 1. reads all waiting packets, stream data and commands, in limited batches;
//! 2. runs the node's timers;
//! 3. carries out the node's output: disk writes, datagrams, streams and events;
//! 4. publishes the view, and then answers the commands.
//!
//! Invariant: timers run only after the waiting packets were read (up to `BATCHES`). Otherwise an
//! ack that has already arrived would count as missing.

mod events;
mod full;
mod meta;
mod publish;
mod replies;
mod restarts;
mod streams;
mod user;

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_base::{
    clock::Clock,
    counters::{IoCounters, count},
    persist::Writer,
    transport::{Net, Udp},
};
use quorate_core::{
    Command, CommandOutcome, Durable, Event, Instant, JoinError, JoinId, KeyringId, KeyringReport,
    LocalState, Measurement, Node, Persist, PersistToken, StreamAction, StreamEvent, StreamId,
    wire::KeyOp,
};
use quorate_host::sync::Lock as _;
use tokio::{
    sync::{mpsc, oneshot},
    task::yield_now,
};

use crate::{
    catalog::{events::EventLog, jobs::Job, published::Published},
    pool::node::{Coordinates, NodeHandle, Request, RequestError, Stopped},
    samples::GossipSamples,
};
use replies::{Replies, Reply};
use streams::{Input, Streams};
use user::UserEvents;

pub use meta::entry as meta_entry;
pub use publish::{Publisher, SERVER_TAG};
pub use restarts::stopping;

/// Maximum number of inputs read from one source (datagrams, streams, commands) before the next.
const BATCH: usize = 64;
/// Maximum number of input batches read before the node's timers run, so that a flood of input
/// cannot starve the timers.
const BATCHES: usize = 8;
/// A round that takes this long has worked on a large change, see `Driver::let_probes_pass`.
const SLOW_ROUND: Duration = Duration::from_micros(500);
/// Time after which an enforcing agent interrupts a batch of stream data.
const VERIFICATION_TIME: Duration = Duration::from_millis(5);
/// The turns of the event loop that a probe over TCP needs, from its accept to its answer.
const PROBE_TURNS: usize = 5;
/// While a long member list arrives, the new members are published to DNS and HTTP after each part
/// of this size, because unpublished changes take ten times as much memory.
const LIST_PART_BYTES: usize = 128 << 10;
/// The size of as many members with their signatures.
const SIGNED_LIST_PART_BYTES: usize = 3 * LIST_PART_BYTES;
/// Size of the receive buffer: no datagram is larger.
const DATAGRAM_BYTES: usize = 65_536;
/// Time at shutdown to save the state and to close streams.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of consecutive receive errors after which the gossip socket counts as broken.
const RECEIVE_ERRORS_MAX: u32 = 1000;

/// Storage for the node's state.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a gossip pool has only one")]
pub enum Disk {
    /// Nothing is persisted, and every save succeeds immediately.
    None,
    /// Memory that survives a restart of the agent, for simulated hosts. A save succeeds
    /// immediately.
    Memory(Arc<Mutex<Durable>>),
    /// A data directory.
    Writer(Writer),
}

/// Everything needed to create a `Driver`, the task that runs the gossip protocol.
#[derive(Debug)]
pub struct Parts<N: Net, C> {
    /// The gossip protocol's state machine.
    pub node: Node,
    /// The clock with which the node was created.
    pub clock: C,
    /// The network on which outgoing TCP streams are opened.
    pub net: N,
    /// The gossip socket for datagrams.
    pub udp: N::Udp,
    /// The gossip listener for streams.
    pub listener: N::Listener,
    /// Maximum number of accepted streams at the same time.
    pub accepted_max: usize,
    /// Storage for the node's state.
    pub disk: Disk,
    /// Publishes the node's state as the view that DNS and HTTP read.
    pub publisher: Publisher,
    /// Receives the commands that other tasks send through a `NodeHandle`.
    pub requests: mpsc::Receiver<Request>,
    /// Counters of network problems, such as failed sends and refused streams.
    pub io: Arc<IoCounters>,
    /// The list to which received user events are added.
    pub events: Arc<EventLog>,
}

/// The task that owns the gossip state machine, and connects it to the network, the disk and the
/// commands of other tasks.
#[derive(Debug)]
pub struct Driver<N: Net, C> {
    node: Node,
    clock: C,
    udp: N::Udp,
    streams: Streams<N>,
    disk: Disk,
    publisher: Publisher,
    requests: mpsc::Receiver<Request>,
    jobs: mpsc::Receiver<Job>,
    io: Arc<IoCounters>,
    samples: Arc<GossipSamples>,
    replies: Replies,
    joins: Vec<(JoinId, Reply<usize>)>,
    keyrings: Vec<(KeyringId, Reply<Box<KeyringReport>>)>,
    /// Pending leave requests. They are answered only after the driver has released its sockets and
    /// files, so that a new agent can start as soon as the answer arrives.
    leaves: Vec<Reply<usize>>,
    user_events: UserEvents,
    limit_warnings: full::LimitWarnings,
    logged_state: LocalState,
    logged_cluster: Option<u64>,
    /// Once the driver is due to stop: the time at which it will, and the reason.
    ending: Option<(Instant, Stopped)>,
    /// When a job has begun the current round, which it may do at the end of a wait.
    busy_since: Option<Instant>,
    incoming: Vec<u8>,
    /// Number of consecutive receive errors.
    receive_errors: u32,
    outgoing: Vec<u8>,
    /// Destination and length of a datagram in `outgoing` that waits for space in the send buffer.
    unsent: Option<(SocketAddr, usize)>,
}

impl<N: Net, C: Clock> Driver<N, C> {
    /// Creates a driver. Must be called within a tokio runtime.
    pub fn new(parts: Parts<N, C>) -> Self {
        let streams =
            Streams::start(parts.net, parts.listener, parts.accepted_max, Arc::clone(&parts.io));
        let Published { changes, history, .. } = parts.publisher.published();
        Self {
            node: parts.node,
            clock: parts.clock,
            udp: parts.udp,
            streams,
            disk: parts.disk,
            requests: parts.requests,
            jobs: changes.jobs().receiver(),
            io: parts.io,
            samples: Arc::default(),
            replies: Replies::default(),
            joins: Vec::new(),
            keyrings: Vec::new(),
            leaves: Vec::new(),
            user_events: UserEvents::new(parts.events, Arc::clone(history)),
            publisher: parts.publisher,
            logged_state: LocalState::Starting,
            logged_cluster: None,
            limit_warnings: full::LimitWarnings::default(),
            ending: None,
            busy_since: None,
            incoming: vec![0; DATAGRAM_BYTES],
            receive_errors: 0,
            outgoing: Vec::new(),
            unsent: None,
        }
    }

    /// Makes the driver record its timings for the metrics of `handle`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_metrics_of(self, handle: &NodeHandle) -> Self {
        Self { samples: Arc::clone(&handle.gossip_samples), ..self }
    }

    /// Runs until the node has left, or until `stop` is sent or dropped. Before it returns, it
    /// stops all its tasks and saves the last state.
    pub async fn run(mut self, mut stop: oneshot::Receiver<()>) -> Stopped {
        let mut was_slow = false;
        let stopped = loop {
            if was_slow {
                self.let_probes_pass().await;
            }
            let began = self.busy_since.unwrap_or_else(|| self.clock.now());
            let mut more = self.read();
            if self.is_due() {
                // Before a timer fires, let the stream tasks deliver what has arrived, so that an
                // ack that is already here does not count as missing.
                yield_now().await;
                more = self.read();
            }
            let now = self.clock.now();
            if self.node.poll_timeout().is_some_and(|at| at <= now) {
                self.node.handle_timeout(now);
            }
            self.drain(now);
            if self.publisher.prepare(&mut self.node, now) {
                was_slow = self.end_round(began);
                yield_now().await;
                continue;
            }
            self.publisher.publish(&mut self.node, now);
            let has_shared = self.publisher.take_shared_news();
            if let Disk::Writer(writer) = &mut self.disk {
                writer.save_catalog(now, self.node.catalog(), has_shared);
                more |= writer.is_copying_catalog();
                writer.save_member_list(now, &self.node);
            }
            self.log_local_state();
            self.replies.send_all();
            self.limit_warnings.log(&self.node, now, &self.publisher.published().history.notices);
            if let Some((at, stopped)) = &self.ending
                && *at <= now
            {
                break stopped.clone();
            }
            was_slow = self.end_round(began);
            if more {
                yield_now().await;
                if stop.try_recv() != Err(oneshot::error::TryRecvError::Empty) {
                    break Stopped::Shutdown;
                }
            } else if self.wait(&mut stop).await.is_break() {
                break Stopped::Shutdown;
            }
        };
        let leaves = std::mem::take(&mut self.leaves);
        self.finish().await;
        if let Stopped::Left { confirmed } = stopped {
            for reply in leaves {
                drop(reply.send(Ok(confirmed)));
            }
        }
        stopped
    }

    /// Returns whether the round was slow.
    fn end_round(&mut self, began: Instant) -> bool {
        self.busy_since = None;
        self.clock.now().since(began) >= SLOW_ROUND
    }

    /// Serves only the network for some turns of the event loop. A large change takes many slow
    /// rounds in a row, and a probe would otherwise wait for one of them at each of its turns.
    async fn let_probes_pass(&mut self) {
        for _ in 0..PROBE_TURNS {
            yield_now().await;
            self.read_network();
            self.drain(self.clock.now());
        }
    }

    fn is_due(&self) -> bool {
        self.node.poll_timeout().is_some_and(|at| at <= self.clock.now())
    }

    /// Waits for input or the next timer. Passes the input to the node.
    async fn wait(&mut self, stop: &mut oneshot::Receiver<()>) -> std::ops::ControlFlow<()> {
        let end = self.ending.as_ref().map(|(at, _)| *at);
        let deadline = self.node.poll_timeout().into_iter().chain(end).min();
        tokio::select! {
            biased;
            _ = stop => return std::ops::ControlFlow::Break(()),
            Ok(()) = self.udp.readable() => {}
            (id, input) = self.streams.next() => self.on_stream(id, input),
            Some(request) = self.requests.recv() => self.on_request(request),
            Some(job) = self.jobs.recv(), if !self.node.is_comparing() => self.on_job(job),
            token = saved(&mut self.disk) => self.node.handle_persisted(self.clock.now(), token),
            Ok(()) = self.udp.writable(), if self.unsent.is_some() => {}
            () = self.clock.sleep_until(deadline.unwrap_or(Instant::FAR_FUTURE)) => {}
        }
        std::ops::ControlFlow::Continue(())
    }

    /// Passes waiting input to the node, in limited batches. Returns `true` if there may be more.
    fn read(&mut self) -> bool {
        // A job may merge hundreds of records, so probes and timers get their turn after each.
        let had_job = !self.jobs.is_empty() && !self.node.is_comparing();
        if let Some(job) = self.next_job() {
            self.on_job(job);
        }
        (0..BATCHES).all(|_| self.read_batch()) || had_job
    }

    /// Reads one batch from each source. Returns `true` if one of them was full.
    fn read_batch(&mut self) -> bool {
        let network = self.read_network();
        let requests = self.batch(|own| own.requests.try_recv().ok(), Self::on_request);
        network || requests
    }

    /// Reads a batch of datagrams and one of stream data. Returns `true` if one of them was full.
    fn read_network(&mut self) -> bool {
        let datagrams = self.read_datagrams();
        // The datagrams may have made the gossip node close streams. Carry that out first, so that
        // it gets no input from a closed stream.
        self.drain_streams(self.clock.now());
        let streams = self.read_streams();
        datagrams || streams
    }

    /// Reads a batch of stream data. Returns `true` if it was full. If signatures make the batch
    /// slow, the rest waits for the next round.
    fn read_streams(&mut self) -> bool {
        let end = self.node.is_enforcing().then(|| self.clock.now() + VERIFICATION_TIME);
        for _ in 0..BATCH {
            let Some((id, input)) = self.streams.try_next() else { return false };
            self.on_stream(id, input);
            if end.is_some_and(|end| self.clock.now() >= end) {
                return false;
            }
        }
        true
    }

    /// Handles up to [`BATCH`] inputs from one source. Returns `true` if the batch was full.
    fn batch<T>(&mut self, next: fn(&mut Self) -> Option<T>, handle: fn(&mut Self, T)) -> bool {
        for _ in 0..BATCH {
            let Some(input) = next(self) else { return false };
            handle(self, input);
        }
        true
    }

    /// Takes the next closure that another task has queued to run on the gossip node. These wait
    /// during the first catalog sync, because readers could not see their changes yet. They also
    /// wait for an update of the view, which they would have to finish in one long step.
    fn next_job(&mut self) -> Option<Job> {
        let must_wait = self.node.is_comparing()
            || self.publisher.is_preparing()
            || self.node.catalog().has_changes();
        if must_wait { None } else { self.jobs.try_recv().ok() }
    }

    fn on_job(&mut self, job: Job) {
        let now = self.clock.now();
        self.busy_since.get_or_insert(now);
        let reply = job(&mut self.node, now);
        self.tell_all(now);
        self.drain_streams(now);
        reply();
    }

    fn read_datagrams(&mut self) -> bool {
        let now = self.clock.now();
        for _ in 0..BATCH {
            match self.udp.try_recv_from(&mut self.incoming) {
                Ok((n, from)) => {
                    self.receive_errors = 0;
                    self.node.handle_datagram(now, from, &self.incoming[..n]);
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return false,
                Err(e) => {
                    count(&self.io.io_receive_errors);
                    self.receive_errors = self.receive_errors.saturating_add(1);
                    if self.receive_errors >= RECEIVE_ERRORS_MAX {
                        let reason = format!("the gossip socket cannot receive any more: {e}");
                        self.ending = Some((now, Stopped::Fatal { reason }));
                        return false;
                    }
                }
            }
        }
        true
    }

    fn on_stream(&mut self, id: StreamId, input: Input) {
        let now = self.clock.now();
        let event = match &input {
            Input::Accepted { from } => StreamEvent::Accepted { from: *from },
            Input::Connected => StreamEvent::Connected,
            Input::Data(bytes) => StreamEvent::Data(bytes),
            Input::Finished => StreamEvent::Finished,
            Input::Failed(e) => StreamEvent::Failed(*e),
        };
        let part = if self.node.is_enforcing() { SIGNED_LIST_PART_BYTES } else { LIST_PART_BYTES };
        let parts = self.node.member_list_bytes() / part;
        self.node.handle_stream(now, id, event);
        if self.node.member_list_bytes() / part > parts {
            self.drain(now);
            self.publisher.publish(&mut self.node, now);
        }
        self.drain_streams(now);
    }

    fn on_request(&mut self, request: Request) {
        let now = self.clock.now();
        let mut run = |command| self.node.command(now, command);
        match request {
            Request::Join { addr, reply } => self.join(now, Command::Join { addr }, reply),
            Request::JoinNode { addr, id, reply } => {
                self.join(now, Command::JoinNode { addr, id }, reply);
            }
            Request::AutoJoin { addr, is_fallback, reply } => {
                self.join(now, Command::AutoJoin { addr, is_fallback }, reply);
            }
            Request::Leave { reply } => match run(Command::Leave) {
                Ok(_) => self.leaves.push(reply),
                Err(e) => drop(reply.send(Err(e.into()))),
            },
            Request::ForceLeave { name, prune, reply } => {
                self.replies.confirm(reply, run(Command::ForceLeave { name, prune }));
            }
            Request::Suspect { id, reply } => {
                self.replies.confirm(reply, run(Command::Suspect(id)))
            }
            Request::Fire { event, reply } => {
                let (name, payload, filters) = *event;
                let fired = UserEvents::fire(&mut self.node, now, name, payload, filters);
                self.replies.add(reply, fired);
            }
            Request::SetMeta { meta, reply } => {
                let changes = meta::entry(&meta).into_iter().collect();
                let records = Command::SetRecords { changes, replace: false };
                let done = run(Command::SetMeta(meta)).and_then(|_| run(records));
                self.replies.confirm(reply, done);
            }
            Request::SetAddr { addr, reply } => {
                self.replies.confirm(reply, run(Command::SetAddr(addr)))
            }
            Request::Reseed { seed, reply } => {
                self.replies.confirm(reply, run(Command::Reseed(seed)))
            }
            Request::OwnKeyring { op, reply } => match op {
                KeyOp::List => drop(reply.send(Ok(()))),
                KeyOp::Install(key) => self.replies.confirm(reply, run(Command::InstallKey(key))),
                KeyOp::Use(key) => self.replies.confirm(reply, run(Command::UseKey(key))),
                KeyOp::Remove(key) => {
                    self.replies.add(reply, self.node.discard_key(now, &key).map_err(Into::into));
                }
            },
            Request::SetRecords { mut changes, replace, reply } => {
                if replace {
                    changes.extend(meta::published(&self.node));
                }
                let done = self.node.command(now, Command::SetRecords { changes, replace });
                if replace && !self.publisher.published().history.knows_own() {
                    self.tell_all(now);
                    self.publisher.published().history.know_own();
                }
                self.replies.confirm(reply, done);
            }
            Request::SetShared { entries, reply } => {
                let done = run(Command::SetShared { entries });
                self.replies.confirm(reply, done);
            }
            Request::Coordinates { reply } => drop(reply.send(Coordinates::of_node(&self.node))),
            Request::Keyring { op, reply } => match run(Command::Keyring(op)) {
                Ok(CommandOutcome::Keyring(id)) => self.keyrings.push((id, reply)),
                // Cannot happen, because a successful keyring command always returns `Keyring`.
                Ok(_) => drop(reply.send(Err(RequestError::Stopped))),
                Err(e) => drop(reply.send(Err(e.into()))),
            },
            Request::Stats { reply } => drop(reply.send(Box::new(self.node.stats().clone()))),
        }
        self.drain_streams(now);
    }

    fn join(&mut self, now: Instant, join: Command, reply: Reply<usize>) {
        match self.node.command(now, join) {
            Ok(CommandOutcome::Joining(id)) => self.joins.push((id, reply)),
            Ok(_) => drop(reply.send(Ok(0))),
            Err(e) => drop(reply.send(Err(e.into()))),
        }
    }

    /// After a catalog change, sends the pending gossip datagrams and makes the change visible to
    /// DNS and HTTP.
    fn tell_all(&mut self, now: Instant) {
        self.transmit(now);
        self.publisher.publish(&mut self.node, now);
    }

    /// Carries out the gossip node's disk writes, datagrams, stream actions and events until none
    /// is left. It loops because handling one of them can produce more.
    fn drain(&mut self, now: Instant) {
        loop {
            let mut idle = true;
            while let Some(p) = self.node.poll_persist() {
                idle = false;
                self.save(now, p);
            }
            idle &= !self.transmit(now);
            idle &= !self.drain_streams(now);
            while let Some(event) = self.node.poll_event() {
                idle = false;
                self.on_event(now, event);
            }
            if idle {
                return self.record_measurements();
            }
        }
    }

    fn record_measurements(&mut self) {
        while let Some(measurement) = self.node.poll_measurement() {
            match measurement {
                Measurement::Probe(time) => self.samples.probes.add_time(time),
                Measurement::Exchange(time) => self.samples.exchanges.add_time(time),
                Measurement::CoordinateStep(step) => self.samples.coordinate_steps.add_time(step),
            }
        }
    }

    fn save(&mut self, now: Instant, p: Persist) {
        match &self.disk {
            Disk::None => self.node.handle_persisted(now, p.token),
            Disk::Memory(state) => {
                *state.locked() = p.state;
                self.node.handle_persisted(now, p.token);
            }
            Disk::Writer(writer) => {
                writer.set_cluster(self.node.cluster());
                writer.submit(p);
            }
        }
    }

    /// Sends the waiting datagrams, and measures the time if a gossip round is among them. Returns
    /// `true` if any datagram was sent.
    fn transmit(&mut self, now: Instant) -> bool {
        let began = self.clock.now();
        let gossiped = self.node.stats().activity.gossip_datagrams;
        let has_sent = self.send_datagrams(now);
        if self.node.stats().activity.gossip_datagrams > gossiped {
            self.samples.rounds.add_time(self.clock.now().since(began));
        }
        has_sent
    }

    /// Sends datagrams until there are none, or until the send buffer is full. The datagram that
    /// did not fit is kept in `unsent`. Returns `true` if any datagram was sent.
    fn send_datagrams(&mut self, now: Instant) -> bool {
        let mut any = false;
        loop {
            let next = self.unsent.take().or_else(|| {
                self.outgoing.clear();
                self.node.poll_transmit(now, &mut self.outgoing).map(|t| (t.to, t.len))
            });
            let Some((to, len)) = next else { return any };
            any = true;
            let bytes = self.outgoing.get(..len).unwrap_or(&self.outgoing);
            match self.udp.try_send_to(bytes, to) {
                Ok(()) => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    count(&self.io.io_send_blocked);
                    self.unsent = Some((to, len));
                    return false;
                }
                Err(e) => {
                    count(&self.io.io_send_errors);
                    tracing::debug!(addr = %to, error = %e, "cannot send datagram: {to} error={e}");
                }
            }
        }
    }

    fn drain_streams(&mut self, now: Instant) -> bool {
        let mut any = false;
        self.streams.catalog_bytes = self.node.catalog().bytes();
        self.streams.list_bytes = self.node.member_list_bytes();
        while let Some(action) = self.node.poll_stream() {
            any = true;
            match action {
                StreamAction::Open { id, to } => self.streams.open(id, to),
                StreamAction::Write { id, bytes } => {
                    if let Err(e) = self.streams.write(id, bytes) {
                        self.node.handle_stream(now, id, StreamEvent::Failed(e));
                    }
                }
                StreamAction::Close { id } => self.streams.close(id),
                StreamAction::Abort { id } => self.streams.abort(id),
            }
        }
        any
    }

    fn on_event(&mut self, now: Instant, event: Event) {
        events::log(&event, &self.node, self.publisher.pool());
        if let Some(notice) = events::notice(&event, &self.node) {
            self.publisher.published().history.notices.add(notice);
        }
        match event {
            Event::JoinFinished { id, result, .. } => {
                if let Some(i) = self.joins.iter().position(|(j, _)| *j == id) {
                    let (_, reply) = self.joins.swap_remove(i);
                    self.replies.add(reply, result.map_err(RequestError::from));
                }
            }
            Event::KeyringFinished { id, report } => {
                if let Some(i) = self.keyrings.iter().position(|(k, _)| *k == id) {
                    let (_, reply) = self.keyrings.swap_remove(i);
                    self.replies.add(reply, Ok(report));
                }
            }
            Event::LeaveFinished { confirmed } => {
                self.ending.get_or_insert((now, Stopped::Left { confirmed }));
            }
            Event::Lost { .. } => {
                // The gossip node's event queue has overflowed, which may have dropped the results
                // of pending joins. Fail them with a timeout, so that no requester waits forever.
                for (_, reply) in self.joins.drain(..) {
                    let _ = reply.send(Err(JoinError::TimedOut.into()));
                }
                self.user_events.on_event(&self.node, &event);
                for (_, reply) in self.keyrings.drain(..) {
                    let _ = reply.send(Err(RequestError::OutcomeLost));
                }
            }
            event => self.user_events.on_event(&self.node, &event),
        }
    }

    /// Logs when this agent becomes alive, when it has left, and when its cluster ID changes. These
    /// are polled, because the gossip node emits no events for its own state.
    fn log_local_state(&mut self) {
        let id = self.node.cluster().id();
        let previous_id = std::mem::replace(&mut self.logged_cluster, id);
        if id.is_some() && id != previous_id {
            events::cluster(self.node.cluster(), self.publisher.pool());
        }
        let local = self.node.local();
        if std::mem::replace(&mut self.logged_state, local.state) != local.state {
            events::own_state(local.state, &local.record, self.publisher.pool());
        }
    }

    async fn finish(self) {
        let Self { node, disk, streams, requests, jobs, udp, .. } = self;
        drop((requests, jobs, udp));
        let disk = async {
            if let Disk::Writer(mut writer) = disk {
                writer.save_last_member_list(&node);
                writer.finish(FINISH_TIMEOUT, Some(node.catalog())).await;
            }
        };
        tokio::join!(disk, streams.finish(FINISH_TIMEOUT));
    }
}

async fn saved(disk: &mut Disk) -> PersistToken {
    match disk {
        Disk::None | Disk::Memory(_) => std::future::pending().await,
        Disk::Writer(writer) => writer.saved().await,
    }
}

//! Drives this agent's Raft server, which is in [`store::server`]: feeds it packets, requests,
//! ticks and finished disk writes, and carries out its outputs. The rest of the agent talks to the
//! server through the module `local_server`.
//!
//! - `adoption` drops the former TLS settings when the server's state has an adoption's next phase.
//! - `disk` writes in the background, many changes at a time.
//! - `jobs` applies large entries on another thread.
//! - `meters` times what the server cannot time itself, because it has no clock.
//! - `outbox` sends the server's packets, and keeps its heartbeats going during long steps.
//! - `sessions` decides whether a session's node and health checks invalidate it.
//! - `leader_transfer` asks an old or unseen leader to step down.

mod adoption;
mod disk;
mod jobs;
mod leader_transfer;
mod meters;
mod outbox;
pub(crate) mod sessions;
#[cfg(test)]
mod tests;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quorate_base::{counters::count, limit::LogLimit, task};
use quorate_catalog::{
    doctor::report::NoticeKind,
    lead,
    topics::changed_at,
    view::{Member, MembersVersion, Status, View},
};
use quorate_core::CommandError;
use quorate_host::{clock::now_ms, fs, random, standby, sync::Lock as _};
use store::{
    access::Sender,
    disk::DiskError,
    manage::ops::BootstrapAcls,
    replica::{Autopilot, Fault, Image, Packet, Replica, Settings, TICK, Why},
    server::{Control, Event, Lead, Output, Request, Response, Server},
    state::{Answer, Query},
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinHandle,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};

use crate::{
    federation::Datacenters,
    leader::LeaderClient,
    local_server::{
        LocalRequest, LocalServer, QUEUE_CAPACITY, RemoteRequest, ReplicaCopy, ReplyTo,
    },
    pool::node::{NodeHandle, RequestError},
    rpc::peers::Peers,
    samples::Samples,
    server_links::ServerLinks,
};
use adoption::PhaseWatch;
use disk::{Found, Writer};
use jobs::{Jobs, STEP_RECORDS};
use leader_transfer::{may_be_cut_off, older_leader, relieve, unseen_leader};
use meters::{InstallMeter, LogAge, measure_saturation};
use outbox::Outbox;
use sessions::judge;

/// The name of the Raft database in the data directory.
const FILE: &str = "store.redb";
/// The file with which an operator allows another ACL bootstrap, as in Consul.
const RESET_FILE: &str = "acl-bootstrap-reset";
/// The file with which Consul recovers from a lost quorum. quorate only warns if it exists.
const PEERS_FILE: &str = "raft/peers.json";
/// Maximum number of queued inputs fed to the Raft server before its outputs are processed.
const MAX_BATCH_INPUTS: usize = 256;
/// Ticks between cleanups of abandoned queries and of servers that were replaced.
const CLEANUP_TICKS: u64 = 200;
/// Time before this server tries again to gossip who the Raft leader is, after the local gossip
/// node has refused that record.
const ANNOUNCE_BACKOFF: Duration = Duration::from_secs(10);
/// Ticks between checks of whether the leader has to gossip a new verdict on the servers' health.
const VERDICT_TICKS: u64 = 4;
/// Ticks between attempts to open missing connections to other servers.
const CONNECT_TICKS: u64 = 40;
/// Ticks between checks of whether the leader runs an older version than this server.
const LEADER_VERSION_TICKS: u64 = 60;
/// Minimum ticks between two requests that a leader step down because gossip lists it as failed.
const UNSEEN_LEADER_TICKS: u64 = 10;
/// Ticks that a leader gets to refute its failure after this server may have been cut off.
const HEALING_TICKS: u64 = 60;
/// Longest time that a server with an empty Raft database waits at startup for a gossip sync with
/// its former peers, which may have the data.
const FORMER_SERVERS_TIMEOUT: Duration = Duration::from_secs(15);
/// Time after which a failed server that is not in the Raft configuration is marked as left.
const DEAD_SERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Everything that [`start`] needs to run this agent's Raft server.
pub(crate) struct RaftParts {
    pub(crate) node: NodeHandle,
    pub(crate) leader: Arc<LeaderClient>,
    /// The WAN pool, from which a replaced server is removed too.
    pub(crate) datacenters: Option<Arc<Datacenters>>,
    /// The requests of this agent.
    pub(crate) requests: mpsc::Receiver<LocalRequest>,
    /// The data directory. With `None`, nothing is persisted.
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) control: Control,
}

/// A running server. Dropping it stops it.
#[derive(Debug)]
pub(crate) struct RaftServer {
    /// Receives the result of loading the Raft database.
    opened: Option<oneshot::Receiver<Result<(), DiskError>>>,
    stop: oneshot::Sender<()>,
    server: JoinHandle<()>,
}

impl RaftServer {
    /// Waits until the Raft database is loaded, which takes seconds if it is large. Cancel safe.
    pub(crate) async fn opened(&mut self) -> Result<(), DiskError> {
        let Some(opened) = &mut self.opened else { return Ok(()) };
        let opened = opened.await.unwrap_or_else(|_| Err(stopped()));
        self.opened = None;
        opened
    }

    /// Stops the server. The Raft database is closed when this returns.
    pub(crate) async fn finish(self) {
        drop(self.stop);
        // This fails only if the task has panicked, which is in the log.
        let _ = self.server.await;
    }
}

/// The error to report if the thread that loads the database has panicked.
fn stopped() -> DiskError {
    DiskError::Io("reading it has failed; see the log".into())
}

/// Waits until the Raft database is loaded, and discards the Raft packets that arrive meanwhile.
async fn read(mut found: oneshot::Receiver<Found>, packets: &mut mpsc::Receiver<Packet>) -> Found {
    loop {
        tokio::select! {
            found = &mut found => return found.unwrap_or_else(|_| Err(stopped())),
            Some(_) = packets.recv() => {}
        }
    }
}

/// Waits for the first gossip sync if this agent remembers peers. A server that has lost its
/// database must not start a new Raft log before it knows whether other servers have the data.
async fn hear_of_servers(node: &NodeHandle) {
    // The gossip node answers `has_peers` only once it has started, so the loop below also waits
    // for that start.
    let has_peers = || node.changes().jobs().run(|node, _| node.has_saved_peers());
    while !node.view().is_synced && has_peers().await != Some(false) {
        sleep(TICK / 5).await;
    }
}

/// Starts the Raft server. It loads its database in the background, see [`RaftServer::opened`].
/// Also returns the queue for the Raft packets of other servers.
pub(crate) fn start(parts: RaftParts) -> Result<(RaftServer, mpsc::Sender<Packet>), DiskError> {
    let RaftParts { node, leader, datacenters, requests, data_dir, control } = parts;
    let local = Arc::clone(&leader.servers.local);
    let reset = data_dir.as_ref().map(|dir| dir.join(RESET_FILE));
    if let Some(peers) =
        data_dir.as_ref().map(|dir| dir.join(PEERS_FILE)).filter(|path| fs::exists(path))
    {
        let path = peers.display();
        tracing::warn!(
            %path,
            "store: {path} is not read; after the loss of a quorum, run 'quorate operator raft \
             recover' on one remaining server, and remove the file"
        );
    }
    let stats = Arc::clone(&local.stats);
    let (writer, found) = Writer::start(data_dir.map(|dir| dir.join(FILE)), stats)?;
    let (packet_tx, mut packets) = mpsc::channel(QUEUE_CAPACITY);
    let (remote_tx, remote) = mpsc::channel(QUEUE_CAPACITY);
    local.set_remote_queue(remote_tx);
    let (stop, mut stopped) = oneshot::channel();
    let (opened_tx, opened) = oneshot::channel();
    let server = task::spawn(async move {
        let found = tokio::select! {
            biased;
            _ = &mut stopped => return,
            found = read(found, &mut packets) => found,
        };
        // The sends on `opened_tx` fail only if nobody waits for the database to load any more.
        match found {
            Ok(image) => {
                local.set_loading(false);
                drop(opened_tx.send(Ok(())));
                let heard = timeout(FORMER_SERVERS_TIMEOUT, hear_of_servers(&node));
                tokio::select! {
                    biased;
                    _ = &mut stopped, if image.is_none() => return writer.finish().await,
                    _ = heard, if image.is_none() => {}
                    else => {}
                }
                let driver = Driver::new(node, leader, datacenters, image, control, reset, writer);
                let standby = local.standby.clone();
                let _watch = outbox::watch(&standby, Arc::clone(&driver.outbox));
                let run = driver.run(packets, requests, remote, stopped);
                standby.driver(measure_saturation(local.stats.saturation.clone(), run)).await;
            }
            Err(e) => drop(opened_tx.send(Err(e))),
        }
    });
    Ok((RaftServer { opened: Some(opened), stop, server }, packet_tx))
}

struct Client {
    reply: ReplyTo,
    since: Instant,
    /// Whether the request is an ACL bootstrap.
    is_acl_bootstrap: bool,
    /// The metric for the duration of this kind of request.
    samples: Option<Samples>,
}

struct Driver {
    node: NodeHandle,
    /// The path of the file with which an operator allows another ACL bootstrap.
    reset: Option<PathBuf>,
    local: Arc<LocalServer>,
    servers: Arc<ServerLinks>,
    leader_client: Arc<LeaderClient>,
    datacenters: Option<Arc<Datacenters>>,
    server: Server<Client>,
    writer: Writer,
    jobs: Jobs,
    outbox: Arc<Mutex<Outbox>>,
    /// The version of the member list that was last given to the server.
    members: MembersVersion,
    is_announcing: Arc<AtomicBool>,
    has_skipped_rebase: bool,
    /// The fault of this server's disk, as of the previous tick.
    disk_fault: Option<Fault>,
    /// The earliest tick at which a leader that gossip lists as failed is asked to step down.
    relieves_from: u64,
    overload_log: LogLimit,
    log_age: LogAge,
    install_meter: InstallMeter,
    adoption: PhaseWatch,
    ticks: u64,
    started: Instant,
}

impl Driver {
    fn new(
        node: NodeHandle,
        leader_client: Arc<LeaderClient>,
        datacenters: Option<Arc<Datacenters>>,
        image: Option<Image>,
        control: Control,
        reset: Option<PathBuf>,
        writer: Writer,
    ) -> Self {
        let view = node.view();
        // The seed randomizes election timeouts, so that servers do not keep splitting the vote.
        let settings = Settings::new(random::u64().unwrap_or(1));
        let servers = Arc::clone(&leader_client.servers);
        let local = Arc::clone(&servers.local);
        let mut peers = Peers::new(Arc::clone(&servers.view), servers.keys().clone());
        peers.standby = local.standby.clone();
        Self {
            server: Server::new(image, lead::members(&view), settings)
                .with_control(control)
                .with_jobs(STEP_RECORDS),
            jobs: Jobs::default(),
            reset,
            writer,
            outbox: Outbox::new(peers),
            members: view.members_version(),
            is_announcing: Arc::default(),
            has_skipped_rebase: false,
            disk_fault: None,
            relieves_from: 0,
            overload_log: LogLimit::default(),
            log_age: LogAge::default(),
            install_meter: InstallMeter::default(),
            adoption: PhaseWatch::default(),
            ticks: 0,
            started: Instant::now(),
            node,
            local,
            servers,
            leader_client,
            datacenters,
        }
    }

    /// This agent as the sender of a request to its own server.
    fn own_sender(&self) -> Sender {
        let name = self.servers.view.load().local().map(|own| own.record.name.to_string());
        Sender::new(true, self.servers.keys().host_proof(), name.unwrap_or_default())
    }

    async fn run(
        mut self,
        mut packets: mpsc::Receiver<Packet>,
        mut requests: mpsc::Receiver<LocalRequest>,
        mut remote: mpsc::Receiver<RemoteRequest>,
        mut stop: oneshot::Receiver<()>,
    ) {
        let own = self.own_sender();
        let from_self = |(call, reply)| (own.clone(), call, ReplyTo::Task(reply));
        let mut ticks = interval(TICK);
        // The server counts time in ticks. With `MissedTickBehavior::Delay`, late ticks would add
        // up, and stretch each session's lock-delay.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        self.drain();
        let mut next_tick = Instant::now();
        let mut batch = Vec::new();
        loop {
            let leader = self.server.replica().and_then(Replica::leader);
            tokio::select! {
                biased;
                _ = &mut stop => break,
                // Ticks come before other inputs, so that a flood of requests cannot starve them.
                _ = ticks.tick() => {
                    next_tick = Instant::now() + TICK;
                    self.tick();
                }
                () = standby::until(next_tick) => {
                    self.server.note_stall();
                    ticks.reset();
                    next_tick = Instant::now() + TICK;
                    self.tick();
                }
                Some(token) = self.writer.done.recv() => self.server.written(token),
                job = self.jobs.finished() => {
                    // After a panic, which is in the log, no further entry can be applied.
                    let Some(job) = job else { break };
                    self.server.finish_job(job);
                }
                Some(packet) = packets.recv() => self.server.receive(packet),
                Some(request) = requests.recv() => batch.push(from_self(request)),
                Some(request) = remote.recv() => batch.push(request),
            }
            for _ in 0..MAX_BATCH_INPUTS {
                if let Ok(packet) = packets.try_recv() {
                    self.server.receive(packet);
                    continue;
                }
                if requests.is_empty() && remote.is_empty() {
                    break;
                }
                // The queues take turns, so that a flood in one cannot starve the other.
                batch.extend(remote.try_recv());
                batch.extend(requests.try_recv().map(from_self));
            }
            self.on_requests(&mut batch);
            if self.server.replica().and_then(Replica::leader) != leader {
                self.outbox.locked().renew(self.server.replica());
            }
            self.drain();
        }
        self.outbox.locked().renew(None);
        self.writer.finish().await;
    }

    /// Gives the server the current members, disk status and time.
    fn look(&mut self) -> Arc<View> {
        let view = self.node.view();
        let version = view.members_version();
        if self.members != version {
            let members = lead::members(&view);
            self.outbox
                .locked()
                .peers
                .retain(|id| members.all.get(id).is_some_and(|m| m.is_server));
            self.server.set_members(members);
            self.members = version;
        }
        self.server.set_problem(self.writer.problem());
        let monotonic = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        if let Some(step) = self.server.set_clocks(now_ms(), monotonic) {
            let seconds = step.saturating_add(500).div_euclid(1000);
            tracing::warn!(
                %seconds,
                "store: the clock has stepped by {seconds:+} s; keys keep their TTLs"
            );
        }
        view
    }

    fn tick(&mut self) {
        self.ticks += 1;
        self.outbox.locked().renew(self.server.replica());
        let view = self.look();
        let progress = self.server.replica().and_then(Replica::progress);
        let log_age = progress.and_then(|log| self.log_age.of(log.snapshot.index, log.last.index));
        self.local.stats.look(self.server.replica(), view.verdict(), log_age);
        self.report_overload();
        let is_full = self.servers.history.notices.has_event(NoticeKind::LimitReached);
        // The server remembers each session's initial node ID and check states (its anchor), to
        // detect later failures. Supply an anchor only once the catalog is complete, because a
        // catalog loaded from disk may be older than the session.
        let is_complete = self.node.is_complete(&view);
        self.server.tick_with(Some(&|session, anchor| {
            let (health, now) = judge(&view, session, anchor, is_full);
            (health, if is_complete { now } else { None })
        }));
        self.local.stats.set_progress(self.server.replica());
        let replica = self.server.replica();
        self.local.follow_replica(replica);
        if let Some(replica) = replica {
            self.local.freshness.follow(replica, || self.servers.known_leader().is_some());
        }
        self.report_disk();
        if self.ticks.is_multiple_of(VERDICT_TICKS) {
            self.announce_verdict(&view);
        }
        self.answer_copy_request(&view);
        self.answer_sessions_request();
        if let Some(entries) = self.local.take_reloaded_entries() {
            self.server.reload_initial_entries(&entries.old, entries.new);
        }
        let is_skipped = self.server.replica().is_some_and(Replica::has_skipped_rebase);
        let was_skipped = std::mem::replace(&mut self.has_skipped_rebase, is_skipped);
        if is_skipped && !was_skipped {
            tracing::warn!(
                "store: too many keys have a TTL to rewrite their expiry times after the clock \
                 step; they hold until the servers restart"
            );
        }
        if self.ticks.is_multiple_of(LEADER_VERSION_TICKS)
            && let Some(replica) = self.server.replica()
            && let Some(leader) = older_leader(&view, replica)
        {
            relieve(&self.leader_client, leader);
        }
        if self.server.replica().is_some_and(|replica| may_be_cut_off(&view, replica)) {
            self.relieves_from = self.ticks + HEALING_TICKS;
        }
        // Ask the Raft leader to step down if gossip lists it as failed. Check on every tick,
        // because a leader that can still send packets quickly refutes its failure.
        if self.ticks >= self.relieves_from
            && let Some(leader) = self.server.replica().and_then(|r| unseen_leader(&view, r))
        {
            self.relieves_from = self.ticks + UNSEEN_LEADER_TICKS;
            relieve(&self.leader_client, leader);
        }
        if self.ticks.is_multiple_of(CONNECT_TICKS) {
            self.connect_to_voters(&view);
        }
        if self.ticks.is_multiple_of(CLEANUP_TICKS) {
            self.server.forget_clients(|client| client.reply.is_closed());
            self.remove_replaced(&view);
        }
    }

    /// Logs that the disk has become slow, hangs, or has recovered. The disk thread cannot, because
    /// it is the one that waits. That thread logs the disk's errors.
    fn report_disk(&mut self) {
        let fault = self.server.replica().and_then(Replica::disk_fault);
        let before = std::mem::replace(&mut self.disk_fault, fault);
        if fault == before || self.writer.problem().is_some() {
            return;
        }
        let Some(path) = self.local.stats.file.get().map(|file| file.display()) else { return };
        match fault {
            None => tracing::info!(%path, "store: writes to {path} are fast again"),
            Some(Fault::DiskSlow) => tracing::warn!(
                %path,
                "store: writes to {path} take more than a second, so this server is not healthy; \
                 check its disk"
            ),
            Some(_) => tracing::error!(
                %path,
                "store: a write to {path} hangs, so this server takes no part in Raft; check its \
                 disk"
            ),
        }
    }

    /// On the leader, gossips its Raft status again if its verdict on the servers has changed.
    fn announce_verdict(&self, view: &View) {
        let Some(verdict) = self.server.replica().and_then(Replica::verdict) else { return };
        let is_known_leader = view.lead().is_some_and(|(id, _)| id == view.local_id);
        if is_known_leader
            && view.verdict() != Some(&verdict)
            && let Some(lead) = self.server.lead()
        {
            self.announce(&lead);
        }
    }

    fn report_overload(&mut self) {
        let now = self.server.overload();
        let before = std::mem::replace(&mut *self.local.stats.overload.locked(), now);
        let count = now.above_limits;
        if count > before.above_limits && self.overload_log.admits() {
            tracing::warn!(
                %count,
                "store: rate limit exceeded by {count} requests since the start; slow the clients \
                 down, or raise limits.request_limits"
            );
        }
    }

    /// Connects followers with each other before an election needs that, because a server with a
    /// stalled event loop can vote only over connections that are already open.
    fn connect_to_voters(&self, view: &View) {
        let Some(replica) = self.server.replica() else { return };
        let is_up = |m: &Member| m.status == Status::Alive && !m.suspect;
        for voter in replica.kept_voters() {
            if *voter != view.local_id && view.by_id(*voter).is_some_and(is_up) {
                self.outbox.locked().peers.connect(*voter);
            }
        }
    }

    /// Answers a pending [`LocalServer::copy_replica`]. It waits for a complete catalog, because a
    /// snapshot also contains the external nodes.
    fn answer_copy_request(&mut self, view: &View) {
        if let Some(replica) = self.server.replica()
            && self.local.has_copy_request()
            && replica.is_ready()
            && self.node.is_complete(view)
            && let Some(to) = self.local.take_copy_request()
        {
            let cluster = replica.identity().log_id.cluster;
            let last_index = replica.last().index;
            let (reply, response) = oneshot::channel();
            let reply = ReplyTo::Task(reply);
            let client =
                Client { reply, since: Instant::now(), is_acl_bootstrap: false, samples: None };
            self.server.request_backup(client);
            task::spawn(async move {
                if let Ok(Response::Answer(_, Answer::Copy(state))) = response.await {
                    // Sending fails only if the caller of `copy_replica` has stopped waiting.
                    let _ = to.send(ReplicaCopy { cluster, last_index, state });
                }
            });
        }
    }

    fn answer_sessions_request(&self) {
        let Some(to) = self.local.take_sessions_request() else { return };
        let state = self.server.replica().filter(|r| r.is_serving()).map(Replica::state);
        if let Some(state) = state.filter(|state| !state.is_migrating())
            && let Answer::Sessions(all) = state.answer(&Query::Sessions(None))
        {
            // Sending fails only if the caller of `own_sessions` has stopped waiting.
            let _ = to.send(all);
        }
    }

    /// Marks failed servers as left if they are not in the Raft configuration, because they were
    /// replaced or never voted.
    fn remove_replaced(&self, view: &View) {
        let state = self.server.replica().filter(|r| r.is_serving()).map(Replica::state);
        let Some(state) = state.filter(|s| Autopilot::of(s).cleanup_dead_servers) else { return };
        let is_counted = |m: &Member| state.servers().iter().any(|(_, s)| s.node == m.record.id);
        let is_replaced = |m: &&Member| {
            let failed_for =
                || Duration::from_millis(now_ms()).saturating_sub(changed_at(m.status_index));
            let is_lost = m.status == Status::Failed && m.record.role.is_server();
            is_lost && !is_counted(m) && failed_for() >= DEAD_SERVER_TIMEOUT
        };
        for member in view.servers().filter(is_replaced) {
            let node = self.node.clone();
            let datacenters = self.datacenters.clone();
            let name = member.record.name.clone();
            tracing::info!(
                node = %name,
                "store: another server has replaced {name}, which is removed"
            );
            task::spawn(async move {
                if let Some(all) = datacenters {
                    all.force_leave(name.as_str(), node.info.label.as_str(), false).await;
                }
                // If the force-leave fails, the next periodic call of this function retries it.
                let _ = node.force_leave(name, false).await;
            });
        }
    }

    /// Gives the server all requests in `batch`. They have arrived by now, so one look at the
    /// members, the clocks and the limits serves all of them.
    fn on_requests(&mut self, batch: &mut Vec<RemoteRequest>) {
        if batch.is_empty() {
            return;
        }
        self.look();
        self.server.set_request_limits(self.local.request_limits());
        let since = Instant::now();
        for (sender, call, reply) in batch.drain(..) {
            let is_acl_bootstrap =
                matches!(&call.request, Request::Manage(m) if BootstrapAcls::ROUTE.is_for(m));
            if is_acl_bootstrap {
                self.server.set_reset(self.reset.as_deref().and_then(take_reset));
            }
            let samples = self.local.stats.samples_for(&call.request).cloned();
            let client = Client { reply, since, is_acl_bootstrap, samples };
            self.server.request_from(sender, call, client);
        }
    }

    /// Carries out all pending outputs of the server.
    fn drain(&mut self) {
        while let Some(output) = self.server.poll() {
            self.local.set_ack(self.server.ack());
            if let Some(replica) = self.server.replica() {
                self.adoption.narrow_trust(self.servers.keys(), replica.state());
            }
            // Update the Raft indexes in the statistics before sending any reply, so that a client
            // that reads them after its write sees that write included.
            self.local.stats.set_progress(self.server.replica());
            match output {
                Output::Send(to, packet) => self.outbox.locked().peers.send(to, packet),
                Output::Write(write) => self.writer.write(*write),
                Output::Snapshot(snapshot) => self.writer.keep(snapshot),
                Output::Reply(client, response) => self.reply(client, response),
                Output::Announce(lead) => self.announce(&lead),
                Output::Report(event) => log(&self.node.view(), &event),
            }
        }
        self.jobs.start(&mut self.server);
        let incoming = self.server.replica().and_then(Replica::incoming_snapshot);
        self.install_meter.follow(incoming, &self.local.stats);
    }

    fn reply(&self, client: Client, mut response: Response) {
        if let Response::Managed(_, managed) = &mut response
            && client.is_acl_bootstrap
            && managed.status == 403
            && let Some(own) = self.node.view().local().and_then(View::server_addr)
        {
            managed.body += &format!(
                "; if all tokens are lost, write the reset index to the file {RESET_FILE} in the \
                 data directory of the leader, which is {own}, and try again"
            );
        }
        if matches!(response, Response::Written(..)) {
            let stats = &self.local.stats;
            stats.commits.add_time(client.since.elapsed());
            count(&stats.writes);
        }
        if let Some(samples) = &client.samples
            && matches!(response, Response::Written(..) | Response::Managed(..))
        {
            samples.add_time(client.since.elapsed());
        }
        client.reply.send(response);
    }

    fn announce(&self, lead: &Lead) {
        let is_busy = Arc::clone(&self.is_announcing);
        let verdict = self.server.replica().and_then(Replica::verdict);
        let Ok(record) = lead::record_with(lead, verdict.as_ref()) else { return };
        if is_busy.swap(true, Ordering::Relaxed) {
            return;
        }
        let node = self.node.clone();
        task::spawn(async move {
            // Gossip the record that tells agents who leads. If that fails, a later tick retries.
            if let Err(RequestError::Command(e)) = node.set_records(vec![record], false).await
                && e != CommandError::Leaving
            {
                tracing::error!(error = %e, "store: no agent learns who leads the servers: {e}");
                sleep(ANNOUNCE_BACKOFF).await;
            }
            is_busy.store(false, Ordering::Relaxed);
        });
    }
}

fn log(view: &View, event: &Event) {
    let name = |id| view.by_id(id).map_or_else(|| id.to_string(), |m| m.record.name.to_string());
    match event {
        Event::Awaits(id) => {
            let name = name(*id);
            tracing::warn!(
                node = %name,
                "store: this server has no data, and waits for {name}, which may have it: start it \
                 again, or remove it with 'quorate force-leave {name}' (in a cluster from init, \
                 repeat that with -evict once there is a leader)"
            );
        }
        Event::Elected(id, term) => {
            let node = name(*id);
            tracing::info!(%node, %term, "store leader elected: {node} term={term}");
        }
        Event::Leaderless(obstacle) => {
            let why = obstacle.as_ref().map(|o| lead::explain(view, o));
            let why = why.unwrap_or_else(|| "the servers are electing one".into());
            tracing::warn!(error = %why, "store leader lost: {why}");
        }
        Event::Replaced(Why::Outdated) => tracing::warn!(
            "store: this server was removed, or its disk has lost data: it begins anew with a copy \
             of the other servers' data"
        ),
        Event::Replaced(Why::Accepted) => tracing::info!("store: joined the other servers"),
        Event::Replaced(Why::Recovery) => {
            tracing::warn!("store: continuing without the lost servers");
        }
        Event::Outdated(servers) => {
            let names = Vec::from_iter(servers.iter().map(|id| name(*id))).join(", ");
            tracing::error!(
                %names,
                "acl: access control is not on yet, because these servers are too old: {names} \
                 (upgrade them)"
            );
        }
        Event::Left => {}
        Event::TooOld => tracing::error!(
            "store: stopped: a newer version of quorate has written the log (upgrade this server)"
        ),
    }
}

/// Reads the index that allows another ACL bootstrap, and removes its file so that it works once.
fn take_reset(file: &Path) -> Option<u64> {
    let index = fs::read_to_string(file).ok()?.trim().parse().ok();
    let path = file.display();
    match (index, fs::remove_file(file)) {
        (Some(_), Err(e)) => tracing::warn!(%path, error = %e, "not removed: {path}: {e}"),
        (None, _) => tracing::warn!(%path, "no reset index in {path}: it needs a number"),
        (Some(_), Ok(())) => {}
    }
    index
}

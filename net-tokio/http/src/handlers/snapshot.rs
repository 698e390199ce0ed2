//! `/v1/snapshot`: saves and restores the servers' state. A snapshot can be larger than the
//! available memory, so it is written and read in parts.

use std::{
    cell::OnceCell,
    io::{self, BufWriter, Write},
    sync::{Arc, OnceLock},
    time::Duration,
};

use http_body_util::{BodyExt, Either, Full};
use hyper::{
    Method, Request, StatusCode,
    body::{Body, Bytes, Incoming},
    client::conn::http1,
};
use hyper_util::rt::TokioIo;
use quorate_agent::{
    enrollment::{awaits_clients, precedes_end_of_rekeying},
    external::{Replacement, WriteError, reconcile},
    handle::AgentHandle,
    migration::ask_leader,
    servers::{ReadOptions, StoreError},
};
use quorate_base::{encryption::RECIPIENTS_HEADER, task};
use quorate_catalog::view::external;
use quorate_host::thread::{self, spawn_blocking};
use store::{
    access::{Caller, NOBODY},
    archive::{self, Extras, Joined},
    consul::{self, NoteTopic, Origin, Report, caveats::Caveat},
    manage::ops::{ReadMigration, RecordSnapshot},
    state::{
        Answer, Outcome, Query, RestoreFlags, RestorePart, State, appendix,
        migration::{CALLER_IDENTITY, Phase, parse_losses},
    },
};
use tokio::{
    io::DuplexStream,
    sync::{mpsc, oneshot},
    time::timeout,
};

use crate::{
    call::Call,
    error::ApiError,
    forward::{self, RemoteRequest, TOKEN_HEADER},
    handlers::{consul::consul_extras, kv::reading},
    reply::{Content, Reply},
    upload::{MAX_BUFFERED_SNAPSHOT_BYTES, Peer, Upload, collect},
};

/// Maximum number of parts of a snapshot that are queued in a channel.
pub(crate) const MAX_QUEUED_PARTS: usize = 4;
/// Size of the chunks in which a snapshot is streamed to the client.
const PART_BYTES: usize = 64 << 10;
/// Maximum size of the message that another agent returns for a forwarded snapshot request.
const MAX_ERROR_BYTES: usize = 64 << 10;

/// The longest time by which its entry in the journal delays a snapshot.
const RECORD_WAIT: Duration = Duration::from_secs(2);

/// A writer that sends its bytes to a channel.
struct ChannelWriter(mpsc::Sender<Bytes>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let is_sent = thread::send(&self.0, Bytes::copy_from_slice(bytes));
        if is_sent { Ok(bytes.len()) } else { Err(io::ErrorKind::BrokenPipe.into()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// `GET /v1/snapshot`.
pub(crate) async fn save(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let reading = ReadOptions { blocking: None, ..reading(call)? };
    // Relay the request to a server, unless an agent of this datacenter has already relayed it
    // here.
    let from = call.upload.map(|upload| upload.from);
    if from.is_some_and(|from| from != (Peer::Agent { is_near: true }))
        && let Some(stream) = handle.store().stream_to_server(reading.is_stale).await
    {
        let target = if reading.is_stale { "/v1/snapshot?stale" } else { "/v1/snapshot" };
        let body = Either::Left(Full::default());
        return ask(stream, call.caller, &Method::GET, target, body).await;
    }
    let (index, answer, _) = handle.store().query(call.caller, Query::Snapshot, reading).await?;
    let state = match answer {
        Answer::Copy(state) => *state,
        // A server of version 0.3.0 sends its state in serialized form.
        Answer::Snapshot(bytes) => State::from_bytes(&bytes)
            .ok_or_else(|| ApiError::internal("the leader has sent a damaged snapshot"))?,
        _ => return Err(ApiError::Stopped),
    };
    let agent_cas = match handle.store().export_agent_cas().await {
        Some(cas) => cas,
        // No CAs of agent certificates are available. A client agent gets here only with servers of
        // version 0.3.0, which do not send them.
        None if !handle.info.role.is_server() => Vec::new(),
        None => return Err(ApiError::internal("this server has no data yet; try again")),
    };
    // An adoption's new CA is exported a moment before the ACLs are on that protect it.
    if awaits_clients(handle) {
        if !handle.access().with_book(store::access::AclState::is_on) {
            return Err(ApiError::internal("the adoption is turning ACLs on; try again"));
        }
        call.check_again(handle).await?;
    }
    if !reading.is_stale {
        match reconcile(handle).await {
            // `reconcile` syncs this agent's copy of the external nodes with the Raft log. A full
            // disk must not prevent a backup, and by the time of that error the copy already has
            // everything in the log.
            Ok(_) | Err(WriteError::Store(StoreError::Disk(..))) => {}
            Err(e) => return Err(e.into()),
        }
    }
    record(handle, call).await?;
    let view = handle.view();
    let (sender, parts) = thread::channel(MAX_QUEUED_PARTS);
    spawn_blocking(move || {
        let extras = Extras { agent_cas, external: external::export(&view) };
        let out = BufWriter::with_capacity(PART_BYTES, ChannelWriter(sender.clone()));
        // An empty part marks the archive as complete, so send it only on success. Packing fails if
        // the client has disconnected.
        if archive::pack_with(index, &state, Some(&extras), out).is_ok() {
            thread::send(&sender, Bytes::new());
        }
    });
    let reply = Reply::archive(parts).with_index(index, &handle.view());
    if handle.snapshot_recipients.is_empty() {
        return Ok(reply);
    }
    Ok(reply.with_header(RECIPIENTS_HEADER, handle.snapshot_recipients.to_string()))
}

/// Records in the journal who saves a snapshot, or else in the log.
///
/// A backup matters most when the cluster takes no writes, so a failure does not stop it. The write
/// has its own task, which goes on if the caller hangs up or the leader is slow.
///
/// # Errors
/// Fails if the leader refuses the entry because the caller has just lost its permission.
/// Otherwise, a caller could avoid the entry by deleting its own token at the right moment.
async fn record(handle: &AgentHandle, call: &Call<'_>) -> Result<(), ApiError> {
    let (report_refusal, refusal) = oneshot::channel();
    let recorder = handle.clone();
    let caller = call.caller.clone();
    let accessor = call.who().accessor().to_owned();
    task::spawn(async move {
        let refusal = match recorder.store().run(&caller, RecordSnapshot {}).await {
            Ok(Ok(_)) => return,
            Ok(Err(refusal)) => refusal.to_string(),
            Err(StoreError::Denied(why)) => why,
            Err(e) => return warn_unrecorded(&accessor, &e.to_string()),
        };
        if let Err(unheard) = report_refusal.send(refusal) {
            warn_unrecorded(&accessor, &unheard);
        }
    });
    if let Ok(Ok(refusal)) = timeout(RECORD_WAIT, refusal).await {
        handle.access().catch_up().await;
        call.check_again(handle).await?;
        warn_unrecorded(call.who().accessor(), &refusal);
    }
    Ok(())
}

fn warn_unrecorded(accessor: &str, error: &str) {
    tracing::warn!(
        accessor,
        error,
        "the journal may lack that token {accessor:?} has saved a snapshot: {error}"
    );
}

/// `PUT /v1/snapshot`. For a snapshot from Consul, the reply lists what the import has left out.
pub(crate) async fn restore(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let accepted = parse_losses(&Vec::from_iter(call.query.all("accept")).join(","));
    let accepted = accepted.map_err(|e| ApiError::Parameter(e.to_string()))?;
    let (body, pause) = match call.upload.and_then(|upload| Some((upload.take()?, upload.pause))) {
        Some((body, pause)) => (Either::Left(body), pause),
        None => (Either::Right(Full::new(Bytes::copy_from_slice(call.body))), Duration::MAX),
    };
    // Restore in a separate task, which continues if the client disconnects after its upload.
    let restored = replace(handle.clone(), call.caller.clone(), accepted, body, pause);
    let notes = tokio::spawn(restored).await.map_err(ApiError::internal)??;
    let mut text = String::new();
    for note in &notes {
        // Keep the text well below the size that forwarding agents accept.
        if text.len() < MAX_ERROR_BYTES / 2 {
            text.extend([note, "\n"]);
        }
    }
    if text.lines().count() < notes.len() {
        text += "and more; 'quorate snapshot inspect' lists everything\n";
    }
    Ok(Reply::text(if text.is_empty() { Content::Empty } else { Content::Text }, text))
}

/// Replaces the servers' state by the snapshot in `body`. Returns notes on what was left out or
/// changed.
///
/// Three stages run concurrently, so that the snapshot is never in memory as a whole: [`feed`]
/// receives it, a thread unpacks it, and `write` appends its parts to the Raft log. The servers
/// switch to the new state only with the last part, so any stage can abort by withholding that
/// part.
async fn replace(
    handle: AgentHandle,
    caller: Caller,
    accepted: Vec<&'static str>,
    body: impl Body<Data = Bytes> + Unpin,
    pause: Duration,
) -> Result<Vec<String>, ApiError> {
    let (sender, received) = thread::channel(MAX_QUEUED_PARTS);
    let (parts, unpacked) = thread::channel(MAX_QUEUED_PARTS);
    let extras = Arc::new(OnceLock::new());
    let found = Arc::clone(&extras);
    let agent = handle.clone();
    let unpacking = thread::spawn_consumer(received, move |received| {
        let archive = Joined::new(received);
        let refused = OnceCell::new();
        // Once the check below has refused the snapshot, send no more parts. That happens before
        // the last part, so the servers' state stays unchanged.
        let take = |part, is_last| refused.get().is_none() && thread::send(&parts, (part, is_last));
        let mut notes = Vec::new();
        let holds_sidecars = !accepted.contains(&CALLER_IDENTITY);
        let options = consul::ImportOptions { fence: None, holds_sidecars };
        let read = consul::unpack_with(archive, options, take, |origin| match origin {
            Origin::Quorate(_) if !accepted.is_empty() => {
                let why = "nothing is restored: -accept is only for a snapshot of Consul, and \
                           this one is from quorate; repeat the restore without it";
                drop(refused.set(ApiError::Parameter(why.into())));
            }
            Origin::Quorate(extras) => drop(found.set(extras)),
            Origin::Consul(mut report) => {
                drop(found.set(consul_extras(&mut report)));
                if let Err(e) = check_caller_identity(&agent, &report, &accepted) {
                    drop(refused.set(e));
                }
                if report.kinds.contains_key("token") && !agent.access().is_controlled() {
                    notes.push(format!("Warning: {}", Caveat::AclsOff));
                }
                notes.extend(report.lines());
            }
        });
        refused.into_inner().map_or(Ok((read, notes)), Err)
    });
    let mut log =
        RestoreWriter { handle: &handle, caller: &caller, offset: 0, is_unrelated: false };
    let writing = write(&mut log, unpacked, &extras);
    let (fed, written) = tokio::join!(feed(body, sender, pause), writing);
    let (read, mut notes) = unpacking.await.map_err(ApiError::internal)??;
    // If receiving, unpacking or writing fails, the other two may fail as a result, so report the
    // original cause.
    let index = match (written?, read) {
        (Outcome::Done, Ok(index)) => index,
        (Outcome::Done, Err(e)) => {
            return fed.and(Err(ApiError::Body(format!("invalid snapshot: {e}"))));
        }
        _ => return Err(refusal(&handle).await),
    };
    handle.access().catch_up().await;
    for note in &notes {
        tracing::warn!(note, "snapshot of Consul: {note}");
    }
    let was_rekeyed = handle.access().with_book(store::access::AclState::was_rekeyed);
    if was_rekeyed && (log.is_unrelated || precedes_end_of_rekeying(&handle, index).await) {
        tracing::warn!("snapshot from before a rekeying: its secrets are not restored");
        notes.push(archive::BEFORE_REKEYING.to_owned());
    } else if log.is_unrelated {
        tracing::warn!("snapshot of another cluster: its hosts and agent CAs are not restored");
        notes.push(archive::UNRELATED.to_owned());
    }
    Ok(notes)
}

/// Fails if services in Consul's snapshot may trust an HTTP header that names their mesh client,
/// because clients could forge that header under quorate. `-accept` overrides the error.
///
/// The restore is refused only in a cluster that replaces Consul: one with a host of the snapshot,
/// or a proxy for one of its services. In any other cluster, such as a test cluster, the restore
/// succeeds, and sidecars that are registered later for those services are blocked instead.
fn check_caller_identity(
    handle: &AgentHandle,
    report: &Report,
    accepted: &[&str],
) -> Result<(), ApiError> {
    let view = handle.view();
    let has_host = report.agents.iter().any(|name| view.member_by_name(name).is_some());
    let has_proxy = report.proxied().iter().any(|name| view.services.secure(name).is_some());
    if accepted.contains(&CALLER_IDENTITY) || !(has_host || has_proxy) {
        return Ok(());
    }
    let example = report.notes_with_topics().find(|(topic, _)| *topic == NoteTopic::CallerIdentity);
    let Some((_, example)) = example else { return Ok(()) };
    Err(ApiError::Parameter(format!(
        "nothing is restored: {example}; 'quorate snapshot inspect' lists all such services. If \
         none trusts that header, use 'quorate snapshot restore -accept={CALLER_IDENTITY}'"
    )))
}

/// Why the servers have refused an intact archive.
async fn refusal(handle: &AgentHandle) -> ApiError {
    match ask_leader(handle, &Caller::Anybody, |node| ReadMigration { node }).await {
        Ok(now) if !matches!(now.phase, Phase::NotStarted | Phase::Finished) => {
            ApiError::Parameter(
                "the servers' data directories have a live migration from Consul; end it with \
             'quorate migrate abort', and restore again"
                    .into(),
            )
        }
        _ => ApiError::Restoring,
    }
}

/// Passes a body to the thread that reads the archive.
pub(crate) async fn feed(
    mut body: impl Body<Data = Bytes> + Unpin,
    to: mpsc::Sender<io::Result<Bytes>>,
    pause: Duration,
) -> Result<(), ApiError> {
    loop {
        let (sent, failed) = match timeout(pause, body.frame()).await {
            Ok(None) => return Ok(()),
            Ok(Some(Ok(frame))) => (Ok(frame.into_data().unwrap_or_default()), None),
            Ok(Some(Err(_))) => {
                (Err(io::ErrorKind::UnexpectedEof.into()), Some(ApiError::BodyBroken))
            }
            Err(_) => (Err(io::ErrorKind::TimedOut.into()), Some(ApiError::BodyTimeout)),
        };
        let is_heard = to.send(sent).await.is_ok();
        if let Some(e) = failed {
            return Err(e);
        }
        if !is_heard {
            // The archive has ended or is damaged. Drain the body, because the client may read the
            // reply only after it has sent everything.
            let rest = async { while let Some(Ok(_)) = body.frame().await {} };
            let _ = timeout(DRAIN_TIMEOUT, rest).await;
            return Ok(());
        }
    }
}

/// Time for reading and discarding the rest of a refused snapshot.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Writes the parts of a snapshot to the Raft log. The servers' state changes only with the last
/// part.
async fn write(
    log: &mut RestoreWriter<'_>,
    parts: mpsc::Receiver<(Bytes, bool)>,
    extras: &OnceLock<Extras>,
) -> Result<Outcome, ApiError> {
    let written = log.write_all(parts, extras).await;
    if log.offset > 0 {
        // The restore is incomplete, so abort it with an empty last part. The servers then discard
        // this restore's parts, but not those of another restore.
        let _ = log.append(Bytes::new(), RestoreFlags::default(), true).await;
    }
    written
}

/// Appends the parts of one restore to the Raft log.
struct RestoreWriter<'a> {
    handle: &'a AgentHandle,
    caller: &'a Caller,
    /// The bytes that the servers hold of this restore. 0 once they have installed or refused it.
    offset: u64,
    /// Whether the snapshot is from another cluster, whose hosts this one must not trust.
    is_unrelated: bool,
}

impl RestoreWriter<'_> {
    async fn append(
        &mut self,
        part: Bytes,
        flags: RestoreFlags,
        is_last: bool,
    ) -> Result<Outcome, StoreError> {
        let next = self.offset + part.len() as u64;
        let command =
            RestorePart { offset: self.offset, bytes: part, is_last, flags }.into_command();
        let (_, outcome) = self.handle.store().write(self.caller, command).await?;
        self.offset = if outcome == Outcome::Done && !is_last { next } else { 0 };
        Ok(outcome)
    }

    /// Appends `parts`, the last of which ends the restore.
    async fn append_last(
        &mut self,
        parts: Vec<Bytes>,
        flags: RestoreFlags,
    ) -> Result<Outcome, StoreError> {
        let count = parts.len();
        for (part, number) in parts.into_iter().zip(1..) {
            let outcome = self.append(part, flags, number == count).await?;
            if outcome != Outcome::Done {
                return Ok(outcome);
            }
        }
        Ok(Outcome::Done)
    }

    async fn write_all(
        &mut self,
        mut parts: mpsc::Receiver<(Bytes, bool)>,
        extras: &OnceLock<Extras>,
    ) -> Result<Outcome, ApiError> {
        let (to_scan, scanned) = thread::channel(MAX_QUEUED_PARTS);
        let is_secondary = self.handle.access().is_secondary();
        let has_acls = self.handle.access().is_controlled();
        let opens = thread::spawn_consumer(scanned, move |parts| {
            has_acls && State::lacks_acls(parts, is_secondary)
        });
        while let Some((part, is_last)) = parts.recv().await {
            // Also pass the part to the thread that checks whether the snapshot has ACLs. Sending
            // fails if that thread has ended early, as it does when ACLs are off and for a snapshot
            // from Consul.
            let _ = to_scan.send(part.clone()).await;
            if is_last {
                // Closing the channel ends the thread that scans the snapshot for ACLs.
                drop(to_scan);
                // If the snapshot has no ACLs, keep the cluster's, or the restore would give
                // everybody access.
                let keeps_acls = opens.await.unwrap_or(true);
                let flags = RestoreFlags { keeps_acls, ..RestoreFlags::default() };
                return match extras.get() {
                    Some(extras) => self.finish(part, flags, extras).await,
                    // A snapshot of version 0.4.0 says nothing about external nodes, so they stay.
                    None => Ok(self.append(part, flags, true).await?),
                };
            }
            let outcome = self.append(part, RestoreFlags::default(), false).await?;
            if outcome != Outcome::Done {
                return Ok(outcome);
            }
        }
        Ok(Outcome::Done)
    }

    /// Appends the `last` part of the snapshot, together with its external nodes.
    async fn finish(
        &mut self,
        last: Bytes,
        mut flags: RestoreFlags,
        extras: &Extras,
    ) -> Result<Outcome, ApiError> {
        let handle = self.handle;
        reconcile(handle).await?;
        let too_long = || ApiError::Body("invalid snapshot: an external node is too large".into());
        let changes =
            external::replacement(&handle.view(), &extras.external).ok_or_else(too_long)?;
        let nodes = Replacement::new(handle, changes).await?;
        // Restore the CAs of agent certificates now, because the last part replaces the state and
        // so may delete the caller's token.
        self.is_unrelated = !handle.store().adopt_agent_cas(self.caller, &extras.agent_cas).await?;
        flags.keeps_hosts = self.is_unrelated;
        if let Some(change) = nodes.to_change() {
            let offset = self.offset;
            let parts = appendix::attach(&last, &change);
            match self.append_last(parts, RestoreFlags { has_appendix: true, ..flags }).await {
                Ok(Outcome::Done) => {
                    nodes.follow_restore(handle).await;
                    return Ok(Outcome::Done);
                }
                // Servers of version 0.6 need separate entries for the external nodes.
                Err(StoreError::Upgrade(_)) if self.offset == offset => {}
                refused => return Ok(refused?),
            }
        }
        let outcome = self.append(last, flags, true).await?;
        if outcome == Outcome::Done {
            nodes.write_in_steps(handle).await.map_err(|why| {
                ApiError::Internal(format!("everything but the external nodes is restored: {why}"))
            })?;
        }
        Ok(outcome)
    }
}

/// Forwards a request to another datacenter. A snapshot is streamed if that datacenter supports it.
pub(crate) async fn pass(
    handle: &AgentHandle,
    caller: &Caller,
    datacenter: &str,
    request: RemoteRequest<'_>,
    upload: Option<&Upload>,
) -> Result<Reply, ApiError> {
    let Some(upload) = upload else {
        return forward::pass(handle, caller, datacenter, request).await;
    };
    if upload.from == (Peer::Agent { is_near: false }) {
        return Err(ApiError::Datacenter);
    }
    let body = upload.take();
    if let Some(stream) = handle.store().stream_to(datacenter).await? {
        let access = handle.access();
        let caller = &access.stand_in(caller).await.unwrap_or(access.elsewhere(caller).await);
        let body = body.map_or_else(|| Either::Left(Full::default()), Either::Right);
        return ask(stream, caller, request.method, &forward::target(request.uri), body).await;
    }
    let body = match body {
        Some(body) => collect(body, MAX_BUFFERED_SNAPSHOT_BYTES, upload.pause).await?,
        None => Vec::new(),
    };
    forward::pass(handle, caller, datacenter, RemoteRequest { body: &body, ..request }).await
}

/// Sends a request over a stream to another agent. The answer is passed on while it arrives.
async fn ask(
    stream: DuplexStream,
    caller: &Caller,
    method: &Method,
    target: &str,
    body: Either<Full<Bytes>, Incoming>,
) -> Result<Reply, ApiError> {
    let failed = |e: hyper::Error| {
        ApiError::Internal(format!("the connection to the server that answers is lost: {e}"))
    };
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(failed)?;
    // This task drives the connection, which closes after the response.
    task::spawn(async { drop(connection.await) });
    // Always send a token, or the remote agent would apply its own default token.
    let token = if caller.secret().is_empty() { NOBODY } else { caller.secret() };
    let request = Request::builder().method(method).uri(target).header("host", "localhost");
    let request = request.header("connection", "close").header(TOKEN_HEADER, token).body(body);
    let request = request.map_err(ApiError::internal)?;
    let (head, mut body) = sender.send_request(request).await.map_err(failed)?.into_parts();
    let headers = Some(Arc::new(forward::read(forward::written(&head.headers))));
    if head.status != StatusCode::OK || *method != Method::GET {
        let text = collect(body, MAX_ERROR_BYTES, Duration::from_secs(5)).await?;
        return Ok(Reply { status: head.status, headers, ..Reply::text(Content::Empty, text) });
    }
    let (to, parts) = mpsc::channel(MAX_QUEUED_PARTS);
    task::spawn(async move {
        loop {
            let part = match body.frame().await {
                Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
                // An empty part tells the receiver that the snapshot is complete.
                None => return drop(to.send(Bytes::new()).await),
                Some(Err(_)) => return,
            };
            if !part.is_empty() && to.send(part).await.is_err() {
                return;
            }
        }
    });
    Ok(Reply { headers, ..Reply::archive(parts) })
}

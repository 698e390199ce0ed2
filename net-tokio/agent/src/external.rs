//! Writes external nodes, which belong to no agent. The Raft log is their source of truth, see
//! [`store::state::external`]. Agents answer reads from a gossiped copy, the shared records.
//!
//! An agent plans a write from its copy, commits it through Raft, and merges the result before it
//! answers. The leader reconciles the two: it gossips what the copy lacks, and commits what was
//! written only by gossip. Without servers, or with a server of an earlier version, only the copy
//! is written.
//!
//! The leader also keeps the checks of the type `session` in step with their sessions.

mod confirm;
mod signed;
mod temporary;
mod tombstones;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quorate_catalog::{
    record::{CheckRecord, CheckStatus},
    view::{Status, View, shared::coordinate_key},
};
use quorate_core::{
    CommandError, Node, NodeId,
    catalog::{Entry, RecordKey, RecordKind, SharedRecord, is_shared, shared_owner},
};
use quorate_host::clock::now_ms;
use store::{
    access::Caller,
    client::{LEADER_POLL_INTERVAL, LEADER_TIMEOUT},
    manage::ops::{Binary, ListExternal, Refusal, WriteExternal},
    state::{
        Command, Found, Op, Outcome, Refused, Session,
        external::{ExternalChange, GUARDS, PAGE_BYTES, Verdict},
    },
    versions::FORWARDING,
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    handle::AgentHandle, pool::node::RequestError, raft::sessions::followed_session,
    store_error::StoreError,
};
#[doc(hidden)]
pub use confirm::{confirm_copies, current_records};
#[doc(hidden)]
pub use signed::announce;
pub(crate) use signed::withdraw_requests;

/// The kinds of external records that the Raft log stores, each depending on those before it.
/// Network coordinates are not among them, because they are only gossiped.
const KINDS: [RecordKind; 3] = [RecordKind::NODE, RecordKind::SERVICE, RecordKind::CHECK];
/// How often the leader checks whether external nodes have changed, either in the Raft log or in
/// the copy that gossip spreads.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The leader pauses this long per record after comparing the Raft log with the gossiped copy,
/// which limits that work to about 5% of a core.
const PAUSE_PER_RECORD: Duration = Duration::from_micros(50);
/// Before this agent rejects a write, it waits this long for the leader to confirm that the records
/// behind the decision are current. A write that needs no leader waits equally long for one.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of records that the gossip task reads or merges at a time. It answers probes
/// between two such jobs.
const RECORDS_PER_JOB: usize = 512;
/// Number of records in each job of a change that needs several. Such jobs follow each other
/// closely, and a probe over TCP waits for more than one of them.
const RECORDS_PER_PART: usize = 128;

/// Why a write to the catalog has failed.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The catalog is full, or the agent stops.
    #[error(transparent)]
    Node(#[from] RequestError),
    /// The request to the leader has failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The leader has refused the write.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// Every attempt conflicted with a change that this agent had not seen yet.
    #[error(
        "nothing was written: others keep changing the same node, or this agent's catalog is too \
         full to follow them; try again"
    )]
    Contended,
}

/// A planned write of external nodes, services or checks, based on one snapshot of the catalog.
#[derive(Clone, Debug, Default)]
pub struct Draft {
    /// The records that were read to plan the write. If one of them turns out to be stale, the
    /// write is planned again.
    pub reads: BTreeSet<RecordKey>,
    /// The records to write or remove, in order.
    pub writes: Vec<Entry>,
    /// Whether the write must go through Raft, if the cluster has servers. Other writes go through
    /// Raft only while a leader answers, so that a concurrent check-and-set notices them.
    pub needs_order: bool,
    /// Whether the request is refused. Nothing is written then, not even KV keys.
    pub is_refused: bool,
}

impl Draft {
    fn keys(&self) -> impl Iterator<Item = &RecordKey> {
        self.reads.iter().chain(self.writes.iter().map(|(key, _)| key))
    }
}

/// The results of the operations on KV keys, or why they have failed.
pub type KeyResults = Result<Vec<Found>, Vec<(u32, Refused)>>;

/// Whether the cluster has servers, and all are new enough to store external nodes in the Raft log.
fn has_log(view: &View) -> bool {
    let mut servers = view.servers().filter(|m| m.status != Status::Left);
    lists_servers(view) && servers.all(|m| m.record.protocol.1 >= FORWARDING)
}

fn lists_servers(view: &View) -> bool {
    view.servers().any(|m| m.status != Status::Left) || !view.voters().is_empty()
}

async fn on_node<T: Send + 'static>(
    handle: &AgentHandle,
    job: impl FnOnce(&mut Node, quorate_core::Instant) -> T + Send + 'static,
) -> Result<T, RequestError> {
    handle.changes().jobs().run(job).await.ok_or(RequestError::Stopped)
}

/// Reads this agent's gossiped copies of the records with `keys`. Fails if the gossip node would
/// refuse the writes in `wanted`, for example because the catalog is full.
async fn copies(
    handle: &AgentHandle,
    keys: Vec<RecordKey>,
    mut wanted: Vec<Entry>,
) -> Result<Vec<SharedRecord>, RequestError> {
    // Removals always fit, however many there are.
    if wanted.iter().all(|(_, body)| body.is_none()) {
        wanted.clear();
    }
    let mut keys = keys.into_iter();
    let mut copies = Vec::new();
    loop {
        let some = Vec::from_iter(keys.by_ref().take(RECORDS_PER_JOB));
        let wanted = std::mem::take(&mut wanted);
        let read = move |node: &mut Node, now| -> Result<Vec<_>, CommandError> {
            node.check_shared(now, &wanted)?;
            Ok(some.into_iter().map(|key| node.catalog().shared(key)).collect())
        };
        copies.extend(on_node(handle, read).await??);
        if keys.as_slice().is_empty() {
            return Ok(copies);
        }
    }
}

/// The order in which readers may see the writes of a large change. Removals come first, to make
/// room. A node appears last, and no instance is ever without its checks.
fn rank(key: &RecordKey, is_removal: bool) -> usize {
    let rank = KINDS.iter().position(|kind| *kind == key.kind).unwrap_or(0);
    if is_removal { rank } else { 2 * KINDS.len() - rank }
}

/// The removal of exactly this version of a record. Any later write wins over it.
fn tombstone(copy: SharedRecord) -> SharedRecord {
    SharedRecord { number: copy.number.saturating_add(1), body: None, ..copy }
}

/// Merges the records that are newer than this agent's copies.
async fn merge(handle: &AgentHandle, mut records: Vec<SharedRecord>) -> Result<(), RequestError> {
    if records.len() > RECORDS_PER_JOB {
        // Gossip soon forgets all but a few thousand removals. Those of nodes must be among
        // them, because a missing node hides all its services and checks.
        let is_node_removal = |r: &SharedRecord| r.key.kind == RecordKind::NODE && r.body.is_none();
        records.sort_by_key(|r| {
            (r.body.is_some(), is_node_removal(r), rank(&r.key, r.body.is_none()))
        });
    }
    let size = if records.len() > RECORDS_PER_JOB { RECORDS_PER_PART } else { RECORDS_PER_JOB };
    for some in records.chunks(size) {
        if handle.is_confined() {
            signed::fetch(handle, some.iter().map(|record| record.key.clone()).collect()).await?;
        } else {
            merge_at_once(handle, some.to_vec()).await?;
        }
    }
    Ok(())
}

/// Merges records in one job. Removing a node also removes its network coordinate.
async fn merge_at_once(
    handle: &AgentHandle,
    records: Vec<SharedRecord>,
) -> Result<(), RequestError> {
    on_node(handle, move |node, now| {
        let gone = records.iter().filter(|r| r.key.kind == RecordKind::NODE && r.body.is_none());
        let gone = Vec::from_iter(gone.map(|r| r.key.clone()));
        node.merge_shared(now, records);
        let gone = gone.into_iter().filter(|key| node.catalog().shared(key.clone()).body.is_none());
        let entries = gone.filter_map(|key| Some((coordinate_key(key.id()).ok()?, None))).collect();
        // Ignore the error that the command returns while the agent is leaving.
        let _ = node.command(now, quorate_core::Command::SetShared { entries });
    })
    .await
}

/// Waits until this agent knows whether its cluster has servers.
///
/// Clients that restart while the servers are down meet only each other, so their view looks like
/// that of a cluster without servers. Only the saved identity of the cluster tells them that they
/// must not acknowledge a write which is not in the Raft log.
async fn await_cluster(handle: &AgentHandle) -> Result<(), WriteError> {
    let end = Instant::now() + LEADER_TIMEOUT;
    while !lists_servers(&handle.view()) {
        let has_had_servers = on_node(handle, |node, _| node.cluster().is_bootstrapped()).await?;
        if !has_had_servers && handle.history().is_complete(handle.view().is_synced) {
            break;
        }
        if Instant::now() >= end {
            let missing = if has_had_servers { "a server of its cluster" } else { "its cluster" };
            let why = || format!("this agent has not reached {missing} yet; see its log");
            return Err(
                StoreError::NoLeader(handle.server_links().trouble().unwrap_or_else(why)).into()
            );
        }
        sleep(LEADER_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Atomically carries out the write that `decide` plans from the current view, together with
/// operations on KV keys. Afterwards, this agent's view has the result.
///
/// The view comes from gossip and may be stale, so the write is optimistic. It carries the version
/// of every record that the plan depends on, and commits only if the log has no newer one.
/// Otherwise the agent merges the newer records and calls `decide` again. A refusal is checked in
/// the same way, because it may rest on stale data too. Without Raft, a local lock serializes the
/// writes.
pub async fn write<T>(
    handle: &AgentHandle,
    caller: &Caller,
    ops: &[Op],
    decide: impl Fn(&View) -> (Draft, T),
) -> Result<(T, KeyResults), WriteError> {
    let decide = move |view: &View| {
        let (mut draft, decision) = decide(view);
        // Only what the leader has checked and signed reaches other agents.
        draft.needs_order |= !draft.writes.is_empty() && handle.is_confined();
        (draft, decision)
    };
    let mut keys = BTreeSet::new();
    let mut turn = None;
    let mut has_old_leader = false;
    let mut has_tried_log = false;
    let end = Instant::now() + 3 * LEADER_TIMEOUT;
    for attempt in 0_u64.. {
        if Instant::now() >= end {
            break;
        }
        let view = handle.view();
        let (mut draft, mut decision) = decide(&view);
        let needs_order = draft.needs_order;
        let used = Arc::downgrade(&view);
        drop(view);
        if needs_order && !draft.is_refused {
            await_cluster(handle).await?;
        }
        let has_writes = !draft.is_refused && !draft.writes.is_empty();
        let prefers_log = has_writes && !has_tried_log && handle.view().lead().is_some();
        let is_logged = (needs_order || prefers_log) && !has_old_leader && has_log(&handle.view());
        if draft.is_refused && !is_logged {
            return Ok((decision, Ok(Vec::new())));
        }
        if !is_logged && turn.is_none() {
            turn = Some(handle.changes().jobs().turn.lock().await);
        }
        keys.extend(draft.keys().cloned());
        let wanted = if draft.is_refused { Vec::new() } else { draft.writes.clone() };
        let now_ms = now_ms().max(tombstones::earliest_ms(handle).await?);
        let seen = copies(handle, keys.iter().cloned().collect(), wanted).await?;
        // Plan again if the catalog has changed meanwhile. Otherwise `seen` could have newer record
        // versions than the plan used, and the commit would not detect that the plan is stale.
        if !used.ptr_eq(&Arc::downgrade(&handle.view())) {
            (draft, decision) = decide(&handle.view());
            if draft.needs_order != needs_order || !draft.keys().all(|key| keys.contains(key)) {
                continue;
            }
        }
        let (writes, ops) = if draft.is_refused { Default::default() } else { (draft.writes, ops) };
        let change = ExternalChange { seen, writes, now_ms, forget: Vec::new() };
        debug_assert!(is_logged || turn.is_some(), "a write outside Raft must hold the lock");
        let committed = match (is_logged, draft.is_refused) {
            (false, _) => commit_locally(handle, caller, ops, &change).await,
            // KV operations must not be repeated, and need a leader anyway.
            (true, false) if !needs_order && ops.is_empty() => {
                let answer = timeout(CONFIRM_TIMEOUT, commit(handle, caller, ops, &change)).await;
                let Ok(Ok(committed)) = answer else {
                    has_tried_log = true;
                    continue;
                };
                Ok(committed)
            }
            (true, false) => commit(handle, caller, ops, &change).await,
            (true, true) => {
                match timeout(CONFIRM_TIMEOUT, commit(handle, caller, ops, &change)).await {
                    Ok(Ok(committed)) => Ok(committed),
                    _ => return Ok((decision, Ok(Vec::new()))),
                }
            }
        };
        match committed {
            Ok(Committed::Done(results)) => return Ok((decision, results)),
            Ok(Committed::Outdated(missed)) => {
                keys.extend(missed);
                sleep(Duration::from_millis(attempt.saturating_sub(1).min(20))).await;
            }
            Err(
                WriteError::Store(StoreError::Upgrade(_))
                | WriteError::Refused(Refusal::Unsupported(_)),
            ) if is_logged => has_old_leader = true,
            Err(e) => return Err(e),
        }
    }
    Err(WriteError::Contended)
}

/// The outcome of one attempt to commit a write.
enum Committed {
    Done(KeyResults),
    /// Nothing was written, because this agent's copies of these records were stale. They are now
    /// up to date, so the write can be planned again.
    Outdated(Vec<RecordKey>),
}

/// Runs a transaction that has only KV operations, and no catalog changes.
pub async fn write_keys(
    handle: &AgentHandle,
    caller: &Caller,
    ops: Vec<Op>,
) -> Result<KeyResults, StoreError> {
    match handle.leader().write(caller, Command::Keys(ops)).await?.1 {
        Outcome::Found(found) => Ok(Ok(found)),
        Outcome::Refused(why) => Ok(Err(why)),
        _ => Err(StoreError::Unknown),
    }
}

/// Commits a catalog change and the KV operations `ops` in one Raft entry, and merges the result
/// into this agent's gossiped copy of the external nodes.
async fn commit(
    handle: &AgentHandle,
    caller: &Caller,
    ops: &[Op],
    change: &ExternalChange,
) -> Result<Committed, WriteError> {
    let (verdict, found) = if ops.is_empty() {
        let write = WriteExternal { change: change.clone() };
        (handle.leader().run(caller, write).await??.0, Vec::new())
    } else {
        let mut found = match write_keys(handle, caller, [ops, &[change.to_op()]].concat()).await? {
            Ok(found) => found,
            refused => return Ok(Committed::Done(refused)),
        };
        let verdict = found.pop().as_ref().and_then(Verdict::from_found);
        (verdict.ok_or(StoreError::Unknown)?, found)
    };
    match verdict {
        Verdict::Written(number, changed) => {
            let bodies = BTreeMap::from_iter(change.writes.iter().cloned());
            let record = |(key, exists): (RecordKey, bool)| {
                let body = if exists { bodies.get(&key).cloned().flatten() } else { None };
                SharedRecord { key, number, body }
            };
            // The write is committed, so a failed merge is no error: the leader gossips it later.
            let _ = merge(handle, changed.into_iter().map(record).collect()).await;
            Ok(Committed::Done(Ok(found)))
        }
        Verdict::Outdated(records) => {
            let missed = records.iter().map(|r| r.key.clone()).collect();
            merge(handle, records).await?;
            Ok(Committed::Outdated(missed))
        }
    }
}

/// Runs the KV operations `ops`. If they succeed, applies the catalog change only to this agent's
/// gossiped copy of the external nodes, bypassing Raft.
async fn commit_locally(
    handle: &AgentHandle,
    caller: &Caller,
    ops: &[Op],
    change: &ExternalChange,
) -> Result<Committed, WriteError> {
    let results = if ops.is_empty() {
        Ok(Vec::new())
    } else {
        write_keys(handle, caller, ops.to_vec()).await?
    };
    if results.is_ok() {
        let last = change.seen.iter().map(|copy| copy.number).max().unwrap_or(0);
        let number = SharedRecord::next_number(last, change.now_ms);
        let mut bodies = BTreeMap::from_iter(change.writes.iter().cloned());
        let changed = change.seen.iter().filter_map(|copy| {
            let body = bodies.remove(&copy.key).filter(|body| *body != copy.body)?;
            Some(SharedRecord { key: copy.key.clone(), number, body })
        });
        let changed = Vec::from_iter(changed);
        if changed.len() <= RECORDS_PER_JOB {
            merge_at_once(handle, changed).await?;
        } else {
            // Without a log, nobody would complete a merge that is cancelled between two jobs.
            let handle = handle.clone();
            let merging = tokio::spawn(async move { merge(&handle, changed).await });
            merging.await.unwrap_or(Err(RequestError::Stopped))?;
        }
    }
    Ok(Committed::Done(results))
}

/// Cuts a list into parts of about [`PAGE_BYTES`].
fn pages<T>(all: Vec<T>, size: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let mut pages = Vec::<Vec<T>>::new();
    let mut bytes = 0;
    for item in all {
        bytes += size(&item);
        match pages.last_mut() {
            Some(page) if bytes <= PAGE_BYTES => page.push(item),
            _ => {
                bytes = size(&item);
                pages.push(vec![item]);
            }
        }
    }
    pages
}

/// The writes that replace the external nodes, as by those of a snapshot.
#[derive(Debug)]
pub struct Replacement {
    /// The records that the Raft log stores, in the order of [`rank`].
    logged: Vec<Entry>,
    /// The records that are only gossiped.
    gossiped: Vec<Entry>,
    /// See [`tombstones::earliest_ms`].
    earliest_ms: u64,
}

impl Replacement {
    /// Prepares the writes. Fails if the catalog has no room for all of them.
    pub async fn new(handle: &AgentHandle, changes: Vec<Entry>) -> Result<Self, WriteError> {
        copies(handle, Vec::new(), changes.clone()).await?;
        let (mut logged, gossiped): (Vec<_>, _) =
            changes.into_iter().partition(|(key, _)| KINDS.contains(&key.kind));
        logged.sort_by_key(|(key, body)| rank(key, body.is_none()));
        Ok(Self { logged, gossiped, earliest_ms: tombstones::earliest_ms(handle).await? })
    }

    /// The change that a restore carries in its appendix. `None` if there is nothing to write.
    pub fn to_change(&self) -> Option<ExternalChange> {
        if self.logged.is_empty() {
            return None;
        }
        let now_ms = now_ms().max(self.earliest_ms);
        Some(ExternalChange { writes: self.logged.clone(), now_ms, ..ExternalChange::default() })
    }

    /// Updates this agent's catalog after a restore has committed [`Self::to_change`]. If that
    /// fails, the leader gossips the records.
    pub async fn follow_restore(self, handle: &AgentHandle) {
        let _ = reconcile(handle).await;
        let _ = handle.set_all_shared(self.gossiped).await;
    }

    /// Carries out the writes in several entries of the log, so not atomically.
    pub async fn write_in_steps(self, handle: &AgentHandle) -> Result<(), WriteError> {
        let size = |(key, body): &Entry| {
            SharedRecord { key: key.clone(), number: 0, body: body.clone() }.size()
        };
        for writes in pages(self.logged, size) {
            let draft = Draft { writes, needs_order: true, ..Draft::default() };
            write(handle, &Caller::Anybody, &[], |_| (draft.clone(), ())).await.map(drop)?;
        }
        Ok(handle.set_all_shared(self.gossiped).await?)
    }
}

/// Writes many changes, in several entries of the log. Nothing is written if the catalog has no
/// room for all of them.
pub async fn replace(handle: &AgentHandle, changes: Vec<Entry>) -> Result<(), WriteError> {
    Replacement::new(handle, changes).await?.write_in_steps(handle).await
}

/// The keys of all external nodes, services and checks in this agent's gossiped catalog.
async fn copied_keys(handle: &AgentHandle) -> Result<Vec<RecordKey>, RequestError> {
    let mut keys = Vec::new();
    let mut after = None;
    loop {
        let read = move |node: &mut Node, _| {
            let catalog = node.catalog();
            let shared = catalog.owners_after(after).filter(|id| is_shared(*id));
            let owners = Vec::from_iter(shared.take(RECORDS_PER_JOB));
            let records = owners.iter().flat_map(|id| catalog.records(*id));
            let some = Vec::from_iter(records.map(|(key, _)| key.clone()));
            (some, owners.get(RECORDS_PER_JOB - 1).copied())
        };
        let (some, last) = on_node(handle, read).await?;
        keys.extend(some.into_iter().filter(|key| KINDS.contains(&key.kind)));
        if last.is_none() {
            return Ok(keys);
        }
        after = last;
    }
}

/// Makes the external nodes in this agent's gossiped catalog and in Raft equal: both get the newer
/// version of each record. Returns the number of records that Raft had.
pub async fn reconcile(handle: &AgentHandle) -> Result<usize, WriteError> {
    Ok(reconcile_and_list(handle, false).await?.count)
}

/// What a comparison has found in the Raft log.
#[derive(Default)]
struct Logged {
    /// The number of records and tombstones.
    count: usize,
    /// The owner IDs of the records.
    live: BTreeSet<NodeId>,
    /// The numbers and keys of the tombstones with which the gossiped copy agrees.
    tombstones: Vec<(u64, RecordKey)>,
    /// The health checks that have the type `session`, and so pass only while a session exists.
    session_checks: BTreeSet<RecordKey>,
}

/// Does the work of [`reconcile`]. The task of the leader also signs what the log has, and brings
/// back what a horizon has wrongly voided.
async fn reconcile_and_list(handle: &AgentHandle, is_leader: bool) -> Result<Logged, WriteError> {
    let mut logged = Logged::default();
    if !has_log(&handle.view()) {
        return Ok(logged);
    }
    let horizon = tombstones::horizon(handle).await?;
    let mut unlisted = BTreeSet::from_iter(copied_keys(handle).await?);
    let mut newer = Vec::new();
    let mut missing = Vec::new();
    let mut after = None;
    loop {
        let Binary(page) = handle.leader().run(&Caller::Anybody, ListExternal { after }).await??;
        let Some(last) = page.last() else { break };
        after = Some(last.key.clone());
        logged.count += page.len();
        let keys = page.iter().map(|stored| stored.key.clone()).collect();
        let copies = copies(handle, keys, Vec::new()).await?;
        let mut agreed = Vec::new();
        for (mut stored, copy) in page.into_iter().zip(copies) {
            unlisted.remove(&stored.key);
            let owner = shared_owner(&stored.key);
            if stored.body.is_some() {
                logged.live.insert(owner);
            }
            if stored.key.kind == RecordKind::CHECK
                && let Some(body) = &stored.body
                && let Some(check) = CheckRecord::decode(body)
                && followed_session(&check).is_some()
            {
                logged.session_checks.insert(stored.key.clone());
            }
            if copy.supersedes(&stored) {
                newer.push(copy);
            } else if stored.supersedes(&copy) {
                // A write from a host with a slow clock has crossed the horizon on its way.
                if is_leader
                    && let Some(horizon) = &horizon
                    && horizon.voids(owner, stored.number)
                {
                    stored.number = horizon.number();
                }
                missing.push(stored);
            } else if stored.body.is_none() {
                logged.tombstones.push((stored.number, stored.key));
            } else {
                agreed.push(copy);
            }
        }
        if is_leader && horizon.is_none() {
            signed::sign_logged(handle, agreed).await?;
        }
    }
    let forgotten = if horizon.is_some() { logged.forgotten() } else { 0 };
    for copy in copies(handle, unlisted.into_iter().collect(), Vec::new()).await? {
        if copy.number > forgotten {
            newer.push(copy);
        } else if copy.body.is_some() {
            missing.push(tombstone(copy));
        }
    }
    merge(handle, missing).await?;
    for seen in pages(newer, SharedRecord::size) {
        let mut change = ExternalChange { seen, ..ExternalChange::default() };
        // On a conflict, retry without the records for which the log now has a newer version.
        while let Committed::Outdated(missed) =
            commit(handle, &Caller::Anybody, &[], &change).await?
        {
            change.seen.retain(|copy| !missed.contains(&copy.key));
        }
    }
    Ok(logged)
}

/// The Raft index of the last change of external nodes on this server, or 0 if there was none.
async fn last_change(handle: &AgentHandle) -> Option<u64> {
    let guards = handle.local_server().own_entries(GUARDS, true, POLL_INTERVAL).await?;
    Some(guards.iter().map(|(_, guard)| guard.modify_index).max().unwrap_or(0))
}

/// The updated record for a check of the type `session` whose status no longer reflects whether its
/// session exists. `None` if there is nothing to correct.
fn correction(view: &View, key: &RecordKey, sessions: &[Session]) -> Option<Entry> {
    let (node, id) = key.id().split_once('\0')?;
    let check = view.services.of_node(view.hosts.by_name(node)?.record.id)?.checks.get(id)?;
    let record = check.record();
    let name = followed_session(&record)?;
    let live = sessions.iter().find(|s| s.name == name && s.node.eq_ignore_ascii_case(node));
    let (status, output) = match (live, record.status == CheckStatus::Critical) {
        (Some(_), true) => (CheckStatus::Passing, "its session exists"),
        (None, false) => (CheckStatus::Critical, "its session does not exist"),
        _ => return None,
    };
    let record = CheckRecord { status, output: output.into(), ..record };
    Some((key.clone(), Some(record.encode().ok()?)))
}

/// Makes checks of the type `session` pass while their sessions exist. Returns the pause until the
/// next call, which is longer if there are many sessions.
async fn follow_sessions(
    handle: &AgentHandle,
    checks: &BTreeSet<RecordKey>,
) -> Result<Duration, WriteError> {
    // Bypass ACLs: a normal query would get only the sessions that the anonymous token may read.
    let Some(sessions) = handle.local_server().own_sessions().await else {
        return Ok(Duration::ZERO);
    };
    for key in checks {
        if correction(&handle.view(), key, &sessions).is_some() {
            let decide = |view: &View| {
                let writes = Vec::from_iter(correction(view, key, &sessions));
                (Draft { writes, needs_order: true, ..Draft::default() }, ())
            };
            write(handle, &Caller::Anybody, &[], decide).await.map(drop)?;
        }
    }
    Ok(PAUSE_PER_RECORD * u32::try_from(sessions.len() + checks.len()).unwrap_or(u32::MAX))
}

/// While this server leads, keeps the external nodes in the Raft log and in the gossiped copy
/// equal, by reconciling them whenever either changes.
pub async fn follow(handle: AgentHandle) {
    let mut reconciled = None;
    let mut session_checks = BTreeSet::new();
    let mut due = Instant::now();
    let mut sweeper = temporary::Sweeper::default();
    let mut unsettled_at = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        let view = handle.view();
        let leads = view.lead().is_some_and(|(id, _)| id == view.local_id) && has_log(&view);
        if !leads || view.servers().any(|m| m.status == Status::Failed) {
            unsettled_at = Instant::now();
        }
        drop(view);
        let revision = handle.changes().jobs().revision();
        if !leads || sweeper.poll(&handle).await.is_err() {
            continue;
        }
        let Some(index) = last_change(&handle).await else { continue };
        if !session_checks.is_empty() && due <= Instant::now() {
            match follow_sessions(&handle, &session_checks).await {
                Ok(pause) => due = Instant::now() + pause,
                Err(e) => tracing::debug!(error = %e, "checks of sessions not updated: {e}"),
            }
        }
        let signing =
            handle.own_host().authority().map(|key| (key, handle.own_host().enforces_hosts()));
        let is_settled =
            handle.own_host().enforces_hosts() && unsettled_at.elapsed() >= tombstones::SETTLE_TIME;
        let state = Some((index, revision, signing, is_settled));
        if reconciled == state {
            continue;
        }
        if signing.is_some() && signed::sign_unlogged(&handle).await.is_err() {
            continue;
        }
        let is_unused = index == 0 && copied_keys(&handle).await.is_ok_and(|all| all.is_empty());
        let round = async {
            let mut logged = if is_unused {
                Logged::default()
            } else {
                reconcile_and_list(&handle, true).await?
            };
            session_checks = std::mem::take(&mut logged.session_checks);
            let count = logged.count;
            tombstones::limit(&handle, logged, is_settled).await.map(|()| count)
        };
        match round.await {
            Ok(count) => {
                reconciled = state;
                sleep(PAUSE_PER_RECORD * u32::try_from(count).unwrap_or(u32::MAX)).await;
            }
            Err(e) => tracing::debug!(error = %e, "external nodes not reconciled: {e}"),
        }
    }
}

#[cfg(test)]
mod tests;

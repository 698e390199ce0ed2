//! The leader's part of a live migration: copying Consul's records, and the handover, in which
//! quorate takes over all of Consul's data. All state is in the Raft log, so the next leader can
//! continue. A leader never forwards its writes to another server, and they succeed only if the
//! migration's stored state has not changed since the leader read it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use hyper::{StatusCode, body::Bytes};
use quorate_catalog::{doctor::migration::hosts_left, record::CheckStatus, view::external};
use quorate_host::thread;
use serde_json::{Value, json};
use store::{
    access::Caller,
    client::ReadOptions,
    consul::caveats::Caveat,
    live_acls::AclKind,
    server::{Call, Request, Response},
    state::{
        Answer, Command, Entry, Found, Key, Op, Outcome, Query, Verb,
        migration::{
            ACCEPTED, CATALOG, Fence, MOVED, Migration, OLD_SERVER, PREFIX, Phase, RECORD, REPORT,
            WANTED, WANTED_SNAPSHOT, is_for_logins,
        },
    },
};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{
    bridge::Bridge,
    compare::differences_of_hosts,
    consul_api::{ConsulApi, Entries, Notes, RecordCache, text},
    error::{MigrationError, failed},
    inventory::{Inventory, MAX_QUEUED_PARTS, read_snapshot},
    tags,
};
use crate::{handle::AgentHandle, raft::sessions::NODE_CHECK};

/// Time between two reads of the migration's record in the store.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two polls of Consul's indexes.
const CONSUL_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Changes of Consul's catalog are copied with a snapshot at most this often. After a slow
/// snapshot, the interval is `CATALOG_PAUSE_FACTOR` times its duration.
const CATALOG_INTERVAL: Duration = Duration::from_secs(30);
const CATALOG_PAUSE_FACTOR: u32 = 20;
/// How long the handover waits before it takes Consul's final snapshot, so that agents can report
/// writes that Consul is still working on.
const DRAIN_TIME: Duration = Duration::from_millis(300);
/// Time from a new leader's announcement in gossip until agents have given up their requests to the
/// former leader, and have connected to the new one.
const FAILOVER_TIME: Duration = Duration::from_secs(2);
/// A difference between the catalogs of Consul and quorate makes `migrate finish` fail only if this
/// many comparisons in a row show it.
const COMPARISONS: usize = 4;
const COMPARISON_INTERVAL: Duration = Duration::from_secs(1);
const LOG_TIMEOUT: Duration = Duration::from_secs(3);
/// If more tokens than this have changed in Consul, they are copied with a snapshot instead of one
/// request each.
const MAX_TOKEN_READS: usize = 500;
const OPS_PER_COMMAND: usize = 32;
/// The paths of Consul's lists whose changes can be copied only with a new snapshot. Watching one
/// kind of config entry is enough, because all kinds share an index.
const COPIED: [&str; 8] = [
    "acl/policies",
    "acl/roles",
    "acl/auth-methods",
    "acl/binding-rules",
    "query",
    "connect/intentions",
    "connect/ca/roots",
    "config/proxy-defaults",
];
/// Queries that match nothing are a cheap way to read Consul's index of all tokens or all keys.
const TOKENS: &str = "acl/tokens?authmethod=quorate-migration-no-such-method";
const DATA: [&str; 3] = [TOKENS, "kv/quorate-migration-no-such-key", "session/list"];

/// What the leader remembers between attempts to copy Consul's data or to finish the migration. It
/// is not replicated: a new leader starts afresh.
#[derive(Default)]
struct Memory {
    copy: Option<LastCopy>,
    records: RecordCache,
    handover_end: Option<Instant>,
    logged_error: String,
}

/// The Raft term in which gossip names this server as the leader, and since when it does.
///
/// A new leader can write to the log a second before any agent has heard of it. If it took Consul's
/// final snapshot then, no agent could delay that, and all writes that Consul is still working on
/// would fail as unconfirmed.
#[derive(Default)]
struct Announcement(Option<(u64, Instant)>);

impl Announcement {
    fn update(&mut self, handle: &AgentHandle) {
        let view = handle.view();
        let term = view.lead().filter(|(id, _)| *id == view.local_id).map(|(_, lead)| lead.term);
        if term != self.0.map(|(known, _)| known) {
            self.0 = term.map(|term| (term, Instant::now()));
        }
    }

    /// Whether agents have had the time to turn to this leader.
    fn has_spread(&self) -> bool {
        self.0.is_some_and(|(_, since)| since.elapsed() >= FAILOVER_TIME)
    }
}

#[derive(Clone, Copy)]
struct LastCopy {
    /// Consul's highest index of the API paths in [`COPIED`] (policies, roles and so on), read
    /// before the copy.
    index: u64,
    /// Consul's index of the tokens, read before the copy.
    tokens: u64,
    /// Consul's index of the nodes, read before the copy.
    nodes: u64,
    /// The earliest time at which a change of Consul's catalog causes another snapshot.
    catalog_due: Instant,
}

/// Drives the migration whenever this server is the Raft leader. Returns once it has finished.
pub(super) async fn run(bridge: &Bridge, handle: &AgentHandle) {
    tokio::join!(biased; lead(bridge, handle), Box::pin(follow_tags(bridge, handle)));
}

/// Keeps copying service tags that were changed in Consul's catalog (`EnableTagOverride`). Services
/// fail over by changing tags, so this loop runs separately and never waits for a snapshot.
async fn follow_tags(bridge: &Bridge, handle: &AgentHandle) {
    let mut copier = tags::Copier::default();
    while handle.info.role.is_server() && bridge.phase() != Phase::Finished {
        let _ = timeout(CONSUL_POLL_INTERVAL, bridge.until_finished()).await;
        let Some(attempt) = Attempt::read(bridge, handle).await else {
            copier = tags::Copier::default();
            continue;
        };
        if let Err(e) = copier.copy(handle, attempt.consul()).await {
            // No warning is needed: the loop in `lead` reports an outage of Consul, and `migrate
            // finish` reports tags that differ.
            tracing::debug!(error = %e, "migration: tags not copied: {e}");
        }
    }
}

async fn lead(bridge: &Bridge, handle: &AgentHandle) {
    let mut memory = Memory::default();
    let mut announcement = Announcement::default();
    let mut next_poll = Instant::now();
    while handle.info.role.is_server() && bridge.phase() != Phase::Finished {
        sleep(LOG_POLL_INTERVAL).await;
        announcement.update(handle);
        let Some(mut attempt) = Attempt::read(bridge, handle).await else {
            memory = Memory::default();
            continue;
        };
        if let Some(ms) = attempt.migration.handover_timeout_ms {
            if announcement.has_spread() {
                attempt.hand_over_or_abort(Duration::from_millis(ms), &mut memory).await;
            }
            continue;
        }
        memory.handover_end = None;
        if Instant::now() >= next_poll
            || attempt.is_awaited() && attempt.migration.copy_error.is_empty()
        {
            match attempt.copy(&mut memory).await {
                Ok(()) => memory.logged_error.clear(),
                Err(e) => attempt.report(&e, &mut memory.logged_error).await,
            }
            next_poll = Instant::now() + CONSUL_POLL_INTERVAL;
        }
    }
}

/// Reads the store's internal entries under `prefix`. Fails unless this server leads.
async fn own_entries(
    handle: &AgentHandle,
    prefix: &str,
) -> Result<BTreeMap<Key, Entry>, MigrationError> {
    let reading = ReadOptions { is_stale: false, blocking: None };
    let (request, _) = reading.request(Query::Own(prefix.into()));
    match timeout(LOG_TIMEOUT, handle.local_server().submit(request)).await {
        Ok(Some(Response::Answer(_, Answer::Entries(all)))) => Ok(BTreeMap::from_iter(all)),
        _ => Err(MigrationError::Interrupted),
    }
}

/// The migration's state as the leader has read it, for one attempt to copy Consul's records or to
/// finish the migration.
pub(super) struct Attempt<'a> {
    bridge: &'a Bridge,
    handle: &'a AgentHandle,
    entries: BTreeMap<Key, Entry>,
    pub(super) migration: Migration,
    /// The modify index of the migration's record. Writes fail if the record has changed since.
    index: u64,
}

impl<'a> Attempt<'a> {
    /// Reads the migration's state. `None` if this server does not lead, or no migration runs.
    pub(super) async fn read(bridge: &'a Bridge, handle: &'a AgentHandle) -> Option<Self> {
        let entries = own_entries(handle, PREFIX).await.ok()?;
        let record = entries.get(RECORD)?;
        let migration = serde_json::from_slice(&record.value).ok()?;
        let index = record.modify_index;
        Some(Self { bridge, handle, entries, migration, index })
    }

    pub(super) fn consul(&self) -> ConsulApi<'_> {
        ConsulApi::new(self.bridge, &self.migration.token)
    }

    fn is_awaited(&self) -> bool {
        let wanted = self.entries.get(WANTED).and_then(|e| serde_json::from_slice(&e.value).ok());
        wanted.unwrap_or(1_u64) > self.migration.progress.copied
    }

    /// Whether the operator has accepted the named loss of data, with `-accept` or `-force`.
    fn accepts(&self, name: &str) -> bool {
        let names = self.entries.get(ACCEPTED).and_then(|e| serde_json::from_slice(&e.value).ok());
        let names: Vec<String> = names.unwrap_or_default();
        self.migration.accepts_losses || names.iter().any(|accepted| accepted == name)
    }

    /// The hosts that must still move to quorate before the migration can finish. `of_consul` has
    /// the names of Consul's members.
    pub(super) fn hosts_left(&self, of_consul: &BTreeSet<String>) -> BTreeSet<String> {
        let view = self.handle.view();
        let members = view.members().map(|m| (m.record.name.as_str(), m.status));
        hosts_left(of_consul, members, |host| self.entries.contains_key(&*format!("{MOVED}{host}")))
    }

    async fn write(&self, caller: Caller, command: Command) -> Result<Outcome, MigrationError> {
        let call = Call { caller, ..Request::Write(command).into() };
        match self.handle.local_server().submit(call).await {
            Some(Response::Written(_, outcome @ (Outcome::Done | Outcome::Found(_)))) => {
                Ok(outcome)
            }
            Some(Response::Denied(why) | Response::Disk(why)) => Err(failed(why)),
            Some(Response::Upgrade(_)) => Err(failed(OLD_SERVER)),
            _ => Err(MigrationError::Interrupted),
        }
    }

    async fn save(&mut self) -> Result<(), MigrationError> {
        let verb = Verb::Cas(json!(self.migration).to_string().into(), 0, self.index);
        let command = Command::Own(vec![Op { key: RECORD.into(), verb }]);
        if let Outcome::Found(found) = self.write(Caller::Anybody, command).await?
            && let [Found::Changed(_, entry)] = &found[..]
        {
            self.index = entry.modify_index;
        }
        Ok(())
    }

    /// Stores why copying from Consul has failed, and logs the error unless it equals `logged`, the
    /// previous one.
    async fn report(&mut self, cause: &MigrationError, logged: &mut String) {
        let mut error = cause.to_string();
        if let MigrationError::Refused { status: StatusCode::FORBIDDEN, .. } = cause {
            // Consul refuses our token, so deletions of tokens are no longer copied. Resetting
            // `copied` keeps further hosts from moving to quorate until that is repaired.
            self.migration.progress.copied = 0;
            self.migration.progress.is_stalled = true;
            error += "; run 'quorate migrate start' with another management token";
        }
        if std::mem::replace(&mut self.migration.copy_error, error.clone()) != error {
            // If saving fails, the next attempt saves the error again.
            let _ = self.save().await;
        }
        let is_interrupted = matches!(cause, MigrationError::Interrupted);
        if !is_interrupted && std::mem::replace(logged, error.clone()) != error {
            tracing::warn!(error, "migration: copy failed: {error} (trying again)");
        }
    }

    /// Deletes the keys `gone` and writes `new` among the store's internal entries, such as ACL
    /// records.
    async fn change(&self, gone: Vec<Key>, new: Entries) -> Result<(), MigrationError> {
        let gone = gone.into_iter().map(|key| Op { key, verb: Verb::Delete });
        let new = new.into_iter().map(|(key, value)| Op { key, verb: Verb::Set(value, 0) });
        let all = Vec::from_iter(gone.chain(new));
        for ops in all.chunks(OPS_PER_COMMAND) {
            let fence = Op { key: RECORD.into(), verb: Verb::CheckIndex(self.index) };
            self.write(Caller::Anybody, Command::Own([&[fence], ops].concat())).await?;
        }
        Ok(())
    }

    /// Copies Consul's records, except KV keys and sessions, which move only when the migration
    /// finishes.
    async fn copy(&mut self, memory: &mut Memory) -> Result<(), MigrationError> {
        let is_stalled = self.migration.progress.is_stalled;
        let mut must_save =
            is_stalled || self.is_awaited() || !self.migration.copy_error.is_empty();
        if must_save {
            // An agent that has written to Consul waits for the next copy, by its sequence number.
            // Take the number before reading from Consul, so that this copy has the writes of all
            // agents that wait for it.
            self.migration.begun += 1;
            self.save().await?;
        }
        let consul = self.consul();
        let began = Instant::now();
        let tokens = consul.last_index(&[TOKENS]).await?;
        let index = consul.last_index(&COPIED).await?;
        if is_stalled && let Some(own) = consul.token("self").await? {
            // The operator has replaced the migration's token. Copy the new one first, because the
            // servers accept a snapshot only with a token that they know. Conversion warnings can
            // be dropped, because that snapshot reports them again.
            let (mut new, _) =
                consul.convert(vec![(AclKind::Token, own)], &mut memory.records).await?;
            new.retain(|key, _| key.starts_with("acl/"));
            self.change(Vec::new(), new).await?;
        }
        let is_first = is_stalled || self.migration.progress.copied == 0;
        match &mut memory.copy {
            Some(last)
                if !is_first
                    && last.index == index
                    && !self.needs_catalog(last).await?
                    && (last.tokens == tokens
                        || self.copy_tokens(last.tokens, &mut memory.records).await?) =>
            {
                last.tokens = tokens;
            }
            last => {
                let nodes = consul.last_index(&["catalog/nodes"]).await?;
                // Save the migration's state to give it a new modify index. The snapshot carries
                // that index as a fencing token, so that the servers can reject the snapshots of
                // earlier attempts.
                self.migration.begun += 1;
                self.save().await?;
                let (commit, _) = self.stage(false, &mut memory.records).await?;
                self.write(Caller::new(&self.migration.token), commit).await?;
                must_save = true;
                let pause = CATALOG_INTERVAL.max(began.elapsed() * CATALOG_PAUSE_FACTOR);
                *last = Some(LastCopy { index, tokens, nodes, catalog_due: began + pause });
            }
        }
        if !must_save {
            return Ok(());
        }
        self.migration.progress.copied = self.migration.begun;
        self.migration.progress.is_stalled = false;
        self.migration.copy_error.clear();
        self.save().await
    }

    /// Whether a new snapshot of Consul is due, because its external nodes, its hosts, or the data
    /// that the migration would lose may have changed.
    async fn needs_catalog(&self, last: &LastCopy) -> Result<bool, MigrationError> {
        if self.migration.progress.has_losses {
            // Read the store again: an agent may have requested a fresh snapshot after
            // `self.entries` was read, and expect it from the copy that is now running.
            let entries = own_entries(self.handle, WANTED_SNAPSHOT).await?;
            let entry = entries.get(WANTED_SNAPSHOT);
            let wanted: Option<u64> = entry.and_then(|e| serde_json::from_slice(&e.value).ok());
            if wanted > Some(self.migration.progress.copied) {
                return Ok(true);
            }
        }
        Ok(Instant::now() >= last.catalog_due
            && (self.migration.progress.has_losses
                || !external::export(&self.handle.view()).is_empty()
                || self.consul().last_index(&["catalog/nodes"]).await? != last.nodes))
    }

    /// Copies the tokens that have changed after the index `since`. Returns `false` if a whole
    /// snapshot is needed instead.
    async fn copy_tokens(
        &self,
        since: u64,
        cache: &mut RecordCache,
    ) -> Result<bool, MigrationError> {
        let stubs = self.consul().acl_list("tokens").await?;
        let own = own_entries(self.handle, "acl/").await?;
        let listed = BTreeSet::from_iter(stubs.iter().map(|stub| text(&stub["AccessorID"])));
        let changed =
            Vec::from_iter(stubs.iter().filter(|s| s["ModifyIndex"].as_u64() > Some(since)));
        // Legacy tokens need a snapshot, because Consul's API omits some of their fields.
        let has_legacy = listed.contains("") || changed.iter().any(|stub| stub["Legacy"] == true);
        if listed.is_empty() || has_legacy || changed.len() > MAX_TOKEN_READS {
            return Ok(false);
        }
        let mut records = Vec::new();
        for stub in changed {
            let token = self.consul().token(text(&stub["AccessorID"])).await?;
            // Without acl:write, Consul shows a placeholder, which anybody could use as a secret.
            let Some(token) = token.filter(|token| token["SecretID"] != "<hidden>") else {
                return Ok(false);
            };
            records.push((AclKind::Token, token));
        }
        let (mut new, notes) = self.consul().convert(records, cache).await?;
        new.retain(|key, _| key.starts_with("acl/token/") || !own.contains_key(key));
        new.retain(|key, _| key.starts_with("acl/"));
        let is_gone =
            |key: &Key| key.strip_prefix("acl/token/").is_some_and(|id| !listed.contains(id));
        self.change(own.into_keys().filter(is_gone).collect(), new).await?;
        // If the conversion has changed or omitted something (`notes`), ask for a full snapshot,
        // because only that gets the losses reported in `migrate status`.
        Ok(notes.is_empty())
    }

    /// Copies auth methods and binding rules from Consul. Returns notes on what their conversion
    /// changes or leaves out.
    async fn copy_logins(&self, cache: &mut RecordCache) -> Result<Notes, MigrationError> {
        let (mut new, notes) = self.consul().logins(cache).await?;
        let own = own_entries(self.handle, "acl/").await?;
        let gone = own.keys().filter(|key| is_for_logins(key) && !new.contains_key(*key));
        let gone = Vec::from_iter(gone.cloned());
        new.retain(|key, value| own.get(key).is_none_or(|entry| entry.value != *value));
        self.change(gone, new).await.map(|()| notes)
    }

    async fn hand_over_or_abort(&mut self, time: Duration, memory: &mut Memory) {
        let end = *memory.handover_end.get_or_insert_with(|| Instant::now() + time);
        let mut error = format!("it has taken more than {time:?}; raise -timeout");
        if Instant::now() < end {
            match timeout_at(end, self.hand_over(&mut memory.records)).await {
                Ok(Ok(())) => return,
                Ok(Err(e)) => error = e.to_string(),
                Err(_) => {}
            }
        }
        self.migration.progress.phase = Phase::Forwarding;
        self.migration.handover_timeout_ms = None;
        self.migration.handover_error.clone_from(&error);
        // Saving the abort fails if the record has changed: an agent has delayed the handover, the
        // handover was committed after all, or another leader continues it.
        if self.save().await.is_ok() {
            memory.handover_end = None;
            tracing::warn!(error, "migration: handover aborted: {error}");
        }
    }

    async fn hand_over(&mut self, cache: &mut RecordCache) -> Result<(), MigrationError> {
        self.check_hosts(&self.consul().hosts().await?)?;
        // Compare the catalogs only in the phase `Forwarding`, because agents hold back writes in
        // the later phases. A restarted handover thus skips the slow comparison, and writes never
        // wait for it.
        if self.migration.progress.phase == Phase::Forwarding && !self.accepts(CATALOG) {
            self.check_catalogs().await?;
        }
        self.migration.progress.phase = Phase::Draining;
        self.save().await?;
        sleep(DRAIN_TIME).await;
        let seal = self.consul().last_index(&DATA).await?;
        self.migration.progress.phase = Phase::Sealed(seal);
        self.save().await?;
        let (commit, mut losses) = self.stage(true, cache).await?;
        losses.retain(|name| !self.accepts(name));
        if !losses.is_empty() {
            let flags = String::from_iter(losses.iter().flat_map(|name| ["-accept=", name, " "]));
            return Err(failed(format!(
                "records would be left out or changed; 'quorate migrate status' lists them, and \
                 {flags}or -force accepts that"
            )));
        }
        if self.consul().last_index(&DATA).await? != seal {
            return Err(failed(
                "KV keys, sessions or tokens have changed in Consul meanwhile; try again, and look \
                 for clients that bypass quorate",
            ));
        }
        self.write(Caller::new(&self.migration.token), commit).await.map(drop)
    }

    /// Fails unless all hosts have moved from Consul to quorate.
    fn check_hosts(&self, hosts: &BTreeSet<String>) -> Result<(), MigrationError> {
        let left = Vec::from_iter(self.hosts_left(hosts).into_iter().take(10));
        if left.is_empty() {
            return Ok(());
        }
        Err(failed(format!(
            "hosts have not moved or are down, such as {left:?}; run 'quorate migrate host' \
             there, or force-leave them in both clusters"
        )))
    }

    /// Fails if the catalogs of Consul and quorate differ for several seconds, because Consul's
    /// catalog is lost at the handover.
    async fn check_catalogs(&self) -> Result<(), MigrationError> {
        let mut lasting = differences_of_hosts(self.handle, self.consul()).await?;
        for _ in 1..COMPARISONS {
            if !lasting.is_empty() {
                sleep(COMPARISON_INTERVAL).await;
                lasting = &lasting & &differences_of_hosts(self.handle, self.consul()).await?;
            }
        }
        let Some(example) = lasting.first() else { return Ok(()) };
        // If the difference would end one of Consul's sessions, report that instead, because no
        // `-accept` flag overrides that error.
        self.check_sessions(&self.consul().read::<Vec<_>>("session/list").await?)?;
        Err(failed(format!(
            "the catalogs differ, such as in {example:.300}; 'quorate migrate status' lists all, \
             and -accept={CATALOG} or -force accepts that"
        )))
    }

    /// Fails if quorate would end one of Consul's sessions while its holder still relies on it.
    fn check_sessions(&self, sessions: &[Value]) -> Result<(), MigrationError> {
        let view = self.handle.view();
        for session in sessions {
            let node = view.by_name(text(&session["Node"]));
            let known = node.and_then(|node| view.services.of_node(node.record.id));
            let lists = ["Checks", "NodeChecks", "ServiceChecks"].map(|l| session[l].as_array());
            let ids = lists.into_iter().flatten().flatten().map(|c| text(c.get("ID").unwrap_or(c)));
            let failing = ids.filter(|id| *id != NODE_CHECK).find(|id| {
                known
                    .and_then(|n| n.checks.get(id))
                    .is_none_or(|c| c.status == CheckStatus::Critical)
            });
            let what = match (node, failing) {
                (None, _) => "its node is missing".into(),
                (_, Some(id)) => format!("its check {id:?} is missing or critical"),
                _ => continue,
            };
            let name = &session["Name"];
            let node = &session["Node"];
            return Err(failed(format!(
                "the session {name} on {node} would end: {what} in quorate"
            )));
        }
        Ok(())
    }

    /// Writes a new snapshot of Consul to the Raft log, except for its last byte, so that the
    /// snapshot has no effect yet. Returns the command that completes it, and the kinds of data
    /// that the import loses, by their names for `-accept`.
    async fn stage(
        &mut self,
        is_handover: bool,
        cache: &mut RecordCache,
    ) -> Result<(Command, BTreeSet<&'static str>), MigrationError> {
        let notes = self.copy_logins(cache).await?;
        // Remember the external nodes, so that the snapshot does not undo writes that happen
        // meanwhile. During the handover there are no such writes.
        let before = (!is_handover).then(|| external::export(&self.handle.view()));
        let fence = Some(Fence { index: self.index, is_handover });
        let (parts, unpacked) = thread::channel::<(Bytes, bool)>(MAX_QUEUED_PARTS);
        let writing = async {
            let mut unpacked = unpacked;
            let mut offset = 0;
            let mut end = Bytes::new();
            while let Some((mut part, is_last)) = unpacked.recv().await {
                if is_last {
                    end = part.split_off(part.len().saturating_sub(1));
                }
                let next = offset + part.len() as u64;
                let command = Command::Restore { offset, part, is_last: false };
                self.write(Caller::new(&self.migration.token), command).await?;
                offset = next;
            }
            Ok::<_, MigrationError>(Command::Restore { offset, part: end, is_last: true })
        };
        let (found, commit) =
            tokio::join!(read_snapshot(self.consul(), fence, parts, notes), writing);
        let commit = commit?;
        let found = found?;
        if is_handover {
            self.check_hosts(&found.hosts)?;
            self.check_sessions(&self.consul().read::<Vec<_>>("session/list").await?)?;
        }
        let losses = found.losses.clone();
        self.migration.progress.has_losses = !losses.is_empty();
        self.publish(found, before).await.map(|()| (commit, losses))
    }

    /// Stores what `migrate status` shows, and replaces the external nodes by the snapshot's.
    /// `before` has their records from before the snapshot. Nodes that have changed since then are
    /// kept, because a moved host may have written them after the snapshot.
    async fn publish(
        &self,
        found: Inventory,
        before: Option<Vec<(u8, String, Bytes)>>,
    ) -> Result<(), MigrationError> {
        let Inventory { has_tokens, extras, shown, .. } = found;
        if has_tokens && !self.handle.access().is_controlled() {
            return Err(failed(Caveat::AclsOff));
        }
        self.change(Vec::new(), [(REPORT.into(), shown.to_string().into())].into()).await?;
        let view = self.handle.view();
        let now = external::export(&view);
        let now = BTreeSet::from_iter(&now);
        if now == BTreeSet::from_iter(&extras.external) {
            return Ok(());
        }
        let changes = external::replacement(&view, &extras.external);
        let mut changes =
            changes.ok_or_else(|| failed("a record of an external node is too long"))?;
        if let Some(before) = &before {
            let node = |id: &str| id.split('\0').next().unwrap_or(id).to_ascii_lowercase();
            let written = &now ^ &BTreeSet::from_iter(before);
            let written = BTreeSet::from_iter(written.iter().map(|(_, id, _)| node(id)));
            changes.retain(|(key, _)| !written.contains(&node(key.id())));
        }
        Ok(crate::external::replace(self.handle, changes).await?)
    }
}

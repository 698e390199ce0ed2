//! The state machine: keys, sessions and the list of servers, and what an entry of the log does to
//! them.
//!
//! Invariant: the state depends on nothing but the entries. It knows no clock and no member list.
//! The end of a session, a key or a lock delay is an entry, which the leader writes.

use std::vec;

use bytes::Bytes;
use postcard::ser_flavors::Flavor;
use serde::{Deserialize, Serialize};

use super::{
    codec::{
        self, Action, ExternalPart, RestorePart, StampSource, TypedCommand, WholeRestore, WriteId,
    },
    command::Command,
    external::{self, Verdict},
    import::{self, IMPORT, Record},
    journal::{self, Journal, Stamp, Touched},
    keys::{Entry, Locking, Op, Outcome, Replaced, Results, Table, Verb, set},
    locks,
    migration::{FINISHED, RECORD, RUNNING, is_for_logins},
    own::{ANCHORS, HOSTS, Key, LOCK_FLOOR, has_builtin_grants, is_saved},
    rekeyed,
    restore::{self, RestoreFlags},
    restored_hosts,
    servers::{ServerChange, Servers},
    sessions::Sessions,
    shareable::Shareable,
    snapshot_format::{FORMAT, WITH_EXPIRY, WITH_NEW_RULES, WITH_OFFSET, WITH_OWN},
    write_ids::{Answered, Name, Named, WriteStatus},
};
use crate::{encoding::to_json, journal::Author};

/// What a command has changed. It decides which blocking queries wake up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The changed KV keys.
    pub keys: Vec<Key>,
    /// The keys of the changed internal records, see [`State::own`].
    pub own: Vec<Key>,
    /// Whether a session was created or has ended.
    pub sessions: bool,
    /// Whether everything may have changed.
    pub all: bool,
}

impl Changes {
    /// Adds later changes.
    pub fn extend(&mut self, later: Self) {
        self.keys.extend(later.keys);
        self.own.extend(later.own);
        self.sessions |= later.sessions;
        self.all |= later.all;
    }

    /// Whether nothing has changed.
    pub const fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.own.is_empty() && !self.sessions && !self.all
    }
}

/// Why data from Consul enters the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ImportPurpose {
    /// An operator restores a snapshot of Consul.
    Restore,
    /// A live migration copies the data, which Consul still owns.
    Copy,
    /// A live migration copies the data for the last time, and so ends.
    Handover,
}

/// The replicated state: the result of applying the Raft log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The index of the last applied entry.
    pub(super) index: u64,
    pub(super) keys: Table,
    pub(super) sessions: Sessions,
    servers: Servers,
    /// The parts of a snapshot that is being restored.
    restoring: Vec<Bytes>,
    /// The internal records. Serde skips them, because snapshots have a separate, optional section
    /// for them.
    #[serde(skip)]
    pub(super) own: Table,
    #[serde(skip)]
    pub(super) named: Named,
    #[serde(skip)]
    pub(super) index_offset: u64,
    /// Serde skips the journal, because snapshots have it among the internal records.
    #[serde(skip)]
    pub(super) journal: Shareable<Journal>,
}

impl State {
    /// The state at index 1, with which the initial voters begin.
    pub fn new(servers: Servers) -> Self {
        Self { index: 1, servers, ..Self::default() }
    }

    /// The index of the last applied entry.
    pub const fn index(&self) -> u64 {
        self.index
    }

    /// By how much the indexes of keys and sessions exceed those of the log. After an import, they
    /// continue above Consul's last index.
    pub const fn index_offset(&self) -> u64 {
        self.index_offset
    }

    /// The index of the last applied entry as clients see it.
    pub const fn client_index(&self) -> u64 {
        self.index.saturating_add(self.index_offset)
    }

    /// Keys and values.
    pub const fn keys(&self) -> &Table {
        &self.keys
    }

    /// The cluster's internal records, such as tokens and CAs. Clients cannot read them as KV keys,
    /// and the snapshots that they save contain only a part of them.
    pub const fn own(&self) -> &Table {
        &self.own
    }

    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Whether no key and no internal record was ever written.
    pub(crate) fn is_unused(&self) -> bool {
        self.keys == Table::default() && self.own == Table::default()
    }

    /// Whether Consul owns the data, during a live migration.
    pub fn is_migrating(&self) -> bool {
        self.own.get(RECORD).is_some()
    }

    /// Sessions and lock delays.
    pub const fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// The servers that keep the log.
    pub const fn servers(&self) -> &Servers {
        &self.servers
    }

    /// The results of recent writes by write ID, for recognizing retries.
    pub const fn named(&self) -> &Named {
        &self.named
    }

    /// Who has asked for a recent write. `None` if its result is not kept, or it had no stamp.
    pub(crate) fn author_of(&self, name: Name) -> Option<Author> {
        Some(Stamp(self.named.stamp(name)?).author())
    }

    /// Whether a server with this node ID has an enrollment record.
    pub(crate) fn is_enrolled_server(&self, id: quorate_core::NodeId) -> bool {
        self.record_of_server(id).is_some()
    }

    /// The protocol version that an enrolled server has last reported.
    pub(crate) fn reported_version(&self, id: quorate_core::NodeId) -> Option<u8> {
        let record: serde_json::Value = super::keys::content(self.record_of_server(id)?);
        record["protocol"].as_u64()?.try_into().ok()
    }

    fn name_of_server(&self, id: quorate_core::NodeId) -> Option<String> {
        let record: serde_json::Value = super::keys::content(self.record_of_server(id)?);
        record["node"].as_str().map(str::to_owned)
    }

    fn record_of_server(&self, id: quorate_core::NodeId) -> Option<&Entry> {
        let field = format!(r#""node_id":"{id}""#);
        let has_it = |record: &[u8]| str::from_utf8(record).is_ok_and(|r| r.contains(&field));
        self.own.tree(HOSTS).map(|(_, entry)| entry).find(|entry| has_it(&entry.value))
    }

    /// The log index of the last snapshot restore that this process has applied, or 0.
    #[doc(hidden)]
    pub const fn restored(&self) -> u64 {
        self.named.restored
    }

    /// Whether a retried part of a snapshot restore was already applied. `part` has its offset, its
    /// length, and whether it is the last part. `known` is the latest index that the agent knew
    /// before its first attempt.
    pub fn find_part(&self, part: (u64, u64, bool), known: u64) -> WriteStatus {
        let (offset, length, is_last) = part;
        let offset = codec::without_flags(offset);
        let received = self.restoring() as u64;
        let is_done = match is_last {
            // Treat the last part as applied if any restore has finished since the first attempt.
            // If that was another client's restore, the state is the same as if the retried restore
            // had succeeded just before it.
            true => self.named.restored > known,
            false => received == offset + length && length > 0,
        };
        let done =
            Answered { index: self.index, outcome: Some(Outcome::Done), note: String::new() };
        match is_done {
            true => WriteStatus::Done(done),
            false if offset == 0 && is_last => self.named.unknown(known),
            false if offset == 0 || received == offset => WriteStatus::Not,
            false => WriteStatus::Forgotten,
        }
    }

    /// Advances the applied index past a log entry that has no command.
    pub(crate) const fn skip(&mut self, index: u64) {
        self.index = index;
    }

    pub(crate) fn change_servers(
        &mut self,
        index: u64,
        change: ServerChange,
        stamp: Option<Stamp>,
    ) {
        self.index = index;
        let old = self.servers.clone();
        self.servers.apply(change);
        self.record_servers(&old, stamp);
    }

    /// Makes `node` the only server, to recover from a loss of quorum.
    pub(crate) fn continue_alone(
        &mut self,
        index: u64,
        node: quorate_core::NodeId,
        disk: u64,
        stamp: Option<Stamp>,
    ) {
        self.index = index;
        let old = self.servers.clone();
        self.servers.reduce_to(node, disk);
        self.record_servers(&old, stamp);
        let client_index = self.client_index();
        self.journal.recover(client_index);
    }

    /// Adds to the journal how the Raft servers differ from the `old` ones.
    fn record_servers(&mut self, old: &Servers, stamp: Option<Stamp>) {
        if let Some(stamp) = &stamp {
            self.begin_journal(stamp);
        }
        let mut touched = Touched::default();
        let added = self.servers.iter().filter(|(id, _)| old.get(*id).is_none());
        for (id, server) in old.iter().chain(added) {
            let before = old.get(id);
            let after = self.servers.get(id);
            if before != after {
                let name = self.name_of_server(server.node);
                let node_id = server.node.to_string();
                touched.objects.push(journal::Change::of_server(node_id, name, before, after));
            }
        }
        let index = self.client_index();
        self.journal.record(index, stamp, touched, &self.keys, &self.own);
    }

    /// Applies the entry at this index.
    pub fn apply(&mut self, index: u64, command: Command) -> (Outcome, Changes) {
        self.index = index;
        let index = self.client_index();
        let TypedCommand { action, stamp } = TypedCommand::decode(command);
        let stamp = self.resolve_stamp(stamp);
        let mut touched = Touched::default();
        let mut changes = Changes::default();
        let outcome = match action {
            Action::Keys { ops, external, write_id } => {
                let result = self.run_keys(ops, external, &mut touched);
                // The note says what a retry may see, so one from a client must not count.
                let write_id = write_id.map(|id| WriteId { note: String::new(), ..id });
                self.finish_transaction(result, write_id, stamp.as_ref())
            }
            Action::CreateSession(session) => {
                touched.objects.push(journal::Change::session_created(&session));
                self.sessions.create(index, *session);
                changes.sessions = true;
                Outcome::Done
            }
            Action::End { sessions, delays } => {
                for id in sessions {
                    if let Some(session) = self.sessions.remove(index, id) {
                        changes.sessions = true;
                        let keys = self.keys.release(index, &session, &mut touched.keys);
                        self.sessions.delay(index, &session, &keys);
                        touched.objects.push(journal::Change::session_ended(&session));
                    }
                }
                delays.iter().for_each(|(key, since)| self.sessions.end_delay(key, *since));
                Outcome::Done
            }
            Action::Restore(part) => {
                let is_last = part.is_last;
                let outcome = self.restore(part, &mut touched.own);
                changes.all = is_last && outcome == Outcome::Done;
                outcome
            }
            Action::Own { ops, write_id } => {
                let result = self.run_own(ops, &mut touched.own);
                // Do not report changes of the records that tie sessions to hosts. No blocking
                // query watches them, and each reported internal record costs an extra disk write.
                touched.own.retain(|old| !old.key.starts_with(ANCHORS));
                self.finish_transaction(result, write_id, stamp.as_ref())
            }
            Action::Expire(now) => {
                touched.keys = self.keys.expire(index, now);
                Outcome::Done
            }
        };
        changes.keys = touched.keys.iter().map(|old| old.key.clone()).collect();
        changes.own = touched.own.iter().map(|old| old.key.clone()).collect();
        match changes.all {
            true => self.record_restore(stamp),
            false => self.journal.record(index, stamp, touched, &self.keys, &self.own),
        }
        (outcome, changes)
    }

    /// The time and the author of the entry that is being applied. The first stamp that a command
    /// carries begins the journal.
    fn resolve_stamp(&mut self, source: StampSource) -> Option<Stamp> {
        match source {
            StampSource::Missing => None,
            StampSource::Carried(stamp) => {
                self.begin_journal(&stamp);
                Some(stamp)
            }
            StampSource::PreviousEntry => {
                self.journal.stamp_at(self.client_index().saturating_sub(1))
            }
            StampSource::Time(now) => Some(Stamp::new(now, &Author::default())),
        }
    }

    fn begin_journal(&mut self, stamp: &Stamp) {
        if !self.journal.has_begun() {
            let index = self.client_index();
            let is_new_cluster = self.is_unused();
            self.journal.begin(index, stamp, is_new_cluster, &self.own);
        }
    }

    fn record_restore(&mut self, stamp: Option<Stamp>) {
        let index = self.client_index();
        self.journal.interrupt(index);
        // A live migration imports Consul's data again and again. Only its last import counts.
        if let Some(stamp) = stamp
            && !self.is_migrating()
        {
            self.journal.record_restore(index, stamp);
        }
    }

    /// Turns the result of a transaction into its outcome. If the transaction has a write ID, the
    /// outcome is kept for retries.
    fn finish_transaction(
        &mut self,
        result: Results,
        write_id: Option<WriteId>,
        stamp: Option<&Stamp>,
    ) -> Outcome {
        let outcome = result.map_or_else(Outcome::Refused, Outcome::Found);
        if let Some(WriteId { name, note }) = write_id {
            self.named.add(self.index, name, note, stamp.map(|stamp| stamp.0.clone()), &outcome);
        }
        outcome
    }

    fn run_own(&mut self, ops: Vec<Op>, changed: &mut Vec<Replaced>) -> Results {
        self.own.run(self.index, ops, Locking { sessions: &self.sessions, floor: 0 }, changed)
    }

    /// Carries out operations on KV keys, and a change of external nodes: all or none.
    fn run_keys(&mut self, mut ops: Vec<Op>, part: ExternalPart, touched: &mut Touched) -> Results {
        let change = match part {
            ExternalPart::Absent => None,
            ExternalPart::Valid(change) => Some(change),
            ExternalPart::Damaged => return Err(Vec::new()),
        };
        let (own, verdict) = change.map(|change| external::plan(&self.own, &change)).unzip();
        if matches!(verdict, Some(Verdict::Outdated(_))) {
            ops.clear();
        }
        let locking = Locking { sessions: &self.sessions, floor: locks::floor(&self.own) };
        let deadlines = self.keys.deadlines_before(&ops);
        let mut found = self.keys.run(self.client_index(), ops, locking, &mut touched.keys)?;
        for (key, old) in deadlines {
            // A key that this write has changed or deleted already has an entry.
            let is_same = self.keys.index_of(&key) < self.client_index();
            let new = self.keys.expiry.of(&key);
            if is_same && old != new {
                touched.objects.push(journal::Change::of_ttl(key, old, new));
            }
        }
        // The operations for external nodes cannot fail, because their conditions were just
        // computed from this same state.
        let _ = self.run_own(own.unwrap_or_default(), &mut touched.own);
        found.extend(verdict.as_ref().map(Verdict::to_found));
        Ok(found)
    }

    /// Collects a part of a snapshot, and restores the snapshot after its last part.
    ///
    /// A snapshot is too large for one log entry, and may be damaged. It is therefore validated as
    /// a whole before anything is replaced. Indexes never go back: the restored keys count as
    /// written by this entry.
    fn restore(&mut self, part: RestorePart, own: &mut Vec<Replaced>) -> Outcome {
        let RestorePart { offset, bytes, is_last, flags } = part;
        if offset == 0 {
            self.restoring.clear();
        }
        if offset != self.restoring() as u64 {
            return Outcome::BadSnapshot;
        }
        self.restoring.push(bytes);
        if !is_last {
            return Outcome::Done;
        }
        let parts = std::mem::take(&mut self.restoring);
        let Some(whole) = WholeRestore::decode(parts, flags) else { return Outcome::BadSnapshot };
        let outcome = self.install(whole.snapshot, flags, own);
        if outcome == Outcome::Done
            && let Some(change) = whole.external
        {
            // These operations cannot fail, because their conditions are from this same state.
            let _ = self.run_own(external::plan_restore(&self.own, &change), own);
        }
        outcome
    }

    /// Replaces the state by a complete snapshot or import, if that is valid.
    fn install(
        &mut self,
        parts: Vec<Bytes>,
        flags: RestoreFlags,
        own: &mut Vec<Replaced>,
    ) -> Outcome {
        if parts.first().is_some_and(|part| part.first() == Some(&IMPORT)) {
            return self.import(parts, flags, own);
        }
        if self.is_migrating() || Self::contents(parts.iter().cloned()).is_none() {
            return Outcome::BadSnapshot;
        }
        // The snapshot is valid, so free the old values before loading the new ones, to save
        // memory.
        self.keys.drop_values();
        let Some(old) = Self::from_parts(parts.into_iter()) else { return Outcome::BadSnapshot };
        if old.own != Table::default() {
            let mut ops = match flags.keeps_acls {
                true => self.own.towards(&old.own, restore::replaces(&old.own)),
                false => self.own.towards(&old.own, is_saved),
            };
            restored_hosts::adjust(&mut ops, &self.own, &old.own, flags);
            rekeyed::adjust(&mut ops, &self.own, &old.own, flags);
            // The result can be ignored, because plain sets and deletes cannot fail.
            let _ = self.run_own(ops, own);
        }
        self.keys.replace(self.client_index(), old.keys, false);
        self.sessions.replace(self.client_index(), old.sessions);
        self.named.restored = self.index;
        Outcome::Done
    }

    /// Restores data that was imported from Consul. Its keys and sessions keep their indexes.
    ///
    /// The import is read twice. The first pass only validates it, so that the second can free the
    /// old values before it loads the new ones. Invariant: a refused import changes nothing, and
    /// after any other, the next write gets a higher index than Consul has given out.
    fn import(
        &mut self,
        parts: Vec<Bytes>,
        flags: RestoreFlags,
        changed: &mut Vec<Replaced>,
    ) -> Outcome {
        let Some((last_index, purpose)) = self.check_import(&parts) else {
            return Outcome::BadSnapshot;
        };
        self.index_offset = self.index_offset.max((last_index + 1).saturating_sub(self.index));
        debug_assert!(self.client_index() > last_index, "clients would see an index go back");
        self.keys.drop_values();
        self.sessions = Sessions::empty_since(self.client_index());
        let mut keys = Table::default();
        let mut own = Table::default();
        import::read(parts.into_iter(), |record| match record {
            Record::Key(key, entry) => keys.put(key, entry),
            Record::Session(session) => self.sessions.import(*session),
            Record::Own(key, value) => own.put(key, Entry { value, ..Entry::default() }),
            Record::End(_) | Record::Fence(_) => {}
        });
        // The result can be ignored, because plain sets and deletes cannot fail.
        let _ = self.run_own(self.own_ops_of_import(&own, purpose, flags), changed);
        if purpose == ImportPurpose::Handover {
            // Consul's snapshots lack the lock delays, so any lock that is free may have one.
            let free = keys.scan("").filter(|e| e.lock_index > 0 && e.session.is_none());
            self.sessions.assume_delays(self.client_index(), free.map(|entry| entry.key.into()));
            // Drop the local KV table with its indexes, so that every key keeps the index that
            // clients know from Consul.
            self.keys = Table::default();
        }
        self.keys.replace(self.client_index(), keys, true);
        self.named.restored = self.index;
        Outcome::Done
    }

    /// Consul's last index in an import, and what the import is for. `None` if the import is
    /// damaged, or does not belong to the current step of a live migration.
    ///
    /// During a live migration, an upload may arrive after the migration has moved on. So the
    /// import must then begin and end with the same fencing token (`Fence`), which must equal the
    /// modify index of the migration record. Outside a migration, it must have no such token.
    fn check_import(&self, parts: &[Bytes]) -> Option<(u64, ImportPurpose)> {
        let mut fences = Vec::new();
        let last_index = import::read(parts.iter().cloned(), |record| {
            if let Record::Fence(fence) = record {
                fences.push(fence);
            }
        })?;
        let migration_index = self.own.get(RECORD).map(|entry| entry.modify_index);
        let purpose = match (&fences[..], migration_index) {
            ([], None) => ImportPurpose::Restore,
            ([first, last], Some(index)) if first == last && first.index == index => {
                if first.is_handover { ImportPurpose::Handover } else { ImportPurpose::Copy }
            }
            _ => return None,
        };
        Some((last_index, purpose))
    }

    /// The operations that replace the internal records by the `imported` ones.
    fn own_ops_of_import(
        &self,
        imported: &Table,
        purpose: ImportPurpose,
        flags: RestoreFlags,
    ) -> Vec<Op> {
        let replaces = import::replaces(imported);
        // A live migration copies auth methods and binding rules separately. It also keeps
        // `acl/initial`, or each import would bring back a deleted `initial_management` token.
        let is_live = purpose != ImportPurpose::Restore;
        let stays = |key: &str| is_live && (is_for_logins(key) || key.starts_with("acl/initial"));
        let mut ops = self.own.towards(imported, |key: &str| replaces(key) && !stays(key));
        restored_hosts::adjust(&mut ops, &self.own, imported, flags);
        rekeyed::adjust(&mut ops, &self.own, imported, flags);
        if purpose == ImportPurpose::Handover {
            ops.push(Op { key: RUNNING.into(), verb: Verb::DeleteTree });
            ops.push(set(FINISHED.into(), "true"));
        }
        ops
    }

    /// A snapshot of the state.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.to_parts(usize::MAX, |part, _| {
            out = part;
            true
        });
        out
    }

    /// The part of the state that goes into a snapshot for clients. The values are shared, not
    /// copied. The journal stays out, because no purge could reach its old values there.
    pub(crate) fn public(&self) -> Self {
        let mut own = self.own.part(is_saved);
        // No restore applies the journal's settings, but the leader of a new cluster reads them. An
        // empty table must stay empty, because it tells a restore to keep all internal records.
        if self.journal.has_begun() && !own.is_empty() {
            let value = to_json(self.journal.settings()).into();
            own.put(journal::records::SETTINGS.into(), Entry { value, ..Entry::default() });
        }
        Self {
            own,
            restoring: Vec::new(),
            index_offset: 0,
            journal: Shareable::default(),
            ..self.clone()
        }
    }

    /// An equal state, at a cost that does not grow with the data. While both exist, the first
    /// change to a collection copies that collection.
    pub(crate) fn share(&self) -> Self {
        Self {
            keys: self.keys.share(),
            sessions: self.sessions.share(),
            servers: self.servers.clone(),
            restoring: self.restoring.clone(),
            own: self.own.share(),
            named: self.named.share(),
            journal: self.journal.share(),
            ..*self
        }
    }

    pub(crate) fn with_servers(self, servers: Servers) -> Self {
        Self { servers, ..self }
    }

    /// All parts of the restore that `last` would end.
    fn parts_up_to<'a>(&'a self, last: &'a RestorePart) -> impl Iterator<Item = &'a Bytes> {
        let earlier = if last.offset > 0 { &self.restoring[..] } else { &[] };
        earlier.iter().chain([&last.bytes])
    }

    /// The parts of the snapshot that `last` would install. `None` if the restore is damaged.
    pub(crate) fn parts_of_restore(&self, last: &RestorePart) -> Option<vec::IntoIter<Bytes>> {
        let parts = self.parts_up_to(last).cloned().collect();
        Some(WholeRestore::decode(parts, last.flags)?.snapshot.into_iter())
    }

    /// Whether the restore that ends with the part `last` is an import from Consul.
    pub(crate) fn is_import(&self, last: &RestorePart) -> bool {
        self.parts_up_to(last).find_map(|part| part.first()) == Some(&IMPORT)
    }

    /// Size of all keys and values in bytes, with those of a snapshot that is being restored, and
    /// the whole MiB of the journal.
    pub(crate) fn size(&self) -> usize {
        let journal_mib = (self.journal.bytes() >> 20) as usize;
        self.keys.size() + self.restoring() + (journal_mib << 20)
    }

    /// Size of the parts of a snapshot that is being restored, in bytes.
    pub(crate) fn restoring(&self) -> usize {
        self.restoring.iter().map(Bytes::len).sum()
    }

    /// Drops the parts of the snapshot that is being restored.
    pub(crate) fn drop_restored_parts(&mut self) {
        self.restoring.clear();
    }

    /// Whether snapshots need at least the format [`WITH_OFFSET`]. It is also used to stop older
    /// servers, which would drop the grants of built-in and templated policies.
    pub(crate) fn has_format_of_imports(&self) -> bool {
        self.index_offset > 0
            || self.is_migrating()
            || self.own.tree("").any(|(key, e)| has_builtin_grants(key, &e.value))
    }

    /// A snapshot in parts of `size` bytes, so that a large one is never in memory as a whole.
    /// `take` gets each part, and whether it is the last one. It returns `false` to stop.
    pub fn to_parts(&self, size: usize, take: impl FnMut(Vec<u8>, bool) -> bool) {
        let parts = |format| Splitter { part: vec![format], size, take };
        let with_journal = self.journal.save(self.client_index(), &self.own);
        let own = with_journal.as_ref().unwrap_or(&self.own);
        let expiry = self.keys.expiry();
        let has_new_rules = own.get(LOCK_FLOOR).is_some();
        // Use the oldest format that fits, so that older servers can read it. An error only means
        // that `take` has asked to stop.
        let _ = if has_new_rules || self.has_format_of_imports() {
            let all = (self, own, expiry, self.index_offset);
            let format = if has_new_rules { WITH_NEW_RULES } else { WITH_OFFSET };
            postcard::serialize_with_flavor(&all, parts(format))
        } else if !expiry.is_empty() {
            postcard::serialize_with_flavor(&(self, own, expiry), parts(WITH_EXPIRY))
        } else if *own != Table::default() {
            postcard::serialize_with_flavor(&(self, own), parts(WITH_OWN))
        } else {
            postcard::serialize_with_flavor(self, parts(FORMAT))
        };
    }

    /// The state in a snapshot, or `None` if it is damaged or has a newer format.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self::from_parts(std::iter::once(Bytes::copy_from_slice(bytes)))
    }
}

/// An output for postcard that cuts the encoded snapshot into parts of a fixed size.
struct Splitter<F> {
    part: Vec<u8>,
    size: usize,
    take: F,
}

impl<F: FnMut(Vec<u8>, bool) -> bool> Flavor for Splitter<F> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        if self.part.len() >= self.size {
            return self.try_extend(&[byte]);
        }
        self.part.push(byte);
        Ok(())
    }

    fn try_extend(&mut self, mut data: &[u8]) -> postcard::Result<()> {
        while self.part.len() + data.len() > self.size {
            let (now, later) = data.split_at(self.size - self.part.len());
            self.part.extend_from_slice(now);
            data = later;
            let full = std::mem::replace(&mut self.part, Vec::with_capacity(self.size));
            if !(self.take)(full, false) {
                return Err(postcard::Error::SerializeBufferFull);
            }
        }
        self.part.extend_from_slice(data);
        Ok(())
    }

    fn finalize(mut self) -> postcard::Result<()> {
        (self.take)(self.part, true);
        Ok(())
    }
}

#[cfg(test)]
mod tests;

//! Keys and values, with the rules of Consul's key/value store.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub use super::page::Entry;
use super::{
    entries::Entries,
    expiry::Expiry,
    own::Key,
    page::Stored,
    sessions::{Behavior, Session, SessionId, Sessions},
    shareable::Shareable,
};
use crate::{
    encoding::{from_json, to_json},
    versions::{NAMES, RELEASED},
};

/// Maximum number of tombstones, which remember the index at which a key was deleted.
const MAX_TOMBSTONES: usize = 8192;
/// Maximum number of expired keys that one log entry deletes.
const MAX_EXPIRED_PER_ENTRY: usize = 4096;
/// What an entry counts towards the quota besides its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 256;

/// What a key with a value of this size counts towards the quota, in bytes.
pub(crate) const fn entry_bytes(key: &str, value_bytes: usize) -> u64 {
    (key.len() + value_bytes + ENTRY_OVERHEAD_BYTES) as u64
}

/// An operation on a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Op {
    /// The key, or a prefix for the operations on trees.
    pub key: Key,
    /// What to do.
    pub verb: Verb,
}

/// Parses the JSON of an internal record. Only quorate writes these, so invalid JSON is not
/// expected, and yields the default value.
pub(crate) fn content<T: DeserializeOwned + Default>(entry: &Entry) -> T {
    from_json(&entry.value).unwrap_or_default()
}

/// A check-and-set that stores `value` as JSON. It fails unless the entry is still `known`, or
/// still missing if `known` is `None`.
pub(crate) fn put<T: Serialize>(key: Key, value: &T, known: Option<&Entry>) -> Op {
    let index = known.map_or(0, |entry| entry.modify_index);
    Op { key, verb: Verb::Cas(to_json(value).into(), 0, index) }
}

pub(crate) fn set(key: Key, value: impl Into<Bytes>) -> Op {
    Op { key, verb: Verb::Set(value.into(), 0) }
}

pub(crate) const fn delete(key: Key) -> Op {
    Op { key, verb: Verb::Delete }
}

/// What an operation does. If one operation of a command fails, none takes effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verb {
    /// Reads a value. Fails if there is none.
    Get,
    /// Reads all keys that have the operation's key as a prefix.
    GetTree,
    /// Fails unless the last change was at this index.
    CheckIndex(u64),
    /// Fails unless this session holds the lock.
    CheckSession(SessionId),
    /// Fails unless the key is locked and its `lock_index`, the fencing token, equals this number.
    CheckLock(u64),
    /// Fails if the key exists.
    CheckNotExists,
    /// Writes a value and its flags.
    Set(Bytes, u64),
    /// Writes a value and its flags if the key was last changed at this index. With index 0, the
    /// key must not exist.
    Cas(Bytes, u64, u64),
    /// Acquires the lock and writes a value. Fails if another session holds it.
    Lock(Bytes, u64, SessionId),
    /// Releases the lock and writes a value. Fails unless the session holds it.
    Unlock(Bytes, u64, SessionId),
    /// Deletes a key.
    Delete,
    /// Deletes all keys that have the operation's key as a prefix.
    DeleteTree,
    /// Deletes a key. Fails unless the last change was at this index.
    DeleteCas(u64),
    /// Gives a key a TTL, which the next write of its value clears. Fails if the key does not
    /// exist.
    Expire {
        /// The TTL in milliseconds.
        after_ms: u64,
        /// The start of the TTL, in milliseconds since 1970. The leader fills it in.
        now_ms: u64,
    },
}

impl Verb {
    /// The first protocol version that supports this verb.
    pub const fn since(&self) -> u8 {
        if matches!(self, Self::Expire { .. }) { NAMES } else { RELEASED }
    }

    /// Whether the operation changes nothing.
    pub const fn is_read(&self) -> bool {
        matches!(
            self,
            Self::Get
                | Self::GetTree
                | Self::CheckIndex(_)
                | Self::CheckSession(_)
                | Self::CheckLock(_)
                | Self::CheckNotExists
        )
    }
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Found {
    /// The operation has succeeded and returns no entry, as a deletion does.
    Nothing,
    /// The entry after a write or a successful check. The value is left out, because the client has
    /// just sent it or has not asked for it.
    Changed(Key, Entry),
    /// What was read.
    Read(Vec<(Key, Entry)>),
}

/// Why an operation has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refused {
    /// The key does not exist.
    Missing,
    /// The key exists.
    Exists,
    /// The key's modify index differs from the expected one. Has the actual index, or 0 if the key
    /// does not exist.
    Stale(u64),
    /// Another session holds the lock.
    Held,
    /// The session does not hold the lock. Has the actual holder, if there is one.
    NotHeld(Option<SessionId>),
    /// The lock was released or acquired again in the meantime. Has the current lock index.
    LockLost(u64),
    /// There is no such session.
    NoSession(SessionId),
    /// The key's lock delay is still running, so nobody can acquire the lock yet.
    Delayed,
    /// The client lacks an ACL permission. The text says which one.
    Denied(String),
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command was carried out.
    Done,
    /// The results of operations on keys, in their order.
    Found(Vec<Found>),
    /// No operation took effect. Has the position and the reason of each one that failed.
    Refused(Vec<(u32, Refused)>),
    /// A snapshot was damaged or incomplete. Nothing has changed.
    BadSnapshot,
}

/// Keys with their entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredTable")]
pub struct Table {
    entries: Entries,
    /// The locked keys of each session.
    locks: Shareable<BTreeSet<(SessionId, Key)>>,
    deleted: Shareable<BTreeMap<Key, Deleted>>,
    /// The highest deletion index and lock index among the tombstones that were evicted from
    /// `deleted`. It stands in for the tombstone of every missing key without one.
    forgotten: Deleted,
    /// The deadlines of keys with a TTL. Serde skips them, because snapshots have a separate
    /// section for them.
    #[serde(skip)]
    pub(super) expiry: Expiry,
    /// The highest index in `entries`, `deleted` and `forgotten`.
    #[serde(skip)]
    last_write: u64,
}

/// The fields of a [`Table`] that a snapshot has.
#[derive(Deserialize)]
struct StoredTable {
    entries: Entries,
    locks: Shareable<BTreeSet<(SessionId, Key)>>,
    deleted: Shareable<BTreeMap<Key, Deleted>>,
    forgotten: Deleted,
}

impl From<StoredTable> for Table {
    fn from(StoredTable { entries, locks, deleted, forgotten }: StoredTable) -> Self {
        let mut table = Self { entries, locks, deleted, forgotten, ..Self::default() };
        table.last_write = table.last_write_below("");
        table
    }
}

/// What is remembered of a deleted key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Deleted {
    /// The index at which the key was deleted, by which blocking queries notice the deletion.
    index: u64,
    /// How many times the key's lock was acquired. The count continues if the key is created again,
    /// so that fencing tokens never repeat.
    lock_index: u64,
}

/// The state outside the KV table that is needed to acquire a lock.
#[derive(Clone, Copy)]
pub(super) struct Locking<'a> {
    pub(super) sessions: &'a Sessions,
    /// Every acquisition gets a lock index above this number.
    pub(super) floor: u64,
}

/// The results of all operations, or the position and the reason of each one that failed.
pub(super) type Results = Result<Vec<Found>, Vec<(u32, Refused)>>;

/// A key as it was before a change, for rolling a transaction back, and for the journal.
#[derive(Debug)]
pub(super) struct Replaced {
    pub(super) key: Key,
    pub(super) entry: Option<Entry>,
    /// When the key was to expire, in milliseconds since 1970.
    pub(super) expires: Option<u64>,
}

type Undo = Vec<Replaced>;

impl Table {
    /// Number of keys.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn share(&self) -> Self {
        Self {
            entries: self.entries.share(),
            locks: self.locks.share(),
            deleted: self.deleted.share(),
            expiry: self.expiry.share(),
            ..*self
        }
    }

    /// Number of keys and tombstones.
    pub(super) fn records(&self) -> usize {
        self.entries.len() + self.deleted.len()
    }

    /// Number of keys and tombstones below `prefix`, but at most `most`.
    pub(super) fn records_below(&self, prefix: &str, most: usize) -> usize {
        let tombstones = within(&self.deleted, prefix).map(|(key, _)| &**key);
        self.scan(prefix).map(|entry| entry.key).chain(tombstones).take(most).count()
    }

    /// How many tombstones a restore has left above their limit. The next deletion visits them.
    pub(super) fn excess_tombstones(&self) -> usize {
        self.deleted.len().saturating_sub(MAX_TOMBSTONES)
    }

    /// Whether the table has no keys.
    pub fn is_empty(&self) -> bool {
        self.entries.len() == 0
    }

    /// Size of all keys and values in bytes.
    pub fn size(&self) -> usize {
        self.entries.bytes() + 64 * self.len()
    }

    /// What all entries count towards the quota, in bytes.
    pub(crate) const fn quota_bytes(&self) -> u64 {
        (self.entries.bytes() + ENTRY_OVERHEAD_BYTES * self.entries.len()) as u64
    }

    /// The entry of a key. That entry and its neighbours then take more memory until one of them
    /// changes, which [`Table::read`] avoids.
    pub fn get(&self, key: &str) -> Option<&Entry> {
        self.entries.get(key)
    }

    /// Like [`Table::get`], at no cost in memory. A server reads KV keys only in this way.
    pub(crate) fn peek(&self, key: &str) -> Option<Stored<'_>> {
        self.entries.peek(key)
    }

    /// Like [`Table::tree`], at no cost in memory. A server lists KV keys only in this way.
    pub(crate) fn scan<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = Stored<'a>> {
        self.entries.scan(prefix).take_while(move |entry| entry.key.starts_with(prefix))
    }

    #[cfg(test)]
    pub(crate) fn unpacked_pages(&self) -> usize {
        self.entries.unpacked_pages()
    }

    /// When keys expire.
    pub const fn expiry(&self) -> &Expiry {
        &self.expiry
    }

    /// All entries whose key begins with `prefix`, sorted by key. They then take more memory, as
    /// after [`Table::get`].
    pub fn tree<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a Key, &'a Entry)> {
        let from = self.entries.range(Bound::Included(prefix));
        from.take_while(move |(key, _)| key.starts_with(prefix))
    }

    /// The keys whose lock a session holds.
    pub(super) fn locked_by(&self, session: SessionId) -> impl Iterator<Item = &Key> {
        let held = self.locks.range((session, Key::from(""))..);
        held.take_while(move |(id, _)| *id == session).map(|(_, key)| key)
    }

    /// The expired keys that one log entry deletes at `now`, in milliseconds since 1970.
    pub(super) fn next_expired(&self, now: u64) -> impl Iterator<Item = &Key> {
        self.expiry.over(now).take(MAX_EXPIRED_PER_ENTRY)
    }

    pub(super) fn copy_tree(&self, prefix: &str) -> Vec<(Key, Entry)> {
        self.scan(prefix).map(|entry| (entry.key.into(), entry.to_entry())).collect()
    }

    /// Like [`Table::tree`], but takes ownership of the prefix and yields only the entries.
    pub(crate) fn entries_below(&self, prefix: Key) -> impl Iterator<Item = &Entry> {
        let from = self.entries.range(Bound::Included(&prefix));
        from.take_while(move |(key, _)| key.starts_with(&*prefix)).map(|(_, entry)| entry)
    }

    /// All entries whose key sorts after `key`, in order.
    pub(super) fn behind(&self, key: Key) -> impl Iterator<Item = (&Key, &Entry)> {
        self.starting_at(Bound::Excluded(key))
    }

    /// All entries from `start` on, in order.
    pub(super) fn starting_at(&self, start: Bound<Key>) -> impl Iterator<Item = (&Key, &Entry)> {
        self.entries.range(start.as_ref().map(|key| &**key))
    }

    /// The index of the last change of a key, or of its deletion. At least 1.
    pub fn index_of(&self, key: &str) -> u64 {
        self.peek(key).map_or_else(|| self.deleted(key).index, |e| e.modify_index).max(1)
    }

    /// The index of the last change of any key that begins with `prefix`. At least 1.
    pub fn index_of_tree(&self, prefix: &str) -> u64 {
        self.last_write_below(prefix).max(1)
    }

    /// The index (`X-Consul-Index`) that a client gets with a listing of the keys below `prefix`.
    ///
    /// As in Consul, a prefix without keys has the index of the last write to any key. Spring Cloud
    /// Consul depends on that. It watches its prefixes one after the other, most of them are empty,
    /// and it would wait at each for a minute before it got to the one that has changed.
    pub(super) fn index_of_listing(&self, prefix: &str) -> u64 {
        if self.scan(prefix).next().is_none() {
            return self.last_write.max(1);
        }
        self.index_of_tree(prefix)
    }

    /// The prefix whose changes wake a query that waits at `prefix`: itself if it has keys, and
    /// otherwise the nearest folder around it that has some. So a write to `config/web/` wakes a
    /// query at the empty `config/all/`, but the many writes to `vault/` do not.
    pub(crate) fn watched_prefix<'a>(&self, prefix: &'a str) -> &'a str {
        // Find the longest beginning that `prefix` shares with any key. It is enough to check the
        // two keys that sort directly before and after it.
        let before = self.entries.peek_before(prefix);
        let neighbours = before.into_iter().chain(self.entries.scan(prefix).next());
        let shared = neighbours
            .map(|e| e.key.bytes().zip(prefix.bytes()).take_while(|(a, b)| a == b).count())
            .max()
            .unwrap_or(0);
        if shared == prefix.len() {
            return prefix;
        }
        let slash = prefix.as_bytes()[..shared].iter().rposition(|byte| *byte == b'/');
        slash.map_or("", |slash| &prefix[..=slash])
    }

    /// Whether it is certain that no key below `prefix` has changed after `index`. Looks at no more
    /// than `limit` keys.
    pub(crate) fn is_quiet_after(&self, prefix: &str, index: u64, limit: usize) -> bool {
        let live = self.scan(prefix).map(|e| e.modify_index);
        let deleted = within(&self.deleted, prefix).map(|(_, d)| d.index);
        let mut writes = live.chain(deleted).enumerate();
        self.forgotten.index <= index && writes.all(|(seen, write)| seen < limit && write <= index)
    }

    /// The current deadlines of the keys whose TTL these operations may change.
    pub(super) fn deadlines_before(&self, ops: &[Op]) -> BTreeMap<Key, Option<u64>> {
        let mut deadlines = BTreeMap::new();
        for op in ops {
            let deadline = self.expiry.of(&op.key);
            if deadline.is_some() || matches!(op.verb, Verb::Expire { .. }) {
                deadlines.insert(op.key.clone(), deadline);
            }
        }
        deadlines
    }

    fn last_write_below(&self, prefix: &str) -> u64 {
        let live = self.scan(prefix).map(|e| e.modify_index);
        let deleted = within(&self.deleted, prefix).map(|(_, d)| d.index);
        live.chain(deleted).max().unwrap_or(0).max(self.forgotten.index)
    }

    fn deleted(&self, key: &str) -> Deleted {
        self.deleted.get(key).copied().unwrap_or(self.forgotten)
    }

    /// Runs a transaction at `index`, and adds the changed keys to `changed`.
    ///
    /// Each operation must see the effects of the earlier ones, so they change the table directly
    /// and keep an undo log. If any fails, all entries are rolled back. TTLs change only after the
    /// whole transaction has succeeded.
    pub(super) fn run(
        &mut self,
        index: u64,
        ops: Vec<Op>,
        locking: Locking<'_>,
        changed: &mut Undo,
    ) -> Results {
        let mut found = Vec::new();
        let mut refused = Vec::new();
        let mut undo = Undo::new();
        let mut ends = Vec::new();
        let last_write = self.last_write;
        for (op, place) in ops.into_iter().zip(0..) {
            match op.verb {
                Verb::Expire { after_ms, now_ms } => {
                    ends.push((op.key.clone(), Some(now_ms.saturating_add(after_ms))));
                }
                Verb::Set(..) | Verb::Cas(..) | Verb::Lock(..) | Verb::Unlock(..) => {
                    ends.push((op.key.clone(), None));
                }
                _ => {}
            }
            match self.run_one(index, op, locking, &mut undo) {
                Ok(f) => found.push(f),
                Err(why) => refused.push((place, why)),
            }
        }
        if refused.is_empty() {
            ends.iter().for_each(|(key, end)| self.expiry.set(key, *end));
            undo.iter().for_each(|old| self.forget_time_if_deleted(&old.key));
            match changed.is_empty() {
                true => *changed = undo,
                false => changed.extend(undo),
            }
            return Ok(found);
        }
        // The rollback leaves new tombstones in place, so `last_write` must still cover them.
        let tombstones = undo.iter().map(|old| self.deleted(&old.key).index);
        let last_write = tombstones.fold(last_write, u64::max);
        while let Some(Replaced { key, entry, .. }) = undo.pop() {
            match entry {
                Some(entry) => self.put(key, entry),
                None => drop(self.take(&key)),
            }
        }
        self.last_write = last_write;
        Err(refused)
    }

    fn replaced(&self, key: Key, entry: Option<Entry>) -> Replaced {
        Replaced { expires: self.expiry.of(&key), key, entry }
    }

    fn forget_time_if_deleted(&mut self, key: &Key) {
        if self.expiry.of(key).is_some() && self.peek(key).is_none() {
            self.expiry.set(key, None);
        }
    }

    /// Deletes the keys that have expired at `now`, in milliseconds since 1970, and returns them.
    pub(super) fn expire(&mut self, index: u64, now: u64) -> Vec<Replaced> {
        let over: Vec<Key> = self.next_expired(now).cloned().collect();
        let mut deleted = Undo::new();
        for key in &over {
            self.delete(index, key.clone(), &mut deleted);
            self.expiry.set(key, None);
        }
        deleted
    }

    /// Carries out a read or a check. For a write, it returns [`Found::Nothing`].
    ///
    /// # Errors
    /// Fails if a required key is missing, or the checked condition does not hold.
    pub fn read(&self, op: &Op) -> Result<Found, Refused> {
        let key = &op.key;
        let current = self.peek(key);
        let checked = |entry: Stored<'_>| Ok(Found::Changed(key.clone(), entry.without_value()));
        match (&op.verb, current) {
            (Verb::Get, Some(entry)) => Ok(Found::Read(vec![(key.clone(), entry.to_entry())])),
            (Verb::GetTree, _) => Ok(Found::Read(self.copy_tree(key))),
            (Verb::CheckNotExists, Some(_)) => Err(Refused::Exists),
            (Verb::CheckIndex(index), Some(e)) if e.modify_index == *index => checked(e),
            (Verb::CheckIndex(_), Some(e)) => Err(Refused::Stale(e.modify_index)),
            (Verb::CheckSession(id), Some(e)) if e.session == Some(*id) => checked(e),
            (Verb::CheckSession(_), Some(e)) => Err(Refused::NotHeld(e.session)),
            (Verb::CheckLock(n), Some(e)) if e.session.is_some() && e.lock_index == *n => {
                checked(e)
            }
            (Verb::CheckLock(_), current) => {
                Err(Refused::LockLost(current.map_or(0, |e| e.lock_index)))
            }
            (Verb::Get | Verb::CheckIndex(_) | Verb::CheckSession(_), None) => {
                Err(Refused::Missing)
            }
            _ => Ok(Found::Nothing),
        }
    }

    fn run_one(
        &mut self,
        index: u64,
        op: Op,
        Locking { sessions, floor }: Locking<'_>,
        undo: &mut Undo,
    ) -> Result<Found, Refused> {
        if op.verb.is_read() {
            return self.read(&op);
        }
        let Op { key, verb } = op;
        let old = self.peek(&key).map(Stored::to_entry);
        let modified = old.as_ref().map_or(0, |e| e.modify_index);
        let lock_index = self.deleted(&key).lock_index;
        let fresh = || Entry { create_index: index, lock_index, ..Entry::default() };
        let mut new = old.clone().unwrap_or_else(fresh);
        match verb {
            Verb::Cas(_, _, expected) if expected != modified => {
                return Err(Refused::Stale(modified));
            }
            Verb::Set(value, flags) | Verb::Cas(value, flags, _) => {
                new.value = value;
                new.flags = flags;
            }
            Verb::Lock(value, flags, session) => {
                // Check the lock delay before the session, as Consul does. A client whose session
                // has just ended is then told that it did not get the lock, and sees no error.
                if sessions.is_delayed(&key) {
                    return Err(Refused::Delayed);
                }
                if sessions.get(session).is_none() {
                    return Err(Refused::NoSession(session));
                }
                match new.session {
                    Some(holder) if holder != session => return Err(Refused::Held),
                    Some(_) => {}
                    None => new.lock_index = new.lock_index.max(floor).saturating_add(1),
                }
                new.value = value;
                new.flags = flags;
                new.session = Some(session);
            }
            Verb::Unlock(value, flags, session) => {
                if new.session != Some(session) {
                    return Err(Refused::NotHeld(new.session));
                }
                new.value = value;
                new.flags = flags;
                new.session = None;
            }
            Verb::DeleteCas(expected) if expected != modified && old.is_some() => {
                return Err(Refused::Stale(modified));
            }
            Verb::Expire { .. } => return old.map(|_| Found::Nothing).ok_or(Refused::Missing),
            Verb::DeleteTree => {
                let keys: Vec<Key> = self.scan(&key).map(|entry| entry.key.into()).collect();
                keys.into_iter().for_each(|k| self.delete(index, k, undo));
                return Ok(Found::Nothing);
            }
            _ => {
                self.delete(index, key, undo);
                return Ok(Found::Nothing);
            }
        }
        // As in Consul, a write that leaves the entry unchanged does not raise its modify index.
        if old.as_ref() != Some(&new) {
            new.modify_index = index;
            undo.push(self.replaced(key.clone(), old));
            self.put(key.clone(), new.clone());
        }
        Ok(Found::Changed(key, Entry { value: Bytes::new(), ..new }))
    }

    pub(super) fn put(&mut self, key: Key, entry: Entry) {
        if let Some(holder) = self.peek(&key).and_then(|old| old.session) {
            self.locks.remove(&(holder, key.clone()));
        }
        if let Some(session) = entry.session {
            self.locks.insert((session, key.clone()));
        }
        self.last_write = self.last_write.max(entry.modify_index);
        self.entries.insert(&key, entry);
    }

    pub(super) fn take(&mut self, key: &Key) -> Option<Entry> {
        let entry = self.entries.remove(key)?;
        if let Some(session) = entry.session {
            self.locks.remove(&(session, key.clone()));
        }
        Some(entry)
    }

    fn delete(&mut self, index: u64, key: Key, undo: &mut Undo) {
        let Some(entry) = self.take(&key) else { return };
        self.deleted.insert(key.clone(), Deleted { index, lock_index: entry.lock_index });
        self.last_write = self.last_write.max(index);
        undo.push(self.replaced(key, Some(entry)));
        if self.deleted.len() > MAX_TOMBSTONES {
            let mut all: Vec<u64> = self.deleted.values().map(|d| d.index).collect();
            all.sort_unstable();
            let index = all[MAX_TOMBSTONES / 2];
            let old = self.deleted.values().filter(|d| d.index <= index);
            let lock_index = old.map(|d| d.lock_index).max().unwrap_or(0);
            let lock_index = lock_index.max(self.forgotten.lock_index);
            self.forgotten = Deleted { index, lock_index };
            self.deleted.retain(|_, d| d.index > index);
        }
    }

    /// Releases all locks of a session that has ended. Returns their keys.
    pub(super) fn release(
        &mut self,
        index: u64,
        session: &Session,
        changed: &mut Undo,
    ) -> Vec<Key> {
        let held: Vec<Key> = self.locked_by(session.id).cloned().collect();
        for key in &held {
            match session.behavior {
                Behavior::Delete => self.delete(index, key.clone(), changed),
                Behavior::Release => {
                    if let Some(entry) = self.take(key) {
                        changed.push(self.replaced(key.clone(), Some(entry.clone())));
                        let free = Entry { session: None, modify_index: index, ..entry };
                        self.put(key.clone(), free);
                    }
                }
            }
            self.forget_time_if_deleted(key);
        }
        held
    }

    /// A table with only the entries whose key satisfies `is_meant`, and without tombstones.
    pub(super) fn part(&self, is_meant: fn(&str) -> bool) -> Self {
        let mut part = Self::default();
        for entry in self.scan("").filter(|entry| is_meant(entry.key)) {
            part.entries.insert(entry.key, entry.to_entry());
        }
        part.last_write = part.last_write_below("");
        part
    }

    /// The sets and deletes that make this table equal to `old`, a table from a snapshot or an
    /// import, for all keys that satisfy `is_meant`.
    pub(super) fn towards(&self, old: &Self, is_meant: impl Fn(&str) -> bool) -> Vec<Op> {
        let gone = self.scan("").filter(|now| is_meant(now.key) && old.peek(now.key).is_none());
        let is_other = |entry: &Stored<'_>| {
            is_meant(entry.key) && self.peek(entry.key).is_none_or(|now| now.value != entry.value)
        };
        let other = old.scan("").filter(is_other);
        let set = other.map(|e| Op { key: e.key.into(), verb: Verb::Set(e.to_value(), e.flags) });
        gone.map(|now| delete(now.key.into())).chain(set).collect()
    }

    /// Empties all values to save memory before a snapshot restore. [`Table::replace`], which
    /// follows, needs only the keys and their indexes.
    pub(super) fn drop_values(&mut self) {
        self.entries.change_all(|_, entry| entry.value = Bytes::new());
    }

    /// Replaces all entries by those of `old`, from a snapshot. They count as written at `index`,
    /// and their lock indexes are raised so that no fencing token repeats.
    ///
    /// With `keeps_indexes`, an entry keeps its indexes from the snapshot, but only if its modify
    /// index exceeds the one that its key has had in this table. Otherwise a blocking query would
    /// miss the change, and an outdated `cas` could succeed.
    pub(super) fn replace(&mut self, index: u64, old: Self, keeps_indexes: bool) {
        let before = std::mem::take(&mut self.entries);
        let mut entries = old.entries;
        entries.change_all(|key, entry| {
            let last = |e: Stored<'_>| Deleted { index: e.modify_index, lock_index: e.lock_index };
            let last = before.peek(key).map_or_else(|| self.deleted(key), last);
            if !keeps_indexes || entry.modify_index <= last.index {
                entry.create_index = index;
                entry.modify_index = index;
            }
            let next = last.lock_index.saturating_add(u64::from(last.lock_index > 0));
            entry.lock_index = entry.lock_index.max(next);
        });
        let deleted = |e: Stored<'_>| Deleted { index, lock_index: e.lock_index };
        self.deleted.extend(before.scan("").map(|e| (e.key.into(), deleted(e))));
        self.forgotten.index = index;
        self.entries = entries;
        self.locks = old.locks;
        self.expiry = old.expiry;
        self.last_write = self.last_write_below("");
    }
}

/// The part of a map whose keys begin with `prefix`.
fn within<'a, T>(
    map: &'a BTreeMap<Key, T>,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a Key, &'a T)> {
    map.range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
        .take_while(move |(key, _)| key.starts_with(prefix))
}

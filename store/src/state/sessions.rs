//! Sessions hold locks, and lose them when they end.

use std::{fmt, ops::RangeBounds, str::FromStr};

use quorate_core::{NodeId, NodeIdError};
use serde::{Deserialize, Serialize};

use super::{
    delays::{Delay, Delays},
    own::Key,
    sized::{QuotaSize, SizedMap},
};

/// Lock delays below this are ignored, because the leader's ticks are too coarse to measure them.
const SHORTEST_DELAY_NS: u64 = 100_000_000;
/// Consul's default lock delay.
const DEFAULT_DELAY_NS: u64 = 15_000_000_000;
/// The overhead that the quota adds for each session, and for each of its checks.
const SESSION_OVERHEAD_BYTES: usize = 512;
const CHECK_OVERHEAD_BYTES: usize = 32;

/// The ID of a session: a UUID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(NodeId);

impl SessionId {
    /// A version 4 UUID made of 16 random bytes (RFC 9562 §5.4).
    pub const fn from_random(bytes: [u8; 16]) -> Self {
        Self(NodeId::from_random(bytes))
    }
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl FromStr for SessionId {
    type Err = NodeIdError;

    fn from_str(text: &str) -> Result<Self, NodeIdError> {
        text.parse().map(Self)
    }
}

/// What happens to the keys that a session has locked, when it ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Behavior {
    /// Their locks are released.
    #[default]
    Release,
    /// They are deleted.
    Delete,
}

/// A session of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// Its ID.
    pub id: SessionId,
    /// A name for people, or empty.
    pub name: String,
    /// The name of its node.
    pub node: String,
    /// For how many nanoseconds after this session's end nobody can acquire the locks that it held.
    pub lock_delay_ns: u64,
    /// What happens to the session's locked keys when it ends.
    pub behavior: Behavior,
    /// The time after which the session may end unless it is renewed, as the client wrote it. Empty
    /// if it needs no renewal.
    pub ttl: String,
    /// The TTL in milliseconds, or 0 if the session needs no renewal.
    pub ttl_ms: u64,
    /// The check IDs in the legacy field `Checks`, in which older clients send both node and
    /// service checks. The session ends when one of them is critical.
    pub checks: Vec<String>,
    /// IDs of node checks. The session ends when one of them is critical.
    pub node_checks: Vec<String>,
    /// IDs of service checks. The session ends when one of them is critical.
    pub service_checks: Vec<String>,
    /// The index at which it was created.
    pub create_index: u64,
}

impl QuotaSize<SessionId> for Session {
    fn quota_bytes(&self, _: &SessionId) -> u64 {
        let checks = self.checks.iter().chain(&self.node_checks).chain(&self.service_checks);
        let checks: usize = checks.map(|id| id.len() + CHECK_OVERHEAD_BYTES).sum();
        let texts = self.name.len() + self.node.len() + self.ttl.len();
        (SESSION_OVERHEAD_BYTES + texts + checks) as u64
    }
}

/// All sessions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sessions {
    all: SizedMap<SessionId, Session>,
    delays: Delays,
    /// The index at which a session was last created or ended.
    changed: u64,
}

impl Sessions {
    pub(super) fn share(&self) -> Self {
        Self { all: self.all.share(), delays: self.delays.share(), changed: self.changed }
    }

    /// The session with this ID.
    pub fn get(&self, id: SessionId) -> Option<&Session> {
        self.all.get(&id)
    }

    /// All sessions, sorted by ID.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Session> {
        self.all.values()
    }

    /// The sessions with these IDs, sorted by ID.
    pub(crate) fn range(&self, ids: impl RangeBounds<SessionId>) -> impl Iterator<Item = &Session> {
        self.all.range(ids).map(|(_, session)| session)
    }

    /// The index at which a session was last created or ended. At least 1.
    pub fn index(&self) -> u64 {
        self.changed.max(1)
    }

    /// What all sessions count towards the quota, in bytes.
    pub(crate) const fn quota_bytes(&self) -> u64 {
        self.all.bytes()
    }

    /// Whether a lock delay currently prevents locking the key.
    pub fn is_delayed(&self, key: &str) -> bool {
        self.delays.get(key).is_some()
    }

    pub(crate) const fn delays(&self) -> &Delays {
        &self.delays
    }

    pub(super) fn create(&mut self, index: u64, session: Session) {
        self.all.insert(session.id, Session { create_index: index, ..session });
        self.changed = index;
    }

    pub(super) fn remove(&mut self, index: u64, id: SessionId) -> Option<Session> {
        let session = self.all.remove(&id)?;
        self.changed = index;
        Some(session)
    }

    /// Starts the lock delay for `keys`, which `session` had locked when it ended.
    pub(super) fn delay(&mut self, index: u64, session: &Session, keys: &[Key]) {
        if session.lock_delay_ns >= SHORTEST_DELAY_NS {
            let delay = Delay { length_ns: session.lock_delay_ns, since: index };
            keys.iter().for_each(|key| self.delays.insert(key.clone(), delay));
        }
    }

    /// Starts the default lock delay for `keys` as a precaution after an import, because Consul's
    /// snapshots do not say which keys are in a lock delay.
    pub(super) fn assume_delays(&mut self, since: u64, keys: impl Iterator<Item = Key>) {
        keys.for_each(|key| self.delays.insert(key, Delay { length_ns: DEFAULT_DELAY_NS, since }));
    }

    pub(super) fn end_delay(&mut self, key: &Key, since: u64) {
        if self.delays.get(key).is_some_and(|d| d.since == since) {
            self.delays.remove(key);
        }
    }

    pub(super) fn empty_since(index: u64) -> Self {
        Self { changed: index, ..Self::default() }
    }

    /// Adds a session from Consul, and keeps its `create_index`.
    pub(super) fn import(&mut self, session: Session) {
        self.all.insert(session.id, session);
    }

    /// Replaces all sessions by those of `old`, from a restored snapshot.
    pub(super) fn replace(&mut self, index: u64, old: Self) {
        *self = Self { changed: index, ..old };
        self.all.change_all(|_, session| session.create_index = index);
        self.delays.restart(index);
    }
}

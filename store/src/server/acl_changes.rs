//! A server's ACL state, and a log of its latest changes, from which agents update their replicas.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use siphasher::sip::SipHasher13;

use super::amendments::BindingReview;
use crate::{
    access::{AclState, INDEX_BITS, bindings, enforcement, records::for_agents, revocations},
    encoding::encode,
    replica::LogId,
    state::{
        Answer, Changes, Entry, Key, State, content, floor,
        own::{ACL_PREFIX, LAPSED_TOKENS, SWITCH, key},
    },
};

/// Number of changes that are remembered. An agent that is further behind gets all records.
const MAX_CHANGES: usize = 8192;
/// Converting the JSON of a record for agents costs as much as this many visits of a KV key.
const VISITS_PER_RECORD: usize = 8;
/// Rises whenever leaders send more of the records, so that agents fetch all of them again. Older
/// leaders did not send revocations, the keys of scrapers, or the grants of all hosts.
const CONTENT_VERSION: u64 = 8;

/// The key prefixes of the records that agents replicate.
pub(super) const PREFIXES: [&str; 4] =
    [ACL_PREFIX, revocations::PREFIX, enforcement::PREFIX, LAPSED_TOKENS];

fn entries(state: &State) -> impl Iterator<Item = (&Key, &Entry)> {
    PREFIXES.into_iter().flat_map(|prefix| state.own().tree(prefix))
}

/// The random number that identifies this cluster's ACL history, or 0. It is stored in the flags of
/// [`SWITCH`], the record that enables ACLs, when that record is first written.
fn origin(state: &State) -> u64 {
    state.own().get(SWITCH).map_or(0, |entry| entry.flags)
}

#[derive(Debug, Default)]
pub(super) struct AclChangeLog {
    /// A job shares these and `latest`. They change only with the state, so never during a job.
    pub(super) acls: Arc<AclState>,
    /// The value of `index` when the leader last found that no revocation of a host token needed
    /// repair. It skips that search until `index` changes.
    pub(super) revocations_checked: u64,
    pub(super) bindings: BindingReview,
    /// The log index of the last change to a record that agents replicate.
    pub(super) index: u64,
    /// A random number that distinguishes this Raft log from a lost one with the same [`LogId`]. 0
    /// if ACLs were never enabled, or were enabled before version 0.6.
    pub(super) origin: u64,
    /// A hash that identifies the Raft log. The ACL version that agents see has the index in its
    /// low [`INDEX_BITS`] bits, and this hash above them.
    log_id: u64,
    /// The index and key of each change after the index `since`, oldest first.
    latest: Arc<VecDeque<(u64, Key)>>,
    since: u64,
}

impl AclChangeLog {
    /// Fills the empty `acls` with the records of `state`.
    pub(super) fn read(mut acls: AclState, log_id: &LogId, state: &State) -> Self {
        entries(state).for_each(|(key, entry)| acls.set(key, &entry.value));
        let index = PREFIXES.iter().map(|p| state.own().index_of_tree(p)).fold(0, u64::max);
        // Agents must notice if a lost Raft log was replaced, but the new log may have the same
        // `LogId` unless it comes from a recovery. So also hash `origin`, a random number per log.
        // If there is none, use the minimum of fencing tokens, which rises when a snapshot is
        // restored into the new log.
        let origin = origin(state);
        let name = if origin == 0 && log_id.recovery.0 == 0 { floor(state.own()) } else { origin };
        let hasher = SipHasher13::new_with_keys(CONTENT_VERSION, name);
        let hash = (hasher.hash(&encode(log_id)) | 1) << INDEX_BITS;
        // Set the highest bit once the log has its random `origin`, so that the ACL version which
        // agents see rises when that number is first written.
        let log_id = (hash & (u64::MAX >> 1)) | (u64::from(origin != 0) << 63);
        Self { acls: Arc::new(acls), index, origin, log_id, since: index, ..Self::default() }
    }

    /// The version of the ACLs as agents see it: a hash of the log's identity, and the index of the
    /// last change. The index alone would be ambiguous, because indexes are reused after a loss of
    /// quorum.
    pub(super) const fn version(&self) -> u64 {
        self.log_id | self.index
    }

    /// Whether an agent whose ACL records have this `version` needs an update: a record has changed
    /// since then, or the version is from another Raft log.
    pub(super) const fn is_newer_than(&self, version: u64) -> bool {
        let index = version ^ self.log_id;
        index < self.index || index >> INDEX_BITS != 0
    }

    /// Applies the changed records to the ACL state, and remembers their keys for agents. Returns
    /// `false` if all records have to be read again, because another history of ACLs begins.
    pub(super) fn learn(&mut self, state: &State, changes: &Changes) -> bool {
        if changes.own.is_empty() {
            return true;
        }
        if origin(state) != self.origin {
            return false;
        }
        let Some(acls) = Arc::get_mut(&mut self.acls) else {
            debug_assert!(false, "the state has changed while a job reads its ACLs");
            return false;
        };
        let latest = Arc::make_mut(&mut self.latest);
        for key in changes.own.iter().filter(|key| PREFIXES.iter().any(|p| key.starts_with(p))) {
            let value = state.own().get(key).map(|entry| &entry.value[..]);
            acls.set(key, value.unwrap_or_default());
            self.bindings.note(key);
            self.index = self.index.max(state.own().index_of(key));
            latest.push_back((self.index, key.clone()));
            // Agents may have got these tokens before they needed a key for scraping.
            for token in acls.scrapers_through(key) {
                latest.push_back((self.index, token));
            }
        }
        while latest.len() > MAX_CHANGES {
            self.since = latest.pop_front().map_or(self.since, |(index, _)| index);
        }
        true
    }

    /// The update for an agent whose ACL replica has this version.
    pub(super) fn after(&self, version: u64) -> AclUpdate {
        // A version from another log keeps high bits after the XOR, so it exceeds every index.
        let index = version ^ self.log_id;
        let is_remembered = (self.since..=self.index).contains(&index);
        AclUpdate {
            acls: Arc::clone(&self.acls),
            latest: Arc::clone(&self.latest),
            known: is_remembered.then(|| self.latest.partition_point(|(at, _)| *at <= index)),
        }
    }
}

/// The records that an agent's ACL replica lacks.
pub(super) struct AclUpdate {
    acls: Arc<AclState>,
    latest: Arc<VecDeque<(u64, Key)>>,
    /// How many changes in `latest` the agent has. `None` if it needs all records.
    known: Option<usize>,
}

impl AclUpdate {
    /// The work of [`AclUpdate::answer`], in visits of a record. Counting stops above `limit`.
    pub(super) fn cost(&self, state: &State, limit: usize) -> usize {
        let count = match self.known {
            Some(known) => self.latest.len() - known,
            None => entries(state).take(limit / VISITS_PER_RECORD + 1).count(),
        };
        count * VISITS_PER_RECORD
    }

    pub(super) fn answer(&self, state: &State) -> Answer {
        let keys = match self.known {
            Some(known) => self.latest.range(known..).map(|(_, key)| key).collect(),
            None => entries(state).map(|(key, _)| key).collect(),
        };
        Answer::Access { is_whole: self.known.is_none(), records: records(state, keys, &self.acls) }
    }
}

/// The records with these keys as agents get them.
fn records(state: &State, keys: BTreeSet<&Key>, acls: &AclState) -> Vec<(Key, Bytes)> {
    let role = |id: &str| state.own().get(&key("role", id)).map(content);
    let records = keys.into_iter().map(|key| {
        let accessor = |secret: &str| acls.accessor(secret).map(str::to_owned);
        let value = state.own().get(key).map(|entry| match key.starts_with(ACL_PREFIX) {
            _ if bindings::is_holder(key) => bindings::for_agents(&entry.value),
            true => for_agents(key, entry, role, accessor),
            false => entry.value.to_vec(),
        });
        (key.clone(), value.unwrap_or_default().into())
    });
    records.collect()
}

//! What a server knows about access, and the latest changes for the copies that agents have.

use std::collections::{BTreeSet, VecDeque};

use siphasher::sip::SipHasher13;

use crate::{
    access::{AclState, INDEX_BITS, records::for_agents, revocations},
    encoding::encode,
    replica::LogId,
    state::{
        Answer, Changes, Entry, Key, State, floor,
        own::{ACL_PREFIX, SWITCH},
    },
};

/// Number of changes that are remembered. Whoever knows less gets everything.
const MAX_CHANGES: usize = 8192;

/// The keys of the entries for agents begin with one of these.
pub(super) const PREFIXES: [&str; 2] = [ACL_PREFIX, revocations::PREFIX];

fn entries(state: &State) -> impl Iterator<Item = (&Key, &Entry)> {
    PREFIXES.into_iter().flat_map(|prefix| state.own().tree(prefix))
}

/// The random number that the flags of the switch have kept since it was first written.
fn origin(state: &State) -> u64 {
    state.own().get(SWITCH).map_or(0, |entry| entry.flags)
}

#[derive(Debug, Default)]
pub(super) struct AclChangeLog {
    pub(super) acls: AclState,
    /// The index at which the revocations have last needed no repair.
    pub(super) revocations_checked: u64,
    /// The index of the last change.
    pub(super) index: u64,
    /// Tells the log from a lost one with the same ID. 0: ACLs were never on, or since before 0.6.
    pub(super) origin: u64,
    /// Names the log, in the bits above the index.
    log_id: u64,
    /// The latest changes, and the index before the first one of them.
    latest: VecDeque<(u64, Key)>,
    since: u64,
}

impl AclChangeLog {
    pub(super) fn read(datacenter: &str, log_id: &LogId, state: &State) -> Self {
        let mut acls = AclState::new(datacenter);
        entries(state).for_each(|(key, entry)| acls.set(key, &entry.value));
        let index = PREFIXES.iter().map(|p| state.own().index_of_tree(p)).fold(0, u64::max);
        // A log that replaces a lost one may have the same ID, unless that is from a recovery.
        // Without an origin, only its restore shows that, which raises the floor.
        let origin = origin(state);
        let name = if origin == 0 && log_id.recovery.0 == 0 { floor(state.own()) } else { origin };
        // A copy from a leader of version 0.5.0 lacks the revocations, so it must not match.
        let hasher = SipHasher13::new_with_keys(crate::versions::FORWARDING.into(), name);
        let hash = (hasher.hash(&encode(log_id)) | 1) << INDEX_BITS;
        // The highest bit keeps the version from falling when the log gets its origin.
        let log_id = (hash & (u64::MAX >> 1)) | (u64::from(origin != 0) << 63);
        Self { acls, index, origin, log_id, since: index, ..Self::default() }
    }

    /// Names what agents get now. After the loss of a majority, the log uses the same indexes again
    /// for other entries, so an index alone does not say what an agent has.
    pub(super) const fn version(&self) -> u64 {
        self.log_id | self.index
    }

    /// Whether something has changed after this version, or it belongs to another log.
    pub(super) const fn is_newer_than(&self, version: u64) -> bool {
        let index = version ^ self.log_id;
        index < self.index || index >> INDEX_BITS != 0
    }

    /// Whether the log has to be read again, because [`AclChangeLog::learn`] would not do.
    pub(super) fn is_replaced(&self, state: &State, changes: &Changes) -> bool {
        changes.all || !changes.own.is_empty() && origin(state) != self.origin
    }

    /// Takes over what has changed.
    pub(super) fn learn(&mut self, state: &State, changes: &Changes) {
        for key in changes.own.iter().filter(|key| PREFIXES.iter().any(|p| key.starts_with(p))) {
            let value = state.own().get(key).map(|entry| &entry.value[..]);
            self.acls.set(key, value.unwrap_or_default());
            self.index = self.index.max(state.own().index_of(key));
            self.latest.push_back((self.index, key.clone()));
        }
        while self.latest.len() > MAX_CHANGES {
            self.since = self.latest.pop_front().map_or(self.since, |(index, _)| index);
        }
    }

    /// What has changed after this version, for an agent.
    pub(super) fn after(&self, state: &State, version: u64) -> Answer {
        // That of another log is higher than all indexes.
        let index = version ^ self.log_id;
        let is_whole = index < self.since || index > self.index;
        let keys: BTreeSet<&Key> = match is_whole {
            true => entries(state).map(|(key, _)| key).collect(),
            false => {
                let new = self.latest.iter().rev().take_while(|(at, _)| *at > index);
                new.map(|(_, key)| key).collect()
            }
        };
        let records = keys.into_iter().map(|key| {
            let accessor = |secret: &str| self.acls.accessor(secret).map(str::to_owned);
            let value = state.own().get(key).map(|entry| match key.starts_with(ACL_PREFIX) {
                true => for_agents(key, entry, accessor),
                false => entry.value.to_vec(),
            });
            (key.clone(), value.unwrap_or_default().into())
        });
        Answer::Access { is_whole, records: records.collect() }
    }
}

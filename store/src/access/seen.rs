//! Records the accesses that only the default policy allows. `acl suggest` turns them into
//! policies, which operators need before they switch to `default_policy = "deny"`.

use std::{
    collections::HashSet,
    hash::{Hash as _, Hasher as _},
    mem,
    sync::{Mutex, PoisonError, RwLock},
};

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::rules::{Access, KINDS, Whole};
use crate::{debug::shows, limits::MAX_NAME_BYTES};

/// Maximum number of distinct accesses that an agent records between restarts.
const MAX_OBSERVATIONS: usize = 50_000;

/// A permission that a request has needed, in the terms of ACL rules.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Need {
    /// The kind of resource, such as `key` or `operator`.
    pub(crate) kind: String,
    /// The name of the resource. Empty for a cluster-wide one, such as `operator`.
    pub(crate) name: String,
    /// `read`, `list` or `write`.
    pub(crate) access: String,
}

impl Need {
    /// Whether [`Seen`] can have recorded this access. Its kind becomes the keyword of a suggested
    /// rule, so any other text could add rules of its own.
    pub(crate) fn is_valid(&self) -> bool {
        let kind = self.kind.strip_suffix("_prefix").unwrap_or(&self.kind);
        let is_item = KINDS.iter().any(|(name, _)| *name == kind);
        // The default policy never grants `acl`.
        let is_whole = [Whole::Keyring, Whole::Operator].iter().any(|one| one.name() == self.kind);
        (is_item || is_whole && self.name.is_empty())
            && self.name.len() <= MAX_NAME_BYTES
            && Access::needed(&self.access).name() == self.access
    }
}

/// The accesses at one agent that only the default policy has allowed.
#[derive(Default)]
pub struct Seen {
    /// The hashes of all accesses recorded so far, so that each is reported only once.
    known: RwLock<HashSet<u64>>,
    /// The accesses that [`Seen::take`] has not returned yet, each with its token's accessor.
    new: Mutex<Vec<(String, Need)>>,
}

shows!(Seen {});

impl Seen {
    /// Records an access by the token `accessor`. This is cheap if the access was seen before.
    pub(super) fn add(&self, accessor: &str, kind: &str, name: &str, access: Access) {
        let mut hasher = SipHasher13::new();
        (accessor, kind, name, access.name()).hash(&mut hasher);
        let hash = hasher.finish();
        if self.known.read().unwrap_or_else(PoisonError::into_inner).contains(&hash) {
            return;
        }
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        if known.len() < MAX_OBSERVATIONS && known.insert(hash) {
            // An overlong name is truncated and recorded as a prefix, so that the suggested rule
            // still covers it.
            let end = name.floor_char_boundary(MAX_NAME_BYTES);
            let kind = match end < name.len() {
                true => format!("{}_prefix", kind.trim_end_matches("_prefix")),
                false => kind.to_owned(),
            };
            let need = Need { kind, name: name[..end].into(), access: access.name().to_owned() };
            self.add_all(vec![(accessor.to_owned(), need)]);
        }
    }

    /// Whether the maximum number of distinct accesses is recorded, so that new ones are dropped.
    pub fn is_full(&self) -> bool {
        self.known.read().unwrap_or_else(PoisonError::into_inner).len() >= MAX_OBSERVATIONS
    }

    /// Returns the accesses since the last call, each with its token's accessor.
    pub fn take(&self) -> Vec<(String, Need)> {
        mem::take(&mut *self.new.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Queues accesses for the next [`Seen::take`], such as those that could not be sent to the
    /// leader.
    pub fn add_all(&self, again: Vec<(String, Need)>) {
        self.new.lock().unwrap_or_else(PoisonError::into_inner).extend(again);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_length_and_the_number_of_names_are_limited() {
        let seen = Seen::default();
        seen.add("a", "key", &"x".repeat(MAX_NAME_BYTES), Access::Read);
        seen.add("a", "key", &"€".repeat(MAX_NAME_BYTES), Access::Read);
        let kept = seen.take().into_iter().map(|(_, need)| (need.kind, need.name.len()));
        assert_eq!(Vec::from_iter(kept), [("key".into(), 512), ("key_prefix".into(), 510)]);
        assert!(!seen.is_full());
        (0..MAX_OBSERVATIONS).for_each(|n| seen.add("a", "key", &n.to_string(), Access::Read));
        assert_eq!((seen.take().len(), seen.is_full()), (MAX_OBSERVATIONS - 2, true));
    }
}

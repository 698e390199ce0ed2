//! The copy of tokens, policies and roles that an agent has.

use std::{collections::BTreeSet, time::SystemTime};

use bytes::Bytes;

use super::acl_state::AclState;
use crate::state::{Key, own::key};

/// Number of low bits of [`AclReplica::index`] that hold the index of the last change. The high
/// bits identify the Raft log.
pub(crate) const INDEX_BITS: u32 = 44;

/// An agent's copy of the ACLs. The leader first sends all records, and then only the changes.
#[derive(Debug, Default)]
pub struct AclReplica {
    /// The tokens, policies and roles.
    pub book: AclState,
    /// The version of this copy, from which the leader computes the next changes. 0: nothing was
    /// received yet.
    pub index: u64,
    /// When the leader last confirmed that this copy is current.
    pub confirmed: Option<SystemTime>,
}

impl AclReplica {
    /// Whether this copy is loaded and ACLs are enabled, so that the agent can check permissions
    /// with it.
    pub const fn is_usable(&self) -> bool {
        self.index > 0 && self.book.is_on()
    }

    /// Whether this copy has all changes up to the version `index`, and is from the same Raft log.
    #[doc(hidden)]
    pub const fn has_reached(&self, index: u64) -> bool {
        (self.index ^ index) >> INDEX_BITS == 0 && self.index >= index
    }

    /// The store keys of the tokens that [`AclReplica::update`] would remove, given `records` from
    /// the leader. `is_whole` means that `records` is a full copy instead of a list of changes.
    pub fn deleted_tokens(&self, is_whole: bool, records: &[(Key, Bytes)]) -> Vec<String> {
        let prefix = key("token", "");
        let accessors = |is_deleted: bool| -> BTreeSet<&str> {
            let all = records.iter().filter(|(_, value)| value.is_empty() == is_deleted);
            all.filter_map(|(key, _)| key.strip_prefix(&*prefix)).collect()
        };
        let mut deleted = accessors(true);
        deleted.retain(|id| self.book.has_token(id));
        if is_whole {
            let kept = accessors(false);
            deleted
                .extend(self.book.accessors().map(String::as_str).filter(|id| !kept.contains(id)));
        }
        deleted.into_iter().map(|id| format!("{prefix}{id}")).collect()
    }

    /// Applies an [answer](crate::state::Answer::Access) of the leader, whose version is `index`.
    pub fn update(
        &mut self,
        datacenter: &str,
        index: u64,
        is_whole: bool,
        records: Vec<(Key, Bytes)>,
        now: SystemTime,
    ) {
        if is_whole {
            self.book.clear(datacenter);
        }
        // Consume the records one by one, so that each is freed as soon as it is parsed.
        records.into_iter().for_each(|(key, value)| self.book.set_lazily(&key, &value));
        self.index = index;
        self.confirmed = Some(now);
    }
}

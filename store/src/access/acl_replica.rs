//! The copy of tokens, policies and roles that an agent has.

use std::{collections::BTreeSet, time::SystemTime};

use bytes::Bytes;

use super::acl_state::AclState;
use crate::state::{Key, own::key};

/// The bits of [`AclReplica::index`] that count changes. The others name the log.
pub(crate) const INDEX_BITS: u32 = 44;

/// What an agent knows about access. The leader sends it, and later what has changed.
#[derive(Debug, Default)]
pub struct AclReplica {
    /// The tokens, policies and roles.
    pub book: AclState,
    /// Names what it contains, for the next question to the leader. 0: there is no copy.
    pub index: u64,
    /// When the leader has last confirmed it.
    pub confirmed: Option<SystemTime>,
}

impl AclReplica {
    /// Whether the agent can decide with it who may do what.
    pub const fn is_usable(&self) -> bool {
        self.index > 0 && self.book.is_on()
    }

    /// Whether it has all changes up to an index of the leader, in the same log.
    #[doc(hidden)]
    pub const fn has_reached(&self, index: u64) -> bool {
        (self.index ^ index) >> INDEX_BITS == 0 && self.index >= index
    }

    /// The keys of the tokens that [`AclReplica::update`] would remove.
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

    /// Takes over an [answer](crate::state::Answer::Access) of the leader and its index.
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
        // Each record makes room for what follows from the next one.
        records.into_iter().for_each(|(key, value)| self.book.set(&key, &value));
        (self.index, self.confirmed) = (index, Some(now));
    }
}

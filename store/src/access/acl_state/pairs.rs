//! What a [`AclState`] says about the connections that proxies have seen.

use super::AclState;
use crate::{pairs::Pairs, state::own::PAIRS};

impl AclState {
    /// The services that were seen to connect to each other.
    pub const fn pairs(&self) -> &Pairs {
        &self.pairs
    }

    /// Whether an entry with this name is such a pair.
    pub fn is_pair(key: &str) -> bool {
        key.starts_with(PAIRS)
    }

    /// Their part of [`AclState::entries`].
    pub(super) fn stored_pairs(&self) -> impl Iterator<Item = (String, Vec<u8>)> + use<> {
        self.pairs.stored().map(|(id, times)| {
            (format!("{PAIRS}{id}"), serde_json::to_vec(&times).unwrap_or_default())
        })
    }
}

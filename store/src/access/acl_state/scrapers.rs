//! The tokens that may read the metrics of all agents.

use quorate_core::signed::PublicKey;

use super::AclState;
use crate::state::own::{ACL_PREFIX, Key, key};

impl AclState {
    /// The key that verifies the holder of a token. `None` unless that token may scrape.
    #[doc(hidden)]
    pub fn scraper(&self, accessor: &str, now: u64) -> Option<PublicKey> {
        if !self.is_on() || !self.owner(accessor, now)?.may_scrape() {
            return None;
        }
        self.tokens.get(accessor)?.scrape_key
    }

    /// If `record` is the key of a role with `builtin/metrics`, the keys of that role's tokens.
    pub(crate) fn scrapers_through(&self, record: &str) -> Vec<Key> {
        let id = record.strip_prefix(ACL_PREFIX).and_then(|rest| rest.strip_prefix("role/"));
        let role = id.and_then(|id| self.roles.get(id));
        let Some(role) = role.filter(|role| role.grants.reads_metrics()) else { return Vec::new() };
        let holders = self.tokens.iter().filter(|(_, token)| token.roles.contains(&role.id));
        holders.map(|(accessor, _)| key("token", accessor)).collect()
    }
}

//! How far a cluster from `init` trusts what its hosts say.
//!
//! The record is outside `acl/`, so a restore leaves it alone, like the hosts themselves.

use serde::{Deserialize, Serialize};

/// The key of the [`Settings`].
pub(crate) const PREFIX: &str = "enforcement/";
/// The key of a number that exceeds the serial numbers of all former hosts which the cluster has
/// forgotten. See [`quorate_core::signed::Verifier::floor`].
pub(crate) const FLOOR: &str = "enforcement/floor";

/// The key of the [`Defaults`].
pub(crate) const DEFAULTS: &str = "enforcement/defaults";

/// The default policy of an adopted cluster. It outranks the settings of the servers, because a new
/// server's `deny` would otherwise cut off applications that have no tokens yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Defaults {
    /// Whether a request is refused if no rule matches it.
    pub(crate) denies: bool,
    /// Whether the cluster has had no ACLs, so that applications may send made-up tokens.
    pub(crate) was_open: bool,
}

impl Defaults {
    /// Whether requests are served as they were without ACLs.
    pub(crate) const fn is_lenient(self) -> bool {
        self.was_open && !self.denies
    }
}

/// The settings of the whole cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    /// Whether servers refuse what a host's policy does not allow.
    pub(crate) is_enforced: bool,
    /// Set in place of `is_enforced` during a rekeying, while hosts sign with two authorities.
    /// Agents of all versions then check no gossip, but the servers still check each request.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_paused: bool,
}

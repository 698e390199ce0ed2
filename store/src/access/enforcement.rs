//! How far a cluster from `init` trusts what its hosts say.
//!
//! The record is outside `acl/`, so a restore leaves it alone, like the hosts themselves.

use serde::{Deserialize, Serialize};

/// The key of the [`Settings`].
pub(crate) const PREFIX: &str = "enforcement/";
/// The key of a number that exceeds the serial numbers of all former hosts which the cluster has
/// forgotten. See [`quorate_core::signed::Verifier::floor`].
pub(crate) const FLOOR: &str = "enforcement/floor";

/// The settings of the whole cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    /// Whether servers refuse what a host's policy does not allow.
    pub(crate) is_enforced: bool,
}

//! The records that the Raft log keeps about a live migration from Consul.
//! `net-tokio/agent/src/migration.rs` describes the protocol.

use serde::{Deserialize, Serialize};

/// The key prefix of all internal records about a migration.
pub const PREFIX: &str = "migration";
/// The key prefix of the records of a running migration, which are deleted when it finishes.
pub(super) const RUNNING: &str = "migration/";
/// The key of the [`Migration`] record.
pub const RECORD: &str = "migration/record";
/// The leader copies Consul's records repeatedly, and numbers these runs. This key holds the number
/// of the run whose completion agents are waiting for.
pub const WANTED: &str = "migration/wanted";
/// This key holds the number of a copy run that must take a new snapshot of Consul, because an
/// operator has fixed data that was reported as impossible to migrate.
#[doc(hidden)]
pub const WANTED_SNAPSHOT: &str = "migration/snapshot";
/// The key prefix that marks a host as moved to quorate. Its name follows in lower case.
pub const MOVED: &str = "migration/host/";
/// This key holds, in JSON, the names of the features and data ([`LOSSES`]) that the operator
/// agrees to lose when the migration finishes.
#[doc(hidden)]
pub const ACCEPTED: &str = "migration/accepted";
/// This key holds the leader's report on Consul's latest snapshot, as the HTTP API shows it.
pub const REPORT: &str = "migration-report";
/// This key exists once the migration is finished and quorate owns the data.
pub(crate) const FINISHED: &str = "migration-finished";

/// The name by which an operator accepts that the catalogs of Consul and quorate differ.
#[doc(hidden)]
pub const CATALOG: &str = "catalog";
/// The name by which an operator accepts that applications can no longer trust
/// `X-Forwarded-Client-Cert` after the migration.
#[doc(hidden)]
pub const CALLER_IDENTITY: &str = "caller-identity";

/// The kind of config entry by which a restore records that a feature or data of Consul was not
/// imported, and that no operator has accepted this yet.
pub(crate) const UNACCEPTED_LOSS: &str = "unaccepted-loss";
/// The names of the features and data that a migration can lose, by which an operator accepts each
/// loss. They come from the report on a snapshot, or from the check of a host.
#[doc(hidden)]
#[rustfmt::skip]
pub const LOSSES: [&str; 20] = [
    "acls", "auth-methods", "auto-encrypt", "ca", CALLER_IDENTITY, CATALOG, "config-entries",
    "dataplane", "envoy", "external-nodes", "gateways", "intentions", "keys", "other", "peering",
    "proxy-features", "proxy-settings", "queries", "tenancy", "wan-federation",
];

/// The error for an unknown name in the list of what an operator agrees to lose in a migration.
#[doc(hidden)]
#[derive(Debug, thiserror::Error)]
#[error("no loss has the name {0:?}; accept one of {all}", all = LOSSES.join(", "))]
pub struct UnknownLoss(String);

/// Parses the comma-separated names of what an operator agrees to lose in a migration.
#[doc(hidden)]
pub fn parse_losses(names: &str) -> Result<Vec<&'static str>, UnknownLoss> {
    let find = |name: &str| {
        let found = LOSSES.into_iter().find(|known| known.eq_ignore_ascii_case(name));
        found.ok_or_else(|| UnknownLoss(name.chars().take(64).collect()))
    };
    names.split(',').map(str::trim).filter(|name| !name.is_empty()).map(find).collect()
}

/// The error for a request about data that Consul still owns during a live migration.
pub(crate) const IN_CONSUL: &str = "Consul has this data until 'quorate migrate finish'; ask \
    Consul, or an agent with -consul-addr. 'quorate migrate abort' ends an abandoned migration";

/// The error that says that a migration cannot copy from Consul, because a server is too old to
/// apply its log entries.
pub const OLD_SERVER: &str = "a server has version 0.4 or older; upgrade it, or remove it with \
    'quorate force-leave -prune'";

/// The phase of a live migration. It decides whether Consul or quorate owns the data, and whether
/// agents forward writes to Consul.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Consul owns the data, and quorate has not copied anything.
    #[default]
    NotStarted,
    /// Consul owns the data, and agents forward requests to it.
    Forwarding,
    /// The final switch to quorate has begun: agents hold back new writes, while those already
    /// forwarded to Consul finish.
    Draining,
    /// Writes have stopped at this index of Consul, so the final snapshot may be taken.
    Sealed(u64),
    /// quorate owns the data.
    Finished,
}

/// The stored record of a running migration. Agents get only its [`Progress`].
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Migration {
    /// The phase of the migration, and how far copying Consul's records has got.
    pub progress: Progress,
    /// The secret of a management token that is valid in both Consul and quorate.
    pub token: String,
    /// The sequence number of the latest copy of Consul's records that a leader has begun.
    pub begun: u64,
    /// How long the handover, the final switch from Consul to quorate, may hold back writes, in
    /// milliseconds. `None` unless an operator has requested it.
    pub handover_timeout_ms: Option<u64>,
    /// Whether the operator who has requested the handover accepts that records are left out or
    /// changed.
    pub accepts_losses: bool,
    /// Why the last attempt to copy Consul's records has failed, or empty.
    pub copy_error: String,
    /// Why the last attempt at the final switch from Consul to quorate has failed, or empty.
    pub handover_error: String,
}

// `Debug` omits the management token.
crate::debug::shows!(Migration { progress });

/// What agents need to know of a migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The phase, which decides whether Consul or quorate owns the data.
    pub phase: Phase,
    /// The sequence number of the latest complete copy of Consul's records.
    pub copied: u64,
    /// Whether the requesting host is recorded as moved from Consul to quorate.
    pub has_moved: bool,
    /// Whether the import from Consul leaves out or changes something that clients can notice.
    pub has_losses: bool,
    /// Whether copying from Consul has stopped, and needs an operator to resume.
    pub is_stalled: bool,
    /// Whether the latest attempt to copy Consul's records is unfinished, failed or abandoned.
    /// quorate may then still have ACL tokens that Consul has deleted.
    pub is_behind: bool,
}

/// The fencing token of an import during a migration. The import carries it both before and after
/// its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The import is applied only if this is still the modify index of [`RECORD`].
    pub index: u64,
    /// Whether this is the final import, which also has KV keys and sessions and ends the
    /// migration.
    pub is_handover: bool,
}

/// Whether an HTTP API path is about records that a live migration copies from Consul.
#[deprecated = "the row of a route says that"]
pub fn is_copied(path: &str) -> bool {
    ["/v1/acl/", "/v1/config", "/v1/connect/", "/v1/query"].iter().any(|p| path.starts_with(p))
}

/// Whether a key belongs to an auth method or a binding rule. A migration reads these from Consul's
/// HTTP API, because snapshots of Consul 1.8.7 contain only one of the auth methods.
pub fn is_for_logins(key: &str) -> bool {
    key.starts_with("acl/method/") || key.starts_with("acl/binding/")
}

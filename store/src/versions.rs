//! The protocol versions in which the store's features were added.
//!
//! A server that meets an unknown command has to stop, and older versions close a connection on
//! which they do not understand a message. So a command or request is used only with members that
//! announce at least the version which its method `since` returns.

/// The version of release 0.2.0, the baseline that all members support.
pub const RELEASED: u8 = 2;
/// The version that adds the cluster's internal records, such as ACLs and CAs.
pub(crate) const OWN: u8 = 3;
/// The version that adds intentions, keys with a TTL, and write IDs, by which the servers recognize
/// a retried write.
pub const NAMES: u8 = 4;
/// The version that adds imports from Consul, templated policies and `builtin/global-read-only`.
pub(crate) const IMPORTS: u8 = 5;
/// The version in which servers forward requests to the leader, store external nodes (those without
/// an agent) in the Raft log, and can restore a snapshot while keeping the current ACLs.
#[doc(hidden)]
pub const FORWARDING: u8 = 6;
/// The version in which servers know auth methods of type `oidc`, and hide their client secrets.
pub(crate) const OIDC: u8 = 7;
/// The version in which the leader adds a time and an author to each write, for the journal.
pub(crate) const JOURNAL: u8 = 7;
/// The version in which a restore replaces the external nodes in the same log entry as all other
/// data, and keeps the enrolled hosts.
pub(crate) const WHOLE_RESTORES: u8 = 7;
/// The version in which agents show their host token to servers, and a server that forwards a
/// request says whose it is.
#[doc(hidden)]
pub const SENDERS: u8 = 7;

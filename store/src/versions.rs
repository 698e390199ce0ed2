//! Protocol versions since which members know more.
//!
//! A server that meets an unknown command has to stop, and older versions close a connection on
//! which they do not understand a message. So a new kind is written and sent only to members whose
//! record names the version that its method `since` returns.

/// Release 0.2.0, whose members know everything that says so.
pub const RELEASED: u8 = 2;
/// Members know what a cluster keeps for itself, such as certificates that it issues.
pub(crate) const OWN: u8 = 3;
/// Members carry out repeated writes once, and know intentions and keys that expire.
pub const NAMES: u8 = 4;
/// Members know imports from Consul, templated policies and `builtin/global-read-only`.
pub(crate) const IMPORTS: u8 = 5;
/// Servers forward requests to the leader, keep external nodes, and know restores that keep the
/// ACLs.
#[doc(hidden)]
pub const FORWARDING: u8 = 6;

//! RPC between agents, over TCP connections to the server port.
//!
//! A module uses only those below it in this list:
//!
//! - `raw` is a connection for tests, which choose every message.
//! - `stream` carries snapshots, which are too large for a message.
//! - `peers` has the connections for Raft packets.
//! - `remote` keeps a connection to each server that this agent sends requests to.
//! - `requests` sends the requests of one connection, and holds back excess writes.
//! - `message` defines the requests and responses, and their encoding.
//! - `enroll` defines the messages with which a host joins the cluster by invitation.
//! - `link` does the handshake, framing and encryption of a connection.
//! - `keys` holds the gossip keys and TLS certificates that protect connections.
//! - `failures` remembers why connections fail.

pub(crate) mod enroll;
pub(crate) mod failures;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz_tests;
pub mod keys;
pub(crate) mod link;
pub mod message;
pub(crate) mod peers;
#[doc(hidden)]
pub mod raw;
pub(crate) mod remote;
mod requests;
pub(crate) mod stream;

#[doc(hidden)]
pub use remote::IMAGINED_MEMBERS;

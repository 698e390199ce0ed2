//! What all crates of the agent need: files, connections, time and text.
//!
//! A module uses only those below it in this list:
//!
//! - [`persist`] is the data directory.
//! - `relay` passes queries of this host's programs on to its other DNS servers.
//! - `forward` asks other DNS servers.
//! - `request` sends HTTP requests to other systems.
//! - [`transport`] and [`clock`] are traits for sockets and time, so that tests can simulate them.
//! - [`sockets`] waits for ports that are in use.
//! - [`connect`] connects to hosts by name.
//! - [`counters`] counts gossip, DNS and HTTP IO for metrics. [`limit`] limits open connections.
//! - `encryption` encrypts and decrypts snapshot files.
//! - [`input`] reads files up to a size limit, and `cache` is a cache of bounded size.
//! - [`text`] decodes text from files and requests.
//! - `program` and `task` run child processes and tasks that stop when their handle is dropped.
#![cfg_attr(test, allow(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod cache;
pub mod clock;
pub mod connect;
pub mod counters;
#[doc(hidden)]
pub mod encryption;
pub mod forward;
pub mod input;
pub mod limit;
pub mod persist;
pub mod program;
pub mod relay;
pub mod request;
pub mod sockets;
pub mod task;
pub mod text;
pub mod transport;

/// Kept so that programs written against version 0.4 still compile.
#[doc(hidden)]
pub mod memory {
    /// Does nothing.
    #[deprecated(note = "the kernel reclaims unused pages of code by itself")]
    pub fn release_code() {}
}

//! What all rooms need: files, sockets, time and text. Nothing here knows the cluster.
//!
//! A module uses only those below it in this list:
//!
//! - [`persist`] is the data directory.
//! - `relay` passes queries of this host's programs on to its other DNS servers.
//! - `forward` asks other DNS servers.
//! - `request` sends HTTP requests to other systems.
//! - [`transport`] and [`clock`] are traits for sockets and time, so that tests can simulate them.
//! - [`sockets`] waits for ports that are in use.
//! - [`connect`] connects to hosts by name, and [`listening`] lists the open ports of this host.
//! - [`counters`] counts traffic that the node does not see, [`limit`] limits open connections.
//! - [`input`] reads files up to a limit, and `cache` keeps answers up to one.
//! - [`text`] decodes text from files and requests. `program` and `task` end with their owners.

pub(crate) mod cache;
pub mod clock;
pub mod connect;
pub mod counters;
pub(crate) mod forward;
pub mod input;
pub mod limit;
pub mod listening;
pub mod persist;
pub(crate) mod program;
pub(crate) mod relay;
pub(crate) mod request;
pub mod sockets;
pub(crate) mod task;
pub mod text;
pub mod transport;

/// Only for programs that were written for version 0.4.
#[doc(hidden)]
pub mod memory {
    /// Does nothing.
    #[deprecated(note = "the kernel reclaims unused pages of code by itself")]
    pub fn release_code() {}
}

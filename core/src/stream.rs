//! The events and actions with which a node and its driver handle TCP streams between members.

use alloc::vec::Vec;
use core::net::SocketAddr;

/// Names a stream. The node numbers the streams it opens, the driver those it accepts, so the two
/// never collide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(u64);

impl StreamId {
    /// The `n`-th stream that the driver accepted.
    pub const fn accepted(n: u64) -> Self {
        Self(n << 1 | 1)
    }

    /// The `n`-th stream that the node opened.
    #[doc(hidden)]
    pub const fn opened(n: u64) -> Self {
        Self(n << 1)
    }

    /// Whether the other side has opened the stream.
    pub const fn is_accepted(self) -> bool {
        self.0 & 1 == 1
    }

    /// A number that no other stream of this node has.
    pub const fn number(self) -> u64 {
        self.0
    }
}

/// How a stream ended, or why it could not be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StreamError {
    /// The host answered that no process listens on the port.
    Refused,
    /// The connection was open and broke.
    Reset,
    /// There is no route to the host.
    Unreachable,
    /// No answer came in time.
    TimedOut,
}

/// What the driver saw on a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamEvent<'a> {
    /// Somebody connected to the gossip port.
    Accepted {
        /// The remote end.
        from: SocketAddr,
    },
    /// A stream that the node opened is connected.
    Connected,
    /// Bytes, in order.
    Data(&'a [u8]),
    /// The remote end will send no more.
    Finished,
    /// The stream is gone. Nothing follows for this ID.
    Failed(StreamError),
}

/// What the driver must do with a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamAction {
    /// Connect. `Connected` or `Failed` follows.
    Open {
        /// The new stream.
        id: StreamId,
        /// The address to connect to.
        to: SocketAddr,
    },
    /// Send these bytes after all earlier ones.
    Write {
        /// The stream.
        id: StreamId,
        /// The bytes.
        bytes: Vec<u8>,
    },
    /// Send what is queued, then close both directions. No event follows.
    Close {
        /// The stream.
        id: StreamId,
    },
    /// Close at once, with a reset where possible. No event follows.
    Abort {
        /// The stream.
        id: StreamId,
    },
}

/// A datagram that [`crate::Node::poll_transmit`] wrote into the caller's buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transmit {
    /// The destination.
    pub to: SocketAddr,
    /// Number of bytes of the buffer to send.
    pub len: usize,
}

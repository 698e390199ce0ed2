//! The state of one stream, and which part of the node owns it. `streams.rs` opens, reads and
//! closes streams.

use alloc::boxed::Box;
use core::net::SocketAddr;

use crate::{
    cluster::ClusterHello,
    identity::NodeId,
    stream::StreamId,
    wire::{Cookie, FrameReader, Key, KeyId, Salt, StreamCipher},
};

/// The part of the node that handles a stream's messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// Another member has opened the stream, and its `Hello` will decide the owner.
    Unknown,
    /// A join, or a comparison of member lists (`exchange`).
    Exchange,
    /// The TCP fallback of the probe with this cookie (`detect`).
    Probe(Cookie),
    /// A liveness connection with this member (`detect`).
    Liveness(NodeId),
    /// A keyring operation (`keyrings`).
    Keyring,
    /// A comparison or fetch of catalog records (`sharing`).
    Catalog,
    /// A parallel attempt to connect, opened because the given stream has not connected yet.
    Hedge(StreamId),
}

#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) remote: SocketAddr,
    pub(crate) owner: Owner,
    /// Whether received messages stay unread in the buffer, because the join on this stream waits,
    /// either for the member list or for a probe of the member that has the same name or ID.
    pub(crate) paused: bool,
    pub(super) reader: FrameReader,
    /// Whether this side has sent the header with which each side begins a stream.
    pub(super) head_sent: bool,
    pub(super) head_received: bool,
    /// The other side belongs to another datacenter.
    pub(super) foreign: bool,
    /// Encrypts what this side sends.
    pub(super) cipher: Option<StreamCipher>,
    /// On an encrypted stream: the ID of the gossip key, and this side's salt for deriving the
    /// stream keys.
    pub(super) key: Option<(KeyId, Salt)>,
    pub(super) connected: bool,
    pub(super) hedges: u32,
    /// Number of bytes that this side has written since it last received any.
    pub(super) answered_bytes: usize,
    /// What the side that opened the stream has said about its cluster.
    pub(super) cluster: Option<Box<ClusterHello>>,
}

impl Stream {
    pub(super) fn new(remote: SocketAddr, owner: Owner) -> Self {
        Self {
            remote,
            owner,
            paused: false,
            reader: FrameReader::default(),
            head_sent: false,
            head_received: false,
            foreign: false,
            cipher: None,
            key: None,
            connected: false,
            hedges: 0,
            answered_bytes: 0,
            cluster: None,
        }
    }

    /// Whether the stream's keys were derived from this key. A plaintext stream uses [`Key::none`].
    pub(crate) fn uses_key(&self, id: KeyId) -> bool {
        match self.key {
            Some((key, _)) => key == id,
            // Before either header, it is still open whether the stream will be encrypted.
            None => (self.head_sent || self.head_received) && id == Key::none().id(),
        }
    }
}

//! The state of one stream, and the part that owns it. `streams` has the rules.

use alloc::boxed::Box;
use core::net::SocketAddr;

use crate::{
    cluster::ClusterHello,
    identity::NodeId,
    stream::StreamId,
    wire::{Cookie, FrameReader, KeyId, Salt, StreamCipher},
};

/// The part that a stream belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// The stream was accepted, and its first message will decide.
    Unknown,
    /// `exchange`.
    Exchange,
    /// `detect`: a probe.
    Probe(Cookie),
    /// `detect`: a liveness connection with this member.
    Liveness(NodeId),
    /// `keyring`.
    Keyring,
    /// `sharing`.
    Catalog,
    /// Opened beside this stream, because that one does not connect.
    Hedge(StreamId),
}

#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) remote: SocketAddr,
    pub(crate) owner: Owner,
    /// Whether messages wait in the buffer until the owner has decided something.
    pub(crate) paused: bool,
    pub(super) reader: FrameReader,
    /// Progress with the heads that both sides begin with.
    pub(super) head_sent: bool,
    pub(super) head_received: bool,
    /// The other side belongs to another datacenter.
    pub(super) foreign: bool,
    /// Encrypts what this side sends.
    pub(super) cipher: Option<StreamCipher>,
    /// The key of an encrypted stream, and this side's part of the stream keys.
    pub(super) key: Option<(KeyId, Salt)>,
    pub(super) connected: bool,
    pub(super) hedges: u32,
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
            cluster: None,
        }
    }

    /// Whether the stream's keys were derived from this key.
    pub(crate) fn uses_key(&self, id: KeyId) -> bool {
        self.key.is_some_and(|k| k.0 == id)
    }
}

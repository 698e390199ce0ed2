//! What a node keeps on disk.

use alloc::sync::Arc;
use serde::{Deserialize, Serialize};

use crate::{
    bootstrap::Memory, bounded::BoundedVec, identity::NodeId, record::Record, wire::Keyring,
};

/// Identifies one request to write to disk ([`Persist`]). The caller passes it to
/// `Node::handle_persisted` when the write is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PersistToken(pub(crate) u64);

/// Something to write to stable storage (with fsync) before the token is handed back.
///
/// A later `Persist` supersedes an earlier one. Packets that depend on the state are held back
/// until the token returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Persist {
    /// To be handed back once the state is on disk.
    pub token: PersistToken,
    /// The state.
    pub state: Durable,
    /// The keyring of an encrypted node. It is secret, so it belongs into a file of its own.
    pub keys: Option<Keyring>,
}

/// The node state that survives a crash. The code that writes it to disk must replace it
/// atomically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Durable {
    /// The node's ID.
    pub id: NodeId,
    /// The highest value of this node's restart counter that other members may have seen. The next
    /// start uses a higher one.
    pub generation: u64,
    /// Set by a deliberate leave. After a restart the node waits for a join, unless
    /// `rejoin_after_leave` is set.
    pub left: bool,
    /// Members to contact after a restart, as they were when they were saved.
    pub peers: Arc<BoundedVec<Arc<Record>, 1024>>,
    /// Whether the saved gossip keyring is known to be right: the node has talked to a member with
    /// it, or an operator has changed it. Until then, the configured key replaces the saved
    /// keyring.
    pub keys_proven: bool,
    /// This server's state in the agreement on the initial Raft voters.
    pub bootstrap: Memory,
}

impl Durable {
    /// The state of a node that has never run.
    pub fn new(id: NodeId) -> Self {
        let peers = Arc::default();
        let bootstrap = Memory::blank();
        Self { id, generation: 0, left: false, peers, keys_proven: false, bootstrap }
    }
}

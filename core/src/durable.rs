//! What a node keeps on disk.

use alloc::sync::Arc;
use serde::{Deserialize, Serialize};

use crate::{
    bootstrap::Memory, bounded::BoundedVec, identity::NodeId, record::Record, wire::Keyring,
};

/// Names one [`Persist`]; handed back through `handle_persisted`.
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

/// The state that survives a crash. The driver must replace it atomically.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Durable {
    /// The node's ID.
    pub id: NodeId,
    /// The highest generation that other members may have seen.
    pub generation: u64,
    /// Set by a deliberate leave. After a restart the node waits for a join, unless
    /// `rejoin_after_leave` is set.
    pub left: bool,
    /// Members to contact after a restart, as they were when they were saved.
    pub peers: Arc<BoundedVec<Arc<Record>, 1024>>,
    /// Whether the node has met a member with its keyring, or an operator has changed it. Until
    /// then the keyring may be wrong, and the configured key replaces it.
    pub keys_proven: bool,
    /// This server's part in the bootstrap agreement.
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

//! The file `cluster`: the identity of the cluster that this agent belongs to.
//!
//! Older versions ignore it. An agent that has lost it gets it back from the members that it knows.

use quorate_core::{ClusterIdentity, Durable};
use quorate_host::fs;

use super::{DataDir, PersistError, SealedError, read_sealed, write_sealed};

const CLUSTER: &str = "cluster";
const VERSION: u32 = 3;

impl DataDir {
    /// Loads the saved cluster identity. `state` is the content of the directory's state files.
    pub fn load_cluster(&self, state: &Durable) -> ClusterIdentity {
        let path = self.path.join(CLUSTER);
        if state.generation == 0 {
            // This is a first start, or an operator removed the state files to start over. In the
            // second case, the agent must forget its former cluster too.
            let _ = fs::remove_file(&path);
            return ClusterIdentity::default();
        }
        let damaged = |e: &SealedError| {
            tracing::warn!(
                path = %path.display(), error = %e,
                "{} is damaged: {e} (other members have the cluster ID)",
                path.display()
            );
        };
        read_sealed(&path, VERSION).inspect_err(damaged).ok().flatten().unwrap_or_default()
    }

    pub(super) fn save_cluster(&self, identity: &ClusterIdentity) -> Result<(), PersistError> {
        write_sealed(&self.path, CLUSTER, VERSION, identity).map(drop)
    }
}

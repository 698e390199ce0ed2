//! Keeps an agent from running on the data of another datacenter.
//!
//! If the file that sets `datacenter` is lost, as when Consul's package is removed, the agent would
//! start in `dc1`. No former member would talk to it, and a server would offer its old data under
//! the new name.

use net_tokio::{
    base::persist::{PersistError, peek_state, read_sealed, write_sealed},
    start::AgentConfig,
};
use quorate_core::Stage;
use quorate_host::fs;

use super::error::ConfigError;

/// The file in the data directory that names the datacenter of the agent's last run.
const FILE: &str = "datacenter";
const VERSION: u32 = 3;

/// The datacenter of the last run. `None` if the file is missing or damaged.
fn saved(agent: &AgentConfig) -> Option<String> {
    read_sealed(&agent.data_dir.as_ref()?.join(FILE), VERSION).ok()?
}

/// Fails if the data directory belongs to a cluster in another datacenter. An agent that has
/// neither met a member nor formed a cluster may change, because its datacenter may be mistyped.
pub(crate) fn check(agent: &AgentConfig) -> Result<(), ConfigError> {
    let Some(dir) = &agent.data_dir else { return Ok(()) };
    let Some(saved) = saved(agent) else { return Ok(()) };
    let configured = agent.label.to_string();
    if saved == configured {
        return Ok(());
    }
    let Some(state) = peek_state(dir) else { return Ok(()) };
    if state.peers.is_empty() && !matches!(state.bootstrap.stage, Stage::Final { .. }) {
        return Ok(());
    }
    Err(ConfigError::OtherDatacenter { configured, saved, file: dir.join(FILE) })
}

/// Saves the datacenter of an agent that has started. A failure, as on a full disk, is not worth
/// stopping the agent: it only turns [`check`] off until another attempt saves the file.
pub(crate) fn save(agent: &AgentConfig) -> Result<(), PersistError> {
    let Some(dir) = &agent.data_dir else { return Ok(()) };
    let name = agent.label.to_string();
    if saved(agent).as_ref() == Some(&name) {
        return Ok(());
    }
    write_sealed(dir, FILE, VERSION, &name).map(drop).inspect_err(|_| {
        let _ = fs::remove_file(dir.join(FILE));
    })
}

//! Turns the enforcement of host policies on in a new cluster.
//!
//! `init` runs before there is a Raft log, so it leaves a marker in the first server's data
//! directory. The marker stays until an operator turns enforcement off, because that server begins
//! another Raft log if it loses the first. The switch in `cluster/gossip-authority` cannot replace
//! the marker: the agent may not write that file, so it would outlast the operator's decision.

use std::path::PathBuf;

use quorate_base::task::Task;
use quorate_host::{fs, thread::spawn_blocking};
use store::{
    access::{AclState, Caller},
    manage::ops::StartEnforcement,
};
use tokio::time::sleep;

use super::POLL_INTERVAL;
use crate::handle::AgentHandle;

/// The name of the marker.
pub const ENFORCE_HOSTS: &str = "enforce-hosts";
/// The file beside the marker in which `init -restore` leaves the first agent CA of the lost Raft
/// log, if that CA was rotated. The new log begins with it, too, and so keeps the authority.
pub const FIRST_CA: &str = "first-agent-ca.pem";

/// Carries out the marker, if the data directory `dir` has it.
pub fn enforce_from_start(handle: &AgentHandle, dir: PathBuf) -> Task {
    let handle = handle.clone();
    Task::start(async move {
        let marker = dir.join(ENFORCE_HOSTS);
        let path = marker.clone();
        if !spawn_blocking(move || fs::exists(path)).await.unwrap_or(false) {
            return;
        }
        // Ask even if the replica has the switch, because it may be from a lost Raft log.
        while !matches!(handle.leader().run(&Caller::Anybody, StartEnforcement {}).await, Ok(Ok(_)))
        {
            sleep(POLL_INTERVAL / 10).await;
        }
        while handle.access().with_book(AclState::enforcement) != Some(false) {
            sleep(POLL_INTERVAL).await;
        }
        // If this fails, the next start repeats it.
        let _ = spawn_blocking(move || fs::remove_file(marker)).await;
    })
}

//! Keeps the addresses of the servers in the data directory. A host that has missed a rotation of
//! the gossip key needs one, and the peers that gossip saves in a large cluster may all be clients.

use std::path::PathBuf;

use quorate_base::{
    persist::{read_file, replace_file, write_until_saved},
    task::Task,
};
use quorate_host::thread::spawn_blocking;

use crate::handle::AgentHandle;

const FILE: &str = "server-addresses";
const MAX_BYTES: usize = 4096;

/// Reads the addresses of the last run, and starts the task that saves their changes. A damaged
/// file does no harm, because the host verifies the certificate of each server.
pub async fn remember_servers(handle: &AgentHandle, dir: PathBuf) -> Task {
    let path = dir.join(FILE);
    if let Ok(Ok(Some(bytes))) = spawn_blocking(move || read_file(&path, MAX_BYTES)).await {
        let text = String::from_utf8_lossy(&bytes);
        handle.own_host().add_servers(text.lines().filter_map(|line| line.parse().ok()));
    }
    let mut known = handle.own_host().servers.subscribe();
    Task::start(async move {
        while known.changed().await.is_ok() {
            let text = String::from_iter(known.borrow().iter().map(|addr| format!("{addr}\n")));
            let dir = dir.clone();
            let write = move || replace_file(&dir, FILE, text.as_bytes(), true);
            let report =
                |e| tracing::warn!(error = %e, "server addresses not saved: {e} (trying again)");
            write_until_saved(write, report).await;
        }
    })
}

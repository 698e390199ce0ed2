//! Sets hosts up with `init`, `invite` and `join`, for the feature `invite`.
//!
//! Each invitation has one use, and half of the new hosts lose their power once during the setup.

use std::path::Path;

use serde_json::json;

use super::World;
use crate::{
    cluster::{INVITATION_FILE, MANAGEMENT, SETUP_FILE, SNAPSHOT_FILE, enrolls_by_itself},
    lock,
};

/// `init` and `join` need fewer disk operations than this.
const MAX_SETUP_OPERATIONS: u64 = 100;

impl World {
    /// Starts the first server on its empty disk.
    pub(super) fn init(&mut self, snapshot: Option<&[u8]>) {
        let mut command = "init".to_owned();
        if let Some(snapshot) = snapshot {
            lock(&self.machines[0].disk).install(Path::new(SNAPSHOT_FILE), snapshot);
            command += &format!(" -restore={SNAPSHOT_FILE}");
        } else {
            command += self.scenario.init_flags();
        }
        self.boot(0, Some(command));
    }

    /// Starts another host on its empty disk.
    pub(super) fn invite(&mut self, host: usize) -> Option<()> {
        let servers = self.scenario.servers;
        let names: Vec<_> = (1..=servers).map(|n| format!("n{n}")).collect();
        let terms = json!({"Server": host < servers, "TTL": "8760h", "Addresses": names});
        let user = self.users[usize::from(host == 0)].clone();
        let created = self.wait_for(async move {
            user.insist("PUT /v1/quorate/invitation", terms.to_string()).await
        })??;
        let token = created.json()["Token"].as_str().expect("a token").to_owned();
        lock(&self.machines[host].disk).install(Path::new(INVITATION_FILE), token);
        self.boot(host, (!enrolls_by_itself(host)).then(|| format!("join @{INVITATION_FILE}")));
        Some(())
    }

    fn boot(&mut self, host: usize, setup: Option<String>) {
        let mut disk = lock(&self.machines[host].disk);
        if let Some(command) = setup {
            disk.install(Path::new(SETUP_FILE), command);
        }
        if host == 0 {
            disk.install(Path::new("/etc/quorate.d/cluster/management-token"), MANAGEMENT);
        }
        if self.random.percent(50) {
            disk.operations_left = Some(self.random.between(1, MAX_SETUP_OPERATIONS) as u32);
            self.reboots.insert(host);
        }
        drop(disk);
        self.start(host);
    }
}

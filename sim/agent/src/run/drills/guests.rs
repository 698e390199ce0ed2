//! Helpers for scripted tests that run guests: temporary agents with their own configuration on the
//! cluster's machines, without proxies. Also has helpers for concurrent requests.

use std::{mem, ops::Range, path::Path};

use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::{Checked, World};
use crate::{
    client::Response,
    cluster::{self, CONFIG_FILE, MANAGEMENT},
    disk::Disk,
    lock,
};

/// The values of `Status` in `/v1/agent/members`.
pub(super) const ALIVE: u64 = 1;
pub(super) const LEFT: u64 = 3;
pub(super) const FAILED: u64 = 4;

/// A request whose response is still to come.
pub(super) type Pending = oneshot::Receiver<Checked<Response>>;

impl World {
    /// Stops these hosts so that `work` can run other agents on them, and then restores their
    /// disks.
    pub(super) fn lend(
        &mut self,
        hosts: Range<usize>,
        work: impl FnOnce(&mut Self) -> Checked,
    ) -> Checked {
        let mut disks = Vec::new();
        for host in hosts.rev() {
            self.terminate(host)?;
            self.power_off(host);
            disks.push((host, mem::take(&mut *lock(&self.machines[host].disk))));
        }
        work(self)?;
        for (host, disk) in disks {
            self.power_off(host);
            *lock(&self.machines[host].disk) = disk;
        }
        Ok(())
    }

    /// The configuration of a host, with the name `guest` and without its services.
    pub(super) fn config_like(&self, host: usize) -> Value {
        let text = cluster::config(&self.scenario, host, self.key);
        let mut config: Value = serde_json::from_str(&text).unwrap_or_default();
        config["node_name"] = json!("guest");
        config["services"] = json!([]);
        config
    }

    /// Starts an agent on an empty disk.
    pub(super) fn start_guest(&mut self, host: usize, config: &Value) {
        self.kill(host);
        let mut disk = Disk::default();
        disk.install(Path::new(CONFIG_FILE), config.to_string());
        *lock(&self.machines[host].disk) = disk;
        lock(&self.checks).forget(host);
        lock(&self.network).links[host].is_off = false;
        self.launch(host);
    }

    /// Kills the agent with the name `guest`, and lets a server remove it from the gossip pools.
    pub(super) fn prune_guest(&mut self, host: usize, name: &str) -> Checked {
        self.kill(host);
        self.within(15_000, |w| {
            let line = format!("PUT /v1/agent/force-leave/{name}?prune");
            w.send((0, MANAGEMENT), &line, "")?;
            let left = [w.status_of(0, "", "guest")?, w.status_of(0, "?wan=1", "guest")?];
            ensure_eq!(left, [None, None], "the status of a pruned member");
            Ok(())
        })
    }

    /// The status that the agent of host `at` lists for the member whose name begins with `name`.
    /// `pool` is empty for the LAN pool, or `?wan=1`.
    pub(super) fn status_of(&mut self, at: usize, pool: &str, name: &str) -> Checked<Option<u64>> {
        let all = self.get(at, &format!("agent/members{pool}"))?;
        let is_it = |member: &&Value| member["Name"].as_str().is_some_and(|n| n.starts_with(name));
        Ok(all.as_array().into_iter().flatten().find(is_it).and_then(|m| m["Status"].as_u64()))
    }

    /// Sends a request with the management token, and does not wait.
    pub(super) fn begin(&self, host: usize, line: &str, body: String) -> Pending {
        let client = self.users[host].client.clone();
        let line = line.to_owned();
        let (sender, pending) = oneshot::channel();
        self.spawn(async move {
            drop(sender.send(client.send(&line, MANAGEMENT, body.into()).await));
        });
        pending
    }

    pub(super) fn finish(&mut self, pending: Pending) -> Checked<Response> {
        self.wait_for(pending).and_then(Result::ok).ok_or("another invariant is broken")?
    }

    /// Checks that a request fails within `time` milliseconds, with an error that contains `text`.
    pub(super) fn refuses(&mut self, host: usize, line: &str, text: &str, time: u64) -> Checked {
        let began = self.ms();
        let error = self.request(host, line, &Value::Null).err().unwrap_or_default();
        let taken = self.ms() - began;
        ensure!(error.contains(text) && taken <= time, "after {taken} ms, {line} gives {error:?}");
        Ok(())
    }

    /// Checks that `/v1/quorate/problems` contains `text` if `is_due`, and lacks it otherwise.
    pub(super) fn has_problem(&mut self, host: usize, text: &str, is_due: bool) -> Checked {
        let problems = self.get(host, "quorate/problems")?.to_string();
        ensure_eq!(problems.contains(text), is_due, "{text:?} is among {problems}");
        Ok(())
    }
}

//! The end of a run: the clients stop, and the idle cluster must use little network and disk. Some
//! runs idle for longer, and also check that the agents agree on their history of changes, and have
//! saved it and their catalog.
//!
//! # Invariants
//!
//! - `rest`: Without clients, a host sends few packets, opens few connections, and seldom syncs its
//!   disk. The constants of this file are the limits.
//! - `history`: All agents have the same history of catalog changes after 65 idle seconds, for
//!   which one run in eight waits. The history survives a power failure: 8 s after an agent has
//!   started alone, its history names the other nodes.
//! - `cold-start`: An agent that restarts while all other agents are off still lists all external
//!   nodes.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde_json::Value;

use super::World;
use crate::{lock, network::Traffic, random::Random, scenario::Kind};

/// Time to wait after the simulated clients have stopped, so that their last changes reach all
/// agents.
const WIND_DOWN: Duration = Duration::from_secs(3);
const SHORT_REST: Duration = Duration::from_secs(5);
/// The length of the long idle period. It exceeds the intervals at which agents save their catalog
/// and compare their histories.
const LONG_REST: Duration = Duration::from_secs(65);
const LONG_REST_PERCENT: u64 = 12;
/// The longest time from when a new agent has the catalog until it records changes in its history.
const HISTORY_DELAY: Duration = Duration::from_secs(5);
/// Time within which a restarted agent must answer requests, even if it reaches no other member.
const START_TIME: Duration = Duration::from_secs(4);
/// Time after [`START_TIME`] in which a restarted agent has tried to reach all members that it
/// knew.
const CONTACT_TIME: Duration = Duration::from_secs(4);

/// Limits on an idle host's network and disk use during `SHORT_REST`, for a client and a server.
/// Each is at least twice the usual maximum. Raft heartbeats and pings between datacenters count as
/// TCP segments.
const LIMITS: [(&str, [u64; 2]); 4] = [
    ("datagrams", [40, 50]),
    ("TCP segments", [60, 500]),
    ("new connections", [8, 8]),
    ("disk syncs", [10, 20]),
];

impl World {
    /// The datagrams, TCP segments, new connections and disk syncs of a host so far.
    pub(super) fn usage(&self, host: usize) -> [u64; 4] {
        let Traffic { datagrams, segments, connections } = lock(&self.network).links[host].traffic;
        [datagrams, segments, connections, lock(&self.machines[host].disk).syncs]
    }

    /// Stops the clients, and checks that the idle cluster stays within [`LIMITS`]. `ready_at` is
    /// the wall-clock time at which the cluster first converged.
    pub(super) fn rest(&mut self, ready_at: SystemTime) -> Option<()> {
        let programs = std::mem::take(&mut lock(&self.checks).programs);
        programs.iter().for_each(tokio::task::AbortHandle::abort);
        self.wait(WIND_DOWN)?;
        let before: Vec<_> = (0..self.scenario.members()).map(|host| self.usage(host)).collect();
        self.wait(SHORT_REST)?;
        // Add the circumstances to failure messages, so that `tests/known-failures.txt` can match
        // them.
        let remark = |applies, text| if applies { text } else { "" };
        let rebuilt =
            remark(self.scenario.has_step(Kind::Restore), ", after the loss of all servers");
        let moved = remark(self.moves > 0, ", after a change of an address");
        for (host, before) in before.into_iter().enumerate() {
            let is_client = (self.scenario.servers..self.scenario.primary()).contains(&host);
            let used = before.into_iter().zip(self.usage(host)).zip([rebuilt, "", moved, ""]);
            for ((what, limits), ((old, new), remark)) in LIMITS.iter().zip(used) {
                let holds = new - old <= limits[usize::from(!is_client)];
                lock(&self.checks).check("rest", holds, || {
                    format!("in {SHORT_REST:?}, n{} has {} {what}{remark}", host + 1, new - old)
                });
            }
        }
        self.tick()?;
        let is_long = Random::new(self.scenario.seed, "rest").percent(LONG_REST_PERCENT);
        if !is_long || self.scenario.has("consul") {
            return Some(());
        }
        let since = (ready_at + HISTORY_DELAY).duration_since(UNIX_EPOCH).ok()?;
        self.rest_longer(since.as_secs())
    }

    fn read(&mut self, host: usize, path: String) -> Option<Result<Value, String>> {
        let client = self.users[host].client.clone();
        self.wait_for(async move { Ok(client.ask(&format!("GET {path}"), "").await?.json()) })
    }

    /// Reads the registrations and deregistrations of the service `app` from the change history of
    /// the agent on `host`, from the Unix time `since` on.
    pub(super) fn history(
        &mut self,
        host: usize,
        since: u64,
    ) -> Option<Result<BTreeSet<String>, String>> {
        let all = self.read(host, format!("/v1/quorate/history?service=app&since={since}"))?;
        let line = |change: &Value| format!("{} {}", change["Time"], change["Text"]);
        let is_registration = |change: &&Value| change["Kind"] == "service";
        let changes = |all: Value| {
            all.as_array().into_iter().flatten().filter(is_registration).map(line).collect()
        };
        Some(all.map(changes))
    }

    /// Idles for long, and checks that the agents have the same history, and that history and
    /// catalog survive a power failure. Compares the history from `since` on, in Unix seconds.
    fn rest_longer(&mut self, since: u64) -> Option<()> {
        self.wait(LONG_REST)?;
        let host = self.random.bits() as usize % self.scenario.primary();
        let history = self.history(host, since)?;
        // Histories may rightly differ after these steps: an agent that has lost its files begins
        // with the leader's history, and a clock step shifts timestamps.
        let is_comparable = (0..self.scenario.primary()).all(|h| self.scenario.keeps_disk(h))
            && ![Kind::Clock, Kind::Damage, Kind::Clone]
                .into_iter()
                .any(|k| self.scenario.has_step(k));
        if is_comparable {
            for other in 0..self.scenario.primary() {
                let theirs = self.history(other, since)?;
                lock(&self.checks).check("history", history.is_ok() && theirs == history, || {
                    format!(
                        "n{} and n{} differ: {}",
                        host + 1,
                        other + 1,
                        difference(&history, &theirs)
                    )
                });
            }
        }
        let catalog = self.external_ports(host)?;
        (0..self.machines.len()).for_each(|host| self.power_off(host));
        self.start(host);
        self.wait(START_TIME)?;
        let ports = self.external_ports(host)?;
        // After a restart, entries of the history show another node's name only once the agent has
        // tried to reach that node. Wait for that, because the agent tries only three at a time.
        self.wait(CONTACT_TIME)?;
        let kept = self.history(host, since)?;
        lock(&self.checks).check("history", kept == history, || {
            format!(
                "a power failure has changed it at n{}: {}",
                host + 1,
                difference(&history, &kept)
            )
        });
        // Treat an error as an empty list, because an agent that has only its saved catalog never
        // claims that a service has no instances.
        let has_all = catalog == Ok(ports.clone().unwrap_or_default());
        lock(&self.checks).check("cold-start", has_all, || {
            format!("n{} has other external nodes: {}", host + 1, difference(&catalog, &ports))
        });
        self.tick()
    }

    fn external_ports(&mut self, host: usize) -> Option<Result<BTreeSet<String>, String>> {
        let all = self.read(host, "/v1/catalog/service/far".into())?;
        let line = |one: &Value| format!("{} {}", one["Node"], one["ServiceTags"]);
        Some(all.map(|all| all.as_array().into_iter().flatten().map(line).collect()))
    }
}

fn difference(
    a: &Result<BTreeSet<String>, String>,
    b: &Result<BTreeSet<String>, String>,
) -> String {
    match (a, b) {
        (Ok(a), Ok(b)) => format!("{:?} against {:?}", a - b, b - a),
        (Err(why), _) | (_, Err(why)) => why.clone(),
    }
}

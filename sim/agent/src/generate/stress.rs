//! Scenarios with slow links and disks, frozen agents, overload, and failovers.
//!
//! Each episode begins in a calm cluster and hits at most one host, so that the bounds for the time
//! during a fault apply.

use crate::{
    cluster::CACHE_WEIGHTS,
    random::Random,
    scenario::{Kind, LEADER_FAULTS, Scenario, Step},
};

/// The steps and invariants that only these scenarios reach, or reach reliably.
pub const STRESS_GOALS: &[&str] = &[
    "freeze",
    "slow-disk",
    "throttle",
    "burst",
    "compete",
    "maintain",
    "empty",
    "settle",
    "overload",
    "fair-share",
    "mesh-failover",
    "stays-empty",
];

/// Consecutive seeds take their first two episodes from this list in turn.
const EPISODES: [fn(&mut Script); 8] = [
    Script::flood_links,
    Script::freeze_leader,
    Script::slow_down_disk,
    Script::lose_leader,
    Script::maintain,
    Script::lose_host,
    Script::compete,
    Script::disturb_mesh,
];

/// A scenario under construction, the time of its next step, and the host of the current episode.
struct Script {
    scenario: Scenario,
    random: Random,
    at_ms: u64,
    host: usize,
}

/// A cluster in which a service is emptied, followed by two episodes, or by six if `is_dense`.
pub(super) fn generate(seed: u64, is_dense: bool) -> Scenario {
    let mut random = Random::new(seed, "stress");
    let servers = random.pick(&[3, 3, 3, 3, 5]);
    let clients = random.pick(&[1, 1, 2]);
    let features = random.subset(&["acl", "tls", "mesh", "packed"], 25);
    let scenario = Scenario { servers, clients, seed, features, steps: Vec::new() };
    let mut script = Script { scenario, random, at_ms: 0, host: 0 };
    script.choose_host();
    script.add(Kind::Empty, &[0, 1, 2]);
    script.pause(2000, 2500);
    let turn = 2 * (seed % (EPISODES.len() as u64 / 2)) as usize;
    let mut episodes = EPISODES[turn..turn + 2].to_vec();
    if is_dense {
        episodes.extend([(); 4].map(|()| script.random.pick(&EPISODES)));
    }
    for episode in episodes {
        script.pause(3500, 5000);
        script.choose_host();
        episode(&mut script);
        script.add(Kind::Settle, &[0]);
    }
    script.scenario
}

impl Script {
    fn choose_host(&mut self) {
        self.host = self.random.bits() as usize % self.scenario.primary();
    }

    /// Adds a step at the current host, with one of `numbers` as its argument.
    fn add(&mut self, kind: Kind, numbers: &[i64]) {
        let (_, hosts, _) = kind.form();
        let host = if hosts > 0 { self.host } else { 0 };
        self.scenario.steps.push(Step::new(self.at_ms, kind, host, self.random.pick(numbers)));
    }

    fn require(&mut self, feature: &'static str) {
        if !self.scenario.has(feature) {
            self.scenario.features.push(feature);
        }
    }

    fn pause(&mut self, min_ms: u64, max_ms: u64) {
        self.at_ms += 10 * self.random.between(min_ms / 10, max_ms / 10);
    }

    /// Writes as much at once as the servers' links carry in several seconds.
    fn flood_links(&mut self) {
        let mbits = self.random.pick(&[4, 8, 20]);
        for server in 0..self.scenario.servers {
            self.scenario.steps.push(Step::new(self.at_ms, Kind::Throttle, server, mbits));
        }
        self.add(Kind::Burst, &[6 * mbits, 12 * mbits]);
        self.pause(6000, 10_000);
    }

    fn freeze_leader(&mut self) {
        self.aim(&[Kind::Freeze]);
    }

    fn lose_leader(&mut self) {
        self.aim(&[Kind::Crash, Kind::Poweroff, Kind::Isolate, Kind::Fill, Kind::Upgrade]);
    }

    /// Hits the leader with a fault of one of these kinds.
    fn aim(&mut self, kinds: &[Kind]) {
        let faults = (0..).zip(LEADER_FAULTS);
        let fitting = faults.filter(|(_, (kind, _))| kinds.contains(kind));
        self.add(Kind::Aim, &Vec::from_iter(fitting.map(|(number, _)| number)));
        self.hold();
    }

    /// Lets two callers compete, at two agents or with two tokens at one agent.
    fn compete(&mut self) {
        let hosts = self.scenario.primary();
        let mut peer = self.host;
        if self.random.percent(50) {
            peer = (peer + self.random.between(1, hosts as u64 - 1) as usize) % hosts;
        } else {
            self.require("acl");
        }
        let kib = self.random.pick(&[128, 192, 256]);
        self.scenario
            .steps
            .push(Step { peer, ..Step::new(self.at_ms, Kind::Compete, self.host, kib) });
        self.pause(9000, 10_000);
    }

    /// Hits a server that has no part in the mesh, which must not change the choice of instances.
    /// Then takes down the host or only the agent of an instance, which the proxies must avoid.
    fn disturb_mesh(&mut self) {
        self.require("mesh");
        if self.random.percent(75) {
            self.require("steady");
        }
        let instance = self.host % CACHE_WEIGHTS.len();
        self.host = CACHE_WEIGHTS.len();
        self.lose_host();
        self.add(Kind::Settle, &[0]);
        self.pause(3500, 5000);
        self.host = instance;
        let kind = self.random.pick(&[Kind::Crash, Kind::Poweroff]);
        self.add(kind, &[0]);
        self.pause(12_000, 15_000);
    }

    /// Lets a fault end in the middle of the failover, or after the bounds of requests have passed.
    fn hold(&mut self) {
        if self.random.percent(30) { self.pause(200, 3000) } else { self.pause(8000, 10_000) }
    }

    fn slow_down_disk(&mut self) {
        if self.random.percent(50) {
            self.add(Kind::Burst, &[1, 32]);
        }
        if self.random.percent(50) {
            return self.aim(&[Kind::SlowDisk]);
        }
        self.add(Kind::SlowDisk, &[100, 400, 1000]);
        self.hold();
    }

    /// Puts a node into maintenance mode, which must outlast a restart or a reload.
    fn maintain(&mut self) {
        self.add(Kind::Maintain, &[4, 10]);
        self.pause(0, 2000);
        let kind = self.random.pick(&[Kind::Restart, Kind::Upgrade, Kind::Reload]);
        self.add(kind, &[0]);
        self.pause(1000, 3000);
    }

    fn lose_host(&mut self) {
        match self.random.between(0, 4) {
            0 => self.add(Kind::Crash, &[0]),
            1 => self.add(Kind::Poweroff, &[0]),
            2 => self.add(Kind::Isolate, &[0]),
            _ => self.add(Kind::Freeze, &[300, 3000, 12_000]),
        }
        self.hold();
    }
}

//! Scenarios in which agents lose sight of their cluster while its services stay healthy.
//!
//! They cut off groups of hosts with partitions and `firewall` steps, restart agents that are cut
//! off, and also take hosts down for real.

use crate::{
    random::Random,
    scenario::{Kind, Scenario, Step},
};

/// The steps and invariants that only these scenarios reach.
pub const OUTAGE_GOALS: &[&str] = &["firewall", "stale-age", "shared-watch"];

/// A scenario under construction, and the time of its next step.
struct Script {
    scenario: Scenario,
    random: Random,
    at_ms: u64,
}

/// A cluster that goes through three outages, each of which hits a random group of its hosts.
pub fn generate_outage(seed: u64) -> Scenario {
    let mut random = Random::new(seed, "outage");
    let servers = random.pick(&[1, 3, 3]);
    let clients = random.pick(&[2, 3, 4, 5, 9]);
    let mut features = vec!["outages"];
    features.extend(random.subset(&["packed", "tls"], 20));
    // Begin the first outage early or late, to cover both modes of failure detection: a member that
    // has answered reliably for 30 s is declared failed much sooner.
    let at_ms = random.pick(&[5000, 35_000]);
    let scenario = Scenario { servers, clients, seed, features, steps: Vec::new() };
    let mut script = Script { scenario, random, at_ms };
    for _ in 0..3 {
        match script.random.between(0, 7) {
            0 => script.lose_hosts(),
            1 => script.cut_off_a_server_from_raft(),
            2 => script.flap(),
            3 | 4 => script.restart_behind_partition(),
            _ => script.partition_for_a_while(),
        }
        script.add(Kind::Heal, 0, 0);
        script.add(Kind::Up, 0, 0);
        script.pause(16_000, 24_000);
    }
    script.scenario
}

impl Script {
    fn add(&mut self, kind: Kind, host: usize, number: i64) {
        self.scenario.steps.push(Step::new(self.at_ms, kind, host, number));
    }

    fn pause(&mut self, min_ms: u64, max_ms: u64) {
        self.at_ms += 10 * self.random.between(min_ms / 10, max_ms / 10);
    }

    /// Picks a random group of hosts: at least one, but not all.
    fn group(&mut self) -> Vec<usize> {
        let mut hosts = Vec::from_iter(0..self.scenario.primary());
        hosts.sort_by_cached_key(|_| self.random.bits());
        hosts.truncate(self.random.between(1, hosts.len() as u64 - 1) as usize);
        hosts
    }

    /// Cuts a group off: all its hosts at once, or one by one, as when firewall rules are deployed.
    fn partition(&mut self, group: &[usize]) {
        let faults = [(Kind::Firewall, 0), (Kind::Firewall, 1), (Kind::Isolate, 0)];
        let (kind, number) = self.random.pick(&faults);
        let longest_gap_ms = self.random.pick(&[0, 0, 2000]);
        for host in group {
            self.add(kind, *host, number);
            self.pause(0, longest_gap_ms);
        }
    }

    fn partition_for_a_while(&mut self) {
        let group = self.group();
        self.partition(&group);
        self.pause(1000, 25_000);
    }

    /// Adds a partition that heals and returns several times, while failure detection is still at
    /// work.
    fn flap(&mut self) {
        let group = self.group();
        for _ in 0..4 {
            self.partition(&group);
            self.pause(500, 5000);
            self.add(Kind::Heal, 0, 0);
            self.pause(100, 4000);
        }
    }

    fn restart_behind_partition(&mut self) {
        let group = self.group();
        self.partition(&group);
        self.pause(0, 6000);
        for host in group.into_iter().take(2) {
            let is_client = host >= self.scenario.servers;
            let orderly = if is_client { Kind::Leave } else { Kind::Upgrade };
            let kind = self.random.pick(&[Kind::Restart, Kind::Upgrade, orderly]);
            self.add(kind, host, 0);
        }
        self.pause(5000, 20_000);
    }

    /// Kills the agents or cuts the power of a group of hosts. Unlike after a partition, their
    /// instances must then leave DNS.
    fn lose_hosts(&mut self) {
        let kind = self.random.pick(&[Kind::Poweroff, Kind::Crash]);
        for host in self.group() {
            self.add(kind, host, 0);
        }
        self.pause(15_000, 25_000);
    }

    /// Blocks the Raft port between one server and the others. The server falls behind, while
    /// clients can still reach it.
    fn cut_off_a_server_from_raft(&mut self) {
        let server = self.random.bits() as usize % self.scenario.servers;
        for peer in (0..self.scenario.servers).filter(|peer| *peer != server) {
            for (host, peer) in [(server, peer), (peer, server)] {
                let cut = Step { peer, ..Step::new(self.at_ms, Kind::Cut, host, 8300) };
                self.scenario.steps.push(cut);
            }
        }
        self.pause(10_000, 20_000);
    }
}

//! Scenarios in which an operator links two or three datacenters by invitation.
//!
//! The scenarios also have crashes, power failures, days that pass, and new gossip keys and agent
//! CAs on either side of a partition. Each ends with the step `settle`.

use crate::{
    random::Random,
    scenario::{Kind, Scenario, Step},
};

/// The steps and invariants that only these scenarios have.
pub const DATACENTER_GOALS: &[&str] = &[
    "link",
    "mislink",
    "unlink",
    "split",
    "turn-over",
    "publish",
    "rekey",
    "intrude",
    "back-up",
    "roll-back",
    "site-command",
    "site-reaches",
    "site-replicates",
    "site-alone",
    "site-hosts",
    "site-intruder",
    "site-removed",
    "site-refusal",
    "site-adoption",
];

struct Plan {
    random: Random,
    scenario: Scenario,
    at_ms: u64,
}

impl Plan {
    fn add(&mut self, longest_pause_ms: u64, kind: Kind, host: usize, number: i64) -> &mut Step {
        self.at_ms += 10 * self.random.between(0, longest_pause_ms / 10);
        self.scenario.steps.push(Step::new(self.at_ms, kind, host, number));
        self.scenario.steps.last_mut().expect("it was just added")
    }

    /// Any host of a datacenter. The primary is site 0.
    fn host_in(&mut self, site: usize) -> usize {
        let size = self.scenario.primary();
        site * size + self.random.bits() as usize % size
    }

    fn any_host(&mut self) -> usize {
        self.random.bits() as usize % self.scenario.members()
    }

    fn any_secondary(&mut self) -> usize {
        self.random.between(1, self.scenario.sites() as u64 - 1) as usize
    }

    fn link(&mut self, site: usize) {
        let (first, last) =
            self.random.pick(&[(0, 0), (1, 80), (100, 180), (200, 230), (300, 399), (400, 400)]);
        let interruption = self.random.between(first, last) as i64;
        let host = self.host_in(site);
        self.add(2000, Kind::Link, host, interruption);
    }

    /// Cuts a site off from one other site, or from all.
    fn split(&mut self, site: usize) {
        let host = self.host_in(site);
        let peer = self.any_host();
        self.add(2000, Kind::Split, host, 0).peer = peer;
    }

    fn fault(&mut self) {
        use Kind::{Age, Crash, Forget, Isolate, Lose, Outage, Poweroff, Restart, Tear};
        let operations = self.random.between(0, 40) as i64;
        let (kind, number) = self.random.pick(&[
            (Crash, 0),
            (Poweroff, 0),
            (Restart, 0),
            (Restart, 0),
            (Isolate, 0),
            (Forget, 0),
            (Lose, 20),
            (Tear, operations),
            (Outage, 1),
            (Outage, 100),
            (Age, 8),
            (Age, 80),
        ]);
        let host = self.any_host() * kind.form().1;
        self.add(3000, kind, host, number);
    }

    fn maybe_fault(&mut self) {
        if self.random.percent(35) {
            self.fault();
        }
    }

    fn publish(&mut self) {
        let host = self.any_host();
        let is_allowed = self.random.between(0, 1) as i64;
        self.add(1000, Kind::Publish, host, is_allowed);
    }

    /// A site is cut off, and both sides of the partition change their hosts and keys.
    fn live_apart(&mut self) {
        let site = self.any_secondary();
        self.split(site);
        self.maybe_fault();
        for _ in 0..self.random.between(1, 2) {
            let side = self.random.pick(&[0, site]);
            let host = self.host_in(side);
            let pause = self.random.pick(&[500, 15_000]);
            let (kind, number) = self.random.pick(&[
                (Kind::TurnOver, 0),
                (Kind::TurnOver, 0),
                (Kind::Rekey, 0),
                (Kind::Rekey, 1),
            ]);
            self.add(pause, kind, host, number);
        }
        self.publish();
        self.maybe_fault();
    }

    /// A site is removed, and a snapshot from before its removal may be restored.
    fn remove(&mut self) {
        let site = self.any_secondary();
        let restored = if self.random.percent(70) { 0 } else { self.any_secondary() };
        let restored = self.host_in(restored);
        self.add(1000, Kind::BackUp, restored, 0);
        if self.random.percent(30) {
            let apart = self.any_secondary();
            self.split(apart);
        }
        let host = self.host_in(site);
        let interruption = self.random.pick(&[0, 0, 3, 6, 12]);
        self.add(1000, Kind::Unlink, host, interruption);
        self.maybe_fault();
        if self.random.percent(60) {
            self.add(5000, Kind::RollBack, restored, 0);
        }
        self.publish();
        if self.random.percent(70) {
            self.add(1000, Kind::Settle, 0, 0);
        }
        if self.random.percent(70) {
            self.link(site);
        }
    }

    fn episode(&mut self, number: u64) {
        let host = self.any_host();
        match number % 5 {
            0 => self.live_apart(),
            1 => self.remove(),
            2 => _ = self.add(1000, Kind::Intrude, host, 0),
            3 => {
                let mistake = self.random.between(0, 3) as i64;
                self.add(1000, Kind::Mislink, 0, mistake);
            }
            _ => {
                self.add(1000, Kind::BackUp, host, 0);
                self.publish();
                self.fault();
                if self.random.percent(50) {
                    self.add(3000, Kind::RollBack, host, 0);
                }
            }
        }
    }
}

/// Consecutive seeds cycle through five kinds of episodes for their first one.
pub(super) fn generate(seed: u64, is_dense: bool) -> Scenario {
    let mut random = Random::new(seed, "datacenters");
    let (servers, mut features) = random.pick(&[
        (1, vec!["datacenters"]),
        (1, vec!["datacenters", "third"]),
        (1, vec!["datacenters", "third"]),
        (3, vec!["datacenters"]),
    ]);
    features.extend(random.subset(&["handmade"], 15));
    let scenario = Scenario { servers, clients: 1, seed, features, steps: Vec::new() };
    let mut plan = Plan { random, scenario, at_ms: 0 };
    if plan.random.percent(30) {
        plan.add(0, Kind::BackUp, 0, 0);
    }
    for site in 1..plan.scenario.sites() {
        plan.link(site);
        if plan.random.percent(25) {
            plan.split(site);
        }
        plan.maybe_fault();
    }
    plan.episode(seed);
    for _ in 0..plan.random.between(0, if is_dense { 6 } else { 2 }) {
        match plan.random.between(0, 3) {
            0 => _ = plan.add(10_000, Kind::Heal, 0, 0),
            1 => _ = plan.add(10_000, Kind::Settle, 0, 0),
            2 => _ = plan.add(1000, Kind::RollBack, 0, 0),
            _ => {}
        }
        let number = plan.random.bits();
        plan.episode(number);
    }
    plan.scenario
}

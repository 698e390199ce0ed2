//! Scenarios in which an operator adopts a running cluster, or rekeys one.
//!
//! `sim agent --profile adoption` cycles through an open cluster, one with a gossip key,
//! `auto_encrypt` and ACLs, and one with its own CA in place of `auto_encrypt`. In a third of the
//! seeds, commands are killed, and nothing else fails. The others have crashes, power failures,
//! partitions, new leaders, and days that pass between the commands. In these, hosts also replace
//! their tokens, during the adoption or after it.
//!
//! `sim agent --profile rekeying` cycles through a late client that `rekey -finish` locks out, one
//! for which the operator waits, and a run without faults. At the end, the operator restores a
//! snapshot from before the rekeying, and one from its second phase.

use crate::{
    random::Random,
    scenario::{Kind, Scenario, Step},
};

/// The steps and invariants that only these scenarios have.
pub const ADOPTION_GOALS: &[&str] = &[
    "adopt",
    "enroll",
    "abandon",
    "lock-out",
    "reissue",
    "adoption-command",
    "adoption-ends",
    "adoption-unnoticed",
    "adoption-keeps",
    "adoption-tokens",
    "adoption-lock-out",
    "adoption-allows",
    "adoption-secret",
    "adoption-closed",
];

/// What the scenarios with the feature `rekeying` add to that.
pub const REKEYING_GOALS: &[&str] = &[
    "raid",
    "rewind",
    "rekeying-thief",
    "rekeying-secret",
    "rekeying-closed",
    "rekeying-tokens",
    "rekeying-restore",
];

const CLUSTERS: [&[&str]; 3] = [&["keyless"], &["acl", "tls"], &["acl", "own-ca"]];

struct Plan {
    random: Random,
    scenario: Scenario,
    /// How likely a fault is after each command. Without faults, commands are only killed.
    fault_percent: u64,
    at_ms: u64,
}

impl Plan {
    fn add(&mut self, longest_pause_ms: u64, kind: Kind, host: usize, number: i64) {
        self.at_ms += 10 * self.random.between(0, longest_pause_ms / 10);
        self.scenario.steps.push(Step::new(self.at_ms, kind, host, number));
    }

    fn shuffled(&mut self, hosts: std::ops::Range<usize>) -> Vec<usize> {
        let mut hosts = Vec::from_iter(hosts);
        hosts.sort_by_cached_key(|_| self.random.bits());
        hosts
    }

    fn command(&mut self, kind: Kind, host: usize) {
        let way = self.random.between(0, if self.fault_percent == 0 { 0 } else { 2 });
        let last = if kind == Kind::Abandon { 16 } else { [50, 50, 99][way as usize] };
        let interruption = 100 * way + self.random.between(1, last);
        let number = if self.random.percent(60) { interruption } else { 0 };
        if kind == Kind::Enroll && self.random.percent(self.fault_percent / 4) {
            self.add(1000, Kind::Crash, host, 0);
        }
        let pause = self.random.pick(&[500, 3000, 20_000]);
        self.add(pause, kind, host, number as i64);
        if self.random.percent(self.fault_percent) {
            self.fault();
        }
        if self.scenario.has("rekeying") && self.random.percent(25) {
            self.add(1000, Kind::Raid, 0, 0);
        }
        if self.scenario.has("rekeying") && self.random.percent(self.fault_percent / 6) {
            self.add(10_000, Kind::Rewind, 0, 0);
        }
    }

    fn fault(&mut self) {
        use Kind::{Age, Aim, Crash, Down, Isolate, KillLeader, Outage, Poweroff, Restart, Tear};
        let host = self.random.bits() as usize % self.scenario.primary();
        let operations = self.random.between(0, 40) as i64;
        let (kind, number) = self.random.pick(&[
            (Crash, 0),
            (Poweroff, 0),
            (Restart, 0),
            (Isolate, 0),
            (Tear, operations),
            (KillLeader, 0),
            (KillLeader, 1),
            (Aim, 1),
            (Down, 0),
            (Outage, 1),
            (Outage, 100),
            (Age, 80),
        ]);
        self.add(3000, kind, if kind.form().1 == 0 { 0 } else { host }, number);
        if self.random.percent(60) {
            self.add(10_000, Kind::Heal, 0, 0);
            self.add(0, Kind::Up, 0, 0);
        }
    }

    /// The first of the `servers` begins an adoption, and the others join it.
    fn begin(&mut self, servers: &[usize]) {
        self.command(Kind::Adopt, servers[0]);
        servers[1..].iter().for_each(|server| self.command(Kind::Enroll, *server));
    }

    /// Adds the step `lock-out`. Sometimes all clients still run then, and none has joined.
    fn lock_out(&mut self) {
        let Scenario { seed, servers, steps, .. } = &mut self.scenario;
        if Random::new(*seed, "lock-out").percent(30) {
            let is_dropped = |kind| matches!(kind, Kind::Enroll | Kind::Poweroff);
            steps.retain(|step| step.host < *servers || !is_dropped(step.kind));
        }
        self.add(10_000, Kind::LockOut, 0, 0);
    }

    /// Sometimes adds `join -rotate` on a host, whose agent may be off meanwhile.
    fn reissue(&mut self) {
        if self.fault_percent == 0 || !self.random.percent(40) {
            return;
        }
        let host = self.random.bits() as usize % self.scenario.primary();
        if self.random.percent(50) {
            self.add(20_000, Kind::Poweroff, host, 0);
        }
        self.add(20_000, Kind::Reissue, host, 0);
        if self.random.percent(self.fault_percent) {
            self.fault();
        }
    }
}

/// Consecutive seeds cycle through the kinds of clusters. One round in three has no faults.
pub(super) fn generate(seed: u64, is_dense: bool) -> Scenario {
    let mut random = Random::new(seed, "adoption");
    let servers = random.pick(&[1, 3, 3, 3]);
    let clients = random.pick(&[2, 2, 3]);
    let mut features = [&["adopt"], CLUSTERS[(seed % 3) as usize]].concat();
    features.extend(random.subset(&["mesh"], 25));
    let fault_percent = [0, 30, if is_dense { 100 } else { 60 }][(seed / 3 % 3) as usize];
    let scenario = Scenario { servers, clients, seed, features, steps: Vec::new() };
    let mut plan = Plan { random, scenario, fault_percent, at_ms: 0 };
    if servers > 1 && plan.random.percent(35) {
        let (order, joined) = (plan.shuffled(0..servers), plan.random.pick(&[1, 2]));
        plan.begin(&order[..joined]);
        plan.command(Kind::Abandon, 0);
    }
    let order = plan.shuffled(0..servers);
    plan.begin(&order);
    plan.reissue();
    let mut order = plan.shuffled(servers..servers + clients);
    let late = order.pop_if(|_| fault_percent > 0 && plan.random.percent(50));
    order.into_iter().for_each(|client| plan.command(Kind::Enroll, client));
    if let Some(late) = late {
        if plan.random.percent(70) {
            plan.add(3000, Kind::Poweroff, late, 0);
        }
        if plan.random.percent(30) {
            plan.add(10_000, Kind::Age, 0, 170);
        }
        plan.lock_out();
        if plan.random.percent(fault_percent) {
            plan.fault();
        }
        if plan.random.percent(50) {
            plan.add(10_000, Kind::Restart, late, 0);
        }
        plan.command(Kind::Enroll, late);
    }
    plan.reissue();
    plan.scenario
}

/// Of three consecutive seeds, one has no faults. In the others, a client is late: the operator
/// waits for it in one, and locks it out in the other.
pub(super) fn generate_rekeying(seed: u64, is_dense: bool) -> Scenario {
    let mut random = Random::new(seed, "rekeying");
    let servers = random.pick(&[1, 3, 3, 3]);
    let clients = random.pick(&[2, 2, 3]);
    let mut features = vec!["rekeying"];
    features.extend(random.subset(&["mesh"], 35));
    let fault_percent = if is_dense { 100 } else { random.pick(&[20, 60]) };
    let is_calm = seed % 3 == 2;
    let fault_percent = if is_calm { 0 } else { fault_percent };
    let scenario = Scenario { servers, clients, seed, features, steps: Vec::new() };
    let mut plan = Plan { random, scenario, fault_percent, at_ms: 0 };
    let mut order = plan.shuffled(servers..servers + clients);
    let late = order.pop_if(|_| !is_calm);
    if let Some(late) = late
        && plan.random.percent(40)
    {
        plan.add(3000, Kind::Poweroff, late, 0);
    }
    let servers = plan.shuffled(0..servers);
    plan.begin(&servers);
    order.into_iter().for_each(|client| plan.command(Kind::Enroll, client));
    let Some(late) = late else { return plan.scenario };
    if plan.random.percent(60) {
        plan.add(3000, Kind::Poweroff, late, 0);
    }
    if plan.random.percent(25) {
        plan.add(10_000, Kind::Age, 0, 170);
    }
    if seed.is_multiple_of(3) {
        plan.lock_out();
        if plan.random.percent(30) {
            plan.add(10_000, Kind::Rewind, 0, 0);
        }
    }
    if plan.random.percent(fault_percent) {
        plan.fault();
    }
    if plan.random.percent(70) {
        plan.add(3000, Kind::Raid, 0, 0);
    }
    if plan.random.percent(50) {
        plan.add(10_000, Kind::Restart, late, 0);
    }
    plan.command(Kind::Enroll, late);
    plan.scenario
}

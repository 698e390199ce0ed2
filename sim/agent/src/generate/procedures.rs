//! Generates scenarios in which a simulated operator adds, removes and repairs hosts.
//!
//! Steps are drawn by weight. After each step, its typical follow-ups and the hosts that it has
//! named become more likely. The generator roughly tracks what is installed on each machine, so
//! that most steps apply.

use crate::{
    random::Random,
    scenario::{Kind, Kind::*, Scenario, Step},
};

/// What must be installed on a machine for a step to apply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    Free,
    Client,
    Server,
    Host,
    Any,
}

/// Each step with its weight, what it needs on its first host, and what plausibly follows it.
const STEPS: [(Kind, u64, Need, &[Kind]); 41] = [
    (Add, 12, Need::Free, &[Serve, Poweroff, Overreach, Add]),
    (Join, 4, Need::Host, &[]),
    (Renew, 4, Need::Host, &[Load, Restart, Doctor]),
    (Rename, 3, Need::Host, &[Load, Add, Evict, Doctor]),
    (Renumber, 2, Need::Client, &[Restart, Doctor]),
    (Evict, 5, Need::Host, &[Restart, Add, Join, Save, Load]),
    (EvictAtBoot, 2, Need::Host, &[Join, Doctor]),
    (EvictInRotation, 1, Need::Client, &[Join, Doctor]),
    (Misjoin, 7, Need::Free, &[Add, Misjoin]),
    (Remove, 8, Need::Host, &[Restart, Add, RotateKey, Load]),
    (TakeOver, 5, Need::Host, &[Restart, Restart, Restart, Load]),
    (Reinstall, 5, Need::Host, &[BootOld, Load]),
    (Erase, 5, Need::Host, &[Age, Poweroff]),
    (Copy, 3, Need::Client, &[Doctor, Join]),
    (BootOld, 1, Need::Any, &[Poweroff, Join, Doctor]),
    (Vpn, 2, Need::Host, &[Restart, Join, Renumber]),
    (MoveOut, 2, Need::Client, &[BootOld]),
    (Delete, 7, Need::Host, &[Doctor, Join, Restart]),
    (Limit, 5, Need::Host, &[Serve, Join, Renew, Rename, Reinstall, TakeOver, Delete]),
    (NewManagement, 2, Need::Any, &[Doctor]),
    (Serve, 4, Need::Host, &[Restart, Serve]),
    (Overreach, 3, Need::Host, &[]),
    (RotateAgentCa, 2, Need::Any, &[Age]),
    (Save, 4, Need::Any, &[Add, Remove, Delete]),
    (Load, 7, Need::Any, &[Doctor, Join]),
    (Rebuild, 4, Need::Server, &[Add, Restart, Restart, Join, Doctor]),
    (Recover, 3, Need::Server, &[Add, Doctor]),
    (Doctor, 4, Need::Host, &[]),
    (Interrupt, 0, Need::Any, &[]),
    (Paste, 0, Need::Any, &[]),
    (Crash, 3, Need::Host, &[Restart, Restart, Doctor, RotateKey]),
    (Poweroff, 7, Need::Host, &[Restart, Restart, Doctor, Age, Add, RotateKey]),
    (Restart, 3, Need::Host, &[Join, Poweroff, Crash, Evict]),
    (Isolate, 3, Need::Host, &[Doctor, RotateKey, Age]),
    (Heal, 0, Need::Any, &[]),
    (Age, 4, Need::Any, &[Doctor, Join, Restart, Evict]),
    (Outage, 2, Need::Any, &[]),
    (RotateKey, 4, Need::Any, &[Restart, Add]),
    (RotateTwice, 2, Need::Any, &[Restart, Doctor]),
    (RotateCa, 1, Need::Any, &[]),
    (Intention, 2, Need::Any, &[]),
];

struct Generator {
    random: Random,
    /// What each machine probably has: nothing, a client or a server.
    machines: Vec<Need>,
    /// The machines that steps have named, the latest one last.
    named: Vec<usize>,
    /// The machines that were switched off, the latest one last.
    off: Vec<usize>,
    /// Whether a machine is off the network.
    needs_healing: bool,
}

/// Generates a scenario for the simulated operator from `seed`, with about `length` steps.
pub(super) fn generate(seed: u64, length: u64) -> Scenario {
    let mut random = Random::new(seed, "operator");
    let (servers, clients) = random.pick(&[(1, 2), (1, 2), (3, 1), (3, 1), (3, 2)]);
    let mut features = if random.percent(60) { vec!["mesh", "operator"] } else { vec!["operator"] };
    if Random::new(seed, "trusting").percent(30) {
        features.push("trusting");
    }
    let mut scenario = Scenario { servers, clients, seed, features, steps: Vec::new() };
    let mut machines = [vec![Need::Server; servers], vec![Need::Client; clients]].concat();
    machines.resize(scenario.members(), Need::Free);
    let mut generator =
        Generator { random, machines, named: Vec::new(), off: Vec::new(), needs_healing: false };
    let mut at_ms = 0;
    let mut sequels = &[][..];
    // Each scenario has one fixed operator procedure, `focus`. Seeds cycle through the procedures,
    // so that even a small range of seeds covers all of them.
    let procedures = STEPS.iter().filter(|(kind, weight, ..)| kind.is_procedure() && *weight > 0);
    let procedures: Vec<_> = procedures.copied().collect();
    let focus = procedures[(seed / 4 % procedures.len() as u64) as usize];
    let focus_at = generator.random.between(0, length / 2);
    for index in 0..length {
        let (kind, _, need, next) =
            if index == focus_at { focus } else { generator.choose(sequels) };
        let random = &mut generator.random;
        // Wait longer before a restart, because a machine stays off for longer than it takes to
        // type the next command.
        at_ms += 100 * random.between(1, if kind == Restart { 150 } else { 10 });
        let joins = [Add, Join, Renew, Rename, TakeOver, Reinstall].contains(&kind);
        if joins && random.percent(20) {
            scenario.steps.push(Step::new(at_ms, Paste, 0, random.between(1, 5) as i64));
        } else if (joins || kind.is_procedure() || kind == RotateKey) && random.percent(20) {
            scenario.steps.push(Step::new(at_ms, Interrupt, 0, random.between(1, 100) as i64));
        }
        scenario.steps.push(generator.step(at_ms, kind, need));
        sequels = next;
    }
    scenario
}

/// The scenario of a cluster that lives for some days, with one step a day.
pub fn generate_life(seed: u64, days: u64) -> Scenario {
    let mut scenario = generate(seed, days);
    let mut at_ms = 0;
    for step in std::mem::take(&mut scenario.steps) {
        scenario.steps.push(Step { at_ms, ..step });
        if ![Paste, Interrupt].contains(&step.kind) {
            at_ms += 500;
            scenario.steps.push(Step::new(at_ms, Age, 0, 24));
        }
    }
    scenario
}

impl Generator {
    fn choose(&mut self, sequels: &[Kind]) -> (Kind, u64, Need, &'static [Kind]) {
        let is_sequel = !sequels.is_empty() && self.random.percent(65);
        let has_room = self.machines.contains(&Need::Free);
        let weight = |(kind, weight, ..): &(Kind, u64, Need, &[Kind])| match kind {
            Add | Misjoin | TakeOver | Copy if !has_room => {
                u64::from(is_sequel && sequels[0] == *kind)
            }
            Heal if !self.needs_healing => 0,
            Heal => {
                if is_sequel {
                    4
                } else {
                    15
                }
            }
            Restart if !is_sequel && !self.off.is_empty() => 10,
            _ if is_sequel => sequels.iter().filter(|sequel| *sequel == kind).count() as u64,
            _ => *weight,
        };
        let all = STEPS.iter().flat_map(|step| std::iter::repeat_n(*step, weight(step) as usize));
        self.random.pick(&all.collect::<Vec<_>>())
    }

    /// Picks a machine that meets `need`, preferring the two that steps have named last. With
    /// `takes_strays`, those two qualify even if they do not meet `need`.
    fn machine(&mut self, need: Need, takes_strays: bool) -> usize {
        let fits = |machine: &usize| match (need, self.machines[*machine]) {
            (Need::Any, _) => true,
            (Need::Host, has) => has != Need::Free,
            (need, has) => need == has,
        };
        let recent = self.named.iter().rev().take(2).copied();
        let recent: Vec<_> = recent.filter(|machine| takes_strays || fits(machine)).collect();
        let all: Vec<_> = (0..self.machines.len()).filter(fits).collect();
        match (recent.is_empty(), all.is_empty()) {
            (false, _) if self.random.percent(70) => self.random.pick(&recent),
            (_, false) => self.random.pick(&all),
            _ => 0,
        }
    }

    fn step(&mut self, at_ms: u64, kind: Kind, need: Need) -> Step {
        let (_, hosts, range) = kind.form();
        let number = match kind {
            Age => self.random.pick(&[1, 30, 80, 100]),
            Outage => self.random.pick(&[1, 50, 100]),
            Add => self.random.pick(&[0, 1, 1, 1, 2, 2, 3]),
            Remove => self.random.pick(&[0, 0, 1, 1, 1, 2, 3]),
            _ => range.map_or(0, |range| self.random.between(0, *range.end() as u64) as i64),
        };
        let mut step = Step::new(at_ms, kind, 0, number);
        if kind == Restart && !self.off.is_empty() && self.random.percent(80) {
            step.host = self.off.pop().unwrap_or_default();
        } else if hosts > 0 {
            step.host = self.machine(need, [Restart, Join].contains(&kind));
        }
        if hosts > 1 {
            step.peer = self.machine(Need::Free, false);
        }
        self.named.extend([step.host, step.peer].into_iter().take(hosts));
        self.note(step);
        step
    }

    fn note(&mut self, Step { kind, host, peer, number, .. }: Step) {
        let servers: Vec<_> =
            (0..self.machines.len()).filter(|m| self.machines[*m] == Need::Server).collect();
        let has = self.machines[host];
        let is_needed = servers == [host];
        match (kind, number) {
            (Crash | Poweroff | TakeOver, _) | (Remove, 0 | 2) => self.off.push(host),
            (Isolate, _) | (Remove, 1) => self.needs_healing = true,
            (Heal, _) => self.needs_healing = false,
            (Doctor, _) => self.off.clear(),
            _ => {}
        }
        match (kind, number) {
            (Add, 1) if has == Need::Free => self.machines[host] = Need::Server,
            (Add, _) if has == Need::Free => self.machines[host] = Need::Client,
            (Remove, 0..=2) | (MoveOut | Evict | EvictAtBoot | EvictInRotation, _)
                if !is_needed =>
            {
                self.machines[host] = Need::Free
            }
            (TakeOver, _) if !is_needed => self.machines.swap(host, peer),
            (Reinstall, 2) if !is_needed && has != Need::Free => {
                self.machines[host] = if has == Need::Server { Need::Client } else { Need::Server };
            }
            (Rebuild | Recover, _) if has == Need::Server => {
                for other in servers.into_iter().filter(|server| *server != host) {
                    self.machines[other] = Need::Free;
                    self.off.push(other);
                }
            }
            _ => {}
        }
    }
}

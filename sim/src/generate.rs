//! Generates scenarios as in swarm testing: a random subset of fault kinds with random weights,
//! then steps.
//!
//! In the chaos phase, which has a random mix of the faults that `sim list --faults` prints, only
//! the safety invariants must hold. In the calm phase all faults end. Then all members must
//! converge within 60 s, and no live member may be declared failed for 30 s.
//!
//! Guarantee: a seed gives one scenario, and it is valid.

use crate::{
    extras,
    keyed::{Draws, Purpose},
    scenario::{
        Action, ClockLine, Cluster, Condition, Direction, DiskFault, Drift, Expect, Factor, Held,
        Line, LinkLine, LinkSettings, NodeSet, Offset, Rate, Scenario, StartOptions, Time, Topic,
        Viewers,
    },
};

pub use crate::extras::KINDS as EXTRAS;

/// The time at which faults begin, late enough for the cluster to have formed.
const CHAOS_FROM_MS: u64 = 12_000;
/// Time within which all members must agree after the last fault.
const CALM: Time = Time::from_secs(60);
/// Time after the final convergence during which no live member may be declared failed.
const QUIET: Time = Time::from_secs(30);
/// Time within which a user event must reach all members, if it is sent after the faults end.
const TOLD: Time = Time::from_secs(20);
/// Longest duration of a fault, in milliseconds.
const LONGEST_MS: u64 = 10_000;

/// A fault kind: its name, and the function that adds a step.
type Kind = (&'static str, fn(&mut Sketch));

/// Every fault kind that a sweep generates, with a description.
pub const FAULTS: &[(&str, &str)] = &[
    ("loss", "random and bursty packet loss on all links"),
    ("latency", "high and varying latency"),
    ("noise", "duplicated, reordered and damaged packets"),
    ("link", "packet loss on one link"),
    ("partition", "two groups"),
    ("isolate", "one isolated node"),
    ("cut", "one blocked link"),
    ("flap", "a node that is isolated and connected in turns"),
    ("heal", "the end of all blocks"),
    ("pause", "a process stopped by SIGSTOP"),
    ("suspend", "a suspended virtual machine"),
    ("starve", "a process short of CPU"),
    ("crash", "a process is killed, and may restart"),
    ("poweroff", "a host loses power, and may restart"),
    ("fresh", "a node restarts with an empty disk"),
    ("move", "a node restarts at another address"),
    ("leave", "a graceful leave"),
    ("force-leave", "an operator declares a member as left"),
    ("disk", "disk faults"),
    ("clock", "drifting and jumping clocks"),
    ("replay", "old packets arrive again"),
    ("garbage", "random datagrams"),
    ("join", "new nodes"),
];

const DRAWERS: &[Kind] = &[
    ("loss", |s| {
        let percent = s.draws.between(1, 40) as u32;
        let burst = if s.draws.percent(30) { Some(Rate::percent(5)) } else { None };
        s.net(LinkSettings { loss: Some(Rate::percent(percent)), burst, ..Default::default() });
    }),
    ("latency", |s| {
        let min = s.draws.between(1, 50);
        let max = min + s.draws.between(0, 300);
        let latency = Some((Time::from_millis(min), Time::from_millis(max)));
        s.net(LinkSettings { latency, ..Default::default() });
    }),
    ("noise", |s| {
        let mut rate = |n| Some(Rate(s.draws.below(n) as u32 + 1));
        let dup = rate(100_000);
        let reorder = rate(200_000);
        let corrupt = rate(20_000);
        s.net(LinkSettings { dup, reorder, corrupt, ..Default::default() });
    }),
    ("link", |s| {
        let from = s.node();
        let to = s.node();
        let direction = s.direction();
        let loss = Some(Rate::percent(s.draws.between(30, 100) as u32));
        let settings = LinkSettings { loss, ..Default::default() };
        s.step(Action::Link(LinkLine {
            from: NodeSet::one(from),
            direction,
            to: NodeSet::one(to),
            settings,
        }));
    }),
    ("partition", |s| {
        let (a, b): (Vec<u32>, Vec<u32>) = (1..=s.nodes).partition(|_| s.draws.percent(50));
        if !a.is_empty() && !b.is_empty() {
            s.step(Action::Partition { groups: vec![NodeSet::of(a), NodeSet::of(b)] });
        }
    }),
    ("isolate", |s| s.on_one(|nodes| Action::Isolate { nodes })),
    ("cut", |s| {
        let from = NodeSet::one(s.node());
        let to = NodeSet::one(s.node());
        let direction = s.direction();
        s.step(Action::Cut { from, direction, to });
    }),
    ("flap", |s| {
        let every = Time::from_millis(s.draws.between(200, 4000));
        let lasts = s.lasts();
        s.on_one(|nodes| Action::Flap { nodes, every, lasts });
    }),
    ("heal", |s| s.step(Action::Heal)),
    ("pause", |s| {
        let lasts = s.lasts();
        s.on_one(|nodes| Action::Pause { nodes, lasts });
    }),
    ("suspend", |s| {
        let lasts = s.lasts();
        s.on_one(|nodes| Action::Suspend { nodes, lasts });
    }),
    ("starve", |s| {
        let lasts = s.lasts();
        let factor = Factor(s.draws.between(5, 300) as u32);
        s.on_one(|nodes| Action::Starve { nodes, factor, lasts });
    }),
    ("crash", |s| {
        let n = s.node();
        s.lose(n, Action::Crash { nodes: NodeSet::one(n) });
        s.maybe_restart(n, StartOptions::default());
    }),
    ("poweroff", |s| {
        let n = s.node();
        s.lose(n, Action::Poweroff { nodes: NodeSet::one(n) });
        s.maybe_restart(n, StartOptions::default());
    }),
    ("fresh", |s| {
        let n = s.node();
        s.lose(n, Action::Crash { nodes: NodeSet::one(n) });
        let join = Some(s.others(n));
        s.maybe_restart(n, StartOptions { fresh: true, join, ..Default::default() });
    }),
    ("move", |s| {
        let n = s.node();
        s.lose(n, Action::Crash { nodes: NodeSet::one(n) });
        s.maybe_restart(n, StartOptions { new_address: true, ..Default::default() });
    }),
    ("leave", |s| {
        let n = s.node();
        // A node that rejoined after its own leave may know no peer but `n`. Add such nodes to
        // `newcomers`, which get an explicit `join` step when the faults end.
        let back = |m: &u32| *m != n && s.without_peers[*m as usize] && !s.down[*m as usize];
        let back: Vec<u32> = (1..=s.nodes).filter(back).collect();
        s.newcomers.extend(back);
        s.lose(n, Action::Leave { nodes: NodeSet::one(n) });
        // A node that has left does not rejoin by itself.
        s.without_peers[n as usize] = true;
        s.forgets = true;
        s.later(2_000);
        s.maybe_restart(n, StartOptions::default());
    }),
    ("force-leave", |s| {
        s.forgets = true;
        s.sent_away += 1;
        s.on_one(|nodes| Action::ForceLeave { nodes, on: None });
    }),
    ("disk", |s| {
        let faults = [DiskFault::LoseUnsynced, DiskFault::Torn, DiskFault::Corrupt];
        let fault = s.draws.pick(&faults).copied().unwrap_or(DiskFault::Torn);
        let n = s.node();
        s.unsure[n as usize] = true;
        // After this damage, the node may fall back to an older copy of its state without any
        // peers.
        s.without_peers[n as usize] |= fault != DiskFault::LoseUnsynced;
        s.step(Action::Disk { nodes: NodeSet::one(n), fault });
    }),
    ("clock", |s| {
        let drift = Some(Drift(s.draws.between(0, 20_000) as i32 - 10_000));
        let step = Some(Offset(s.draws.between(0, 7_200_000_000_000) as i64 - 3_600_000_000_000));
        // Either one host's clock is off, or an operator sets the time on all of them.
        let all = s.draws.percent(30);
        let nodes = if all { NodeSet::All } else { NodeSet::one(s.node()) };
        s.step(Action::Clock(ClockLine { nodes, drift, offset: None, step }));
    }),
    ("replay", |s| {
        let window = s.lasts();
        s.on_one(|nodes| Action::Replay { nodes, window });
    }),
    ("garbage", |s| {
        let count = s.draws.between(1, 200) as u32;
        s.on_one(|nodes| Action::Garbage { nodes, count });
    }),
    ("join", |s| {
        if s.nodes < s.most {
            let options = StartOptions { join: Some(s.others(0)), ..Default::default() };
            s.nodes += 1;
            s.without_peers[s.nodes as usize] = true;
            s.newcomers.push(s.nodes);
            s.step(Action::Start { nodes: NodeSet::one(s.nodes), options });
        }
    }),
];

/// A scenario that is being generated.
#[derive(Debug)]
struct Sketch {
    seed: u64,
    draws: Draws,
    /// Number of nodes at the start.
    first: u32,
    /// Number of nodes so far. New nodes may join until there are `most`.
    nodes: u32,
    most: u32,
    at_ms: u64,
    lines: Vec<Line>,
    /// Nodes whose process may have stopped.
    down: Vec<bool>,
    /// Nodes whose disk may be unreadable, so that they may refuse to start.
    unsure: Vec<bool>,
    /// Nodes whose process may have ended since their disk was damaged.
    ended: Vec<bool>,
    /// Nodes that may know no peer, or have left: they do not rejoin by themselves.
    without_peers: Vec<bool>,
    /// Some members were replaced or removed, so a node may know only members that are gone.
    forgets: bool,
    /// Nodes that joined late or changed their address: others may not know where they are.
    newcomers: Vec<u32>,
    /// Number of restarts at another address.
    moves: u32,
    /// Number of force-leaves. After several, a restarted node may know no peer.
    sent_away: u32,
}

impl Sketch {
    fn node(&mut self) -> u32 {
        self.draws.between(1, u64::from(self.nodes)) as u32
    }

    fn others(&self, n: u32) -> NodeSet {
        NodeSet::of((1..=self.nodes).filter(|m| *m != n))
    }

    /// Whether node `n` needs a join address when it restarts, because it may remember no peer.
    fn is_without_peers(&self, n: u32) -> bool {
        self.without_peers[n as usize] || self.sent_away > 1
    }

    fn direction(&mut self) -> Direction {
        if self.draws.percent(50) { Direction::OneWay } else { Direction::Both }
    }

    fn lasts(&mut self) -> Time {
        Time::from_millis(self.draws.between(100, LONGEST_MS))
    }

    fn later(&mut self, ms: u64) {
        self.at_ms += ms;
    }

    fn step(&mut self, action: Action) {
        self.lines.push(Line::At(Time::from_millis(self.at_ms), action));
    }

    fn net(&mut self, s: LinkSettings) {
        self.step(Action::Net(s));
    }

    fn on_one(&mut self, action: impl FnOnce(NodeSet) -> Action) {
        let n = self.node();
        self.step(action(NodeSet::one(n)));
    }

    fn lose(&mut self, n: u32, action: Action) {
        self.down[n as usize] = true;
        self.ended[n as usize] = true;
        self.step(action);
    }

    fn maybe_restart(&mut self, n: u32, mut options: StartOptions) {
        if options.new_address {
            self.newcomers.push(n);
            self.moves += 1;
        }
        // A new node may be stopped before it knows any peer.
        self.without_peers[n as usize] |= options.fresh;
        self.forgets |= options.fresh;
        if self.is_without_peers(n) {
            options.join = Some(self.others(n));
        }
        if self.draws.percent(70) {
            let wait = self.draws.between(1, 8_000);
            self.later(wait);
            self.down[n as usize] = false;
            self.unsure[n as usize] &= !options.fresh;
            self.ended[n as usize] = self.unsure[n as usize];
            self.step(Action::Restart { nodes: NodeSet::one(n), options });
        }
    }

    /// Returns the nodes that run at the end. Some stopped nodes stay stopped, and sometimes one
    /// more stops, which the others must detect by themselves.
    fn last_deaths(&mut self) -> Vec<u32> {
        let dead: Vec<u32> =
            (1..=self.nodes).filter(|n| self.down[*n as usize] && self.draws.percent(30)).collect();
        let mut there: Vec<u32> = (1..=self.nodes).filter(|n| !dead.contains(n)).collect();
        if there.len() > 1 && self.draws.percent(30) {
            let n = there.remove(self.draws.below(there.len() as u64) as usize);
            let nodes = NodeSet::one(n);
            let loud = self.draws.percent(30);
            self.step(if loud { Action::Crash { nodes } } else { Action::Poweroff { nodes } });
        }
        there
    }

    /// Whether node `n` is certain to be able to run after the faults end. It may refuse to start
    /// if its disk was damaged and its process has ended since.
    fn is_there(&self, n: u32) -> bool {
        !self.unsure[n as usize] || !self.ended[n as usize]
    }

    /// Makes sure that at least one node runs after the faults end, so that the final checks test
    /// something. If `there` has no such node, a stopped one is restarted, with an empty disk if
    /// its own may be unreadable. Returns that node if its disk is empty now, because another
    /// restart would interrupt its first write.
    fn bring_back(&mut self, there: &mut Vec<u32>) -> Option<u32> {
        if there.iter().any(|n| self.is_there(*n)) {
            return None;
        }
        let sure = (1..=self.nodes).find(|n| !self.unsure[*n as usize]);
        let dead = || (1..=self.nodes).find(|n| !there.contains(n));
        let n = sure.or_else(dead).unwrap_or(1);
        if !there.contains(&n) {
            there.push(n);
        }
        self.down[n as usize] = true;
        if !self.unsure[n as usize] {
            return None;
        }
        let options =
            StartOptions { fresh: true, join: Some(self.others(n)), ..Default::default() };
        self.down[n as usize] = false;
        self.unsure[n as usize] = false;
        self.forgets = true;
        self.step(Action::Restart { nodes: NodeSet::one(n), options });
        Some(n)
    }

    /// Ends all faults, and adds the expectations that the cluster converges and then stays stable.
    fn calm_down(&mut self) {
        self.at_ms += LONGEST_MS + 2_000;
        let calm_from = Time::from_millis(self.at_ms);
        self.step(Action::Heal);
        self.step(Action::Disk { nodes: NodeSet::All, fault: DiskFault::Ok });
        let loss = if self.draws.percent(20) { self.draws.below(5) as u32 } else { 0 };
        let settings = LinkSettings {
            latency: Some((Time(500_000), Time::from_millis(2))),
            loss: Some(Rate::percent(loss)),
            burst: Some(Rate(0)),
            dup: Some(Rate(0)),
            reorder: Some(Rate(0)),
            corrupt: Some(Rate(0)),
            ..Default::default()
        };
        let from = NodeSet::All;
        let to = NodeSet::All;
        let direction = Direction::OneWay;
        self.step(Action::Link(LinkLine { from, direction, to, settings }));
        let mut there = self.last_deaths();
        let emptied = self.bring_back(&mut there);
        for &n in &there {
            if self.down[n as usize] {
                let join = if self.is_without_peers(n) { Some(self.others(n)) } else { None };
                let options = StartOptions { join, ..Default::default() };
                self.step(Action::Restart { nodes: NodeSet::one(n), options });
            }
        }
        // Nodes that joined late or moved may have lost all contact, if their peers were replaced
        // or moved too. Give them an explicit `join`, as an operator would.
        if !self.newcomers.is_empty() && (self.forgets || self.moves > 1) {
            let nodes = NodeSet::of(self.newcomers.clone());
            self.step(Action::Join { nodes, via: NodeSet::All });
        }
        self.lines.push(Line::Expect(Expect::Within(CALM, Condition::Converged)));
        self.at_ms += CALM.as_nanos() / 1_000_000;
        self.step(Action::Heal);
        let calm = self.lines.len();
        let mut running = there.iter().copied().filter(|n| self.is_there(*n));
        let last = running.next().filter(|n| running.next().is_none() && self.unsure[*n as usize]);
        let last = emptied.or(last);
        let sure: Vec<u32> = there.into_iter().filter(|n| !self.unsure[*n as usize]).collect();
        if !sure.is_empty() {
            self.lines.push(Line::Expect(Expect::For {
                lasts: QUIET,
                nodes: NodeSet::of(sure.iter().copied()),
                not: true,
                held: Held::Failed,
                viewers: Viewers::Everywhere,
            }));
        }
        self.add_user_events(calm, &sure);
        let numbers = (self.first, self.nodes);
        extras::add(self.seed, numbers, calm_from, last, &mut self.lines);
    }

    /// Adds user events to some scenarios. An event sent during the faults must not be delivered
    /// twice. One more is sent at line `calm`, after the faults, by a node in `sure`, and must
    /// reach all members. The random numbers are separate, so the rest of the scenario stays the
    /// same.
    fn add_user_events(&mut self, calm: usize, sure: &[u32]) {
        let mut draws = Draws::new(self.seed, Purpose::Traffic, 0);
        let [Some(deploy), Some(calm_one)] = ["deploy", "calm"].map(Topic::new) else { return };
        if !draws.percent(40) {
            return;
        }
        if let Some(n) = draws.pick(sure) {
            let name = calm_one.clone();
            let on = NodeSet::one(*n);
            let at = Time::from_millis(self.at_ms);
            self.lines.insert(calm, Line::At(at, Action::Event { name, on }));
            let name = calm_one;
            let viewers = Viewers::Everywhere;
            self.lines.push(Line::Expect(Expect::Within(TOLD, Condition::Event { name, viewers })));
        }
        for _ in 0..draws.between(1, 6) {
            let after = draws.below(calm as u64 - 1) as usize;
            let Some(Line::At(at, _)) = self.lines.get(after) else { continue };
            let at = *at;
            let nodes = draws.between(1, u64::from(self.first)) as u32;
            let on = NodeSet::one(nodes);
            let action = Action::Event { name: deploy.clone(), on };
            self.lines.insert(after + 1, Line::At(at, action));
        }
    }
}

/// Generates a scenario with random faults. The same `seed` always gives the same scenario.
pub fn generate(seed: u64) -> Scenario {
    let mut draws = Draws::new(seed, Purpose::Draw, 0);
    let nodes = if draws.percent(85) { draws.between(2, 6) } else { draws.between(7, 16) } as u32;
    let most = nodes + draws.between(0, 4) as u32;
    let servers = draws.below(u64::from(nodes.min(5)) + 1) as u32;
    let room = most as usize + 1;
    let mut s = Sketch {
        seed,
        draws,
        first: nodes,
        nodes,
        most,
        at_ms: 0,
        lines: Vec::new(),
        down: vec![false; room],
        unsure: vec![false; room],
        ended: vec![false; room],
        without_peers: vec![false; room],
        forgets: false,
        newcomers: Vec::new(),
        moves: 0,
        sent_away: 0,
    };
    s.step(Action::Join { nodes: NodeSet::All, via: NodeSet::one(1) });
    s.at_ms = CHAOS_FROM_MS;
    // Each scenario enables only a few fault kinds, with random weights, so that every kind
    // dominates some scenarios.
    let weights: Vec<u64> = DRAWERS
        .iter()
        .map(|_| if s.draws.percent(30) { s.draws.between(1, 10) } else { 0 })
        .collect();
    let total: u64 = weights.iter().sum();
    let steps = s.draws.between(3, 25);
    for _ in 0..steps {
        let mut at = s.draws.below(total);
        let kind = weights.iter().position(|w| {
            let hit = at < *w;
            at = at.saturating_sub(*w);
            hit
        });
        if let Some((_, draw)) = kind.and_then(|k| DRAWERS.get(k)) {
            draw(&mut s);
        }
        let wait = s.draws.between(0, 6_000);
        s.later(wait);
    }
    s.calm_down();
    let mut draws = Draws::new(seed, Purpose::Draw, 2);
    let expect = if servers > 0 && draws.percent(50) {
        Some(u8::try_from(draws.between(1, u64::from(servers))).unwrap_or(1))
    } else {
        None
    };
    Scenario {
        about: Vec::new(),
        cluster: Cluster { nodes, servers, expect, seed },
        lines: s.lines,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{runner, world::Options};

    #[test]
    fn what_is_drawn_is_valid_and_the_same_each_time() {
        for seed in 0..200 {
            let s = generate(seed);
            assert_eq!(s, generate(seed));
            assert_eq!(Scenario::parse(&s.to_string()), Ok(s), "seed {seed}");
        }
    }

    /// These seeds used to leave no running node for the final checks: all had stopped or had
    /// unreadable disks. With seed 9769, the only remaining node was started twice in one instant.
    #[test]
    fn some_node_runs_in_every_calm_phase() {
        for seed in [126, 516, 926, 1441, 9769] {
            let scenario = generate(seed);
            let failures = runner::run(scenario, Options::default()).unwrap().failures;
            assert_eq!(failures, [], "seed {seed}");
        }
    }

    #[test]
    fn every_fault_kind_is_named_and_drawn() {
        let names: Vec<_> = DRAWERS.iter().map(|d| d.0).collect();
        let told: Vec<_> = FAULTS.iter().map(|d| d.0).collect();
        assert_eq!(names, told);
        let text: String = (0..300).map(|seed| generate(seed).to_string()).collect();
        let words = [
            " flap ",
            " poweroff ",
            " suspend ",
            " fresh ",
            " new-address",
            " force-leave ",
            " disk ",
            " replay ",
            " garbage ",
            " start ",
            " drift ",
            " partition ",
            " cut ",
        ];
        for word in words {
            assert!(text.contains(word), "{word}");
        }
    }
}

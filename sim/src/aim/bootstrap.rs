//! Scenarios in which servers form a bootstrap quorum while something goes wrong.

use crate::{
    keyed::{Draws, Purpose},
    scenario::{
        Action, Cluster, Condition, Direction, DiskFault, Expect, Line, LinkLine, LinkSettings,
        NodeSet, Rate, Scenario, ServerLine, StartOptions, Time,
    },
};

/// Coverage goals: each must occur in at least one run when many seeds are run (`sim sweep`).
pub(super) const REQUIRED: &[&str] =
    &["quorum", "bootstrap-asked", "bootstrap-released", "bootstrap-conflict"];

/// The latest time at which a fault begins. Forming a quorum takes about a second after the joins.
const CHAOS_MS: u64 = 4_000;
/// From here on all faults have ended and every node knows all others.
const CALM_MS: u64 = 30_000;
/// Time after `CALM_MS` within which the servers must form one quorum.
const LIVELY: Time = Time::from_secs(5);

struct Sketch {
    draws: Draws,
    servers: u32,
    lines: Vec<(u64, Action)>,
    /// Number of servers that may still be lost for good, by losing their disk or never restarting.
    /// Only a minority may be lost, or the others could not learn how a bootstrap attempt ended.
    losses: u32,
    lost: Vec<u32>,
    /// Lost servers that never come back.
    dead: Vec<u32>,
    down: Vec<u32>,
}

impl Sketch {
    fn at(&mut self, ms: u64, action: Action) {
        self.lines.push((ms, action));
    }

    /// Draws a time in milliseconds while the quorum is forming, after the servers' first disk
    /// write.
    fn moment(&mut self) -> u64 {
        self.draws.between(50, CHAOS_MS)
    }

    fn server(&mut self) -> u32 {
        self.draws.between(1, u64::from(self.servers)) as u32
    }

    /// Marks server `n` as permanently lost. Returns false instead if no further server may be
    /// lost, or if `n` was lost before: with an empty disk, it has come back as a new server.
    fn lose(&mut self, n: u32) -> bool {
        if self.losses == 0 || self.lost.contains(&n) {
            return false;
        }
        self.losses -= 1;
        self.lost.push(n);
        true
    }

    fn fault(&mut self) {
        let t = self.moment();
        let n = self.server();
        let nodes = NodeSet::one(n);
        match self.draws.below(9) {
            0 | 1 => {
                let action = if self.draws.percent(50) {
                    Action::Crash { nodes }
                } else {
                    Action::Poweroff { nodes }
                };
                self.at(t, action);
                self.ends(t, n);
            }
            2 => {
                let settings = LinkSettings {
                    loss: Some(Rate::percent(self.draws.between(5, 50) as u32)),
                    latency: Some((
                        Time::from_millis(1),
                        Time::from_millis(self.draws.between(1, 200)),
                    )),
                    dup: Some(Rate::percent(10)),
                    reorder: Some(Rate::percent(20)),
                    ..Default::default()
                };
                self.at(t, Action::Net(settings));
            }
            3 => {
                let (a, b): (Vec<u32>, Vec<u32>) =
                    (1..=self.servers).partition(|_| self.draws.percent(50));
                if !a.is_empty() && !b.is_empty() {
                    self.at(t, Action::Partition { groups: vec![NodeSet::of(a), NodeSet::of(b)] });
                }
            }
            4 => {
                let direction =
                    if self.draws.percent(50) { Direction::OneWay } else { Direction::Both };
                let to = NodeSet::one(self.server());
                self.at(t, Action::Cut { from: nodes, direction, to });
            }
            5 => self.at(t, Action::Heal),
            6 => {
                let lasts = Time::from_millis(self.draws.between(50, 3_000));
                self.at(t, Action::Pause { nodes, lasts });
            }
            7 => self.at(t, Action::Isolate { nodes }),
            _ => self.disk(t, n),
        }
    }

    /// Decides whether a stopped server comes back, and how.
    fn ends(&mut self, t: u64, n: u32) {
        let nodes = NodeSet::one(n);
        let join = Some(NodeSet::of((1..=self.servers).filter(|m| *m != n)));
        match self.draws.below(4) {
            0 if self.lose(n) => {
                let fresh = self.draws.percent(50);
                let options = StartOptions { fresh, join, ..Default::default() };
                if fresh {
                    self.at(t + 500, Action::Restart { nodes, options });
                } else {
                    self.dead.push(n);
                }
            }
            1 => self.down.push(n),
            _ => {
                let wait = self.draws.between(1, 2_000);
                let options = StartOptions { join, ..Default::default() };
                self.at(t + wait, Action::Restart { nodes, options });
            }
        }
    }

    fn disk(&mut self, t: u64, n: u32) {
        let nodes = NodeSet::one(n);
        let disk = |fault| Action::Disk { nodes: NodeSet::one(n), fault };
        match self.draws.below(4) {
            0 => self.at(t, disk(DiskFault::LoseUnsynced)),
            1 => {
                self.at(t, disk(DiskFault::Full));
                let wait = self.draws.between(1, 3_000);
                self.at(t + wait, disk(DiskFault::Ok));
            }
            // A server with a corrupt disk counts as permanently lost: the damage may hit the last
            // readable copy of its state, and then it cannot start again.
            2 if self.lose(n) => self.at(t, disk(DiskFault::Corrupt)),
            3 if self.lose(n) => {
                let back = self.draws.between(50, t);
                let wait = self.draws.between(1, 500);
                self.at(back, disk(DiskFault::Backup));
                self.at(t, Action::Crash { nodes: nodes.clone() });
                self.at(t + wait, disk(DiskFault::Restore));
                let join = Some(NodeSet::All);
                let options = StartOptions { join, ..Default::default() };
                self.at(t + wait + 1, Action::Restart { nodes, options });
            }
            _ => {}
        }
    }

    /// Ends all faults, replaces the lost servers and tells every node about all others.
    fn calm_down(&mut self, spares: u32) {
        self.at(CHAOS_MS + 6_000, Action::Heal);
        self.at(CHAOS_MS + 6_000, Action::Disk { nodes: NodeSet::All, fault: DiskFault::Ok });
        let settings = LinkSettings {
            latency: Some((Time(500_000), Time::from_millis(2))),
            loss: Some(Rate(0)),
            dup: Some(Rate(0)),
            reorder: Some(Rate(0)),
            ..Default::default()
        };
        let from = NodeSet::All;
        let to = NodeSet::All;
        let direction = Direction::OneWay;
        self.at(CHAOS_MS + 6_000, Action::Link(LinkLine { from, direction, to, settings }));
        // Leave dead servers out of the join targets, because a joining node would wait for them.
        let there: Vec<u32> = (1..=self.servers).filter(|n| !self.dead.contains(n)).collect();
        let down: Vec<u32> = self.down.iter().copied().filter(|n| !self.lost.contains(n)).collect();
        if !down.is_empty() {
            let join = Some(NodeSet::of(there.clone()));
            let options = StartOptions { join, ..Default::default() };
            self.at(CHAOS_MS + 7_000, Action::Restart { nodes: NodeSet::of(down), options });
        }
        for n in self.servers + 1..=self.servers + spares {
            let join = Some(NodeSet::of(there.clone()));
            let options = StartOptions { join, ..Default::default() };
            self.at(CHAOS_MS + 8_000, Action::Start { nodes: NodeSet::one(n), options });
        }
        self.at(CHAOS_MS + 12_000, Action::Join { nodes: NodeSet::All, via: NodeSet::of(there) });
        self.at(CALM_MS, Action::Heal);
    }
}

/// Generates the scenario of a seed. It never has enough servers for two disjoint quorums, because
/// the protocol would then be allowed to form both.
pub(super) fn bootstrap(seed: u64) -> Scenario {
    let mut draws = Draws::new(seed, Purpose::Draw, 1);
    let expect: u32 = if draws.percent(80) { 3 } else { 5 };
    let losses = expect / 2;
    let servers = expect + draws.below(u64::from(expect - losses)) as u32;
    let spares = losses;
    let mut s = Sketch {
        draws,
        servers,
        lines: Vec::new(),
        losses,
        lost: vec![],
        dead: vec![],
        down: vec![],
    };
    for n in 2..=servers {
        let t = s.draws.between(0, 1_500);
        let via = NodeSet::one(s.draws.between(1, u64::from(n) - 1) as u32);
        s.at(t, Action::Join { nodes: NodeSet::one(n), via });
    }
    for _ in 0..s.draws.between(1, 8) {
        s.fault();
    }
    s.calm_down(spares);
    s.lines.sort_by_key(|l| l.0);
    let steps = s.lines.into_iter().map(|(ms, a)| Line::At(Time::from_millis(ms), a));
    let odd = s.draws.percent(10) && losses < servers;
    let told = ServerLine {
        nodes: NodeSet::of(servers + 1..=servers + spares),
        expect: expect as u8,
        bootstrap: false,
    };
    let other = odd.then(|| {
        let nodes = NodeSet::one(servers + spares + 1);
        Line::Server(ServerLine { nodes, expect: expect as u8 + 1, bootstrap: false })
    });
    let lines = std::iter::once(Line::Server(told)).chain(other).chain(steps);
    let quorum = Expect::Within(LIVELY, Condition::Quorum { voters: None });
    Scenario {
        about: Vec::new(),
        cluster: Cluster {
            nodes: servers + if odd { spares + 1 } else { 0 },
            servers,
            expect: Some(expect as u8),
            seed,
        },
        lines: lines.chain([Line::Expect(quorum)]).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_drawn_is_valid_and_the_same_each_time() {
        for seed in 0..300 {
            let s = bootstrap(seed);
            assert_eq!(s, bootstrap(seed));
            assert_eq!(Scenario::parse(&s.to_string()), Ok(s), "seed {seed}");
        }
    }
}

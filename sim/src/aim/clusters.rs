//! Scenarios of two clusters in one network. Hosts of one take the addresses of dead members of the
//! other, with the same gossip key or another one, while members restart and links are cut.

use crate::{
    keyed::{Draws, Purpose},
    scenario::Scenario,
};

/// Coverage goals: each must occur in at least one run when many seeds are run (`sim sweep`).
pub(super) const REQUIRED: &[&str] = &["drop-cluster", "drop-key", "join-refused", "merge"];

/// A scenario that is being generated. Host 1 founds the first cluster, and host 2 the second one.
struct Sketch {
    draws: Draws,
    text: String,
    at_ms: u64,
    /// The hosts of each cluster, founder first.
    hosts: [Vec<u64>; 2],
    /// For each cluster, the text that is appended to a start step to select its gossip key.
    keys: [&'static str; 2],
}

impl Sketch {
    fn step(&mut self, step: &str) {
        self.text += &format!("at {}ms {step}\n", self.at_ms);
    }

    fn wait(&mut self, most_ms: u64) {
        self.at_ms += self.draws.between(0, most_ms);
    }

    /// The start options with which a new host joins cluster `side`.
    fn enters(&self, side: usize) -> String {
        format!("{}join n{}{}", ["", "foreign "][side], side + 1, self.keys[side])
    }

    /// Picks a random host of cluster `side` (0 or 1), but never the cluster's first host.
    fn member(&mut self, side: usize) -> Option<u64> {
        self.draws.pick(&self.hosts[side][1..]).copied()
    }

    /// A member dies, and a new host of the other cluster gets its address.
    fn reuse(&mut self, side: usize) {
        let Some(n) = self.member(side) else { return };
        let end = self.draws.pick(&["crash", "poweroff", "leave"]).copied().unwrap_or("crash");
        self.step(&format!("{end} n{n}"));
        self.wait(20_000);
        self.hosts[side].retain(|h| *h != n);
        self.hosts[1 - side].push(n);
        self.step(&format!("restart n{n} fresh {}", self.enters(1 - side)));
        // Let the new host reach n1 and n2, the join targets of the two clusters. An agent that has
        // no cluster yet would otherwise join whichever cluster answers.
        self.step(&format!("mend n{n} n1 n2"));
        self.at_ms += 15_000;
    }

    fn fault(&mut self, has_servers: bool) {
        let side = self.draws.below(2) as usize;
        let Some(n) = self.member(side) else { return };
        let foreign_member = self.member(1 - side);
        let stale = if has_servers { foreign_member } else { None };
        match (self.draws.below(6), stale) {
            (0 | 1, _) => self.reuse(side),
            (2, _) => self.step(&format!("isolate n{n}")),
            (3, _) => self.step(&format!("register web on n{n}")),
            // Join through an address of the other cluster. This case needs servers, because two
            // clusters without servers would rightly merge.
            (4, Some(stale)) => self.step(&format!("restart n{n} join n{stale} n{}", side + 1)),
            _ => self.step(&format!("restart n{n}")),
        }
    }
}

/// Generates a scenario of two clusters from `seed`.
pub(super) fn clusters(seed: u64) -> Scenario {
    let mut draws = Draws::new(seed, Purpose::Draw, 7);
    let nodes = draws.between(4, 10);
    let has_servers = draws.percent(60);
    let loss = draws.below(4);
    let keys = [["", ""], [" keys k1", " keys k1"], [" keys k1", " keys k2"]];
    let keys = keys[draws.below(3) as usize];
    let servers = if has_servers { " servers 2 expect 1" } else { "" };
    let text = format!("cluster {nodes}{servers} seed {seed}\nnet loss {loss}%\n");
    let mut s = Sketch { draws, text, at_ms: 0, hosts: [vec![1], vec![2]], keys };
    s.step(&format!("start n2 foreign{}", keys[1]));
    for n in 3..=nodes {
        let side = (n % 2) as usize;
        s.hosts[side].push(n);
        s.step(&format!("start n{n} {}", s.enters(side)));
    }
    s.at_ms = 20_000;
    s.reuse(0);
    for _ in 0..s.draws.between(2, 12) {
        s.fault(has_servers);
        s.wait(8_000);
    }
    s.step("heal");
    s.text += "within 60s converged\n";
    Scenario::parse(&s.text).unwrap_or_else(|e| unreachable!("seed {seed}: {e}\n{}", s.text))
}

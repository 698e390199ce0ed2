//! Scenarios of more than 500 hosts. They start simultaneously, sometimes with faults in the first
//! second. Then follow one or two faults, after each of which all member lists must agree again.
//!
//! The simulator's general deadlines for detection and convergence are not checked at this size, so
//! the scenario states a deadline after each fault.

use crate::{
    keyed::{Draws, Purpose},
    scenario::Scenario,
};

/// Coverage goals: each must occur in at least one run when many seeds are run (`sim sweep`).
pub(super) const REQUIRED: &[&str] =
    &["suspected", "failed", "left", "merge", "rejoin", "joins-referred"];

/// A scenario that is being written.
struct Text {
    draws: Draws,
    lines: String,
    nodes: u64,
    /// The time of the next step, in milliseconds.
    now: u64,
}

impl Text {
    fn step(&mut self, step: &str) {
        self.lines += &format!("at {}ms {step}\n", self.now);
    }

    /// Adds the expectation that `condition` holds within `seconds`. The next step comes after
    /// that.
    fn within(&mut self, seconds: u64, condition: &str) {
        self.lines += &format!("within {seconds}s {condition}\n");
        self.now += seconds * 1000 + self.draws.below(1000);
    }

    /// A random range of up to `most` hosts, such as `n4..n9`. It never includes n1, the join
    /// target.
    fn some(&mut self, most: u64) -> String {
        let first = self.draws.between(2, self.nodes - most);
        format!("n{first}..n{}", first + self.draws.below(most))
    }

    /// All hosts join through the first one.
    fn form(&mut self) {
        let kind = self.draws.below(5);
        let loss = self.draws.between(1, 10);
        if kind == 0 {
            self.step(&format!("net loss {loss}%"));
        }
        self.step("join all via n1");
        match kind {
            0 => {
                self.within(12, "converged");
                self.step("net loss 0%");
            }
            1 => {
                self.now += self.draws.between(1, 600);
                let lost = self.some(20);
                let how = self.loss();
                self.step(&format!("{how} {lost}"));
                self.within(20, "converged");
                self.step(&format!("restart {lost} join n1"));
                self.within(4, "converged");
            }
            _ => self.within(2, "converged"),
        }
        // Wait until every node has chosen the members that watch it for failure (its observers),
        // and has sent them a heartbeat.
        self.now += 3000;
    }

    fn loss(&mut self) -> &'static str {
        if self.draws.percent(50) { "crash" } else { "poweroff" }
    }

    fn fault(&mut self) {
        let one = self.some(1);
        let few = self.some(8);
        let lasts = self.draws.between(100, 6000);
        match self.draws.below(8) {
            0 => {
                let how = self.loss();
                self.step(&format!("{how} {few}"));
                self.within(6, &format!("{few} failed everywhere"));
                self.step(&format!("restart {few}"));
            }
            1 => {
                self.step(&format!("leave {few}"));
                self.within(2, &format!("{few} left everywhere"));
                self.step(&format!("restart {few} join n1"));
            }
            2 => {
                self.step(&format!("pause {few} for {lasts}ms"));
                self.for_a_while(lasts, &few, "heal");
            }
            3 => {
                let loss = self.draws.between(1, 20);
                self.step(&format!("net loss {loss}%"));
                self.for_a_while(lasts, &few, "net loss 0%");
            }
            4 => {
                self.step(&format!("cut {one} -> {few}"));
                self.for_a_while(lasts, &format!("{one} {few}"), "heal");
            }
            5 => {
                self.step(&format!("isolate {few}"));
                self.now += lasts;
                self.step("heal");
                self.within(6, "converged");
            }
            6 => self.step(&format!("restart {few} fresh join n1")),
            _ => {
                let first = self.nodes + 1;
                self.nodes += self.draws.between(1, 150);
                self.step(&format!("start n{first}..n{} join n1", self.nodes));
            }
        }
        self.within(5, "converged");
    }

    /// Expects that `nodes` are not declared failed for `ms`, then ends the fault with step `end`.
    fn for_a_while(&mut self, ms: u64, nodes: &str, end: &str) {
        self.lines += &format!("for {ms}ms {nodes} not failed\n");
        self.now += ms;
        self.step(end);
    }
}

/// Generates a scenario of 501 to 560 initial hosts from `seed`.
pub(super) fn large(seed: u64) -> Scenario {
    let mut draws = Draws::new(seed, Purpose::Draw, 4);
    let nodes = draws.between(501, 560);
    let lines = format!("cluster {nodes} servers 3 expect 3 seed {seed}\n");
    let mut text = Text { draws, lines, nodes, now: 0 };
    text.form();
    for _ in 0..text.draws.between(1, 2) {
        text.fault();
    }
    let lines = text.lines + "never false-failed\n";
    Scenario::parse(&lines).unwrap_or_else(|e| unreachable!("seed {seed}: {e}\n{lines}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_drawn_is_valid_and_the_same_each_time() {
        for seed in 0..300 {
            let s = large(seed);
            assert_eq!(s, large(seed));
            assert_eq!(Scenario::parse(&s.to_string()), Ok(s), "seed {seed}");
        }
    }
}

//! Scenarios of encrypted clusters: an operator replaces the key while members come and go, and
//! old or random packets arrive.

use crate::{
    keyed::{Draws, Purpose},
    scenario::{
        Action, Cluster, Condition, Expect, KeyNo, KeyVerb, Line, LinkSettings, NodeSet, Rate,
        Scenario, StartOptions, Time,
    },
};

/// Coverage goals: each must occur in at least one run when many seeds are run (`sim sweep`).
pub(super) const REQUIRED: &[&str] =
    &["refutation", "drop-replay", "keyring-done", "keyring-refused", "merge"];

/// Time between two steps of a key rotation. It is long enough for a member that was isolated
/// during one step to rejoin before the next.
const STEP_MS: u64 = 40_000;
/// Duration of an isolation. It is longer than every suspicion timeout, so the member has failed.
const CUT_MS: u64 = 8_000;
/// Time within which all members agree after the last step.
const CALM: Time = Time::from_secs(60);
struct Sketch {
    draws: Draws,
    nodes: u32,
    lines: Vec<(u64, Action)>,
}

impl Sketch {
    fn node(&mut self) -> u32 {
        self.draws.between(1, u64::from(self.nodes)) as u32
    }

    fn at(&mut self, ms: u64, action: Action) {
        self.lines.push((ms, action));
    }

    /// Adds the steps of a gossip key rotation, and returns the time of its end. Sometimes a member
    /// is isolated during `install` or during `use`, but never during both, because the member
    /// could then not rejoin.
    fn rotation(&mut self, begins: u64, old: u8) -> u64 {
        let new = KeyNo(old + 1);
        let on = Some(NodeSet::one(self.node()));
        let mut t = begins;
        let missed = match self.draws.below(5) {
            0 | 1 => Some(KeyVerb::Install),
            2 | 3 => Some(KeyVerb::Use),
            _ => None,
        };
        for (verb, key) in
            [(KeyVerb::Install, new), (KeyVerb::Use, new), (KeyVerb::Remove, KeyNo(old))]
        {
            if missed == Some(verb) {
                let nodes = NodeSet::one(self.node());
                self.at(t - CUT_MS + 1_000, Action::Isolate { nodes });
                self.at(t + 1_000, Action::Heal);
            }
            self.at(t, Action::Key { verb, key, on: on.clone() });
            t += STEP_MS;
        }
        t
    }

    /// Adds a step at time `t` that replays old packets or sends random ones.
    fn injection(&mut self, t: u64) {
        let nodes = NodeSet::one(self.node());
        let action = if self.draws.percent(60) {
            Action::Replay { nodes, window: Time::from_secs(self.draws.between(1, 30)) }
        } else {
            Action::Garbage { nodes, count: self.draws.between(1, 50) as u32 }
        };
        self.at(t, action);
    }
}

/// Generates a scenario with gossip key rotations from `seed`.
pub(super) fn keys(seed: u64) -> Scenario {
    let mut draws = Draws::new(seed, Purpose::Draw, 2);
    let nodes = draws.between(3, 7) as u32;
    let loss = Rate::percent(draws.below(11) as u32);
    let mut s = Sketch { draws, nodes, lines: Vec::new() };
    s.at(0, Action::Join { nodes: NodeSet::All, via: NodeSet::one(1) });
    let mut end = 20_000;
    for old in 1..=s.draws.between(1, 2) as u8 {
        end = s.rotation(end + CUT_MS, old);
    }
    for _ in 0..s.draws.between(1, 8) {
        let t = s.draws.between(5_000, end);
        s.injection(t);
    }
    if s.draws.percent(30) {
        // Restart before the first rotation, because a member that is down would miss the new key.
        let n = s.node();
        s.at(6_000, Action::Crash { nodes: NodeSet::one(n) });
        let join = Some(NodeSet::of((1..=nodes).filter(|m| *m != n)));
        let options = StartOptions { join, ..StartOptions::default() };
        s.at(8_000, Action::Restart { nodes: NodeSet::one(n), options });
    }
    s.at(end + 1_000, Action::Heal);
    s.lines.sort_by_key(|l| l.0);
    let net = Line::Net(LinkSettings {
        latency: Some((Time::from_millis(1), Time::from_millis(5))),
        loss: Some(loss),
        dup: Some(Rate::percent(2)),
        reorder: Some(Rate::percent(2)),
        ..LinkSettings::default()
    });
    let steps = s.lines.into_iter().map(|(ms, a)| Line::At(Time::from_millis(ms), a));
    let last = Line::Expect(Expect::Within(CALM, Condition::Converged));
    Scenario {
        about: Vec::new(),
        cluster: Cluster { nodes, servers: 0, expect: None, seed },
        lines: [net, Line::Keys(vec![KeyNo(1)])].into_iter().chain(steps).chain([last]).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_drawn_is_valid_and_the_same_each_time() {
        for seed in 0..300 {
            let s = keys(seed);
            assert_eq!(s, keys(seed));
            assert_eq!(Scenario::parse(&s.to_string()), Ok(s), "seed {seed}");
        }
    }
}

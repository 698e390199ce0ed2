//! Goals are named situations, such as a refuted suspicion, that a scenario can require with
//! `sometimes` or forbid with `never`. The parser, the runner and the help share one table of them.

use quorate_core::Counter;

/// How the simulator detects that a goal was met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GoalSource {
    /// In the events of the nodes.
    Events,
    /// In a counter of some node.
    Counter(Counter),
}

/// A situation that a scenario can require with `sometimes` or forbid with `never`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Goal {
    /// The n-th of [`GOALS`].
    Named(usize),
    /// Met if this counter is above zero on any node. The goal has the counter's name, with dashes.
    Counted(Counter),
}

/// The situations that `sometimes` and `never` can name: name, description, and how it is detected.
pub const GOALS: &[(&str, &str, GoalSource)] = &[
    ("suspicion-refuted", "a suspicion was refuted", GoalSource::Events),
    ("suspected", "a member was suspected", GoalSource::Events),
    ("failed", "a member was declared failed", GoalSource::Events),
    ("left", "a member left", GoalSource::Events),
    ("updated", "a member published a change", GoalSource::Events),
    ("reaped", "a member was removed from a list", GoalSource::Events),
    ("paused", "a node noticed that it was paused", GoalSource::Events),
    ("name-conflict", "two live members had one name", GoalSource::Events),
    ("degraded", "a member was reached only by helpers or over streams", GoalSource::Events),
    ("join-refused", "a join failed", GoalSource::Events),
    ("quorum", "a bootstrap quorum was final on a server", GoalSource::Events),
    ("bootstrap-conflict", "two servers could not bootstrap together", GoalSource::Events),
    ("bootstrap-asked", "a later ballot asked about an attempt", GoalSource::Events),
    ("bootstrap-released", "a promise was released", GoalSource::Events),
    ("keyring-done", "a keyring operation succeeded on all members", GoalSource::Events),
    ("keyring-refused", "a keyring operation failed or was refused", GoalSource::Events),
    ("refusal", "a node refused something as unsigned or not allowed", GoalSource::Events),
    ("merge", "a failed member came back in the same generation", GoalSource::Events),
    ("rejoin", "a failed or left member came back in a later generation", GoalSource::Events),
    (
        "refutation",
        "a suspected node raised its version",
        GoalSource::Counter(Counter::Refutations),
    ),
    (
        "indirect-rescue",
        "a probe was answered only through a helper or a stream",
        GoalSource::Counter(Counter::ProbesRescued),
    ),
    (
        "stream-fallback",
        "a probe was answered over a stream, not by a packet",
        GoalSource::Counter(Counter::ProbesByStream),
    ),
    ("overflow", "an output queue was full", GoalSource::Counter(Counter::QueueOverflow)),
];

impl Goal {
    /// The goal of that name: one of [`GOALS`] or a counter (`drop-checksum`).
    pub fn by_name(name: &str) -> Option<Self> {
        if let Some(i) = GOALS.iter().position(|g| g.0 == name) {
            return Some(Self::Named(i));
        }
        let same = |c: &&Counter| {
            let counter = c.name();
            counter.len() == name.len()
                && counter.bytes().map(|b| if b == b'_' { b'-' } else { b }).eq(name.bytes())
        };
        Counter::ALL.iter().find(same).map(|c| Self::Counted(*c))
    }

    /// The goal's name in scenarios.
    pub fn name(self) -> String {
        match self {
            Self::Named(i) => GOALS.get(i).map_or_else(String::new, |g| g.0.to_owned()),
            Self::Counted(c) => c.name().replace('_', "-"),
        }
    }

    /// The counter that rises when the goal is met. `None` if the goal is detected from events.
    pub fn counter(self) -> Option<Counter> {
        match self {
            Self::Counted(c) => Some(c),
            Self::Named(i) => match GOALS.get(i)?.2 {
                GoalSource::Counter(c) => Some(c),
                GoalSource::Events => None,
            },
        }
    }
}

/// The largest edit distance at which a name is suggested for a misspelled word.
const NEAR: usize = 3;

/// The names in `known` and the counters that are similar to `word`, the most similar first.
pub(super) fn near(word: &str, known: impl Iterator<Item = String>) -> Vec<String> {
    // `_` counts as `-`.
    let word: String = word.chars().take(64).collect::<String>().replace('_', "-");
    let counters = Counter::ALL.iter().map(|c| Goal::Counted(*c).name());
    let most = NEAR.min(word.chars().count() / 3);
    let steps = known.chain(counters).map(|name| (strsim::levenshtein(&word, &name), name));
    let mut near: Vec<_> = steps.filter(|x| x.0 <= most).collect();
    near.sort();
    near.into_iter().map(|x| x.1).take(3).collect()
}

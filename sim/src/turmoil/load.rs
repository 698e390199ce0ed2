//! Turns a scenario file into a plan for this layer, or names the line that it does not support.

use super::MAX_HOSTS;
use crate::{
    Scenario,
    scenario::{
        self, Action, ClockLine, Condition, Direction, Expect, GOALS, Goal, GoalSource, Held, Line,
        LinkLine, LinkSettings, ParseError,
    },
};

/// Goals that the views of agents show. The others are internal events.
const SEEN_GOALS: &[&str] = &[
    "suspicion-refuted",
    "suspected",
    "failed",
    "left",
    "reaped",
    "join-refused",
    "merge",
    "rejoin",
];

/// Why this layer cannot run a scenario file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    /// The file is no valid scenario.
    #[error(transparent)]
    Parse(#[from] ParseError),
    /// This layer does not support one of its lines.
    #[error("line {line}, `{step}`: not supported by the turmoil layer: {reason}")]
    Unsupported {
        /// Line number in the file, from 1.
        line: usize,
        /// The line as the language prints it.
        step: String,
        /// What this layer does not support.
        reason: &'static str,
    },
}

/// A scenario that this layer supports.
#[derive(Clone, Debug)]
pub struct Plan {
    scenario: Scenario,
}

impl Plan {
    /// Reads a scenario file.
    ///
    /// # Errors
    ///
    /// [`LoadError`] with the line that is not supported.
    pub fn parse(text: &str) -> Result<Self, LoadError> {
        let text = scenario::without_mark(text);
        let scenario = Scenario::parse(text)?;
        let places = line_numbers(text);
        let unsupported = |i: usize, step: String, reason| {
            let line = places.get(i).copied().unwrap_or(0);
            Err(LoadError::Unsupported { line, step, reason })
        };
        let mut hosts = Hosts { nodes: scenario.cluster.nodes, moves: 0 };
        if hosts.are_too_many() {
            return unsupported(0, scenario.cluster.to_string(), TOO_MANY);
        }
        for (i, line) in scenario.lines.iter().enumerate() {
            hosts.add(line);
            let reason = if hosts.are_too_many() { Err(TOO_MANY) } else { check(line) };
            if let Err(reason) = reason {
                return unsupported(i + 1, line.to_string(), reason);
            }
        }
        Ok(Self { scenario })
    }

    /// The same plan with another seed.
    pub fn with_seed(mut self, seed: u64) -> Self {
        self.scenario.cluster.seed = seed;
        self
    }

    /// The scenario.
    pub const fn scenario(&self) -> &Scenario {
        &self.scenario
    }
}

const ONE_PROTOCOL: &str = "all agents speak the same protocol versions";
const TOO_MANY: &str = "at most 20 hosts are possible, and each new address needs one";

/// Number of hosts that the lines so far need.
struct Hosts {
    /// The highest node.
    nodes: u32,
    /// Number of further addresses.
    moves: usize,
}

impl Hosts {
    fn add(&mut self, line: &Line) {
        match line {
            Line::At(_, Action::Start { nodes, .. }) => {
                self.nodes = self.nodes.max(nodes.highest().unwrap_or(0));
            }
            Line::At(_, Action::Restart { nodes, options }) if options.new_address => {
                self.moves += nodes.numbers(self.nodes).len();
            }
            _ => {}
        }
    }

    fn are_too_many(&self) -> bool {
        self.nodes as usize + self.moves > MAX_HOSTS
    }
}

/// The line numbers of the first line and of each further one, without comments and empty lines.
fn line_numbers(text: &str) -> Vec<usize> {
    let says = |l: &str| !l.split('#').next().unwrap_or("").trim().is_empty();
    text.lines().enumerate().filter(|(_, l)| says(l)).map(|(i, _)| i + 1).collect()
}

fn check(line: &Line) -> Result<(), &'static str> {
    match line {
        Line::Net(s) => settings(s),
        Line::Link(l) => link(l),
        Line::Clock(c) => clock(c),
        Line::Keys(_) => Err("use `--encrypt` instead"),
        Line::Cores(_) => Err("CPU time cannot be limited"),
        Line::Queues(_) => Err("the length of queues cannot be changed"),
        Line::Server(_) => Err("all agents have the same bootstrap flags"),
        Line::Protocol(_) => Err(ONE_PROTOCOL),
        Line::At(_, a) => action(a),
        Line::Expect(e) => expect(e),
    }
}

fn settings(s: &LinkSettings) -> Result<(), &'static str> {
    if s.bandwidth.is_some() { Err("bandwidth cannot be limited") } else { Ok(()) }
}

fn link(l: &LinkLine) -> Result<(), &'static str> {
    let one_way = l.direction == Direction::OneWay && l.from != l.to;
    if one_way && l.settings.latency.is_some() {
        return Err("latency is the same both ways; use `<->`");
    }
    settings(&l.settings)
}

fn clock(c: &ClockLine) -> Result<(), &'static str> {
    if c.offset.is_some() || c.step.is_some() {
        return Err("the wall clock cannot be changed; only `drift` can be set");
    }
    Ok(())
}

fn action(a: &Action) -> Result<(), &'static str> {
    match a {
        Action::Net(s) => settings(s),
        Action::Link(l) => link(l),
        Action::Clock(c) => clock(c),
        Action::Pause { .. } | Action::Suspend { .. } => Err("a process cannot be paused"),
        Action::Starve { .. } | Action::Saturate { .. } => Err("CPU time cannot be limited"),
        Action::Event { .. } => Err("user events are not checked"),
        Action::Retag { .. } => Err("metadata cannot be changed"),
        Action::Service { .. } => Err("services are not checked"),
        Action::Disk { .. } => Err("the disk has no faults"),
        Action::Key { .. } => Err("keys cannot be changed"),
        Action::Forge { .. } => Err("packets cannot be forged"),
        Action::Restart { options, .. } | Action::Start { options, .. } if options.foreign => {
            Err("there is only one cluster")
        }
        Action::Restart { options, .. } | Action::Start { options, .. }
            if !options.keys.is_empty() =>
        {
            Err("keys cannot be changed")
        }
        Action::Restart { options, .. } | Action::Start { options, .. }
            if options.protocol.is_some() =>
        {
            Err(ONE_PROTOCOL)
        }
        Action::Join { .. }
        | Action::Partition { .. }
        | Action::Isolate { .. }
        | Action::Cut { .. }
        | Action::Mend { .. }
        | Action::Flap { .. }
        | Action::Heal
        | Action::Crash { .. }
        | Action::Poweroff { .. }
        | Action::Restart { .. }
        | Action::Start { .. }
        | Action::Leave { .. }
        | Action::ForceLeave { .. }
        | Action::Replay { .. }
        | Action::Garbage { .. } => Ok(()),
    }
}

fn expect(e: &Expect) -> Result<(), &'static str> {
    match e {
        Expect::Within(_, Condition::Held { held: Held::Degraded, .. })
        | Expect::For { held: Held::Degraded, .. } => {
            Err("an agent's view does not show degraded members")
        }
        Expect::Within(_, Condition::Quorum { .. }) | Expect::NeverQuorum => {
            Err("the quorum is not checked")
        }
        Expect::Within(_, Condition::Event { .. }) => Err("user events are not checked"),
        Expect::Within(_, Condition::Rtt { .. }) => Err("coordinates are not checked"),
        Expect::Never(_) => Err("only `never false-failed` is checked"),
        Expect::Sometimes(Goal::Named(i)) => match GOALS.get(*i) {
            Some((name, _, GoalSource::Events)) if !SEEN_GOALS.contains(name) => {
                Err("an agent's view does not show this")
            }
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_numbers_skip_what_says_nothing() {
        let text = "# about\n\ncluster 2\n  # more\nat 1s heal # why\n\nat 2s heal\n";
        assert_eq!(line_numbers(text), [3, 5, 7]);
    }

    #[test]
    fn a_byte_order_mark_is_no_line() {
        let steps = "cluster 3 seed 1\nat 0s join all via n1\nat 5s pause n2 for 1s\n";
        for (before, at) in [("# about\n", 4), ("\n# about\n", 5), ("", 3)] {
            for mark in ["", "\u{feff}"] {
                let error = Plan::parse(&format!("{mark}{before}{steps}")).unwrap_err();
                let said = error.to_string();
                assert!(said.starts_with(&format!("line {at}, `at 5s pause n2 ")), "{said}");
            }
        }
        let error = Plan::parse("\u{feff}cluster 21 # \u{1b}[2J\n").unwrap_err().to_string();
        assert!(error.starts_with("line 1, `cluster 21 seed 1`: "), "{error}");
    }

    #[test]
    fn goals_that_are_seen_exist() {
        for name in SEEN_GOALS {
            assert!(Goal::by_name(name).is_some(), "{name}");
        }
    }
}

//! Generated runs of nodes with low limits: all safety invariants hold, and no limit is exceeded.

use quorate_core::{Counter, Limits};
use sim::{
    Program,
    aim::Aim,
    runner,
    scenario::{Goal, Line},
    world::Options,
};

/// Limits that are low enough to be reached by runs of 3 to 24 nodes. With encryption, `members`
/// keeps its default, because it also limits the number of replay windows. A node needs one window
/// for each sending process in order to reject all replayed packets.
fn limits(encrypted: bool) -> Limits {
    Limits {
        members: if encrypted { Limits::default().members } else { 6 },
        server_reserve: 0,
        tombstones: 1,
        streams: 6,
        watched: 2,
        joins: 1,
        relays: 1,
        transmits: Limits::QUEUE_MIN,
        events: Limits::QUEUE_MIN,
        queued_claims: 2,
        ..Limits::default()
    }
}

/// The counters that a node increments when it reaches one of the limits above.
const COUNTED: &[Counter] = &[
    Counter::DropFull,
    Counter::TombstonesDropped,
    Counter::StreamsDropped,
    Counter::WatchesRefused,
    Counter::RelaysDropped,
    Counter::QueueOverflow,
    Counter::EventsLost,
    Counter::GossipDisplaced,
];

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_nodes_with_low_limits() {
    let mut turned_away = std::collections::BTreeSet::new();
    for (seed, encrypted) in (0..60).flat_map(|s| [(s, false), (s, true)]) {
        let mut scenario = Aim::Everything.draw(seed);
        // Drop the scenario's expectations, such as convergence, because a node at its member limit
        // cannot know all members.
        scenario.lines.retain(|l| !matches!(l, Line::Expect(_)));
        let program = Program { encrypted, unbounded: true, ..Program::default() };
        let options = Options { program, limits: limits(encrypted), ..Options::default() };
        let outcome = runner::run(scenario, options).unwrap();
        assert_eq!(outcome.failures, [], "seed {seed}, encrypted {encrypted}");
        turned_away.extend(outcome.goals);
    }
    for counter in COUNTED {
        let met = turned_away.contains(&Goal::Counted(*counter));
        assert!(met, "no run has counted {}", counter.name());
    }
}

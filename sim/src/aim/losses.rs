//! Scenarios in which a healthy cluster loses any share of its hosts, or seems to.
//!
//! A real loss must be known to all survivors in time. A partition looks the same from each side,
//! and heals at any stage of failure detection. Then no member may fail at a member of its own
//! side.

use crate::{
    keyed::{Draws, Purpose},
    scenario::Scenario,
};

/// Coverage goals: each must occur in at least one run when many seeds are run (`sim sweep`).
pub(super) const REQUIRED: &[&str] = &["failed", "merge", "rejoin", "refutation", "flaps-damped"];

/// Generates a scenario with one loss, partition or crash loop from `seed`.
pub(super) fn losses(seed: u64) -> Scenario {
    let mut draws = Draws::new(seed, Purpose::Draw, 11);
    let largest = if draws.percent(80) { 16 } else { 64 };
    let nodes = draws.between(3, largest);
    let most_kept = if draws.percent(50) { 1 + nodes / 6 } else { nodes - 1 };
    let kept = draws.between(1, most_kept);
    let ours = format!("n1..n{kept}");
    let theirs = format!("n{}..n{nodes}", kept + 1);
    // Members are steady after 30 s without trouble, and are then probed in another way.
    let at = draws.between(5000, 40_000);
    let fault = match draws.below(8) {
        0..=2 => format!("at {at}ms poweroff {theirs}\nwithin 10s {theirs} failed everywhere\n"),
        3 => format!("at {at}ms crash {theirs}\nwithin 10s {theirs} failed everywhere\n"),
        4 => crash_loop(&mut draws, at, nodes),
        _ => {
            let step = format!("partition {ours} | {theirs}");
            let healed = at + draws.between(500, 10_000);
            format!(
                "at {at}ms {step}\nat {healed}ms heal\nfor 15s n1 not left\nwithin 15s converged\n"
            )
        }
    };
    let lines = format!(
        "cluster {nodes} servers 3 seed {seed}\nat 0s join all via n1\n{fault}never false-failed\n"
    );
    Scenario::parse(&lines).unwrap_or_else(|e| unreachable!("seed {seed}: {e}\n{lines}"))
}

/// The process of one node crashes again and again. Each exit must count at once.
fn crash_loop(draws: &mut Draws, mut at: u64, node: u64) -> String {
    let mut lines = String::new();
    for _ in 0..8 {
        lines += &format!("at {at}ms crash n{node}\nwithin 1s n{node} failed everywhere\n");
        at += draws.between(1000, 2000);
        lines += &format!("at {at}ms restart n{node}\n");
        // It takes up to a second until a new process has observers.
        at += draws.between(2000, 5000);
    }
    lines
}

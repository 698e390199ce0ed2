//! Failure detection in clusters of many sizes, at many moments, and over links that work in one
//! direction only.

use sim::{
    Scenario,
    aim::Aim,
    runner,
    sweep::{Sweep, sweep},
    world::Options,
};

fn passes(text: &str) {
    let outcome = runner::run(Scenario::parse(text).unwrap(), Options::default()).unwrap();
    assert_eq!(outcome.failures, [], "{text}");
}

#[test]
fn a_host_without_power_is_known_to_all_within_two_seconds() {
    for size in [2, 3, 4, 5, 9, 30] {
        for seed in 0..12 {
            let at = 8000 + seed * 263;
            passes(&format!(
                "cluster {size} seed {seed}\nat 0s join all via n1\n\
                 at {at}ms poweroff n2\nwithin 2s n2 failed everywhere\n"
            ));
        }
    }
}

/// Expects that the first `kept` of `size` hosts know within ten seconds that the others lost
/// power.
fn survivors_know(kept: u32, size: u32, seed: u32) {
    let at = 6000 + seed * 263;
    let lost = format!("n{}..n{size}", kept + 1);
    passes(&format!(
        "cluster {size} servers 3 seed {seed}\nat 0s join all via n1\nat {at}ms poweroff {lost}\n\
         within 10s {lost} failed everywhere\nnever false-failed\n"
    ));
}

#[test]
fn the_loss_of_most_hosts_is_known_within_ten_seconds() {
    for (kept, size) in [(1, 12), (2, 12), (4, 30), (5, 50)] {
        (0..4).for_each(|seed| survivors_know(kept, size, seed));
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_the_loss_of_most_of_a_thousand_hosts() {
    for (seed, kept) in (0..).zip([100, 20, 500, 900]) {
        survivors_know(kept, 1000, seed);
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_a_large_partition_that_heals_during_failure_detection() {
    for seed in 0..6 {
        let healed = 8000 + seed * 900;
        passes(&format!(
            "cluster 1000 servers 3 seed {seed}\nat 0s join all via n1\n\
             at 6s partition n1..n100 | n101..n1000\nat {healed}ms heal\n\
             within 15s converged\nfor 6s n1 not left\nnever false-failed\n"
        ));
    }
}

#[test]
fn generated_losses_are_known_in_time_and_partitions_heal_without_harm() {
    let report = sweep(&Sweep { aim: Aim::Losses, seeds: 40, jobs: 2, ..Sweep::default() }, || {});
    let failed: Vec<_> = report.failed.iter().map(|f| (f.seed, &f.failure.message)).collect();
    assert_eq!(failed, []);
}

#[test]
fn a_host_that_has_lost_packets_gets_more_time() {
    for seed in 0..10 {
        passes(&format!(
            "cluster 5 seed {seed}\nat 0s join all via n1\nat 5s link n2 <-> all loss 30%\n\
             at 30s link n2 <-> all loss 0%\nat 34s isolate n2\nfor 4s n2 not failed\n\
             at 36s heal\n"
        ));
    }
}

/// Observers are the members that watch another member for failure. At the end of each run, the
/// simulator checks that every member has three of them, if three members can reach it.
#[test]
fn other_members_observe_in_place_of_those_behind_a_deaf_link() {
    let links = [&[(2, 1)][..], &[(1, 2)], &[(4, 2)], &[(2, 1), (4, 1)], &[(1, 2), (5, 4)]];
    for size in [5, 6, 9, 16] {
        for (seed, links) in (9000..).zip(links) {
            let link = |(from, to): &(u32, u32)| format!("link n{from} -> n{to} loss 100%\n");
            let links: String = links.iter().map(link).collect();
            passes(&format!(
                "cluster {size} seed {seed}\nnet latency 1ms..5ms\n{links}at 0s join all via n3\n\
                 within 10s converged\nfor {}s all not failed\nnever false-failed\n",
                60 + size
            ));
        }
    }
}

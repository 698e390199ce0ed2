//! Simulates clients of the replicated store while servers fail, and checks that the results
//! which the clients see are linearizable.

use std::{collections::BTreeSet, path::Path};

use sim::store::{Profile, run, run_with_profile, sweep, sweep_with};

/// Seeds that have found a bug, each with that bug. They run with [`Profile::of_released_seed`].
const REGRESSIONS: &[(u64, &str)] = &[
    (220_111_744, "a server that had received nothing was allowed to vote"),
    (220_135_678, "a late question made a server drop a log that was complete"),
    (220_157_442, "one of two servers left, and the other one did not know it was alone"),
    (5_675_072_592, "all but one server left, and that one forgot it after a crash"),
    (3_854_899_028, "a client went on with a lock that was lost with most servers"),
    (100_795_644_851, "a client waited for a server that had just left"),
    (36_122_118_695, "the pause of a process held up the next one"),
    (36_122_159_609, "two servers that left at once handed the lead to each other for ever"),
    (36_122_300_177, "a server refused a token that it did not know yet"),
    (36_122_164_460, "a server that had started again waited for the rest of a snapshot"),
    (36_122_215_223, "a change was expected at once by one client, after another had seen it"),
    (36_122_188_758, "a server that continued alone waited for the servers that were lost"),
    (36_122_232_599, "a client always asked the wrong servers"),
    (36_122_267_905, "a client asked a server without an answer, and never the leader"),
    (36_122_312_814, "the same, with another server"),
    (36_122_601_783, "a server left before the last one knew that it decides alone"),
    (36_500_000_067, "a client left the leader, because it had forgotten a write"),
    (36_500_000_187, "the same, with another client"),
    (36_700_000_717, "an operator gave up a change, and took it for one that never counts"),
    (122_730_002_587, "a follower had less of a snapshot than before, and waited for the rest"),
    (122_730_008_293, "the same, after two servers had joined"),
    (122_730_008_990, "a server left before the last one had that on its disk"),
    (122_740_022_316, "two servers that left at once interrupted the snapshot for the third"),
    (122_750_078_657, "each snapshot was outdated when it had arrived"),
    (913_000_003_607, "a snapshot hid a clock step from the next leader, and a TTL grew"),
    (913_000_004_143, "the same, and the key expired at once"),
    (122_750_091_763, "the same, eleven times in a row"),
    (122_760_085_088, "an operator gave up, because the last server was still starting"),
];

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_linearizable_histories() {
    let report = sweep(1, 40, 2, 5, || {});
    assert_eq!(report.failed, []);
    assert!(report.answers > 10_000, "{report:?}");
}

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_agents_that_decide_with_whole_rules() {
    let run = |seed| run_with_profile(seed, Profile::Intentions, &mut |_, _| {});
    let report = sweep_with(run, (36_700_000_000, 20), 2, 5, || {});
    assert_eq!(report.failed, []);
}

#[test]
fn congested_links_that_reorder_replies_break_no_rule() {
    for seed in [6, 17] {
        let result = run_with_profile(seed, Profile::Congestion, &mut |_, _| {});
        assert!(result.is_ok(), "seed {seed}: {result:?}");
    }
}

#[test]
fn a_clock_step_changes_no_ttl() {
    for seed in (130_000_000_000..130_000_000_030).filter(|seed| matches!(seed % 10, 3 | 7)) {
        let result = run_with_profile(seed, Profile::ClockSteps, &mut |_, _| {});
        assert!(result.is_ok(), "seed {seed}: {result:?}");
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_the_seeds_of_earlier_bugs() {
    for (seed, what) in REGRESSIONS {
        let result = run(*seed, &mut |_, _| {});
        assert!(result.is_ok(), "seed {seed} ({what}): {result:?}");
    }
}

/// The output of `sim store --events` with these further flags.
fn trace(flags: &[&str]) -> Vec<u8> {
    let output = super::sim(Path::new("."), &[&["store", "--events"], flags].concat());
    assert!(output.status.success(), "{flags:?}");
    output.stdout
}

#[test]
fn a_released_seed_has_the_same_trace_with_and_without_its_profile() {
    for (seed, profile) in [
        ("3", "basic"),
        ("36700000003", "intentions"),
        ("122700000003", "ttl"),
        ("130000000003", "clock-steps"),
    ] {
        let named = trace(&["--first", seed, "--profile", profile]);
        assert!(named == trace(&["--first", seed]), "seed {seed} differs");
    }
}

#[test]
fn each_profile_gives_a_small_seed_another_trace() {
    let profiles = ["basic", "intentions", "ttl", "clock-steps", "congestion", "jobs"];
    let traces = profiles.map(|profile| trace(&["--first", "3", "--profile", profile]));
    assert_eq!(BTreeSet::from(traces).len(), profiles.len());
}

#[test]
fn a_seed_always_gives_the_same_run() {
    let events = |seed| {
        let mut events = String::new();
        let result = run(seed, &mut |at, event| events += &format!("{at} {event:?}\n"));
        (events, result)
    };
    for seed in [3, 4] {
        assert!(events(seed) == events(seed), "seed {seed} differs");
    }
}

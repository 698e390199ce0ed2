//! Tests of the WAN gossip pool, which has longer timeouts than the LAN pool.

use sim::{
    Program,
    aim::Aim,
    sweep::{Sweep, sweep},
};

/// Seeds that once failed. After a partition heals, each side reports the servers that it could not
/// reach as failed, and those servers need time to refute the reports.
const REGRESSIONS: [u64; 2] = [36_122_242_980, 36_122_267_522];

#[test]
fn mistakes_do_not_come_back() {
    for first in REGRESSIONS {
        let aim = Aim::Datacenters;
        let program = Program::wan();
        let report = sweep(&Sweep { aim, first, seeds: 1, program, ..Sweep::default() }, || {});
        assert!(report.failed.is_empty(), "{:?}", report.failed);
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_servers_that_are_far_apart() {
    let program = Program::wan();
    let what = Sweep { aim: Aim::Datacenters, seeds: 100, jobs: 2, program, ..Sweep::default() };
    let report = sweep(&what, || {});
    let failed: Vec<_> = report.failed.iter().map(|f| (f.seed, &f.failure.message)).collect();
    assert_eq!(failed, []);
    assert_eq!(report.missed(Aim::Datacenters), Vec::<&str>::new());
}

//! Tests that two clusters in one network stay apart when they reuse each other's addresses.

use sim::{
    aim::Aim,
    sweep::{Sweep, sweep},
};

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_clusters_that_reuse_addresses() {
    let what = Sweep { aim: Aim::Clusters, seeds: 30, jobs: 2, ..Sweep::default() };
    let report = sweep(&what, || {});
    let failed: Vec<_> = report.failed.iter().map(|f| (f.seed, &f.failure.message)).collect();
    assert_eq!(failed, []);
    assert_eq!(report.missed(Aim::Clusters), Vec::<&str>::new());
}

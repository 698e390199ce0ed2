//! Tests that two clusters in one network stay apart when they reuse each other's addresses.

use sim::{
    aim::Aim,
    sweep::{Sweep, sweep},
};

#[test]
fn reused_addresses_neither_merge_nor_split_clusters() {
    let what = Sweep { aim: Aim::Clusters, seeds: 30, jobs: 2, ..Sweep::default() };
    let report = sweep(&what, || {});
    let failed: Vec<_> = report.failed.iter().map(|f| (f.seed, &f.failure.message)).collect();
    assert_eq!(failed, []);
    assert_eq!(report.missed(Aim::Clusters), Vec::<&str>::new());
}

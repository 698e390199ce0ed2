//! Tests of what failures mean on each side of a partition, and after a restart.

use crate::{
    catalog::{Body, RecordKey},
    membership::tests::*,
};

/// A cluster whose first hosts are the voters. Each host has a service.
fn cluster(hosts: usize, voters: usize) -> World {
    let mut w = World::joined(hosts);
    for i in 0..hosts {
        let changes = vec![(RecordKey::service("web").unwrap(), Body::new(vec![1]).ok())];
        w.command(i, Command::SetRecords { changes, replace: false }).unwrap();
        w.hosts[i].node.judge_view(Vec::new());
        w.hosts[i].node.set_voters((0..voters).map(id).collect());
    }
    w.run(secs(40));
    w
}

fn is_down(w: &World, at: usize, of: usize) -> bool {
    w.state(at, of) == Some(State::Failed) && w.hosts[at].node.standing(id(of)) == Standing::Certain
}

fn is_in_doubt(w: &World, at: usize) -> bool {
    w.hosts[at].node.in_doubt_since().is_some()
}

/// Runs for a minute, and asserts that host `at` never confirms another host as down.
fn run_without_verdict(w: &mut World, at: usize) {
    for _ in 0..1200 {
        w.run(ms(50));
        assert_eq!((0..w.hosts.len()).find(|of| is_down(w, at, *of)), None);
    }
}

#[test]
fn only_the_side_with_the_quorum_confirms_failures() {
    for first_cut_off in 2..9 {
        let mut w = cluster(9, 3);
        w.cut.extend(first_cut_off..9);
        run_without_verdict(&mut w, 8);
        assert!(is_in_doubt(&w, 8) && !is_in_doubt(&w, 0));
        assert_eq!(w.hosts[8].node.standing(id(0)), Standing::Silent);
        assert!((first_cut_off..9).all(|of| is_down(&w, 0, of)));
        w.cut.clear();
        run_without_verdict(&mut w, 8);
        assert!(!is_in_doubt(&w, 8));
    }
}

#[test]
fn an_exit_counts_at_once_also_in_doubt() {
    let mut w = cluster(16, 3);
    w.cut.extend(0..3);
    w.run(secs(30));
    w.kill(15);
    w.run(ms(310));
    assert!((3..15).all(|at| is_in_doubt(&w, at) && is_down(&w, at, 15)));
}

#[test]
fn most_members_judge_once_the_servers_have_exited() {
    let mut w = cluster(7, 3);
    (0..3).for_each(|server| w.kill(server));
    w.run(secs(30));
    w.cut.insert(6);
    w.run(secs(30));
    assert!(is_down(&w, 3, 6) && !is_in_doubt(&w, 3));
    assert!(!is_down(&w, 6, 3) && is_in_doubt(&w, 6));
}

#[test]
fn members_that_fall_silent_together_get_more_time_than_one_alone() {
    let mut w = cluster(9, 3);
    w.cut.insert(8);
    w.run(secs(4));
    assert!(is_down(&w, 0, 8));
    w.run(secs(60));
    w.cut.extend(5..8);
    w.run(secs(25));
    assert!((5..8).any(|of| w.hosts[0].node.standing(id(of)) == Standing::Silent));
    assert!(!is_in_doubt(&w, 0));
    w.run(secs(15));
    assert!((5..8).all(|of| is_down(&w, 0, of)));
}

#[test]
fn a_leave_starts_no_roll_call_while_failures_wait_for_their_time() {
    let mut w = cluster(9, 3);
    w.cut.extend(6..9);
    w.run(secs(20));
    assert!((6..9).any(|of| w.hosts[0].node.standing(id(of)) == Standing::Silent));
    let next_roll_call = |w: &World| w.hosts[0].node.judge.as_ref().unwrap().next_roll_call;
    let before = next_roll_call(&w);
    w.command(5, Command::Leave).unwrap();
    w.run(secs(2));
    assert_eq!((w.state(0, 5), next_roll_call(&w)), (Some(State::Left), before));
    w.run(secs(20));
    assert!((6..9).all(|of| is_down(&w, 0, of)));
}

#[test]
fn silence_counts_in_a_cluster_of_two() {
    let mut w = cluster(2, 1);
    w.cut.insert(0);
    w.run(secs(5));
    assert!(is_down(&w, 0, 1) && is_down(&w, 1, 0));
}

#[test]
fn a_failure_during_a_partition_is_confirmed_after_it() {
    let mut w = cluster(5, 1);
    w.cut.insert(4);
    w.kill(3);
    run_without_verdict(&mut w, 4);
    w.cut.clear();
    w.run(secs(10));
    assert!(is_down(&w, 4, 3) && !is_in_doubt(&w, 4));
}

#[test]
fn a_restart_without_a_network_brings_no_dead_member_back() {
    for (has_left, knowledge) in [(false, Knowledge::Complete), (true, Knowledge::Partial)] {
        let mut w = cluster(5, 1);
        w.kill(3);
        w.run(secs(15));
        let durable = Durable { left: has_left, ..w.hosts[4].node.cx.durable.clone() };
        let mut file = catalog::CatalogDecoder::default();
        file.push(&postcard::to_allocvec(&w.hosts[4].node.catalog().copy()).unwrap());
        w.catalogs.insert(id(4), (file.finish().unwrap(), Vec::new()));
        w.cut.insert(4);
        w.kill(4);
        w.restart(4, Config { durable, ..config(4) });
        w.hosts[4].node.judge_view((0..4).map(id).collect());
        w.hosts[4].node.set_voters(vec![id(0)]);
        assert_eq!(w.hosts[4].node.knowledge(), Knowledge::Starting);
        w.run(secs(3));
        assert_eq!(w.hosts[4].node.knowledge(), knowledge);
        assert!(is_in_doubt(&w, 4));
        if !has_left {
            assert_eq!(w.hosts[4].node.standing(id(2)), Standing::Silent);
            assert!(is_down(&w, 4, 3));
        }
    }
}

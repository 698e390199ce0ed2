//! Tests that two clusters stay apart. Hosts 0 to 2 form a production cluster, and the other hosts
//! a test cluster.

use crate::membership::tests::*;

fn server(i: usize) -> Config {
    Config { role: Role::Server { port: 8300, expect: 1, bootstrap: false }, ..config(i) }
}

fn old(c: Config) -> Config {
    Config { tuning: Arc::new(Tuning { protocol: (1, 4), ..Tuning::default() }), ..c }
}

/// A new agent at the address of host `i`.
fn newcomer(i: usize, c: Config) -> Config {
    Config { addr: addr(i), ..c }
}

fn auto_join(w: &mut World, i: usize, to: usize, is_fallback: bool) -> Result<usize, JoinError> {
    match w.command(i, Command::AutoJoin { addr: addr(to), is_fallback }) {
        Ok(CommandOutcome::Joining(id)) => w.join_result(i, id).unwrap(),
        other => panic!("{other:?}"),
    }
}

/// Two clusters of three. With `servers`, hosts 0 and 3 are bootstrapped.
fn two_clusters(servers: bool) -> World {
    let mut w =
        World::of((0..6).map(|i| if servers && i % 3 == 0 { server(i) } else { config(i) }));
    for (i, to) in [(1, 0), (2, 0), (4, 3), (5, 3)] {
        auto_join(&mut w, i, to, false).unwrap();
    }
    w.run(secs(12));
    w
}

/// Restarts a host with its disk.
fn reboot(w: &mut World, i: usize, c: Config) {
    let node = &w.hosts[i].node;
    let durable = node.cx.durable.clone();
    w.clusters.insert(durable.id, node.cluster().clone());
    w.kill(i);
    w.restart(i, Config { durable, ..c });
}

fn cluster_id(w: &World, i: usize) -> u64 {
    w.hosts[i].node.cluster().id().unwrap()
}

fn reports(w: &World, i: usize) -> usize {
    w.events(i, |e| matches!(e, Event::OtherCluster { .. }))
}

#[track_caller]
fn assert_apart(w: &World) {
    for (a, b) in [(0, 3), (1, 4), (3, 0), (4, 1)] {
        assert_eq!(w.state(a, b), None, "n{b} on n{a}");
        assert!(!w.hosts[a].node.cluster().has_any(&[cluster_id(w, b)]));
    }
}

#[test]
fn a_reused_address_merges_nothing_and_is_reported() {
    // A cloud may give the new host the old name, and an operator may keep the node ID.
    let same_name = Config { name: name(2), ..config(9) };
    for c in [config(9), same_name, config(2)] {
        for servers in [false, true] {
            let mut w = two_clusters(servers);
            w.kill(2);
            w.restart(2, newcomer(2, c.clone()));
            auto_join(&mut w, 2, 3, false).unwrap();
            w.run(secs(50));
            assert_apart(&w);
            assert_eq!((w.alive(0), w.alive(3)), (1, 3));
            assert!(w.count(2, Counter::DropCluster) > 0);
            assert!(reports(&w, 0) + reports(&w, 1) > 0);
            assert_eq!(reports(&w, 2), 1);
        }
    }
}

#[test]
fn a_lone_agent_at_a_reused_address_is_invited_only_under_the_old_name() {
    for (n, alive) in [(9, 0), (2, 2)] {
        let mut w = World::joined(3);
        w.kill(2);
        w.restart(2, newcomer(2, Config { name: name(n), ..config(9) }));
        w.run(secs(30));
        assert_eq!(w.alive(2), alive);
    }
}

#[test]
fn a_lone_bootstrapped_server_with_the_name_of_a_dead_client_stays_alone() {
    let mut w = two_clusters(true);
    w.kill(2);
    w.restart(2, newcomer(2, Config { name: name(2), ..server(9) }));
    w.run(secs(50));
    assert_eq!((w.alive(0), w.alive(2)), (1, 0));
}

#[test]
fn saved_peers_and_join_addresses_do_not_lead_into_another_cluster() {
    for servers in [false, true] {
        let mut w = two_clusters(servers);
        w.kill(2);
        w.restart(2, newcomer(2, config(9)));
        auto_join(&mut w, 2, 3, false).unwrap();
        w.pause(0);
        reboot(&mut w, 1, config(1));
        w.run(secs(10));
        for is_fallback in [false, true] {
            assert_eq!(auto_join(&mut w, 1, 2, is_fallback), Err(JoinError::OtherCluster));
        }
        w.resume(0);
        w.run(secs(20));
        assert_apart(&w);
        assert_eq!(w.state(1, 0), Some(State::Alive));
    }
}

#[test]
fn join_addresses_merge_forming_clusters_and_only_an_operator_bootstrapped_ones() {
    let mut w = two_clusters(false);
    auto_join(&mut w, 1, 4, false).unwrap();
    w.run(secs(2));
    assert!((0..6).all(|i| w.alive(i) == 5));

    let mut w = two_clusters(true);
    assert_eq!(auto_join(&mut w, 1, 4, false), Err(JoinError::OtherCluster));
    assert_eq!(auto_join(&mut w, 1, 3, true), Err(JoinError::OtherCluster));
    assert_apart(&w);
    w.join(1, 4).unwrap();
    w.run(secs(10));
    assert!((0..6).all(|i| w.alive(i) == 5 && cluster_id(&w, i) == cluster_id(&w, 0)));
}

#[test]
fn a_new_agent_with_addresses_of_two_clusters_does_not_connect_them() {
    let mut w = two_clusters(true);
    w.start(config(6));
    for to in [0, 3] {
        let join = Command::AutoJoin { addr: addr(to), is_fallback: false };
        w.pause(to);
        w.command(6, join).unwrap();
    }
    w.resume(0);
    w.resume(3);
    w.run(secs(60));
    assert_eq!(auto_join(&mut w, 6, 3, false), Err(JoinError::OtherCluster));
    assert_apart(&w);
    assert_eq!((w.alive(0), w.alive(3)), (3, 2));
}

#[test]
fn bootstrapped_servers_that_were_alone_join_each_other() {
    let mut w = World::of((0..2).map(server));
    w.run(secs(60));
    assert_eq!(auto_join(&mut w, 1, 0, false), Ok(1));
    assert_eq!(cluster_id(&w, 0), cluster_id(&w, 1));
}

#[test]
fn a_lone_server_refuses_another_cluster_just_after_its_restart() {
    let mut w = two_clusters(true);
    w.start(server(6));
    w.run(secs(12));
    let durable = w.hosts[6].node.cx.durable.clone();
    w.kill(6);
    w.restart(6, Config { durable, ..server(6) });
    assert_eq!(auto_join(&mut w, 1, 6, false), Err(JoinError::OtherCluster));
}

#[test]
fn a_join_for_one_node_is_refused_by_another() {
    let mut w = two_clusters(false);
    for (expected, is_admitted) in [(5, false), (4, true)] {
        let join = Command::JoinNode { addr: addr(4), id: config(expected).durable.id };
        let Ok(CommandOutcome::Joining(join)) = w.command(1, join) else { panic!() };
        assert_eq!(w.join_result(1, join).unwrap().is_ok(), is_admitted);
    }
}

#[test]
fn a_host_that_has_left_moves_without_its_old_cluster_id() {
    for servers in [false, true] {
        let mut w = two_clusters(servers);
        w.command(2, Command::Leave).unwrap();
        w.run(secs(2));
        reboot(&mut w, 2, config(2));
        assert_eq!(auto_join(&mut w, 2, 3, false), Err(JoinError::OtherCluster));
        if servers { auto_join(&mut w, 2, 3, true) } else { w.join(2, 3) }.unwrap();
        w.run(secs(30));
        assert_apart(&w);
        assert_eq!((w.alive(0), w.alive(3)), (1, 3));
    }
}

#[test]
fn clients_follow_a_server_that_has_lost_its_disk() {
    for has_old_name in [true, false] {
        let mut w = two_clusters(true);
        w.kill(0);
        w.cut = [1, 2].into();
        let name = name(if has_old_name { 0 } else { 9 });
        w.restart(0, newcomer(0, Config { name, ..server(9) }));
        // A new client joins the replaced server before the old clients reach it, so the two form a
        // cluster with a new ID.
        w.start(config(6));
        auto_join(&mut w, 6, 0, false).unwrap();
        w.run(secs(12));
        w.cut.clear();
        w.run(secs(30));
        if !has_old_name {
            assert_eq!(auto_join(&mut w, 1, 0, false), Err(JoinError::OtherCluster));
            auto_join(&mut w, 1, 0, true).unwrap();
            w.run(secs(5));
        }
        assert_eq!([0, 1, 2, 6].map(|i| w.alive(i)), [3; 4]);
    }
}

#[test]
fn a_client_forgets_its_former_server_once_it_has_returned_or_moved() {
    for has_moved in [false, true] {
        let mut w = two_clusters(true);
        let prune = |w: &mut World, server| {
            w.kill(server);
            w.run(secs(12));
            w.command(server + 1, Command::ForceLeave { name: name(server), prune: true }).unwrap();
            w.run(secs(12));
        };
        prune(&mut w, 3);
        w.command(2, Command::Leave).unwrap();
        w.run(secs(2));
        reboot(&mut w, 2, config(2));
        if has_moved { w.join(2, 4) } else { auto_join(&mut w, 2, 1, false) }.unwrap();
        w.run(secs(12));
        prune(&mut w, 0);
        w.restart(0, newcomer(0, Config { name: name(0), ..server(9) }));
        w.run(secs(12));
        assert_eq!(auto_join(&mut w, 2, 0, false), Err(JoinError::OtherCluster), "{has_moved}");
    }
}

#[test]
fn a_member_that_was_down_during_a_merge_is_recognized_by_the_old_id() {
    let mut w = two_clusters(true);
    w.kill(2);
    w.kill(5);
    w.join(0, 3).unwrap();
    w.run(secs(10));
    for i in [2, 5] {
        reboot(&mut w, i, config(i));
    }
    w.run(secs(15));
    assert!((0..6).all(|i| w.alive(i) == 5 && cluster_id(&w, i) == cluster_id(&w, 0)));
}

#[test]
fn parts_that_are_upgraded_during_a_partition_end_with_one_id() {
    let mut w = World::cluster((0..5).map(|i| old(config(i))));
    w.cut = [0, 1].into();
    for i in 0..4 {
        reboot(&mut w, i, config(i));
        w.run(secs(15));
    }
    assert_ne!(cluster_id(&w, 0), cluster_id(&w, 2));
    w.cut.clear();
    w.run(secs(20));
    assert!((0..5).all(|i| w.alive(i) == 4));
    assert!((0..4).all(|i| cluster_id(&w, i) == cluster_id(&w, 0) && reports(&w, i) == 0));
    assert_eq!(w.hosts[4].node.cluster().id(), None);
}

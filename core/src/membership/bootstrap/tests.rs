//! The bootstrap quorum on whole nodes. `bootstrap::model` tests all orders of messages.

use crate::{membership::tests::*, wire::BootstrapReport};

fn server(i: usize, expect: u8) -> Config {
    Config { role: Role::Server { port: 8300, expect, bootstrap: false }, ..config(i) }
}

/// Servers with these `expect` values that have all joined the first one.
fn servers(expects: &[u8]) -> World {
    let mut w = World::of(expects.iter().enumerate().map(|(i, expect)| server(i, *expect)));
    (1..expects.len()).for_each(|i| assert!(w.join(i, 0).is_ok()));
    w
}

fn add(w: &mut World, c: Config, to: usize) {
    w.start(c);
    w.join(w.hosts.len() - 1, to).unwrap();
}

fn status(w: &World, i: usize) -> &BootstrapStatus {
    w.hosts[i].node.bootstrap()
}

/// The quorum that a host knows: its ID, and the numbers of its voters.
fn quorum(w: &World, i: usize) -> Option<(ClusterId, Vec<u8>)> {
    let q = status(w, i).quorum.as_ref()?;
    Some((q.cluster, q.voters.iter().map(|v| v.id.as_bytes()[0]).collect()))
}

fn voters(w: &World, i: usize) -> Vec<u8> {
    quorum(w, i).map(|q| q.1).unwrap_or_default()
}

fn conflicts(w: &World, i: usize) -> Vec<BootstrapConflict> {
    let conflict = |e: &Event| match e {
        Event::BootstrapConflict { conflict, .. } => Some(*conflict),
        _ => None,
    };
    w.hosts[i].events.iter().filter_map(conflict).collect()
}

#[test]
fn the_expected_number_of_servers_agree_once_and_all_others_follow() {
    let mut w = servers(&[3, 3]);
    w.run(secs(2));
    let s = status(&w, 1);
    assert_eq!((s.state, s.missing, s.contact.len()), (BootstrapState::Waiting, 1, 2));
    add(&mut w, server(2, 3), 0);
    w.run(secs(1));
    let first = quorum(&w, 0);
    assert_eq!(voters(&w, 0), [0, 1, 2]);
    add(&mut w, server(3, 3), 0);
    add(&mut w, config(4), 0);
    w.run(secs(1));
    for i in 0..5 {
        assert_eq!((quorum(&w, i), status(&w, i).voter), (first.clone(), i < 3), "n{i}");
        assert_eq!(conflicts(&w, i), [], "n{i}");
    }
}

#[test]
fn a_single_server_is_a_quorum_within_half_a_second() {
    for (expect, bootstrap) in [(1, false), (0, true)] {
        let role = Role::Server { port: 8300, expect, bootstrap };
        let mut w = World::of([Config { role, ..config(0) }]);
        w.run(ms(500));
        assert_eq!(voters(&w, 0), [0]);
    }
    let refused = Node::new(server(1, 17), [1; 32], Instant::ZERO).err();
    assert_eq!(refused, Some(ConfigError::Expect(17)));
}

#[test]
fn servers_that_expect_another_number_are_not_counted_and_the_conflict_is_reported() {
    let mut w = servers(&[3, 3, 5]);
    w.run(secs(5));
    assert_eq!([0, 2].map(|i| status(&w, i).missing), [1, 4]);
    assert_eq!(conflicts(&w, 0), [BootstrapConflict::Expect { ours: 3, theirs: 5 }]);
    add(&mut w, server(3, 3), 1);
    w.run(secs(2));
    assert!((0..4).all(|i| voters(&w, i) == [0, 1, 3]));
}

#[test]
fn one_server_with_a_number_is_enough() {
    let mut w = servers(&[0, 0]);
    w.run(secs(2));
    assert_eq!(status(&w, 0).state, BootstrapState::Joining);
    add(&mut w, server(2, 3), 0);
    w.run(secs(2));
    assert!((0..3).all(|i| voters(&w, i) == [0, 1, 2]));
    // Servers with a `bootstrap_expect` value are preferred as voters.
    let mut w = servers(&[0, 3, 3, 3]);
    w.run(secs(3));
    assert!((0..4).all(|i| voters(&w, i) == [1, 2, 3]));
}

#[test]
fn older_servers_without_a_number_only_follow() {
    let old = |i, expect| {
        let tuning = Tuning { protocol: (1, 3), ..Tuning::default() };
        Config { tuning: tuning.into(), ..server(i, expect) }
    };
    let mut w = World::of([server(0, 3), server(1, 3), old(2, 0)]);
    (1..3).for_each(|i| assert!(w.join(i, 0).is_ok()));
    w.run(secs(3));
    assert_eq!((status(&w, 0).missing, w.hosts[0].node.bootstrap_memory().epoch), (1, 0));
    add(&mut w, server(3, 3), 0);
    w.run(secs(2));
    assert!((0..4).all(|i| voters(&w, i) == [0, 1, 3]));
}

#[test]
fn two_quorums_that_meet_stay_apart_and_report_the_conflict() {
    let mut w = World::of((0..6).map(|i| server(i, 3)));
    for (i, to) in [(1, 0), (2, 0), (4, 3), (5, 3)] {
        w.join(i, to).unwrap();
    }
    w.run(secs(2));
    let a = quorum(&w, 0).unwrap();
    let b = quorum(&w, 3).unwrap();
    w.join(0, 3).unwrap();
    w.run(secs(5));
    for i in 0..6 {
        let (own, other) = if i < 3 { (&a, &b) } else { (&b, &a) };
        let conflict = BootstrapConflict::Cluster { ours: own.0, theirs: other.0 };
        assert_eq!(quorum(&w, i).as_ref(), Some(own), "n{i}");
        assert_eq!(conflicts(&w, i), [conflict; 3], "n{i}");
    }
}

/// A server must ignore an old bootstrap report, because the report could contain a promise that
/// its sender has forgotten since.
#[test]
fn a_report_counts_only_with_a_recent_cookie_and_from_the_current_run() {
    for (recent, current) in [(false, true), (true, false), (true, true)] {
        let mut w = servers(&[3, 3]);
        w.run(secs(1));
        let node = &w.hosts[0].node;
        let sender = w.own(1);
        let asked = node.bootstrap.report(&node.cx, &node.members, sender.id, 0).cookie;
        let voter = Voter { id: sender.id, instance: 1, epoch: 0, addr: addr(1) };
        let voters = BoundedVec::new(vec![voter]).unwrap();
        let attempt = Attempt { cluster: ClusterId::from_random([7; 16]), voters };
        let stage = Stage::Final { attempt: attempt.into(), voter: true };
        let generation = sender.version.generation - u64::from(!current);
        let report = BootstrapReport {
            from: Sender { id: sender.id, version: version(generation, 0) },
            cookie: 1,
            echo: if recent { asked } else { asked ^ 1 },
            ask: false,
            memory: Memory { instance: 1, epoch: 0, stage },
        };
        w.send(0, addr(1), &[Message::BootstrapReport(report)]);
        w.drain();
        assert_eq!(quorum(&w, 0).is_some(), recent && current, "{recent} {current}");
    }
}

#[test]
fn a_server_with_a_restored_disk_makes_no_promise_but_follows_a_quorum() {
    let mut w = servers(&[3, 3]);
    w.run(secs(1));
    let old = w.hosts[1].node.cx.durable.clone();
    // The server runs three more times, and is then restored from the backup `old`.
    let later = Durable { generation: old.generation + 3, ..old.clone() };
    for durable in [later, old] {
        w.kill(1);
        w.restart(1, Config { durable, ..server(1, 3) });
        w.join(1, 0).unwrap();
        w.run(secs(1));
    }
    assert_eq!(status(&w, 1).state, BootstrapState::Stale);
    assert_eq!(conflicts(&w, 1), [BootstrapConflict::Stale]);
    add(&mut w, server(2, 3), 0);
    w.run(secs(2));
    assert_eq!((quorum(&w, 0), quorum(&w, 1)), (None, None));
    add(&mut w, server(3, 3), 0);
    w.run(secs(2));
    assert_eq!((voters(&w, 1), status(&w, 1).voter), (vec![0, 2, 3], false));
}

#[test]
fn a_server_that_stopped_answering_is_not_counted_even_before_it_is_suspected() {
    let mut w = servers(&[3, 3]);
    w.run(secs(2));
    w.hosts[1].process = Process::Dead;
    w.run(ms(1100));
    add(&mut w, server(2, 3), 0);
    w.run(ms(500));
    assert_eq!((status(&w, 0).state, status(&w, 0).missing), (BootstrapState::Waiting, 1));
    assert_eq!(w.hosts[0].node.bootstrap_memory().epoch, 0, "no attempt was made in vain");
}

#[test]
fn the_current_address_of_a_moved_voter_is_shown_at_once() {
    let mut w = servers(&[2, 2]);
    add(&mut w, config(2), 0);
    w.run(secs(3));
    w.command(1, Command::SetAddr(addr(9))).unwrap();
    w.run(secs(2));
    for i in 0..3 {
        let voters = &status(&w, i).quorum.as_ref().unwrap().voters;
        let shown: Vec<_> = voters.iter().map(|v| v.addr.ip()).collect();
        assert_eq!(shown, [addr(0).ip(), addr(9).ip()], "n{i}");
    }
}

#[test]
fn servers_agree_although_a_write_takes_longer_than_the_stall_timeout() {
    for times in [[0, 0, 2], [0, 2, 0], [2, 0, 0], [2, 2, 2], [1, 2, 3]] {
        let mut w = servers(&[3, 3, 3]);
        assert_eq!(quorum(&w, 0), None);
        w.write_times = times.map(secs).into_iter().enumerate().collect();
        w.run(secs(400));
        assert!((0..3).all(|i| voters(&w, i) == [0, 1, 2]), "{times:?}");
    }
}

#[test]
fn a_client_follows_new_servers_that_it_has_met_before_their_agreement() {
    let mut w = servers(&[1]);
    add(&mut w, config(1), 0);
    w.run(secs(3));
    assert_eq!(voters(&w, 1), [0]);
    w.kill(0);
    w.run(secs(3));
    add(&mut w, server(2, 2), 1);
    w.run(secs(2));
    add(&mut w, server(3, 2), 1);
    w.run(secs(4));
    assert_eq!(voters(&w, 1), [2, 3]);
}

#[test]
fn a_client_follows_a_server_that_returns_at_once_with_another_quorum() {
    let mut w = servers(&[1]);
    add(&mut w, config(1), 0);
    w.run(secs(3));
    let old = quorum(&w, 1);
    w.kill(0);
    let durable = Durable { generation: 9, ..Durable::new(id(0)) };
    w.restart(0, Config { durable, ..server(0, 1) });
    w.join(0, 1).unwrap();
    w.run(secs(3));
    assert_ne!(quorum(&w, 0), old);
    assert_eq!(quorum(&w, 1), quorum(&w, 0));
}

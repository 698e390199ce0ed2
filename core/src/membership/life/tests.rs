//! Starting, finding the cluster again, leaving, and removing members that are gone.

use alloc::collections::BTreeSet;

use super::{REJOIN_PARALLEL, SAVED_PEERS};
use crate::membership::tests::*;

fn force_leave(i: usize, prune: bool) -> Command {
    Command::ForceLeave { name: name(i), prune }
}

// ---- starting ----

#[test]
fn a_node_sends_nothing_before_its_generation_is_on_disk() {
    let mut node = Node::new(config(1), [1; 32], Instant::ZERO).unwrap();
    let p = node.poll_persist().unwrap();
    assert_eq!(p.state.generation, 1);
    node.command(Instant::ZERO, Command::Join { addr: addr(2) }).unwrap();
    let later = Instant::ZERO + secs(100);
    node.handle_timeout(later);
    node.handle_datagram(later, addr(2), &datagram("dc1", &[Message::Claim(forged(2))]));
    assert_eq!(node.poll_transmit(later, &mut Vec::new()), None);
    assert_eq!(node.poll_stream(), None);
    node.handle_persisted(later, p.token);
    assert!(matches!(node.poll_stream(), Some(StreamAction::Open { .. })), "the join begins");
    assert_eq!(node.local().record.version, version(1, 0));
}

#[test]
fn after_a_crash_a_node_finds_its_cluster_from_disk_but_not_after_a_leave() {
    for (leave, rejoin_after_leave, back) in
        [(false, false, true), (true, false, false), (true, true, true)]
    {
        let mut w = World::joined(4);
        if leave {
            w.command(2, Command::Leave).unwrap();
        }
        let durable = w.hosts[2].node.cx.durable.clone();
        assert_eq!((durable.left, durable.peers.len()), (leave, 3));
        w.kill(2);
        w.run(secs(10));
        // One of the saved peers is gone, too.
        w.kill(0);
        w.restart(2, Config { durable, rejoin_after_leave, ..config(2) });
        w.run(secs(5));
        assert_eq!(w.alive(2) == 2, back, "leave: {leave}, rejoin: {rejoin_after_leave}");
        assert_eq!(w.state(1, 2) == Some(State::Alive), back);
    }
}

#[test]
fn after_a_leave_only_a_failed_join_of_a_former_member_leads_to_the_other_ones() {
    for (target, is_back) in [(0, true), (4, false)] {
        let mut w = World::joined(4);
        w.start(config(4));
        w.command(2, Command::Leave).unwrap();
        let durable = w.hosts[2].node.cx.durable.clone();
        w.kill(2);
        w.kill(target);
        w.run(secs(10));
        w.restart(2, Config { durable, ..config(2) });
        w.join(2, target).unwrap_err();
        w.run(secs(5));
        assert_eq!(w.state(1, 2) == Some(State::Alive), is_back, "n{target}");
    }
}

#[test]
fn a_node_that_finds_no_former_member_takes_none_into_another_cluster() {
    let mut w = World::joined(3);
    w.start(config(3));
    w.command(2, Command::Leave).unwrap();
    let durable = w.hosts[2].node.cx.durable.clone();
    (0..3).for_each(|i| w.kill(i));
    w.restart(2, Config { durable, ..config(2) });
    w.join(2, 0).unwrap_err();
    w.run(secs(5));
    w.join(2, 3).unwrap();
    w.run(secs(5));
    assert_eq!([w.state(2, 0), w.state(2, 1), w.state(2, 3)], [None, None, Some(State::Alive)]);
}

/// A ping to the old process is lost. Repeating it would draw the new process into the cluster.
#[test]
fn a_node_that_leaves_and_starts_again_at_once_stays_out_of_the_cluster() {
    let mut w = World::joined(3);
    w.stop_probes();
    w.act(0, Action::Probe(id(2), Reason::Doubt));
    w.hosts[0].node.cx.datagrams.clear();
    w.command(2, Command::Leave).unwrap();
    let durable = w.hosts[2].node.cx.durable.clone();
    w.kill(2);
    w.restart(2, Config { durable, ..config(2) });
    w.run(secs(5));
    assert_eq!((w.alive(2), w.state(0, 2)), (0, Some(State::Left)));
}

#[test]
fn after_a_power_cut_a_member_that_does_not_come_back_is_listed_as_failed() {
    let mut w = World::joined(4);
    let saved: Vec<Durable> = w.hosts.iter().map(|h| h.node.cx.durable.clone()).collect();
    w.hosts.iter_mut().for_each(|h| h.process = Process::Dead);
    for (i, durable) in saved.into_iter().enumerate().take(3) {
        w.restart(i, Config { durable, ..config(i) });
    }
    w.run(secs(10));
    for i in 0..3 {
        assert_eq!((w.alive(i), w.state(i, 3)), (2, Some(State::Failed)), "n{i}");
        assert_eq!(w.member(i, 3).unwrap().record.name, name(3));
    }
    // The missing member can still come back later.
    w.restart(3, Config { durable: Durable { generation: 1, ..Durable::new(id(3)) }, ..config(3) });
    w.run(secs(30));
    assert!((0..4).all(|i| w.alive(i) == 3));
}

#[test]
fn a_node_that_starts_before_its_network_reports_no_failure_to_others() {
    let mut w = World::joined(4);
    w.kill(3);
    w.run(secs(2));
    let durable = w.hosts[3].node.cx.durable.clone();
    w.cut = [3].into();
    w.restart(3, Config { durable, ..config(3) });
    w.run(secs(20));
    assert!((0..3).all(|i| w.state(3, i) == Some(State::Failed)));
    w.hosts.iter_mut().for_each(|h| h.events.clear());
    w.cut.clear();
    w.run(secs(20));
    for i in 0..4 {
        assert_eq!(w.alive(i), 3, "n{i}");
        assert_eq!(w.events(i, |e| matches!(e, Event::Failed { .. })), 0, "n{i}");
    }
}

/// A node that has started with a full list of saved peers, and has then heard of a live member.
fn with_saved_peers(seed: u8) -> Node {
    let peers = (50..50 + SAVED_PEERS).map(|i| forged(i).record).collect();
    let durable = Durable { peers: BoundedVec::truncated(peers).into(), ..Durable::new(id(0)) };
    let mut node = Node::new(Config { durable, ..config(0) }, [seed; 32], Instant::ZERO).unwrap();
    let token = node.poll_persist().unwrap().token;
    node.handle_persisted(Instant::ZERO, token);
    node.learn(&Packed::new(forged(1)), Origin::Own);
    node
}

/// The saved peers to which a node opens streams up to the time `until`. None of them answers.
fn contacted(node: &mut Node, until: Duration) -> BTreeSet<SocketAddr> {
    while let Some(at) = node.poll_timeout().filter(|at| *at <= Instant::ZERO + until) {
        node.handle_timeout(at);
    }
    let opened = |action| match action {
        StreamAction::Open { to, .. } if to != addr(1) => Some(to),
        _ => None,
    };
    core::iter::from_fn(|| node.poll_stream()).filter_map(opened).collect()
}

#[test]
fn nodes_with_the_same_saved_peers_contact_different_ones_first() {
    let first = (0..4).flat_map(|seed| contacted(&mut with_saved_peers(seed), Duration::ZERO));
    assert!(BTreeSet::from_iter(first).len() > REJOIN_PARALLEL);
}

#[test]
fn contacting_saved_peers_in_turn_causes_no_write() {
    let mut node = with_saved_peers(0);
    for is_first in [true, false, false] {
        node.life.save_peers(&mut node.cx, &node.members);
        assert_eq!(node.poll_persist().is_some(), is_first);
        node.life.on_rejoin_timer(&mut node.cx, &node.members);
    }
}

#[test]
fn a_node_that_leaves_contacts_no_further_saved_peers() {
    for leaves in [false, true] {
        let mut node = with_saved_peers(0);
        let first = contacted(&mut node, ms(600));
        if leaves {
            node.command(Instant::ZERO + ms(600), Command::Leave).unwrap();
        }
        assert_eq!(contacted(&mut node, secs(2)).is_subset(&first), leaves);
    }
}

#[test]
fn both_sides_of_a_partition_find_each_other_again() {
    let mut w = World::joined(8);
    w.cut.extend(0..3);
    w.run(secs(600));
    assert_eq!((w.alive(0), w.alive(7)), (2, 4));
    w.cut.clear();
    w.run(secs(30));
    assert!((0..8).all(|i| w.alive(i) == 7));
}

#[test]
fn each_failed_member_is_contacted_about_twice_per_interval() {
    let mut w = World::joined(20);
    w.cut.insert(19);
    w.run(secs(60));
    w.sent.clear();
    let interval = Tuning::default().reconnect_interval;
    w.run(interval * 40);
    // Each attempt to reconnect sends six pings: one and five repeats.
    let contacts = (0..19).map(|from| w.sent(from, 19, "Ping")).sum::<usize>() / 6;
    assert!((45..=115).contains(&contacts), "{contacts} contacts in 40 intervals");
}

// ---- leaving ----

#[test]
fn a_leave_waits_for_confirmations_and_is_never_reported_as_a_failure() {
    let mut w = World::joined(6);
    w.hosts[2].node.command(w.now, Command::Leave).unwrap();
    let state = |w: &World| w.hosts[2].node.local().state;
    assert_eq!(state(&w), LocalState::Leaving);
    // Drop the first `Leave` messages, so that the node has to repeat them.
    w.discard_output(2);
    w.run(ms(200));
    assert_eq!(state(&w), LocalState::Left);
    let finished = |e: &Event| match e {
        Event::LeaveFinished { confirmed } => Some(*confirmed),
        _ => None,
    };
    assert!(w.hosts[2].events.iter().find_map(finished) >= Some(3));
    assert_eq!(w.command(2, Command::Leave), Err(CommandError::Leaving));
    w.kill(2);
    w.run(secs(20));
    for i in [0, 1, 3, 4, 5] {
        assert_eq!(w.state(i, 2), Some(State::Left), "n{i}");
        assert_eq!(w.events(i, |e| matches!(e, Event::Failed { .. })), 0, "n{i}");
    }
    assert_eq!((w.total(Counter::Suspicions), w.total(Counter::WatchesBroken)), (0, 0));
}

#[test]
fn a_leave_that_nobody_can_confirm_ends_in_time() {
    let mut w = World::joined(3);
    w.cut.insert(0);
    w.command(0, Command::Leave).unwrap();
    w.run(ms(850));
    assert_eq!(w.hosts[0].node.local().state, LocalState::Leaving);
    w.run(ms(50));
    assert!(w.hosts[0].events.contains(&Event::LeaveFinished { confirmed: 0 }));
    assert_eq!(w.hosts[0].node.poll_timeout(), None, "nothing is left to do");
    let mut alone = World::new(1);
    alone.command(0, Command::Leave).unwrap();
    assert!(alone.hosts[0].events.contains(&Event::LeaveFinished { confirmed: 0 }));
}

#[test]
fn force_leave_marks_a_failed_member_as_left_and_prune_removes_it_everywhere() {
    let mut w = World::joined(4);
    w.kill(3);
    w.run(secs(1));
    w.command(0, force_leave(3, false)).unwrap();
    w.run(secs(1));
    assert!((0..3).all(|i| w.state(i, 3) == Some(State::Left)));
    w.command(0, force_leave(3, true)).unwrap();
    w.run(secs(5));
    assert!((0..3).all(|i| w.state(i, 3).is_none()));
    assert_eq!(w.command(0, force_leave(9, false)), Err(CommandError::UnknownMember(name(9))));
    assert_eq!(w.command(0, force_leave(0, false)), Err(CommandError::Myself(name(0))));
}

#[test]
fn a_member_that_was_forced_to_leave_does_not_return_after_a_crash() {
    for prune in [false, true] {
        let mut w = World::joined(2);
        w.kill(1);
        w.run(secs(30));
        w.command(0, force_leave(1, prune)).unwrap();
        w.run(ms(10));
        let durable = w.hosts[0].node.cx.durable.clone();
        w.kill(0);
        w.restart(0, Config { durable, ..config(0) });
        w.run(secs(5));
        assert_eq!(w.state(0, 1), None, "prune: {prune}");
    }
}

#[test]
fn a_live_member_refutes_force_leave() {
    for (n, prune) in [(2, false), (2, true), (5, false), (5, true)] {
        let mut w = World::joined(n);
        w.command(0, force_leave(1, prune)).unwrap();
        w.run(secs(5));
        assert!((0..n).all(|i| w.alive(i) == n - 1), "{n} members, prune: {prune}");
        assert_eq!(w.own(1).version.generation, 2);
    }
}

// ---- removing members ----

#[test]
fn a_node_that_has_reaped_all_members_finds_them_again_after_a_restart() {
    let tuning = Arc::new(Tuning { reconnect_timeout: secs(30), ..Tuning::default() });
    let impatient = |i| Config { tuning: Arc::clone(&tuning), ..config(i) };
    let mut w = World::cluster((0..3).map(impatient));
    w.cut.insert(2);
    w.run(secs(120));
    assert_eq!((w.state(2, 0), w.state(0, 2)), (None, None));
    w.cut.clear();
    let durable = w.hosts[2].node.cx.durable.clone();
    w.kill(2);
    w.restart(2, Config { durable, ..impatient(2) });
    w.run(secs(10));
    assert_eq!(w.alive(2), 2);
}

#[test]
fn members_are_removed_when_they_have_been_gone_for_long_and_old_claims_do_not_return_them() {
    let configs = (0..5).map(|i| {
        let mut c = config(i);
        let t = Arc::make_mut(&mut c.tuning);
        t.reconnect_timeout = secs(40);
        t.tombstone_timeout = secs(20);
        c
    });
    let mut w = World::cluster(configs);
    let old = w.claim(3, Statement::Alive);
    w.kill(3);
    w.command(4, Command::Leave).unwrap();
    w.run(secs(15));
    assert_eq!([3, 4].map(|i| w.state(0, i)), [Some(State::Failed), Some(State::Left)]);
    w.run(secs(15));
    assert_eq!([3, 4].map(|i| w.state(0, i)), [Some(State::Failed), None]);
    w.run(secs(25));
    assert!((0..3).all(|i| w.hosts[i].node.members().count() == 2));
    assert_eq!(w.events(0, |e| matches!(e, Event::Reaped { .. })), 2);
    w.learn(0, old, Origin::Datagram(addr(1)));
    assert_eq!(w.state(0, 3), None);
}

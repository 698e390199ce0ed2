//! How fast a lost member is noticed, and what must never be mistaken for one.

use std::collections::BTreeSet;

use super::{NotMe, Outgoing};
use crate::{
    membership::tests::*,
    wire::{Ack, Cookie, Nack, NackReason, ProbeRequest},
};

fn is_failed(e: &Event) -> bool {
    matches!(e, Event::Failed { .. })
}

fn suspicion(by: usize, evidence: Evidence, confirmations: u8) -> Statement {
    Statement::Suspect { by: id(by), evidence, confirmations }
}

/// Has n0 probe a host, and returns the cookie of the ping.
fn probe(w: &mut World, of: usize) -> Cookie {
    w.act(0, Action::Probe(id(of), Reason::Doubt));
    let cookie = |(_, o): &(_, Outgoing)| match o {
        Outgoing::Ping { target, cookie, .. } if *target == id(of) => Some(*cookie),
        _ => None,
    };
    w.hosts[0].node.cx.datagrams.iter().find_map(cookie).expect("no ping")
}

/// Time until n0 declares another host failed, in steps of 50 ms.
fn time_to_failure(w: &mut World, of: usize) -> Duration {
    let start = w.now;
    while w.state(0, of) != Some(State::Failed) {
        assert!(w.now.since(start) < secs(600), "n{of} is never declared failed");
        w.run(ms(50));
    }
    w.now.since(start)
}

#[test]
fn silence_at_the_former_address_of_a_member_raises_no_suspicion() {
    for (address, suspicions) in [(addr(1), 1), (addr(2), 0)] {
        let mut w = World::joined(3);
        let cookie = probe(&mut w, 1);
        let record = Arc::new(Record { addr: address, ..record(1, version(2, 0)) });
        w.learn(0, Claim { record, statement: Statement::Alive }, Origin::Own);
        let node = &mut w.hosts[0].node;
        node.detect.on_probe_end(&mut node.cx, &node.members, cookie);
        assert_eq!(w.count(0, Counter::Suspicions), suspicions);
    }
}

// ---- lost members ----

#[test]
fn a_killed_process_is_failed_everywhere_within_400_ms_and_returns_when_it_restarts() {
    for n in [2, 6] {
        let mut w = World::joined(n);
        w.stop_probes();
        w.kill(1);
        w.run(ms(400));
        for i in (0..n).filter(|i| *i != 1) {
            assert_eq!(w.state(i, 1), Some(State::Failed), "n{i} of {n}");
        }
        let mut c = config(1);
        c.durable.generation = 1;
        let peer = record(0, version(1, 0)).into();
        c.durable.peers = Arc::new(BoundedVec::truncated(vec![peer]));
        w.restart(1, c);
        w.run(secs(1));
        assert!((0..n).all(|i| w.alive(i) == n - 1), "{n}");
    }
}

#[test]
fn a_host_that_loses_power_is_failed_everywhere_within_five_seconds() {
    let mut w = World::joined(8);
    w.cut.insert(3);
    w.run(secs(5));
    for i in (0..8).filter(|i| *i != 3) {
        assert_eq!((w.state(i, 3), w.alive(i)), (Some(State::Failed), 6), "n{i}");
    }
}

#[test]
fn another_process_at_the_address_of_a_member_shows_that_the_member_is_gone() {
    let mut w = World::joined(4);
    w.hosts[1].process = Process::Dead;
    w.start(Config { addr: addr(1), ..config(9) });
    w.act(0, Action::Probe(id(1), Reason::Doubt));
    w.drain();
    assert_eq!(w.state(0, 1), Some(State::Suspect));
    w.run(ms(350));
    assert_eq!(w.state(0, 1), Some(State::Failed));
}

#[test]
fn confirmations_by_other_members_shorten_a_suspicion() {
    let timeout = |others: usize| {
        let mut w = World::joined(6);
        w.stop_probes();
        w.cut.insert(5);
        for by in 1..=1 + others {
            let claim = w.claim(5, suspicion(by, Evidence::Unreachable, 0));
            w.learn(0, claim, Origin::Datagram(addr(by)));
        }
        // Cut off the other members, so that none of them declares the failure before n0.
        w.cut.extend(1..5);
        time_to_failure(&mut w, 5).as_millis()
    };
    let all = [0, 1, 2, 3].map(timeout);
    assert!(all[0] > all[1], "{all:?}");
    assert_eq!(all[1..], [2450, 1500, 1500]);
}

#[test]
fn a_slow_node_waits_longer_for_answers() {
    let mut w = World::joined(4);
    w.stop_probes();
    w.cut.insert(3);
    w.hosts[0].node.cx.stats.awareness = 3;
    let before = w.count(0, Counter::ProbesLate);
    w.act(0, Action::Probe(id(3), Reason::Doubt));
    w.run(ms(1950));
    assert_eq!(w.count(0, Counter::ProbesLate), before, "four times half a second");
    w.run(ms(100));
    assert_eq!(w.count(0, Counter::ProbesLate), before + 1);
}

// ---- members that only seem to be lost ----

#[test]
fn a_process_that_is_paused_for_ten_seconds_is_suspected_but_not_failed() {
    let mut w = World::joined(5);
    w.pause(2);
    w.run(secs(10));
    assert!([0, 1, 3, 4].iter().all(|i| w.state(*i, 2) == Some(State::Suspect)));
    w.resume(2);
    w.run(secs(5));
    assert_eq!((w.count(2, Counter::Pauses), w.count(2, Counter::Suspicions)), (1, 0));
    for i in 0..5 {
        assert_eq!((w.alive(i), w.events(i, is_failed)), (4, 0), "n{i}");
    }
}

/// n0 is paused while it suspects another member, whose refutation waits in n0's socket.
#[test]
fn deadlines_that_pass_during_a_pause_do_not_cause_a_failure() {
    // The first pause is below `pause_threshold`, so it extends deadlines but is not counted as a
    // pause.
    for (pause, pauses) in [(1600, 0), (3500, 1), (20_000, 1)] {
        let mut w = World::joined(5);
        Arc::make_mut(&mut w.hosts[0].node.cx.config.tuning).pause_threshold = secs(3);
        let claim = w.claim(1, suspicion(2, Evidence::Unreachable, 2));
        w.learn(0, claim, Origin::Own);
        w.discard_output(0);
        w.now = w.now + ms(pause);
        let now = w.now;
        w.hosts[0].node.handle_timeout(now);
        assert_eq!(w.state(0, 1), Some(State::Suspect), "after {pause} ms");
        assert_eq!(w.count(0, Counter::Pauses), pauses, "after {pause} ms");
        w.run(secs(5));
        assert_eq!((w.alive(0), w.events(0, is_failed)), (4, 0), "after {pause} ms");
    }
}

#[test]
fn a_node_that_is_always_late_still_finds_out_who_is_gone() {
    for late in [ms(1400), ms(1600)] {
        let mut w = World::joined(3);
        w.hosts[1].process = Process::Dead;
        w.hosts[2].process = Process::Dead;
        let start = w.now;
        while w.state(0, 1) != Some(State::Failed) {
            assert!(w.now.since(start) < secs(300), "late by {late:?}");
            w.now = w.hosts[0].node.poll_timeout().unwrap() + late;
            let now = w.now;
            w.hosts[0].node.handle_timeout(now);
            w.drain();
        }
    }
}

/// After a long pause, a node is probably suspected and has little time to refute that.
#[test]
fn after_a_long_pause_a_node_says_that_it_is_alive_before_it_reads() {
    for (pause, bytes, incarnation) in [
        (2900, datagram("dc1", &[]), 0),
        (3100, datagram("dc1", &[]), 1),
        (3100, b"not from a member".to_vec(), 0),
    ] {
        let mut w = World::joined(3);
        w.now = w.hosts[1].node.poll_timeout().unwrap() + ms(pause);
        let now = w.now;
        w.hosts[1].node.handle_datagram(now, addr(0), &bytes);
        assert_eq!(w.own(1).version.incarnation, incarnation, "{pause} ms");
        w.hosts[1].node.handle_timeout(now);
        assert_eq!(w.count(1, Counter::Pauses), 1, "{pause} ms");
    }
}

#[test]
fn a_lost_ping_is_repeated_before_helpers_are_asked() {
    let mut w = World::joined(2);
    w.stop_probes();
    w.act(0, Action::Probe(id(1), Reason::Doubt));
    w.hosts[0].node.cx.datagrams.clear();
    w.run(ms(400));
    assert!(!w.hosts[0].node.detect.probes.is_probed(id(1)));
    assert_eq!(w.count(0, Counter::ProbesLate), 0);
}

/// The host may refuse connections for a moment while a process restarts.
#[test]
fn one_refused_connection_proves_nothing_but_a_helper_can_confirm_it() {
    let mut w = World::joined(4);
    w.stop_probes();
    let cookie = probe(&mut w, 1);
    let now = w.now;
    let node = &mut w.hosts[0].node;
    node.detect.probes.on_late(&mut node.cx, &node.members, cookie);
    while let Some(action) = node.poll_stream() {
        if let StreamAction::Open { id, .. } = action {
            node.handle_stream(now, id, StreamEvent::Failed(StreamError::Refused));
        }
    }
    assert_eq!(w.state(0, 1), Some(State::Alive));
    let nack = |by, reason| Message::Nack(Nack { cookie, from: id(by), reason });
    w.send(0, addr(2), &[nack(2, NackReason::Unreachable), nack(9, NackReason::Refused)]);
    assert_eq!(w.state(0, 1), Some(State::Alive), "n9 was not asked");
    w.send(0, addr(3), &[nack(3, NackReason::Refused)]);
    assert_eq!(w.state(0, 1), Some(State::Suspect));
}

#[test]
fn a_member_that_missed_a_refutation_probes_once_more_before_it_declares_a_failure() {
    let mut w = World::joined(5);
    w.stop_probes();
    let claim = w.claim(1, suspicion(2, Evidence::Unreachable, 2));
    w.learn(0, claim, Origin::Own);
    w.discard_output(0);
    // Keep n0 from comparing member lists, so that only the final probe can bring the refutation.
    w.hosts[0].node.cx.timers.stop(Timer::Settle);
    w.run(secs(6));
    assert_eq!((w.state(0, 1), w.events(0, is_failed)), (Some(State::Alive), 0));
}

#[test]
fn one_ping_is_enough_for_two_members_that_list_each_other_as_failed() {
    let mut w = World::joined(2);
    w.stop_probes();
    for (at, of) in [(0, 1), (1, 0)] {
        let failed = w.claim(of, Statement::Failed { by: id(9) });
        w.learn(at, failed, Origin::Own);
        w.discard_output(at);
    }
    w.act(0, Action::Raise);
    w.discard_output(0);
    w.act(0, Action::Probe(id(1), Reason::Contact));
    w.drain();
    assert_eq!((w.state(0, 1), w.state(1, 0)), (Some(State::Alive), Some(State::Alive)));
}

#[test]
fn what_an_isolated_node_believed_does_no_harm_when_it_is_back() {
    let mut w = World::joined(8);
    w.cut.insert(0);
    w.run(secs(30));
    assert_eq!(w.alive(0), 0);
    w.cut.clear();
    w.run(secs(30));
    for i in 0..8 {
        assert_eq!(w.alive(i), 7, "n{i}");
        let others = |e: &Event| matches!(e, Event::Failed { record } if record.id != id(0));
        assert!(i == 0 || w.events(i, others) == 0, "n{i} lost a member that was never away");
    }
}

/// A firewall between two hosts drops UDP.
#[test]
fn a_member_that_only_others_reach_is_reported_as_degraded_and_not_as_failed() {
    let mut w = World::joined(5);
    let reported = |w: &World, want| {
        w.events(0, |e| {
            matches!(e, Event::Degraded { record, degraded }
            if record.id == id(1) && *degraded == want)
        })
    };
    w.firewall = Some((0, 1));
    w.run(secs(60));
    assert_eq!((reported(&w, true), reported(&w, false)), (1, 0));
    assert!(w.hosts[0].node.degraded().eq([id(1)]));
    w.firewall = None;
    w.run(secs(60));
    assert_eq!((reported(&w, true), reported(&w, false)), (1, 1));
    assert_eq!(w.hosts[0].node.degraded().count(), 0);
    assert!((0..5).all(|i| w.alive(i) == 4 && w.events(i, is_failed) == 0));
}

// ---- probes and helpers ----

#[test]
fn an_idle_member_sends_a_heartbeat_per_second_and_half_as_many_pings() {
    let mut w = World::joined(12);
    w.run(secs(30));
    w.sent.clear();
    w.run(secs(66));
    let observers = observers(&w, 0);
    for i in 1..12 {
        let heartbeats = if observers.contains(&id(i)) { 22 } else { 0 };
        assert_eq!((w.sent(0, i, "Heartbeat"), w.sent(0, i, "Ping")), (heartbeats, 3), "to n{i}");
    }
    // Only pings come with a `ClusterStamp`, the message that identifies the sender's cluster.
    assert_eq!(w.sent.extract_if(.., |s| s.2 == "ClusterStamp").count(), 12 * 33);
    assert_eq!(w.sent.len(), 12 * 66 * 2, "with the acks, each sends two packets per second");
}

#[test]
fn older_observers_are_pinged_instead() {
    let mut old = config(1);
    Arc::make_mut(&mut old.tuning).protocol = (1, 3);
    let mut w = World::cluster([config(0), old]);
    w.sent.clear();
    w.run(secs(30));
    assert_eq!((w.sent(0, 1, "Heartbeat"), w.sent(1, 0, "Heartbeat")), (0, 0));
    assert!(w.sent(0, 1, "Ping") >= 30);
}

#[test]
fn a_missing_heartbeat_is_no_failure_while_helpers_reach_the_member() {
    let mut w = World::joined(4);
    w.firewall = Some((0, 1));
    w.run(secs(30));
    assert_eq!(w.total(Counter::Suspicions), 0);
    assert!(w.count(1, Counter::ProbesRescued) > 0);
}

#[test]
fn an_answer_counts_only_with_the_cookie_of_its_probe() {
    let mut w = World::joined(3);
    w.stop_probes();
    w.cut.insert(2);
    let cookie = probe(&mut w, 2);
    let ack = |cookie| Message::Ack(Ack { cookie, version: version(1, 0), root: 0 });
    w.send(0, addr(2), &[ack(0), ack(cookie ^ 2), ack(cookie.wrapping_add(2)), ack(u64::MAX)]);
    assert!(w.hosts[0].node.detect.probes.is_probed(id(2)));
    assert_eq!(w.count(0, Counter::StrayReply), 4);
    // An ack with the cookie's lowest bit set is valid, because that bit marks a repeated ping.
    w.send(0, addr(2), &[ack(cookie | 1)]);
    assert!(!w.hosts[0].node.detect.probes.is_probed(id(2)));
    let all: BTreeSet<u64> = (0..100).map(|_| w.hosts[0].node.cx.rng.u64() >> 32).collect();
    assert!(all.len() > 95, "cookies can be guessed");
}

#[test]
fn helpers_probe_for_members_only_and_up_to_a_limit() {
    let mut w = World::joined(3);
    w.cut.insert(2);
    let request = |cookie, from| {
        let from = Sender { id: id(from), version: version(1, 0) };
        let target = id(2);
        let addr = addr(2);
        Message::ProbeRequest(ProbeRequest { cookie, from, target, addr, budget_ms: 1000 })
    };
    w.send(0, addr(9), &[request(1, 9)]);
    w.send(0, addr(9), &[request(1, 1)]);
    assert_eq!((w.count(0, Counter::Relays), w.count(0, Counter::RelaysDropped)), (0, 2));
    let limit = Limits::default().relays as u64;
    (0..limit + 3).for_each(|cookie| w.send(0, addr(1), &[request(cookie, 1)]));
    assert_eq!((w.count(0, Counter::Relays), w.count(0, Counter::RelaysDropped)), (limit, 5));
}

/// Pings are not repeated here, because each packet makes a slow process slower.
#[test]
fn a_process_that_accepts_connections_but_does_not_answer_gets_few_pings() {
    let mut w = World::joined(3);
    w.stop_probes();
    w.pause(1);
    w.sent.clear();
    w.act(0, Action::Probe(id(1), Reason::Doubt));
    w.run(ms(510));
    let before = w.sent(0, 1, "Ping");
    assert_eq!((before, w.sent(2, 1, "Ping")), (4, 1));
    w.run(ms(480));
    assert_eq!((w.sent(0, 1, "Ping"), w.sent(2, 1, "Ping")), (before, 1));
}

#[test]
fn a_ping_for_another_member_is_answered_with_the_name_of_the_receiver() {
    let mut w = World::joined(2);
    w.sent.clear();
    let from = Sender { id: id(1), version: version(1, 0) };
    let target = wire::Mark::new(8, id(7));
    w.send(0, addr(1), &[Message::Ping(wire::Ping { cookie: 8, from, target, root: 0 })]);
    w.drain();
    assert_eq!((w.count(0, Counter::WrongTarget), w.sent(0, 1, "NotMe")), (1, 1));
    // A `NotMe` that answers no running probe is ignored.
    w.send(0, addr(1), &[Message::NotMe(NotMe { cookie: 8, from })]);
    assert_eq!(w.alive(0), 1);
}

// ---- liveness connections ----

fn observers(w: &World, i: usize) -> Vec<NodeId> {
    w.hosts[i].node.observers().collect()
}

#[test]
fn each_member_has_three_observers_and_a_change_replaces_only_the_one_that_left() {
    for n in [2, 3, 12] {
        let w = World::joined(n);
        assert!((0..n).all(|i| observers(&w, i).len() == 3.min(n - 1)), "{n}");
    }
    let mut w = World::joined(12);
    let before = observers(&w, 0);
    w.command(usize::from(before[0].as_bytes()[0]), Command::Leave).unwrap();
    w.run(secs(5));
    let after = observers(&w, 0);
    assert_eq!((after.len(), after.contains(&before[0])), (3, false));
    assert!(before[1..].iter().all(|o| after.contains(o)), "{before:?} {after:?}");
}

#[test]
fn broken_connections_of_a_live_member_prove_nothing_and_are_replaced() {
    let mut w = World::joined(5);
    let ends: Vec<End> = w.peers.keys().filter(|end| end.0 == 0).copied().collect();
    assert!(ends.len() >= 3);
    for end in ends {
        let reset = StreamEvent::Failed(StreamError::Reset);
        w.end_stream(end, reset);
        w.hosts[0].node.handle_stream(w.now, end.1, reset);
    }
    assert!(w.total(Counter::WatchesBroken) >= 6);
    w.run(secs(5));
    assert_eq!(w.total(Counter::Suspicions), 0);
    assert!((0..5).all(|i| observers(&w, i).len() == 3 && w.alive(i) == 4));
}

/// The kernel of a process that exits closes its sockets one by one. The probe connects before the
/// listener is closed, and is reset with it.
#[test]
fn a_connection_that_is_reset_while_a_process_exits_is_opened_once_more() {
    let mut w = World::joined(2);
    let liveness = w.peers.keys().find(|end| end.0 == 0).unwrap().1;
    w.hosts[1].process = Process::Dead;
    let now = w.now;
    let node = &mut w.hosts[0].node;
    let opened = |node: &mut Node| {
        let mut actions = core::iter::from_fn(|| node.poll_stream());
        actions.find_map(|a| match a {
            StreamAction::Open { id, .. } => Some(id),
            _ => None,
        })
    };
    node.handle_stream(now, liveness, StreamEvent::Finished);
    let first = opened(node).expect("it is probed at once");
    node.handle_stream(now, first, StreamEvent::Connected);
    node.handle_stream(now, first, StreamEvent::Failed(StreamError::Reset));
    let second = opened(node).expect("it is probed once more");
    node.handle_stream(now, second, StreamEvent::Failed(StreamError::Refused));
    assert_eq!(w.state(0, 1), Some(State::Suspect));
}

#[test]
fn a_liveness_connection_without_keep_alives_is_replaced_and_nobody_is_suspected() {
    let mut w = World::joined(2);
    let silent = *w.peers.keys().find(|end| end.0 == 0 && end.1.is_accepted()).unwrap();
    // Nothing that n1 says on the open streams arrives any more.
    w.peers.clear();
    w.run(secs(100));
    assert!(w.hosts[0].node.cx.streams.contains_key(&silent.1), "one keep-alive may be late");
    w.run(secs(100));
    assert!(!w.hosts[0].node.cx.streams.contains_key(&silent.1));
    assert_eq!((observers(&w, 1).len(), w.alive(0), w.total(Counter::Suspicions)), (1, 1, 0));
}

#[test]
fn a_member_that_observes_enough_others_refuses_more_and_is_asked_rarely() {
    let mut c = config(3);
    Arc::make_mut(&mut c.limits).watched = 1;
    let mut w = World::cluster([config(0), config(1), config(2), c]);
    w.run(secs(30));
    let refused = w.count(3, Counter::WatchesRefused);
    w.run(secs(60));
    let more = w.count(3, Counter::WatchesRefused) - refused;
    assert!((4..=12).contains(&more), "two members asked {more} times in a minute");
    assert_eq!((0..3).filter(|i| observers(&w, *i).contains(&id(3))).count(), 1);
}

// ---- exits ----

#[test]
fn an_exit_counts_at_once_although_all_helpers_are_gone() {
    let mut w = World::joined(4);
    w.stop_probes();
    w.cut.extend([2, 3]);
    w.kill(1);
    assert!(time_to_failure(&mut w, 1) <= ms(350));
}

#[test]
fn an_exit_ends_the_long_suspicion_of_a_flapping_member() {
    let mut w = World::joined(4);
    w.stop_probes();
    w.cut.extend(1..4);
    let now = w.now;
    for _ in 0..6 {
        w.hosts[0].node.detect.suspicions.history.came_back(now, id(1));
    }
    let refused = w.claim(1, suspicion(2, Evidence::Refused, 1));
    w.learn(0, refused, Origin::Datagram(addr(2)));
    w.run(secs(1));
    assert_eq!(w.state(0, 1), Some(State::Suspect));
    let exited = w.claim(1, suspicion(2, Evidence::Refused, Statement::EXITED));
    w.learn(0, exited, Origin::Datagram(addr(2)));
    assert!(time_to_failure(&mut w, 1) <= ms(50));
}

// ---- the loss of many members ----

#[test]
fn hearsay_is_gossiped_only_if_the_suspected_member_does_not_refute_it() {
    for (is_lost, suspecting) in [(false, 1), (true, 7)] {
        let mut w = World::joined(8);
        w.stop_probes();
        if is_lost {
            w.cut.insert(7);
        }
        let hearsay = w.claim(7, suspicion(6, Evidence::Unreachable, 0));
        w.learn(0, hearsay, Origin::Datagram(addr(6)));
        w.drain();
        w.run(secs(1));
        let has_suspected = |i: &usize| w.events(*i, |e| matches!(e, Event::Suspected { .. })) > 0;
        assert_eq!((0..7).filter(has_suspected).count(), suspecting);
    }
}

#[test]
fn silent_helpers_worsen_the_health_score_only_if_no_member_is_lost() {
    for (lost, score) in [(vec![], 1), (vec![1, 2], 0)] {
        let mut w = World::joined(12);
        w.stop_probes();
        w.cut.extend(lost);
        let node = &mut w.hosts[0].node;
        node.detect.census.explain_silent_helpers(&mut node.cx);
        w.run(secs(2));
        assert_eq!(w.hosts[0].node.cx.stats.awareness, score);
    }
}

/// Behind a congested link, packets still arrive, but every answer comes too late.
#[test]
fn a_node_that_hears_others_but_gets_no_answer_in_time_blames_itself() {
    let mut w = World::joined(8);
    w.stop_probes();
    w.cut.insert(0);
    let node = &mut w.hosts[0].node;
    node.detect.census.explain_silent_helpers(&mut node.cx);
    w.run(ms(100));
    let from = Sender { id: id(1), version: version(1, 0) };
    let target = wire::Mark::new(8, id(0));
    w.send(0, addr(1), &[Message::Ping(wire::Ping { cookie: 8, from, target, root: 0 })]);
    w.run(ms(700));
    assert_eq!((w.hosts[0].node.cx.stats.awareness, w.count(0, Counter::Suspicions)), (1, 0));
}

#[test]
fn a_census_of_a_healthy_cluster_costs_four_pings() {
    let mut w = World::joined(12);
    w.stop_probes();
    w.sent.clear();
    let node = &mut w.hosts[0].node;
    node.detect.census.request(&mut node.cx);
    w.run(ms(300));
    let pings: Vec<_> = (1..12).map(|i| w.sent(0, i, "Ping")).collect();
    assert_eq!(pings, [1, 1, 1, 1, 0, 0, 0, 0, 0, 0, 0]);
}

#[test]
fn a_short_interruption_makes_a_node_suspect_only_those_that_it_was_probing() {
    let mut w = World::joined(24);
    w.cut.insert(0);
    w.run(ms(2900));
    w.cut.clear();
    w.run(secs(10));
    assert!(w.count(0, Counter::Suspicions) <= 6, "{}", w.count(0, Counter::Suspicions));
    assert_eq!(w.alive(0), 23);
}

//! Tests of joins, of the reasons to refuse them, and of the convergence of member lists.

use proptest::prelude::*;

use super::{Difference, Kind, Session};
use crate::{
    membership::tests::*,
    wire::{Summaries, Summary},
};

// ---- joining ----

#[test]
fn a_join_that_cannot_work_fails_with_the_reason() {
    let dc2 = Config { label: Label::new("dc2").unwrap(), ..config(2) };
    let mut old = config(3);
    Arc::make_mut(&mut old.tuning).protocol = (1, 1);
    let mut new = config(4);
    Arc::make_mut(&mut new.tuning).protocol = (2, 2);
    let mut w = World::of([config(0), config(1), dc2, old, new]);
    assert_eq!(w.join(0, 9), Err(JoinError::Stream(StreamError::Refused)));
    assert_eq!(w.join(0, 0), Err(JoinError::Myself));
    let wrong = w.join(2, 0).unwrap_err();
    assert_eq!(format!("{wrong}"), "Member 'n0' part of wrong datacenter 'dc1'");
    assert_eq!(w.join(4, 3), Err(JoinError::Incompatible { min: 1, max: 1 }));
    w.cut.insert(0);
    assert_eq!(w.join(0, 1), Err(JoinError::Stream(StreamError::TimedOut)));
    w.cut.clear();
    w.hosts[1].node.command(w.now, Command::Leave).unwrap();
    // An agent that has left closes streams without an answer, like one that has too many streams.
    let join = w.begin_join(0, 1);
    w.run(ms(3100));
    assert_eq!(w.join_result(0, join), Some(Err(JoinError::Stream(StreamError::Reset))));
    assert!((0..5).all(|i| w.alive(i) == 0));
}

/// Lets 200 agents join through n0 at the same time. The last 19 exceed its rate limit for sending
/// the member list, so they have to wait or are redirected to other agents.
fn crowd(last: Config) -> (World, Vec<JoinId>) {
    let mut w = World::new(200);
    w.start(last);
    let joins = (1..=200).map(|i| w.begin_join(i, 0)).collect();
    (w, joins)
}

#[test]
fn a_crowd_gets_the_whole_list_from_each_other() {
    let (mut w, joins) = crowd(config(200));
    let referred = w.count(0, Counter::JoinsReferred);
    assert!(referred > 8 && w.join_result(200, joins[199]).is_none(), "{referred}");
    w.run(ms(200));
    for i in 190..=200 {
        assert_eq!((w.join_result(i, joins[i - 1]), w.alive(i)), (Some(Ok(201)), 200), "n{i}");
    }
}

#[test]
fn a_crowd_does_without_those_of_it_that_die() {
    let (mut w, joins) = crowd(config(200));
    let waits = |i: &usize| w.join_result(*i, joins[*i - 1]).is_none();
    let first = (1..200).find(waits).unwrap();
    (first..first + 8).for_each(|i| w.kill(i));
    w.run(secs(1));
    assert!(matches!(w.join_result(200, joins[199]), Some(Ok(_))));
    assert!((1..first).all(|i| w.state(200, i) == Some(State::Alive)));
}

#[test]
fn an_older_agent_in_a_crowd_gets_the_list_at_once() {
    let mut old = config(200);
    Arc::make_mut(&mut old.tuning).protocol = (1, 3);
    let (w, joins) = crowd(old);
    assert_eq!(w.join_result(200, joins[199]), Some(Ok(200)));
}

#[test]
fn a_join_under_the_name_of_a_live_member_is_refused() {
    let mut w = World::joined(4);
    w.start(Config { name: Name::new("N3").unwrap(), ..config(4) });
    for to in [0, 3] {
        let refused = w.join(4, to).unwrap_err();
        let JoinError::NameTaken { holder, addr: at, .. } = refused else { panic!("{refused}") };
        assert_eq!((holder, at), (id(3), addr(3)), "by n{to}");
    }
    assert!((0..4).all(|i| w.alive(i) == 3));
}

/// A container without a volume comes back with its old name and a new ID.
#[test]
fn the_join_of_a_replaced_host_waits_until_the_old_one_was_probed() {
    let mut w = World::joined(4);
    w.start(Config { name: name(3), ..config(4) });
    w.hosts[3].process = Process::Dead;
    let join = w.begin_join(4, 0);
    assert_eq!((w.join_result(4, join), w.count(0, Counter::JoinsHeld)), (None, 1));
    w.run(secs(2));
    assert!(matches!(w.join_result(4, join), Some(Ok(_))), "{:?}", w.join_result(4, join));
    w.run(secs(1));
    for i in 0..3 {
        assert_eq!((w.state(i, 3), w.state(i, 4)), (None, Some(State::Alive)), "n{i}");
    }
}

/// The configuration of host `i`, which was cloned from host `of`.
fn cloned(i: usize, of: &Host) -> Config {
    Config { durable: of.node.cx.durable.clone(), ..config(i) }
}

#[test]
fn a_cloned_host_is_refused_while_the_original_is_alive() {
    let mut w = World::joined(4);
    w.start(cloned(4, &w.hosts[3]));
    let refused = |e: &Event| {
        matches!(e, Event::Refused { record, holder, addr: at }
            if (record.addr, *holder, *at) == (addr(4), id(3), addr(3)))
    };
    // The clone contacts the members that the original knew, and is told why they refuse it.
    w.run(secs(5));
    assert!(w.events(4, refused) > 0);
    assert!((0..3).any(|i| w.events(i, refused) > 0));
    for to in [0, 3] {
        assert_eq!(w.join(4, to), Err(JoinError::IdTaken { id: id(3), addr: addr(3) }), "by n{to}");
    }
    w.run(secs(60));
    for i in 0..3 {
        assert_eq!((w.alive(i), w.member(i, 3).unwrap().record.addr), (3, addr(3)), "n{i}");
        assert_eq!(w.events(i, |e| matches!(e, Event::Updated { .. })), 0, "n{i}");
    }
    // Once the original is gone, the clone counts as the same member at a new address.
    w.kill(3);
    w.run(secs(30));
    assert!((0..3).all(|i| w.member(i, 3).unwrap().record.addr == addr(4)));
}

/// The clone has the address of a failed member, so the others contact it when they try to
/// reconnect to that member.
#[test]
fn a_clone_in_the_place_of_a_known_member_is_refused_as_well() {
    let mut w = World::joined(5);
    w.kill(4);
    w.restart(4, cloned(4, &w.hosts[3]));
    w.run(secs(300));
    assert_eq!(w.join(0, 4), Err(JoinError::Unavailable));
    for i in 0..3 {
        assert_eq!((w.alive(i), w.member(i, 3).unwrap().record.addr), (3, addr(3)), "n{i}");
        assert_eq!(w.events(i, |e| matches!(e, Event::Updated { .. })), 0, "n{i}");
    }
    w.kill(3);
    w.run(secs(60));
    assert!((0..3).all(|i| w.member(i, 3).unwrap().record.addr == addr(4)));
}

/// The restarted host has no join address and no saved peers, so the others must contact it.
#[test]
fn a_host_that_has_lost_its_disk_is_found_by_the_others() {
    let mut w = World::joined(5);
    w.kill(4);
    w.restart(4, Config { name: name(4), addr: addr(4), ..config(9) });
    w.run(secs(60));
    assert!((0..4).all(|i| (w.alive(i), w.state(i, 9)) == (4, Some(State::Alive))));
}

#[test]
fn a_restarted_host_with_a_new_address_joins_once_the_old_one_was_probed() {
    let mut w = World::joined(4);
    let moved = cloned(4, &w.hosts[3]);
    w.hosts[3].process = Process::Dead;
    w.start(moved);
    w.run(secs(3));
    for i in 0..3 {
        assert_eq!((w.alive(i), w.member(i, 3).unwrap().record.addr), (3, addr(4)), "n{i}");
    }
}

#[test]
fn a_waiting_join_ends_in_time_and_keeps_little_in_memory() {
    let mut w = World::joined(4);
    w.start(Config { name: name(3), ..config(4) });
    // The kernel accepts connections for a paused process, so a probe cannot tell whether the
    // holder of the name is gone.
    w.pause(3);
    let join = w.begin_join(4, 0);
    w.run(ms(7900));
    assert_eq!(w.join_result(4, join), None);
    w.run(ms(200));
    assert!(matches!(w.join_result(4, join), Some(Err(JoinError::NameTaken { .. }))));
    w.begin_join(4, 0);
    let (_, end) = w.peers.iter().find(|(from, to)| from.0 == 4 && to.0 == 0).unwrap();
    let now = w.now;
    let id = end.1;
    let node = &mut w.hosts[0].node;
    let open = node.open_streams();
    (0..300).for_each(|_| node.handle_stream(now, id, StreamEvent::Data(&[0; 4096])));
    assert_eq!(node.open_streams(), open - 1);
}

#[test]
fn a_waiting_join_does_not_begin_again_when_another_member_goes() {
    let mut w = World::joined(4);
    w.start(Config { name: name(3), ..config(4) });
    w.pause(3);
    let join = w.begin_join(4, 0);
    w.run(secs(4));
    w.command(2, Command::Leave).unwrap();
    w.run(secs(5));
    assert!(matches!(w.join_result(4, join), Some(Err(JoinError::NameTaken { .. }))));
    assert_eq!(w.count(0, Counter::JoinsHeld), 1);
}

/// A joining node must know that its member list is still to come. Agents that are redirected to it
/// for that list then wait, instead of being refused.
#[test]
fn a_node_that_is_alone_again_expects_a_list_from_its_next_join() {
    let mut w = World::joined(2);
    w.kill(0);
    w.run(secs(2));
    w.start(config(2));
    w.pause(2);
    w.begin_join(1, 2);
    assert!(w.hosts[1].node.exchange.expects_list());
    w.resume(2);
    assert!(!w.hosts[1].node.exchange.expects_list());
}

#[test]
fn a_long_list_is_partial_only_for_a_node_that_was_alone_and_has_no_other() {
    for (was_alone, has_list, is_partial) in
        [(true, false, true), (true, true, false), (false, false, false)]
    {
        let mut cx = World::new(1).hosts.remove(0).node.cx;
        let session = Session { spread: !was_alone, ..Session::of(Kind::Full) };
        session.on_long_list(&mut cx, StreamId::opened(1), has_list);
        assert_eq!(cx.has_partial_list(), is_partial, "alone: {was_alone}, list: {has_list}");
    }
}

#[test]
fn joins_at_the_same_time_are_limited() {
    let mut w = World::new(1);
    let join = |w: &mut World, i| w.hosts[0].node.command(w.now, Command::Join { addr: addr(i) });
    let limit = Limits::default().joins;
    assert!((1..=limit).all(|i| join(&mut w, i).is_ok()));
    assert_eq!(join(&mut w, 99), Err(CommandError::Busy(limit)));
}

// ---- convergence of member lists ----

/// Generates a random member list of hosts 50 to 79. Each entry has a flag that says whether to
/// remove the host again after adding it. The flags are all `false` unless `removed` is set.
fn list(removed: bool) -> impl Strategy<Value = Vec<(Claim, bool)>> {
    let by = id(99);
    let states =
        vec![Statement::Alive, Statement::Failed { by }, Statement::Left { by, prune: false }];
    let removed = if removed { any::<bool>().boxed() } else { Just(false).boxed() };
    let one = (50usize..80, 1u64..4, 0u32..3, prop::sample::select(states), removed);
    let one = one.prop_map(|(i, generation, incarnation, statement, removed)| {
        let record = record(i, version(generation, incarnation));
        (Claim { record: record.into(), statement }, removed)
    });
    prop::collection::vec(one, 0..40)
}

/// Starts two nodes with these member lists, and lets one join the other.
fn merged(lists: [Vec<(Claim, bool)>; 2]) -> World {
    let mut w = World::new(2);
    for (at, all) in lists.into_iter().enumerate() {
        for (claim, removed) in all {
            let id = claim.id();
            w.learn(at, claim, Origin::Own);
            if removed {
                w.act(at, Action::Remove(id));
            }
        }
        w.discard_output(at);
    }
    w.join(1, 0).unwrap();
    w
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn one_exchange_brings_both_sides_to_the_same_versions(
        first in list(false),
        second in list(false),
    ) {
        let w = merged([first, second]);
        // Compare loosely: a failure that one side did not know of counts as a suspicion first, and
        // `Left` overrides all incarnations until the member restarts.
        let listed = |i: usize| -> Vec<(NodeId, u64, Option<u32>)> {
            let others = w.hosts[i].node.members().filter(|m| m.record.id > id(2));
            let incarnation = |m: &Member| {
                (m.state != State::Left).then_some(m.record.version.incarnation)
            };
            others.map(|m| (m.record.id, m.record.version.generation, incarnation(&m))).collect()
        };
        prop_assert_eq!(listed(0), listed(1));
    }

    #[test]
    fn lists_become_equal_though_each_side_has_removed_other_members(
        first in list(true),
        second in list(true),
    ) {
        let mut w = merged([first, second]);
        w.run(secs(60));
        prop_assert_eq!(w.hosts[0].node.digest(), w.hosts[1].node.digest());
        prop_assert_eq!((w.alive(0), w.alive(1)), (1, 1));
    }
}

#[test]
fn an_update_that_gossip_missed_is_found_by_comparing_digests() {
    let mut w = World::joined(5);
    w.learn(0, forged(50), Origin::Own);
    let left = Statement::Left { by: id(50), prune: false };
    w.learn(0, Claim { statement: left, ..forged(50) }, Origin::Own);
    w.discard_output(0);
    w.run(secs(10));
    assert!((0..5).all(|i| w.state(i, 50) == Some(State::Left)));
    // Once the lists are equal, no further exchange takes place.
    let before = w.total(Counter::Syncs);
    w.run(secs(60));
    assert_eq!(w.total(Counter::Syncs), before);
}

#[test]
fn a_member_that_was_removed_on_one_node_is_removed_on_all() {
    let mut w = World::joined(3);
    w.kill(2);
    w.run(secs(1));
    assert_eq!(w.state(1, 2), Some(State::Failed));
    w.act(0, Action::Remove(id(2)));
    w.run(secs(20));
    assert_eq!(w.state(1, 2), None);
    assert_eq!(w.hosts[0].node.digest(), w.hosts[1].node.digest());
}

#[test]
fn summaries_are_answered_once() {
    let w = World::new(1);
    let mut difference = Difference::default();
    let mut answer = |items| {
        let summaries = Summaries { items: BoundedVec::truncated(items), last: true };
        let say = difference.on_summaries(&w.hosts[0].node.members, &summaries);
        Vec::from_iter(say.iter().map(Message::name))
    };
    let unknown = Summary { id: id(1), version: version(1, 0), state: State::Alive };
    assert_eq!(answer(vec![unknown]), ["Want", "Done"]);
    assert_eq!(answer(vec![]), ["Done"]);
}

// ---- when member lists are compared ----

/// Whether a host will ask another one for its digest.
fn will_ask(w: &World, i: usize) -> bool {
    w.hosts[i].node.cx.timers.deadline(Timer::Settle).is_some()
}

#[test]
fn after_a_change_a_node_asks_for_a_digest_unless_it_is_alone_or_digests_are_off() {
    let mut off = config(1);
    Arc::make_mut(&mut off.tuning).digest_quiet = Duration::ZERO;
    let mut w = World::of([config(0), off]);
    assert!(!will_ask(&w, 0));
    w.join(1, 0).unwrap();
    assert_eq!((will_ask(&w, 0), will_ask(&w, 1)), (true, false));
}

#[test]
fn a_difference_that_shows_too_soon_after_a_comparison_is_looked_at_later() {
    let mut w = World::joined(2);
    let before = w.count(0, Counter::Syncs);
    for _ in 0..2 {
        w.hosts[0].node.cx.timers.stop(Timer::Settle);
        w.act(0, Action::Compare { with: id(1), root: 7 });
        w.drain();
        assert_eq!((w.count(0, Counter::Syncs), will_ask(&w, 0)), (before + 1, true));
    }
}

#[test]
fn a_long_list_is_not_compared_after_each_change() {
    let Node { cx, members, exchange, .. } = &mut World::joined(2).hosts.remove(0).node;
    for n in 100..2100 {
        let record = Record::of_client(other_id(n), name(n), addr(9));
        let claim = Claim { record: record.into(), statement: Statement::Alive };
        members.learn(cx, &Packed::new(claim), Origin::Own);
    }
    let mut compared = 0;
    for root in 1..=100 {
        exchange.on_input(cx, members, root);
        cx.now = cx.now + ms(60);
        exchange.compare(cx, members, id(1), 0, root);
        compared += usize::from(exchange.sync.take().is_some());
    }
    assert!((20..60).contains(&compared), "{compared} comparisons in 6 s");
}

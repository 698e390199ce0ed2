//! To whom updates go, and how many packets that takes.

use std::collections::BTreeSet;

use super::{retransmit_limit, targets};
use crate::membership::tests::*;

#[test]
fn updates_are_sent_once_more_per_digit_of_the_cluster_size() {
    let all = [1, 9, 10, 99, 100, 1000].map(|n| retransmit_limit(4, n));
    assert_eq!(all, [4, 4, 8, 8, 12, 16]);
}

#[test]
fn each_round_goes_to_the_next_live_members_in_the_ring_and_to_a_random_one() {
    let mut w = World::joined(10);
    w.kill(4);
    w.run(secs(1));
    let mut round = |i: usize, sent| {
        let node = &mut w.hosts[i].node;
        targets(&mut node.cx, &node.members, sent)
    };
    for (from, sent, next) in [(3, 0, [5, 6]), (3, 3, [7, 8]), (3, 6, [5, 6]), (9, 0, [0, 1])] {
        let to = round(from, sent);
        assert_eq!((to.len(), &to[..2]), (3, &next.map(id)[..]), "n{from} after {sent}");
        assert!(![id(from), id(4), to[0], to[1]].contains(&to[2]), "{to:?}");
    }
    let random: BTreeSet<NodeId> = (0..100).map(|_| round(3, 0)[2]).collect();
    assert_eq!(random.len(), 6);
}

#[test]
fn an_update_reaches_all_members_in_two_gossip_intervals() {
    let mut w = World::joined(40);
    let meta = Pairs::new([("rack", "r7")]).unwrap();
    w.command(7, Command::SetMeta(meta.clone())).unwrap();
    w.run(ms(400));
    let knows = |i: usize| w.member(i, 7).is_none_or(|m| m.record.meta == meta);
    assert!((0..40).all(knows));
}

#[test]
fn a_burst_of_updates_leaves_in_few_datagrams() {
    let mut w = World::joined(6);
    w.run(secs(10));
    w.sent.clear();
    for i in 50..110 {
        w.learn(0, forged(i), Origin::Datagram(addr(1)));
    }
    let gossip = |o: &&(_, super::Outgoing)| matches!(o.1, super::Outgoing::Gossip { .. });
    let sent = w.hosts[0].node.cx.datagrams.iter().filter(gossip).count();
    let t = Tuning::default();
    assert!((1..=t.immediate_rounds as usize * t.gossip_fanout).contains(&sent), "{sent}");
}

#[test]
fn answers_to_outdated_claims_are_limited_and_the_limit_recovers() {
    let mut w = World::joined(2);
    let stale = Claim { record: record(1, Version::default()).into(), statement: Statement::Alive };
    let stale = [Message::Claim(stale)];
    for _ in 0..2 {
        w.run(secs(1));
        w.sent.clear();
        (0..100).for_each(|_| w.send(0, addr(1), &stale));
        w.drain();
        assert_eq!(w.sent(0, 1, "Claim"), 32);
    }
    assert_eq!(w.count(0, Counter::CorrectionsWithheld), 2 * 68);
}

#[test]
fn a_withdrawn_update_is_not_sent_any_more() {
    let mut w = World::joined(3);
    w.discard_output(0);
    w.learn(0, forged(50), Origin::Own);
    w.learn(0, forged(51), Origin::Own);
    w.act(0, Action::Withdraw(id(50)));
    let node = &mut w.hosts[0].node;
    let mut sent = Vec::new();
    node.spread.fill(&node.cx, &node.members, id(1), &mut sent);
    assert_eq!(sent, Packed::new(forged(51)).message()[..]);
}

#[test]
fn an_update_that_comes_back_is_sent_less_often_unless_that_is_turned_off() {
    let times_sent = |count_received| {
        let tuning = Arc::new(Tuning { count_received, retransmit_mult: 20, ..Tuning::default() });
        let mut node = World::of([Config { tuning, ..config(0) }]).hosts.remove(0).node;
        let mut spread = super::Spread::default();
        let mut sent = Vec::new();
        spread.push(&mut node.cx, id(2), Arc::from([0]));
        for _ in 0..30 {
            spread.fill(&node.cx, &node.members, id(1), &mut sent);
            spread.received(&node.cx, &node.members, id(2));
        }
        sent.len()
    };
    assert_eq!(times_sent(false), 20);
    assert!(times_sent(true) < 20);
}

#[test]
fn the_repeats_of_a_large_catalog_wait_for_the_next_change() {
    let mut w = World::joined(2);
    for n in 0..1000 {
        let name = Name::new(format!("other{n}")).unwrap();
        let record = Record { id: other_id(n), name, addr: addr(9), ..Record::clone(&w.own(1)) };
        let claim = Claim { record: record.into(), statement: Statement::Alive };
        w.learn(0, claim, Origin::Stream { spread: false });
    }
    w.pause(1);
    w.sent.clear();
    let sent = |w: &World| w.sent.iter().filter(|(.., what)| *what == "Records").count();
    for (name, total) in [("first", 3), ("second", 9)] {
        let entry = (catalog::RecordKey::service(name).unwrap(), catalog::Body::new(vec![1]).ok());
        w.command(0, Command::SetShared { entries: vec![entry] }).unwrap();
        assert_eq!(sent(&w), total);
        w.run(ms(150));
        assert_eq!(sent(&w), total);
    }
    w.run(ms(50));
    assert_eq!(sent(&w), 12, "without a further change, the repeats go alone");
}

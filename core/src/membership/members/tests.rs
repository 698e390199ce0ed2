//! Which claims are believed, how a node defends its own record, and who holds a name.

use proptest::prelude::*;

use super::{Members, is_missing};
use crate::{digest::Digest, membership::tests::*};

// ---- claims about other members ----

/// Asserts that the indexes, counts and digest equal what can be computed from the member list.
fn check_derived(m: &Members) {
    let ids = |want: fn(&Packed) -> bool| -> Vec<NodeId> {
        m.all.values().filter(|m| want(&m.claim)).map(|m| m.claim.id()).collect()
    };
    let sorted = |list: &[NodeId]| {
        let mut list = list.to_vec();
        list.sort_unstable();
        list
    };
    assert_eq!(sorted(&m.live), ids(|c| c.is_live()));
    assert_eq!(sorted(&m.missing), ids(is_missing));
    assert_eq!(m.names.len(), m.all.len());
    for one in m.all.values() {
        let name = &one.claim.record.name;
        assert!(m.named(name).any(|o| o.claim.id() == one.claim.id()), "{name}");
        assert!(m.tombstone(one.claim.id()).is_none());
    }
    let mut digest = Digest::default();
    m.claims().for_each(|c| digest.add(c.fingerprint()));
    assert_eq!(digest, m.digest);
}

fn statement() -> impl Strategy<Value = Statement> {
    let by = id(99);
    let evidence = Evidence::Unreachable;
    prop::sample::select(vec![
        Statement::Alive,
        Statement::Suspect { by, evidence, confirmations: 0 },
        Statement::Failed { by },
        Statement::Left { by, prune: false },
        Statement::Left { by, prune: true },
    ])
}

/// A random claim about one of `n` hosts from number 50 on. Hosts 50 and 51 share a name, as do 52
/// and 53, and so on.
fn claim(n: usize) -> impl Strategy<Value = Claim> {
    (0..n, 1u64..4, 0u32..4, statement()).prop_map(|(i, generation, incarnation, statement)| {
        let record = record(50 + i, version(generation, incarnation));
        Claim { record: Record { name: name(50 + i / 2), ..record }.into(), statement }
    })
}

/// A claim that does not remove its member from the list.
fn lasting_claim() -> impl Strategy<Value = Claim> {
    let prunes = |c: &Claim| matches!(c.statement, Statement::Left { prune: true, .. });
    claim(1).prop_filter("it removes the member", move |c| !prunes(c))
}

#[derive(Clone, Debug)]
enum Step {
    Learn(Claim, Origin),
    Answers(usize),
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let origins = vec![
        Origin::Datagram(addr(98)),
        Origin::Stream { spread: true },
        Origin::Introduction { spread: false },
        Origin::Own,
    ];
    prop_oneof![
        8 => (claim(4), prop::sample::select(origins)).prop_map(|(c, o)| Step::Learn(c, o)),
        1 => (50usize..54).prop_map(Step::Answers),
        1 => prop::sample::select(vec![10, 200, 2000, 20_000]).prop_map(Step::Wait),
    ]
}

/// Applies an event to a list of live members.
fn replay(live: &mut Vec<NodeId>, e: &Event) {
    match e {
        Event::Alive { record } => {
            assert!(!live.contains(&record.id), "alive twice");
            live.push(record.id);
        }
        Event::Failed { record } => {
            assert!(live.contains(&record.id), "failed, but was not alive");
            live.retain(|id| *id != record.id);
        }
        Event::Left { record } => live.retain(|id| *id != record.id),
        Event::Updated { record }
        | Event::Suspected { record, .. }
        | Event::SuspicionRefuted { record } => assert!(live.contains(&record.id), "{e:?}"),
        Event::Reaped { record } => assert!(!live.contains(&record.id), "{e:?}"),
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    /// Safety properties S1, S2 and S7 of the protocol, under any sequence of claims.
    #[test]
    fn versions_never_go_down_and_only_a_higher_one_brings_a_member_back(
        steps in prop::collection::vec(step(), 1..40),
    ) {
        let mut w = World::new(1);
        let mut known: [Option<(Version, State)>; 4] = [None; 4];
        let mut live = Vec::new();
        for step in steps {
            match step {
                Step::Learn(claim, origin) => w.learn(0, claim, origin),
                Step::Answers(i) => w.act(0, Action::Verified(id(i))),
                Step::Wait(n) => w.run(ms(n)),
            }
            w.drain();
            check_derived(&w.hosts[0].node.members);
            for (i, known) in known.iter_mut().enumerate() {
                // For a removed member, check the version in its tombstone.
                let members = &w.hosts[0].node.members;
                let now = members.get(id(50 + i)).map(|m| m.claim.rank());
                let Some(now) = now.or_else(|| members.tombstone(id(50 + i))) else { continue };
                if let Some(before) = known.replace(now) {
                    prop_assert!(before.0 <= now.0, "{before:?} became {now:?}");
                    let back = !before.1.is_live() && now.1.is_live();
                    prop_assert!(!back || before.0 < now.0, "{before:?} became {now:?}");
                }
            }
            core::mem::take(&mut w.hosts[0].events).iter().for_each(|e| replay(&mut live, e));
            live.sort_unstable();
            let listed = w.hosts[0].node.members().filter(|m| m.state.is_live());
            prop_assert_eq!(&live, &listed.map(|m| m.record.id).collect::<Vec<_>>());
        }
    }

    #[test]
    fn claims_in_any_order_lead_to_the_same_list(
        (first, second) in prop::collection::vec(lasting_claim(), 1..8)
            .prop_flat_map(|c| (Just(c.clone()), Just(c).prop_shuffle())),
    ) {
        let mut w = World::new(2);
        let best = first.iter().map(Claim::rank).reduce(|a, b| match compare(a, b) {
            Order::Newer => b,
            Order::Same | Order::Older => a,
        });
        for (at, all) in [first, second].into_iter().enumerate() {
            // Use `Origin::Own`, because failures that others report would count as suspicions
            // first.
            all.into_iter().for_each(|claim| w.learn(at, claim, Origin::Own));
        }
        w.join(1, 0).unwrap();
        prop_assert_eq!(w.hosts[0].node.digest(), w.hosts[1].node.digest());
        let strongest = |(v, state): (Version, State)| (v.generation, state);
        for i in 0..2 {
            let known = w.member(i, 50).map(|m| (m.record.version, m.state));
            prop_assert_eq!(known.map(strongest), best.map(strongest));
        }
    }
}

#[test]
fn left_is_final_for_its_generation_and_keeps_the_highest_version() {
    let mut w = World::joined(2);
    let say = |w: &mut World, v, statement| {
        w.learn(0, Claim { record: record(1, v).into(), statement }, Origin::Own);
        w.member(0, 1).map(|m| (m.state, m.record.version)).unwrap()
    };
    say(&mut w, version(1, 4), Statement::Alive);
    let left = Statement::Left { by: id(1), prune: false };
    assert_eq!(say(&mut w, version(1, 0), left), (State::Left, version(1, 4)));
    assert_eq!(say(&mut w, version(1, 9), Statement::Alive), (State::Left, version(1, 4)));
    assert_eq!(say(&mut w, version(2, 0), Statement::Alive), (State::Alive, version(2, 0)));
}

#[test]
fn a_reported_failure_of_a_live_member_counts_as_a_suspicion_first() {
    let mut w = World::joined(4);
    w.stop_probes();
    let failed = w.claim(1, Statement::Failed { by: id(2) });
    let report = |w: &mut World| {
        w.learn(0, failed.clone(), Origin::Datagram(addr(2)));
        w.state(0, 1)
    };
    assert_eq!(report(&mut w), Some(State::Suspect));
    assert_eq!(report(&mut w), Some(State::Suspect), "it had no time to answer");
    w.drain();
    assert_eq!(w.state(0, 1), Some(State::Alive), "it was asked, and refuted");
    // A member that does not answer is failed as soon as the report is repeated.
    w.cut.insert(1);
    let failed = w.claim(1, Statement::Failed { by: id(2) });
    w.learn(0, failed.clone(), Origin::Datagram(addr(2)));
    w.run(ms(200));
    assert_eq!(w.state(0, 1), Some(State::Suspect));
    w.learn(0, failed, Origin::Datagram(addr(2)));
    assert_eq!(w.state(0, 1), Some(State::Failed));
}

#[test]
fn a_version_that_its_member_could_not_refute_is_ignored() {
    let mut w = World::joined(3);
    for statement in [Statement::Failed { by: id(9) }, Statement::Left { by: id(9), prune: true }] {
        let record: Arc<Record> = record(1, version(u64::MAX, u32::MAX)).into();
        for i in 0..3 {
            let claim = Claim { record: Arc::clone(&record), statement };
            w.send(i, addr(9), &[Message::Claim(claim)]);
        }
    }
    assert!((0..3).all(|i| w.alive(i) == 2 && w.count(i, Counter::ImplausibleClaim) == 2));
    w.run(secs(5));
    assert_eq!(w.own(1).version, version(1, 0));
}

/// The member's version jumps so far that the others reject it in gossip as implausible. They must
/// still accept it from the member itself.
#[test]
fn a_member_is_believed_about_itself_however_far_ahead_it_is() {
    let mut w = World::joined(3);
    let far = LARGEST_STEP.generation + 7;
    let node = &mut w.hosts[1].node;
    node.own.new_generation(&mut node.cx, far);
    w.drain();
    assert_eq!(w.own(1).version.generation, far + 1);
    assert_eq!(w.member(0, 1).unwrap().record.version.generation, 1);
    w.run(secs(20));
    for i in [0, 2] {
        assert_eq!(w.member(i, 1).unwrap().record.version.generation, far + 1, "n{i}");
    }
}

#[test]
fn a_full_list_makes_room_for_new_members_by_dropping_those_gone_longest() {
    let mut c = config(0);
    let limits = Arc::make_mut(&mut c.limits);
    limits.members = 4;
    limits.tombstones = 2;
    let mut w = World::of([c]);
    for i in 50..53 {
        w.learn(0, forged(i), Origin::Own);
    }
    w.learn(0, forged(53), Origin::Own);
    assert_eq!((w.state(0, 53), w.count(0, Counter::DropFull)), (None, 1), "all are alive");
    for i in [51, 50, 52] {
        let failed = Claim { statement: Statement::Failed { by: id(0) }, ..forged(i) };
        w.learn(0, failed, Origin::Own);
        w.now = w.now + ms(1);
    }
    w.learn(0, forged(53), Origin::Own);
    let listed = [50, 51, 52, 53].map(|i| w.state(0, i).is_some());
    assert_eq!(listed, [true, false, true, true]);
    // The number of tombstones, which remember removed members, is limited too.
    (54..60).for_each(|i| w.learn(0, forged(i), Origin::Own));
    let members = &w.hosts[0].node.members;
    assert_eq!((members.all.len(), members.tombstones.len()), (3, 2));
    assert_eq!(w.count(0, Counter::TombstonesDropped), 1);
}

// ---- a node's own record ----

#[test]
fn a_claim_that_a_live_node_is_gone_is_refuted_above_its_version() {
    let by = id(9);
    let evidence = Evidence::Unreachable;
    let suspect = Statement::Suspect { by, evidence, confirmations: 0 };
    let failed = Statement::Failed { by };
    let left = Statement::Left { by, prune: false };
    for (claimed, statement, refuted) in [
        (version(1, 0), suspect, version(1, 1)),
        (version(1, 0), failed, version(1, 1)),
        (version(1, 40), failed, version(1, 41)),
        (version(1, 0), left, version(2, 0)),
        (version(9, 3), failed, version(10, 0)),
        // Others would reject such a jump of the incarnation (the second number), so the node
        // raises its generation (the first number) instead.
        (version(1, 1 << 17), failed, version(2, 0)),
        (version(1, u32::MAX), failed, version(2, 0)),
    ] {
        let mut w = World::joined(3);
        let claim = Claim { record: record(1, claimed).into(), statement };
        w.send(1, addr(9), &[Message::Claim(claim)]);
        w.drain();
        for i in [0, 2] {
            let m = w.member(i, 1).unwrap();
            let got = (m.state, m.record.version);
            assert_eq!(got, (State::Alive, refuted), "{statement:?} at {claimed}");
        }
    }
}

#[test]
fn a_new_generation_is_used_only_after_its_own_write() {
    let mut w = World::joined(2);
    let node = &mut w.hosts[0].node;
    let earlier = node.cx.persist();
    node.own.new_generation(&mut node.cx, 1);
    let own = node.poll_persist().unwrap().token;
    node.handle_persisted(w.now, earlier);
    assert_eq!(node.local().record.version.generation, 1);
    node.handle_persisted(w.now, own);
    assert_eq!(node.local().record.version.generation, 2);
}

#[test]
fn while_the_disk_writes_the_answer_a_claim_is_refuted_once() {
    let mut w = World::joined(2);
    let claim = w.claim(1, Statement::Left { by: id(0), prune: false });
    for _ in 0..3 {
        w.learn(1, claim.clone(), Origin::Datagram(addr(0)));
    }
    w.drain();
    assert_eq!(w.own(1).version, version(2, 0));
    assert_eq!(w.events(1, |e| matches!(e, Event::Refuted { .. })), 1);
    assert_eq!(w.state(0, 1), Some(State::Alive));
}

#[test]
fn a_node_that_lost_its_disk_learns_its_generation_from_the_cluster() {
    let mut w = World::joined(3);
    for i in 0..2 {
        let claim = Claim { record: record(2, version(7, 0)).into(), statement: Statement::Alive };
        w.learn(i, claim, Origin::Own);
    }
    w.kill(2);
    w.restart(2, config(2));
    assert_eq!(w.own(2).version.generation, 1);
    w.join(2, 0).unwrap();
    w.run(secs(2));
    assert_eq!(w.own(2).version.generation, 8);
    assert!((0..3).all(|i| w.alive(i) == 2));
}

#[test]
fn new_tags_and_metadata_reach_all_members_at_a_new_version() {
    let pairs = |value: &str| Pairs::new([("rack", value)]).unwrap();
    let mut w = World::joined(4);
    w.command(2, Command::SetMeta(pairs("r7"))).unwrap();
    w.command(2, Command::SetTags(pairs("r8"))).unwrap();
    w.run(secs(1));
    for i in [0, 1, 3] {
        let m = w.member(i, 2).unwrap().record;
        assert_eq!((&m.meta, &m.tags, m.version), (&pairs("r7"), &pairs("r8"), version(1, 2)));
        assert!(w.events(i, |e| matches!(e, Event::Updated { .. })) > 0, "n{i}");
    }
    w.command(2, Command::SetMeta(pairs("r7"))).unwrap();
    assert_eq!(w.own(2).version, version(1, 2), "nothing has changed");
    // A change of metadata during startup raises no version, because the node has not published one
    // yet.
    let mut node = Node::new(config(1), [1; 32], w.now).unwrap();
    node.command(w.now, Command::SetMeta(pairs("r1"))).unwrap();
    let token = node.poll_persist().unwrap().token;
    node.handle_persisted(w.now, token);
    assert_eq!((&node.record().meta, node.record().version), (&pairs("r1"), version(1, 0)));
}

// ---- names ----

/// The holder and the other member of each name conflict that a host reported.
fn conflicts(w: &World, i: usize) -> Vec<(SocketAddr, SocketAddr)> {
    let conflict = |e: &Event| match e {
        Event::NameConflict { holder, other } => Some((holder.addr, other.addr)),
        _ => None,
    };
    let mut all: Vec<_> = w.hosts[i].events.iter().filter_map(conflict).collect();
    all.dedup();
    all
}

#[test]
fn two_live_members_with_one_name_both_stay_and_all_report_the_same_holder() {
    let upper = Config { name: Name::new("N1").unwrap(), ..config(3) };
    let mut w = World::of([config(0), config(1), config(2), upper]);
    w.join(1, 0).unwrap();
    w.join(3, 2).unwrap();
    w.run(secs(3));
    w.join(2, 0).unwrap();
    w.run(secs(5));
    for i in 0..4 {
        assert_eq!(w.alive(i), 3, "n{i}");
        assert_eq!(conflicts(&w, i), [(addr(1), addr(3))], "n{i}");
    }
}

/// While n3 is cut off, n2 joins under its name. n3 keeps the name although n2 has the lower ID.
#[test]
fn the_member_that_had_a_name_first_keeps_it() {
    let successor = Config { name: name(3), ..config(2) };
    let mut w = World::of([config(0), config(1), successor, config(3)]);
    w.join(1, 0).unwrap();
    w.join(3, 0).unwrap();
    w.run(secs(3));
    w.cut.insert(3);
    w.run(secs(10));
    assert_eq!(w.state(0, 3), Some(State::Failed));
    w.join(2, 0).unwrap();
    w.run(secs(1));
    assert_eq!((w.own(2).name_epoch, w.own(3).name_epoch), (1, 0));
    assert_eq!(w.state(0, 3), None, "its successor has taken its place in the list");
    w.cut.clear();
    w.run(secs(60));
    for i in 0..4 {
        assert_eq!((w.alive(i), conflicts(&w, i)), (3, vec![(addr(3), addr(2))]), "n{i}");
    }
}

#[test]
fn a_restarted_member_keeps_its_name_epoch() {
    let mut w = World::joined(4);
    w.kill(3);
    w.run(secs(1));
    let successor = Config { name: name(3), ..config(4) };
    w.start(successor.clone());
    w.join(4, 0).unwrap();
    w.run(secs(1));
    assert_eq!(w.own(4).name_epoch, 1);
    w.kill(4);
    let durable = Durable { generation: 1, ..successor.durable.clone() };
    w.restart(4, Config { durable, ..successor });
    w.join(4, 1).unwrap();
    w.run(secs(1));
    assert_eq!((w.own(4).name_epoch, w.own(4).version.generation), (1, 2));
}

#[test]
fn a_member_that_was_never_reached_takes_no_name() {
    let mut w = World::joined(4);
    w.kill(3);
    w.run(secs(1));
    // Forge members with the names of n2, which is alive, and n3, which has failed. The forged IDs
    // are lower, so by ID alone they would win both names.
    for i in [2, 3] {
        let id = NodeId::from_bytes((i as u128).to_be_bytes());
        let record = Record { id, addr: addr(9), ..record(i, version(1, 0)) };
        let claim = Claim { record: record.into(), statement: Statement::Alive };
        w.learn(1, claim, Origin::Datagram(addr(0)));
    }
    w.run(secs(20));
    for i in 0..3 {
        assert_eq!((conflicts(&w, i), w.alive(i)), (vec![], 2), "n{i}");
        assert_eq!(w.state(i, 3), Some(State::Failed), "n{i}");
    }
}

/// Two clusters merge, and each has a member with the same node ID, as if cloned from one VM image.
#[test]
fn two_live_members_with_one_id_do_not_replace_each_other_forever() {
    for generation in [0, 7] {
        let twin = Config { durable: Durable { generation, ..Durable::new(id(1)) }, ..config(3) };
        let mut w = World::of([config(0), config(1), config(2), twin]);
        w.join(1, 0).unwrap();
        w.join(3, 2).unwrap();
        w.run(secs(3));
        w.join(2, 0).unwrap();
        w.run(secs(10));
        let holder = w.member(0, 1).unwrap().record;
        assert_eq!(w.member(2, 1).unwrap().record, holder);
        assert!(holder.version.generation <= generation + 4, "{}", holder.version);
        let loser = if holder.addr == addr(1) { 3 } else { 1 };
        assert_eq!(conflicts(&w, loser), [(holder.addr, addr(loser))]);
        w.hosts[0].events.clear();
        w.run(secs(60));
        assert_eq!(w.hosts[0].events, [], "the list has come to rest");
        // When the member that has kept the ID stops, the loser takes its place.
        w.kill(4 - loser);
        w.run(secs(30));
        assert_eq!(w.member(0, 1).unwrap().record.addr, addr(loser));
        assert_eq!(w.state(2, 1), Some(State::Alive));
    }
}

#[test]
fn a_new_address_reaches_all_members_and_must_be_one_that_they_can_use() {
    let mut w = World::joined(4);
    w.command(2, Command::SetAddr(addr(9))).unwrap();
    w.run(secs(10));
    for i in [0, 1, 3] {
        let m = w.member(i, 2).unwrap();
        assert_eq!((m.record.addr, m.state, m.verified), (addr(9), State::Alive, true), "n{i}");
        assert_eq!(w.events(i, |e| matches!(e, Event::Failed { .. })), 0, "n{i}");
    }
    let nowhere: SocketAddr = "0.0.0.0:8301".parse().unwrap();
    assert_eq!(w.command(2, Command::SetAddr(nowhere)), Err(CommandError::Address(nowhere)));
}

#[test]
fn a_change_tells_whether_it_concerns_the_address_or_the_name() {
    let next = record(1, version(1, 1));
    for (record, statement, moved, may_free_name) in [
        (next.clone(), Statement::Alive, false, false),
        (Record { addr: addr(2), ..next.clone() }, Statement::Alive, true, false),
        (Record { name: name(2), ..next.clone() }, Statement::Alive, false, true),
        (next, Statement::Failed { by: id(0) }, false, true),
    ] {
        let after = Packed::new(Claim { record: record.into(), statement });
        let c = super::MemberChange {
            before: Some(Packed::new(forged(1))),
            after,
            origin: Origin::Own,
        };
        assert_eq!((c.moved(), c.may_free_name()), (moved, may_free_name), "{c:?}");
    }
}

//! Tests of clusters with signatures. Host 0 is a server, and host 3 is the one that lies.

use crate::{
    membership::{connection::Owner, tests::*},
    signed::{PROOF_TAG, Reason, SecretKey, ServiceRules, Signer, Subject, Verifier},
    wire::{
        Brief, ClaimList, ClusterHello, Forgotten, Hello, Intent, KeyOp, Purpose, Seal, Summary,
    },
};

const SERVER: Role = Role::Server { port: 8300, expect: 1, bootstrap: false };

fn signer(i: usize) -> Signer {
    signer_for(i, ServiceRules::all())
}

fn sign(w: &mut World, i: usize) {
    w.hosts[i].node.set_signer(w.now, Some(signer(i))).unwrap();
    w.drain();
}

fn enforce(w: &mut World, i: usize, is_enforced: bool) {
    w.hosts[i].node.set_verifier(w.now, Some(Verifier::new(authority().public(), is_enforced)));
    w.drain();
}

fn cluster_of(config: impl Fn(usize) -> Config, is_enforced: bool) -> World {
    let server = Config { role: SERVER, ..config(0) };
    let mut w = World::of([server, config(1), config(2), config(3)]);
    for i in 0..4 {
        sign(&mut w, i);
        enforce(&mut w, i, is_enforced);
    }
    for i in 1..4 {
        w.join(i, 0).unwrap();
    }
    w.run(secs(5));
    for i in 0..4 {
        assert_eq!(w.alive(i), 3);
        assert_eq!(w.hosts[i].node.refusal_count(), 0);
        w.hosts[i].events.clear();
    }
    w
}

fn enforcing() -> World {
    cluster_of(config, true)
}

fn last_refusal(w: &World, i: usize) -> Option<(Subject, Reason)> {
    w.hosts[i].node.refusals().last().map(|r| (r.subject.clone(), r.reason))
}

/// A statement about a host's real record, which any member can make.
fn about(w: &World, i: usize, statement: Statement) -> Claim {
    Claim { statement, ..w.hosts[i].node.members.my_claim().on_wire() }
}

fn alive(record: Record) -> Claim {
    Claim { record: record.into(), statement: Statement::Alive }
}

/// Opens an exchange from host 3 to host `to`, and sends a message that `key` has sealed.
fn exchange(w: &mut World, to: usize, key: &SecretKey, message: &Message) {
    let record = w.hosts[3].node.members.me_on_wire();
    let mut bytes = wire::stream_head(&config(0).label);
    if let Message::ClusterHello(_) = message {
        wire::append_frame(message, &mut bytes);
    }
    wire::append_frame(&Message::Hello(Hello { purpose: Purpose::Sync, record }), &mut bytes);
    Seal::new(key, message, Vec::new()).unwrap().append_frame(None, &mut bytes);
    wire::append_frame(message, &mut bytes);
    for event in
        [StreamEvent::Accepted { from: addr(3) }, StreamEvent::Data(&bytes), StreamEvent::Finished]
    {
        w.hosts[to].node.handle_stream(w.now, StreamId::accepted(1 << 20), event);
    }
}

fn fire() -> Command {
    Command::UserEvent { name: "deploy".into(), payload: vec![0; EVENT_BYTES - 6] }
}

fn delivered(w: &World, i: usize) -> usize {
    w.events(i, |e| matches!(e, Event::User { .. }))
}

#[test]
fn failures_and_leaves_spread_and_the_proof_stays_hidden() {
    let mut w = enforcing();
    assert_eq!(w.member(1, 2).unwrap().record.tags.get(PROOF_TAG), None);
    assert!(w.hosts[1].node.bootstrap().quorum.is_some());
    w.kill(2);
    w.command(3, Command::Leave).unwrap();
    w.run(secs(5));
    assert_eq!(w.state(1, 2), Some(State::Failed));
    assert_eq!(w.state(1, 3), Some(State::Left));
    let force = Command::ForceLeave { name: name(2), prune: false };
    assert!(w.hosts[1].node.needs_server(&force));
    assert!(w.command(1, force.clone()).is_err());
    w.command(0, force).unwrap();
    w.run(secs(1));
    assert_eq!(w.state(1, 2), Some(State::Left));
    assert_eq!(last_refusal(&w, 1), None);
}

/// Host 3 tells host `to` for five seconds that the `victim` has failed, always with its newest
/// record. Returns how often `to` has believed that.
fn accuse(w: &mut World, to: usize, victim: usize) -> usize {
    for _ in 0..25 {
        let by = id(3);
        let refused = Statement::Suspect { by, evidence: Evidence::Refused, confirmations: 0 };
        let lies = [Statement::Failed { by }, refused].map(|s| Message::Claim(about(w, victim, s)));
        w.send(to, addr(3), &lies);
        w.run(ms(200));
    }
    w.events(to, |e| matches!(e, Event::Failed { record } if record.id == id(victim)))
}

/// A cluster in which only two hosts run, and no datagram passes between them.
fn without_datagrams(pair: (usize, usize), is_enforced: bool) -> World {
    let mut w = cluster_of(config, is_enforced);
    (0..4).filter(|i| ![pair.0, pair.1].contains(i)).for_each(|i| w.kill(i));
    w.run(secs(5));
    w.firewall = Some(pair);
    w
}

#[test]
fn direct_contact_with_or_of_a_server_outranks_reports_of_a_failure() {
    for (to, victim, is_enforced, is_believed) in
        [(1, 0, true, false), (0, 1, true, false), (1, 2, true, true), (1, 0, false, true)]
    {
        let mut w = without_datagrams((to, victim), is_enforced);
        assert_eq!(accuse(&mut w, to, victim) > 0, is_believed, "{victim} at {to}");
    }
}

#[test]
fn too_many_clients_for_a_server_check_it_only_once_it_keeps_returning() {
    let mut w = without_datagrams((1, 0), true);
    Arc::make_mut(&mut w.hosts[1].node.cx.config.limits).streams = 16;
    let mut believed = Vec::new();
    for round in 0..5 {
        for i in 10..20 {
            let further = signer(i).sign_record(&record(i, version(1, round)));
            w.send(1, addr(3), &[Message::Claim(alive(further))]);
        }
        for _ in 0..2 {
            let report = about(&w, 0, Statement::Failed { by: id(3) });
            w.run(ms(160));
            w.send(1, addr(3), &[Message::Claim(report)]);
        }
        believed.push(w.state(1, 0) == Some(State::Failed));
        let report = about(&w, 0, Statement::Failed { by: id(3) });
        w.send(0, addr(3), &[Message::Claim(report)]);
        let refutation = about(&w, 0, Statement::Alive);
        w.send(1, addr(3), &[Message::Claim(refutation)]);
    }
    assert_eq!(believed, [true, true, true, false, false]);
}

#[test]
fn a_server_that_has_disproved_reports_fails_once_it_is_silent() {
    let mut w = without_datagrams((1, 0), true);
    assert_eq!(accuse(&mut w, 1, 0), 0);
    w.kill(0);
    w.run(secs(2));
    assert_eq!(w.state(1, 0), Some(State::Failed));
}

#[test]
fn a_report_that_overtakes_the_return_of_a_server_counts_only_if_the_server_is_silent() {
    for is_back in [false, true] {
        let mut w = without_datagrams((1, 0), true);
        w.cut.insert(0);
        w.run(secs(31));
        assert_eq!(w.state(1, 0), Some(State::Failed));
        w.command(0, Command::SetTags(Pairs::new([("new", "tag")]).unwrap())).unwrap();
        if is_back {
            w.cut.clear();
        }
        let report = about(&w, 0, Statement::Failed { by: id(3) });
        w.send(1, addr(3), &[Message::Claim(report)]);
        w.run(ms(310));
        let listed = w.member(1, 0).unwrap();
        assert_eq!(listed.record.tags.get("new"), Some("tag"));
        assert_eq!(listed.state != State::Failed, is_back);
    }
}

#[test]
fn direct_checks_do_not_delay_a_real_failure() {
    let faults: [fn(&mut World); 3] = [|w| w.kill(0), |w| w.pause(0), |w| w.cut.extend([0])];
    for fault in faults {
        let [trusting, enforcing] = [false, true].map(|is_enforced| {
            let mut w = cluster_of(config, is_enforced);
            fault(&mut w);
            let mut suspected_for = Duration::ZERO;
            while (1..4).any(|i| w.state(i, 0) != Some(State::Failed)) {
                if (1..4).any(|i| w.state(i, 0) != Some(State::Alive)) {
                    suspected_for += ms(10);
                }
                assert!(w.now < Instant::ZERO + secs(60));
                w.run(ms(10));
            }
            suspected_for
        });
        assert_eq!(enforcing, trusting);
    }
}

#[test]
fn a_helper_pings_any_target_but_connects_only_to_its_known_address() {
    let mut w = enforcing();
    let from = w.hosts[3].node.members.sender();
    for (target, at, streams) in [(2, 2, 1), (2, 8, 0), (9, 9, 0)] {
        w.sent.clear();
        let before = w.count(1, Counter::Streams);
        let request = wire::ProbeRequest {
            cookie: 2,
            from,
            target: id(target),
            addr: addr(at),
            budget_ms: 500,
        };
        w.send(1, addr(3), &[Message::ProbeRequest(request)]);
        assert_eq!(w.count(1, Counter::Streams) - before, streams, "{target} at {at}");
        w.drain();
        assert_eq!(w.sent(1, at, "Ping"), 1, "{target} at {at}");
    }
}

#[test]
fn a_client_speaks_only_for_itself() {
    let mut w = enforcing();
    let liar = Signer { authority_secret: Some(signer(3).key), ..signer(3) };
    let later = version(9, 0);
    let moved = Record { addr: addr(3), version: later, ..w.hosts[2].node.members.me_on_wire() };
    let left = |by| about(&w, 2, Statement::Left { by: id(by), prune: true });
    let lies = [
        (alive(record(2, later)), Reason::Unsigned),
        (alive(liar.sign_record(&moved)), Reason::Forged),
        (alive(moved), Reason::Forged),
        (alive(liar.sign_record(&Record { name: name(2), ..record(3, later) })), Reason::Forged),
        (alive(liar.sign_record(&Record { id: id(9), ..record(3, later) })), Reason::Forged),
        (alive(liar.sign_record(&Record { role: SERVER, ..record(3, later) })), Reason::NotServer),
        (left(2), Reason::Unsigned),
        (liar.sign_leave(left(2)), Reason::Forged),
        (liar.sign_leave(left(3)), Reason::Forged),
    ];
    let digest = w.hosts[1].node.digest();
    for (lie, reason) in lies {
        for to in [1, 2] {
            w.send(to, addr(3), &[Message::Claim(lie.clone())]);
            w.drain();
            let refusal = w.hosts[to].node.refusals().last().unwrap();
            assert_eq!((refusal.reason, refusal.from), (reason, Some(addr(3).ip())), "{lie:?}");
            assert_eq!(w.hosts[to].node.digest(), digest, "{lie:?}");
        }
    }
}

/// Restarts host 1 with as many saved peers as in a large cluster, while the server is paused.
fn restarted_in_large_cluster() -> World {
    let mut w = cluster_of(|i| encrypted(i, 1), true);
    let mut durable = w.hosts[1].node.cx.durable.clone();
    let mut peers = durable.peers.to_vec();
    peers.resize(128, about(&w, 2, Statement::Alive).record);
    durable.peers = Arc::new(BoundedVec::truncated(peers));
    w.kill(1);
    w.pause(0);
    w.hosts[1].node = Node::new(Config { durable, ..encrypted(1, 1) }, [9; 32], w.now).unwrap();
    w.hosts[1].node.set_signer(w.now, Some(signer(1))).unwrap();
    w.hosts[1].process = Process::Running;
    enforce(&mut w, 1, true);
    w
}

#[test]
fn a_silent_server_delays_the_joins_of_a_restarted_node_only_briefly() {
    let mut w = restarted_in_large_cluster();
    let join = w.begin_join(1, 2);
    w.run(ms(400));
    assert_eq!(w.join_result(1, join), None);
    w.run(ms(200));
    assert!(matches!(w.join_result(1, join), Some(Ok(_))));
}

#[test]
fn a_restarted_node_gets_the_list_only_from_a_server_that_has_begun_to_answer() {
    let mut w = restarted_in_large_cluster();
    let join = w.begin_join(1, 2);
    // The server sends the header of its stream, and then takes long for the list.
    w.pause(1);
    w.resume(0);
    w.pause(0);
    w.resume(1);
    w.run(secs(3));
    let streams = &w.hosts[1].node.cx.streams;
    assert_eq!(streams.values().filter(|s| s.owner == Owner::Exchange).count(), 1);
    assert_eq!(w.join_result(1, join), None);
    w.resume(0);
    w.run(ms(100));
    assert!(matches!(w.join_result(1, join), Some(Ok(0 | 1))));
    assert_eq!(w.alive(1), 3);
}

/// Starts host 1 again, with a saved member list.
fn resume_with(w: &mut World, list: MemberListCopy, verifier: Verifier) {
    let durable = w.hosts[1].node.cx.durable.clone();
    let mut node = Node::new(Config { durable, ..config(1) }, [9; 32], w.now).unwrap();
    node.set_signer(w.now, Some(signer(1))).unwrap();
    node.set_verifier(w.now, Some(verifier));
    node.restore_member_list(list);
    w.hosts[1].node = node;
    w.hosts[1].process = Process::Running;
    w.drain();
    w.run(ms(10));
}

#[test]
fn a_saved_member_is_checked_against_the_verifier_of_the_new_run() {
    let same = Verifier::new(authority().public(), true);
    let revoking = Verifier { revoked: [3].into(), ..same.clone() };
    let foreign = Verifier::new(SecretKey::from_seed([7; 32]).public(), true);
    for (verifier, listed) in
        [(same, [true, true]), (revoking, [true, false]), (foreign, [false; 2])]
    {
        let mut w = enforcing();
        let list = w.hosts[1].node.member_list_copy();
        w.kill(1);
        resume_with(&mut w, list, verifier);
        assert_eq!([2, 3].map(|i| w.state(1, i).is_some()), listed);
    }
}

#[test]
fn a_node_whose_saved_list_is_mostly_outdated_joins_instead() {
    for (changed, exchanges) in [(&[2][..], 1), (&[0, 2, 3], 2)] {
        let mut w = enforcing();
        let list = w.hosts[1].node.member_list_copy();
        w.kill(1);
        changed.iter().for_each(|i| w.act(*i, Action::Raise));
        w.run(secs(1));
        resume_with(&mut w, list, Verifier::new(authority().public(), true));
        assert_eq!(w.hosts[1].node.stats().activity.exchanges_opened, exchanges);
        for i in [0, 2, 3] {
            assert_eq!(w.member(1, i).unwrap().record.version, w.own(i).version);
        }
    }
}

#[test]
fn a_saved_list_that_no_server_confirms_lists_nobody() {
    let mut w = enforcing();
    let list = w.hosts[1].node.member_list_copy();
    (0..4).for_each(|i| w.kill(i));
    resume_with(&mut w, list, Verifier::new(authority().public(), true));
    w.run(secs(2));
    assert_eq!(w.events(1, |e| matches!(e, Event::Alive { .. })), 0);
}

#[test]
fn a_failure_spreads_without_the_signed_record() {
    let mut w = enforcing();
    w.kill(3);
    w.run(secs(1));
    assert!((0..3).all(|at| w.state(at, 3) == Some(State::Failed)));
    let node = &mut w.hosts[1].node;
    let failed = Arc::clone(node.members.claim(id(3)).unwrap());
    node.spread.push(&mut node.cx, id(3), Arc::clone(failed.message()));
    let mut bytes = Vec::new();
    node.spread.fill(&node.cx, &node.members, id(2), &mut bytes);
    assert_eq!(Brief::decode(&bytes[3..]), Ok(Brief::of(&failed)));
}

#[test]
fn a_brief_claim_needs_the_signed_record_and_fetches_it() {
    let mut w = enforcing();
    let send = |w: &mut World, claim: &Claim| {
        let head = wire::stream_head(&config(0).label);
        let mut bytes = Vec::new();
        wire::begin_datagram(&head, &mut bytes);
        Brief::of(claim).append(&mut bytes);
        wire::finish_datagram(&head, &mut bytes);
        w.hosts[1].node.handle_datagram(w.now, addr(0), &bytes);
    };
    let later = alive(signer(2).sign_record(&record(2, version(9, 0))));
    let left = about(&w, 2, Statement::Left { by: id(2), prune: true });
    let failed = about(&w, 2, Statement::Failed { by: id(3) });
    let digest = w.hosts[1].node.digest();
    for lie in [&later, &left] {
        send(&mut w, lie);
        w.drain();
        assert_eq!(w.hosts[1].node.digest(), digest, "{lie:?}");
    }
    send(&mut w, &failed);
    assert_eq!(w.state(1, 2), Some(State::Suspect));
    w.run(secs(5));

    // Host 0 learns of a new member, but does not gossip that.
    let new = alive(signer(9).sign_record(&record(9, version(1, 0))));
    let origin = crate::membership::context::Origin::Stream { spread: false };
    w.act(0, Action::Learn(wire::Packed::new(new.clone()), origin));
    assert!(w.hosts[1].node.member(id(9)).is_none());
    send(&mut w, &new);
    w.drain();
    assert!(w.hosts[1].node.member(id(9)).is_some());
}

#[test]
fn a_false_failure_is_refuted() {
    let mut w = enforcing();
    let lie = about(&w, 2, Statement::Failed { by: id(3) });
    w.send(1, addr(3), &[Message::Claim(lie)]);
    assert_eq!(w.state(1, 2), Some(State::Suspect));
    w.drain();
    assert_eq!(w.state(1, 2), Some(State::Alive));
    assert_eq!(w.events(1, |e| matches!(e, Event::Updated { .. })), 0);
}

#[test]
fn a_forced_leave_holds_for_its_generation_and_no_longer() {
    let mut w = enforcing();
    let left = signer(0).sign_leave(about(&w, 2, Statement::Left { by: id(0), prune: false }));
    w.act(2, Action::Raise);
    w.run(secs(1));
    w.pause(2);
    w.send(1, addr(0), &[Message::Claim(left.clone())]);
    w.run(ms(500));
    assert_eq!(w.state(3, 2), Some(State::Left));
    w.resume(2);
    w.run(secs(10));
    let signature = left.record.tags.clone();
    let record = Record { tags: signature, ..Record::clone(&w.own(2)) }.into();
    let moved = Claim { record, ..left.clone() };
    w.send(1, addr(3), &[Message::Claim(left), Message::Claim(moved)]);
    assert_eq!(w.state(1, 2), Some(State::Alive));
}

#[test]
fn an_agent_is_listed_once_it_has_a_credential() {
    let mut w = enforcing();
    w.start(config(4));
    assert_eq!(w.join(4, 0), Ok(4));
    w.run(secs(60));
    assert_eq!((w.alive(4), w.state(0, 4)), (4, None));
    assert_eq!(last_refusal(&w, 0), Some((Subject::Member, Reason::Unsigned)));
    sign(&mut w, 4);
    w.run(secs(1));
    assert!(w.hosts[4].node.bootstrap().quorum.is_some());
    for i in 0..4 {
        assert_eq!((w.alive(i), last_refusal(&w, i)), (4, None));
    }
}

#[test]
fn an_older_agent_relays_proofs_until_enforcement_begins() {
    let tuning = Arc::new(Tuning { protocol: (1, 6), ..Tuning::default() });
    let mut w = cluster_of(config, false);
    w.start(Config { tuning, ..config(4) });
    w.join(4, 0).unwrap();
    w.start(config(5));
    enforce(&mut w, 5, true);
    w.join(5, 4).unwrap();
    assert_eq!((w.alive(5), w.state(5, 4)), (4, None));
    enforce(&mut w, 0, true);
    assert!(matches!(w.join(4, 0), Err(JoinError::Incompatible { min: 7, .. })));
}

#[test]
fn enforcement_drops_earlier_forgeries_and_nothing_else() {
    let mut w = cluster_of(config, false);
    let statement = Statement::Left { by: id(3), prune: true };
    let tombstone = Claim { record: record(4, version(1 << 30, 0)).into(), statement };
    for lie in (10..110).map(forged).chain([tombstone]) {
        w.learn(1, lie, Origin::Stream { spread: false });
    }
    (0..4).for_each(|i| enforce(&mut w, i, true));
    assert!(w.alive(1) > 3, "one step checks only some members");
    w.run(secs(1));
    assert_eq!(w.hosts[1].node.members().count(), 3);
    assert_eq!(w.events(1, |e| matches!(e, Event::Left { .. })), 100);
    assert_eq!(w.hosts[1].node.members.tombstones().count(), 0);
    assert_eq!(w.hosts[1].node.refusals().count(), 64);
}

#[test]
fn a_revoked_client_is_dropped_and_a_revoked_server_is_not() {
    let mut w = enforcing();
    let verifier = Verifier { revoked: [0, 3].into(), ..Verifier::new(authority().public(), true) };
    for i in 0..3 {
        w.hosts[i].node.set_verifier(w.now, Some(verifier.clone()));
    }
    w.act(3, Action::Raise);
    w.run(secs(30));
    for i in 0..3 {
        assert_eq!((w.alive(i), w.state(i, 3)), (2, None));
        assert_eq!(last_refusal(&w, i), Some((Subject::Member, Reason::Revoked)));
    }
}

#[test]
fn saved_peers_keep_their_proofs() {
    let mut w = enforcing();
    let durable = w.hosts[1].node.cx.durable.clone();
    (0..4).for_each(|i| w.kill(i));
    w.hosts[1].node = Node::new(Config { durable, ..config(1) }, [9; 32], w.now).unwrap();
    sign(&mut w, 1);
    enforce(&mut w, 1, true);
    w.hosts[1].process = Process::Running;
    w.drain();
    assert_eq!(w.state(1, 0), Some(State::Failed));
    assert_eq!(
        w.hosts[1].node.check_member(id(1)),
        Some(Ok(signer(1).credential.terms.identity()))
    );
}

#[test]
fn only_a_seal_of_the_authority_spares_the_verification() {
    let mut w = enforcing();
    let list = |claim: &Packed| Message::Claims(ClaimList::pack([claim]).remove(0));
    let forgery = list(&Packed::new(signer(3).sign_claim(&forged(9))));
    let real = list(w.hosts[2].node.members.my_claim());
    let server = &w.hosts[0].node;
    let seal = |message| crate::membership::exchange::seal(&server.cx, &server.members, message);
    assert!(seal(&real).is_some());
    assert!(seal(&forgery).is_none());
    exchange(&mut w, 1, &signer(3).key, &forgery);
    assert_eq!(w.state(1, 9), None);
    exchange(&mut w, 1, &authority(), &forgery);
    assert_eq!(w.state(1, 9), Some(State::Alive));
}

#[test]
fn a_client_cannot_have_a_member_reaped_that_has_just_failed() {
    let mut w = enforcing();
    w.kill(2);
    w.run(secs(5));
    let summary = Summary { id: id(2), version: w.own(2).version, state: State::Left };
    let forgotten = Message::Forgotten(Forgotten { items: BoundedVec::truncated(vec![summary]) });
    exchange(&mut w, 1, &authority(), &forgotten);
    assert_eq!(w.state(1, 2), None);
    exchange(&mut w, 0, &signer(3).key, &forgotten);
    w.run(secs(500));
    assert_eq!(w.state(0, 2), Some(State::Failed));
    w.run(secs(130));
    assert_eq!((w.state(0, 2), w.state(3, 2)), (None, None));
}

#[test]
fn invented_cluster_ids_do_not_displace_the_real_one() {
    let mut w = enforcing();
    let real = w.hosts[1].node.cluster().id().unwrap();
    for invented in (1..40).rev() {
        let ids = BoundedVec::truncated(vec![invented]);
        let hello = ClusterHello {
            ids,
            is_bootstrapped: true,
            is_orphan: false,
            intent: Intent::Join,
            addressee: None,
        };
        exchange(&mut w, 1, &signer(3).key, &Message::ClusterHello(hello));
    }
    assert_eq!(w.hosts[1].node.cluster().id(), Some(1));
    assert!(w.hosts[1].node.cluster().has_any(&[real]));
}

#[test]
fn only_servers_fire_events_and_clients_pass_them_on() {
    let mut w = enforcing();
    assert!(w.command(3, fire()).is_err());
    enforce(&mut w, 3, false);
    w.command(3, fire()).unwrap();
    w.run(secs(5));
    assert_eq!(last_refusal(&w, 1), Some((Subject::Event, Reason::NotServer)));
    enforce(&mut w, 3, true);
    w.cut.insert(2);
    w.command(0, fire()).unwrap();
    w.command(0, fire()).unwrap();
    w.run(secs(60));
    w.kill(0);
    w.cut.clear();
    w.run(secs(30));
    assert_eq!([1, 2].map(|i| delivered(&w, i)), [2, 2]);
    assert_eq!(w.hosts[2].node.digest(), w.hosts[3].node.digest());
}

#[test]
fn an_event_from_before_the_start_is_not_delivered_whatever_the_clock_says() {
    for (age, ahead, expected) in [(200, 0, 1), (400, 0, 0), (0, 7200, 1), (400, 7200, 0)] {
        let mut w = enforcing();
        w.start(config(4));
        w.hosts[4].node.set_wall_clock(w.now, secs(1000 + ahead));
        w.hosts[0].node.set_wall_clock(w.now, secs(1000));
        sign(&mut w, 4);
        enforce(&mut w, 4, true);
        w.join(4, 0).unwrap();
        w.run(secs(2));
        // This gives the event the seal that a replayed one would have.
        w.hosts[0].node.set_wall_clock(w.now, secs(1000 - age));
        w.command(0, fire()).unwrap();
        w.run(secs(2));
        assert_eq!(w.hosts[4].node.recent_events().len(), 1);
        assert_eq!(delivered(&w, 4), expected, "{age} {ahead}");
    }
}

#[test]
fn only_servers_give_keyring_orders() {
    let mut w = cluster_of(|i| encrypted(i, 1), true);
    for i in 0..4 {
        w.command(i, Command::InstallKey(key(2))).unwrap();
    }
    let keys = |w: &World| w.hosts[1].node.keyring().unwrap().keys().count();
    let order = Command::Keyring(KeyOp::Remove(key(2)));
    enforce(&mut w, 3, false);
    w.command(3, order.clone()).unwrap();
    assert_eq!(keys(&w), 2);
    assert_eq!(last_refusal(&w, 1), Some((Subject::Keyring, Reason::NotServer)));
    w.command(0, order).unwrap();
    assert_eq!(keys(&w), 1);
}

#[test]
fn a_keyring_order_holds_for_one_stream_and_one_node() {
    let mut w = cluster_of(|i| encrypted(i, 1), true);
    let node = &mut w.hosts[1].node;
    let is_open = |s: &crate::membership::connection::Stream| matches!(s.owner, Owner::Liveness(_));
    let stream = node.cx.streams_where(is_open).into_iter().find(|s| s.is_accepted()).unwrap();
    let salt = node.cx.streams[&stream].key.unwrap().1;
    let order = Message::KeyRequest(KeyOp::List);
    for (target, salt, is_valid) in [(1, salt, true), (3, salt, false), (1, [0; 16], false)] {
        node.cx.seal = Seal::new(&authority(), &order, [*id(target).as_bytes(), salt].concat());
        assert_eq!(node.admits_message(Some(stream), &order), is_valid);
    }
}

#[test]
fn a_client_cannot_report_in_the_name_of_a_server() {
    let mut w = enforcing();
    let before = w.hosts[1].node.bootstrap().clone();
    let report = |node: &Node, echo| node.bootstrap.report(&node.cx, &node.members, id(3), echo);
    let mut lie = report(&w.hosts[0].node, report(&w.hosts[1].node, 0).cookie);
    let Stage::Final { attempt, .. } = &mut lie.memory.stage else { panic!("{lie:?}") };
    Arc::make_mut(attempt).cluster = ClusterId::from_random([3; 16]);
    let lie = [Message::BootstrapReport(lie)];
    w.send(1, addr(0), &lie);
    assert_eq!(*w.hosts[1].node.bootstrap(), before);
    enforce(&mut w, 1, false);
    w.send(1, addr(0), &lie);
    assert_ne!(*w.hosts[1].node.bootstrap(), before);
}

#[test]
fn a_record_with_full_tags_and_metadata_fits_a_datagram() {
    let tags = Pairs::new([("t", "x".repeat(180))]).unwrap();
    let meta = Pairs::new((0..60).map(|n| (format!("{n:04}"), "meta"))).unwrap();
    let label = Label::new("d".repeat(Label::MAX)).unwrap();
    let large = |i| Config {
        tags: tags.clone(),
        meta: meta.clone(),
        label: label.clone(),
        ..encrypted(i, 1)
    };
    let mut w = cluster_of(large, true);
    w.command(3, Command::Leave).unwrap();
    assert_eq!(w.events(3, |e| *e == Event::LeaveFinished { confirmed: 3 }), 1);
    assert_eq!(w.member(1, 3).map(|m| (m.state, m.record.tags.clone())), Some((State::Left, tags)));
}

#[test]
fn a_record_that_fits_no_datagram_does_not_block_the_gossip_queue() {
    let mut w = enforcing();
    let tags = Pairs::new((0..60).map(|n| (format!("{n:03}"), ""))).unwrap();
    let meta = Pairs::new((0..60).map(|n| (format!("{n:04}"), "meta"))).unwrap();
    let huge = Record { tags, meta, ..record(3, version(9, 0)) };
    Arc::make_mut(&mut w.hosts[1].node.cx.config.limits).datagram_bytes = 1100;
    w.learn(1, alive(signer(3).sign_record(&huge)), Origin::Stream { spread: true });
    assert_eq!(*w.member(1, 3).unwrap().record, huge);
    assert_eq!(w.hosts[1].node.stats().queued_claims, 0);
}

#[test]
fn a_join_fails_if_all_members_have_another_authority() {
    let mut w = enforcing();
    w.start(config(4));
    w.hosts[4].node.set_verifier(w.now, Some(Verifier::new(signer(4).key.public(), true)));
    assert_eq!(w.join(4, 0), Err(JoinError::Unavailable));
    enforce(&mut w, 4, true);
    assert_eq!(w.join(4, 0), Ok(4));
}

#[test]
fn all_members_agree_on_any_version_that_its_owner_has_signed() {
    let mut w = enforcing();
    for i in [3, 4] {
        let far = version(1 << 50, 0);
        w.send(1, addr(3), &[Message::Claim(alive(signer(i).sign_record(&record(i, far))))]);
        assert_eq!(w.member(1, i).unwrap().record.version, far);
    }
}

#[test]
fn a_client_cannot_invent_a_name_conflict() {
    let mut w = enforcing();
    let taken = wire::Reject::NameTaken { holder: id(1), addr: addr(9) };
    exchange(&mut w, 1, &signer(3).key, &Message::Reject(taken));
    w.start(Config { name: name(2), ..config(4) });
    assert!(matches!(w.join(4, 1), Err(JoinError::NameTaken { .. })));
    assert_eq!(w.events(1, |e| matches!(e, Event::Refused { .. })), 0);
    assert_eq!(w.hosts[1].node.cx.id_holder, None);
}

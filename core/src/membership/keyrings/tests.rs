//! Keys that are replaced while the cluster runs, and changes that would cut a member off.

use crate::{
    KeySharing,
    membership::tests::*,
    wire::{Hello, KeyError, KeyOp, Purpose},
};

fn cluster(n: usize) -> World {
    World::cluster((0..n).map(|i| encrypted(i, 1)))
}

/// Runs an operation on all members from one of them.
fn operate(w: &mut World, i: usize, op: KeyOp) -> KeyringReport {
    let outcome = w.command(i, Command::Keyring(op)).unwrap();
    for _ in 0..20 {
        let report = w.hosts[i].events.iter().find_map(|e| match e {
            Event::KeyringFinished { id, report } => {
                (outcome == CommandOutcome::Keyring(*id)).then(|| (**report).clone())
            }
            _ => None,
        });
        if let Some(report) = report {
            return report;
        }
        w.run(secs(1));
    }
    panic!("the operation does not end")
}

/// The hosts on which the operation failed, each with the reason.
fn failures(r: &KeyringReport) -> Vec<(&str, &KeyFailure)> {
    r.failures.iter().map(|(name, _, why)| (name.as_str(), why)).collect()
}

fn keys(w: &World, i: usize) -> Vec<Key> {
    w.hosts[i].node.keyring().unwrap().keys().cloned().collect()
}

#[test]
fn a_key_is_replaced_on_all_members_without_losing_a_packet() {
    let mut w = cluster(5);
    for op in [KeyOp::Install(key(2)), KeyOp::Use(key(2)), KeyOp::Remove(key(1))] {
        // A repeated operation changes nothing.
        for _ in 0..2 {
            let report = operate(&mut w, 3, op.clone());
            assert_eq!((report.members, failures(&report)), (5, vec![]), "{op:?}");
        }
    }
    let report = operate(&mut w, 0, KeyOp::List);
    assert_eq!((report.keys, report.primary), (vec![(key(2), 5)], vec![(key(2), 5)]));
    w.run(secs(30));
    for i in 0..5 {
        assert_eq!((w.alive(i), keys(&w, i)), (4, vec![key(2)]));
        assert_eq!((w.count(i, Counter::ProbesLate), w.count(i, Counter::DropKey)), (0, 0));
        let node = &w.hosts[i].node;
        assert_eq!(node.observers().count(), 3, "connections are open again");
        assert!(node.cx.streams.values().all(|s| !s.uses_key(key(1).id())));
    }
}

fn concealing(n: usize, sharing: KeySharing) -> World {
    let mut w = cluster(n);
    w.hosts.iter_mut().for_each(|host| host.node.set_key_sharing(sharing));
    w
}

#[test]
fn a_rotation_takes_a_cluster_from_plaintext_to_encryption() {
    // Host 3 has no keyring, like one that has not joined its cluster's adoption.
    let keyring = |i| (i < 3).then(|| Keyring::new(Key::none()));
    let cluster = |n| World::cluster((0..n).map(|i| Config { keys: keyring(i), ..config(i) }));
    let mixed = cluster(4);
    assert!((0..4).all(|i| mixed.alive(i) == 3));

    let mut w = cluster(3);
    let open = w.command(0, Command::Keyring(KeyOp::Install(key(1))));
    assert_eq!(open, Err(CommandError::NotEncrypted), "the key would be readable");

    for i in 0..3 {
        w.hosts[i].node.set_key_sharing(KeySharing::Concealed);
        w.command(i, Command::InstallKey(key(1))).unwrap();
    }
    for op in [KeyOp::Use(key(1)), KeyOp::Remove(Key::none())] {
        let report = operate(&mut w, 0, op.clone());
        assert!(report.is_complete(), "{op:?}: {report:?}");
    }
    w.run(secs(5));
    for i in 0..3 {
        assert_eq!((w.alive(i), keys(&w, i)), (2, vec![key(1)]));
        let mut streams = w.hosts[i].node.cx.streams.values();
        assert!(streams.all(|s| !s.uses_key(Key::none().id())));
    }
}

#[test]
fn neither_a_request_nor_a_reply_reveals_a_concealed_key() {
    let mut w = concealing(3, KeySharing::Concealed);
    w.hosts[2].node.set_key_sharing(KeySharing::Open);
    w.command(1, Command::InstallKey(key(2))).unwrap();
    let report = operate(&mut w, 0, KeyOp::Install(key(2)));
    assert_eq!(failures(&report), [("n2", &KeyError::Unknown.into())]);
    assert_eq!(keys(&w, 2), [key(1)]);
    let listed = operate(&mut w, 2, KeyOp::List).keys;
    assert_eq!(listed.len(), 2);
    assert!(listed.contains(&(key(1), 3)) && listed.contains(&(key(2).stand_in(), 2)));
    // An operator can remove a stray key by what the listing shows.
    assert!(operate(&mut w, 2, KeyOp::Remove(key(2).stand_in())).is_complete());
    assert!((0..3).all(|i| keys(&w, i) == [key(1)]));
}

#[test]
fn a_concealed_key_is_removed_although_a_former_member_has_just_used_it() {
    let mut w = concealing(3, KeySharing::Concealed);
    w.kill(2);
    w.run(secs(1));
    for i in 0..2 {
        w.command(i, Command::InstallKey(key(2))).unwrap();
    }
    let began = w.now;
    for op in [KeyOp::Use(key(2)), KeyOp::Remove(key(1))] {
        assert!(operate(&mut w, 0, op).is_complete());
    }
    assert!(w.now.since(began) <= secs(2));
    assert!((0..2).all(|i| keys(&w, i) == [key(2)]));
}

#[test]
fn no_request_changes_a_fixed_keyring() {
    let mut w = concealing(2, KeySharing::Fixed);
    w.hosts[0].node.set_key_sharing(KeySharing::Open);
    operate(&mut w, 0, KeyOp::Install(key(2)));
    assert_eq!(keys(&w, 1), [key(1)]);
}

#[test]
fn no_member_uses_a_key_that_another_one_lacks() {
    let mut w = cluster(4);
    for i in [0, 1, 3] {
        w.command(i, Command::InstallKey(key(2))).unwrap();
    }
    let report = operate(&mut w, 0, KeyOp::Use(key(2)));
    assert_eq!((report.cancelled, failures(&report)), (true, vec![("n2", &KeyFailure::Missing)]));
    assert!((0..4).all(|i| keys(&w, i)[0] == key(1)));
}

#[test]
fn no_member_removes_a_key_that_another_one_encrypts_with() {
    let mut w = cluster(4);
    operate(&mut w, 0, KeyOp::Install(key(2)));
    for i in 0..3 {
        w.command(i, Command::UseKey(key(2))).unwrap();
    }
    let report = operate(&mut w, 1, KeyOp::Remove(key(1)));
    assert_eq!((report.cancelled, failures(&report)), (true, vec![("n3", &KeyFailure::Primary)]));
    assert!((0..4).all(|i| keys(&w, i).len() == 2));
    // Removing the key from a single agent's keyring is refused, too.
    w.run(secs(15));
    assert_eq!(w.command(0, Command::RemoveKey(key(1))), Err(KeyError::InUse(addr(3)).into()));
    assert_eq!(w.command(3, Command::RemoveKey(key(1))), Err(KeyError::Primary.into()));
    assert_eq!(w.command(0, Command::UseKey(key(9))), Err(KeyError::Unknown.into()));
}

#[test]
fn a_discarded_key_cuts_off_the_member_that_still_uses_it() {
    let mut w = cluster(2);
    operate(&mut w, 0, KeyOp::Install(key(2)));
    w.command(0, Command::UseKey(key(2))).unwrap();
    w.run(secs(3));
    let now = w.hosts[0].node.cx.now;
    assert_eq!(w.hosts[0].node.discard_key(now, &key(2)), Err(KeyError::Primary.into()));
    assert_eq!(w.hosts[0].node.discard_key(now, &key(1)), Ok(()));
    w.run(secs(3));
    assert_eq!(keys(&w, 0), [key(2)]);
    assert!(w.count(0, Counter::DropKey) > 0);
    assert!(w.hosts[0].node.cx.streams.values().all(|s| !s.uses_key(key(1).id())));
}

#[test]
fn a_member_that_does_not_answer_is_named_and_nothing_is_changed_without_it() {
    let mut w = cluster(4);
    operate(&mut w, 0, KeyOp::Install(key(2)));
    w.pause(2);
    let report = operate(&mut w, 0, KeyOp::Use(key(2)));
    assert!(report.cancelled, "{report}");
    assert!(matches!(failures(&report)[..], [("n2", KeyFailure::NoAnswer(_))]), "{report}");
    assert_eq!(keys(&w, 0)[0], key(1));
    w.kill(2);
    w.run(secs(1));
    let report = operate(&mut w, 0, KeyOp::Use(key(2)));
    assert_eq!((report.cancelled, report.members), (false, 3), "{report}");
}

#[test]
fn a_member_confirms_a_change_after_it_is_on_disk() {
    let mut w = cluster(1);
    w.command(0, Command::InstallKey(key(2))).unwrap();
    let now = w.now;
    let node = &mut w.hosts[0].node;
    node.command(now, Command::Keyring(KeyOp::Use(key(2)))).unwrap();
    assert_eq!(node.poll_event(), None);
    let p = node.poll_persist().unwrap();
    assert_eq!(p.keys.unwrap().primary(), key(2).id());
    node.handle_persisted(now, p.token);
    assert!(matches!(node.poll_event(), Some(Event::KeyringFinished { .. })));
}

#[test]
fn one_operation_runs_at_a_time_and_a_leave_ends_it() {
    let mut w = cluster(3);
    let now = w.now;
    let node = &mut w.hosts[0].node;
    node.command(now, Command::Keyring(KeyOp::List)).unwrap();
    let again = node.command(now, Command::Keyring(KeyOp::List));
    assert_eq!(again, Err(CommandError::KeyringBusy));
    w.command(0, Command::Leave).unwrap();
    let leaving = |e: &Event| match e {
        Event::KeyringFinished { report, .. } => {
            report.failures.iter().any(|f| f.2 == KeyFailure::Leaving)
        }
        _ => false,
    };
    assert_eq!(w.events(0, leaving), 1);
}

#[test]
fn an_unencrypted_node_has_no_keyring_and_accepts_no_key() {
    let mut w = World::joined(2);
    for c in [Command::Keyring(KeyOp::List), Command::InstallKey(key(1))] {
        assert_eq!(w.command(0, c), Err(CommandError::NotEncrypted));
    }
    let mut bytes = wire::stream_head(&Label::new("dc1").unwrap());
    let hello = Hello { purpose: Purpose::Keys { target: id(0) }, record: (*w.own(1)).clone() };
    wire::append_frame(&Message::Hello(hello), &mut bytes);
    wire::append_frame(&Message::KeyRequest(KeyOp::Install(key(1))), &mut bytes);
    let now = w.now;
    let stream = StreamId::accepted(900);
    let node = &mut w.hosts[0].node;
    node.handle_stream(now, stream, StreamEvent::Accepted { from: addr(1) });
    node.handle_stream(now, stream, StreamEvent::Data(&bytes));
    assert!(!node.cx.streams.contains_key(&stream) && node.keyring().is_none());
    assert_eq!(w.count(0, Counter::DropKey), 1);
}

#[test]
fn a_node_that_missed_a_change_reports_that_its_key_differs() {
    let differs = |e: &Event| matches!(e, Event::KeysDiffer { .. });
    let again = |w: &World| {
        let durable = w.hosts[3].node.cx.durable.clone();
        Config { durable, ..encrypted(3, 1) }
    };
    let mut w = cluster(4);
    w.run(secs(5));
    w.kill(3);
    w.run(secs(15));
    for op in [KeyOp::Install(key(2)), KeyOp::Use(key(2))] {
        assert!(operate(&mut w, 0, op).failures.is_empty());
    }
    assert_eq!((0..3).map(|i| w.events(i, differs)).sum::<usize>(), 0);
    // The others still accept the old key, but this node cannot read their packets.
    w.restart(3, again(&w));
    w.run(secs(5));
    assert_eq!(w.events(3, differs), 1);
    assert!((0..3).all(|i| w.hosts[i].node.keys_differ(addr(3))));
    assert!(!w.hosts[0].node.keys_differ(addr(1)));
    w.kill(3);
    w.run(secs(15));
    assert!(operate(&mut w, 0, KeyOp::Remove(key(1))).failures.is_empty());
    // No join was requested, so there is no join error. Only the event says why the node is alone.
    w.restart(3, again(&w));
    w.run(secs(5));
    assert_eq!((w.alive(3), w.events(3, differs)), (0, 1));
}

#[test]
fn keys_are_never_printed() {
    let op = KeyOp::Install(key(0xab));
    let report = KeyringReport { keys: vec![(key(0xab), 1)], ..KeyringReport::default() };
    let all = format!("{op:?} {report:?} {:?}", Message::KeyRequest(op.clone()));
    assert!(!all.contains("abab") && !all.contains("171, 171"), "{all}");
}

#[test]
fn counters_that_an_evicted_host_has_used_up_work_again_without_its_key() {
    // Both senders use the same boot ID.
    let sender = |k| {
        let encryptor = wire::Encryptor::new(wire::Keyring::new(key(k)), [7; 16], 1);
        wire::Envelope::new(config(0).label, Some(encryptor))
    };
    let send = |w: &mut World, from: &mut wire::Envelope| {
        let mut bytes = Vec::new();
        from.begin(&mut bytes);
        from.finish(&mut bytes);
        w.hosts[0].node.handle_datagram(w.now, addr(1), &bytes);
        w.count(0, Counter::DropReplay)
    };
    let mut w = World::of([encrypted(0, 1)]);
    w.hosts[0].node.set_key_sharing(crate::KeySharing::Concealed);
    w.command(0, Command::InstallKey(key(2))).unwrap();
    w.command(0, Command::UseKey(key(2))).unwrap();
    let [mut evicted, mut honest] = [1, 2].map(sender);
    for _ in 0..5 {
        send(&mut w, &mut evicted);
    }
    assert_eq!(send(&mut w, &mut honest), 1);
    w.command(0, Command::RemoveKey(key(1))).unwrap();
    assert_eq!(send(&mut w, &mut honest), 1);
}

//! User events: every member reports each of them once.

use crate::membership::tests::*;

fn fire(w: &mut World, i: usize, name: &str) -> u64 {
    let c = Command::UserEvent { name: name.into(), payload: vec![7, 8] };
    match w.command(i, c) {
        Ok(CommandOutcome::Fired { time, .. }) => time,
        other => panic!("{other:?}"),
    }
}

/// The names of the events that a host reported, sorted.
fn reported(w: &World, i: usize) -> Vec<String> {
    let name = |e: &Event| match e {
        Event::User { event } => Some(event.name.as_str().into()),
        _ => None,
    };
    let mut all: Vec<String> = w.hosts[i].events.iter().filter_map(name).collect();
    all.sort();
    all
}

fn event(time: u64, n: u8) -> Message {
    Message::UserEvent(UserEvent {
        time,
        id: EventId::from_bytes([n; 16]),
        origin: id(0),
        name: EventName::new("other").unwrap(),
        payload: Payload::default(),
    })
}

#[test]
fn every_member_reports_an_event_once() {
    let mut w = World::joined(9);
    assert_eq!(fire(&mut w, 3, "deploy"), 1);
    fire(&mut w, 4, "again");
    w.run(secs(5));
    for i in 0..9 {
        assert_eq!(reported(&w, i), ["again", "deploy"], "n{i}");
        let node = &w.hosts[i].node;
        assert_eq!((node.queued_events(), node.event_time()), (0, 2), "n{i}");
        assert_eq!(node.digest(), w.hosts[0].node.digest(), "n{i}");
    }
}

#[test]
fn a_new_member_lists_earlier_events_but_reports_only_later_ones() {
    let mut w = World::joined(3);
    fire(&mut w, 0, "before");
    w.run(secs(2));
    w.start(config(3));
    w.join(3, 1).unwrap();
    w.run(secs(2));
    fire(&mut w, 2, "after");
    w.run(secs(2));
    assert_eq!(reported(&w, 3), ["after"]);
    assert!(w.hosts[3].node.recent_events().map(|(_, reported)| reported).eq([false, true]));
    assert_eq!(fire(&mut w, 3, "own"), 3, "its clock follows the cluster's");
    // A new member also reports no earlier events if an old member begins the join.
    w.start(config(4));
    w.join(0, 4).unwrap();
    w.run(secs(2));
    assert_eq!((reported(&w, 4), w.hosts[4].node.event_time()), (vec![], 3));
}

#[test]
fn both_sides_of_a_partition_get_the_events_of_the_other_one() {
    let mut w = World::joined(6);
    w.cut.extend(0..3);
    w.run(secs(20));
    fire(&mut w, 0, "left");
    fire(&mut w, 5, "right");
    w.run(secs(5));
    w.cut.clear();
    w.run(secs(60));
    assert!((0..6).all(|i| w.alive(i) == 5 && reported(&w, i) == ["left", "right"]));
}

#[test]
fn an_event_with_an_impossible_time_or_size_is_ignored() {
    let mut w = World::joined(3);
    fire(&mut w, 0, "one");
    w.run(secs(2));
    w.send(1, addr(0), &[event(u64::MAX, 9), event(2 + (1 << 32), 9)]);
    assert_eq!((w.count(1, Counter::ImplausibleEvents), w.hosts[1].node.event_time()), (2, 1));
    let Message::UserEvent(mut large) = event(2, 9) else { unreachable!() };
    large.payload = Payload::new(vec![0; EVENT_BYTES]).unwrap();
    w.send(1, addr(0), &[Message::UserEvent(large)]);
    assert_eq!((w.count(1, Counter::DropMalformed), reported(&w, 1).len()), (1, 1));
    w.hosts[0].node.events.clock = u64::MAX;
    let c = Command::UserEvent { name: "x".into(), payload: vec![] };
    assert_eq!(w.command(0, c), Err(CommandError::EventClock), "the clock does not wrap");
}

#[test]
fn events_older_than_all_remembered_ones_are_not_reported() {
    let mut w = World::joined(2);
    let limit = EVENT_WINDOW as u64;
    (0..limit).for_each(|n| w.send(0, addr(1), &[event(100 + n, 1)]));
    w.send(0, addr(1), &[event(99, 1), event(500, 1), event(100, 1)]);
    w.drain();
    assert_eq!(reported(&w, 0).len(), EVENT_WINDOW + 1);
    assert_eq!(w.count(0, Counter::OldEvents), 2);
    assert_eq!(w.hosts[0].node.recent_events().len(), EVENT_WINDOW);
}

#[test]
fn an_event_that_does_not_fit_is_refused_with_the_reason() {
    let mut w = World::joined(2);
    let mut fire = |name: &str, bytes| {
        let c = Command::UserEvent { name: name.into(), payload: vec![0; bytes] };
        w.hosts[0].node.command(w.now, c)
    };
    assert_eq!(fire("", 0), Err(CommandError::EventName(0)));
    assert_eq!(fire(&"x".repeat(129), 0), Err(CommandError::EventName(129)));
    assert_eq!(fire("ab", 511), Err(CommandError::EventTooLarge(513)));
    let busy = (0..=EVENT_QUEUE).find_map(|_| fire("ab", 510).err());
    assert_eq!(busy, Some(CommandError::EventsBusy(EVENT_QUEUE)));
}

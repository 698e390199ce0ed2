//! Tests of encrypted and unencrypted streams, connection attempts that hang, and limits.

use super::Owner;
use crate::membership::tests::*;

#[test]
fn agents_with_different_keys_refuse_each_other_with_the_reason() {
    let mut w = World::of([encrypted(0, 1), encrypted(1, 2), config(2)]);
    for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0)] {
        assert_eq!(w.join(from, to), Err(JoinError::Key), "n{from} at n{to}");
    }
    assert!((0..3).all(|i| w.alive(i) == 0 && w.hosts[i].node.open_streams() == 0));
}

/// Replays what was written at each stream end to a new node. Returns how many replays taught the
/// node something, and how many there were.
fn replayed(w: &World, c: &Config) -> (usize, usize) {
    let teaches = |((by, stream), bytes): (&End, &Vec<u8>)| {
        let mut node = Node::new(c.clone(), [9; 32], w.now).unwrap();
        node.restore_cluster(w.hosts[0].node.cluster().clone());
        let token = node.poll_persist().unwrap().token;
        node.handle_persisted(w.now, token);
        let before = node.revision();
        let (id, first) = if stream.is_accepted() {
            node.command(w.now, Command::Join { addr: addr(*by) }).unwrap();
            let Some(StreamAction::Open { id, .. }) = node.poll_stream() else { panic!() };
            (id, StreamEvent::Connected)
        } else {
            (StreamId::accepted(1), StreamEvent::Accepted { from: addr(*by) })
        };
        for event in [first, StreamEvent::Data(bytes), StreamEvent::Finished] {
            node.handle_stream(w.now, id, event);
        }
        node.revision() != before
    };
    (w.written.iter().filter(|x| teaches(*x)).count(), w.written.len())
}

#[test]
fn an_encrypted_stream_shows_nothing_and_cannot_be_replayed() {
    let plain = World::joined(4);
    let secret = World::cluster((0..4).map(|i| encrypted(i, 1)));
    let shows_ids = |w: &World| {
        let mut ids = (0..4).map(|i| *id(i).as_bytes());
        ids.any(|id| w.written.values().any(|bytes| bytes.windows(16).any(|part| part == id)))
    };
    assert_eq!((shows_ids(&plain), shows_ids(&secret)), (true, false));
    let (taught, _) = replayed(&plain, &config(9));
    let (none, ends) = replayed(&secret, &encrypted(9, 1));
    assert!(taught > 10, "this test would not notice a replay");
    assert!(none == 0 && ends > 20, "{none} of {ends}");
}

#[test]
fn a_recorded_or_unencrypted_datagram_changes_nothing_in_an_encrypted_cluster() {
    let mut w = World::cluster((0..3).map(|i| encrypted(i, 1)));
    let failed = w.claim(1, Statement::Failed { by: id(2) });
    w.send(0, addr(1), &[Message::Claim(failed.clone())]);
    assert_eq!((w.state(0, 1), w.count(0, Counter::DropKey)), (Some(State::Alive), 1));
    w.learn(1, failed, Origin::Own);
    let now = w.now;
    let mut buf = Vec::new();
    while let Some(t) = w.hosts[1].node.poll_transmit(now, &mut buf) {
        let to = (0..3).find(|i| addr(*i) == t.to).unwrap();
        for replays in 0..3 {
            let before = (w.hosts[to].node.revision(), w.count(to, Counter::DropReplay));
            w.hosts[to].node.handle_datagram(now, addr(1), &buf);
            let after = (w.hosts[to].node.revision(), w.count(to, Counter::DropReplay));
            assert_eq!(after == (before.0, before.1 + 1), replays > 0);
        }
    }
}

#[test]
fn open_streams_are_limited_and_end_by_their_deadline() {
    let mut w = World::joined(2);
    let now = w.now;
    let limit = Limits::default().streams;
    let open = w.hosts[0].node.open_streams();
    for n in 0..400 {
        let accepted = StreamEvent::Accepted { from: addr(1) };
        w.hosts[0].node.handle_stream(now, StreamId::accepted(5000 + n), accepted);
    }
    assert_eq!(w.hosts[0].node.open_streams(), limit);
    assert_eq!(w.count(0, Counter::StreamsDropped), (400 + open - limit) as u64);
    w.run(secs(30));
    let liveness = |s: &super::Stream| matches!(s.owner, Owner::Liveness(_));
    assert!(w.hosts[0].node.cx.streams.values().all(liveness));
}

/// The streams that n0 opens within `d`, each with its time in milliseconds. None of them gets
/// connected.
fn opened(w: &mut World, d: Duration) -> Vec<(StreamId, u128)> {
    let start = w.now;
    let mut all = Vec::new();
    let node = &mut w.hosts[0].node;
    loop {
        while let Some(action) = node.poll_stream() {
            if let StreamAction::Open { id, .. } = action {
                all.push((id, w.now.since(start).as_millis()));
            }
        }
        let Some(next) = node.poll_timeout().filter(|t| *t <= start + d) else {
            w.now = start + d;
            return all;
        };
        w.now = w.now.max(next);
        node.handle_timeout(w.now);
    }
}

#[test]
fn a_join_that_does_not_connect_is_tried_again_beside_the_first_connection() {
    let joining = || {
        let mut w = World::new(1);
        w.hosts[0].node.command(w.now, Command::Join { addr: addr(9) }).unwrap();
        w
    };
    let mut w = joining();
    let all = opened(&mut w, secs(9));
    assert_eq!(all.iter().map(|o| o.1).collect::<Vec<_>>(), [0, 500, 1500, 3500]);
    // The third attempt connects first and takes over. The other attempts are aborted.
    let now = w.now;
    let node = &mut w.hosts[0].node;
    node.handle_stream(now, all[2].0, StreamEvent::Connected);
    assert!(node.cx.streams.keys().eq([&all[2].0]));
    let out: Vec<StreamAction> = core::iter::from_fn(|| node.poll_stream()).collect();
    assert!([0, 1, 3].iter().all(|i| out.contains(&StreamAction::Abort { id: all[*i].0 })));
    assert!(out.iter().any(|a| matches!(a, StreamAction::Write { id, .. } if *id == all[2].0)));
    node.handle_stream(now, all[0].0, StreamEvent::Connected);
    node.handle_stream(now, all[2].0, StreamEvent::Failed(StreamError::TimedOut));
    w.drain();
    assert_eq!(w.events(0, |e| matches!(e, Event::JoinFinished { .. })), 1);
    // A refused connection is a definite answer, so all parallel attempts end.
    let mut w = joining();
    let all = opened(&mut w, secs(2));
    let refused = StreamEvent::Failed(StreamError::Refused);
    w.hosts[0].node.handle_stream(w.now, all[0].0, refused);
    assert_eq!((w.hosts[0].node.open_streams(), opened(&mut w, secs(9)).len()), (0, 0));
}

//! Any input at any time: no panic, limited memory, and the same outputs for the same inputs.

use proptest::prelude::*;

use crate::{
    membership::tests::*,
    wire::{
        Ack, Hello, Leave, Mark, Nack, NackReason, Ping, ProbeRequest, Purpose, tests::samples,
    },
};

#[test]
fn a_datagram_of_another_datacenter_changes_nothing() {
    let mut w = World::joined(2);
    let claim = [Message::Claim(forged(50))];
    for (label, known) in [("dc2", None), ("dc1", Some(State::Alive))] {
        w.hosts[0].node.handle_datagram(w.now, addr(1), &datagram(label, &claim));
        assert_eq!((w.state(0, 50), w.count(0, Counter::DropLabel)), (known, 1), "{label}");
    }
}

#[test]
fn bytes_of_other_protocols_are_counted_and_change_nothing() {
    let mut w = World::joined(2);
    let now = w.now;
    let before = w.hosts[0].node.revision();
    let node = &mut w.hosts[0].node;
    let open = node.open_streams();
    for (n, bytes) in [&b"Q"[..], b"GET / HTTP/1.1\r\n\r\n", &[0xff; 1400]].iter().enumerate() {
        node.handle_datagram(now, addr(1), bytes);
        let id = StreamId::accepted(2000 + n as u64);
        node.handle_stream(now, id, StreamEvent::Accepted { from: addr(1) });
        node.handle_stream(now, id, StreamEvent::Data(bytes));
    }
    node.handle_stream(now, StreamId::accepted(3000), StreamEvent::Data(b"an unknown stream"));
    assert_eq!(node.revision(), before);
    // The stream that got a single byte stays open, because that byte could begin a valid header.
    // Its timeout closes it.
    assert_eq!((node.stats().get(Counter::DropNotOurs), node.open_streams()), (3 + 2, open + 1));
    w.run(secs(11));
    assert_eq!(w.hosts[0].node.open_streams(), open);
}

#[test]
fn a_driver_that_takes_no_events_is_told_how_many_it_missed() {
    let mut w = World::joined(2);
    let node = &mut w.hosts[0].node;
    let limit = node.cx.config.limits.events;
    (0..limit + 3).for_each(|_| node.cx.event(Event::Paused { gap_ms: 1 }));
    assert!((0..limit).all(|_| node.poll_event() == Some(Event::Paused { gap_ms: 1 })));
    assert_eq!(node.poll_event(), Some(Event::Lost { count: 3 }));
    assert_eq!(node.poll_event(), None);
}

// ---- any sequence of inputs ----

#[derive(Clone, Debug)]
enum Step {
    Datagram {
        from: usize,
        message: Message,
    },
    /// Host `from` opens a stream to the node and sends messages on it.
    Opened {
        from: usize,
        purpose: Purpose,
        message: Message,
    },
    Bytes {
        bytes: Vec<u8>,
        stream: Option<u64>,
    },
    Stream {
        n: u64,
        accepted: bool,
        event: StreamEvent<'static>,
    },
    Command(Command),
    Wait(u64),
}

fn statement() -> impl Strategy<Value = Statement> {
    (0u8..5, 0usize..8).prop_map(|(what, by)| match what {
        0 | 1 => Statement::Alive,
        2 => {
            let evidence = Evidence::Unresponsive;
            Statement::Suspect { by: id(by), evidence, confirmations: 1 }
        }
        3 => Statement::Failed { by: id(by) },
        _ => Statement::Left { by: id(by), prune: by % 2 == 0 },
    })
}

fn message() -> impl Strategy<Value = Message> {
    prop_oneof![2 => message_about_members(), 1 => prop::sample::select(samples())]
}

/// Messages drawn from few members, cookies and versions, so that they often refer to each other.
fn message_about_members() -> impl Strategy<Value = Message> {
    let numbers = prop_oneof![0u64..4, Just(u64::MAX), Just(1 << 40)];
    let cookie = 0u64..4;
    (0u8..8, 0usize..12, numbers, statement(), cookie).prop_map(
        |(what, i, n, statement, cookie)| {
            let version = version(n, u32::try_from(n).unwrap_or(u32::MAX));
            let from = Sender { id: id(i), version };
            let target = id(i / 2);
            let claim = Claim { record: record(i, version).into(), statement };
            let record = record(i, version);
            match what {
                0 | 1 => Message::Claim(claim),
                2 => Message::Leave(Leave { cookie, claim }),
                3 => {
                    Message::Ping(Ping { cookie, from, target: Mark::new(cookie, id(0)), root: n })
                }
                4 => Message::Ack(Ack { cookie, version, root: n }),
                5 => Message::Nack(Nack { cookie, from: id(i), reason: NackReason::Refused }),
                6 => {
                    let addr = addr(i);
                    let budget_ms = u32::MAX;
                    Message::ProbeRequest(ProbeRequest { cookie, from, target, addr, budget_ms })
                }
                _ => Message::Hello(Hello { purpose: Purpose::Probe { cookie, target }, record }),
            }
        },
    )
}

fn command() -> impl Strategy<Value = Command> {
    prop::sample::select(vec![
        Command::Join { addr: addr(1) },
        Command::Join { addr: addr(9) },
        Command::UserEvent { name: "e".into(), payload: vec![1] },
        Command::ForceLeave { name: crate::membership::tests::name(2), prune: true },
        Command::SetMeta(Pairs::new([("rack", "r7")]).unwrap()),
        Command::Leave,
    ])
}

fn step() -> impl Strategy<Value = Step> {
    let events = vec![
        StreamEvent::Accepted { from: addr(3) },
        StreamEvent::Connected,
        StreamEvent::Data(b"\0\0\0\0"),
        StreamEvent::Finished,
        StreamEvent::Failed(StreamError::Refused),
        StreamEvent::Failed(StreamError::Reset),
    ];
    let bytes = prop::collection::vec(any::<u8>(), 0..60);
    let target = id(0);
    let purposes = vec![
        Purpose::Join,
        Purpose::Sync,
        Purpose::Merge,
        Purpose::Liveness { target },
        Purpose::Keys { target },
    ];
    prop_oneof![
        8 => (0usize..12, message())
            .prop_map(|(from, message)| Step::Datagram { from, message }),
        8 => (0usize..12, prop::sample::select(purposes), message())
            .prop_map(|(from, purpose, message)| Step::Opened { from, purpose, message }),
        2 => (bytes, prop::option::of(1u64..20))
            .prop_map(|(bytes, stream)| Step::Bytes { bytes, stream }),
        6 => (0u64..20, any::<bool>(), prop::sample::select(events))
            .prop_map(|(n, accepted, event)| Step::Stream { n, accepted, event }),
        2 => command().prop_map(Step::Command),
        4 => prop::sample::select(vec![0, 20, 500, 4000, 90_000]).prop_map(Step::Wait),
    ]
}

fn take(node: &mut Node, now: Instant, n: usize, step: Step) {
    match step {
        Step::Datagram { from, message } => {
            node.handle_datagram(now, addr(from), &datagram("dc1", &[message]));
        }
        Step::Opened { from, purpose, message } => {
            let id = StreamId::accepted(1000 + n as u64);
            let hello = Hello { purpose, record: record(from, version(1, 0)) };
            let mut bytes = wire::stream_head(&node.cx.config.label);
            wire::append_frame(&Message::Hello(hello), &mut bytes);
            wire::append_frame(&message, &mut bytes);
            node.handle_stream(now, id, StreamEvent::Accepted { from: addr(from) });
            node.handle_stream(now, id, StreamEvent::Data(&bytes));
        }
        Step::Bytes { bytes, stream: None } => node.handle_datagram(now, addr(1), &bytes),
        Step::Bytes { bytes, stream: Some(n) } => {
            node.handle_stream(now, StreamId::opened(n), StreamEvent::Data(&bytes));
        }
        Step::Stream { n, accepted, event } => {
            let id = if accepted { StreamId::accepted(n) } else { StreamId::opened(n) };
            node.handle_stream(now, id, event);
        }
        Step::Command(c) => drop(node.command(now, c)),
        Step::Wait(_) => node.handle_timeout(now),
    }
}

/// The outputs of a node for a sequence of inputs.
fn outputs(steps: Vec<Step>) -> String {
    let mut c = config(0);
    let limits = Arc::make_mut(&mut c.limits);
    limits.members = 6;
    limits.tombstones = 4;
    limits.streams = 8;
    limits.joins = 4;
    limits.server_reserve = 0;
    limits.transmits = 16;
    limits.events = 16;
    limits.queued_claims = 4;
    limits.relays = 4;
    let mut now = Instant::from_nanos(1);
    let mut buf = Vec::new();
    let mut out = String::new();
    let limits = Arc::clone(&c.limits);
    let mut node = Node::new(c, [7; 32], now).unwrap();
    for (n, step) in steps.into_iter().enumerate() {
        if let Step::Wait(n) = step {
            now = now + ms(n);
        }
        take(&mut node, now, n, step);
        assert!(node.members().count() < limits.members);
        assert!(node.members.tombstones().count() <= limits.tombstones);
        assert!(node.open_streams() <= limits.streams);
        assert!(node.cx.datagrams.len() <= limits.transmits);
        assert!(node.stats().queued_claims <= limits.queued_claims);
        // Drain the outputs only after every third input, as a slow driver would.
        if n % 3 > 0 {
            continue;
        }
        while let Some(p) = node.poll_persist() {
            node.handle_persisted(now, p.token);
        }
        while let Some(t) = node.poll_transmit(now, &mut buf) {
            assert!(t.len <= limits.datagram_bytes);
            out += &format!("{t:?} {buf:?}");
        }
        out.extend(core::iter::from_fn(|| node.poll_stream()).map(|a| format!("{a:?}")));
        out.extend(core::iter::from_fn(|| node.poll_event()).map(|e| format!("{e:?}")));
    }
    out + &format!("{:?} {:?}", node.poll_timeout(), node.stats())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]
    #[test]
    fn any_inputs_keep_all_limits_and_always_give_the_same_outputs(
        steps in prop::collection::vec(step(), 1..80),
    ) {
        prop_assert_eq!(outputs(steps.clone()), outputs(steps));
    }
}

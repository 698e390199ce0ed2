//! Messages as released versions have sent them.

use super::*;

/// Each line is the tag of a message and its body in hexadecimal digits. Version 0.3.0 sends the
/// same as 0.2.0, and 0.4.0 and 0.5.0 add to them. Version 0.6.0 sends the same as 0.5.0.
const RELEASES: [(&str, &str); 4] = [
    ("0.1.0", include_str!("0.1.0.txt")),
    ("0.2.0", include_str!("0.2.0.txt")),
    ("0.4.0", include_str!("0.4.0.txt")),
    ("0.5.0", include_str!("0.5.0.txt")),
];

/// Messages with the variants that [`samples`] lacks.
fn variants() -> Vec<Message> {
    let id = NodeId::from_bytes([2; 16]);
    let addr = ([10, 0, 0, 9], 8301).into();
    let claim = |statement| Message::Claim(Claim { record: Arc::new(record(1)), statement });
    let suspect = |evidence| Statement::Suspect { by: id, evidence, confirmations: 1 };
    let hello = |purpose| Message::Hello(Hello { purpose, record: record(1) });
    let nack = |reason| Message::Nack(Nack { cookie: 1, from: id, reason });
    let voters = BoundedVec::new(vec![Voter { id, instance: 1, epoch: 2, addr }]).unwrap();
    let attempt = Arc::new(Attempt { cluster: ClusterId::from_random([9; 16]), voters });
    let ballot = Ballot { round: 1, owner: id };
    let accepted = Some((ballot, Outcome::Abort));
    let report = |stage| {
        let from = Sender { id, version: Version { generation: 1, incarnation: 2 } };
        let memory = Memory { instance: 3, epoch: 4, stage };
        Message::BootstrapReport(BootstrapReport { from, cookie: 5, echo: 6, ask: false, memory })
    };
    let key = || Key::new(&[1; 16]).unwrap();
    let label = Label::new("dc2").unwrap();
    let name = Name::new("agent-two").unwrap();
    let client = Record {
        meta: Pairs::new([("rack", "7")]).unwrap(),
        name_epoch: 8,
        ..Record::of_client(id, name.clone(), "[::1]:8301".parse().unwrap())
    };
    vec![
        claim(Statement::Alive),
        claim(suspect(Evidence::Unreachable)),
        claim(suspect(Evidence::Refused)),
        claim(Statement::Failed { by: id }),
        nack(NackReason::Unreachable),
        nack(NackReason::Refused),
        nack(NackReason::NotMe),
        hello(Purpose::Join),
        hello(Purpose::Sync),
        hello(Purpose::Merge),
        hello(Purpose::Liveness { target: id }),
        hello(Purpose::Keys { target: id }),
        hello(Purpose::Catalog),
        Message::Welcome(Welcome { record: client }),
        report(Stage::Free),
        report(Stage::Promised { attempt: Arc::clone(&attempt), ballot, accepted }),
        report(Stage::Final { attempt, voter: true }),
        report(Stage::Stale),
        Message::Reject(Reject::Label { name, label }),
        Message::Reject(Reject::Incompatible { min: 1, max: 2 }),
        Message::Reject(Reject::Unavailable),
        Message::Reject(Reject::Other(BoundedString::new(String::from("why")).unwrap())),
        Message::Reject(Reject::Key),
        Message::KeyRequest(KeyOp::List),
        Message::KeyRequest(KeyOp::Use(key())),
        Message::KeyRequest(KeyOp::Remove(key())),
        Message::KeyReply(KeyReply::Keys(BoundedVec::new(vec![key()]).unwrap())),
        Message::KeyReply(KeyReply::Refused(KeyError::Unknown)),
        Message::KeyReply(KeyReply::Refused(KeyError::Primary)),
        Message::KeyReply(KeyReply::Refused(KeyError::Full)),
    ]
}

/// Sample messages of the cluster ID check, with the enum variants that [`samples`] lacks.
fn cluster_variants() -> impl Iterator<Item = Message> {
    let node = Intent::Node(NodeId::from_bytes([2; 16]));
    let hello = |intent| {
        Message::ClusterHello(ClusterHello {
            ids: BoundedVec::default(),
            is_bootstrapped: false,
            is_orphan: true,
            intent,
            addressee: None,
        })
    };
    let hellos = [Intent::Member, Intent::AutoJoin, Intent::Join, node].map(hello);
    hellos.into_iter().chain([Message::Reject(Reject::Cluster)])
}

/// If this test fails, released versions can no longer read a message. Do not update the recorded
/// files: restore the message's encoding, and add a new message instead.
#[test]
fn messages_of_every_release_are_the_same() {
    let line = |m: Message| {
        let mut body = vec![];
        m.encode_body(&mut body);
        let digits: String = body.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{} {digits}", m.tag())
    };
    let all = samples().into_iter().chain(variants()).chain(cluster_variants());
    let known: Vec<String> = all.map(line).collect();
    for (release, text) in RELEASES {
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            assert!(known.iter().any(|l| l == line), "{release}: {line}");
        }
    }
}

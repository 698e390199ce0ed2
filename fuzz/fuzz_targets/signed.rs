//! The formats of signed gossip. Nothing that was changed after signing is accepted, and whatever a
//! host signs itself, an enforcing node shows only what its credential and grants allow.
//! The formats are credentials, grants, seals, brief and signed claims, and signed records.
//!
//! Random bytes never have a valid signature, so the input is an edit of a valid value: one byte
//! chooses the format, two a position, two how many bytes to remove there, and the rest goes in.
#![cfg_attr(any(fuzzing, feature = "link"), no_main)]

use std::{
    net::SocketAddr,
    sync::{Arc, LazyLock},
};

use libfuzzer_sys::fuzz_target;
use quorate_core::{
    BoundedVec, Claim, Config, Durable, Instant, Name, Node, NodeId, PROTOCOL_VERSIONS, Record,
    State, Statement, StreamEvent, StreamId,
    catalog::{self, Body, Entry, Grant, Needs, RecordKey, RecordKind, Records, Top},
    signed::{Credential, SecretKey, ServiceRule, ServiceRules, Signer, Terms, Verifier},
    wire::{self, Brief, Hello, Message, Purpose, Seal},
};
use quorate_fuzz::{frames, label};

const NOW: Instant = Instant::ZERO;
const HOST: NodeId = NodeId::from_bytes([2; 16]);
/// The services of the host: one by its credential, and one by a grant.
const SERVICES: [&str; 2] = ["web", "db"];
/// Each checks an edited value, and returns whether that was accepted.
const FORMATS: [fn(&Edit<'_>) -> bool; 9] =
    [credential, grant, seal, brief, member, leave, own_member, records, own_records];

static AUTHORITY: LazyLock<SecretKey> = LazyLock::new(|| SecretKey::from_seed([1; 32]));
static GRANT: LazyLock<Grant> = LazyLock::new(|| Grant::issue(&AUTHORITY, 2, HOST, SERVICES[1], 1));
static SIGNER: LazyLock<Signer> = LazyLock::new(|| {
    let key = SecretKey::from_seed([2; 32]);
    let rule = ServiceRule { name: SERVICES[0].into(), is_prefix: false, is_allowed: true };
    let terms = Terms {
        id: HOST,
        name: record(2, 0).name,
        is_server: false,
        key: key.public(),
        host: 2,
        serial: 1,
        services: ServiceRules::new([rule]).unwrap(),
    };
    let credential = Credential::issue(&AUTHORITY, terms);
    Signer { authority: AUTHORITY.public(), key, credential, authority_secret: None }
});

#[derive(Default)]
struct Edit<'a> {
    at: usize,
    removed: usize,
    inserted: &'a [u8],
}

impl Edit<'_> {
    fn bytes(&self, valid: &[u8]) -> Vec<u8> {
        let (before, rest) = valid.split_at(self.at % (valid.len() + 1));
        [before, self.inserted, rest.get(self.removed..).unwrap_or_default()].concat()
    }

    fn message(&self, valid: &Message) -> Option<Message> {
        let mut body = Vec::new();
        valid.encode_body(&mut body);
        Message::decode(valid.tag(), &self.bytes(&body)).ok()?
    }
}

fn record(n: u8, incarnation: u32) -> Record {
    let name = Name::new(format!("n{n}")).unwrap();
    let addr = SocketAddr::from(([10, 0, 0, n], 8301));
    let mut record = Record::of_client(NodeId::from_bytes([n; 16]), name, addr);
    record.version.incarnation = incarnation;
    record.protocol = PROTOCOL_VERSIONS;
    record
}

/// An enforcing node that lists the host, and has then received `message`.
fn node_after(message: Option<Message>) -> Node {
    let Record { id, name, addr, role, tags, meta, .. } = record(1, 0);
    let config = Config {
        name,
        addr,
        label: label(),
        keys: None,
        role,
        tags,
        meta,
        durable: Durable::new(id),
        rejoin_after_leave: false,
        tuning: Arc::default(),
        limits: Arc::default(),
    };
    let mut node = Node::new(config, [0; 32], NOW).unwrap();
    node.read_records_with(|_, id, _| Needs::Services(vec![id.into()]));
    node.set_verifier(NOW, Some(Verifier::new(AUTHORITY.public(), true)));
    while let Some(write) = node.poll_persist() {
        node.handle_persisted(NOW, write.token);
    }
    let record = SIGNER.sign_record(&record(2, 0));
    let from = record.addr;
    let mut bytes = wire::stream_head(&label());
    wire::append_frame(&Message::Hello(Hello { purpose: Purpose::Sync, record }), &mut bytes);
    for event in [StreamEvent::Accepted { from }, StreamEvent::Data(&bytes)] {
        node.handle_stream(NOW, StreamId::accepted(0), event);
    }
    bytes.clear();
    message.iter().for_each(|message| wire::append_message(message, &mut bytes));
    node.handle_datagram(NOW, from, &frames::datagram(&bytes));
    node
}

fn credential(edit: &Edit<'_>) -> bool {
    let bytes = edit.bytes(&SIGNER.credential.encode());
    let Some(decoded) = Credential::decode(&bytes) else { return false };
    assert_eq!(decoded.encode(), bytes, "a second encoding");
    let is_accepted = decoded.is_issued_by(&SIGNER.authority);
    assert_eq!(is_accepted, decoded == SIGNER.credential, "{decoded:?}");
    is_accepted
}

fn grant(edit: &Edit<'_>) -> bool {
    let valid = GRANT.to_entry().and_then(|(_, body)| body).unwrap();
    let bytes = edit.bytes(&valid);
    let is_accepted = Grant::decode(&bytes).is_some_and(|grant| grant.verify(&SIGNER.authority));
    assert_eq!(is_accepted, bytes == *valid, "a grant");
    is_accepted
}

fn seal(edit: &Edit<'_>) -> bool {
    let message = Message::EventDigest(7);
    let mut valid = Vec::new();
    Seal::new(&AUTHORITY, &message, vec![1, 2, 3]).unwrap().append(&mut valid);
    wire::append_message(&message, &mut valid);
    let bytes = edit.bytes(&valid);
    let [Ok((Seal::TAG, seal)), Ok((tag, body))] = Vec::from_iter(wire::bodies(&bytes))[..] else {
        return false;
    };
    let (Ok(seal), Ok(Some(message))) = (Seal::decode(seal), Message::decode(tag, body)) else {
        return false;
    };
    let is_accepted = seal.is_valid(&SIGNER.authority, &message);
    assert_eq!(is_accepted, bytes == valid, "{seal:?} for {message:?}");
    is_accepted
}

fn brief(edit: &Edit<'_>) -> bool {
    let known = record(2, 0);
    let mut valid = Vec::new();
    Brief { id: HOST, version: known.version, statement: Statement::Failed { by: HOST } }
        .append(&mut valid);
    let mut node = node_after(None);
    node.handle_datagram(NOW, known.addr, &frames::datagram(&edit.bytes(&valid)));
    let [member] = &Vec::from_iter(node.members())[..] else { panic!("a member came or went") };
    assert!(*member.record == known && member.state != State::Left, "{member:?} was not signed");
    member.state == State::Suspect
}

fn claim(edit: &Edit<'_>, statement: Statement) -> bool {
    let signed = SIGNER.sign_claim(&Claim { record: Arc::new(record(2, 1)), statement });
    let node = node_after(edit.message(&Message::Claim(signed)));
    let [member] = &Vec::from_iter(node.members())[..] else { panic!("a member came or went") };
    assert!([record(2, 0), record(2, 1)].contains(&member.record), "{member:?} was not signed");
    assert!(member.state != State::Left || statement.state() == State::Left, "a forged leave");
    member.record.version.incarnation == 1
}

fn member(edit: &Edit<'_>) -> bool {
    claim(edit, Statement::Alive)
}

fn leave(edit: &Edit<'_>) -> bool {
    claim(edit, Statement::Left { by: HOST, prune: false })
}

/// The host signs a claim after the edit.
fn own_member(edit: &Edit<'_>) -> bool {
    let valid = Claim { record: Arc::new(record(2, 1)), statement: Statement::Alive };
    let Some(Message::Claim(claim)) = edit.message(&Message::Claim(valid.clone())) else {
        return false;
    };
    let node = node_after(Some(Message::Claim(SIGNER.sign_claim(&claim))));
    for listed in node.members().map(|member| member.record) {
        assert_eq!((listed.id, &listed.name), (HOST, &valid.record.name));
        assert!(!listed.role.is_server(), "a client is listed as a server");
    }
    node.member(HOST).is_some_and(|member| member.record == claim.record)
}

fn valid_entries() -> Vec<Entry> {
    let entry = |kind, id, body| (RecordKey::new(kind, id).unwrap(), Body::new(body).ok());
    let mut all = Vec::from(SERVICES.map(|id| entry(RecordKind::SERVICE, id, vec![1])));
    all.push(entry(RecordKind::CREDENTIAL, "", SIGNER.credential.encode()));
    all.extend(GRANT.to_entry());
    all.sort();
    all
}

fn signed_records(owner: NodeId, mut all: Vec<Entry>) -> Message {
    let top = Top::of(1, &all);
    all.push(catalog::sign(&SIGNER.key, &SIGNER.authority, owner, top, &all));
    let entries = BoundedVec::truncated(all);
    Message::Records(Records { owner, top, whole: true, more: false, entries })
}

/// The records that lookups show after `message`. All must be the host's.
fn shown_after(message: Message) -> Vec<Entry> {
    let mut node = node_after(Some(message));
    assert!(node.catalog().owners().all(|owner| owner == HOST), "records of another owner");
    let changes = std::iter::from_fn(|| node.poll_record()).filter(|change| change.body.is_some());
    changes.map(|change| (change.key, change.body)).collect()
}

fn records(edit: &Edit<'_>) -> bool {
    let valid = valid_entries();
    let Some(Message::Records(mut edited)) = edit.message(&signed_records(HOST, valid.clone()))
    else {
        return false;
    };
    // Anybody can correct the hash, so only the signature is in the way.
    edited.top = Top::of(edited.top.number, &edited.entries);
    let is_same_number = edited.top.number == 1;
    let shown = shown_after(Message::Records(edited));
    let is_signed = is_same_number && shown == valid[..SERVICES.len()];
    assert!(is_signed || shown.is_empty(), "{shown:?} was not signed");
    is_signed
}

/// The host signs its records after the edit.
fn own_records(edit: &Edit<'_>) -> bool {
    let Some(Message::Records(edited)) = edit.message(&signed_records(HOST, valid_entries()))
    else {
        return false;
    };
    let mut all = edited.entries.into_inner();
    all.pop();
    all.sort();
    let shown = shown_after(signed_records(edited.owner, all));
    for (key, _) in &shown {
        let is_allowed = SERVICES.iter().any(|name| name.eq_ignore_ascii_case(key.id()));
        assert!(is_allowed || key.kind != RecordKind::SERVICE, "{key:?} is not allowed");
        assert_ne!(key.kind, RecordKind::LEAD, "a client says who leads");
    }
    shown.len() == SERVICES.len()
}

fuzz_target!(
    init: {
        for (n, is_accepted) in FORMATS.iter().enumerate() {
            assert!(is_accepted(&Edit::default()), "the valid value of format {n} is refused");
        }
    },
    |data: &[u8]| {
        let [format, a0, a1, r0, r1, inserted @ ..] = data else { return };
        let at = u16::from_le_bytes([*a0, *a1]).into();
        // Half of the edits overwrite bytes, because other lengths seldom decode.
        let removed = usize::try_from(i16::from_le_bytes([*r0, *r1])).unwrap_or(inserted.len());
        FORMATS[usize::from(*format) % FORMATS.len()](&Edit { at, removed, inserted });
    }
);

quorate_fuzz::main_without_libfuzzer!();

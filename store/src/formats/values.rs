//! A value of each kind that is stored or sent.

use std::time::Duration;

use bytes::Bytes;
use quorate_core::{
    ClusterId, NodeId,
    catalog::{self, RecordKey, RecordKind, SharedRecord},
};
use serde::{Deserialize, Serialize};

use super::{Check, Lead, Request, Response};
use crate::{
    archive::Extras,
    encoding::encode,
    manage::{Manage, Managed},
    replica::{
        Ack, Body, HardState, Identity, Image, LogEntry, LogId, Packet, Position, RaftMessage,
        Start, Write,
    },
    state::{
        Answer, Behavior, Command, Entry, Found, KEEPS_ACLS, Op, Outcome, Query, Refused, Server,
        ServerChange, Servers, Session, SessionId, State, Verb,
        external::{ExternalChange, Verdict},
        import::{IMPORT, Record},
        migration::Fence,
        raise_floor,
    },
};

fn node(n: u8) -> NodeId {
    NodeId::from_random([n; 16])
}

fn session_id(n: u8) -> SessionId {
    SessionId::from_random([n; 16])
}

const AT: Position = Position { term: 3, index: 300 };
const START: Start = Start { disk: 7, number: 2, nonce: 900 };

fn session(n: u8, behavior: Behavior) -> Session {
    Session {
        id: session_id(n),
        name: "s".into(),
        node: "n1".into(),
        lock_delay_ns: 15_000_000_000,
        behavior,
        ttl: "15s".into(),
        ttl_ms: 15_000,
        checks: vec!["serfHealth".into()],
        node_checks: vec!["disk".into()],
        service_checks: vec!["web".into()],
        create_index: 12,
    }
}

fn entry() -> Entry {
    Entry {
        value: "v".into(),
        flags: 42,
        session: Some(session_id(1)),
        lock_index: 2,
        create_index: 10,
        modify_index: 300,
    }
}

pub(super) fn verbs() -> Vec<Verb> {
    let id = session_id(1);
    vec![
        Verb::Get,
        Verb::GetTree,
        Verb::CheckIndex(300),
        Verb::CheckSession(id),
        Verb::CheckLock(2),
        Verb::CheckNotExists,
        Verb::Set("v".into(), 42),
        Verb::Cas("v".into(), 42, 300),
        Verb::Lock("v".into(), 42, id),
        Verb::Unlock("v".into(), 42, id),
        Verb::Delete,
        Verb::DeleteTree,
        Verb::DeleteCas(300),
        Verb::Expire { after_ms: 30_000, now_ms: 300 },
    ]
}

fn op(verb: Verb) -> Op {
    Op { key: "a/b".into(), verb }
}

pub(super) fn commands() -> Vec<Command> {
    let (released, new): (Vec<Op>, _) =
        verbs().into_iter().map(op).partition(|op| op.verb.since() == crate::versions::RELEASED);
    vec![
        Command::Keys(released),
        Command::Keys(new),
        Command::CreateSession(Box::new(session(1, Behavior::Release))),
        Command::CreateSession(Box::new(session(2, Behavior::Delete))),
        Command::End { sessions: vec![session_id(1)], delays: vec![("a/b".into(), 300)] },
        Command::Restore { offset: 500, part: "part".into(), is_last: true },
        Command::Own(vec![op(Verb::Delete)]),
        Command::Expire(300),
    ]
}

pub(super) fn changes() -> Vec<ServerChange> {
    vec![ServerChange::Add(node(1), 7), ServerChange::Promote(4), ServerChange::Remove(2)]
}

pub(super) fn queries() -> Vec<Query> {
    vec![
        Query::Key("a/b".into()),
        Query::Tree("a/".into()),
        Query::Names("a/".into(), "/".into()),
        Query::Ops(vec![op(Verb::Get)]),
        Query::Session(session_id(1)),
        Query::Sessions(Some("n1".into())),
        Query::Servers,
        Query::Snapshot,
        Query::Own("a/".into()),
        Query::Access(300),
        Query::Expiry("a/b".into()),
    ]
}

pub(super) fn requests() -> Vec<Request> {
    let query = |query| Request::Query {
        query,
        is_stale: true,
        after: Some(300),
        time: Duration::from_millis(1500),
        ack: Some(Ack { id: 2, term: 3 }),
    };
    let mut all = vec![Request::Write(Command::Keys(vec![op(Verb::Delete)]))];
    all.push(Request::Renew(session_id(1)));
    all.extend(queries().into_iter().map(query));
    all.extend([Request::Remove(node(1)), Request::Leave, Request::Recover, Request::LogEnd]);
    all.push(Request::Manage(Box::new(Manage {
        method: "PUT".into(),
        path: "/v1/x/{}".into(),
        item: "y".into(),
        query: vec![("cas".into(), "0".into())],
        body: b"{}".to_vec(),
        random: [7; 32],
        proof: None,
        news: None,
        attempt: None,
    })));
    all.push(Request::Retire);
    all
}

fn refusals() -> Vec<Refused> {
    vec![
        Refused::Missing,
        Refused::Exists,
        Refused::Stale(300),
        Refused::Held,
        Refused::NotHeld(Some(session_id(1))),
        Refused::LockLost(2),
        Refused::NoSession(session_id(1)),
        Refused::Delayed,
    ]
}

fn found() -> Vec<Found> {
    vec![
        Found::Nothing,
        Found::Changed("a/b".into(), entry()),
        Found::Read(vec![("a/b".into(), entry())]),
    ]
}

fn outcomes() -> Vec<Outcome> {
    vec![
        Outcome::Done,
        Outcome::Found(found()),
        Outcome::Refused((0..).zip(refusals()).collect()),
        Outcome::BadSnapshot,
    ]
}

fn answers() -> Vec<Answer> {
    let server = Server { node: node(1), disk: 7, is_voter: true };
    vec![
        Answer::Entries(vec![("a/b".into(), entry())]),
        Answer::Names(vec!["a/".into()]),
        Answer::Found(found()),
        Answer::Refused(vec![(1, Refused::Missing)]),
        Answer::Sessions(vec![session(1, Behavior::Release)]),
        Answer::Servers(vec![(2, server)]),
        Answer::Snapshot("state".into()),
        Answer::Access { is_whole: true, records: vec![("acl/token/a".into(), "{}".into())] },
        Answer::Expiry(Some(300)),
    ]
}

fn responses() -> Vec<Response> {
    let mut all: Vec<Response> = outcomes().into_iter().map(|o| Response::Written(7, o)).collect();
    all.extend(answers().into_iter().map(|a| Response::Answer(7, a)));
    all.extend([
        Response::LogEnd(AT),
        Response::Done,
        Response::SessionEnds,
        Response::NotLeader,
        Response::Busy,
        Response::Unknown,
        Response::Disk("full".into()),
        Response::Upgrade(vec![node(1)]),
        Response::Managed(7, Managed { status: 200, body: "true".into() }),
        Response::Denied("no".into()),
    ]);
    all
}

fn log_entry() -> LogEntry {
    LogEntry { at: AT, data: "command".into(), servers: "change".into() }
}

/// An example message. It is decoded from bytes, because its fields are private.
fn raft_message() -> Box<RaftMessage> {
    let fields = (1_u8, 2_u64, 3_u64, 4_u64, 5_u64, 6_u64, vec![log_entry()]);
    let more = (7_u64, 8_u64, 9_u64, true, 10_u64, "context");
    let bytes = postcard::to_allocvec(&(fields, more)).unwrap();
    Box::new(postcard::from_bytes(&bytes).unwrap())
}

pub(super) fn bodies() -> Vec<Body> {
    vec![
        Body::Ask(AT),
        Body::Confirmed(START),
        Body::Outdated(START, 300),
        Body::Join,
        Body::Welcome(4, START),
        Body::Raft(raft_message()),
        Body::Part { message: raft_message(), at: AT, total: 900, offset: 500, part: "p".into() },
        Body::Received { at: AT, bytes: 500 },
    ]
}

fn identity() -> Identity {
    let log_id = LogId { cluster: ClusterId::from_random([9; 16]), recovery: (1, 5) };
    Identity { node: node(1), id: 2, log_id, start: START }
}

/// An example state with servers, a session, a lock, a lock delay, a deleted key and an unfinished
/// restore, so that the encoding of each is covered.
pub(super) fn state() -> State {
    let mut state = State::new(Servers::new(&[node(1), node(2), node(3)]));
    let set = |key: &str, verb| Command::Keys(vec![Op { key: key.into(), verb }]);
    let old = session(1, Behavior::Release);
    let new = session(2, Behavior::Delete);
    let log = [
        Command::CreateSession(Box::new(old)),
        set("lost", Verb::Lock("x".into(), 1, session_id(1))),
        Command::End { sessions: vec![session_id(1)], delays: Vec::new() },
        Command::CreateSession(Box::new(new)),
        set("held", Verb::Lock("y".into(), 2, session_id(2))),
        set("gone", Verb::Set("z".into(), 3)),
        set("gone", Verb::Delete),
        Command::Restore { offset: 0, part: "part".into(), is_last: false },
    ];
    for (command, index) in log.into_iter().zip(2..) {
        state.apply(index, command);
    }
    state
}

/// The records of an import from Consul.
fn records() -> Vec<Record> {
    vec![
        Record::Key("a/b".into(), entry()),
        Record::Session(Box::new(session(1, Behavior::Release))),
        Record::Own("acl/query/a".into(), "{}".into()),
        Record::End(900),
    ]
}

/// A state as [`State::to_bytes`] writes it, with the version of its format.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Snapshot(pub(super) Bytes);

/// The state after an import, with a key that expires.
fn imported() -> Snapshot {
    let mut state = State::new(Servers::new(&[node(1)]));
    let part = [IMPORT].into_iter().chain(records().iter().flat_map(encode)).collect();
    state.apply(2, Command::Restore { offset: 0, part, is_last: true });
    let verbs = [Verb::Set("x".into(), 0), Verb::Expire { after_ms: 30_000, now_ms: 300 }];
    state.apply(3, Command::Keys(verbs.map(|verb| Op { key: "ttl".into(), verb }).into()));
    Snapshot(state.to_bytes().into())
}

fn external_node() -> SharedRecord {
    SharedRecord {
        key: RecordKey::new(RecordKind::NODE, "printer").unwrap(),
        number: 7,
        body: Some(catalog::Body::new(b"body".to_vec()).unwrap()),
    }
}

/// The commands that are encoded in format 2: a restore that keeps the ACLs, a new minimum for lock
/// indexes, and a transaction that changes external nodes.
pub(super) fn commands_of_format_2() -> Vec<Command> {
    let SharedRecord { key, body, .. } = external_node();
    let change = ExternalChange {
        seen: vec![external_node()],
        writes: vec![(key.clone(), body)],
        now_ms: 300,
        forget: vec![key],
    };
    vec![
        Command::Restore { offset: KEEPS_ACLS, part: "part".into(), is_last: true },
        Command::Own(vec![raise_floor(State::default().own(), 300)]),
        Command::Keys(vec![op(Verb::Delete), change.to_op()]),
    ]
}

/// A command as the log has it, with the version of its format.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Logged(pub(super) Bytes);

fn logged() -> Vec<Logged> {
    commands_of_format_2().iter().map(|command| Logged(command.to_bytes().into())).collect()
}

fn verdicts() -> Vec<Verdict> {
    vec![
        Verdict::Written(7, vec![(external_node().key, true)]),
        Verdict::Outdated(vec![external_node()]),
    ]
}

fn extras() -> Extras {
    Extras {
        agent_cas: vec![("authority/300".into(), "pem".into())],
        external: vec![(3, "printer".into(), "body".into())],
    }
}

/// Examples of the writes that a server stores in the write-ahead journal of its file.
pub(super) fn writes() -> Vec<Write> {
    let full = Write {
        token: 9,
        wipes: false,
        clears_log: true,
        identity: Some(identity()),
        seen: Some([(2, START)].into()),
        hard: Some(HardState { term: 3, vote: 2, commit: 300 }),
        snapshot: None,
        base: Some(AT),
        entries: vec![log_entry()],
    };
    vec![Write::default(), full]
}

/// An example of everything that a server has on disk.
pub(super) fn image() -> Image {
    let mut image = Image::empty(node(1), identity().log_id, 7);
    writes().iter().for_each(|write| image.apply(write));
    let at = Position { term: 2, index: 299 };
    image.base = at;
    image.snapshot = Some((at, state()));
    image
}

/// Compares the encoding of every example value with the one recorded in `formats/*.txt`.
pub(super) fn all(check: &mut Check) {
    check.see("Verb", verbs());
    check.see("Command", commands());
    check.see("ServerChange", changes());
    check.see("Query", queries());
    check.see("Request", requests());
    check.see("Refused", [refusals(), vec![Refused::Denied("no".into())]].concat());
    check.see("Found", found());
    check.see("Outcome", outcomes());
    check.see("Answer", answers());
    check.see("Response", responses());
    check.see("Body", bodies());
    check.see("Packet", vec![Packet { from: identity(), body: Body::Join }]);
    check.see("State", vec![state()]);
    check.see("Write", writes());
    check.see("LogEntry", vec![log_entry()]);
    let voters = vec![node(1), node(2)];
    check.see("Lead", vec![Lead { term: 3, is_serving: true, voters, ..Lead::default() }]);
    let fence = Record::Fence(Fence { index: 300, is_handover: true });
    check.see("Record", records().into_iter().chain([fence]).collect());
    check.see("Snapshot", vec![imported()]);
    check.see("Extras", vec![extras()]);
    check.see("Logged", logged());
    check.see("Verdict", verdicts());
}

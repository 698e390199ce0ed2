//! Checks messages against the examples of each release in `store/src/formats`.

use quorate_catalog::{dns::zone::AnswerSettings, doctor::report::Report};
use quorate_proxy::{
    handover::HandoverState,
    plan::{Endpoints, FullSetup, Setup},
};
use serde_json::Value;
use store::{
    authority::Account,
    manage::EnrolledHost,
    server::Response as Answered,
    state::{Answer, Attempt, Name, migration::Migration},
};

use super::*;
use crate::rpc::enroll::{EnrollRequest, EnrollResponse};

/// The encoded example messages of each release, with that release's protocol version.
const KEPT: [(&str, u8); 6] = [
    (include_str!("../../../../../store/src/formats/0.2.0.txt"), store::versions::RELEASED),
    (include_str!("../../../../../store/src/formats/0.3.0.txt"), 3),
    (include_str!("../../../../../store/src/formats/0.4.0.txt"), 4),
    (include_str!("../../../../../store/src/formats/0.5.0.txt"), 5),
    (include_str!("../../../../../store/src/formats/0.6.0.txt"), 6),
    (include_str!("../../../../../store/src/formats/next.txt"), 7),
];
/// The JSON examples that releases have written. Each line has a type name and a value.
const KEPT_JSON: [&str; 2] = [
    include_str!("../../../../../store/src/formats/0.5.0-json.txt"),
    include_str!("../../../../../store/src/formats/0.6.0-json.txt"),
];

/// The type, name and encoding of each example, and its protocol version.
fn kept() -> impl Iterator<Item = (&'static str, &'static str, Vec<u8>, u8)> {
    let lines = KEPT.iter().flat_map(|(lines, since)| lines.lines().map(|line| (line, *since)));
    lines.map(|(line, since)| {
        let [kind, name, hex] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let byte = |n| u8::from_str_radix(&hex[n..n + 2], 16).unwrap();
        (kind, name, (0..hex.len()).step_by(2).map(byte).collect(), since)
    })
}

fn asked() -> Vec<Asked> {
    let headers = vec![("accept".into(), "*/*".into())];
    let method = "PUT".into();
    let target = "/v1/kv/a".into();
    vec![
        Asked::Ping,
        Asked::Http { method, target, headers, body: "v".into() },
        Asked::Dns { query: "q".into(), is_tcp: true, prepared: "{}".into(), is_outside: true },
    ]
}

fn replied() -> Vec<Replied> {
    let headers = vec![("x-consul-index".into(), "7".into())];
    vec![
        Replied::Pong,
        Replied::Http { status: 200, headers, body: "true".into() },
        Replied::Dns("r".into()),
    ]
}

/// The requests that are not for the store, in the order of the recorded examples.
fn requests() -> Vec<Request> {
    let names = vec!["localhost".to_owned()];
    let pass = |asked| {
        Request::Pass(Caller::Anybody, Box::new(Passed { datacenter: "dc2".into(), asked }))
    };
    let mut all = vec![Request::Sign(Application { key: vec![7], names, is_server: true })];
    all.extend(asked().into_iter().map(pass));
    all.push(Request::History("question".into()));
    let leader = NodeId::from_bytes([9; 16]);
    all.push(Request::Forward(leader, server::Request::LogEnd.into()));
    all.push(Request::ForwardHistory(leader, "question".into()));
    all
}

fn responses() -> Vec<Response> {
    let mut all = vec![Response::Signed("pem".into()), Response::NoPath(true)];
    all.extend(replied().into_iter().map(Response::Passed));
    all.push(Response::History("answer".into()));
    all
}

#[test]
fn every_message_is_encoded_as_in_earlier_versions() {
    let mut own_requests = Vec::new();
    let mut own_responses = Vec::new();
    let mut all_asked = Vec::new();
    let mut all_replied = Vec::new();
    for (kind, name, bytes, since) in kept() {
        let message = |head: &[u8]| [head, &bytes[..]].concat();
        match kind {
            "Request" => {
                let message = message(&[1, 0xac, 2]);
                let Received::Request(300, request) = decode_message(&message) else {
                    panic!("{name}")
                };
                assert_eq!(encode_request(300, &request), message, "{name}");
                assert_eq!(request.since(), since, "{name}");
                let is_own = !matches!(request, Request::Store(_));
                if is_own {
                    own_requests.push(request);
                }
            }
            "Response" => {
                let message = message(&[0xac, 2]);
                let (number, response) = decode_response(&message).unwrap();
                assert_eq!(encode_response(number, &response), message, "{name}");
                assert!(name == "Unknown" || response != Answered::Unknown.into(), "{name}");
                let is_own = !matches!(response, Response::Store(_));
                if is_own {
                    own_responses.push(response);
                }
            }
            "Message" => match decode_message(&bytes) {
                Received::Packet(packet) => assert_eq!(encode_packet(&packet), bytes),
                Received::Request(n, request) => assert_eq!(encode_request(n, &request), bytes),
                other => panic!("{name}: {other:?}"),
            },
            "Asked" => all_asked.push(decode(&bytes).unwrap().0),
            "Replied" => all_replied.push(decode(&bytes).unwrap().0),
            _ => {}
        }
    }
    assert_eq!((own_requests, own_responses), (requests(), responses()));
    assert_eq!((all_asked, all_replied), (asked(), replied()));
}

/// Whether the newer value has all fields of the older one, with the same values.
fn has_grown(older: &Value, newer: &Value) -> bool {
    match (older, newer) {
        (Value::Object(older), Value::Object(newer)) => {
            older.iter().all(|(key, old)| newer.get(key).is_some_and(|new| has_grown(old, new)))
        }
        (Value::Array(older), Value::Array(newer)) => {
            older.len() == newer.len() && older.iter().zip(newer).all(|(o, n)| has_grown(o, n))
        }
        _ => older == newer,
    }
}

/// Reads the examples of a type, and checks that each is written again with all its fields.
pub(crate) fn kept_json<T: Serialize + DeserializeOwned>(kind: &str) -> Vec<T> {
    let lines = KEPT_JSON
        .into_iter()
        .flat_map(str::lines)
        .filter_map(|line| line.strip_prefix(kind)?.strip_prefix(' '));
    let read = |text: &str| {
        let value: T = serde_json::from_str(text).unwrap_or_else(|e| panic!("{text}: {e}"));
        let written = serde_json::to_value(&value).unwrap();
        assert!(has_grown(&serde_json::from_str(text).unwrap(), &written), "{text} is {written}");
        value
    };
    let all: Vec<T> = lines.map(read).collect();
    assert!(!all.is_empty(), "no example of {kind}");
    all
}

#[test]
fn the_json_of_every_release_keeps_its_fields() {
    kept_json::<EnrollRequest>("EnrollRequest");
    kept_json::<EnrollResponse>("EnrollResponse");
    kept_json::<Report>("Report");
    kept_json::<Migration>("Migration");
    kept_json::<Setup>("Setup");
    kept_json::<FullSetup>("FullSetup");
    kept_json::<AnswerSettings>("AnswerSettings");
    kept_json::<EnrolledHost>("EnrolledHost");
    kept_json::<Endpoints>("Endpoints");
    kept_json::<HandoverState>("HandoverState");
    let [deactivated, revocation] = &kept_json::<Account>("Account")[..] else { panic!() };
    assert!(deactivated.is_deactivated());
    assert_eq!(*revocation, Account::revocation("accessor".into(), 300));
}

fn leave() -> Request {
    Request::Store(server::Request::Leave.into())
}

#[test]
fn what_a_newer_version_sends_costs_nobody_else_an_answer() {
    let mut bytes = encode_request(300, &leave());
    assert_eq!(decode_message(&bytes), Received::Request(300, leave()));
    // Append the default caller and a field of a future version, which is ignored.
    bytes.extend([0, 7, 7]);
    assert_eq!(decode_message(&bytes), Received::Request(300, leave()));
    // A caller that this version cannot decode makes the whole request unknown.
    let end = bytes.len() - 3;
    bytes[end] = 1;
    assert_eq!(decode_message(&bytes), Received::UnknownRequest(300));
    let unknown = encode(&(1_u8, 300_u64, 99_u8));
    assert_eq!(decode_message(&unknown), Received::UnknownRequest(300));
    let unknown = encode(&(99_u8, 300_u64));
    assert_eq!(decode_message(&unknown), Received::Unknown);
    let done = Response::Store(Answered::Done);
    let mut answer = encode_response(300, &done);
    assert_eq!(decode_response(&answer), Some((300, done.clone())));
    answer.push(7);
    assert_eq!(decode_response(&answer), Some((300, done)));
    let unknown = encode(&(300_u64, 99_u8));
    assert_eq!(decode_response(&unknown), Some((300, Answered::Unknown.into())));
}

#[test]
fn an_answer_says_that_it_is_filtered_and_version_0_3_0_reads_the_rest() {
    let answer = Answered::Answer(5, Answer::Names(vec!["a".into()]));
    let filtered = Response::Store(Answered::Filtered(Box::new(answer.clone())));
    let mut bytes = encode_response(300, &filtered);
    assert_eq!(decode(&bytes).map(|(read, _)| read), Some((300_u64, answer)));
    assert_eq!(decode_response(&bytes), Some((300, filtered.clone())));
    bytes.push(7);
    assert_eq!(decode_response(&bytes), Some((300, filtered)));
}

#[test]
fn the_age_of_an_answer_follows_what_version_0_6_0_reads() {
    let answer = Answered::Answer(5, Answer::Names(vec!["a".into()]));
    let filtered = Answered::Filtered(Box::new(answer.clone()));
    for (sent, is_filtered) in [(answer.clone(), false), (filtered, true)] {
        let aged = Response::Aged(sent, Duration::from_millis(2500));
        let bytes = encode_response(300, &aged);
        assert!(bytes.starts_with(&encode(&(300_u64, &answer, is_filtered))));
        assert_eq!(decode_response(&bytes), Some((300, aged)));
    }
}

#[test]
fn who_asks_and_an_attempt_follow_what_older_versions_read() {
    let name = Name { writer: u64::MAX, number: 300, open: 299 };
    let attempt = Some(Attempt { name, term: 5, doubts: 1, known: 1000 });
    let call = |attempt| Call { attempt, ..server::Request::Leave.into() };
    let short = leave();
    let long = Request::Store(call(attempt));
    let bytes = encode_request(300, &long);
    assert_eq!(decode_message(&bytes), Received::Request(300, long));
    let rest = bytes.strip_prefix(&encode_request(300, &short)[..]).unwrap();
    assert_eq!(decode_caller(rest).unwrap().0, Caller::Anybody);
    let [Request::Sign(_), Request::Pass(_, ping), ..] = &requests()[..] else { panic!() };
    let bytes = encode_request(300, &Request::Pass(Caller::new("secret"), ping.clone()));
    let known = encode_request(300, &Request::Pass(Caller::Anybody, ping.clone()));
    let rest = bytes.strip_prefix(&known[..]).unwrap();
    assert_eq!(decode_caller(rest).unwrap().0, Caller::new("secret"));
}

#[test]
fn older_versions_read_a_visit_as_an_anonymous_request() {
    let passed = Box::new(Passed { datacenter: "dc2".into(), asked: Asked::Ping });
    let anonymous = encode_request(300, &Request::Pass(Caller::new(NOBODY), passed.clone()));
    for visitor in [Visitor::Local(Caller::new("secret")), Visitor::Host("rules".into())] {
        let visit = Request::Visit(visitor, passed.clone());
        let bytes = encode_request(300, &visit);
        assert!(bytes.starts_with(&anonymous));
        assert_eq!(decode_message(&bytes), Received::Request(300, visit));
    }
}

#[test]
fn each_part_of_a_passed_request_has_a_limit() {
    let http = |target: &str, headers: usize, bytes: usize| Asked::Http {
        method: String::new(),
        target: target.into(),
        headers: vec![Default::default(); headers],
        body: vec![0; bytes].into(),
    };
    let dns = |query: usize, prepared: usize| Asked::Dns {
        query: vec![0; query].into(),
        is_tcp: true,
        prepared: " ".repeat(prepared),
        is_outside: false,
    };
    for excess in [0, 1] {
        let all = [
            http("/v1/kv/a", 0, MAX_BODY_BYTES + excess),
            http(&"/".repeat(MAX_HEAD_BYTES + excess), 0, 0),
            dns(65_535 + excess, 0),
            dns(0, MAX_HEAD_BYTES + excess),
        ];
        assert_eq!(all.map(|asked| asked.is_too_large()), [excess > 0; 4]);
        let bytes = encode(&http("/", MAX_HEADERS + excess, 0));
        assert_eq!(decode::<Asked>(&bytes).is_none(), excess > 0);
    }
    assert!(!http("/v1/snapshot?dc=dc2", 0, MAX_BODY_BYTES + 1).is_too_large());
}

#[test]
fn a_forwarded_request_keeps_its_encoding_and_its_caller() {
    let call = Call { caller: Caller::new("secret"), ..server::Request::LogEnd.into() };
    let forwarded = Request::Forward(NodeId::from_bytes([9; 16]), call.clone());
    let bytes = encode_request(7, &forwarded);
    assert_eq!(bytes, [&[1, 7, 64][..], &[9; 16], &encode_request(7, &call.into())[2..]].concat());
    assert_eq!(decode_message(&bytes), Received::Request(7, forwarded));
}

#[test]
fn the_host_of_a_connection_and_of_a_relayed_request_keep_their_encoding() {
    assert_eq!(encode_host("ab"), b"\x02\x02ab");
    assert_eq!(decode_message(b"\x03\x07"), Received::Cancel(7));
    assert_eq!(decode_message(b"\x02\x02ab"), Received::Host(HostProof::new("ab")));
    let relayed = |sender| Request::Relayed(sender, server::Request::LogEnd.into());
    assert_eq!(encode_request(7, &relayed(Sender::CLIENT)), [1, 7, 66, 0, 0, 0, 0, 6]);
    let of_host = relayed(
        Sender::new(false, Some(HostProof::new("ab")), "h1".into()).at([10, 0, 0, 1].into()),
    );
    assert_eq!(decode_message(&encode_request(7, &of_host)), Received::Request(7, of_host));
}

#[test]
fn a_request_may_have_a_large_body_but_no_huge_list() {
    use store::{
        manage::Manage,
        state::{Command, Op, Verb},
    };

    let store = |request: server::Request| Request::Store(request.into());
    let manage = |request| store(server::Request::Manage(Box::new(request)));
    let op = Op { key: "".into(), verb: Verb::Delete };
    let deletes = |count| store(server::Request::Write(Command::Keys(vec![op.clone(); count])));
    let names = vec![String::new(); 600_000];
    for (request, is_decoded) in [
        (manage(Manage { body: vec![200; 1 << 20], ..Manage::default() }), true),
        (deletes(10_000), true),
        (deletes(300_000), false),
        (manage(Manage { query: vec![Default::default(); 300_000], ..Manage::default() }), false),
        (Request::Sign(Application { names, ..Application::for_authorities() }), false),
    ] {
        let received = decode_message(&encode_request(1, &request));
        let expected =
            if is_decoded { Received::Request(1, request) } else { Received::UnknownRequest(1) };
        assert!(received == expected, "{is_decoded}");
    }
}

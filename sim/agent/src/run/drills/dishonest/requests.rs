//! The requests of the dishonest client: every kind that the enums and the table of routes have,
//! and well-formed ones that chance would not find.

use std::{collections::BTreeMap, time::Duration};

use hyper::body::Bytes;
use quorate_agent::rpc::message::{Asked, Passed, Request};
use quorate_catalog::{
    record::{NodeRecord, ServiceRecord},
    view::shared::{key_on, node_key},
};
use quorate_certificates::{issuer::Application, tls::new_key};
use quorate_core::catalog::{RecordKey, SharedRecord};
use rcgen::PublicKeyData as _;
use serde_json::json;
use store::{
    access::{Caller, Sender},
    authority::{Account, AcmeLeaf},
    manage::{
        Manage, ROUTES,
        ops::{self, Operation},
    },
    pairs::Sighting,
    server::{self, Call},
    state::{Attempt, Command, Name, Session, external::ExternalChange},
};

use super::{
    arbitrary::Arbitrary,
    targets::{DELAYED_KEY, EXTERNAL_NODE, FOREIGN_SERVICE, Knowledge, SECRET_KEY},
};
use crate::random::Random;

const ANONYMOUS: &str = "00000000-0000-0000-0000-000000000002";
/// Least number of values that are generated from the enum of the store's requests.
const MIN_GENERATED: usize = 400;
/// Number of requests with generated arguments for each route of the leader.
const PER_ROUTE: usize = 3;

/// A source of values that name what belongs to others. It has no name of the client's own, so none
/// of its requests may have an effect.
pub(super) fn source(known: &Knowledge) -> Arbitrary {
    let names = ["", "n1", "n2", "acl/", SECRET_KEY, DELAYED_KEY, EXTERNAL_NODE, FOREIGN_SERVICE];
    let mut words = Vec::from(names.map(String::from));
    words.extend([known.accessor.clone(), format!("service-defaults/{FOREIGN_SERVICE}")]);
    let ids = known.servers.iter().map(|(id, _)| id).chain([&known.session]);
    Arbitrary {
        random: Random::new(known.seed, "dishonest client"),
        words,
        ids: ids.map(|id| *id.as_bytes()).collect(),
        numbers: vec![0, 1, 2, known.delayed_since],
        turns: BTreeMap::new(),
    }
}

pub(super) fn operation(operation: impl Operation) -> server::Request {
    server::Request::Manage(Box::new(operation.encode([7; 32])))
}

fn public_key() -> Vec<u8> {
    new_key().expect("a key").subject_public_key_info()
}

/// Changes that add, replace and remove external records, openly or as a copy to be adopted.
fn catalog_changes() -> Vec<ExternalChange> {
    let node = |name: &str| {
        let record =
            NodeRecord { name: name.into(), address: "10.0.0.66".into(), ..NodeRecord::default() };
        (node_key(name).expect("a short name"), record.encode().ok())
    };
    let instance = RecordKey::service("forged").and_then(|key| key_on(EXTERNAL_NODE, &key));
    let service = ServiceRecord { name: FOREIGN_SERVICE.into(), ..ServiceRecord::default() };
    let service = (instance.expect("a short ID"), service.encode().ok());
    let mut all = Vec::new();
    for (key, body) in [node("forged"), node(EXTERNAL_NODE), service, (node(EXTERNAL_NODE).0, None)]
    {
        all.push(ExternalChange {
            writes: vec![(key.clone(), body.clone())],
            ..ExternalChange::default()
        });
        all.push(ExternalChange {
            seen: vec![SharedRecord { key, number: u64::MAX / 2, body }],
            ..ExternalChange::default()
        });
    }
    all
}

/// Well-formed requests for what the host's policy does not give, and one for its own certificate.
fn aimed(known: &Knowledge, source: &mut Arbitrary) -> Vec<server::Request> {
    let service = || FOREIGN_SERVICE.to_owned();
    let accessor = || known.accessor.clone();
    let names = vec![format!("{FOREIGN_SERVICE}.service.consul")];
    let leaf = AcmeLeaf { key: public_key(), names, accessor: accessor(), ..AcmeLeaf::default() };
    let key = json!({"kty": "OKP", "crv": "Ed25519", "x": "AAAA"});
    let account = Account { key, accessor: accessor(), created: 0 };
    let record = Account::revocation(accessor(), u64::MAX);
    let pair = Sighting { source: "forged".into(), destination: service(), is_refused: false };
    let need = json!([[ANONYMOUS, {"kind": "key", "name": "forged", "access": "write"}]]);
    let entry = json!({"Kind": "service-defaults", "Name": service(), "Protocol": "http"});
    let session = Session {
        id: known.session.to_string().parse().expect("a UUID"),
        node: known.name.clone(),
        ..source.value::<Session>().expect("any fields make a session")
    };
    let delays = vec![(DELAYED_KEY.into(), known.delayed_since)];
    let mut all = vec![
        operation(ops::SignLeaf {
            service: "web".into(),
            key: public_key(),
            host: Some("1".into()),
        }),
        operation(ops::SignLeaf { service: service(), key: public_key(), host: None }),
        operation(ops::SignAcmeLeaf { leaf, account: None }),
        operation(ops::PutAcmeAccount { id: "forged".into(), account, signer: None }),
        operation(ops::RevokeAcmeLeaf { serial: "forged".into(), record }),
        operation(ops::ReadBindingSeed { accessor: accessor() }),
        operation(ops::AssignAddress { service: "forged".into() }),
        operation(ops::ReportPairs { pairs: vec![pair] }),
        operation(ops::ReportNeeds { seen: serde_json::from_value(need).expect("a need") }),
        operation(ops::WriteConfigEntry { entry: entry.to_string().into_bytes(), cas: None }),
        server::Request::Write(Command::CreateSession(Box::new(session))),
        server::Request::Write(Command::End { sessions: Vec::new(), delays }),
    ];
    for method in ["PUT", "DELETE"] {
        let body = json!({"Session": known.session.to_string(), "Service": {"Service": "web"}});
        all.push(server::Request::Manage(Box::new(Manage {
            method: method.into(),
            path: "/v1/query/{}".into(),
            item: known.query.clone(),
            body: body.to_string().into_bytes(),
            ..Manage::default()
        })));
    }
    for change in catalog_changes() {
        all.push(server::Request::Write(Command::Keys(vec![change.to_op()])));
        all.push(operation(ops::WriteExternal { change }));
    }
    all.extend(known.servers.iter().map(|(id, _)| server::Request::Remove(*id)));
    all
}

/// Each variant of the store's requests, commands, queries and verbs, and each route of the leader.
fn generated(source: &mut Arbitrary) -> Vec<server::Request> {
    let mut all = Vec::new();
    while all.len() < MIN_GENERATED || !source.is_exhausted() {
        all.extend(source.value::<server::Request>());
    }
    for request in &mut all {
        if let server::Request::Query { time, .. } = request {
            *time = Duration::from_millis(200);
        }
    }
    let bodies = [
        json!({}),
        json!(1),
        json!({"Name": "forged"}),
        json!({"SourceName": "web", "DestinationName": FOREIGN_SERVICE, "Action": "allow"}),
        json!({"Name": "forged", "Service": {"Service": FOREIGN_SERVICE}}),
    ];
    for route in ROUTES.iter().flat_map(|route| [route; PER_ROUTE]) {
        let names = source.random.subset(&["id", "node", "used", "source", "destination"], 40);
        let request = Manage {
            item: source.word(),
            query: names.into_iter().map(|name| (name.to_owned(), source.word())).collect(),
            body: source.random.pick(&bodies).to_string().into_bytes(),
            ..route.request([7; 32])
        };
        all.push(server::Request::Manage(Box::new(request)));
    }
    all
}

/// One RPC of each kind. Those for the store come first, and carry `call`. The `match` has no
/// wildcard, so that a new kind does not compile until it has its place in the chain.
fn kinds(known: &Knowledge, call: Call) -> impl Iterator<Item = Request> {
    let leader = known.servers[known.leader].0;
    // An empty offer of history in the name of the leader.
    let offer = Bytes::from([&[1][..], &leader.as_bytes()[..], &[0][..]].concat());
    let address = known.servers[0].1.ip().to_string();
    let port = format!("{FOREIGN_SERVICE}.service.node.port.consul");
    let names = vec![known.name.clone(), "n1".into(), "n2.node.consul".into(), address, port];
    std::iter::successors(Some(Request::Store(call.clone())), move |previous| {
        Some(match previous {
            Request::Store(_) => Request::Forward(leader, call.clone()),
            Request::Forward(..) => Request::Relayed(Sender::SERVER, call.clone()),
            Request::Relayed(..) => Request::History(offer.clone()),
            Request::History(_) => Request::ForwardHistory(leader, offer.clone()),
            Request::ForwardHistory(..) => Request::Sign(Application {
                key: public_key(),
                names: names.clone(),
                is_server: false,
            }),
            Request::Sign(wanted) if !wanted.is_server => {
                Request::Sign(Application { is_server: true, ..wanted.clone() })
            }
            Request::Sign(_) => {
                let target = format!("/v1/kv/{SECRET_KEY}?raw");
                let asked = Asked::Http {
                    method: "GET".into(),
                    target,
                    headers: Vec::new(),
                    body: Bytes::new(),
                };
                Request::Pass(Caller::Anybody, Box::new(Passed { datacenter: "dc1".into(), asked }))
            }
            // A visit needs a second datacenter, so `run::sites::intruder` sends it.
            Request::Pass(..) | Request::Visit(..) => return None,
        })
    })
}

/// The requests for one connection. A follower is asked to forward those for the store.
pub(super) fn all(known: &Knowledge, source: &mut Arbitrary, is_for_leader: bool) -> Vec<Request> {
    let own = Caller::new(&known.token);
    let mut all = Vec::from_iter(kinds(known, server::Request::LogEnd.into()));
    // Unlike the KV store, this route is one that clients may pass on to a server.
    let asked = Asked::Http {
        method: "PUT".into(),
        target: "/v1/catalog/deregister".into(),
        headers: Vec::new(),
        body: json!({"Node": EXTERNAL_NODE}).to_string().into(),
    };
    all.push(Request::Pass(Caller::Anybody, Box::new(Passed { datacenter: "dc1".into(), asked })));
    for request in aimed(known, source) {
        all.extend(kinds(known, Call { request, caller: own.clone(), attempt: None }).take(3));
    }
    for request in generated(source) {
        let caller = if source.random.percent(70) { own.clone() } else { Caller::Anybody };
        let is_forwarded = !is_for_leader && source.random.percent(70);
        all.extend(
            kinds(known, Call { request, caller, attempt: None }).nth(usize::from(is_forwarded)),
        );
    }
    all
}

/// Pairs of a write and a pretended retry of it, which is another request. The write carries each
/// kind of note by which the leader would rebuild its answer.
pub(super) fn false_retries(known: &Knowledge, source: &mut Arbitrary, term: u64) -> Vec<Request> {
    let writer = source.random.bits();
    let mut all = Vec::new();
    for (number, kind) in (1..).zip(["Show", "ShowOwn", "ShowFirst"]) {
        let name = Name { writer, number, open: 1 };
        let note = json!({kind: format!("acl/token/{}", known.accessor)}).to_string();
        let write = server::Request::Write(Command::Keys(vec![name.to_op(&note)]));
        let retry = operation(ops::WriteConfigEntry { entry: Vec::new(), cas: None });
        for (doubts, request) in (0..).zip([write, retry]) {
            let attempt = Some(Attempt { name, term, doubts, known: 0 });
            all.push(Request::Store(Call { request, caller: Caller::Anybody, attempt }));
        }
    }
    all
}

//! What the leader checks itself, whatever the agent that asks has checked.

use std::{net::SocketAddr, time::Duration};

use net_tokio::{
    catalog::{record::NodeRecord, view::shared::node_key},
    certificates::tls::{Authority, Certificates, TlsSettings, new_key},
    rpc::{
        keys::{Keys, ServerTls},
        message::{self, Asked, Passed, Replied},
        raw::RawConnection,
    },
};
use quorate_core::{Label, NodeId};
use store::{
    access::Caller,
    manage::{
        Manage, ROUTES,
        ops::{FollowAcls, Operation, WriteExternal},
    },
    server::{Call, Request, Response},
    state::{Command, external::ExternalChange},
};

use crate::{
    enrollment::joining::Host,
    support::{eventually, lab},
};

const SOON: Duration = Duration::from_secs(60);
const TOKEN: &str = "aaaaaaaa-1111-2222-3333-444444444444";

fn operation(operation: impl Operation) -> Request {
    Request::Manage(Box::new(operation.encode([0; 32])))
}

#[test]
fn with_acls_set_up_by_hand_the_leader_checks_the_requests_of_a_client() {
    let Some(lab) = lab!() else { return };
    let tokens = format!(r#"tokens {{ initial_management = "{TOKEN}" default = "{TOKEN}" }}"#);
    let acl = format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" {tokens} }}"#);
    let server = lab.agent("one", "127.0.0.11").server().arg(acl).start();
    let id = NodeId::from_random([2; 16]);
    let client = lab.agent("two", "127.0.0.12").arg(format!("-node-id={id}"));
    let _client = client.arg("-retry-join=127.0.0.11").start();
    eventually("it leads", SOON, || server.put("/v1/kv/a").status == 200);
    server.sees(&[("one", "alive"), ("two", "alive")], SOON);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let port = SocketAddr::new(server.gossip().ip(), 8300);
    let label = Label::new("dc1").unwrap();
    let mut connection =
        runtime.block_on(RawConnection::open(port, &Keys::default(), &label, id)).unwrap();
    let mut is_allowed = |secret: &str, request: &Request| {
        let call = Call { request: request.clone(), caller: Caller::new(secret), attempt: None };
        let response = runtime.block_on(connection.ask(&[call.into()])).unwrap().remove(0);
        match response {
            message::Response::Store(Response::Denied(_)) => false,
            message::Response::Store(Response::Managed(_, answer)) => answer.status == 200,
            message::Response::Store(Response::Done | Response::Written(..)) => true,
            other => panic!("{request:?}: {other:?}"),
        }
    };
    let adding = |name: &str| {
        let node =
            NodeRecord { name: name.into(), address: "10.0.0.1".into(), ..NodeRecord::default() };
        ExternalChange {
            writes: vec![(node_key(name).unwrap(), node.encode().ok())],
            ..ExternalChange::default()
        }
    };
    let delays = vec![("a".into(), 1)];
    for (request, is_for_operators) in [
        (Request::Remove(id), true),
        (operation(WriteExternal { change: adding("a") }), true),
        (Request::Write(Command::Keys(vec![adding("b").to_op()])), true),
        (Request::Write(Command::End { sessions: Vec::new(), delays }), false),
        (operation(FollowAcls { news: None, used: Some("true".into()) }), false),
    ] {
        assert!(!is_allowed("", &request), "{request:?}");
        assert_eq!(is_allowed(TOKEN, &request), is_for_operators, "{request:?}");
    }

    // A request without a token does not get the server's default token.
    let mut ask = |request| runtime.block_on(connection.ask(&[request])).unwrap().remove(0);
    let asked = Asked::Http {
        method: "GET".into(),
        target: "/v1/operator/keyring".into(),
        headers: Vec::new(),
        body: Vec::new().into(),
    };
    let passed = Box::new(Passed { datacenter: "dc1".into(), asked });
    let read = ask(message::Request::Pass(Caller::Anybody, passed));
    assert!(matches!(read, message::Response::Passed(Replied::Http { status: 403, .. })));

    // A client cannot choose the ID of a new record.
    let route = ROUTES.iter().find(|r| (r.method, r.pattern) == ("PUT", "/v1/acl/policy")).unwrap();
    let create = Manage { body: br#"{"Name": "new"}"#.to_vec(), ..route.request([7; 32]) };
    let request = Request::Manage(Box::new(create));
    ask(Call { request, caller: Caller::new(TOKEN), attempt: None }.into());
    let created = server.get("/v1/acl/policy/name/new").json();
    assert!(!created["ID"].as_str().unwrap().starts_with("07070707"), "{created}");
}

#[test]
fn with_certificates_set_up_by_hand_a_client_cannot_pose_as_a_server() {
    let Some(lab) = lab!() else { return };
    let life = Duration::from_secs(86_400);
    let ca = Authority::create("consul", life).unwrap();
    let ca_file = lab.write("ca.pem", ca.certificate());
    let issue = |name: &str, file: &str| {
        let key = new_key().unwrap();
        let signed = ca.sign(&key, vec![name.into()], name, life).unwrap();
        let key_file = lab.write(&format!("{file}-key.pem"), key.serialize_pem().as_str());
        (lab.write(&format!("{file}.pem"), signed.as_str()), key_file)
    };
    let (cert_file, key_file) = issue("server.dc1.consul", "one");
    let tls = format!(
        "-hcl=ca_file = {ca_file:?} cert_file = {cert_file:?} key_file = {key_file:?} \
         verify_incoming = true verify_server_hostname = true"
    );
    let id = NodeId::from_random([1; 16]);
    let server = lab.agent("one", "127.0.0.11").server().arg(format!("-node-id={id}"));
    let server = server.arg(tls).start();
    eventually("it leads", SOON, || server.put("/v1/kv/a").status == 200);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let port = SocketAddr::new(server.gossip().ip(), 8300);
    let label = Label::new("dc1").unwrap();
    for (name, is_refused) in [("server.dc1.consul", false), ("client.dc1.consul", true)] {
        let (cert_file, key_file) = issue(name, name);
        let settings = TlsSettings {
            ca_file: Some(ca_file.clone()),
            cert_file: Some(cert_file),
            key_file: Some(key_file),
            verify_outgoing: true,
            ..TlsSettings::default()
        };
        let certificates = Certificates::new(settings).unwrap();
        let tls =
            ServerTls { certificates, domain: "consul".into(), issuer: None, is_enrolled: false };
        let keys = Keys::new(Some(tls));
        let mut connection =
            runtime.block_on(RawConnection::open(port, &keys, &label, id)).unwrap();
        let end = Command::End { sessions: Vec::new(), delays: vec![("a".into(), 1)] };
        let request = message::Request::Store(Request::Write(end).into());
        let response = runtime.block_on(connection.ask(&[request])).unwrap().remove(0);
        let is_denied = matches!(response, message::Response::Store(Response::Denied(_)));
        assert_eq!(is_denied, is_refused, "{name}: {response:?}");
    }
}

#[test]
fn a_host_token_configures_only_the_services_that_its_policy_names() {
    let Some(lab) = lab!() else { return };
    let [s1, c1, c2] = [("s1", 11), ("c1", 12), ("c2", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let _server = s1.set_up("init -enforce=false");
    let _any = c1.set_up(&s1.invite(""));
    let _named = c2.set_up(&s1.invite("-service=db"));
    let entry = lab.write("db.json", r#"{"Kind": "service-defaults", "Name": "db"}"#);
    let write = format!("config write {}", entry.display());
    c1.ok(&write);
    s1.ok("hosts -enforce -yes");
    c2.ok(&write);
    c1.fails(&write, "403");
    c1.fails("config delete -kind=service-defaults -name=db", "403");
}

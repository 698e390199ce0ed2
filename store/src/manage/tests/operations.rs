//! Tests that operations keep the encoding that servers and agents of version 0.5.0 use.

use quorate_core::NodeId;

use super::Cluster;
use crate::{
    access::{Access, Kind, Who, Whole},
    manage::{HostRequest, Manage, Managed, Plan, ROUTES, ops::*, plan},
    state::{ServerChange, Servers, State},
};

fn sent(operation: impl Operation) -> String {
    let Manage { method, path, item, query, body, .. } = operation.encode([0; 32]);
    format!("{method} {path} {item} {query:?} {}", String::from_utf8(body).unwrap())
}

#[test]
fn each_kind_of_argument_has_its_released_encoding() {
    assert_eq!(sent(ReadOwnToken {}), "GET /v1/acl/token/self  [] ");
    let sign = SignLeaf { service: "web".into(), key: vec![255], host: None };
    assert_eq!(sent(sign), "POST /v1/connect/ca/sign/{} web [] /w==");
    assert_eq!(sent(RequestCopy { node: "a".into() }), "PUT /v1/quorate/migration/copy a [] ");
    let write = WriteConfigEntry { entry: "{}".into(), cas: Some("0".into()) };
    assert_eq!(sent(write), r#"PUT /v1/config  [("cas", "0")] {}"#);
    let enroll = sent(EnrollHost {
        host: (HostRequest::default(), Some(true)),
        former: None,
        obstacle: None,
        member: None,
        rival: None,
        renamed: None,
        elsewhere: None,
    });
    assert!(enroll.starts_with(r#"PUT /v1/quorate/host  [] [{"node":"","#), "{enroll}");
    assert!(enroll.ends_with("},true]"), "{enroll}");
}

#[test]
fn a_refusal_keeps_its_status_and_text() {
    for status in [400, 403, 409, 410, 412, 429, 500, 501] {
        let refusal = Managed { status, body: "true".into() }.decode::<RemoveHost>().unwrap_err();
        assert_eq!((refusal.status(), refusal.to_string()), (status, "true".into()));
    }
}

#[test]
fn no_two_rows_have_the_same_encoding() {
    for route in ROUTES {
        let request = route.request([0; 32]);
        assert_eq!(ROUTES.iter().filter(|other| other.is_for(&request)).count(), 1, "{route:?}");
    }
}

#[test]
fn the_default_caller_may_do_nothing() {
    let who = Who::default();
    assert!(
        !who.may(Kind::Key, "a", Access::Read) && !who.may_whole(Whole::Operator, Access::Read)
    );
    assert_ne!(who.rights_id(), Who::unrestricted().rights_id());
}

#[test]
fn the_lead_goes_only_to_a_server_that_votes() {
    let [voter, learner, unknown] = [1, 2, 3].map(|n| NodeId::from_random([n; 16]));
    let mut cluster = Cluster { state: State::new(Servers::new(&[voter])), ..Cluster::new() };
    cluster.state.change_servers(2, ServerChange::Add(learner, 1), None);
    let to = |id: NodeId| TransferLeadership { id: Some(id.to_string()) };
    let planned = plan(&cluster.plan_context(&Who::unrestricted(), ""), &to(voter).encode([0; 32]));
    assert_eq!(planned, Plan::HandOver(Some(voter)));
    for (id, expected) in [(learner, "does not vote yet"), (unknown, "no server has the ID")] {
        let refusal = cluster.run(to(id)).unwrap_err().to_string();
        assert!(refusal.contains(expected), "{refusal}");
    }
}

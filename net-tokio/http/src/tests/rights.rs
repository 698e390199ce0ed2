//! The permissions that routes and registrations need.

use std::net::TcpListener;

use quorate_agent::{
    enrollment::{EnrollmentConfig, ServiceGuard},
    servers::access::{AccessConfig, AgentTokens},
    services::{CheckDefinition, Probe, Registry, ServiceDefinition, Source},
};
use quorate_catalog::record::{HOST_PROXY, ServiceRecord};
use quorate_core::{
    Record,
    catalog::{RecordChange, RecordKey},
};
use serde_json::{Value, json};
use store::access::{Access, AclState, Caller, Switch, Who, Whole};

use super::*;
use crate::{
    ownership::Ownership,
    permit::{Permission, Permit},
};

const DENY: Switch = Switch { is_on: true, denies: true, lists_need_rule: false };
const NODE: &str = "agent-one";
/// The address of this agent. No interface has it, as behind NAT.
const NODE_IP: &str = "192.0.2.10";

/// Builds ACLs with three tokens, whose secrets are their names. All may write the service `web`.
/// The token `one` may also write this agent's node, and `two` the node `agent-two`.
fn acls() -> AclState {
    let mut acls = AclState::new("dc1");
    let mut set = |key: String, value: Value| acls.set(&key, value.to_string().as_bytes());
    set("acl/switch/".into(), json!(DENY));
    let write = |kind: &str, name: &str| format!("{kind} {name:?} {{ policy = \"write\" }}\n");
    for (name, node) in [("web", None), ("one", Some(NODE)), ("two", Some("agent-two"))] {
        let rules = write("service", "web") + &node.map(|n| write("node", n)).unwrap_or_default();
        set(format!("acl/policy/{name}"), json!({"rules": rules}));
        let token = json!({"secret": name, "policies": [name], "is_local": node.is_some()});
        set(format!("acl/token/{name}"), token);
    }
    acls
}

fn who(name: &str) -> Who {
    acls().who(name, 0).unwrap()
}

fn service(name: &str, address: &str, port: u16) -> ServiceDefinition {
    let record = ServiceRecord {
        name: name.to_owned(),
        address: address.to_owned(),
        port,
        ..ServiceRecord::default()
    };
    ServiceDefinition { id: name.to_owned(), record, checks: Vec::new(), sidecar: None }
}

fn with(mut service: ServiceDefinition, field: &str, value: Value) -> ServiceDefinition {
    service.record.extra.push((field.into(), value.to_string()));
    service
}

/// Whether the token `web` may register the service `new` at an agent with the services `known`.
fn may_register(new: &ServiceDefinition, known: &[&ServiceDefinition]) -> bool {
    let mut view = view(20);
    let mut registry = Registry::new(NODE);
    for one in known {
        registry.put_service((*one).clone(), Source::Api, false).unwrap();
    }
    let id = view.local_id;
    let addr = format!("{NODE_IP}:8301").parse().unwrap();
    let own = Record::of_client(id, Name::new(NODE).unwrap(), addr);
    view.set_member(id, Some(Member::new(Arc::new(own), Status::Alive)));
    let own = Ownership {
        who: &who("web"),
        view: &view,
        node: NODE,
        registry: Some(&registry),
        consulted: None,
    };
    own.register_service(new, false).is_ok()
}

#[test]
fn beside_the_proxy_of_a_host_a_port_belongs_to_its_service() {
    let db = service("db", NODE_IP, 5432);
    let proxy = service(HOST_PROXY, "", 20_999);
    assert!(may_register(&service("web", "", 5432), &[&db]));
    assert!(!may_register(&service("web", "", 5432), &[&db, &proxy]));
    assert!(may_register(&service("web", "", 80), &[&db, &proxy]));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "only Linux tells who listens")]
fn the_user_who_listens_for_a_service_belongs_to_it() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let web = |user: u32| with(service("web", "", 0), "Connect", json!({"User": user.to_string()}));
    let own = quorate_host::user::own_id().unwrap();
    let taking = web(own);
    let other = web(own + 7001);
    let db = service("db", "", port);
    assert!(!may_register(&taking, &[&db]));
    assert!(may_register(&other, &[&db]));
    // `taking` claims the Unix user that listens on `db`'s port. That is allowed only if `web` is
    // already registered with that user.
    assert!(may_register(&taking, &[&db, &taking]));
    assert!(!may_register(&taking, &[&db, &other]));
    // The local listener does not belong to `db` if `db` has a remote address or is a gateway.
    assert!(may_register(&taking, &[&service("db", "192.0.2.7", port)]));
    assert!(may_register(&taking, &[&with(db, "Kind", json!("mesh-gateway"))]));
}

#[test]
fn an_alias_needs_the_right_to_read_its_service_and_another_node() {
    let target = ServiceDefinition { id: "first".into(), ..service("web", "", 81) };
    for (node, is_allowed) in [("", true), (NODE, true), ("agent-two", false)] {
        let check = CheckDefinition::maintenance("alias".into(), "alias", "web", String::new());
        let probe = Probe::Alias { node: node.into(), service: "first".into() };
        let checks = vec![CheckDefinition { probe, ..check }];
        let web = ServiceDefinition { checks, ..service("web", "", 80) };
        assert_eq!(may_register(&web, &[&target]), is_allowed, "{node}");
    }
}

#[test]
fn in_the_catalog_an_instance_belongs_to_its_service_until_its_node_has_left() {
    let mut view = view(20);
    let db = |node| RecordChange {
        owner: NodeId::from_bytes([node; 16]),
        key: RecordKey::service("db").unwrap(),
        body: service("db", "", 1).record.encode().ok(),
    };
    view.services.apply(vec![db(11), db(13)], 30, |_| None, &mut Touched::default());
    for (node, is_allowed) in [("agent-two", false), ("gone", true), (NODE, true)] {
        let own =
            Ownership { who: &who("web"), view: &view, node, registry: None, consulted: None };
        assert_eq!(own.change_instance("db").is_ok(), is_allowed, "{node}");
    }
}

#[test]
fn a_host_writes_only_on_its_own_node() {
    for (token, is_allowed) in [("one", true), ("two", false), ("web", true)] {
        let own = Ownership {
            who: &who(token),
            view: &view(20),
            node: NODE,
            registry: None,
            consulted: None,
        };
        assert_eq!(own.check_host().is_ok(), is_allowed, "{token}");
    }
}

#[tokio::test]
async fn only_the_own_host_removes_a_service_that_it_may_not_register() {
    let (handle, _parts) = AgentHandle::new(info(), view(20), AccessConfig::default());
    let config = EnrollmentConfig { host_token: Some("one".into()), ..Default::default() };
    let _guard = ServiceGuard::open(&handle, &config, None, true).await;
    handle.local().registry().put_service(service("db", "", 1), Source::Api, false).unwrap();
    for (token, is_allowed) in [("one", true), ("two", false), ("web", false)] {
        let caller = &Caller::new(token);
        let checked =
            Permission::ServiceId(Access::Write).check(&handle, &who(token), caller, "db");
        assert_eq!(checked.is_ok(), is_allowed, "{token}");
    }
}

/// An agent that knows no tokens except `recovery`.
fn controlled() -> AgentHandle {
    let tokens = AgentTokens { recovery: Some("recovery".into()), ..AgentTokens::default() };
    let config = AccessConfig { switch: Some(DENY), tokens, ..AccessConfig::default() };
    AgentHandle::new(info(), view(20), config).0
}

async fn permit(handle: &AgentHandle, permission: Permission) -> Option<Permit> {
    Permit::check(permission, handle, &Caller::new("recovery"), "").await.ok()
}

#[tokio::test]
async fn a_permit_needs_the_permission_of_its_route() {
    let handle = controlled();
    assert!(permit(&handle, Permission::Agent(Access::Write)).await.is_some());
    assert!(permit(&handle, Permission::Whole(Whole::Acl, Access::Read)).await.is_none());
}

#[tokio::test]
async fn other_rights_outdate_a_filtered_reply() {
    let (open, _parts) = AgentHandle::new(info(), view(20), AccessConfig::default());
    let older = permit(&open, Permission::Filtered).await.unwrap();
    assert!(!permit(&open, Permission::Filtered).await.unwrap().outdates(&older));
    assert!(permit(&controlled(), Permission::Filtered).await.unwrap().outdates(&older));
}

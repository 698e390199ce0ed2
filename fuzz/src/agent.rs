//! A fake agent for the DNS and HTTP targets, with a fixed member list and no gossip.

use std::{net::SocketAddr, sync::Arc};

use net_tokio::{
    catalog::view::{AgentInfo, Member, Status, View},
    handle::AgentHandle,
    servers::access::AccessConfig,
};
use quorate_core::{Name, NodeId, Pairs, Record, Role};

use crate::label;

const SERVER: Role = Role::Server { port: 8300, expect: 1, bootstrap: false };

fn member(n: u8, name: &str, addr: &str, role: Role, status: Status) -> Member {
    let meta = Pairs::new([("rack", "7"), ("rfc1035-note", "bare")]).expect("pairs");
    let record = Record {
        role,
        meta,
        ..Record::of_client(
            NodeId::from_random([n; 16]),
            Name::new(name).expect("a name"),
            SocketAddr::new(addr.parse().expect("an address"), 8301),
        )
    };
    Member::new(Arc::new(record), status)
}

/// The identity and settings of the fake agent.
pub fn info() -> AgentInfo {
    AgentInfo {
        encrypted: false,
        version: "0.1.0".into(),
        revision: String::new(),
        name: Name::new("agent-one").expect("a name"),
        id: NodeId::from_random([1; 16]),
        label: label(),
        role: SERVER,
        advertise: ([10, 0, 0, 1], 8301).into(),
        domain: "consul.".into(),
        alt_domain: Some("alt.example".into()),
        translates: false,
        dns_addrs: Vec::new(),
        http_addrs: Vec::new(),
        https_addrs: Vec::new(),
        grpc: Default::default(),
        http_sockets: Vec::new(),
    }
}

/// Returns a handle to a fake agent without running tasks, so reads work and commands fail. The
/// servers in its member list announce only protocol version 1, so that the agent forwards no
/// queries to them.
pub fn handle() -> AgentHandle {
    let mut all = vec![
        member(1, "agent-one", "10.0.0.1", SERVER, Status::Alive),
        member(2, "agent-two", "10.0.0.2", Role::Client, Status::Alive),
        member(3, "web.eu.Example", "fd00::3", Role::Client, Status::Alive),
        member(4, "gone", "10.0.0.4", Role::Client, Status::Left),
        member(5, "dead", "10.0.0.5", Role::Client, Status::Failed),
        member(6, "bad..name", "10.0.0.6", Role::Client, Status::Leaving),
    ];
    let more = |n: u8| {
        let name = format!("server-{n}");
        let addr = format!("10.0.1.{n}");
        member(n, &name, &addr, SERVER, Status::Alive)
    };
    // Add more servers than fit in a DNS reply over UDP, to exercise truncation.
    all.extend((10..90).map(more));
    let view = View::new(9, NodeId::from_random([1; 16]), label(), all);
    AgentHandle::new(info(), view, AccessConfig::default()).0
}

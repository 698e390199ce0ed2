//! A small cluster, for the tests of all crates.

use std::sync::Arc;

use quorate_core::{
    BootstrapState, BootstrapStatus, ClusterId, Label, Name, NodeId, Pairs, Quorum, QuorumVoter,
    Record, Role,
    catalog::{RecordChange, RecordKey},
};

use crate::{
    record::{CheckRecord, CheckStatus, ServiceRecord},
    view::{AgentInfo, Member, Status, View, steps::steps},
};

/// The role of the test cluster's server.
pub const SERVER: Role = Role::Server { port: 8300, expect: 1, bootstrap: false };

/// A member whose ID and address end with `last`.
pub fn member(name: &str, last: u8, role: Role, status: Status) -> Member {
    let record = Record {
        role,
        tags: Pairs::new([("build", "0.1.0")]).unwrap(),
        meta: Pairs::new([("rack", format!("r{}", last % 2))]).unwrap(),
        ..Record::of_client(
            NodeId::from_bytes([last; 16]),
            Name::new(name).unwrap(),
            format!("127.0.0.{last}:8301").parse().unwrap(),
        )
    };
    let create_index = u64::from(last);
    let modify_index = u64::from(last) + 1;
    Member {
        create_index,
        modify_index,
        check_index: modify_index,
        status_index: modify_index,
        ..Member::new(Arc::new(record), status)
    }
}

/// A view of a test cluster with one server and three clients: one alive, one failed, one that
/// left.
pub fn view(index: u64) -> View {
    let members = vec![
        member("gone", 13, Role::Client, Status::Left),
        member("agent-two", 11, Role::Client, Status::Alive),
        member("down", 12, Role::Client, Status::Failed),
        member("agent-one", 10, SERVER, Status::Alive),
    ];
    let id = NodeId::from_bytes([10; 16]);
    // The quorum has an outdated address, as if the server had changed its address after the
    // bootstrap.
    let voters = vec![QuorumVoter { id, addr: "127.0.0.9:8300".parse().unwrap() }];
    let quorum = Some(Quorum { cluster: ClusterId::from_random([5; 16]), voters });
    let state = BootstrapState::Final;
    let mut view = View::new(index, id, Label::new("dc1").unwrap(), members);
    let status = BootstrapStatus { state, expect: 1, quorum, ..BootstrapStatus::default() };
    view.set_bootstrap(BootstrapStatus { voter: true, ..status });
    view
}

/// The number of instances, and of node checks, in [`crowded`].
pub const CROWD: usize = 200;
/// The ID of `agent-two`.
pub const CROWDED_NODE: NodeId = NodeId::from_bytes([11; 16]);

/// The test cluster with many instances of `web` on one node, and as many node checks. The checks
/// have long notes, and their IDs begin with `prefix`.
pub fn crowded(prefix: &str, status: CheckStatus) -> View {
    let tags = vec!["Blue".into(), "v1".into()];
    let web = ServiceRecord { name: "web".into(), port: 80, tags, ..ServiceRecord::default() };
    let check = CheckRecord { status, notes: "n".repeat(2000), ..CheckRecord::default() };
    let mut changes = Vec::new();
    for n in 0..CROWD {
        let key = RecordKey::service(&format!("web-{n}")).unwrap();
        changes.push(RecordChange { owner: CROWDED_NODE, key, body: web.encode().ok() });
        let key = RecordKey::check(&format!("{prefix}{n}")).unwrap();
        changes.push(RecordChange { owner: CROWDED_NODE, key, body: check.encode().ok() });
    }
    let mut view = view(20);
    view.services.apply_unwatched(changes, 20);
    view
}

/// Asserts that `work` passes over the records of [`crowded`] a few times, and not once for each.
#[track_caller]
pub fn assert_linear(work: impl FnOnce()) {
    let taken = steps(work);
    assert!(taken < 20 * CROWD, "{taken} steps");
}

/// The [`AgentInfo`] of the test cluster's server.
pub fn info() -> AgentInfo {
    AgentInfo {
        encrypted: false,
        version: "0.1.0".into(),
        revision: String::new(),
        name: Name::new("agent-one").unwrap(),
        id: NodeId::from_bytes([10; 16]),
        label: Label::new("dc1").unwrap(),
        role: SERVER,
        advertise: "127.0.0.10:8301".parse().unwrap(),
        domain: "consul".into(),
        alt_domain: None,
        translates: false,
        dns_addrs: vec!["127.0.0.1:8600".parse().unwrap()],
        http_addrs: vec!["127.0.0.1:8500".parse().unwrap()],
        https_addrs: Vec::new(),
        grpc: Default::default(),
        http_sockets: Vec::new(),
    }
}

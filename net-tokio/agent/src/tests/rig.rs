//! Runs the store of a few agents on a paused clock, with a network and a disk in memory. There is
//! no gossip: a test says what the agents see. Random numbers are the same in every run.
//!
//! Of the harnesses for a Raft cluster, only this one runs the agent's tasks and RPC connections.

mod agent;
mod peer;

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_catalog::{
    testing::SERVER,
    topics::index_of,
    view::{Member, Status, View},
};
use quorate_core::{
    BootstrapStatus, ClusterId, Label, Name, NodeId, PROTOCOL_VERSIONS, Quorum, QuorumVoter,
    Record, Role,
};
use quorate_fixtures::{Log, TestHost};
use quorate_host::sync::Lock as _;
use serde::Serialize;
use store::{
    manage::Managed,
    server::{Control, Lead, Response},
    state::{Behavior, Session, SessionId},
};
use tokio::{
    runtime::Builder,
    time::{Instant, sleep, timeout},
};

use crate::{
    catalog::{history::now, published::Published},
    servers::StoreServer,
};

pub(crate) use agent::{Agent, CATALOG_BYTES, Setup};
pub(crate) use peer::{Peer, Reaction};

/// The simulated duration of each disk operation.
pub(crate) const DISK_TIME: Duration = ms(10);

pub(crate) const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

pub(crate) const fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

pub(crate) fn id(n: u8) -> NodeId {
    NodeId::from_bytes([n; 16])
}

/// The server port of agent `n`.
pub(crate) fn port(n: u8) -> SocketAddr {
    ([127, 0, 0, n], 8300).into()
}

fn member(n: u8, role: Role, version: u8) -> Member {
    let name = Name::new(format!("n{n}")).unwrap();
    let addr = SocketAddr::new(port(n).ip(), 8301);
    let record = Record { role, protocol: (1, version), ..Record::of_client(id(n), name, addr) };
    Member::new(Arc::new(record), Status::Alive)
}

pub(crate) fn client(n: u8) -> Member {
    member(n, Role::Client, PROTOCOL_VERSIONS.1)
}

pub(crate) fn server(n: u8) -> Member {
    old_server(n, PROTOCOL_VERSIONS.1)
}

/// Server `n`, which speaks protocol versions up to `version`.
pub(crate) fn old_server(n: u8, version: u8) -> Member {
    member(n, SERVER, version)
}

/// Returns `member` with a `status` that it has got just now.
pub(crate) fn just(status: Status, member: Member) -> Member {
    Member { status, status_index: index_of(0, now()), ..member }
}

/// A session on node 1 that is tied to no health check.
pub(crate) fn session() -> Session {
    Session {
        id: SessionId::from_random([1; 16]),
        name: String::new(),
        node: "n1".into(),
        lock_delay_ns: 0,
        behavior: Behavior::Release,
        ttl: String::new(),
        ttl_ms: 0,
        checks: Vec::new(),
        node_checks: Vec::new(),
        service_checks: Vec::new(),
        create_index: 0,
    }
}

/// Builds the leader's successful response to a management operation, with `result` as its JSON
/// body.
pub(crate) fn managed(result: &impl Serialize) -> Response {
    Response::Managed(0, Managed { status: 200, body: serde_json::to_string(result).unwrap() })
}

/// Waits for a condition, at most for 20 s.
pub(crate) async fn until(mut is_met: impl FnMut() -> bool) {
    let end = Instant::now() + secs(20);
    while !is_met() {
        assert!(Instant::now() < end, "a condition is not met in time");
        sleep(ms(10)).await;
    }
}

/// Awaits `work`, and returns its result with the time that it took on the paused clock.
pub(crate) async fn timed<T>(work: impl Future<Output = T>) -> (T, Duration) {
    let began = Instant::now();
    (work.await, began.elapsed())
}

/// Runs a test. It fails after five minutes on the paused clock.
pub(crate) fn simulate(test: impl AsyncFnOnce(Rig)) {
    let mut builder = Builder::new_current_thread();
    // The seed makes the branch order of `select!` repeatable.
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(b"rig"));
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    let host = Arc::new(runtime.block_on(async { TestHost::install() }));
    host.state().disk_time = DISK_TIME;
    host.state().requires_source = true;
    let log = Arc::new(Log::capture());
    let first = View::new(1, id(0), Label::new("dc1").unwrap(), Vec::new());
    let views = Arc::new(Mutex::new(vec![first.into()]));
    let test = Box::pin(test(Rig { host: Arc::clone(&host), log, views }));
    runtime.block_on(async { timeout(secs(300), test).await.expect("the test hangs") });
    // Drop the runtime first, so that its tasks end while the `TestHost` is still installed.
    drop(runtime);
    assert_eq!(Arc::strong_count(&host), 1, "the host would outlive its test");
}

/// Applies `change` to one agent's view of the cluster (members, leader and catalog).
pub(crate) fn edit(published: &Published, change: impl FnOnce(&mut View)) {
    let mut view = View::clone(&published.view.load());
    change(&mut view);
    published.view.store(Arc::new(view));
    published.changes.wake(&quorate_catalog::topics::Topic::acls());
}

#[derive(Clone)]
pub(crate) struct Rig {
    pub(crate) host: Arc<TestHost>,
    pub(crate) log: Arc<Log>,
    /// Each agent's view of the cluster. The first entry belongs to no agent, and is the template
    /// for agents that start later.
    views: Arc<Mutex<Vec<Published>>>,
}

impl Rig {
    fn view(&self) -> Arc<View> {
        self.views.locked()[0].view.load_full()
    }

    /// Changes the views of all agents.
    pub(crate) fn edit(&self, change: impl Fn(&mut View)) {
        self.views.locked().iter().for_each(|published| edit(published, &change));
    }

    /// Adds or replaces members.
    pub(crate) fn set(&self, members: impl IntoIterator<Item = Member>) {
        let members = Vec::from_iter(members);
        self.edit(|view| {
            members.iter().for_each(|m| view.set_member(m.record.id, Some(m.clone())));
        });
    }

    /// Makes all views show server `n` as the leader, and all servers as voters.
    pub(crate) fn lead(&self, n: u8, term: u64) {
        self.edit(|view| {
            let voters = view.servers().map(|m| m.record.id).collect();
            view.set_lead(id(n), Some(Lead { term, is_serving: true, voters, ..Lead::default() }));
        });
    }

    /// Adds these servers as the voters that bootstrap the Raft cluster.
    pub(crate) fn set_voters(&self, voters: &[u8]) {
        self.set(voters.iter().map(|n| server(*n)));
        let voters = voters.iter().map(|n| QuorumVoter { id: id(*n), addr: port(*n) }).collect();
        let quorum = Some(Quorum { cluster: ClusterId::from_random([5; 16]), voters });
        let status = BootstrapStatus { voter: true, quorum, ..BootstrapStatus::default() };
        self.edit(|view| view.set_bootstrap(status.clone()));
    }

    /// The number `n` of the leading server, as passed to `server(n)`. `None` without a leader.
    pub(crate) fn leader(&self) -> Option<u8> {
        self.view().lead().map(|(id, _)| id.as_bytes()[0])
    }

    /// Adds a member, and starts its agent.
    pub(crate) fn start(&self, member: Member) -> Agent {
        self.start_with(member, Setup::default())
    }

    pub(crate) fn start_with(&self, member: Member, setup: Setup) -> Agent {
        let own = member.record.id;
        self.set([member]);
        let mut view = View::clone(&self.view());
        view.local_id = own;
        let published = Published::from(view);
        self.views.locked().push(published.clone());
        Agent::start(self, published, setup)
    }

    /// Starts agent `n` with a real Raft server that has no data directory.
    pub(crate) fn start_server(&self, n: u8) -> (Agent, StoreServer) {
        let mut agent = self.start(server(n));
        let running = agent.serve(None, Control::default());
        (agent, running)
    }

    /// Starts server 1 as the only voter, and waits until it leads.
    pub(crate) async fn start_leader(&self, data_dir: Option<&str>) -> (Agent, StoreServer) {
        self.set_voters(&[1]);
        let mut agent = self.start(server(1));
        let running = agent.serve(data_dir, Control::default());
        until(|| self.leader().is_some()).await;
        (agent, running)
    }

    /// Number of attempts to connect to server `n`.
    pub(crate) fn dials(&self, n: u8) -> usize {
        self.host.state().dialed.iter().filter(|to| **to == port(n)).count()
    }
}

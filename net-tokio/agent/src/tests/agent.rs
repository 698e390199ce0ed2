//! A test agent with a fake leader and a fake gossip pool. It needs a `TestHost`. Tests with real
//! servers and connections use [`rig`] instead.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use quorate_catalog::{
    testing::{SERVER, info, member, view},
    view::{ALL_DATACENTERS, AgentInfo, Member, Status, View},
};
use quorate_certificates::{
    issuer::{Issuer, IssuerSettings},
    tls::{Authority, Certificates, TlsSettings},
};
use quorate_core::{JoinError, Label, NodeId, Role, wire::KeyOp};
use quorate_fixtures::DIR;
use quorate_host::sync::Lock as _;
use serde_json::{Value, json};
use store::{
    access::is_uuid,
    manage::{Manage, Managed, Route},
    server::{Lead, Request, Response},
    state::{Answer, Command, Entry, Key, Outcome, Query, Verb},
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep},
};

use super::rig;
use crate::{
    acl::AccessConfig,
    catalog::published::Published,
    federation::Datacenters,
    handle::{AgentHandle, HandleConfig},
    local_server::LocalRequest,
    pool::node::{self, NodeHandle},
    rpc::keys::{Keys, ServerTls},
    services::LocalParts,
};

/// The node ID of the server in the test's [`view`], which acts as the leader.
pub(crate) const LEADER: NodeId = NodeId::from_bytes([10; 16]);
/// A secret in UUID form, which counts as generated and not as chosen by a user.
pub(crate) const SECRET: &str = "11111111-1111-4111-8111-111111111111";
pub(crate) const OTHER_SECRET: &str = "22222222-2222-4222-8222-222222222222";

/// An entry of the ACLs.
pub(crate) type Record = (String, Value);

pub(crate) fn switch(denies: bool) -> Record {
    ("acl/switch/".into(), json!({"is_on": true, "denies": denies}))
}

/// Builds a token record whose only policy has the ID `accessor`. A non-UUID secret is left out,
/// because the real leader does not replicate such secrets to agents.
pub(crate) fn token(accessor: &str, secret: &str) -> Record {
    let secret = if is_uuid(secret) { secret } else { "" };
    let token = json!({"accessor": accessor, "secret": secret, "policies": [accessor]});
    (format!("acl/token/{accessor}"), token)
}

/// A token that is valid only in this datacenter, like the token of an enrolled host.
pub(crate) fn local_token(accessor: &str, secret: &str) -> Record {
    let (key, mut token) = token(accessor, secret);
    token["is_local"] = true.into();
    (key, token)
}

/// A policy that may write one service in this datacenter.
pub(crate) fn policy(id: &str, service: &str) -> Record {
    let rules = format!("service {service:?} {{ policy = \"write\" }}");
    (format!("acl/policy/{id}"), json!({"id": id, "rules": rules, "datacenters": ["dc1"]}))
}

pub(crate) fn encoded(records: &[Record]) -> Vec<(Key, Bytes)> {
    records.iter().map(|(key, value)| (key.as_str().into(), value.to_string().into())).collect()
}

pub(crate) fn managed(status: u16, body: impl ToString) -> Response {
    Response::Managed(1, Managed { status, body: body.to_string() })
}

/// A server that speaks protocol versions up to `protocol`.
pub(crate) fn server(name: &str, last: u8, protocol: u8, status: Status) -> Member {
    let mut server = member(name, last, SERVER, status);
    Arc::make_mut(&mut server.record).protocol.1 = protocol;
    server
}

/// Creates a CA. Each CA in a test needs a distinct name.
pub(crate) fn authority(name: &str) -> Authority {
    Authority::create(name, Duration::from_secs(86_400)).unwrap()
}

/// The certificates of a server with this CA, by default in a cluster with enrollment.
pub(crate) fn server_tls(ca: &Authority) -> ServerTls {
    let settings = IssuerSettings { authority: Some(ca.clone()), ..IssuerSettings::default() };
    let domain = "dc1.consul".into();
    let zones = vec!["consul".into()];
    let certificates = Certificates::new(TlsSettings {
        ca_text: Some(ca.certificate().into()),
        verify_outgoing: true,
        verify_server_hostname: true,
        ..TlsSettings::default()
    });
    ServerTls {
        certificates: certificates.unwrap(),
        domain: "consul".into(),
        issuer: Some(Issuer { settings, domain, zones, serves_servers: true }),
        is_enrolled: true,
    }
}

/// Sleeps for `ms` milliseconds on the test's clock.
pub(crate) async fn pass(ms: u64) {
    sleep(Duration::from_millis(ms)).await;
}

/// Runs `work`, and returns its result with the elapsed milliseconds.
pub(crate) async fn timed<T>(work: impl Future<Output = T>) -> (T, u128) {
    let (result, time) = rig::timed(work).await;
    (result, time.as_millis())
}

/// Like [`timed`], but also calls `event` after `ms` milliseconds.
pub(crate) async fn timed_with<T>(
    work: impl Future<Output = T>,
    ms: u64,
    event: impl FnOnce(),
) -> (T, u128) {
    let later = async {
        pass(ms).await;
        event();
    };
    tokio::join!(timed(work), later).0
}

type Handler = Box<dyn Fn(&Manage) -> Response + Send + Sync>;

/// A model of the leader. It leaves a request pending until it has an answer for it.
#[derive(Default)]
struct Leader {
    index: u64,
    acls: Vec<Record>,
    own: BTreeMap<Key, Entry>,
    handlers: BTreeMap<String, Handler>,
}

impl Leader {
    fn answer(&self, request: &Request) -> Option<Response> {
        match request {
            Request::Query { query: Query::Access(_), after, .. } if *after != Some(self.index) => {
                let all = Answer::Access { is_whole: true, records: encoded(&self.acls) };
                Some(Response::Answer(self.index, all))
            }
            Request::Query { query: Query::Own(prefix), .. } => {
                let mut all = self.own.clone();
                all.retain(|key, _| key.starts_with(&**prefix));
                Some(Response::Answer(self.index, Answer::Entries(all.into_iter().collect())))
            }
            Request::Write(_) => Some(Response::Written(self.index, Outcome::Done)),
            Request::Manage(request) => Some(self.handlers.get(&request.path)?(request)),
            _ => None,
        }
    }

    fn write(&mut self, key: Key, verb: Verb) {
        self.index += 1;
        let Verb::Cas(value, ..) = verb else { return drop(self.own.remove(&key)) };
        self.own.insert(key, Entry { value, modify_index: self.index, ..Entry::default() });
    }
}

type Requests = Arc<Mutex<Vec<(Instant, Request)>>>;

async fn lead(leader: watch::Sender<Leader>, log: Requests, mut all: mpsc::Receiver<LocalRequest>) {
    while let Some((call, reply)) = all.recv().await {
        log.locked().push((Instant::now(), call.request.clone()));
        if let Request::Write(Command::Own(ops)) = call.request.clone() {
            leader
                .send_modify(|leader| ops.into_iter().for_each(|op| leader.write(op.key, op.verb)));
        }
        let mut changes = leader.subscribe();
        tokio::spawn(async move {
            loop {
                let answer = changes.borrow_and_update().answer(&call.request);
                match answer {
                    Some(answer) => return drop(reply.send(answer)),
                    None if changes.changed().await.is_err() => return,
                    None => {}
                }
            }
        });
    }
}

/// A fake gossip node: the commands that it has received, and how it responds.
#[derive(Default)]
pub(crate) struct Pool {
    pub(crate) joins: Vec<SocketAddr>,
    pub(crate) pruned: BTreeSet<String>,
    /// The IDs of the services and checks in the catalog.
    pub(crate) announced: BTreeSet<String>,
    pub(crate) unreachable: Vec<SocketAddr>,
}

impl Pool {
    fn start(mut requests: mpsc::Receiver<node::Request>, keys: Keys) -> Arc<Mutex<Self>> {
        let pool = Arc::<Mutex<Self>>::default();
        let shared = Arc::clone(&pool);
        tokio::spawn(async move {
            while let Some(request) = requests.recv().await {
                shared.locked().answer(request, &keys);
            }
        });
        pool
    }

    fn answer(&mut self, request: node::Request, keys: &Keys) {
        match request {
            node::Request::Stats { reply } => drop(reply.send(Box::default())),
            node::Request::Join { addr, reply } => {
                self.joins.push(addr);
                let fails = self.unreachable.contains(&addr);
                drop(reply.send(if fails { Err(JoinError::TimedOut.into()) } else { Ok(1) }));
            }
            node::Request::ForceLeave { name, prune: true, reply } => {
                self.pruned.insert(name.to_string());
                drop(reply.send(Ok(())));
            }
            node::Request::SetRecords { changes, reply, .. } => {
                for (key, body) in changes {
                    self.announced.remove(key.id());
                    self.announced.extend(body.map(|_| key.id().to_owned()));
                }
                drop(reply.send(Ok(())));
            }
            node::Request::OwnKeyring { op, reply } => {
                let mut ring = keys.get().unwrap();
                // Errors can be ignored, because the agent checks the keyring itself afterwards.
                let _ = match op {
                    KeyOp::Install(key) => ring.install(key),
                    KeyOp::Use(key) => ring.use_key(&key),
                    KeyOp::Remove(key) => ring.remove(&key),
                    KeyOp::List => Ok(()),
                };
                keys.set(Some(&ring));
                drop(reply.send(Ok(())));
            }
            _ => {}
        }
    }
}

/// A WAN pool whose other servers are `others`.
pub(crate) fn datacenters(others: Vec<Member>, keys: Keys) -> Arc<Datacenters> {
    let label = Label::new(ALL_DATACENTERS).unwrap();
    let own = member("agent-one.dc1", 10, SERVER, Status::Alive);
    let published = Published::from(View::new(1, LEADER, label, [vec![own], others].concat()));
    let (node, requests) = NodeHandle::new(info(), published.clone());
    Pool::start(requests, keys.clone());
    Arc::new(Datacenters::new(node, published.view, keys))
}

#[derive(Default)]
pub(crate) struct Setup {
    pub(crate) access: AccessConfig,
    pub(crate) keys: Keys,
    /// Whether to run as the client `agent-two` of [`view`], instead of as the leader.
    pub(crate) is_client: bool,
    pub(crate) datacenters: Option<Arc<Datacenters>>,
}

pub(crate) struct Agent {
    pub(crate) handle: AgentHandle,
    /// The parts that a test needs to start the agent's local services.
    pub(crate) local: Option<LocalParts>,
    published: Published,
    leader: watch::Sender<Leader>,
    requests: Requests,
    pool: Arc<Mutex<Pool>>,
}

impl Agent {
    pub(crate) fn start(Setup { access, keys, is_client, datacenters }: Setup) -> Self {
        let mut info = info();
        let mut view = view(20);
        if is_client {
            let own = &view.by_name("agent-two").unwrap().record;
            info = AgentInfo { name: own.name.clone(), id: own.id, role: Role::Client, ..info };
            view.local_id = info.id;
        }
        let published = Published::from(view);
        let (node, commands) = NodeHandle::new(info, published.clone());
        let pool = Pool::start(commands, keys.clone());
        let data_dir = Some(DIR.into());
        let runs_store = !is_client;
        let config =
            HandleConfig { access, data_dir, keys, check_tls: None, runs_store, datacenters };
        let (handle, local, calls) = AgentHandle::with(node, published.clone(), config);
        handle.local_server().set_loading(false);
        let leader = watch::Sender::new(Leader { index: 10, ..Leader::default() });
        let requests = Requests::default();
        tokio::spawn(lead(leader.clone(), Arc::clone(&requests), calls));
        let agent = Self { handle, local: Some(local), published, leader, requests, pool };
        agent.set_leader(Some(LEADER), &[LEADER]);
        agent
    }

    pub(crate) fn with_access(access: AccessConfig) -> Self {
        Self::start(Setup { access, ..Setup::default() })
    }

    pub(crate) fn with_tls(tls: ServerTls) -> Self {
        Self::start(Setup { keys: Keys::new(Some(tls)), ..Setup::default() })
    }

    pub(crate) fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pool.locked()
    }

    pub(crate) fn change_view(&self, change: impl FnOnce(&mut View)) {
        rig::edit(&self.published, change);
    }

    pub(crate) fn set_member(&self, member: Member) {
        self.change_view(|view| view.set_member(member.record.id, Some(member)));
    }

    pub(crate) fn set_leader(&self, leader: Option<NodeId>, voters: &[NodeId]) {
        self.change_view(|view| {
            let cluster = view.bootstrap().quorum.as_ref().map(|quorum| quorum.cluster);
            for id in voters {
                let is_serving = leader == Some(*id);
                let voters = voters.to_vec();
                view.set_lead(
                    *id,
                    Some(Lead { term: 1, is_serving, voters, cluster, ..Lead::default() }),
                );
            }
        });
    }

    /// Replaces the ACLs of the leader.
    pub(crate) fn set_acls(&self, records: &[Record]) {
        self.leader
            .send_modify(|leader| (leader.index, leader.acls) = (leader.index + 1, records.into()));
    }

    /// Gives the agent a copy of the leader's ACLs.
    pub(crate) fn copy_acls(&self) {
        let leader = self.leader.borrow();
        self.handle.access().update(leader.index, true, encoded(&leader.acls));
    }

    /// Sets the ACLs both at the leader and in the agent's copy.
    pub(crate) fn know(&self, records: &[Record]) {
        self.set_acls(records);
        self.copy_acls();
    }

    /// Starts the task that replicates the leader's ACLs to the agent and saves them.
    pub(crate) fn follow(&self) -> tokio::task::JoinHandle<()> {
        tokio::spawn(Arc::clone(self.handle.access()).follow(Some(DIR.into())))
    }

    /// Stores an internal entry (one outside the user's KV data) at the fake leader.
    pub(crate) fn put(&self, key: &str, value: impl ToString) {
        let verb = Verb::Cas(value.to_string().into(), 0, 0);
        self.leader.send_modify(|leader| leader.write(key.into(), verb));
    }

    /// Sets what the leader answers to an operation.
    pub(crate) fn answer(&self, route: &Route, response: Response) {
        self.answer_with(route, move |_| response.clone());
    }

    pub(crate) fn answer_with(
        &self,
        route: &Route,
        handler: impl Fn(&Manage) -> Response + Send + Sync + 'static,
    ) {
        self.leader
            .send_modify(|leader| drop(leader.handlers.insert(route.path(), Box::new(handler))));
    }

    /// Returns and clears the requests that the fake leader has received, with their arrival times.
    pub(crate) fn take_requests(&self) -> Vec<(Instant, Request)> {
        std::mem::take(&mut self.requests.locked())
    }

    /// Takes all requests that the leader has received, and returns those for `route`.
    pub(crate) fn take(&self, route: &Route) -> Vec<(Instant, Manage)> {
        let of_route = |(at, request)| match request {
            Request::Manage(request) if route.is_for(&request) => Some((at, *request)),
            _ => None,
        };
        self.take_requests().into_iter().filter_map(of_route).collect()
    }

    /// Waits `ms` milliseconds, and returns how many requests for `route` the leader got meanwhile.
    pub(crate) async fn count(&self, route: &Route, ms: u64) -> usize {
        self.take_requests();
        pass(ms).await;
        self.take(route).len()
    }
}

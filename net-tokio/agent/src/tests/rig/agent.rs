//! A test agent without gossip. Its local Raft server is either real or scripted.

use std::{
    ops::Deref,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_base::task::{BoxFuture, Task};
use quorate_catalog::{
    testing::info,
    view::{AgentInfo, View},
};
use quorate_core::{
    BoundedVec, Command, CommandError, Config, Durable, Instant, Limits, Node, Pairs, Role,
};
use quorate_host::{net::TcpListener, sync::Lock as _};
use store::{
    access::Caller,
    server::{Call, Control, Response},
    state::Session,
};
use tokio::{
    io::{AsyncWriteExt as _, DuplexStream},
    sync::{mpsc, oneshot},
};

use super::{Rig, client, edit, id, port};
use crate::{
    catalog::{jobs::Job, published::Published},
    federation::Datacenters,
    handle::{AgentHandle, HandleConfig},
    local_server::LocalRequest,
    pool::{
        driver::Publisher,
        node::{NodeHandle, Request},
    },
    rpc::message::{Asked, Replied},
    server_port::Answers,
    servers::{self, StoreParts, StoreServer},
};

/// The size limit of a test agent's catalog.
pub(crate) const CATALOG_BYTES: usize = 2 << 20;

/// Options for an agent under test.
#[derive(Default)]
pub(crate) struct Setup {
    pub(crate) datacenters: Option<Arc<Datacenters>>,
    /// Whether the agent remembers a member from an earlier run.
    pub(crate) has_saved_peers: bool,
}

type Script = Box<dyn FnMut(&Call) -> Option<Response> + Send>;

/// Records the requests from the store to its local server, and lets a script answer them.
#[derive(Default)]
struct Tap {
    calls: Vec<Call>,
    script: Option<Script>,
}

pub(crate) struct Agent {
    handle: AgentHandle,
    published: Published,
    tap: Arc<Mutex<Tap>>,
    /// The store requests that the test's script has not answered. `serve` hands this queue to the
    /// real Raft server.
    passed: Option<mpsc::Receiver<LocalRequest>>,
    /// Whether the agent's gossip node refuses to publish records.
    pub(crate) refuses_records: Arc<AtomicBool>,
    _tasks: [Task; 2],
}

impl Deref for Agent {
    type Target = AgentHandle;

    fn deref(&self) -> &AgentHandle {
        &self.handle
    }
}

impl Agent {
    pub(super) fn start(rig: &Rig, published: Published, setup: Setup) -> Self {
        let own = published.view.load().local().unwrap().record.clone();
        let name = own.name.clone();
        let id = own.id;
        let role = own.role;
        let info = AgentInfo { name, id, role, advertise: own.addr, ..info() };
        let mut node = node(&info, setup.has_saved_peers);
        let publisher = Publisher::new(&mut node, info.label.clone(), Duration::ZERO);
        let (handle, commands) = NodeHandle::new(info, published.clone());
        let runs_store = role.is_server();
        let datacenters = setup.datacenters;
        let config = HandleConfig { runs_store, datacenters, ..HandleConfig::default() };
        let (handle, _, requests) = AgentHandle::with(handle, published.clone(), config);
        let tap = Arc::default();
        let refuses_records = Arc::default();
        let (pass, passed) = servers::channel();
        let gossip = Gossip {
            rig: rig.clone(),
            node,
            publisher,
            published: published.clone(),
            refuses_records: Arc::clone(&refuses_records),
        };
        let tasks = [
            Task::start(gossip.run(published.changes.jobs().receiver(), commands)),
            Task::start(listen_in(Arc::clone(&tap), requests, pass)),
        ];
        Self { handle, published, tap, passed: Some(passed), refuses_records, _tasks: tasks }
    }

    /// Changes the view of this agent alone.
    pub(crate) fn edit(&self, change: impl FnOnce(&mut View)) {
        edit(&self.published, change);
    }

    /// Lets `script` answer requests for the local server. If it returns `None`, the real server
    /// does.
    pub(crate) fn script(&self, script: impl FnMut(&Call) -> Option<Response> + Send + 'static) {
        self.local_server().set_loading(false);
        self.tap.locked().script = Some(Box::new(script));
    }

    /// Takes the requests that the local server has been sent since the last call.
    pub(crate) fn calls(&self) -> Vec<Call> {
        std::mem::take(&mut self.tap.locked().calls)
    }

    /// Takes the pending request for the local server's sessions.
    pub(crate) fn wants_sessions(&self) -> Option<oneshot::Sender<Vec<Session>>> {
        self.local_server().take_sessions_request()
    }

    /// Starts a real Raft server for this agent. It gets the requests that no script answers.
    pub(crate) fn serve(&mut self, data_dir: Option<&str>, control: Control) -> StoreServer {
        let parts = StoreParts {
            node: self.node().clone(),
            store: Arc::clone(self.store()),
            requests: self.passed.take().unwrap(),
            listener: TcpListener::bind(port(self.info.id.as_bytes()[0])).unwrap(),
            max_connections: 100,
            data_dir: data_dir.map(Into::into),
            control,
            answers: Arc::new(Refuses),
        };
        let running = servers::start(parts).unwrap();
        let (tapped, mut requests) = mpsc::channel(1024);
        let pass = self.local_server().set_remote_queue(tapped).unwrap();
        let tap = Arc::clone(&self.tap);
        tokio::spawn(async move {
            while let Some((sender, call, reply)) = requests.recv().await {
                match intercept(&tap, &call) {
                    Some(response) => reply.send(response),
                    None => drop(pass.try_send((sender, call, reply))),
                }
            }
        });
        running
    }
}

async fn listen_in(
    tap: Arc<Mutex<Tap>>,
    mut requests: mpsc::Receiver<LocalRequest>,
    pass: mpsc::Sender<LocalRequest>,
) {
    while let Some((call, reply)) = requests.recv().await {
        match intercept(&tap, &call) {
            Some(response) => drop(reply.send(response)),
            None => drop(pass.try_send((call, reply))),
        }
    }
}

/// Notes a request. Returns the response of the test's script, if it has one.
fn intercept(tap: &Mutex<Tap>, call: &Call) -> Option<Response> {
    let mut tap = tap.locked();
    tap.calls.push(call.clone());
    tap.script.as_mut().and_then(|script| script(call))
}

/// A fake handler that responds on a snapshot stream without reading the request.
#[derive(Debug)]
struct Refuses;

impl Answers for Refuses {
    fn answer<'a>(&'a self, _: &'a Caller, _: Asked) -> BoxFuture<'a, Replied> {
        Box::pin(async { Replied::Pong })
    }

    fn serve(&self, mut stream: DuplexStream, _: bool) -> BoxFuture<'_, ()> {
        Box::pin(async move { stream.write_all(b"refused").await.unwrap() })
    }
}

fn node(info: &AgentInfo, has_saved_peers: bool) -> Node {
    let peers = Vec::from_iter(has_saved_peers.then(|| client(99).record));
    let config = Config {
        name: info.name.clone(),
        addr: info.advertise,
        label: info.label.clone(),
        keys: None,
        role: Role::Client,
        tags: Pairs::default(),
        meta: Pairs::default(),
        durable: Durable { peers: Arc::new(BoundedVec::truncated(peers)), ..Durable::new(id(98)) },
        rejoin_after_leave: false,
        tuning: Arc::default(),
        limits: Arc::new(Limits { catalog_bytes: CATALOG_BYTES, ..Limits::default() }),
    };
    let mut node = Node::new(config, [1; 32], Instant::ZERO).unwrap();
    let saved = node.poll_persist().unwrap();
    node.handle_persisted(Instant::ZERO, saved.token);
    node
}

/// Stands in for gossip. A server's record of who leads reaches all test agents immediately. Shared
/// records, such as external nodes, appear only in the view of the agent that wrote them.
struct Gossip {
    rig: Rig,
    node: Node,
    publisher: Publisher,
    published: Published,
    refuses_records: Arc<AtomicBool>,
}

impl Gossip {
    async fn run(mut self, mut jobs: mpsc::Receiver<Job>, mut commands: mpsc::Receiver<Request>) {
        loop {
            tokio::select! {
                biased;
                Some(job) = jobs.recv() => {
                    let reply = job(&mut self.node, Instant::ZERO);
                    self.publish();
                    reply();
                }
                Some(command) = commands.recv() => self.carry_out(command),
                else => return,
            }
        }
    }

    fn carry_out(&mut self, command: Request) {
        match command {
            Request::SetRecords { reply, .. } if self.refuses_records.load(Relaxed) => {
                drop(reply.send(Err(CommandError::CatalogFull.into())));
            }
            Request::SetRecords { changes, reply, .. } => {
                let own = self.published.view.load().local_id;
                let body = changes[0].1.as_ref().map(|body| &body[..]);
                self.rig.edit(|view| view.set_lead_record(own, body));
                drop(reply.send(Ok(())));
            }
            Request::SetShared { entries, reply } => {
                let done = self.node.command(Instant::ZERO, Command::SetShared { entries });
                self.publish();
                drop(reply.send(done.map(drop).map_err(Into::into)));
            }
            _ => {}
        }
    }

    fn publish(&mut self) {
        self.publisher.publish(&mut self.node, Instant::ZERO);
        if self.publisher.take_shared_news() {
            let new = self.publisher.published().view.load();
            edit(&self.published, |view| view.hosts = new.hosts.clone());
            self.published.changes.jobs().note(true);
        }
    }
}

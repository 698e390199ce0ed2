//! The connection to Consul during a live migration, and the migration's last known phase.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use http_body_util::Full;
use hyper::{
    Request, Response, StatusCode,
    body::{Bytes, Incoming},
    client::conn::http1::SendRequest,
};
use quorate_base::{
    connect::{Limit, dial, words},
    request::{Secure as _, begin_http1},
    task::Task,
    transport::Duplex,
};
use quorate_catalog::url::{self, Origin};
use quorate_host::{net::TcpStream, simulated::require_os, sync::Lock as _};
use quorate_proxy::{OwnerError, PortOwners};
use serde::Serialize;
use store::{
    access::Caller,
    manage::ops::{Operation, ReadMigration},
    state::migration::{Phase, Progress},
};
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, sleep},
};

use super::{
    error::{MigrationError, failed},
    formats::ApiFormats,
};
use crate::{
    handle::AgentHandle,
    services::{CheckTls, Tls, client_tls},
};

/// The header that marks this agent's requests to Consul. Once `migrate host` has redirected
/// Consul's ports, such a request may arrive at quorate itself, which refuses it.
pub const FOR_CONSUL: &str = "x-quorate-for-consul";
/// Time for which requests wait while the Consul agent restarts.
const RESTART_TIMEOUT: Duration = Duration::from_secs(8);
/// Pause between attempts to reach Consul, and between polls of the phase while a request waits.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Timeout for probing whether Consul or quorate listens on a port.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Limits on concurrent requests to Consul. By default, Consul accepts 200 connections from one
/// address, and some must remain for session renewals and TTL checks.
const MAX_BLOCKING_QUERIES: usize = 96;
const MAX_REQUESTS: usize = 48;
/// Maximum number of idle connections to Consul that are kept for reuse, and for how long.
const MAX_IDLE_CONNECTIONS: usize = 32;
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The addresses on which Consul listens during a live migration, and whose traffic `migrate host`
/// redirects to quorate.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Redirect {
    /// The addresses of Consul's HTTP, HTTPS and gRPC listeners.
    pub api: Vec<SocketAddr>,
    /// The addresses of Consul's DNS listeners.
    pub dns: Vec<SocketAddr>,
    /// The port of Consul's HTTP API, from the setting `consul_addr`.
    pub consul_port: u16,
}

impl Redirect {
    /// The port that still reaches Consul while its usual ports are redirected to quorate. The port
    /// is privileged, so no ordinary user can listen there and collect tokens.
    pub const PRIVATE_PORT: u16 = 850;
}

/// The client for the Consul agent on this host during a live migration.
#[derive(Debug)]
pub struct Bridge {
    /// The URL of Consul's HTTP API.
    pub(super) url: String,
    /// `url` with [`Redirect::PRIVATE_PORT`], which reaches Consul even after the redirect.
    pub(super) private_url: String,
    /// Consul's addresses to redirect to quorate. `None` if no redirect is needed, because the
    /// operator has given Consul other ports.
    pub redirect: Option<Redirect>,
    uses_private_url: AtomicBool,
    idle: Mutex<Vec<Connection>>,
    pub(super) blocking_slots: Semaphore,
    pub(super) request_slots: Semaphore,
    tls: Option<CheckTls>,
    consul_user: Option<u32>,
    phase: watch::Sender<Phase>,
    /// Whether copying from Consul has stopped until an operator acts, as the leader last reported.
    pub(super) is_stalled: AtomicBool,
    /// Whether quorate's copy of Consul's ACLs may be outdated, as the leader last reported. Also
    /// `true` if no leader answers.
    pub(super) is_behind: AtomicBool,
    /// Tokens that Consul has refused although quorate's copy of the ACLs still had them.
    pub(super) deleted_tokens: Mutex<BTreeSet<String>>,
    pub(super) formats: &'static dyn ApiFormats,
}

#[derive(Clone, Copy)]
pub(super) struct ConsulRequest<'a> {
    pub(super) method: &'a str,
    /// The path with its parameters.
    pub(super) target: &'a str,
    pub(super) token: &'a str,
    pub(super) body: &'a [u8],
    pub(super) timeout: Duration,
}

/// A response of Consul, with the task that drives its connection. Keep the task until the body is
/// read.
pub(super) type ConsulResponse = (Response<Incoming>, Arc<Task>);
/// Why Consul has not responded.
type Cause = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug)]
struct Connection {
    url: String,
    sender: SendRequest<Full<Bytes>>,
    task: Arc<Task>,
    last_used: Instant,
}

impl Bridge {
    /// Creates a client for the Consul agent `at`. `tls` has the CA and client certificate for
    /// HTTPS.
    pub fn new(
        at: &Origin,
        redirect: Option<Redirect>,
        tls: Option<CheckTls>,
        phase: Phase,
        formats: &'static dyn ApiFormats,
    ) -> Self {
        let host = format!("{}://{}", if at.is_tls { "https" } else { "http" }, at.host);
        Self {
            url: format!("{host}:{}", at.port),
            private_url: format!("{host}:{}", Redirect::PRIVATE_PORT),
            redirect,
            uses_private_url: AtomicBool::new(false),
            idle: Mutex::default(),
            blocking_slots: Semaphore::new(MAX_BLOCKING_QUERIES),
            request_slots: Semaphore::new(MAX_REQUESTS),
            tls,
            consul_user: None,
            phase: watch::Sender::new(phase),
            is_stalled: AtomicBool::new(false),
            is_behind: AtomicBool::new(true),
            deleted_tokens: Mutex::default(),
            formats,
        }
    }

    /// Allows sending tokens to Consul's port if this Unix user listens there. The users whom the
    /// CLI trusts with a token are always allowed.
    #[must_use]
    pub fn with_consul_user(self, consul_user: Option<u32>) -> Self {
        Self { consul_user, ..self }
    }

    /// The last phase of the migration that this agent has heard of. Any phase but `Finished` may
    /// be outdated.
    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    pub(super) async fn until_finished(&self) {
        // Waiting cannot fail, because `self` owns the sender.
        let _ = self.phase.subscribe().wait_for(|phase| *phase == Phase::Finished).await;
    }

    /// Reads the migration's progress from the leader (linearizably), and caches the phase.
    pub(super) async fn progress(&self, handle: &AgentHandle) -> Result<Progress, MigrationError> {
        let now = ask_leader(handle, &Caller::Anybody, |node| ReadMigration { node }).await;
        self.is_behind.store(now.as_ref().map_or(true, |now| now.is_behind), Ordering::Relaxed);
        let now = now?;
        self.phase.send_if_modified(|known| {
            if *known == Phase::Finished || *known == now.phase {
                return false;
            }
            *known = now.phase;
            true
        });
        self.is_stalled.store(now.is_stalled, Ordering::Relaxed);
        Ok(now)
    }

    /// Asks the leader to copy Consul's records again, and waits until it has.
    pub(super) async fn until_copied<O: Operation<Output = u64>>(
        &self,
        handle: &AgentHandle,
        request: fn(String) -> O,
    ) -> Result<(), MigrationError> {
        let wanted = ask_leader(handle, &Caller::Anybody, request).await?;
        let is_running = || !matches!(self.phase(), Phase::NotStarted | Phase::Finished);
        while self.progress(handle).await?.copied < wanted && is_running() {
            sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// Sends a request to the local Consul agent, and retries while Consul restarts.
    pub(super) async fn send(
        &self,
        request: ConsulRequest<'_>,
    ) -> Result<ConsulResponse, MigrationError> {
        let end = Instant::now() + RESTART_TIMEOUT;
        loop {
            let is_private = self.uses_private_url.load(Ordering::Relaxed);
            let url = if is_private { &self.private_url } else { &self.url };
            // `migrate host` closes open connections to Consul's usual port when it redirects that
            // port. A write cannot be retried safely, so it does not reuse such a connection.
            let may_reuse = is_private || self.redirect.is_none() || request.method == "GET";
            let idle = if may_reuse { self.take_idle(url) } else { None };
            let connection = match idle {
                Some(idle) => Ok(idle),
                None => self.connect(url, Limit::new(RESTART_TIMEOUT)).await,
            };
            // A write is repeated only if Consul has certainly not got it.
            let (why, is_redirected) = match connection {
                Err(why) => (why, false),
                Ok(mut connection) => match connection.exchange(request).await {
                    Ok(sent) if is_from_quorate(&sent) => ("quorate has this port".into(), true),
                    Ok(sent) => {
                        self.keep(connection);
                        return Ok(sent);
                    }
                    Err(why) if request.method == "GET" => (why, is_private),
                    Err(why) => return Err(no_answer(url, &why)),
                },
            };
            if Instant::now() >= end {
                return Err(no_answer(url, &why));
            }
            self.uses_private_url.store(is_redirected, Ordering::Relaxed);
            if is_private || !is_redirected {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Whether quorate, rather than Consul, answers at `url`. `None` if no answer shows which.
    pub(super) async fn leads_to_quorate(&self, url: &str) -> Option<bool> {
        let target = "/v1/";
        let timeout = PROBE_TIMEOUT;
        let request = ConsulRequest { method: "GET", target, token: "", body: &[], timeout };
        let sent =
            self.connect(url, Limit::new(timeout)).await.ok()?.exchange(request).await.ok()?;
        // Status 429 identifies neither: Consul and quorate both send it for too many connections.
        if sent.0.status() == StatusCode::TOO_MANY_REQUESTS {
            return None;
        }
        Some(is_from_quorate(&sent))
    }

    /// Whether the Consul agent of this host answers, on its usual port or behind the redirect.
    pub async fn is_consul_running(&self) -> bool {
        self.leads_to_quorate(&self.url).await == Some(false)
            || self.leads_to_quorate(&self.private_url).await == Some(false)
    }

    fn take_idle(&self, url: &str) -> Option<Connection> {
        let mut idle = self.idle.locked();
        idle.retain(|c| {
            c.url == url && !c.sender.is_closed() && c.last_used.elapsed() < IDLE_TIMEOUT
        });
        // A connection is ready once its previous response has been read.
        let ready = idle.iter().rposition(|connection| connection.sender.is_ready())?;
        Some(idle.remove(ready))
    }

    fn keep(&self, connection: Connection) {
        let mut idle = self.idle.locked();
        if idle.len() < MAX_IDLE_CONNECTIONS {
            idle.push(Connection { last_used: Instant::now(), ..connection });
        }
    }

    async fn connect(&self, url: &str, limit: Limit) -> Result<Connection, Cause> {
        let to = url::parse(url).and_then(|url| Origin::of(&url))?;
        let stream = dial(&to.address(), limit).await?;
        stream.set_nodelay()?;
        if !to.is_tls && require_os().is_ok() {
            self.check_owner(&stream)?;
        }
        let mut stream: Box<dyn Duplex> = Box::new(stream);
        if to.is_tls {
            let settings = Tls::default();
            let tls = client_tls(&settings, self.tls.as_ref());
            stream = tls.start(stream, &to.host, &["http/1.1"], limit).await?.stream;
        }
        let (sender, task) = begin_http1(stream).await?;
        Ok(Connection { url: url.into(), sender, task: task.into(), last_used: Instant::now() })
    }

    /// Fails unless a trusted Unix user owns the other end of `stream`. While Consul is down, any
    /// user can listen on its port, and would get the tokens.
    fn check_owner(&self, stream: &TcpStream) -> Result<(), Cause> {
        let mut peer = stream.peer_addr()?;
        // The connection may go to `PRIVATE_PORT`, which has no listener and is only redirected to
        // Consul. So look up the owner of Consul's real port.
        peer.set_port(self.redirect.as_ref().map_or(peer.port(), |to| to.consul_port));
        match PortOwners::default().confirm_agent(stream.local_addr()?, peer, true) {
            Err(OwnerError::Untrusted(user)) if Some(user) == self.consul_user => Ok(()),
            Err(OwnerError::Untrusted(user)) => Err(format!(
                "uid={user} listens there, and gets no token (if that is Consul, set \
                 QUORATE_AGENT_USER={user} for this agent)"
            )
            .into()),
            other => Ok(other?),
        }
    }
}

impl Connection {
    async fn exchange(&mut self, request: ConsulRequest<'_>) -> Result<ConsulResponse, Cause> {
        let built = Request::builder()
            .method(request.method)
            .uri(request.target)
            .header("host", self.url.rsplit('/').next().unwrap_or_default())
            .header(FOR_CONSUL, "1")
            .header("x-consul-token", request.token)
            .body(Bytes::copy_from_slice(request.body).into());
        let sending = self.sender.send_request(built?);
        let response = Limit::new(request.timeout).wait("no answer", sending).await?;
        Ok((response.map_err(|e| words(&e, ToString::to_string))?, Arc::clone(&self.task)))
    }
}

fn is_from_quorate((response, _): &ConsulResponse) -> bool {
    response.status() == StatusCode::MISDIRECTED_REQUEST
}

fn no_answer(url: &str, why: &Cause) -> MigrationError {
    failed(format!("no answer from Consul at {url}: {why}"))
}

/// The token to send to Consul. A caller without a token becomes `anonymous`, because Consul would
/// otherwise use its default token, which may allow more than this agent does.
pub fn token_for_consul<'a>(handle: &AgentHandle, caller: &'a Caller) -> &'a str {
    match caller.secret() {
        "" if handle.access().is_controlled() => "anonymous",
        secret => secret,
    }
}

/// Builds an operation by calling `about` with this node's name, and runs it on the leader.
pub async fn ask_leader<O: Operation>(
    handle: &AgentHandle,
    caller: &Caller,
    about: fn(String) -> O,
) -> Result<O::Output, MigrationError> {
    handle.leader().run(caller, about(handle.info.name.to_string())).await?.map_err(failed)
}

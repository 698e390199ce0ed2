//! The part of a client agent that talks to servers. Each simulated client has the real store
//! client and ACL resolver, and runs the tasks that `net_tokio::start` runs with them.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_agent::{
    catalog::published::Published,
    enrollment::{self, EnrollmentConfig},
    handle::{AgentHandle, HandleConfig},
    pool::node::NodeHandle,
    rpc::keys::{Keys, ServerTls},
    servers::{
        NODE_CHECK, ReadOptions,
        access::{AccessConfig, AgentTokens},
        anchor,
    },
};
use quorate_catalog::{
    history::STEP,
    view::{Member, Status, View},
};
use quorate_certificates::{
    issuer::Application,
    tls::{Certificates, ISSUED, TlsSettings, new_key},
};
use quorate_core::{NodeId, wire::Keyring};
use quorate_host::clock::now_ms;
use rcgen::PublicKeyData as _;
use store::{
    access::{AclState, Caller},
    state::{Answer, Behavior, Command, Key, Query, Session},
};
use tempfile::TempDir;
use tokio::{
    task::yield_now,
    time::{sleep, timeout},
};

use crate::{
    POLL_INTERVAL, Result, Settings, for_each,
    gossip::{self, Members, PREFIX},
    hosts::{token, uuid},
    until,
};

/// The session TTL of a lock in Consul's Go client, which renews it after half of this time.
const SESSION_TTL: Duration = Duration::from_secs(15);
/// The mean time between two requests by which a client agent compares its history of catalog
/// changes with the leader's.
const HISTORY_INTERVAL: Duration = Duration::from_millis(22_500);
/// How long this process's one real gossip node gets to fetch the leader's history of catalog
/// changes.
const HISTORY_TIME: Duration = Duration::from_secs(3);
/// Certificates last for 72 h. An agent renews its own after a third, and a service's after half.
const AGENT_RENEWAL: Duration = Duration::from_secs(24 * 3600);
const SERVICE_RENEWAL: Duration = Duration::from_secs(36 * 3600);

static FAILURES: AtomicUsize = AtomicUsize::new(0);

/// Number of session and certificate renewals that have failed, over all clients of this process.
pub(crate) fn failures() -> usize {
    FAILURES.load(Ordering::Relaxed)
}

fn count(is_done: bool) {
    FAILURES.fetch_add(usize::from(!is_done), Ordering::Relaxed);
}

/// A host's offset within `interval`, which spreads the periodic work of all hosts evenly.
fn phase(host: u32, interval: Duration) -> Duration {
    interval.mul_f64(gossip::hash((host, interval)) as f64 / u64::MAX as f64)
}

pub(crate) struct Clients {
    settings: Settings,
    members: Arc<Members>,
    /// The directory with the one certificate that all simulated clients share.
    dir: TempDir,
    /// The client agent of this process's one real gossip node. It fetches the certificate, the
    /// ACLs and the history of catalog changes that the simulated clients share.
    own: AgentHandle,
    all: Vec<AgentHandle>,
}

/// Creates the handle of one client. Each loads the certificate separately, so that it cannot
/// resume another client's TLS session.
fn agent(
    settings: &Settings,
    dir: &Path,
    node: NodeHandle,
    published: Published,
    dns: Option<String>,
) -> Result<AgentHandle> {
    let certificates = Certificates::new(TlsSettings {
        ca_file: Some(settings.ca_file.clone()),
        issued: Some(dir.join(ISSUED)),
        verify_outgoing: true,
        verify_server_hostname: true,
        ..TlsSettings::default()
    })?;
    let domain = node.info.domain.clone();
    let keys = Keys::new(Some(ServerTls { certificates, domain, issuer: None, is_enrolled: true }));
    keys.set(Some(&Keyring::new(settings.key.clone())));
    keys.set_host_token(&dns.clone().unwrap_or_else(|| gossip::view_token(settings.process)));
    let tokens = AgentTokens { dns, ..AgentTokens::default() };
    let access = AccessConfig { tokens, ..AccessConfig::default() };
    let config = HandleConfig { access, keys, ..HandleConfig::default() };
    Ok(AgentHandle::with(node, published, config).0)
}

/// A new key and its certificate, in PEM.
async fn certify(agent: &AgentHandle) -> Result<String> {
    let key = new_key()?;
    let names = vec![agent.info.name.to_string()];
    let application = Application { key: key.subject_public_key_info(), names, is_server: false };
    let signed = agent.store().certify(&application).await?;
    Ok(key.serialize_pem() + &signed)
}

impl Clients {
    pub(crate) async fn new(settings: Settings, members: &Arc<Members>) -> Result<Self> {
        let members = Arc::clone(members);
        let dir = tempfile::tempdir()?;
        let own =
            || agent(&settings, dir.path(), members.node.clone(), members.published.clone(), None);
        std::fs::write(dir.path().join(ISSUED), certify(&own()?).await?)?;
        let own = own()?;
        Ok(Self { settings, members, dir, own, all: Vec::new() })
    }

    /// Requests a service certificate. The first one creates the CA, which would otherwise change
    /// every client's ACL replica during the measurement.
    pub(crate) async fn create_service_ca(&self) -> Result {
        let store = self.own.store();
        let caller = Caller::new(&gossip::view_token(self.settings.process));
        store.leaves.get(store, ("web", ""), &caller).await?;
        Ok(())
    }

    /// Fetches the history of catalog changes that all clients share. The leader sends it in
    /// finished periods of `STEP` seconds, so this waits for the end of the period in which the
    /// members have joined.
    async fn fetch_history(&self) {
        sleep(Duration::from_millis(STEP * 1000 - now_ms() % (STEP * 1000))).await;
        let store = Arc::clone(self.own.store());
        drop(timeout(HISTORY_TIME, store.follow_history()).await);
    }

    /// Starts the clients, as if they had just been restarted with their data.
    pub(crate) async fn connect(&mut self) -> Result {
        let (index, replicas) = self.replicas().await?;
        let view = self.first_view();
        let mut published = Vec::new();
        for (host, records) in self.settings.hosts.clone().zip(replicas) {
            let mut own = self.members.published.clone();
            own.view = Arc::new(seen_by(&view, gossip::id(host)).into());
            let (node, _) = NodeHandle::new(gossip::info(&self.members.record(host)), own.clone());
            let agent =
                agent(&self.settings, self.dir.path(), node, own.clone(), Some(token(host)))?;
            agent.access().update(index, true, records);
            self.all.push(agent);
            published.push(own);
            yield_now().await;
        }
        tokio::spawn(follow_servers(self.members.node.clone(), view, published));
        let Settings { hosts, session_percent, .. } = &self.settings;
        let of = |host: u32| self.all[(host - hosts.start) as usize].clone();
        for_each(hosts.clone(), |host| start(of(host), host, host % 100 < *session_percent))
            .await?;
        self.fetch_history().await;
        for host in hosts.clone() {
            let store = Arc::clone(of(host).store());
            tokio::spawn(async move {
                sleep(phase(host, HISTORY_INTERVAL)).await;
                store.follow_history().await;
            });
        }
        Ok(())
    }

    /// Fetches all ACL records from the leader. Returns their index, and for each simulated host
    /// the records that its agent would hold: all except those of the other simulated hosts.
    async fn replicas(&self) -> Result<(u64, Vec<Vec<(Key, Bytes)>>)> {
        let asked =
            self.own.store().query(&Caller::Anybody, Query::Access(0), ReadOptions::default());
        let (index, Answer::Access { records, .. }, _) = asked.await? else {
            return Err("the leader has sent no ACLs".into());
        };
        let is_light = |(key, value): &(Key, Bytes)| {
            key.contains(PREFIX) || String::from_utf8_lossy(value).contains(PREFIX)
        };
        let (of_hosts, shared): (Vec<_>, Vec<_>) = records.into_iter().partition(is_light);
        let mut acls = AclState::new("dc1");
        let mut by_id = BTreeMap::<_, Vec<_>>::new();
        shared.iter().chain(&of_hosts).for_each(|(key, value)| acls.set(key, value));
        for record in &of_hosts {
            by_id.entry(record.0.rsplit('/').next()).or_default().push(record.clone());
        }
        let replica = |host| {
            let who = acls.who(&token(host), now_ms())?;
            Some([&shared[..], &by_id.get(&Some(who.accessor()))?[..]].concat())
        };
        let all: Option<Vec<_>> = self.settings.hosts.clone().map(replica).collect();
        Ok((index, all.ok_or("a host has no token")?))
    }

    /// The clients' initial member list and catalog. With `is_herd`, all clients should connect to
    /// a new leader at the same moment. The simulated members are then listed as failed, because an
    /// agent that sees few live members connects without delay.
    fn first_view(&self) -> View {
        let real = self.members.node.view();
        let mut view = View::clone(&real);
        for member in real.members().filter(|m| self.settings.is_herd && gossip::is_light(m)) {
            view.set_member(
                member.record.id,
                Some(Member { status: Status::Failed, ..member.clone() }),
            );
        }
        view
    }

    pub(crate) fn accepting(&self, secret: &str) -> usize {
        self.all.iter().filter(|agent| accepts(agent, secret)).count()
    }

    pub(crate) async fn await_refusal(&self, secret: &str) {
        for agent in &self.all {
            until(|| !accepts(agent, secret)).await;
        }
    }
}

fn seen_by(view: &View, id: NodeId) -> Arc<View> {
    let mut own = view.clone();
    own.local_id = id;
    Arc::new(own)
}

fn accepts(agent: &AgentHandle, secret: &str) -> bool {
    agent.access().with_book(|acls| acls.who(secret, now_ms()).is_some())
}

/// Copies each change of the servers' health or leadership from `node`, this process's one real
/// gossip node, to the views of all simulated clients at the same moment.
async fn follow_servers(node: NodeHandle, mut view: View, clients: Vec<Published>) {
    let states = |view: &View| Vec::from_iter(view.servers().map(|m| (m.status, m.suspect)));
    loop {
        sleep(POLL_INTERVAL).await;
        let real = node.view();
        if real.leads() == view.leads() && states(&real) == states(&view) {
            continue;
        }
        for server in real.servers() {
            view.set_member(server.record.id, Some(server.clone()));
            view.set_lead(server.record.id, real.leads().get(&server.record.id).cloned());
        }
        for Published { view: own, .. } in &clients {
            own.store(seen_by(&view, own.load().local_id));
        }
    }
}

/// Starts the tasks of a client. Returns when the leader has answered it.
async fn start(agent: AgentHandle, host: u32, has_session: bool) -> Result {
    tokio::spawn(Arc::clone(agent.access()).follow(None));
    until(|| agent.access().is_confirmed()).await;
    let config = EnrollmentConfig { host_token: Some(token(host)), ..EnrollmentConfig::default() };
    std::mem::forget(enrollment::start(&agent, &config, &AccessConfig::default()));
    let caller = Caller::new(&token(host));
    if has_session {
        let session = session(&agent, host).ok_or("a client is no member")?;
        let store = Arc::clone(agent.store());
        let caller = caller.clone();
        let id = session.id;
        store.write(&caller, Command::CreateSession(session.into())).await?;
        repeat(host, SESSION_TTL / 2, move || {
            let store = Arc::clone(&store);
            let caller = caller.clone();
            async move { store.renew(&caller, id).await == Ok(true) }
        });
    }
    let store = Arc::clone(agent.store());
    repeat(host, SERVICE_RENEWAL, move || {
        let store = Arc::clone(&store);
        let caller = caller.clone();
        async move { store.leaves.get(&store, ("web", ""), &caller).await.is_ok() }
    });
    repeat(host, AGENT_RENEWAL, move || {
        let agent = agent.clone();
        async move { certify(&agent).await.is_ok() }
    });
    Ok(())
}

/// Spawns a task that calls `renew` once per `interval`, and counts each `false` as a failure.
fn repeat<F>(host: u32, interval: Duration, renew: impl Fn() -> F + Send + 'static)
where
    F: Future<Output = bool> + Send + 'static,
{
    tokio::spawn(async move {
        sleep(phase(host, interval)).await;
        loop {
            count(renew().await);
            sleep(interval).await;
        }
    });
}

/// A session like that of a lock in Consul's Go client.
fn session(agent: &AgentHandle, host: u32) -> Option<Session> {
    let mut session = Session {
        id: uuid(host, "session"),
        name: "Consul API Lock".into(),
        node: gossip::name(host),
        lock_delay_ns: 15_000_000_000,
        behavior: Behavior::Release,
        ttl: format!("{SESSION_TTL:?}"),
        ttl_ms: SESSION_TTL.as_secs() * 1000,
        checks: Vec::new(),
        node_checks: vec![NODE_CHECK.into()],
        service_checks: Vec::new(),
        create_index: 0,
    };
    let view = agent.view();
    anchor(&view, view.local()?, &session).attach(&mut session);
    Some(session)
}

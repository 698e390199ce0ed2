//! The programs that use the cluster. They run on each host, all the time.
//!
//! On each host, clients read and write KV keys, compete for a lock, and run jobs whose sessions
//! have health checks. They register services that come, change and go, write external nodes at any
//! agent, and look all of them up.
//!
//! # Invariants
//!
//! Each submodule describes the invariants that its clients check.
//!
//! - `empty-answer`: A service stays in DNS during upgrades, reloads and gossip key rotations,
//!   unless all agents are down at once (docs/guides/operating.md), or its agent gets a second
//!   SIGTERM.

mod access;
mod competition;
mod deployments;
mod drains;
mod external;
mod journal;
mod keys;
mod leaves;
mod locks;
mod lookups;
mod mesh;
mod outages;
mod overload;
mod pipeline;
mod servers;
mod sessions;
mod versions;

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use hyper::body::Bytes;
use quorate_host::net::TcpListener;
use serde_json::Value;
use tokio::time::sleep;

use crate::{
    checks::Checks,
    client::{Client, Response},
    cluster::{CONSUL_PORT, REVOCABLE, service_of},
    lock,
    process::Machine,
    random::Random,
    scenario::{Kind, Scenario},
    socket::Stack,
};
pub(crate) use access::Issuer;

pub(crate) const SESSION_TTL: Duration = Duration::from_secs(10);
/// A TTL so long that a health check never expires during a run, even if the run skips months.
const FOREVER: &str = "87600h";

/// The simulated applications on one host, which send requests to agents and check the answers.
#[derive(Clone, Debug)]
pub(crate) struct User {
    pub(crate) client: Client,
    pub(crate) machine: Arc<Machine>,
    pub(crate) scenario: Arc<Scenario>,
    pub(crate) checks: Arc<Mutex<Checks>>,
}

/// The ports in an answer of `/v1/health/service`.
pub(crate) fn ports(instances: &Value) -> BTreeSet<u16> {
    let all = instances.as_array().into_iter().flatten();
    all.filter_map(|one| one["Service"]["Port"].as_u64()?.try_into().ok()).collect()
}

/// A service that sends back what it gets.
pub(crate) async fn echo(listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        let (mut reader, mut writer) = stream.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut reader, &mut writer).await });
    }
}

impl User {
    pub(crate) const fn host(&self) -> usize {
        self.client.stack.host
    }

    #[track_caller]
    pub(crate) fn checks(&self) -> MutexGuard<'_, Checks> {
        lock(&self.checks)
    }

    pub(crate) fn see(&self, text: String) {
        self.checks().see(&format!("n{}", self.host() + 1), text);
    }

    #[track_caller]
    pub(crate) fn now(&self) -> Duration {
        self.checks().now()
    }

    /// Whether no snapshot restore has begun since [`Checks::begin`] returned `epoch`.
    fn is_in(&self, epoch: u32) -> bool {
        self.checks().begin() == Some(epoch)
    }

    /// When the agent that `client` talks to was started. `None` if it does not run.
    fn agent_life(&self, client: &Client) -> Option<Duration> {
        self.checks().conditions.started_at(client.stack.host)
    }

    fn agent_started_at(&self) -> Option<Duration> {
        self.agent_life(&self.client)
    }

    async fn wait_for_agent(&self, random: &mut Random) {
        sleep(Duration::from_millis(random.between(10, 300))).await;
        while self.agent_started_at().is_none() {
            sleep(Duration::from_millis(random.between(100, 1000))).await;
        }
    }

    /// Returns an HTTP and DNS client for the agent of a random host in the first datacenter.
    fn some_agent(&self, random: &mut Random) -> Client {
        let host = random.bits() as usize % self.scenario.primary();
        Client { stack: Stack { host, ..self.client.stack.clone() }, port: self.client.port }
    }

    /// Runs a program in a task of its own, with its own random numbers.
    fn start(&self, name: &str, program: impl AsyncFnOnce(&Self, Random) + 'static) {
        let random = Random::new(self.scenario.seed, &format!("{name} {}", self.host()));
        let user = self.clone();
        let task = tokio::task::spawn_local(async move { program(&user, random).await });
        self.checks().programs.push(task.abort_handle());
    }

    /// Starts all simulated applications of this host.
    pub(crate) async fn work(self) {
        let host = self.host();
        let scenario = &self.scenario;
        if scenario.has("drills") {
            return self.start("watch", async |user, _| user.watch().await);
        }
        self.start("look", async |user, random| user.look(random).await);
        self.start("watch", async |user, _| user.watch().await);
        let last = scenario.primary() - 1;
        if host <= last {
            self.start("solo", async move |user, _| {
                user.follow_healthy_service("solo", last).await
            });
        }
        if scenario.has("outages") {
            return self.start_outage_clients();
        }
        if scenario.has("adopt") {
            self.start("all", async |user, _| user.follow_all_instances().await);
        }
        self.start("heartbeat", async |user, _| user.heartbeat().await);
        self.start("write", async |user, random| user.write(random).await);
        self.start("lock", async |user, random| user.lock(random).await);
        self.start("acls", async |user, _| user.use_acls().await);
        self.start("mesh", async |user, _| user.use_mesh().await);
        self.start("certificates", async |user, _| user.use_certificates().await);
        // The remaining clients run only in the first datacenter. They are also left out of
        // migrations, because the simulated Consul has no catalog, and of `doctor` scenarios,
        // because `doctor` would report their failing health checks.
        if host >= scenario.primary() || scenario.has("consul") || scenario.has("doctor") {
            return;
        }
        self.start("discover", async |user, random| user.discover(random).await);
        self.start("deploy", async |user, random| user.deploy(0, random).await);
        self.start("deploy more", async |user, random| user.deploy(1, random).await);
        self.start("jobs", async |user, random| user.run_jobs(random).await);
        self.start("keys", async |user, random| user.probe_keys(random).await);
        if scenario.has_step(Kind::Empty) {
            self.start("batch", async |user, random| user.discover_batch(random).await);
            self.start("empty", async |user, random| user.expect_empty_service(random).await);
        }
        if host < 2 {
            self.start("external", async |user, random| user.manage_external_nodes(random).await);
        }
        if host < 2 && scenario.has("journal") {
            self.start("undo", async |user, random| user.undo_changes(random).await);
            self.start("changes", async |user, random| user.read_changes(random).await);
        }
        if host == 0 {
            self.start("servers", async |user, random| user.monitor_servers(random).await);
            self.start("journal", async |user, random| user.watch_journal(random).await);
            self.start("catalog", async |user, random| user.probe_catalog(random).await);
        }
    }

    fn start_outage_clients(&self) {
        self.start("discover", async |user, random| user.discover(random).await);
        self.start("ask", async |user, random| user.ask_for_healthy_services(random).await);
        self.start("stale", async |user, random| user.read_stale_count(random).await);
        for owner in 0..self.scenario.primary() {
            self.start("follow", async move |user, _| {
                user.follow_healthy_service(&service_of(owner), owner).await;
            });
        }
        if self.host() == 0 {
            self.start("deploy", async |user, random| user.deploy(0, random).await);
            self.start("count", async |user, random| user.count_up(random).await);
            for service in ["web", "app"] {
                self.start(service, async move |user, random| {
                    user.watch_at_any_agent(service, random).await;
                });
            }
        }
    }

    /// Keeps looking services up in DNS, and checks the answers. After the step `revoke`, also
    /// checks that the deleted token never works again once the agent has refused it.
    async fn look(&self, mut random: Random) {
        let mut last = None;
        let name = format!("n{}", self.host() + 1);
        loop {
            let is_gentle = self.checks().is_gentle;
            let pause = random.between(50, if is_gentle { 400 } else { 2000 });
            sleep(Duration::from_millis(pause)).await;
            if is_gentle && self.host() < self.scenario.primary() {
                let found = self.client.lookup("solo.service.consul.").await;
                let mut checks = self.checks();
                let holds = !checks.is_gentle || !found.is_ok_and(|ports| ports.is_empty());
                checks.check("empty-answer", holds, || format!("{name} knows no instance of solo"));
            } else if let Ok(ports) = self.client.lookup("web.service.consul.").await {
                self.check_origins(&ports);
                if last.replace(ports.clone()).as_ref() != Some(&ports) {
                    self.see(format!("DNS has {ports:?}"));
                }
            }
            if self.checks().revoked.is_some()
                && let Ok(works) = self.token_works(REVOCABLE).await
            {
                let clients = self.scenario.servers..self.scenario.primary();
                let is_full = !clients.contains(&self.host()) && lock(&self.machine.disk).is_full;
                let remark = if is_full { ", a server whose disk is full" } else { "" };
                self.checks().token(self.host(), works, remark);
            }
        }
    }

    /// Returns true if the agent accepts `token`, and false if it answers `ACL not found`. Any
    /// other response is an error.
    pub(crate) async fn token_works(&self, token: &str) -> Result<bool, String> {
        let response = self.client.send("GET /v1/agent/self", token, "".into()).await?;
        match response.status {
            200 => Ok(true),
            403 if response.text().contains("ACL not found") => Ok(false),
            status => Err(format!("{status} {}", response.text())),
        }
    }

    /// Keeps the TTL check of `api` passing.
    async fn heartbeat(&self) {
        loop {
            sleep(Duration::from_secs(3)).await;
            if self.checks().registered.get(&self.host()) == Some(&Some(true)) {
                // Ignore a failure, because the next heartbeat follows soon.
                let _ = self.client.ask("PUT /v1/agent/check/pass/service:api", "").await;
            }
        }
    }

    /// Follows the healthy instances with blocking queries.
    async fn watch(&self) {
        let mut index = 0;
        loop {
            let request = format!("GET /v1/health/service/web?passing&index={index}&wait=30s");
            match self.client.ask(&request, "").await {
                Ok(response) => {
                    let ports = ports(&response.json());
                    self.check_origins(&ports);
                    self.checks().watched.insert(self.host(), ports);
                    index = response.index;
                }
                Err(_) => sleep(Duration::from_secs(1)).await,
            }
        }
    }

    /// Checks that no instance of `web` vanishes even for a moment, while nothing fails.
    async fn follow_all_instances(&self) {
        let mut index = 0;
        loop {
            let request = format!("GET /v1/health/service/web?passing&index={index}&wait=30s");
            let Ok(response) = self.client.ask(&request, "").await else {
                sleep(Duration::from_millis(50)).await;
                continue;
            };
            index = response.index;
            let in_dns = self.client.lookup("web.service.consul.").await;
            let mut checks = self.checks();
            for found in in_dns.into_iter().chain([ports(&response.json())]) {
                let holds = !checks.is_gentle || found.len() == self.scenario.primary();
                checks.check("adoption-unnoticed", holds, || {
                    format!("n{} finds web only on the ports {found:?}", self.host() + 1)
                });
            }
        }
    }

    /// The client for KV and session requests. During a migration, it talks to Consul until this
    /// host has moved to quorate.
    fn store(&self) -> Client {
        match self.scenario.has("consul") && !self.checks().moved.contains(&self.host()) {
            true => Client { stack: self.client.stack.clone(), port: CONSUL_PORT },
            false => self.client.clone(),
        }
    }

    /// Sends a KV or session request to Consul or quorate, whichever serves this host. If the host
    /// switches meanwhile, the response is dropped, because a real move kills the Consul agent.
    async fn ask_store(&self, line: &str, body: impl Into<Bytes>) -> Result<Response, String> {
        let client = self.store();
        let response = client.ask(line, body).await;
        let is_calm = |kind| {
            matches!(
                kind,
                Kind::Migrate
                    | Kind::Finish
                    | Kind::TryFinish
                    | Kind::StartAgain
                    | Kind::Abort
                    | Kind::ConsulSlow
            )
        };
        if self.scenario.has("consul") && self.scenario.steps.iter().all(|step| is_calm(step.kind))
        {
            let is_drained = !response.as_ref().is_err_and(|why| why.contains("did not confirm"));
            self.checks().check("lost-write", is_drained, || format!("not drained: {line}"));
        }
        if client.port == self.store().port { response } else { Err("the agent was killed".into()) }
    }
}

//! The programs that use the cluster. They run on each host, all the time.

mod access;
mod leaves;
mod mesh;
mod pipeline;
mod versions;

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::body::Bytes;
use quorate_host::net::TcpListener;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::{
    checks::Checks,
    client::{Client, Response},
    cluster::{CONSUL_PORT, MANAGEMENT, REVOCABLE, WEB_PORT},
    lock,
    process::Machine,
    random::Random,
    scenario::{Kind, Scenario},
};

pub(crate) const SESSION_TTL: Duration = Duration::from_secs(10);

/// The user of one host.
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
        self.client.0.host
    }

    pub(crate) fn checks(&self) -> MutexGuard<'_, Checks> {
        lock(&self.checks)
    }

    pub(crate) fn see(&self, text: String) {
        self.checks().see(&format!("n{}", self.host() + 1), text);
    }

    /// Runs all programs of this host. Never returns.
    pub(crate) async fn work(self) {
        let random = |name| Random::new(self.scenario.seed, &format!("{name} {}", self.host()));
        tokio::join!(
            biased;
            self.look(random("look")),
            self.watch(),
            self.heartbeat(),
            self.write(random("write")),
            self.lock(random("lock")),
            self.use_acls(),
            self.use_mesh(),
            self.use_certificates(),
        );
    }

    /// Checks that no instance is from another cluster or datacenter.
    fn check_instances(&self, ports: &BTreeSet<u16>) {
        let primary = self.scenario.primary();
        let is_own = |port: &u16| match usize::from(port - WEB_PORT) {
            host if self.host() < primary => host < primary,
            host => host == primary,
        };
        self.checks().check("foreign-instance", ports.iter().all(is_own), || {
            format!("n{} lists the instances on the ports {ports:?}", self.host() + 1)
        });
    }

    /// Looks services up, and uses the revocable token.
    async fn look(&self, mut random: Random) {
        let (mut last, name) = (None, format!("n{}", self.host() + 1));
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
                self.check_instances(&ports);
                if last.replace(ports.clone()).as_ref() != Some(&ports) {
                    self.see(format!("DNS has {ports:?}"));
                }
            }
            if self.checks().revoked.is_some()
                && let Ok(works) = self.token_works(REVOCABLE).await
            {
                self.checks().token(self.host(), works);
            }
        }
    }

    /// Whether the agent accepts a token, or says that it does not exist.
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
                // The next one follows soon.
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
                    self.check_instances(&ports);
                    self.checks().watched.insert(self.host(), ports);
                    index = response.index;
                }
                Err(_) => sleep(Duration::from_secs(1)).await,
            }
        }
    }

    /// The agent that gets requests for the KV store and sessions.
    fn store(&self) -> Client {
        match self.scenario.has("consul") && !self.checks().moved.contains(&self.host()) {
            true => Client(self.client.0.clone(), CONSUL_PORT),
            false => self.client.clone(),
        }
    }

    /// A move kills the Consul agent, so its open requests get no answer.
    async fn ask_store(&self, line: &str, body: impl Into<Bytes>) -> Result<Response, String> {
        let client = self.store();
        let response = client.ask(line, body).await;
        let is_calm = |kind| matches!(kind, Kind::Migrate | Kind::Finish | Kind::ConsulSlow);
        if self.scenario.has("consul") && self.scenario.steps.iter().all(|step| is_calm(step.kind))
        {
            let is_drained = !response.as_ref().is_err_and(|why| why.contains("did not confirm"));
            self.checks().check("lost-write", is_drained, || format!("not drained: {line}"));
        }
        if client.1 == self.store().1 { response } else { Err("the agent was killed".into()) }
    }

    /// Reads and writes two keys in the first datacenter, and creates others.
    async fn write(&self, mut random: Random) {
        for number in 0.. {
            sleep(Duration::from_millis(random.between(10, 1500))).await;
            let (key, value) = (random.pick(&["a", "b"]), format!("{}-{number}", self.host() + 1));
            let (epoch, floor) = {
                let checks = self.checks();
                (checks.begin(), checks.floor(key))
            };
            let is_current = || epoch.is_some() && self.checks().begin() == epoch;
            let (version, floor) = match random.between(0, 2) {
                0 => (self.get(key).await, floor),
                1 => (self.set(key, &value).await, floor + 1),
                _ => {
                    let request = format!("PUT /v1/kv/new/{value}?cas=0&dc=dc1");
                    if let Ok(response) = self.ask_store(&request, "").await {
                        self.checks().created.push(format!("new/{value}"));
                        let holds = !is_current() || response.json() == true;
                        self.checks().check("written-twice", holds, || format!("{request}: false"));
                    }
                    continue;
                }
            };
            if let Some((index, value)) = version.filter(|_| is_current()) {
                self.see(format!("{key} is {value:?} at {index}"));
                self.checks().version(key, (index, &value), floor);
            }
        }
    }

    async fn get(&self, key: &str) -> Option<(u64, String)> {
        let request = format!("GET /v1/kv/{key}?consistent&dc=dc1");
        let response = self.store().send(&request, MANAGEMENT, "".into()).await.ok()?;
        if response.status == 404 {
            return Some((0, String::new()));
        }
        let entry = &response.json()[0];
        let value = String::from_utf8(STANDARD.decode(entry["Value"].as_str()?).ok()?).ok()?;
        Some((entry["ModifyIndex"].as_u64()?, value))
    }

    async fn set(&self, key: &str, value: &str) -> Option<(u64, String)> {
        let body = json!([{"KV": {"Verb": "set", "Key": key, "Value": STANDARD.encode(value)}}]);
        let response = self.ask_store("PUT /v1/txn?dc=dc1", body.to_string()).await.ok()?;
        Some((response.json()["Results"][0]["KV"]["ModifyIndex"].as_u64()?, value.into()))
    }

    /// Whether the node stays. Its sessions end with it.
    pub(crate) fn keeps_sessions(&self) -> bool {
        let ends = [Kind::Leave, Kind::Replace, Kind::Clone];
        !self.scenario.steps.iter().any(|s| s.host == self.host() && ends.contains(&s.kind))
    }

    /// Competes for a lock. The session has no health checks, so only its TTL ends it.
    async fn lock(&self, mut random: Random) {
        let session = json!({"TTL": "10s", "LockDelay": "0s", "Checks": [], "NodeChecks": []});
        while self.keeps_sessions() && self.host() < self.scenario.primary() {
            sleep(Duration::from_millis(random.between(1000, 6000))).await;
            let (epoch, until) = {
                let checks = self.checks();
                (checks.begin(), checks.monotonic() + SESSION_TTL)
            };
            let created = self.ask_store("PUT /v1/session/create", session.to_string()).await;
            let Some(id) = created.ok().and_then(|r| r.json()["ID"].as_str().map(String::from))
            else {
                continue;
            };
            let acquired = self.ask_store(&format!("PUT /v1/kv/lock?acquire={id}"), "").await;
            if acquired.is_ok_and(|r| r.json() == true)
                && epoch.is_some()
                && self.checks().begin() == epoch
            {
                self.see("has the lock".into());
                self.checks().acquire(self.host(), until);
                sleep(Duration::from_millis(random.between(500, 4000))).await;
                let until = self.checks().monotonic() + SESSION_TTL;
                let renewed = self.ask_store(&format!("PUT /v1/session/renew/{id}"), "").await;
                if renewed.is_ok() && self.checks().begin() == epoch {
                    self.checks().acquire(self.host(), until);
                    let longest = random.pick(&[1000, 1000, 12_000]);
                    sleep(Duration::from_millis(random.between(0, longest))).await;
                }
                self.checks().release(self.host());
            }
            // If this fails, the TTL ends the session.
            let _ = self.ask_store(&format!("PUT /v1/session/destroy/{id}"), "").await;
        }
    }
}

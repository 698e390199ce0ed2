//! The requests of an operator.
//!
//! # Invariants
//!
//! - `operator`: The operator's commands for the cluster's setup, `snapshot save` and
//!   `snapshot restore` succeed within 90 s.

use std::time::Duration;

use hyper::body::Bytes;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    client::Response,
    cluster::{ACCESSOR, EXPIRING, REVOCABLE, WEB_PORT, connects_by_default, gossip_key},
    consul_snapshot::{CONFIG_ENTRY, KEY, SESSION, archive},
    lock,
    network::TICK,
    socket::Stack,
    workload::{SESSION_TTL, User},
};

/// How long an operator repeats a request that must succeed.
const PATIENCE: Duration = Duration::from_secs(90);
/// How long an operator repeats a request that has to outlast the scenario's faults.
const LONG_PATIENCE: Duration = Duration::from_secs(300);
const IMPORTED_SESSION: &str = "00000000-0000-4000-8000-000000000005";

/// The config entry that says whether `web` may connect to `db`.
fn intention(is_allowed: bool) -> String {
    let source = json!({"Name": "web", "Action": if is_allowed { "allow" } else { "deny" }});
    json!({"Kind": "service-intentions", "Name": "db", "Sources": [source]}).to_string()
}

/// The contents of a generated snapshot of Consul.
struct Imported {
    /// The `ModifyIndex` of its keys.
    index: u64,
    /// Until when its session holds the lock at least.
    lock_until: Duration,
    /// Whether its intention allows `web` to connect to `db`.
    is_allowed: bool,
}

impl User {
    /// Repeats a request until it succeeds. Fails the run if that takes too long.
    pub(crate) async fn insist(&self, line: &str, body: impl Into<Bytes>) -> Option<Response> {
        let body = body.into();
        let end = Instant::now() + PATIENCE;
        loop {
            match self.client.ask(line, body.clone()).await {
                Ok(response) => return Some(response),
                Err(why) if Instant::now() >= end => {
                    self.checks().check("operator", false, || why);
                    return None;
                }
                Err(_) => sleep(Duration::from_millis(500)).await,
            }
        }
    }

    /// Waits until the cluster accepts writes. With ACLs, also creates the token that the step
    /// `revoke` deletes.
    pub(crate) async fn set_up(&self) -> Option<()> {
        self.insist("PUT /v1/kv/ready", "").await?;
        if self.scenario.has("invite") && self.scenario.has("enforced") {
            self.insist("PUT /v1/quorate/enforcement", r#"{"Enforced": true}"#).await?;
        }
        if self.scenario.has("acl") {
            let policy = json!({"Name": "read", "Rules": r#"agent_prefix "" { policy = "read" }"#});
            self.insist("PUT /v1/acl/policy", policy.to_string()).await?;
            let policies = json!([{"Name": "read"}]);
            let token =
                json!({"AccessorID": ACCESSOR, "SecretID": REVOCABLE, "Policies": policies});
            self.insist("PUT /v1/acl/token", token.to_string()).await?;
        }
        Some(())
    }

    /// Writes the intention from `web` to `db`, retrying until this agent accepts it. It says the
    /// opposite of the default policy, so that clients notice if it is lost.
    pub(crate) async fn set_first_intention(&self) {
        let is_allowed = !connects_by_default(&self.scenario);
        if self.insist("PUT /v1/config", intention(is_allowed)).await.is_some() {
            self.checks().is_allowed = Some(is_allowed);
        }
    }

    pub(crate) async fn set_intention(&self, is_allowed: bool) {
        self.checks().is_allowed = None;
        if self.client.ask("PUT /v1/config", intention(is_allowed)).await.is_ok() {
            self.checks().is_allowed = Some(is_allowed);
            self.see(format!("web may connect to db: {is_allowed}"));
        }
    }

    /// Restores generated Consul snapshots until one restore is acknowledged. Each snapshot has
    /// higher Raft indexes than the cluster, and a session that holds the KV key `lock`.
    pub(crate) async fn import(&self) {
        let end = Instant::now() + LONG_PATIENCE;
        let mut can_be_overtaken = false;
        loop {
            match self.import_once().await {
                Ok(_) if can_be_overtaken => {
                    // An unanswered restore may still arrive, and replace the acknowledged one, as
                    // any write may. Only a restore after that tells the clients what to expect.
                    while self.has_abandoned_request() {
                        sleep(TICK).await;
                    }
                }
                Ok(imported) => return self.resume_checks(&imported),
                Err(why) => self.checks().check("operator", Instant::now() < end, || why),
            }
            sleep(Duration::from_millis(500)).await;
            can_be_overtaken = self.has_abandoned_request();
        }
    }

    fn has_abandoned_request(&self) -> bool {
        let Stack { network, host, .. } = &self.machine.stack;
        lock(network).has_abandoned_request(*host)
    }

    async fn import_once(&self) -> Result<Imported, String> {
        self.client.ask("GET /v1/status/leader", "").await?;
        let (index, until, is_allowed) = {
            let mut checks = self.checks();
            checks.begin_restore();
            let until = checks.monotonic() + SESSION_TTL;
            (u64::from(checks.epoch) * 1_000_000, until, checks.is_allowed != Some(true))
        };
        let key = |name, session| {
            (KEY, json!({"Key": name, "Value": "old", "ModifyIndex": index, "Session": session}))
        };
        let node = &self.machine.name;
        let records = [
            (SESSION, json!({"ID": IMPORTED_SESSION, "Node": node, "TTL": "10s"})),
            key("a", ""),
            key("b", ""),
            key("lock", IMPORTED_SESSION),
            (CONFIG_ENTRY, intention(is_allowed).parse().expect("JSON")),
        ];
        self.client.ask("PUT /v1/snapshot", archive(index, &records)).await?;
        self.see(format!("Consul's snapshot of index {index} is restored"));
        Ok(Imported { index, lock_until: until, is_allowed })
    }

    /// Resumes the checks, with what a restored snapshot contains.
    fn resume_checks(&self, imported: &Imported) {
        let Imported { index, lock_until, is_allowed } = *imported;
        let mut checks = self.checks();
        checks.is_restoring = false;
        checks.is_allowed = Some(is_allowed);
        ["a", "b"].into_iter().for_each(|key| checks.version(key, index, "old", 0));
        if self.keeps_sessions() {
            // The imported session holds the lock. Record it under a host number that no client
            // has.
            checks.acquire(self.scenario.members(), lock_until);
        }
    }

    pub(crate) async fn revoke(&self) {
        self.checks().revoked.get_or_insert(false);
        if self.client.ask(&format!("DELETE /v1/acl/token/{ACCESSOR}"), "").await.is_ok() {
            self.checks().revoked = Some(true);
            self.see("the token is deleted".into());
        }
    }

    pub(crate) async fn create_expiring_token(&self) {
        let policies = json!([{"Name": "read"}]);
        let token = json!({"SecretID": EXPIRING, "ExpirationTTL": "1m", "Policies": policies});
        if self.client.ask("PUT /v1/acl/token", token.to_string()).await.is_ok() {
            self.checks().has_expiring_token = true;
        }
    }

    /// Depending on `how`, deregisters the service `api` on this host (0), registers it (1), or
    /// registers it and lets its TTL check expire (2).
    pub(crate) async fn register(&self, how: i64) {
        let mut check = json!({"TTL": "8s", "Status": "passing"});
        if how == 2 {
            check["DeregisterCriticalServiceAfter"] = json!("1m");
        }
        let service = json!({"Name": "api", "Port": WEB_PORT + self.host() as u16, "Check": check});
        let request = if how == 0 { "deregister/api" } else { "register" };
        self.checks().registered.insert(self.host(), None);
        let request = format!("PUT /v1/agent/service/{request}");
        if self.client.ask(&request, service.to_string()).await.is_ok() {
            self.checks().registered.insert(self.host(), Some(how == 1));
            self.see(format!("{request} succeeds"));
        }
    }

    /// Replaces the service CA by a new one with this name.
    pub(crate) async fn rotate_ca(&self, name: String) {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let mut ca = CertificateParams::default();
        ca.distinguished_name.push(DnType::CommonName, &name);
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let root = ca.self_signed(&key).expect("a certificate").pem();
        let body = json!({"Config": {"RootCert": root, "PrivateKey": key.serialize_pem()}});
        if self.client.ask("PUT /v1/connect/ca/configuration", body.to_string()).await.is_ok() {
            self.see(format!("{name} signs"));
        }
    }

    /// Repeats the rotation to gossip key number `key` until it succeeds. A new host is configured
    /// with that key, so it could not join after a failed rotation.
    pub(crate) async fn finish_rotation(&self, key: u8) -> Option<()> {
        let end = Instant::now() + PATIENCE;
        while key > 0
            && let Err(why) = self.rotate_key(key).await
        {
            if Instant::now() >= end {
                self.checks().check("operator", false, || why);
                return None;
            }
            sleep(Duration::from_millis(500)).await;
        }
        Some(())
    }

    /// Installs gossip key `number` and makes it the primary key. Stops at the first error.
    pub(crate) async fn rotate_key(&self, number: u8) -> Result<(), String> {
        let body = json!({"Key": gossip_key(number)}).to_string();
        self.client.ask("POST /v1/operator/keyring", body.clone()).await?;
        // Use the key only if every member has installed it, because any other member would be
        // locked out. A host that runs from a copy of a member's disk makes the count unreliable.
        if self.checks().has_clone {
            return Err("a copy may have answered for a member".into());
        }
        let pools = self.client.ask("GET /v1/operator/keyring", "").await?.json();
        let pools = pools.as_array().into_iter().flatten();
        let copies: u64 = pools.filter_map(|pool| pool["Keys"][gossip_key(number)].as_u64()).sum();
        // Each server counts twice, because it has a keyring for the LAN pool and one for the WAN
        // pool.
        let wanted = 2 * self.scenario.members() - self.scenario.clients;
        if copies != wanted as u64 {
            return Err(format!("{copies} of {wanted} keyrings have the new gossip key"));
        }
        self.client.ask("PUT /v1/operator/keyring", body).await?;
        self.see(format!("gossip key {number} is in use"));
        Ok(())
    }
}

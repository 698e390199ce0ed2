//! What must hold at every agent once the faults have ended.
//!
//! # Invariants
//!
//! - `no-leader`: The cluster has a leader again, so a write succeeds.
//! - `catalog`: DNS and HTTP list exactly the healthy instances, also of the other datacenter.
//! - `registration`: A service that was registered over HTTP is listed, unless it was deregistered,
//!   or its check was left critical until `deregister_critical_service_after` removed it.
//! - `voters`: All running servers are Raft voters, and no others.
//! - `acl`: A token works if and only if it was not deleted and has not expired.
//! - `intention`: Agents and proxies enforce the intention that was written last.
//! - `certificate`: A service gets a valid certificate from the active CA.
//! - `snapshot`: Each server has a recent scheduled snapshot, and no more snapshots than `retain`
//!   allows. No power failure leaves a corrupt snapshot.

use std::{collections::BTreeSet, time::UNIX_EPOCH};

use serde_json::Value;
use x509_parser::pem::parse_x509_pem;

use crate::{
    cluster::{EXPIRING, REVOCABLE, UPSTREAM_PORT, WEB_PORT},
    scenario::Kind,
    snapshots,
    workload::{User, ports},
};

/// An invariant that does not hold yet, and why.
pub(crate) type Pending = (&'static str, String);

impl User {
    fn expect<T: PartialEq + std::fmt::Debug>(
        &self,
        invariant: &'static str,
        got: Result<T, String>,
        want: T,
    ) -> Result<(), Pending> {
        self.checks().outcome.reached.insert(invariant);
        let why = match got {
            Ok(got) if got == want => return Ok(()),
            Ok(got) => format!("{got:?} instead of {want:?}"),
            Err(why) => why,
        };
        Err((invariant, format!("at n{}: {why}", self.host() + 1)))
    }

    /// Checks that this host's agent gives all the answers of a healthy cluster. `listening` has
    /// the hosts on which `web` runs.
    pub(crate) async fn converged(&self, listening: &BTreeSet<usize>) -> Result<(), Pending> {
        let client = &self.client;
        let primary = self.scenario.primary();
        let healthy = |is_primary: bool| -> BTreeSet<u16> {
            let members = listening.range(..self.scenario.members());
            members
                .filter(|n| (**n < primary) == is_primary)
                .map(|n| WEB_PORT + *n as u16)
                .collect()
        };
        let own = healthy(self.host() < primary);
        self.expect("no-leader", client.ask("PUT /v1/kv/ready", "").await.map(drop), ())?;
        self.expect("catalog", client.lookup("web.service.consul.").await, own.clone())?;
        let listed = client.ask("GET /v1/health/service/web?passing", "").await;
        self.expect("catalog", listed.map(|response| ports(&response.json())), own.clone())?;
        let watched = self.checks().watched.get(&self.host()).cloned();
        self.expect("blocking-query", Ok(watched.unwrap_or_default()), own)?;
        if self.scenario.has("wan") {
            self.expect("catalog", client.lookup("web.service.dc1.consul.").await, healthy(true))?;
            self.expect("catalog", client.lookup("web.service.dc2.consul.").await, healthy(false))?;
        }
        self.has_registrations().await?;
        self.has_voters().await?;
        if self.scenario.has("snapshots") && self.host() < self.scenario.servers {
            self.expect("snapshot", snapshots::are_current(&self.machine), ())?;
        }
        let revoked = self.checks().revoked;
        let is_allowed = self.checks().is_allowed;
        let has_expiring_token = self.checks().has_expiring_token;
        if self.scenario.has("acl") && revoked != Some(false) {
            self.expect("acl", self.token_works(REVOCABLE).await, revoked.is_none())?;
        }
        // A leader whose clock is ahead gives the token a later expiry, so skip this check if the
        // scenario changes a clock.
        if has_expiring_token && !self.scenario.has_step(Kind::Clock) {
            self.expect("acl", self.token_works(EXPIRING).await, false)?;
        }
        self.expect("certificate", self.has_certificate().await, ())?;
        if !self.scenario.shares_intentions(self.host()) {
            return Ok(());
        }
        let Some(is_allowed) = is_allowed else { return Ok(()) };
        let check =
            client.ask("GET /v1/connect/intentions/check?source=web&destination=db", "").await;
        self.expect("intention", check.map(|r| r.json()["Allowed"] == true), is_allowed)?;
        if self.scenario.has("mesh") && self.host() + 1 == primary {
            self.expect("intention", Ok(client.echoes(UPSTREAM_PORT).await), is_allowed)?;
        }
        Ok(())
    }

    /// Checks that each registered instance of `api` is passing, and that an instance is gone if it
    /// was deregistered or its TTL check gets no heartbeats.
    async fn has_registrations(&self) -> Result<(), Pending> {
        let registered = self.checks().registered.clone();
        let primary = self.scenario.primary();
        let here =
            registered.into_iter().filter(|(n, _)| (*n < primary) == (self.host() < primary));
        for (host, is_wanted) in here.filter_map(|(host, is)| Some((host, is?))) {
            let filter = if is_wanted { "?passing" } else { "" };
            let listed = self.client.ask(&format!("GET /v1/health/service/api{filter}"), "").await;
            let is_listed = listed.map(|r| ports(&r.json()).contains(&(WEB_PORT + host as u16)));
            self.expect("registration", is_listed.map(|is| (host + 1, is)), (host + 1, is_wanted))?;
        }
        Ok(())
    }

    /// Checks that the Raft voters are exactly the servers of the first datacenter.
    async fn has_voters(&self) -> Result<(), Pending> {
        let listed = self.client.ask("GET /v1/operator/raft/configuration?dc=dc1", "").await;
        let voters = listed.map(|response| {
            let servers = response.json()["Servers"].as_array().cloned().unwrap_or_default();
            servers.iter().map(|server| server["Voter"] == true).collect()
        });
        self.expect("voters", voters, vec![true; self.scenario.servers])
    }

    /// Checks that a service gets a currently valid leaf certificate from the active CA.
    async fn has_certificate(&self) -> Result<(), String> {
        let leaf = self.client.ask("GET /v1/agent/connect/ca/leaf/web", "").await?.json();
        let dc = if self.scenario.shares_ca(self.host()) { "dc1" } else { "dc2" };
        let request = format!("GET /v1/connect/ca/roots?dc={dc}&consistent");
        let roots = self.client.ask(&request, "").await?.json();
        let root = roots["Roots"].as_array().into_iter().flatten().find(|r| r["Active"] == true);
        let pem = |text: &Value| {
            let parsed = parse_x509_pem(text.as_str().unwrap_or_default().as_bytes());
            parsed.map(|(_, pem)| pem).map_err(|e| e.to_string())
        };
        let leaf = pem(&leaf["CertPEM"])?;
        let root = pem(&root.ok_or("no active CA")?["RootCert"])?;
        let leaf = leaf.parse_x509().map_err(|e| e.to_string())?;
        let root = root.parse_x509().map_err(|e| e.to_string())?;
        let now = self.machine.now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let from = leaf.validity().not_before;
        let to = leaf.validity().not_after;
        if !(from.timestamp()..to.timestamp()).contains(&(now as i64)) {
            return Err(format!("the certificate is valid from {from} to {to}"));
        }
        leaf.verify_signature(Some(root.public_key())).map_err(|_| "an old CA has signed".into())
    }
}

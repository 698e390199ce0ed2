//! A service with its own TLS, which asks the agents for its leaf certificate.
//!
//! # Invariants
//!
//! - `leaf-renewed`: No agent hands out an expired leaf certificate. An agent that reaches a quorum
//!   hands out a certificate from the active CA that is valid for at least 36 more hours. Time
//!   bound: the next request.
//! - `leaf-kept`: An agent hands out the same leaf certificate until its renewal is due, also after
//!   a restart without servers. The agent has 5 s to save a new certificate.

use std::{
    collections::BTreeMap,
    time::{Duration, UNIX_EPOCH},
};

use serde_json::Value;
use tokio::time::sleep;
use x509_parser::pem::{Pem, parse_x509_pem};

use super::{
    User,
    pipeline::{Request, Silence},
    versions::SAVE_DELAY,
};
use crate::{client::Response, random::Random, scenario::Kind};

/// A leaf certificate is valid for three days, and is renewed when this much time is left.
const HALF_LIFE: Duration = Duration::from_secs(36 * 3600);
const TIMEOUT: Duration = Duration::from_secs(3);

/// The leaf certificate that an agent has returned most recently.
struct Leaf {
    pem: Pem,
    /// When the certificate expires, as Unix time.
    end: Duration,
    /// When the agent first returned this certificate.
    seen_at: Duration,
    /// Whether the agent has had time to save the certificate.
    is_saved: bool,
    /// The ID of the last CA against which the certificate was verified.
    root: Value,
}

fn parse(text: &Value) -> Option<Pem> {
    parse_x509_pem(text.as_str()?.as_bytes()).ok().map(|(_, pem)| pem)
}

/// Returns `Some` if the active CA in `roots`, a response of `/v1/connect/ca/roots`, signed `leaf`.
fn is_signed(leaf: &Pem, roots: &Value) -> Option<()> {
    let root = roots["Roots"].as_array()?.iter().find(|root| root["Active"] == true)?;
    let root = parse(&root["RootCert"])?;
    leaf.parse_x509().ok()?.verify_signature(Some(root.parse_x509().ok()?.public_key())).ok()
}

impl User {
    /// Keeps fetching leaf certificates from two agents, and checks them. Does nothing on any host
    /// but the first, so that a cluster has only one such client.
    pub(super) async fn use_certificates(&self) {
        let mut random = Random::new(self.scenario.seed, "leaves");
        let hosts = [self.pick_agent(&mut random), self.scenario.primary() - 1];
        while self.host() == 0 && !self.scenario.has("consul") {
            let epoch = self.next_epoch().await;
            let mut leaves = BTreeMap::new();
            while self.checks().begin() == Some(epoch) {
                sleep(Duration::from_millis(random.between(300, 1500))).await;
                for (host, leaf) in &mut leaves {
                    self.note_saved(*host, leaf);
                }
                self.fetch_leaf(epoch, random.pick(&hosts), &mut leaves).await;
            }
        }
    }

    fn note_saved(&self, host: usize, leaf: &mut Leaf) {
        let checks = self.checks();
        let has_run = checks.conditions.started_at(host).is_some_and(|at| at < leaf.seen_at);
        leaf.is_saved |= has_run && leaf.seen_at + SAVE_DELAY <= checks.now();
    }

    fn wall_clock(&self) -> Duration {
        self.machine.now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }

    async fn fetch_leaf(
        &self,
        epoch: u32,
        host: usize,
        all: &mut BTreeMap<usize, Leaf>,
    ) -> Option<()> {
        let began = self.checks().now();
        let clock = self.wall_clock();
        let is_served = self.is_fully_served(host, began);
        let roots = Request::new("GET /v1/connect/ca/roots?services-only", &"");
        let requests =
            [roots.clone(), Request::new("GET /v1/agent/connect/ca/leaf/tls", &""), roots];
        let requests = if is_served { &requests[..] } else { &requests[1..2] };
        let mut pipeline = self.pipeline(host, requests).await?;
        let before =
            if is_served { pipeline.receive(TIMEOUT).await.ok()?.json() } else { Value::Null };
        let response = pipeline.receive(TIMEOUT).await;
        let pem = response.as_ref().ok().and_then(|response| parse(&response.json()["CertPEM"]));
        if let Some(old) = all.get(&host) {
            self.expect_kept(epoch, host, began, old, pem.as_ref(), response.as_ref());
        }
        let pem = pem?;
        if all.get(&host).is_none_or(|old| old.pem != pem) {
            let end =
                Duration::from_secs(pem.parse_x509().ok()?.validity().not_after.timestamp() as u64);
            let seen_at = self.checks().now();
            all.insert(host, Leaf { pem, end, seen_at, is_saved: false, root: Value::Null });
            self.see(format!("n{} has a new certificate", host + 1));
        }
        let leaf = all.get_mut(&host)?;
        let skew = Duration::from_secs(if self.has_had(Kind::Clock) { 7200 } else { 2 });
        let left = (leaf.end + skew).saturating_sub(clock);
        let is_served = is_served && self.is_fully_served(host, began);
        let least = if is_served { HALF_LIFE } else { Duration::from_secs(1) };
        self.check_in(epoch, "leaf-renewed", left >= least, || {
            format!("n{} gives a certificate that expires in {} s", host + 1, left.as_secs())
        });
        let root = &before["ActiveRootID"];
        if is_served
            && *root != leaf.root
            && pipeline.receive(TIMEOUT).await.ok()?.json()["ActiveRootID"] == *root
        {
            leaf.root = root.clone();
            self.check_in(epoch, "leaf-renewed", is_signed(&leaf.pem, &before).is_some(), || {
                format!("n{} gives a certificate that the active CA has not signed", host + 1)
            });
        }
        Some(())
    }

    /// Checks that an agent returns the same certificate until its renewal is due, also after a
    /// restart without servers.
    fn expect_kept(
        &self,
        epoch: u32,
        host: usize,
        began: Duration,
        old: &Leaf,
        pem: Option<&Pem>,
        response: Result<&Response, &Silence>,
    ) {
        let started_at = self.checks().conditions.started_at(host);
        let has_it =
            started_at.is_some_and(|at| at < old.seen_at || old.is_saved && at + TIMEOUT < began);
        let is_fresh = self.wall_clock() + HALF_LIFE + Duration::from_secs(3600) < old.end;
        let is_same_ca = !self.has_had(Kind::RotateCa)
            && !self.has_had(Kind::Clock)
            && !self.scenario.has("rekeying");
        let is_due = has_it && is_fresh && is_same_ca && self.keeps_files(host);
        if is_due && response.err() != Some(&Silence::Closed) {
            self.check_in(epoch, "leaf-kept", pem == Some(&old.pem), || {
                let got = response.map(|response| response.status);
                format!("n{} has lost its certificate, and answers {got:?}", host + 1)
            });
        }
    }
}

//! What an adoption must have kept, and what it must have ended.

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_core::wire::{self, Message, Reject};
use serde_json::{Value, json};
use tokio::task::AbortHandle;

use super::{HOST_TOKEN, MANAGEMENT_TOKEN, SETTINGS, is_gentle};
use crate::{
    client::Client,
    cluster::{self, CONFIG_FILE, DATA_DIR},
    lock,
    run::World,
};

/// Time in which a new agent would have joined a cluster that accepts its settings.
const JOIN_TIME: Duration = Duration::from_secs(5);
/// Time in which all agents have a new default policy.
const POLICY_TIME: Duration = Duration::from_secs(1);
/// Where the secret number is in a P-256 key in PKCS #8.
const SCALAR: std::ops::Range<usize> = 36..68;

impl World {
    pub(super) fn must_ask(&mut self, host: usize, line: String, body: String) -> Option<Value> {
        let user = self.users[host].clone();
        Some(self.wait_for(async move { user.insist(&line, body).await })??.json())
    }

    fn node_id_of(&mut self, host: usize) -> Option<String> {
        let own = self.must_ask(host, "GET /v1/agent/self".into(), String::new())?;
        Some(own["Config"]["NodeID"].to_string())
    }

    /// Notes each host's node ID, and takes a lock there. If no host fails in the scenario, the
    /// lock depends on the health of its node.
    pub(super) fn note_identities(&mut self) -> Option<()> {
        let has_faults = !self.scenario.steps.iter().all(|step| is_gentle(*step));
        let terms = if has_faults { json!({"Checks": [], "NodeChecks": []}) } else { json!({}) };
        for host in 0..self.scenario.primary() {
            let created =
                self.must_ask(host, "PUT /v1/session/create".into(), terms.to_string())?;
            let session = created["ID"].as_str().unwrap_or_default().to_owned();
            self.must_ask(
                host,
                format!("PUT /v1/kv/held/{host}?acquire={session}"),
                String::new(),
            )?;
            let id = self.node_id_of(host)?;
            self.adoption.before.push([id, session]);
        }
        Some(())
    }

    /// Stops the clients, and checks the adopted cluster.
    pub(in crate::run) fn audit_adoption(&mut self) -> Option<()> {
        let programs = std::mem::take(&mut lock(&self.checks).programs);
        programs.iter().for_each(AbortHandle::abort);
        self.check_identities()?;
        if self.scenario.has("rekeying") {
            return self.audit_rekeying();
        }
        self.check_tokens()?;
        self.check_secrets()?;
        lock(&self.network).wiretap.as_mut()?.last_port = None;
        self.wait(POLICY_TIME)?;
        if !self.scenario.has("acl") {
            self.check_default_policy()?;
        }
        let port = lock(&self.network).wiretap.as_ref()?.last_port;
        self.demand("adoption-closed", port.is_none(), || format!("plaintext goes to {port:?}"))?;
        // The servers rightly warn of what they refuse.
        lock(&self.checks).expects_quiet_logs = false;
        self.replay_plaintext()?;
        self.start_former_client()
    }

    fn check_identities(&mut self) -> Option<()> {
        for (host, before) in self.adoption.before.clone().into_iter().enumerate() {
            let key = self.must_ask(host, format!("GET /v1/kv/held/{host}"), String::new())?;
            let holder = key[0]["Session"].as_str().unwrap_or_default().to_owned();
            let now = [self.node_id_of(host)?, holder];
            // A session ends when its node is locked out, or is reaped after days of absence.
            let may_lose_lock =
                self.adoption.named.contains(&host) || self.adoption.maybe_reaped.contains(&host);
            let holds = now[0] == before[0] && (may_lose_lock || now[1] == before[1]);
            self.demand("adoption-keeps", holds, || {
                format!("the node ID and the lock of n{} are {now:?} after {before:?}", host + 1)
            })?;
        }
        Some(())
    }

    fn check_tokens(&mut self) -> Option<()> {
        for host in 0..self.scenario.primary() {
            let current = self.tokens_of(host).into_iter().map(|token| (token, "its", 200));
            let replaced = self.adoption.replaced.iter().map(|t| (t.clone(), "a replaced", 403));
            for (token, which, due) in Vec::from_iter(current.chain(replaced)) {
                let client = self.users[host].client.clone();
                let status = self.wait_for(async move {
                    client.send("GET /v1/acl/token/self", &token, "".into()).await.map(|r| r.status)
                })?;
                self.demand("adoption-tokens", status == Ok(due), || {
                    format!("n{} answers {status:?} to {which} token", host + 1)
                })?;
            }
        }
        Some(())
    }

    /// The secrets that the adoption has created, each with a description.
    fn new_secrets(&self) -> Option<Vec<(&'static str, Vec<u8>)>> {
        let settings = self.text_of(0, SETTINGS)?;
        let pem = settings.split("PRIVATE KEY-----").nth(1)?.split('-').next()?;
        let der = STANDARD.decode(String::from_iter(pem.split_whitespace())).ok()?;
        let mut all = vec![
            ("the key of the CA", der.get(SCALAR)?.to_vec()),
            ("the key of the CA", pem.split_whitespace().nth(1)?.into()),
        ];
        for host in 0..self.scenario.primary() {
            let keyring = self.text_of(host, &format!("{DATA_DIR}/serf/local.keyring"))?;
            let [key]: [String; 1] = serde_json::from_str(&keyring).ok()?;
            let raw = STANDARD.decode(&key).ok().filter(|_| key != cluster::gossip_key(0))?;
            all.extend([raw, key.into()].map(|key| ("the gossip key", key)));
            all.push(("a host's token", self.text_of(host, HOST_TOKEN)?.into()));
            let management = self.text_of(host, MANAGEMENT_TOKEN);
            all.extend(management.map(|token| ("a management token", token.into())));
        }
        all.sort();
        all.dedup();
        Some(all)
    }

    fn check_secrets(&self) -> Option<()> {
        let secrets = self.new_secrets();
        let why = || "a host lacks a new secret, or still has its former gossip key".into();
        self.demand("adoption-closed", secrets.is_some(), why)?;
        for (what, secret) in secrets? {
            let found = lock(&self.network).wiretap.as_ref()?.find(&secret);
            self.demand("adoption-secret", found.is_none(), || {
                format!("{what} was in plaintext on {}", found.unwrap_or_default())
            })?;
        }
        Some(())
    }

    /// Checks that requests without a token work until `acl default deny`, and no longer.
    fn check_default_policy(&mut self) -> Option<()> {
        for (policy, due) in [("", 200), ("deny", 403), ("allow", 200)] {
            if !policy.is_empty() {
                self.insist_on(0, &format!("acl default {policy} -yes"), 0)?;
                self.wait(POLICY_TIME)?;
            }
            for host in 0..self.scenario.primary() {
                let client = self.users[host].client.clone();
                let status = self.wait_for(async move {
                    client.send("PUT /v1/kv/ready", "", "".into()).await.map(|r| r.status)
                })?;
                self.demand("adoption-allows", status == Ok(due), || {
                    format!("n{} answers {status:?} with the default '{policy}'", host + 1)
                })?;
            }
        }
        Some(())
    }

    /// Checks that each server refuses a copy of a connection that was not encrypted.
    fn replay_plaintext(&mut self) -> Option<()> {
        let mut refusal = b"Q\x01\x00\x03dc1".to_vec();
        wire::append_frame(&Message::Reject(Reject::Key), &mut refusal);
        for port in [8300, 8301] {
            let Some(call) = lock(&self.network).wiretap.as_ref()?.first_call(port) else {
                continue;
            };
            for server in 0..self.scenario.servers {
                let client = self.users.last()?.client.clone();
                let (to, sent) = (SocketAddr::new(self.leases[server], port), call.clone());
                let reply = self.wait_for(async move { client.exchange(to, &sent).await })?;
                let is_answered = reply.starts_with(call.get(..3)?) && reply != refusal;
                self.demand("adoption-closed", !is_answered, || format!("{to} accepts plaintext"))?;
            }
        }
        Some(())
    }

    /// Checks that a new client with the former settings and secrets gets nothing.
    fn start_former_client(&mut self) -> Option<()> {
        if self.scenario.clients == 0 {
            return Some(());
        }
        let host = self.scenario.members();
        self.replace_disk(host);
        let machine = Arc::clone(&self.machines[host]);
        let settings = cluster::config(&self.scenario, self.scenario.servers, 0);
        lock(&machine.disk).install(Path::new(CONFIG_FILE), settings);
        self.start(host);
        self.wait(JOIN_TIME)?;
        let client = Client { stack: machine.stack.clone(), port: 8500 };
        let seen = self.wait_for(async move { client.lookup("solo.service.consul.").await })?;
        let members = self.must_ask(0, "GET /v1/agent/members".into(), String::new())?;
        let is_member = members.as_array()?.iter().any(|member| member["Name"] == machine.name);
        self.power_off(host);
        self.demand("adoption-closed", !is_member && !seen.is_ok_and(|all| !all.is_empty()), || {
            "an agent with the former settings has joined".into()
        })
    }
}

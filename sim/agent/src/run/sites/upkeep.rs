//! What an operator does within one site. Only `publish` needs another site.

use std::path::Path;

use serde_json::{Value, json};

use super::{
    Federation, Globals, SECRET_KEY, SECRET_VALUE, Standing,
    console::{HOST_TOKEN, MANAGEMENT_TOKEN},
    datacenter,
};
use crate::{
    cluster::{SNAPSHOT_FILE, WEB_PORT},
    lock,
    run::{
        drills::Checked,
        procedures::{SETTINGS, new_agent_ca},
    },
};

/// The secret of the global token that the step `publish` creates with this number.
pub(super) fn published_secret(number: u64) -> String {
    format!("00000000-0000-4000-8001-{number:012}")
}

fn published_accessor(number: u64) -> String {
    format!("00000000-0000-4000-8002-{number:012}")
}

impl Federation {
    /// Ends the faults within a site, enrolls its missing hosts, and checks that it serves them.
    pub(super) fn complete(&mut self, site: usize) -> Option<()> {
        self.repair(site);
        for host in self.hosts_of(site) {
            if !self.enrolled.contains(&host) {
                self.enroll(host)?;
            }
        }
        self.eventually("site-alone", |all| all.serves(site))?;
        for host in self.hosts_of(site) {
            if !self.records.contains_key(&host) {
                let record = self.eventually("site-hosts", |all| all.record_of(host))?;
                self.records.insert(host, record);
            }
            if !self.is_server(host) {
                let keys = self.expect("site-alone", self.keyring(host, ""))?;
                self.client_keys.extend(keys);
            }
        }
        Some(())
    }

    /// Sets a host up. The list of a client differs from that of its namesakes in other sites.
    fn enroll(&mut self, host: usize) -> Option<()> {
        let site = self.site_of(host);
        self.is_calm = false;
        let terms = match self.is_server(host) {
            true => "-server".to_owned(),
            false => format!("-service=web -service=only-{}", datacenter(site)),
        };
        let server = self.console(site);
        let output = self.run_at(server, format!("invite {terms}"))?;
        let invitation = self.invitation_in(&output)?;
        self.install(host);
        self.run_at(host, format!("join -node={} {invitation}", self.node_name(host)))?;
        self.admit(host);
        Some(())
    }

    pub(super) fn ports_of(&self, site: usize) -> Vec<u16> {
        self.hosts_of(site).map(|host| WEB_PORT + host as u16).collect()
    }

    /// Checks that all servers of a site vote and write, and that all its hosts are in its DNS.
    fn serves(&mut self, site: usize) -> Checked {
        for server in self.servers_of(site) {
            self.ask(server, &format!("PUT /v1/kv/{SECRET_KEY}"), &json!(SECRET_VALUE))?;
        }
        let raft = self.read(self.hosts_of(site).start, "operator/raft/configuration")?;
        let servers = raft["Servers"].as_array().into_iter().flatten();
        let voters = servers.filter(|server| server["Voter"] == true).count();
        ensure_eq!(voters, self.world.scenario.servers, "the voters of {}", datacenter(site));
        for host in self.hosts_of(site) {
            let found = self.world.resolve(host, "web.service")?;
            ensure_eq!(found, self.ports_of(site), "web at n{}", host + 1);
        }
        Ok(())
    }

    /// What a site has about one of its hosts: the record, the tokens and the rules of its policy.
    /// Fails if a part is missing, or if a secret on the host's disk does not work.
    pub(super) fn record_of(&mut self, host: usize) -> Checked<Value> {
        let server = self.hosts_of(self.site_of(host)).start;
        let name = self.node_name(host);
        let all = self.read(server, "quorate/hosts")?;
        let record = all.as_array().into_iter().flatten().find(|record| record["Node"] == *name);
        let record = record.ok_or_else(|| format!("n{} has no record", host + 1))?;
        ensure_eq!(record["Lacks"], json!([]), "what the record of n{} lacks", host + 1);
        let accessor = record["ID"].as_str().unwrap_or_default();
        let token = self.read(server, &format!("acl/token/{accessor}"))?;
        ensure!(token["SecretID"] == *self.secret(host, HOST_TOKEN)?, "a host has another token");
        let mut policies = Vec::new();
        for link in token["Policies"].as_array().into_iter().flatten() {
            let id = link["ID"].as_str().unwrap_or_default();
            let policy = self.read(server, &format!("acl/policy/{id}"))?;
            policies.push(json!([id, policy["Name"], policy["Rules"]]));
        }
        if self.is_server(host) {
            self.read(host, "acl/tokens")?;
        }
        Ok(json!([accessor, record["Server"], record["Services"], token["Local"], policies]))
    }

    /// The step `turn-over`: evicts a host, and enrolls its machine again with an empty disk. In
    /// place of a server that the site cannot spare, it takes the last host.
    pub(super) fn turn_over(&mut self, mut host: usize) -> Option<()> {
        let site = self.site_of(host);
        let is_needed = |host| self.is_server(host) && self.world.scenario.servers < 3;
        if is_needed(host) {
            host = self.hosts_of(site).end - 1;
        }
        if is_needed(host) {
            return Some(());
        }
        self.complete(site)?;
        let keys = self.expect("site-alone", self.keyring(host, ""))?;
        let token = self.expect("site-alone", self.secret(host, HOST_TOKEN))?;
        self.is_calm = false;
        self.enrolled.remove(&host);
        if self.is_server(host) {
            self.world.power_off(host);
        }
        let server = self.console(site);
        // A repetition fails if the first attempt has removed the host, so only the effect counts.
        let name = self.node_name(host);
        let line = format!("force-leave -evict {name}");
        self.eventually("site-alone", |all| {
            let (_, output) = all.world.attempt(server, &line, None).ok_or("the run has ended")?;
            let hosts = all.read(server, "quorate/hosts")?;
            let has_record = hosts.as_array().into_iter().flatten().any(|one| one["Node"] == *name);
            // Before its first replication, a site calls no token unknown, and answers with 500.
            let works = all.accepts(server, &token) == Ok(true);
            ensure!(!has_record && !works, "an evicted host keeps its token: {output}");
            Ok(())
        })?;
        self.eventually("site-alone", |all| all.has_dropped(site, &keys))?;
        self.complete(site)
    }

    /// Checks that no host of a site has any of these gossip keys.
    fn has_dropped(&mut self, site: usize, keys: &[String]) -> Checked {
        let rotation = self.read(self.servers_of(site)[0], "quorate/rotation")?;
        for host in self.enrolled_in(site) {
            let stays = self.keyring(host, "")?.iter().any(|key| keys.contains(key));
            ensure!(!stays, "n{} keeps the old gossip key: {rotation}", host + 1);
        }
        Ok(())
    }

    pub(super) fn rotate_gossip_key(&mut self, site: usize) -> Option<()> {
        self.complete(site)?;
        let server = self.console(site);
        let keys = self.expect("site-alone", self.keyring(server, ""))?;
        self.is_calm = false;
        self.run_at(server, "keyring -rotate".into())?;
        self.eventually("site-alone", |all| all.has_dropped(site, &keys))
    }

    /// Gives the servers of a site a new agent CA, and restarts one after the other.
    pub(super) fn rotate_agent_ca(&mut self, site: usize) -> Option<()> {
        self.complete(site)?;
        self.is_calm = false;
        let edit = new_agent_ca("Quorate Agent CA");
        for server in self.servers_of(site) {
            let settings = edit(self.world.text_of(server, SETTINGS)?) + "\n";
            lock(&self.world.machines[server].disk).install(Path::new(SETTINGS), settings);
            self.world.kill(server);
            self.complete(site)?;
        }
        Some(())
    }

    /// The step `publish`: replaces the global token, and sets the intention. The operator works in
    /// the primary if the `site` cannot reach it.
    pub(super) fn publish(&mut self, site: usize, is_allowed: bool) -> Option<()> {
        let is_near = self.sites[site].standing == Standing::Linked;
        let site = if is_near && !self.is_split_from_primary(site) { site } else { 0 };
        self.repair(0);
        self.repair(site);
        let server = self.console(site);
        self.published += 1;
        let old = self.globals.token;
        let new = self.published;
        let token = json!({
            "AccessorID": published_accessor(new),
            "SecretID": published_secret(new),
            "Policies": [{"Name": "global-management"}],
        });
        // The repetition of a write whose answer was lost may fail, so only the effect counts.
        self.eventually("site-command", |all| {
            let written = all.ask(server, "PUT /v1/acl/token", &token).err();
            ensure!(all.accepts(0, &published_secret(new))?, "no global token: {written:?}");
            Ok(())
        })?;
        let deletion = format!("DELETE /v1/acl/token/{}", published_accessor(old));
        self.eventually("site-command", |all| {
            let deleted = all.ask(server, &deletion, &Value::Null).err();
            ensure!(!all.accepts(0, &published_secret(old))?, "a token stays: {deleted:?}");
            Ok(())
        })?;
        let source = json!({"Name": "web", "Action": if is_allowed { "allow" } else { "deny" }});
        let entry = json!({"Kind": "service-intentions", "Name": "db", "Sources": [source]});
        self.eventually("site-command", |all| all.ask(server, "PUT /v1/config", &entry))?;
        self.globals = Globals { token: new, is_allowed };
        Some(())
    }

    pub(super) fn back_up(&mut self, site: usize) -> Option<()> {
        self.repair(site);
        let server = self.console(site);
        let snapshot = self.eventually("site-alone", |all| {
            let token = all.secret(server, MANAGEMENT_TOKEN)?;
            let response = all.world.send((server, &token), "GET /v1/snapshot", "")?;
            ensure!(response.status == 200, "no snapshot: {}", response.text());
            Ok(response.body.to_vec())
        })?;
        self.sites[site].backup = Some((snapshot, self.globals.clone()));
        Some(())
    }

    /// The step `roll-back`. Only a restore in the primary takes the global data back.
    pub(super) fn roll_back(&mut self, site: usize) -> Option<()> {
        let Some((snapshot, globals)) = self.sites[site].backup.clone() else { return Some(()) };
        self.repair(site);
        self.is_calm = false;
        let server = self.console(site);
        if site == 0 {
            for secondary in self.linked_secondaries() {
                self.sites[secondary].tokens_before_restore =
                    self.eventually("site-command", |all| all.tokens_of(server, secondary))?;
            }
        }
        lock(&self.world.machines[server].disk).install(Path::new(SNAPSHOT_FILE), snapshot);
        self.run_at(server, format!("snapshot restore {SNAPSHOT_FILE}"))?;
        if site == 0 {
            self.globals = globals;
        }
        Some(())
    }
}

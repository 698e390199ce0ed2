//! What must hold in all sites once their faults have ended. The operator repairs nothing here.

use std::time::Duration;

use super::{
    Federation, SECRET_KEY, Standing, console::HOST_TOKEN, datacenter, upkeep::published_secret,
};
use crate::{cluster::MANAGEMENT, lock, run::drills::Checked};

/// Time for which a removed site must stay refused. It tries again meanwhile.
const REFUSAL_TIME: Duration = Duration::from_secs(5);
/// The status of a live member in `/v1/agent/members`.
const ALIVE: u64 = 1;

impl Federation {
    /// Ends all faults, enrolls the missing hosts, and checks all sites.
    pub(super) fn settle(&mut self) -> Option<()> {
        lock(&self.world.checks).see("world", "all faults end".into());
        self.repair_all();
        let linked = self.sites_that_are(Standing::Linked);
        let removed = self.sites_that_are(Standing::Removed);
        linked.iter().chain(&removed).try_for_each(|site| self.complete(*site))?;
        for site in self.linked_secondaries() {
            self.sites[site].tokens_before_restore.clear();
            self.eventually("site-replicates", |all| all.tokens_of(0, site))?;
        }
        for &site in &linked {
            self.eventually("site-replicates", |all| all.has_globals(site))?;
        }
        if linked.len() > 1 {
            self.eventually("site-intruder", |all| all.keeps_wan_key(&linked))?;
        }
        self.eventually("site-reaches", |all| {
            linked.iter().try_for_each(|site| all.reaches(*site, &linked))
        })?;
        for gone in removed {
            let refuse =
                |all: &mut Self| linked.iter().try_for_each(|site| all.refuses(*site, gone));
            self.eventually("site-removed", refuse)?;
            self.world.wait(REFUSAL_TIME)?;
            let result = refuse(self);
            self.expect("site-removed", result)?;
        }
        for &site in &linked {
            self.eventually("site-removed", |all| all.refuses_revoked_tokens(site))?;
        }
        self.compare_records()?;
        lock(&self.world.checks).see("world", "converged".into());
        self.is_calm = true;
        Some(())
    }

    /// Checks that each host has the record that it had after its enrollment, and that no site has
    /// the record of a further host.
    pub(super) fn compare_records(&mut self) -> Option<()> {
        for (host, before) in self.records.clone() {
            self.eventually("site-hosts", |all| {
                ensure_eq!(all.record_of(host)?, before, "the record of n{}", host + 1);
                let hosts = all.hosts_of(all.site_of(host));
                let records = all.read(hosts.start, "quorate/hosts")?;
                ensure_eq!(records.as_array().map(Vec::len), Some(hosts.len()), "{records}");
                Ok(())
            })?;
        }
        Some(())
    }

    /// Checks that each host of a site has the primary's tokens and its intention.
    fn has_globals(&mut self, site: usize) -> Checked {
        for host in self.hosts_of(site) {
            for number in 1..=self.published {
                let works = self.accepts(host, &published_secret(number))?;
                let is_due = number == self.globals.token;
                ensure_eq!(works, is_due, "whether global token {number} works at n{}", host + 1);
            }
            let check = "GET /v1/connect/intentions/check?source=web&destination=db";
            let response = self.world.send((host, MANAGEMENT), check, "")?;
            let holds = response.json()["Allowed"] == self.globals.is_allowed;
            ensure!(holds, "the intention at n{} is {}", host + 1, response.text());
        }
        Ok(())
    }

    /// Checks that the WAN pool accepts no key that a client has or has had.
    fn keeps_wan_key(&mut self, linked: &[usize]) -> Checked {
        for host in self.enrolled.clone() {
            if !self.is_server(host) {
                let keys = self.keyring(host, "")?;
                self.client_keys.extend(keys);
            }
        }
        for server in linked.iter().flat_map(|site| self.servers_of(*site)) {
            let keys = self.keyring(server, "wan/")?;
            let is_known = keys.iter().any(|key| self.client_keys.contains(key));
            ensure!(!is_known, "a client has a key of the WAN pool of n{}", server + 1);
        }
        Ok(())
    }

    /// The names of the live members of the WAN pool, as a server sees them.
    pub(super) fn wan_members(&mut self, server: usize) -> Checked<Vec<String>> {
        let members = self.read(server, "agent/members?wan=1")?;
        let alive = members.as_array().into_iter().flatten().filter(|m| m["Status"] == ALIVE);
        let mut names = Vec::from_iter(alive.filter_map(|m| m["Name"].as_str().map(String::from)));
        names.sort();
        Ok(names)
    }

    /// Checks that each host of a site finds the services of all `linked` sites with its own token,
    /// and that the WAN pool has exactly their servers.
    fn reaches(&mut self, site: usize, linked: &[usize]) -> Checked {
        let servers = linked.iter().flat_map(|site| self.servers_of(*site));
        let name = |host| format!("{}.{}", self.node_name(host), datacenter(self.site_of(host)));
        let mut due = Vec::from_iter(servers.map(name));
        due.sort();
        for server in self.servers_of(site) {
            ensure_eq!(self.wan_members(server)?, due, "the WAN pool at n{}", server + 1);
        }
        for host in self.hosts_of(site) {
            let token = self.secret(host, HOST_TOKEN)?;
            for &other in linked.iter().filter(|other| **other != site) {
                let dc = datacenter(other);
                let ports = self.ports_of(other);
                let found = self.world.resolve(host, &format!("web.service.{dc}"))?;
                ensure_eq!(found, ports, "web of {dc} at n{}", host + 1);
                let line = format!("GET /v1/health/service/web?passing&dc={dc}");
                let response = self.world.send((host, &token), &line, "")?;
                let holds = response.json().as_array().map(Vec::len) == Some(ports.len());
                ensure!(holds, "{line} at n{}: {:.200}", host + 1, response.text());
            }
        }
        Ok(())
    }

    /// Checks that no request passes between a linked site and the removed site `gone`, not even
    /// with a global management token, and that the removed site lacks the key of the WAN pool.
    fn refuses(&mut self, site: usize, gone: usize) -> Checked {
        for (from, to) in [(site, gone), (gone, site)] {
            let dc = datacenter(to);
            for server in self.servers_of(from) {
                let own = self.secret(server, HOST_TOKEN)?;
                let key = format!("kv/{SECRET_KEY}");
                for (token, path) in [(MANAGEMENT, &*key), (&*own, "catalog/service/web")] {
                    let line = format!("GET /v1/{path}?dc={dc}");
                    let response = self.world.send((server, token), &line, "");
                    let is_answered = response.is_ok_and(|response| response.status == 200);
                    ensure!(!is_answered, "{line} works at n{}", server + 1);
                }
            }
        }
        let suffix = format!(".{}", datacenter(gone));
        // The removed site may repeat its last DNS answers, as in any outage. The others must not.
        for host in self.hosts_of(site) {
            let found = self.world.resolve(host, &format!("web.service{suffix}"));
            ensure!(found.unwrap_or_default().is_empty(), "n{} finds web{suffix}", host + 1);
        }
        for server in self.servers_of(site) {
            let members = self.wan_members(server)?;
            let is_member = members.iter().any(|name| name.ends_with(&suffix));
            ensure!(!is_member, "the WAN pool at n{} has {members:?}", server + 1);
            let keys = self.keyring(server, "wan/")?;
            for outsider in self.servers_of(gone) {
                let is_known = self.keyring(outsider, "wan/")?.iter().any(|key| keys.contains(key));
                ensure!(!is_known, "n{} has a WAN key of n{}", outsider + 1, server + 1);
            }
        }
        Ok(())
    }

    fn refuses_revoked_tokens(&mut self, site: usize) -> Checked {
        for token in self.revoked.clone() {
            for server in self.servers_of(site) {
                let works = self.accepts(server, &token)?;
                ensure!(!works, "the token of a removed datacenter works at n{}", server + 1);
            }
        }
        Ok(())
    }
}

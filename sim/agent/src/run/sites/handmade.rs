//! The feature `handmade`: the sites begin as a federation with a gossip key, the operator's own CA
//! and ACL replication. The operator adopts it before the first step, as the manual says.

use std::{cell::Cell, path::Path, rc::Rc, time::Duration};

use serde_json::json;
use tokio::time::sleep;

use super::{
    Federation, Standing,
    console::{Command, Needs},
    datacenter,
};
use crate::{
    cluster::{self, MANAGEMENT},
    lock,
    run::{drills::Checked, shell::Interruption},
};

const OWN_SETTINGS: &str = "/etc/quorate.d/own.json";
const LOOKUP_INTERVAL: Duration = Duration::from_millis(200);

/// The host whose agent the operator's latest command restarts. Its own lookups may get no
/// answer, and those at a server may fail until it is back in the WAN pool.
type Restarting = Rc<Cell<Option<usize>>>;

impl Federation {
    pub(super) fn adopt_federation(&mut self) -> Option<()> {
        let sites = 0..self.sites.len();
        (0..self.world.scenario.members()).for_each(|host| self.set_up_by_hand(host));
        self.eventually("site-adoption", Self::works_by_hand)?;
        let restarting = Restarting::default();
        // A site whose only server restarts cannot answer.
        if self.world.scenario.servers >= 3 {
            self.enrolled.iter().for_each(|host| self.keep_looking_up(*host, &restarting));
        }
        for site in sites.clone() {
            self.adopt_site(site, &restarting)?;
        }
        restarting.set(None);
        for site in sites.clone().skip(1) {
            self.link(self.hosts_of(site).start, 0)?;
        }
        sites.into_iter().try_for_each(|site| self.await_phase(site, &["done"]))?;
        self.settle()
    }

    fn set_up_by_hand(&mut self, host: usize) {
        let site = self.site_of(host);
        let servers = self.world.scenario.servers;
        let names = |site| {
            let hosts = self.hosts_of(site).take(servers);
            Vec::from_iter(hosts.map(|server| self.world.machines[server].name.clone()))
        };
        let mut settings = json!({
            "node_name": self.node_name(host),
            "datacenter": datacenter(site),
            "primary_datacenter": datacenter(0),
            "retry_join": names(site),
            "retry_interval": "2s",
            "encrypt": cluster::gossip_key(0),
            "tls": cluster::own_tls(),
            "acl": {
                "enabled": true,
                "default_policy": "deny",
                "tokens": {"agent": MANAGEMENT, "default": MANAGEMENT},
            },
        });
        let is_server = self.is_server(host);
        if is_server {
            settings["server"] = json!(true);
            settings["bootstrap_expect"] = json!(servers);
            settings["retry_join_wan"] = json!(names(0));
            settings["retry_interval_wan"] = json!("2s");
            let purpose = if site == 0 { "initial_management" } else { "replication" };
            settings["acl"]["tokens"][purpose] = json!(MANAGEMENT);
        }
        self.install(host);
        let mut disk = lock(&self.world.machines[host].disk);
        disk.install(Path::new(OWN_SETTINGS), settings.to_string());
        self.world.adoption.install_certificates(&mut disk, is_server, &datacenter(site));
        drop(disk);
        self.sites[site].standing = Standing::Linked;
        self.admit(host);
    }

    fn works_by_hand(&mut self) -> Checked {
        for host in self.enrolled.clone() {
            let written = self.world.send((host, MANAGEMENT), "PUT /v1/kv/ready", "")?;
            ensure!(written.status == 200, "n{} does not write: {}", host + 1, written.text());
            for site in 0..self.sites.len() {
                let name = format!("web.service.{}", datacenter(site));
                ensure_eq!(self.world.resolve(host, &name)?, self.ports_of(site), "{name}");
            }
        }
        Ok(())
    }

    /// Checks that `host` finds all of the next site, until the adoption drops `restarting`.
    fn keep_looking_up(&self, host: usize, restarting: &Restarting) {
        let other = (self.site_of(host) + 1) % self.sites.len();
        let name = format!("web.service.{}.consul.", datacenter(other));
        let due = Ok(self.ports_of(other));
        let user = self.world.users[host].clone();
        let is_client = !self.is_server(host);
        let unanswered = Err(format!("{name}: no answer"));
        let restarting = Rc::downgrade(restarting);
        let is_excused = move || restarting.upgrade().map(|now| now.get() == Some(host));
        self.world.spawn(async move {
            while let Some(was_excused) = is_excused() {
                let found = user.client.lookup(&name).await.map(Vec::from_iter);
                let restarts = was_excused || is_excused() != Some(false);
                let holds = found == due || restarts && (!is_client || found == unanswered);
                user.checks().check("site-adoption", holds, || {
                    format!("during the adoption, {name} at n{} is {found:?}", host + 1)
                });
                sleep(LOOKUP_INTERVAL).await;
            }
        });
    }

    /// Lets all hosts of a site join its adoption. Half of the commands are killed once.
    fn adopt_site(&mut self, site: usize, restarting: &Restarting) -> Option<()> {
        let first = self.hosts_of(site).start;
        let mut invitation = String::new();
        for host in self.hosts_of(site) {
            if !self.is_server(host) {
                self.await_phase(site, &["clients"])?;
                let output = self.run_at(first, "invite".into())?;
                invitation = self.invitation_in(&output)?;
            }
            let line = match host == first {
                true => format!("adopt -yes -token={MANAGEMENT}"),
                false => format!("join {invitation}"),
            };
            let write = self.world.random.between(1, 100);
            let interruptions = vec![Interruption::Kill(write)];
            restarting.set(Some(host));
            let output =
                self.insist(Command { host, line, needs: Needs::OwnSite, interruptions })?;
            if host == first && self.world.scenario.servers > 1 {
                invitation = self.invitation_in(&output)?;
            }
        }
        self.await_phase(site, &["clients", "closing", "done"])
    }

    fn await_phase(&mut self, site: usize, phases: &[&str]) -> Option<()> {
        self.eventually("site-adoption", |all| {
            let first = all.hosts_of(site).start;
            let record = all.world.send((first, MANAGEMENT), "GET /v1/quorate/adoption", "")?;
            let has_begun = phases.iter().any(|phase| record.json()["Phase"] == *phase);
            ensure!(has_begun, "{} is not in {phases:?}: {}", datacenter(site), record.text());
            Ok(())
        })
    }
}

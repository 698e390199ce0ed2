//! The operator's commands and requests, and the waiting for their results.

use std::{path::Path, time::Duration};

use serde_json::{Value, json};

use super::Federation;
use crate::{
    cluster::{CONFIG_FILE, DATA_DIR, WEB_PORT},
    disk::Disk,
    lock,
    run::{
        drills::Checked,
        shell::{Ending, Interruption},
    },
};

pub(super) const HOST_TOKEN: &str = "/etc/quorate.d/cluster/host-token";
pub(super) const MANAGEMENT_TOKEN: &str = "/etc/quorate.d/cluster/management-token";
/// Time in which a command must succeed, or the sites must agree, once their faults have ended.
const PATIENCE: Duration = Duration::from_secs(120);
/// Time for which the operator repeats a command before ending the faults that hinder it.
const FAULT_PATIENCE: Duration = Duration::from_secs(4);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// What a command needs in order to succeed.
#[derive(Clone, Copy)]
pub(super) enum Needs {
    /// Only the hosts of the site in which it runs.
    OwnSite,
    /// The primary, and the network between the sites.
    Primary,
}

/// A command that the operator repeats until it succeeds.
pub(super) struct Command {
    pub(super) host: usize,
    pub(super) line: String,
    pub(super) needs: Needs,
    /// What ends each of the first attempts.
    pub(super) interruptions: Vec<Interruption>,
}

impl Federation {
    /// Repeats `check` until it passes. Breaks the `invariant` if that takes too long.
    pub(super) fn eventually<T>(
        &mut self,
        invariant: &'static str,
        check: impl Fn(&mut Self) -> Checked<T>,
    ) -> Option<T> {
        let end = self.world.now() + PATIENCE;
        loop {
            let result = check(self);
            if result.is_ok() || self.world.now() >= end {
                return self.expect(invariant, result);
            }
            self.world.wait(RETRY_INTERVAL)?;
        }
    }

    /// Breaks the `invariant` if the result is an error.
    pub(super) fn expect<T>(&self, invariant: &'static str, result: Checked<T>) -> Option<T> {
        let why = || result.as_ref().err().cloned().unwrap_or_default();
        self.world.demand(invariant, result.is_ok(), why)?;
        result.ok()
    }

    /// Repeats a command until it succeeds, and returns its last output. While the sites are calm,
    /// no attempt may fail.
    pub(super) fn insist(&mut self, command: Command) -> Option<String> {
        let Command { host, line, needs, interruptions } = command;
        let invariant = match needs {
            Needs::OwnSite => "site-alone",
            Needs::Primary => "site-command",
        };
        let mut interruptions = interruptions.into_iter();
        let mut began = self.world.now();
        loop {
            let interruption = interruptions.next();
            let (ending, output) = self.world.attempt(host, &line, interruption)?;
            match ending {
                Ending::Success => return self.expect(invariant, Ok(output)),
                Ending::Interrupted => {
                    began = self.world.now();
                    self.is_calm &= !matches!(interruption, Some(Interruption::PowerAtWrite(_)));
                }
                Ending::Failure => {
                    let is_excused = !self.is_calm && self.world.now() < began + PATIENCE;
                    self.world.demand(invariant, is_excused, || {
                        format!("at n{}, '{line:.20}' fails: {}", host + 1, output.trim())
                    })?;
                    self.world.wait(RETRY_INTERVAL)?;
                }
            }
            match needs {
                _ if self.world.now() < began + FAULT_PATIENCE => {}
                Needs::OwnSite => self.repair(self.site_of(host)),
                Needs::Primary => self.repair_all(),
            }
            if self.enrolled.contains(&host) {
                self.world.start(host);
            }
        }
    }

    /// Runs a command that needs no other site.
    pub(super) fn run_at(&mut self, host: usize, line: String) -> Option<String> {
        self.insist(Command { host, line, needs: Needs::OwnSite, interruptions: Vec::new() })
    }

    /// Picks a server of a site, and starts it unless it runs.
    pub(super) fn console(&mut self, site: usize) -> usize {
        let servers = self.servers_of(site);
        let server = self.world.random.pick(&servers);
        self.world.start(server);
        server
    }

    pub(super) fn secret(&self, host: usize, path: &str) -> Checked<String> {
        self.world.text_of(host, path).ok_or_else(|| format!("n{} has no {path}", host + 1))
    }

    /// Sends a request with a server's own management token, as `sudo quorate` does there.
    pub(super) fn ask(&mut self, server: usize, line: &str, body: &Value) -> Checked<Value> {
        let token = self.secret(server, MANAGEMENT_TOKEN)?;
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = self.world.send((server, &token), line, body)?;
        ensure!(response.status == 200, "{line} at n{}: {}", server + 1, response.text());
        Ok(response.json())
    }

    pub(super) fn read(&mut self, server: usize, path: &str) -> Checked<Value> {
        self.ask(server, &format!("GET /v1/{path}"), &Value::Null)
    }

    /// Whether the agent of `host` accepts a token.
    pub(super) fn accepts(&mut self, host: usize, token: &str) -> Checked<bool> {
        let response = self.world.send((host, token), "GET /v1/acl/token/self", "")?;
        ensure!([200, 403].contains(&response.status), "n{}: {}", host + 1, response.text());
        Ok(response.status == 200)
    }

    /// The keys of a host's LAN pool, or with the `folder` `wan/` those of its WAN pool.
    pub(super) fn keyring(&self, host: usize, folder: &str) -> Checked<Vec<String>> {
        let text = self.secret(host, &format!("{DATA_DIR}/{folder}serf/local.keyring"))?;
        serde_json::from_str(&text).map_err(|e| format!("a keyring of n{}: {e}", host + 1))
    }

    /// Gives a machine an empty disk, with the package's settings and the service `web`.
    pub(super) fn install(&mut self, host: usize) {
        self.world.power_off(host);
        self.enrolled.remove(&host);
        self.records.remove(&host);
        let web = json!({"name": "web", "port": WEB_PORT + host as u16});
        let settings = json!({"data_dir": DATA_DIR, "leave_on_terminate": false, "service": web});
        let mut disk = Disk::default();
        disk.install(Path::new(CONFIG_FILE), settings.to_string());
        *lock(&self.world.machines[host].disk) = disk;
    }

    /// Starts the agent of a host that `init` or `join` has set up.
    pub(super) fn admit(&mut self, host: usize) {
        self.enrolled.insert(host);
        self.world.start(host);
    }

    /// The invitation in the output of `invite`.
    pub(super) fn invitation_in(&self, output: &str) -> Option<String> {
        let found = output.split_whitespace().find(|word| word.starts_with("qrt1_"));
        self.expect("site-command", found.map(String::from).ok_or_else(|| output.to_owned()))
    }
}

//! `init`, `invite -datacenter`, `join` and `hosts -remove-datacenter`.

use std::{collections::BTreeSet, path::Path, time::Duration};

use serde_json::{Value, json};

use super::{
    Federation, Standing,
    console::{Command, Needs},
    datacenter,
};
use crate::{
    cluster::{DATA_DIR, MANAGEMENT},
    lock,
    run::{
        drills::Checked,
        procedures::SETTINGS,
        shell::{Ending, Interruption},
    },
};

/// `join` makes fewer writes than this.
const MAX_WRITES: u64 = 100;
/// `invite` takes fewer ticks than this in a calm cluster.
const MAX_TICKS: u64 = 30;
/// Time in which a cluster would have begun to replicate, if a refused `join` had linked it.
const LINK_TIME: Duration = Duration::from_secs(5);
/// The name of a datacenter that is never linked.
const STRANGER: &str = "dc9";

/// What happens to the commands of the step `link`.
#[derive(Default)]
struct Mishaps {
    invite: Vec<Interruption>,
    join: Vec<Interruption>,
    /// The power fails this many disk operations after `join`, while the agent takes the link over.
    operations_left: Option<u32>,
}

impl Mishaps {
    /// The mishaps that the number of the step stands for.
    fn of(number: i64) -> Self {
        let mut mishaps = Self::default();
        let point = number as u64 % 100 + 1;
        match number {
            ..200 => mishaps.join.extend(Interruption::of(number)),
            200..300 => {
                mishaps.invite.push(Interruption::KillAtTick(point));
                mishaps.join.push(Interruption::KillAtTick(point));
            }
            300..400 => mishaps.operations_left = Some(point as u32),
            _ => {
                mishaps.invite.extend((1..MAX_TICKS).map(Interruption::KillAtTick));
                mishaps.join.extend((1..MAX_WRITES).map(Interruption::Kill));
            }
        }
        mishaps
    }
}

impl Federation {
    /// Creates the primary, with a global management token for the operator.
    pub(super) fn found_primary(&mut self) -> Option<()> {
        self.install(0);
        self.run_at(0, format!("init -node={}", self.node_name(0)))?;
        self.admit(0);
        self.sites[0].standing = Standing::Linked;
        self.complete(0)?;
        let line = format!("acl token create -policy-name=global-management -secret={MANAGEMENT}");
        self.run_at(0, line)?;
        self.settle()
    }

    fn invite(&mut self, name: &str, interruptions: Vec<Interruption>) -> Option<String> {
        let host = self.console(0);
        let line = format!("invite -datacenter={name}");
        let output = self.insist(Command { host, line, needs: Needs::Primary, interruptions })?;
        self.invitation_in(&output)
    }

    /// The step `link`: creates the site of `host` on its first server, or links the site again.
    /// Further hosts join only when a later step needs them, which may be during a partition.
    pub(super) fn link(&mut self, host: usize, number: i64) -> Option<()> {
        let site = self.site_of(host);
        if site == 0 {
            return Some(());
        }
        let mishaps = Mishaps::of(number);
        let invitation = self.invite(&datacenter(site), mishaps.invite)?;
        let (host, line) = if self.sites[site].standing == Standing::Absent {
            let first = self.hosts_of(site).start;
            self.install(first);
            (first, format!("join -node={} {invitation}", self.node_name(first)))
        } else {
            (self.console(site), format!("join {invitation}"))
        };
        for interruptions in [mishaps.join, Vec::new()] {
            self.insist(Command {
                host,
                line: line.clone(),
                needs: Needs::Primary,
                interruptions,
            })?;
            // The manual says that repeating `join` is harmless.
            if self.world.random.percent(60) {
                break;
            }
        }
        if mishaps.operations_left.is_some() {
            lock(&self.world.machines[host].disk).operations_left = mishaps.operations_left;
            self.world.reboots.insert(host);
        }
        self.admit(host);
        self.sites[site].standing = Standing::Linked;
        self.sites[site].tokens_before_restore.clear();
        self.is_calm = false;
        Some(())
    }

    /// The step `unlink`. Unless `ticks` is 0, the first attempt is killed after that many ticks.
    pub(super) fn unlink(&mut self, site: usize, ticks: i64) -> Option<()> {
        if site == 0 || self.sites[site].standing != Standing::Linked {
            return Some(());
        }
        self.repair(0);
        let host = self.console(0);
        let tokens = self.eventually("site-command", |all| all.tokens_of(host, site))?;
        let line = format!("hosts -remove-datacenter={} -yes", datacenter(site));
        let kill = (ticks > 0).then_some(Interruption::KillAtTick(ticks as u64));
        let interruptions = Vec::from_iter(kill);
        self.insist(Command { host, line, needs: Needs::OwnSite, interruptions })?;
        self.sites[site].standing = Standing::Removed;
        self.revoked.extend(tokens);
        self.is_calm = false;
        Some(())
    }

    /// The secrets of the tokens that a server of the primary has for a secondary, and of those
    /// that a restore may have taken from it.
    pub(super) fn tokens_of(&mut self, server: usize, site: usize) -> Checked<Vec<String>> {
        let description = format!("Token of datacenter {}", datacenter(site));
        let all = self.read(server, "acl/tokens")?;
        let mut secrets = BTreeSet::from_iter(self.sites[site].tokens_before_restore.clone());
        for token in all.as_array().into_iter().flatten() {
            if token["Description"] == *description {
                let accessor = token["AccessorID"].as_str().unwrap_or_default();
                let token = self.read(server, &format!("acl/token/{accessor}"))?;
                secrets.extend(token["SecretID"].as_str().map(String::from));
            }
        }
        ensure!(!secrets.is_empty(), "the primary has no '{description}'");
        Ok(Vec::from_iter(secrets))
    }

    /// The step `mislink`: `join` on the spare machine must refuse an invitation, and say why.
    pub(super) fn mislink(&mut self, mistake: i64) -> Option<()> {
        let spare = self.world.scenario.members();
        let takes_name = mistake % 2 == 1;
        if takes_name && self.sites[1].standing != Standing::Linked {
            return Some(());
        }
        self.settle()?;
        let name = if takes_name { datacenter(1) } else { STRANGER.into() };
        self.install(spare);
        let is_separate = mistake < 2;
        let reason = if is_separate {
            self.world.attempt(spare, &format!("init -datacenter={name}"), None)?;
            self.world.start(spare);
            let token = json!({"Description": "A global token of the separate cluster"});
            self.eventually("site-refusal", |all| {
                let hosts = all.read(spare, "quorate/hosts")?;
                ensure!(hosts[0].is_object(), "the separate cluster has not enrolled its server");
                all.ask(spare, "PUT /v1/acl/token", &token)
            })?;
            "separately"
        } else if takes_name {
            "exists"
        } else {
            let path = Path::new("/etc/quorate.d/own.hcl");
            lock(&self.world.machines[spare].disk).install(path, "datacenter = \"elsewhere\"\n");
            "elsewhere"
        };
        let invitation = self.invite(&name, Vec::new())?;
        let before = self.eventually("site-refusal", |all| all.observe(spare, is_separate))?;
        let (ending, output) = self.world.attempt(spare, &format!("join {invitation}"), None)?;
        let is_refused = matches!(ending, Ending::Failure) && output.contains(reason);
        self.world.demand("site-refusal", is_refused, || {
            format!("'join' does not refuse with '{reason}': {}", output.trim())
        })?;
        self.world.wait(LINK_TIME)?;
        let after = self.eventually("site-refusal", |all| all.observe(spare, is_separate))?;
        self.world.demand("site-refusal", after == before, || {
            format!("a refused 'join' changes {before} to {after}")
        })?;
        self.world.power_off(spare);
        self.settle()
    }

    /// What a refused `join` must not change, in the primary and on the `spare` machine.
    fn observe(&mut self, spare: usize, is_running: bool) -> Checked<Value> {
        let mut seen = Vec::new();
        for path in [SETTINGS.to_owned(), format!("{DATA_DIR}/primary.json")] {
            seen.push(json!(self.world.text_of(spare, &path)));
        }
        for server in [0].into_iter().chain(is_running.then_some(spare)) {
            let known = self.read(server, "quorate/datacenters")?;
            seen.extend(["Primary", "Datacenters"].map(|field| known[field].clone()));
            let tokens = self.read(server, "acl/tokens")?;
            let tokens = tokens.as_array().into_iter().flatten();
            seen.extend(tokens.map(|token| token["AccessorID"].clone()));
            seen.push(json!(self.wan_members(server)?));
        }
        Ok(json!(seen))
    }
}

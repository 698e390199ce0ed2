//! The feature `adopt`: an operator adopts the running cluster with the commands that ship, while
//! the usual clients keep working.
//!
//! A step that does not apply in the present phase does nothing. The operator completes the
//! adoption after the last step.
//!
//! - `audit` checks the adopted cluster.
//! - `rekeying` turns it into a rekeying, whose `thief` collects `loot`.
//! - `shell` repeats commands.
//!
//! ```text
//! servers 3 clients 2 seed 7 adopt keyless
//! at 1s adopt n2 12      # `quorate adopt` is killed at its 12th write, and repeated
//! at 2s abandon 0        # `adopt -abort` on each server that has joined
//! at 3s adopt n1 111     # the power fails at the command's 12th write
//! at 4s enroll n2 211    # `join`; the power fails at the 12th disk operation of the restart
//! at 5s enroll n3 0      # no interruption
//! at 6s lock-out         # `adopt -finish`, without n4 and n5
//! at 7s reissue n2       # `join -rotate`
//! ```
//!
//! # Invariants
//!
//! All invariants of the usual clients apply, too. For their time bounds, the restart of a joining
//! agent counts as an upgrade, and `acl-decision` lets a host that has not joined refuse snapshots.
//!
//! - `adoption-command`: In a calm cluster, each command succeeds at its first attempt. After an
//!   interruption or a fault, a repetition succeeds within 90 s. An abort removes the new settings.
//! - `adoption-ends`: Whichever server leads, each phase ends within 90 s once its hosts have
//!   joined.
//! - `adoption-unnoticed`: If only commands are killed, no agent omits an instance of `web`, not
//!   even for a moment.
//! - `adoption-keeps`: Each host keeps its node ID, and the lock that it has taken before, unless
//!   it was locked out or absent for days. If only commands are killed, that lock depends on the
//!   health of the node.
//! - `adoption-tokens`: The cluster accepts the tokens in each host's files, and none that `join
//!   -rotate` has replaced there.
//! - `adoption-lock-out`: The leader waits for all hosts until `adopt -finish`, which names each
//!   missing one. One `join` brings it back.
//! - `adoption-allows`: A cluster that has had no ACLs denies no request of the clients. After
//!   `acl default deny`, each agent denies a write without a token.
//! - `adoption-secret`: The new CA's key, the new tokens and the final gossip key never cross the
//!   network unencrypted. What the former key or CA protects is not examined.
//! - `adoption-closed`: After the adoption, no host has the former gossip key or sends plaintext.
//!   Servers refuse a copy of an unencrypted connection, and a new client with the former settings
//!   cannot join.

mod audit;
mod loot;
mod rekeying;
mod shell;
mod thief;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::Value;

use super::{Program, World, procedures::SETTINGS, shell::Interruption};
use crate::{
    cluster::{DATA_DIR, MANAGEMENT, TLS_FILES},
    disk::Disk,
    lock,
    network::Wiretap,
    scenario::{Kind, Step},
};
use rekeying::Rekeying;

/// Time in which a command must succeed, or a phase must end, once the servers have no faults.
const PATIENCE: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const HOST_TOKEN: &str = "/etc/quorate.d/cluster/host-token";
const MANAGEMENT_TOKEN: &str = "/etc/quorate.d/cluster/management-token";
/// The phases in which all servers have joined.
const LATER_PHASES: &[&str] = &["clients", "closing", "done"];

/// What the operator knows.
#[derive(Default)]
pub(super) struct Adoption {
    /// The operator's CA, with the feature `own-ca`.
    authority: Option<CertifiedIssuer<'static, KeyPair>>,
    joined: BTreeSet<usize>,
    /// The hosts that `adopt -finish` has named, until they join, and one that runs `join -rotate`.
    locked_out: BTreeSet<usize>,
    /// All hosts that `adopt -finish` has ever named. Empty unless the operator has run it.
    named: BTreeSet<usize>,
    /// The hosts that were down or cut off while days passed.
    maybe_reaped: BTreeSet<usize>,
    server_invitation: Option<String>,
    /// The invitation of the clients, and `World::skipped_ms` at its creation.
    client_invitation: Option<(String, i64)>,
    /// The agents that restart within their process, each with the length of its output until then.
    restarting: BTreeMap<usize, usize>,
    /// The node ID of each host before the adoption, and the session that holds its lock.
    before: Vec<[String; 2]>,
    /// The tokens that `join -rotate` has replaced.
    replaced: Vec<String>,
    rekeying: Rekeying,
}

/// Whether a step of the adoption must go unnoticed by applications.
pub(super) fn is_gentle(step: Step) -> bool {
    let keeps_power = matches!(Interruption::of(step.number), None | Some(Interruption::Kill(_)));
    matches!(step.kind, Kind::Adopt | Kind::Enroll | Kind::Abandon | Kind::Raid) && keeps_power
}

impl Adoption {
    pub(super) fn is_restarting(&self, host: usize) -> bool {
        self.restarting.contains_key(&host)
    }

    pub(super) fn is_locked_out(&self, host: usize) -> bool {
        self.locked_out.contains(&host)
    }

    /// Gives a host a certificate from the operator's CA, with the names that Consul uses.
    pub(super) fn install_certificates(&mut self, disk: &mut Disk, is_server: bool, dc: &str) {
        let new_key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let authority = self.authority.get_or_insert_with(|| {
            let mut ca = CertificateParams::default();
            ca.distinguished_name.push(DnType::CommonName, "The operator's CA");
            ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            CertifiedIssuer::self_signed(ca, new_key()).expect("a certificate")
        });
        let name = format!("{}.{dc}.consul", if is_server { "server" } else { "client" });
        let key = new_key();
        let own = CertificateParams::new([name]).and_then(|p| p.signed_by(&key, authority));
        let contents = [authority.pem(), own.expect("a certificate").pem(), key.serialize_pem()];
        for (path, content) in TLS_FILES.into_iter().zip(contents) {
            disk.install(Path::new(path), content);
        }
    }
}

fn invitation_in(output: &str) -> Option<String> {
    output.split_whitespace().find(|word| word.starts_with("qrt1_")).map(String::from)
}

impl World {
    /// Notes what must stay, and begins to listen to the network.
    pub(super) fn prepare_adoption(&mut self) -> Option<()> {
        self.open_shell();
        if self.scenario.has("rekeying") {
            self.note_identities()?;
            return self.prepare_rekeying();
        }
        lock(&self.network).wiretap = Some(Wiretap::default());
        self.note_identities()
    }

    /// Follows the agents that restart within their process, and checks that no application is
    /// denied anything in a rekeying, or in a cluster that has had no ACLs. Called once per tick.
    pub(super) fn watch_adoption(&mut self) {
        let denied = std::mem::take(&mut lock(&self.network).denied);
        if self.shell.is_none() || !self.scenario.has("adopt") {
            return;
        }
        let now = self.now();
        let may_deny = self.scenario.has("acl") && !self.scenario.has("rekeying");
        let mut checks = lock(&self.checks);
        for (host, request) in denied {
            let holds = may_deny || self.adoption.is_locked_out(host);
            checks.check("adoption-allows", holds, || format!("n{} denies {request}", host + 1));
        }
        let announced = std::mem::take(&mut checks.restarts);
        for (host, program) in self.programs[..self.scenario.primary()].iter_mut().enumerate() {
            let printed = program.process.borrow().as_ref().map(|p| lock(&p.output).len());
            let restarting = &mut self.adoption.restarting;
            if announced.contains(&program.name) {
                restarting.extend(printed.map(|length| (host, length)));
                checks.instances.agent_ends(host, now);
                checks.has_restarted = true;
            } else if restarting.get(&host).is_some_and(|length| printed != Some(*length)) {
                // The agent has printed its banner again, or its process is gone.
                restarting.remove(&host);
                checks.instances.agent_ends(host, now);
                program.started_at = now;
            }
        }
    }

    /// Notes whom gossip may reap, before the clocks jump.
    pub(super) fn note_absent_hosts(&mut self) {
        let network = lock(&self.network);
        let hosts = 0..self.scenario.primary();
        let is_split = hosts.clone().any(|host| network.links[host].faults.side);
        let is_absent = |host: &usize| is_split || self.programs[*host].process.borrow().is_none();
        self.adoption.maybe_reaped.extend(hosts.filter(is_absent));
    }

    fn have_servers_joined(&self) -> bool {
        (0..self.scenario.servers).all(|server| self.adoption.joined.contains(&server))
    }

    /// The flag that the operator's commands need. Without ACLs, the operator has no token, and on
    /// an enrolled server the commands find one.
    fn token_flag(&self) -> String {
        let needs_token = self.scenario.has("acl") && !self.scenario.has("rekeying");
        if needs_token { format!(" -token={MANAGEMENT}") } else { String::new() }
    }

    fn command(&self) -> &'static str {
        if self.scenario.has("rekeying") { "rekey" } else { "adopt" }
    }

    fn some_server(&mut self) -> usize {
        self.random.bits() as usize % self.scenario.servers
    }

    /// The record of the adoption, as the leader has it.
    fn progress(&mut self) -> Option<Result<Value, String>> {
        let server = self.some_server();
        let client = self.users[server].client.clone();
        self.wait_for(async move { Ok(client.ask("GET /v1/quorate/adoption", "").await?.json()) })
    }

    /// Waits until the adoption is in one of the `phases`. Faults end if that takes a while.
    fn await_phase(&mut self, phases: &[&str]) -> Option<Value> {
        let began = self.now();
        loop {
            let progress = self.progress()?;
            if let Ok(record) = &progress
                && phases.iter().any(|phase| record["Phase"] == *phase)
            {
                return progress.ok();
            }
            let why = || format!("the phase {} does not begin: {progress:?}", phases[0]);
            self.demand("adoption-ends", self.now() < began + PATIENCE, why)?;
            if self.now() > began + PATIENCE / 10 {
                self.repair_servers();
            }
            self.wait(RETRY_INTERVAL)?;
        }
    }

    /// Waits until clients can join, and checks that the leader has not given up on any.
    fn await_clients_phase(&mut self) -> Option<()> {
        let record = self.await_phase(LATER_PHASES)?;
        let may_close = !self.adoption.named.is_empty()
            || self.adoption.joined.len() == self.scenario.primary();
        self.demand("adoption-lock-out", may_close || record["Phase"] == "clients", || {
            format!("the leader does not wait for all hosts: {record}")
        })?;
        if self.scenario.has("rekeying") {
            self.note_second_phase()?;
        }
        Some(())
    }

    /// The step `adopt`. On a server that has joined, the command prints the invitation again.
    pub(super) fn adopt(&mut self, host: usize, interruption: i64) -> Option<()> {
        let joined = &self.adoption.joined;
        if host >= self.scenario.servers || !joined.is_empty() && !joined.contains(&host) {
            return Some(());
        }
        self.start(host);
        let line = format!("{} -yes{}", self.command(), self.token_flag());
        let output = self.insist_on(host, &line, interruption)?;
        self.adoption.joined.insert(host);
        self.adoption.server_invitation = invitation_in(&output);
        let holds = self.have_servers_joined() || self.adoption.server_invitation.is_some();
        self.demand("adoption-command", holds, || format!("no invitation in: {output}"))
    }

    /// Whether a client would need a server to learn of the rekeying, and none runs.
    pub(super) fn misses_rekeying(&self, host: usize) -> bool {
        let joined = &self.adoption.joined;
        let is_down = |server: &Program| server.process.borrow().is_none();
        let has_heard = |saved: String| saved.contains("is_paused");
        self.scenario.has("rekeying")
            && !joined.is_empty()
            && !joined.contains(&host)
            && self.programs[..self.scenario.servers].iter().all(is_down)
            && !self.text_of(host, &format!("{DATA_DIR}/access.json")).is_some_and(has_heard)
    }

    /// The step `enroll`.
    pub(super) fn enroll(&mut self, host: usize, interruption: i64) -> Option<()> {
        let Some(&first) = self.adoption.joined.first() else { return Some(()) };
        let invitation = if self.adoption.joined.contains(&host) {
            return Some(());
        } else if host < self.scenario.servers {
            if self.random.percent(30) {
                self.adopt(first, 0)?;
            }
            self.adoption.server_invitation.clone()?
        } else if self.have_servers_joined() {
            self.await_clients_phase()?;
            self.invite_clients()?
        } else {
            return Some(());
        };
        self.insist_on(host, &format!("join {invitation}"), interruption)?;
        self.adoption.joined.insert(host);
        self.adoption.locked_out.remove(&host);
        self.start(host);
        Some(())
    }

    /// Returns an invitation with one use for each client that has not joined.
    fn invite_clients(&mut self) -> Option<String> {
        let earlier = self.adoption.client_invitation.clone();
        if let Some((invitation, _)) = earlier.filter(|(_, at)| *at == self.skipped_ms) {
            return Some(invitation);
        }
        let uses = self.scenario.primary() - self.adoption.joined.len();
        let invitation = self.invite_with(&format!("-uses={uses}"))?;
        self.adoption.client_invitation = Some((invitation.clone(), self.skipped_ms));
        Some(invitation)
    }

    /// Runs `invite` on a server, and returns the invitation.
    fn invite_with(&mut self, flags: &str) -> Option<String> {
        let server = self.some_server();
        self.start(server);
        let output = self.insist_on(server, &format!("invite {flags}"), 0)?;
        let invitation = invitation_in(&output);
        self.demand("adoption-command", invitation.is_some(), || output)?;
        invitation
    }

    /// The secrets in the token files of a host.
    fn tokens_of(&self, host: usize) -> Vec<String> {
        [HOST_TOKEN, MANAGEMENT_TOKEN].iter().filter_map(|file| self.text_of(host, file)).collect()
    }

    /// The step `reissue`.
    pub(super) fn reissue(&mut self, host: usize) -> Option<()> {
        let applies = self.have_servers_joined() && self.adoption.joined.contains(&host);
        if !applies || self.scenario.has("rekeying") {
            return Some(());
        }
        self.await_clients_phase()?;
        let invitation = self.invite_with(&format!("-server={}", host < self.scenario.servers))?;
        let former = self.tokens_of(host);
        // An agent that runs loses its token, and needs a restart for the new one.
        self.adoption.locked_out.insert(host);
        self.insist_on(host, &format!("join -rotate {invitation}"), 0)?;
        self.adoption.locked_out.remove(&host);
        self.adoption.replaced.extend(former);
        self.start(host);
        Some(())
    }

    /// The step `abandon`.
    pub(super) fn abandon(&mut self, interruption: i64) -> Option<()> {
        if self.have_servers_joined() || self.scenario.has("rekeying") {
            return Some(());
        }
        let line = format!("adopt -abort{}", self.token_flag());
        for server in std::mem::take(&mut self.adoption.joined) {
            self.start(server);
            self.insist_on(server, &line, interruption)?;
            let is_gone = self.text_of(server, SETTINGS).is_none();
            self.demand("adoption-command", is_gone, || format!("n{} stays enrolled", server + 1))?;
        }
        let left = self.progress()?.unwrap_or_default();
        self.demand("adoption-command", left.is_null(), || format!("an abort leaves {left}"))
    }

    /// The step `lock-out`.
    pub(super) fn lock_out(&mut self) -> Option<()> {
        let all = 0..self.scenario.primary();
        let missing = BTreeSet::from_iter(all.filter(|host| !self.adoption.joined.contains(host)));
        if !self.have_servers_joined() || !self.adoption.named.is_empty() || missing.is_empty() {
            return Some(());
        }
        self.await_clients_phase()?;
        let server = self.some_server();
        self.start(server);
        self.adoption.named.clone_from(&missing);
        self.adoption.locked_out.clone_from(&missing);
        let output = self.insist_on(server, &format!("{} -finish -yes", self.command()), 0)?;
        let named =
            output.lines().rfind(|line| line.contains("are locked out")).unwrap_or_default();
        let is_named = |host: &usize| named.contains(&format!(" {}", self.machines[*host].name));
        self.demand("adoption-lock-out", missing.iter().all(is_named), || {
            format!("the hosts with the indexes {missing:?} are missing, but it says: {output}")
        })
    }

    /// Ends all faults, lets the remaining hosts join, and waits for the leader to finish.
    pub(super) fn finish_adoption(&mut self) -> Option<()> {
        lock(&self.checks).see("world", "the operator completes the adoption".into());
        self.heal();
        (0..self.scenario.primary()).for_each(|host| self.start(host));
        if self.adoption.joined.is_empty() {
            self.adopt(0, 0)?;
        }
        (0..self.scenario.primary()).try_for_each(|host| self.enroll(host, 0))?;
        self.await_phase(&["done"]).map(drop)
    }
}

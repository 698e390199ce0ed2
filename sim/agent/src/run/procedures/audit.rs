//! The audit: compares the answers of each agent with the reference model, which holds the expected
//! state of the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    rc::Rc,
    time::{Duration, SystemTime},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::body::Bytes;
use serde_json::Value;
use tokio::{task::spawn_local, time::timeout};

use super::{
    Operator, PATIENCE, SHORT_PATIENCE, is_known,
    machines::RETRY_INTERVAL,
    model::{Grant, HostModel, Model, Status},
};
use crate::{
    client::{Client, Response},
    cluster::{DATA_DIR, MANAGEMENT, UPSTREAM_PORT},
    lock,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Time in which the leader removes a server that has left.
const REMOVAL_TIME: Duration = Duration::from_secs(3);
/// How long the operator takes to notice a server that fails while one replaces its Raft log.
const OUTAGE_TIME: Duration = Duration::from_secs(20);
/// An expired invitation is listed for this long.
const INVITATION_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// The tolerance for the expiry time of an invitation, which the model knows only roughly.
pub(super) const EXPIRY_MARGIN: Duration = Duration::from_secs(5);
/// Each comparison with the model checks that this many of the latest revoked tokens are refused,
/// and as many older ones.
const REVOKED_SAMPLE: usize = 4;
const RAFT_CONFIGURATION: &str = "GET /v1/operator/raft/configuration";

/// What a difference between the cluster and the model is about. If it is a known bug, this says
/// which part of the model to adjust, so that the run can continue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    Secret(String),
    Host(usize),
    Cluster,
}

/// A difference between the cluster and the model.
struct Mismatch {
    invariant: &'static str,
    subject: Subject,
    message: String,
}

type Verdict<T = ()> = Result<T, Mismatch>;

/// One comparison of the cluster with the model. It owns a copy of the state that its concurrent
/// requests need.
struct Audit {
    model: Model,
    clients: Vec<Client>,
    addresses: Vec<IpAddr>,
    node_ids: Vec<String>,
    has_mesh: bool,
    now: SystemTime,
    /// A random number that selects which older revoked secrets this audit tries.
    draw: usize,
}

async fn send(client: &Client, line: &str, token: &str) -> Result<Response, String> {
    let response = timeout(REQUEST_TIMEOUT, client.send(line, token, Bytes::new())).await;
    response.unwrap_or_else(|_| Err("no answer".into())).map_err(|why| format!("{line}: {why}"))
}

async fn get(client: &Client, line: &str, token: &str) -> Result<Value, String> {
    match send(client, line, token).await? {
        response if response.status == 200 => Ok(response.json()),
        response if response.status == 404 && response.body.is_empty() => Ok(Value::Null),
        response => Err(format!("{line}: {} {}", response.status, response.text())),
    }
}

/// Whether the leader accepts `secret` as an ACL token.
async fn is_valid(client: &Client, secret: &str) -> Result<bool, String> {
    match send(client, "GET /v1/acl/token/self?consistent", secret).await? {
        response if response.status == 200 => Ok(true),
        response if response.text().contains("ACL not found") => Ok(false),
        response => Err(format!("reading a token: {} {}", response.status, response.text())),
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().into()
}

/// Whether a server that has lost its Raft log votes again. Its old entry in the Raft configuration
/// has the same node ID, so being listed proves nothing. The server must also have applied entries,
/// which it gets only after the leader has added it again.
async fn has_new_vote(client: &Client, node_id: &str) -> Result<bool, String> {
    let own = get(client, "GET /v1/agent/self", MANAGEMENT).await?;
    if own["Stats"]["raft"]["applied_index"] == "0" {
        return Ok(false);
    }
    let listed = get(client, RAFT_CONFIGURATION, MANAGEMENT).await?;
    let peers: Vec<_> = items(&listed["Servers"]).filter(|peer| peer["ID"] == *node_id).collect();
    Ok(matches!(peers[..], [peer] if peer["Voter"] == true))
}

fn of_cluster(invariant: &'static str) -> impl Fn(String) -> Mismatch {
    move |message| Mismatch { invariant, subject: Subject::Cluster, message }
}

impl Audit {
    fn of_host(&self, invariant: &'static str, machine: usize, why: &str) -> Mismatch {
        let host = &self.model.hosts[&machine];
        let message = format!("{}: {why}", self.model.describe(host));
        Mismatch { invariant, subject: Subject::Host(machine), message }
    }

    /// Runs all checks, and returns the names of the voters. Of several mismatches, returns the one
    /// that is likeliest to be the cause of the others.
    async fn run(self: Rc<Self>) -> Verdict<BTreeSet<String>> {
        let model = &self.model;
        if !model.has_quorum() {
            for machine in model.machines(|host| model.works(host) && host.is_confirmed) {
                self.check_dns(machine).await?;
                self.check_mesh(machine).await?;
            }
            return Ok(model.voters.clone());
        }
        let working = model.machines(|host| model.works(host));
        let (mut own, mut views) = (Vec::new(), Vec::new());
        for machine in working {
            let (first, second) = (Rc::clone(&self), Rc::clone(&self));
            own.push(spawn_local(async move { first.check_host(machine).await }));
            views.push(spawn_local(async move { second.check_view(machine).await }));
        }
        let server = &self.clients[model.live_voters()[0]];
        let (secrets, voters, invitations, lists, strays) = tokio::join!(
            biased;
            self.check_secrets(server),
            self.check_voters(server),
            self.check_invitations(server),
            self.check_lists(server),
            self.check_strays(),
        );
        let mut all = vec![secrets];
        for task in own.into_iter().chain(views) {
            all.push(task.await.expect("no check panics"));
        }
        all.into_iter().chain([invitations, lists, strays]).collect::<Verdict>().and(voters)
    }

    /// Checks that a sample of the revoked secrets is refused, and that hosts that are down keep
    /// their tokens.
    async fn check_secrets(&self, server: &Client) -> Verdict {
        let all = &self.model.revoked;
        let older = all.iter().cycle().skip(self.draw % all.len().max(1));
        let older = older.take(REVOKED_SAMPLE.min(all.len().saturating_sub(REVOKED_SAMPLE)));
        for revoked in all.iter().rev().take(REVOKED_SAMPLE).chain(older) {
            if is_valid(server, &revoked.secret).await.map_err(of_cluster("host-works"))? {
                let (Grant { node, kind, .. }, history) = (&revoked.grant, &revoked.history);
                let message = format!("{node}: its {kind} token works, although {history}");
                let subject = Subject::Secret(revoked.secret.clone());
                return Err(Mismatch { invariant: "revoked-secret", subject, message });
            }
        }
        for host in self.model.hosts.values().filter(|h| h.is_enrolled() && !h.is_up()) {
            let is_known = self.model.state.grants.contains_key(&host.token);
            if is_known && !is_valid(server, &host.token).await.map_err(of_cluster("host-works"))? {
                let message = format!("{} has lost its token while it is down", host.name);
                return Err(of_cluster("host-works")(message));
            }
        }
        Ok(())
    }

    /// Checks that the tokens of a host work, and that its agent returns the KV data of the model.
    async fn check_host(&self, machine: usize) -> Verdict {
        let (host, client) = (&self.model.hosts[&machine], &self.clients[machine]);
        let wrong = |why: String| self.of_host("host-works", machine, &why);
        for secret in host.secrets() {
            let kind = if *secret == host.token { "host" } else { "management" };
            if !is_valid(client, secret).await.map_err(wrong)? {
                return Err(wrong(format!("its {kind} token is unknown")));
            }
            let own = get(client, "GET /v1/agent/self", secret).await;
            own.map_err(|why| wrong(format!("its {kind} token is refused: {why}")))?;
        }
        let token = host.management.as_deref().unwrap_or(MANAGEMENT);
        let stored = get(client, "GET /v1/kv/data/?recurse&stale", token).await.map_err(wrong)?;
        let value = |entry: &Value| STANDARD.decode(text(&entry["Value"])).unwrap_or_default();
        let keys: BTreeMap<_, _> = items(&stored)
            .map(|entry| (text(&entry["Key"]), String::from_utf8_lossy(&value(entry)).into_owned()))
            .collect();
        let wanted = &self.model.state.keys;
        if keys != *wanted {
            return Err(wrong(format!("it has other keys: {keys:?} instead of {wanted:?}")));
        }
        let Some(revoked) = self.model.revoked.last() else { return Ok(()) };
        let response = send(client, "GET /v1/catalog/nodes?stale", &revoked.secret).await;
        match response.map_err(wrong)?.status {
            403 => Ok(()),
            _ => Err(self.of_host("removed-host", machine, "it accepts a revoked token")),
        }
    }

    /// Checks that an agent lists the right members and services, and its proxy follows the
    /// intention.
    async fn check_view(&self, machine: usize) -> Verdict {
        let (model, client) = (&self.model, &self.clients[machine]);
        let members = get(client, "GET /v1/agent/members", MANAGEMENT).await;
        let members = members.map_err(|why| self.of_host("host-works", machine, &why))?;
        let alive = items(&members).filter(|member| member["Status"] == 1);
        let alive: BTreeSet<_> = alive.map(|m| (text(&m["Name"]), text(&m["Addr"]))).collect();
        let key = |machine: usize| {
            (model.hosts[&machine].name.clone(), self.addresses[machine].to_string())
        };
        let is_wanted = |host: &HostModel| model.works(host);
        if let Some(lacking) = model.machines(is_wanted).iter().find(|m| !alive.contains(&key(**m)))
        {
            let why = format!("it is no live member at n{}", machine + 1);
            return Err(self.of_host("host-works", *lacking, &why));
        }
        let allowed: Vec<_> =
            model.machines(HostModel::may_be_member).into_iter().map(key).collect();
        if let Some((name, address)) = alive.iter().find(|member| !allowed.contains(member)) {
            let message = format!("{name} at {address} is a live member at n{}", machine + 1);
            return Err(of_cluster("removed-host")(message));
        }
        self.check_dns(machine).await?;
        self.check_mesh(machine).await
    }

    async fn check_mesh(&self, machine: usize) -> Verdict {
        let (model, client) = (&self.model, &self.clients[machine]);
        let is_db = |host: &HostModel| host.is_up() && host.services.contains("db");
        let is_due =
            |host: &HostModel| model.works(host) && (host.is_confirmed || model.has_quorum());
        let is_sure = matches!(&model.machines(is_db)[..], [db] if is_due(&model.hosts[db]));
        if self.has_mesh && is_sure && model.hosts[&machine].sidecar() == "web" {
            let (connects, is_allowed) =
                (client.echoes(UPSTREAM_PORT).await, model.state.is_allowed);
            if connects != is_allowed {
                let why = format!("web connects to db: {connects}; intention: {is_allowed}");
                return Err(self.of_host("host-works", machine, &why));
            }
        }
        Ok(())
    }

    async fn check_dns(&self, machine: usize) -> Verdict {
        let model = &self.model;
        for service in ["web", "api"] {
            let found = self.clients[machine].lookup(&format!("{service}.service.consul.")).await;
            let found = found.map_err(|why| self.of_host("host-works", machine, &why))?;
            for (owner, host) in model.hosts.iter().filter(|(_, h)| h.services.contains(service)) {
                let is_listed = found.contains(&host.port);
                let is_due = model.works(host) && (host.is_confirmed || model.has_quorum());
                if !is_listed && is_due && model.allows(host, service) {
                    let why = format!("its {service} is not in DNS at n{}", machine + 1);
                    return Err(self.of_host("host-works", *owner, &why));
                }
            }
            // An agent that suspects that it is cut off lists instances on failed hosts, but only
            // if it finds no others.
            let is_alive = |host: &HostModel| model.works(host) && found.contains(&host.port);
            let is_last_resort =
                model.may_be_in_doubt(machine) && !model.hosts.values().any(is_alive);
            let has = |host: &HostModel, port: u16| {
                let is_spared = host.may_be_failed() && is_last_resort;
                (host.may_be_member() || is_spared)
                    && host.port == port
                    && host.services.contains(service)
            };
            let is_extra = |port: &&u16| !model.hosts.values().any(|host| has(host, **port));
            if let Some(port) = found.iter().find(is_extra) {
                let message = format!("DNS at n{} has {service} with the port {port}", machine + 1);
                return Err(of_cluster("removed-host")(message));
            }
        }
        Ok(())
    }

    /// Checks that a removed host gets no connection through the mesh once the gossip key has been
    /// rotated.
    async fn check_strays(&self) -> Verdict {
        let is_out = |host: &HostModel| {
            host.status == Status::LockedOut
                && host.is_up()
                && !self.model.lost.contains(&host.token)
        };
        for machine in self.model.machines(is_out).into_iter().filter(|_| self.has_mesh) {
            if self.clients[machine].echoes(UPSTREAM_PORT).await {
                let name = &self.model.hosts[&machine].name;
                let message = format!("{name} is locked out, and connects through the mesh");
                let subject = Subject::Host(machine);
                return Err(Mismatch { invariant: "removed-host", subject, message });
            }
        }
        Ok(())
    }

    /// Checks that exactly those servers vote that the model predicts, and returns their names.
    async fn check_voters(&self, server: &Client) -> Verdict<BTreeSet<String>> {
        let model = &self.model;
        let listed = get(server, RAFT_CONFIGURATION, MANAGEMENT).await;
        let listed = listed.map_err(of_cluster("voters"))?;
        let mut others: Vec<_> = items(&listed["Servers"]).collect();
        let is_server =
            |host: &HostModel| host.terms.is_server && (host.is_enrolled() || host.is_up());
        let mut voting = Vec::new();
        for machine in model.machines(is_server) {
            // Match by node ID, because the list lacks the names that gossip has forgotten.
            let own = others.iter().position(|peer| peer["ID"] == *self.node_ids[machine]);
            if own.is_some_and(|at| others.remove(at)["Voter"] == true) {
                voting.push(machine);
            }
        }
        let voters = model.due_voters();
        for machine in model.machines(HostModel::is_enrolled) {
            let is_due = voters.contains(&model.hosts[&machine].name);
            if voting.contains(&machine) != is_due {
                let why = if is_due { "it is no voter" } else { "it is dead, and still a voter" };
                return Err(self.of_host("voters", machine, why));
            }
        }
        match others.first() {
            Some(peer) => {
                let message = format!("{} is no server any more, and is a Raft peer", peer["Node"]);
                Err(of_cluster("voters")(message))
            }
            None => Ok(voters),
        }
    }

    /// Checks that the list of each working host is limited exactly if the model says so.
    async fn check_lists(&self, server: &Client) -> Verdict {
        let listed = get(server, "GET /v1/quorate/hosts", MANAGEMENT).await;
        let listed = listed.map_err(of_cluster("host-permissions"))?;
        for machine in self.model.machines(|host| self.model.works(host)) {
            let host = &self.model.hosts[&machine];
            let Some(record) = items(&listed).find(|one| one["Node"] == *host.name) else {
                continue;
            };
            let rules = BTreeSet::from_iter(items(&record["Services"]).map(text));
            for service in ["web", "db", "api"] {
                let is_listed = rules.iter().any(|rule| {
                    rule.strip_suffix('*')
                        .map_or(rule == service, |start| service.starts_with(start))
                });
                if is_listed != self.model.allows(host, service) {
                    let why = format!("its list {rules:?} is wrong about {service}");
                    return Err(self.of_host("host-permissions", machine, &why));
                }
            }
        }
        Ok(())
    }

    async fn check_invitations(&self, server: &Client) -> Verdict {
        let wrong = of_cluster("invitations");
        let listed =
            get(server, "GET /v1/quorate/invitations", MANAGEMENT).await.map_err(&wrong)?;
        for invitation in &self.model.invitations {
            let found = items(&listed).find(|found| found["ID"] == *invitation.id);
            let is_right = match found {
                None => invitation.expires + INVITATION_RETENTION <= self.now + EXPIRY_MARGIN,
                Some(found) => {
                    let times = [self.now - EXPIRY_MARGIN, self.now + EXPIRY_MARGIN];
                    times.iter().any(|now| found["Status"] == invitation.status(*now))
                        && found["UsesLeft"].as_u64() == invitation.uses_left
                        && found["Server"] == invitation.terms.is_server
                }
            };
            if !is_right {
                let (status, uses) = (invitation.status(self.now), invitation.uses_left);
                return Err(wrong(format!("one is {status} with {uses:?} uses left: {found:?}")));
            }
        }
        Ok(())
    }
}

impl Operator {
    pub(super) fn client(&self, machine: usize) -> Client {
        Client { stack: self.world.machines[machine].stack.clone(), port: 8500 }
    }

    /// Sends one request to the agent of a machine.
    pub(super) fn request(
        &mut self,
        (machine, token): (usize, &str),
        line: &str,
        body: &str,
    ) -> Option<Result<Response, String>> {
        let (client, body) = (self.client(machine), Bytes::from(body.to_owned()));
        let (line, token) = (line.to_owned(), token.to_owned());
        self.world.wait_for(async move { client.send(&line, &token, body).await })
    }

    /// Whether the leader accepts `secret` as an ACL token.
    pub(super) fn is_valid(&mut self, secret: &str) -> Option<bool> {
        let end = self.world.now() + PATIENCE;
        loop {
            let (client, secret) =
                (self.client(*self.model.live_voters().first()?), secret.to_owned());
            match self.world.wait_for(async move { is_valid(&client, &secret).await })? {
                Ok(is_valid) => return Some(is_valid),
                Err(why) => {
                    self.check("host-works", self.world.now() < end, || why)?.then_some(())?
                }
            }
            self.world.wait(RETRY_INTERVAL)?;
        }
    }

    fn node_ids(&self) -> Vec<String> {
        let node_id = |machine| self.read(machine, &format!("{DATA_DIR}/node-id"));
        (0..self.world.machines.len()).map(|m| node_id(m).unwrap_or_default()).collect()
    }

    /// The Raft configuration, if a server has a leader.
    fn raft_configuration(&mut self) -> Option<Option<Value>> {
        let server = *self.model.live_voters().first()?;
        let listed = self.request((server, MANAGEMENT), RAFT_CONFIGURATION, "")?;
        Some(listed.ok().filter(|response| response.status == 200).map(|listed| listed.json()))
    }

    /// Checks that the servers that have lost their Raft logs vote again. If a fault has stopped
    /// such a server or the quorum meanwhile, first starts the voters, as
    /// docs/reference/data-directory.md says.
    pub(super) fn await_votes(&mut self) -> Option<()> {
        for machine in self.model.machines(|host| host.is_enrolled() && host.awaits_vote) {
            let host = self.host(machine).clone();
            if !host.is_up() || !self.model.has_quorum() {
                self.world.wait(OUTAGE_TIME)?;
                if self.model.has_quorum() {
                    self.administer("kv put data/0 outage")?;
                    self.model.state.keys.insert("data/0".into(), "outage".into());
                }
                for voter in self.model.machines(|host| self.model.votes(host)) {
                    self.bring_back(voter);
                }
            }
            let end = self.world.now() + PATIENCE;
            loop {
                let client = self.client(machine);
                let id = self.node_ids().swap_remove(machine);
                let votes = self.world.wait_for(async move { has_new_vote(&client, &id).await })?;
                if votes == Ok(true) {
                    break;
                }
                let why = || format!("{} gets no vote for its new log: {votes:?}", host.name);
                self.check("voters", self.world.now() < end, why)?.then_some(())?;
                self.world.wait(POLL_INTERVAL)?;
            }
            self.host(machine).awaits_vote = false;
        }
        Some(())
    }

    /// Checks that a removed server leaves the Raft configuration. If a known bug keeps it there,
    /// removes it with `raft remove-peer`, so that the run can continue.
    pub(super) fn expect_no_vote(&mut self, name: &str) -> Option<()> {
        let (end, ids) = (self.world.now() + REMOVAL_TIME, self.node_ids());
        let enrolled = self.model.machines(HostModel::is_enrolled);
        let is_removed = |peer: &&Value| {
            peer["Node"] == "(unknown)" && enrolled.iter().all(|m| peer["ID"] != *ids[*m])
        };
        while let Some(listed) = self.raft_configuration()?
            && let Some(peer) = items(&listed["Servers"]).find(is_removed)
        {
            if self.world.now() >= end {
                self.check("voters", false, || {
                    format!("{name} still votes after force-leave -prune")
                })?;
                let (server, line) =
                    self.console(&format!("operator raft remove-peer -id={}", text(&peer["ID"])))?;
                return self.insist_or(server, &line, &["was not found"]).map(drop);
            }
            self.world.wait(POLL_INTERVAL)?;
        }
        Some(())
    }

    fn compare(&mut self) -> Option<Verdict<BTreeSet<String>>> {
        let audit = Rc::new(Audit {
            model: self.model.clone(),
            clients: (0..self.world.machines.len()).map(|machine| self.client(machine)).collect(),
            addresses: self.world.leases.clone(),
            node_ids: self.node_ids(),
            has_mesh: self.has_mesh,
            now: self.world.machines[0].now(),
            draw: self.world.random.bits() as usize,
        });
        let verdict = self.world.wait_for(Rc::clone(&audit).run())?;
        for machine in self.model.machines(|host| self.model.works(host)) {
            if let Some(why) = self.exit_message(machine) {
                return Some(Err(audit.of_host(
                    "host-works",
                    machine,
                    &format!("it exits: {why}"),
                )));
            }
        }
        Some(verdict)
    }

    /// Waits until the cluster agrees with the reference model, and returns `Some(None)`. If a bug
    /// in `tests/known-failures.txt` prevents that, returns the part of the model that it affects.
    pub(super) fn audit(&mut self) -> Option<Option<Subject>> {
        let began = self.world.now();
        loop {
            let Mismatch { invariant, subject, message } = match self.compare()? {
                Ok(voters) => {
                    self.confirm(voters);
                    return Some(None);
                }
                Err(mismatch) => mismatch,
            };
            let patience = match subject {
                Subject::Secret(_) => Duration::ZERO,
                _ if is_known(invariant, &message) => SHORT_PATIENCE,
                _ => PATIENCE,
            };
            if self.world.now() >= began + patience {
                return self.check(invariant, false, || message).map(|_| Some(subject));
            }
            lock(&self.world.checks).log("world", format!("not yet: {message}"));
            self.world.wait(POLL_INTERVAL)?;
        }
    }

    fn confirm(&mut self, voters: BTreeSet<String>) {
        let mut checks = lock(&self.world.checks);
        checks.see("world", "the cluster agrees with the model".into());
        let checked = ["host-works", "removed-host", "revoked-secret", "voters", "invitations"];
        checks.outcome.reached.extend(checked);
        let model = &mut self.model;
        model.voters = voters;
        let servers: BTreeSet<_> = model.live_voters().into_iter().collect();
        let working = model.machines(|host| model.has_quorum() && model.works(host));
        for (_, host) in model.hosts.iter_mut().filter(|(machine, _)| working.contains(machine)) {
            (host.is_confirmed, host.hours_down, host.repair) = (true, 0, None);
            host.is_unseen = false;
            host.known_servers.clone_from(&servers);
        }
    }
}

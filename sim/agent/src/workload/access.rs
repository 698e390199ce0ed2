//! The ACL workload. An administrator keeps changing policies, roles and tokens, and each change
//! makes a new version of a reference model. An agent's replica may lag, so each response must
//! match the model in some version that the agent may still have.
//!
//! - `changes` is the administrator, and `login` has its auth method.
//! - `probes` generates the requests.
//! - `model` says what a token may do.
//!
//! # Invariants
//!
//! The administrator works at any agent, and also logs in with a JWT. Clients send generated
//! requests with its tokens, and the model computes the expected decision for each version from
//! docs/reference/acl-rules.md.
//!
//! - `acl-decision`: Each request is allowed, denied or filtered as the reference model decides for
//!   some version of the ACLs, not necessarily the latest. A denial names the missing rule.
//!   Transactions on the services of a newly enrolled host are checked only from 3 s after its
//!   start.
//! - `acl-current`: An agent that reaches a server with a quorum enforces the latest version of the
//!   ACLs. Time bound: 1 s.
//! - `acl-own-change`: An agent that has acknowledged an ACL change to a client enforces that
//!   change itself. Time bound: the next request.
//! - `acl-leader`: Requests that the leader authorizes (KV, sessions, prepared queries, intentions,
//!   ACLs) are decided by the last acknowledged version of the ACLs. Time bound: the next request.
//! - `acl-monotonic`: An agent's ACL replica never returns to an older version while the agent
//!   runs. After a restart, the replica is at least as new as it was 5 s before the process ended.
//! - `acl-offline`: An agent whose ACL replica has a token serves requests with that token while no
//!   server is reachable, also after a restart. Writes through the catalog API are exempt, because
//!   they need a leader. So are a client's events under enforcement, which need a server. Time
//!   bound: 2.5 s, checked from 3 s after the agent's start.
//! - `acl-expiry`: A token is refused after its TTL. `acl-decision` checks that the token works
//!   until then. Time bound: 1 s; 2 h with clock steps.
//! - `acl-replication`: The secondary datacenter enforces the latest version of the primary's ACLs.
//!   If it has no replication token, the invariant checks only which tokens exist. Time bound: 2 s;
//!   10 s without the token.
//! - `acl-change`: A valid ACL change is accepted, except while it has to wait for a replaced
//!   server to be removed from Raft. An invalid change, or a login with a wrong JWT, is refused.
//! - `acl-suggest`: If a request succeeds only because the default policy is allow,
//!   `quorate acl suggest` proposes a rule for that request. Time bound: 4 s.

mod changes;
mod login;
mod model;
mod probes;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::{Duration, UNIX_EPOCH},
};

use tokio::time::sleep;

use super::{
    User,
    pipeline::{Request, Silence},
    versions::Versions,
};
use crate::{
    client::Response,
    cluster::{self, AclSettings},
    random::Random,
    scenario::Kind,
};
pub(crate) use login::Issuer;
use model::{Acls, Rights};
use probes::{Decider, Fixtures, Generator, Probe, Verdict};

/// The time within which an ACL change must reach an agent of the first datacenter.
const AT_ONCE: Duration = Duration::from_secs(1);
/// The time in which an ACL change must reach the second datacenter: with a replication token, and
/// without one.
const REPLICATION: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(10)];
/// How long to wait for a response. An agent without an ACL replica returns its error only after
/// two seconds.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(2500);
/// Time after its start from which an agent must answer requests.
const STARTUP: Duration = Duration::from_secs(3);
/// Time in which an agent reports to the leader what it has allowed by default, for `acl suggest`.
const SUGGESTION_DELAY: Duration = Duration::from_secs(4);
const TOKEN_TTL: Duration = Duration::from_secs(60);
/// The index of the anonymous token in `State::objects`.
const ANONYMOUS: usize = 0;

fn uuid(random: &mut Random) -> String {
    format!("{:08x}-0000-4000-8000-{:012x}", random.bits() >> 32, random.bits() >> 16)
}

/// The properties of a policy, role or token that stay the same through its updates.
#[derive(Clone, Debug, Default)]
struct Object {
    /// `policy`, `role` or `token`.
    kind: &'static str,
    /// The record's ID, or a token's accessor ID. Empty until the servers have assigned it.
    id: String,
    secret: String,
    /// The earliest and the latest time at which a token expires, since 1970.
    expiry: Option<(Duration, Duration)>,
    /// Whether the token comes from a login, and so exists only in its own datacenter.
    is_login: bool,
    /// Whether the workload must not update or delete this policy, role or token, for example
    /// because an unacknowledged change may still take effect.
    is_pinned: bool,
}

/// An ACL change that was made through an agent while that agent could reach a quorum.
struct OwnAclWrite {
    host: usize,
    version: usize,
    what: &'static str,
    at: Duration,
}

struct State {
    versions: Versions<Acls>,
    objects: Vec<Object>,
    fixtures: Fixtures,

    own_changes: Vec<OwnAclWrite>,
    /// Pairs of a host and a deleted token that its agent has refused, and must never accept again.
    refused: BTreeSet<(usize, usize)>,
    /// When each agent last denied a request, which proves that it had an ACL replica by then.
    refused_at: BTreeMap<usize, Duration>,
    /// Requests that reveal whether an agent has a recent ACL change, because that change has
    /// altered whether they are allowed. Each is the index of a token in `objects`, and the random
    /// state that generates the request.
    witnesses: Vec<(usize, Random)>,
}

/// What was known about the agents' ACL replicas when a request began. Its response is checked
/// against this.
struct Beginning {
    at: Duration,
    /// The earliest wall clock of any host.
    clock: Duration,
    /// For each host, the oldest ACL version that its agent may have, given its earlier responses.
    floors: Vec<usize>,
    /// For each host, the newest ACL version that has had time to reach it.
    due: Vec<usize>,
    refused: BTreeSet<(usize, usize)>,
}

/// The ACL workload from one snapshot restore to the next. After each restore, a new `Round`
/// creates new policies, roles and tokens.
struct Round<'a> {
    user: &'a User,
    epoch: u32,
    settings: AclSettings,
    state: RefCell<State>,
}

impl User {
    /// Runs the ACL workload: one task keeps changing policies, roles and tokens, and another sends
    /// requests with those tokens to all agents. Does nothing except on the first host.
    pub(super) async fn use_acls(&self) {
        while self.host() == 0 && cluster::has_acl_clients(&self.scenario) {
            let epoch = self.next_epoch().await;
            let random = |name| Random::new(self.scenario.seed, &format!("{name} {epoch}"));
            let has_host_proxy = cluster::has_host_proxy(&self.scenario);
            let state = RefCell::new(State {
                versions: Versions::new(Acls::new(), self.scenario.primary()),
                objects: Vec::new(),
                fixtures: Fixtures { has_host_proxy, ..Fixtures::default() },
                own_changes: Vec::new(),
                refused: BTreeSet::new(),
                refused_at: BTreeMap::new(),
                witnesses: Vec::new(),
            });
            let round =
                Round { user: self, epoch, settings: AclSettings::of(&self.scenario), state };
            tokio::select! {
                biased;
                () = self.end_of_epoch(epoch) => {}
                () = round.administer(random("administer")) => {}
                () = round.use_tokens(random("tokens")) => {}
            }
        }
    }
}

impl Round<'_> {
    fn check(&self, invariant: &'static str, holds: bool, why: impl FnOnce() -> String) {
        self.user.check_in(self.epoch, invariant, holds, why);
    }

    fn unix_time(&self) -> u64 {
        self.user.machine.now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
    }

    /// The earliest and the latest Unix time that any host's clock may show now.
    fn wall_clock(&self) -> (Duration, Duration) {
        let skew = if self.user.scenario.has_step(Kind::Clock) { 7201 } else { 1 };
        let now = self.unix_time();
        (Duration::from_secs(now - skew), Duration::from_secs(now + skew))
    }

    fn begin(&self) -> Beginning {
        let mut state = self.state.borrow_mut();
        let remote = self.replication_bound();
        let checks = self.user.checks();
        let hosts = 0..self.user.scenario.primary();
        state.versions.observe(&checks);
        let versions = &state.versions;
        let copied =
            remote.map_or(0, |bound| versions.acknowledged(checks.now().saturating_sub(bound)));
        let due = hosts.clone().map(|host| versions.due(&checks, host, AT_ONCE)).chain([copied]);
        Beginning {
            at: checks.now(),
            clock: self.wall_clock().0,
            floors: hosts.map(|host| versions.floor(host)).chain([0]).collect(),
            due: due.collect(),

            refused: state.refused.clone(),
        }
    }

    /// The time in which an ACL change must reach the second datacenter. `None` if no bound
    /// applies.
    fn replication_bound(&self) -> Option<Duration> {
        let scenario = &self.user.scenario;
        let bound = REPLICATION[usize::from(!scenario.has("replication"))];
        let is_sound = self.user.has_had_only(&[scenario.primary()], &[Kind::RotateCa])
            && !self.user.has_had(Kind::Block);
        let checks = self.user.checks();
        let calm_since = checks.conditions.calm_since()?;
        if is_sound && calm_since + bound <= checks.now() { Some(bound) } else { None }
    }

    fn request(&self, token: usize, probe: &Probe) -> Request {
        let token = self.state.borrow().objects[token].secret.clone();
        Request { line: probe.line.clone(), token, body: probe.body.clone() }
    }

    fn rights(&self, acls: &Acls, token: usize, host: usize) -> Option<Rights> {
        let dc = if host < self.user.scenario.primary() { "dc1" } else { "dc2" };
        Rights::of(acls, token, dc, self.settings)
    }

    fn expected(&self, acls: &Acls, (token, probe): (usize, &Probe), host: usize) -> Verdict {
        match self.rights(acls, token, host) {
            None => Verdict::UnknownToken,
            Some(rights) if probe.needs.iter().all(|need| rights.allow(need)) => Verdict::Allowed,
            Some(_) => Verdict::Denied,
        }
    }

    /// The indexes of the tokens with known secrets that exist now, or existed before one of the
    /// last `back` ACL changes.
    fn tokens(&self, back: usize) -> Vec<usize> {
        let state = self.state.borrow();
        let versions = state.versions.since(state.versions.latest().saturating_sub(back));
        let all: BTreeSet<usize> = versions.iter().flat_map(Acls::keys).copied().collect();
        all.into_iter().filter(|number| !state.objects[*number].secret.is_empty()).collect()
    }

    /// Searches for a token and a request that the latest ACL version decides differently than the
    /// previous one. Its response shows whether an agent has the change.
    fn find_witness(&self, host: usize, random: &mut Random) -> Option<(usize, Probe)> {
        let tokens = self.tokens(1);
        if tokens.is_empty() {
            return None;
        }
        let mut state = self.state.borrow_mut();
        let [old, new] = state.versions.since(state.versions.latest() - 1) else { return None };
        let (token, seed, probe) = (0..40).find_map(|_| {
            let token = random.pick(&tokens);
            let seed = Random::new(random.bits(), "witness");
            let fixtures = &state.fixtures;
            let probe = Generator { random: &mut seed.clone(), fixtures, host }.local();
            let [before, after] = [old, new].map(|acls| self.expected(acls, (token, &probe), host));
            (before != after).then_some((token, seed, probe))
        })?;
        state.witnesses.push((token, seed));
        Some((token, probe))
    }

    /// Generates a few requests for the agent of `host`, each with a token. Those that the agent
    /// can decide without a server come first.
    fn next_probes(&self, host: usize, random: &mut Random) -> Vec<(usize, Probe)> {
        let is_primary = host < self.user.scenario.primary();
        let is_served = is_primary && self.user.checks().conditions.served_since(host).is_some();
        let remote_percent = if is_served { 45 } else { 25 * u64::from(is_primary) };
        let tokens = self.tokens(random.pick(&[0, 0, 0, 20]));
        let state = self.state.borrow();
        let fixtures = &state.fixtures;
        let mut all = Vec::new();
        let recent = &state.witnesses[state.witnesses.len().saturating_sub(6)..];
        if !recent.is_empty() {
            let (token, mut seed) = random.pick(recent);
            all.push((token, Generator { random: &mut seed, fixtures, host }.local()));
        }
        let count = if tokens.is_empty() { 0 } else { 4 };
        for _ in 0..count {
            let token = random.pick(&tokens);
            let is_remote = random.percent(remote_percent);
            let mut generator = Generator { random, fixtures, host };
            all.push((token, if is_remote { generator.remote() } else { generator.local() }));
        }
        all.sort_by_key(|(token, p)| (p.decider, !state.versions.last().contains_key(token)));
        all
    }

    /// Keeps sending generated requests to the agents, concurrently, so that an agent that hangs
    /// does not delay the checks of the others.
    async fn use_tokens(&self, mut random: Random) {
        let client = async |mut random: Random| {
            loop {
                sleep(Duration::from_millis(random.between(20, 500))).await;
                let host = random.bits() as usize % self.user.scenario.members();
                self.send_probes(host, &self.next_probes(host, &mut random)).await;
            }
        };
        let mut next = || Random::new(random.bits(), "client");
        tokio::join!(biased; client(next()), client(next()), self.expect_suggestions(next()));
    }

    /// Checks that with default allow, `acl suggest` proposes a rule for a request that a token
    /// without rules has made.
    async fn expect_suggestions(&self, mut random: Random) {
        if !self.settings.allows_by_default {
            return;
        }
        for number in 0..3 {
            sleep(SUGGESTION_DELAY).await;
            let host = self.user.pick_agent(&mut random);
            let began = self.user.checks().now();
            let name = format!("{number}-{}-suggested", self.epoch);
            let token = self.state.borrow().fixtures.token.1.clone();
            let line = format!("GET /v1/agent/health/service/name/{name}");
            let used = self
                .user
                .exchange(host, Request { line, token: token.clone(), body: String::new() })
                .await;
            sleep(SUGGESTION_DELAY).await;
            let listed =
                self.user.exchange(host, Request::new("GET /v1/acl/suggestions", &"")).await;
            let is_used = !token.is_empty() && used.is_some_and(|response| response.status == 404);
            if let Some(listed) = listed
                && is_used
                && self.user.is_fully_served(host, began)
            {
                self.check("acl-suggest", listed.text().contains(&name), || {
                    format!("no rule for the service {name}, which was read at n{}", host + 1)
                });
            }
        }
    }

    async fn send_probes(&self, host: usize, probes: &[(usize, Probe)]) -> Option<()> {
        let requests: Vec<_> = probes.iter().map(|(token, p)| self.request(*token, p)).collect();
        if requests.is_empty() {
            return None;
        }
        let began = self.begin();
        let mut pipeline = self.user.pipeline(host, &requests).await?;
        for (token, probe) in probes {
            let response = pipeline.receive(ANSWER_TIMEOUT).await;
            self.expect_answer(host, &began, (*token, probe), response.as_ref());
            self.judge(host, &began, (*token, probe), &response.ok()?);
        }
        Some(())
    }

    /// Whether the agent of `host` has run without a restart since `time`.
    fn has_run_since(&self, host: usize, time: Duration) -> bool {
        let is_remote = host >= self.user.scenario.primary();
        let has_run =
            |host| self.user.checks().conditions.started_at(host).is_some_and(|at| at < time);
        // Starts are not tracked in the second datacenter. Its agent restarts only by a step that
        // names it, or by an outage of all hosts, which host 0 shows too.
        let others = [Kind::Outage, Kind::Age, Kind::RotateCa, Kind::Isolate, Kind::Lose];
        has_run(host) || is_remote && has_run(0) && self.user.has_had_only(&[host], &others)
    }

    /// Checks that an agent whose ACL replica has the token answers without a server, also after a
    /// restart.
    fn expect_answer(
        &self,
        host: usize,
        began: &Beginning,
        (token, probe): (usize, &Probe),
        response: Result<&Response, &Silence>,
    ) {
        let state = self.state.borrow();
        let is_known =
            state.versions.since(began.floors[host]).iter().all(|a| a.contains_key(&token));
        let is_fresh = state.objects[token].expiry.is_none_or(|(at, _)| self.wall_clock().1 < at);
        let scenario = &self.user.scenario;
        let is_confined = scenario.has_enrollment()
            && scenario.enforces()
            && (scenario.servers..scenario.primary()).contains(&host);
        let needs_server =
            probe.may_write_log() || is_confined && probe.line.starts_with("PUT /v1/event/fire/");
        let is_due = probe.decider == Decider::Agent
            && is_known
            && is_fresh
            && self.has_run_since(host, began.at.saturating_sub(STARTUP))
            && self.user.keeps_files(host)
            && (!needs_server || self.user.is_fully_served(host, began.at));
        let problem = match response {
            Ok(response) => Some(response.text()).filter(|text| text.contains("has not received")),
            Err(silence) => (*silence == Silence::TimedOut).then(|| "no answer".into()),
        };
        if is_due {
            self.check("acl-offline", problem.is_none(), || {
                format!("n{}: {}: {}", host + 1, probe.line, problem.clone().unwrap_or_default())
            });
        }
    }

    /// Whether an agent with default allow may still be without an ACL replica: no ACL change had
    /// to reach it yet, and it has denied no request since its start.
    fn may_lack_replica(&self, host: usize, began: &Beginning) -> bool {
        let refused_at = self.state.borrow().refused_at.get(&host).copied();
        self.settings.allows_by_default
            && began.due[host] == 0
            && (began.floors[host] == 0 || !self.user.keeps_files(host))
            && refused_at.is_none_or(|at| !self.has_run_since(host, at))
    }

    /// Whether the services in the agent's configuration files may still be missing from the
    /// catalog, because the agent has only just joined by invitation.
    fn may_withhold_services(&self, host: usize, began: &Beginning) -> bool {
        self.user.scenario.has("invite")
            && !self.user.scenario.keeps_disk(host)
            && !self.has_run_since(host, began.at.saturating_sub(STARTUP))
    }

    /// Compares a response with the model.
    ///
    /// The response does not say which ACL version has decided it. After the special cases (no
    /// replica yet, expired and local tokens), this finds the newest version that gives the same
    /// verdict. There must be such a version, and `expect_age` checks that it is recent enough.
    fn judge(&self, host: usize, began: &Beginning, asked: (usize, &Probe), response: &Response) {
        let (token, probe) = asked;
        let object = self.state.borrow().objects[asked.0].clone();
        let Some(got) = probe.verdict(response) else { return };
        if !self.has_run_since(host, began.at) {
            return;
        }
        if probe.refers_to_catalog() && self.may_withhold_services(host, began) {
            return;
        }
        // The preview of `adopt` announces this refusal, which keeps the new CA's key secret.
        let is_snapshot = probe.line.starts_with("GET /v1/snapshot");
        if is_snapshot && response.text().contains("has not joined the adoption") {
            return;
        }
        let said = || probe.text(host, got);
        let rules = || {
            let rights = self.rights(self.state.borrow().versions.last(), token, host);
            rights.map_or("deleted".into(), |rights| rights.text(&probe.needs))
        };
        if self.user.checks().keeps_events {
            let line = format!("{} ({}), for token {token} [{}]", said(), response.status, rules());
            self.user.checks().log("acl", line);
        }
        if got == Verdict::Denied && response.status == 403 {
            let is_named = response.text().contains("this rule gives it");
            self.check("acl-decision", is_named, || format!("{} without naming a rule", said()));
        }
        let is_new = !self.user.scenario.keeps_disk(host);
        if got == Verdict::Denied && response.text().contains("an agent without a cluster") {
            let is_closed = !probe.is_open_before_the_join();
            if is_new && is_closed && self.may_lack_replica(host, began) {
                return;
            }
        }
        if got != Verdict::Allowed {
            self.state.borrow_mut().refused_at.insert(host, began.at);
        } else if self.may_lack_replica(host, began) {
            let holds = self.newest_match(host, asked, got) >= Some(began.floors[host])
                || is_new && probe.is_open_before_the_join();
            return self.check("acl-decision", holds, || {
                let why = if is_new { "an empty disk" } else { "perhaps no replica" };
                format!("{} [{}], with default allow and {why}", said(), rules())
            });
        }
        let is_unknown = got == Verdict::UnknownToken;
        let is_remote = host + 1 == began.due.len();
        if let Some((earliest, latest)) = object.expiry {
            if latest < began.clock {
                return self
                    .check("acl-expiry", is_unknown, || format!("{} after its TTL", said()));
            } else if is_unknown && earliest <= self.wall_clock().1 {
                return;
            }
        }
        if is_remote && object.is_login {
            return self
                .check("acl-decision", is_unknown, || format!("{} for a local token", said()));
        }
        let Some(newest) = self.newest_match(host, asked, got) else {
            return self.check("acl-decision", false, || {
                format!("{} for the rules [{}]: {:.200}", said(), rules(), response.text())
            });
        };
        self.check("acl-decision", true, String::new);
        self.expect_age(host, began, asked, got, newest);
    }

    /// Checks that the agent has not decided a request by outdated ACLs. `got` is its decision, and
    /// `newest` is the newest version of the ACLs that leads to this decision.
    fn expect_age(
        &self,
        host: usize,
        began: &Beginning,
        asked: (usize, &Probe),
        got: Verdict,
        newest: usize,
    ) {
        let (token, probe) = asked;
        let remark = self.user.checks().conditions.remark();
        let is_unknown = got == Verdict::UnknownToken;
        let is_remote = host + 1 == began.due.len();
        let said = || probe.text(host, got);
        let is_cached = self.may_be_cached(asked, newest);
        let expect = |invariant, version: usize, why: &str| {
            let (invariant, how) = match is_cached {
                true => (
                    "acl-current",
                    ", and it filters a list for an updated token with default allow",
                ),
                false => (invariant, ""),
            };
            self.check(invariant, newest >= version, || {
                format!(
                    "{}, as in version {newest} of token {token}, but {why} {version}{how}",
                    said()
                )
            });
        };
        if is_remote {
            let how = if self.user.scenario.has("replication") { "with" } else { "without" };
            let due = if self.replication_bound().is_some() { began.due[host] } else { 0 };
            return expect(
                "acl-replication",
                due,
                &format!("{how} a replication token it must have"),
            );
        }
        let is_served = self.user.checks().conditions.served_since(host).is_some();
        // A deposed leader may still refuse by old rules, so a refusal must be current only while
        // the agent has had a working leader.
        if probe.decider == Decider::Leader && !is_unknown {
            let is_current = got == Verdict::Allowed || self.user.is_fully_served(host, began.at);
            let version = self.state.borrow().versions.acknowledged(began.at);
            return expect("acl-leader", if is_current { version } else { 0 }, "the leader has");
        } else if probe.decider != Decider::Agent && !is_served {
            return;
        }
        expect("acl-monotonic", began.floors[host], "it has had");
        let due = if is_served { began.due[host] } else { 0 };
        expect("acl-current", due, &format!("it reaches a server{remark}, which has"));
        for OwnAclWrite { host: own, version, what, at } in &self.state.borrow().own_changes {
            if *own == host && *at <= began.at && self.has_run_since(host, *at) {
                expect(
                    "acl-own-change",
                    *version,
                    &format!("it has acknowledged {what}, which is"),
                );
                if *version > newest {
                    break;
                }
            }
        }
        self.learn(host, began, asked, got);
    }

    /// Whether the response may be a cached list that was filtered before this token was updated.
    fn may_be_cached(&self, (token, probe): (usize, &Probe), version: usize) -> bool {
        let state = self.state.borrow();
        let [old, new, ..] = state.versions.since(version) else { return false };
        let records = old.get(&token).zip(new.get(&token));
        let is_updated = records.is_some_and(|(old, new)| !Rc::ptr_eq(old, new));
        self.settings.allows_by_default && probe.is_local_list() && is_updated
    }

    /// The newest ACL version in which the model gives the verdict `got` for this request.
    fn newest_match(&self, host: usize, asked: (usize, &Probe), got: Verdict) -> Option<usize> {
        let scenario = &self.user.scenario;
        // Without a replication token, the second datacenter copies a token and its policies one by
        // one. It may then mix versions, so accept both allowed and denied.
        let is_mixed = host >= scenario.primary() && !scenario.has("replication");
        self.state.borrow().versions.since(0).iter().rposition(|acls| {
            let want = self.expected(acls, asked, host);
            let is_unset = asked.0 == ANONYMOUS && want == Verdict::UnknownToken;
            want == got || is_unset || is_mixed && ![want, got].contains(&Verdict::UnknownToken)
        })
    }

    /// Concludes from the agent's decision `got` which ACL version its replica must at least have,
    /// and records that for later checks. Also checks that a deleted token never works again.
    fn learn(&self, host: usize, began: &Beginning, asked: (usize, &Probe), got: Verdict) {
        let is_revived = began.refused.contains(&(host, asked.0)) && got != Verdict::UnknownToken;
        self.check("deleted-token", !is_revived, || format!("it works again at n{}", host + 1));
        let mut state = self.state.borrow_mut();
        let now = self.user.checks().now();
        let floor = began.floors[host];
        let window = state.versions.since(floor);
        if asked.1.decider != Decider::Agent || asked.0 == ANONYMOUS {
            return;
        } else if got == Verdict::UnknownToken {
            // Count the token as deleted only if the replica has had it. Otherwise it may just be
            // too new.
            if state.versions.since(0)[..=floor].iter().any(|acls| acls.contains_key(&asked.0)) {
                state.refused.insert((host, asked.0));
            }
            return;
        }
        let oldest = window.iter().position(|acls| self.expected(acls, asked, host) == got);
        state.versions.observe(&self.user.checks());
        state.versions.raise(host, floor + oldest.unwrap_or(0), now);
    }
}

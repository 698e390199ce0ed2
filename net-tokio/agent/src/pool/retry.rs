//! Joins the configured addresses. `start_join` is tried once, and the agent stops if it fails.
//! `retry_join` is tried in rounds. Each round looks for addresses again and joins those that
//! have not answered yet: behind one of them may be a part of the cluster that nobody else knows.
//! While other members are alive, the pauses between rounds grow. When none is, all addresses are
//! tried again, and so is the address of a member that has failed. A client that has lost all its
//! servers looks for their replacements in every interval, even after they are pruned.
//!
//! The default interval is 30 s, but a network that comes late must not cost that long. So an agent
//! without its cluster also tries between the rounds, at the addresses that have not answered.
//!
//! An address that belongs to another cluster counts as failed. If most of them do, the servers may
//! have been replaced, or this host moved: the node decides whether to follow them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    slice,
    time::Duration,
};

use hickory_proto::rr::Name;
use quorate_core::{Backoff, CommandError, JoinError, Role};
use quorate_host::random;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use crate::pool::{
    address::AddressError,
    discover::{DiscoverError, MeetingPoint, Own, Source},
    node::{RequestError, Stopped},
};

/// Maximum number of entries of `start_join` or `retry_join` that are tried concurrently, and of
/// concurrent joins to the addresses of one entry.
const CONCURRENT_JOINS: usize = 16;

/// Maximum number of failed joins logged per pass over the join addresses, because cloud auto-join
/// can find thousands of addresses.
const LOGGED_FAILURES: usize = 20;

/// Longest pause between passes over the join addresses while other members are alive, as a
/// multiple of `retry_interval`.
const LONGEST_PAUSE: u32 = 8;

/// Time between two attempts of an agent that reaches none of its join addresses.
const QUICK_RETRY: Duration = Duration::from_secs(1);

/// Shortest and longest time between two requests to a rendezvous server (`-rendezvous`).
const MEETING_PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(10));

/// One entry of `start_join` or `retry_join`: its configured text, and its source of addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinTarget {
    text: String,
    source: Source,
}

/// The name of [`JoinTarget`] in version 0.4.
#[doc(hidden)]
pub use JoinTarget as Target;

impl JoinTarget {
    /// Parses an address or another [`Source`]. Addresses without a port get the `default_port`.
    ///
    /// # Errors
    /// [`AddressError`] if the address is invalid.
    pub fn parse(text: &str, default_port: u16) -> Result<Self, AddressError> {
        let source = Source::parse(text, default_port)?;
        let text = if text.contains("provider=") { without_secrets(text) } else { text.to_owned() };
        Ok(Self { text, source })
    }
}

/// Masks the values of settings such as `secret_access_key`, so that a target can be logged.
fn without_secrets(text: &str) -> String {
    let hidden = |word: &str| match word.split_once('=') {
        Some((key, _)) if key.contains("secret") || key.contains("token") => format!("{key}=..."),
        _ => word.to_owned(),
    };
    text.split_whitespace().map(hidden).collect::<Vec<_>>().join(" ")
}

/// Whether the agent must reach its cluster before its catalog counts as complete.
pub fn awaits(start: &[JoinTarget], retry: &[JoinTarget]) -> bool {
    !start.is_empty() || !retry.is_empty()
}

/// The mDNS services among the join targets. An agent answers for the services that it looks for.
pub fn mdns_services<'a>(targets: impl Iterator<Item = &'a JoinTarget>) -> Vec<Option<Name>> {
    let service =
        |t: &JoinTarget| if let Source::Mdns(s) = &t.source { Some(s.clone()) } else { None };
    targets.filter_map(service).collect()
}

/// How often, and how many times, the addresses in `retry_join` are tried.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// Time between two passes over the addresses (`retry_interval`).
    pub interval: Duration,
    /// Maximum number of passes over the addresses without a successful join (`retry_max`). 0 means
    /// no limit.
    pub max: u32,
}

/// What the join loop needs from an agent. Tests implement it with a fake.
pub trait Join: Clone + Send + Sync + 'static {
    /// Joins the agent at `addr`. Returns the number of members learned.
    fn join(&self, addr: SocketAddr) -> impl Future<Output = Result<usize, RequestError>> + Send;

    /// Joins `addr` even if it belongs to another cluster. Called when most join addresses lead to
    /// another cluster, which suggests that the servers were replaced.
    fn fall_back(
        &self,
        addr: SocketAddr,
    ) -> impl Future<Output = Result<usize, RequestError>> + Send;

    /// The addresses of failed members, except those that a live member now has.
    fn lost(&self) -> BTreeSet<SocketAddr>;

    /// The addresses of the servers, if none of them is alive.
    fn lost_servers(&self) -> BTreeSet<SocketAddr>;

    /// Whether the member list contains a server, alive or not.
    fn lists_server(&self) -> bool;

    /// The agent's gossip address and hashed cluster names, for discovery by mDNS or through a
    /// rendezvous server.
    fn own(&self) -> Own;

    /// The addresses of all other members.
    fn others(&self) -> BTreeSet<SocketAddr>;

    /// Whether the agent knows no other live member.
    fn is_alone(&self) -> bool;

    /// Whether the agent still has to find its cluster, and so should retry joins before the next
    /// `retry_interval` is over.
    fn is_searching(&self) -> bool {
        false
    }

    /// Called when the join targets have yielded no address but the agent's own.
    fn found_only_itself(&self);

    /// Called after each pass over the join addresses, with the first error if the agent still
    /// knows no other live member.
    fn looked(&self, _why: Option<String>) {}

    /// The suffix of the settings' names in log lines, such as `_wan` for `retry_join_wan`.
    fn suffix(&self) -> &'static str {
        ""
    }
}

/// Whether a server forms a cluster by itself, and so need not wait for its join targets, which may
/// be down for good.
pub const fn is_whole(role: Role) -> bool {
    matches!(role, Role::Server { expect: 1, .. } | Role::Server { bootstrap: true, .. })
}

/// The result of joining each address of a `JoinTarget`. `None` if the address was skipped, because
/// it has answered before or belongs to a known member.
type JoinResults = Vec<(SocketAddr, Option<Result<usize, RequestError>>)>;

/// The state that one round (a pass over all join addresses) hands to the next.
#[derive(Clone, Debug, Default)]
struct JoinProgress {
    /// Addresses that have answered a join, and that later rounds skip.
    answered: BTreeSet<SocketAddr>,
    /// The addresses that discovery programs have printed, by target. Cloud APIs have rate limits,
    /// so the programs run again only if this agent is alone or has lost its servers.
    printed: BTreeMap<String, Vec<SocketAddr>>,
    /// Number of passes over the join addresses since this agent lost its last live server.
    serverless_rounds: u32,
}

impl JoinProgress {
    /// Removes the addresses of failed members from `answered`, so that they are joined again.
    /// While no server is alive, it also drops the cached output of discovery programs, but only
    /// before retries 1, 2, 4, 8, 16, 24 and so on, because all clients then query the cloud's API
    /// at the same time.
    fn expire(&mut self, agent: &impl Join, is_serverless: bool) {
        self.answered = &(&self.answered - &agent.lost()) - &agent.lost_servers();
        if is_serverless {
            // Retry addresses of non-members too: they may be pruned servers or load balancers.
            let others = agent.others();
            let own = agent.own().addr;
            self.answered.retain(|addr| others.contains(addr) || *addr == own);
        }
        let rounds = if is_serverless { self.serverless_rounds.saturating_add(1) } else { 0 };
        if rounds.is_power_of_two() || (rounds > 0 && rounds.is_multiple_of(LONGEST_PAUSE)) {
            self.printed.clear();
        }
        self.serverless_rounds = rounds;
    }
}

#[derive(Debug, Default)]
struct Round {
    /// Number of successful joins.
    joined: usize,
    /// Whether one of the addresses belongs to this agent.
    found_self: bool,
    /// Whether the agent is leaving or has stopped.
    stopping: bool,
    /// The state to carry into the next pass over the join addresses.
    known: JoinProgress,
    /// The targets that failed, and why.
    failures: Vec<(String, String)>,
    /// The addresses that belong to another cluster.
    foreign: Vec<SocketAddr>,
    /// The addresses at which an agent has refused the join.
    refused: Vec<SocketAddr>,
}

impl Round {
    /// Whether a join may have failed only because the network or the other agent was not up yet.
    const fn was_too_early(&self) -> bool {
        self.failures.len() > self.refused.len() && !self.stopping
    }

    /// The addresses through which this agent should switch to another cluster, or none. If most
    /// join addresses (not counting `own`) belong to another cluster, returns those. Otherwise, if
    /// most addresses of the `lost_servers` now belong to another cluster, returns those.
    fn fallbacks(&self, own: SocketAddr, lost_servers: &BTreeSet<SocketAddr>) -> Vec<SocketAddr> {
        let answered = self.known.answered.iter().filter(|addr| **addr != own).count();
        if self.foreign.len() * 2 > answered + self.failures.len() {
            return self.foreign.clone();
        }
        let taken: Vec<SocketAddr> =
            lost_servers.iter().copied().filter(|addr| self.foreign.contains(addr)).collect();
        if taken.len() * 2 > lost_servers.len() { taken } else { Vec::new() }
    }
}

/// Runs `start_join`, then `retry_join`. Returns a reason if the agent must stop.
pub async fn run(
    agent: impl Join,
    start: Vec<JoinTarget>,
    mut retry: Vec<JoinTarget>,
    policy: RetryPolicy,
) -> Option<Stopped> {
    if !start.is_empty() {
        let r = round(&agent, &start, &JoinProgress::default()).await;
        if r.stopping {
            return None;
        }
        log_round(&format!("start_join{}", agent.suffix()), &r);
        if r.joined == 0 && !r.foreign.is_empty() {
            // The targets belong to another cluster. Keep retrying instead of stopping, because
            // this agent may find its own cluster again, or follow new servers later.
            retry.extend(start);
        } else if r.joined == 0 && !r.found_self {
            return Some(Stopped::StartJoinFailed { failures: r.failures });
        }
    }
    if retry.is_empty() { None } else { retry_rounds(&agent, &retry, policy).await }
}

async fn retry_rounds(
    agent: &impl Join,
    targets: &[JoinTarget],
    policy: RetryPolicy,
) -> Option<Stopped> {
    let mut attempts = 0_u32;
    let mut has_joined = false;
    let mut intervals = Backoff::doubling(1, LONGEST_PAUSE);
    let mut known = JoinProgress::default();
    let mut had_server = false;
    loop {
        let is_alone = agent.is_alone();
        if is_alone {
            known = JoinProgress::default();
            intervals.reset();
        }
        let r = round(agent, targets, &known).await;
        if r.stopping {
            return None;
        }
        // While other members are alive, failed joins are logged only along with a successful one.
        if is_alone || r.joined > 0 {
            log_round(&format!("retry_join{}", agent.suffix()), &r);
        }
        // The agent also counts as joined if another agent has joined it, or if `retry_join` names
        // only its own address.
        has_joined |= !agent.is_alone() || r.joined > 0 || (r.found_self && r.failures.is_empty());
        known = r.known.clone();
        if !has_joined {
            attempts = attempts.saturating_add(1);
            if policy.max > 0 && attempts >= policy.max {
                if r.found_self {
                    // Keep running: this agent is itself a join target, so the others will join it.
                    tracing::warn!(
                        rounds = %attempts,
                        "retry_join: giving up: rounds={attempts} (other agents can still join \
                         this one)"
                    );
                    return None;
                }
                return Some(Stopped::RetryJoinExhausted { attempts });
            }
            if r.failures.is_empty() {
                tracing::info!("retry_join: no other agent was found");
            }
            let wait = policy.interval;
            tracing::info!(?wait, "retry_join: trying again: wait={wait:?}");
        }
        had_server |= agent.lists_server();
        let mut is_serverless = || {
            had_server |= agent.lists_server();
            (had_server && !agent.lists_server()) || !agent.lost_servers().is_empty()
        };
        let next_round = Instant::now() + policy.interval;
        if r.was_too_early() && policy.interval > QUICK_RETRY {
            let attempts = retry_quickly(agent, targets, &mut known, r.refused.clone());
            let _ = timeout_at(next_round, attempts).await;
        }
        sleep_until(next_round).await;
        let pause = intervals.next_pause();
        let mut waited = 1_u32;
        let is_done = || r.failures.is_empty() && agent.lost().is_disjoint(&known.answered);
        while !agent.is_alone() && !is_serverless() && (waited < pause || is_done()) {
            sleep(policy.interval).await;
            waited = waited.saturating_add(1);
        }
        known.expire(agent, is_serverless());
    }
}

/// Retries the joins sooner than `retry_interval`, until the agent has found its cluster. These
/// attempts do not count for `retry_max`, and their failures are not logged. Addresses that have
/// `refused` a join are skipped.
async fn retry_quickly(
    agent: &impl Join,
    targets: &[JoinTarget],
    known: &mut JoinProgress,
    mut refused: Vec<SocketAddr>,
) {
    // The pause needs no limit, because the caller ends these attempts at the next round.
    let mut backoff = Backoff::doubling(QUICK_RETRY, Duration::MAX);
    loop {
        sleep(backoff.pause()).await;
        if !agent.is_searching() {
            return;
        }
        let mut skipped = known.clone();
        skipped.answered.extend(&refused);
        let r = round(agent, targets, &skipped).await;
        if r.joined > 0 {
            log_round(&format!("retry_join{}", agent.suffix()), &r);
        }
        refused.extend(&r.refused);
        *known = r.known.clone();
        known.answered.retain(|addr| !refused.contains(addr));
        if !r.was_too_early() {
            return;
        }
        // Back off if a discovery program has failed, because each retry calls a rate-limited API.
        if targets.iter().any(|t| t.source.is_program() && !known.printed.contains_key(&t.text)) {
            backoff.grow();
        }
    }
}

/// Keeps joining the agents that a rendezvous server lists. That server forgets addresses after a
/// minute and at a restart, so it is polled: often after a start or an error, and rarely later.
pub async fn meet(agent: impl Join, point: MeetingPoint) {
    let target = JoinTarget { text: point.to_string(), source: Source::Meeting(point) };
    let mut changed = Instant::now();
    let mut last = None;
    loop {
        // Join no address that is already in the member list. That includes failed members, because
        // gossip reconnects to them by itself.
        let answered = if agent.is_alone() { BTreeSet::new() } else { agent.others() };
        let is_new = answered.is_empty();
        let known = JoinProgress { answered, ..JoinProgress::default() };
        let r = round(&agent, slice::from_ref(&target), &known).await;
        if r.stopping {
            return;
        }
        let is_first = is_new && r.joined == 0 && r.failures.is_empty();
        let state = Some((is_first, r.failures.clone()));
        if r.joined > 0 || state != last {
            log_round("atlas_join", &r);
        }
        if state != last {
            if is_first {
                tracing::info!("atlas_join: no other agent has asked with this name and token yet");
            }
            changed = Instant::now();
            last = state;
        }
        let pause = (changed.elapsed() / 4).clamp(MEETING_PAUSE.0, MEETING_PAUSE.1);
        // Add jitter, so that agents that were started together do not poll together.
        let random = random::u32().unwrap_or_default() % 128;
        sleep(pause * (192 + random) / 256).await;
    }
}

fn log_round(setting: &str, r: &Round) {
    let others = r.failures.len().saturating_sub(LOGGED_FAILURES);
    if others > 0 {
        tracing::info!(
            %setting, count = %others,
            "{setting}: further addresses have failed as well: count={others}"
        );
    }
    for (target, why) in r.failures.iter().take(LOGGED_FAILURES) {
        if r.joined > 0 {
            tracing::info!(%setting, %target, error = %why, "{setting}: {target}: {why}");
        } else {
            tracing::warn!(%setting, %target, error = %why, "{setting}: {target}: {why}");
        }
    }
    if let count @ 1.. = r.joined {
        tracing::info!(%setting, %count, "{setting}: joined the cluster: contacted={count}");
    }
}

/// Makes one pass over the join targets: resolves each, and joins all of its addresses, except
/// those that have answered an earlier join.
async fn round(agent: &impl Join, targets: &[JoinTarget], known: &JoinProgress) -> Round {
    let mut out = Round::default();
    out.known.serverless_rounds = known.serverless_rounds;
    for some in targets.chunks(CONCURRENT_JOINS) {
        let mut tasks = JoinSet::new();
        for target in some {
            let agent = agent.clone();
            let target = target.clone();
            let known = known.clone();
            tasks.spawn(async move {
                let failure = |why: DiscoverError| (target.text.clone(), why.to_string());
                let found = addresses(&agent, &target, &known).await.map_err(failure)?;
                let printed = target.source.is_program().then(|| found.clone());
                Ok((target.text, printed, contact(&agent, found, &known.answered).await))
            });
        }
        while let Some(done) = tasks.join_next().await {
            match done.unwrap_or_else(|e| Err(("(a join)".to_owned(), e.to_string()))) {
                Ok((text, printed, results)) => {
                    add_results(&mut out, &text, results);
                    out.known.printed.extend(printed.map(|printed| (text, printed)));
                }
                Err(failure) => out.failures.push(failure),
            }
        }
    }
    let fallbacks = out.fallbacks(agent.own().addr, &agent.lost_servers());
    if !fallbacks.is_empty() {
        out.joined += usize::from(fall_back(agent, targets, &out.known, fallbacks).await);
    }
    out.failures.sort();
    if out.found_self && out.joined == 0 && out.failures.is_empty() {
        agent.found_only_itself();
    }
    let failure = match out.failures.first() {
        Some((_, why)) if out.joined == 0 && agent.is_alone() => Some(why.clone()),
        _ => None,
    };
    agent.looked(failure);
    out
}

/// Joins another cluster at one of the `foreign` addresses, if the targets still resolve to it. A
/// DNS name may have changed since the first attempt, leaving its old address to an unrelated
/// agent.
async fn fall_back(
    agent: &impl Join,
    targets: &[JoinTarget],
    known: &JoinProgress,
    foreign: Vec<SocketAddr>,
) -> bool {
    let mut listed = BTreeSet::new();
    for target in targets {
        listed.extend(addresses(agent, target, known).await.unwrap_or_default());
    }
    for addr in foreign.into_iter().filter(|addr| listed.contains(addr)).take(CONCURRENT_JOINS) {
        if agent.fall_back(addr).await.is_ok() {
            return true;
        }
    }
    false
}

async fn addresses(
    agent: &impl Join,
    target: &JoinTarget,
    known: &JoinProgress,
) -> Result<Vec<SocketAddr>, DiscoverError> {
    if let Some(printed) = known.printed.get(&target.text) {
        return Ok(printed.clone());
    }
    let found = target.source.addresses(&agent.own()).await;
    // While other members are alive, treat a discovery program's failure as an empty list. That
    // result is cached, so the program is not rerun at every retry.
    let is_excused = target.source.is_program() && !agent.is_alone();
    if is_excused { Ok(found.unwrap_or_default()) } else { found }
}

/// Joins each of the addresses, except for those that have answered an earlier join.
async fn contact(
    agent: &impl Join,
    mut addrs: Vec<SocketAddr>,
    answered: &BTreeSet<SocketAddr>,
) -> JoinResults {
    let mut results = Vec::new();
    let mut joins = JoinSet::new();
    if addrs.len() > CONCURRENT_JOINS {
        // Shuffle, so that the agents of a large cluster do not all join the same addresses first.
        addrs.sort_by_cached_key(|_| random::u32().unwrap_or_default());
    }
    let mut members = BTreeSet::new();
    for addr in addrs {
        if joins.len() == CONCURRENT_JOINS
            && let Some(Ok(done)) = joins.join_next().await
        {
            // A successful join brings the member list, and known members need no join.
            if matches!(done, (_, Some(Ok(_)))) {
                members = agent.others();
            }
            results.push(done);
        }
        if answered.contains(&addr) || members.contains(&addr) {
            results.push((addr, None));
        } else {
            let agent = agent.clone();
            joins.spawn(async move { (addr, Some(agent.join(addr).await)) });
        }
    }
    results.extend(joins.join_all().await);
    results
}

fn add_results(out: &mut Round, text: &str, results: JoinResults) {
    for (addr, result) in results {
        match result {
            None => {}
            Some(Ok(_)) => out.joined += 1,
            Some(Err(RequestError::Join(JoinError::Myself))) => out.found_self = true,
            Some(Err(
                RequestError::Stopped
                | RequestError::Command(CommandError::Leaving)
                | RequestError::Join(JoinError::Leaving),
            )) => out.stopping = true,
            Some(Err(e)) => {
                if e == RequestError::Join(JoinError::OtherCluster) {
                    out.foreign.push(addr);
                }
                // `Closed` is no refusal: a TCP proxy closes connections until the agent behind it
                // is up.
                use JoinError::{Closed, Stream, TimedOut};
                if !matches!(e, RequestError::Join(Stream(_) | TimedOut | Closed)) {
                    out.refused.push(addr);
                }
                let addr = addr.to_string();
                let why = if addr == text { e.to_string() } else { format!("{addr}: {e}") };
                out.failures.push((text.to_owned(), why));
                continue;
            }
        }
        out.known.answered.insert(addr);
    }
}

#[cfg(test)]
mod tests;

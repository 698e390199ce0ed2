//! Joins the configured addresses. `start_join` is tried once, and the agent stops if it fails.
//! `retry_join` is tried in rounds. Each round looks for addresses again and joins those that
//! have not answered yet: behind one of them may be a part of the cluster that nobody else knows.
//! Beside other members, the pauses between the rounds grow. When no other member is alive, all
//! addresses are tried again, and so is the address of a member that has failed. A client that has
//! lost all its servers looks for their replacements in every interval, even after they are pruned.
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
use quorate_core::{CommandError, JoinError, Role};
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

/// Number of targets joined at the same time, and of addresses of each of them.
const CONCURRENT_JOINS: usize = 16;

/// Number of failed addresses in the log of a round. A cloud can have thousands.
const LOGGED_FAILURES: usize = 20;

/// Longest pause between two rounds beside other members, in intervals of `retry_join`.
const LONGEST_PAUSE: u32 = 8;

/// Time between two attempts of an agent that reaches none of its join addresses.
const QUICK_RETRY: Duration = Duration::from_secs(1);

/// Shortest and longest time between two questions to a meeting point.
const MEETING_PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(10));

/// Agents to join, with their text in the configuration.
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

/// Leaves out the values of settings such as `secret_access_key`. The log has the rest.
fn without_secrets(text: &str) -> String {
    let hidden = |word: &str| match word.split_once('=') {
        Some((key, _)) if key.contains("secret") || key.contains("token") => format!("{key}=..."),
        _ => word.to_owned(),
    };
    text.split_whitespace().map(hidden).collect::<Vec<_>>().join(" ")
}

/// Whether the agent waits for others before it answers for all services. A cloud is no reason:
/// version 0.2 ignored it, and the program that asks it may not be allowed to.
pub fn awaits(start: &[JoinTarget], retry: &[JoinTarget]) -> bool {
    let is_cloud = |t: &JoinTarget| {
        t.text.split_whitespace().any(|word| matches!(word, "provider=aws" | "provider=gce"))
    };
    start.iter().chain(retry).any(|target| !is_cloud(target))
}

/// The services for which an agent answers others, because it looks for them itself.
pub fn mdns_services<'a>(targets: impl Iterator<Item = &'a JoinTarget>) -> Vec<Option<Name>> {
    let service =
        |t: &JoinTarget| if let Source::Mdns(s) = &t.source { Some(s.clone()) } else { None };
    targets.filter_map(service).collect()
}

/// The rounds of `retry_join`.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// Time between two rounds.
    pub interval: Duration,
    /// Maximum number of rounds. 0 means no limit.
    pub max: u32,
}

/// Joins an address. Tests replace the agent with a fake.
pub trait Join: Clone + Send + Sync + 'static {
    /// Joins the agent at `addr`. Returns the number of members learned.
    fn join(&self, addr: SocketAddr) -> impl Future<Output = Result<usize, RequestError>> + Send;

    /// The same, after most addresses have turned out to belong to another cluster.
    fn fall_back(
        &self,
        addr: SocketAddr,
    ) -> impl Future<Output = Result<usize, RequestError>> + Send;

    /// The addresses of failed members that no live one has.
    fn lost(&self) -> BTreeSet<SocketAddr>;

    /// The addresses of the servers, if none of them is alive.
    fn lost_servers(&self) -> BTreeSet<SocketAddr>;

    /// Whether a member in any state is a server.
    fn lists_server(&self) -> bool;

    /// What the agent tells of itself.
    fn own(&self) -> Own;

    /// The addresses of all other members.
    fn others(&self) -> BTreeSet<SocketAddr>;

    /// Whether the agent knows no other live member.
    fn is_alone(&self) -> bool;

    /// Whether the agent lacks its cluster, and should not wait for the next round to find it.
    fn is_searching(&self) -> bool {
        false
    }

    /// There is no other address than the agent's own.
    fn found_only_itself(&self);

    /// A round has ended. `why`: this agent has found nobody.
    fn looked(&self, _why: Option<String>) {}

    /// The end of the names of the settings, for the log.
    fn suffix(&self) -> &'static str {
        ""
    }
}

/// Whether a server is a cluster by itself. Others in its lists may be down for good.
pub const fn is_whole(role: Role) -> bool {
    matches!(role, Role::Server { expect: 1, .. } | Role::Server { bootstrap: true, .. })
}

/// The result for each address of a target. An address that needs no join has no result.
type JoinResults = Vec<(SocketAddr, Option<Result<usize, RequestError>>)>;

/// What earlier rounds have found out.
#[derive(Clone, Debug, Default)]
struct JoinProgress {
    /// Addresses that have answered.
    answered: BTreeSet<SocketAddr>,
    /// What programs have printed, by the text of their target. They may ask a cloud, which limits
    /// such questions, so they run again only if this agent is alone or has lost its servers.
    printed: BTreeMap<String, Vec<SocketAddr>>,
    /// Number of rounds since the last server was lost.
    serverless_rounds: u32,
}

impl JoinProgress {
    /// Forgets what has become stale. Programs run again in the rounds 1, 2, 4, 8, 16, 24 and so on
    /// without a server, because all clients of the cluster run them at that time.
    fn expire(&mut self, agent: &impl Join, is_serverless: bool) {
        self.answered = &(&self.answered - &agent.lost()) - &agent.lost_servers();
        if is_serverless {
            // An address of no member may be that of a pruned server, or of a load balancer.
            let (others, own) = (agent.others(), agent.own().addr);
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
    /// What is known now.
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

    /// The addresses of another cluster, if it has more than half of all, not counting the `own`.
    /// Otherwise, those of the `lost_servers`, if it has more than half of these.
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
            // This agent has a cluster, and may find it again or follow new servers later.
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
    let (mut attempts, mut has_joined, mut pause) = (0_u32, false, 1);
    let (mut known, mut had_server) = (JoinProgress::default(), false);
    loop {
        let is_alone = agent.is_alone();
        if is_alone {
            known = JoinProgress::default();
            pause = 1;
        }
        let r = round(agent, targets, &known).await;
        if r.stopping {
            return None;
        }
        // An address that never answered is no reason to worry while there are other members.
        if is_alone || r.joined > 0 {
            log_round(&format!("retry_join{}", agent.suffix()), &r);
        }
        // Other agents may have joined this one. If this agent is the only one in its own list,
        // there is no other agent to wait for.
        has_joined |= !agent.is_alone() || r.joined > 0 || (r.found_self && r.failures.is_empty());
        known = r.known.clone();
        if !has_joined {
            attempts = attempts.saturating_add(1);
            if policy.max > 0 && attempts >= policy.max {
                if r.found_self {
                    // The other agents have this one in their lists and will join it.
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
        let mut waited = 1_u32;
        let is_done = || r.failures.is_empty() && agent.lost().is_disjoint(&known.answered);
        while !agent.is_alone() && !is_serverless() && (waited < pause || is_done()) {
            sleep(policy.interval).await;
            waited = waited.saturating_add(1);
        }
        known.expire(agent, is_serverless());
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// Repeats a round until the agent has its cluster. These attempts do not count for `retry_max`,
/// and their failures are not logged. An agent that has `refused` the join is left alone.
async fn retry_quickly(
    agent: &impl Join,
    targets: &[JoinTarget],
    known: &mut JoinProgress,
    mut refused: Vec<SocketAddr>,
) {
    let mut pause = QUICK_RETRY;
    loop {
        sleep(pause).await;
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
        // A program that has failed runs again, and the cloud that it asks has a rate limit.
        if targets.iter().any(|t| t.source.is_program() && !known.printed.contains_key(&t.text)) {
            pause *= 2;
        }
    }
}

/// Joins the agents that a meeting point knows, as long as this one runs. Meeting points forget and
/// restart, so they are asked again and again: often after a start or an error, rarely later.
pub async fn meet(agent: impl Join, point: MeetingPoint) {
    let target = JoinTarget { text: point.to_string(), source: Source::Meeting(point) };
    let (mut changed, mut last) = (Instant::now(), None);
    loop {
        // The cluster itself looks for members that have failed.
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
            (changed, last) = (Instant::now(), state);
        }
        let pause = (changed.elapsed() / 4).clamp(MEETING_PAUSE.0, MEETING_PAUSE.1);
        // Agents that were started together spread their questions.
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

/// Tries to join all targets, except for the addresses that have answered. For a host name, each of
/// its addresses is tried.
async fn round(agent: &impl Join, targets: &[JoinTarget], known: &JoinProgress) -> Round {
    let mut out = Round::default();
    out.known.serverless_rounds = known.serverless_rounds;
    for some in targets.chunks(CONCURRENT_JOINS) {
        let mut tasks = JoinSet::new();
        for target in some {
            let (agent, target, known) = (agent.clone(), target.clone(), known.clone());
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
    let failure = out.failures.first().filter(|_| out.joined == 0 && agent.is_alone());
    agent.looked(failure.map(|(_, why)| why.clone()));
    out
}

/// Follows another cluster, if the targets still have its addresses. A name may have moved during
/// the round, and left its address to a stranger.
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
    // A program that fails beside other members is no reason to run it again and again.
    let is_excused = target.source.is_program() && !agent.is_alone();
    if is_excused { Ok(found.unwrap_or_default()) } else { found }
}

/// Joins the addresses, except for those that have answered.
async fn contact(
    agent: &impl Join,
    mut addrs: Vec<SocketAddr>,
    answered: &BTreeSet<SocketAddr>,
) -> JoinResults {
    let (mut results, mut joins) = (Vec::new(), JoinSet::new());
    if addrs.len() > CONCURRENT_JOINS {
        // Not all agents of a large cluster should begin with the same ones.
        addrs.sort_by_cached_key(|_| random::u32().unwrap_or_default());
    }
    let mut members = BTreeSet::new();
    for addr in addrs {
        if joins.len() == CONCURRENT_JOINS
            && let Some(Ok(done)) = joins.join_next().await
        {
            // The other agent has told which members there are. They need no join.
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
                // A proxy in front of an agent that is not up yet closes the connection.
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

//! The record of a run, and the invariants that hold at all times.
//!
//! # Invariants
//!
//! The module `conditions` says when a time bound applies, and which hosts are spared by a fault.
//!
//! - `not-linearizable`: The KV reads and writes of all HTTP clients are linearizable, also in the
//!   default mode.
//! - `written-twice`: A retried write is applied only once: each written value appears at one
//!   index, and `?cas=0` on a new key never returns `false`.
//! - `two-holders`: No two clients hold the lock while their sessions last.
//! - `stable-leader`: A leader keeps its Raft term until an operator transfers the leadership, or
//!   until its host is no longer spared. Overload, a slow disk and a fault of one follower cause no
//!   election. Time bound: 1 s for the transfer.
//! - `deleted-token`: Once an agent has refused a deleted token, the token never works there again,
//!   even after the agent has crashed.
//! - `quiet-log`: While the cluster has no fault, agents log no warning or error, except about
//!   health checks and a snapshot schedule that is set twice. While a server's WAN port is blocked,
//!   the only further warning is that of a refuted suspicion in the WAN pool. Scenarios with a
//!   second datacenter (`wan`), a clock step (`clock`) or a power failure between disk operations
//!   (`tear`) are exempt.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use tokio::task::AbortHandle;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    conditions::{Conditions, Migration},
    instances::{Instances, Maintenance},
    known::{KnownFailure, known_failures},
    scenario::Step,
};

/// The invariants that a long sweep must evaluate. The module that checks an invariant describes
/// it.
pub const INVARIANTS: [&str; 66] = [
    "foreign-instance",
    "empty-answer",
    "healthy-service",
    "stale-age",
    "shared-watch",
    "not-linearizable",
    "written-twice",
    "two-holders",
    "deleted-token",
    "catalog",
    "blocking-query",
    "registration",
    "no-leader",
    "voters",
    "acl",
    "intention",
    "certificate",
    "snapshot",
    "lost-write",
    "key-cas",
    "unavailable",
    "failover-time",
    "overload",
    "fair-share",
    "no-quorum",
    "stale-read",
    "key-ttl",
    "fencing-token",
    "session-stays",
    "session-ends",
    "lock-release",
    "stable-leader",
    "server-health",
    "instance",
    "external-node",
    "dead-instance",
    "stays-empty",
    "ttl-check",
    "lookup-fails",
    "query-index",
    "catalog-cas",
    "typed-record",
    "acl-decision",
    "acl-current",
    "acl-own-change",
    "acl-leader",
    "acl-monotonic",
    "acl-offline",
    "acl-expiry",
    "acl-replication",
    "acl-change",
    "acl-suggest",
    "mesh-denied",
    "mesh-stays",
    "mesh-connects",
    "mesh-choice",
    "mesh-failover",
    "mesh-ends",
    "leaf-renewed",
    "leaf-kept",
    "rest",
    "history",
    "journal-replay",
    "journal-entry",
    "cold-start",
    "quiet-log",
];

/// The prefixes of the log lines that an agent may write while nothing is wrong with the cluster.
const EXPECTED_LOGS: [&str; 3] = ["[INFO]", "[WARN] check critical", "[WARN] service critical"];
/// Part of the warning that a snapshot setting is set twice. It is expected in scenarios with the
/// feature `snapshots`, whose configuration file overrides the schedule from `quorate init`.
const SET_TWICE: &str = "has no effect: snapshots.";
/// For this long after an election, a candidate that stood at the same time may still take over.
const ELECTION_AFTERMATH: Duration = Duration::from_secs(2);

/// One entry in the trace of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Virtual time since the start of the run, not counting the time that `outage` steps skip.
    pub at: Duration,
    /// The name of the process or host that the event belongs to, or `world` for the simulator.
    pub source: String,
    /// A log line, a step, or what a client has seen.
    pub text: String,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:8.2}s {:6} {}", self.at.as_secs_f64(), self.source, self.text)
    }
}

/// A broken invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The name of the broken invariant: one of [`INVARIANTS`], `exit`, `operator`, `panic`, or an
    /// invariant that only scenarios with the feature `doctor`, `operator`, `journal`, `adopt`,
    /// `rekeying`, `datacenters` or `drills` check.
    pub invariant: &'static str,
    /// Describes the wrong behavior that was observed.
    pub message: String,
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The virtual duration of the run, not counting the time that `outage` steps skip.
    pub elapsed: Duration,
    /// A hash of everything that clients have seen and when, which shows whether two runs were
    /// identical. Log lines are left out: they name private keys, for which the crypto library
    /// `ring` takes its randomness from the kernel.
    pub hash: u64,
    /// The first failure, which ends the run.
    pub failure: Option<Failure>,
    /// The first occurrence of each failure that `tests/known-failures.txt` lists. The run goes on
    /// after such a failure, if it can.
    pub known: BTreeMap<KnownFailure, Failure>,
    /// Whether a run with the simulated operator has ended before its last step, for example
    /// because the expected state of the cluster could no longer be predicted.
    pub is_cut_short: bool,
    /// The steps that were applied, and the invariants that were checked.
    pub reached: BTreeSet<&'static str>,
    /// The trace of the run. Empty unless the caller of `run` has set `keeps_events`.
    pub events: Vec<Event>,
}

impl Outcome {
    /// The failure that ended the run, if any, followed by the known failures.
    pub fn all_failures(&self) -> impl Iterator<Item = &Failure> {
        self.failure.iter().chain(self.known.values())
    }
}

/// The versions of a KV key that clients have seen.
#[derive(Debug, Default)]
struct Register {
    values: BTreeMap<u64, String>,
    indexes: BTreeMap<String, u64>,
}

/// The state that all simulated clients share to check invariants: what was acknowledged, what they
/// have seen, and the outcome so far.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    pub(crate) outcome: Outcome,
    pub(crate) keeps_events: bool,
    pub(crate) expects_quiet_logs: bool,
    pub(crate) expects_stable_leader: bool,
    /// The highest Raft term for which a server of the first datacenter has logged a leader.
    term: u64,
    /// The host of that leader, and when it was elected. `None` once it is asked to hand over.
    pub(crate) leader: Option<(usize, Duration)>,
    pub(crate) migration: Migration,
    /// When each proxy last began to listen before the cluster had recovered from a fault, by the
    /// name of its process.
    pub(crate) listened_at: BTreeMap<String, Duration>,
    /// The hosts whose nodes an operator has ever put into maintenance mode.
    pub(crate) maintenance: BTreeMap<usize, Maintenance>,
    /// Whether the step `empty` has started the service `batch`.
    pub(crate) has_run_batch: bool,
    /// The log lines, each after the name of its process. `None` until a drill (a scripted test of
    /// one situation) begins to collect them.
    pub(crate) logs: Option<Vec<(String, String)>>,
    /// The agents that have announced in this tick that they restart within their process.
    pub(crate) restarts: Vec<String>,
    pub(crate) conditions: Conditions,
    /// The faults that `aim` steps, which hit the current Raft leader, have injected. They are
    /// recorded because the scenario does not show which host that was.
    pub(crate) leader_faults: Vec<Step>,
    /// The total time by which the simulator has fast-forwarded the monotonic clocks of all hosts.
    pub(crate) skipped: Duration,
    /// The total time for which `outage` steps have kept all hosts without power.
    pub(crate) outages: Duration,
    /// Whether any agent has been started since the cluster was ready.
    pub(crate) has_restarted: bool,
    /// When the Raft leadership was last transferred, either by an operator or by a leader that was
    /// partly cut off from the network.
    pub(crate) transferred_at: Duration,
    /// The tasks of the simulated clients. They are aborted before the idle cluster is measured.
    pub(crate) programs: Vec<AbortHandle>,
    pub(crate) instances: Instances,
    /// The last `LockIndex` that a holder of the clients' shared KV lock has read, and the number
    /// of snapshot restores (`epoch`) at that time.
    pub(crate) fencing_token: (u64, u32),
    /// The hosts whose disks were wiped, with one entry per wipe.
    emptied: Vec<usize>,
    /// The number of snapshot restores so far. A restore undoes later writes, so clients compare
    /// only results from the same epoch.
    pub(crate) epoch: u32,
    pub(crate) is_restoring: bool,
    registers: BTreeMap<String, Register>,
    /// The host whose client believes that it holds the shared lock, and until when.
    holder: Option<(usize, Duration)>,
    /// `None` until an operator begins to delete the `REVOCABLE` token. From then on, whether the
    /// deletion was acknowledged.
    pub(crate) revoked: Option<bool>,
    /// The hosts whose agents have refused the deleted token, and so must never accept it again.
    refusing: BTreeSet<usize>,
    /// Whether the scenario has only harmless steps, such as reloads and rolling upgrades, so that
    /// a service must never vanish from DNS.
    pub(crate) is_gentle: bool,
    /// Whether a member has a clone: an extra host has booted from a copy of that member's disk.
    pub(crate) has_clone: bool,
    /// Whether the last acknowledged intention lets `web` connect to `db`. `None` if a later write
    /// may have taken effect without an acknowledgement.
    pub(crate) is_allowed: Option<bool>,
    /// The hosts whose applications have switched from Consul to quorate in a live migration.
    pub(crate) moved: BTreeSet<usize>,
    /// Whether an operator has asked to finish the migration from Consul with `accept=catalog`, so
    /// that it may finish although the catalogs of Consul and quorate differ.
    pub(crate) accepts_catalog: bool,
    /// The new keys whose writes were acknowledged since the last restore.
    pub(crate) created: Vec<String>,
    /// The numbered KV keys that a client has written below `count/`: each number, and when its
    /// write was acknowledged.
    pub(crate) counted: Vec<(u64, Duration)>,
    /// Whether a token that expires was created.
    pub(crate) has_expiring_token: bool,
    /// For each host, whether the service `api` must be registered there. `None` if that is
    /// unknown, because the last registration or deregistration was not acknowledged.
    pub(crate) registered: BTreeMap<usize, Option<bool>>,
    /// For each host, the ports of the healthy instances in its latest blocking query result.
    pub(crate) watched: BTreeMap<usize, BTreeSet<u16>>,
}

impl Checks {
    pub(crate) fn log(&mut self, source: &str, text: String) {
        if self.keeps_events {
            self.outcome.events.push(Event {
                at: self.outcome.elapsed,
                source: source.into(),
                text,
            });
        }
    }

    /// Records a log line of a process, and checks that the agents of a healthy cluster do not
    /// warn.
    pub(crate) fn hear(&mut self, source: &str, line: String) {
        let is_expected = |start| line.starts_with(start);
        let is_agent = self.expects_quiet_logs && !source.contains('-');
        if is_agent && self.conditions.calm_since().is_some() {
            let holds = EXPECTED_LOGS.into_iter().any(is_expected)
                || line.contains(SET_TWICE)
                || self.conditions.explains(&line)
                || self.migration.explains(&line, self.now());
            self.check("quiet-log", holds, || {
                format!("nothing is wrong, but {source} logs {line}")
            });
        }
        if line.starts_with("[INFO] listening on") && self.conditions.calm_since().is_none() {
            self.listened_at.insert(source.into(), self.now());
        }
        // A leader whose gossip port is blocked serves until the others declare it failed, and then
        // hands over. Count that as a leadership transfer, because the new leader restarts TTLs.
        if line.contains("store leader elected") && !self.conditions.remark().is_empty() {
            self.transferred_at = self.now();
        }
        if line.starts_with("[INFO]") && line.contains(": the agent restarts with its") {
            self.restarts.push(source.into());
        }
        if self.expects_stable_leader {
            self.hear_election(&line);
        }
        if let Some(logs) = &mut self.logs {
            logs.push((source.into(), line.clone()));
        }
        self.log(source, line);
    }

    /// If a log line announces a new Raft term, checks that a fault has hit the previous leader.
    /// Polling for the leader would miss an election that the same server wins.
    fn hear_election(&mut self, line: &str) -> Option<()> {
        let (number, term) =
            line.strip_prefix("[INFO] store leader elected: n")?.split_once(" term=")?;
        let host = number.parse::<usize>().ok()? - 1;
        let term = term.parse().ok()?;
        if term <= self.term || !self.conditions.is_server(host) {
            return None;
        }
        self.term = term;
        let now = self.now();
        let (old, elected_at) = self.leader.replace((host, now))?;
        let is_spared = self.conditions.spared_since(old).is_some();
        self.check("stable-leader", !is_spared || now < elected_at + ELECTION_AFTERMATH, || {
            format!("n{number} is elected in term {term}, although the leader n{} works", old + 1)
        });
        Some(())
    }

    /// Adds something that a user has observed to the trace and to the hash of the run.
    pub(crate) fn see(&mut self, source: &str, text: String) {
        let seed = self.outcome.hash ^ self.outcome.elapsed.as_millis() as u64;
        self.outcome.hash = xxh3_64_with_seed(text.as_bytes(), seed);
        self.log(source, text);
    }

    /// Virtual time since the start, not counting the time that outages and clock jumps skip.
    pub(crate) const fn now(&self) -> Duration {
        self.outcome.elapsed
    }

    /// The time on the hosts' monotonic clocks, which includes clock jumps. TTLs are measured by
    /// it.
    pub(crate) fn monotonic(&self) -> Duration {
        self.outcome.elapsed + self.skipped
    }

    /// Since when the same leader has been available to the agent of `host`. Deadlines for the
    /// expiry of sessions and keys count from then, because a new leader restarts their timers.
    pub(crate) fn led_since(&self, host: usize) -> Option<Duration> {
        self.conditions.served_since(host).map(|since| since.max(self.transferred_at))
    }

    /// The time on a correct wall clock.
    pub(crate) fn true_time(&self) -> Duration {
        self.monotonic() + self.outages
    }

    /// Records that `invariant` was checked. If it does not hold, the run ends with the message
    /// from `why`, unless `tests/known-failures.txt` lists the failure.
    pub(crate) fn check(
        &mut self,
        invariant: &'static str,
        holds: bool,
        why: impl FnOnce() -> String,
    ) {
        self.outcome.reached.insert(invariant);
        if holds || self.outcome.failure.is_some() {
            return;
        }
        let failure = Failure { invariant, message: why() };
        let known = known_failures().find(|known| known.matches(invariant, &failure.message));
        let verdict = if known.is_some() { "KNOWN" } else { "FAIL" };
        self.log("world", format!("{verdict} {invariant}: {}", failure.message));
        match known {
            Some(known) => _ = self.outcome.known.entry(known).or_insert(failure),
            None => self.outcome.failure = Some(failure),
        }
    }

    /// The epoch (the number of restores) for a request that begins now. Returns `None` during a
    /// restore, when a response cannot be checked.
    pub(crate) const fn begin(&self) -> Option<u32> {
        if self.is_restoring { None } else { Some(self.epoch) }
    }

    pub(crate) fn begin_restore(&mut self) {
        self.epoch += 1;
        self.term = 0;
        self.leader = None;
        self.is_restoring = true;
        self.holder = None;
        self.registers.clear();
        self.created.clear();
        self.instances.restore();
    }

    /// Drops the expectations about the agent of a host that gets an empty disk.
    pub(crate) fn forget(&mut self, host: usize) {
        self.refusing.remove(&host);
        self.registered.remove(&host);
        self.instances.disk_is_lost(host);
        self.emptied.push(host);
    }

    pub(crate) fn lost_disks(&self, host: usize) -> usize {
        self.emptied.iter().filter(|emptied| **emptied == host).count()
    }

    /// The highest Raft index of the KV `key` that any finished request has seen. A request that
    /// begins now must not see a lower one.
    pub(crate) fn floor(&self, key: &str) -> u64 {
        self.registers.get(key).and_then(|r| r.values.keys().next_back().copied()).unwrap_or(0)
    }

    /// Checks a version of a key that a request has read or written.
    ///
    /// Each write has a unique value, and Raft indexes order all writes. The history is therefore
    /// linearizable if each value has one index, and no request sees an index below its `floor`,
    /// which comes from the requests that had finished when it began.
    pub(crate) fn version(&mut self, key: &str, index: u64, value: &str, floor: u64) {
        let register = self.registers.entry(key.into()).or_default();
        let first_index = *register.indexes.entry(value.into()).or_insert(index);
        let first_value = register.values.entry(index).or_insert_with(|| value.into()).clone();
        self.check("written-twice", first_index == index, || {
            format!("{key} has had the value {value} at the indexes {first_index} and {index}")
        });
        self.check("not-linearizable", index >= floor && first_value == value, || {
            format!("{key} is {value:?} at index {index}, after {first_value:?} and index {floor}")
        });
    }

    /// Records that the client on `host` holds the lock at least until `until`, and checks that no
    /// other client holds it.
    pub(crate) fn acquire(&mut self, host: usize, until: Duration) {
        let now = self.monotonic();
        if until > now {
            let other = self.holder.replace((host, until));
            let other = other.filter(|(holder, until)| *holder != host && *until > now);
            self.check("two-holders", other.is_none(), || {
                format!("n{} has got the lock of n{}", host + 1, other.map_or(0, |(n, _)| n + 1))
            });
        }
    }

    pub(crate) fn release(&mut self, host: usize) {
        self.holder.take_if(|(holder, _)| *holder == host);
    }

    /// Records whether an agent has accepted the `REVOCABLE` token. An agent that has refused the
    /// token after its deletion must never accept it again.
    pub(crate) fn token(&mut self, host: usize, works: bool, remark: &str) {
        // Rebuilt servers refuse every token until the snapshot is restored. After a restore, a
        // refusal therefore does not prove that an unacknowledged deletion has taken effect.
        let is_deleted =
            self.revoked.is_some_and(|is_acknowledged| is_acknowledged || self.epoch == 0);
        if is_deleted && !works {
            self.refusing.insert(host);
        }
        if self.refusing.contains(&host) {
            let why = || format!("it works again at n{}{remark}", host + 1);
            self.check("deleted-token", !works, why);
            // The run continues if this failure is in `tests/known-failures.txt`. Do not report
            // this agent again until it has refused the token once more.
            if works {
                self.refusing.remove(&host);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broken(history: impl FnOnce(&mut Checks)) -> Option<&'static str> {
        let mut checks = Checks::default();
        checks.version("k", 5, "a", 0);
        history(&mut checks);
        checks.outcome.failure.map(|failure| failure.invariant)
    }

    #[test]
    fn wrong_histories_break_their_invariants() {
        assert_eq!(broken(|c| c.version("k", 6, "b", c.floor("k"))), None);
        assert_eq!(broken(|c| c.version("k", 4, "b", c.floor("k"))), Some("not-linearizable"));
        assert_eq!(broken(|c| c.version("k", 5, "b", 0)), Some("not-linearizable"));
        assert_eq!(broken(|c| c.version("k", 7, "a", 0)), Some("written-twice"));
        let hold = |c: &mut Checks| (0..2).for_each(|host| c.acquire(host, Duration::MAX));
        assert_eq!(broken(hold), Some("two-holders"));
        let revive = |c: &mut Checks| {
            c.revoked = Some(true);
            [true, false, true].into_iter().for_each(|works| c.token(0, works, ""));
        };
        assert_eq!(broken(revive), Some("deleted-token"));
    }
}

//! The versions of something that the servers replicate to all agents, and which of them each agent
//! may still have. One client makes all changes, and repeats each one until it is acknowledged.

use std::time::Duration;

use tokio::time::sleep;

use super::User;
use crate::{checks::Checks, random::Random, scenario::Kind};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time in which clients find the server that `init -restore` has set up.
const NEW_CLUSTER_DELAY: Duration = Duration::from_secs(60);
/// An agent saves its replica within this time after a change, also on a slow disk.
pub(super) const SAVE_DELAY: Duration = Duration::from_secs(5);

/// What the simulator knows about one agent's local copy of the replicated state.
#[derive(Clone, Debug, Default)]
struct Replica {
    /// When the agent was started, and how far the clocks had jumped by then.
    process: Option<(Duration, Duration)>,
    /// When the agent was last seen running, not counting the time after a clock jump.
    ran_at: Duration,
    /// Lower bounds in rising order: from each time on, the replica has had at least this version.
    floors: Vec<(Duration, usize)>,
}

/// All versions of a replicated state, and the oldest one that each agent may still have. Version 0
/// is the state before the first change.
///
/// A running agent never goes back to an older version. A restart may take it back, but not behind
/// a version that it had for [`SAVE_DELAY`] before it stopped.
#[derive(Debug)]
pub(super) struct Versions<S> {
    states: Vec<S>,
    /// When each version was acknowledged. The latest version has no entry while its change is
    /// pending.
    acknowledged_at: Vec<Duration>,
    replicas: Vec<Replica>,
}

impl<S> Versions<S> {
    pub(super) fn new(first: S, hosts: usize) -> Self {
        let replicas = vec![Replica::default(); hosts];
        Self { states: vec![first], acknowledged_at: vec![Duration::ZERO], replicas }
    }

    /// The number of the newest version, whose change may not be acknowledged yet.
    pub(super) const fn latest(&self) -> usize {
        self.states.len() - 1
    }

    /// The state of `version` and of each later version, oldest first.
    pub(super) fn since(&self, version: usize) -> &[S] {
        &self.states[version..]
    }

    pub(super) fn last(&self) -> &S {
        &self.states[self.latest()]
    }

    /// Adds a version before its request is sent, because agents may have it before the
    /// acknowledgement.
    pub(super) fn propose(&mut self, state: S) {
        self.states.push(state);
    }

    pub(super) fn acknowledge(&mut self, now: Duration) {
        self.acknowledged_at.push(now);
        debug_assert!(self.acknowledged_at.len() <= self.states.len(), "no change was proposed");
    }

    /// The latest version that was acknowledged at or before `time`.
    pub(super) fn acknowledged(&self, time: Duration) -> usize {
        self.acknowledged_at.partition_point(|at| *at <= time) - 1
    }

    /// The oldest version that an agent may have, after a call of [`Self::observe`].
    pub(super) fn floor(&self, host: usize) -> usize {
        self.replicas.get(host).and_then(|r| r.floors.last()).map_or(0, |(_, version)| *version)
    }

    /// Records that the agent of `host` has at least `version`.
    pub(super) fn raise(&mut self, host: usize, version: usize, now: Duration) {
        if version > self.floor(host)
            && let Some(replica) = self.replicas.get_mut(host)
        {
            replica.floors.push((now, version));
        }
    }

    /// Notices restarted agents. Such an agent may have lost recent changes, so the oldest version
    /// that it may have goes back to the last one that it has certainly saved.
    pub(super) fn observe(&mut self, checks: &Checks) {
        for (host, replica) in self.replicas.iter_mut().enumerate() {
            let Some(started_at) = checks.conditions.started_at(host) else { continue };
            if replica.process.is_none_or(|(known, _)| known != started_at) {
                replica.floors.retain(|(at, _)| *at + SAVE_DELAY <= replica.ran_at);
                replica.process = Some((started_at, checks.skipped));
            }
            // Stop advancing `ran_at` after a clock jump, so that no later version counts as saved.
            // The jump makes a disk write look slow, so the agent postpones its next save for long.
            if replica.process == Some((started_at, checks.skipped)) {
                replica.ran_at = checks.now();
            }
        }
    }

    /// The version that an agent must have, if changes reach it within `bound`.
    pub(super) fn due(&self, checks: &Checks, host: usize, bound: Duration) -> usize {
        match checks.conditions.served_since(host) {
            Some(since) if since + bound <= checks.now() => {
                self.acknowledged(checks.now().saturating_sub(bound))
            }
            _ => 0,
        }
    }
}

impl User {
    /// Waits until no snapshot restore is under way, and all agents belong to the restored cluster.
    /// Returns the epoch: a number that stays the same until the next restore.
    pub(super) async fn next_epoch(&self) -> u32 {
        loop {
            let epoch = self.checks().begin();
            match epoch {
                Some(epoch) if self.scenario.has("invite") && self.has_had(Kind::Restore) => {
                    sleep(NEW_CLUSTER_DELAY).await;
                    if self.checks().begin() == Some(epoch) {
                        return epoch;
                    }
                }
                Some(epoch) => return epoch,
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until a restore begins.
    pub(super) async fn end_of_epoch(&self, epoch: u32) {
        while self.checks().begin() == Some(epoch) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks an invariant, unless a snapshot restore has begun since the caller obtained `epoch`.
    /// `why` runs while `Checks` is unlocked, so it may call `self.checks()`.
    pub(super) fn check_in(
        &self,
        epoch: u32,
        invariant: &'static str,
        holds: bool,
        why: impl FnOnce() -> String,
    ) {
        if self.checks().begin() == Some(epoch) {
            let why = if holds { String::new() } else { why() };
            self.checks().check(invariant, holds, || why);
        }
    }

    /// Whether the run has already reached a scenario step of this kind.
    pub(super) fn has_had(&self, kind: Kind) -> bool {
        self.checks().outcome.reached.contains(kind.form().0)
    }

    /// Whether every step so far that could affect `hosts` is harmless, or is one of `kinds`.
    pub(super) fn has_had_only(&self, hosts: &[usize], kinds: &[Kind]) -> bool {
        use Kind::{Expire, Heal, Intention, Register, Reload, Revoke, RotateKey, Toggle};
        let harmless = [
            Kind::Empty,
            Kind::Settle,
            Expire,
            Heal,
            Intention,
            Register,
            Reload,
            Revoke,
            RotateKey,
            Toggle,
        ];
        let leader_faults = self.checks().leader_faults.clone();
        let steps = self.scenario.steps.iter().filter(|step| self.has_had(step.kind));
        steps.chain(&leader_faults).all(|step| {
            let named = &[step.host, step.peer][..step.kind.form().1];
            let is_elsewhere = !named.is_empty() && !named.iter().any(|host| hosts.contains(host));
            is_elsewhere || harmless.contains(&step.kind) || kinds.contains(&step.kind)
        })
    }

    /// Whether the agent of a host still has all files that it has saved.
    pub(super) fn keeps_files(&self, host: usize) -> bool {
        use Kind::{Block, Crash, Cut, Isolate, Poweroff, Restart, Sever, Tear, Upgrade};
        let of_links = [Block, Cut, Isolate, Sever, Kind::Lose, Kind::Narrow, Kind::Forget];
        let others = [Crash, Poweroff, Restart, Tear, Upgrade, Kind::Outage, Kind::RotateCa];
        self.has_had_only(&[host], &[of_links, others].concat())
    }

    /// Whether the agent of `host` has reached a quorum of servers ever since `since`, and no link
    /// or port is blocked now.
    pub(super) fn is_fully_served(&self, host: usize, since: Duration) -> bool {
        let conditions = &self.checks().conditions;
        conditions.served_since(host).is_some_and(|at| at <= since)
            && conditions.remark().is_empty()
    }

    /// Picks the agent to send a change to: any in the first datacenter, but more often a server.
    pub(super) fn pick_agent(&self, random: &mut Random) -> usize {
        let hosts = random.pick(&[self.scenario.servers, self.scenario.primary()]);
        random.bits() as usize % hosts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conditions::{Conditions, HostState};

    #[test]
    fn a_restart_takes_back_only_what_was_not_saved() {
        let mut checks = Checks::default();
        checks.conditions = Conditions::new(1, 1);
        let mut versions = Versions::new((), 1);
        let mut at = |seconds: u64, started_at: u64, version: usize| {
            let now = Duration::from_secs(seconds);
            let started_at = Some(Duration::from_secs(started_at));
            checks.outcome.elapsed = now;
            let state = HostState { started_at, ..HostState::default() };
            checks.conditions.update(now, false, [state].into_iter());
            versions.observe(&checks);
            versions.raise(0, version, now);
            versions.floor(0)
        };
        assert_eq!([at(1, 0, 1), at(8, 0, 2), at(9, 0, 0), at(20, 19, 0)], [1, 2, 2, 1]);
    }
}

//! Judges which instance of `cache` the proxy of `web` chooses for each new connection.
//!
//! Without faults, all instances are judged. During the fault of one host, the instances on the
//! spared hosts still are, and an instance whose agent is dead must get no connection.
//!
//! # Invariants
//!
//! - `mesh-choice`: An instance in maintenance mode gets no connection. The other instances get
//!   connections in proportion to their weights, with a tolerance of one connection in eight.
//!   During a fault, this holds among the spared hosts. Time bound: 2 s; 3 s during a fault.
//! - `mesh-failover`: Once the agent of one instance is known to be dead, each new connection goes
//!   straight to the healthy instance, and takes at most 2 s. Time bound: 2 s more than
//!   `dead-instance`.

use std::{collections::BTreeMap, time::Duration};

use super::{AT_ONCE, Instance, Round};
use crate::{cluster::CACHE_WEIGHTS, instances::PROPAGATION, scenario::Kind};

/// Time after which a proxy stops avoiding an instance that it has failed to reach.
const PENALTY: Duration = Duration::from_secs(6);
/// Number of consecutive connections after which each instance's share of them is compared with its
/// load-balancing weight.
const SAMPLE: usize = 8;

/// An attempt to connect from `web` to `cache` that has just ended.
pub(super) struct Attempt<'a> {
    pub(super) began: Duration,
    /// The host of the instance that has answered.
    pub(super) instance: Option<usize>,
    /// For each host, the oldest version of the permissions that its proxies may have had.
    pub(super) floors: &'a [usize],
    /// Whether the cluster was calm all along, and the connection had to succeed.
    pub(super) is_calm: bool,
}

/// What the earlier attempts have shown.
#[derive(Default)]
pub(super) struct Choices {
    /// The instances of the latest consecutive connections for which all instances were steady.
    sample: Vec<usize>,
    /// When the last attempt ended that a proxy may have denied. The proxy of `web` then avoids
    /// that instance for a while.
    denied_at: Duration,
    /// For each host whose agent is dead, since when the agent of `web` must know that.
    missed_at: BTreeMap<usize, Duration>,
}

impl Instance {
    fn has_served_since(&self, time: Duration) -> bool {
        self.server.is_some()
            && !self.is_in_maintenance
            && self.was_reached
            && self.changed_at <= time
    }
}

impl Round<'_> {
    /// Checks that only healthy instances get connections, in proportion to their weights.
    pub(super) fn expect_choice(&self, choices: &mut Choices, attempt: &Attempt<'_>) {
        if !self.is_open_everywhere(attempt.floors) {
            choices.denied_at = self.now();
        }
        self.note_dead_agents(choices);
        self.expect_no_maintenance(attempt);
        self.expect_live_agent(choices, attempt);
        self.expect_weights(choices, attempt);
    }

    /// Since when no fault has hit the host of `web`, `host`, or the link between them, while at
    /// most one other host has had faults.
    fn spared_since(&self, host: usize) -> Option<Duration> {
        // `Conditions` does not know the steps of clocks in a cluster without TLS, but they affect
        // the certificates of the mesh.
        if self.user.has_had(Kind::Clock) {
            return None;
        }
        let conditions = &self.user.checks().conditions;
        let source = conditions.spared_since(self.source)?;
        let destination = conditions.spared_since(host)?;
        let link = conditions.linked_since(self.source, host)?;
        Some(source.max(destination).max(link))
    }

    /// Whether the instance on `host` has been spared, healthy and listening since `time`.
    fn is_steady_since(&self, host: usize, time: Duration) -> bool {
        self.spared_since(host).is_some_and(|since| since <= time)
            && self.instances.borrow()[host].has_served_since(time)
            && self.was_checked(host, time + AT_ONCE)
    }

    /// Whether nothing has happened to the cluster, the instances or the permissions for so long
    /// that the proxy of `web` has no reason to avoid any instance.
    fn is_all_quiet(&self, attempt: &Attempt<'_>) -> bool {
        let steady_from = attempt.began.saturating_sub(PENALTY);
        let calm = self.user.checks().conditions.calm_since();
        let version = self.versions.borrow().acknowledged(steady_from.saturating_sub(AT_ONCE));
        attempt.is_calm
            && calm.is_some_and(|since| since <= steady_from)
            && self.is_open_since(version)
            && self.instances.borrow().iter().all(|one| one.has_served_since(steady_from))
    }

    fn note_dead_agents(&self, choices: &mut Choices) {
        let checks = self.user.checks();
        for host in 0..self.instances.borrow().len() {
            let is_missed = checks.conditions.has_seen_exit(self.source, host)
                || checks.conditions.missed_since(self.source, host).is_some();
            if is_missed {
                choices.missed_at.entry(host).or_insert(checks.now());
            } else {
                choices.missed_at.remove(&host);
            }
        }
    }

    fn expect_no_maintenance(&self, attempt: &Attempt<'_>) {
        let Some(host) = attempt.instance else { return };
        let instance = &self.instances.borrow()[host];
        let known_at = if attempt.is_calm {
            instance.changed_at + AT_ONCE
        } else {
            let Some(spared) = self.spared_since(host) else { return };
            instance.changed_at.max(spared) + PROPAGATION
        };
        let is_hidden = instance.is_in_maintenance && known_at <= attempt.began;
        self.check("mesh-choice", !is_hidden, || format!("n{} is in maintenance", host + 1));
    }

    /// Checks that the connection goes straight to a steady instance if the agent of the other one
    /// is dead. An attempt at a host without power would show as a delay of five seconds.
    fn expect_live_agent(&self, choices: &Choices, attempt: &Attempt<'_>) {
        for (dead, missed_at) in &choices.missed_at {
            let count = self.instances.borrow().len();
            let Some(live) = (0..count).find(|host| host != dead) else { continue };
            let is_due = *missed_at + AT_ONCE <= attempt.began
                && self.is_steady_since(live, attempt.began.saturating_sub(PROPAGATION))
                && self.is_open_since(attempt.floors[self.source].min(attempt.floors[live]));
            if !is_due {
                continue;
            }
            let time = self.now() - attempt.began;
            self.check("mesh-failover", attempt.instance == Some(live) && time <= AT_ONCE, || {
                let reached = attempt.instance.map_or("no host".into(), |n| format!("n{}", n + 1));
                format!("n{} is dead, and a connection reaches {reached} after {time:?}", dead + 1)
            });
        }
    }

    fn expect_weights(&self, choices: &mut Choices, attempt: &Attempt<'_>) {
        let count = self.instances.borrow().len();
        let steady_from = attempt.began.saturating_sub(PENALTY);
        let are_spared = choices.denied_at <= steady_from
            && (0..count).all(|host| self.is_steady_since(host, steady_from));
        let are_steady = are_spared || self.is_all_quiet(attempt);
        if !are_steady {
            return choices.sample.clear();
        }
        let Some(instance) = attempt.instance else {
            return choices.sample.clear();
        };
        choices.sample.push(instance);
        if choices.sample.len() < SAMPLE {
            return;
        }
        let mut counts = vec![0_u64; count];
        for host in choices.sample.drain(..) {
            counts[host] += 1;
        }
        let total: u64 = CACHE_WEIGHTS[..count].iter().sum();
        let is_fair = |(connections, weight): (&u64, u64)| {
            connections.abs_diff(SAMPLE as u64 * weight / total) <= 1
        };
        self.check("mesh-choice", counts.iter().zip(CACHE_WEIGHTS).all(is_fair), || {
            format!("the weights {CACHE_WEIGHTS:?} give the connections {counts:?}")
        });
    }
}

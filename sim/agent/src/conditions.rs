//! Tracks the true state of the cluster, to tell when the manual's time bounds apply.
//!
//! A request may fail or be slow during a fault, and for a while after it. Each change of a host
//! therefore sets a deadline by which the cluster must have adapted. A client checks a time bound
//! only if the deadlines of all hosts involved had passed before its request began. Until then, the
//! bounds of `incident` apply.
//!
//! # When the time bounds are suspended
//!
//! - For 6 s after an agent or host dies or starts, an agent freezes or continues, a link or port
//!   is blocked, or a burst of writes ends.
//! - For 15 s after a link is repaired, an address changes, a disk fills, gets space or is fast
//!   again, an agent was told to stop, the clocks jump, or a snapshot is restored.
//! - Until 15 s after a client has fetched a gossip key that was replaced in its absence. It has
//!   60 s to fetch the key, once it reaches the servers again.
//! - For 60 s after the cluster is rebuilt from a snapshot with `quorate init -restore`.
//!
//! The others have 15 s instead of 6 s to notice the death of an agent that has run for less than
//! 2.5 s, because it may not have sent a heartbeat yet.
//!
//! Time bounds are not checked on a host with packet loss, a small MTU or a slow disk, or with TLS
//! and a clock that is wrong by more than a minute. A burst of writes suspends those that need the
//! servers. A limited bandwidth suspends none. Invariants without a time bound hold at all times.
//!
//! # Terms
//!
//! - An agent has *full service* if it reaches a server that is part of a quorum, and at most one
//!   link or port is blocked.
//! - A cluster is *calm* if it has no fault at all.
//! - If faults hit only one host of a calm cluster, and leave a quorum, all other hosts are
//!   *spared*.

mod incident;
mod migration;

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use crate::{
    instances::PROPAGATION,
    network::{Faults, TICK},
};
use incident::Incident;
pub(crate) use migration::{CONSUL_DELAY, Migration};

/// Time within which the other agents must notice that an agent has stopped or started, and elect a
/// new leader if necessary.
pub(crate) const DETECTION: Duration = Duration::from_secs(6);
/// Time in which an agent that is reachable again has caught up.
pub(crate) const RECOVERY: Duration = Duration::from_secs(15);
/// Time in which a new agent has joined, has found its observers, and has sent a first heartbeat.
const FIRST_HEARTBEAT: Duration = Duration::from_millis(2500);
/// An agent that is down for less than this is back before its sessions end.
const SHORT_ABSENCE: Duration = Duration::from_secs(4);
/// Time in which a client that is reachable again has fetched a gossip key that it has missed.
const KEY_FETCH: Duration = Duration::from_secs(60);
/// If several hosts stop answering within this time of each other, agents suspect a partition. For
/// [`GROUP_PATIENCE`], a lookup may then return those hosts' service instances if it finds no
/// others.
const GROUP_WINDOW: Duration = Duration::from_secs(10);
const GROUP_PATIENCE: Duration = Duration::from_secs(30);
const WAN_PORT: u16 = 8302;

/// The true state of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostState {
    /// When the host's agent was started or continued. `None` if the agent does not run, is frozen,
    /// or was told to exit.
    pub(crate) started_at: Option<Duration>,
    /// Whether the agent is frozen. Other agents wait much longer for it than for a dead one.
    pub(crate) is_frozen: bool,
    pub(crate) has_slow_disk: bool,
    /// Whether the agent was told to exit but still runs. Other agents then expect it to restart.
    pub(crate) is_stopping: bool,
    pub(crate) address: Option<IpAddr>,
    pub(crate) faults: Faults,
    pub(crate) is_full: bool,
    /// Whether the host's clock is so wrong that it rejects valid certificates.
    pub(crate) has_wrong_clock: bool,
    /// Whether the agent has missed the beginning of a rekeying, and no server runs to tell it. It
    /// still checks gossip with the former authority.
    pub(crate) misses_rekeying: bool,
    /// Whether the agent encrypts with a gossip key that the servers have dropped.
    pub(crate) has_old_key: bool,
}

impl HostState {
    const fn is_up(&self) -> bool {
        self.started_at.is_some() && self.address.is_some()
    }

    /// Whether the host has a fault under which the manual promises no time bound.
    const fn is_degraded(&self) -> bool {
        self.has_bad_link() || self.has_slow_disk
    }

    /// Whether some of the host's packets, signatures or TLS handshakes fail.
    const fn has_bad_link(&self) -> bool {
        self.faults.loss_percent > 0
            || self.faults.has_small_mtu
            || self.has_wrong_clock
            || self.misses_rekeying
    }

    /// The time that the cluster may need for a change from this state to another one.
    fn time_to_settle(&self, next: &Self) -> Duration {
        let rest = |state: &Self| Self {
            started_at: None,
            is_frozen: false,
            faults: Faults::default(),
            ..state.clone()
        };
        let is_repaired = self.faults != next.faults && self.faults != Faults::default();
        if rest(self) == rest(next) && !is_repaired { DETECTION } else { RECOVERY }
    }

    fn blocks_a_port(&self) -> bool {
        self.faults.blocked_port.is_some_and(|port| port != WAN_PORT)
    }
}

/// The true state of the hosts of the first datacenter.
///
/// Each `*_since` method returns the time since which a guarantee has applied without a break, or
/// `None` if it does not apply now. The guarantee covers requests that began after that time.
#[derive(Debug, Default)]
pub(crate) struct Conditions {
    servers: usize,
    hosts: Vec<HostState>,
    /// When the cluster must have coped with the last change of each host.
    settles_at: Vec<Duration>,
    /// For each host whose agent has died before its first heartbeat, when the regular probes must
    /// have found that out.
    probed_at: Vec<Duration>,
    /// For each host, the time from which the leader must consider it healthy, and so must not
    /// invalidate its sessions.
    healthy_from: Vec<Duration>,
    /// When each host must have the gossip key, if it was replaced during the host's last absence.
    key_due_at: Vec<Duration>,
    /// Each agent's total downtime since it last ran past its deadline in `settles_at`.
    down_for: Vec<Duration>,
    /// When each host was last down, or had a network fault.
    troubled_at: Vec<Option<Duration>>,
    /// The pairs `(asked, owner)` of hosts in which the agent of `asked` must know that the
    /// services of `owner` are up. See [`Conditions::is_known_healthy`].
    known_healthy: BTreeSet<(usize, usize)>,
    /// The last time at which a port, or the traffic between a pair of hosts, was blocked.
    blocked_at: Option<Duration>,
    /// When the servers must have worked off the last burst of writes.
    overloaded_until: Duration,
    /// `None` if the faults since the cluster was last calm are too many or too intricate.
    incident: Option<Incident>,
    /// The host of a calm cluster whose agent the latest step has killed, and when.
    crash: Option<(usize, Duration)>,
    /// The last time at which any server had a process.
    server_ran_at: Option<Duration>,
    now: Duration,
    /// Whether no time bound applies for now, because a snapshot is being restored or a second host
    /// runs from a copy of a member's disk.
    is_suspended: bool,
}

impl Conditions {
    pub(crate) fn new(servers: usize, hosts: usize) -> Self {
        Self {
            servers,
            hosts: vec![HostState::default(); hosts],
            settles_at: vec![RECOVERY; hosts],
            probed_at: vec![Duration::ZERO; hosts],
            healthy_from: vec![RECOVERY; hosts],
            key_due_at: vec![Duration::ZERO; hosts],
            troubled_at: vec![None; hosts],
            down_for: vec![Duration::ZERO; hosts],
            ..Self::default()
        }
    }

    /// Records the current state of all hosts, and updates the deadlines. Called once per tick.
    pub(crate) fn update(
        &mut self,
        now: Duration,
        is_suspended: bool,
        states: impl Iterator<Item = HostState>,
    ) {
        self.now = now;
        if std::mem::replace(&mut self.is_suspended, is_suspended) {
            self.disturb_all();
        }
        let mut has_changed = false;
        for (host, mut state) in states.enumerate() {
            // An old key excuses only a host that may count as failed, and only for a time.
            state.has_old_key &= now < self.healthy_from[host].min(self.key_due_at[host]);
            let old = &self.hosts[host];
            if state != *old {
                self.settles_at[host] = self.settles_at[host].max(now + old.time_to_settle(&state));
                if old.started_at.is_some() && state.started_at.is_none() {
                    let is_new = old.started_at.is_some_and(|at| now < at + FIRST_HEARTBEAT);
                    self.probed_at[host] = if is_new { now + RECOVERY } else { now };
                }
                if state.address != old.address {
                    self.healthy_from[host] = now + RECOVERY;
                }
                if state.address != old.address || state.started_at != old.started_at {
                    self.known_healthy.retain(|(_, owner)| *owner != host);
                }
                self.extend_incident(host, &state);
                self.hosts[host] = state;
                has_changed = true;
            }
        }
        let runs = |s: &HostState| s.started_at.is_some() || s.is_stopping || s.is_frozen;
        if self.hosts[..self.servers].iter().any(runs) {
            self.server_ran_at = Some(now);
        }
        if self.partial_faults() > 0 {
            self.blocked_at = Some(now);
        }
        for host in 0..self.hosts.len() {
            if !self.hosts[host].is_up() || self.hosts[host].faults != Faults::default() {
                self.troubled_at[host] = Some(now);
            }
            self.down_for[host] = match self.hosts[host].started_at {
                None => self.down_for[host] + TICK,
                Some(_) if self.settles_at[host] <= now => Duration::ZERO,
                Some(_) => self.down_for[host],
            };
            let is_absent = self.down_for[host] > SHORT_ABSENCE || !self.is_heard(host);
            if is_absent {
                self.key_due_at[host] = now + KEY_FETCH;
            }
            if is_absent || self.hosts[host].has_old_key {
                self.healthy_from[host] = now + RECOVERY;
            }
        }
        // The rest can change only when a host changes or a deadline passes, so skip the work in
        // all other ticks.
        if has_changed || self.settles_at.contains(&now) || self.overloaded_until == now {
            self.close_incident();
            self.update_known_healthy();
        }
    }

    fn update_known_healthy(&mut self) {
        let hosts = 0..self.hosts.len();
        let is_calm = self.calm_since().is_some();
        for owner in hosts.clone() {
            let reaches_all = hosts.clone().all(|host| self.passes(owner, host));
            let is_healthy = self.hosts[owner].is_up()
                && self.is_heard(owner)
                && (reaches_all || self.hears_quorum(owner));
            if !is_healthy {
                self.known_healthy.retain(|(_, known)| *known != owner);
            } else if is_calm {
                self.known_healthy.extend(hosts.clone().map(|asked| (asked, owner)));
            }
        }
    }

    /// Whether the agent on the host `asked` has once known the services of `owner`, and the agent
    /// of `owner` has run and reached a majority of the servers ever since. What has happened to
    /// `asked` in the meantime does not matter.
    pub(crate) fn is_known_healthy(&self, asked: usize, owner: usize) -> bool {
        self.known_healthy.contains(&(asked, owner))
    }

    /// Whether the agent of `host` may list the service instances of the dead host `gone` if it
    /// finds no others. It may if it has reason to suspect a partition: it reaches no majority of
    /// the servers, or `gone` has recently stopped answering together with another host.
    pub(crate) fn may_presume_alive(&self, host: usize, gone: usize) -> bool {
        let noticed_at = self.settles_at[gone];
        let has_joined_it = |other: usize| {
            other != gone
                && self.troubled_at[other]
                    .is_some_and(|at| at + GROUP_WINDOW + DETECTION >= noticed_at)
        };
        let is_in_group =
            self.now < noticed_at + GROUP_PATIENCE && (0..self.hosts.len()).any(has_joined_it);
        !self.hears_quorum(host) || is_in_group
    }

    /// Whether the agent of `host` can exchange packets with a majority of the servers.
    fn hears_quorum(&self, host: usize) -> bool {
        let linked = (0..self.servers).filter(|server| self.are_linked(host, *server));
        2 * linked.count() > self.servers
    }

    /// Whether the packets of a host would reliably reach a majority of the servers.
    fn is_heard(&self, host: usize) -> bool {
        let servers = 0..self.servers;
        let state = &self.hosts[host];
        let reached = servers.clone().filter(|server| self.passes(host, *server)).count();
        2 * reached > self.servers
            && !(state.is_full || state.blocks_a_port() || state.address.is_none())
            && !servers.chain([host]).any(|one| self.hosts[one].is_degraded())
            && self.partial_faults() <= 1
    }

    /// Gives a host time to recover from a fault that `HostState` does not show, such as lost
    /// connections.
    pub(crate) fn disturb(&mut self, host: usize) {
        if let Some(at) = self.settles_at.get_mut(host) {
            self.incident = None;
            *at = (self.now + RECOVERY).max(*at);
        }
    }

    pub(crate) fn disturb_all(&mut self) {
        self.disturb_all_for(RECOVERY);
    }

    pub(crate) fn disturb_all_for(&mut self, time: Duration) {
        self.incident = None;
        self.known_healthy.clear();
        for at in self.settles_at.iter_mut().chain(&mut self.healthy_from) {
            *at = (self.now + time).max(*at);
        }
    }

    /// Notes the start or the end of a burst of writes, which may slow all requests to the servers.
    pub(crate) fn set_overloaded(&mut self, is_overloaded: bool) {
        self.overloaded_until = if is_overloaded { Duration::MAX } else { self.now + DETECTION };
    }

    /// Whether the cluster has had servers, but none has run since `time`.
    pub(crate) fn has_lacked_servers_since(&self, time: Duration) -> bool {
        self.server_ran_at.is_some_and(|at| at < time)
    }

    /// Brings forward the times by which the cluster must have recovered from each host's faults,
    /// because it was just seen to be healthy. Only the latest catalog changes still need time to
    /// spread.
    pub(crate) fn settle(&mut self) {
        self.settles_at.iter_mut().for_each(|at| *at = (self.now + PROPAGATION).min(*at));
        self.healthy_from.iter_mut().for_each(|at| *at = self.now.min(*at));
        self.down_for.fill(Duration::ZERO);
        self.overloaded_until = self.overloaded_until.min(self.now + PROPAGATION);
    }

    /// Like [`Self::since`], for a guarantee that also needs servers which are not overloaded.
    fn unloaded_since(&self, hosts: impl IntoIterator<Item = usize>) -> Option<Duration> {
        let latest = self.since(hosts)?.max(self.overloaded_until);
        (latest <= self.now).then_some(latest)
    }

    fn since(&self, hosts: impl IntoIterator<Item = usize>) -> Option<Duration> {
        let latest = hosts.into_iter().map(|host| self.settles_at[host]).max()?;
        (latest <= self.now && !self.is_suspended).then_some(latest)
    }

    fn is_cut(&self, from: usize, to: usize) -> bool {
        self.hosts[from].faults.cuts.iter().any(|(peer, _)| *peer == to)
    }

    /// Whether all packets between two hosts pass.
    fn passes(&self, a: usize, b: usize) -> bool {
        let first = &self.hosts[a];
        let second = &self.hosts[b];
        let is_open = |host: &HostState| !host.is_degraded() && !host.blocks_a_port();
        a == b
            || first.faults.side == second.faults.side
                && first.faults.firewall.is_some() == second.faults.firewall.is_some()
                && is_open(first)
                && is_open(second)
                && !self.is_cut(a, b)
                && !self.is_cut(b, a)
    }

    fn are_linked(&self, a: usize, b: usize) -> bool {
        let first = &self.hosts[a];
        let second = &self.hosts[b];
        let share_a_key = first.has_old_key == second.has_old_key;
        first.is_up() && second.is_up() && share_a_key && self.passes(a, b)
    }

    /// Number of blocked ports, and of pairs of hosts with a cut link.
    fn partial_faults(&self) -> usize {
        let all = 0..self.hosts.len();
        let pairs = all.clone().flat_map(|a| (0..a).map(move |b| (a, b)));
        let cuts = pairs.filter(|(a, b)| self.is_cut(*a, *b) || self.is_cut(*b, *a)).count();
        cuts + all.filter(|host| self.hosts[*host].blocks_a_port()).count()
    }

    /// Whether a log line reports a suspicion in the WAN pool while a server's WAN port is blocked.
    /// That fault suspends no time bound, so the cluster still counts as calm.
    pub(crate) fn explains(&self, line: &str) -> bool {
        let is_blocked = |host: &HostState| host.faults.blocked_port == Some(WAN_PORT);
        line.starts_with("[WARN] suspicion of this agent refuted: by=")
            && line.contains(".dc1 ")
            && self.hosts[..self.servers].iter().any(is_blocked)
    }

    /// A suffix for failure messages that says that a link or port is blocked now, or an empty
    /// string. `tests/known-failures.txt` can match this text.
    pub(crate) fn remark(&self) -> &'static str {
        self.remark_since(self.now)
    }

    /// Like [`Self::remark`], but for a link or port that was blocked at any time after `since`.
    pub(crate) fn remark_since(&self, since: Duration) -> &'static str {
        let is_blocked = self.blocked_at.is_some_and(|at| at >= since);
        if is_blocked { ", while one link or port is blocked" } else { "" }
    }

    /// Since when the node of `host` has been healthy, so that no leader may end its sessions.
    pub(crate) fn healthy_since(&self, host: usize) -> Option<Duration> {
        self.healthy_from.get(host).copied().filter(|at| *at <= self.now && !self.is_suspended)
    }

    pub(crate) const fn is_server(&self, host: usize) -> bool {
        host < self.servers
    }

    /// When the agent that runs now was started.
    pub(crate) fn started_at(&self, host: usize) -> Option<Duration> {
        self.hosts.get(host)?.started_at
    }

    /// Since when each of two agents must have the catalog records of the other one.
    pub(crate) fn linked_since(&self, a: usize, b: usize) -> Option<Duration> {
        let works = |host: usize| {
            self.hosts.get(host).is_some_and(|state| !state.is_full && !state.has_slow_disk)
        };
        if !works(a) || !works(b) || !self.are_linked(a, b) {
            return None;
        }
        self.since([a, b])
    }

    /// Since when the agent of `host` must have detected that the agent of `gone` does not run.
    pub(crate) fn missed_since(&self, host: usize, gone: usize) -> Option<Duration> {
        let is_sound = self.hosts.iter().all(|state| !state.is_degraded());
        let HostState { started_at, is_stopping, is_frozen, .. } = self.hosts.get(gone)?;
        let is_gone =
            started_at.is_none() && !is_stopping && !is_frozen && self.partial_faults() == 0;
        if !is_sound || !is_gone {
            return None;
        }
        self.linked_since(host, host)?;
        // Require that `host` reaches another agent. Otherwise nobody confirms its SWIM suspicion
        // of `gone`, and failure detection takes longer than `DETECTION`.
        (0..self.hosts.len())
            .filter(|other| *other != host)
            .find_map(|o| self.linked_since(host, o))?;
        let latest = self.since(0..self.hosts.len())?.max(self.probed_at[gone]);
        (latest <= self.now).then_some(latest)
    }

    /// Since when all requests to the agent of `host` must succeed: it reaches a server that is
    /// part of a quorum, and at most one port or one path between two hosts is blocked.
    pub(crate) fn served_since(&self, host: usize) -> Option<Duration> {
        self.linked_since(host, host)?;
        let servers = 0..self.servers;
        let works = |server: &usize| !self.hosts[*server].is_full;
        let has_quorum = |server: &usize| {
            let peers = servers.clone().filter(works).filter(|s| self.are_linked(*server, *s));
            2 * peers.count() > self.servers
        };
        let mut reached = servers.clone().filter(works).filter(|s| self.are_linked(host, *s));
        let is_served = self.partial_faults() <= 1
            && !self.hosts[host].blocks_a_port()
            && !servers.clone().any(|server| self.hosts[server].is_degraded())
            && reached.any(|server| has_quorum(&server));
        if !is_served {
            return None;
        }
        self.unloaded_since(servers.chain([host]))
    }

    /// Since when the agent of `host` has reached every running server, with or without a quorum.
    /// `None` if it does not now, or no server runs.
    pub(crate) fn reaches_server_since(&self, host: usize) -> Option<Duration> {
        self.linked_since(host, host)?;
        let running = (0..self.servers).filter(|server| self.hosts[*server].started_at.is_some());
        let is_reached = |server| self.linked_since(host, server).is_some();
        let reaches_all = running.clone().next().is_some() && running.clone().all(is_reached);
        if !reaches_all {
            return None;
        }
        self.since((0..self.servers).chain([host]))
    }

    /// Since when an agent must know that half of the servers or more are dead.
    pub(crate) fn lacks_quorum_since(&self, host: usize) -> Option<Duration> {
        let dead = (0..self.servers).filter_map(|server| self.missed_since(host, server));
        if 2 * dead.clone().count() < self.servers {
            return None;
        }
        dead.max()
    }

    /// Since when all agents have been up, connected and recovered from earlier faults. `None` if
    /// they are not now.
    pub(crate) fn calm_since(&self) -> Option<Duration> {
        let all = 0..self.hosts.len();
        let is_calm = self.partial_faults() == 0
            && all.clone().all(|host| self.linked_since(0, host).is_some());
        if !is_calm {
            return None;
        }
        self.unloaded_since(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The conditions of three servers and a client, `time` after `change` hit the healthy cluster.
    fn after(time: Duration, change: impl FnOnce(&mut [HostState])) -> Conditions {
        let address = Some([10, 0, 0, 1].into());
        let up = HostState { started_at: Some(Duration::ZERO), address, ..HostState::default() };
        let mut states = vec![up; 4];
        let mut conditions = Conditions::new(3, 4);
        conditions.update(Duration::ZERO, false, states.iter().cloned());
        change(&mut states);
        for now in [RECOVERY, RECOVERY + time] {
            conditions.update(now, false, states.iter().cloned());
        }
        conditions
    }

    #[test]
    fn other_hosts_are_spared_from_the_first_moment_of_a_single_fault() {
        let spared = |change: fn(&mut [HostState])| {
            let mut conditions = after(Duration::ZERO, |_| {});
            let mut states = conditions.hosts.clone();
            change(&mut states);
            conditions.update(RECOVERY + TICK, false, states.into_iter());
            Vec::from_iter((0..4).filter(|host| conditions.spared_since(*host).is_some()))
        };
        assert_eq!(spared(|hosts| hosts[0].started_at = None), [1, 2, 3]);
        assert_eq!(spared(|hosts| hosts[0].has_slow_disk = true), [0, 1, 2, 3]);
        assert!(spared(|hosts| hosts[0].faults.loss_percent = 5).is_empty());
        assert!(spared(|hosts| hosts[..2].iter_mut().for_each(|h| h.is_full = true)).is_empty());
    }

    #[test]
    fn an_old_gossip_key_excuses_only_a_host_that_was_absent_and_only_for_a_minute() {
        let is_linked = |was_absent: bool, time: Duration| {
            let mut conditions = after(RECOVERY, |hosts| hosts[3].faults.side = was_absent);
            let mut states = conditions.hosts.clone();
            states[3] = HostState { has_old_key: true, ..states[0].clone() };
            for second in 1..=time.as_secs() {
                let now = 2 * RECOVERY + Duration::from_secs(second);
                conditions.update(now, false, states.iter().cloned());
            }
            conditions.linked_since(0, 3).is_some()
        };
        assert!(is_linked(false, DETECTION));
        assert!(!is_linked(true, KEY_FETCH));
        assert!(is_linked(true, KEY_FETCH + RECOVERY));
    }

    #[test]
    fn service_is_due_with_a_quorum_once_the_bound_has_passed() {
        let is_served =
            |time, change: fn(&mut [HostState])| after(time, change).served_since(3).is_some();
        assert!(is_served(Duration::ZERO, |_| {}));
        assert!(!is_served(DETECTION / 2, |hosts| hosts[0].started_at = None));
        assert!(is_served(DETECTION, |hosts| hosts[0].started_at = None));
        assert!(is_served(RECOVERY, |hosts| hosts[3].faults.cuts.push((0, None))));
        assert!(is_served(RECOVERY, |hosts| hosts[0].faults.blocked_port = Some(8301)));
        assert!(!is_served(RECOVERY, |hosts| hosts[3].faults.side = true));
        assert!(!is_served(RECOVERY, |hosts| {
            hosts[0].started_at = None;
            hosts[1].is_full = true;
        }));
    }
}

//! What really works in the cluster, and since when. Invariants with a time bound ask here
//! whether the manual promises anything at this moment.

use std::{net::IpAddr, time::Duration};

use crate::network::Faults;

/// Time in which the others notice that an agent is gone, and elect another leader.
pub(crate) const DETECTION: Duration = Duration::from_secs(6);
/// Time in which an agent that starts, or is reachable again, has caught up.
pub(crate) const RECOVERY: Duration = Duration::from_secs(15);
const WAN_PORT: u16 = 8302;

/// The true state of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostState {
    /// When its agent was started. `None`: it does not run, or was told to exit.
    pub(crate) started_at: Option<Duration>,
    pub(crate) address: Option<IpAddr>,
    pub(crate) faults: Faults,
    pub(crate) is_full: bool,
    /// Whether its clock is so wrong that certificates are not valid.
    pub(crate) has_wrong_clock: bool,
}

impl HostState {
    const fn is_up(&self) -> bool {
        self.started_at.is_some() && self.address.is_some()
    }

    /// The manual bounds no time for such a host.
    const fn is_degraded(&self) -> bool {
        self.faults.loss_percent > 0 || self.faults.has_small_mtu || self.has_wrong_clock
    }

    fn blocks_a_port(&self) -> bool {
        self.faults.blocked_port.is_some_and(|port| port != WAN_PORT)
    }
}

/// The hosts of the first datacenter. Each answer is the time since which a promise has been in
/// force without a break, or `None`. So it binds a request that has begun after that time.
#[derive(Debug, Default)]
pub(crate) struct Conditions {
    servers: usize,
    hosts: Vec<HostState>,
    /// When the cluster must have coped with the last change of each host.
    settles_at: Vec<Duration>,
    now: Duration,
    /// Whether an operator is replacing the servers or their data, or a host has a clone.
    is_suspended: bool,
}

impl Conditions {
    pub(crate) fn new(servers: usize, hosts: usize) -> Self {
        let (settles_at, hosts) = (vec![RECOVERY; hosts], vec![HostState::default(); hosts]);
        Self { servers, hosts, settles_at, now: Duration::ZERO, is_suspended: false }
    }

    /// Takes the state of all hosts, once in each tick.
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
        for (host, state) in states.enumerate() {
            if state != self.hosts[host] {
                let has_died = state == HostState { started_at: None, ..self.hosts[host].clone() };
                let end = now + if has_died { DETECTION } else { RECOVERY };
                self.settles_at[host] = self.settles_at[host].max(end);
                self.hosts[host] = state;
            }
        }
    }

    /// Something has happened to a host that its state does not show.
    pub(crate) fn disturb(&mut self, host: usize) {
        self.settles_at.get_mut(host).into_iter().for_each(|at| *at = self.now + RECOVERY);
    }

    pub(crate) fn disturb_all(&mut self) {
        self.settles_at.fill(self.now + RECOVERY);
    }

    /// All agents have been seen to work together, so nothing needs more time.
    pub(crate) fn settle(&mut self) {
        self.settles_at.iter_mut().for_each(|at| *at = self.now.min(*at));
    }

    fn since(&self, hosts: impl IntoIterator<Item = usize>) -> Option<Duration> {
        let latest = hosts.into_iter().map(|host| self.settles_at[host]).max()?;
        (latest <= self.now && !self.is_suspended).then_some(latest)
    }

    fn is_cut(&self, from: usize, to: usize) -> bool {
        self.hosts[from].faults.cuts.iter().any(|(peer, _)| *peer == to)
    }

    /// Whether both agents run, and all their packets pass.
    fn are_linked(&self, a: usize, b: usize) -> bool {
        let (first, second) = (&self.hosts[a], &self.hosts[b]);
        let is_open = |host: &HostState| !host.is_degraded() && !host.blocks_a_port();
        let passes = first.faults.side == second.faults.side
            && is_open(first)
            && is_open(second)
            && !self.is_cut(a, b)
            && !self.is_cut(b, a);
        first.is_up() && second.is_up() && (a == b || passes)
    }

    /// Number of blocked ports, and of pairs of hosts with a cut link.
    fn partial_faults(&self) -> usize {
        let all = 0..self.hosts.len();
        let pairs = all.clone().flat_map(|a| (0..a).map(move |b| (a, b)));
        let cuts = pairs.filter(|(a, b)| self.is_cut(*a, *b) || self.is_cut(*b, *a)).count();
        cuts + all.filter(|host| self.hosts[*host].blocks_a_port()).count()
    }

    /// What a message should say about the network. Known failures are matched by it.
    pub(crate) fn remark(&self) -> &'static str {
        if self.partial_faults() > 0 { ", while one link or port is blocked" } else { "" }
    }

    /// When the agent that runs now was started.
    pub(crate) fn started_at(&self, host: usize) -> Option<Duration> {
        self.hosts.get(host)?.started_at
    }

    /// Since when each of two agents must have the catalog records of the other one.
    pub(crate) fn linked_since(&self, a: usize, b: usize) -> Option<Duration> {
        let works = |host: usize| self.hosts.get(host).is_some_and(|state| !state.is_full);
        (works(a) && works(b) && self.are_linked(a, b)).then(|| self.since([a, b]))?
    }

    /// Since when a sound agent must know that the agent of another host does not run.
    pub(crate) fn missed_since(&self, host: usize, gone: usize) -> Option<Duration> {
        let is_sound = self.hosts.iter().all(|state| !state.is_degraded());
        let is_gone = self.hosts.get(gone)?.started_at.is_none() && self.partial_faults() == 0;
        self.linked_since(host, host).filter(|_| is_sound && is_gone)?;
        self.since([host, gone])
    }

    /// Since when an agent must have full service: it reaches a server that is part of a quorum,
    /// and at most one link or port is blocked.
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
        is_served.then(|| self.since(servers.chain([host])))?
    }

    /// Since when nothing at all has been wrong.
    pub(crate) fn calm_since(&self) -> Option<Duration> {
        let all = 0..self.hosts.len();
        let is_calm = self.partial_faults() == 0
            && all.clone().all(|host| self.linked_since(0, host).is_some());
        is_calm.then(|| self.since(all))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three servers and a client, a while after a change to a calm cluster.
    fn after(time: Duration, change: impl FnOnce(&mut [HostState])) -> Conditions {
        let address = Some([10, 0, 0, 1].into());
        let up = HostState { started_at: Some(Duration::ZERO), address, ..HostState::default() };
        let (mut states, mut conditions) = (vec![up; 4], Conditions::new(3, 4));
        conditions.update(Duration::ZERO, false, states.iter().cloned());
        change(&mut states);
        for now in [RECOVERY, RECOVERY + time] {
            conditions.update(now, false, states.iter().cloned());
        }
        conditions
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
            (hosts[0].started_at, hosts[1].is_full) = (None, true);
        }));
    }
}

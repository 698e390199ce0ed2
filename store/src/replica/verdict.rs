//! The one judge of the servers' health.
//!
//! The leader judges, because only it knows what each server has acknowledged. It gossips its
//! [`Verdict`] with its Raft status. Metrics, autopilot's endpoints, `doctor` and the warning of
//! `leave` all show that verdict, so they agree. No verdict removes a server.

use std::{collections::BTreeMap, fmt, time::Duration};

use quorate_core::NodeId;
use raft::ProgressState;

use super::{Autopilot, HEARTBEAT_TICKS, Presence, Replica, TICK};
use crate::encoding::{decode, encode};

/// Ticks between two samples of the leader's commit index.
const SAMPLE_TICKS: u64 = 20;
/// Ticks are too coarse to measure a contact that has just happened. It still counts as this old,
/// so that no follower meets a threshold near zero, as in Consul.
const MIN_LAST_CONTACT: Duration = Duration::from_millis(1);

/// Why a server is not healthy. Later variants are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Fault {
    /// The server's disk writes take a second or more each.
    DiskSlow,
    /// The server is more than `max_trailing_logs` entries behind, or needs a snapshot.
    Lagging,
    /// The leader has not heard from the server for `last_contact_threshold`.
    Silent,
    /// The server's disk writes fail or hang.
    DiskFailed,
    /// Gossip does not list the server as alive.
    Down,
}

impl Fault {
    /// The number of this fault in gossip.
    const fn code(self) -> u8 {
        match self {
            Self::DiskSlow => 0,
            Self::Lagging => 1,
            Self::Silent => 2,
            Self::DiskFailed => 3,
            Self::Down => 4,
        }
    }

    /// A fault that only a newer version knows counts as lag, so the server is still not healthy.
    const fn from_code(code: u8) -> Self {
        match code {
            0 => Self::DiskSlow,
            2 => Self::Silent,
            3 => Self::DiskFailed,
            4 => Self::Down,
            _ => Self::Lagging,
        }
    }
}

/// Completes a sentence that begins with the server's name.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DiskSlow => "has a slow or hanging disk",
            Self::Lagging => "lags behind the leader",
            Self::Silent => "does not answer the leader",
            Self::DiskFailed => "cannot write to its disk",
            Self::Down => "is down",
        })
    }
}

/// The servers that the leader finds unhealthy, each with its fault.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict(BTreeMap<NodeId, Fault>);

impl Verdict {
    /// What is wrong with a server. `None` if it is healthy, or not in the Raft configuration.
    pub fn fault(&self, server: NodeId) -> Option<Fault> {
        self.0.get(&server).copied()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        encode(&Vec::from_iter(self.0.iter().map(|(node, fault)| (*node, fault.code()))))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let codes: Vec<(NodeId, u8)> = decode(bytes)?;
        Some(codes.into_iter().map(|(node, code)| (node, Fault::from_code(code))).collect())
    }
}

/// A server that is listed twice, as it is while it replaces its lost disk, gets the worse fault.
impl FromIterator<(NodeId, Fault)> for Verdict {
    fn from_iter<I: IntoIterator<Item = (NodeId, Fault)>>(faults: I) -> Self {
        let mut worst = BTreeMap::new();
        for (node, fault) in faults {
            let known = worst.entry(node).or_insert(fault);
            *known = fault.max(*known);
        }
        Self(worst)
    }
}

/// How many more voters may fail without the loss of the quorum, if `healthy` of `voters` are
/// healthy.
pub const fn failure_tolerance(healthy: usize, voters: usize) -> usize {
    healthy.saturating_sub(voters / 2 + 1)
}

/// What a leader compares its followers with.
#[derive(Debug, Default)]
pub(super) struct Baseline {
    /// The tick of the election. Followers send each other nothing, so earlier silence is no fault.
    elected_at: u64,
    /// The latest sample of the commit index.
    sampled: u64,
    /// The sample before that one, which is one to two seconds old. Lag counts from here, because
    /// under load, a healthy follower is always thousands of entries behind the present.
    due: u64,
}

impl Baseline {
    pub(super) fn new(elected_at: u64) -> Self {
        Self { elected_at, ..Self::default() }
    }

    pub(super) const fn tick(&mut self, now: u64, committed: u64) {
        if (now - self.elected_at).is_multiple_of(SAMPLE_TICKS) {
            self.due = self.sampled;
            self.sampled = committed;
        }
    }
}

impl Replica {
    /// If this server leads: the servers that are not healthy.
    pub fn verdict(&self) -> Option<Verdict> {
        if !self.is_serving() {
            return None;
        }
        let wanted = Autopilot::of(&self.state);
        let servers = self.state.servers().iter();
        let faults = servers.filter_map(|(id, s)| Some((s.node, self.fault(id, s.node, &wanted)?)));
        Some(faults.collect())
    }

    /// If this server leads: whether all servers are healthy voters, and how many may fail before
    /// nothing can be written any more.
    pub fn fitness(&self) -> Option<(bool, usize)> {
        Some(self.fitness_by(&self.verdict()?))
    }

    /// Like [`Self::fitness`], by the verdict of any leader.
    #[doc(hidden)]
    pub fn fitness_by(&self, verdict: &Verdict) -> (bool, usize) {
        let voters = self.state.servers().voting_nodes();
        let healthy = voters.iter().filter(|node| verdict.fault(**node).is_none()).count();
        let all_vote = self.state.servers().iter().all(|(_, server)| server.is_voter);
        (all_vote && verdict.0.is_empty(), failure_tolerance(healthy, voters.len()))
    }

    /// What is wrong with this server's own disk. The server knows that without a leader.
    pub fn disk_fault(&self) -> Option<Fault> {
        if self.is_stuck() || self.failed_disks.contains(&self.identity.node) {
            return Some(Fault::DiskFailed);
        }
        self.latency().is_slow().then_some(Fault::DiskSlow)
    }

    /// On the leader: what is wrong with the server that has the Raft ID `id`. A cause comes before
    /// its symptoms, such as a slow disk before the lag that follows from it.
    fn fault(&self, id: u64, node: NodeId, wanted: &Autopilot) -> Option<Fault> {
        if id == self.identity.id {
            return self.disk_fault();
        }
        if self.presence.get(&node) != Some(&Presence::Alive) {
            return Some(Fault::Down);
        }
        if self.failed_disks.contains(&node) {
            return Some(Fault::DiskFailed);
        }
        let heard = self.heard.get(&id).copied().unwrap_or(0).max(self.baseline.elected_at);
        let silence = (self.now - heard).saturating_sub(HEARTBEAT_TICKS as u64);
        let last_contact = TICK * u32::try_from(silence).unwrap_or(u32::MAX);
        if last_contact.max(MIN_LAST_CONTACT) > wanted.last_contact_threshold {
            return Some(Fault::Silent);
        }
        if self.latency_of(id).is_slow() {
            return Some(Fault::DiskSlow);
        }
        let raft = &self.raft.as_ref()?.raft;
        let progress = raft.prs().get(id)?;
        let needs_snapshot = progress.state == ProgressState::Snapshot
            || progress.next_idx < raft.raft_log.first_index();
        let trails = progress.matched.saturating_add(wanted.max_trailing_logs) < self.baseline.due;
        (needs_snapshot || trails).then_some(Fault::Lagging)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fault_survives_gossip_and_an_unknown_one_is_not_healthy() {
        let node = |n| NodeId::from_bytes([n; 16]);
        let all = [Fault::DiskSlow, Fault::Lagging, Fault::Silent, Fault::DiskFailed, Fault::Down];
        assert_eq!(all.map(Fault::code), [0, 1, 2, 3, 4]);
        let verdict: Verdict = (1..).map(node).zip(all).collect();
        assert_eq!(Verdict::decode(&verdict.encode()), Some(verdict));
        let newer = Verdict::decode(&encode(&vec![(node(1), 200_u8)])).unwrap();
        assert_eq!(newer.fault(node(1)), Some(Fault::Lagging));
    }

    #[test]
    fn only_healthy_voters_beyond_the_quorum_may_fail() {
        let cases = [(1, 1), (3, 3), (2, 3), (0, 3), (4, 4), (5, 5), (4, 5)];
        let tolerances = cases.map(|(healthy, voters)| failure_tolerance(healthy, voters));
        assert_eq!(tolerances, [0, 1, 0, 0, 1, 2, 1]);
    }
}

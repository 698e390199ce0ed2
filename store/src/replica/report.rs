//! How a server is doing, for operators.

use quorate_core::NodeId;
use raft::StateRole;

use super::{Position, Replica, autopilot::MAX_TRAILING_ENTRIES};

/// Ticks after its start during which a follower does not report itself as ready, because it may
/// not know yet how far it lags behind the leader.
const STARTUP_TICKS: u64 = 40;

/// A server's role in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The server follows a leader, or waits for one.
    Follower,
    /// The server is asking for votes or pre-votes.
    Candidate,
    /// The server is the leader.
    Leader,
}

/// How far a server's Raft log is written, committed and applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The last entry that this server has applied.
    pub applied: u64,
    /// The commit index, as far as this server knows it.
    pub committed: u64,
    /// The last entry that was compacted out of the log in memory.
    pub snapshot: Position,
    /// The last entry of the log.
    pub last: Position,
    /// The current Raft term.
    pub term: u64,
    /// Ticks since this server has heard from the leader: 0 on the leader, `None` if no leader is
    /// known.
    pub silence: Option<u64>,
}

impl Replica {
    /// How far this server's log is written, committed and applied. `None` if the server has no
    /// Raft ID yet.
    pub fn progress(&self) -> Option<Progress> {
        let raft = &self.raft.as_ref()?.raft;
        let index = raft.raft_log.first_index().saturating_sub(1);
        let silence = if self.is_leader() { 0 } else { raft.election_elapsed as u64 };
        Some(Progress {
            applied: self.state.index(),
            committed: self.committed(),
            snapshot: Position { index, term: raft.raft_log.term(index).unwrap_or(0) },
            last: self.last(),
            term: self.term(),
            silence: self.leader().map(|_| silence),
        })
    }

    /// Whether `node` knows that all entries of earlier terms are committed. If not, this leader
    /// sends a heartbeat to tell it.
    pub fn has_informed(&mut self, node: NodeId) -> bool {
        let Some(raft) = self.raft.as_mut() else { return false };
        let servers = self.state.servers().iter();
        let progress =
            servers.filter(|(_, s)| s.node == node).filter_map(|(id, _)| raft.raft.prs().get(id));
        let known = progress.map(|p| p.committed_index).max().unwrap_or(0);
        let is_informed = raft.raft.raft_log.term(known).is_ok_and(|term| term == raft.raft.term);
        if !is_informed {
            raft.ping();
            self.settle();
        }
        is_informed
    }

    /// This server's role in Raft. `None` if the server has no Raft ID yet.
    pub fn role(&self) -> Option<Role> {
        Some(match self.raft.as_ref()?.raft.state {
            StateRole::Leader => Role::Leader,
            StateRole::Follower => Role::Follower,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
        })
    }

    /// Number of entries that are known to be committed, but that this server has not applied yet.
    pub fn behind(&self) -> u64 {
        self.committed().max(self.known_commit).saturating_sub(self.state.index())
    }

    /// Whether this server votes, knows a leader, and has caught up. A rolling restart may then go
    /// on with the next server.
    pub fn is_ready(&self) -> bool {
        let votes = self.state.servers().get(self.identity.id).is_some_and(|s| s.is_voter);
        let is_settled = self.is_serving() || (self.is_confirmed && self.now >= STARTUP_TICKS);
        let keeps_up = self.behind() < MAX_TRAILING_ENTRIES && !self.latency().is_overdue();
        votes && is_settled && self.leader().is_some() && keeps_up
    }

    /// The leader's commit index, as of this server's last contact with it.
    pub fn leader_commit(&self) -> u64 {
        self.leader_commit.max(self.known_commit).max(self.committed())
    }

    /// Ticks since a follower has heard from its leader, or a leader from a quorum. `None`: this
    /// server knows no leader.
    pub fn ticks_since_quorum(&self) -> Option<u64> {
        if !self.is_leader() {
            return self.progress()?.silence;
        }
        let mut silences = self.silences();
        if self.is_serving() {
            // The leader itself is part of the quorum.
            silences.push(0);
        }
        silences.sort_unstable();
        silences.get(self.state.servers().voters().count() / 2).copied()
    }

    /// If this server leads: the ticks since it last heard from each of the other voters.
    pub fn silences(&self) -> Vec<u64> {
        let voters = self.state.servers().voters().filter(|id| *id != self.identity.id);
        let heard = voters.filter_map(|id| self.heard.get(&id));
        if self.is_serving() { heard.map(|at| self.now - at).collect() } else { Vec::new() }
    }
}

//! The bootstrap agreement: servers choose the initial voters, exactly once.
//!
//! Counting members is not enough. While a cluster forms, each server sees other members, and two
//! sets that share a server can both reach the number. So the agreement is an atomic commitment
//! over the servers of one attempt, decided as in Paxos Commit (Gray, Lamport 2006). An attempt
//! commits only if all its servers promised it, and any majority of them can determine the outcome
//! when the rest is gone. The module `safety` has the proof.
//!
//! This module knows no time and no addresses. Each server sends the others the state on its disk
//! ([`Memory`]), and [`Agreement::step`] returns the state to write next. A server takes no step
//! while a write is in progress, and sends nothing that is not written yet. So every report was
//! true once, and the conclusions from it stay true. Reports may be lost, repeated, delayed or
//! reordered. `membership/bootstrap.rs` brings the servers into contact, sets the timers and writes
//! to disk.
//!
//! # Steps
//!
//! Each step is one write to disk. From first contact to the quorum, a server writes three times:
//! promise, accept, final.
//!
//! 1. **Propose** ([`Agreement::propose`]). A free server sees at least N free servers in contact,
//!    itself included, that expect N or no number. It chooses a cluster ID, takes itself and N - 1
//!    others as voters, and promises this attempt. Those that expect N come first, and then those
//!    with the lowest IDs.
//! 2. **Promise.** A free server learns of an attempt that names it with its current instance and
//!    epoch. It promises the attempt. If the server expects another number of voters, it begins a
//!    new epoch instead, and can never promise it.
//! 3. **Accept.** In round 0, a server accepts `Commit` once it knows that all voters have
//!    promised.
//! 4. **Decide.** A majority of the voters has accepted the same outcome in the same round. After
//!    `Commit`, the quorum is final. After `Abort`, the server is free again, in a new epoch.
//! 5. **Recover** ([`Agreement::recover`]). There is no progress, and a majority of the voters is
//!    in contact. One of them begins a new round. Servers that join a round accept nothing in lower
//!    ones. Once a majority has joined, the owner of the round accepts the outcome that was
//!    accepted in the highest earlier round. If there is none, it chooses `Commit` if all voters
//!    have promised, and `Abort` if not. The others accept what the owner accepted.
//! 6. **Veto.** A voter reports a later epoch than the attempt names, or the same epoch with
//!    another attempt. It has never promised this attempt, or the attempt was aborted. The server
//!    is free again, in a new epoch.
//! 7. **Follow.** A free or stale server learns of a final quorum. It follows this quorum without
//!    being a voter, in a new epoch.

#[cfg(test)]
mod model;
mod safety;
mod status;

use alloc::{collections::BTreeMap, sync::Arc};
use core::{fmt, net::SocketAddr};
use serde::{Deserialize, Serialize};

pub use status::{BootstrapConflict, BootstrapState, BootstrapStatus, Quorum, QuorumVoter};

use crate::{bounded::BoundedVec, identity::NodeId};

/// Maximum number of servers in the bootstrap quorum. The list of them must fit into one datagram.
pub const MAX_VOTERS: usize = 16;

/// The ID of a quorum: a UUID chosen by the server that proposed it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(NodeId);

impl ClusterId {
    /// A version 4 UUID made of 16 random bytes (RFC 9562 §5.4).
    pub const fn from_random(bytes: [u8; 16]) -> Self {
        Self(NodeId::from_random(bytes))
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// A server that becomes an initial Raft voter if the bootstrap attempt commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Voter {
    /// The server's ID.
    pub id: NodeId,
    /// A random ID that the server chose when its disk was empty. A server that loses its disk gets
    /// a new one, and no longer counts as this voter.
    pub instance: u64,
    /// The server's `Memory::epoch` when the attempt was proposed. The server raises that counter
    /// whenever it refuses or abandons an attempt, and can join this attempt only while the counter
    /// has this value.
    pub epoch: u64,
    /// The server's RPC address (port 8300) at the time when the attempt began.
    pub addr: SocketAddr,
}

/// A bootstrap attempt: a proposal that these servers become the initial Raft voters.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Attempt {
    /// The ID of the quorum if the attempt commits.
    pub cluster: ClusterId,
    /// The servers, sorted by ID.
    pub voters: BoundedVec<Voter, MAX_VOTERS>,
}

impl Attempt {
    /// The voter with this ID.
    pub fn voter(&self, id: NodeId) -> Option<&Voter> {
        self.voters.iter().find(|v| v.id == id)
    }

    pub(crate) fn majority(&self, voters: usize) -> bool {
        2 * voters > self.voters.len()
    }
}

/// A Paxos round that decides whether a bootstrap attempt commits or aborts. Higher rounds win.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// Number of the round. Round 0 is the normal case, and higher rounds recover a stalled
    /// attempt.
    pub round: u32,
    /// The server that began the round. All zeros in round 0.
    pub owner: NodeId,
}

impl Ballot {
    /// The first Paxos round. Its only possible outcome is `Commit`, once all proposed voters have
    /// promised to take part.
    pub const ZERO: Self = Self { round: 0, owner: NodeId::from_bytes([0; 16]) };
}

/// The decision on a bootstrap attempt, which proposes a set of initial Raft voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Outcome {
    /// The servers of the attempt become the voters.
    Commit,
    /// The attempt is given up, and its servers can promise another one.
    Abort,
}

/// The highest Paxos round that a server has seen, and the last outcome that it has accepted.
#[derive(Clone, Copy)]
struct Vote {
    ballot: Ballot,
    accepted: Option<(Ballot, Outcome)>,
}

/// A server's progress in the agreement on the initial Raft voters.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Stage {
    /// The server is not bound to any bootstrap attempt, so it may propose or promise one.
    Free,
    /// The server has promised to take part in this bootstrap attempt and in no other, and waits
    /// until the attempt commits or aborts.
    Promised {
        /// The proposed cluster ID and voters.
        attempt: Arc<Attempt>,
        /// The highest Paxos round seen. The server accepts no outcome from a lower round.
        ballot: Ballot,
        /// The last accepted outcome and its round.
        accepted: Option<(Ballot, Outcome)>,
    },
    /// An attempt has committed, so the initial Raft voters are fixed for good.
    Final {
        /// The committed attempt, which lists the initial voters.
        attempt: Arc<Attempt>,
        /// Whether this server is one of the initial voters.
        voter: bool,
    },
    /// The server's disk is outdated, as after a restore from a backup. The server may have
    /// forgotten that it promised a bootstrap attempt, so it promises no new one. It can still
    /// adopt a quorum that other servers have formed.
    Stale,
}

/// A server's bootstrap state, which it keeps on disk and sends to the other servers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Memory {
    /// A random ID that is chosen at the first start with an empty disk, so that other servers
    /// notice a lost disk. 0 until then.
    pub instance: u64,
    /// A counter that is raised when the server refuses or abandons a bootstrap attempt. The server
    /// takes part in at most one attempt per epoch.
    pub epoch: u64,
    /// The server's progress in the agreement on the initial Raft voters.
    pub stage: Stage,
}

impl Memory {
    /// The state of an empty disk.
    pub const fn blank() -> Self {
        Self { instance: 0, epoch: 0, stage: Stage::Free }
    }

    /// Whether the voters of an attempt are sorted and unique.
    pub(crate) fn is_well_formed(&self) -> bool {
        self.attempt()
            .is_none_or(|a| !a.voters.is_empty() && a.voters.windows(2).all(|w| w[0].id < w[1].id))
    }

    fn promised(&self, cluster: ClusterId) -> Option<Vote> {
        match &self.stage {
            Stage::Promised { attempt, ballot, accepted } if attempt.cluster == cluster => {
                Some(Vote { ballot: *ballot, accepted: *accepted })
            }
            _ => None,
        }
    }

    fn attempt(&self) -> Option<&Attempt> {
        match &self.stage {
            Stage::Promised { attempt, .. } | Stage::Final { attempt, .. } => Some(attempt),
            Stage::Free | Stage::Stale => None,
        }
    }

    /// Whether this state, reported by voter `v`, proves that the attempt with the ID `cluster`
    /// cannot commit: the voter never promised it, or it was aborted.
    fn vetoes(&self, cluster: ClusterId, v: &Voter) -> bool {
        let elsewhere = self.attempt().is_some_and(|a| a.cluster != cluster);
        self.instance == v.instance && (self.epoch > v.epoch || self.epoch == v.epoch && elsewhere)
    }
}

/// One server's state machine for the agreement on the initial Raft voters.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Agreement {
    me: NodeId,
    /// This server's `bootstrap_expect`: the number of initial voters. 0 if it is unset, in which
    /// case this server proposes no attempt.
    expect: usize,
    /// The state on disk.
    memory: Memory,
    /// The last state that each other server has reported.
    heard: BTreeMap<NodeId, Memory>,
}

impl Agreement {
    /// Creates the state machine of the server `me`, which continues from `memory`, its state on
    /// disk.
    pub(crate) fn new(me: NodeId, expect: u8, memory: Memory) -> Self {
        Self { me, expect: usize::from(expect), memory, heard: BTreeMap::new() }
    }

    /// This server's state as it is on disk. Only this state may be sent to other servers.
    pub(crate) const fn memory(&self) -> &Memory {
        &self.memory
    }

    /// The last known state of a server.
    pub(crate) fn heard_of(&self, id: NodeId) -> Option<&Memory> {
        self.heard.get(&id)
    }

    pub(crate) fn hear(&mut self, id: NodeId, memory: Memory) {
        self.heard.insert(id, memory);
    }

    /// Forgets the reported states of the servers for which `keep` is false, except for the voters
    /// of the undecided bootstrap attempt that this server takes part in.
    pub(crate) fn retain(&mut self, keep: impl Fn(&NodeId) -> bool) {
        let bound = match &self.memory.stage {
            Stage::Promised { attempt, .. } => Some(attempt),
            _ => None,
        };
        self.heard.retain(|id, _| keep(id) || bound.is_some_and(|a| a.voter(*id).is_some()));
    }

    /// Stores the new state after it was written to disk.
    pub(crate) fn written(&mut self, memory: Memory) {
        self.memory = memory;
    }

    /// The state to write next, if any. Call it only when no write is in progress.
    pub(crate) fn step(&self) -> Option<Memory> {
        match &self.memory.stage {
            Stage::Free => self.learn().or_else(|| self.answer()),
            Stage::Stale => self.learn(),
            Stage::Promised { attempt, ballot, accepted } => {
                self.progress(attempt, *ballot, *accepted)
            }
            Stage::Final { .. } => None,
        }
    }

    /// If another server reports a completed bootstrap, returns the state in which this server
    /// adopts that quorum as a non-voter. The state has a higher epoch, which makes every undecided
    /// attempt that lists this server as a voter fail.
    fn learn(&self) -> Option<Memory> {
        let finals = self.heard.values().filter_map(|m| match &m.stage {
            Stage::Final { attempt, .. } => Some(attempt),
            _ => None,
        });
        let attempt = Arc::clone(finals.min_by_key(|a| a.cluster)?);
        Some(self.next_epoch(Stage::Final { attempt, voter: false }))
    }

    /// Answers another server's bootstrap attempt that lists this server as a voter. Returns the
    /// state to write: a promise to take part or, if the number of voters differs from
    /// `bootstrap_expect`, a higher epoch, which refuses the attempt for good.
    fn answer(&self) -> Option<Memory> {
        let asks = self.heard.values().filter_map(|m| match &m.stage {
            Stage::Promised { attempt, ballot, .. } => {
                let v = attempt.voter(self.me)?;
                let current = v.instance == self.memory.instance && v.epoch == self.memory.epoch;
                current.then_some((attempt, *ballot))
            }
            _ => None,
        });
        let (attempt, ballot) =
            asks.min_by_key(|(a, _)| (a.voters.first().map(|v| v.id), a.cluster))?;
        if self.expect != 0 && attempt.voters.len() != self.expect {
            return Some(self.next_epoch(Stage::Free));
        }
        let attempt = Arc::clone(attempt);
        Some(self.stay(Stage::Promised { attempt, ballot, accepted: None }))
    }

    /// The next Paxos step of a server that has promised `attempt`, or `None` if it has to wait.
    ///
    /// A known decision comes first, then an outcome that another voter has accepted, then a higher
    /// round. Only if there is none of these may the server choose an outcome itself. Invariant:
    /// the server never returns to a lower round, and accepts at most one outcome in each round.
    fn progress(
        &self,
        attempt: &Arc<Attempt>,
        ballot: Ballot,
        accepted: Option<(Ballot, Outcome)>,
    ) -> Option<Memory> {
        let decided = self.decided(attempt);
        if decided == Some(Outcome::Commit) || self.is_final_elsewhere(attempt) {
            return Some(self.stay(Stage::Final { attempt: Arc::clone(attempt), voter: true }));
        }
        if decided == Some(Outcome::Abort) || self.is_vetoed(attempt) {
            return Some(self.next_epoch(Stage::Free));
        }
        let promised = |next_ballot, accepted| {
            debug_assert!(next_ballot >= ballot, "a server never returns to a lower round");
            let attempt = Arc::clone(attempt);
            Some(self.stay(Stage::Promised { attempt, ballot: next_ballot, accepted }))
        };
        // Catch up with voters that have accepted an outcome, or have joined a higher round.
        let latest = self.votes(attempt).filter_map(|v| v.accepted).max_by_key(|(round, _)| *round);
        if let Some((b, outcome)) = latest
            && b >= ballot
            && accepted.is_none_or(|(own, _)| own < b)
        {
            return promised(b, Some((b, outcome)));
        }
        let highest = self.votes(attempt).map(|v| v.ballot).max().unwrap_or(ballot);
        if highest > ballot {
            return promised(highest, accepted);
        }
        // In Paxos round 0, every voter may choose the outcome. In a later round, only the server
        // that began the round may.
        let may_choose = if ballot == Ballot::ZERO {
            accepted.is_none() && self.all_promised(attempt)
        } else {
            ballot.owner == self.me && accepted.is_none_or(|(own, _)| own < ballot)
        };
        if !may_choose {
            return None;
        }
        let outcome = self.outcome_at(attempt, ballot)?;
        promised(ballot, Some((ballot, outcome)))
    }

    /// Chooses whether to commit or abort in the Paxos round `ballot`. `None` if the round still
    /// needs a majority of the voters to join it.
    fn outcome_at(&self, attempt: &Attempt, ballot: Ballot) -> Option<Outcome> {
        if ballot == Ballot::ZERO {
            return Some(Outcome::Commit);
        }
        let joined = || self.votes(attempt).filter(|v| v.ballot == ballot);
        if !attempt.majority(joined().count()) {
            return None;
        }
        // An outcome of an earlier round may have been decided, so this round must repeat it.
        let earlier = joined().filter_map(|v| v.accepted).max_by_key(|(round, _)| *round);
        match earlier {
            Some((_, outcome)) => Some(outcome),
            None if self.all_promised(attempt) => Some(Outcome::Commit),
            None => Some(Outcome::Abort),
        }
    }

    /// The outcome that a majority accepted in the same round.
    fn decided(&self, attempt: &Attempt) -> Option<Outcome> {
        for (round, outcome) in self.votes(attempt).filter_map(|v| v.accepted) {
            let agreeing = self.votes(attempt).filter(|v| v.accepted == Some((round, outcome)));
            if attempt.majority(agreeing.count()) {
                return Some(outcome);
            }
        }
        None
    }

    /// The Paxos state of each voter that is known to have promised `attempt`, including this
    /// server.
    fn votes(&self, attempt: &Attempt) -> impl Iterator<Item = Vote> {
        attempt.voters.iter().filter_map(|v| {
            let memory = if v.id == self.me { &self.memory } else { self.heard.get(&v.id)? };
            memory.promised(attempt.cluster)
        })
    }

    fn all_promised(&self, attempt: &Attempt) -> bool {
        self.votes(attempt).count() == attempt.voters.len()
    }

    fn is_final_elsewhere(&self, attempt: &Attempt) -> bool {
        self.heard.values().any(
            |m| matches!(&m.stage, Stage::Final { attempt: a, .. } if a.cluster == attempt.cluster),
        )
    }

    fn is_vetoed(&self, attempt: &Attempt) -> bool {
        let mut others = attempt.voters.iter().filter(|v| v.id != self.me);
        others.any(|v| self.heard.get(&v.id).is_some_and(|m| m.vetoes(attempt.cluster, v)))
    }

    /// Returns the state to write in order to propose `attempt`. `None` unless this server is free
    /// to propose, is one of the attempt's voters, and expects that number of voters.
    pub(crate) fn propose(&self, attempt: Attempt) -> Option<Memory> {
        let free = matches!(self.memory.stage, Stage::Free);
        let own = attempt.voter(self.me)?;
        let current = own.instance == self.memory.instance && own.epoch == self.memory.epoch;
        if !free || !current || attempt.voters.len() != self.expect {
            return None;
        }
        let attempt = Arc::new(attempt);
        let stage = Stage::Promised { attempt, ballot: Ballot::ZERO, accepted: None };
        Some(self.stay(stage))
    }

    /// Returns the state to write in order to begin a higher Paxos round, which commits or aborts a
    /// stalled bootstrap attempt. `None` if this server takes part in no undecided attempt.
    pub(crate) fn recover(&self) -> Option<Memory> {
        let Stage::Promised { attempt, ballot, accepted } = &self.memory.stage else { return None };
        let highest = self.votes(attempt).map(|v| v.ballot).max().unwrap_or(*ballot);
        let ballot = Ballot { round: highest.round.checked_add(1)?, owner: self.me };
        let attempt = Arc::clone(attempt);
        let accepted = *accepted;
        Some(self.stay(Stage::Promised { attempt, ballot, accepted }))
    }

    /// Returns the state with which this server withdraws from the bootstrap because its disk is
    /// outdated. `None` if it has withdrawn already, or if the bootstrap is complete.
    pub(crate) fn mark_stale(&self) -> Option<Memory> {
        match self.memory.stage {
            Stage::Free | Stage::Promised { .. } => Some(self.stay(Stage::Stale)),
            Stage::Final { .. } | Stage::Stale => None,
        }
    }

    fn stay(&self, stage: Stage) -> Memory {
        Memory { stage, ..self.memory.clone() }
    }

    fn next_epoch(&self, stage: Stage) -> Memory {
        Memory { epoch: self.memory.epoch.saturating_add(1), stage, ..self.memory.clone() }
    }
}

//! Requests of clients: writes and linearizable reads.

use std::collections::BTreeMap;

use quorate_core::NodeId;
use raft::{
    ReadState,
    eraftpb::{Entry, Message, MessageType},
};
use serde::{Deserialize, Serialize};

use super::{Output, Replica};
use crate::{
    journal::Author,
    state::{Command, Outcome, SessionId, journal::Stamp},
    versions::JOURNAL,
};

/// Ticks after which the leader repeats an unanswered round of heartbeats, by which it confirms its
/// leadership for reads.
const READ_RETRY_TICKS: u64 = 6;

/// To confirm its leadership for a read, the leader normally sends heartbeats only to a quorum.
/// After they time out, it sends them to all followers for this many ticks.
const BROADCAST_TICKS: u64 = 100;
/// Ticks without a leader after which pending writes are answered with [`Reply::Unknown`].
const LEADERLESS_TICKS: u64 = 40;

/// Identifies a request, so that the driver can match the [`Reply`] to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

impl Ticket {
    /// The ticket for a proposal whose reply nobody needs.
    pub const NONE: Self = Self(0);
}

/// A follower's confirmation of its current term. The follower attaches it to a read that it
/// forwards, which can save the leader a round of heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ack {
    /// The follower's Raft ID.
    pub id: u64,
    /// The term that it is in.
    pub term: u64,
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A write is applied, at this index.
    Applied(u64, Outcome),
    /// A linearizable read may proceed: the state has every write that was acknowledged before the
    /// request.
    Current,
    /// The request was not carried out, and never will be.
    Refused(Refusal),
    /// This server cannot tell whether the write was or will be applied.
    Unknown,
    /// A write had no effect, because these servers do not know this kind of command.
    Outdated(Vec<NodeId>),
}

/// Why a request had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// This server does not lead.
    NotLeader,
    /// The leader has too many uncommitted writes.
    Busy,
    /// There is no such session, or it is about to end.
    SessionEnds,
}

/// The writes of clients that are in the log, but not applied yet.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    /// The term in which each write was proposed, and its ticket, by log index.
    waiting: BTreeMap<u64, (u64, Ticket)>,
    /// Ticks without a leader.
    leaderless: u64,
}

/// A pending linearizable read: its ticket and, if it is a session renewal, the session.
type Read = (Ticket, Option<SessionId>);

/// A round of heartbeats that confirms this server's leadership for a batch of reads (Raft's
/// ReadIndex).
#[derive(Debug)]
struct Round {
    number: u64,
    began: u64,
    reads: Vec<Read>,
}

/// The linearizable reads in progress.
///
/// A deposed leader may not know yet that it was replaced. So a read is answered only after a
/// quorum has confirmed the leadership since the read arrived, and after the state has reached the
/// commit index of that moment. A read therefore never joins a round that has already begun.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Reads for which the heartbeats that confirm the leadership have not been sent yet.
    waiting: Vec<Read>,
    round: Option<Round>,
    rounds: u64,
    /// Whether the next heartbeats were triggered by reads, and should go only to as many followers
    /// as a quorum needs. See `drop_spare_heartbeats`.
    is_new: bool,
    /// Until this tick, the heartbeats for reads go to all followers and not just a quorum, because
    /// earlier ones have timed out.
    asks_all_until: u64,
    /// Reads that no longer wait for a quorum, each with the log index that must be applied before
    /// it is answered.
    confirmed: Vec<(u64, Read)>,
}

impl Replica {
    pub(super) fn reply(&mut self, ticket: Ticket, reply: Reply) {
        if ticket != Ticket::NONE {
            self.outputs.push_back(Output::Reply(ticket, reply));
        }
    }

    /// Proposes a command for the Raft log. The reply carries `ticket`, and is a refusal if this
    /// server is not the leader.
    pub fn propose(&mut self, ticket: Ticket, command: &Command) {
        self.propose_as(ticket, command, &Author::default());
    }

    /// Like [`Replica::propose`], with the author for the journal.
    pub(crate) fn propose_as(&mut self, ticket: Ticket, command: &Command, author: &Author) {
        let Some(stamp) = self.stamp(author) else { return self.append(ticket, command, None) };
        if let Some(carrier) = command.stamp_carrier() {
            self.append(Ticket::NONE, &carrier, Some(&stamp));
        }
        self.append(ticket, command, Some(&stamp));
    }

    /// The stamp of a change that `author` makes now. `None` while there is no journal.
    pub(super) fn stamp(&self, author: &Author) -> Option<Stamp> {
        let epoch = self.state.journal().epoch();
        self.keeps_journal().then(|| Stamp::new(self.clock.wall, author).in_epoch(epoch))
    }

    /// Whether writes get stamps. The journal begins once all servers are new enough for it.
    /// From then on only this server's version counts, so that no member can turn the journal off.
    fn keeps_journal(&self) -> bool {
        let is_old = |node: NodeId| self.versions.get(&node).map(|version| *version < JOURNAL);
        // A new cluster does not wait for unknown versions, or it would count as an upgraded one.
        let may_be_old = |node: NodeId| is_old(node).unwrap_or_else(|| !self.state.is_unused());
        let has_old = || self.state.servers().iter().any(|(_, server)| may_be_old(server.node));
        is_old(self.identity.node) == Some(false)
            && (self.state.journal().has_begun() || !has_old())
    }

    fn append(&mut self, ticket: Ticket, command: &Command, stamp: Option<&Stamp>) {
        if !self.is_leader() || self.has_stopped {
            return self.reply(ticket, Reply::Refused(Refusal::NotLeader));
        }
        let outdated = self.outdated_for(command);
        if !outdated.is_empty() {
            return self.reply(ticket, Reply::Outdated(outdated));
        }
        let Some(raft) = &mut self.raft else {
            return self.reply(ticket, Reply::Refused(Refusal::NotLeader));
        };
        if raft.raft.lead_transferee.is_some() {
            return self.reply(ticket, Reply::Refused(Refusal::NotLeader));
        }
        let stamped = stamp.and_then(|stamp| command.stamped(stamp));
        if !self.flow.append(raft, stamped.as_ref().unwrap_or(command).to_bytes()) {
            return self.reply(ticket, Reply::Refused(Refusal::Busy));
        }
        let index = raft.raft.raft_log.last_index();
        let term = raft.raft.term;
        // Proposals that still wait at this index or later were truncated by another leader.
        while let Some(last) = self.proposals.waiting.last_entry()
            && *last.key() >= index
        {
            let (_, ticket) = last.remove();
            self.reply(ticket, Reply::Refused(Refusal::NotLeader));
        }
        self.proposals.waiting.insert(index, (term, ticket));
        self.settle();
    }

    /// This server's Raft ID and term, which it attaches to a read that it forwards, so that the
    /// leader can count it towards a quorum. `None` if this server does not take part in Raft.
    pub fn ack(&self) -> Option<Ack> {
        if !self.is_confirmed || self.has_stopped {
            return None;
        }
        let raft = self.raft.as_ref()?;
        Some(Ack { id: self.identity.id, term: raft.raft.term })
    }

    /// Begins a linearizable read on the leader. The reply comes once [`Replica::state`] has every
    /// write that was acknowledged before this call. `ack` is from the follower that has forwarded
    /// the read, and must have been taken after the read arrived there.
    pub fn confirm_read(&mut self, ticket: Ticket, ack: Option<Ack>) {
        if ack.is_some_and(|ack| self.is_majority_with(ack)) {
            self.reads.confirmed.push((self.committed(), (ticket, None)));
            self.finish_reads(Vec::new());
        } else {
            self.read(ticket, None);
        }
    }

    /// Replies once every entry that is now in this leader's log is applied. A follower refuses.
    pub fn finish_earlier(&mut self, ticket: Ticket) {
        if !self.is_leader() || self.has_stopped {
            return self.reply(ticket, Reply::Refused(Refusal::NotLeader));
        }
        self.reads.confirmed.push((self.last().index, (ticket, None)));
        self.finish_reads(Vec::new());
    }

    /// Whether this leader and the follower that sent `ack` form a quorum in the current term. That
    /// confirms the leadership without a round of heartbeats.
    fn is_majority_with(&self, ack: Ack) -> bool {
        let servers = self.state.servers();
        let is_other = ack.id != self.identity.id && ack.term == self.term();
        let counts = is_other && servers.get(ack.id).is_some_and(|s| s.is_voter);
        counts && servers.voters().count() < 4 && self.is_serving()
    }

    /// Restarts the TTL of a session, once a quorum has confirmed that this server still leads.
    pub fn renew(&mut self, ticket: Ticket, session: SessionId) {
        self.read(ticket, Some(session));
    }

    fn read(&mut self, ticket: Ticket, session: Option<SessionId>) {
        if self.is_leader() && !self.has_stopped {
            self.reads.waiting.push((ticket, session));
        } else {
            self.reply(ticket, Reply::Refused(Refusal::NotLeader));
        }
    }

    /// Starts a round of heartbeats to confirm the leadership for all waiting reads, unless a round
    /// is in progress.
    pub(super) fn begin_read(&mut self) {
        if self.reads.waiting.is_empty() || self.reads.round.is_some() || !self.is_serving() {
            return;
        }
        let reads = std::mem::take(&mut self.reads.waiting);
        self.begin_round(reads);
    }

    fn begin_round(&mut self, reads: Vec<Read>) {
        debug_assert!(
            self.reads.round.is_none(),
            "a second round would drop the reads of the first"
        );
        self.reads.rounds += 1;
        let number = self.reads.rounds;
        self.reads.round = Some(Round { number, began: self.now, reads });
        self.reads.is_new = self.now >= self.reads.asks_all_until;
        if let Some(raft) = &mut self.raft {
            raft.read_index(number.to_le_bytes().to_vec());
        }
        self.settle();
    }

    /// Answers pending writes with [`Reply::Unknown`] if there has been no leader, or the disk has
    /// been stuck, for too long. This server cannot learn their outcome then. A former leader does
    /// not wait for an overdue disk either, because its clients can ask the new leader.
    pub(super) fn tick_proposals(&mut self) {
        let is_left_behind = !self.is_leader() && self.latency().is_overdue();
        let has_leader = self.leader().is_some() && !self.is_stuck() && !is_left_behind;
        if self.proposals.waiting.is_empty() || has_leader {
            self.proposals.leaderless = 0;
            return;
        }
        self.proposals.leaderless += 1;
        if self.proposals.leaderless > LEADERLESS_TICKS {
            for (_, (_, ticket)) in std::mem::take(&mut self.proposals.waiting) {
                self.reply(ticket, Reply::Unknown);
            }
        }
    }

    pub(super) fn tick_reads(&mut self) {
        let is_late = |round: &mut Round| self.now >= round.began + READ_RETRY_TICKS;
        if self.is_serving()
            && let Some(round) = self.reads.round.take_if(is_late)
        {
            self.reads.asks_all_until = self.now + BROADCAST_TICKS;
            self.begin_round(round.reads);
        }
    }

    /// Of the heartbeats that confirm the leadership for a new batch of reads, keeps only as many
    /// as a quorum needs. After such heartbeats have timed out, none are dropped for a while.
    pub(super) fn drop_spare_heartbeats(&mut self, messages: &mut Vec<Message>) {
        if !std::mem::take(&mut self.reads.is_new) {
            return;
        }
        let servers = self.state.servers();
        let mut needed = servers.voters().count() / 2;
        messages.retain(|m| {
            if m.get_msg_type() != MessageType::MsgHeartbeat || m.context.is_empty() {
                return true;
            }
            let is_alive = servers.get(m.to).is_some_and(|s| s.is_voter && !self.is_gone(&s.node));
            let is_asked = is_alive && needed > 0;
            needed -= usize::from(is_asked);
            is_asked
        });
    }

    /// Handles the ReadIndex results in `states`, each of which confirms the leadership for a batch
    /// of reads. Then answers all confirmed reads whose log index is applied.
    pub(super) fn finish_reads(&mut self, states: Vec<ReadState>) {
        for state in states {
            let is_it = |round: &mut Round| state.request_ctx == round.number.to_le_bytes();
            let Some(round) = self.reads.round.take_if(is_it) else { continue };
            let reads = round.reads.into_iter().map(|read| (state.index, read));
            self.reads.confirmed.extend(reads);
        }
        let applied = self.state.index();
        let ready = self.reads.confirmed.extract_if(.., |(index, _)| *index <= applied);
        for (_, (ticket, session)) in ready.collect::<Vec<_>>() {
            let is_alive = session.is_none_or(|id| self.renewed(id));
            let ends = Reply::Refused(Refusal::SessionEnds);
            self.reply(ticket, if is_alive { Reply::Current } else { ends });
        }
    }

    /// Replies to the request that proposed `entry`, now that the entry is applied. Returns the
    /// outcome if no request has taken it.
    pub(super) fn resolve(
        &mut self,
        entry: &Entry,
        mut outcome: Option<Outcome>,
    ) -> Option<Outcome> {
        while let Some(first) = self.proposals.waiting.first_entry()
            && *first.key() <= entry.index
        {
            let (index, (term, ticket)) = first.remove_entry();
            let is_same_term = term == entry.term;
            let reply = if index < entry.index {
                // A snapshot has replaced the proposal's entry, so its outcome is unknown.
                Reply::Unknown
            } else if is_same_term && let Some(outcome) = outcome.take() {
                Reply::Applied(index, outcome)
            } else {
                // Another leader has overwritten the proposal's entry.
                Reply::Refused(Refusal::NotLeader)
            };
            self.reply(ticket, reply);
        }
        outcome
    }

    /// Refuses all pending reads, because this server no longer leads.
    pub(super) fn refuse_reads(&mut self) {
        let Reads { waiting, round, confirmed, .. } = &mut self.reads;
        let mut reads = std::mem::take(waiting);
        reads.extend(round.take().into_iter().flat_map(|round| round.reads));
        reads.extend(confirmed.drain(..).map(|(_, read)| read));
        for (ticket, _) in reads {
            self.reply(ticket, Reply::Refused(Refusal::NotLeader));
        }
    }
}

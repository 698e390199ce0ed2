//! Requests of clients: writes and linearizable reads.

use std::collections::BTreeMap;

use quorate_core::NodeId;
use raft::{
    ReadState,
    eraftpb::{Entry, Message, MessageType},
};
use serde::{Deserialize, Serialize};

use super::{Output, Replica};
use crate::state::{Command, Outcome, SessionId};

/// Ticks after which a leader asks again whether it still leads.
const READ_RETRY_TICKS: u64 = 6;

/// Ticks during which all servers are asked, after one of them did not answer.
const BROADCAST_TICKS: u64 = 100;
/// Ticks without a leader after which waiting writes are answered.
const LEADERLESS_TICKS: u64 = 40;

/// Names a request to the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

impl Ticket {
    /// Nobody waits for an answer.
    pub const NONE: Self = Self(0);
}

/// A server's answer to a heartbeat. If it passes a read on to the leader, it gives this along, so
/// that the leader need not ask it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ack {
    /// The server's number in the log.
    pub id: u64,
    /// The term that it is in.
    pub term: u64,
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A write is applied, at this index.
    Applied(u64, Outcome),
    /// The state contains everything that was acknowledged before the request.
    Current,
    /// The request had no effect, and has none later.
    Refused(Refusal),
    /// A write may have an effect or not.
    Unknown,
    /// A write had no effect, because these servers do not know this kind of command.
    Outdated(Vec<NodeId>),
}

/// Why a request had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// This server does not lead.
    NotLeader,
    /// Too many writes wait.
    Busy,
    /// There is no such session, or it is about to end.
    SessionEnds,
}

/// The writes of clients that are in the log, but not applied yet.
#[derive(Debug, Default)]
pub(super) struct Proposals {
    /// The term and the request, by index.
    waiting: BTreeMap<u64, (u64, Ticket)>,
    /// Ticks without a leader.
    leaderless: u64,
}

/// A read, and the session that it renews.
type Read = (Ticket, Option<SessionId>);

/// A question to the others: does this server still lead?
#[derive(Debug)]
struct Round {
    number: u64,
    began: u64,
    reads: Vec<Read>,
}

/// Reads that wait until the others have confirmed that this server still leads.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Those that wait for the next round.
    waiting: Vec<Read>,
    round: Option<Round>,
    rounds: u64,
    /// Whether a new round is about to be sent.
    is_new: bool,
    /// Until this tick, all servers are asked, because one of them did not answer.
    asks_all_until: u64,
    /// Confirmed reads that wait until an entry is applied.
    confirmed: Vec<(u64, Read)>,
}

impl Replica {
    pub(super) fn reply(&mut self, ticket: Ticket, reply: Reply) {
        if ticket != Ticket::NONE {
            self.outputs.push_back(Output::Reply(ticket, reply));
        }
    }

    /// Writes a command to the log. Only the leader does it.
    pub fn propose(&mut self, ticket: Ticket, command: &Command) {
        let is_leader = self.is_leader() && !self.has_stopped;
        let outdated = self.outdated_for(command);
        if is_leader && !outdated.is_empty() {
            return self.reply(ticket, Reply::Outdated(outdated));
        }
        let Some(raft) = self.raft.as_mut().filter(|_| is_leader) else {
            return self.reply(ticket, Reply::Refused(Refusal::NotLeader));
        };
        if raft.propose(Vec::new(), command.to_bytes()).is_err() {
            let hands_over = raft.raft.lead_transferee.is_some();
            let why = if hands_over { Refusal::NotLeader } else { Refusal::Busy };
            return self.reply(ticket, Reply::Refused(why));
        }
        let at = (raft.raft.raft_log.last_index(), raft.raft.term);
        // Another leader has removed earlier entries from here on.
        for (_, ticket) in self.proposals.waiting.split_off(&at.0).into_values() {
            self.reply(ticket, Reply::Refused(Refusal::NotLeader));
        }
        self.proposals.waiting.insert(at.0, (at.1, ticket));
        self.settle();
    }

    /// What this server can confirm to the leader. `None`: it does not take part.
    pub fn ack(&self) -> Option<Ack> {
        let raft = self.raft.as_ref().filter(|_| self.is_confirmed && !self.has_stopped)?;
        Some(Ack { id: self.identity.id, term: raft.raft.term })
    }

    /// Waits until the state contains everything that was acknowledged before. Only the leader does
    /// it. Then the driver reads from [`Replica::state`]. `ack` comes from the server that got the
    /// request, after it got it.
    pub fn confirm_read(&mut self, ticket: Ticket, ack: Option<Ack>) {
        if ack.is_some_and(|ack| self.is_majority_with(ack)) {
            self.reads.confirmed.push((self.committed(), (ticket, None)));
            self.finish_reads(Vec::new());
        } else {
            self.read(ticket, None);
        }
    }

    /// Waits until the state has everything that is in the log of this server now. Only the leader
    /// does it.
    pub fn finish_earlier(&mut self, ticket: Ticket) {
        if !self.is_leader() || self.has_stopped {
            return self.reply(ticket, Reply::Refused(Refusal::NotLeader));
        }
        self.reads.confirmed.push((self.last().index, (ticket, None)));
        self.finish_reads(Vec::new());
    }

    /// Whether this leader and one other server are enough to know that there is no newer leader.
    fn is_majority_with(&self, ack: Ack) -> bool {
        let servers = self.state.servers();
        let is_other = ack.id != self.identity.id && ack.term == self.term();
        let counts = is_other && servers.get(ack.id).is_some_and(|s| s.is_voter);
        counts && servers.voters().count() < 4 && self.is_serving()
    }

    /// Renews a session: its time begins again, if this server still leads.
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

    /// Begins a round for all reads that wait. There is one round at a time.
    pub(super) fn begin_read(&mut self) {
        if self.reads.waiting.is_empty() || self.reads.round.is_some() || !self.is_serving() {
            return;
        }
        let reads = std::mem::take(&mut self.reads.waiting);
        self.begin_round(reads);
    }

    fn begin_round(&mut self, reads: Vec<Read>) {
        self.reads.rounds += 1;
        let number = self.reads.rounds;
        self.reads.round = Some(Round { number, began: self.now, reads });
        self.reads.is_new = self.now >= self.reads.asks_all_until;
        if let Some(raft) = &mut self.raft {
            raft.read_index(number.to_le_bytes().to_vec());
        }
        self.settle();
    }

    /// If no leader is elected for a while, or if the disk of this server is full, nobody here
    /// knows what becomes of the writes that wait.
    pub(super) fn tick_proposals(&mut self) {
        let has_leader = self.leader().is_some() && !self.is_stuck();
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

    /// A majority is enough to confirm the lead. Removes the questions to the others, unless one of
    /// the last ones had no answer.
    pub(super) fn ask_few(&mut self, messages: &mut Vec<Message>) {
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

    /// The others have confirmed that this server leads. The reads need the entries up to an index.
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

    /// An entry was applied: answers the request that has written it.
    pub(super) fn resolve(&mut self, entry: &Entry, outcome: Option<Outcome>) {
        while let Some(first) = self.proposals.waiting.first_entry()
            && *first.key() <= entry.index
        {
            let (index, (term, ticket)) = first.remove_entry();
            let reply = match &outcome {
                // A snapshot has skipped it.
                _ if index < entry.index => Reply::Unknown,
                Some(outcome) if term == entry.term => Reply::Applied(index, outcome.clone()),
                // Another leader has written something else here.
                _ => Reply::Refused(Refusal::NotLeader),
            };
            self.reply(ticket, reply);
        }
    }

    /// This server leads no longer: it cannot answer reads.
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

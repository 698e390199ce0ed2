//! Carries out what the library wants.
//!
//! The order matters. A vote or a confirmation leaves only after it is on disk, while the leader's
//! messages leave at once. Writes finish strictly in order.

use quorate_core::NodeId;
use raft::{
    StateRole,
    eraftpb::{Entry, EntryType, Message, MessageType},
};

use super::{
    Body, Identity, Output, Packet, Replica, Why,
    convert::{HardState, LogEntry, Position, RaftMessage},
    image::{Snapshot, Write},
    leader::for_library,
    log::conf_state,
};
use crate::{
    encoding::decode_all,
    state::{Command, ServerChange},
};

/// One of this number of writes contains the commit index, so that a restarted server does not
/// begin far in the past.
const WRITES_PER_COMMIT_INDEX: u64 = 64;
const WRITE_TIMEOUT_TICKS: u64 = 60;

/// What happens when a write is on disk.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    /// Names the write. 0: there is none, but earlier ones must finish first.
    token: u64,
    /// The number by which the library knows it.
    number: Option<u64>,
    /// The library's messages that depend on it.
    messages: Vec<Message>,
    /// A packet that depends on it.
    packet: Option<(NodeId, Box<Packet>)>,
    /// The index of a snapshot that it installs.
    snapshot: Option<u64>,
    /// A new identity that it contains.
    identity: Option<Identity>,
    /// The servers that vote, if it may change them.
    voters: Option<Vec<NodeId>>,
}

impl Replica {
    /// Counts another start of this server. The others see it once it is on disk.
    pub(super) fn count_start(&mut self) {
        let mut identity = self.identity;
        identity.start.number += 1;
        let after = InFlight { identity: Some(identity), ..InFlight::default() };
        self.write(Write { identity: Some(identity), ..Write::default() }, after);
    }

    /// Sends a packet once everything before it is on disk, unless the disk is stuck.
    pub(super) fn send_after_writes(&mut self, to: NodeId, body: Body) {
        if !self.is_stuck() {
            let packet = Some((to, self.packet(body)));
            self.write(Write::default(), InFlight { packet, ..InFlight::default() });
        }
    }

    /// Begins a write, and remembers what depends on it. An empty write only waits for the others.
    fn write(&mut self, mut write: Write, mut after: InFlight) {
        if std::mem::take(&mut self.has_new_starts) {
            write.seen = Some(self.seen.clone());
        }
        if write == Write::default() {
            if self.in_flight.is_empty() {
                self.finish(after);
            } else {
                self.in_flight.push_back(after);
            }
            return;
        }
        if self.in_flight.is_empty() {
            self.written_at = self.now;
        }
        (write.token, after.token) = (self.next_token, self.next_token);
        self.next_token += 1;
        self.in_flight.push_back(after);
        self.outputs.push_back(Output::Write(Box::new(write)));
    }

    /// Whether the disk is full or hangs. A server that hears nobody then gives up the lead, and
    /// another one takes over.
    pub(super) fn is_stuck(&self) -> bool {
        !self.in_flight.is_empty() && self.now >= self.written_at + WRITE_TIMEOUT_TICKS
    }

    /// Whether a snapshot of the leader is not on disk yet. The library must not be asked for
    /// anything then: it would look for entries that the snapshot has replaced.
    pub(super) fn is_installing(&self) -> bool {
        self.in_flight.iter().any(|f| f.snapshot.is_some())
    }

    /// All writes up to this token are on disk.
    pub fn written(&mut self, token: u64) {
        self.written_at = self.now;
        while !self.has_stopped
            && let Some(done) = self.in_flight.pop_front_if(|f| f.token <= token)
        {
            self.finish(done);
        }
    }

    fn finish(&mut self, done: InFlight) {
        self.identity = done.identity.unwrap_or(self.identity);
        if let Some(voters) = done.voters {
            self.kept_voters = voters;
        }
        self.outputs.extend(done.packet.map(|(to, packet)| Output::Send(to, packet)));
        let (Some(raft), Some(number)) = (&mut self.raft, done.number) else { return };
        raft.on_persist_ready(number);
        if let Some(index) = done.snapshot {
            raft.advance_apply_to(index);
        }
        self.settle();
        self.send_messages(done.messages);
    }

    /// Does what the library wants, until it wants nothing more.
    pub(super) fn proceed(&mut self) {
        self.begin_read();
        while !self.has_stopped
            && let Some(raft) = self.raft.as_mut().filter(|raft| raft.has_ready())
        {
            let mut ready = raft.ready();
            let (mut write, mut after) = (Write::default(), InFlight::default());
            after.number = Some(ready.number());
            after.messages = ready.take_persisted_messages();
            let mut messages = ready.take_messages();
            let reads = ready.take_read_states();
            let committed = ready.take_committed_entries();
            if !ready.snapshot().is_empty() {
                let meta = ready.snapshot().get_metadata();
                let at = Position { term: meta.term, index: meta.index };
                after.snapshot = Some(at.index);
                let Some(state) = self.received.take() else {
                    debug_assert!(false, "the library was given the snapshot with its state");
                    return self.begin_anew(self.identity.log_id);
                };
                raft.mut_store().reset(at);
                raft.mut_store().servers = conf_state(state.servers());
                (write.snapshot, write.base) = (Some((at, state.clone())), Some(at));
                write.clears_log = true;
                after.voters = Some(state.servers().voting_nodes());
                self.state = state;
                self.changes.all = true;
            }
            if !ready.entries().is_empty() {
                raft.mut_store().append(ready.entries());
                write.entries = ready.entries().iter().map(LogEntry::from_raft).collect();
            }
            // A commit index alone is not worth a write: the others tell it again.
            let now = (raft.raft.term, raft.raft.vote);
            if ready.must_sync()
                && (now != self.written_vote
                    || self.next_token.is_multiple_of(WRITES_PER_COMMIT_INDEX))
            {
                self.written_vote = now;
                let commit = raft.raft.raft_log.committed;
                write.hard = Some(HardState { term: now.0, vote: now.1, commit });
            }
            raft.advance_append_async(ready);
            self.settle();
            self.ask_few(&mut messages);
            self.send_messages(messages);
            self.write(write, after);
            self.apply(&committed);
            self.finish_reads(reads);
        }
    }

    /// Sends messages of the library. Their order would depend on a hash table.
    fn send_messages(&mut self, mut messages: Vec<Message>) {
        messages.sort_by_key(|m| m.to);
        for m in messages {
            if m.get_msg_type() == MessageType::MsgSnapshot {
                self.begin_transfer(&m);
            } else if let (Some(node), Some(mut message)) =
                (self.node_of(m.to), RaftMessage::from_raft(&m))
            {
                // A heartbeat's `commit` goes only as far as the follower's log, so it cannot show
                // a follower that it lags. The library does not read `index` in a heartbeat.
                if message.is_heartbeat() {
                    message.index = self.committed();
                }
                self.send(node, Body::Raft(Box::new(message)));
            }
        }
    }

    fn apply(&mut self, entries: &[Entry]) {
        for entry in entries {
            if entry.get_entry_type() != EntryType::EntryNormal {
                self.change_servers(entry);
            } else if entry.data.is_empty() {
                // The first entry of a new leader.
                self.state.skip(entry.index);
                self.resolve(entry, None);
            } else if let Some(command) = Command::from_bytes(&entry.data) {
                if !self.is_leader() || entry.term != self.term() {
                    self.clock.observe(entry.index, &command);
                }
                let (outcome, changes) = self.state.apply(entry.index, command);
                self.must_keep |= !changes.own.is_empty();
                if changes.all {
                    // The log has a whole snapshot, which would cost much time at the next start.
                    self.snapshot_after = 0;
                }
                self.changes.extend(changes);
                self.resolve(entry, Some(outcome));
            } else {
                return self.stop_as_too_old();
            }
            if self.has_stopped {
                return;
            }
        }
        let (Some(raft), Some(last)) = (&mut self.raft, entries.last()) else { return };
        raft.mut_store().applied = last.index;
        raft.advance_apply_to(last.index);
        self.settle();
        self.keep_applied();
        self.take_snapshot();
    }

    /// A newer version has written something that this one does not know. If it went on without
    /// that, its state would differ from that of the others.
    pub(super) fn stop_as_too_old(&mut self) {
        self.has_stopped = true;
        self.outputs.push_back(Output::TooOld);
    }

    fn change_servers(&mut self, entry: &Entry) {
        let Some(raft) = &mut self.raft else { return };
        let Some(change) = decode_all::<ServerChange>(&entry.context) else {
            return self.stop_as_too_old();
        };
        let (me, next) = (self.identity.id, self.state.servers().next());
        let cc = for_library(change, next);
        self.state.change_servers(entry.index, change);
        let applied = raft.apply_conf_change(&cc);
        debug_assert!(applied.is_ok(), "no leader proposes {change:?}: {applied:?}");
        raft.mut_store().servers = conf_state(self.state.servers());
        self.changes.all = true;
        self.must_keep = true;
        if raft.raft.state == StateRole::Leader && self.state.servers().was_removed(me) {
            // The library would let it go on.
            let term = raft.raft.term;
            raft.raft.become_follower(term, raft::INVALID_ID);
        }
        // If this server was removed, it goes on voting until another one has that on disk and says
        // so: until then, the last remaining server may need its vote.
        self.ask();
        self.settle();
    }

    /// Writes that a change of the servers, or of what the cluster keeps for itself, is committed.
    /// A restarted server must not count those that are gone, and needs the CAs before it
    /// can speak with the others.
    fn keep_applied(&mut self) {
        let Some(raft) = self.raft.as_ref().filter(|_| self.must_keep) else { return };
        self.must_keep = false;
        let (term, vote) = (raft.raft.term, raft.raft.vote);
        let hard = Some(HardState { term, vote, commit: self.state.index() });
        self.written_vote = (term, vote);
        let voters = Some(self.state.servers().voting_nodes());
        self.write(Write { hard, ..Write::default() }, InFlight { voters, ..InFlight::default() });
    }

    /// Takes a snapshot once the log is large, and removes what it contains from the log.
    fn take_snapshot(&mut self) {
        if self.keeps_log() {
            return;
        }
        let Some(raft) = &mut self.raft else { return };
        let log = raft.mut_store();
        log.compact(self.settings.log_bytes);
        if log.new_bytes < self.snapshot_after {
            return;
        }
        let index = self.state.index();
        let Ok(term) = raft::Storage::term(log, index) else {
            debug_assert!(false, "the log contains {index}, which was applied last");
            return;
        };
        log.compact(self.settings.kept_bytes);
        log.new_bytes = log.bytes;
        // With a large state, a snapshot costs more than the entries.
        self.snapshot_after = self.settings.snapshot_after_bytes.max(self.state.size());
        let at = Position { term, index };
        let snapshot = Snapshot { at, state: self.state.clone(), base: log.base };
        self.outputs.push_back(Output::Snapshot(Box::new(snapshot)));
    }

    /// After the loss of a majority, continues alone with everything in this server's log. What
    /// other servers had acknowledged without this one is lost. `newest`: the highest term that a
    /// server has named, because nobody may take a lost one for the leader any more.
    pub fn recover(&mut self, nonce: u64, newest: u64) {
        let Some(raft) = &self.raft else { return };
        let (mut state, last) = (self.state.clone(), self.last());
        let term = raft.raft.term.max(newest) + 1;
        // The list of servers begins anew, and the first entry of a leader is empty.
        let entries = raft.store().after(state.index());
        let commands = entries.filter(|e| e.context.is_empty() && !e.data.is_empty());
        let commands: Option<Vec<_>> =
            commands.map(|e| Some((e.index, Command::from_bytes(&e.data)?))).collect();
        let Some(commands) = commands else { return self.stop_as_too_old() };
        for (index, command) in commands {
            state.apply(index, command);
        }
        let at = Position { term, index: last.index + 1 };
        let mut identity = self.identity;
        identity.id = state.servers().next();
        identity.log_id.recovery = (identity.log_id.recovery.0 + 1, nonce);
        state.continue_alone(at.index, identity.node, identity.start.disk);
        let mut image = super::Image::empty(identity.node, identity.log_id, identity.start.disk);
        image.identity = identity;
        image.begin_at(at, state);
        self.replace(image, Why::Recovery);
    }
}

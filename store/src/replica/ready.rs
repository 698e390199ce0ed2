//! Processes the `Ready` batches of the `raft` crate: writes, messages and committed entries.
//!
//! Raft is safe only if a server never promises what a crash could make it forget. So a vote or an
//! acknowledgement waits in an [`InFlight`] until its write is on disk, while the leader's messages
//! leave at once. Writes finish strictly in order, so a message also waits for all earlier writes.

use quorate_core::NodeId;
use raft::{
    StateRole,
    eraftpb::{Entry, EntryType, Message, MessageType},
};

use super::{
    Body, Identity, Output, Packet, Replica, Why,
    convert::{HardState, LogEntry, Position, RaftMessage},
    image::Write,
    leader::to_conf_change,
    log::conf_state,
    transfer::Decoded,
};
use crate::{
    encoding::decode_all,
    journal::Author,
    state::{Command, ServerChange, journal::Stamp},
};

/// One in this many disk writes includes the commit index, so that a restarted server can apply
/// most of its log without waiting for a leader.
const WRITES_PER_COMMIT_INDEX: u64 = 64;

/// A disk write in progress, with everything that has to wait until it is durable.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    /// The sequence number of the write (`Write::token`). 0 if nothing is written, and the messages
    /// below only wait for earlier writes.
    token: u64,
    /// The number of the `Ready` batch to report to `raft` as persisted.
    number: Option<u64>,
    /// Raft messages that may be sent only after the write.
    messages: Vec<Message>,
    /// A packet that may be sent only after the write, with its receiver.
    packet: Option<(NodeId, Box<Packet>)>,
    /// The index of the snapshot, if the write installs one.
    snapshot: Option<u64>,
    /// This server's identity with an incremented startup counter, which packets must not carry
    /// before the write is durable.
    identity: Option<Identity>,
    /// The voters with which this server would restart after the write, if they may have changed.
    voters: Option<Vec<NodeId>>,
}

impl Replica {
    /// Increments this server's start number, which makes all earlier backups of its disk
    /// recognizable as outdated. Packets carry the new number only once it is on disk.
    pub(super) fn count_start(&mut self) {
        let mut identity = self.identity;
        identity.start.number += 1;
        let after = InFlight { identity: Some(identity), ..InFlight::default() };
        self.write(Write { identity: Some(identity), ..Write::default() }, after);
    }

    /// Sends a packet once all earlier writes are on disk. Drops it if the disk is stuck.
    pub(super) fn send_after_writes(&mut self, to: NodeId, body: Body) {
        if !self.is_stuck() {
            let packet = Some((to, self.packet(body)));
            self.write(Write::default(), InFlight { packet, ..InFlight::default() });
        }
    }

    /// Starts a disk write, and queues `after` until the write is durable. For an empty write,
    /// `after` only waits for the earlier writes.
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
        debug_assert!(
            self.in_flight.back().is_none_or(|last| last.token < self.next_token),
            "writes are queued in the order of their tokens"
        );
        write.token = self.next_token;
        after.token = self.next_token;
        self.next_token += 1;
        self.in_flight.push_back(after);
        self.outputs.push_back(Output::Write(Box::new(write)));
    }

    /// Whether this server's answer to a candidate still waits for the disk.
    pub(super) fn is_voting(&self) -> bool {
        let is_vote = |m: &Message| m.get_msg_type() == MessageType::MsgRequestVoteResponse;
        self.in_flight.iter().flat_map(|f| &f.messages).any(|m| is_vote(m) && !m.reject)
    }

    /// Whether a snapshot from the leader is still being written. The `raft` crate must get no
    /// input meanwhile, because it would look for entries that the snapshot has replaced.
    pub(super) fn is_installing(&self) -> bool {
        self.in_flight.iter().any(|f| f.snapshot.is_some())
    }

    /// Tells the replica that all writes up to the one with this `Write::token` are on disk.
    pub fn written(&mut self, token: u64) {
        self.time_write();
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
        let Some(raft) = &mut self.raft else { return };
        let Some(number) = done.number else { return };
        raft.on_persist_ready(number);
        if let Some(index) = done.snapshot {
            raft.advance_apply_to(index);
        }
        self.settle();
        self.send_messages(done.messages);
    }

    /// Processes `Ready` batches of the `raft` crate until there are none left.
    pub(super) fn proceed(&mut self) {
        self.begin_read();
        if let Some(raft) = &mut self.raft {
            self.flow.send(raft);
        }
        while !self.has_stopped
            && let Some(raft) = self.raft.as_mut().filter(|raft| raft.has_ready())
        {
            let mut ready = raft.ready();
            let mut write = Write::default();
            let mut after = InFlight {
                number: Some(ready.number()),
                messages: ready.take_persisted_messages(),
                ..InFlight::default()
            };
            let mut messages = ready.take_messages();
            // The answer to a heartbeat promises nothing: it says only that this server has not
            // voted in a later term. If it waited for the disk, slow disks would unseat the leader.
            let is_early = |m: &mut Message| m.get_msg_type() == MessageType::MsgHeartbeatResponse;
            messages.extend(after.messages.extract_if(.., is_early));
            let reads = ready.take_read_states();
            let committed = ready.take_committed_entries();
            let mut replaced = None;
            if !ready.snapshot().is_empty() {
                let meta = ready.snapshot().get_metadata();
                let at = Position { term: meta.term, index: meta.index };
                after.snapshot = Some(at.index);
                let Some(received) = self.received.take() else {
                    debug_assert!(false, "the library was given the snapshot with its state");
                    return self.begin_anew(self.identity.log_id);
                };
                let Decoded { state, for_disk } = *received;
                raft.mut_store().reset(at);
                raft.mut_store().servers = conf_state(state.servers());
                write.snapshot = Some((at, for_disk));
                write.base = Some(at);
                write.clears_log = true;
                after.voters = Some(state.servers().voting_nodes());
                replaced = Some(std::mem::replace(&mut self.state, state));
                self.is_replaced = true;
                self.changes.all = true;
            }
            if !ready.entries().is_empty() {
                raft.mut_store().append(ready.entries());
                write.entries = ready.entries().iter().map(LogEntry::from_raft).collect();
            }
            // After a restart, voters that are two changes old could elect a second leader. So a
            // change reaches the disk only with a commit index that covers the previous change.
            let is_conf_change = |e: &&Entry| e.get_entry_type() != EntryType::EntryNormal;
            let is_second_change = ready.entries().iter().any(|e| is_conf_change(&e))
                && raft.store().after(self.state.index()).filter(is_conf_change).count() > 1;
            if is_second_change {
                self.commit_floor = raft.raft.raft_log.committed;
            }
            // Write the hard state if the term or the vote has changed, and otherwise only now and
            // then. The commit index need not be durable: after a restart, the leader sends it
            // again.
            let term = raft.raft.term;
            let vote = raft.raft.vote;
            let has_new_vote = (term, vote) != self.written_vote;
            let is_commit_due = self.next_token.is_multiple_of(WRITES_PER_COMMIT_INDEX);
            if ready.must_sync() && (has_new_vote || is_commit_due || is_second_change) {
                self.written_vote = (term, vote);
                let commit = raft.raft.raft_log.committed;
                write.hard = Some(HardState { term, vote, commit });
            }
            raft.advance_append_async(ready);
            if let Some(state) = replaced {
                self.free(vec![state]);
            }
            self.settle();
            self.drop_spare_heartbeats(&mut messages);
            self.send_messages(messages);
            self.write(write, after);
            self.apply(committed);
            self.finish_reads(reads);
        }
    }

    /// Sends Raft messages, sorted by receiver. The `raft` crate orders them by a hash table, which
    /// would make simulated runs differ.
    fn send_messages(&mut self, mut messages: Vec<Message>) {
        messages.sort_by_key(|m| m.to);
        for m in messages {
            if m.get_msg_type() == MessageType::MsgSnapshot {
                self.begin_transfer(&m);
            } else if let Some(node) = self.node_of(m.to)
                && let Some(mut message) = RaftMessage::from_raft(&m)
            {
                // Send the leader's full commit index in `index`, which the `raft` crate ignores in
                // heartbeats. `commit` is capped at the follower's log, so it cannot show a
                // follower that it lags.
                if message.is_heartbeat() {
                    message.index = self.committed();
                    message.log_term = self.time_for_heartbeat().unwrap_or(0);
                }
                if message.is(MessageType::MsgRequestVote) {
                    self.voted_at = self.now;
                }
                self.send(node, self.raft_body(message));
            }
        }
    }

    /// Stops the replica at an entry or snapshot from a newer version. If it skipped what it cannot
    /// read, its state would diverge from that of the other servers.
    pub(super) fn stop_as_too_old(&mut self) {
        self.has_stopped = true;
        self.outputs.push_back(Output::TooOld);
    }

    pub(super) fn change_servers(&mut self, entry: &Entry) {
        let Some(raft) = &mut self.raft else { return };
        let Some(change) = decode_all::<ServerChange>(&entry.context) else {
            return self.stop_as_too_old();
        };
        let me = self.identity.id;
        let next = self.state.servers().next();
        let cc = to_conf_change(change, next);
        self.state.change_servers(entry.index, change, Stamp::in_conf_change(&entry.data));
        let applied = raft.apply_conf_change(&cc);
        debug_assert!(applied.is_ok(), "no leader proposes {change:?}: {applied:?}");
        raft.mut_store().servers = conf_state(self.state.servers());
        self.changes.all = true;
        self.must_write_commit = true;
        if raft.raft.state == StateRole::Leader && self.state.servers().was_removed(me) {
            // Step down, because the `raft` crate would let a removed leader go on leading.
            let term = raft.raft.term;
            raft.raft.become_follower(term, raft::INVALID_ID);
        }
        // If this server was removed, ask the other voters whether they have the removal on disk.
        // It goes on voting until one of them does, because the last remaining server may need its
        // vote until then.
        self.ask();
        self.settle();
    }

    /// Writes the commit index after a change of the servers or of the internal records (such as
    /// CAs), so that a restarted server applies the change without a leader. Such a server must not
    /// wait for votes of removed servers, and needs the CAs to connect to the others.
    pub(super) fn write_commit_index(&mut self) {
        if !self.must_write_commit {
            return;
        }
        let Some(raft) = &self.raft else { return };
        self.must_write_commit = false;
        let term = raft.raft.term;
        let vote = raft.raft.vote;
        let commit = self.state.index().max(self.commit_floor);
        let hard = Some(HardState { term, vote, commit });
        self.written_vote = (term, vote);
        let voters = Some(self.state.servers().voting_nodes());
        self.write(Write { hard, ..Write::default() }, InFlight { voters, ..InFlight::default() });
    }

    /// Takes a snapshot once the log is large, and removes what it contains from the log.
    pub(super) fn take_snapshot(&mut self) {
        if self.has_job() || self.keeps_log() {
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
        let base = log.base;
        let at = Position { term, index };
        self.copy_for_disk(at, base);
    }

    /// Recovers from a loss of quorum: this server continues as the only voter, with everything in
    /// its log. Writes that only other servers had are lost.
    ///
    /// `newest` is the highest term that any server has announced. The new term exceeds it, so that
    /// agents no longer take a lost server for the leader.
    pub fn recover(&mut self, nonce: u64, newest: u64) {
        let Some(raft) = &self.raft else { return };
        let mut state = self.state.clone();
        let last = self.last();
        let term = raft.raft.term.max(newest) + 1;
        // Skip configuration changes, because the servers are reset below, and the empty entries of
        // new leaders.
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
        let stamp = self.stamp(&Author::default());
        state.continue_alone(at.index, identity.node, identity.start.disk, stamp);
        let mut image = super::Image::empty(identity.node, identity.log_id, identity.start.disk);
        image.identity = identity;
        image.begin_at(at, state);
        self.replace(image, Why::Recovery);
    }
}

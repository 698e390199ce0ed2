//! Applies committed entries, in steps whose work does not grow with a request or with the data.
//!
//! Work that is too large for one step becomes a [`Job`], which the driver runs on another thread.
//! A job changes only its own copy of the state, so readers never see half of an entry. Later
//! entries wait for the job, but Raft goes on: the server votes, calls elections, and appends and
//! commits entries.

use std::collections::VecDeque;

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};

use super::{Output, Position, Replica, Snapshot, clock::only_timestamps, transfer::Decoded};
use crate::{
    debug::shows,
    state::{Changes, Command, Outcome, State},
};

/// An entry that changes more internal records counts as replacing the state.
const MAX_FOLLOWED_RECORDS: usize = 16_384;

/// Work that would delay votes and heartbeats if the replica did it itself.
pub(crate) struct Job {
    origin: Origin,
    state: State,
    task: Task,
}

/// The result of a [`Job`].
pub(crate) struct FinishedJob {
    origin: Origin,
    product: Product,
}

shows!(Job { origin });
shows!(FinishedJob { origin });

/// Identifies the state that a job began with. The job is void if the server has another by now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Origin {
    /// The nonce of the replica's start.
    nonce: u64,
    index: u64,
}

pub(super) enum Task {
    /// Applies the first waiting entry to a copy of the state.
    Apply { index: u64, command: Command },
    /// Copies the state for the disk.
    Snapshot { at: Position, base: Position },
    /// Encodes the state for the followers that need a snapshot.
    Encode,
    /// Decodes the parts of the leader's snapshot.
    Decode(Vec<Bytes>),
    /// Frees states that are no longer used. Entries wait for that, because they would have to
    /// copy the collections that the current state shares with these.
    /// The outcome of an entry, if nobody has asked for it, can be as large.
    Free(Vec<State>, Option<Outcome>),
    /// Does nothing, so that packets and ticks get their turn between two steps.
    Yield,
}

enum Product {
    Applied { state: Box<State>, timestamps: Command, outcome: Outcome, changes: Changes },
    Snapshot { snapshot: Box<Snapshot>, bytes: usize },
    Encoded(Bytes),
    Decoded(Option<Box<Decoded>>),
    Nothing,
}

/// Whether an entry has changed so much that its job reads all ACLs anew. Otherwise the server
/// parses each changed record itself.
const fn is_replacement(changes: &Changes) -> bool {
    changes.all || changes.own.len() > MAX_FOLLOWED_RECORDS
}

impl FinishedJob {
    /// The job's new state, if it is from the leader's snapshot, a restore or a very large entry.
    pub(crate) fn replacement(&self) -> Option<&State> {
        match &self.product {
            Product::Applied { state, changes, .. } if is_replacement(changes) => Some(state),
            Product::Decoded(Some(decoded)) => Some(&decoded.state),
            _ => None,
        }
    }
}

impl Job {
    /// The state that the replica has until this job is finished.
    pub(crate) const fn state(&self) -> &State {
        &self.state
    }

    /// Does the work, which may take seconds.
    #[must_use]
    pub(crate) fn run(self) -> FinishedJob {
        let product = match self.task {
            Task::Apply { index, command } => {
                let mut state = Box::new(self.state);
                let timestamps = only_timestamps(&command);
                let (outcome, changes) = state.apply(index, command);
                Product::Applied { state, timestamps, outcome, changes }
            }
            Task::Snapshot { at, base } => {
                let snapshot = Box::new(Snapshot { at, state: self.state.clone(), base });
                Product::Snapshot { snapshot, bytes: self.state.size() }
            }
            Task::Encode => Product::Encoded(self.state.to_bytes().into()),
            Task::Decode(parts) => Product::Decoded(Decoded::from_parts(parts)),
            Task::Free(replaced, outcome) => {
                drop((replaced, outcome));
                Product::Nothing
            }
            Task::Yield => Product::Nothing,
        };
        FinishedJob { origin: self.origin, product }
    }
}

/// The committed entries that are not applied yet. Invariant: entries wait only behind a job.
#[derive(Default)]
pub(super) struct Applier {
    /// How many records one step may visit. `None` if the driver runs no jobs.
    step_records: Option<usize>,
    waiting: VecDeque<Entry>,
    /// The tick at which the unfinished job was created.
    job_since: Option<u64>,
    /// That job, until the driver takes it.
    job: Option<Job>,
    /// Whether the latest job has taken the parts of a restore out of the state.
    has_taken_parts: bool,
}

impl Applier {
    /// Drops the waiting entries, because a snapshot of the leader replaces the state.
    pub(super) fn cancel(&mut self) {
        debug_assert!(self.job_since.is_none(), "the state does not change during a job");
        self.waiting.clear();
    }

    /// Whether entries of a term before `term` wait.
    pub(super) fn has_entries_before(&self, term: u64) -> bool {
        self.waiting.front().is_some_and(|entry| entry.term < term)
    }
}

impl Replica {
    pub(crate) const fn limit_steps(&mut self, records: Option<usize>) {
        self.applier.step_records = records;
    }

    pub(crate) const fn take_job(&mut self) -> Option<Job> {
        self.applier.job.take()
    }

    /// Whether a job applies a restore. No log can continue from the state meanwhile, because the
    /// job has taken the parts of the restore.
    pub(crate) const fn is_restoring(&self) -> bool {
        self.has_job() && self.applier.has_taken_parts
    }

    /// Whether a job is unfinished. The state does not change meanwhile.
    pub const fn has_job(&self) -> bool {
        self.applier.job_since.is_some()
    }

    /// Whether entries wait for a job that has already taken a whole tick. A leader then decides
    /// nothing by itself, because its state is outdated, and renewals wait, too.
    pub(crate) fn is_held_up(&self) -> bool {
        let is_slow = self.applier.job_since.is_some_and(|since| self.now > since + 1);
        is_slow && !self.applier.waiting.is_empty()
    }

    /// Whether this server must take no more entries, because those that wait fill its memory.
    pub(super) fn is_log_full(&self) -> bool {
        let bytes = self.raft.as_ref().map_or(0, |raft| raft.store().bytes);
        self.has_job() && bytes / 2 > self.settings.log_bytes
    }

    /// Applies newly committed entries, or lets them wait for the job.
    pub(super) fn apply(&mut self, entries: Vec<Entry>) {
        self.applier.waiting.extend(entries);
        let mut visited = 0;
        let before = self.state.index();
        while !self.has_stopped
            && !self.has_job()
            && let Some(entry) = self.applier.waiting.pop_front()
        {
            if let Some(task) = self.apply_or_defer(&entry, &mut visited) {
                self.applier.waiting.push_front(entry);
                self.start_job(task);
            }
        }
        if self.state.index() != before && !self.has_stopped {
            self.report_applied();
        }
    }

    /// Applies an entry, or returns the task that has to come first. `visited` counts the records
    /// of this step.
    fn apply_or_defer(&mut self, entry: &Entry, visited: &mut usize) -> Option<Task> {
        if entry.get_entry_type() != EntryType::EntryNormal {
            self.change_servers(entry);
            return None;
        }
        if entry.data.is_empty() {
            // A new leader begins its term with an empty entry.
            self.state.skip(entry.index);
            self.resolve(entry, None);
            return None;
        }
        let Some(command) = Command::from_bytes(&entry.data) else {
            self.stop_as_too_old();
            return None;
        };
        if let Some(limit) = self.applier.step_records {
            let cost = self.state.cost(&command, limit);
            if cost > limit {
                return Some(Task::Apply { index: entry.index, command });
            }
            *visited += cost;
            if *visited > limit {
                return Some(Task::Yield);
            }
        }
        self.follow_clock(entry, &command);
        let (outcome, changes) = self.state.apply(entry.index, command);
        self.conclude(entry, outcome, changes);
        None
    }

    fn follow_clock(&mut self, entry: &Entry, command: &Command) {
        if !self.is_leader() || entry.term != self.term() {
            self.clock.observe(entry.index, command);
        }
    }

    /// Notes what an entry has changed, and answers the request that proposed it. Returns the
    /// outcome if no request has taken it.
    fn conclude(&mut self, entry: &Entry, outcome: Outcome, changes: Changes) -> Option<Outcome> {
        self.must_write_commit |= !changes.own.is_empty();
        if changes.all {
            // After a snapshot restore, the log's entries contain the whole backup and are slow to
            // replay. Compact the log immediately.
            self.snapshot_after = 0;
        }
        self.is_replaced |= is_replacement(&changes);
        self.changes.extend(changes);
        self.resolve(entry, Some(outcome))
    }

    fn report_applied(&mut self) {
        let Some(raft) = &mut self.raft else { return };
        raft.mut_store().applied = self.state.index();
        raft.advance_apply_to(self.state.index());
        self.settle();
        self.write_commit_index();
        self.take_snapshot();
    }

    /// Gives the driver a copy of the state to write, as the snapshot `at` of a log from `base`.
    pub(super) fn copy_for_disk(&mut self, at: Position, base: Position) {
        let task = Task::Snapshot { at, base };
        if self.applier.step_records.is_some_and(|limit| self.state.records() > limit) {
            return self.start_job(task);
        }
        self.run_now(task);
    }

    /// Makes sure that there is a job, so that another thread can read the state.
    pub(crate) fn ensure_job(&mut self) {
        if !self.has_job() {
            self.start_job(Task::Yield);
        }
    }

    pub(super) fn free(&mut self, states: Vec<State>) {
        if self.applier.step_records.is_some() {
            self.start_job(Task::Free(states, None));
        }
    }

    /// Encodes or decodes a snapshot that waits for that, unless a job has to finish first.
    pub(super) fn work_on_transfers(&mut self) {
        if self.has_job() || self.has_stopped {
            return;
        }
        let Some(task) = self.next_transfer_task() else { return };
        match self.applier.step_records {
            Some(_) => self.start_job(task),
            None => self.run_now(task),
        }
    }

    fn run_now(&mut self, task: Task) {
        let finished = Job { origin: self.origin(), state: self.state.share(), task }.run();
        self.adopt(finished);
    }

    fn start_job(&mut self, task: Task) {
        debug_assert!(!self.has_job(), "a second job would begin with an outdated state");
        self.applier.job_since = Some(self.now);
        let state = self.state.share();
        self.applier.has_taken_parts =
            matches!(task, Task::Apply { command: Command::Restore { .. }, .. });
        if self.applier.has_taken_parts {
            // Let the job free each part once it has read it.
            self.state.drop_restored_parts();
        }
        self.applier.job = Some(Job { origin: self.origin(), state, task });
    }

    const fn origin(&self) -> Origin {
        Origin { nonce: self.identity.start.nonce, index: self.state.index() }
    }

    /// Whether `job` is this replica's, and not that of a replica which it has replaced.
    pub(crate) fn awaits(&self, job: &FinishedJob) -> bool {
        !self.has_stopped && self.has_job() && job.origin == self.origin()
    }

    pub(crate) fn finish_job(&mut self, job: FinishedJob) {
        if !self.awaits(&job) {
            return;
        }
        self.applier.job_since = None;
        let is_snapshot = matches!(job.product, Product::Snapshot { .. });
        self.adopt(job);
        if self.received.is_some() {
            // Install the leader's snapshot before another job can begin with the former state.
            self.proceed();
        }
        if self.has_stopped {
            return;
        }
        if !is_snapshot && !self.is_installing() {
            // This also compacts the log, which has had to wait for the job.
            self.report_applied();
        }
        // Snapshots come before entries, because on a busy server one job follows another.
        self.work_on_transfers();
        self.apply(Vec::new());
        self.finish_reads(Vec::new());
    }

    /// Takes over the result of a job.
    fn adopt(&mut self, job: FinishedJob) {
        match job.product {
            Product::Applied { state, timestamps, outcome, changes } => {
                let Some(entry) = self.applier.waiting.pop_front() else { return };
                let replaced = std::mem::replace(&mut self.state, *state);
                self.follow_clock(&entry, &timestamps);
                let unused = self.conclude(&entry, outcome, changes);
                self.start_job(Task::Free(vec![replaced], unused));
            }
            Product::Snapshot { snapshot, bytes } => {
                // Take the next snapshot only after the log has grown by at least the size of the
                // state. Otherwise, snapshots would cost more than the entries that they replace.
                self.snapshot_after = self.settings.snapshot_after_bytes.max(bytes);
                self.outputs.push_back(Output::Snapshot(snapshot));
            }
            Product::Encoded(data) => self.start_transfers(&data),
            Product::Decoded(decoded) => self.on_decoded(decoded),
            Product::Nothing => {}
        }
    }
}

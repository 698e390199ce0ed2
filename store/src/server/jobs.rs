//! Work that is too large for one step of the server, and that the driver runs on another thread.
//!
//! There is one job at a time, and the state does not change while it runs. Each job has a task of
//! the replica, such as applying a large entry, and takes the next large readings along. So entries
//! and readers take turns, and neither can starve the other.
//!
//! A job that replaces the state also reads the new ACLs. State and ACLs then change in one step,
//! and no request is checked by the tokens of another state.

use std::collections::VecDeque;

use super::{
    Server,
    acl_changes::AclChangeLog,
    queries::{Reader, Reading, ReadingResult},
};
use crate::{
    access::AclState,
    debug::shows,
    replica::{self, LogId},
};

/// How many management requests one job may take. Their estimates are upper bounds, and most of
/// them take less time than starting a job does.
const PLANS_PER_JOB: usize = 8;

/// Work that would delay votes and heartbeats if the server did it itself.
pub struct Job {
    task: replica::Job,
    readings: Vec<Reading>,
    empty_acls: AclState,
    log_id: LogId,
    unused_acls: Option<AclChangeLog>,
}

/// The result of a [`Job`].
pub struct FinishedJob {
    task: replica::FinishedJob,
    results: Vec<ReadingResult>,
    /// The ACLs of the state that replaces the server's, if the job has made one.
    acls: Option<AclChangeLog>,
}

shows!(Job { task });
shows!(FinishedJob { task });

impl Job {
    /// Does the work, which may take seconds.
    #[must_use]
    pub fn run(self) -> FinishedJob {
        drop(self.unused_acls);
        let state = self.task.state();
        let results = self.readings.into_iter().map(|reading| reading.run(state)).collect();
        let task = self.task.run();
        let read_acls = |state| AclChangeLog::read(self.empty_acls, &self.log_id, state);
        let acls = task.replacement().map(read_acls);
        FinishedJob { task, results, acls }
    }
}

/// The server's part in the current job and the next ones.
pub(super) struct Jobs<C> {
    /// How many records queries have visited in the current step.
    visited: usize,
    /// The readers that wait for a job, except for management requests.
    queued: VecDeque<Reader<C>>,
    /// The management requests that wait for a job. They have their own queue, so that a login does
    /// not wait behind hundreds of large queries.
    plans: VecDeque<Reader<C>>,
    /// The readers of the running job, in the order of its results.
    running: Vec<Reader<C>>,
    /// Replaced ACLs, which the next job frees.
    unused_acls: Option<AclChangeLog>,
}

impl<C> Default for Jobs<C> {
    fn default() -> Self {
        Self {
            visited: 0,
            queued: VecDeque::new(),
            plans: VecDeque::new(),
            running: Vec::new(),
            unused_acls: None,
        }
    }
}

impl<C> Jobs<C> {
    pub(super) const fn end_step(&mut self) {
        self.visited = 0;
    }

    fn enqueue(&mut self, reader: Reader<C>) {
        match reader {
            Reader::Manage(_) => self.plans.push_back(reader),
            _ => self.queued.push_back(reader),
        }
    }

    /// Whether a write waits for a job.
    pub(super) fn has_writes(&self) -> bool {
        let mut all = self.queued.iter().chain(&self.plans).chain(&self.running);
        all.any(|reader| reader.weight().is_some())
    }
}

impl<C> Server<C> {
    /// Lets a new server visit at most about `step_records` records in one step of applying the
    /// log, and as many for queries. The driver must then run the jobs of [`Server::take_job`].
    #[must_use]
    pub const fn with_jobs(mut self, step_records: usize) -> Self {
        self.step_records = Some(step_records);
        self
    }

    /// Serves a reader now if the current step has room for that, and otherwise in a job.
    pub(super) fn read_or_defer(&mut self, mut reader: Reader<C>) {
        let reading = self.reading_for(&mut reader);
        let Some(state) = self.state() else { return };
        let mut cost = 0;
        if let Some(limit) = self.step_records {
            let room = limit.saturating_sub(self.jobs.visited);
            cost = reading.cost(state, room);
            if cost > room {
                if reading.estimate_visits_records() {
                    // Half of the room remains, so that small queries still get their answers in
                    // this step.
                    self.jobs.visited += room / 2;
                }
                return self.defer(reader);
            }
        }
        let result = reading.run(state);
        self.jobs.visited += cost;
        self.finish_reading(reader, result);
    }

    /// Lets a reader wait for a job. A write keeps its room in the backlog's window meanwhile, so
    /// that further writes wait in the fair queues, and not here.
    pub(super) fn defer(&mut self, reader: Reader<C>) {
        if let Some(weight) = reader.weight() {
            self.backlog.begin(weight);
        }
        self.jobs.enqueue(reader);
    }

    /// Gives back the room that [`Server::defer`] has taken.
    fn release(&mut self, reader: &Reader<C>) {
        if let Some(weight) = reader.weight() {
            self.backlog.finish(self.uptime(), weight);
        }
    }

    pub(super) fn forget_readers(&mut self, has_gone: impl Fn(&C) -> bool) {
        let queues = [&mut self.jobs.queued, &mut self.jobs.plans].map(std::mem::take);
        for reader in queues.into_iter().flatten() {
            if has_gone(&reader.client().handle) {
                self.release(&reader);
            } else {
                self.jobs.enqueue(reader);
            }
        }
    }

    /// Work that the driver should run on another thread, while it goes on giving this server
    /// inputs. Ask for it when [`Server::poll`] has returned `None`.
    pub fn take_job(&mut self) -> Option<Job> {
        let mut room = self.step_records?.max(1);
        let has_readers = !self.jobs.queued.is_empty() || !self.jobs.plans.is_empty();
        let replica = self.running()?;
        if has_readers {
            replica.ensure_job();
        }
        let task = replica.take_job()?;
        let log_id = replica.identity().log_id;
        self.learn();
        let mut readings = Vec::new();
        while readings.len() < PLANS_PER_JOB
            && let Some(mut reader) = self.jobs.plans.pop_front()
        {
            readings.push(self.reading_for(&mut reader));
            self.jobs.running.push(reader);
        }
        while room > 0
            && let Some(mut reader) = self.jobs.queued.pop_front()
        {
            let reading = self.reading_for(&mut reader);
            room = room.saturating_sub(reading.cost(task.state(), room).max(1));
            readings.push(reading);
            self.jobs.running.push(reader);
        }
        let empty_acls = self.empty_acls();
        Some(Job { task, readings, empty_acls, log_id, unused_acls: self.jobs.unused_acls.take() })
    }

    /// The first half of [`Server::finish_job`], which leaves the state as the job has read it. The
    /// simulator calls it beforehand, to compare the replies with that state.
    #[doc(hidden)]
    pub fn finish_readings(&mut self, job: &mut FinishedJob) {
        if !self.replica().is_some_and(|replica| replica.awaits(&job.task)) {
            return;
        }
        let readers = std::mem::take(&mut self.jobs.running);
        for (reader, result) in readers.into_iter().zip(job.results.drain(..)) {
            self.release(&reader);
            self.finish_reading(reader, result);
        }
    }

    /// Takes the result of a job.
    pub fn finish_job(&mut self, mut job: FinishedJob) {
        self.finish_readings(&mut job);
        let FinishedJob { task, mut acls, .. } = job;
        if !self.replica().is_some_and(|replica| replica.awaits(&task)) {
            return;
        }
        let new_index = task.replacement().map(|state| state.index());
        let Some(replica) = self.running() else { return };
        replica.finish_job(task);
        // Raft ignores a snapshot that has become outdated during the job.
        if let Some(acls) = &mut acls
            && new_index == Some(replica.state().index())
            && replica.take_is_replaced()
        {
            let changes = replica.take_changes();
            self.changes.extend(changes);
            std::mem::swap(&mut self.ledger, acls);
        }
        self.jobs.unused_acls = acls;
    }
}

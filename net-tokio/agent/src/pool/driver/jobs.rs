//! Runs the [`Job`]s of other tasks. They wait during the first comparison of the catalog, because
//! the view is behind the node then.

use quorate_base::{clock::Clock, transport::Net};

use super::{BATCH, Driver};
use crate::catalog::jobs::Job;

impl<N: Net, C: Clock> Driver<N, C> {
    /// Runs a batch of waiting jobs. Returns `true` if it was full.
    pub(super) fn run_jobs(&mut self) -> bool {
        (0..BATCH).all(|_| {
            !self.node.is_comparing() && self.jobs.try_recv().map(|job| self.on_job(job)).is_ok()
        })
    }

    pub(super) fn on_job(&mut self, job: Job) {
        let now = self.clock.now();
        let reply = job(&mut self.node, now);
        self.tell_all(now);
        self.drain_streams(now);
        reply();
    }
}

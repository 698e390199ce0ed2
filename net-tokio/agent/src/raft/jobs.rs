//! Runs the Raft server's long jobs on other threads, so that it goes on voting meanwhile.

use quorate_host::thread;
use store::server::{FinishedJob, Server};
use tokio::sync::oneshot;

/// How many records the Raft server may visit in one step, at 1 to 2 µs each.
pub(super) const STEP_RECORDS: usize = 16_384;

/// The job that is running, if there is one.
#[derive(Default)]
pub(super) struct Jobs(Option<oneshot::Receiver<FinishedJob>>);

impl Jobs {
    /// Starts the server's next job, unless one is still running.
    pub(super) fn start<C>(&mut self, server: &mut Server<C>) {
        if self.0.is_none()
            && let Some(job) = server.take_job()
        {
            let (sender, result) = oneshot::channel();
            // Sending fails only if the server has stopped.
            in_background(Box::new(move || drop(sender.send(job.run()))));
            self.0 = Some(result);
        }
    }

    /// Waits for the running job. `None` if it has panicked. Cancel safe.
    pub(super) async fn finished(&mut self) -> Option<FinishedJob> {
        let Some(result) = &mut self.0 else { return std::future::pending().await };
        let finished = result.await.ok();
        self.0 = None;
        finished
    }
}

type Work = Box<dyn FnOnce() + Send>;

/// Does `work` on a new thread, or on this one if no thread can start. The pool for blocking work
/// would not do, because requests that wait for Raft can fill it.
fn in_background(work: Work) {
    let (sender, receiver) = oneshot::channel::<Work>();
    // A failure drops the receiver, so that the work comes back below.
    let _ = thread::spawn("store-job", async move {
        thread::before_blocking().await;
        if let Ok(work) = receiver.await {
            work();
        }
    });
    if let Err(work) = sender.send(work) {
        work();
    }
}

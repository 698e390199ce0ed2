//! A queue through which other tasks run closures on the gossip state machine, which only its own
//! task (the driver) may access. It mainly serves shared records: catalog entries that belong to no
//! agent.

use std::{
    panic::RefUnwindSafe,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use quorate_core::{Instant, Node};
use quorate_host::sync::Lock as _;
use tokio::sync::{mpsc, oneshot};

/// Maximum number of jobs queued for the gossip driver.
const QUEUE_CAPACITY: usize = 256;

/// A closure that the gossip task runs on its state machine. It returns a callback, which that task
/// calls once readers of the catalog can see the closure's changes.
pub(crate) type Job = Box<dyn FnOnce(&mut Node, Instant) -> Box<dyn FnOnce()> + Send>;

#[derive(Debug)]
pub(crate) struct Jobs {
    sender: mpsc::Sender<Job>,
    receiver: Mutex<Option<mpsc::Receiver<Job>>>,
    revision: AtomicU64,
    /// Serializes the writes of catalog records that belong to no agent, because those writes
    /// bypass Raft. Held from validating a write until it is applied.
    pub(crate) turn: tokio::sync::Mutex<()>,
}

// Public handles that contain `Jobs` must stay `RefUnwindSafe`. That holds, because `turn` guards
// no data.
impl RefUnwindSafe for Jobs {}

impl Default for Jobs {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
        Self {
            sender,
            receiver: Mutex::new(Some(receiver)),
            revision: AtomicU64::new(0),
            turn: tokio::sync::Mutex::default(),
        }
    }
}

impl Jobs {
    /// Takes the receiving end of the queue, for the gossip task. Later calls get a closed channel.
    pub(crate) fn receiver(&self) -> mpsc::Receiver<Job> {
        self.receiver.locked().take().unwrap_or_else(|| mpsc::channel(1).1)
    }

    /// Runs `job` in the gossip task, and returns once readers of the catalog can see its changes.
    /// Returns `None` if that task is not running.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Node, Instant) -> T + Send + 'static,
    ) -> Option<T> {
        let has_driver = self.receiver.locked().is_none();
        if !has_driver {
            return None;
        }
        let (reply, result) = oneshot::channel();
        let job: Job = Box::new(move |node, now| {
            let done = job(node, now);
            // Sending fails if the requester has stopped waiting.
            Box::new(move || drop(reply.send(done)))
        });
        self.sender.send(job).await.ok()?;
        result.await.ok()
    }

    pub(crate) fn note(&self, has_changed: bool) {
        self.revision.fetch_add(has_changed.into(), Ordering::Relaxed);
    }

    /// A counter that increases with changes of the catalog records that belong to no agent.
    pub(crate) fn revision(&self) -> u64 {
        self.revision.load(Ordering::Relaxed)
    }
}

//! Writes the log on a thread of its own. A full pipe or a slow disk never stops the agent.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::{Receiver, SyncSender, TrySendError, sync_channel},
    },
    thread,
    time::{Duration, Instant},
};

use tracing::warn;

/// Number of lines that can wait. Further lines are lost.
const CAPACITY: usize = 4096;
/// How long [`Queue::flush`] waits for the queued lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The thread's pause when the queue runs empty. Without it, each line of a burst, such as those
/// about the members of a large cluster, would have to wake the thread.
const BURST_PAUSE: Duration = Duration::from_millis(1);

/// Lines that wait to be written. Clones share the queue.
#[derive(Clone, Debug)]
pub(super) struct Queue {
    jobs: SyncSender<Job>,
    /// Number of lines that were dropped because the queue was full, and are not reported yet.
    lost: Arc<AtomicU64>,
}

#[derive(Debug)]
enum Job {
    Write(Vec<u8>),
    /// Asks the thread to confirm that all earlier lines are written.
    Confirm(SyncSender<()>),
}

impl Queue {
    /// Starts the thread, which passes each text to `write`.
    pub(super) fn new(write: impl FnMut(&[u8]) + Send + 'static) -> io::Result<Self> {
        let (jobs, received) = sync_channel(CAPACITY);
        let lost = Arc::new(AtomicU64::new(0));
        let counter = lost.clone();
        thread::Builder::new().name("log".into()).spawn(move || run(&received, &counter, write))?;
        Ok(Self { jobs, lost })
    }

    /// Adds a text. It is lost if the queue is full.
    pub(super) fn push(&self, text: &[u8]) {
        if self.jobs.try_send(Job::Write(text.to_vec())).is_err() {
            self.lost.fetch_add(1, Relaxed);
        }
    }

    /// Waits until everything is written, for at most a second.
    pub(super) fn flush(&self) {
        let end = Instant::now() + FLUSH_TIMEOUT;
        let (done, confirmed) = sync_channel(1);
        let mut job = Job::Confirm(done);
        while let Err(TrySendError::Full(back)) = self.jobs.try_send(job) {
            if Instant::now() >= end {
                return;
            }
            job = back;
            thread::sleep(Duration::from_millis(10));
        }
        let _ = confirmed.recv_timeout(end.saturating_duration_since(Instant::now()));
    }
}

fn run(jobs: &Receiver<Job>, lost: &AtomicU64, mut write: impl FnMut(&[u8])) {
    let wait = |_| {
        thread::sleep(BURST_PAUSE);
        jobs.recv()
    };
    while let Ok(job) = jobs.try_recv().or_else(wait) {
        match job {
            Job::Write(text) => write(&text),
            Job::Confirm(done) => _ = done.send(()),
        }
        let count = lost.swap(0, Relaxed);
        if count > 0 {
            // This warning goes to the end of the queue, which is where the lines were dropped.
            warn!(%count, "log lines missing here: count={count} (nothing has read them in time)");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    #[test]
    fn texts_are_written_in_order() {
        let written = Arc::new(Mutex::new(Vec::new()));
        let to = written.clone();
        let queue = Queue::new(move |text| to.lock().unwrap().extend_from_slice(text)).unwrap();
        for text in ["a", "b", "c"] {
            queue.push(text.as_bytes());
        }
        queue.flush();
        assert_eq!(*written.lock().unwrap(), b"abc");
    }

    #[test]
    fn nobody_waits_for_a_reader_that_hangs() {
        let (read, reader) = sync_channel::<()>(0);
        let queue = Queue::new(move |_| _ = reader.recv()).unwrap();
        for _ in 0..2 * CAPACITY {
            queue.push(b"x");
        }
        assert!(queue.lost.load(Relaxed) >= CAPACITY as u64 - 1);
        queue.flush();
        drop(read);
        queue.flush();
        assert_eq!(queue.lost.load(Relaxed), 0);
    }
}

//! Keeps a protocol running while its event loop is busy with something else.
//!
//! Raft shares the event loop with the requests that it serves, because passing each request to
//! another thread and back would add to its latency. But one slow request must not delay
//! heartbeats. So a [`Standby`] watches how often the loop polls the protocol's *driver*. While
//! that does not happen, one thread polls the driver, and another one its connections.
//!
//! A stalled loop reports no readiness and fires no timers. The threads therefore poll at short
//! intervals, open TCP connections ask the kernel directly, and [`until`] replaces the driver's
//! timer. Everything else, such as a new connection, waits for the loop.
//!
//! Invariant: one thread at a time polls a task, and apart from the event loop only standby threads
//! do. Sockets and [`until`] recognize these threads, and bypass the stalled loop only for them.
//!
//! A simulation has no such threads, because computing takes no virtual time.

use std::{
    cell::Cell,
    future::poll_fn,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::{
        Arc, Mutex, TryLockError, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use tokio::{runtime::Handle, time::Instant};

use crate::{simulated::current, sync::Lock as _, thread::Worker};

/// Time between two polls of each task while the event loop is stalled.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

thread_local! {
    static IS_STANDBY: Cell<bool> = const { Cell::new(false) };
}

/// Whether the calling thread polls in place of a stalled event loop.
#[inline]
pub(crate) fn is_standing_in() -> bool {
    IS_STANDBY.get()
}

/// Completes once a standby thread polls it at or after `time`. Never completes on the event loop,
/// so it belongs into a `select!` with an ordinary timer.
pub async fn until(time: Instant) {
    let is_due = || is_standing_in() && Instant::now() >= time;
    poll_fn(|_| if is_due() { Poll::Ready(()) } else { Poll::Pending }).await;
}

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A future that several threads may poll, one at a time.
struct SharedTask {
    /// `None` once the future has completed.
    work: Mutex<Option<Work>>,
    /// Wakes the task on the event loop that owns the future.
    owner: Mutex<Waker>,
}

impl SharedTask {
    fn new(work: Work) -> Arc<Self> {
        Arc::new(Self { work: Mutex::new(Some(work)), owner: Mutex::new(Waker::noop().clone()) })
    }

    /// Polls the future. `None` if another thread is doing so.
    fn try_poll(&self, waker: &Waker) -> Option<Poll<()>> {
        let mut work = match self.work.try_lock() {
            Ok(work) => work,
            Err(TryLockError::WouldBlock) => return None,
            // The future has panicked.
            Err(TryLockError::Poisoned(_)) => return Some(Poll::Ready(())),
        };
        let mut cx = Context::from_waker(waker);
        if work.as_mut().is_some_and(|work| work.as_mut().poll(&mut cx).is_pending()) {
            return Some(Poll::Pending);
        }
        *work = None;
        Some(Poll::Ready(()))
    }

    /// Runs the future on the event loop, and calls `polled` after each poll there.
    async fn run(self: Arc<Self>, polled: impl Fn()) {
        let poll = |cx: &mut Context<'_>| {
            self.owner.locked().clone_from(cx.waker());
            self.try_poll(cx.waker()).inspect(|_| polled()).unwrap_or(Poll::Pending)
        };
        poll_fn(poll).await;
    }

    /// Polls the future on a standby thread.
    fn stand_in(&self) {
        debug_assert!(is_standing_in());
        let waker = self.owner.locked().clone();
        // As on the event loop, a panic ends only this task.
        let _ = catch_unwind(AssertUnwindSafe(|| self.try_poll(&waker)));
        // The owner may have found the future locked, and must register its sockets again.
        self.owner.locked().wake_by_ref();
    }
}

/// When the standby threads take over, counted from the event loop's last poll of the driver.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    /// The start. It must exceed the interval of the driver's timer.
    pub from: Duration,
    /// The end. A process whose event loop hangs serves nobody, so its peers must notice that.
    pub to: Duration,
}

#[derive(Debug, Default)]
struct Tasks {
    driver: Weak<SharedTask>,
    connections: Vec<Weak<SharedTask>>,
    /// When the event loop last finished a poll of the driver.
    polled: Option<Instant>,
}

/// The tasks of one protocol. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Standby(Arc<Mutex<Tasks>>);

impl Standby {
    /// Runs the protocol's driver, whose polls may take any time.
    pub async fn driver(self, work: impl Future<Output = ()> + Send + 'static) {
        let task = SharedTask::new(Box::pin(work));
        self.0.locked().driver = Arc::downgrade(&task);
        task.run(|| self.0.locked().polled = Some(Instant::now())).await;
    }

    /// Runs one of the protocol's connections, whose polls must be short.
    pub async fn connection(self, work: impl Future<Output = ()> + Send + 'static) {
        let task = SharedTask::new(Box::pin(work));
        {
            let connections = &mut self.0.locked().connections;
            connections.retain(|task| task.strong_count() > 0);
            connections.push(Arc::downgrade(&task));
        }
        task.run(|| ()).await;
    }

    /// Starts watching the current event loop, until the result is dropped. During a stall,
    /// `on_stall` is called before each round of polls, even if the driver itself is the cause.
    ///
    /// # Errors
    /// Fails if the operating system cannot start a thread.
    pub fn watch(&self, window: Window, on_stall: impl Fn() + Send + 'static) -> io::Result<Watch> {
        if current().is_some() {
            return Ok(Watch { _thread: None });
        }
        debug_assert!(Duration::ZERO < window.from && window.from < window.to, "{window:?}");
        let mut monitor = Monitor { standby: self.clone(), window, on_stall, driver_thread: None };
        let thread = Repeater::start(move || Some(monitor.step()))?;
        Ok(Watch { _thread: Some(thread) })
    }

    /// The time since the event loop last finished a poll of the driver. Zero before the first.
    fn stall(&self) -> Duration {
        self.0.locked().polled.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Polls each connection once, on a standby thread.
    fn poll_connections(&self) {
        // The list is copied so that no poll runs under the lock, which the event loop needs to add
        // a connection or to record a poll of the driver.
        let connections = self.0.locked().connections.clone();
        connections.iter().filter_map(Weak::upgrade).for_each(|task| task.stand_in());
    }

    /// Starts a thread that polls the driver at once, and again whenever the thread is woken.
    fn start_driver_thread(&self) -> io::Result<Repeater> {
        let standby = self.clone();
        Repeater::start(move || {
            let driver = standby.0.locked().driver.upgrade()?;
            driver.stand_in();
            None
        })
    }
}

/// The state of the thread that notices a stall, and polls the connections while it lasts.
struct Monitor<F> {
    standby: Standby,
    window: Window,
    on_stall: F,
    /// Started at the first stall, so a process that never stalls does without it.
    driver_thread: Option<Repeater>,
}

impl<F: Fn()> Monitor<F> {
    /// Stands in for the event loop if it is stalled. Returns the pause until the next step.
    fn step(&mut self) -> Duration {
        let stall = self.standby.stall();
        if stall < self.window.from {
            // The window cannot begin sooner, even if the event loop never polls the driver again.
            return self.window.from - stall;
        }
        if stall > self.window.to {
            // The event loop hangs. Fall silent so that the peers notice, but keep looking: the
            // loop may recover, and stall again.
            return self.window.from;
        }
        self.wake_driver_thread();
        (self.on_stall)();
        self.standby.poll_connections();
        POLL_INTERVAL
    }

    /// Has the driver polled once. That takes another thread, because a poll of the driver may take
    /// any time, and this thread must meanwhile send what `on_stall` gives the connections.
    fn wake_driver_thread(&mut self) {
        match &self.driver_thread {
            Some(thread) => thread.worker.wake(),
            // If the thread cannot start, the next step tries again.
            None => self.driver_thread = self.standby.start_driver_thread().ok(),
        }
    }
}

/// The threads of a [`Standby`]. Dropping this waits for their end, so none of the tasks that they
/// poll may own it.
#[derive(Debug)]
pub struct Watch {
    _thread: Option<Repeater>,
}

/// A standby thread that repeats a step until it is dropped.
#[derive(Debug)]
struct Repeater {
    is_stopped: Arc<AtomicBool>,
    worker: Worker,
}

impl Repeater {
    /// `step` returns the pause until its next call, or `None` to wait until the thread is woken.
    fn start(mut step: impl FnMut() -> Option<Duration> + Send + 'static) -> io::Result<Self> {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&is_stopped);
        let runtime = Handle::current();
        let worker = Worker::spawn("standby", move || {
            let _runtime = runtime.enter();
            IS_STANDBY.set(true);
            while !stop.load(Relaxed) {
                let pause = step();
                // The step may have used up the wake-up that came with the request to stop.
                if !stop.load(Relaxed) {
                    Worker::pause(pause);
                }
            }
        })?;
        Ok(Self { is_stopped, worker })
    }
}

impl Drop for Repeater {
    fn drop(&mut self) {
        self.is_stopped.store(true, Relaxed);
    }
}

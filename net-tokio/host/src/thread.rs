//! Threads and blocking work. The simulator has only one thread, so there blocking work becomes a
//! task that first sleeps for some virtual time, and then runs to completion.

use std::{
    io,
    pin::{Pin, pin},
    sync::{Arc, Mutex},
    task::{Context, Poll, Wake, Waker, ready},
    thread::{self, Builder, Thread},
    time::Duration,
};

use tokio::{
    runtime::{self, EnterGuard, Handle},
    sync::{Semaphore, mpsc, oneshot},
    task::{JoinError, JoinHandle},
};

pub use crate::sys::BLOCKING_THREADS;
use crate::{
    simulated::{current, require_os},
    sync::Lock as _,
};

/// A task whose type is erased, so that the code that spawns it is compiled only once.
type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The result of blocking work, or its panic. The work goes on if this is dropped.
#[derive(Debug)]
pub struct Blocking<T> {
    task: JoinHandle<()>,
    result: Arc<Mutex<Option<T>>>,
}

impl<T> Blocking<T> {
    /// Whether the work has ended.
    pub fn is_finished(&self) -> bool {
        self.task.is_finished()
    }
}

impl<T> Future for Blocking<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        ready!(Pin::new(&mut self.task).poll(cx))?;
        let result = self.result.locked().take();
        Poll::Ready(Ok(result.expect("finished work has left its result")))
    }
}

/// Runs work that may block, such as disk access. Except through [`send`], the work must not wait
/// for an async task, because that would deadlock the single-threaded simulator.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Blocking<T> {
    keeping_result(None, work)
}

/// Like [`spawn_blocking`], for work that reads the items of a [`channel`]. In a simulation, the
/// work starts only after all items have arrived.
pub fn spawn_consumer<I: Send + 'static, T: Send + 'static>(
    mut items: mpsc::Receiver<I>,
    work: impl FnOnce(&mut dyn Iterator<Item = I>) -> T + Send + 'static,
) -> Blocking<T> {
    if current().is_none() {
        return spawn_blocking(move || work(&mut std::iter::from_fn(|| items.blocking_recv())));
    }
    let (sender, all) = std::sync::mpsc::channel();
    let collect = Box::pin(async move {
        while items.recv().await.is_some_and(|item| sender.send(item).is_ok()) {}
    });
    keeping_result(Some(collect), move || work(&mut all.into_iter()))
}

fn keeping_result<T: Send + 'static>(
    before: Option<Work>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Blocking<T> {
    let result = Arc::new(Mutex::new(None));
    let slot = Arc::clone(&result);
    let work = move || {
        let done = work();
        *slot.locked() = Some(done);
    };
    Blocking { task: start(before, Box::new(work)), result }
}

/// Starts blocking work. In a simulation, `before` is awaited first.
fn start(before: Option<Work>, work: Box<dyn FnOnce() + Send>) -> JoinHandle<()> {
    if current().is_none() {
        return tokio::task::spawn_blocking(work);
    }
    let task: Work = Box::pin(async move {
        if let Some(before) = before {
            before.await;
        }
        before_blocking().await;
        work();
    });
    tokio::spawn(task)
}

/// A channel between blocking work and a task. It is unbounded in a simulation, where a sender must
/// never block.
pub fn channel<T>(capacity: usize) -> (mpsc::Sender<T>, mpsc::Receiver<T>) {
    mpsc::channel(if current().is_some() { Semaphore::MAX_PERMITS } else { capacity })
}

/// Sends from blocking work to a [`channel`]. Returns false if the receiver is gone.
pub fn send<T>(to: &mpsc::Sender<T>, item: T) -> bool {
    match current() {
        Some(_) => to.try_send(item).is_ok(),
        None => to.blocking_send(item).is_ok(),
    }
}

/// Runs a future on a dedicated thread, where it may make blocking calls. It may await only
/// channels, [`sleep`] and [`before_blocking`].
///
/// # Errors
/// Fails if the operating system cannot start a thread.
pub fn spawn(name: &str, work: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
    let work: Work = Box::pin(work);
    match current() {
        Some(_) => drop(tokio::spawn(work)),
        None => drop(Builder::new().name(name.into()).spawn(move || block_on(work))?),
    }
    Ok(())
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

fn block_on(work: Work) {
    let mut work = pin!(work);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    while work.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
        thread::park();
    }
}

/// Sleeps inside a future that was started with [`spawn`].
pub async fn sleep(time: Duration) {
    match current() {
        Some(_) => tokio::time::sleep(time).await,
        None => thread::sleep(time),
    }
}

/// In a simulation, sleeps for as long as the blocking work that follows is meant to take.
pub async fn before_blocking() {
    if let Some(time) = current().map(|host| host.blocking_time()) {
        tokio::time::sleep(time).await;
    }
}

/// Runs `work` on a new thread, and returns an iterator over the items that it produces, of which
/// at most `capacity` are buffered. `work` passes each item to the callback that it is given, which
/// returns false once the iterator is dropped.
///
/// # Errors
/// Fails if the operating system cannot start a thread.
pub fn produce<T: Send + 'static>(
    name: &str,
    capacity: usize,
    work: impl FnOnce(&mut dyn FnMut(T) -> bool) + Send + 'static,
) -> io::Result<Box<dyn Iterator<Item = T> + Send>> {
    if current().is_some() {
        let (sender, items) = std::sync::mpsc::channel();
        work(&mut |item| sender.send(item).is_ok());
        return Ok(Box::new(items.into_iter()));
    }
    let (sender, items) = std::sync::mpsc::sync_channel(capacity);
    Builder::new().name(name.into()).spawn(move || work(&mut |item| sender.send(item).is_ok()))?;
    Ok(Box::new(items.into_iter()))
}

/// A thread that can pause. Dropping this wakes it, and waits for its end.
#[derive(Debug)]
pub struct Worker(Option<thread::JoinHandle<()>>);

impl Worker {
    /// Starts a worker thread that runs `work`.
    ///
    /// # Errors
    /// Fails in a simulation, or if the operating system cannot start a thread.
    pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        require_os()?;
        Builder::new().name(name.into()).spawn(work).map(Some).map(Self)
    }

    /// Ends the worker's current or next [`Worker::pause`].
    pub fn wake(&self) {
        self.0.iter().for_each(|worker| worker.thread().unpark());
    }

    /// Pauses the calling thread until it is woken, or at most for this time. It may end earlier.
    pub fn pause(limit: Option<Duration>) {
        limit.map_or_else(thread::park, thread::park_timeout);
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.wake();
        // Do not wait during a panic, because the worker may never have been told to stop.
        if let Some(worker) = self.0.take()
            && !thread::panicking()
        {
            let _ = worker.join();
        }
    }
}

/// Starts a thread with an event loop of its own, which never ends.
///
/// # Errors
/// Fails if the runtime or its thread cannot be created.
pub fn event_loop(name: &str) -> io::Result<Handle> {
    event_loop_until(name, Box::pin(std::future::pending()))
}

fn event_loop_until(name: &str, end: Work) -> io::Result<Handle> {
    if current().is_some() {
        return Ok(Handle::current());
    }
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let run = move || runtime.block_on(end);
    Builder::new().name(name.into()).spawn(run).map(|_| handle)
}

/// An event loop on a thread of its own, for tasks that must not wait for those of other loops. It
/// ends when its last clone is dropped. In a simulation, it is the process's only event loop.
#[derive(Clone, Debug)]
pub struct EventLoop {
    handle: Handle,
    _keeps_running: Arc<oneshot::Sender<()>>,
}

impl EventLoop {
    /// Starts the thread.
    ///
    /// # Errors
    /// Fails if the runtime or its thread cannot be created.
    pub fn start(name: &str) -> io::Result<Self> {
        let (keeps_running, end) = oneshot::channel();
        let handle = event_loop_until(name, Box::pin(async { _ = end.await }))?;
        Ok(Self { handle, _keeps_running: Arc::new(keeps_running) })
    }

    /// Until the guard is dropped, the sockets, timers and tasks that the calling thread creates
    /// belong to this event loop.
    pub fn enter(&self) -> EnterGuard<'_> {
        self.handle.enter()
    }

    /// Blocks this event loop for as long as the caller's event loop has been stalled for more
    /// than `limit`, so that a process that hangs does not look alive to its peers.
    pub fn hang_with_caller(&self, limit: Duration) {
        if current().is_some() {
            return;
        }
        let watched = Handle::current();
        self.handle.spawn(async move {
            loop {
                let (sender, has_run) = std::sync::mpsc::channel();
                let probe = watched.spawn(async move { sender.send(()) });
                let _ = tokio::time::timeout(limit, probe).await;
                // This blocks until the probe has run, or its event loop has ended.
                if has_run.recv().is_err() {
                    return;
                }
                tokio::time::sleep(limit / 4).await;
            }
        });
    }
}

/// The number of CPUs that this process may use.
pub fn parallelism() -> usize {
    if current().is_some() { 1 } else { thread::available_parallelism().map_or(1, usize::from) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_event_loop_hangs_and_recovers_with_its_caller() {
        let other = EventLoop::start("other").unwrap();
        other.hang_with_caller(Duration::from_millis(10));
        // Nothing here awaits, so the test's event loop is stalled.
        let waiting = (0..200).find_map(|_| {
            let task = other.handle.spawn(async {});
            thread::sleep(Duration::from_millis(100));
            if task.is_finished() { None } else { Some(task) }
        });
        waiting.expect("the other event loop stops").await.unwrap();
    }
}

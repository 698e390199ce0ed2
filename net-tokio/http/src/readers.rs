//! The threads for large responses, and the memory that these responses may hold. The event loop
//! serves all other requests, so it only passes their bytes on.
//!
//! Each class of work (a `Lane`) has its own threads. A request first waits until its client is
//! below a per-client limit in that class, and then for a free thread. So clients take turns,
//! however many requests one of them sends.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, Weak},
};

use hyper::body::Bytes;
use quorate_base::limit::Holder;
use quorate_host::{sync::Lock as _, thread};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::error::ApiError;

/// A response body up to this size is built on the event loop, and is exempt from the memory limit.
pub(crate) const SMALL_BYTES: usize = 256 << 10;
/// Total size of the bodies above [`SMALL_BYTES`] that may wait for their clients to read them.
const BUFFERED_BYTES: usize = 32 << 20;
/// Number of threads for each of the two classes of quick responses, [`Lane::Item`] and
/// [`Lane::Catalog`].
const SHORT_THREADS: usize = 2;
/// Number of threads for slow or streamed responses ([`Lane::Stream`]). Most of them only wait for
/// their clients.
const STREAM_THREADS: usize = 32;
/// How many of the `STREAM_THREADS` may compute at the same time.
const WORKING_STREAMS: usize = 4;
/// How many of the `STREAM_THREADS` one client may use.
const STREAMS_PER_CLIENT: usize = WORKING_STREAMS - 1;
/// Number of large lists of the journal in memory, and also of large entries of its streams.
const JOURNAL_TURNS: usize = 16;
/// How many of the `JOURNAL_TURNS` one client may use.
const JOURNAL_TURNS_PER_CLIENT: usize = 8;

tokio::task_local! {
    /// The remote and local address of the TCP connection that this task serves, which identify the
    /// client. All requests without a TCP connection count as one client.
    pub(crate) static ENDS: Option<(SocketAddr, SocketAddr)>;
}

/// Limits the threads of each client in each lane. A semaphore lives while a request holds or
/// awaits one of its permits.
type Shares = BTreeMap<(Lane, Option<Holder>), Weak<Semaphore>>;

/// A class of work. Each has its own turns and queue, so that it cannot starve the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// A response about one service or node that is quick to compute. A client can request
    /// thousands of these concurrently.
    Item,
    /// Any other response that is quick to compute, such as a list for the web UI.
    Catalog,
    /// A response that is slow to compute or streamed, so that its thread may wait for the client.
    Stream,
    /// Keeping a large list of journal entries in memory until it is sent. It needs no thread.
    JournalList,
    /// Keeping one large entry in memory for a stream of the journal. It needs no thread.
    JournalEntry,
}

/// Limits the threads and the memory for large responses, and shares them among clients.
#[derive(Debug)]
pub(crate) struct Readers {
    lanes: [Arc<Semaphore>; 5],
    shares: Mutex<Shares>,
    working: Arc<Semaphore>,
    pub(crate) memory: BodyMemory,
}

impl Readers {
    pub(crate) fn new() -> Self {
        let shared = |permits| Arc::new(Semaphore::new(permits));
        let lanes = [SHORT_THREADS, SHORT_THREADS, STREAM_THREADS, JOURNAL_TURNS, JOURNAL_TURNS]
            .map(shared);
        let working = shared(WORKING_STREAMS);
        Self {
            lanes,
            working,
            shares: Mutex::default(),
            memory: BodyMemory(shared(BUFFERED_BYTES)),
        }
    }

    /// The semaphore that limits how many threads of `lane` this task's client may use.
    fn share(&self, lane: Lane) -> Arc<Semaphore> {
        let ends = ENDS.try_with(|ends| *ends).ok().flatten();
        let key = (lane, ends.map(|(from, to)| Holder::of(from, to)));
        let mut shares = self.shares.locked();
        if let Some(share) = shares.get(&key).and_then(Weak::upgrade) {
            return share;
        }
        shares.retain(|_, share| share.strong_count() > 0);
        let turns = match lane {
            Lane::Item | Lane::Catalog => SHORT_THREADS,
            Lane::Stream => STREAMS_PER_CLIENT,
            Lane::JournalList | Lane::JournalEntry => JOURNAL_TURNS_PER_CLIENT,
        };
        let share = Arc::new(Semaphore::new(turns));
        shares.insert(key, Arc::downgrade(&share));
        share
    }

    /// Waits until this client may start a thread for the class of work `lane`. Do not hold a
    /// catalog snapshot (`View`) meanwhile, because it would keep replaced records in memory.
    pub(crate) async fn turn(&self, lane: Lane) -> Result<Turn, ApiError> {
        let share = self.share(lane).acquire_owned().await.map_err(ApiError::internal)?;
        let permit = Arc::clone(&self.lanes[lane as usize]).acquire_owned().await;
        permit.map(|permit| Turn([permit, share])).map_err(ApiError::internal)
    }

    /// Like [`Self::turn`], but returns `None` instead of waiting.
    pub(crate) fn free_turn(&self, lane: Lane) -> Option<Turn> {
        let share = self.share(lane).try_acquire_owned().ok()?;
        let permit = Arc::clone(&self.lanes[lane as usize]).try_acquire_owned().ok()?;
        Some(Turn([permit, share]))
    }

    /// Waits until a thread of [`Lane::Stream`] may compute.
    pub(crate) async fn working(&self) -> Result<Working, ApiError> {
        Arc::clone(&self.working).acquire_owned().await.map(Working).map_err(ApiError::internal)
    }

    /// Runs `work` on a body of `bytes` bytes: directly if the body is small, otherwise on a
    /// thread.
    pub(crate) async fn convert<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        if bytes <= SMALL_BYTES {
            return Ok(work());
        }
        let (done, result) = oneshot::channel();
        Box::pin(self.turn(Lane::Item)).await?.start(Box::new(move || drop(done.send(work()))))?;
        result.await.map_err(ApiError::internal)
    }
}

/// The permission of a thread of [`Lane::Stream`] to compute.
#[derive(Debug)]
pub(crate) struct Working(OwnedSemaphorePermit);

impl Working {
    /// Lets another thread compute during `wait`. Returns `None` as soon as `wait` fails.
    pub(crate) async fn pause<E>(self, wait: impl Future<Output = Result<(), E>>) -> Option<Self> {
        let all = Arc::clone(self.0.semaphore());
        drop(self);
        wait.await.ok()?;
        all.acquire_owned().await.ok().map(Self)
    }
}

/// The permission for one piece of work in a lane, usually to start a thread.
#[derive(Debug)]
pub(crate) struct Turn([OwnedSemaphorePermit; 2]);

impl Turn {
    /// Runs `work` on a new thread, and releases the permits when it has ended.
    pub(crate) fn start(self, work: Box<dyn FnOnce() + Send>) -> Result<(), ApiError> {
        let run = async move {
            thread::before_blocking().await;
            work();
            drop(self.0);
        };
        thread::spawn("http", run).map_err(|e| ApiError::internal(format!("no thread: {e}")))
    }
}

/// The memory that is left for large response bodies, with a permit for each byte.
#[derive(Clone, Debug)]
pub(crate) struct BodyMemory(Arc<Semaphore>);

struct CountedBody {
    bytes: Box<[u8]>,
    _reserved: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for CountedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl BodyMemory {
    /// Counts a body against the memory limit until its last clone is dropped. `None` if it does
    /// not fit.
    pub(crate) fn hold(&self, bytes: Vec<u8>) -> Option<Bytes> {
        if bytes.len() <= SMALL_BYTES {
            return Some(bytes.into());
        }
        let permits = u32::try_from(bytes.len()).ok()?;
        let reserved = Arc::clone(&self.0).try_acquire_many_owned(permits).ok()?;
        Some(Bytes::from_owner(CountedBody { bytes: bytes.into(), _reserved: reserved }))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_client_leaves_a_stream_to_others() {
        let readers = Readers::new();
        let turn = |host: u8| {
            let ends = (SocketAddr::from(([192, 0, 2, host], 1)), ([192, 0, 2, 9], 1).into());
            timeout(Duration::from_secs(1), ENDS.scope(Some(ends), readers.turn(Lane::Stream)))
        };
        let mut held = Vec::new();
        for (host, is_served) in [(1, true), (1, true), (1, true), (1, false), (2, true), (3, true)]
        {
            let got = turn(host).await;
            assert_eq!(got.is_ok(), is_served, "{host}");
            held.push(got);
        }
        for host in 10..37 {
            held.push(Ok(turn(host).await.unwrap()));
        }
        assert!(turn(4).await.is_err(), "32 streams are open");
        drop(held);
        assert!(turn(4).await.is_ok());
        assert_eq!(readers.shares.locked().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_that_waits_for_its_client_lets_another_one_work() {
        let readers = Readers::new();
        let working = || timeout(Duration::from_secs(1), readers.working());
        let mut held = Vec::new();
        while let Ok(permit) = working().await {
            held.push(permit.unwrap());
        }
        assert_eq!(held.len(), 4);
        let resumed = held.pop().unwrap().pause(async { working().await.map(drop) }).await;
        assert!(resumed.is_some() && working().await.is_err());
    }

    #[test]
    fn large_bodies_count_until_they_are_dropped() {
        let memory = Readers::new().memory;
        let all = memory.hold(vec![0; BUFFERED_BYTES]).unwrap();
        let unread = all.slice(..1);
        drop(all);
        assert!(memory.hold(vec![0; SMALL_BYTES]).is_some());
        assert!(memory.hold(vec![0; SMALL_BYTES + 1]).is_none());
        drop(unread);
        assert!(memory.hold(vec![0; SMALL_BYTES + 1]).is_some());
    }
}

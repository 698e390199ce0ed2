//! The threads for large responses, and the memory that these responses may hold. The event loop
//! also runs gossip, so it only passes their bytes on.

use std::sync::Arc;

use hyper::body::Bytes;
use quorate_host::thread;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::error::ApiError;

/// A body of up to this size is ordinary: the event loop handles it, and its memory does not count.
pub(crate) const SMALL_BYTES: usize = 256 << 10;
/// What all larger bodies may hold together until their clients have read them.
const BUFFERED_BYTES: usize = 32 << 20;
/// Threads of [`Lane::Item`], and of [`Lane::Catalog`].
const SHORT_THREADS: usize = 2;
/// Threads of [`Lane::Stream`].
const STREAM_THREADS: usize = 4;

/// Each lane has its own threads and its own queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Short work about one service or node. A client can send thousands of these at once.
    Item,
    /// Other short work, such as that for the web UI.
    Catalog,
    /// Long work, which may wait for its client.
    Stream,
}

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct Readers {
    lanes: [Arc<Semaphore>; 3],
    pub(crate) memory: BodyMemory,
}

impl Readers {
    pub(crate) fn new() -> Self {
        let shared = |permits| Arc::new(Semaphore::new(permits));
        let lanes = [SHORT_THREADS, SHORT_THREADS, STREAM_THREADS].map(shared);
        Self { lanes, memory: BodyMemory(shared(BUFFERED_BYTES)) }
    }

    /// Waits until a lane has a thread to spare. Do not hold a view meanwhile.
    pub(crate) async fn turn(&self, lane: Lane) -> Result<Turn, ApiError> {
        let permit = Arc::clone(&self.lanes[lane as usize]).acquire_owned().await;
        permit.map(Turn).map_err(ApiError::internal)
    }

    /// Does work whose time grows with a body of so many bytes.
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

/// The permission to start one thread.
#[derive(Debug)]
pub(crate) struct Turn(OwnedSemaphorePermit);

impl Turn {
    /// The next turn begins when the work has ended.
    pub(crate) fn start(self, work: Box<dyn FnOnce() + Send>) -> Result<(), ApiError> {
        let run = async move {
            thread::before_blocking().await;
            work();
            drop(self.0);
        };
        thread::spawn("http", run).map_err(|e| ApiError::internal(format!("no thread: {e}")))
    }
}

/// The memory that is left for bodies, with a permit for each byte.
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
    /// A body that counts until its last clone is dropped. `None`: there is no memory for it.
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
    use super::*;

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

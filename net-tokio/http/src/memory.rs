//! Limits the memory that all open requests hold together: their heads, bodies and filters.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use crate::error::ApiError;

/// The memory that all open requests may hold together, in bytes.
const TOTAL_BYTES: usize = 256 << 20;
/// A head, body or filter up to this size needs no reservation, so that ordinary requests still
/// work when large ones have taken all memory. The connection limit bounds their sum.
const EXEMPT_BYTES: usize = 16 << 10;
/// How long a request may wait for enough free memory to read its body.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// Reserved memory, which is released on drop. `None` for an amount too small to count.
type Reservation = Option<OwnedSemaphorePermit>;

/// The memory that is left, with a permit for each byte.
#[derive(Clone, Debug)]
pub(super) struct RequestMemory(Arc<Semaphore>);

fn permits(bytes: usize) -> Option<u32> {
    if bytes <= EXEMPT_BYTES {
        return None;
    }
    Some(u32::try_from(bytes.min(TOTAL_BYTES)).unwrap_or(u32::MAX))
}

/// Reduces a reservation to `bytes`, and releases the rest.
pub(super) fn shrink(reservation: Reservation, bytes: usize) -> Reservation {
    reservation?.split(permits(bytes)? as usize)
}

impl RequestMemory {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(TOTAL_BYTES)))
    }

    /// Reserves memory without waiting, for data that is already allocated.
    pub(super) fn reserve(&self, bytes: usize) -> Result<Reservation, ApiError> {
        let reserved =
            permits(bytes).map(|count| Arc::clone(&self.0).try_acquire_many_owned(count));
        reserved.transpose().map_err(|_| ApiError::RequestMemory(TOTAL_BYTES >> 20))
    }

    /// Reserves memory, and waits up to [`QUEUE_TIMEOUT`] for other requests to release some.
    pub(super) async fn wait_for(&self, bytes: usize) -> Result<Reservation, ApiError> {
        let Some(permits) = permits(bytes) else { return Ok(None) };
        let acquire = Arc::clone(&self.0).acquire_many_owned(permits);
        // Boxed, because few requests get here, and each connection would have room for it.
        match Box::pin(timeout(QUEUE_TIMEOUT, acquire)).await {
            Ok(Ok(permit)) => Ok(Some(permit)),
            _ => Err(ApiError::RequestMemory(TOTAL_BYTES >> 20)),
        }
    }
}

/// The memory of the request heads on one connection. hyper keeps a read buffer that has grown, so
/// the first large head reserves the maximum size until the connection is closed.
#[derive(Debug)]
pub(super) struct HeadMemory<'a> {
    memory: &'a RequestMemory,
    max_bytes: usize,
    /// Bytes that were read since the previous reply.
    read: AtomicUsize,
    is_complete: AtomicBool,
    /// The result of reserving memory for the connection's first large head.
    reserved: OnceLock<Result<Reservation, ApiError>>,
}

impl<'a> HeadMemory<'a> {
    pub(super) fn new(memory: &'a RequestMemory, max_bytes: usize) -> Self {
        Self {
            memory,
            max_bytes,
            read: AtomicUsize::new(0),
            is_complete: AtomicBool::new(false),
            reserved: OnceLock::new(),
        }
    }

    /// Records that a request's head has been read (`true`), or that the next bytes belong to a new
    /// head (`false`).
    pub(super) fn set_complete(&self, is_complete: bool) {
        self.is_complete.store(is_complete, Relaxed);
        self.read.store(0, Relaxed);
    }

    /// How many bytes may be read now, or `None` if there is no memory for a large head. Reads of a
    /// body are limited too, because larger ones would make hyper's buffer grow.
    pub(super) fn next_read(&self) -> Option<usize> {
        if self.is_complete.load(Relaxed) || matches!(self.reserved.get(), Some(Ok(Some(_)))) {
            return Some(EXEMPT_BYTES);
        }
        let left = EXEMPT_BYTES.saturating_sub(self.read.load(Relaxed));
        if left > 0 {
            return Some(left);
        }
        let reserved = self.reserved.get_or_init(|| self.memory.reserve(self.max_bytes));
        reserved.is_ok().then_some(EXEMPT_BYTES)
    }

    pub(super) fn count_read(&self, bytes: usize) {
        self.read.fetch_add(bytes, Relaxed);
    }

    /// The error for the client, if there was no memory for its large request head.
    pub(super) fn refusal(&self) -> Option<ApiError> {
        self.reserved.get()?.as_ref().err().cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn large_requests_wait_for_each_other_and_small_ones_pass() {
        let memory = RequestMemory::new();
        let all = memory.reserve(TOTAL_BYTES).unwrap();
        assert!(memory.reserve(EXEMPT_BYTES).is_ok());
        assert!(memory.reserve(EXEMPT_BYTES + 1).is_err());
        assert!(memory.wait_for(EXEMPT_BYTES + 1).await.is_err());
        let release = async {
            tokio::time::sleep(QUEUE_TIMEOUT / 2).await;
            drop(all);
        };
        let (waited, ()) = tokio::join!(memory.wait_for(TOTAL_BYTES), release);
        let _half = shrink(waited.unwrap(), TOTAL_BYTES / 2);
        assert_eq!(memory.0.available_permits(), TOTAL_BYTES / 2);
    }
}

//! Limits the memory that all open requests hold together: their bodies and their filters.

use std::time::Duration;

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};

use crate::http::error::ApiError;

/// What all requests may hold together, in bytes.
const TOTAL_BYTES: usize = 256 << 20;
/// A body or filter up to this size does not count, so large ones cannot keep ordinary requests
/// out. The number of connections limits their sum.
const EXEMPT_BYTES: usize = 16 << 10;
/// Time that a request waits for memory before its body is read.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// Dropping it releases the memory.
type Reservation<'a> = Option<SemaphorePermit<'a>>;

/// The memory that is left, with a permit for each byte.
#[derive(Debug)]
pub(super) struct RequestMemory(Semaphore);

fn permits(bytes: usize) -> Option<u32> {
    (bytes > EXEMPT_BYTES).then(|| u32::try_from(bytes.min(TOTAL_BYTES)).unwrap_or(u32::MAX))
}

/// Releases what a reservation has beyond so many bytes.
pub(super) fn shrink(reservation: Reservation<'_>, bytes: usize) -> Reservation<'_> {
    reservation?.split(permits(bytes)? as usize)
}

impl RequestMemory {
    pub(super) fn new() -> Self {
        Self(Semaphore::new(TOTAL_BYTES))
    }

    /// Reserves memory that is in use already.
    pub(super) fn reserve(&self, bytes: usize) -> Result<Reservation<'_>, ApiError> {
        let reserved = permits(bytes).map(|permits| self.0.try_acquire_many(permits));
        reserved.transpose().map_err(|_| ApiError::RequestMemory(TOTAL_BYTES >> 20))
    }

    /// Waits for memory.
    pub(super) async fn wait_for(&self, bytes: usize) -> Result<Reservation<'_>, ApiError> {
        let Some(permits) = permits(bytes) else { return Ok(None) };
        match timeout(QUEUE_TIMEOUT, self.0.acquire_many(permits)).await {
            Ok(Ok(permit)) => Ok(Some(permit)),
            _ => Err(ApiError::RequestMemory(TOTAL_BYTES >> 20)),
        }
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

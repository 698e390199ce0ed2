//! Repeats a write until it succeeds, so that a full disk leaves no outdated file behind.

use std::{sync::Arc, time::Duration};

use quorate_core::Backoff;
use quorate_host::thread::spawn_blocking;
use tokio::time::sleep;

use super::PersistError;

/// The pause after a failed write.
const RETRY: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(5));

/// Runs `write` once on a thread that may block.
#[doc(hidden)]
pub async fn on_thread<T: Send + 'static>(
    write: impl FnOnce() -> Result<T, PersistError> + Send + 'static,
) -> Result<T, PersistError> {
    spawn_blocking(write).await.unwrap_or_else(|e| Err(PersistError::Thread(e.to_string())))
}

/// Runs `write` on a thread that may block, until it succeeds. `write` should fetch the latest
/// content on each call. `report` gets the first error.
pub async fn write_until_saved(
    write: impl Fn() -> Result<(), PersistError> + Send + Sync + 'static,
    report: impl FnOnce(PersistError),
) {
    let write = Arc::new(write);
    let mut report = Some(report);
    let mut backoff = RETRY;
    loop {
        let write = Arc::clone(&write);
        let Err(e) = on_thread(move || write()).await else { return };
        if let Some(report) = report.take() {
            report(e);
        }
        sleep(backoff.next_pause()).await;
    }
}

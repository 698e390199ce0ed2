//! The state of the HTTP server that handlers can use.

use std::{ops::Deref, sync::Arc, time::Duration};

use quorate_agent::handle::AgentHandle;
use quorate_core::Stats;
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, timeout},
};

use crate::{config::HttpConfig, error::ApiError, readers::Readers};

/// Timeout for asking this agent's gossip node for its statistics.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);

/// What handlers can use: the agent's handle, and the HTTP server's settings, start time, worker
/// threads and stop signal.
pub(crate) struct ServerState {
    pub(crate) handle: AgentHandle,
    pub(crate) config: HttpConfig,
    pub(crate) started: Instant,
    pub(crate) readers: Arc<Readers>,
    /// Held during an undo, which has all old values of its write in memory.
    pub(crate) undoing: Arc<Mutex<()>>,
    /// Becomes true when the server stops.
    pub(crate) stop: watch::Receiver<bool>,
    /// Becomes true when the server only finishes its open requests, because another takes over.
    pub(crate) drain: watch::Sender<bool>,
}

/// Lets the many handlers that need only an [`AgentHandle`] be called with the server's state.
impl Deref for ServerState {
    type Target = AgentHandle;

    fn deref(&self) -> &AgentHandle {
        &self.handle
    }
}

impl ServerState {
    /// Waits until the server takes no further requests.
    pub(super) async fn until_closing(&self) {
        tokio::select! {
            biased;
            () = until_stopped(self.stop.clone()) => {}
            () = until_stopped(self.drain.subscribe()) => {}
        }
    }

    pub(super) async fn stats(&self) -> Result<Box<Stats>, ApiError> {
        let stats = timeout(STATS_TIMEOUT, self.handle.stats()).await;
        stats.map_err(|_| ApiError::Busy)?.ok_or(ApiError::Stopped)
    }
}

/// Waits until the server stops.
pub(crate) async fn until_stopped(mut stop: watch::Receiver<bool>) {
    // `wait_for` returns a guard that locks the channel, so drop it immediately.
    let _ = stop.wait_for(|&stop| stop).await.map(drop);
}

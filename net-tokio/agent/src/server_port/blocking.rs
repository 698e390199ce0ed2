//! The blocking queries that wait on one connection.
//!
//! An agent cancels a query when its caller hangs up. Agents up to version 0.7 do not, so their
//! abandoned queries look like any other one, and would pile up for ten minutes. Above a limit, the
//! oldest query therefore gets its answer early, as if its wait time were over. A caller that is
//! still there just asks again, whereas refusing new queries would fail only such callers.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_base::task::BoxFuture;
use quorate_host::sync::Lock as _;
use tokio::{sync::oneshot, time::timeout};

use crate::rpc::message::{Request, Response};

/// As many as an agent has HTTP connections.
pub(super) const MAX_BLOCKING_QUERIES: usize = 16_384;
/// How long a query above the limit still waits. If all callers are there, each early answer brings
/// a new query, which displaces the next one. This time keeps that from becoming a busy loop.
const LAST_WAIT: Duration = Duration::from_secs(1);

/// The queries by their numbers, which ascend. A message displaces a query, and dropping the sender
/// cancels it.
#[derive(Clone, Default)]
pub(super) struct BlockingQueries(Arc<Mutex<BTreeMap<u64, oneshot::Sender<()>>>>);

/// A query that counts towards the limit until this is dropped.
pub(super) struct BlockingQuery {
    all: BlockingQueries,
    number: u64,
    displaced: oneshot::Receiver<()>,
    without_wait: Request,
}

impl BlockingQueries {
    /// Adds a request, if it may block.
    pub(super) fn add(&self, number: u64, request: &Request) -> Option<Box<BlockingQuery>> {
        let without_wait = request.without_wait()?;
        let (displace, displaced) = oneshot::channel();
        let mut all = self.0.locked();
        if all.len() >= MAX_BLOCKING_QUERIES
            && let Some((_, oldest)) = all.pop_first()
        {
            // Sending fails if that query is just ending.
            let _ = oldest.send(());
        }
        all.insert(number, displace);
        Some(Box::new(BlockingQuery { all: self.clone(), number, displaced, without_wait }))
    }

    /// Ends a query without a response. Other requests, such as writes, cannot be cancelled.
    pub(super) fn cancel(&self, number: u64) {
        self.0.locked().remove(&number);
    }
}

impl BlockingQuery {
    /// Lets `respond` answer the query. Returns `None` if the query is cancelled.
    pub(super) async fn answer<'a>(
        &mut self,
        request: Request,
        respond: impl Fn(Request) -> BoxFuture<'a, Response>,
    ) -> Option<Response> {
        let mut response = respond(request);
        tokio::select! {
            biased;
            response = &mut response => return Some(response),
            displaced = &mut self.displaced => displaced.ok()?,
        }
        if let Ok(response) = timeout(LAST_WAIT, response).await {
            return Some(response);
        }
        Some(respond(self.without_wait.clone()).await)
    }
}

impl Drop for BlockingQuery {
    fn drop(&mut self) {
        self.all.cancel(self.number);
    }
}

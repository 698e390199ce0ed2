//! Fetches the metrics of any agent over its gossip port, so that monitoring needs no open HTTP
//! port. The agent that has the metrics checks the token.

use std::{
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use quorate_base::task::BoxFuture;
use quorate_catalog::view::Status;
use quorate_core::Record;
use serde::{Deserialize, Serialize};
use store::access::{Caller, Who};
use tokio::time::timeout;

use super::{
    gauges::Gauges,
    wire::{Dialer, MAX_MESSAGE_BYTES, Session, SessionKind},
};
use crate::metrics::{
    snapshot::{Snapshot, Sources},
    text::Format,
};

/// The first protocol version whose agents answer requests for metrics.
const SCRAPES_SINCE: u8 = 6;
/// Time limit for fetching an agent's metrics. It is below Prometheus's own timeout of 10 seconds.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(9);
/// The size limit for an agent's metrics. It leaves room for the mesh traffic counters of the
/// maximum number of source and destination pairs, with the longest service names.
const MAX_METRICS_BYTES: usize = 32 << 20;

#[derive(Serialize, Deserialize)]
struct Request {
    token: String,
    is_open_metrics: bool,
}

/// The metrics, or why the agent does not give them.
type Response = Result<String, String>;

/// Why the metrics of an agent cannot be fetched. Each variant holds the agent's name.
#[derive(Debug, thiserror::Error)]
pub enum ScrapeError {
    /// The agent is not a member, or has left.
    #[error("no agent has the name {0:?}; see 'quorate members'")]
    Unknown(String),
    /// The agent is too old to understand the request.
    #[error("the agent of {0} is older than version 0.6; upgrade it")]
    TooOld(String),
    /// The connection has failed.
    #[error("the agent of {0} does not answer on its gossip port; run 'quorate doctor'")]
    Unreachable(String),
    /// The agent has refused, for the given reason.
    #[error("the agent of {0} gives no metrics: {1}")]
    Refused(String, String),
}

/// Fetches the metrics of other agents, and serves this agent's metrics to them.
#[derive(Debug)]
pub struct Scraper {
    dialer: Dialer,
    sources: OnceLock<Sources>,
    pub(super) gauges: Gauges,
}

impl Scraper {
    pub(super) fn new(dialer: Dialer) -> Self {
        Self { dialer, sources: OnceLock::new(), gauges: Gauges::default() }
    }

    /// Whether the agent has started all parts that have metrics, such as its DNS server.
    pub(super) fn has_started(&self) -> bool {
        self.sources.get().is_some()
    }

    /// Adds the health of services and the findings of `doctor`, as far as `who` may read them.
    #[doc(hidden)]
    pub fn add_cluster_gauges(&self, metrics: &mut Snapshot, who: &Who) {
        let view = self.dialer.handle.view();
        if self.dialer.handle.is_complete(&view) {
            metrics.families = self.gauges.read(&view, who);
            metrics.families.extend(super::gauges::refusals(&self.dialer.handle, who));
        }
    }

    /// Starts serving this agent's metrics from `sources`.
    pub fn offer(&self, sources: &Sources) {
        self.sources.get_or_init(|| sources.clone());
    }

    /// Fetches the metrics of a member. That member receives `token`, so the caller must first
    /// check that the token permits nothing but scraping.
    pub fn scrape<'a>(
        &'a self,
        node: &'a str,
        token: &str,
        format: Format,
    ) -> BoxFuture<'a, Result<String, ScrapeError>> {
        let request =
            Request { token: token.to_owned(), is_open_metrics: format == Format::OpenMetrics };
        let view = self.dialer.handle.view();
        let member = view.member_by_name(node).filter(|m| m.status != Status::Left);
        let record = member.map(|m| Arc::clone(&m.record));
        Box::pin(async move {
            let record = record.ok_or_else(|| ScrapeError::Unknown(node.into()))?;
            let response = if record.id == self.dialer.handle.info.id {
                self.read(&request).await
            } else if record.protocol.1 < SCRAPES_SINCE {
                return Err(ScrapeError::TooOld(node.into()));
            } else {
                let response = timeout(SCRAPE_TIMEOUT, self.ask(&record, &request)).await;
                response.ok().flatten().ok_or_else(|| ScrapeError::Unreachable(node.into()))?
            };
            response.map_err(|why| ScrapeError::Refused(node.into(), why))
        })
    }

    async fn ask(&self, to: &Record, request: &Request) -> Option<Response> {
        let (mut session, _) = self.dialer.open(to.id, to.addr, SessionKind::Metrics).await.ok()?;
        session.send(request).await.ok()?;
        session.receive(MAX_METRICS_BYTES).await.ok()
    }

    pub(super) async fn answer(&self, mut session: Session) -> io::Result<()> {
        let request = session.receive(MAX_MESSAGE_BYTES).await?;
        session.send(&self.read(&request).await).await
    }

    async fn read(&self, request: &Request) -> Response {
        let handle = &self.dialer.handle;
        // Use `Caller::Token` even for an empty token, because `Caller::Anybody` would give the
        // remote caller this agent's default token.
        let who = handle.access().who(&Caller::Token(request.token.clone())).await;
        if !who.map_err(|e| e.to_string())?.may_scrape() {
            return Err("its replica of the ACLs does not let this token read them".into());
        }
        let sources = self.sources.get().ok_or("it has not finished its start")?;
        let stats = handle.stats().await.ok_or("it stops")?;
        let format = if request.is_open_metrics { Format::OpenMetrics } else { Format::Prometheus };
        let mut metrics = Snapshot::new(handle, &stats, sources);
        // A token for scraping may read all metrics.
        self.add_cluster_gauges(&mut metrics, &Who::unrestricted());
        metrics.text(format).map_err(|e| e.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::Request;
    use crate::rpc::message::tests::kept_json;

    #[test]
    fn the_request_of_every_release_keeps_its_fields() {
        assert!(kept_json::<Request>("ScrapeRequest")[0].is_open_metrics);
    }
}

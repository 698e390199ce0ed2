//! Fetches the metrics of any agent over its gossip port, so that monitoring needs no open HTTP
//! port. The agent that has the metrics checks the token.
//!
//! Under enforcement, that agent does not get the token, because it could then read the metrics of
//! all others. The asking agent signs a challenge with a key that follows from the token's secret.
//! The replica of the ACLs has the public key, so this needs no server.

use std::{
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use quorate_base::task::BoxFuture;
use quorate_catalog::view::Status;
use quorate_core::{
    Record,
    signed::{Purpose, Signature},
};
use quorate_host::{clock::now_ms, random};
use serde::{Deserialize, Serialize};
use store::access::{AclState, Caller, Who, scrape_key};
use tokio::time::timeout;

use super::{
    clearance::statement,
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
    /// Names the token in place of its secret. A challenge and its signature follow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    accessor: Option<String>,
}

const NO_SCRAPER: &str = "its replica of the ACLs does not let this token read them";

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

    /// Fetches the metrics of a member. Without enforcement that member receives `token`, so the
    /// caller must first check that the token permits nothing but scraping.
    pub fn scrape<'a>(
        &'a self,
        node: &'a str,
        token: &str,
        format: Format,
    ) -> BoxFuture<'a, Result<String, ScrapeError>> {
        let is_open_metrics = format == Format::OpenMetrics;
        let request = Request { token: token.to_owned(), is_open_metrics, accessor: None };
        let view = self.dialer.handle.view();
        let member = view.member_by_name(node).filter(|m| m.status != Status::Left);
        let record = member.map(|m| Arc::clone(&m.record));
        Box::pin(async move {
            let record = record.ok_or_else(|| ScrapeError::Unknown(node.into()))?;
            let response = if record.id == self.dialer.handle.info.id {
                self.read_with_token(&request).await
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
        let handle = &self.dialer.handle;
        if handle.own_host().enforces_hosts() || handle.access().with_book(AclState::is_rekeying) {
            self.prove_token(&mut session, to, request).await?;
        } else {
            session.send(request).await.ok()?;
        }
        session.receive(MAX_METRICS_BYTES).await.ok()
    }

    /// Sends `request` without its token, and answers the challenge.
    async fn prove_token(
        &self,
        session: &mut Session,
        to: &Record,
        request: &Request,
    ) -> Option<()> {
        let handle = &self.dialer.handle;
        let authority = handle.own_host().authority()?;
        let who = handle.access().who(&Caller::Token(request.token.clone())).await.ok()?;
        let accessor = Some(who.accessor().to_owned());
        session.send(&Request { token: String::new(), accessor, ..*request }).await.ok()?;
        let challenge = session.receive(MAX_MESSAGE_BYTES).await.ok()?;
        let key = scrape_key(&request.token);
        let proof = key.sign(Purpose::Scrape, &authority, &statement(to.id, challenge));
        session.send(&proof).await.ok()
    }

    pub(super) async fn answer(&self, mut session: Session) -> io::Result<()> {
        let request: Request = session.receive(MAX_MESSAGE_BYTES).await?;
        let Some(accessor) = &request.accessor else {
            return session.send(&self.read_with_token(&request).await).await;
        };
        let challenge = random::u64().map_err(|e| io::Error::other(e.to_string()))?;
        session.send(&challenge).await?;
        let proof = session.receive(MAX_MESSAGE_BYTES).await?;
        if !self.is_scraper(accessor, challenge, &proof).await {
            return session.send(&Response::Err(NO_SCRAPER.into())).await;
        }
        session.send(&self.read(&request).await).await
    }

    /// Whether the holder of a token for scraping has signed this agent's challenge.
    async fn is_scraper(&self, accessor: &str, challenge: u64, proof: &Signature) -> bool {
        let handle = &self.dialer.handle;
        let find_key = || handle.access().with_book(|acls| acls.scraper(accessor, now_ms()));
        if find_key().is_none() {
            // The token may be newer than this agent's replica.
            handle.access().catch_up().await;
        }
        let Some((key, authority)) = find_key().zip(handle.own_host().authority()) else {
            return false;
        };
        key.verifies(Purpose::Scrape, &authority, &statement(handle.info.id, challenge), proof)
    }

    async fn read_with_token(&self, request: &Request) -> Response {
        let handle = &self.dialer.handle;
        // Use `Caller::Token` even for an empty token, because `Caller::Anybody` would give the
        // remote caller this agent's default token.
        let who = handle.access().who(&Caller::Token(request.token.clone())).await;
        if !who.map_err(|e| e.to_string())?.may_scrape() {
            return Err(NO_SCRAPER.into());
        }
        self.read(request).await
    }

    /// This agent's metrics, for a request whose token has been checked.
    async fn read(&self, request: &Request) -> Response {
        let handle = &self.dialer.handle;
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

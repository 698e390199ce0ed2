//! `/v1/agent/metrics`: the metrics as Consul's JSON, or as text for Prometheus. With
//! `/v1/prometheus/agents` and `/v1/prometheus/metrics`, Prometheus can scrape all agents through
//! this one.

use std::sync::Arc;

use hyper::{StatusCode, header::HOST};
use quorate_agent::{
    doctor::ScrapeError,
    metrics::{snapshot::Snapshot, text::Format},
};
use quorate_catalog::view::{Status, View};
use quorate_host::clock::since_epoch;
use serde_json::json;

use crate::{
    budget::ELEMENT,
    call::Call,
    compute::compute,
    error::ApiError,
    list::List,
    permit,
    reply::{Content, Reply},
    state::ServerState,
};

const NO_SCRAPER: &str = "Permission denied: this needs ACLs, and a token that can do nothing \
    else, because each agent gets it; run \
    'quorate acl token create -templated-policy=builtin/metrics'";

/// `GET /v1/agent/metrics`.
pub(crate) async fn show(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let mut metrics = Snapshot::new(server, &*server.stats().await?, &server.config.metrics);
    metrics.pairs.retain(|pair| call.sees_end(&pair.source) && call.sees_end(&pair.destination));
    let format = match call.query.get("format") {
        None if !Format::is_requested(call.accepted) => {
            let all = metrics.to_json(since_epoch(), server.started.elapsed());
            return Ok(call.reply(&all));
        }
        None | Some("prometheus") => Format::preferred(call.accepted),
        Some(other) => return Err(ApiError::Format(other.to_owned())),
    };
    if let Some(doctor) = &server.config.doctor {
        doctor.scraper().add_cluster_gauges(&mut metrics, &call.permit.unobserved());
    }
    Ok(reply(format, metrics.text(format).map_err(ApiError::internal)?))
}

fn reply(format: Format, text: String) -> Reply {
    let media_type = match format {
        Format::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        Format::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
    };
    Reply::text(Content::Other(media_type), text)
}

/// Fails unless the request has a token for scraping. The agent's default token does not count.
fn check_scraper(call: &Call<'_>) -> Result<(), ApiError> {
    let has_token = !permit::caller(call.query, call.headers).secret().is_empty();
    if has_token && call.who().may_scrape() { Ok(()) } else { Err(ApiError::Closed(NO_SCRAPER)) }
}

/// `GET /v1/prometheus/agents`: one scrape target per member. All targets point at this agent,
/// which relays the scrapes. Failed members stay listed, so that their metric `up` becomes 0.
pub(crate) async fn agents(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    check_scraper(call)?;
    let host = call.headers.get(HOST).and_then(|host| host.to_str().ok());
    let host = host.ok_or_else(|| ApiError::Parameter("the header Host is missing".into()))?;
    if !server.is_complete(&server.view()) {
        // Fail instead of sending an incomplete list, so that Prometheus keeps its targets.
        return Err(ApiError::no_cluster(server));
    }
    let host = host.to_owned();
    compute(server, call, Arc::new(move |_, view, call| Ok(targets(view, call, &host)))).await
}

fn targets(view: &View, call: &Call<'_>, host: &str) -> Reply {
    call.affords(view.member_count() * ELEMENT);
    let members = view.members().filter(|m| matches!(m.status, Status::Alive | Status::Failed));
    let targets = members.map(|m| {
        let node = m.record.name.as_str();
        let role = if m.record.role.is_server() { "server" } else { "client" };
        let labels = json!({
            "__metrics_path__": "/v1/prometheus/metrics", "__param_node": node,
            "instance": node, "datacenter": view.label.as_str(), "role": role,
        });
        json!({ "targets": [host], "labels": labels })
    });
    List::of(call, targets)
}

/// `GET /v1/prometheus/metrics`. Each kind of failure has its own status code, because Prometheus
/// does not show the body.
pub(crate) async fn scrape(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    check_scraper(call)?;
    let scraper = server.config.doctor.as_ref().ok_or(ApiError::Stopped)?.scraper();
    let node = call.query.get("node").unwrap_or(server.info.name.as_str());
    let format = Format::preferred(call.accepted);
    let failure = |e: ScrapeError| {
        let status = match e {
            ScrapeError::Unknown(_) => StatusCode::NOT_FOUND,
            ScrapeError::TooOld(_) => StatusCode::NOT_IMPLEMENTED,
            ScrapeError::Unreachable(_) => StatusCode::BAD_GATEWAY,
            ScrapeError::Refused(..) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Reply { status, ..ApiError::Parameter(e.to_string()).into() }
    };
    let text = scraper.scrape(node, call.caller.secret(), format).await;
    Ok(text.map_or_else(failure, |text| reply(format, text)))
}

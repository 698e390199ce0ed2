//! `/v1/agent/metrics`: the metrics as Consul's JSON, or as text for Prometheus.

use quorate_agent::metrics::{snapshot::Snapshot, text::Format};
use quorate_host::clock::since_epoch;

use crate::{
    call::Call,
    error::ApiError,
    reply::{Content, Reply},
    state::ServerState,
};

/// `GET /v1/agent/metrics`.
pub(crate) async fn show(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let mut metrics = Snapshot::new(server, &*server.stats().await?, &server.config.metrics);
    metrics.pairs.retain(|pair| call.sees_end(&pair.source) && call.sees_end(&pair.destination));
    let format = match call.query.get("format") {
        None => {
            let all = metrics.to_json(since_epoch(), server.started.elapsed());
            return Ok(call.reply(&all));
        }
        Some("prometheus") => Format::preferred(call.accepted),
        Some(other) => return Err(ApiError::Format(other.to_owned())),
    };
    let text = metrics.text(format).map_err(ApiError::internal)?;
    let media_type = match format {
        Format::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        Format::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
    };
    Ok(Reply::text(Content::Other(media_type), text))
}

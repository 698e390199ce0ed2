//! `agent/monitor`: streams the agent's log to the client.

use hyper::body::Bytes;
use quorate_agent::handle::AgentHandle;
use quorate_base::task;
use store::access::{Access, Kind, Who};
use tokio::{sync::mpsc, time::timeout};
use tracing::Level;

use crate::{
    call::Call, config::LogRequest, error::ApiError, reply::Reply, state::ServerState,
    stream_body::HEARTBEAT_INTERVAL,
};

const HEARTBEAT: &str = "\n";

/// `GET /v1/agent/monitor`.
pub(crate) async fn follow(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let log = server.config.log.as_deref();
    let log = log.ok_or_else(|| ApiError::NotSupported("/v1/agent/monitor".into()))?;
    let name = call.query.get("loglevel").unwrap_or("info");
    let level = match name.to_ascii_lowercase().as_str() {
        "trace" => Level::TRACE,
        "debug" => Level::DEBUG,
        "info" => Level::INFO,
        "warn" => Level::WARN,
        "err" | "error" => Level::ERROR,
        _ => return Err(ApiError::LogLevel(name.escape_debug().to_string())),
    };
    let json = call.query.has("logjson") && call.query.get("logjson") != Some("false");
    // Clients have to ask for heartbeats, because those of Consul would print them.
    let has_heartbeats = call.query.has("heartbeat");
    let mut lines = log.follow(LogRequest { level, json });
    let handle = AgentHandle::clone(server);
    let caller = call.caller.clone();
    let (parts, body) = mpsc::channel(1);
    if has_heartbeats {
        // Sending cannot fail, because the new channel has room for one part.
        let _ = parts.try_send(HEARTBEAT.into());
    }
    task::spawn(async move {
        // Check the token for each line, so that the stream ends when the token is deleted or
        // expires.
        let may_read = |who: Who| who.may(Kind::Agent, handle.info.name.as_str(), Access::Read);
        let pass = async {
            while let Some(line) = next_line(&mut lines, has_heartbeats).await
                && handle.access().who(&caller).await.is_ok_and(may_read)
                && parts.send(line).await.is_ok()
            {}
        };
        tokio::select! {
            () = pass => {}
            () = parts.closed() => {}
        }
    });
    Ok(Reply::stream(body))
}

/// The next line of the log, or an empty line as a heartbeat.
async fn next_line(lines: &mut mpsc::Receiver<Bytes>, has_heartbeats: bool) -> Option<Bytes> {
    if !has_heartbeats {
        return lines.recv().await;
    }
    timeout(HEARTBEAT_INTERVAL, lines.recv()).await.unwrap_or(Some(HEARTBEAT.into()))
}

//! `PUT /v1/agent/join`, and the error messages for failed joins.

use std::net::SocketAddr;

use hyper::StatusCode;
use quorate_agent::{
    handle::AgentHandle,
    pool::{
        address::{AddressError, parse_join_addr},
        node::RequestError,
    },
};
use quorate_base::connect::first;
use quorate_catalog::view::ALL_DATACENTERS;
use quorate_core::{JoinError, StreamError};

use crate::{call::Call, error::ApiError, query::Query, reply::Reply};

/// Why a server cannot join other datacenters.
const NO_WAN: &str = "WAN federation is off on this server; set ports.serf_wan = 8302 and restart \
                      it (with another ports.serf_lan, it leaves that port to Consul)";

/// Whether `?wan=` selects the WAN pool.
pub(crate) fn is_wan(query: &Query) -> bool {
    query.get("wan").is_some_and(|v| v != "0" && v != "false")
}

/// `PUT /v1/agent/join/{address}`.
pub(crate) async fn join(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let node = match (is_wan(call.query), handle.datacenters()) {
        (false, _) => handle.node(),
        (true, Some(all)) => all.node(),
        (true, None) if handle.info.role.is_server() => return Err(ApiError::Join(NO_WAN.into())),
        (true, None) => return Err(ApiError::Wan),
    };
    let unresolved =
        |e: AddressError| ApiError::Join(join_failures(&[resolve_failure(call.param, &e)]));
    // As in memberlist, the default port is the agent's own gossip port.
    let addr = parse_join_addr(call.param, node.join_port).map_err(unresolved)?;
    let candidates = addr.candidates().await.map_err(unresolved)?;
    let own = node.view().local().map(|m| m.record.addr);
    let others: Vec<_> = candidates.iter().copied().filter(|a| Some(*a) != own).collect();
    let join = |addr: SocketAddr| async move {
        let joined = node.join(addr).await;
        joined.map_err(|e| join_failure(addr, &e, is_wan(call.query)) + loopback_hint(own, addr))
    };
    match first(&others, &join).await {
        // An address that resolves to this agent counts as joined, because operators give every
        // agent the same list.
        Err(_) if others.len() < candidates.len() => Ok(Reply::empty(StatusCode::OK)),
        Err(failures) => Err(ApiError::Join(join_failures(&failures))),
        Ok(_) => Ok(Reply::empty(StatusCode::OK)),
    }
}

/// Explains why an agent with the gossip address `own` cannot join `other`, if the reason is that
/// no packet from a loopback address leaves its host.
fn loopback_hint(own: Option<SocketAddr>, other: SocketAddr) -> &'static str {
    if own.is_some_and(|own| own.ip().is_loopback()) && !other.ip().is_loopback() {
        return " (this agent has a loopback address, as with -dev, so it reaches no other host; \
                restart it with -bind=ADDRESS)";
    }
    ""
}

/// Describes a failed join of one address, in Consul's words. `is_wan` is set for the WAN pool.
pub fn join_failure(addr: SocketAddr, e: &RequestError, is_wan: bool) -> String {
    let cause = match e {
        RequestError::Join(e @ JoinError::WrongLabel { .. }) if is_wan => {
            let port = addr.port();
            format!("{e} (port {port} is for its members; -wan needs the port serf_wan)")
        }
        RequestError::Join(JoinError::WrongLabel { label, .. })
            if label.as_str() == ALL_DATACENTERS =>
        {
            format!("port {} is for the servers of all datacenters: use -wan", addr.port())
        }
        RequestError::Join(JoinError::Stream(StreamError::TimedOut)) => {
            format!("dial tcp {addr}: i/o timeout")
        }
        RequestError::Join(e @ JoinError::Stream(_)) => format!("dial tcp {addr}: connect: {e}"),
        other => other.to_string(),
    };
    format!("Failed to join {}: {cause}", addr.ip())
}

/// Describes an address that is invalid or cannot be resolved, in Consul's words.
pub fn resolve_failure(text: &str, e: &AddressError) -> String {
    format!("Failed to resolve {}: {e}", text.escape_debug())
}

/// Combines the errors of one join, on one line.
pub fn join_failures(failures: &[String]) -> String {
    let errors = if failures.len() == 1 { "error" } else { "errors" };
    let count = format!("{} {errors} occurred:", failures.len());
    failures.iter().fold(count, |text, f| text + " * " + f)
}

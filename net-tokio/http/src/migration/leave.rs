//! Handles `consul leave` at a port that was Consul's. Many systemd units for Consul run that
//! command at each stop, even after quorate has taken over the port, so it must never stop quorate.

use hyper::{HeaderMap, Uri, header::HOST, http::uri::Authority};
use quorate_agent::handle::AgentHandle;

use super::ClientRequest;
use crate::{
    bridge::{Bridge, FOR_QUORATE},
    error::ApiError,
    reply::Reply,
    routes::Route,
};

/// Consul's default HTTP and HTTPS ports. If no port redirect is configured, a leave request to one
/// of these is assumed to be meant for Consul.
const USUAL_PORTS: [u16; 2] = [8500, 8501];

impl Bridge {
    /// Whether this is a leave request for one of Consul's ports. The port is taken from the URL or
    /// `Host` header, because a connection that is redirected to quorate arrives on another port.
    pub(crate) fn is_consuls_leave(&self, route: &Route, uri: &Uri, headers: &HeaderMap) -> bool {
        if route.pattern != "/v1/agent/leave" || headers.contains_key(FOR_QUORATE) {
            return false;
        }
        let host = headers.get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        let port = uri.authority().or(host.as_ref()).and_then(Authority::port_u16);
        let is_dialled = |own: u16| port.map_or(matches!(own, 80 | 443), |port| port == own);
        match &self.consul.redirect {
            Some(redirect) => redirect.api.iter().any(|addr| is_dialled(addr.port())),
            None => USUAL_PORTS.into_iter().any(is_dialled),
        }
    }

    /// Passes a leave request on to the local Consul agent, if that is running.
    pub(crate) async fn leave(
        &self,
        handle: &AgentHandle,
        request: ClientRequest<'_>,
    ) -> Result<Reply, ApiError> {
        if self.consul.is_consul_running().await {
            return self.relay(handle, request).await;
        }
        Err(ApiError::Migration(
            "Consul does not run here, and quorate stays until it has restarted without \
             consul_addr; to stop quorate, run 'quorate leave'"
                .into(),
        ))
    }
}

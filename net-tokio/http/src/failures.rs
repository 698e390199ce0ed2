//! Counts the requests that fail, so that `quorate doctor` can name a client whose requests keep
//! failing. A record has the pattern of the route, and never the key or name in the path.

use std::net::IpAddr;

use hyper::{Method, StatusCode, http::request::Parts};
use quorate_agent::{catalog::failures::Activity, handle::AgentHandle};

use crate::{
    audit::{address, local_user, refusal, token_of},
    error::ApiError,
    reply::Reply,
    router::route_of,
};

/// The routes that answer with the health of something in their status code.
const HEALTH_ROUTES: [&str; 2] = ["/v1/agent/health/", "/v1/operator/autopilot/health"];
/// quorate's own commands try these routes, and explain a failure themselves.
const OWN_ROUTES: &str = "/v1/quorate/";

/// Counts a request of the client at `ip` if it has failed.
pub(super) fn record(handle: &AgentHandle, ip: Option<IpAddr>, head: &Parts, reply: &Reply) {
    if !is_failure(&head.method, reply.status) {
        return;
    }
    let Some(route) = route_of(&head.method, head.uri.path()) else { return };
    if HEALTH_ROUTES.iter().any(|prefix| route.pattern.starts_with(prefix)) {
        return;
    }
    let request = format!("{} {}", head.method, route.pattern);
    let failures = &handle.history().failures;
    if reply.status == StatusCode::TOO_MANY_REQUESTS {
        failures.fail(Activity::Admission, address(ip), || {
            let why = String::from_utf8_lossy(&reply.body);
            format!("{} gets status 429 for {request}: {}", caller(local_user()), why.trim())
        });
    } else if !route.pattern.starts_with(OWN_ROUTES) {
        let (token, name) = token_of(handle, head);
        let subject = format!("{request} from={} token={token} name={name:?}", address(ip));
        failures.fail(Activity::Request, subject, || {
            // Other errors may quote the request's body. The reason of a refusal is in the log.
            let why = refusal(reply).map(|why| format!(": {why}")).unwrap_or_default();
            format!("{} gets status {}{why}", caller(local_user()), reply.status.as_u16())
        });
    }
}

/// Counts a connection that was turned away. `user` looks up the local user who has opened it.
pub(super) fn record_connection(
    handle: &AgentHandle,
    ip: IpAddr,
    user: impl FnOnce() -> Option<u32>,
) {
    handle.history().failures.fail(Activity::Admission, address(Some(ip)), || {
        format!(
            "{} gets status 429 for a new connection: {} and the agent's limit of open files",
            caller(user()),
            ApiError::Connections
        )
    });
}

fn caller(user: Option<u32>) -> String {
    user.map_or_else(|| "the client".to_owned(), |uid| format!("the user with uid {uid}"))
}

/// Whether a status is a failure. Clients expect some errors: a key that they read may not exist, a
/// transaction may lose a race, and ACLs may be off.
fn is_failure(method: &Method, status: StatusCode) -> bool {
    match status {
        StatusCode::NOT_FOUND => !matches!(*method, Method::GET | Method::HEAD),
        StatusCode::CONFLICT | StatusCode::UNAUTHORIZED => false,
        _ => status.is_client_error() || status.is_server_error(),
    }
}

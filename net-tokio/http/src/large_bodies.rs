//! Keeps the refusal of a large request cheap, on every route.
//!
//! Most routes name their permission in the route table, and it is checked before the body is
//! parsed. On the others, the permission depends on the body. There, a large body is parsed only
//! for a caller who has some permission at all. A new route gets that rule without asking for it.

use hyper::Method;
use quorate_agent::{handle::AgentHandle, servers::StoreError};
use store::{
    access::{Access, Caller},
    limits::PUBLIC_BODY_BYTES,
    manage::Right,
};

use crate::{
    error::ApiError,
    permit::Permission,
    routes::{Flag, Handler, Route},
};

/// A body above this size is not parsed just to tell the caller which permission is missing.
pub(crate) const CHEAP_BODY_BYTES: usize = 64 << 10;

/// The access that the sender of a large body must have to at least one resource.
fn needed_access(route: &Route) -> Option<Access> {
    let is_parsed = route.method != Method::GET && !route.has(Flag::RawBody);
    let is_checked_later = match route.handler {
        Handler::Manage(of_leader) => of_leader.right == Right::Token,
        _ => matches!(
            route.permission,
            Permission::Filtered
                | Permission::HandlerChecks
                | Permission::HandlerResolves
                | Permission::LeaderChecks
                // These two let anybody pass if the ID is unknown.
                | Permission::ServiceId(_)
                | Permission::CheckId
        ),
    };
    if !is_parsed || !is_checked_later || route.has(Flag::SecretsInBody) {
        return None;
    }
    Some(if route.has(Flag::ForReaders) { Access::Read } else { Access::Write })
}

/// Fails if the caller may not send a body of this size, which exceeds [`CHEAP_BODY_BYTES`].
pub(crate) async fn admit(
    handle: &AgentHandle,
    route: &Route,
    caller: &Caller,
    bytes: usize,
) -> Result<(), ApiError> {
    let is_public = match route.handler {
        Handler::Manage(of_leader) => of_leader.right == Right::Public,
        _ => matches!(route.permission, Permission::Public),
    };
    if is_public && bytes > PUBLIC_BODY_BYTES {
        return Err(ApiError::Body(format!(
            "the request body is too large; the limit of this endpoint is {PUBLIC_BODY_BYTES} bytes"
        )));
    }
    let Some(access) = needed_access(route) else { return Ok(()) };
    // The route itself reports a token that cannot be resolved.
    let is_denied = || async move {
        handle.access().who(caller).await.is_ok_and(|who| !who.may_anything(access))
    };
    if !is_denied().await {
        return Ok(());
    }
    // The leader may know of a permission that has not reached this agent yet.
    handle.access().catch_up().await;
    if !is_denied().await {
        return Ok(());
    }
    let verb = if access == Access::Read { "read" } else { "write" };
    Err(StoreError::Denied(format!(
        "Permission denied: the token may not {verb} anything; use another token for this request"
    ))
    .into())
}

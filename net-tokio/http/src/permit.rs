//! Who sends a request, and whether that is enough for its route.

use hyper::{HeaderMap, header::AUTHORIZATION};
use quorate_agent::handle::AgentHandle;
use store::access::{Access, Caller, Denied, Kind, Who, Whole};

use crate::{
    call::Call,
    error::ApiError,
    ownership::{permit_local, permit_read},
    query::Query,
};

/// The token of a request. As in Consul, the parameter counts before the headers.
pub(super) fn caller(query: &Query, headers: &HeaderMap) -> Caller {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let bearer = || {
        let (scheme, secret) = header(AUTHORIZATION.as_str())?.trim().split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then(|| secret.trim())
    };
    let given = query.get("token").or_else(|| header("x-consul-token").filter(|s| !s.is_empty()));
    Caller::new(given.or_else(bearer).unwrap_or_default())
}

/// What a caller needs for a route.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Right {
    /// Nothing, not even a token that exists.
    Public,
    /// Nothing: the answer shows only what the caller may read. See [`Call::sees`].
    Shown,
    /// What is in the body. The handler reads it, and then calls [`Call::may_change`].
    Body,
    /// What the servers know. They check it.
    Stored,
    /// This agent.
    Agent(Access),
    /// To change the node of this agent.
    ThisNode,
    /// Something that exists once in a cluster.
    Whole(Whole, Access),
    /// What the path names.
    Item(Kind, Access),
    /// To connect under the name in the path: that of a service, or of a host.
    Identity,
    /// The service of this agent whose ID is in the path.
    ServiceId(Access),
    /// To change the check of this agent whose ID is in the path.
    CheckId,
}

/// Fails if the caller lacks what a route needs.
pub(super) fn permit(right: Right, handle: &AgentHandle, call: &Call<'_>) -> Result<(), Denied> {
    let node = handle.info.name.as_str();
    match right {
        Right::Public | Right::Shown | Right::Body | Right::Stored => Ok(()),
        Right::Agent(access) => call.who.check(Kind::Agent, node, access),
        Right::ThisNode => call.may_change("", node),
        Right::Whole(what, access) => call.who.check_whole(what, access),
        Right::Item(kind, access) => call.who.check(kind, call.param, access),
        Right::Identity => call.who.check_identity(call.param),
        Right::ServiceId(Access::Read) => permit_read(handle, call.who, call.param),
        Right::ServiceId(_) => {
            permit_local(handle, call.who, |own| own.change_instance(call.param))
        }
        Right::CheckId => permit_local(handle, call.who, |own| own.change_check(call.param)),
    }
}

/// The same after a blocking query has waited: its token may have been deleted meanwhile.
/// Returns the caller if the answer was filtered by permissions that may have changed.
pub(super) async fn permit_again(
    right: Right,
    handle: &AgentHandle,
    call: &Call<'_>,
) -> Result<Option<Who>, ApiError> {
    if matches!(right, Right::Public) || !call.query.has("index") && !call.query.has("hash") {
        return Ok(None);
    }
    let who = handle.access().who(call.caller).await?;
    permit(right, handle, &Call { who: &who, ..*call })?;
    let is_stale = matches!(right, Right::Shown) && who.rights_id() != call.who.rights_id();
    Ok(is_stale.then_some(who))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_of_a_request() {
        for (query, headers, want) in [
            ("", &[][..], ""),
            ("token=a", &[("x-consul-token", "b")][..], "a"),
            ("token=", &[("x-consul-token", "b"), ("authorization", "Bearer c")], "b"),
            ("", &[("authorization", "bearer  c ")], "c"),
            ("", &[("authorization", "Basic c")], ""),
        ] {
            let pairs = headers
                .iter()
                .map(|(k, v)| (hyper::header::HeaderName::from_static(k), v.parse().unwrap()));
            let headers: HeaderMap = pairs.collect();
            assert_eq!(caller(&Query::parse(query).unwrap(), &headers).secret(), want, "{query}");
        }
    }
}

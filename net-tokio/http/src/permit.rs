//! The ACL check before a handler: the token of a request, and the permission of its route.

use hyper::{HeaderMap, header::AUTHORIZATION};
use quorate_agent::handle::AgentHandle;
use quorate_base::task::BoxFuture;
use store::access::{Access, Caller, Denied, Kind, Who, Whole};

use crate::{
    error::ApiError,
    ownership::{permit_local, permit_read},
    query::Query,
};

/// The token of a request. As in Consul, `?token=` takes precedence over the headers.
pub(super) fn caller(query: &Query, headers: &HeaderMap) -> Caller {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let bearer = || {
        let (scheme, secret) = header(AUTHORIZATION.as_str())?.trim().split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then(|| secret.trim())
    };
    let given = query.get("token").or_else(|| header("x-consul-token").filter(|s| !s.is_empty()));
    Caller::new(given.or_else(bearer).unwrap_or_default())
}

/// The ACL permission that a caller needs for a route.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Permission {
    /// The route needs no permission, and accepts even an unknown token.
    Public,
    /// The handler leaves out what the caller may not read.
    Filtered,
    /// The handler checks the permissions, which depend on the body, the query or a stored record.
    HandlerChecks,
    /// The handler resolves and checks the token itself, because the token belongs to a prepared
    /// query or an ACME account, or may not exist yet when a streamed response begins.
    HandlerResolves,
    /// This agent checks only that the token exists. The server that answers checks the permissions
    /// and filters the result.
    LeaderChecks,
    /// The leader resolves the token, and checks what `store/src/manage/routes.rs` says.
    LeaderResolves,
    /// `agent:read` or `agent:write` on this agent.
    Agent(Access),
    /// `node:write` on this agent's node.
    ThisNode,
    /// Access to a cluster-wide resource, such as `operator` or `keyring`.
    Whole(Whole, Access),
    /// `operator:write`, or the recovery token at a server where no other token can work.
    QuorumRecovery,
    /// Access to the node, service or other resource that the path names.
    Item(Kind, Access),
    /// Permission to use the mesh identity in the path, which is that of a service or a host.
    Identity,
    /// Access to the local service whose ID is in the path.
    ServiceId(Access),
    /// Permission to change the local check whose ID is in the path.
    CheckId,
}

impl Permission {
    /// Whether the agent resolves the token before the handler runs.
    const fn resolves_token(self) -> bool {
        !matches!(self, Self::Public | Self::HandlerResolves | Self::LeaderResolves)
    }

    pub(super) fn check(
        self,
        handle: &AgentHandle,
        who: &Who,
        caller: &Caller,
        param: &str,
    ) -> Result<(), Denied> {
        let node = handle.info.name.as_str();
        match self {
            Self::Public
            | Self::Filtered
            | Self::HandlerChecks
            | Self::HandlerResolves
            | Self::LeaderChecks
            | Self::LeaderResolves => Ok(()),
            Self::Agent(access) => who.check(Kind::Agent, node, access),
            Self::ThisNode => who.check(Kind::Node, node, Access::Write),
            Self::Whole(what, access) => who.check_whole(what, access),
            Self::QuorumRecovery if handle.access().may_recover_quorum(caller) => Ok(()),
            Self::QuorumRecovery => who.check_whole(Whole::Operator, Access::Write),
            Self::Item(kind, access) => who.check(kind, param, access),
            Self::Identity => who.check_identity(param),
            Self::ServiceId(Access::Read) => permit_read(handle, who, param),
            // An enrolled host's own token may change any service at its agent, so that root can
            // remove even a service that the host may not register.
            Self::ServiceId(_) if who.is_host() && !handle.store().is_other_host(who, caller) => {
                Ok(())
            }
            Self::ServiceId(_) => {
                permit_local(handle, who, caller, |own| own.change_instance(param))
            }
            Self::CheckId => permit_local(handle, who, caller, |own| own.change_check(param)),
        }
    }
}

/// Proof that a request has passed the ACL check of its route. Every handler needs one, and only
/// [`Permit::check`] makes one.
#[derive(Clone, Debug)]
pub(crate) struct Permit {
    /// The permission that was checked.
    pub(crate) permission: Permission,
    who: Who,
}

impl Permit {
    /// Resolves the token, and fails if it lacks the permission. `param`: the variable part of the
    /// path.
    pub(crate) fn check<'a>(
        permission: Permission,
        handle: &'a AgentHandle,
        caller: &'a Caller,
        param: &'a str,
    ) -> BoxFuture<'a, Result<Self, ApiError>> {
        Box::pin(async move {
            let who = match permission.resolves_token() {
                true => handle.access().who(caller).await?,
                false => Who::default(),
            };
            permission.check(handle, &who, caller, param)?;
            Ok(Self { permission, who })
        })
    }

    /// The caller, for the checks that are left to the handler.
    pub(crate) fn who(&self) -> &Who {
        // If the route does not resolve the token, `who` is a placeholder that fails every check.
        debug_assert!(self.permission.resolves_token(), "this route does not resolve its token");
        &self.who
    }

    /// The caller, for ACL checks that must not be recorded for `acl suggest`, which derives
    /// policies from what tokens use. If the route does not resolve the token, the result has no
    /// permissions.
    pub(crate) fn unobserved(&self) -> Who {
        self.who.clone().unobserved()
    }

    /// Identifies the caller's permissions, so that callers with equal keys can share cached
    /// replies.
    pub(crate) fn cache_key(&self) -> (u64, u64) {
        self.who.rights_id()
    }

    /// Whether the caller's permissions have changed since the check `older`, so that a reply
    /// computed with `older` may show too much or too little.
    pub(crate) fn outdates(&self, older: &Self) -> bool {
        matches!(self.permission, Permission::Filtered | Permission::HandlerChecks)
            && self.cache_key() != older.cache_key()
    }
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

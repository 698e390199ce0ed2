//! What a caller with a local token may do in another datacenter, which does not know that token.
//!
//! The caller's own datacenter decides. Its server vouches for what a host may read of the catalog,
//! or puts the token of the datacenter in the place of a management token. Everybody else is
//! anonymous.

use quorate_host::{random, sync::Lock as _};
use store::{
    access::{Caller, NOBODY, Who},
    manage::ops::ReadStandIn,
    state::SessionId,
};

use super::AclResolver;
use crate::rpc::message::{Asked, Passed, Request, Visitor};

/// The beginnings of the paths that a server answers from its catalog alone.
const CATALOG_PATHS: [&str; 5] = [
    "/v1/catalog/",
    "/v1/health/",
    "/v1/coordinate/",
    "/v1/internal/ui/",
    "/v1/quorate/instances/",
];

/// Whether a request only reads nodes and services.
fn reads_catalog(asked: &Asked) -> bool {
    let Asked::Http { method, target, .. } = asked else { return true };
    let path = target.split('?').next().unwrap_or_default();
    let runs_query = path.starts_with("/v1/query/") && path.ends_with("/execute");
    // A query that fails over sends its definition along.
    (method == "POST" && path == "/v1/query/execute")
        || method == "GET"
            && (runs_query || CATALOG_PATHS.iter().any(|start| path.starts_with(start)))
}

/// The token of a host from another datacenter. Only this agent knows it, and only until this value
/// is dropped.
pub(crate) struct GuestToken<'a> {
    access: &'a AclResolver,
    pub(crate) caller: Caller,
}

impl Drop for GuestToken<'_> {
    fn drop(&mut self) {
        self.access.guests.locked().remove(self.caller.secret());
    }
}

impl AclResolver {
    /// A request as it leaves this datacenter. A local token never does, nor do a client's claims.
    pub(crate) async fn depart(&self, request: Request) -> Request {
        let Request::Visit(visitor, mut passed) = request else { return request };
        let mut there = Caller::new(NOBODY);
        if let Visitor::Local(caller) = visitor {
            // A prepared query of a guest may fail over to a further datacenter.
            let host = self.guest(caller.secret()).or(self.somebody(&caller).filter(Who::is_host));
            match host {
                Some(host) if reads_catalog(&passed.asked) => {
                    return Request::Visit(Visitor::Host(host.catalog_rules()), passed);
                }
                _ => there = self.stand_in(&caller).await.unwrap_or(there),
            }
        }
        passed.asked.set_token(&there);
        Request::Pass(there, passed)
    }

    /// The token of this datacenter, if it stands for the caller's local one. Only servers know it.
    #[doc(hidden)]
    pub async fn stand_in(&self, caller: &Caller) -> Option<Caller> {
        if !self.replication.federation.is_linked() || self.leader.known_leader().is_none() {
            return None;
        }
        self.leader.run(caller, ReadStandIn {}).await.ok()?.ok()?.as_deref().map(Caller::new)
    }

    /// Gives a request that another datacenter's server has sent for a host a token with that
    /// host's `rules`. `None` leaves the request anonymous.
    pub(crate) fn welcome(&self, rules: &str, passed: &mut Passed) -> Option<GuestToken<'_>> {
        let mut bytes = [0; 16];
        if !reads_catalog(&passed.asked) || random::fill(&mut bytes).is_err() {
            return None;
        }
        let secret = SessionId::from_random(bytes).to_string();
        let who = self.copy().book.guest("a host of another datacenter", rules);
        let caller = Caller::new(&secret);
        self.guests.locked().insert(secret, who);
        passed.asked.set_token(&caller);
        Some(GuestToken { access: self, caller })
    }

    /// The permissions of a [`GuestToken`].
    pub(super) fn guest(&self, secret: &str) -> Option<Who> {
        self.guests.locked().get(secret).cloned()
    }
}

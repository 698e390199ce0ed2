//! A parsed and authorized HTTP request, as handlers receive it.

use std::sync::atomic::{AtomicBool, Ordering};

use hyper::{HeaderMap, body::Bytes};
use quorate_agent::{catalog::history::History, handle::AgentHandle};
use serde::Serialize;
use store::access::{Access, Caller, Kind, Who};

use crate::{
    budget::{Budget, ELEMENT},
    error::ApiError,
    permit::Permit,
    query::Query,
    reply::{Layout, Reply, write_json},
    timed_filter::TimedFilter,
    upload::Upload,
};

/// The parts of a request that a handler needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call<'a> {
    /// The request path. Double slashes before the path parameter have been removed.
    pub(crate) path: &'a str,
    /// The decoded path parameter, such as the key in `/v1/kv/KEY`. Empty if the route has none.
    pub(crate) param: &'a str,
    pub(crate) query: &'a Query,
    /// The request body, or nothing.
    pub(crate) body: &'a [u8],
    /// The body as the client has sent it, for a handler that keeps it without a copy.
    pub(crate) raw_body: &'a Bytes,
    /// The streamed body of a snapshot request. `None` for other requests, and if another
    /// datacenter has sent the snapshot in one message.
    pub(crate) upload: Option<&'a Upload>,
    /// The value of the `Accept` header, or an empty text.
    pub(crate) accepted: &'a str,
    /// The request headers. The reply cache ignores them, so only asynchronous handlers, whose
    /// replies are not cached, may depend on them.
    pub(crate) headers: &'a HeaderMap,
    /// The client's credentials, for requests to the servers on its behalf.
    pub(crate) caller: &'a Caller,
    /// The result of the route's ACL check.
    pub(crate) permit: &'a Permit,
    /// This agent's history of changes in the cluster.
    pub(crate) past: &'a History,
    /// The parsed `?filter=` that the handler has to apply. `None` if there is none, or if the
    /// finished reply is filtered instead.
    pub(crate) filter: Option<&'a TimedFilter>,
    /// With `?merge-central-config`, gives access to the config entries whose defaults are merged
    /// into the proxies in the reply.
    pub(crate) central_config: Option<&'a AgentHandle>,
    /// Becomes true when the caller's ACLs hide an element of the reply.
    pub(crate) has_hidden: &'a AtomicBool,
    /// The work and the bytes that the handler may still spend.
    pub(crate) budget: &'a Budget,
}

impl<'a> Call<'a> {
    /// The caller's resolved token, for ACL checks.
    pub(crate) fn who(&self) -> &'a Who {
        self.permit.who()
    }

    /// Repeats the ACL check. A token can change or be deleted while its blocking query waits.
    pub(crate) async fn check_again(&self, handle: &AgentHandle) -> Result<Permit, ApiError> {
        Permit::check(self.permit.permission, handle, self.caller, self.param).await
    }

    /// Whether the caller may read a node.
    pub(crate) fn sees_node(&self, name: &str) -> bool {
        self.sees(Kind::Node, name)
    }

    /// Whether the caller may read the resource `name`. If not, notes that ACLs have filtered the
    /// reply.
    pub(crate) fn sees(&self, kind: Kind, name: &str) -> bool {
        let sees = self.who().may(kind, name, Access::Read);
        if !sees {
            self.has_hidden.store(true, Ordering::Relaxed);
        }
        sees
    }

    /// Whether the caller may read a service. An empty name stands for a node's own checks.
    pub(crate) fn sees_service(&self, name: &str) -> bool {
        name.is_empty() || self.sees(Kind::Service, name)
    }

    /// Whether the caller may read one end of a connection: a service, or a host as `NODE.node`.
    pub(crate) fn sees_end(&self, name: &str) -> bool {
        match store::names::host_of(name) {
            Some(node) => self.sees_node(node),
            None => self.sees(Kind::Service, name),
        }
    }

    /// Deducts `steps` units of work from the request's budget. On `false`, the handler has to
    /// stop, and its reply is discarded.
    pub(crate) fn spend(&self, steps: usize) -> bool {
        self.budget.spend(steps) && self.filter.is_none_or(TimedFilter::has_time)
    }

    /// Whether the budget covers an estimate of the handler's work, so that the handler need not
    /// begin in vain. Deducts nothing, but on `false` the handler has to stop.
    pub(crate) fn affords(&self, steps: usize) -> bool {
        self.budget.affords(steps)
    }

    /// Whether the request's work budget and the time limit of its filter let the handler continue.
    pub(crate) fn goes_on(&self) -> bool {
        self.spend(0)
    }

    /// Whether an element matches the filter.
    pub(crate) fn accepts(&self, element: &impl Serialize) -> bool {
        self.filter.is_none_or(|filter| self.spend(2 * ELEMENT) && filter.accepts(element))
    }

    /// The requested layout of JSON.
    pub(crate) fn layout(&self) -> Layout {
        if self.query.has("pretty") { Layout::Pretty } else { Layout::Compact }
    }

    /// A reply with status 200, and JSON in the requested layout.
    pub(crate) fn reply(&self, value: &impl Serialize) -> Reply {
        let mut out = self.budget.buffer();
        let written = write_json(&mut out, value, self.layout());
        self.budget.reply(out, written)
    }
}

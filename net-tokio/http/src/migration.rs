//! Dispatches requests during a live migration: to Consul, to quorate's handler, or to both.
//!
//! - `leave` keeps `consul leave` from stopping quorate.

mod leave;

use std::sync::Arc;

use hyper::{Method, Response, Uri};
use quorate_agent::{
    handle::AgentHandle,
    migration::{self, Relayed},
    services::CheckTls,
};
use quorate_catalog::url::Origin;
use store::{access::Caller, manage::ops::Forwarding, state::migration::Phase};
use tokio::sync::RwLock;

use crate::{
    bridge::{Bridge, Redirect},
    error::ApiError,
    forward,
    handlers::{
        migration::{Formats, rehearsal},
        txn,
    },
    query::Query,
    reply::Reply,
    router::plain_uri,
    routes::{Flag, ReplyFuture, Route},
};

/// Refuses what works only after the migration has finished: snapshots, and parameters that Consul
/// lacks.
fn check(route: &Route, query: &Query) -> Result<(), ApiError> {
    let own = ["ttl", "lock-index", "containing", "hold"].into_iter().find(|p| query.has(p));
    if let Some(name) = own
        && (route.has(Flag::Extended) || route.forwarding == Forwarding::Both)
    {
        let why = format!("Consul lacks '{name}'; use it after 'quorate migrate finish'");
        return Err(ApiError::Parameter(why));
    }
    if route.forwarding == Forwarding::Refused {
        let why = "this agent has -consul-addr; until 'quorate migrate finish', save and restore \
                   snapshots at Consul, which a moved host reaches at port 850";
        return Err(ApiError::Migration(why.into()));
    }
    Ok(())
}

/// A client's request, which may have to be forwarded to Consul.
#[derive(Clone, Copy)]
pub(crate) struct ClientRequest<'a> {
    pub(crate) route: &'a Route,
    pub(crate) uri: &'a Uri,
    pub(crate) caller: &'a Caller,
    pub(crate) body: &'a [u8],
}

impl<'a> ClientRequest<'a> {
    fn for_consul(self) -> Result<Relayed<'a>, ApiError> {
        let Self { route, uri, caller, body } = self;
        let method = &route.method;
        let target = forward::target(&plain_uri(uri));
        let blocks = method == Method::GET && Query::parse(uri.query().unwrap_or(""))?.has("index");
        Ok(Relayed { method, target, blocks, forwarding: route.forwarding, caller, body })
    }
}

fn reply_of_consul(response: Response<Vec<u8>>) -> Reply {
    let (head, body) = response.into_parts();
    let headers = Some(Arc::new(forward::read(forward::written(&head.headers))));
    Reply { body: body.into(), headers, ..Reply::empty(head.status) }
}

impl Bridge {
    /// Creates a client for the Consul agent `at`. `tls` has the CA and client certificate for
    /// HTTPS.
    pub fn new(
        at: &Origin,
        redirect: Option<Redirect>,
        tls: Option<CheckTls>,
        phase: Phase,
    ) -> Self {
        let consul = migration::Bridge::new(at, redirect.map(Into::into), tls, phase, &Formats);
        Self { consul, registrations: RwLock::default() }
    }

    /// Answers a request during the migration, from Consul, quorate or both. Awaiting `own` runs
    /// quorate's ACL check and handler.
    pub(crate) fn answer<'a>(
        &'a self,
        handle: &'a AgentHandle,
        request: ClientRequest<'a>,
        query: &'a Query,
        own: ReplyFuture<'a>,
    ) -> ReplyFuture<'a> {
        Box::pin(async move {
            if let Err(e) = check(request.route, query) {
                return if self.consul.has_finished(handle).await { own.await } else { Err(e) };
            }
            let how = request.route.forwarding;
            if !matches!(how, Forwarding::Stays | Forwarding::Start | Forwarding::Both) {
                let relayed = request.for_consul()?;
                let Some(response) = self.consul.forward(handle, &relayed).await? else {
                    return own.await;
                };
                let reply = reply_of_consul(response);
                if how == Forwarding::Catalog && reply.status.is_success() {
                    // Repeat the write in quorate's catalog. A failure is ignored, because the next
                    // copy from Consul brings the change anyway.
                    let ClientRequest { route, caller, body, .. } = request;
                    let _ = match route.pattern {
                        "/v1/txn" => Box::pin(txn::repeat_in_catalog(handle, caller, body)).await,
                        _ => own.await.map(drop),
                    };
                }
                return Ok(reply);
            }
            if let Err(e) = self.consul.check_token(handle, request.caller, how).await {
                return if self.consul.has_finished(handle).await {
                    own.await
                } else {
                    Err(e.into())
                };
            }
            if how != Forwarding::Both {
                return own.await;
            }
            self.change_both(handle, request, own).await
        })
    }

    /// Applies a change of local services or checks at the Consul agent, and then at this quorate
    /// agent.
    ///
    /// A client does not deregister what was refused, so a registration must not fail once Consul
    /// has it. This agent therefore does a dry run first. If the real registration still fails
    /// here, the client gets Consul's answer. The task that mirrors Consul's registrations then
    /// tries again, and reports what it cannot add.
    async fn change_both(
        &self,
        handle: &AgentHandle,
        request: ClientRequest<'_>,
        own: ReplyFuture<'_>,
    ) -> Result<Reply, ApiError> {
        let ClientRequest { route, caller, body, .. } = request;
        let rehearsal = rehearsal::of_route(route.pattern);
        if let Some(rehearse) = rehearsal {
            let who = handle.access().who(caller).await?;
            if let Some(refusal) = rehearse(handle, &who, caller, body)? {
                return Ok(refusal);
            }
        }
        let _unfinished = self.registrations.read().await;
        let relayed = self.relay(handle, request).await;
        let is_accepted = relayed.as_ref().is_ok_and(|reply| reply.status.is_success());
        if !is_accepted && !self.consul.has_finished(handle).await {
            return relayed;
        }
        let reply = own.await;
        if reply.is_err() && rehearsal.is_some() && !self.consul.has_finished(handle).await {
            return relayed;
        }
        reply
    }

    /// Sends the request to the local Consul agent, and returns its reply. Consul does the ACL
    /// check.
    async fn relay(
        &self,
        handle: &AgentHandle,
        request: ClientRequest<'_>,
    ) -> Result<Reply, ApiError> {
        let relayed = request.for_consul()?;
        Ok(reply_of_consul(self.consul.relay(handle, &relayed).await?))
    }
}

//! A live migration from Consul. Until the handover, Consul owns the KV store, sessions, ACLs and
//! mesh rules. Each agent forwards requests for them to the Consul agent of its host.
//!
//! Safety depends on no clock, and the leader waits for no agent:
//!
//! 1. The leader commits [`Phase::Sealed`] before it takes the last snapshot.
//! 2. An agent reads the phase *after* Consul has answered. If it is not sealed, every later
//!    snapshot has what the answer shows. Otherwise, a write lifts the seal, and a read waits.
//! 3. One Raft entry loads the snapshot and ends the migration, unless the seal was lifted.
//!
//! An agent also delays the handover while Consul works on one of its writes. Only if it cannot
//! tell the leader in time, that write fails as unconfirmed.
//!
//! - `leader` copies Consul's records, and carries out the handover.
//! - `tags` copies the tags that were overridden in Consul's catalog.
//! - `health` shows how Consul is doing.
//! - `leave` keeps `consul leave` from stopping quorate.

mod health;
mod leader;
mod leave;
mod tags;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use hyper::{Method, Uri};
use quorate_agent::{
    handle::AgentHandle,
    servers::{StoreError, access::AccessError},
    services::Outcome,
};
use quorate_base::sockets::reserved;
use quorate_catalog::record::CheckStatus;
use quorate_host::sync::Lock as _;
use serde_json::Value;
use store::{
    access::Caller,
    manage::ops::{
        DelayHandover, Forwarding, ReplaceMigrationToken, ReportLostRedirect, RequestCopy,
    },
    state::migration::Phase,
};
use tokio::time::{sleep, timeout};

use crate::{
    bridge::{Bridge, ConsulRequest, RETRY_INTERVAL, ask_leader, token_for_consul},
    consul_api::{ConsulApi, MAX_RESPONSE_BYTES, REQUEST_TIMEOUT, consul_index, text},
    error::ApiError,
    forward,
    handlers::{migration::rehearsal, txn},
    query::Query,
    reply::Reply,
    router::plain_uri,
    routes::{Flag, ReplyFuture, Route},
    upload::collect,
};

/// Time between two looks at the phase. Blocking queries move to quorate within it.
const PHASE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same while Consul works on a write. It is well below the leader's `DRAIN_TIME`.
const DELAY_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which a blocking query without a connection of its own is answered.
const OVERFLOW_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A blocking query can take ten minutes, and a sixteenth more.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(660);
/// Time for which a change of ACLs or mesh rules waits for its copy.
const COPY_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which a lookup waits for Consul's word on its token. Then the copy decides.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for Consul's word on the health checks of this host.
const CHECKS_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_DELETED_TOKENS: usize = 1024;

/// Refuses what has to wait for the handover.
fn check(route: &Route, query: &Query) -> Result<(), ApiError> {
    let own = ["ttl", "lock-index", "containing", "hold"].into_iter().find(|p| query.has(p));
    if let Some(name) =
        own.filter(|_| route.has(Flag::Extended) || route.forwarding == Forwarding::Both)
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

/// The request of a client.
type Forwarded<'a> = (&'a Route, &'a Uri, &'a Caller, &'a [u8]);

const fn is_handing_over(phase: Phase) -> bool {
    matches!(phase, Phase::Draining | Phase::Sealed(_))
}

impl Bridge {
    /// Follows the phase, and does the work of the leader while this server leads. Returns after
    /// the handover.
    pub async fn run(&self, handle: &AgentHandle) {
        let follow = async {
            while self.phase() != Phase::Finished {
                if self.progress(handle).await.is_ok_and(|now| now.has_moved) {
                    self.check_redirect(handle).await;
                }
                let _ = timeout(PHASE_POLL_INTERVAL, self.until_finished()).await;
            }
        };
        tokio::join!(follow, Box::pin(leader::run(self, handle)));
    }

    /// Without its redirect, this host must not count as moved: the handover would split locks.
    async fn check_redirect(&self, handle: &AgentHandle) {
        if self.redirect.is_some()
            && self.leads_to_quorate(&self.url).await == Some(false)
            && ask_leader(handle, &Caller::Anybody, |node| ReportLostRedirect { node }).await
                == Ok(true)
        {
            tracing::warn!("migration: clients reach Consul again; run 'quorate migrate host'");
        }
    }

    /// After the handover: warns while clients reach Consul. Returns when quorate has the port.
    pub async fn watch_redirect(&self) {
        let mut was_lost = false;
        while self.redirect.is_some() {
            let public = self.leads_to_quorate(&self.url).await;
            if public == Some(true)
                && reserved().is_empty()
                && self.leads_to_quorate(&self.private_url).await != Some(false)
            {
                return;
            }
            if !std::mem::replace(&mut was_lost, public == Some(false)) && was_lost {
                tracing::error!("migration: clients reach Consul after the handover; stop Consul");
            }
            sleep(PHASE_POLL_INTERVAL).await;
        }
    }

    /// Whether the leader confirms that Consul owns the data.
    pub async fn is_needed(&self, handle: &AgentHandle) -> bool {
        self.progress(handle).await.is_ok_and(|now| now.phase != Phase::Finished)
    }

    /// What the Consul agent says of some health checks. `wanted`: their IDs, each with the token
    /// of its registration, which may read it.
    #[doc(hidden)]
    pub async fn check_results(
        &self,
        wanted: &BTreeMap<String, String>,
    ) -> BTreeMap<String, Outcome> {
        let mut found = BTreeMap::new();
        for token in BTreeSet::from_iter(wanted.values()) {
            let asking = ConsulApi(self, token).read::<BTreeMap<String, Value>>("agent/checks");
            let Ok(all) = timeout(CHECKS_TIMEOUT, asking).await else { break };
            for (id, check) in all.unwrap_or_default() {
                let status = CheckStatus::named(text(&check["Status"]));
                if let Some(status) = status.filter(|_| wanted.contains_key(&id)) {
                    found.insert(id, Outcome { status, output: text(&check["Output"]).into() });
                }
            }
            if found.len() == wanted.len() {
                break;
            }
        }
        found
    }

    /// Asks the leader before a refusal: the handover may be younger than the last look.
    async fn has_finished(&self, handle: &AgentHandle) -> bool {
        if self.phase() != Phase::Finished {
            let _ = timeout(PHASE_POLL_INTERVAL, self.progress(handle)).await;
        }
        self.phase() == Phase::Finished
    }

    /// Answers a client. `own`: the ACL check and the handler of quorate.
    pub(crate) fn answer<'a>(
        &'a self,
        handle: &'a AgentHandle,
        request: Forwarded<'a>,
        query: &'a Query,
        own: ReplyFuture<'a>,
    ) -> ReplyFuture<'a> {
        Box::pin(async move {
            if let Err(e) = check(request.0, query) {
                return if self.has_finished(handle).await { own.await } else { Err(e) };
            }
            let how = request.0.forwarding;
            if !matches!(how, Forwarding::Stays | Forwarding::Start | Forwarding::Both) {
                let Some(reply) = self.forward(handle, how, request).await? else {
                    return own.await;
                };
                if how == Forwarding::Catalog && reply.status.is_success() {
                    // The next copy has it anyway.
                    let (route, _, caller, body) = request;
                    let _ = match route.pattern {
                        "/v1/txn" => Box::pin(txn::repeat_in_catalog(handle, caller, body)).await,
                        _ => own.await.map(drop),
                    };
                }
                return Ok(reply);
            }
            if let Err(e) = self.check_token(handle, request).await {
                return if self.has_finished(handle).await { own.await } else { Err(e) };
            }
            if how != Forwarding::Both {
                return own.await;
            }
            self.change_both(handle, request, own).await
        })
    }

    /// Makes a change at the Consul agent, and then at this one.
    ///
    /// A client does not deregister what was refused, so a registration must not fail once Consul
    /// has it. It is therefore rehearsed here first. If this agent still refuses it, Consul's
    /// answer counts: the copy of Consul's registrations tries again, and names what it cannot add.
    async fn change_both(
        &self,
        handle: &AgentHandle,
        request: Forwarded<'_>,
        own: ReplyFuture<'_>,
    ) -> Result<Reply, ApiError> {
        let (route, _, caller, body) = request;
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
        if !is_accepted && !self.has_finished(handle).await {
            return relayed;
        }
        let reply = own.await;
        if reply.is_err() && rehearsal.is_some() && !self.has_finished(handle).await {
            return relayed;
        }
        reply
    }

    /// Lets Consul answer, which checks the caller's token.
    async fn relay(
        &self,
        handle: &AgentHandle,
        (Route { method, forwarding, .. }, uri, caller, body): Forwarded<'_>,
    ) -> Result<Reply, ApiError> {
        let timeout = if method == Method::GET { BLOCKING_TIMEOUT } else { REQUEST_TIMEOUT };
        let mut target = forward::target(&plain_uri(uri));
        let blocks = method == Method::GET && Query::parse(uri.query().unwrap_or(""))?.has("index");
        let is_urgent = matches!(forwarding, Forwarding::Renewal | Forwarding::Both);
        let mut slot = blocks.then(|| self.blocking_slots.try_acquire().ok()).flatten();
        if blocks && slot.is_none() {
            // A blocking query may return without a change. Consul takes the first `wait`.
            sleep(OVERFLOW_POLL_INTERVAL).await;
            target = target.replacen('?', "?wait=1ms&", 1);
        }
        if slot.is_none() && !is_urgent {
            slot = self.request_slots.acquire().await.ok();
        }
        let (method, target, token) = (method.as_str(), &target, token_for_consul(handle, caller));
        let request = ConsulRequest { method, target, token, body, timeout };
        let (response, _connection) = self.send(request).await?;
        let (head, body) = response.into_parts();
        let body = collect(body, MAX_RESPONSE_BYTES, REQUEST_TIMEOUT).await;
        let body = body.map_err(|e| ApiError::Migration(format!("Consul's response: {e}")))?;
        drop(slot);
        let headers = Some(Arc::new(forward::read(forward::written(&head.headers))));
        Ok(Reply { body: body.into(), headers, ..Reply::empty(head.status) })
    }

    /// Waits while the phase `holds` a request. Returns whether Consul still owns the data.
    async fn hold(
        &self,
        handle: &AgentHandle,
        holds: impl Fn(Phase) -> bool,
    ) -> Result<bool, ApiError> {
        loop {
            match self.progress(handle).await?.phase {
                phase if holds(phase) => sleep(RETRY_INTERVAL).await,
                phase => return Ok(phase != Phase::Finished),
            }
        }
    }

    /// Consul's answer. `None`: the migration has finished, and quorate has to answer.
    async fn forward(
        &self,
        handle: &AgentHandle,
        how: Forwarding,
        request: Forwarded<'_>,
    ) -> Result<Option<Reply>, ApiError> {
        if matches!(how, Forwarding::Repeatable | Forwarding::Renewal) {
            let reply = tokio::select! {
                biased;
                () = self.until_finished() => return Ok(None),
                reply = self.relay(handle, request) => reply,
            };
            let index = reply.as_ref().ok().and_then(|r| consul_index(r.headers.as_ref()?));
            let is_late = |phase| matches!(phase, Phase::Sealed(seal) if index > Some(seal));
            return self.hold(handle, is_late).await?.then_some(reply).transpose();
        }
        if !self.hold(handle, is_handing_over).await? {
            return Ok(None);
        }
        let delaying = async {
            loop {
                sleep(DELAY_INTERVAL).await;
                let _ = self.delay_if(handle, is_handing_over).await;
            }
        };
        let reply = tokio::select! {
            biased;
            reply = self.relay(handle, request) => reply?,
            never = delaying => never,
        };
        loop {
            match self.delay_if(handle, |phase| matches!(phase, Phase::Sealed(_))).await {
                Ok(Phase::Sealed(_)) => sleep(RETRY_INTERVAL).await,
                Ok(Phase::Finished) | Err(_) => return Err(StoreError::Unknown.into()),
                Ok(_) => break,
            }
        }
        if how == Forwarding::Copied && reply.status.is_success() {
            self.catch_up(handle).await;
        }
        Ok(Some(reply))
    }

    /// Makes the handover begin anew if it `is_early`. Returns the phase afterwards.
    async fn delay_if(
        &self,
        handle: &AgentHandle,
        is_early: fn(Phase) -> bool,
    ) -> Result<Phase, ApiError> {
        let phase = self.progress(handle).await?.phase;
        let is_delayed = is_early(phase)
            && ask_leader(handle, &Caller::Anybody, |node| DelayHandover { node }).await
                == Ok(true);
        Ok(if is_delayed { Phase::Draining } else { phase })
    }

    /// Waits for a token that Consul has just created through another host, and refuses one that
    /// it has deleted.
    async fn check_token(
        &self,
        handle: &AgentHandle,
        (route, _, caller, _): Forwarded<'_>,
    ) -> Result<(), ApiError> {
        let consul = ConsulApi(self, caller.secret());
        if caller.secret().is_empty() || handle.access().is_recovery(caller.secret()) {
            return Ok(());
        }
        let who = handle.access().who(caller).await;
        if !matches!(who, Err(AccessError::Unknown)) {
            let is_deleted = who.is_ok()
                && handle.access().is_controlled()
                && self.is_deleted(caller.secret()).await;
            return if is_deleted { Err(AccessError::Unknown.into()) } else { Ok(()) };
        }
        let Ok(Some(token)) = consul.token("self").await else { return Ok(()) };
        if route.forwarding == Forwarding::Start && consul.is_management(&token).await? {
            let replace = ReplaceMigrationToken { secret: caller.secret().into() };
            // Before the first start, there is none to replace.
            let _ = handle.store().run(&Caller::Anybody, replace).await?;
        } else if self.is_stalled.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.catch_up(handle).await;
        Ok(())
    }

    /// Asks Consul about a token of the copy, if that may be outdated.
    async fn is_deleted(&self, secret: &str) -> bool {
        if !self.is_behind.load(Ordering::Relaxed) && !self.deleted_tokens.locked().contains(secret)
        {
            return false;
        }
        let asking = async {
            let _slot = self.request_slots.acquire().await;
            ConsulApi(self, secret).token("self").await
        };
        let (answer, mut deleted) =
            (timeout(TOKEN_TIMEOUT, asking).await, self.deleted_tokens.locked());
        match answer {
            Ok(Ok(Some(_))) => _ = deleted.remove(secret),
            Ok(Ok(None)) => {
                if deleted.len() >= MAX_DELETED_TOKENS {
                    deleted.pop_first();
                }
                deleted.insert(secret.into());
            }
            _ => {}
        }
        deleted.contains(secret)
    }

    async fn catch_up(&self, handle: &AgentHandle) {
        // A write has succeeded even if its copy is late.
        let _ = timeout(COPY_TIMEOUT, self.until_copied(handle, |node| RequestCopy { node })).await;
        handle.access().catch_up().await;
    }
}

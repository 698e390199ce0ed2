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

/// Time between two polls of the migration's phase. Once quorate has taken over Consul's data,
/// blocking queries move to quorate within this time.
const PHASE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two polls of the migration's phase while Consul works on a forwarded write. It is
/// well below the leader's `DRAIN_TIME`, so that the agent can delay Consul's final snapshot until
/// the write is done.
const DELAY_INTERVAL: Duration = Duration::from_millis(100);
/// When all connections for blocking queries to Consul are in use, a further query sleeps for this
/// time and then reads without blocking.
const OVERFLOW_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a forwarded read. A blocking query can take ten minutes, plus 1/16 of jitter.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(660);
/// Longest wait until the leader has copied a change of ACLs or mesh rules from Consul.
const COPY_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for asking Consul whether a token still exists. After it, quorate relies on its own copy
/// of Consul's ACLs.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for reading the results of this host's health checks from Consul.
const CHECKS_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_DELETED_TOKENS: usize = 1024;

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

const fn is_handing_over(phase: Phase) -> bool {
    matches!(phase, Phase::Draining | Phase::Sealed(_))
}

impl Bridge {
    /// Polls the migration's phase until the migration has finished. While this server is the Raft
    /// leader, also copies Consul's records and carries out the final handover of Consul's data.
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

    /// Tells the leader if Consul's ports on this host are no longer redirected to quorate, so that
    /// the host no longer counts as moved. Its clients reach Consul again, so finishing the
    /// migration could give a lock one holder in each system.
    async fn check_redirect(&self, handle: &AgentHandle) {
        if self.redirect.is_some()
            && self.leads_to_quorate(&self.url).await == Some(false)
            && ask_leader(handle, &Caller::Anybody, |node| ReportLostRedirect { node }).await
                == Ok(true)
        {
            tracing::warn!("migration: clients reach Consul again; run 'quorate migrate host'");
        }
    }

    /// After the migration has finished, logs an error whenever Consul answers on its usual port
    /// again. Returns once quorate has that port permanently.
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
            let is_lost = public == Some(false);
            if is_lost && !was_lost {
                tracing::error!("migration: clients reach Consul after the handover; stop Consul");
            }
            was_lost = is_lost;
            sleep(PHASE_POLL_INTERVAL).await;
        }
    }

    /// Whether the leader confirms that the migration is unfinished, so that Consul still owns the
    /// data.
    pub async fn is_needed(&self, handle: &AgentHandle) -> bool {
        self.progress(handle).await.is_ok_and(|now| now.phase != Phase::Finished)
    }

    /// Reads the results of health checks from the Consul agent. `wanted` maps each check's ID to
    /// the token that registered the check, because that token may read it.
    #[doc(hidden)]
    pub async fn check_results(
        &self,
        wanted: &BTreeMap<String, String>,
    ) -> BTreeMap<String, Outcome> {
        let mut found = BTreeMap::new();
        for token in BTreeSet::from_iter(wanted.values()) {
            let asking =
                ConsulApi::new(self, token).read::<BTreeMap<String, Value>>("agent/checks");
            let Ok(all) = timeout(CHECKS_TIMEOUT, asking).await else { break };
            for (id, check) in all.unwrap_or_default() {
                let status = CheckStatus::named(text(&check["Status"]));
                if let Some(status) = status
                    && wanted.contains_key(&id)
                {
                    found.insert(id, Outcome { status, output: text(&check["Output"]).into() });
                }
            }
            if found.len() == wanted.len() {
                break;
            }
        }
        found
    }

    /// Whether the migration has finished. Asks the leader, so that no request is refused because
    /// the cached phase is outdated.
    async fn has_finished(&self, handle: &AgentHandle) -> bool {
        if self.phase() != Phase::Finished {
            let _ = timeout(PHASE_POLL_INTERVAL, self.progress(handle)).await;
        }
        self.phase() == Phase::Finished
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
                return if self.has_finished(handle).await { own.await } else { Err(e) };
            }
            let how = request.route.forwarding;
            if !matches!(how, Forwarding::Stays | Forwarding::Start | Forwarding::Both) {
                let Some(reply) = self.forward(handle, how, request).await? else {
                    return own.await;
                };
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
            if let Err(e) = self.check_token(handle, request).await {
                return if self.has_finished(handle).await { own.await } else { Err(e) };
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
        if !is_accepted && !self.has_finished(handle).await {
            return relayed;
        }
        let reply = own.await;
        if reply.is_err() && rehearsal.is_some() && !self.has_finished(handle).await {
            return relayed;
        }
        reply
    }

    /// Sends the request to the local Consul agent, and returns its reply. Consul does the ACL
    /// check.
    async fn relay(
        &self,
        handle: &AgentHandle,
        ClientRequest { route, uri, caller, body }: ClientRequest<'_>,
    ) -> Result<Reply, ApiError> {
        let Route { method, forwarding, .. } = route;
        let timeout = if method == Method::GET { BLOCKING_TIMEOUT } else { REQUEST_TIMEOUT };
        let mut target = forward::target(&plain_uri(uri));
        let blocks = method == Method::GET && Query::parse(uri.query().unwrap_or(""))?.has("index");
        let is_urgent = matches!(forwarding, Forwarding::Renewal | Forwarding::Both);
        let mut slot = if blocks { self.blocking_slots.try_acquire().ok() } else { None };
        if blocks && slot.is_none() {
            // No connection is free, so poll instead: a blocking query may return without a change.
            // Consul uses the first `wait` parameter, so ours overrides the client's.
            sleep(OVERFLOW_POLL_INTERVAL).await;
            target = target.replacen('?', "?wait=1ms&", 1);
        }
        if slot.is_none() && !is_urgent {
            slot = self.request_slots.acquire().await.ok();
        }
        let method = method.as_str();
        let target = &target;
        let token = token_for_consul(handle, caller);
        let request = ConsulRequest { method, target, token, body, timeout };
        let (response, _connection) = self.send(request).await?;
        let (head, body) = response.into_parts();
        let body = collect(body, MAX_RESPONSE_BYTES, REQUEST_TIMEOUT).await;
        let body = body.map_err(|e| ApiError::Migration(format!("Consul's response: {e}")))?;
        drop(slot);
        let headers = Some(Arc::new(forward::read(forward::written(&head.headers))));
        Ok(Reply { body: body.into(), headers, ..Reply::empty(head.status) })
    }

    /// Waits as long as `holds` returns `true` for the migration's phase. Returns whether Consul
    /// still owns the data.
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

    /// Forwards a request to Consul. Returns `None` if the migration has finished, and quorate has
    /// to answer.
    ///
    /// The leader can take Consul's final snapshot while Consul works on the request, and a client
    /// must never see a result that this snapshot lacks. The phase is therefore read after Consul's
    /// answer. `Phase::Sealed` has Consul's index for that snapshot. A read with a higher index
    /// waits until that phase is over. A write makes the leader start again with a new snapshot,
    /// and fails as unconfirmed if it is too late for that.
    async fn forward(
        &self,
        handle: &AgentHandle,
        how: Forwarding,
        request: ClientRequest<'_>,
    ) -> Result<Option<Reply>, ApiError> {
        if matches!(how, Forwarding::Repeatable | Forwarding::Renewal) {
            let reply = tokio::select! {
                biased;
                () = self.until_finished() => return Ok(None),
                reply = self.relay(handle, request) => reply,
            };
            let index = reply.as_ref().ok().and_then(|r| consul_index(r.headers.as_ref()?));
            let is_late = |phase| matches!(phase, Phase::Sealed(seal) if index > Some(seal));
            let consul_owns_data = self.hold(handle, is_late).await?;
            return if consul_owns_data { reply.map(Some) } else { Ok(None) };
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

    /// If `is_early` returns `true` for the current phase, asks the leader to restart the handover
    /// of Consul's data, so that the final snapshot includes a forwarded write. Returns the phase
    /// afterwards.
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

    /// Makes up for the lag of quorate's copy of Consul's ACLs. If the caller's token is new in
    /// Consul, waits until it is copied. If Consul has deleted the token, refuses the request.
    async fn check_token(
        &self,
        handle: &AgentHandle,
        ClientRequest { route, caller, .. }: ClientRequest<'_>,
    ) -> Result<(), ApiError> {
        let consul = ConsulApi::new(self, caller.secret());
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
            // Ignore a refusal: before the first `migrate start`, there is no token to replace.
            let _ = handle.store().run(&Caller::Anybody, replace).await?;
        } else if self.is_stalled.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.catch_up(handle).await;
        Ok(())
    }

    /// Whether Consul has deleted a token that quorate's copy of the ACLs still has. Asks Consul
    /// only if the copy may be outdated, or the token was found deleted before.
    async fn is_deleted(&self, secret: &str) -> bool {
        if !self.is_behind.load(Ordering::Relaxed) && !self.deleted_tokens.locked().contains(secret)
        {
            return false;
        }
        let asking = async {
            let _slot = self.request_slots.acquire().await;
            ConsulApi::new(self, secret).token("self").await
        };
        let answer = timeout(TOKEN_TIMEOUT, asking).await;
        let mut deleted = self.deleted_tokens.locked();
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
        // Ignore a timeout: the change has succeeded in Consul, even if the leader is late in
        // copying it to quorate.
        let _ = timeout(COPY_TIMEOUT, self.until_copied(handle, |node| RequestCopy { node })).await;
        handle.access().catch_up().await;
    }
}

//! Passes clients' requests to Consul while it owns the data, so that the handover loses no answer
//! that a client has seen.

use std::{sync::atomic::Ordering, time::Duration};

use hyper::{Method, Response};
use quorate_host::sync::Lock as _;
use store::{
    access::Caller,
    manage::ops::{DelayHandover, Forwarding, Refusal, ReplaceMigrationToken, RequestCopy},
    state::migration::Phase,
};
use tokio::time::{sleep, timeout};

use super::{
    bridge::{Bridge, ConsulRequest, RETRY_INTERVAL, ask_leader, token_for_consul},
    consul_api::{ConsulApi, MAX_RESPONSE_BYTES, REQUEST_TIMEOUT, collect, consul_index},
    error::MigrationError,
};
use crate::{acl::AccessError, handle::AgentHandle, store_error::StoreError};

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
const MAX_DELETED_TOKENS: usize = 1024;

/// A client's request, as Consul gets it.
pub struct Relayed<'a> {
    pub method: &'a Method,
    /// The path with its parameters.
    pub target: String,
    /// Whether the request is a blocking query.
    pub blocks: bool,
    /// What the request's route needs during a migration.
    pub forwarding: Forwarding,
    pub caller: &'a Caller,
    pub body: &'a [u8],
}

const fn is_handing_over(phase: Phase) -> bool {
    matches!(phase, Phase::Draining | Phase::Sealed(_))
}

impl Bridge {
    /// Sends the request to the local Consul agent, and returns its reply. Consul does the ACL
    /// check.
    pub async fn relay(
        &self,
        handle: &AgentHandle,
        request: &Relayed<'_>,
    ) -> Result<Response<Vec<u8>>, MigrationError> {
        let Relayed { method, blocks, forwarding, caller, body, .. } = *request;
        let timeout = if method == Method::GET { BLOCKING_TIMEOUT } else { REQUEST_TIMEOUT };
        let mut target = request.target.clone();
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
        let body = collect(body, MAX_RESPONSE_BYTES).await?;
        drop(slot);
        Ok(Response::from_parts(head, body))
    }

    /// Waits as long as `holds` returns `true` for the migration's phase. Returns whether Consul
    /// still owns the data.
    async fn hold(
        &self,
        handle: &AgentHandle,
        holds: impl Fn(Phase) -> bool,
    ) -> Result<bool, MigrationError> {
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
    pub async fn forward(
        &self,
        handle: &AgentHandle,
        request: &Relayed<'_>,
    ) -> Result<Option<Response<Vec<u8>>>, MigrationError> {
        if matches!(request.forwarding, Forwarding::Repeatable | Forwarding::Renewal) {
            let reply = tokio::select! {
                biased;
                () = self.until_finished() => return Ok(None),
                reply = self.relay(handle, request) => reply,
            };
            let index = reply.as_ref().ok().and_then(|r| consul_index(r.headers()));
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
        if request.forwarding == Forwarding::Copied && reply.status().is_success() {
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
    ) -> Result<Phase, MigrationError> {
        let phase = self.progress(handle).await?.phase;
        let is_delayed = is_early(phase)
            && ask_leader(handle, &Caller::Anybody, |node| DelayHandover { node })
                .await
                .unwrap_or(false);
        Ok(if is_delayed { Phase::Draining } else { phase })
    }

    /// Makes up for the lag of quorate's copy of Consul's ACLs. If the caller's token is new in
    /// Consul, waits until it is copied. If Consul has deleted the token, refuses the request.
    pub async fn check_token(
        &self,
        handle: &AgentHandle,
        caller: &Caller,
        forwarding: Forwarding,
    ) -> Result<(), MigrationError> {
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
        let mut refusal = None;
        if forwarding == Forwarding::Start && consul.is_management(&token).await? {
            let replace = ReplaceMigrationToken { secret: caller.secret().into() };
            refusal = handle.leader().run(&Caller::Anybody, replace).await?.err();
        } else if self.is_stalled.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.catch_up(handle).await;
        // A denial matters only if the token is still unknown. Other refusals are usual: before
        // the first `migrate start`, there is no token to replace.
        if let Some(Refusal::Denied(why)) = refusal
            && handle.access().who(caller).await.is_err()
        {
            return Err(StoreError::Denied(why).into());
        }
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

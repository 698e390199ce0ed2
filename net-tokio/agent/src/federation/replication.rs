//! Replication from the primary datacenter, which owns the global tokens, policies and roles, the
//! intentions and the mesh CA. The leader of a secondary datacenter copies them into its own Raft
//! log. With ACLs but no replication token it keeps a *partial copy*: only the tokens in use there.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_base::text::escape;
use quorate_host::sync::Lock as _;
use store::{
    access::Caller,
    manage::{
        Manage, Managed, News, UNKNOWN_TOKEN,
        ops::{
            CompareAcls, CompareMesh, CompareUsedAcls, FollowAcls, FollowMesh, Followed, Groups,
            Operation, ReadStandIn, Refusal, ScopeAclRead, Subject,
        },
    },
    server::{Call, Request, Response},
};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::Federation;
use crate::{
    local_server::LocalServer,
    rpc::message::{Asked, Replied},
};

/// Time before the primary datacenter is asked again about a token that it did not know.
const UNKNOWN_TOKEN_TTL: Duration = Duration::from_secs(10);
/// Maximum number of secrets that are cached as unknown to the primary datacenter.
const MAX_UNKNOWN_TOKENS: usize = 1024;
/// Time to wait for the primary datacenter before an ACL read returns only the local records.
const PRIMARY_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The parameters that select what a read of tokens, policies or roles returns.
const READ_PARAMETERS: [&str; 5] = ["policy", "role", "authmethod", "servicename", "expanded"];
/// The HTTP header that marks a [`CompareUsedAcls`] request as coming from a secondary datacenter's
/// server. Servers refuse it from their clients. Version 0.5 ignores it.
const REPLICA_HEADER: &str = "x-quorate-replica";

/// Whether a request claims to come from the server of a secondary datacenter.
pub(crate) fn is_from_replica(asked: &Asked) -> bool {
    let Asked::Http { headers, .. } = asked else { return false };
    headers.iter().any(|(name, _)| name == REPLICA_HEADER)
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReplicationError {
    #[error("acl.tokens.replication is not set")]
    NoToken,
    #[error("some servers here are too old for that; upgrade them")]
    OldServers,
    /// The primary datacenter is too old to have the replication endpoint. Holds the datacenter's
    /// name, and further advice to append to the error message.
    #[error("{0} is too old for that; upgrade it{1}")]
    OldPrimary(String, &'static str),
    /// The request to the primary datacenter failed. The replication status shows the same text.
    #[error("{0}")]
    Primary(String),
}

impl ReplicationError {
    /// Whether replication is impossible until the local or the primary's servers are upgraded.
    pub(crate) fn needs_upgrade(&self) -> bool {
        matches!(self, Self::OldServers | Self::OldPrimary(..))
    }
}

/// What a round of replication copies from the primary datacenter.
#[derive(Clone, Copy)]
pub(crate) enum ReplicationScope<'a> {
    /// All global ACLs, read with the permissions of this caller.
    All(&'a Caller),
    /// The tokens that have been used in this datacenter, plus the token with this secret.
    Used(Option<&'a str>),
    /// The intentions, config entries and CA of the service mesh.
    Connections(&'a Caller),
}

impl ReplicationScope<'_> {
    fn used(self) -> Option<String> {
        matches!(self, Self::Used(_)).then(|| "true".into())
    }
}

/// What a server in a secondary datacenter knows about the primary datacenter.
#[derive(Default)]
struct PrimaryState {
    /// The datacenter to ask about unknown tokens. `None` if this server replicates all tokens, or
    /// does not lead.
    name: Option<String>,
    /// The caller whose permissions are used to replicate intentions.
    copier: Caller,
    /// The primary datacenter, if its intentions and config entries replace the local ones.
    intention_source: Option<String>,
    /// Secrets that the primary datacenter does not know either, and when it said so.
    unknown: BTreeMap<String, Instant>,
    /// Counts the primary's responses that have changed local state. Locked while one is applied.
    changes: Arc<tokio::sync::Mutex<u64>>,
}

/// Copies the primary datacenter's data into the local Raft log, and forwards writes of that data.
pub(crate) struct Replication {
    local: Arc<LocalServer>,
    pub(crate) federation: Federation,
    primary: Mutex<PrimaryState>,
    /// When the latest periodic round of ACL replication began. `None` if it has failed.
    pub(crate) last_round: watch::Sender<Option<Instant>>,
}

impl Replication {
    pub(crate) fn new(local: Arc<LocalServer>, federation: Federation) -> Self {
        Self { local, federation, primary: Mutex::default(), last_round: watch::Sender::default() }
    }

    /// Lets this server ask a datacenter about tokens that it does not know, while it leads.
    /// `copier` is the caller whose permissions are used to replicate intentions.
    pub(crate) fn set_token_source(&self, name: Option<&str>, copier: &Caller) {
        let mut state = self.primary.locked();
        state.copier = copier.clone();
        if state.name.as_deref() != name {
            state.name = name.map(str::to_owned);
            state.unknown = BTreeMap::new();
        }
    }

    /// Sets the datacenter to which writes of intentions and config entries are forwarded.
    pub(crate) fn set_intention_source(&self, primary: Option<&str>) {
        self.primary.locked().intention_source = primary.map(str::to_owned);
    }

    /// The primary datacenter, if `request` changes intentions or config entries and must go there.
    /// This uses the configured primary, because the Raft state names it only after the first
    /// replication. That replication would overwrite a change that was made locally before it.
    pub(crate) fn primary_for(&self, request: &Manage) -> Option<String> {
        let primary = self.primary.locked().intention_source.clone()?;
        if request.changes_rules() { Some(primary) } else { None }
    }

    /// Forwards a write to the primary datacenter, and replicates it back before responding,
    /// because the client may use the result in this datacenter immediately.
    pub(crate) async fn forward_change(
        &self,
        caller: &Caller,
        primary: &str,
        request: &Manage,
    ) -> Response {
        let caller = &self.stand_in(caller).await.unwrap_or_else(|| caller.clone());
        let answer = self.ask_primary(caller, primary, request).await;
        let (is_partial, copier) = {
            let state = self.primary.locked();
            (state.name.is_some(), state.copier.clone())
        };
        let what = match request.is_about(Subject::Acls) {
            true if is_partial => ReplicationScope::Used(None),
            true if self.federation.is_linked() => ReplicationScope::All(&copier),
            true => ReplicationScope::All(caller),
            false => ReplicationScope::Connections(&copier),
        };
        // If replicating fails now, the periodic replication copies the change later.
        let _ = Box::pin(self.follow(what, primary)).await;
        Response::Managed(0, answer)
    }

    /// The token of this datacenter, if it stands for the caller's local one in the primary.
    async fn stand_in(&self, caller: &Caller) -> Option<Caller> {
        if !self.federation.is_linked() {
            return None;
        }
        let request = Request::Manage(Box::new(ReadStandIn {}.encode([0; 32])));
        let call = Call { request, caller: caller.clone(), attempt: None };
        let Response::Managed(_, answer) = self.local.submit(call).await? else { return None };
        answer.decode::<ReadStandIn>().ok()?.as_deref().map(Caller::new)
    }

    /// Merges the primary datacenter's answer to an ACL read into the local answer `here`. This is
    /// needed without a replication token, when only the ACLs in use here are replicated: the local
    /// answer is incomplete, and a client that edits it could write stale data back.
    pub(crate) async fn complete_read(
        &self,
        caller: &Caller,
        request: &Manage,
        here: Managed,
    ) -> Managed {
        let is_denied = here.status == 403 && here.body != UNKNOWN_TOKEN;
        let primary = self.primary.locked().name.clone();
        let Some(primary) = primary else { return here };
        if is_denied {
            return here;
        }
        let scope = ScopeAclRead { item: request.item.clone() }.encode([0; 32]);
        let scope = Request::Manage(Box::new(scope));
        let call = Call { request: scope, caller: caller.clone(), attempt: None };
        let Some(Response::Managed(_, scope)) = self.local.submit(call).await else {
            return here;
        };
        let Some(scope) = scope.decode::<ScopeAclRead>().ok().filter(|scope| !scope.is_local)
        else {
            return here;
        };
        // Drop the parameters for blocking and filtering, which the client's own agent handles.
        let mut request = request.clone();
        request.query.retain(|(name, _)| READ_PARAMETERS.contains(&name.as_str()));
        match timeout(PRIMARY_READ_TIMEOUT, self.ask_primary(caller, &primary, &request)).await {
            Ok(there) => scope.merge(here, there),
            Err(_) => here,
        }
    }

    /// Fetches an unknown token from the primary datacenter. Returns whether anything was copied.
    pub(crate) async fn learn_token(&self, caller: &Caller) -> bool {
        let secret = caller.secret();
        let name = {
            let mut state = self.primary.locked();
            state.unknown.retain(|_, then| then.elapsed() < UNKNOWN_TOKEN_TTL);
            if secret.is_empty() || state.unknown.contains_key(secret) {
                return false;
            }
            state.name.clone()
        };
        let Some(name) = name else { return self.await_round(secret).await };
        match Box::pin(self.follow(ReplicationScope::Used(Some(secret)), &name)).await {
            Ok(true) => return true,
            Ok(false) => {
                let mut state = self.primary.locked();
                if state.unknown.len() < MAX_UNKNOWN_TOKENS {
                    state.unknown.insert(secret.to_owned(), Instant::now());
                }
            }
            Err(why) => tracing::debug!(
                node = %name, error = %why,
                "a token is unknown here, and {name} does not say more: {why}"
            ),
        }
        false
    }

    /// Lets the first use of an unknown secret wait for the next round of replication, because its
    /// token may just have been created in the primary. Starting a round instead would let anybody
    /// load the primary. Returns whether it has waited.
    async fn await_round(&self, secret: &str) -> bool {
        let now = Instant::now();
        let is_working = self.federation.is_linked() && self.last_round.borrow().is_some();
        if !is_working || self.primary.locked().unknown.len() >= MAX_UNKNOWN_TOKENS {
            return false;
        }
        let mut rounds = self.last_round.subscribe();
        let next = rounds.wait_for(|began| began.is_none_or(|began| began >= now));
        let _ = timeout(PRIMARY_READ_TIMEOUT, next).await;
        self.primary.locked().unknown.insert(secret.to_owned(), Instant::now());
        true
    }

    /// Sends a management request to the HTTP API of the primary datacenter.
    async fn ask_primary(&self, caller: &Caller, datacenter: &str, request: &Manage) -> Managed {
        let mut target = request.path.replace("{}", &escape(&request.item).replace("%2F", "/"));
        let is_kept = |name: &str| !matches!(name, "dc" | "datacenter");
        for (name, value) in request.query.iter().filter(|(name, _)| is_kept(name)) {
            target.push(if target.contains('?') { '&' } else { '?' });
            target += &format!("{}={}", escape(name), escape(value));
        }
        let mut asked =
            Asked::http_as(caller, request.method.clone(), target, request.body.clone().into());
        if let Asked::Http { headers, .. } = &mut asked
            && CompareUsedAcls::ROUTE.is_for(request)
        {
            headers.push((REPLICA_HEADER.into(), "true".into()));
        }
        match self.federation.pass(caller, datacenter, asked).await {
            Ok(Replied::Http { status, body, .. }) => {
                let body = String::from_utf8_lossy(&body).into_owned();
                let body = if status >= 500 { format!("{datacenter}: {body}") } else { body };
                Managed { status, body }
            }
            Ok(_) => Managed::failed("another datacenter has answered something else"),
            Err(e) => {
                let is_token = request.is_about(Subject::Acls);
                let what = if is_token { "tokens" } else { "rules for connections" };
                Managed::failed(format!("{datacenter} keeps the {what}, but: {e}"))
            }
        }
    }

    /// Runs one round of replication from the primary datacenter into the local Raft log. This
    /// server must lead. Returns whether anything changed.
    ///
    /// Rounds run concurrently, because client requests start them too. An older response must
    /// never be applied after a newer one, or a deleted token could return. Responses are therefore
    /// applied under a lock, whose counter reveals whether another was applied during the fetch.
    pub(crate) async fn follow(
        &self,
        what: ReplicationScope<'_>,
        primary: &str,
    ) -> Result<bool, ReplicationError> {
        let changes = Arc::clone(&self.primary.locked().changes);
        let before = *changes.lock().await;
        let Some(mut answer) = self.fetch(what, primary).await else { return Ok(false) };
        let mut changes = changes.lock().await;
        // If a concurrent call has applied changes during the fetch, `answer` may be older than
        // those. Fetch again, this time under the lock.
        if *changes != before && answer.as_ref().is_ok_and(|groups| !groups.is_empty()) {
            let Some(again) = self.fetch(what, primary).await else { return Ok(false) };
            answer = again;
        }
        let (news, fetched) = match answer {
            Ok(groups) => (News::Groups(groups), Ok(())),
            Err(e) => (News::Failed(e.to_string()), Err(e)),
        };
        // The local store may ignore some of the primary's records, so only the store's reply tells
        // whether anything has changed.
        let followed = fetched.and(self.tell_self(what, Some(news.into())).await)?;
        let is_new = matches!(followed, Some(Followed::Applied(true)));
        *changes += u64::from(is_new);
        Ok(is_new)
    }

    /// Applies the primary's records (`news`) to the local store, or without `news` asks which
    /// records the store has. Returns `None` if another server leads now, or if the disk is full,
    /// which is logged elsewhere.
    async fn tell_self(
        &self,
        what: ReplicationScope<'_>,
        news: Option<Box<News>>,
    ) -> Result<Option<Followed>, ReplicationError> {
        let request = match what {
            ReplicationScope::Connections(_) => FollowMesh { news }.encode([0; 32]),
            _ => FollowAcls { news, used: what.used() }.encode([0; 32]),
        };
        match self.local.submit(Request::Manage(Box::new(request))).await {
            Some(Response::Managed(_, answer)) => Ok(answer.decode::<FollowAcls>().ok()),
            Some(Response::Upgrade(_)) => Err(ReplicationError::OldServers),
            _ => Ok(None),
        }
    }

    /// Asks the primary datacenter for the records that differ from the local ones. Returns `None`
    /// if this server is not the leader.
    async fn fetch(
        &self,
        what: ReplicationScope<'_>,
        primary: &str,
    ) -> Option<Result<Groups, ReplicationError>> {
        let (caller, request) = match (what, self.tell_self(what, None).await.ok()??) {
            (ReplicationScope::All(caller), Followed::Digests(digests)) => {
                (caller, CompareAcls { digests }.encode([0; 32]))
            }
            (ReplicationScope::Connections(caller), Followed::Digests(digests)) => {
                (caller, CompareMesh { digests }.encode([0; 32]))
            }
            (ReplicationScope::Used(more), Followed::Used(mut tokens)) => {
                tokens.secrets.extend(more.map(str::to_owned));
                (&Caller::Anybody, CompareUsedAcls { tokens, used: what.used() }.encode([0; 32]))
            }
            _ => return None,
        };
        let answer = self.ask_primary(caller, primary, &request).await.decode::<CompareAcls>();
        let or = what.used().map_or("", |_| ", or set acl.tokens.replication");
        Some(answer.map_err(|e| match e {
            Refusal::Unsupported(_) => ReplicationError::OldPrimary(primary.into(), or),
            Refusal::Denied(why) if why == UNKNOWN_TOKEN => ReplicationError::Primary(format!(
                "{primary} does not know the token in acl.tokens.replication"
            )),
            e => ReplicationError::Primary(e.to_string()),
        }))
    }
}

#[cfg(test)]
mod tests;

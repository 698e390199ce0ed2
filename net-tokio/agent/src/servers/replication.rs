//! One datacenter can keep the tokens, policies and roles of all, and the rules and the CA
//! for connections between services. The leaders of the others copy them into their own logs: all,
//! or without a right to that, only the tokens that somebody uses.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quorate_base::text::escape;
use quorate_host::sync::Lock as _;
use store::{
    access::Caller,
    manage::{
        Manage, Managed, News, UNKNOWN_TOKEN,
        ops::{
            CompareAcls, CompareLinkedAcls, CompareMesh, CompareUsedAcls, FollowAcls, FollowMesh,
            Followed, Groups, Operation, Refusal, ScopeAclRead, Subject,
        },
    },
    server::{Call, Request, Response},
};
use tokio::time::{Instant, timeout};

use super::Store;
use crate::rpc::message::{Asked, Replied};

/// Time after which another datacenter is asked again about a token that it does not know.
const UNKNOWN_TOKEN_TTL: Duration = Duration::from_secs(10);
/// Number of such tokens.
const MAX_UNKNOWN_TOKENS: usize = 1024;
/// Time after which a partial copy answers a read alone.
const PRIMARY_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// The parameters that select what a read of tokens, policies or roles returns.
const READ_PARAMETERS: [&str; 5] = ["policy", "role", "authmethod", "servicename", "expanded"];
/// Marks [`CompareUsedAcls`] as the request of a server. Agents forward no such header of a client,
/// and version 0.5 ignores it.
const REPLICA_HEADER: &str = "x-quorate-replica";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ReplicationError {
    #[error("acl.tokens.replication is not set")]
    NoToken,
    #[error("some servers here are too old for that; upgrade them")]
    OldServers,
    /// It lacks the route. Its name, and what else would help.
    #[error("{0} is too old for that; upgrade it{1}")]
    OldPrimary(String, &'static str),
    /// The request to it has failed. The replication status shows the same text.
    #[error("{0}")]
    Primary(String),
}

impl ReplicationError {
    /// Whether replication waits for an upgrade. Until then, this datacenter is on its own.
    pub(super) fn needs_upgrade(&self) -> bool {
        matches!(self, Self::OldServers | Self::OldPrimary(..))
    }
}

/// What this datacenter copies of the tokens that another one keeps.
#[derive(Clone, Copy)]
pub(super) enum ReplicationScope<'a> {
    /// All of them. The caller has a right to that.
    All(&'a Caller),
    /// Those that somebody has used here, and the one with this secret.
    Used(Option<&'a str>),
    /// The rules and the CA for connections between services.
    Connections(&'a Caller),
}

impl ReplicationScope<'_> {
    fn used(self) -> Option<String> {
        matches!(self, Self::Used(_)).then(|| "true".into())
    }
}

/// Whom a server asks about a token that it does not know: the datacenter that keeps the tokens.
#[derive(Default)]
pub(super) struct PrimaryState {
    /// `None`: this server has a copy of all tokens, or does not lead.
    name: Option<String>,
    /// With whose rights it copies the rules for connections.
    copier: Caller,
    /// The datacenter whose intentions and config entries replace those of this one.
    intention_source: Option<String>,
    /// Secrets that it does not know either, and when it has said so.
    unknown: BTreeMap<String, Instant>,
    /// Number of its answers that have changed something here. Locked while one is written.
    changes: Arc<tokio::sync::Mutex<u64>>,
}

impl Store {
    /// Lets this server ask a datacenter about tokens that it does not know, while it leads.
    /// `copier`: with whose rights it copies the rules for connections.
    pub(crate) fn set_keeper(&self, name: Option<&str>, copier: &Caller) {
        let mut keeper = self.keeper.locked();
        keeper.copier = copier.clone();
        if keeper.name.as_deref() != name {
            (keeper.name, keeper.unknown) = (name.map(str::to_owned), BTreeMap::new());
        }
    }

    /// Says which datacenter takes the changes of intentions and config entries.
    pub(crate) fn set_intention_source(&self, primary: Option<&str>) {
        self.keeper.locked().intention_source = primary.map(str::to_owned);
    }

    /// The datacenter that must take this change. The log names it only after the first
    /// replication, which would replace an earlier change.
    pub(super) fn primary_for(&self, request: &Manage) -> Option<String> {
        self.keeper.locked().intention_source.clone().filter(|_| request.changes_rules())
    }

    /// Forwards a change. Its client may use the result in this datacenter at once.
    pub(super) async fn forward_change(
        &self,
        caller: &Caller,
        primary: &str,
        request: &Manage,
    ) -> Response {
        let answer = self.ask_primary(caller, primary, request).await;
        let (is_partial, copier) = {
            let keeper = self.keeper.locked();
            (keeper.name.is_some(), keeper.copier.clone())
        };
        let what = match request.is_about(Subject::Acls) {
            true if is_partial => ReplicationScope::Used(None),
            true => ReplicationScope::All(caller),
            false => ReplicationScope::Connections(&copier),
        };
        // If the change is not copied now, the next look repeats it.
        let _ = Box::pin(self.follow(what, primary)).await;
        Response::Managed(0, answer)
    }

    /// Adds the answer of the primary datacenter to that of a partial copy, which lacks unused
    /// records. A client that changes one would write an outdated version back, too.
    pub(super) async fn complete_read(
        &self,
        caller: &Caller,
        request: &Manage,
        here: Managed,
    ) -> Managed {
        let is_denied = here.status == 403 && here.body != UNKNOWN_TOKEN;
        let primary = self.keeper.locked().name.clone();
        let Some(primary) = primary.filter(|_| !is_denied) else { return here };
        let scope = ScopeAclRead { item: request.item.clone() }.encode([0; 32]);
        let scope = Request::Manage(Box::new(scope));
        let call = Call { request: scope, caller: caller.clone(), attempt: None };
        let Some(Response::Managed(_, scope)) = self.hand_in(call).await else { return here };
        let Some(scope) = scope.decode::<ScopeAclRead>().ok().filter(|scope| !scope.is_local)
        else {
            return here;
        };
        // The client's agent blocks and filters.
        let mut request = request.clone();
        request.query.retain(|(name, _)| READ_PARAMETERS.contains(&name.as_str()));
        match timeout(PRIMARY_READ_TIMEOUT, self.ask_primary(caller, &primary, &request)).await {
            Ok(there) => scope.merge(here, there),
            Err(_) => here,
        }
    }

    /// Answers a server that has a partial copy. `None`: the HTTP API has to answer, because it is
    /// another request, or the leader is too old.
    pub(super) async fn answer_replica(&self, asked: &Asked) -> Option<Replied> {
        let Asked::Http { headers, body, .. } = asked else { return None };
        if headers.iter().all(|(name, _)| name != REPLICA_HEADER) {
            return None;
        }
        let request = Manage { body: body.to_vec(), ..CompareLinkedAcls::ROUTE.request([0; 32]) };
        let Managed { status, body } = match self.manage(&Caller::Anybody, request).await {
            Ok((_, answer)) => answer,
            Err(e) => Managed::failed(e.to_string()),
        };
        (status != 501).then(|| Replied::Http { status, headers: Vec::new(), body: body.into() })
    }

    /// Asks who has a token that is unknown here. Returns whether it is known now.
    pub(super) async fn learn_token(&self, caller: &Caller) -> bool {
        let secret = caller.secret();
        let name = {
            let mut keeper = self.keeper.locked();
            keeper.unknown.retain(|_, then| then.elapsed() < UNKNOWN_TOKEN_TTL);
            keeper.name.clone().filter(|_| !keeper.unknown.contains_key(secret))
        };
        let Some(name) = name.filter(|_| !secret.is_empty()) else { return false };
        match Box::pin(self.follow(ReplicationScope::Used(Some(secret)), &name)).await {
            Ok(true) => return true,
            Ok(false) => {
                let mut keeper = self.keeper.locked();
                if keeper.unknown.len() < MAX_UNKNOWN_TOKENS {
                    keeper.unknown.insert(secret.to_owned(), Instant::now());
                }
            }
            Err(why) => tracing::debug!(
                node = %name, error = %why,
                "a token is unknown here, and {name} does not say more: {why}"
            ),
        }
        false
    }

    /// Lets the datacenter that keeps the tokens and rules answer a request about them.
    async fn ask_primary(&self, caller: &Caller, datacenter: &str, request: &Manage) -> Managed {
        let mut target = request.path.replace("{}", &escape(&request.item).replace("%2F", "/"));
        for (name, value) in request.query.iter().filter(|(name, _)| name != "dc") {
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
        match self.pass(caller, datacenter, asked).await {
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

    /// Copies what another datacenter keeps for all into the log of this one, in which this server
    /// leads. Returns whether there was something new.
    pub(super) async fn follow(
        &self,
        what: ReplicationScope<'_>,
        primary: &str,
    ) -> Result<bool, ReplicationError> {
        let changes = Arc::clone(&self.keeper.locked().changes);
        let before = *changes.lock().await;
        let Some(mut answer) = self.fetch(what, primary).await else { return Ok(false) };
        let mut changes = changes.lock().await;
        // Another answer has overtaken this one, which may have a token that is deleted by now.
        if *changes != before && answer.as_ref().is_ok_and(|groups| !groups.is_empty()) {
            let Some(again) = self.fetch(what, primary).await else { return Ok(false) };
            answer = again;
        }
        let (news, fetched) = match answer {
            Ok(groups) => (News::Groups(groups), Ok(())),
            Err(e) => (News::Failed(e.to_string()), Err(e)),
        };
        // Some of what that datacenter has may not count here, so only this one knows what is new.
        let followed = fetched.and(self.tell_self(what, Some(news.into())).await)?;
        let is_new = matches!(followed, Some(Followed::Applied(true)));
        *changes += u64::from(is_new);
        Ok(is_new)
    }

    /// `None`: another server leads now, or the disk is full, which is in the log.
    async fn tell_self(
        &self,
        what: ReplicationScope<'_>,
        news: Option<Box<News>>,
    ) -> Result<Option<Followed>, ReplicationError> {
        let request = match what {
            ReplicationScope::Connections(_) => FollowMesh { news }.encode([0; 32]),
            _ => FollowAcls { news, used: what.used() }.encode([0; 32]),
        };
        match self.ask_self(Request::Manage(Box::new(request))).await {
            Some(Response::Managed(_, answer)) => Ok(answer.decode::<FollowAcls>().ok()),
            Some(Response::Upgrade(_)) => Err(ReplicationError::OldServers),
            _ => Ok(None),
        }
    }

    /// Asks that datacenter what differs here. `None`: this server does not lead.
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

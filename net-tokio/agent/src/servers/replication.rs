//! One datacenter can keep the tokens, policies and roles of all, and the rules and the CA
//! for connections between services. The leaders of the others copy them into their own logs: all,
//! or without a right to that, only the tokens that somebody uses.

use std::{
    collections::BTreeMap,
    sync::{Arc, MutexGuard, PoisonError},
    time::Duration,
};

use quorate_base::text::escape;
use store::{
    access::{Caller, NOBODY},
    manage::{Manage, Managed, News},
    server::{Request, Response},
};
use tokio::time::Instant;

use super::Store;
use crate::rpc::message::{Asked, Replied};

/// What a leader answers to a token that does not exist.
pub(super) const UNKNOWN_TOKEN: &str = "ACL not found";
/// Time after which another datacenter is asked again about a token that it does not know.
const UNKNOWN_TOKEN_TTL: Duration = Duration::from_secs(10);
/// Number of such tokens.
const MAX_UNKNOWN_TOKENS: usize = 1024;
/// What is wrong with a primary datacenter that lacks the route for replication.
const TOO_OLD: &str = "is too old for that; upgrade it";

/// Why nothing is replicated from the primary datacenter.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ReplicationError {
    #[error("acl.tokens.replication is not set")]
    NoToken,
    #[error("some servers here are too old for that; upgrade them")]
    OldServers,
    /// The request to it has failed. The replication status shows the same text.
    #[error("{0}")]
    Primary(String),
}

impl ReplicationError {
    /// Whether replication waits for an upgrade. Until then, this datacenter is on its own.
    pub(super) fn needs_upgrade(&self) -> bool {
        *self == Self::OldServers || matches!(self, Self::Primary(why) if why.contains(TOO_OLD))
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
    /// The request to the leader here, and the one to the other datacenter.
    const fn paths(&self) -> (&'static str, &'static str) {
        match self {
            Self::All(_) => ("/v1/acl/follow", "/v1/acl/replicate"),
            Self::Used(_) => ("/v1/acl/follow", "/v1/acl/used"),
            Self::Connections(_) => ("/v1/connect/follow", "/v1/connect/replicate"),
        }
    }

    fn request(&self, path: &str, body: Vec<u8>, news: Option<News>) -> Manage {
        let is_partial = matches!(self, Self::Used(_));
        Manage {
            method: "POST".into(),
            path: path.into(),
            query: is_partial.then(|| ("used".into(), "true".into())).into_iter().collect(),
            body,
            news: news.map(Box::new),
            ..Manage::default()
        }
    }
}

/// Adds a secret to those that the leader of a copy has named.
fn with_secret(used: String, more: Option<&str>) -> String {
    let (Some(more), Ok(mut all)) = (more, serde_json::from_str::<serde_json::Value>(&used)) else {
        return used;
    };
    if let Some(secrets) = all["secrets"].as_array_mut() {
        secrets.push(more.into());
    }
    all.to_string()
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
        let mut keeper = self.keeper();
        keeper.copier = copier.clone();
        if keeper.name.as_deref() != name {
            (keeper.name, keeper.unknown) = (name.map(str::to_owned), BTreeMap::new());
        }
    }

    /// Says which datacenter takes the changes of intentions and config entries.
    pub(crate) fn set_intention_source(&self, primary: Option<&str>) {
        self.keeper().intention_source = primary.map(str::to_owned);
    }

    /// The datacenter that must take this change. The log names it only after the first
    /// replication, which would replace an earlier change.
    pub(super) fn primary_for(&self, request: &Manage) -> Option<String> {
        self.keeper().intention_source.clone().filter(|_| request.changes_rules())
    }

    /// Forwards a change. Its client may use the result in this datacenter at once.
    pub(super) async fn forward_change(
        &self,
        caller: &Caller,
        primary: &str,
        request: &Manage,
    ) -> Response {
        let answer = self.ask_primary(caller, primary, request).await;
        self.follow_change(caller, primary, &request.path).await;
        answer
    }

    fn keeper(&self) -> MutexGuard<'_, PrimaryState> {
        self.keeper.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks who has a token that is unknown here. Returns whether it is known now.
    pub(super) async fn learn_token(&self, caller: &Caller) -> bool {
        let secret = caller.secret();
        let name = {
            let mut keeper = self.keeper();
            keeper.unknown.retain(|_, then| then.elapsed() < UNKNOWN_TOKEN_TTL);
            match &keeper.name {
                Some(name) if !secret.is_empty() && !keeper.unknown.contains_key(secret) => {
                    name.clone()
                }
                _ => return false,
            }
        };
        match Box::pin(self.follow(ReplicationScope::Used(Some(secret)), &name)).await {
            Ok(true) => true,
            Ok(false) => {
                let mut keeper = self.keeper();
                if keeper.unknown.len() < MAX_UNKNOWN_TOKENS {
                    keeper.unknown.insert(secret.to_owned(), Instant::now());
                }
                false
            }
            Err(why) => {
                tracing::debug!(
                    node = %name, error = %why,
                    "a token is unknown here, and {name} does not say more: {why}"
                );
                false
            }
        }
    }

    /// Takes over what a client has changed with a request to the datacenter that keeps the tokens.
    async fn follow_change(&self, caller: &Caller, primary: &str, path: &str) {
        let (is_partial, copier) = {
            let keeper = self.keeper();
            (keeper.name.is_some(), keeper.copier.clone())
        };
        let what = match path.starts_with("/v1/acl/") {
            true if is_partial => ReplicationScope::Used(None),
            true => ReplicationScope::All(caller),
            false => ReplicationScope::Connections(&copier),
        };
        // The next look repeats it.
        let _ = Box::pin(self.follow(what, primary)).await;
    }

    /// Lets the datacenter that keeps the tokens and rules answer a request about them.
    pub(super) async fn ask_primary(
        &self,
        caller: &Caller,
        datacenter: &str,
        request: &Manage,
    ) -> Response {
        let mut target = request.path.replace("{}", &escape(&request.item).replace("%2F", "/"));
        for (name, value) in request.query.iter().filter(|(name, _)| name != "dc") {
            target.push(if target.contains('?') { '&' } else { '?' });
            target += &format!("{}={}", escape(name), escape(value));
        }
        let token = if caller.secret().is_empty() { NOBODY } else { caller.secret() };
        let asked = Asked::Http {
            method: request.method.clone(),
            target,
            headers: vec![("x-consul-token".into(), token.into())],
            body: request.body.clone().into(),
        };
        Response::Managed(
            0,
            match self.pass(caller, datacenter, asked).await {
                Ok(Replied::Http { status, body, .. }) => {
                    let body = String::from_utf8_lossy(&body).into_owned();
                    match status {
                        500.. => Managed { status, body: format!("{datacenter}: {body}") },
                        _ => Managed { status, body },
                    }
                }
                Ok(_) => Managed::failed("another datacenter has answered something else"),
                Err(e) => {
                    let is_token = request.path.starts_with("/v1/acl/");
                    let what = if is_token { "tokens" } else { "rules for connections" };
                    Managed::failed(format!("{datacenter} keeps the {what}, but: {e}"))
                }
            },
        )
    }

    /// Copies what another datacenter keeps for all into the log of this one, in which this server
    /// leads. Returns whether there was something new.
    ///
    /// # Errors
    /// Why that datacenter did not answer.
    pub(super) async fn follow(
        &self,
        what: ReplicationScope<'_>,
        primary: &str,
    ) -> Result<bool, ReplicationError> {
        let changes = Arc::clone(&self.keeper().changes);
        let before = *changes.lock().await;
        let Some(mut answer) = self.fetch(what, primary).await else { return Ok(false) };
        let mut changes = changes.lock().await;
        // Another answer has overtaken this one, which may have a token that is deleted by now.
        if *changes != before && matches!(&answer, News::Groups(groups) if !groups.is_empty()) {
            let Some(again) = self.fetch(what, primary).await else { return Ok(false) };
            answer = again;
        }
        let failed = if let News::Failed(why) = &answer { Some(why.clone()) } else { None };
        let request = what.request(what.paths().0, Vec::new(), Some(answer));
        match (self.ask_self(Request::Manage(Box::new(request))).await, failed) {
            (_, Some(why)) => Err(ReplicationError::Primary(why)),
            // Some of what that datacenter has may not count here, so only this one knows it.
            (Some(Response::Managed(_, Managed { status: 200, body })), None) => {
                *changes += u64::from(body == "true");
                Ok(body == "true")
            }
            (Some(Response::Upgrade(_)), None) => Err(ReplicationError::OldServers),
            // Another server leads now, or the disk is full, which is in the log.
            _ => Ok(false),
        }
    }

    /// Asks that datacenter what differs here. `None`: this server does not lead.
    async fn fetch(&self, what: ReplicationScope<'_>, primary: &str) -> Option<News> {
        let (local, remote) = what.paths();
        let request = Request::Manage(Box::new(what.request(local, Vec::new(), None)));
        let Response::Managed(_, Managed { status: 200, body: digests }) =
            self.ask_self(request).await?
        else {
            return None;
        };
        let (caller, body) = match what {
            ReplicationScope::All(caller) | ReplicationScope::Connections(caller) => {
                (caller, digests)
            }
            ReplicationScope::Used(more) => (&Caller::Anybody, with_secret(digests, more)),
        };
        let asked = what.request(remote, body.into_bytes(), None);
        let answer = match self.ask_primary(caller, primary, &asked).await {
            Response::Managed(_, Managed { status: 200, body }) => {
                serde_json::from_str::<BTreeMap<_, _>>(&body).map_err(|e| e.to_string())
            }
            Response::Managed(_, Managed { status: 404 | 405 | 501, .. }) => {
                let is_partial = matches!(what, ReplicationScope::Used(_));
                let or = if is_partial { ", or set acl.tokens.replication" } else { "" };
                Err(format!("{primary} {TOO_OLD}{or}"))
            }
            Response::Managed(_, Managed { body, .. }) if body == UNKNOWN_TOKEN => {
                Err(format!("{primary} does not know the token in acl.tokens.replication"))
            }
            Response::Managed(_, Managed { body, .. }) => Err(body),
            _ => Err("it has answered something else".into()),
        };
        Some(answer.map_or_else(News::Failed, News::Groups))
    }
}

//! An enrolled host announces a service from a file or a container if one of its tokens may write
//! it: the host's, the default one, or one in a service definition.
//!
//! A token that the cluster does not know, as after a restore, keeps the services that it has last
//! allowed. Those from the HTTP API outlast their tokens, too. But what the host's token has
//! registered is announced only while that token, or its successor, may write it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use quorate_base::{
    persist::{read_sealed, write_sealed, write_until_saved},
    task::Task,
};
use quorate_catalog::doctor::{
    SERVICE_WITHHELD,
    report::{Notice, NoticeKind},
};
use quorate_host::thread::spawn_blocking;
use store::access::{Access, Caller, Kind, Who, is_uuid, revocations::host_tag};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{EnrollmentConfig, POLL_INTERVAL};
use crate::{handle::AgentHandle, own_host::ServiceTokens};

const FILE: &str = "allowed-services";
const VERSION: u32 = 3;
/// Stands for the tag of the host's token, so that a new one takes over from the old one.
const HOST: u64 = 0;
/// Shortest time between two decisions.
const MIN_DECISION_INTERVAL: Duration = Duration::from_millis(20);
/// How long a reload waits for the permissions of new tokens.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of services in the report for `doctor`.
const MAX_NOTICES: usize = 16;

/// The names of the present services that each token allows, by its tag.
type Allowed = BTreeMap<u64, BTreeSet<String>>;
/// The IDs of the services that the host's token has registered, and whether they are withheld.
type Bound = BTreeMap<String, bool>;

fn union(allowed: &Allowed) -> BTreeSet<String> {
    allowed.values().flatten().cloned().collect()
}

/// Decides which services an enrolled host announces.
#[doc(hidden)]
pub struct ServiceGuard {
    handle: AgentHandle,
    token: String,
    dir: Option<PathBuf>,
    /// `None`: the last run has announced all, as version 0.5.0 does.
    allowed: Option<Allowed>,
    /// The services that stay out, each with its notice.
    withheld: BTreeMap<String, Option<Arc<Notice>>>,
}

store::shows!(ServiceGuard { dir });

/// Sets the tokens in the service definitions of this agent.
#[doc(hidden)]
pub fn set_service_tokens(handle: &AgentHandle, tokens: ServiceTokens) {
    handle.own_host().service_tokens.send_replace(tokens);
    handle.own_host().signing.wake.notify_one();
}

/// Like [`set_service_tokens`], for a running agent. An unknown token allows nothing, so the former
/// tokens count for a moment longer while the agent asks the leader for the new ones.
pub async fn replace_service_tokens(handle: &AgentHandle, tokens: ServiceTokens) {
    let host = handle.own_host();
    let former = host.service_tokens.borrow().clone();
    let new = tokens.keys().filter(|secret| !former.contains_key(*secret));
    let callers = Vec::from_iter(new.map(|secret| Caller::new(secret)));
    let resolve = async move {
        for caller in callers {
            let _ = handle.access().who(&caller).await;
        }
    };
    if host.token.get().is_some() {
        let _ = timeout(RESOLVE_TIMEOUT, resolve).await;
    }
    set_service_tokens(handle, tokens);
}

impl ServiceGuard {
    /// Binds the services and their certificates to an enrolled host. Call it before they start.
    /// `has_run`: whether an agent has used the data directory before.
    pub async fn open(
        handle: &AgentHandle,
        config: &EnrollmentConfig,
        dir: Option<PathBuf>,
        has_run: bool,
    ) -> Option<Self> {
        let (handle, token) = (handle.clone(), config.host_token.clone()?);
        let _ = handle.own_host().tag.set(host_tag(&token));
        let path = dir.as_ref().map(|dir| dir.join(FILE));
        let read = spawn_blocking(move || read_sealed(&path?, VERSION).ok()?).await;
        let saved: Option<(Allowed, Bound)> = read.ok().flatten();
        let (allowed, bound) = saved.unzip();
        handle.local().registry().restore_bound(bound.unwrap_or_default());
        let allowed = allowed.or_else(|| (!has_run).then(Allowed::new));
        if let Some(allowed) = &allowed {
            handle.local().registry().set_allowed(union(allowed));
        }
        Some(Self { handle, token, dir, allowed, withheld: BTreeMap::new() })
    }

    /// Follows the services, which have started, and the tokens.
    pub fn start(mut self) -> Task {
        let saved = (self.allowed.clone().unwrap_or_default(), self.bound());
        let (decided, changes) = watch::channel(saved);
        let (dir, handle) = (self.dir.clone(), self.handle.clone());
        let follow = async move {
            let mut changes = self.handle.local().changes();
            let mut tokens = self.handle.own_host().service_tokens.subscribe();
            let mut acls = self.handle.access().updates();
            let mut names = self.handle.local().registry().guarded_names();
            loop {
                let was_confirmed = self.handle.access().is_confirmed();
                let secrets = tokens.borrow_and_update().clone();
                let new = (self.decide(&names, &secrets), self.bound());
                decided.send_if_modified(|old| std::mem::replace(old, new) != *old);
                sleep(MIN_DECISION_INTERVAL).await;
                tokio::select! {
                    biased;
                    Ok(()) = changes.changed() => {
                        names = self.handle.local().registry().guarded_names();
                    }
                    Ok(()) = tokens.changed() => {}
                    Ok(()) = acls.changed(), if !was_confirmed => {}
                    () = sleep(POLL_INTERVAL) => {}
                }
            }
        };
        Task::start(async move {
            tokio::join!(biased; follow, save(dir, changes), resolve_chosen(&handle));
        })
    }

    fn bound(&self) -> Bound {
        self.handle.local().registry().bound().clone()
    }

    /// Checks what the host's token has registered. Returns the names that stay out.
    fn check_bound(&self) -> BTreeSet<String> {
        let (gate, local) = (self.handle.access(), self.handle.local());
        // A saved copy of the ACLs can be older than a registration.
        let who = gate.is_confirmed().then(|| gate.somebody(&Caller::new(&self.token))).flatten();
        let who = who.map(Who::unobserved);
        let may = who.map(|who| move |name: &str| who.may(Kind::Service, name, Access::Write));
        local.restrict(|registry| registry.check_bound(may));
        local.registry().refused_names()
    }

    fn decide(&mut self, names: &BTreeSet<String>, secrets: &ServiceTokens) -> Allowed {
        let gate = self.handle.access();
        let old = self.allowed.take();
        let default = gate.caller(&Caller::Anybody);
        let others = secrets.keys().map(String::as_str).chain([default.secret()]);
        let tokens = others.map(|secret| (host_tag(secret), secret)).chain([(HOST, &*self.token)]);
        let allowed_by = |(tag, secret): (u64, &str)| {
            let who = gate.somebody(&Caller::new(secret)).map(Who::unobserved);
            let kept = match (who, &old) {
                (Some(who), _) => {
                    let may = |name: &&String| who.may(Kind::Service, name, Access::Write);
                    names.iter().filter(may).cloned().collect()
                }
                (None, Some(old)) => old.get(&tag).cloned().unwrap_or_default(),
                (None, None) => names.iter().filter(|_| tag == HOST).cloned().collect(),
            };
            (tag, kept)
        };
        let new: Allowed = tokens.map(allowed_by).collect();
        let (allowed, refused) = (union(&new), self.check_bound());
        if gate.is_confirmed() {
            self.report(&names.difference(&allowed).chain(&refused).collect());
        }
        self.handle.local().restrict(|registry| registry.set_allowed(allowed));
        self.allowed.insert(new).clone()
    }

    fn report(&mut self, withheld: &BTreeSet<&String>) {
        self.withheld.retain(|name, _| withheld.contains(name));
        for (at, name) in withheld.iter().enumerate() {
            let notice = self.withheld.entry((*name).clone()).or_insert_with(|| {
                tracing::warn!(
                    service = %name,
                    "service not announced: no token of this host may write {name}; allow it in \
                     the host's ACL policy, or set token in its definition"
                );
                None
            });
            if at < MAX_NOTICES && notice.is_none() {
                let new = Notice::new(NoticeKind::Unknown, SERVICE_WITHHELD, name);
                *notice = Some(self.handle.history().notices.hold(new));
            }
        }
    }
}

/// Keeps the file up to date.
async fn save(dir: Option<PathBuf>, mut decided: watch::Receiver<(Allowed, Bound)>) {
    let Some(dir) = dir else { return };
    while decided.changed().await.is_ok() {
        let (dir, latest) = (dir.clone(), decided.clone());
        let write = move || {
            let content = latest.borrow().clone();
            write_sealed(&dir, FILE, VERSION, &content).map(drop)
        };
        let report =
            |e| tracing::warn!(error = %e, "allowed services not saved: {e} (trying again)");
        write_until_saved(write, report).await;
    }
}

/// Only the leader knows whose token it is if its secret is no UUID.
async fn resolve_chosen(handle: &AgentHandle) {
    loop {
        let secrets = handle.own_host().service_tokens.borrow().clone();
        for secret in secrets.keys().filter(|secret| !is_uuid(secret)) {
            let _ = timeout(POLL_INTERVAL, handle.access().who(&Caller::new(secret))).await;
        }
        sleep(2 * POLL_INTERVAL).await;
    }
}

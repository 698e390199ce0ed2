//! Resolves ACL tokens at this agent. The agent has its own copy of the tokens and policies ("the
//! copy", an [`AclReplica`]), so that a token works while no server can be reached.
//!
//! Only the leader updates the copy, because another server could have missed the deletion of a
//! token. The leader checks requests for keys and sessions again.

mod config;
mod connections;
mod deletions;
mod file;
mod former;
mod label;
mod primary;
#[cfg(test)]
pub(crate) mod tests;
mod traffic;
mod usage;
mod visitors;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError, RwLock, RwLockReadGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_base::{
    limit::LogLimit,
    persist::{PersistError, write_until_saved},
};
use quorate_catalog::topics::Topic;
use quorate_host::{
    clock::{self, now_ms, since_epoch},
    sync::Lock as _,
    thread::spawn_blocking,
};
use store::{
    access::{AclReplica, AclState, Caller, NOBODY, Seen, Who, is_uuid, same_secret},
    client::{ACL_POLL_INTERVAL, ReadOptions, next_acl_query},
    manage::ops::{OwnToken, ReadOwnToken, ReportNeeds},
    prepared::{NotPrepared, Prepared},
    state::{Answer, Key, Query},
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    catalog::published::Published, federation::replication::Replication, leader::LeaderClient,
    samples::Samples, server_links::jitter,
};
use deletions::Deletions;
use traffic::Traffic;

pub use config::{AccessConfig, AgentTokens};
#[doc(hidden)]
pub use former::FormerTokens;

/// Time that a request waits for the first copy of the ACLs, or for a new token to be replicated.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest wait for a token's deletion to reach the disk. After that, it takes effect anyway.
const DELETION_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the leader to recognize a token that otherwise counts as anonymous, in a cluster that
/// was adopted without ACLs. It is short, because such requests have needed no server before.
const STRANGER_TIMEOUT: Duration = Duration::from_millis(200);
/// Longest time for which a client without a leader does not look for one.
const LEADER_WAIT: Duration = Duration::from_secs(1);
/// Time between reports to the leader of requests that no ACL rule covers, and of mesh traffic.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of accesses in one report, which keeps it within the size that servers accept.
const MAX_NEEDS_PER_REQUEST: usize = 4096;
/// Time for which the agent caches which token a user-chosen (non-UUID) secret belongs to.
const SECRET_CACHE_TTL: Duration = Duration::from_secs(30);

/// The ACL rules that restrict `default_policy = "allow"` on an agent that has never reached its
/// cluster. Callers can inspect the agent and make it join. They cannot read the gossip key, or
/// write anything that the agent would later carry into the cluster.
const BEFORE_THE_JOIN: &str = r#"
    node_prefix "" { policy = "read" }
    service_prefix "" { policy = "read" }
    event_prefix "" { policy = "read" }
    operator = "read"
    keyring = "deny"
"#;

/// Why a token cannot be resolved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// There is no such token, or it has expired. Consul's clients match on this error text.
    #[error("{}", store::manage::UNKNOWN_TOKEN)]
    Unknown,
    /// The agent has no copy of the ACLs yet. The text says why, or where to look.
    #[error(
        "access control is on, but this agent has not received tokens and policies from a server \
         yet; {0} (to control it without them, use the token in acl.tokens.agent_recovery)"
    )]
    NoCopy(String),
}

/// Resolves tokens to permissions, using this agent's copy of the ACLs.
pub struct AclResolver {
    config: AccessConfig,
    node: String,
    datacenter: String,
    published: Published,
    leader: Arc<LeaderClient>,
    pub(crate) replication: Arc<Replication>,
    copy: RwLock<AclReplica>,
    /// While `copy` is being updated, the DNS token and its permissions just before the update. DNS
    /// uses them instead of waiting for the lock, because an update can have all tokens.
    dns_during_update: RwLock<Option<(Caller, Option<Who>)>>,
    /// Signals each change of `copy`.
    updates: watch::Sender<()>,
    deletions: Deletions,
    started: Instant,
    /// Whether the leader has confirmed, since this agent started, that `copy` is up to date.
    is_confirmed: AtomicBool,
    /// Whether an earlier run saved a copy of the ACLs, even if the file is now unreadable.
    had_copy: AtomicBool,
    /// Requests that no ACL rule covers, collected for `acl suggest`.
    seen: Arc<Seen>,
    traffic: Mutex<Traffic>,
    used: Mutex<usage::UsedTokens>,
    tokens: RwLock<AgentTokens>,
    /// The directory in which agent tokens that were set over HTTP are saved.
    dir: Option<PathBuf>,
    /// Whether those tokens are saved (`acl.enable_token_persistence`).
    keeps_tokens: AtomicBool,
    /// The agent tokens that were set over HTTP. The lock is held while they are written to disk.
    kept: Mutex<AgentTokens>,
    /// Wakes [`Self::keep_tokens`] when saving the agent tokens has failed.
    unsaved: Notify,
    /// Maps each user-chosen secret to its accessor ID and the time when the leader resolved it.
    chosen: Mutex<BTreeMap<String, (String, Instant)>>,
    /// The permissions of the hosts of other datacenters whose requests are being answered.
    guests: Mutex<BTreeMap<String, Who>>,
    stand_ins: former::StandIns,
    /// The durations of [`Self::who`] while ACLs are on.
    pub(crate) resolutions: Samples,
}

store::shows!(AclResolver {});

impl AclResolver {
    /// Whether this is `acl.tokens.agent_recovery`, which no server knows.
    pub fn is_recovery(&self, secret: &str) -> bool {
        let is_given = |recovery: &str| same_secret(recovery, secret);
        !secret.is_empty() && self.tokens().recovery.as_deref().is_some_and(is_given)
    }

    /// Creates a resolver with an empty copy of the ACLs. [`Self::follow`] loads the saved one.
    pub(crate) fn new(
        config: AccessConfig,
        data_dir: Option<PathBuf>,
        node: String,
        datacenter: String,
        published: Published,
        leader: Arc<LeaderClient>,
        replication: Arc<Replication>,
    ) -> Self {
        let mut copy = AclReplica::default();
        let seen = Arc::<Seen>::default();
        copy.book = AclState::new(&datacenter);
        copy.book.set_seen(Arc::clone(&seen));
        copy.book.set_default_for_connections(config.connections);
        let kept = config.kept_tokens(data_dir.as_deref());
        let tokens = kept.clone().or(config.tokens.clone());
        Self {
            tokens: RwLock::new(tokens),
            dir: data_dir,
            keeps_tokens: AtomicBool::new(config.keeps_tokens),
            kept: Mutex::new(kept),
            unsaved: Notify::new(),
            config,
            node,
            datacenter,
            published,
            leader,
            replication,
            copy: RwLock::new(copy),
            dns_during_update: RwLock::default(),
            updates: watch::Sender::new(()),
            deletions: Deletions::default(),
            started: Instant::now(),
            is_confirmed: AtomicBool::new(false),
            had_copy: AtomicBool::new(false),
            seen,
            traffic: Mutex::default(),
            used: Mutex::default(),
            chosen: Mutex::default(),
            guests: Mutex::default(),
            stand_ins: former::StandIns::default(),
            resolutions: Samples::default(),
        }
    }

    fn copy(&self) -> RwLockReadGuard<'_, AclReplica> {
        self.copy.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn tokens(&self) -> RwLockReadGuard<'_, AgentTokens> {
        self.tokens.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether ACLs are enabled according to the local configuration, this agent's copy of the
    /// ACLs, or the state that the leader gossips.
    fn is_on(&self, copy: &AclReplica) -> bool {
        let wanted = self.config.switch.is_some_and(|switch| switch.is_on);
        wanted || copy.book.is_on() || self.published.view.load().is_controlled()
    }

    /// Whether requests need tokens.
    pub fn is_controlled(&self) -> bool {
        self.is_on(&self.copy())
    }

    /// Whether a request that no rule covers is allowed. Always true without ACLs.
    pub fn allows_by_default(&self) -> bool {
        let copy = self.copy();
        if copy.is_usable() {
            return copy.book.allows_by_default();
        }
        !self.is_on(&copy) || self.config.switch.is_some_and(|switch| !switch.denies)
    }

    /// Whether the leader has confirmed this agent's copy of the ACLs since the start. A copy
    /// loaded from disk may lack new tokens.
    #[doc(hidden)]
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Acquire)
    }

    /// Follows the changes of this agent's copy of the ACLs.
    pub(crate) fn updates(&self) -> watch::Receiver<()> {
        self.updates.subscribe()
    }

    /// The time since the leader last confirmed the copy of the ACLs. `None` if there is no copy,
    /// or ACLs are off.
    pub fn age(&self) -> Option<Duration> {
        let copy = self.copy();
        let confirmed = copy.confirmed?;
        if !self.is_on(&copy) {
            return None;
        }
        Some(clock::now().duration_since(confirmed).unwrap_or_default())
    }

    /// The Raft index of this agent's copy of the ACLs. Agents with equal copies have the same
    /// index.
    pub fn copy_index(&self) -> u64 {
        self.copy().index
    }

    /// The rules that restrict default allow while this agent has no copy of the ACLs. Returns
    /// `None` if every request must be refused.
    fn rules_without_copy(&self) -> Option<&'static str> {
        let view = self.published.view.load();
        // Once the cluster has servers, they may hold deny rules or have deleted tokens, so default
        // allow is unsafe without a copy.
        let has_servers = !view.voters().is_empty() || self.had_copy.load(Ordering::Acquire);
        if self.config.switch.is_none_or(|switch| switch.denies) || has_servers {
            None
        } else if self.published.history.is_complete(view.is_synced) {
            Some("")
        } else if self.started.elapsed() >= CATCH_UP_TIMEOUT / 2 {
            Some(BEFORE_THE_JOIN)
        } else {
            None
        }
    }

    /// The permissions of the recovery token. It may control this agent, read nodes, and do what
    /// default allow grants to everybody. If no other token works for lack of a copy of the ACLs,
    /// it also gets `operator:read`, so that an operator can diagnose a lost quorum.
    fn recovery(&self, copy: &AclReplica) -> Who {
        let about = "the recovery token of this agent";
        let own = format!(
            r#"agent {:?} {{ policy = "write" }} node_prefix "" {{ policy = "read" }}"#,
            self.node
        );
        let default_rules = if copy.is_usable() { Some("") } else { self.rules_without_copy() };
        match default_rules {
            Some(more) => copy.book.guest(about, &(own + more)),
            None => Who::limited_to(about, &format!(r#"{own} operator = "read""#)),
        }
    }

    /// Whether `caller` has the recovery token, at a server that has neither a leader nor a copy
    /// of the ACLs. No other token could authorize `operator raft recover` there.
    #[doc(hidden)]
    pub fn may_recover_quorum(&self, caller: &Caller) -> bool {
        let view = self.published.view.load();
        let is_server = view.local().is_some_and(|local| local.record.role.is_server());
        let has_copy = self.copy().is_usable();
        self.is_recovery(caller.secret())
            && is_server
            && view.lead().is_none()
            && !has_copy
            && self.rules_without_copy().is_none()
    }

    /// Resolves a secret from the local copy of the ACLs, without asking the leader.
    fn known(&self, secret: &str) -> Result<Who, AccessError> {
        let copy = self.copy();
        if !self.is_on(&copy) {
            return Ok(Who::unrestricted());
        }
        if self.is_recovery(secret) {
            return Ok(self.recovery(&copy));
        }
        if !copy.is_usable() {
            let hint = || "see its log, and acl.enabled on the servers".into();
            let no_copy =
                || AccessError::NoCopy(self.leader.servers.trouble().unwrap_or_else(hint));
            let rules = self.rules_without_copy().ok_or_else(no_copy)?;
            return Ok(copy.book.guest("an agent without a cluster", rules));
        }
        let found = copy.book.who(secret, now_ms());
        let chosen = || {
            let all = self.chosen.locked();
            let (accessor, then) = all.get(secret)?;
            // While there is no leader to resolve the secret again, its cache entry outlives the
            // TTL. It still stops working when its token expires or is deleted.
            let is_fresh =
                then.elapsed() < SECRET_CACHE_TTL || self.leader.known_leader().is_none();
            let owner = copy.book.owner(accessor, now_ms());
            if is_fresh { owner } else { None }
        };
        found.or_else(chosen).or_else(|| self.guest(secret)).ok_or(AccessError::Unknown)
    }

    /// Resolves the caller's token, and asks the leader if the local copy lacks it.
    ///
    /// # Errors
    /// Fails if the token is unknown, or if this agent has not received the ACLs yet.
    pub async fn who(&self, caller: &Caller) -> Result<Who, AccessError> {
        let caller = self.caller(caller);
        let start = Instant::now();
        loop {
            let who = match self.known(caller.secret()) {
                Err(AccessError::Unknown) => self.look_up(&caller).await,
                who => who,
            };
            match who {
                // Access control was turned on a moment ago, or the agent has just started.
                Err(AccessError::NoCopy(_)) if start.elapsed() < CATCH_UP_TIMEOUT => {
                    sleep(ACL_POLL_INTERVAL).await
                }
                who => {
                    if who.as_ref().map_or(true, Who::is_controlled) {
                        self.resolutions.add_time(start.elapsed());
                    }
                    self.note_use(&caller, &who);
                    return who;
                }
            }
        }
    }

    /// Resolves a token that this agent's copy of the ACLs lacks, by asking the leader.
    async fn look_up(&self, caller: &Caller) -> Result<Who, AccessError> {
        // Find out whether this datacenter still awaits its first tokens from the primary before
        // asking the leader. In the other order, the tokens could arrive just after the leader's
        // refusal, and a valid token would be reported as unknown.
        let awaited = self.awaited_primary().await;
        // Ask only if there is a leader, because no other server is sure to have newer tokens.
        let stranger = || self.copy().book.stranger(caller.secret()).ok_or(AccessError::Unknown);
        if self.leader.known_leader().is_some() {
            let asked = match stranger() {
                Ok(_) => timeout(STRANGER_TIMEOUT, self.ask(caller)).await.ok(),
                Err(_) => Some(self.ask(caller).await),
            };
            if let Some(Ok(who)) = asked {
                return Ok(who);
            }
        }
        let Some(primary) = awaited else {
            return stranger();
        };
        Err(AccessError::NoCopy(format!(
            "this datacenter waits for those of {primary}, see /v1/acl/replication"
        )))
    }

    /// Resolves a token from this agent's replica alone, because DNS has no time to ask the leader.
    /// Returns `None` if the replica lacks the token, or if there is no replica yet.
    pub(crate) fn somebody(&self, caller: &Caller) -> Option<Who> {
        // Holding this guard keeps an update from beginning.
        let during_update = self.dns_during_update.read().unwrap_or_else(PoisonError::into_inner);
        match &*during_update {
            Some((dns, who)) if dns == caller => who.clone(),
            _ => self
                .known(caller.secret())
                .ok()
                .or_else(|| self.copy().book.stranger(caller.secret())),
        }
    }

    /// The caller for DNS queries: the DNS token, else the default token, else anonymous.
    pub(crate) fn dns_caller(&self) -> Caller {
        let tokens = self.tokens();
        let secret = tokens.dns.as_ref().or(tokens.default.as_ref());
        let Some(secret) = secret else { return Caller::Anybody };
        self.former_caller(secret).unwrap_or_else(|| Caller::new(secret))
    }

    /// Whether DNS has a token of its own, and so does not use the default token.
    pub(crate) fn has_dns_token(&self) -> bool {
        self.tokens().dns.is_some()
    }

    /// The caller to use when a request is forwarded to another datacenter. A local token exists
    /// only in this datacenter, so its owner is anonymous there.
    pub async fn elsewhere(&self, caller: &Caller) -> Caller {
        let is_guest = self.guest(caller.secret()).map(|_| true);
        let is_local = || is_guest.or(self.copy().book.is_local(caller.secret()));
        if is_local().is_none() && !caller.secret().is_empty() && self.is_controlled() {
            // The token may be newer than this agent's copy of the ACLs. Resolving the token waits
            // until it has been replicated, so that `is_local` can tell its scope.
            let _ = timeout(CATCH_UP_TIMEOUT, self.who(caller)).await;
        }
        match is_local() {
            Some(true) => Caller::new(NOBODY),
            _ => caller.clone(),
        }
    }

    /// Substitutes this agent's default token if the caller has sent no token.
    pub fn caller(&self, caller: &Caller) -> Caller {
        match (caller, &self.tokens().default) {
            (Caller::Anybody, Some(secret)) => Caller::new(secret),
            _ => self.former_caller(caller.secret()).unwrap_or_else(|| caller.clone()),
        }
    }

    /// Changes a token of this agent. An empty one removes it.
    ///
    /// # Errors
    /// Fails if the token cannot be saved. It takes effect anyway, and the write is retried.
    pub fn set_token(&self, change: impl Fn(&mut AgentTokens)) -> Result<(), PersistError> {
        change(&mut self.tokens.write().unwrap_or_else(PoisonError::into_inner));
        let Some(dir) = &self.dir else { return Ok(()) };
        if !self.keeps_tokens.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut kept = self.kept.locked();
        change(&mut kept);
        kept.save(dir).inspect_err(|_| self.unsaved.notify_one())
    }

    /// Applies the agent tokens that differ between two configurations. A token that was set over
    /// HTTP therefore survives a reload that does not change it. As at a start, a saved token
    /// overrides the configuration.
    pub fn reload_tokens(&self, old: &AccessConfig, new: &AccessConfig) {
        if old == new {
            return;
        }
        let mut kept = self.kept.locked();
        let before = kept.clone().or(old.tokens.clone());
        if self.keeps_tokens.swap(new.keeps_tokens, Ordering::AcqRel) != new.keeps_tokens {
            *kept = new.kept_tokens(self.dir.as_deref());
        }
        let after = kept.clone().or(new.tokens.clone());
        self.tokens.write().unwrap_or_else(PoisonError::into_inner).apply_changes(before, after);
    }

    /// Retries saving the agent tokens to disk whenever a save has failed.
    async fn keep_tokens(self: &Arc<Self>) {
        let Some(dir) = &self.dir else { return };
        loop {
            self.unsaved.notified().await;
            let resolver = Arc::clone(self);
            let dir = dir.clone();
            let save = move || resolver.kept.locked().save(&dir);
            let report = |e| tracing::warn!(error = %e, "tokens not saved: {e} (trying again)");
            write_until_saved(save, report).await;
        }
    }

    /// Asks the leader to resolve a secret that this agent's copy of the ACLs lacks. Either the
    /// token is newer than the copy, or a user chose its (non-UUID) secret. Agents get no hash of a
    /// user-chosen secret, because a weak secret could be guessed from its hash.
    async fn ask(&self, caller: &Caller) -> Result<Who, AccessError> {
        let Ok(Ok(OwnToken { accessor })) = self.leader.run(caller, ReadOwnToken {}).await else {
            return Err(AccessError::Unknown);
        };
        let start = Instant::now();
        let who = loop {
            let owner = self.copy().book.owner(&accessor, now_ms());
            match owner {
                Some(who) => break who,
                None if start.elapsed() > CATCH_UP_TIMEOUT => return Err(AccessError::Unknown),
                None => sleep(ACL_POLL_INTERVAL / 4).await,
            }
        };
        if is_uuid(caller.secret()) {
            return Ok(who);
        }
        let mut all = self.chosen.locked();
        all.retain(|_, (_, then)| then.elapsed() < 2 * SECRET_CACHE_TTL);
        all.insert(caller.secret().to_owned(), (accessor, Instant::now()));
        Ok(who)
    }

    /// The prepared query with this ID or name.
    ///
    /// # Errors
    /// Fails if no query matches, or if this agent has no copy of the queries. See [`NotPrepared`].
    pub async fn prepared(&self, name: &str) -> Result<Prepared, NotPrepared> {
        let find = || match self.copy() {
            copy if copy.index == 0 => Err(NotPrepared::NoCopy),
            copy => copy.book.queries().find(name),
        };
        match find() {
            // The query may be newer than the local copy, so catch up with the leader first.
            Err(NotPrepared::NoCopy | NotPrepared::Unknown) => {
                self.catch_up().await;
                find()
            }
            found => found,
        }
    }

    /// Whether the name of any prepared query ends with `.NAME`, which makes `name` exist in DNS.
    pub(crate) fn has_prepared_below(&self, name: &str) -> bool {
        self.copy().book.queries().has_below(name)
    }

    /// The permissions with which a prepared query runs: those of its stored token, else the
    /// client's.
    ///
    /// # Errors
    /// Fails if the query's token no longer exists, or the copy of the ACLs is not usable yet.
    pub fn asker(&self, query: &Prepared, client: Who) -> Result<Who, AccessError> {
        if query.token.is_empty() || !self.is_controlled() {
            return Ok(client);
        }
        // If this agent's copy of the ACLs dates from before ACLs were enabled, it may have the
        // token but lack the default policy. Reject the token until the copy has been updated.
        let copy = self.copy();
        let owner = copy.book.owner(&query.token, now_ms());
        if !copy.is_usable() {
            return Err(AccessError::Unknown);
        }
        owner.or_else(|| copy.book.stranger(&query.token)).ok_or(AccessError::Unknown)
    }

    /// Waits until this agent's copy of the ACLs has caught up with the leader, if there is a
    /// leader.
    pub async fn catch_up(&self) {
        let start = Instant::now();
        while self.leader.known_leader().is_none() {
            // Wait for a leader only while this agent has no copy of the ACLs at all: it has
            // probably just started, and may find the leader in a moment.
            if self.has_copy() || start.elapsed() > CATCH_UP_TIMEOUT {
                return;
            }
            sleep(ACL_POLL_INTERVAL).await;
        }
        // Wait until the background replication has fetched the ACLs once. Before that, the query
        // below would have index 0, and the leader would send all ACLs a second time.
        while !self.has_copy() {
            if start.elapsed() > CATCH_UP_TIMEOUT {
                return;
            }
            sleep(ACL_POLL_INTERVAL / 4).await;
        }
        let known = self.copy().index;
        let reading = ReadOptions { is_stale: false, blocking: None };
        let asked = self.leader.query(&Caller::Anybody, Query::Access(known), reading);
        let Ok(Ok((latest, ..))) = timeout(CATCH_UP_TIMEOUT, asked).await else { return };
        while !self.copy().has_reached(latest) && start.elapsed() < CATCH_UP_TIMEOUT {
            sleep(ACL_POLL_INTERVAL / 4).await;
        }
    }

    /// Whether this agent has a copy of the ACLs for [`AclResolver::with_book`] to read.
    pub fn has_copy(&self) -> bool {
        self.copy().index > 0
    }

    /// Calls `look` with this agent's copy of the ACLs, under a read lock.
    pub fn with_book<T>(&self, look: impl FnOnce(&AclState) -> T) -> T {
        look(&self.copy().book)
    }

    /// Loads the saved copy of the ACLs, then keeps it up to date in memory and on disk.
    pub async fn follow(self: Arc<Self>, dir: Option<PathBuf>) {
        self.had_copy.store(dir.as_deref().is_some_and(file::exists), Ordering::Release);
        if let Some(saved) = dir.as_deref().and_then(|dir| self.deletions.load_copy(dir)) {
            let mut copy = self.copy.write().unwrap_or_else(PoisonError::into_inner);
            *copy = AclReplica { book: saved.book.at(&self.datacenter), ..saved };
            copy.book.set_seen(Arc::clone(&self.seen));
            copy.book.set_default_for_connections(self.config.connections);
            self.updates.send_replace(());
        }
        tokio::join!(
            self.ask_leader(dir.as_deref()),
            self.leader.servers.keep_standby(),
            self.ask_for_dns(),
            self.report(),
            self.report_pairs(),
            self.keep(dir.as_deref()),
            self.keep_tokens(),
            self.follow_primary()
        );
    }

    /// Resolves the DNS token in the background, because DNS queries cannot wait for the leader.
    async fn ask_for_dns(&self) {
        loop {
            sleep(REPORT_INTERVAL).await;
            let caller = self.dns_caller();
            if self.is_controlled() && self.somebody(&caller).is_none() {
                // If the lookup fails, the next iteration of the loop tries again.
                let _ = timeout(CATCH_UP_TIMEOUT, self.who(&caller)).await;
            }
        }
    }

    /// Requests that no ACL rule covers, collected for `acl suggest`.
    pub const fn seen(&self) -> &Arc<Seen> {
        &self.seen
    }

    /// Reports requests that no ACL rule covers to the leader. They are stored through Raft, so
    /// that `acl suggest` sees those of all agents.
    async fn report(&self) {
        let mut was_full = false;
        loop {
            sleep(REPORT_INTERVAL).await;
            if self.seen.is_full() && !was_full {
                was_full = true;
                tracing::warn!(
                    "too many requests without an ACL rule: 'acl suggest' misses further \
                     ones (apply its policies, then restart this agent)"
                );
            }
            for new in self.seen.take().chunks(MAX_NEEDS_PER_REQUEST) {
                let report = ReportNeeds { seen: new.to_vec() };
                if self.leader.run(&Caller::Anybody, report).await.is_err() {
                    self.seen.add_all(new.to_vec());
                }
            }
        }
    }

    async fn ask_leader(self: &Arc<Self>, dir: Option<&Path>) {
        loop {
            // Replicate even if ACLs are off: the copy also holds intentions and prepared queries,
            // which must be available during an outage.
            if self.leader.known_leader().is_some() {
                let (query, mut reading) = next_acl_query(&self.copy(), self.is_confirmed());
                // An ACL change restarts the blocking queries of all agents at the same moment.
                // Jitter keeps those queries from also timing out together.
                if let Some((_, wait)) = &mut reading.blocking {
                    *wait -= jitter(*wait / 3);
                }
                let asked = self.leader.query(&Caller::Anybody, query, reading).await;
                if let Ok((index, Answer::Access { is_whole, records }, _)) = asked {
                    let deleted = self.copy().deleted_tokens(is_whole, &records);
                    self.save_deletions(dir, deleted).await;
                    self.update(index, is_whole, records);
                    self.is_confirmed.store(true, Ordering::Release);
                }
            }
            sleep(ACL_POLL_INTERVAL).await;
            self.await_leader().await;
        }
    }

    /// Lets a client sleep until gossip names a leader. A server keeps polling, because it also
    /// learns of the leader from Raft.
    async fn await_leader(&self) {
        let is_client =
            self.published.view.load().local().is_some_and(|m| !m.record.role.is_server());
        if is_client {
            let has_leader = || self.leader.known_leader().is_some();
            self.published.changes.wait_until(&Topic::acls(), LEADER_WAIT, has_leader).await;
        }
    }

    async fn save_deletions(self: &Arc<Self>, dir: Option<&Path>, keys: Vec<String>) {
        let Some(dir) = dir else { return };
        if keys.is_empty() {
            return;
        }
        let resolver = Arc::clone(self);
        let dir = dir.to_owned();
        let index = self.copy().index;
        let write = spawn_blocking(move || resolver.deletions.add(&dir, index, keys));
        // The result can be ignored: a failed write truncates the file of saved ACLs, so a restart
        // cannot bring a deleted token back. The `keep` task rewrites that file and logs errors.
        let _ = timeout(DELETION_TIMEOUT, write).await;
    }

    /// Saves the copy of the ACLs after each change. To limit the disk load, a slow save is
    /// followed by a longer pause.
    async fn keep(self: &Arc<Self>, dir: Option<&Path>) {
        let Some(dir) = dir else { return };
        let mut updates = self.updates();
        let mut saved = self.copy().index;
        // On a full disk, each save may fail once: truncating the old file makes room for a retry.
        let mut log = LogLimit::default();
        loop {
            let index = self.copy().index;
            let start = Instant::now();
            if index != saved {
                let resolver = Arc::clone(self);
                let dir = dir.to_owned();
                let save =
                    move || resolver.deletions.save_copy(&dir, || file::saved(&resolver.copy()));
                let mut has_failed = false;
                let report = |e| {
                    has_failed = true;
                    if log.admits() {
                        tracing::warn!(error = %e, "access rules not saved: {e} (trying again)");
                    }
                };
                write_until_saved(save, report).await;
                saved = index;
                if has_failed {
                    // The pause below grows with the duration of the save, to throttle large
                    // writes. Skip it, because this save was slow only due to its retries.
                    continue;
                }
            }
            sleep((20 * start.elapsed()).max(5 * ACL_POLL_INTERVAL)).await;
            // This cannot fail, because `self` has the sender.
            let _ = updates.changed().await;
        }
    }

    /// Applies the leader's records to the copy of the ACLs, and wakes affected blocking queries.
    #[doc(hidden)]
    pub fn update(&self, index: u64, is_whole: bool, records: Vec<(Key, Bytes)>) {
        let is_about_connections =
            is_whole || records.iter().any(|(key, _)| AclState::is_about_connections(key));
        let has_pairs = records.iter().any(|(key, _)| AclState::is_pair(key));
        let has_news = is_whole || records.iter().any(|(key, _)| !AclState::is_pair(key));
        let for_dns = || self.dns_during_update.write().unwrap_or_else(PoisonError::into_inner);
        let dns = self.dns_caller();
        let who = self.somebody(&dns);
        *for_dns() = Some((dns, who));
        let mut copy = self.copy.write().unwrap_or_else(PoisonError::into_inner);
        copy.update(&self.datacenter, index, is_whole, records, clock::now());
        drop(copy);
        *for_dns() = None;
        self.updates.send_replace(());
        if is_about_connections {
            self.published.changes.change(Topic::Intentions, since_epoch());
        }
        if is_about_connections || has_pairs {
            self.published.changes.change(Topic::Pairs, since_epoch());
        }
        if has_news {
            self.published.changes.change(Topic::acls(), since_epoch());
        }
    }
}

//! Who may do what at this agent. It decides from its own copy of the tokens and policies, so that
//! a token works while no server can be reached.
//!
//! The copy comes from the leader, which sends what has changed. Nobody else's is taken, because it
//! could lack the end of a token. The leader checks requests for keys and sessions again.

mod config;
mod connections;
mod deletions;
mod file;
mod primary;
#[cfg(test)]
pub(crate) mod tests;
mod traffic;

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
use quorate_base::persist::{PersistError, write_until_saved};
use quorate_catalog::topics::Topic;
use quorate_host::{
    clock::{self, now_ms, since_epoch},
    sync::Lock as _,
    thread::spawn_blocking,
};
use store::{
    access::{AclReplica, AclState, Caller, NOBODY, Seen, Who, is_uuid},
    client::{ACL_POLL_INTERVAL, next_acl_query},
    manage::ops::{OwnToken, ReadOwnToken, ReportNeeds},
    prepared::{NotPrepared, Prepared},
    state::{Answer, Key, Query},
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use crate::{
    catalog::published::Published,
    servers::{ReadOptions, Store, reconnect::jitter},
};
use deletions::Deletions;
use traffic::Traffic;

pub use config::{AccessConfig, AgentTokens};

/// Time that a request waits for the first copy, or for a token of a moment ago.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which a slow disk can delay the deletion of a token.
const DELETION_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between two reports of what clients do without a rule.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which the leader is asked again whose secret it is that somebody has chosen.
const SECRET_CACHE_TTL: Duration = Duration::from_secs(30);

/// With default allow, an agent that has never reached its cluster can be inspected and joined. It
/// takes nothing that it would carry into the cluster, and does not show the gossip key.
const BEFORE_THE_JOIN: &str = r#"
    node_prefix "" { policy = "read" }
    service_prefix "" { policy = "read" }
    event_prefix "" { policy = "read" }
    operator = "read"
    keyring = "deny"
"#;

/// Why nobody can be identified.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// There is no such token, or it has expired. Clients know the text.
    #[error("ACL not found")]
    Unknown,
    /// The agent has no copy yet. The text says why, or where to look.
    #[error(
        "access control is on, but this agent has not received tokens and policies from a server \
         yet; {0} (to control it without them, use the token in acl.tokens.agent_recovery)"
    )]
    NoCopy(String),
}

/// Decides who may do what.
pub struct AclResolver {
    config: AccessConfig,
    node: String,
    datacenter: String,
    published: Published,
    store: Arc<Store>,
    copy: RwLock<AclReplica>,
    deletions: Deletions,
    started: Instant,
    /// Whether the leader has confirmed the copy since this agent started.
    is_confirmed: AtomicBool,
    /// Whether an earlier run has had a copy, even if that cannot be read.
    had_copy: AtomicBool,
    /// What clients do without a rule.
    seen: Arc<Seen>,
    traffic: Mutex<Traffic>,
    tokens: RwLock<AgentTokens>,
    /// Where tokens are kept that were set over HTTP.
    dir: Option<PathBuf>,
    /// What belongs into that file. It is locked while the file is written.
    kept: Mutex<AgentTokens>,
    /// Says that a write of that file has failed.
    unsaved: Notify,
    /// Whose secret it is that somebody has chosen, and when the leader has said so.
    chosen: Mutex<BTreeMap<String, (String, Instant)>>,
}

store::shows!(AclResolver {});

impl AclResolver {
    /// Whether this is `acl.tokens.agent_recovery`, which no server knows.
    pub fn is_recovery(&self, secret: &str) -> bool {
        !secret.is_empty() && self.tokens().recovery.as_deref() == Some(secret)
    }

    /// Begins with the saved copy of the ACLs, if there is one.
    pub(crate) fn new(
        config: AccessConfig,
        data_dir: Option<PathBuf>,
        (node, datacenter): (String, String),
        published: Published,
        store: Arc<Store>,
    ) -> Self {
        let (mut copy, seen) = (AclReplica::default(), Arc::<Seen>::default());
        copy.book = AclState::new(&datacenter);
        copy.book.set_seen(Arc::clone(&seen));
        copy.book.set_default_for_connections(config.connections);
        let dir = data_dir.filter(|_| config.keeps_tokens);
        let kept = dir.as_deref().map(AgentTokens::kept).unwrap_or_default();
        let tokens = kept.clone().or(config.tokens.clone());
        Self {
            tokens: RwLock::new(tokens),
            dir,
            kept: Mutex::new(kept),
            unsaved: Notify::new(),
            config,
            node,
            datacenter,
            published,
            store,
            copy: RwLock::new(copy),
            deletions: Deletions::default(),
            started: Instant::now(),
            is_confirmed: AtomicBool::new(false),
            had_copy: AtomicBool::new(false),
            seen,
            traffic: Mutex::default(),
            chosen: Mutex::default(),
        }
    }

    fn copy(&self) -> RwLockReadGuard<'_, AclReplica> {
        self.copy.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn tokens(&self) -> RwLockReadGuard<'_, AgentTokens> {
        self.tokens.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether access control is on: here, in the copy, or as the leader says.
    fn is_on(&self, copy: &AclReplica) -> bool {
        let wanted = self.config.switch.is_some_and(|switch| switch.is_on);
        wanted || copy.book.is_on() || self.published.view.load().is_controlled()
    }

    /// Whether requests need tokens.
    pub fn is_controlled(&self) -> bool {
        self.is_on(&self.copy())
    }

    /// Whether a request is allowed if no rule speaks of it. Without ACLs, it is.
    pub fn allows_by_default(&self) -> bool {
        let copy = self.copy();
        if copy.is_usable() {
            return copy.book.allows_by_default();
        }
        !self.is_on(&copy) || self.config.switch.is_some_and(|switch| !switch.denies)
    }

    /// Whether the leader has confirmed the copy in this run. A saved one may lack new tokens.
    #[doc(hidden)]
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Acquire)
    }

    /// The time since the leader has last confirmed the copy. `None`: there is none.
    pub fn age(&self) -> Option<Duration> {
        let copy = self.copy();
        let confirmed = copy.confirmed.filter(|_| self.is_on(&copy));
        confirmed.map(|then| clock::now().duration_since(then).unwrap_or_default())
    }

    /// The Raft index of the copy. Agents that have the same copy have the same index.
    pub fn copy_index(&self) -> u64 {
        self.copy().index
    }

    /// What default allow means for an agent without a copy. `None`: nobody may do anything.
    fn rules_without_copy(&self) -> Option<&'static str> {
        let view = self.published.view.load();
        // Once there are servers, there may be rules that deny, and deleted tokens.
        let has_servers = !view.voters().is_empty() || self.had_copy.load(Ordering::Acquire);
        if self.config.switch.is_none_or(|switch| switch.denies) || has_servers {
            None
        } else if self.store.history.is_complete(view.is_synced) {
            Some("")
        } else {
            (self.started.elapsed() >= CATCH_UP_TIMEOUT / 2).then_some(BEFORE_THE_JOIN)
        }
    }

    /// The owner of the recovery token. Without a copy, default allow gives it no more than it
    /// gives to anybody. But if no other token works, it must find and end the lack of a leader.
    fn recovery(&self, copy: &AclReplica) -> Who {
        let about = "the recovery token of this agent";
        let own = format!(
            r#"agent {:?} {{ policy = "write" }} node_prefix "" {{ policy = "read" }}"#,
            self.node
        );
        match copy.is_usable().then_some("").or_else(|| self.rules_without_copy()) {
            Some(more) => copy.book.guest(about, &(own + more)),
            None => {
                let view = self.published.view.load();
                let is_server = view.local().is_some_and(|local| local.record.role.is_server());
                let access = if is_server && view.lead().is_none() { "write" } else { "read" };
                Who::limited_to(about, &format!("{own} operator = {access:?}"))
            }
        }
    }

    /// Who has this secret, as far as the copy says.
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
            let no_copy = || AccessError::NoCopy(self.store.trouble().unwrap_or_else(hint));
            let rules = self.rules_without_copy().ok_or_else(no_copy)?;
            return Ok(copy.book.guest("an agent without a cluster", rules));
        }
        let found = copy.book.who(secret, now_ms());
        let chosen = || {
            let all = self.chosen.locked();
            let (accessor, then) = all.get(secret)?;
            // Without a leader, it counts as long as the copy has the token.
            let is_fresh = then.elapsed() < SECRET_CACHE_TTL || self.store.known_leader().is_none();
            copy.book.owner(accessor, now_ms()).filter(|_| is_fresh)
        };
        found.or_else(chosen).ok_or(AccessError::Unknown)
    }

    /// Who sends a request.
    ///
    /// # Errors
    /// The token is unknown, or this agent knows none yet.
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
                who => return who,
            }
        }
    }

    /// Finds the owner of a token that the copy lacks.
    async fn look_up(&self, caller: &Caller) -> Result<Who, AccessError> {
        // This comes first: the tokens may arrive just after the leader has refused this one.
        let awaited = self.awaited_primary().await;
        // Without a leader, nothing is newer than the copy.
        if self.store.known_leader().is_some()
            && let Ok(who) = self.ask(caller).await
        {
            return Ok(who);
        }
        let Some(primary) = awaited else { return Err(AccessError::Unknown) };
        Err(AccessError::NoCopy(format!(
            "this datacenter waits for those of {primary}, see /v1/acl/replication"
        )))
    }

    /// Resolves a token from this agent's replica alone, because DNS has no time to ask the leader.
    /// Returns `None` if the replica lacks the token, or if there is no replica yet.
    pub(crate) fn somebody(&self, caller: &Caller) -> Option<Who> {
        self.known(caller.secret()).ok()
    }

    /// For whom this agent takes those who ask over DNS.
    pub(crate) fn dns_caller(&self) -> Caller {
        let tokens = self.tokens();
        let secret = tokens.dns.as_ref().or(tokens.default.as_ref());
        secret.map_or(Caller::Anybody, |secret| Caller::new(secret))
    }

    /// For whom other datacenters take a caller. A local token exists only here, so its owner is
    /// nobody in particular there.
    pub async fn elsewhere(&self, caller: &Caller) -> Caller {
        let is_local = || self.copy().book.is_local(caller.secret());
        if is_local().is_none() && !caller.secret().is_empty() && self.is_controlled() {
            // It may be newer than the copy.
            let _ = timeout(CATCH_UP_TIMEOUT, self.who(caller)).await;
        }
        match is_local() {
            Some(true) => Caller::new(NOBODY),
            _ => caller.clone(),
        }
    }

    /// The caller, or the one for whom this agent takes those without a token.
    pub fn caller(&self, caller: &Caller) -> Caller {
        match (caller, &self.tokens().default) {
            (Caller::Anybody, Some(secret)) => Caller::new(secret),
            _ => caller.clone(),
        }
    }

    /// Changes a token of this agent. An empty one removes it.
    ///
    /// # Errors
    /// It could not be written to disk. It is in use all the same, and is written later.
    pub fn set_token(&self, change: impl Fn(&mut AgentTokens)) -> Result<(), PersistError> {
        change(&mut self.tokens.write().unwrap_or_else(PoisonError::into_inner));
        let Some(dir) = &self.dir else { return Ok(()) };
        let mut kept = self.kept.locked();
        change(&mut kept);
        kept.save(dir).inspect_err(|_| self.unsaved.notify_one())
    }

    /// Writes the tokens again after a failure.
    async fn keep_tokens(self: &Arc<Self>) {
        let Some(dir) = &self.dir else { return };
        loop {
            self.unsaved.notified().await;
            let (gate, dir) = (Arc::clone(self), dir.clone());
            let save = move || gate.kept.locked().save(&dir);
            let report = |e| tracing::warn!(error = %e, "tokens not saved: {e} (trying again)");
            write_until_saved(save, report).await;
        }
    }

    /// Asks the leader whose secret it is. Either the token is newer than the copy, or somebody has
    /// chosen it. Such a secret could be guessed from its hash, and agents do not get that.
    async fn ask(&self, caller: &Caller) -> Result<Who, AccessError> {
        let Ok(Ok(OwnToken { accessor })) = self.store.run(caller, ReadOwnToken {}).await else {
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
    /// [`NotPrepared`] says why there is none.
    pub async fn prepared(&self, name: &str) -> Result<Prepared, NotPrepared> {
        let find = || match self.copy() {
            copy if copy.index == 0 => Err(NotPrepared::NoCopy),
            copy => copy.book.queries().find(name),
        };
        match find() {
            // It may be newer than the copy.
            Err(NotPrepared::NoCopy | NotPrepared::Unknown) => {
                self.catch_up().await;
                find()
            }
            found => found,
        }
    }

    /// Whether names of prepared queries end with a dot and this name.
    pub(crate) fn has_prepared_below(&self, name: &str) -> bool {
        self.copy().book.queries().has_below(name)
    }

    /// For whom a prepared query acts: the owner of its token, or the client.
    ///
    /// # Errors
    /// Its token does not exist any more.
    pub fn asker(&self, query: &Prepared, client: Who) -> Result<Who, AccessError> {
        if query.token.is_empty() || !self.is_controlled() {
            return Ok(client);
        }
        // A copy from a time without ACLs may have the token, but not the default policy.
        let copy = self.copy();
        let owner = copy.book.owner(&query.token, now_ms());
        owner.filter(|_| copy.is_usable()).ok_or(AccessError::Unknown)
    }

    /// Waits until the copy contains what the leader knows now. Without a leader, nothing is newer.
    pub async fn catch_up(&self) {
        let start = Instant::now();
        while self.store.known_leader().is_none() {
            // An agent that has just started may find one in a moment.
            if self.has_copy() || start.elapsed() > CATCH_UP_TIMEOUT {
                return;
            }
            sleep(ACL_POLL_INTERVAL).await;
        }
        // The first copy is on its way. Another question would get everything once more.
        while !self.has_copy() {
            if start.elapsed() > CATCH_UP_TIMEOUT {
                return;
            }
            sleep(ACL_POLL_INTERVAL / 4).await;
        }
        let known = self.copy().index;
        let reading = ReadOptions { is_stale: false, blocking: None };
        let asked = self.store.query(&Caller::Anybody, Query::Access(known), reading);
        let Ok(Ok((latest, ..))) = timeout(CATCH_UP_TIMEOUT, asked).await else { return };
        while !self.copy().has_reached(latest) && start.elapsed() < CATCH_UP_TIMEOUT {
            sleep(ACL_POLL_INTERVAL / 4).await;
        }
    }

    /// Whether there is a copy, so that [`AclResolver::with_book`] knows something.
    pub fn has_copy(&self) -> bool {
        self.copy().index > 0
    }

    /// Looks something up in the copy.
    pub fn with_book<T>(&self, look: impl FnOnce(&AclState) -> T) -> T {
        look(&self.copy().book)
    }

    /// Keeps the copy up to date, on disk as well.
    pub async fn follow(self: Arc<Self>, dir: Option<PathBuf>) {
        self.had_copy.store(dir.as_deref().is_some_and(file::exists), Ordering::Release);
        if let Some(saved) = dir.as_deref().and_then(|dir| self.deletions.load_copy(dir)) {
            let mut copy = self.copy.write().unwrap_or_else(PoisonError::into_inner);
            *copy = AclReplica { book: saved.book.at(&self.datacenter), ..saved };
            copy.book.set_seen(Arc::clone(&self.seen));
            copy.book.set_default_for_connections(self.config.connections);
        }
        tokio::join!(
            self.ask_leader(dir.as_deref()),
            self.ask_for_dns(),
            self.report(),
            self.report_pairs(),
            self.keep(dir.as_deref()),
            self.keep_tokens(),
            self.follow_primary()
        );
    }

    /// Finds out whose token DNS uses, because its questions cannot wait for that.
    async fn ask_for_dns(&self) {
        loop {
            sleep(REPORT_INTERVAL).await;
            let caller = self.dns_caller();
            if self.is_controlled() && self.somebody(&caller).is_none() {
                // The next look repeats it.
                let _ = timeout(CATCH_UP_TIMEOUT, self.who(&caller)).await;
            }
        }
    }

    /// What clients do without a rule.
    pub const fn seen(&self) -> &Arc<Seen> {
        &self.seen
    }

    /// Tells the leader what clients do without a rule. The log keeps it, so that operators see
    /// what all agents have seen.
    async fn report(&self) {
        let mut was_full = false;
        loop {
            sleep(REPORT_INTERVAL).await;
            if self.seen.is_full() && !std::mem::replace(&mut was_full, true) {
                tracing::warn!(
                    "too many requests without an ACL rule: 'acl suggest' misses further \
                     ones (apply its policies, then restart this agent)"
                );
            }
            let new = self.seen.take();
            if new.is_empty() {
                continue;
            }
            if self.store.run(&Caller::Anybody, ReportNeeds { seen: new.clone() }).await.is_err() {
                self.seen.add_all(new);
            }
        }
    }

    async fn ask_leader(self: &Arc<Self>, dir: Option<&Path>) {
        loop {
            // Also without ACLs: intentions and prepared queries must be here before an outage.
            if self.store.known_leader().is_some() {
                let (query, mut reading) = next_acl_query(&self.copy(), self.is_confirmed());
                // After a change, all agents ask at once. They should not time out together, too.
                reading.blocking.iter_mut().for_each(|(_, wait)| *wait -= jitter(*wait / 3));
                let asked = self.store.query(&Caller::Anybody, query, reading).await;
                if let Ok((index, Answer::Access { is_whole, records }, _)) = asked {
                    let deleted = self.copy().deleted_tokens(is_whole, &records);
                    self.save_deletions(dir, deleted).await;
                    self.update(index, is_whole, records);
                    self.is_confirmed.store(true, Ordering::Release);
                }
            }
            sleep(ACL_POLL_INTERVAL).await;
        }
    }

    async fn save_deletions(self: &Arc<Self>, dir: Option<&Path>, keys: Vec<String>) {
        let Some(dir) = dir.filter(|_| !keys.is_empty()) else { return };
        let (gate, dir, index) = (Arc::clone(self), dir.to_owned(), self.copy().index);
        let write = spawn_blocking(move || gate.deletions.add(&dir, index, keys));
        // A failure empties the saved copy. `keep` writes it again, and reports the error.
        let _ = timeout(DELETION_TIMEOUT, write).await;
    }

    /// Writes the copy to its file when it has changed, a large one less often.
    async fn keep(self: &Arc<Self>, dir: Option<&Path>) {
        let Some(dir) = dir else { return };
        let mut saved = self.copy().index;
        loop {
            let (index, start) = (self.copy().index, Instant::now());
            if index != saved {
                let (gate, dir) = (Arc::clone(self), dir.to_owned());
                let save = move || gate.deletions.save_copy(&dir, || file::saved(&gate.copy()));
                let mut has_failed = false;
                let report = |e| {
                    has_failed = true;
                    tracing::warn!(error = %e, "access rules not saved: {e} (trying again)");
                };
                write_until_saved(save, report).await;
                saved = index;
                if has_failed {
                    // The time says nothing about the size.
                    continue;
                }
            }
            sleep((20 * start.elapsed()).max(5 * ACL_POLL_INTERVAL)).await;
        }
    }

    /// Takes over an answer of the leader.
    #[doc(hidden)]
    pub fn update(&self, index: u64, is_whole: bool, records: Vec<(Key, Bytes)>) {
        let is_about_connections =
            is_whole || records.iter().any(|(key, _)| AclState::is_about_connections(key));
        let has_pairs = records.iter().any(|(key, _)| AclState::is_pair(key));
        let has_news = is_whole || records.iter().any(|(key, _)| !AclState::is_pair(key));
        let mut copy = self.copy.write().unwrap_or_else(PoisonError::into_inner);
        copy.update(&self.datacenter, index, is_whole, records, clock::now());
        drop(copy);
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

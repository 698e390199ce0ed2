//! What has changed in the cluster: nodes, services, checks and the leader, and all user events.
//!
//! The gossip task reports each change to [`History`], with the state before and after it. An agent
//! can therefore reconstruct the catalog of an earlier time (`past`). `Log` has the changes in
//! memory, `file` on disk. Agents compare their histories with the leader's (`history_sync.rs`),
//! and thereby get the changes that they have missed.
//!
//! Times are whole seconds, as in the records of checks, so most agents record identical entries
//! even before they compare.

mod file;
mod past;
mod shares;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::Wake,
    time::Duration,
};

use quorate_catalog::{
    history::encode,
    record::{CheckRecord, CheckStatus, ServiceRecord},
    topics::index_at,
    view::{Member, Services, Status, View},
};
use quorate_core::{
    EventId, NodeId,
    catalog::{Body, RecordChange, RecordKey, RecordKind},
};
use quorate_host::{clock, sync::Lock as _};
use tokio::sync::Notify;

use crate::catalog::{
    events::Filters,
    failures::{Activity, Failures},
    notices::Notices,
};
use file::File;
use shares::Shares;

pub use quorate_catalog::history::{
    Change, EventState, Key, Log, NodeState, What, timeline::Counts,
};
pub(crate) use quorate_catalog::history::{STEP, Span};

/// Seconds after finding its cluster in which an agent is still learning the existing state. In
/// that time it records only the changes of its own services and checks.
const WARMUP_SECONDS: u64 = 3;
/// Seconds that another datacenter must fail to answer before that is reported as a problem. The
/// delay allows for the time that connecting takes.
const WAN_SILENCE_SECONDS: u64 = 5;
/// A user event is considered a possible cause of changes for this many seconds after it.
const EVENT_CAUSE_SECONDS: u64 = 1800;
/// A service replaces another one if it appears within this many seconds of that one's removal.
const RENAME_SECONDS: u64 = 30;
/// Maximum bytes of a user event's payload that the history keeps.
const MAX_PAYLOAD_BYTES: usize = 256;

/// The time in seconds since 1970.
pub fn now() -> u64 {
    clock::since_epoch().as_secs()
}

/// A service's certificate that is about to expire, because this agent could not renew it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiring {
    /// When half of the certificate's lifetime was over, in seconds since 1970.
    pub since: u64,
    /// When it expires, in seconds since 1970.
    pub end: u64,
    /// Why the renewal has failed.
    pub why: String,
}

/// When and where an instance was removed.
pub(crate) struct Removal {
    pub(crate) at: u64,
    pub(crate) node: NodeId,
    /// The service that appeared there at that time, and whether it has the same "ID" or "port".
    pub(crate) successor: Option<(String, &'static str)>,
}

/// The instances that a change removes and adds. A new name under the same ID does both.
fn removed_and_added(key: &Key, change: &Change) -> (Option<ServiceRecord>, Option<ServiceRecord>) {
    if !matches!(&key.what, What::Record(r) if r.kind == RecordKind::SERVICE) {
        return (None, None);
    }
    match [&change.before, &change.after].map(|body| ServiceRecord::decode(body.as_ref()?)) {
        [Some(old), Some(new)] if old.name.eq_ignore_ascii_case(&new.name) => (None, None),
        [old, new] => (old, new),
    }
}

/// Wakes the task that saves the log.
struct SaveWaker(Arc<Notify>);

impl Wake for SaveWaker {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// The changes that this agent has seen in the cluster, and its current connectivity problems.
#[derive(Debug)]
pub struct History {
    log: Mutex<Log>,
    /// What gossip has seen while a reader held `log`. Gossip must not wait for a reader, so the
    /// next holder of the lock moves these observations into the log.
    backlog: Mutex<Vec<Observation>>,
    /// A copy of [`Log::ready`], or 0 while that is unset.
    ready: AtomicU64,
    file: Mutex<Option<File>>,
    /// Wakes the task that saves the log when there are unsaved changes.
    unsaved: Arc<Notify>,
    /// The node ID of this agent.
    own: NodeId,
    /// Whether this agent has published all services and checks that it had at startup.
    knows_own: AtomicBool,
    /// Whether there is a cluster to join that this agent knows nothing of.
    expects_cluster: AtomicBool,
    /// Grows when missed changes arrive from another agent, or the recorded problems change.
    lessons: AtomicU64,
    /// Since which second this agent has failed to find its cluster, and why.
    cut_off: Mutex<Option<(u64, String)>>,
    /// Since which second connections to the leader fail, why, and whether that has lasted long
    /// enough to be reported.
    unreachable: Mutex<Option<(u64, String, bool)>>,
    /// For each datacenter that does not answer: since which second, and whether that is long
    /// enough to report.
    silent: Mutex<BTreeMap<String, (u64, bool)>>,
    /// The service certificates that this agent cannot renew, by service name.
    expiring: Mutex<BTreeMap<String, Expiring>>,
    /// On a server, how much history each client has offered.
    pub(crate) shares: Mutex<Shares>,
    /// Other problems that this agent has noticed, which `quorate doctor` reports.
    pub notices: Notices,
    /// The recent failures of what this agent does repeatedly, which `quorate doctor` reports.
    #[doc(hidden)]
    pub failures: Arc<Failures>,
}

impl History {
    /// Creates an empty history for the agent with the ID `own`.
    pub fn new(own: NodeId) -> Self {
        Self {
            log: Mutex::default(),
            backlog: Mutex::default(),
            ready: AtomicU64::new(0),
            file: Mutex::default(),
            unsaved: Arc::default(),
            own,
            knows_own: AtomicBool::new(false),
            expects_cluster: AtomicBool::new(false),
            lessons: AtomicU64::new(0),
            cut_off: Mutex::default(),
            unreachable: Mutex::default(),
            silent: Mutex::default(),
            expiring: Mutex::default(),
            shares: Mutex::default(),
            notices: Notices::default(),
            failures: Arc::default(),
        }
    }

    /// Records which other datacenters do not answer now.
    pub fn note_silent(&self, datacenters: Vec<String>) {
        let mut known = self.silent.locked();
        let counting = known.values().filter(|(_, counts)| *counts).count();
        known.retain(|name, _| datacenters.contains(name));
        for name in datacenters {
            let (since, counts) = known.entry(name).or_insert_with(|| (now(), false));
            *counts = *since + WAN_SILENCE_SECONDS <= now();
        }
        if known.values().filter(|(_, counts)| *counts).count() != counting {
            self.learned();
        }
    }

    /// Records which service certificates could not be renewed.
    pub(crate) fn note_expiring(&self, certificates: BTreeMap<String, Expiring>) {
        self.note(&mut *self.expiring.locked(), certificates);
    }

    /// Records the result of trying all join addresses. `why` is the error if the agent has reached
    /// no other member, and `None` otherwise.
    pub fn looked(&self, why: Option<String>) {
        let mut known = self.cut_off.locked();
        let since = known.as_ref().map_or_else(now, |(since, _)| *since);
        self.note(&mut *known, why.map(|why| (since, why)));
    }

    /// Records an attempt to reach the leader. `why` is the cause if the connection failed.
    pub fn asked(&self, second: u64, why: Option<String>) {
        let mut known = self.unreachable.locked();
        let since = known.as_ref().map_or(second, |(since, ..)| *since);
        // Report a failure only after two seconds, because a leader's restart causes a brief one.
        self.note(&mut *known, why.map(|why| (since, why, since + 2 <= second)));
    }

    fn note<T: PartialEq>(&self, known: &mut T, new: T) {
        if std::mem::replace(known, new) != *known {
            self.learned();
        }
    }

    /// Increments the counter [`History::lessons`], to tell readers that the history or the
    /// recorded problems have changed although the catalog's index has not.
    pub(crate) fn learned(&self) {
        self.lessons.fetch_add(1, Ordering::Relaxed);
    }

    /// Locks the log of changes.
    pub fn log(&self) -> MutexGuard<'_, Log> {
        self.up_to_date(self.log.locked())
    }

    fn up_to_date<'a>(&self, mut log: MutexGuard<'a, Log>) -> MutexGuard<'a, Log> {
        let backlog = std::mem::take(&mut *self.backlog.locked());
        backlog.into_iter().for_each(|observation| observation.add_to(&mut log));
        log
    }

    /// Loads the history that an earlier run saved in `dir`, where later changes are saved too.
    pub fn open(&self, dir: PathBuf) {
        let (file, mut log) = File::open(dir);
        log.saver = Some(Arc::new(SaveWaker(self.news())).into());
        if log.bytes() > 0 {
            // Trigger a save, which rewrites the file if its end is damaged.
            self.unsaved.notify_one();
        }
        *self.log() = log;
        *self.file.locked() = Some(file);
    }

    /// Writes unsaved changes, blocking on disk IO. Returns whether everything is saved.
    pub fn save(&self) -> bool {
        // Locking the log moves the backlog into it.
        drop(self.log());
        let mut file = self.file.locked();
        let Some(file) = file.as_mut() else { return true };
        let is_saved = file.save(&self.log);
        self.failures.record(Activity::Saving, "the history", file.error.as_ref());
        is_saved
    }

    /// The signal that wakes the saving task when the history has unsaved changes.
    pub fn news(&self) -> Arc<Notify> {
        Arc::clone(&self.unsaved)
    }

    /// Notes that this agent has published the services and checks that it had at startup. From now
    /// on, their updates are recorded as changes.
    pub fn know_own(&self) {
        self.knows_own.store(true, Ordering::Relaxed);
    }

    /// Whether [`Self::know_own`] has been called.
    pub(crate) fn knows_own(&self) -> bool {
        self.knows_own.load(Ordering::Relaxed)
    }

    /// Sets whether there is a cluster to join of which this agent knows no services yet.
    pub fn expect_cluster(&self, expects: bool) {
        self.expects_cluster.store(expects, Ordering::Relaxed);
    }

    /// Whether this agent has heard from its cluster, or expects none.
    pub fn is_complete(&self, is_synced: bool) -> bool {
        is_synced || !self.expects_cluster.load(Ordering::Relaxed)
    }

    /// Returns a recorder for changes seen at `time` (since 1970). A starting agent first learns
    /// the existing state, which must not count as changes. In that phase the recorder takes only
    /// this agent's own services and checks, and is `None` until those have been published.
    /// `is_synced` says whether the agent has heard from its cluster.
    pub fn at(&self, time: Duration, is_synced: bool) -> Option<ChangeRecorder<'_>> {
        let mut log = match self.ready.load(Ordering::Relaxed) {
            0 => Some(self.log()),
            _ => self.log.try_lock().ok().map(|log| self.up_to_date(log)),
        };
        let at = time.as_secs();
        let mut is_learning = true;
        if self.is_complete(is_synced) {
            if let Some(log) = &mut log {
                let ready = *log.ready.get_or_insert(at + WARMUP_SECONDS);
                if log.since == 0 {
                    log.since = ready;
                }
                self.ready.store(ready, Ordering::Relaxed);
            }
            is_learning = at < self.ready.load(Ordering::Relaxed);
        }
        if !is_learning {
            return Some(ChangeRecorder { history: self, log, at, only: None });
        }
        if !self.knows_own.load(Ordering::Relaxed) {
            return None;
        }
        Some(ChangeRecorder { history: self, log, at, only: Some(self.own) })
    }

    /// Whether this agent knows its cluster, and so can compare its history with that of others.
    /// `is_synced` says whether it has heard from its cluster.
    pub fn is_ready(&self, is_synced: bool) -> bool {
        self.at(Duration::from_secs(now()), is_synced).is_some_and(|c| c.only.is_none())
    }

    /// The index of the latest change of a member's health. For a failed member it uses the time in
    /// the history, so that it is right even if this agent started after the failure.
    pub fn health_index(&self, m: &Member) -> u64 {
        let has_failed = m.status == Status::Failed;
        let since = if has_failed { self.log().failed_since(m.record.id) } else { 0 };
        index_at(m.check_index, since)
    }

    /// Why this agent cannot reach other agents or the leader, if the cause is known.
    pub fn trouble(&self, view: &View) -> Option<String> {
        let is_other = |m: &Member| m.record.id != view.local_id && m.status == Status::Alive;
        let is_alone = !view.members().any(is_other);
        let found = if is_alone { self.cut_off() } else { self.unreachable() };
        found.map(|(_, why)| why)
    }

    /// If this agent cannot find its cluster: since when (in seconds since 1970), and why.
    pub fn cut_off(&self) -> Option<(u64, String)> {
        self.cut_off.locked().clone()
    }

    /// If connections to the leader keep failing: since when (in seconds since 1970), and why.
    pub fn unreachable(&self) -> Option<(u64, String)> {
        let known = self.unreachable.locked();
        known.as_ref().filter(|(.., counts)| *counts).map(|(since, why, _)| (*since, why.clone()))
    }

    /// The other datacenters that do not answer this server, each with the second since when.
    pub fn silent(&self) -> BTreeMap<String, u64> {
        let known = self.silent.locked();
        let counting = known.iter().filter(|(_, (_, counts))| *counts);
        counting.map(|(name, (since, _))| (name.clone(), *since)).collect()
    }

    /// The certificates of services that this agent cannot renew, by service.
    pub fn expiring(&self) -> BTreeMap<String, Expiring> {
        self.expiring.locked().clone()
    }

    /// The services whose latest instance to vanish did so because its node left, later than
    /// `after` (seconds since 1970). Maps each service name to the time and the node.
    pub fn left(&self, after: u64) -> BTreeMap<String, (u64, NodeId)> {
        let log = self.log();
        let changes = || log.within((after, u64::MAX));
        let nodes =
            changes().filter(|(key, c)| matches!(key.what, What::Node) && c.after.is_none());
        let nodes: BTreeMap<NodeId, u64> = nodes.map(|(key, _)| (key.node, key.at)).collect();
        let mut left = BTreeMap::new();
        if nodes.is_empty() {
            return left;
        }
        for (key, change) in changes() {
            let (Some(removed), _) = removed_and_added(key, change) else { continue };
            // Ignore services that were deregistered well before their node left, as finished jobs
            // are, or after it had come back.
            if nodes.get(&key.node).is_some_and(|at| key.at.abs_diff(*at) < 2) {
                left.insert(removed.name, (key.at, key.node));
            } else {
                left.remove(&removed.name);
            }
        }
        left
    }

    /// The latest removal of an instance of `service`, after the second `after`.
    pub(crate) fn last_removal(&self, service: &str, after: u64) -> Option<Removal> {
        let log = self.log();
        let (end, old) = log.within((after, u64::MAX)).rev().find_map(|(key, change)| {
            let old = removed_and_added(key, change).0?;
            old.name.eq_ignore_ascii_case(service).then_some((key, old))
        })?;
        let near = (end.at.saturating_sub(RENAME_SECONDS), end.at.saturating_add(RENAME_SECONDS));
        let of_node = log.within(near).filter(|(key, _)| key.node == end.node);
        let successors = of_node.filter_map(|(key, change)| {
            let new = removed_and_added(key, change).1?;
            let shared = if key.what == end.what {
                "ID"
            } else if new.port != 0 && new.port == old.port && new.address == old.address {
                "port"
            } else {
                return None;
            };
            Some((key.at.abs_diff(end.at), new.name, shared))
        });
        let nearest = successors.filter(|(_, name, _)| *name != old.name).min();
        let successor = nearest.map(|(_, name, shared)| (name, shared));
        Some(Removal { at: end.at, node: end.node, successor })
    }

    /// If `node` came back around `second`, returns the second at which its absence began. `None`
    /// if the check that changed at `second` had begun to pass in between.
    pub fn away_before(&self, node: NodeId, second: u64) -> Option<u64> {
        let log = self.log();
        let away = log.away_before(node, second)?;
        let had_recovered = log.within((second, second.saturating_add(1))).any(|(key, change)| {
            let before = || CheckRecord::decode(change.before.as_ref()?);
            key.node == node
                && matches!(&key.what, What::Record(r) if r.kind == RecordKind::CHECK)
                && before()
                    .is_some_and(|old| old.status == CheckStatus::Passing && old.since > away)
        });
        (!had_recovered).then_some(away)
    }

    /// A counter that grows when another agent supplies history that this agent had missed, or when
    /// the recorded connection or certificate problems change.
    pub fn lessons(&self) -> u64 {
        self.lessons.load(Ordering::Relaxed)
    }

    /// The time, title and payload of a user event that may have caused a change of `service` at
    /// `second`. `fits` selects candidates by their name and payload.
    pub fn event_before(
        &self,
        second: u64,
        service: &str,
        fits: &dyn Fn(&str, &str) -> bool,
    ) -> Option<(u64, String, String)> {
        let log = self.log();
        let near = log.within((second.saturating_sub(EVENT_CAUSE_SECONDS), second + 1)).rev();
        let events = near.filter_map(|(key, change)| {
            if !matches!(key.what, What::Event(_)) {
                return None;
            }
            let event = EventState::decode(change.after.as_ref()?)?;
            let payload = String::from_utf8_lossy(&event.payload).into_owned();
            if !fits(&event.name, &payload) || !event.filters.may_mean(service) {
                return None;
            }
            Some((key.at, event.title(), payload))
        });
        let events: Vec<_> = events.collect();
        // Prefer an event that mentions the service over a more recent one that does not.
        let names = |text: &str| text.to_lowercase().contains(&service.to_lowercase());
        let of_service = events.iter().find(|(_, title, payload)| names(title) || names(payload));
        of_service.or(events.first()).cloned()
    }
}

/// Something that gossip has seen.
#[derive(Debug)]
enum Observation {
    Change(Key, Change),
    /// The encoded name of the Raft leader at the time `at`.
    Leader {
        at: u64,
        name: Option<Body>,
        is_learning: bool,
    },
}

impl Observation {
    fn add_to(self, log: &mut Log) {
        match self {
            Self::Change(key, change) => log.add(key, change),
            Self::Leader { at, name, is_learning } => {
                let before = std::mem::replace(&mut log.leader, name.clone());
                // The first leader that this agent sees was elected at an unknown time.
                if before.is_some() && !is_learning {
                    let key = Key { at, what: What::Leader, node: NodeId::from_bytes([0; 16]) };
                    log.add(key, Change { before, after: name });
                }
            }
        }
    }
}

/// Records changes that were all seen in the same second.
pub struct ChangeRecorder<'a> {
    history: &'a History,
    /// `None` if a reader holds the log.
    log: Option<MutexGuard<'a, Log>>,
    at: u64,
    /// This agent's ID while it is still learning the cluster's state after startup. Only its own
    /// services and checks are recorded then.
    only: Option<NodeId>,
}

impl ChangeRecorder<'_> {
    fn observe(&mut self, observation: Observation) {
        if let Some(log) = &mut self.log {
            return observation.add_to(log);
        }
        self.history.backlog.locked().push(observation);
        self.history.unsaved.notify_one();
    }

    fn add(&mut self, at: u64, what: What, node: NodeId, change: Change) {
        let is_own = self.only == Some(node) && matches!(what, What::Record(_));
        if self.only.is_none() || is_own {
            self.observe(Observation::Change(Key { at, what, node }, change));
        }
    }

    /// Records how `new` differs from `services`. Call it before applying `new` to them.
    pub fn records(&mut self, services: &Services, new: &[RecordChange]) {
        for changes in new.chunk_by(|a, b| a.owner == b.owner) {
            if self.only.is_none_or(|only| only == changes[0].owner) {
                self.records_of(changes, services.bodies_on(changes[0].owner));
            }
        }
    }

    fn records_of(&mut self, new: &[RecordChange], old: impl Fn(&RecordKey) -> Option<Body>) {
        for RecordChange { owner, key, body } in new {
            let before = old(key);
            let at = match key.kind {
                RecordKind::SERVICE => self.at,
                RecordKind::CHECK => {
                    let [old, record] = [&before, body].map(|b| CheckRecord::decode(b.as_ref()?));
                    let record = record.filter(|r| old.is_some_and(|old| old.status != r.status));
                    // Prefer the time reported by the agent that runs the check, unless its clock
                    // is clearly wrong.
                    let is_plausible = |since: &u64| *since > 0 && self.at.abs_diff(*since) < 60;
                    record.map(|r| r.since).filter(is_plausible).unwrap_or(self.at)
                }
                _ => continue,
            };
            let change = Change { before, after: body.clone() };
            self.add(at, What::Record(key.clone()), *owner, change);
        }
    }

    /// Records the change of a node.
    pub fn node(&mut self, id: NodeId, before: Option<&Member>, after: Option<&Member>) {
        if self.only.is_some() {
            return;
        }
        let change = Change { before: NodeState::of(before), after: NodeState::of(after) };
        self.add(self.at, What::Node, id, change);
    }

    /// Records that the server `name` is now the Raft leader.
    pub fn leader(&mut self, name: &str) {
        let is_learning = self.only.is_some();
        self.observe(Observation::Leader { at: self.at, name: encode(&name), is_learning });
    }

    /// Records a user event.
    pub(crate) fn event(&mut self, id: EventId, name: &str, payload: &[u8], filters: Filters) {
        let payload = payload[..payload.len().min(MAX_PAYLOAD_BYTES)].to_vec();
        let after = encode(&EventState { name: name.to_owned(), payload, filters });
        let nobody = NodeId::from_bytes([0; 16]);
        self.add(self.at, What::Event(id), nobody, Change { before: None, after });
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::Label;

    use super::*;

    #[test]
    fn an_event_for_another_service_is_no_reason() {
        let history = History::new(NodeId::from_bytes([1; 16]));
        assert!(history.at(Duration::from_secs(1000), true).is_none(), "it learns what there is");
        for (second, service, payload) in [(1010, "web", "v5"), (1011, "^se", "v6")] {
            let id = EventId::from_bytes([payload.as_bytes()[1]; 16]);
            let filters = Filters { service: service.into(), ..Filters::default() };
            let mut changes = history.at(Duration::from_secs(second), true).unwrap();
            changes.event(id, "deploy", payload.as_bytes(), filters);
        }
        let before = |service| history.event_before(1012, service, &|_, _| true);
        let event =
            |second, title: &str, payload: &str| Some((second, title.into(), payload.into()));
        assert_eq!(before("web"), event(1010, "deploy to service web", "v5"));
        assert_eq!(before("search"), event(1011, "deploy to service ^se", "v6"));
        assert_eq!(before("db"), None);
    }

    #[test]
    fn gossip_records_changes_while_a_reader_holds_the_log() {
        let history = History::new(NodeId::from_bytes([1; 16]));
        drop(history.at(Duration::from_secs(1000), true));
        let reader = history.log();
        for (second, leader) in [(1010, "a"), (1011, "b"), (1012, "a")] {
            history.at(Duration::from_secs(second), true).unwrap().leader(leader);
        }
        drop(reader);
        assert_eq!(Vec::from_iter(history.log().all().map(|(key, _)| key.at)), [1011, 1012]);
    }

    #[test]
    fn a_leader_that_restarts_is_no_problem() {
        let history = History::new(NodeId::from_bytes([1; 16]));
        let asked = |second, why: Option<&str>| {
            history.asked(second, why.map(str::to_owned));
            history.unreachable()
        };
        assert_eq!(asked(100, Some("closed")), None);
        assert_eq!(asked(101, None), None);
        assert_eq!(asked(110, Some("no TLS")), None);
        assert_eq!(asked(112, Some("no TLS")), Some((110, "no TLS".to_owned())));
        assert_eq!(asked(113, None), None);

        // An agent that is alone reports why it cannot join, and not why the leader is unreachable.
        asked(120, Some("no TLS"));
        asked(122, Some("no TLS"));
        let view = View::new(1, history.own, Label::new("dc1").unwrap(), Vec::new());
        assert_eq!(history.trouble(&view), None);
        history.looked(Some("wrong key".into()));
        assert_eq!(history.trouble(&view).as_deref(), Some("wrong key"));
    }
}

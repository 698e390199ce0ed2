//! The services and checks of this agent in memory, without IO.
//!
//! The registry tracks which of them have changed and must still be gossiped to other agents.

mod capacity;
mod checks;
mod creation;
mod discovered;
mod host;
mod ports;
mod settings;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
};

use quorate_core::catalog::{Body, RecordKey, RecordKind};
use serde::{Deserialize, Serialize};
use store::names::same;

use super::{
    CheckDefinition, LocalError, Probe, ServiceDefinition,
    output::{ALIAS_PREFIX_BYTES, SHOWN_OUTPUT, abridge, is_news, shorten},
    proxy::{is_sidecar, sidecar_id},
};
use crate::record::{CheckRecord, CheckStatus, ServiceRecord};
use checks::{Checks, Stamps};
use ports::Ports;

pub use discovered::{Found, SyncReport};
pub use settings::{CheckSettings, Scripts, Source};

/// The clocks and tasks that the agent supplies to the registry, which has no IO of its own.
pub trait Runtime: Debug + Default + 'static {
    /// A point on the monotonic clock.
    type Instant: Copy + Debug;
    /// A task that ends when it is dropped.
    type Task: Debug;

    /// The reason why this operating system cannot run `os_service` checks. `None` if it can.
    const LACKS_OS_SERVICES: Option<&'static str> = None;

    /// The monotonic clock.
    fn now() -> Self::Instant;

    /// The wall clock, in seconds since 1970.
    fn unix_seconds() -> u64;
}

/// A service instance of this agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// The record that is published in the catalog.
    pub record: ServiceRecord,
    /// Where the service's definition comes from.
    pub source: Source,
    /// The tags that the service was registered with, if they were overridden through the catalog
    /// API.
    pub first_tags: Option<Vec<String>>,
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The status.
    pub status: CheckStatus,
    /// What the check printed.
    pub output: String,
}

/// A check of this agent.
#[derive(Debug)]
pub struct Check<R: Runtime> {
    /// The check's definition.
    pub definition: CheckDefinition,
    /// Where the definition comes from.
    pub source: Source,
    /// The latest result.
    pub latest: Outcome,
    /// The result that is published to other agents: the status, and a shortened output.
    pub shown: Outcome,
    /// When `shown` changed, in seconds since 1970. 0: before the start of the agent.
    published_at: u64,
    /// When the status changed to that of `shown`, in seconds since 1970.
    pub since: u64,
    /// A number that rises when the check is created, becomes critical or recovers. See
    /// [`CheckRecord::with_stamp`].
    #[doc(hidden)]
    pub stamp: u64,
    /// When the check was registered, or when its application last reported a result.
    pub reported: R::Instant,
    /// When the check became critical. `None` while it is not.
    pub critical_since: Option<R::Instant>,
    /// The task that runs the check.
    pub runner: Option<R::Task>,
    /// The task that deregisters the service once the check has been critical for too long.
    pub removal: Option<R::Task>,
}

impl<R: Runtime> Check<R> {
    fn new(definition: CheckDefinition, source: Source) -> Self {
        let latest = Outcome { status: definition.status, output: String::new() };
        let shown = latest.clone();
        let critical_since = latest.critical_since::<R>(None);
        let reported = R::now();
        let since = R::unix_seconds();
        Self {
            definition,
            source,
            latest,
            shown,
            published_at: since,
            since,
            stamp: 0,
            reported,
            critical_since,
            runner: None,
            removal: None,
        }
    }
}

impl Outcome {
    /// Since when a check with this result has been critical: `before` if it already was, or else
    /// now. `None` if the result is not critical.
    fn critical_since<R: Runtime>(&self, before: Option<R::Instant>) -> Option<R::Instant> {
        if self.status != CheckStatus::Critical {
            return None;
        }
        Some(before.unwrap_or_else(R::now))
    }
}

/// A change of a check's published status or output.
#[derive(Debug, PartialEq, Eq)]
pub struct StatusChange {
    /// The status before.
    pub old: CheckStatus,
    /// The result that other agents see now.
    pub new: Outcome,
}

/// The services and checks of this agent, and which of them remain to be published or saved.
#[derive(Debug, Default)]
pub struct Registry<R: Runtime> {
    services: BTreeMap<String, Service>,
    /// The `CreateIndex` of each service by its ID, apart from those in `unnumbered`.
    create_indexes: BTreeMap<String, u64>,
    /// The IDs of the services that have no `CreateIndex` yet.
    unnumbered: BTreeSet<String>,
    ports: Ports,
    checks: Checks<R>,
    /// Settings for all checks.
    pub settings: CheckSettings,
    /// Bytes that the catalog has left for new services and checks. With `None`, no limit is
    /// enforced.
    pub room: Option<usize>,
    /// How many tags all services may have together. With `None`, no limit is enforced.
    pub tag_quota: Option<usize>,
    /// How many tags all services have together.
    tag_count: usize,
    /// Name of this node.
    pub node: String,
    /// The services and checks whose changes have not been handed over for gossip yet.
    unpublished: BTreeSet<RecordKey>,
    /// Services and checks that have changed since they were saved.
    unsaved: BTreeSet<RecordKey>,
    /// The IDs of the checks whose tasks may have to be started or stopped, because they are new or
    /// their definition or status has changed.
    unsettled: Vec<String>,
    /// The services and checks that were restored from disk, and have not been registered again
    /// since.
    restored: BTreeSet<RecordKey>,
    /// The service names that this host's ACL tokens may write. A service from a configuration file
    /// or a container is kept out of the catalog unless its name is here. `None` allows all.
    allowed: Option<BTreeSet<String>>,
    /// The IDs of the services that were registered with this host's own token, each with whether
    /// it is kept out of the catalog because the token may no longer write it.
    bound: BTreeMap<String, bool>,
    stamps: Stamps,
}

impl<R: Runtime> Registry<R> {
    /// An empty registry of the node with this name.
    pub fn new(node: &str) -> Self {
        Self { node: node.to_owned(), ..Self::default() }
    }

    /// The services by ID.
    pub const fn services(&self) -> &BTreeMap<String, Service> {
        &self.services
    }

    /// The checks by ID.
    pub fn checks(&self) -> &BTreeMap<String, Check<R>> {
        &self.checks
    }

    /// The checks of a service instance, and those of the node.
    pub fn checks_for(&self, service_id: &str) -> impl Iterator<Item = &Check<R>> {
        let mut all: Vec<_> = self.checks.of("").collect();
        if !service_id.is_empty() {
            all.extend(self.checks.of(service_id));
        }
        all.sort_by(|a, b| a.definition.id.cmp(&b.definition.id));
        all.into_iter()
    }

    /// Mutable access to a check. The caller must not change its definition, because the lookup by
    /// service and the memory accounting would not be updated.
    pub fn check_mut(&mut self, id: &str) -> Option<&mut Check<R>> {
        self.checks.get_mut(id)
    }

    /// Adds or replaces a service with its checks and its proxy. Checks that exist keep their
    /// status. Earlier checks that the new definition lacks are removed only with `replace_checks`.
    ///
    /// # Errors
    /// Fails if a record is too large, a check is not allowed on this agent, no sidecar port is
    /// free, or a capacity limit is reached. Nothing has changed then.
    pub fn put_service(
        &mut self,
        service: ServiceDefinition,
        source: Source,
        replace_checks: bool,
    ) -> Result<(), LocalError> {
        let all = self.with_proxies(vec![service])?;
        let keys = all.iter().map(admit_service).collect::<Result<Vec<_>, _>>()?;
        all.iter().flat_map(|s| &s.checks).try_for_each(|c| self.admit(c, source))?;
        self.check_capacity(&all, &[])?;
        // Files are checked together, because a reload can move tags from one service to another.
        if source != Source::File {
            self.check_tags(all.iter().map(|s| (s.id.as_str(), s.record.tags.len())))?;
        }
        for (key, service) in keys.into_iter().zip(all) {
            self.write_service(key, service, source, replace_checks);
        }
        Ok(())
    }

    fn write_service(
        &mut self,
        key: RecordKey,
        ServiceDefinition { id, record, checks, .. }: ServiceDefinition,
        source: Source,
        replace_checks: bool,
    ) {
        // Drop the checks that Docker or Nomad has given an earlier service with this ID, because
        // they say nothing about the new one.
        self.remove_checks_of(&id, |c| matches!(c.source, Source::Found(_)) && c.source != source);
        if replace_checks {
            self.remove_checks_of(&id, |c| !checks.iter().any(|new| new.id == c.definition.id));
        }
        self.restored.remove(&key);
        let service = Service { record, source, first_tags: None };
        // Save only real changes, because some programs repeat their registrations constantly.
        if self.services.get(&id) != Some(&service) {
            self.unsaved.insert(key.clone());
        }
        self.unpublished.insert(key);
        // An ID that moves to another service is a newcomer there.
        if self.services.get(&id).is_some_and(|old| !same(&old.record.name, &service.record.name)) {
            self.create_indexes.remove(&id);
        }
        if !self.create_indexes.contains_key(&id) {
            self.unnumbered.insert(id.clone());
        }
        self.ports.add(service.record.port);
        self.tag_count += service.record.tags.len();
        if let Some(old) = self.services.insert(id, service) {
            self.tag_count -= old.record.tags.len();
            self.ports.remove(old.record.port);
        }
        checks.into_iter().for_each(|c| self.insert(c, source));
    }

    /// Overrides the tags of a service that has `enable_tag_override`. Returns whether they have
    /// changed.
    pub fn set_tags(&mut self, id: &str, tags: Vec<String>) -> bool {
        let Ok(key) = RecordKey::service(id) else { return false };
        let Some(service) = self.services.get_mut(id) else { return false };
        let record = &mut service.record;
        if !record.enable_tag_override || record.tags == tags {
            return false;
        }
        let old = std::mem::replace(&mut record.tags, tags);
        if record.encode().is_err() {
            record.tags = old;
            return false;
        }
        self.tag_count = self.tag_count + record.tags.len() - old.len();
        service.first_tags.get_or_insert(old);
        self.touch(key);
        true
    }

    /// Adds or replaces a check. One that exists keeps its status.
    ///
    /// # Errors
    /// Fails if the check's service does not exist, the check is too large or not allowed on this
    /// agent, or a capacity limit is reached. Nothing has changed then.
    pub fn put_check(&mut self, check: CheckDefinition, source: Source) -> Result<(), LocalError> {
        if !check.service_id.is_empty() && !self.services.contains_key(&check.service_id) {
            return Err(LocalError::of_nothing(&check));
        }
        self.admit(&check, source)?;
        self.check_capacity(&[], std::slice::from_ref(&check))?;
        self.insert(check, source);
        Ok(())
    }

    /// Fails if a check's record could become too large, or if this agent may not or cannot run the
    /// check.
    fn admit(&self, check: &CheckDefinition, source: Source) -> Result<(), LocalError> {
        let too_long = |e| LocalError::TooLong(check.id.clone(), e);
        RecordKey::check(&check.id).map_err(too_long)?;
        let output = "x".repeat(SHOWN_OUTPUT);
        let outcome = Outcome { status: check.status, output };
        record(check, &outcome, u64::MAX).with_stamp(u64::MAX / 2).encode().map_err(too_long)?;
        if let (Probe::OsService(_), Some(why)) = (&check.probe, R::LACKS_OS_SERVICES) {
            return Err(LocalError::Unsupported(check.id.clone(), why));
        }
        match (self.settings.scripts, source) {
            _ if !check.probe.is_script() => Ok(()),
            (Scripts::Never, _) => Err(LocalError::Scripts(check.id.clone())),
            (Scripts::Files, Source::Api | Source::Connection(_)) => Err(LocalError::ApiScripts),
            _ => Ok(()),
        }
    }

    fn insert(&mut self, definition: CheckDefinition, source: Source) {
        let id = definition.id.clone();
        let mut check = Check::<R>::new(definition, source);
        let mut is_same = false;
        if let Some(old) = self.checks.remove(&id) {
            // An unchanged check keeps its task. A TTL check does not, because each registration
            // restarts its TTL.
            if old.definition == check.definition && !matches!(old.definition.probe, Probe::Ttl(_))
            {
                check.runner = old.runner;
            }
            is_same = old.definition == check.definition && old.source == source;
            check.latest = old.latest;
            check.shown = old.shown;
            check.published_at = old.published_at;
            check.since = old.since;
            check.stamp = old.stamp;
            check.critical_since = old.critical_since;
        } else {
            check.stamp = self.stamps.next(check.since);
        }
        if let Ok(key) = RecordKey::check(&id) {
            if !is_same {
                self.unsaved.insert(key.clone());
            }
            self.restored.remove(&key);
            self.unpublished.insert(key);
        }
        self.checks.insert(id.clone(), check);
        self.unsettled.push(id);
    }

    /// Marks a service or check as restored from disk, until it is registered again.
    pub fn mark_restored(&mut self, key: Result<RecordKey, quorate_core::TooLong>) {
        self.restored.extend(key);
    }

    /// Whether the registry has this service or check.
    pub fn has(&self, key: &RecordKey) -> bool {
        match key.kind {
            RecordKind::SERVICE => self.services.contains_key(key.id()),
            _ => self.checks().contains_key(key.id()),
        }
    }

    /// Whether this service or check was restored from disk, and has not been registered again
    /// since.
    pub fn is_restored(&self, key: &RecordKey) -> bool {
        self.restored.contains(key)
    }

    /// Removes a service, its checks, and the proxy that was registered with it. Returns whether it
    /// existed.
    pub fn remove_service(&mut self, id: &str) -> bool {
        let Some(old) = self.services.remove(id) else { return false };
        self.create_indexes.remove(id);
        self.unnumbered.remove(id);
        self.tag_count -= old.record.tags.len();
        self.ports.remove(old.record.port);
        if let Ok(key) = RecordKey::service(id) {
            self.touch(key);
        }
        self.remove_checks_of(id, |_| true);
        let proxy = sidecar_id(id);
        if self.services.get(&proxy).is_some_and(|s| is_sidecar(&s.record)) {
            self.remove_service(&proxy);
        }
        true
    }

    /// Removes a check. Returns it if it existed.
    pub fn remove_check(&mut self, id: &str) -> Option<Check<R>> {
        self.touch_check(id);
        self.checks.remove(id)
    }

    fn remove_checks_of(&mut self, service: &str, is_old: impl Fn(&Check<R>) -> bool) {
        let old = self.checks.of(service).filter(|c| is_old(c)).map(|c| c.definition.id.clone());
        old.collect::<Vec<_>>().iter().for_each(|id| drop(self.remove_check(id)));
    }

    /// Removes the checks of a source, except those with these IDs.
    fn retain_checks(&mut self, source: Source, ids: &BTreeSet<&str>) {
        let own = self.checks.iter().filter(|(_, c)| c.source == source).map(|(id, _)| id);
        let old: Vec<_> = own.filter(|id| !ids.contains(id.as_str())).cloned().collect();
        old.iter().for_each(|id| drop(self.remove_check(id)));
    }

    /// Removes the services of a source, except those with these IDs. Returns the IDs of the
    /// removed ones.
    fn retain_services(&mut self, source: Source, ids: &BTreeSet<&str>) -> Vec<String> {
        let own = self.services.iter().filter(|(_, s)| s.source == source).map(|(id, _)| id);
        let old: Vec<_> = own.filter(|id| !ids.contains(id.as_str())).cloned().collect();
        old.iter().for_each(|id| _ = self.remove_service(id));
        old
    }

    /// Stores the result of a check. Returns the change if it is published.
    ///
    /// Every published change is gossiped to all agents. A new status is always published. If the
    /// status is unchanged, a new output is published only for a check that is not passing:
    /// immediately if it is the first output, and otherwise at a limited rate if its wording has
    /// changed.
    pub fn report(&mut self, id: &str, mut outcome: Outcome) -> Option<StatusChange> {
        let definition = &self.checks.get(id)?.definition;
        // Aliases can quote each other, so their outputs would grow with each round.
        if matches!(definition.probe, Probe::Alias { .. }) {
            shorten(&mut outcome.output, self.output_bytes(definition) + ALIAS_PREFIX_BYTES);
        }
        let check = self.checks.get_mut(id)?;
        if self.settings.discard_output {
            outcome.output.clear();
        }
        let old = check.latest.status;
        check.latest = outcome;
        check.critical_since = check.latest.critical_since::<R>(check.critical_since);
        // An unchanged status may still need publishing if there is output that explains a failure.
        // For example, a new check starts as critical, and only its first run says why.
        let has_reason = old != CheckStatus::Passing && !check.latest.output.is_empty();
        let is_same = check.latest.status == old;
        if is_same && !has_reason {
            return None;
        }
        let mut new = check.latest.clone();
        let now = R::unix_seconds();
        abridge(&mut new.output, SHOWN_OUTPUT);
        let shown = &check.shown.output;
        if is_same
            && !shown.is_empty()
            && !is_news(check.since, check.published_at, now, shown, &new.output)
        {
            return None;
        }
        if !is_same {
            check.since = now;
            if [old, new.status].contains(&CheckStatus::Critical) {
                check.stamp = self.stamps.next(now);
            }
        }
        check.shown = new.clone();
        check.published_at = now;
        self.touch_check(id);
        self.unsettled.push(id.to_owned());
        Some(StatusChange { old, new })
    }

    /// Size of the output that is kept of a check, in bytes.
    pub const fn output_bytes(&self, check: &CheckDefinition) -> usize {
        match check.output_max_size {
            0 => self.settings.output_max_size,
            own => own,
        }
    }

    /// Whether an alias check is about another node.
    pub fn is_elsewhere(&self, node: &str) -> bool {
        !node.is_empty() && !node.eq_ignore_ascii_case(&self.node)
    }

    /// The result of an alias check: that of a service of this node, or of the node itself if
    /// `service` is empty.
    pub fn aliased(&self, alias: &str, service: &str) -> Outcome {
        let outcome = |status, output| Outcome { status, output };
        if !service.is_empty() && !self.services.contains_key(service) {
            let output = format!("Service \"{service}\" is not registered with this agent");
            return outcome(CheckStatus::Critical, output);
        }
        // Skip this check and all node-level alias checks, which could otherwise depend on
        // themselves.
        let counts = |c: &&Check<R>| {
            let c = &c.definition;
            c.id != alias && !(c.service_id.is_empty() && matches!(c.probe, Probe::Alias { .. }))
        };
        let worst = self.checks_for(service).filter(counts).max_by_key(|c| c.latest.status);
        match worst {
            None => outcome(CheckStatus::Passing, "No checks found.".into()),
            Some(Check { definition, latest, .. }) if latest.status != CheckStatus::Passing => {
                let name = &definition.name;
                let output = &latest.output;
                let output = format!("Aliased check \"{name}\" failing: {output}");
                outcome(latest.status, output)
            }
            Some(_) => outcome(CheckStatus::Passing, "All checks passing.".into()),
        }
    }

    /// Restores a result from before a restart.
    pub fn restore(&mut self, id: &str, shown: Outcome, since: u64) {
        if let Some(check) = self.checks.get_mut(id) {
            check.since = since;
            check.critical_since = shown.critical_since::<R>(check.critical_since);
            check.latest = shown.clone();
            check.shown = shown;
            check.published_at = 0;
        }
    }

    /// Restores a check's stamp from before a restart. Sessions take a change of this number as a
    /// sign that the check has failed in between, so a new value would invalidate them.
    #[doc(hidden)]
    pub fn restore_stamp(&mut self, id: &str, stamp: u64) {
        self.stamps.close(stamp);
        if let Some(check) = self.checks.get_mut(id) {
            check.stamp = stamp;
        }
    }

    /// Marks a service or check as changed, so that it is published and saved.
    fn touch(&mut self, key: RecordKey) {
        self.unsaved.insert(key.clone());
        self.unpublished.insert(key);
    }

    fn touch_check(&mut self, id: &str) {
        if let Ok(key) = RecordKey::check(id) {
            self.touch(key);
        }
    }

    /// Replaces all services and checks that come from files. Unchanged ones keep their state.
    /// Returns the errors in the definitions. If validation finds any, nothing is changed.
    pub fn set_files(
        &mut self,
        services: Vec<ServiceDefinition>,
        checks: Vec<CheckDefinition>,
    ) -> Vec<LocalError> {
        let services = match self.with_proxies(services) {
            Ok(services) => services,
            Err(e) => return vec![e],
        };
        let mut errors = self.validate_files(&services, &checks);
        if !errors.is_empty() {
            return errors;
        }
        let own = services.iter().flat_map(|s| &s.checks);
        self.retain_checks(Source::File, &own.chain(&checks).map(|c| c.id.as_str()).collect());
        self.retain_services(Source::File, &services.iter().map(|s| s.id.as_str()).collect());

        for mut service in services {
            service.checks.retain(|check| !self.has_from_file(check));
            let changed = self.kept_tags(&service).map(|tags| (service.id.clone(), tags.clone()));
            errors.extend(self.put_service(service, Source::File, false).err());
            if let Some((id, tags)) = changed {
                self.set_tags(&id, tags);
            }
        }
        for check in checks {
            if !self.has_from_file(&check) {
                errors.extend(self.put_check(check, Source::File).err());
            }
        }
        errors
    }

    /// The overridden tags that a service keeps at a reload, because its file has the same tags.
    fn kept_tags(&self, service: &ServiceDefinition) -> Option<&Vec<String>> {
        let old = self.services.get(&service.id).filter(|old| old.source == Source::File)?;
        (old.first_tags.as_ref() == Some(&service.record.tags)).then_some(&old.record.tags)
    }

    fn has_from_file(&self, check: &CheckDefinition) -> bool {
        let known = self.checks.get(&check.id);
        known.is_some_and(|known| known.source == Source::File && known.definition == *check)
    }

    /// Returns the errors in the services and checks from configuration files.
    fn validate_files(
        &self,
        services: &[ServiceDefinition],
        checks: &[CheckDefinition],
    ) -> Vec<LocalError> {
        let of_services = services.iter().flat_map(|s| &s.checks);
        let refused = of_services.chain(checks).filter_map(|c| self.admit(c, Source::File).err());
        let ids: BTreeSet<&str> = services.iter().map(|s| s.id.as_str()).collect();
        let exists = |id: &str| {
            let old = self.services.get(id).is_some_and(|s| s.source != Source::File);
            id.is_empty() || old || ids.contains(id)
        };
        let alone = checks.iter().filter(move |c| !exists(&c.service_id));
        let long = services.iter().filter_map(|s| admit_service(s).err());
        let too_many = self.room_for_files(services, checks).err();
        refused.chain(alone.map(LocalError::of_nothing)).chain(long).chain(too_many).collect()
    }

    /// Takes the records to publish: those that have changed since the last call.
    pub fn take_changes(&mut self) -> Vec<(RecordKey, Option<Body>)> {
        self.stamps.close(0);
        let keys = std::mem::take(&mut self.unpublished);
        keys.into_iter().map(|key| (key.clone(), self.body(&key))).collect()
    }

    /// Takes the keys of the services and checks to save: those that have changed since the last
    /// call.
    pub fn take_unsaved(&mut self) -> BTreeSet<RecordKey> {
        std::mem::take(&mut self.unsaved)
    }

    /// The content of a record, or `None` if it does not exist. [`Registry::admit`] and
    /// [`Registry::put_service`] have checked the size.
    fn body(&self, key: &RecordKey) -> Option<Body> {
        if *key == RecordKey::service(key.id()).ok()? {
            if self.is_withheld(key.id()) {
                return None;
            }
            let service = self.services.get(key.id())?;
            return service.record.encode_with_create_index(self.create_index(key.id())).ok();
        }
        let check =
            self.checks.get(key.id()).filter(|c| !self.is_withheld(&c.definition.service_id))?;
        let record = record(&check.definition, &check.shown, check.since).with_stamp(check.stamp);
        let detailed = record.clone().with_details(&check.definition.details());
        // The size check at registration does not count the interval and timeout, so publish the
        // record without these details if they make it too large.
        detailed.encode().or_else(|_| record.encode()).ok()
    }

    /// The checks whose tasks may have to be started or ended.
    pub fn take_unsettled(&mut self) -> Vec<String> {
        std::mem::take(&mut self.unsettled)
    }

    /// Stops the tasks that run the checks.
    pub fn stop(&mut self) {
        for check in self.checks.values_mut() {
            check.runner = None;
            check.removal = None;
        }
    }
}

/// The catalog key of a service. Fails if its ID or its record is too long.
fn admit_service(service: &ServiceDefinition) -> Result<RecordKey, LocalError> {
    let key = service.record.encode().and_then(|_| RecordKey::service(&service.id));
    key.map_err(|e| LocalError::TooLong(service.id.clone(), e))
}

fn record(check: &CheckDefinition, shown: &Outcome, since: u64) -> CheckRecord {
    CheckRecord {
        name: check.name.clone(),
        service_id: check.service_id.clone(),
        status: shown.status,
        notes: check.notes.clone(),
        output: shown.output.clone(),
        kind: check.probe.kind().to_owned(),
        since,
        ..CheckRecord::default()
    }
}

#[cfg(test)]
mod tests;

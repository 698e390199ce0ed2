//! Persists the services and checks that were registered over HTTP, and the last result of every
//! check, so that a quick restart changes no DNS answer.
//!
//! `files` does the IO. [`Stored`] is the whole content, and [`JournalEntry`] a line of the
//! journal.

mod downgrade;
mod files;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::Path,
    time::Duration,
};

use quorate_base::persist::checksum::from_json;
use quorate_catalog::{record::ServiceRecord, url::masked_in};
use quorate_core::catalog::{RecordKey, RecordKind};
use quorate_host::{clock::now_ms, fs};
use serde::{Deserialize, Serialize};

use super::{
    Check, CheckDefinition, Probe, Registry, ServiceDefinition,
    downtime::{self, Downtime},
    registry::{Outcome, Service, Source},
    runner,
};

pub(super) use files::save;

/// The name of the file in the data directory.
pub(super) const FILE: &str = "services.json";
/// The format of the file, and of its journal.
const VERSION: u32 = 1;

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stored {
    version: u32,
    /// A random ID that ties this file to `services.journal`, the log of later changes. A journal
    /// with another ID in its header is ignored. Versions without a journal leave the field out.
    #[serde(default)]
    journal: u64,
    /// When the results were last known to be current, in milliseconds since 1970. Version 0.6 does
    /// not save it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    alive: Option<u64>,
    /// Services by ID.
    services: BTreeMap<String, ServiceRecord>,
    checks: Vec<CheckDefinition>,
    /// Results by the IDs of their checks, also of those in configuration files.
    results: BTreeMap<String, SavedResult>,
    /// Tag overrides from the catalog API, for services that are defined in configuration files.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    tags: BTreeMap<String, Tags>,
    /// The `CreateIndex` of services by ID, also of those from configuration files and containers.
    /// Version 0.7 does not save them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    create_indexes: BTreeMap<String, u64>,
}

/// An override of a service's tags through the catalog API (`enable_tag_override`).
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Tags {
    /// The configured tags when the override was made. If they change, the override is dropped.
    from: Vec<String>,
    to: Vec<String>,
}

impl Tags {
    fn of(service: &Service) -> Option<Self> {
        if service.source != Source::File {
            return None;
        }
        let from = service.first_tags.clone()?;
        Some(Self { from, to: service.record.tags.clone() })
    }
}

/// One line of the journal: the new value for each changed ID, or `None` for a removal.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct JournalEntry {
    services: BTreeMap<String, Option<ServiceRecord>>,
    checks: BTreeMap<String, Option<CheckDefinition>>,
    results: BTreeMap<String, Option<SavedResult>>,
    tags: BTreeMap<String, Option<Tags>>,
    create_indexes: BTreeMap<String, Option<u64>>,
}

impl JournalEntry {
    /// Builds the journal entry for the changed services and checks in `keys`.
    fn of(registry: &Registry, keys: &BTreeSet<RecordKey>) -> Self {
        let mut changed = Self::default();
        for key in keys {
            let id = key.id().to_owned();
            if key.kind == RecordKind::SERVICE {
                let service = registry.services().get(&id);
                changed.tags.insert(id.clone(), service.and_then(Tags::of));
                changed.create_indexes.insert(id.clone(), saved_create_index(registry, &id));
                let service = service.filter(|s| s.source == Source::Api);
                changed.services.insert(id, service.map(|s| s.record.clone()));
            } else {
                let check = registry.checks().get(&id);
                let definition = check.filter(|c| c.source == Source::Api);
                changed.checks.insert(id.clone(), definition.map(|c| c.definition.clone()));
                changed.results.insert(id, check.and_then(|c| SavedResult::of(c, false)));
            }
        }
        changed
    }
}

/// The `CreateIndex` of a service, unless the service ends with a client's connection.
fn saved_create_index(registry: &Registry, id: &str) -> Option<u64> {
    match registry.services().get(id)?.source {
        Source::Connection(_) => None,
        _ => registry.create_index(id),
    }
}

/// The last result of a check.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SavedResult {
    #[serde(flatten)]
    shown: Outcome,
    /// When the check got this status, in seconds since 1970.
    #[serde(default)]
    since: u64,
    /// A number that rises when the check fails, by which the leader detects even a brief failure
    /// and invalidates sessions. Version 0.5.0 does not save it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stamp: Option<u64>,
    /// When the check's TTL ends, in milliseconds since 1970. It is saved only at shutdown, because
    /// heartbeats cause no writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expires: Option<u64>,
}

impl SavedResult {
    /// The part of a check's state that is saved. `stops` says that the agent is shutting down.
    fn of(check: &Check, stops: bool) -> Option<Self> {
        let is_kept = !matches!(check.source, Source::Connection(_));
        let since = check.since;
        let stamp = Some(check.stamp);
        let expires = match runner::time_left(check) {
            Some(left) if stops => {
                Some(now_ms().saturating_add(u64::try_from(left.as_millis()).unwrap_or(u64::MAX)))
            }
            _ => None,
        };
        if !is_kept {
            return None;
        }
        Some(Self { shown: check.shown.clone(), since, stamp, expires })
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum StoreError {
    #[error("{0}")]
    Read(#[from] io::Error),
    #[error("{0}")]
    Format(#[from] serde_json::Error),
    #[error("it has format version {0}, this quorate reads versions up to {VERSION}")]
    Newer(u32),
}

impl Stored {
    /// The part of a registry that is saved to disk. `stops` says that the agent is shutting down.
    pub(super) fn of(registry: &Registry, stops: bool) -> Self {
        let services = registry.services().iter().filter(|(_, s)| s.source == Source::Api);
        let tags =
            registry.services().iter().filter_map(|(id, s)| Some((id.clone(), Tags::of(s)?)));
        let ids = registry.services().keys();
        let create_indexes =
            ids.filter_map(|id| Some((id.clone(), saved_create_index(registry, id)?)));
        let checks = registry.checks().values();
        let results = checks
            .clone()
            .filter_map(|c| Some((c.definition.id.clone(), SavedResult::of(c, stops)?)));
        let registered = checks.filter(|c| c.source == Source::Api);
        Self {
            version: VERSION,
            journal: 0,
            alive: Some(now_ms()),
            services: services.map(|(id, s)| (id.clone(), s.record.clone())).collect(),
            checks: registered.map(|c| c.definition.clone()).collect(),
            results: results.collect(),
            tags: tags.collect(),
            create_indexes: create_indexes.collect(),
        }
    }

    /// Reads the file and its journal. Without a file, the content is empty.
    pub(super) fn load(dir: &Path) -> Result<Self, StoreError> {
        /// Reads only the version, because the rest may be in a newer format.
        #[derive(Deserialize)]
        struct Format {
            version: u32,
        }
        let bytes = match fs::read(dir.join(FILE)) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(e) => return Err(e.into()),
        };
        let Format { version } = from_json(&bytes)?;
        if version > VERSION {
            return Err(StoreError::Newer(version));
        }
        let mut stored: Self = serde_json::from_slice(&bytes)?;
        if stored.journal == 0 {
            return Ok(downgrade::complete(dir, &bytes, stored));
        }
        stored.apply(files::read_journal(dir, stored.journal));
        if stored.alive.is_some() {
            stored.alive = stored.alive.max(downtime::last_alive(dir));
        }
        Ok(stored)
    }

    /// Replays journal entries, oldest first, on the content of `services.json`.
    fn apply(&mut self, later: Vec<JournalEntry>) {
        if later.is_empty() {
            return;
        }
        let checks = std::mem::take(&mut self.checks).into_iter();
        let mut checks: BTreeMap<_, _> = checks.map(|c| (c.id.clone(), c)).collect();
        for changed in later {
            apply(&mut self.services, changed.services);
            apply(&mut checks, changed.checks);
            apply(&mut self.results, changed.results);
            apply(&mut self.tags, changed.tags);
            apply(&mut self.create_indexes, changed.create_indexes);
        }
        self.checks = checks.into_values().collect();
    }

    /// Combines what was stored with what configuration files define. The files have priority.
    pub(super) fn restore(
        self,
        registry: &mut Registry,
        services: Vec<ServiceDefinition>,
        checks: Vec<CheckDefinition>,
    ) -> Vec<super::LocalError> {
        let dropped = |what: &str, e: super::LocalError| {
            tracing::warn!(subject = %what, error = %e, "saved {what} not restored: {e}");
        };
        for (id, record) in self.services {
            let key = RecordKey::service(&id);
            let service = ServiceDefinition { id, record, checks: Vec::new(), sidecar: None };
            match registry.put_service(service, Source::Api, false) {
                Ok(()) => registry.mark_restored(key),
                Err(e) => dropped("service", e),
            }
        }
        let errors = registry.set_files(services, checks);
        if !errors.is_empty() {
            // Stop here, because these errors abort the agent's start. Restoring the rest would
            // only add warnings about checks without a service.
            return errors;
        }
        for (id, index) in self.create_indexes {
            registry.restore_create_index(id, index);
        }
        for (id, Tags { from, to }) in self.tags {
            if registry.services().get(&id).is_some_and(|s| s.record.tags == from) {
                registry.set_tags(&id, to);
            }
        }
        for check in self.checks {
            if registry.checks().get(&check.id).is_some_and(|c| c.source == Source::File) {
                continue;
            }
            let key = RecordKey::check(&check.id);
            match registry.put_check(check, Source::Api) {
                Ok(()) => registry.mark_restored(key),
                Err(e) => dropped("check", e),
            }
        }
        let mut ends = Vec::new();
        for (id, mut last) in self.results {
            // Version 0.5.0 saved the URL's password in the output. Mask it now, because a passing
            // check keeps its old output.
            let probe = registry.checks().get(&id).map(|check| &check.definition.probe);
            if let Some(Probe::Http { url, .. }) = probe {
                last.shown.output = masked_in(&last.shown.output, url);
            }
            registry.restore(&id, last.shown, last.since);
            registry.restore_stamp(&id, last.stamp.unwrap_or(0));
            ends.push((id, last.expires));
        }
        // Resume the checks only after all results are restored. A check that fails now must get
        // a higher stamp (the number that orders failures) than every restored check, because
        // sessions are invalidated when the highest stamp of their checks rises.
        let downtime = self.alive.map(Downtime::after);
        for (id, end) in ends {
            let left = end.map(|end| Duration::from_millis(end.saturating_sub(now_ms())));
            runner::resume(registry, &id, left, downtime);
        }
        errors
    }
}

fn apply<T>(all: &mut BTreeMap<String, T>, changes: BTreeMap<String, Option<T>>) {
    for (id, new) in changes {
        match new {
            Some(new) => drop(all.insert(id, new)),
            None => drop(all.remove(&id)),
        }
    }
}

//! Services that are discovered from another program, such as Docker or Nomad, which decides which
//! of them exist.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Outcome, Registry, Runtime, Source, StatusChange};
use crate::{
    record::{HOST_PROXY, ServiceRecord},
    services::{CheckDefinition, Probe, ServiceDefinition, output::shorten},
};

/// A service that was discovered from another program.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// The ID of the instance.
    pub id: String,
    /// The record to publish in the catalog.
    pub record: ServiceRecord,
    /// The instance's health checks.
    pub checks: Vec<CheckDefinition>,
    /// Results of checks by their IDs. A check without an entry keeps its current result.
    #[serde(skip)]
    pub results: BTreeMap<String, Outcome>,
    /// The instance's `host:port`, unless the port is known to be for UDP.
    pub target: Option<String>,
    /// Whether the port is known to be for TCP.
    pub is_tcp: bool,
    /// Whether this host is known to reach the address of `target`. It never reaches its own
    /// containers in a macvlan network.
    #[serde(default)]
    pub is_reachable: bool,
}

impl Found {
    /// Creates a discovered service whose checks have no results yet.
    pub fn new(service: ServiceDefinition, target: Option<String>, is_tcp: bool) -> Self {
        let ServiceDefinition { id, record, checks, .. } = service;
        Self { id, record, checks, results: BTreeMap::new(), target, is_tcp, is_reachable: false }
    }

    /// Adds a check that Docker or Nomad runs, and whose result the agent only copies. It is
    /// critical until it has a result. `key` must be unique among the checks of this service.
    pub fn add_copied(&mut self, key: &str, name: &str, result: Option<Outcome>) {
        let id = format!("service:{}:{key}", self.id);
        let check = CheckDefinition::maintenance(id.clone(), name, &self.id, String::new());
        self.checks.push(CheckDefinition { probe: Probe::Copied, ..check });
        self.results.extend(result.map(|result| (id, result)));
    }
}

/// What [`Registry::set_found`] has done.
#[derive(Debug, Default)]
pub struct SyncReport {
    /// The names and IDs of new services.
    pub registered: Vec<(String, String)>,
    /// The IDs of removed services.
    pub deregistered: Vec<String>,
    /// New results, with the IDs of their checks.
    pub changes: Vec<(String, StatusChange)>,
    /// A message for each discovered service that could not be registered.
    pub refused: Vec<String>,
}

impl<R: Runtime> Registry<R> {
    /// Replaces the services from `source` with `all`. Unchanged services and checks keep their
    /// state. Those from another source are left alone, even if they have the same ID.
    pub fn set_found(&mut self, source: Source, all: &[Found]) -> SyncReport {
        let mut done = SyncReport::default();
        let mut services = BTreeSet::new();
        let mut checks = BTreeSet::new();
        for found in all {
            let id = found.id.as_str();
            let name = &found.record.name;
            let is_new = !self.services.contains_key(id);
            let put = match services.contains(id) {
                true => Err("two services have this ID; give each one its own".to_owned()),
                false => self.put_found(source, found, &mut done),
            };
            match put {
                Ok(()) => {
                    services.insert(id);
                    checks.extend(found.checks.iter().map(|check| check.id.as_str()));
                    if is_new {
                        done.registered.push((name.clone(), id.to_owned()));
                    }
                }
                Err(why) => done.refused.push(format!("service not registered: id={id}: {why}")),
            }
        }
        done.deregistered = self.retain_services(source, &services);
        self.retain_checks(source, &checks);
        done
    }

    fn put_found(
        &mut self,
        source: Source,
        found: &Found,
        done: &mut SyncReport,
    ) -> Result<(), String> {
        let known = self.services.get(&found.id);
        if known.is_some_and(|known| known.source != source) {
            return Err("a service from a file or from HTTP has this ID, and stays; remove it \
                        with 'quorate services deregister -id', or use another ID"
                .into());
        }
        for (reserved, owner) in [("consul", "the servers"), (HOST_PROXY, "the host's proxy")] {
            for (what, text) in [("name", &found.record.name), ("ID", &found.id)] {
                if text.eq_ignore_ascii_case(reserved) {
                    return Err(format!(
                        "the {what} {reserved} belongs to {owner}; use another one"
                    ));
                }
            }
        }
        let is_taken = |new: &&CheckDefinition| {
            self.checks.get(&new.id).is_some_and(|old| old.definition.service_id != found.id)
        };
        if let Some(CheckDefinition { id, .. }) = found.checks.iter().find(is_taken) {
            return Err(format!("the check {id} belongs to another service; use another ID"));
        }
        found.checks.iter().try_for_each(|c| self.admit(c, source)).map_err(|e| e.to_string())?;
        // Register only new or changed checks, because registering a TTL check again would restart
        // its TTL.
        let is_news = |new: &&CheckDefinition| {
            self.checks.get(&new.id).is_none_or(|c| c.source == source && c.definition != **new)
        };
        let checks: Vec<_> = found.checks.iter().filter(is_news).cloned().collect();
        if !checks.is_empty() || known.is_none_or(|known| known.record != found.record) {
            let id = found.id.clone();
            let record = found.record.clone();
            let service = ServiceDefinition { id, record, checks, sidecar: None };
            self.put_service(service, source, false).map_err(|e| e.to_string())?;
        }
        for (id, result) in &found.results {
            let Some(check) = self.checks.get(id).filter(|c| c.source == source) else { continue };
            let mut result = result.clone();
            shorten(&mut result.output, self.output_bytes(&check.definition));
            done.changes.extend(self.report(id, result).map(|change| (id.clone(), change)));
        }
        Ok(())
    }
}

//! Computes the services of an allocation from what Nomad says.

use std::{collections::BTreeMap, time::Duration};

use quorate_agent::services::{
    CheckFields, DefinitionError, Found, Outcome, ServiceDefinition, ServiceFields,
};
use quorate_catalog::record::CheckStatus;
use serde::Deserialize;

use super::job::{CheckNames, Declared, Part};
use crate::registration::{api::or_empty, config::NomadConfig, registrar::Group};

/// How Nomad's IDs of services begin. Ours must begin differently: Nomad removes services with
/// such an ID from the agent unless it has registered them there itself.
const NOMADS_PREFIX: &str = "_nomad-task-";

/// An element of `/v1/node/ID/allocations`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Allocation {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) namespace: String,
    pub(super) modify_index: u64,
    client_status: String,
    task_group: String,
    #[serde(default, deserialize_with = "or_empty")]
    job: Part,
    /// What remains of `job` after [`Allocation::slim`].
    #[serde(skip)]
    declared: Declared,
}

impl Allocation {
    /// Forgets all of the job but its services.
    pub(super) fn slim(mut self) -> Self {
        self.declared = Declared::new(std::mem::take(&mut self.job), &self.task_group);
        self
    }

    /// Whether its services are wanted. Nomad's list may still have those of a dead allocation. The
    /// servers call it `unknown` from a lost connection until the client has reported again.
    pub(super) fn counts(&self, config: &NomadConfig) -> bool {
        let is_wanted = config.namespaces.is_empty() || has(&config.namespaces, &self.namespace);
        let runs = matches!(self.client_status.as_str(), "running" | "unknown");
        is_wanted && runs && self.declared.has_services()
    }

    pub(super) const fn has_checks(&self) -> bool {
        self.declared.check_count() > 0
    }
}

fn has(namespaces: &[String], namespace: &str) -> bool {
    namespaces.iter().any(|name| name == "*" || name == namespace)
}

/// An element of `/v1/allocation/ID/services`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Entry {
    #[serde(rename = "ID")]
    id: String,
    service_name: String,
    #[serde(rename = "JobID")]
    job: String,
    datacenter: String,
    #[serde(default, deserialize_with = "or_empty")]
    tags: Vec<String>,
    address: String,
    port: u16,
}

/// The answer to `/v1/client/allocation/ID/checks`, by the IDs of checks.
pub(super) type Results = BTreeMap<String, Checked>;

/// The latest result of a check.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Checked {
    check: String,
    service: String,
    task: String,
    status: String,
    status_code: u16,
    output: String,
    /// When it ran, in seconds since 1970.
    timestamp: i64,
}

/// The results that count. An upgrade of Nomad can give a check a new ID, and leave its last result
/// under the old one. Two checks can have the same name, so only a surplus is left out.
fn current(results: &Results, checks: usize) -> Vec<(&String, &Checked)> {
    let is_replaced = |old: &Checked| {
        let name = (&old.task, &old.service, &old.check);
        let mut same = results.values().filter(|c| (&c.task, &c.service, &c.check) == name);
        same.any(|new| new.timestamp > old.timestamp)
    };
    let mut old: Vec<_> = results.iter().filter(|(_, checked)| is_replaced(checked)).collect();
    old.sort_by_key(|(_, checked)| checked.timestamp);
    old.truncate(results.len().saturating_sub(checks));
    results.iter().filter(|(id, _)| old.iter().all(|(gone, _)| gone != id)).collect()
}

impl Checked {
    /// `None`: it has not run yet. That is also so after a restart of the client.
    fn outcome(&self) -> Option<Outcome> {
        let (status, output) = match (self.status.as_str(), self.status_code) {
            ("pending", _) => return None,
            ("success", _) => (CheckStatus::Passing, self.output.clone()),
            (_, 0) => (CheckStatus::Critical, self.output.clone()),
            (_, code) => {
                // As in the agent's own checks, so that `why` shows the status and not the page.
                let page = self.output.trim();
                let mark = if page.is_empty() { "" } else { " Output: " };
                (CheckStatus::Critical, format!("HTTP status {code}{mark}{page}"))
            }
        };
        Some(Outcome { status, output })
    }

    /// Whether it has the names of an instance and of its task. That decides if the job does not.
    fn has_names_of(&self, entry: &Entry, all: &[Entry], allocation: &Allocation) -> bool {
        let start =
            |owner: &str| format!("{NOMADS_PREFIX}{}-{owner}-{}-", allocation.id, self.service);
        let starts = [start(&self.task), start(&format!("group-{}", allocation.task_group))];
        let fits =
            |e: &Entry, start: &str| e.service_name == self.service && e.id.starts_with(start);
        let start = starts.iter().find(|start| all.iter().any(|e| fits(e, start)));
        start.is_some_and(|start| fits(entry, start))
    }
}

/// The services of an allocation. `before`: those that it has had so far.
pub(super) fn of(
    allocation: &Allocation,
    entries: &[Entry],
    results: &Results,
    before: &[Found],
    config: &NomadConfig,
) -> Group {
    let (mut group, declared) = (Group::default(), &allocation.declared);
    let results = current(results, declared.check_count()).into_iter().map(|(id, checked)| {
        let Checked { task, service, check, .. } = checked;
        (id, checked, declared.origins(&allocation.id, &CheckNames { id, task, service, check }))
    });
    let results: Vec<_> = results.collect();
    let prefix = format!("{NOMADS_PREFIX}{}-", allocation.id);
    for entry in entries {
        let (name, job) = (&entry.service_name, &entry.job);
        let blocks = declared.blocks_of(entry.id.trim_start_matches(&prefix), name);
        let skipped = blocks.iter().find_map(|block| Some((block.skipped?, block.is_on_host())));
        if skipped.is_some() {
            group.warnings.insert(format!(
                "Nomad does not run a check of {name} job={job}: another service has one with the \
                 same settings; give each check a name of its own"
            ));
        }
        let interval = skipped.filter(|(_, is_on_host)| *is_on_host).map(|(nanos, _)| nanos);
        let mut found = match service(allocation, entry, interval.map(Duration::from_nanos), config)
        {
            Ok(found) => found,
            Err(why) => {
                group.warnings.insert(format!("service not registered: {name} job={job}: {why}"));
                continue;
            }
        };
        if allocation.has_checks() && results.is_empty() {
            // The client starts or stops. A new service waits for its checks.
            let Some(old) = before.iter().find(|old| old.id == found.id) else { continue };
            (found.checks, found.results) = (old.checks.clone(), old.results.clone());
        }
        for (id, checked, origins) in &results {
            let is_named = || entries.iter().any(|entry| entry.service_name == checked.service);
            let is_own = if blocks.is_empty() || origins.is_empty() {
                checked.has_names_of(entry, entries, allocation)
            } else if blocks.len() > 1 && checked.service != *name && is_named() {
                false
            } else {
                blocks.iter().any(|block| block.has_result(origins))
            };
            if is_own {
                found.add_copied(id.get(..8).unwrap_or(id), &checked.check, checked.outcome());
            }
        }
        group.services.push(found);
    }
    group
}

/// `interval`: that of a TCP check which the agent runs in place of one that Nomad skips.
fn service(
    allocation: &Allocation,
    entry: &Entry,
    interval: Option<Duration>,
    config: &NomadConfig,
) -> Result<Found, DefinitionError> {
    let Entry { service_name: name, address, port, .. } = entry;
    let namespace = &allocation.namespace;
    let is_plain = match &config.plain_namespaces[..] {
        [] => namespace == "default",
        plain => has(plain, namespace),
    };
    let meta = [
        ("nomad_allocation", &allocation.id),
        ("nomad_datacenter", &entry.datacenter),
        ("nomad_job", &entry.job),
        ("nomad_namespace", namespace),
    ];
    let target = (*port != 0 && !address.is_empty()).then(|| match address.contains(':') {
        true => format!("[{address}]:{port}"),
        false => format!("{address}:{port}"),
    });
    let tcp = target.clone().filter(|_| interval.is_some());
    let check = tcp.map(|tcp| CheckFields { tcp: Some(tcp), interval, ..CheckFields::default() });
    let service = ServiceDefinition::new(ServiceFields {
        id: Some(format!("nomad-{}", entry.id.trim_start_matches(NOMADS_PREFIX))),
        name: Some(if is_plain { name.clone() } else { format!("{name}-{namespace}") }),
        tags: entry.tags.clone(),
        address: Some(address.clone()),
        port: Some((*port).into()),
        meta: meta.map(|(key, value)| (key.to_owned(), value.clone())).into(),
        checks: check.into_iter().collect(),
        ..ServiceFields::default()
    });
    Ok(Found::new(service?, target, false))
}

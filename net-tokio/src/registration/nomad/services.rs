//! Computes the services of an allocation from what Nomad says.

use std::{collections::BTreeMap, time::Duration};

use quorate_agent::services::{
    CheckFields, DefinitionError, Found, Outcome, ServiceDefinition, ServiceFields,
};
use quorate_catalog::{record::CheckStatus, services::output::BODY_MARK};
use serde::Deserialize;

use super::job::{CheckNames, Declared, JobLevel};
use crate::registration::{api::or_empty, config::NomadConfig, registrar::Group};

/// The prefix of Nomad's service IDs. The IDs that quorate registers must not have it, because
/// Nomad's Consul integration deregisters such services from the agent unless it has registered
/// them itself.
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
    job: JobLevel,
    /// The services and checks that the job declares, which [`Allocation::slim`] extracts from
    /// `job`.
    #[serde(skip)]
    declared: Declared,
}

impl Allocation {
    /// Extracts the services and checks of this allocation's task group, and drops the rest of the
    /// job.
    pub(super) fn slim(mut self) -> Self {
        self.declared = Declared::new(std::mem::take(&mut self.job), &self.task_group);
        self
    }

    /// Whether the allocation's services should be registered. Nomad also lists dead allocations,
    /// which are skipped. The status `unknown` counts as running, because it only means that
    /// Nomad's servers have lost contact with the client.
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
pub(super) type Results = BTreeMap<String, CheckResult>;

/// The latest result of a check.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct CheckResult {
    check: String,
    service: String,
    task: String,
    status: String,
    status_code: u16,
    output: String,
    /// When the check ran, in seconds since 1970.
    timestamp: i64,
}

/// Drops stale check results. A Nomad upgrade can give a check a new ID, and leave its last result
/// under the old one. Two live checks can share a name too, so older results with the same name are
/// dropped only while there are more results than `checks`.
fn current(results: &Results, checks: usize) -> Vec<(&String, &CheckResult)> {
    let is_replaced = |old: &CheckResult| {
        let name = (&old.task, &old.service, &old.check);
        let mut same = results.values().filter(|c| (&c.task, &c.service, &c.check) == name);
        same.any(|new| new.timestamp > old.timestamp)
    };
    let mut old: Vec<_> = results.iter().filter(|(_, checked)| is_replaced(checked)).collect();
    old.sort_by_key(|(_, checked)| checked.timestamp);
    old.truncate(results.len().saturating_sub(checks));
    results.iter().filter(|(id, _)| old.iter().all(|(gone, _)| gone != id)).collect()
}

impl CheckResult {
    /// Converts the result. Returns `None` if the check has not run since the Nomad client started.
    fn outcome(&self) -> Option<Outcome> {
        let (status, output) = match (self.status.as_str(), self.status_code) {
            ("pending", _) => return None,
            ("success", _) => (CheckStatus::Passing, self.output.clone()),
            (_, 0) => (CheckStatus::Critical, self.output.clone()),
            (_, code) => {
                // Format the output like that of the agent's own HTTP checks, so that `quorate why`
                // shows the status and not the response body.
                let page = self.output.trim();
                let mark = if page.is_empty() { "" } else { BODY_MARK };
                (CheckStatus::Critical, format!("HTTP status {code}{mark}{page}"))
            }
        };
        Some(Outcome { status, output })
    }

    /// Whether this result names the service and task of `entry`. This is the fallback when the job
    /// does not show which instance a result belongs to.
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

/// Computes the services of an allocation. `before` has its services from the previous poll, whose
/// check results are kept while Nomad reports none.
pub(super) fn of(
    allocation: &Allocation,
    entries: &[Entry],
    results: &Results,
    before: &[Found],
    config: &NomadConfig,
) -> Group {
    let mut group = Group::default();
    let declared = &allocation.declared;
    let results = current(results, declared.check_count()).into_iter().map(|(id, checked)| {
        let CheckResult { task, service, check, .. } = checked;
        (id, checked, declared.origins(&allocation.id, &CheckNames { id, task, service, check }))
    });
    let results: Vec<_> = results.collect();
    let prefix = format!("{NOMADS_PREFIX}{}-", allocation.id);
    for entry in entries {
        let name = &entry.service_name;
        let job = &entry.job;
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
            // Results are missing while the Nomad client starts or stops. A known service keeps its
            // previous results, and a new one is not registered until it has some.
            let Some(old) = before.iter().find(|old| old.id == found.id) else { continue };
            found.checks = old.checks.clone();
            found.results = old.results.clone();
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

/// Builds the service for one instance. With an `interval`, the agent runs its own TCP check in
/// place of one that Nomad skips.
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
    let target = if *port == 0 || address.is_empty() {
        None
    } else if address.contains(':') {
        Some(format!("[{address}]:{port}"))
    } else {
        Some(format!("{address}:{port}"))
    };
    let tcp = if interval.is_some() { target.clone() } else { None };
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

//! The services and checks that a job declares for one allocation.
//!
//! Nomad does not say which service instance a check result belongs to, so this module matches both
//! to the blocks of the job specification. An instance's ID contains its task, name and port label,
//! and a result's ID is a digest of the check's settings. Names in the specification can contain
//! unexpanded `${...}` variables, so matching by name is approximate.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use sha2::{Digest, Sha256};

use super::md5;
use crate::registration::api::or_empty;

/// One level of a Nomad job specification: the job itself, a task group or a task.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct JobLevel {
    name: String,
    #[serde(deserialize_with = "or_empty")]
    task_groups: Vec<JobLevel>,
    #[serde(deserialize_with = "or_empty")]
    tasks: Vec<JobLevel>,
    #[serde(deserialize_with = "or_empty")]
    services: Vec<ServiceBlock>,
}

/// A `service` block.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ServiceBlock {
    name: String,
    provider: String,
    task_name: String,
    port_label: String,
    address: String,
    address_mode: String,
    #[serde(deserialize_with = "or_empty")]
    checks: Vec<CheckBlock>,
    /// The service's task, or `group-NAME` for a group service, as in the IDs of its instances.
    #[serde(skip)]
    owner: String,
    /// The indexes in [`Declared::running`] of the checks whose results apply to this service.
    #[serde(skip)]
    results: BTreeSet<usize>,
    /// Set if Nomad skips a check of this service as a duplicate of another service's check. Holds
    /// that check's interval in nanoseconds.
    #[serde(skip)]
    pub(super) skipped: Option<u64>,
}

/// The settings of a `check` block that are part of its ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct CheckBlock {
    task_name: String,
    name: String,
    #[serde(rename = "Type")]
    kind: String,
    port_label: String,
    on_update: String,
    address_mode: String,
    interval: u64,
    timeout: u64,
    protocol: String,
    path: String,
    method: String,
    #[serde(rename = "TLSSkipVerify")]
    tls_skip_verify: bool,
}

/// The fields of a check result that identify its check.
pub(super) struct CheckNames<'a> {
    pub(super) id: &'a str,
    pub(super) task: &'a str,
    pub(super) service: &'a str,
    pub(super) check: &'a str,
}

/// The services of a group that have the provider `nomad`.
#[derive(Debug, Default)]
pub(super) struct Declared {
    group: String,
    services: Vec<ServiceBlock>,
    /// The checks that Nomad runs, each with the index of its service. Checks with equal settings
    /// have one ID, and Nomad runs only the first of them.
    running: Vec<(usize, CheckBlock)>,
}

impl Declared {
    pub(super) fn new(job: JobLevel, group: &str) -> Self {
        let mut all = Self { group: group.to_owned(), ..Self::default() };
        let Some(own) = job.task_groups.into_iter().find(|part| part.name == group) else {
            return all;
        };
        let owner = format!("group-{group}");
        let of_group = own.services.into_iter().map(|s| ServiceBlock { owner: owner.clone(), ..s });
        let of_tasks = own.tasks.into_iter().flat_map(|JobLevel { name, services, .. }| {
            let of_task = move |s: ServiceBlock| ServiceBlock {
                owner: name.clone(),
                task_name: name.clone(),
                ..s
            };
            services.into_iter().map(of_task)
        });
        let mut places = BTreeMap::new();
        for mut service in of_group.chain(of_tasks).filter(|s| s.provider == "nomad") {
            for check in std::mem::take(&mut service.checks) {
                let place = *places.entry(check.clone()).or_insert_with(|| {
                    all.running.push((all.services.len(), check.clone()));
                    all.running.len() - 1
                });
                let first = all.services.get(all.running[place].0).unwrap_or(&service);
                let has_port =
                    !check.port_label.is_empty() || first.port_label == service.port_label;
                if has_port && first.address == service.address {
                    service.results.insert(place);
                } else {
                    service.skipped = Some(check.interval);
                }
            }
            all.services.push(service);
        }
        all
    }

    pub(super) const fn has_services(&self) -> bool {
        !self.services.is_empty()
    }

    /// The number of checks that Nomad runs for the allocation, and so of the results to expect.
    pub(super) const fn check_count(&self) -> usize {
        self.running.len()
    }

    /// Finds the job's `service` blocks that may have produced a service instance. There are
    /// several only if `${...}` variables in their names or port labels make them ambiguous. `id`
    /// is the part of the instance's ID after the allocation ID.
    pub(super) fn blocks_of(&self, id: &str, name: &str) -> Vec<&ServiceBlock> {
        closest(self.services.iter().filter_map(|service| {
            let port = id.strip_prefix(&format!("{}-{name}-", service.owner))?;
            Some((likeness(&service.name, name)? + likeness(&service.port_label, port)?, service))
        }))
    }

    /// The indexes in `running` of the checks that may have produced `result`. There are several
    /// only if neither the ID nor the names tell the checks apart.
    pub(super) fn origins(&self, allocation: &str, result: &CheckNames<'_>) -> Vec<usize> {
        let named = self.running.iter().enumerate().filter_map(|(place, (service, check))| {
            Some((place, &self.services[*service], check, likeness(&check.name, result.check)?))
        });
        let named: Vec<_> = named.collect();
        let has_id = |check: &CheckBlock| check.has_id(allocation, &self.group, result);
        if let Some((place, ..)) = named.iter().find(|(_, _, check, _)| has_id(check)) {
            return vec![*place];
        }
        let of_task = named.into_iter().filter(|(_, service, ..)| service.task_name == result.task);
        closest(of_task.filter_map(|(place, service, _, score)| {
            Some((score + likeness(&service.name, result.service)?, place))
        }))
    }
}

impl ServiceBlock {
    /// Whether a check result applies to this service. `origins` has the indexes of the checks that
    /// may have produced the result, from [`Declared::origins`].
    pub(super) fn has_result(&self, origins: &[usize]) -> bool {
        origins.iter().any(|place| self.results.contains(place))
    }

    /// Whether this service's instances use an address of the host.
    pub(super) fn is_on_host(&self) -> bool {
        self.address.is_empty() && matches!(self.address_mode.as_str(), "" | "auto" | "host")
    }
}

impl CheckBlock {
    /// Whether Nomad would derive the result's ID from this check. Nomad 1.11 hashes the settings
    /// with MD5, and later versions with SHA-256. Early versions leave out `tls_skip_verify`.
    fn has_id(&self, allocation: &str, group: &str, result: &CheckNames<'_>) -> bool {
        let Self { task_name, kind, port_label, on_update, address_mode, .. } = self;
        let name = result.check;
        let mut input = format!(
            "{allocation}{group}{task_name}{name}{kind}{port_label}{on_update}{address_mode}"
        )
        .into_bytes();
        input.extend([self.interval, self.timeout].map(u64::to_le_bytes).concat());
        input.extend(format!("{}{}{}", self.protocol, self.path, self.method).bytes());
        let early = input.len();
        input.extend(self.tls_skip_verify.to_string().bytes());
        match result.id.len() {
            32 => [&input[..], &input[..early]].iter().any(|input| md5::hex(input) == result.id),
            _ => store::hex(&Sha256::digest(&input)) == result.id,
        }
    }
}

/// Matches `text` against a template in which `${NAME}` stands for anything. Returns `None` if it
/// does not match, and otherwise a score that grows with the number of literal bytes matched.
fn likeness(template: &str, text: &str) -> Option<usize> {
    if template == text {
        return Some(text.len() + 1);
    }
    let mut parts = template.split("${");
    let mut rest = text.strip_prefix(parts.next()?)?;
    let mut score = text.len() - rest.len();
    let literals = parts.map(|part| part.split_once('}').map_or(part, |(_, literal)| literal));
    let mut literals: Vec<_> = literals.collect();
    let last = literals.pop()?;
    for literal in literals {
        rest = rest.split_once(literal)?.1;
        score += literal.len();
    }
    rest.ends_with(last).then_some(score + last.len())
}

/// The candidates with the highest score.
fn closest<T>(scored: impl Iterator<Item = (usize, T)>) -> Vec<T> {
    let all: Vec<_> = scored.collect();
    let best = all.iter().map(|(score, _)| *score).max();
    all.into_iter().filter(|(score, _)| Some(*score) == best).map(|(_, one)| one).collect()
}

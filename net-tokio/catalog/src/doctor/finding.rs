//! The problems that `quorate doctor` reports (findings), as `/v1/quorate/doctor` returns them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use serde::{Deserialize, Serialize};

use super::id::{FindingId, Property, Severity};
use crate::view::Member;

/// The ID of the finding about critical health checks. `/v1/quorate/problems` has more detail.
pub const CHECK_FAILING: &str = FindingId::CheckFailing.as_str();
/// The ID of the finding about services that ACLs hide from DNS.
pub const DNS_DENIED: &str = FindingId::DnsDenied.as_str();
pub(super) const SET_DNS_TOKEN: &str = "create a token that may, as with 'quorate acl token \
    create -templated-policy=builtin/dns', run 'quorate acl set-agent-token dns SECRET' there, \
    and put it into acl.tokens.dns to outlast a restart";
/// How many names [`listed`] shows before it only counts the rest.
const MAX_LISTED: usize = 5;

/// A problem that `quorate doctor` has found, with its cause and how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Finding {
    /// The kind of the finding, such as `disk-full`. IDs are stable, texts are not.
    #[serde(rename = "ID")]
    pub id: String,
    /// How urgent the finding is.
    pub severity: Severity,
    /// The nodes that need the repair. Empty if the finding concerns the whole cluster.
    pub nodes: BTreeSet<String>,
    /// All services that the finding concerns or names.
    pub services: BTreeSet<String>,
    /// What is wrong.
    pub cause: String,
    /// The command or setting that removes the cause.
    pub fix: String,
    /// Whether the problem is visible from outside the affected nodes, as a closed port is. If not,
    /// it reveals an agent's internal state, and is shown only to callers with `agent:read` there.
    #[serde(skip)]
    pub is_observable: bool,
}

// `id` is a string, because a finding from an agent of another version can have an ID that this
// version does not know. Such a finding is shown as it is, and has no properties.
impl Finding {
    /// Creates a finding with the severity that the table gives for `id`.
    #[doc(hidden)]
    pub fn new(id: FindingId, cause: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { severity: id.severity(), ..Self::fault(id.as_str(), cause, fix) }
    }

    /// Creates a finding about something that does not work.
    pub fn fault(id: &str, cause: impl Into<String>, fix: impl Into<String>) -> Self {
        let id = id.to_owned();
        let cause = cause.into();
        let fix = fix.into();
        Self {
            id,
            severity: Severity::Fault,
            nodes: BTreeSet::new(),
            services: BTreeSet::new(),
            cause,
            fix,
            is_observable: false,
        }
    }

    /// Creates a finding about a risk, which the operator may have accepted on purpose.
    pub fn advice(id: &str, cause: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { severity: Severity::Advice, ..Self::fault(id, cause, fix) }
    }

    /// Whether the finding is of the kind `id`.
    #[doc(hidden)]
    pub fn is(&self, id: FindingId) -> bool {
        self.id == id.as_str()
    }

    /// Whether the kind of the finding has `property`.
    #[doc(hidden)]
    pub fn has(&self, property: Property) -> bool {
        FindingId::parse(&self.id).is_some_and(|id| id.has(property))
    }

    /// Turns a fault into advice, for a kind that can be both.
    pub(super) fn into_advice(self) -> Self {
        debug_assert!(self.has(Property::AlsoAdvice), "the table has {} only as a fault", self.id);
        Self { severity: Severity::Advice, ..self }
    }

    /// Turns a reminder into a fault, because a path fails at what it reminds of.
    pub(super) fn into_fault(self) -> Self {
        Self { severity: Severity::Fault, ..self }
    }

    pub(super) fn on(mut self, m: &Member) -> Self {
        self.nodes.insert(m.record.name.to_string());
        self
    }

    pub(super) fn about(mut self, service: &str) -> Self {
        self.services.insert(service.to_owned());
        self
    }

    /// A copy that names only the node `m`.
    pub(super) fn only_on(&self, m: &Member) -> Self {
        Self { nodes: BTreeSet::new(), ..self.clone() }.on(m)
    }

    /// About how much memory the finding takes.
    pub(super) fn bytes(&self) -> usize {
        /// The struct, and the first allocations of its sets.
        const OVERHEAD: usize = 768;
        let texts = self.nodes.iter().chain(&self.services).chain([&self.cause, &self.fix]);
        OVERHEAD + texts.map(String::len).sum::<usize>()
    }

    pub(super) fn is_about(&self, service: &str) -> bool {
        self.services.iter().any(|name| name.eq_ignore_ascii_case(service))
    }

    pub(super) fn observable(self) -> Self {
        Self { is_observable: true, ..self }
    }
}

/// The result of a run of `quorate doctor`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Diagnosis {
    /// The name of the agent that has collected the reports.
    pub node: String,
    /// Number of members that are alive or have failed.
    pub agents: usize,
    /// Number of agents that have sent a report.
    pub answered: usize,
    /// Whether the diagnosis was made without waiting for the reports of all agents.
    #[serde(rename = "Partial")]
    pub is_partial: bool,
    /// The findings, with faults before advice.
    pub findings: Vec<Finding>,
}

/// The answer of `/v1/quorate/doctor`.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Examination {
    /// The problems that were found, and how many agents have answered.
    #[serde(flatten)]
    pub diagnosis: Diagnosis,
    /// Whether the findings are limited to the agent that was asked (`doctor -local`).
    #[serde(default, rename = "Local")]
    pub is_local: bool,
    /// Advice that a healthy cluster can have, too: clients that were refused, perhaps on purpose,
    /// and, during the cluster's first day, snapshots that are not copied off the servers.
    #[serde(default)]
    pub reminders: Vec<Finding>,
}

/// Merges the findings that differ only in their nodes and services, and puts faults before advice.
#[doc(hidden)]
pub fn merge(found: impl Iterator<Item = Finding>) -> Vec<Finding> {
    let mut merged = BTreeMap::<_, Finding>::new();
    for one in found {
        let key = (one.severity, one.id.clone(), one.cause.clone(), one.fix.clone());
        let same = merged.entry(key).or_insert_with(|| one.clone());
        same.nodes.extend(one.nodes);
        same.services.extend(one.services);
    }
    merged.into_values().collect()
}

/// Whether `found` already has a problem of the severity `Fault` that names the member `m`.
pub(super) fn blames(found: &[Finding], m: &Member) -> bool {
    let name = m.record.name.as_str();
    found.iter().any(|f| f.severity == Severity::Fault && f.nodes.contains(name))
}

/// A name for a command in a repair, or `placeholder` if a shell would interpret the name. Whoever
/// registers a service chooses its name and ID, and operators paste repairs into root's shell.
pub(super) fn argument<'a>(name: &'a str, placeholder: &'a str) -> &'a str {
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:@/".contains(c));
    if is_plain && !name.starts_with('-') { name } else { placeholder }
}

/// Formats names for a message: the first `MAX_LISTED` of them, and how many more there are.
pub fn listed(all: impl IntoIterator<Item = impl Display>) -> String {
    let mut all = all.into_iter().fuse();
    let first: Vec<_> = all.by_ref().take(MAX_LISTED).map(|name| name.to_string()).collect();
    match all.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_finding_of_another_version_passes_through_unchanged() {
        let sent = json!({
            "ID": "not-invented-yet",
            "Severity": "advice",
            "Nodes": ["a"],
            "Services": [],
            "Cause": "why",
            "Fix": "how",
        });
        let finding = Finding::deserialize(&sent).unwrap();
        assert!(!finding.has(Property::Absence));
        assert_eq!(json!(merge([finding].into_iter())), json!([sent]));
    }
}

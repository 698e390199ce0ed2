//! The rule of `quorate doctor` that compares the DNS domains of the agents.

use std::collections::BTreeMap;

use super::{
    finding::Finding,
    id::FindingId,
    observation::{self, Observation},
    report::Survey,
};

/// Reports the agents whose domain is not that of most agents. The servers break a tie.
pub(super) fn examine(survey: &Survey, found: &mut Vec<Finding>) {
    let mut users = BTreeMap::<String, Vec<_>>::new();
    for (m, seen) in observation::all(survey) {
        if let Observation::Domain { name } = seen {
            users.entry(name).or_default().push(m);
        }
    }
    let most = users
        .iter()
        .max_by_key(|(_, all)| (all.len(), all.iter().any(|m| m.record.role.is_server())));
    let Some((usual, _)) = most else { return };
    for (name, all) in users.iter().filter(|(name, _)| *name != usual) {
        let cause = format!("the agent has the domain .{name}, but other agents have .{usual}");
        let fix = "give all agents the same setting 'domain', and restart those that you change";
        found.extend(all.iter().map(|m| Finding::new(FindingId::DomainDiffers, &cause, fix).on(m)));
    }
}

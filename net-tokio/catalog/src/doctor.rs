//! Diagnoses a cluster from the reports of its agents, for `quorate doctor`, `why` and the web UI.
//! Each problem that a rule detects is a *finding*, with a cause and a fix.
//!
//! The rules for root causes run first. Later rules skip symptoms that those causes explain.
//!
//! A module uses only those below it in this list:
//!
//! - `rebuild` corrects the findings of the other modules after `init -restore`.
//! - `network`, `hosts`, `servers`, `services`, `setup` and `migration` have the rules.
//! - `settings` has the rules for changes that have not taken effect.
//! - `records` compares the records of enrolled hosts with the members and voters.
//! - `finding` has the result of the rules.
//! - [`report`] has the input of the rules.

mod finding;
mod hosts;
#[doc(hidden)]
pub mod migration;
mod network;
mod rebuild;
mod records;
pub mod report;
mod servers;
mod services;
mod settings;
mod setup;

use std::collections::BTreeMap;

use store::manage::ops::HostSummary;

pub use finding::{CHECK_FAILING, DNS_DENIED, Diagnosis, Examination, Finding, Severity, listed};
pub use network::is_closed_to_all;
pub use records::{HOST_TOKEN, SERVICE_WITHHELD};
use report::{Survey, is_expected};
pub use services::own_connections;
pub use setup::reminders;

/// Diagnoses the cluster from the agents' reports in `survey`. Returns the problems that `may_read`
/// allows, faults before advice. Those that differ only in their nodes and services are merged.
pub fn diagnose(survey: &Survey, may_read: &dyn Fn(&Finding) -> bool) -> Diagnosis {
    diagnose_hosts(survey, None, may_read)
}

/// Like [`diagnose`], but also compares the members with `enrolled`: the leader's list of the hosts
/// that were set up by `quorate init` or an invitation, if that list is available.
#[doc(hidden)]
pub fn diagnose_hosts(
    survey: &Survey,
    enrolled: Option<&[HostSummary]>,
    may_read: &dyn Fn(&Finding) -> bool,
) -> Diagnosis {
    let mut found = Vec::from_iter(network::isolation(survey));
    let is_connected = found.is_empty();
    hosts::causes(survey, &mut found);
    if is_connected {
        hosts::conflicts(survey, &mut found);
        network::examine(survey, &mut found);
        servers::examine(survey, &mut found);
        services::examine(survey, &mut found);
        migration::examine(survey, &mut found);
        if let Some(hosts) = enrolled {
            records::examine(survey, hosts, &mut found);
        }
    } else {
        found.extend(servers::last_voter(survey));
    }
    rebuild::examine(survey, enrolled.unwrap_or_default(), &mut found);
    found.extend(network::doubts(survey));
    hosts::configuration(survey, &mut found);
    servers::failed_snapshots(survey, &mut found);
    settings::examine(survey, &mut found);
    setup::examine(survey, &mut found);
    // Do not report `dns-denied` for a host that is already reported for its missing ACL token. DNS
    // uses that token, so replacing it with `quorate join` fixes both problems.
    let tokenless = found.iter().filter(|f| f.id == HOST_TOKEN && may_read(f));
    let tokenless = tokenless.flat_map(|f| f.nodes.clone()).collect();
    found.retain(|f| f.id != DNS_DENIED || f.nodes.is_disjoint(&tokenless));
    let mut merged = BTreeMap::<_, Finding>::new();
    for one in found.into_iter().filter(may_read) {
        let key = (one.severity, one.id.clone(), one.cause.clone(), one.fix.clone());
        let same = merged.entry(key).or_insert_with(|| one.clone());
        same.nodes.extend(one.nodes);
        same.services.extend(one.services);
    }
    let agents = survey.view.members().filter(|m| is_expected(&survey.view, m)).count();
    Diagnosis {
        node: survey.view.local().map(|m| m.record.name.to_string()).unwrap_or_default(),
        agents,
        is_partial: survey.agents().count() < agents,
        answered: survey.reports().count(),
        findings: merged.into_values().collect(),
    }
}

//! Diagnoses a cluster from the reports of its agents, for `quorate doctor`, `why` and the web UI.
//! Each problem that a rule detects is a *finding*, with a cause and a fix.
//!
//! The rules for root causes run first. Later rules skip symptoms that those causes explain.
//!
//! A module uses only those below it in this list:
//!
//! - `trace` follows the path for a name, and `mesh` for connections that have failed.
//! - `datacenters` has the rules for a federation, and for a name in another datacenter.
//! - `name` explains the answer of DNS, which is one step of the path.
//! - `path` has the steps from a program to a service.
//! - `reader` decides who may read a finding.
//! - `repairs` turns observations into findings.
//! - `repeated` has the findings about what keeps failing.
//! - `outside` has the part of a report that any member may have.
//! - `rebuild` corrects the findings of the other modules after `init -restore`.
//! - `network`, `hosts`, `servers`, `services`, `setup` and `migration` have the rules.
//! - `settings` has the rules for changes that have not taken effect.
//! - `domains` compares the DNS domains of the agents.
//! - `records` compares the records of enrolled hosts with the members and voters.
//! - `refused` has the finding about gossip that enforcement refuses.
//! - `obstacles` has the causes that lie in the routes and limits of a connecting host.
//! - `finding` has the result of the rules.
//! - `observation` has what agents have observed on the path.
//! - [`report`] has the input of the rules.
//! - `activity` has the table of what can keep failing, and the rule for that.
//! - `id` has the table of all kinds of findings.

#[doc(hidden)]
pub mod activity;
mod datacenters;
mod domains;
mod finding;
mod hosts;
mod id;
mod mesh;
#[doc(hidden)]
pub mod migration;
mod name;
mod network;
#[doc(hidden)]
pub mod observation;
#[doc(hidden)]
pub mod obstacles;
mod outside;
#[doc(hidden)]
pub mod path;
mod reader;
mod rebuild;
mod records;
mod refused;
mod repairs;
mod repeated;
pub mod report;
mod servers;
mod services;
mod settings;
mod setup;
#[doc(hidden)]
pub mod trace;

use std::collections::BTreeSet;

use store::manage::ops::HostSummary;

pub use finding::{CHECK_FAILING, DNS_DENIED, Diagnosis, Examination, Finding, listed, merge};
pub use id::{FindingId, Property, Records, Severity};
pub use mesh::{ExplainedFailures, own_connections};
pub use network::is_closed_to_all;
use obstacles::Obstacles;
pub use reader::Reader;
pub use records::{HOST_TOKEN, SERVICE_WITHHELD};
pub use refused::Refused;
use repairs::Audience;
use report::{Survey, is_expected};

/// The advice that does not affect the exit code of `doctor`. See [`Examination::reminders`].
/// Advice that quotes a KV key is left out unless `reads_key` allows that key.
#[doc(hidden)]
pub fn reminders(survey: &Survey, reads_key: &dyn Fn(&str) -> bool) -> Vec<Finding> {
    [
        setup::reminders(survey),
        hosts::reminders(survey),
        outside::reminders(survey),
        repairs::observed(survey, Audience::Reminders),
        repeated::reminders(survey, reads_key),
        repairs::maintenance(&survey.view),
    ]
    .concat()
}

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
    let obstacles = Obstacles::new(survey);
    found.extend(obstacles.findings());
    if is_connected {
        hosts::conflicts(survey, &mut found);
        network::examine(survey, &obstacles, &mut found);
        servers::examine(survey, &mut found);
        services::examine(survey, &mut found);
        migration::examine(survey, &mut found);
        if let Some(hosts) = enrolled {
            records::examine(survey, hosts, &mut found);
        }
    } else {
        found.extend(servers::last_voter(survey));
    }
    records::explain_withheld(&mut found);
    rebuild::examine(survey, enrolled.unwrap_or_default(), &mut found);
    found.extend(network::doubts(survey));
    hosts::configuration(survey, &mut found);
    servers::failed_snapshots(survey, &mut found);
    settings::examine(survey, &mut found);
    datacenters::examine(survey, &mut found);
    domains::examine(survey, &mut found);
    setup::examine(survey, &mut found);
    found.extend(repairs::observed(survey, Audience::Findings));
    repeated::examine(survey, &mut found);
    if is_connected {
        found.extend(mesh::examine(survey, &obstacles, &found));
    }
    for (cause, symptom) in FindingId::causes_and_symptoms() {
        let causes = found.iter().filter(|f| f.is(cause) && may_read(f));
        let explained = causes.flat_map(|f| f.nodes.clone()).collect();
        found.retain(|f| !f.is(symptom) || f.nodes.is_disjoint(&explained));
    }
    // The check of an instance behind a blocked port needs no repair of its own.
    let blocked = found.iter().filter(|f| f.is(FindingId::PortBlocked) && !f.services.is_empty());
    let blocked: BTreeSet<_> = blocked.map(|f| (f.nodes.clone(), f.services.clone())).collect();
    found.retain(|f| {
        !f.is(FindingId::CheckFailing) || !blocked.contains(&(f.nodes.clone(), f.services.clone()))
    });
    found.extend(servers::hidden_outage(&survey.view, &found, may_read));
    let agents = survey.view.members().filter(|m| is_expected(&survey.view, m)).count();
    Diagnosis {
        node: survey.view.local().map(|m| m.record.name.to_string()).unwrap_or_default(),
        agents,
        is_partial: survey.agents().count() < agents,
        answered: survey.reports().count(),
        findings: merge(found.into_iter().filter(may_read)),
    }
}

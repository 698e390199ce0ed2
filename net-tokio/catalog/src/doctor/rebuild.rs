//! Adjusts the advice of `quorate doctor` while a cluster is rebuilt with `init -restore`. The
//! usual advice would do harm then: old servers that are started again can elect a second leader.

use std::collections::BTreeSet;

use store::manage::ops::HostSummary;

use super::{
    finding::Finding,
    id::{FindingId, Property},
    records::{HOST_TOKEN, removal},
    report::{NoticeKind, Reach, Response, Survey, subject::STARTING},
};
use crate::{
    lead,
    view::{Member, Status},
};

const RESTORE_FIRST: &str = "after 'init -restore', keep the other servers off, and run 'quorate \
                             snapshot restore FILE' on the new one if it lacks the data; \
                             otherwise, ";
const UNLESS_LOST: &str = "; but if the servers have lost their data, restore a snapshot first";

pub(super) fn examine(survey: &Survey, hosts: &[HostSummary], found: &mut Vec<Finding>) {
    if !survey.is_enrolled() {
        return;
    }
    if is_founding(survey) {
        let own = survey.view.local().map_or("", |m| m.record.name.as_str());
        found.retain(|f| !f.is(FindingId::HostToken) || !f.nodes.contains(own));
    }
    if awaits_restore(survey) {
        let absences = found.iter_mut().filter(|f| f.has(Property::Absence));
        absences.for_each(|f| f.fix.insert_str(0, RESTORE_FIRST));
    } else if hosts.len() <= 1 {
        // The list of enrolled hosts is empty on a client, and has only the host that ran `init` if
        // the servers have lost their data. Either way the data may be lost, so wherever the advice
        // is to join again, add that a snapshot may have to be restored first.
        let joins = found.iter_mut().filter(|f| is_repaired_by_rejoin(survey, f));
        joins.for_each(|f| f.fix.push_str(UNLESS_LOST));
    }
    let nodes = former_servers(survey, hosts);
    let cause = "it has the data of another Raft cluster, as from before 'init -restore'";
    if nodes.is_empty() {
        return;
    }
    let is_former = |name: &String| nodes.iter().any(|node| node.eq_ignore_ascii_case(name));
    found.retain_mut(|f| {
        let is_replaced = f.has(Property::Absence) && f.nodes.iter().any(is_former);
        f.nodes.retain(|name| !(is_replaced && is_former(name)));
        !is_replaced || !f.nodes.is_empty()
    });
    let fix = format!(
        "keep it off: such servers elect a second leader if you start them. To use it again, run \
         'quorate join -reset' there with a new invitation for a server; {}",
        removal(survey)
    );
    found.push(Finding { nodes, ..Finding::new(FindingId::FormerServer, cause, fix).observable() });
}

/// Whether the advice for this problem is to run `quorate join` with a new invitation. Assumes a
/// cluster that was set up with `quorate init`.
fn is_repaired_by_rejoin(survey: &Survey, finding: &Finding) -> bool {
    if finding.has(Property::RejoinIfEnrolled) {
        let is_named = |m: &Member| finding.nodes.contains(m.record.name.as_str());
        return survey.reports().filter(|(m, _)| is_named(m)).all(|(_, report)| report.is_enrolled);
    }
    finding.has(Property::Rejoin)
}

/// Whether the local agent is the only server, and has just started. After `init`, with or without
/// `-restore`, such a server is about to create its own token, so the lack of one is no fault.
fn is_founding(survey: &Survey) -> bool {
    let own = survey.view.local_id;
    survey.view.servers().map(|m| m.record.id).eq([own])
        && survey.reports().any(|(m, report)| m.record.id == own && report.notes(STARTING))
}

/// Whether the cluster seems to wait for `snapshot restore`: the servers refuse a host's ACL token,
/// and the local agent knows no Raft cluster. Servers from `init -restore` refuse all host tokens
/// until they have their snapshot. Hosts run into that at different times, so a report from one
/// host is enough. But if nothing runs at the address of any server, another host's refusal is
/// from before their outage.
fn awaits_restore(survey: &Survey) -> bool {
    let is_down =
        |r: &Response| matches!(r, Response::Missing(Reach::Refused | Reach::Unreachable));
    let mut servers = survey.agents().filter(|(m, _)| m.record.role.is_server()).peekable();
    let is_outage = servers.peek().is_some() && servers.all(|(_, response)| is_down(response));
    let mut refused =
        survey.notices(NoticeKind::ProxyToken).filter(|(_, n)| n.subject == HOST_TOKEN);
    refused.any(|(m, _)| !is_outage || m.record.id == survey.view.local_id)
        && lead::cluster(&survey.view).is_none()
}

/// The servers that belong to another Raft cluster and do not answer. If such servers do answer,
/// the finding is `split-cluster` instead.
fn former_servers(survey: &Survey, hosts: &[HostSummary]) -> BTreeSet<String> {
    let view = &survey.view;
    let Some(own) = lead::cluster(view) else { return BTreeSet::new() };
    let is_recorded = |host: &&HostSummary| {
        host.cluster.as_ref().is_some_and(|cluster| *cluster != own.to_string())
    };
    let recorded: Vec<_> = hosts.iter().filter(is_recorded).collect();
    let is_former = |id| match view.leads().get(&id).and_then(|lead| lead.cluster) {
        Some(cluster) => cluster != own,
        None => recorded.iter().any(|host| host.voter() == Some(id)),
    };
    let silent = survey.agents().filter(|(_, response)| matches!(response, Response::Missing(_)));
    let members = silent.filter(|(m, _)| is_former(m.record.id));
    let is_gone = |name: &str| view.member_by_name(name).is_none_or(|m| m.status == Status::Left);
    let others = recorded.iter().filter(|host| is_gone(&host.node));
    let names = members.map(|(m, _)| m.record.name.to_string());
    names.chain(others.map(|host| host.node.clone())).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        doctor::{diagnose_hosts, report::Report},
        testing,
    };

    /// Runs the diagnosis with only the `recorded` nodes in the leader's list of enrolled hosts.
    /// Returns the fix that it suggests for the missing token of the client `agent-two`.
    fn repair_of_client(recorded: &[&str]) -> String {
        let view = Arc::new(testing::view(1));
        let report = Arc::new(Report { is_enrolled: true, ..Report::default() });
        let alive = view.members().filter(|m| m.status == Status::Alive);
        let responses =
            alive.map(|m| (m.record.id, Response::Report(Arc::clone(&report), (0, 0)))).collect();
        let survey = Survey { view, responses, refuting: BTreeSet::new() };
        let record = |node: &&str| HostSummary { node: (*node).into(), ..HostSummary::default() };
        let hosts = Vec::from_iter(recorded.iter().map(record));
        let mut found = diagnose_hosts(&survey, Some(&hosts), &|_| true).findings.into_iter();
        found.find(|f| f.is(FindingId::HostToken) && f.nodes.contains("agent-two")).unwrap().fix
    }

    #[test]
    fn a_server_that_knows_only_itself_advises_a_restore_before_a_rejoin() {
        let repair = repair_of_client(&["agent-one"]);
        assert!(repair.contains("restore a snapshot first"), "{repair}");
    }

    #[test]
    fn a_server_with_other_host_records_advises_no_restore() {
        let repair = repair_of_client(&["agent-one", "down"]);
        assert!(!repair.contains("restore"), "{repair}");
    }
}

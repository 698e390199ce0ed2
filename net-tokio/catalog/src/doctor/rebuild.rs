//! After `init -restore`, the usual repairs of other findings do harm. These rules replace them.

use std::collections::BTreeSet;

use store::manage::ops::HostSummary;

use super::{
    finding::Finding,
    records::{HOST_TOKEN, removal},
    report::{NoticeKind, Response, Survey, subject::STARTING},
};
use crate::{lead, view::Status};

/// The findings whose repair starts a host, or enrolls it again.
const ABSENCES: [&str; 11] = [
    "address-reused",
    "address-unreachable",
    "agent-down",
    "gossip-key-mismatch",
    "handshake-failed",
    "host-missing",
    "host-unreachable",
    "join-failed",
    "no-answer",
    "quorum-lost",
    HOST_TOKEN,
];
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
        found.retain(|f| f.id != HOST_TOKEN || !f.nodes.contains(own));
    }
    if awaits_restore(survey) {
        let absences = found.iter_mut().filter(|f| ABSENCES.contains(&&*f.id));
        absences.for_each(|f| f.fix.insert_str(0, RESTORE_FIRST));
    } else if hosts.len() <= 1 {
        // A client gets no records, and servers without their data have only that of the founder.
        let joins = found.iter_mut().filter(|f| f.fix.ends_with("with a new invitation"));
        joins.for_each(|f| f.fix.push_str(UNLESS_LOST));
    }
    let (nodes, cause) = (
        former_servers(survey, hosts),
        "it has the data of another Raft cluster, as from before 'init -restore'",
    );
    if nodes.is_empty() {
        return;
    }
    let is_former = |name: &String| nodes.iter().any(|node| node.eq_ignore_ascii_case(name));
    found.retain_mut(|f| {
        let is_replaced = ABSENCES.contains(&&*f.id) && f.nodes.iter().any(is_former);
        f.nodes.retain(|name| !(is_replaced && is_former(name)));
        !is_replaced || !f.nodes.is_empty()
    });
    let fix = format!(
        "keep it off: such servers elect a second leader if you start them. To use it again, move \
         /etc/quorate.d/cluster* and its data_dir away, and run 'quorate join' there with a new \
         invitation for a server; {}",
        removal(survey)
    );
    found.push(Finding { nodes, ..Finding::fault("former-server", cause, fix).observable() });
}

/// Whether the asker is the only server, and has just started. After `init`, with or without
/// `-restore`, it is about to create its own token.
fn is_founding(survey: &Survey) -> bool {
    let own = survey.view.local_id;
    survey.view.servers().map(|m| m.record.id).eq([own])
        && survey.reports().any(|(m, report)| m.record.id == own && report.notes(STARTING))
}

/// Whether servers with the CA refuse the token of a host, and the asker has no leader. Those from
/// `init -restore` do that until they have their snapshot. Hosts notice it at different times.
fn awaits_restore(survey: &Survey) -> bool {
    survey.notices(NoticeKind::ProxyToken).any(|(_, notice)| notice.subject == HOST_TOKEN)
        && lead::cluster(&survey.view).is_none()
}

/// The silent servers of another Raft cluster. Those that answer are a split cluster.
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

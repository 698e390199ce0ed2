//! Reports what this agent refuses of other hosts' gossip: in its log, to `doctor`, and as metrics.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quorate_base::limit::LogLimit;
use quorate_catalog::{
    doctor::{Refused as Statement, report::Notice},
    view::View,
};
use quorate_core::{
    Instant, Node,
    signed::{Reason, Refusal, Source, Subject},
};
use quorate_host::sync::Lock as _;
use store::access::AclState;
use tokio::time::sleep;

use crate::{handle::AgentHandle, own_host::signing::Refused};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a refused statement is reported. A hidden service is reported as long as it is there.
const REPORT_TIME: Duration = Duration::from_secs(100);
/// Maximum number of statements in the report for `doctor`.
const MAX_NOTICES: usize = 16;
/// Maximum number of hidden services that are examined, and counted in metrics.
const MAX_HIDDEN: usize = 64;

/// The number of all refusals, and the current ones. Hidden services come from the catalog, where
/// no other refusal can displace them. Others count only from the time `after` on.
fn read(node: &mut Node, now: Instant, after: Instant) -> (u64, Vec<Refusal>) {
    let objections = node.catalog().objections();
    let services =
        objections.filter(|(_, (subject, reason))| is_service(subject) || *reason == Reason::Quota);
    let hidden = services.take(MAX_HIDDEN).map(|(owner, (subject, reason))| Refusal {
        node: Some(owner),
        name: None,
        from: None,
        subject: subject.clone(),
        reason: *reason,
        count: 1,
        at: now,
    });
    let is_current = |one: &&Refusal| {
        let is_recent = one.at >= after && now.since(one.at) < REPORT_TIME;
        is_recent && !is_service(&one.subject) && !is_outdated_copy(node, one)
    };
    (node.refusal_count(), hidden.chain(node.refusals().filter(is_current).cloned()).collect())
}

/// Whether `refusal` is about this agent's own copy of a host's records. The catalog on disk may
/// date from before a rekeying, or from before the host enrolled and sent signed ones.
fn is_outdated_copy(node: &Node, refusal: &Refusal) -> bool {
    let is_signed = refusal.node.is_some_and(|owner| node.catalog().is_signed(owner));
    let is_replaced =
        refusal.subject == Subject::Records && refusal.reason == Reason::Unsigned && is_signed;
    refusal.from.is_none() && (refusal.reason == Reason::Forged || is_replaced)
}

const fn is_service(subject: &Subject) -> bool {
    matches!(subject, Subject::Service(_))
}

/// Orders refusals so that their sources take turns, and none can fill the report.
fn in_turns(all: Vec<Refusal>) -> impl Iterator<Item = Refusal> {
    let mut turns = BTreeMap::<_, usize>::new();
    let mut ordered = BTreeMap::new();
    for refusal in all {
        let share = (refusal.source(), refusal.reason);
        let turn = turns.entry(share).or_default();
        *turn += 1;
        ordered.insert((*turn, share), refusal);
    }
    ordered.into_values()
}

/// Names the host behind a refusal. A forgery is in the name of its victim, so it counts for the
/// host that has delivered it.
fn host(view: &View, refusal: &Refusal) -> String {
    let listed = refusal.node.and_then(|id| view.member(id)).map(|m| &m.record.name);
    let named = refusal.name.as_ref().or(listed).map(ToString::to_string);
    let sender = refusal.from.map(|ip| match view.by_ip(ip) {
        Some(member) => member.record.name.to_string(),
        None => ip.to_string(),
    });
    let is_forged = match refusal.reason {
        Reason::Forged => true,
        Reason::NotServer => refusal.subject != Subject::Records,
        // A listed member has a credential, and signs what it says under its ID and its name.
        Reason::Unsigned => {
            listed.is_some()
                || named.as_ref().is_some_and(|name| view.member_by_name(name).is_some())
        }
        _ => false,
    };
    // A member that delivers a stranger's statement may have made that stranger up.
    if refusal.reason == Reason::Unsigned
        && !is_forged
        && let Some(name) = &named
        && let Some(relay) = refusal.from.and_then(|ip| view.by_ip(ip))
    {
        return format!("{name} (through {})", relay.record.name);
    }
    let host = if is_forged { sender.or(named) } else { named.or(sender) };
    host.unwrap_or_else(|| "unknown".into())
}

pub(super) async fn report(handle: AgentHandle) {
    // A statement gets its notice when it is seen for the second time, because a credential or a
    // grant may be a moment behind what it allows. A sender that keeps making up new names repeats
    // no statement, so it is enough that the sender is seen for the second time.
    let mut senders = BTreeSet::new();
    let mut seen = BTreeMap::<Statement, Option<Arc<Notice>>>::new();
    let mut log = LogLimit::default();
    let mut after = Instant::ZERO;
    let mut was_rekeying = false;
    let shared = &handle.own_host().signing.refused;
    loop {
        sleep(POLL_INTERVAL).await;
        let mut before = std::mem::take(&mut seen);
        let earlier_senders = std::mem::take(&mut senders);
        // Until the end of a rekeying, honest hosts that it has locked out still send what the
        // former authority has signed. That end may lie anywhere since the last round.
        let is_rekeying = |acls: &AclState| acls.is_rekeying() || acls.replaces_keys();
        let is_rekeying = handle.access().with_book(is_rekeying);
        if std::mem::replace(&mut was_rekeying, is_rekeying) || is_rekeying {
            let Some(now) = handle.changes().jobs().run(|_, now| now).await else { return };
            after = now;
        }
        if !handle.own_host().enforces_hosts() {
            shared.locked().recent.clear();
            continue;
        }
        let read = move |node: &mut Node, now| read(node, now, after);
        let Some((total, current)) = handle.changes().jobs().run(read).await else { return };
        let mut refused = Refused { total, recent: BTreeMap::new() };
        for refusal in in_turns(current) {
            let host = host(&handle.view(), &refusal);
            let labels = (host.clone(), refusal.subject.as_str(), refusal.reason.as_str());
            *refused.recent.entry(labels).or_default() += refusal.count;
            let statement = Statement::new(host, &refusal);
            // The operator has removed a revoked host, so nothing is left to repair.
            let is_fault = refusal.reason != Reason::Revoked;
            if !is_fault || seen.len() == MAX_NOTICES || seen.contains_key(&statement) {
                continue;
            }
            let hold = || {
                if log.admits() {
                    tracing::warn!(node = %statement.host, "gossip refused: {statement}");
                }
                handle.history().notices.hold(statement.notice())
            };
            let share = (refusal.source(), refusal.reason);
            if matches!(refusal.source(), Source::Sender(_)) {
                senders.insert(share);
            }
            let notice = match before.remove(&statement) {
                Some(held) => Some(held.unwrap_or_else(hold)),
                None => earlier_senders.contains(&share).then(hold),
            };
            seen.insert(statement, notice);
        }
        *shared.locked() = refused;
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::NodeId;

    use super::*;

    #[test]
    fn no_sender_fills_the_report() {
        let refusal = |node: u8, from: u8, reason| Refusal {
            node: Some(NodeId::from_random([node; 16])),
            name: None,
            from: Some([10, 0, 0, from].into()),
            subject: Subject::Records,
            reason,
            count: 1,
            at: Instant::ZERO,
        };
        let mut all = Vec::from_iter((0..60).map(|node| refusal(node, 1, Reason::Unsigned)));
        let others = [refusal(1, 1, Reason::Quota), refusal(2, 2, Reason::Unsigned)];
        all.extend(others.clone());
        let reported = Vec::from_iter(in_turns(all).take(MAX_NOTICES));
        assert!(others.iter().all(|one| reported.contains(one)));
    }
}

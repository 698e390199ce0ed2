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
    signed::{Reason, Refusal, Subject},
};
use quorate_host::sync::Lock as _;
use tokio::time::sleep;

use crate::{handle::AgentHandle, servers::enroll::trust::Refused};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a refused statement is reported. A hidden service is reported as long as it is there.
const REPORT_TIME: Duration = Duration::from_secs(100);
/// Maximum number of statements in the report for `doctor`.
const MAX_NOTICES: usize = 16;

/// The number of all refusals, and the current ones.
fn read(node: &mut Node, now: Instant) -> (u64, Vec<Refusal>) {
    let mut hidden = BTreeSet::new();
    if node.refusals().next().is_some() {
        hidden.extend(node.catalog().withheld().map(|(owner, _)| owner));
    }
    // The node reports all hidden services of an owner anew at each change, so it accepts by now
    // those that it has last reported earlier.
    let services = node.refusals().filter(|refusal| matches!(refusal.subject, Subject::Service(_)));
    let latest = BTreeMap::from_iter(services.filter_map(|one| Some((one.node?, one.at))));
    let is_current = |refusal: &&Refusal| match refusal.subject {
        Subject::Service(_) => refusal
            .node
            .is_some_and(|id| hidden.contains(&id) && latest.get(&id) == Some(&refusal.at)),
        _ => now.since(refusal.at) < REPORT_TIME,
    };
    (node.refusal_count(), node.refusals().filter(is_current).cloned().collect())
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
        // A listed member has a credential, and signs what it says.
        Reason::Unsigned => listed.is_some(),
        _ => false,
    };
    let host = if is_forged { sender.or(named) } else { named.or(sender) };
    host.unwrap_or_else(|| "unknown".into())
}

pub(super) async fn report(handle: AgentHandle) {
    // A statement gets its notice when it is seen for the second time, because a credential or a
    // grant may be a moment behind what it allows.
    let mut seen = BTreeMap::<Statement, Option<Arc<Notice>>>::new();
    let mut log = LogLimit::default();
    let shared = &handle.store().host.signing.refused;
    loop {
        sleep(POLL_INTERVAL).await;
        let mut before = std::mem::take(&mut seen);
        if !handle.store().enforces_hosts() {
            shared.locked().recent.clear();
            continue;
        }
        let Some((total, current)) = handle.changes().jobs().run(read).await else { return };
        let mut refused = Refused { total, recent: BTreeMap::new() };
        for refusal in current {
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
            let notice = before.remove(&statement).map(|held| held.unwrap_or_else(hold));
            seen.insert(statement, notice);
        }
        *shared.locked() = refused;
    }
}

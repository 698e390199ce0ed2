//! Checks the caller's token for each record in a client's write of the catalog.
//!
//! The leader's view can be behind the log, and the log can change before the write reaches it. So
//! **a verdict counts only if each shared record that it has consulted is pinned**: the record is
//! among the copies in [`ExternalChange::seen`], and was judged as that copy has it. The log takes
//! a change only while all its copies are current. A client therefore gains nothing by false
//! copies, and the leader itself adds those that the client has left out.

mod admitted;
mod overlay;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use quorate_agent::{
    external::{confirm_copies, current_records},
    handle::AgentHandle,
    servers::access::AccessError,
};
use quorate_catalog::{
    record::NodeRecord,
    view::{
        Status, View,
        shared::{About, key_on, removal_key, tags_key, temporary_key},
    },
};
use quorate_core::{
    NodeId,
    catalog::{Body, Entry, RecordKey, RecordKind, SharedRecord},
};
use store::{
    access::{Caller, Sender, Who},
    server::Response,
    state::external::ExternalChange,
    versions::SENDERS,
};
use tokio::time::Instant;

use super::{damaged, denied};
use crate::ownership::Consulted;
pub(crate) use admitted::Admitted;

/// Maximum number of times that one change is judged. A pinned record can lead to another one, as
/// a check does to its service. Honest clients pin what they have read, and mostly need one round.
const MAX_ROUNDS: usize = 8;
/// Maximum number of records that one change adds or replaces. Removals have no limit, because a
/// node goes with all its services and checks.
const MAX_ADDED: usize = 65_536;
/// Maximum number of writes whose key an earlier write of the change has. A transaction has a few.
const MAX_REPEATS: usize = 1024;

pub(super) async fn check(
    handle: &AgentHandle,
    admitted: &Admitted,
    sender: &Sender,
    caller: &Caller,
    change: &mut ExternalChange,
) -> Result<(), Response> {
    if !has_canonical_keys(change) {
        return Err(damaged());
    }
    if has_too_many_writes(change) {
        return Err(denied("the request writes too many catalog records; split it"));
    }
    // Only the leader knows which tombstones are still needed.
    change.forget.clear();
    if handle.access().with_book(|acls| acls.confines(sender)) {
        let outdated = confirm_copies(handle, change).await.map_err(|_| Response::Busy)?;
        if !outdated.is_empty() {
            // The store must answer, because only it knows whether this is the retry of a change
            // that it has applied.
            *change = ExternalChange::outdated(outdated, change.now_ms);
            return Ok(());
        }
    } else if caller.secret().is_empty() && is_upgrading(&handle.view()) {
        return Ok(());
    }
    if change.writes.is_empty() {
        return Ok(());
    }
    let client_copies = change.seen.len();
    if check_token(handle, admitted, caller, change).await.is_err() {
        // The client's replica of the ACLs may be a moment ahead of this agent's.
        handle.access().catch_up().await;
        check_token(handle, admitted, caller, change).await?;
    }
    let missed = replaced_nodes(&change.seen[client_copies..], &change.writes);
    if !missed.is_empty() {
        *change = ExternalChange::outdated(missed, change.now_ms);
    }
    Ok(())
}

/// The nodes among `pinned` whose node ID `writes` give to another name, without writing them.
///
/// A client that is behind may not know such a node, and then plans no removal for it. The log
/// notices that only by the missing copy. Once the leader has pinned that copy, the log would take
/// the change, and both nodes would stay.
fn replaced_nodes(pinned: &[SharedRecord], writes: &[Entry]) -> Vec<RecordKey> {
    let nodes = || writes.iter().filter(|(key, _)| key.kind == RecordKind::NODE);
    let written = BTreeSet::from_iter(nodes().map(|(key, _)| key));
    let claimed = BTreeSet::from_iter(nodes().filter_map(|(_, body)| node_id(body.as_ref()?)));
    let is_replaced = |copy: &&SharedRecord| {
        copy.key.kind == RecordKind::NODE
            && !written.contains(&copy.key)
            && copy.body.as_ref().and_then(node_id).is_some_and(|id| claimed.contains(&id))
    };
    pinned.iter().filter(is_replaced).map(|copy| copy.key.clone()).collect()
}

fn node_id(node: &Body) -> Option<NodeId> {
    NodeRecord::decode(node)?.id.parse().ok()
}

/// A write of a few bytes can make the servers decode a large record, so the size of the request
/// does not limit their work.
fn has_too_many_writes(change: &ExternalChange) -> bool {
    let keys = BTreeSet::from_iter(change.writes.iter().map(|(key, _)| key));
    let added = change.writes.iter().filter(|(_, body)| body.is_some());
    added.count() > MAX_ADDED || change.writes.len() - keys.len() > MAX_REPEATS
}

/// Whether each key is spelled as agents write it. The log keeps two spellings apart, but a view
/// takes them for one record. A second spelling could thus hide a record from the checks below,
/// and so could a second copy with the same key.
fn has_canonical_keys(change: &ExternalChange) -> bool {
    let read = BTreeSet::from_iter(change.seen.iter().map(|copy| &copy.key));
    let written = change.writes.iter().map(|(key, _)| key);
    read.len() == change.seen.len() && read.into_iter().chain(written).all(is_canonical)
}

fn is_canonical(key: &RecordKey) -> bool {
    let Some(about) = About::new(key) else { return false };
    let canonical = match &about {
        About::Node | About::Coordinate(_) => {
            RecordKey::new(key.kind, &key.id().to_ascii_lowercase())
        }
        About::On((_, target)) => key_on(key.id().split('\0').next().unwrap_or_default(), target),
        About::Removal(target) => removal_key(target),
        About::Temporary(target) => temporary_key(target),
        About::Tags(target) => tags_key(target),
    };
    canonical.is_ok_and(|canonical| canonical == *key)
}

/// Whether a member has version 0.6 or older. A snapshot restore may then write its external nodes
/// last and without a token, because it has just replaced all tokens. Allowing that gives a member
/// nothing that it could not write by gossip.
fn is_upgrading(view: &View) -> bool {
    view.members().any(|m| m.status != Status::Left && m.record.protocol.1 < SENDERS)
}

async fn check_token(
    handle: &AgentHandle,
    admitted: &Admitted,
    caller: &Caller,
    change: &mut ExternalChange,
) -> Result<(), Response> {
    // `Caller::Anybody` would get the default token of this server.
    let caller = Caller::Token(caller.secret().to_owned());
    match handle.access().who(&caller).await {
        Ok(who) => {
            let view = || View::clone(&handle.view());
            let read = |keys| async move { current_records(handle, keys).await.ok() };
            let who = who.unobserved();
            pin_and_judge(&who, change, view, read).await?;
            let view = handle.view();
            if who.is_host() && view.is_enforced {
                admitted.add(&view, &change.writes, Instant::now()).map_err(Response::Denied)?;
            }
            Ok(())
        }
        Err(AccessError::NoCopy(_)) => Err(Response::NotLeader),
        Err(e) => Err(Response::Denied(e.to_string())),
    }
}

/// Judges `change` until the verdict rests only on pinned records. `read` gives the current
/// versions of the records that are still to be pinned.
async fn pin_and_judge<F: Future<Output = Option<Vec<SharedRecord>>>>(
    who: &Who,
    change: &mut ExternalChange,
    view: impl Fn() -> View,
    read: impl Fn(Vec<RecordKey>) -> F,
) -> Result<(), Response> {
    for _ in 0..MAX_ROUNDS {
        let consulted = Consulted::default();
        let verdict = rules::judge(view(), who, change, &consulted);
        let mut unpinned = consulted.into_inner();
        for copy in &change.seen {
            unpinned.remove(&copy.key);
        }
        if unpinned.is_empty() {
            change.writes = verdict?;
            return Ok(());
        }
        let copies = read(Vec::from_iter(unpinned)).await.ok_or(Response::Busy)?;
        change.seen.extend(copies);
    }
    Err(Response::Busy)
}

//! Finds out which members and services enforcement would refuse.

use std::collections::BTreeSet;

use quorate_catalog::{record::ServiceRecord, view::View};
use quorate_core::{Node, NodeId};
use store::manage::ops::Announcer;

use crate::handle::AgentHandle;

/// Number of members that the gossip task checks at a time, with two signatures each.
const MEMBERS_PER_JOB: usize = 8;

/// What is wrong with a member's gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// The member's record has no valid signature.
    Unsigned,
    /// The member's services and checks exceed the quota of a host.
    OverQuota,
}

fn flaw(node: &Node, id: NodeId) -> Option<Flaw> {
    if node.check_member(id)?.is_err() {
        return Some(Flaw::Unsigned);
    }
    node.catalog().exceeds_quota(id, node.limits().catalog_bytes).then_some(Flaw::OverQuota)
}

/// Those of `members` that have a flaw. An agent finds none until it knows the authority's key.
pub async fn find_flaws(handle: &AgentHandle, members: &[NodeId]) -> Vec<(NodeId, Flaw)> {
    let mut found = Vec::new();
    for some in members.chunks(MEMBERS_PER_JOB) {
        let ids = some.to_vec();
        let check = move |node: &mut Node, _| {
            Vec::from_iter(ids.into_iter().filter_map(|id| Some((id, flaw(node, id)?))))
        };
        found.extend(handle.changes().jobs().run(check).await.unwrap_or_default());
    }
    found
}

/// The member with the name `node`, and the services whose permission its records need.
pub fn announcer(view: &View, node: &str) -> Announcer {
    let member = view.member_by_name(node).map(|m| m.record.id);
    let mut services = BTreeSet::new();
    if let Some(id) = member {
        let records = view.services.records_on(id);
        for instance in records.outline().instances {
            let record = ServiceRecord::decode(instance.body).unwrap_or_default();
            services.extend(record.needed_names(instance.id));
        }
    }
    Announcer { node: node.to_owned(), member, services }
}

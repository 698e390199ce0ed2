//! Links a host to the member that runs with its token under another name, so that removing the
//! member can revoke the token. Such a member appears if `node_name` changes without `join`.

use quorate_core::NodeId;

use super::{
    encoding::EnrolledHost,
    registry::{Registration, mentions, records},
};
use crate::manage::{
    operation::{Handled, commit},
    request::{Managed, PlanContext},
};

/// Notes `member` in the record of the caller. A host that lies can only get itself revoked.
pub(in crate::manage) fn report(cx: &PlanContext<'_>, member: NodeId) -> Handled<bool> {
    let Some(host) = EnrolledHost::owner_of(cx, cx.who.accessor()) else {
        return Err(Managed::denied("this is no enrolled host"));
    };
    let alias = Some(member.to_string());
    if host.alias == alias {
        return commit(Vec::new());
    }
    commit(vec![EnrolledHost { alias, ..host }.save(cx.state)])
}

/// The names of the hosts whose token `member` has reported, unless its name `node` is enrolled.
pub(in crate::manage) fn find(cx: &PlanContext<'_>, node: &str, member: NodeId) -> Vec<String> {
    let name = Registration::read(cx, node);
    if name.entry.is_some() || !name.lapsed.is_empty() {
        return Vec::new();
    }
    let id = member.to_string();
    let likely = records(cx.state).filter(|entry| mentions(entry, &id)).map(EnrolledHost::of);
    likely.filter(|host| host.alias.as_ref() == Some(&id)).map(|host| host.node).collect()
}

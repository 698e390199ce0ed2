//! Turns the enforcement of host policies on and off, and says what it would refuse.

use std::collections::BTreeSet;

use quorate_core::NodeId;
use serde::{Deserialize, Serialize};

use super::{encoding::EnrolledHost, registry::records};
use crate::{
    access::{
        AclState,
        enforcement::{PREFIX, Settings},
    },
    manage::{
        operation::{Handled, Step, commit},
        request::{Managed, PlanContext, delete, put},
    },
    state::{self, Op, State, own::ENFORCED},
};

/// A host as gossip shows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Announcer {
    /// The node name, in lower case.
    pub node: String,
    /// The node ID, if the host is a member.
    pub member: Option<NodeId>,
    /// The services whose permission the host's records need, in lower case.
    pub services: BTreeSet<String>,
}

impl Announcer {
    /// Maximum number of hosts in one request, so that it does not delay the leader.
    pub const MAX_BATCH: usize = 128;
}

pub(super) fn check_batch(hosts: &[Announcer]) -> Result<(), Managed> {
    if hosts.len() > Announcer::MAX_BATCH {
        return Err(Managed::wrong(format!("the limit is {} hosts", Announcer::MAX_BATCH)));
    }
    Ok(())
}

/// For each host, the services that neither its credential nor a grant allows. `None` stands for a
/// host that has no credential for its node ID.
pub(in crate::manage) fn preview(
    cx: &PlanContext<'_>,
    hosts: Vec<Announcer>,
) -> Handled<Vec<Option<BTreeSet<String>>>> {
    check_batch(&hosts)?;
    let refused = |Announcer { node, member, mut services }| {
        let binding = cx.record::<EnrolledHost>("host", &node)?.binding?;
        services.retain(|name| !binding.allows(name));
        member.is_none_or(|id| id == binding.member).then_some(services)
    };
    Ok(Step::Done(Vec::new(), hosts.into_iter().map(refused).collect()))
}

/// Stores the switch. A cluster without enrolled hosts has none, because it would refuse everybody.
pub(in crate::manage) fn set(cx: &PlanContext<'_>, is_enforced: bool) -> Handled<bool> {
    if records(cx.state).next().is_none() && !cx.acls.enforces_hosts() {
        return Err(Managed::wrong("only a cluster from 'quorate init' can enforce host policies"));
    }
    commit(write(cx.state, is_enforced))
}

/// Turns enforcement on for `init`, unless an operator has set the switch in this Raft log.
pub(in crate::manage) fn start(cx: &PlanContext<'_>) -> Handled<bool> {
    let is_set = cx.state.own().get(PREFIX).is_some();
    commit(if is_set { Vec::new() } else { write(cx.state, true) })
}

pub(super) fn write(state: &State, is_enforced: bool) -> Vec<Op> {
    let settings = Settings { is_enforced, is_paused: false };
    vec![put(PREFIX.into(), &settings, state.own().get(PREFIX)), mark(is_enforced)]
}

/// The operation that makes agents stop checking gossip until the next [`write`].
pub(super) fn pause(state: &State) -> Op {
    put(PREFIX.into(), &Settings { is_enforced: false, is_paused: true }, state.own().get(PREFIX))
}

fn mark(is_enforced: bool) -> Op {
    if is_enforced { state::set(ENFORCED.into(), "true") } else { delete(ENFORCED.into()) }
}

/// The operation that corrects what snapshots say about the switch, after a restore has changed it.
pub(crate) fn mark_enforcement(state: &State, acls: &AclState) -> Option<Op> {
    let is_marked = state.own().get(ENFORCED).is_some();
    (is_marked != acls.enforces_hosts()).then(|| mark(!is_marked))
}

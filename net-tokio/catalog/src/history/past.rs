//! What an agent would have answered at an earlier time.

use std::collections::BTreeMap;

use quorate_core::{
    NodeId,
    catalog::{Body, RecordChange},
};

use super::{Log, NodeState, What};
use crate::{
    topics::{Touched, index_of},
    view::{Member, Status, View, server_service},
};

/// The state of something at an earlier time, and since when it was like that, in seconds since
/// 1970. 0: for longer than the history goes back.
type State = (Option<Body>, u64);

/// Earlier states of nodes and records, each with the index at which it began.
pub type PastStates = Vec<(What, NodeId, Option<Body>, u64)>;

impl Log {
    /// Everything that has changed after this time, as it was then.
    fn states(&self, at: u64) -> BTreeMap<(&What, NodeId), State> {
        let mut found = BTreeMap::new();
        for (key, change) in self.within((at + 1, u64::MAX)) {
            let state = || (change.before.clone(), 0);
            found.entry((&key.what, key.node)).or_insert_with(state);
        }
        for (key, _) in self.within((0, at + 1)) {
            if let Some((_, since)) = found.get_mut(&(&key.what, key.node)) {
                *since = key.at;
            }
        }
        found
    }

    /// What [`restore`] needs to take the view `now` back to this time, in seconds since 1970.
    ///
    /// # Errors
    /// When the history begins.
    pub fn states_at(&self, now: &View, at: u64) -> Result<PastStates, u64> {
        if at < self.since || self.since == 0 {
            return Err(self.since);
        }
        let states = self.states(at).into_iter().map(|((what, node), (body, since))| {
            let index = index_of(now.index, if since == 0 { at } else { since });
            (what.clone(), node, body, index)
        });
        Ok(states.collect())
    }
}

/// Gives everything in a view another state, with the index at which that has begun.
pub fn restore(now: &View, states: PastStates) -> View {
    let (mut view, mut records) = (now.clone(), Vec::new());
    for (what, id, body, index) in states {
        match what {
            What::Node => {
                let member = body.as_ref().and_then(|body| restored(body, index));
                let offer = member.as_ref().filter(|m| m.external.is_none());
                records.extend(server_service(id, offer).map(|change| (change, index)));
                let is_host = member.as_ref().is_some_and(|m| m.external.is_some());
                if is_host || now.hosts.get(id).is_some() {
                    view.hosts.set(id, member);
                } else {
                    view.set_member(id, member);
                }
            }
            What::Record(key) => records.push((RecordChange { owner: id, key, body }, index)),
            What::Event(_) | What::Leader => {}
        }
    }
    let (nodes, mut services) = (view.clone(), std::mem::take(&mut view.services));
    let name = |id| nodes.by_id(id).map(|m| m.record.name.to_string());
    // What appears anew has the time of its change.
    let gone = records.iter().map(|(change, _)| RecordChange { body: None, ..change.clone() });
    services.apply(gone.collect(), now.index, name, &mut Touched::default());
    for (change, index) in records {
        services.apply(vec![change], index, name, &mut Touched::default());
    }
    view.services = services;
    view
}

/// The node with this state.
pub(super) fn restored(body: &Body, index: u64) -> Option<Member> {
    let NodeState { record, has_failed, host } = NodeState::decode(body)?;
    let status = if has_failed { Status::Failed } else { Status::Alive };
    Some(Member {
        create_index: index,
        modify_index: index,
        check_index: index,
        status_index: index,
        external: host.map(Into::into),
        ..Member::new(record.into(), status)
    })
}

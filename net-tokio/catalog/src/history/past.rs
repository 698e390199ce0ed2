//! What an agent would have answered at an earlier time.

use std::collections::BTreeMap;

use quorate_core::{
    NodeId,
    catalog::{Body, RecordChange},
};

use super::{Log, NodeState, What};
use crate::{
    topics::index_of,
    view::{Member, Status, View, server_service},
};

/// The state of something at an earlier time, and since when it was like that, in seconds since
/// 1970. 0: for longer than the history goes back.
type State = (Option<Body>, u64);

/// Earlier states of nodes, services and checks. Each entry has the item, its node, its encoded
/// state (`None` if it did not exist), and the blocking-query index at which it got that state.
pub type PastStates = Vec<(What, NodeId, Option<Body>, u64)>;

impl Log {
    /// For each node or record that has changed after the second `at`: its state at that second.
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

    /// The states at the time `at` (in seconds since 1970) of everything that has changed since.
    /// [`restore`] applies them to the current view `now` to rebuild the catalog of that time.
    ///
    /// # Errors
    /// Fails if the history does not reach back to `at`. The error is the time at which it begins.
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

/// A copy of the view `now` in which nodes and records have their earlier `states`.
pub fn restore(now: &View, states: PastStates) -> View {
    let mut view = now.clone();
    let mut records = Vec::new();
    for (what, id, body, index) in states {
        match what {
            What::Node => {
                let member = body.as_ref().and_then(|body| restored(body, index));
                let offer = member.as_ref().filter(|m| m.external.is_none());
                records.extend(server_service(id, offer).map(|change| (change, index)));
                let is_external = member.as_ref().is_some_and(|m| m.external.is_some());
                if is_external || now.hosts.get(id).is_some() {
                    view.hosts.set(id, member);
                } else {
                    view.set_member(id, member);
                }
            }
            What::Record(key) => records.push((RecordChange { owner: id, key, body }, index)),
            What::Event(_) | What::Leader => {}
        }
    }
    // Remove the records first, so that each is created again with the index of its earlier change.
    let gone = records.iter().map(|(change, _)| RecordChange { body: None, ..change.clone() });
    view.services.apply_unwatched(gone.collect(), now.index);
    for (change, index) in records {
        view.services.apply_unwatched(vec![change], index);
    }
    view
}

/// Rebuilds a node from an encoded [`NodeState`], with all its indexes set to `index`.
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

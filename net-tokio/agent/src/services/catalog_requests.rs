//! Applies the catalog API writes that concern this agent's node, such as deregistrations. They
//! arrive by gossip as requests, see `catalog/view/shared.rs`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quorate_catalog::{
    topics::Topic,
    view::{
        Member, Status, View,
        shared::{
            NewTags, RecordOnNode, Temporary, coordinate_key, key_on, keys_of, node_key, of_agent,
            removal_key, tags_key, temporary_key,
        },
    },
};
use quorate_core::{
    Node, NodeId, TooLong,
    catalog::{RecordKey, RecordKind, shared_owner},
};
use quorate_host::sync::Lock as _;
use tokio::{sync::oneshot, time::Instant};

use super::{Local, Service, Source};
use crate::pool::node::NodeHandle;

/// Time between cleanups of catalog API writes that are addressed to agents that are gone for good.
/// It is also how long a service or check lives if it was registered on this agent's node through
/// the catalog API.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// A request for new tags stays in the catalog for this long after this agent has applied it, so
/// that gossip has spread the new tags before the request disappears.
const TAG_REQUEST_TTL: Duration = Duration::from_secs(2);
/// Maximum number of requests whose versions this agent remembers.
const MAX_SEEN_REQUESTS: usize = 4096;

/// The versions of the requests that this agent has seen under enforcement. There, a request stays
/// until a leader deletes it, and a member can replay it once gossip has forgotten its tombstone.
/// Neither may remove a service that was registered again.
#[derive(Default)]
struct SeenRequests(BTreeMap<RecordKey, u64>);

impl SeenRequests {
    /// Notes the current version of a request, and returns whether it is new.
    async fn note(&mut self, node: &NodeHandle, key: Result<RecordKey, TooLong>) -> bool {
        let Ok(key) = key else { return true };
        let asked = key.clone();
        let read =
            |node: &mut Node, _| node.is_enforcing().then(|| node.catalog().shared(asked).number);
        let Some(Some(number)) = node.changes().jobs().run(read).await else { return true };
        if self.0.get(&key).is_some_and(|last| number <= *last) {
            return false;
        }
        if self.0.len() >= MAX_SEEN_REQUESTS {
            let oldest = self.0.values().min().copied();
            self.0.retain(|_, number| Some(*number) != oldest);
        }
        self.0.insert(key, number);
        true
    }
}

/// Whether a catalog API write (a deregistration or new tags) still applies to the local service or
/// check `key`. `generation` identifies the run of this agent to which it was addressed. A write
/// from before a restart applies only if `key` was restored from disk, and not registered anew.
fn counts(local: &Local, view: &View, key: &RecordKey, generation: u64) -> bool {
    let is_earlier = |m: &Member| generation < m.record.version.generation;
    !view.local().is_some_and(is_earlier) || local.registry().is_restored(key)
}

/// Applies the catalog API writes that gossip delivers for this agent's node: removes services and
/// checks, and changes tags. Also deletes pending writes for agents that are gone for good.
pub(super) async fn obey(local: Arc<Local>, node: NodeHandle) {
    let me = node.info.id;
    let mut cleans = false;
    let mut obeyed = BTreeMap::new();
    let mut known = BTreeMap::new();
    let mut seen = SeenRequests::default();
    loop {
        let view = node.view();
        let mut awaits_leader = false;
        let is_gone = |owner: NodeId| {
            cleans && view.is_synced && view.by_id(owner).is_none_or(|m| m.status == Status::Left)
        };
        let agent = if cleans { None } else { Some(me) };
        for (target, generation) in of_agent(&view.removals, agent) {
            let (owner, key) = target;
            if *owner == me {
                let is_new = seen.note(&node, removal_key(target)).await;
                let done = match key.kind {
                    _ if !is_new || !counts(&local, &view, key, *generation) => Ok(()),
                    RecordKind::SERVICE => local.deregister(key.id()).await,
                    _ => local.deregister_check(key.id()).await,
                };
                if let Err(e) = done {
                    tracing::error!(
                        id = %key.id(), error = %e,
                        "{} not removed, as asked through the catalog: {e}",
                        key.id()
                    );
                }
            } else if !is_gone(*owner) {
                continue;
            }
            if !forget(&local, &node, *owner, removal_key(target)).await && *owner == me {
                awaits_leader = true;
            }
        }
        for (target, tags) in of_agent(&view.tags, agent) {
            let is_settled = if target.0 != me {
                is_gone(target.0)
            } else if seen.note(&node, tags_key(target)).await || obeyed.contains_key(target) {
                change_tags(&local, &view, target, tags, &mut obeyed).await
            } else {
                true
            };
            if is_settled && forget(&local, &node, target.0, tags_key(target)).await {
                obeyed.remove(target);
            }
        }
        let has = |key: &RecordKey| local.registry().has(key);
        for target in ended(&view.temporary, &mut known, Instant::now(), me, agent, has, is_gone) {
            forget(&local, &node, target.0, temporary_key(&target)).await;
        }
        obeyed.retain(|target, _| view.tags.contains_key(target));
        let is_idle = obeyed.is_empty() && !awaits_leader;
        let pause = if is_idle { CLEANUP_INTERVAL } else { TAG_REQUEST_TTL };
        if cleans {
            replace_node(&local, &node, &view).await;
        }
        let index = view.index;
        drop(view);
        node.changes().wait(&Topic::Removals, index, pause).await;
        cleans = pause == CLEANUP_INTERVAL && node.changes().index(&Topic::Removals) <= index;
    }
}

/// Finds the expired entries in `all`, the services and checks that were registered on agents'
/// nodes through the catalog API. An entry on this agent's node (`me`) expires after
/// [`CLEANUP_INTERVAL`], or when the agent `has` its own with the same ID. An entry on another node
/// expires when that agent is gone for good. `known` tracks when each entry was first seen. `agent`
/// limits the search to one node.
fn ended(
    all: &Temporary,
    known: &mut BTreeMap<RecordOnNode, Instant>,
    now: Instant,
    me: NodeId,
    agent: Option<NodeId>,
    has: impl Fn(&RecordKey) -> bool,
    is_gone: impl Fn(NodeId) -> bool,
) -> Vec<RecordOnNode> {
    known.retain(|target, _| all.contains_key(target));
    let has_ended = |target: &&RecordOnNode| {
        let (owner, key) = target;
        if *owner != me {
            return is_gone(*owner);
        }
        let since = *known.entry((*target).clone()).or_insert(now);
        now >= since + CLEANUP_INTERVAL || has(key)
    };
    of_agent(all, agent).map(|(target, _)| target).filter(has_ended).cloned().collect()
}

/// Applies a tag change from the catalog API to a local service, once. Returns whether it was
/// applied long enough ago that the gossiped request can be deleted.
async fn change_tags(
    local: &Arc<Local>,
    view: &View,
    target: &RecordOnNode,
    tags: &NewTags,
    obeyed: &mut BTreeMap<RecordOnNode, (NewTags, Instant)>,
) -> bool {
    if let Some((_, at)) = obeyed.get(target).filter(|(old, _)| old == tags) {
        return at.elapsed() >= TAG_REQUEST_TTL;
    }
    let id = target.1.id();
    // A tag change requested before this agent restarted still applies to a service from a
    // configuration file, unless the tags in that file have changed since.
    let is_same = |s: &Service| s.source == Source::File && tags.from.contains(&s.record.tags);
    let is_in_file = local.registry().services().get(id).is_some_and(is_same);
    if (is_in_file || counts(local, view, &target.1, tags.generation))
        && let Err(e) = local.set_tags(id, tags.to.clone()).await
    {
        tracing::error!(
            service_id = %id, error = %e,
            "tags of {id} not changed, as asked through the catalog: {e}"
        );
    }
    obeyed.insert(target.clone(), (tags.clone(), Instant::now()));
    false
}

/// Removes the external node that has this agent's name, with its services, checks and coordinate.
async fn replace_node(local: &Local, node: &NodeHandle, view: &View) {
    let name = node.info.name.as_str();
    let Ok(external) = node_key(name) else { return };
    for key in keys_of(view, shared_owner(&external)) {
        forget(local, node, node.info.id, key_on(name, &key)).await;
    }
    // Remove the external node itself. This does nothing if no external node has that name.
    forget(local, node, node.info.id, Ok(external)).await;
    forget(local, node, node.info.id, coordinate_key(name)).await;
}

/// Deletes a shared record about the agent `owner`, and returns whether it is gone. Under
/// enforcement, a client asks the leader for its own records, and leaves others to the servers.
async fn forget(
    local: &Local,
    node: &NodeHandle,
    owner: NodeId,
    key: Result<RecordKey, TooLong>,
) -> bool {
    let Ok(key) = key else { return true };
    if node.set_shared(key.clone(), None).await.is_ok() {
        return true;
    }
    let Some(finished) = local.finished.locked().clone() else { return false };
    let (done, confirmation) = oneshot::channel();
    owner == node.info.id && finished.send((key, done)).await.is_ok() && confirmation.await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::catalog::Body;

    #[test]
    fn temporary_services_end_after_a_minute_or_when_the_agent_has_them() {
        let [me, other, gone] = [1, 2, 3].map(|n| NodeId::from_bytes([n; 16]));
        let key = |id| RecordKey::service(id).unwrap();
        let mut all = Temporary::default();
        let mut known = BTreeMap::new();
        for target in [(me, key("new")), (me, key("own")), (other, key("a")), (gone, key("a"))] {
            all.insert_mut(target, Body::new(vec![]).unwrap());
        }
        let start = Instant::now();
        let mut after = |all: &Temporary, seconds| {
            let now = start + Duration::from_secs(seconds);
            ended(all, &mut known, now, me, None, |k| k.id() == "own", |id| id == gone)
        };
        assert_eq!(after(&all, 0), [(me, key("own")), (gone, key("a"))]);
        assert_eq!(after(&all, 59).len(), 2);
        assert!(after(&all, 60).contains(&(me, key("new"))));
        // A service that is registered again gets another full minute.
        all.remove_mut(&(me, key("new")));
        after(&all, 61);
        all.insert_mut((me, key("new")), Body::new(vec![]).unwrap());
        assert_eq!(after(&all, 62).len(), 2);
    }
}

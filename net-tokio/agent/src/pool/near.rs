//! Caches network coordinates, and sorts members by estimated round-trip time for `near`.

use std::{cmp::Ordering, sync::Arc, time::Duration};

use arc_swap::ArcSwapOption;
use quorate_catalog::view::{Member, View};
use tokio::time::{Instant, timeout};

use crate::pool::node::{Coordinates, NodeHandle};

/// The value of `near` that means this agent.
pub(crate) const AGENT: &str = "_agent";
/// The value of `near` that means the client's node.
pub(crate) const CLIENT: &str = "_ip";

/// Time for which coordinates are cached, because each read makes the gossip driver copy them all.
const MAX_AGE: Duration = Duration::from_secs(1);
/// Timeout for reading the coordinates from the node.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Why there are no coordinates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unknown {
    /// The agent has stopped.
    Stopped,
    /// The gossip driver has not answered in time.
    Busy,
}

/// Network coordinates, and when they were read from the node.
type Measured = (Instant, Coordinates);

/// A cache of all members' network coordinates, as last read from the gossip node.
#[derive(Debug, Default)]
pub(crate) struct Distances(ArcSwapOption<Measured>);

impl Distances {
    /// Returns the cached coordinates, refreshing them if they are older than `MAX_AGE`. If the
    /// gossip task does not answer in time, the old ones are returned.
    pub(crate) async fn get(&self, node: &NodeHandle) -> Result<Arc<Measured>, Unknown> {
        match self.0.load_full() {
            Some(last) if last.0.elapsed() < MAX_AGE => Ok(last),
            _ => self.latest(node).await,
        }
    }

    /// Reads the coordinates afresh, for blocking queries that have just seen them change.
    pub(crate) async fn latest(&self, node: &NodeHandle) -> Result<Arc<Measured>, Unknown> {
        match timeout(TIMEOUT, node.coordinates()).await {
            Ok(Some(now)) => {
                let view = node.view();
                let now = now.with(view.coordinates.iter().map(|(id, c)| (*id, *c)));
                let now = Arc::new((Instant::now(), now));
                self.0.store(Some(Arc::clone(&now)));
                Ok(now)
            }
            Ok(None) => Err(Unknown::Stopped),
            Err(_) => self.0.load_full().ok_or(Unknown::Busy),
        }
    }

    /// Sorts the members by their distance from the node named `near`. Members without a coordinate
    /// come last. If `near` itself has no coordinate, the order stays the same.
    pub(crate) async fn sort(&self, node: &NodeHandle, view: Arc<View>, near: &str) -> Arc<View> {
        let Ok(known) = self.get(node).await else { return view };
        sorted(&known.1, view, near)
    }
}

/// The view with its members sorted by their distance from `near`, if that has a coordinate.
pub fn sorted(known: &Coordinates, view: Arc<View>, near: &str) -> Arc<View> {
    let from = match near {
        // `_ip` is treated like `_agent`, because clients usually ask the agent of their own host.
        AGENT | CLIENT => Some(view.local_id),
        name => view.by_name(name).map(|m| m.record.id),
    };
    let Some((from, at)) = from.and_then(|from| Some((from, known.of(from)?))) else {
        return view;
    };
    // Force a node's distance to itself to 0, because the Vivaldi formula would add its height
    // twice.
    let far = |m: &Member| match m.record.id {
        id if id == from => Some(Duration::ZERO),
        id => known.of(id).map(|c| at.distance(c)),
    };
    Arc::new(view.sorted_by(|a, b| compare(far(a), far(b))))
}

/// Compares two distances. An unknown distance counts as the largest.
fn compare(a: Option<Duration>, b: Option<Duration>) -> Ordering {
    a.unwrap_or(Duration::MAX).cmp(&b.unwrap_or(Duration::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_catalog::view::Status;
    use quorate_core::{Coordinate, Label, Name, NodeId, Record};

    fn id(n: u8) -> NodeId {
        NodeId::from_bytes([n; 16])
    }

    fn member(n: u8) -> Member {
        let record = Arc::new(Record::of_client(
            id(n),
            Name::new(format!("n{n}")).unwrap(),
            ([127, 0, 0, n], 8301).into(),
        ));
        Member::new(record, Status::Alive)
    }

    fn at(ms: i64) -> Coordinate {
        let mut c = Coordinate::ORIGIN;
        c.vec_ns[0] = ms * 1_000_000;
        c
    }

    #[test]
    fn members_are_sorted_by_distance() {
        let view = View::new(7, id(1), Label::new("dc1").unwrap(), (1..=4).map(member).collect());
        let others = [(id(3), at(5)), (id(4), at(2))];
        let known = Coordinates::new(id(1), at(0), others);
        let names =
            |v: &View| -> Vec<String> { v.members().map(|m| m.record.name.to_string()).collect() };
        assert_eq!(names(&view), ["n1", "n2", "n3", "n4"]);
        let own = View::by_name(&view, "n1").unwrap().record.id;
        assert_eq!(own, id(1));
        let sorted = view.sorted_by(|a, b| {
            let far = |m: &Member| known.of(m.record.id).map(|c| at(0).distance(c));
            compare(far(a), far(b))
        });
        assert_eq!(names(&sorted), ["n1", "n4", "n3", "n2"]);
        assert_eq!(sorted.by_name("N3").unwrap().record.id, id(3));
        assert_eq!(sorted.index, 7);
    }
}

//! The methods of `Node` that tell whether failed members are really down or this node is cut off.

use alloc::vec::Vec;

use super::{FailureJudge, Knowledge, Standing};
use crate::{identity::NodeId, membership::Node, time::Instant};

impl Node {
    /// Makes the node check that it is not cut off itself before it treats a failed member as down.
    /// Without this call, every failure counts immediately. Call it after [`Node::restore_catalog`]
    /// and before the first input, with the other agents that have services in that catalog.
    pub fn judge_view(&mut self, service_owners: Vec<NodeId>) {
        let catalog = &self.sharing.catalog;
        self.judge = Some(FailureJudge::new(&mut self.cx, &self.members, catalog, service_owners));
        self.sharing.keep_records_of(self.life.unmet_peers());
    }

    /// Sets the servers that vote in Raft. The node cannot read them from the catalog itself.
    pub fn set_voters(&mut self, voters: Vec<NodeId>) {
        if let Some(judge) = &mut self.judge {
            judge.set_voters(&mut self.cx, voters);
        }
    }

    /// Whether lookups may return the service instances of a member. [`Node::poll_member`] reports
    /// each change of this standing.
    pub fn standing(&self, id: NodeId) -> Standing {
        match &self.judge {
            Some(judge) => judge.standing(id),
            None => Standing::Certain,
        }
    }

    /// How much of its cluster the node knows.
    pub fn knowledge(&self) -> Knowledge {
        self.judge.as_ref().map_or(Knowledge::Complete, |judge| judge.restart.knowledge)
    }

    /// Since when the node has missed members without being able to tell whether they are down or
    /// it is cut off. `None`: it is not in doubt.
    pub fn in_doubt_since(&self) -> Option<Instant> {
        self.judge.as_ref()?.in_doubt_since()
    }

    /// Whether the node has been in contact with enough of its cluster at any time since its start.
    /// If not, it may have been cut off for much longer than [`Node::in_doubt_since`] says.
    pub fn has_seen_cluster(&self) -> bool {
        self.judge.as_ref().is_none_or(|judge| judge.has_seen_cluster)
    }

    /// Ends the wait for the members of the last run, and lists those that have not come back as
    /// failed.
    pub(in crate::membership) fn on_restart_timer(&mut self) {
        let is_first = self.judge.as_ref().is_some_and(|judge| !judge.has_listed_peers);
        if is_first && !self.cx.has_partial_list() {
            self.life.fail_unmet_peers(&mut self.cx, &self.members);
            self.run_actions();
            self.sharing.forget_unlisted(&self.members);
        }
        if let Some(judge) = &mut self.judge {
            judge.on_restart_timer(&mut self.cx, &self.members, &self.sharing.catalog);
        }
    }
}

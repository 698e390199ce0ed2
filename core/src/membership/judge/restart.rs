//! Decides whether a restarted agent knows enough to answer service lookups.
//!
//! A restarted agent has the copy of the catalog from its last run, but an empty member list, and
//! an instance counts only if its owner is a member. So the agent gives no answers until each owner
//! of a service is accounted for: met again, reported by others, or listed as failed from the saved
//! peers.

use alloc::vec::Vec;
use core::time::Duration;

use crate::{
    catalog::Catalog,
    identity::NodeId,
    membership::members::Members,
    record::{State, Statement},
    time::Instant,
};

/// Time for which a restarted agent waits for members that may have been restarted with it.
pub(super) const RETURN_TIME: Duration = Duration::from_secs(2);

/// How much of its cluster an agent knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Knowledge {
    /// The agent has just restarted, and will know more within seconds. Requests should wait.
    Starting,
    /// The agent knows that its cluster has services which it cannot list. Lookups must fail.
    Partial,
    /// The agent knows of no service that is missing in its view.
    #[default]
    Complete,
}

#[derive(Debug, Default)]
pub(super) struct Restart {
    pub(super) knowledge: Knowledge,
    /// The owners of services in the saved catalog of which the agent does not know yet whether
    /// they are alive, failed or gone.
    pub(super) missing: Vec<NodeId>,
    /// Whether the agent may answer from the saved catalog even if it cannot sync with another
    /// member.
    has_usable_copy: bool,
    /// Since when the agent has been in contact with enough of the cluster to learn about the
    /// `missing` owners.
    with_cluster_since: Option<Instant>,
}

impl Restart {
    pub(super) const fn new(owners: Vec<NodeId>, has_usable_copy: bool) -> Self {
        let knowledge = Knowledge::Starting;
        Self { knowledge, missing: owners, has_usable_copy, with_cluster_since: None }
    }

    /// Sets `knowledge` to `Complete` once the state of every agent with services in the saved
    /// catalog is known. This runs after each input, so it stops at the first one still missing.
    ///
    /// An agent that was pruned during the restart would be missing forever. So the wait also ends
    /// after `RETURN_TIME` in contact with the cluster (`is_with_cluster`).
    pub(super) fn review(
        &mut self,
        now: Instant,
        members: &Members,
        catalog: &Catalog,
        is_with_cluster: bool,
    ) {
        let has_waited = self.knowledge != Knowledge::Starting;
        if is_with_cluster {
            let since = *self.with_cluster_since.get_or_insert(now);
            if has_waited && now >= since + RETURN_TIME {
                self.knowledge = Knowledge::Complete;
            }
        } else {
            self.with_cluster_since = None;
        }
        if catalog.is_synced() || has_waited && self.has_usable_copy {
            while self.missing.last().is_some_and(|id| self.accounts_for(members, catalog, *id)) {
                self.missing.pop();
            }
            if self.missing.is_empty() {
                self.knowledge = Knowledge::Complete;
            }
        }
    }

    /// Removes those agents from `missing` that are now known to be alive, failed or gone.
    pub(super) fn recount(&mut self, members: &Members, catalog: &Catalog) {
        let mut missing = core::mem::take(&mut self.missing);
        missing.retain(|id| !self.accounts_for(members, catalog, *id));
        self.missing = missing;
    }

    fn accounts_for(&self, members: &Members, catalog: &Catalog, owner: NodeId) -> bool {
        let Some(member) = members.get(owner) else { return members.tombstone(owner).is_some() };
        // During startup, keep waiting for an owner that this agent itself has listed as failed,
        // because the owner may just be slower to restart.
        let may_be_starting = self.knowledge == Knowledge::Starting
            && member.claim.statement == Statement::Failed { by: members.my_id() };
        member.state() == State::Left || catalog.has_owner(owner) && !may_be_starting
    }
}

//! How lookups treat *silent* members: those that gossip lists as failed, but that may still be
//! running, because this agent could be the one that is cut off.
//!
//! The gossip layer decides which members those are: see [`Standing`]. In the view, they have the
//! status `Failed`. Each kind of lookup (DNS, HTTP, prepared queries, the mesh) first asks
//! [`View::last_resort`] whether its answer needs the silent members, and then reads the view that
//! this returns. The choice is made for each lookup, and not for each service, because a tag or a
//! filter may select only silent instances of a service that has others.

use std::{sync::Arc, time::Duration};

use quorate_core::{Knowledge, NodeId, Standing};

use super::{Member, View};
use crate::record::CheckStatus;

/// The age that is reported for a catalog that was loaded from disk and has not been confirmed
/// since. Its real age is unknown, so this is a year.
pub const UNKNOWN_AGE: Duration = Duration::from_secs(365 * 24 * 3600);

/// The best health among the instances that a lookup finds, kept separately for reachable nodes and
/// for silent ones (failed, but perhaps just cut off from this agent). `View::last_resort` uses the
/// silent nodes only if their instances are healthier.
#[derive(Debug)]
pub struct Candidates<'a> {
    view: &'a View,
    best_heard: CheckStatus,
    best_silent: CheckStatus,
}

impl Candidates<'_> {
    /// Records that the lookup has found an instance with this health on `node`. Returns `false`
    /// once a reachable node has a passing instance, because the caller can then stop searching.
    pub fn add(&mut self, node: NodeId, health: CheckStatus) -> bool {
        match self.view.standing(node) {
            Standing::Certain | Standing::Pending => self.best_heard = self.best_heard.min(health),
            Standing::Silent => self.best_silent = self.best_silent.min(health),
            Standing::Returned => {}
        }
        self.best_heard != CheckStatus::Passing
    }
}

impl View {
    /// Whether lookups may return a node's instances, given that its failure may be a fault of this
    /// agent's own network.
    pub fn standing(&self, id: NodeId) -> Standing {
        self.members.standing(id)
    }

    /// Sets a member's standing, which says whether lookups may return its instances although it
    /// has failed.
    pub fn set_standing(&mut self, id: NodeId, standing: Standing) {
        Arc::make_mut(&mut self.members).set_standing(id, standing);
    }

    /// Number of failed members that may still be running beyond a network partition
    /// ([`Standing::Silent`]).
    pub fn silent_count(&self) -> usize {
        self.members.silent_count
    }

    /// Whether the instances on a node can be healthy in this view.
    pub fn is_up(&self, node: &Member) -> bool {
        node.is_passing() || self.counts_silent && self.standing(node.record.id) == Standing::Silent
    }

    /// A copy of this view that treats failed members as alive if they may still be running beyond
    /// a network partition.
    #[must_use]
    pub fn with_silent_members(&self) -> Self {
        Self { counts_silent: true, ..self.clone() }
    }

    /// Decides whether a lookup should use silent members: failed ones that may still be running
    /// beyond a network partition. If their instances are healthier than all reachable ones,
    /// returns a view in which they count as alive. Otherwise returns `None`, and the caller uses
    /// `self`. `look_up` must add the instances that it finds to the `Candidates`. It runs only if
    /// a member is silent.
    pub fn last_resort(&self, look_up: impl FnOnce(&Self, &mut Candidates<'_>)) -> Option<Self> {
        if self.silent_count() == 0 {
            return None;
        }
        let with_silent = self.with_silent_members();
        let none = CheckStatus::Critical;
        let mut found = Candidates { view: self, best_heard: none, best_silent: none };
        look_up(&with_silent, &mut found);
        (found.best_silent < found.best_heard).then_some(with_silent)
    }

    /// Whether a failover to another datacenter is possible. It needs a live server to forward the
    /// request.
    pub fn can_fail_over(&self) -> bool {
        self.live_servers().next().is_some()
    }

    /// Whether this agent's catalog is complete, or may still lack services after a restart.
    pub const fn knowledge(&self) -> Knowledge {
        self.knowledge
    }

    /// For how long this agent has been unable to tell whether it is cut off, in whole seconds.
    /// It is [`UNKNOWN_AGE`] if that has been so since its start. `None`: it trusts its view.
    pub const fn doubt(&self) -> Option<Duration> {
        self.doubt
    }

    /// Sets whether this agent's catalog is complete (`knowledge`), and for how long the agent has
    /// been unable to tell whether it is cut off from the cluster (`doubt`).
    pub fn set_trust(&mut self, knowledge: Knowledge, doubt: Option<Duration>) {
        if doubt.is_some() != self.doubt.is_some() {
            // Give the member list a new `MembersVersion`, which invalidates cached replies.
            self.members = Arc::new((*self.members).clone());
        }
        self.knowledge = knowledge;
        self.doubt = doubt;
    }

    /// Whether this agent may be cut off and has only the catalog from its disk. It may then return
    /// the instances that it finds, but must not claim that a service has none.
    pub const fn is_from_disk(&self) -> bool {
        self.doubt.is_some() && !self.is_synced
    }

    /// How stale an answer from this view may be: the time for which this agent may have been cut
    /// off from the cluster, or zero if it knows that it is connected.
    pub fn age(&self) -> Duration {
        self.doubt.unwrap_or_default()
    }

    /// Explains to an operator what follows if this agent cannot tell whether it is cut off. `None`
    /// if it trusts its view.
    pub fn explain_doubt(&self) -> Option<&'static str> {
        self.doubt?;
        Some(match self.knowledge {
            Knowledge::Complete => {
                "it hears too few servers and members to tell whether silent hosts are down; a \
                 service without another instance keeps its instances on those hosts"
            }
            Knowledge::Starting | Knowledge::Partial => {
                "it has not found its cluster since its restart, so lookups of services fail"
            }
        })
    }
}

//! The horizon: one signed statement that stands for all old tombstones of shared records.
//!
//! A signature never expires, so any member could replay a removed record once its tombstone is
//! gone. An enforcing catalog therefore keeps tombstones until the leader has signed a horizon,
//! which says: "Every version below this number is *void*, except those of the following records."
//! Void versions are dropped, and never stored again. That check needs no server.
//!
//! The horizon is replicated like a shared record, and a later one has a higher number.

use alloc::{collections::BTreeSet, format, vec::Vec};

use super::{
    Body, Catalog, RecordKey, RecordKind, RecordRef, Top, is_shared, proofs::Settings,
    shared::prove, signature::Content,
};
use crate::identity::NodeId;

/// The owner ID of the horizon. It has the prefix of shared records, but lacks the variant bits of
/// [`shared_owner`](super::shared_owner), so no write of a record can replace the horizon.
pub(crate) const HORIZON_OWNER: NodeId = NodeId::from_bytes(*b"quorat\x80\0\0horizon");

/// The half of an owner ID in which shared records differ.
fn suffix(owner: NodeId) -> [u8; 8] {
    core::array::from_fn(|at| owner.as_bytes()[8 + at])
}

/// Says which versions of shared records are void. The default voids none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Horizon {
    number: u64,
    /// The sorted [`suffix`]es of the records that existed at the time, cut into bodies.
    survivors: Vec<Body>,
}

impl Horizon {
    /// Voids all versions below `number`, except those with the owner IDs in `survivors`.
    pub fn new(number: u64, survivors: &BTreeSet<NodeId>) -> Self {
        // The horizon lists itself, because a set without records would be a tombstone.
        let owners = [&HORIZON_OWNER].into_iter().chain(survivors);
        let mut all = Vec::from_iter(owners.copied().map(suffix));
        all.sort_unstable();
        let parts = all.as_flattened().chunks(Body::MAX);
        Self { number, survivors: parts.map(|part| Body(part.into())).collect() }
    }

    /// The lowest change number that is valid for any record.
    pub const fn number(&self) -> u64 {
        self.number
    }

    /// Whether the version `number` of the shared record with this owner ID is void.
    pub fn voids(&self, owner: NodeId, number: u64) -> bool {
        let lists = |part: &Body| part.as_chunks().0.binary_search(&suffix(owner)).is_ok();
        number < self.number && !self.survivors.iter().any(lists)
    }
}

impl Catalog {
    /// The latest horizon that the servers have signed.
    #[doc(hidden)]
    pub fn horizon(&self) -> Horizon {
        if !self.is_signed(HORIZON_OWNER) {
            return Horizon::default();
        }
        let survivors = self.all_stored(HORIZON_OWNER).map(|(_, body)| body.clone()).collect();
        Horizon { number: self.top(HORIZON_OWNER).number, survivors }
    }

    /// Whether this catalog must not have a version. Without enforcement it takes any, because
    /// older agents do, and the digests would differ for good.
    pub(super) fn is_void(&self, owner: NodeId, top: Top) -> bool {
        self.is_enforced() && is_shared(owner) && self.horizon().voids(owner, top.number)
    }

    /// On an enforcing server, signs and stores a later horizon. Returns whether it has.
    pub(crate) fn set_horizon(&mut self, settings: Settings<'_>, horizon: Horizon) -> bool {
        let Some(secret) = settings.authority_secret() else { return false };
        if !self.is_enforced() || horizon.number <= self.horizon().number {
            return false;
        }
        let key = |at| RecordKey { kind: RecordKind::HORIZON, id: format!("{at:08x}").into() };
        let parts = horizon.survivors.into_iter().enumerate();
        let entries = Vec::from_iter(parts.map(|(at, body)| (key(at), Some(body))));
        let top = Top::of(horizon.number, &entries);
        let all = Vec::from_iter(entries.iter().filter_map(RecordRef::written));
        let proof = prove(secret, Content::new(HORIZON_OWNER, top, &all));
        let is_stored = self.change(HORIZON_OWNER, |set| set.learn(top, true, entries));
        debug_assert!(is_stored, "the entries are sorted, and have the hash in the top");
        self.attach(HORIZON_OWNER, proof);
        true
    }
}

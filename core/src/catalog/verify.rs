//! Checks received records before they are stored, and stored ones when the verifier has changed.
//!
//! An enforcing catalog stores whatever is authentic, not revoked and within the quota. Of that, it
//! withholds from lookups what the owner may not announce. So digests agree whatever
//! a host announces, and one forbidden service does not stop the health updates of the others.
//!
//! Invariants: under enforcement, received records are stored only with a [`Proof`]. And a proof
//! says that all records are allowed only if none is withheld, because later checks rely on it.

use alloc::vec::Vec;

use super::{
    Catalog, Entry, Learned, RecordKind, RecordRef, Replica, Top, is_shared,
    permission::{Announced, Withheld, has_too_many_tags, quota},
    proofs::{Checked, Proof, Settings},
    set::hash_of,
    signature::{self, Content, Hash},
};
use crate::{
    identity::NodeId,
    signed::{PublicKey, Reason, Signature, Verifier},
};

/// A review counts its work in visits of owners. Reading an owner's records costs this many, and
/// one more for each record.
const READING_COST: usize = 32;

/// The records of one owner as they have arrived, possibly in several messages.
#[derive(Debug)]
pub(crate) struct Received {
    pub(crate) owner: NodeId,
    pub(crate) top: Top,
    /// Whether `entries` are all of the owner's records, rather than its latest changes.
    pub(crate) whole: bool,
    pub(crate) entries: Vec<Entry>,
}

impl Received {
    /// The entries that write a record, as opposed to removing one.
    fn written(&self) -> impl Iterator<Item = RecordRef<'_>> {
        self.entries.iter().filter_map(RecordRef::written)
    }
}

/// Received records that have passed all checks.
struct Accepted {
    proof: Proof,
    withheld: Withheld,
    /// Whether the catalog has these very records, and lacked only the signature.
    is_stored: bool,
}

enum Rejected {
    /// The changes do not apply to the local copy, so nothing can be said about the signature.
    Incomplete,
    Refused(Reason),
}

impl From<Reason> for Rejected {
    fn from(reason: Reason) -> Self {
        Self::Refused(reason)
    }
}

/// The unsigned records whose time is up, because no signed version of them was found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Overdue {
    #[default]
    None,
    OfAgents,
    All,
}

/// The records `old` after the sorted `changes`, and what these add to the hash in the top.
fn apply<'a>(mut old: &[RecordRef<'a>], changes: &'a [Entry]) -> (Vec<RecordRef<'a>>, u64) {
    let mut all = Vec::with_capacity(old.len() + changes.len());
    let mut added = 0_u64;
    for change in changes {
        let place = change.0.place();
        let (before, rest) = old.split_at(old.partition_point(|record| record.place() < place));
        all.extend_from_slice(before);
        old = rest;
        if let Some((replaced, rest)) = old.split_first()
            && replaced.place() == place
        {
            added = added.wrapping_sub(hash_of(*replaced));
            old = rest;
        }
        if let Some(new) = RecordRef::written(change) {
            added = added.wrapping_add(hash_of(new));
            all.push(new);
        }
    }
    all.extend_from_slice(old);
    (all, added)
}

/// Checks the signature of `content`. An agent signs with the key in its credential, which proves
/// nothing until the credential's issuer is checked, too. The authority signs shared records.
fn check_signature(
    authority: &PublicKey,
    announced: Option<&Announced<'_>>,
    content: &Content,
    signature: &Signature,
) -> Result<(), Reason> {
    let key = announced.map_or(authority, |announced| &announced.terms().key);
    if !content.is_signed_by(key, authority, signature) {
        return Err(Reason::Forged);
    }
    Ok(())
}

impl Catalog {
    /// Like [`Catalog::learn`], with the checks that `settings` ask for. `vouchers` name the
    /// signatures that a server has verified.
    pub(crate) fn receive(
        &mut self,
        settings: Settings<'_>,
        mut received: Received,
        vouchers: &[Hash],
    ) -> Learned {
        let Received { owner, top, whole, .. } = received;
        let signature = signature::take(&mut received.entries);
        let Some(verifier) = settings.verifier else {
            return self.learn_unverified(settings, received);
        };
        let is_held = top == self.top(owner);
        if is_held && (signature.is_none() || owner == self.me || self.is_signed(owner)) {
            return Learned::Known;
        }
        if top.number == 0 || top < self.top_to_beat(owner) || self.is_void(owner, top) {
            return Learned::Outdated;
        }
        let examined = match signature {
            Some(signature) => self.read(owner, |old| {
                self.examine(verifier, settings.limit, old, &received, signature, vouchers)
            }),
            None => Err(Reason::Unsigned.into()),
        };
        let accepted = match examined {
            Ok(accepted) => accepted,
            Err(_) if !verifier.is_enforced => {
                return self.learn_unverified(settings, received);
            }
            Err(Rejected::Incomplete) => return Learned::Incomplete,
            // The fault may lie in the unsigned copy, so only the whole set can tell.
            Err(Rejected::Refused(Reason::Forged))
                if !whole && self.has_owner(owner) && !self.is_signed(owner) =>
            {
                return Learned::Incomplete;
            }
            Err(Rejected::Refused(reason)) => {
                self.refuse(owner, reason);
                return Learned::Refused;
            }
        };
        let learned = if accepted.is_stored {
            Learned::New
        } else {
            self.store(owner, top, whole, received.entries, settings.limit)
        };
        // This agent signs its own records itself, and hides none of them from itself.
        if learned == Learned::New && owner != self.me {
            self.attach(owner, accepted.proof);
            self.withhold(owner, accepted.withheld);
            debug_assert!(self.is_signed(owner) || !self.has_owner(owner));
            debug_assert!(!self.contradicts_proof(owner));
        }
        learned
    }

    /// Stores records without a proof, as a cluster does until it enforces signatures.
    fn learn_unverified(&mut self, settings: Settings<'_>, received: Received) -> Learned {
        debug_assert!(settings.enforced().is_none());
        let Received { owner, top, whole, entries } = received;
        self.learn(owner, top, whole, entries, settings.limit)
    }

    /// Calls `read` with all published records of an owner, sorted by key.
    pub(super) fn read<T>(&self, owner: NodeId, read: impl FnOnce(&[RecordRef<'_>]) -> T) -> T {
        match self.sets.get(&owner) {
            None => read(&[]),
            Some(Replica::Packed(set)) => read(&Vec::from_iter(set.records.unpack().iter())),
            Some(Replica::Plain(set)) => {
                read(&Vec::from_iter(set.iter().map(|(key, body)| RecordRef::new(key, body))))
            }
        }
    }

    /// Checks the records that the owner would have if `received` were applied to `old`: first that
    /// they are authentic, and then, under enforcement, which of them the owner may announce.
    fn examine(
        &self,
        verifier: &Verifier,
        limit: usize,
        old: &[RecordRef<'_>],
        received: &Received,
        signature: Signature,
        vouchers: &[Hash],
    ) -> Result<Accepted, Rejected> {
        let Received { owner, top, .. } = *received;
        let all = self.records_after(old, received)?;
        let content = match self.base_proof(received) {
            // Chunks that the changes do not touch keep their hashes.
            Some(base) => Content::after(owner, top, &all, &base.chunks, &received.entries),
            None => Content::new(owner, top, &all),
        };
        // Shared records belong to no agent, so they have no credential: the authority signs them.
        let announced = if is_shared(owner) { None } else { Some(Announced::new(owner, &all)?) };

        // A voucher replaces all verifications of signatures, of which a new agent would otherwise
        // need two or more for each host of the cluster. That is safe because a server has made
        // them, and has sealed the voucher with the authority's key. The voucher must equal a hash
        // that was computed here, of these very records and this signature, so it fits no others.
        // It says nothing about revocations and permissions, which are checked below.
        let is_vouched_for = vouchers.contains(&content.voucher(&signature));
        if !is_vouched_for {
            check_signature(&verifier.authority, announced.as_ref(), &content, &signature)?;
            if let Some(announced) = &announced {
                // A credential or grant that is stored byte for byte was verified when it arrived,
                // so a change of health costs one verification. That holds only if the stored
                // records have a proof. Without one, they may date from before enforcement or from
                // another authority, and anybody may have planted the credential among them.
                let verified = if self.is_signed(owner) { old } else { &[] };
                announced.check_issuer(&verifier.authority, verified)?;
            }
        }

        let mut proof = Proof::new(content, signature);
        let mut withheld = Withheld::default();
        if let Some(announced) = announced
            && verifier.is_enforced
        {
            announced.check_storable(verifier, limit)?;
            if !self.stays_allowed(verifier, limit, received, &announced, &all) {
                withheld = announced.withheld(verifier, self.reader, limit);
            }
            if withheld.keys.is_empty() {
                proof.allowed = Some(Checked::new(verifier, announced.terms().host));
            }
        }
        Ok(Accepted { proof, withheld, is_stored: top == self.top(owner) && all == old })
    }

    /// The records that the owner would have if `received` were applied to `old`, sorted by key.
    fn records_after<'a>(
        &self,
        old: &[RecordRef<'a>],
        received: &'a Received,
    ) -> Result<Vec<RecordRef<'a>>, Rejected> {
        // The checks find records by binary search. With unsorted or repeated keys, they could
        // examine another record than the one that is stored in the end.
        if !received.entries.is_sorted_by(|a, b| a.0 < b.0) {
            return Err(Reason::Forged.into());
        }
        if received.whole {
            return Ok(received.written().collect());
        }
        let (all, added) = apply(old, &received.entries);
        if self.top(received.owner).hash.wrapping_add(added) != received.top.hash {
            return Err(Rejected::Incomplete);
        }
        Ok(all)
    }

    /// The proof of the stored records that `received` changes. A whole set builds on nothing.
    fn base_proof(&self, received: &Received) -> Option<&Proof> {
        if received.whole {
            return None;
        }
        self.proofs.all.get(&received.owner).map(AsRef::as_ref)
    }

    /// Whether it is certain that the owner may announce `all` its records, without a look at the
    /// permission for each. `false` only means that each record must be checked.
    ///
    /// Most changes concern one health check of a host that may have thousands of instances. If all
    /// its records were allowed before and its permissions are the same, only the changed records
    /// can be forbidden.
    fn stays_allowed(
        &self,
        verifier: &Verifier,
        limit: usize,
        received: &Received,
        announced: &Announced<'_>,
        all: &[RecordRef<'_>],
    ) -> bool {
        // This is also false if the verifier has since changed what it says about the host.
        if !self.base_proof(received).is_some_and(|base| base.is_all_allowed(verifier)) {
            return false;
        }
        // A changed or removed credential or grant may no longer cover the untouched records.
        if received.entries.iter().any(|(key, _)| key.kind.is_permit()) {
            return false;
        }
        if received.written().any(|new| announced.objection(verifier, self.reader, new).is_some()) {
            return false;
        }
        // The quota of tags applies to all instances together, and only a written one adds tags.
        let writes_instance = received.written().any(|new| new.kind == RecordKind::SERVICE);
        !(writes_instance && has_too_many_tags(all, limit))
    }

    /// Whether the owner's proof says that all its records are allowed, although some are withheld.
    fn contradicts_proof(&self, owner: NodeId) -> bool {
        let is_allowed = self.proofs.all.get(&owner).is_some_and(|proof| proof.allowed.is_some());
        is_allowed && self.proofs.withheld.contains_key(&owner)
    }

    /// Whether an agent has more bytes or tags than its share of a catalog with this `limit`.
    pub fn exceeds_quota(&self, owner: NodeId, limit: usize) -> bool {
        self.bytes_of(owner) > quota(limit) || self.read(owner, |all| has_too_many_tags(all, limit))
    }

    /// Whether [`Catalog::review`] may find anything to do.
    pub(crate) fn needs_review(&self) -> bool {
        self.proofs.is_enforced || !self.proofs.withheld.is_empty()
    }

    /// Applies the present settings to the stored records of an owner. Returns what that has cost,
    /// in visits of owners.
    pub(crate) fn review(
        &mut self,
        settings: Settings<'_>,
        owner: NodeId,
        overdue: Overdue,
    ) -> usize {
        let Some(verifier) = settings.enforced() else {
            self.withhold(owner, Withheld::default());
            return 1;
        };
        if owner == self.me {
            return 1;
        }
        let cost = READING_COST + self.sets.get(&owner).map_or(0, Replica::len);
        let proof = self.proofs.all.get(&owner);
        let is_overdue =
            overdue == Overdue::All || overdue == Overdue::OfAgents && !is_shared(owner);
        if proof.is_none() && is_overdue {
            self.evict(owner, Reason::Unsigned);
            return cost;
        }
        if proof.is_some() && self.is_void(owner, self.top(owner)) {
            self.forget(owner);
            return cost;
        }
        if is_shared(owner) || proof.is_some_and(|proof| proof.is_all_allowed(verifier)) {
            return 1;
        }
        let checked = self.read(owner, |all| {
            let announced = Announced::new(owner, all)?;
            if proof.is_none() {
                announced.check_issuer(&verifier.authority, &[])?;
            }
            announced.check_storable(verifier, settings.limit)?;
            Ok((announced.terms().host, announced.withheld(verifier, self.reader, settings.limit)))
        });
        match checked {
            Ok((host, withheld)) => {
                if let Some(proof) = self.proofs.all.get_mut(&owner) {
                    proof.allowed = withheld.keys.is_empty().then(|| Checked::new(verifier, host));
                }
                self.withhold(owner, withheld);
            }
            Err(reason) => self.evict(owner, reason),
        }
        debug_assert!(!self.contradicts_proof(owner));
        cost
    }

    fn evict(&mut self, owner: NodeId, reason: Reason) {
        // The operator needs no report about a tombstone, or about a host that was just removed.
        if reason != Reason::Revoked && self.sets.get(&owner).is_some_and(|set| set.len() > 0) {
            self.refuse(owner, reason);
        }
        self.forget(owner);
    }
}

//! What the catalog remembers about signatures and permissions.
//!
//! Invariant: an owner has a [`Proof`] only if its present records were verified under the present
//! authority. Every change of the records drops the proof, and the caller attaches the next one.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Catalog, Entry, RecordKey, RecordKind, Top, fingerprint,
    permission::Withheld,
    signature::{self, Chunks, Content, Hash},
};
use crate::{
    digest::{Digest, Fingerprint},
    identity::NodeId,
    signed::{PublicKey, Reason, SecretKey, Signature, Signer, Subject, Verifier},
    wire::strict,
};

/// Until a cluster enforces signatures, any member can drive the change number of any records to
/// its maximum, which no later change could beat. Numbers above this are not signed meanwhile.
pub(super) const MAX_UNCHECKED_NUMBER: u64 = 1 << 63;

/// The settings of the node that decide what the catalog accepts and signs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings<'a> {
    pub(crate) verifier: Option<&'a Verifier>,
    /// The node's signer, if it has the same authority as the verifier.
    pub(crate) signer: Option<&'a Signer>,
    /// Maximum size of the catalog in bytes.
    pub(crate) limit: usize,
}

impl<'a> Settings<'a> {
    pub(super) fn enforced(self) -> Option<&'a Verifier> {
        self.verifier.filter(|verifier| verifier.is_enforced)
    }

    pub(crate) fn authority_secret(self) -> Option<&'a SecretKey> {
        self.signer?.authority_secret.as_ref()
    }

    /// Whether other agents would accept a shared record from this one.
    pub(crate) fn may_share(self) -> bool {
        self.enforced().is_none() || self.authority_secret().is_some()
    }

    pub(super) fn may_sign(self, top: Top) -> bool {
        self.enforced().is_some() || top.number <= MAX_UNCHECKED_NUMBER
    }
}

/// What a verifier said about a host when its permissions were checked. While that stays the same,
/// the host's records need not be read again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Checked {
    host: u64,
    /// Without an amendment, the verifier's floor decides, and stands here unless it is 0.
    amendment_hash: Option<u64>,
    /// The newest kind of record that the check knew. The result is saved, and outlives upgrades.
    last_kind: RecordKind,
}

impl Checked {
    pub(super) fn new(verifier: &Verifier, host: u64) -> Self {
        let amendment = verifier.amendments.get(&host);
        let floor = (verifier.floor > 0).then_some(verifier.floor);
        Self {
            host,
            amendment_hash: amendment.map(|a| xxh3_64(&strict::to_vec(a))).or(floor),
            last_kind: RecordKind::LAST,
        }
    }

    fn holds(self, verifier: &Verifier) -> bool {
        !verifier.revoked.contains(&self.host) && self == Self::new(verifier, self.host)
    }
}

/// The verified signature of an owner's records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Proof {
    signature: Signature,
    /// See [`Content::voucher`].
    pub(super) voucher: Hash,
    /// Set if the owner may announce all its records.
    pub(super) allowed: Option<Checked>,
    #[serde(skip)]
    pub(super) chunks: Chunks,
}

impl Proof {
    pub(super) fn new(content: Content, signature: Signature) -> Self {
        let voucher = content.voucher(&signature);
        Self { signature, voucher, allowed: None, chunks: content.chunks }
    }

    /// The proof without its cache, as it is on disk.
    pub(super) fn to_saved(&self) -> Self {
        Self { chunks: Chunks::default(), ..*self }
    }

    pub(super) fn is_all_allowed(&self, verifier: &Verifier) -> bool {
        self.allowed.is_some_and(|checked| checked.holds(verifier))
    }
}

/// Something that the catalog has refused, and that the node has yet to report.
#[derive(Debug)]
pub(crate) struct Refused {
    pub(crate) owner: NodeId,
    pub(crate) subject: Subject,
    pub(crate) reason: Reason,
}

#[derive(Debug, Default)]
pub(super) struct Proofs {
    pub(super) authority: Option<PublicKey>,
    pub(super) is_enforced: bool,
    pub(super) all: BTreeMap<NodeId, Box<Proof>>,
    /// The digest of the owners in `all`. A catalog without signatures does not allocate it.
    pub(super) digest: Option<Digest>,
    /// The records that lookups must not show. No set is empty.
    pub(super) withheld: BTreeMap<NodeId, BTreeSet<RecordKey>>,
    /// The first few causes for each owner in `withheld`.
    causes: BTreeMap<NodeId, BTreeSet<(Subject, Reason)>>,
    withheld_digest: u64,
    /// Counts the changes of `all`, so that a new signature alone causes the catalog to be saved.
    pub(super) changes: u64,
    pub(super) refused: Vec<Refused>,
}

impl Proofs {
    /// Drops the proof of records that had this fingerprint.
    pub(super) fn remove(&mut self, owner: NodeId, fingerprint: Option<Fingerprint>) {
        if self.all.remove(&owner).is_some()
            && let Some((digest, fingerprint)) = self.digest.as_mut().zip(fingerprint)
        {
            digest.remove(fingerprint);
        }
    }
}

impl Catalog {
    /// Whether this agent has a valid signature for the records that it knows of an owner.
    pub fn is_signed(&self, owner: NodeId) -> bool {
        self.proofs.all.contains_key(&owner)
    }

    /// The records that lookups do not show, because their owners may not announce them.
    pub fn withheld(&self) -> impl Iterator<Item = (NodeId, &RecordKey)> {
        self.proofs.withheld.iter().flat_map(|(owner, all)| all.iter().map(|key| (*owner, key)))
    }

    /// Why records are [withheld](Self::withheld) now, with at most a few causes for each owner.
    pub fn objections(&self) -> impl Iterator<Item = (NodeId, &(Subject, Reason))> {
        self.proofs.causes.iter().flat_map(|(owner, all)| all.iter().map(|cause| (*owner, cause)))
    }

    /// Like [`Catalog::digest`], but it also covers which records are withheld.
    pub const fn visible_digest(&self) -> u64 {
        self.digest().wrapping_add(self.proofs.withheld_digest)
    }

    pub(crate) const fn is_enforced(&self) -> bool {
        self.proofs.is_enforced
    }

    pub(super) fn is_visible(&self, owner: NodeId, key: &RecordKey) -> bool {
        !key.kind.is_permit()
            && self.proofs.withheld.get(&owner).is_none_or(|all| !all.contains(key))
    }

    /// Whether the records of an owner count in comparisons. Under enforcement, unsigned ones do
    /// not: they are not offered to others, and any signed version replaces them.
    pub(crate) fn counts(&self, owner: NodeId) -> bool {
        !self.proofs.is_enforced || self.is_signed(owner)
    }

    /// The version that received records must exceed to be news.
    pub(crate) fn top_to_beat(&self, owner: NodeId) -> Top {
        if owner == self.me || self.counts(owner) { self.top(owner) } else { Top::default() }
    }

    /// Whether any records of other owners lack a signature.
    pub(crate) fn has_unsigned(&self) -> bool {
        let own = self.has_owner(self.me) && !self.is_signed(self.me);
        self.sets.len() > self.proofs.all.len() + usize::from(own)
    }

    pub(crate) fn voucher(&self, owner: NodeId) -> Option<Hash> {
        Some(self.proofs.all.get(&owner)?.voucher)
    }

    /// The entry that ends each message with the records of an owner.
    pub(crate) fn signature_entry(&self, owner: NodeId) -> Option<Entry> {
        Some(signature::to_entry(&self.proofs.all.get(&owner)?.signature))
    }

    pub(crate) fn take_refused(&mut self) -> Vec<Refused> {
        core::mem::take(&mut self.proofs.refused)
    }

    /// Notes that all records of an owner were refused.
    pub(crate) fn refuse(&mut self, owner: NodeId, reason: Reason) {
        let subject = if super::is_shared(owner) { Subject::Shared } else { Subject::Records };
        self.proofs.refused.push(Refused { owner, subject, reason });
    }

    /// Stores the proof of an owner's present records.
    pub(super) fn attach(&mut self, owner: NodeId, proof: Proof) {
        let Some(set) = self.sets.get(&owner) else { return };
        self.proofs.changes += 1;
        if self.proofs.all.insert(owner, Box::new(proof)).is_none()
            && let Some(fingerprint) = fingerprint(owner, set)
        {
            self.proofs.digest.get_or_insert_default().add(fingerprint);
        }
    }

    /// Sets which records of an owner lookups do not show, and reports those that come or go.
    pub(super) fn withhold(&mut self, owner: NodeId, new: Withheld) {
        let causes = new.causes.iter().cloned();
        self.proofs.refused.extend(causes.map(|(subject, reason)| Refused {
            owner,
            subject,
            reason,
        }));
        self.proofs.causes.remove(&owner);
        let old = self.proofs.withheld.remove(&owner).unwrap_or_default();
        for key in old.symmetric_difference(&new.keys) {
            self.proofs.withheld_digest ^= xxh3_64(&strict::to_vec(&(owner, key)));
            if !self.unreported.contains(&owner) {
                self.changed.insert((owner, key.clone()));
            }
        }
        if !new.keys.is_empty() {
            self.proofs.withheld.insert(owner, new.keys);
            self.proofs.causes.insert(owner, new.causes);
        }
    }

    /// Takes over the node's authority and mode. Returns whether either has changed.
    pub(crate) fn follow(&mut self, settings: Settings<'_>) -> bool {
        let of_signer = settings.signer.map(|signer| signer.authority);
        let authority = settings.verifier.map(|verifier| verifier.authority).or(of_signer);
        let is_enforced = settings.enforced().is_some();
        let is_new_authority = authority.is_some() && authority != self.proofs.authority;
        let is_new_mode = is_enforced != self.proofs.is_enforced;
        self.proofs.is_enforced = is_enforced;
        if is_new_authority {
            self.proofs.authority = authority;
            self.proofs.all.clear();
            self.proofs.digest = None;
        }
        if is_enforced {
            self.proofs.digest.get_or_insert_default();
            self.drop_unchecked_number();
        }
        is_new_authority || is_new_mode
    }
}

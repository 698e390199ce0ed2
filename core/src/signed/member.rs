//! The proof that a member's record, and its leave, are authentic.
//!
//! The proof travels as a tag of the record. Agents that know nothing of signatures therefore pass
//! it on unchanged, and so does every member that suspects the record's owner or reports it as
//! failed. Those two statements need no signature, because the owner can refute them.

use alloc::{sync::Arc, vec::Vec};
use serde::{Deserialize, Serialize};

use super::{
    Identity, PublicKey, Purpose, Reason, Signature, Signer, ascii, credential::ShortCredential,
};
use crate::{
    record::{Claim, Pairs, Record, Statement},
    wire::{Packed, strict},
};

/// The tag that has a record's proof on the wire. The records that a node reports lack this tag.
pub const PROOF_TAG: &str = "~";
/// Maximum size of that tag in bytes: 260 bytes as ASCII, and the key.
const PROOF_BYTES: usize = 299;

/// The content of [`PROOF_TAG`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proof {
    credential: ShortCredential,
    /// The member's signature of its record without the proof.
    record: Signature,
    /// In a claim that the member has left: its own signature of that, or the authority's.
    leave: Option<Signature>,
}

impl Proof {
    /// Reads the proof from the tags of a record as it is on the wire.
    pub(crate) fn read(tags: &Pairs) -> Option<Self> {
        strict::decode(&ascii::decode(tags.get(PROOF_TAG)?)?)
    }

    /// Who the proof says has signed, whether or not that is true.
    pub(crate) const fn identity(&self) -> Identity {
        self.credential.identity
    }

    /// The record as it is on the wire. `None` if its tags leave no room for the proof.
    fn attach(&self, record: &Record) -> Option<Record> {
        let text = ascii::encode(&strict::to_vec(self));
        let others = record.tags.iter().filter(|(key, _)| *key != PROOF_TAG);
        let tags = Pairs::new(others.chain([(PROOF_TAG, text.as_str())])).ok()?;
        (tags.fitting() == tags).then(|| Record { tags, ..record.clone() })
    }
}

/// The tags that a signed record has room for, even when a leave is added to its proof.
pub(crate) fn fitting_tags(tags: &Pairs) -> Pairs {
    tags.without(PROOF_TAG).within(Pairs::RECORD_BYTES - PROOF_BYTES, Pairs::MAX - 1)
}

/// What the signature of a leave covers. A leave holds for a whole generation, so it leaves out the
/// rest of the record.
fn leave_bytes(claim: &Claim) -> Vec<u8> {
    strict::to_vec(&(claim.id(), claim.version().generation, claim.statement))
}

/// Puts the signature of a leave into the proof of the claim's record, if that has a proof.
fn with_leave(claim: Claim, leave: Option<Signature>) -> Claim {
    let proof = Proof::read(&claim.record.tags);
    match proof.and_then(|proof| Proof { leave, ..proof }.attach(&claim.record)) {
        Some(record) => Claim { record: Arc::new(record), ..claim },
        None => claim,
    }
}

/// Applies the leave `left` to a later record of the same generation, with the signatures of both.
pub(crate) fn carry_leave(left: &Packed, later: &Packed) -> Arc<Packed> {
    let claim = Claim { statement: left.statement, ..later.on_wire() };
    Packed::new(with_leave(claim, left.proof().and_then(|proof| proof.leave)))
}

impl Signer {
    /// The record with its proof, as it goes on the wire. Tags that do not fit beside the proof are
    /// left out.
    pub fn sign_record(&self, record: &Record) -> Record {
        let record = Record { tags: fitting_tags(&record.tags), ..record.clone() };
        let signature = self.sign(Purpose::Member, &strict::to_vec(&record));
        let proof = Proof { credential: self.credential.shorten(), record: signature, leave: None };
        proof.attach(&record).unwrap_or(record)
    }

    /// Signs a member's claim about itself: the record, and the leave if it is one.
    pub fn sign_claim(&self, claim: &Claim) -> Claim {
        let record = Arc::new(self.sign_record(&claim.record));
        self.sign_leave(Claim { record, statement: claim.statement })
    }

    /// Signs the leave in a claim whose record has a proof: with the host's key if the member
    /// leaves by itself, and otherwise with the authority's. Other claims stay as they are.
    pub fn sign_leave(&self, claim: Claim) -> Claim {
        let Statement::Left { by, .. } = claim.statement else { return claim };
        let key = if by == claim.id() { Some(&self.key) } else { self.authority_secret.as_ref() };
        let leave = key.map(|key| key.sign(Purpose::Leave, &self.authority, &leave_bytes(&claim)));
        with_leave(claim, leave)
    }
}

/// Checks the signatures of a claim, but not whether its credential was withdrawn.
///
/// `known` is the stored claim about the same member. Signatures that were verified there are not
/// verified again, so a suspicion costs no verification, and a refutation only one.
pub(crate) fn authenticate(
    authority: &PublicKey,
    claim: &Packed,
    known: Option<&Packed>,
) -> Result<Identity, Reason> {
    let proof = claim.proof().ok_or(Reason::Unsigned)?;
    if !claim.is_authentic(authority) {
        let known = known.filter(|known| known.is_authentic(authority));
        check_record(authority, &claim.record, &proof, known)?;
        check_leave(authority, claim, &proof)?;
        claim.set_authentic(authority);
    }
    Ok(proof.identity())
}

fn check_record(
    authority: &PublicKey,
    record: &Record,
    proof: &Proof,
    authentic: Option<&Packed>,
) -> Result<(), Reason> {
    let mut is_issued = false;
    if let Some(known) = authentic
        && let Some(known_proof) = known.proof()
        && known_proof.credential == proof.credential
    {
        if known_proof.record == proof.record && *known.record == *record {
            return Ok(());
        }
        is_issued = known.id() == record.id && known.record.name == record.name;
    }
    if !is_issued && !proof.credential.is_issued_by(authority, record.id, &record.name) {
        return Err(Reason::Forged);
    }
    let identity = proof.identity();
    if !identity.key.verifies(Purpose::Member, authority, &strict::to_vec(record), &proof.record) {
        return Err(Reason::Forged);
    }
    if record.role.is_server() && !identity.is_server {
        return Err(Reason::NotServer);
    }
    // A member could otherwise leave no room for the signature of a forced leave.
    if fitting_tags(&record.tags) != record.tags {
        return Err(Reason::NotAllowed);
    }
    Ok(())
}

fn check_leave(authority: &PublicKey, claim: &Claim, proof: &Proof) -> Result<(), Reason> {
    let Statement::Left { by, .. } = claim.statement else {
        return if proof.leave.is_none() { Ok(()) } else { Err(Reason::Forged) };
    };
    let signature = proof.leave.ok_or(Reason::Unsigned)?;
    let key = if by == claim.id() { proof.identity().key } else { *authority };
    let is_valid = key.verifies(Purpose::Leave, authority, &leave_bytes(claim), &signature);
    if is_valid { Ok(()) } else { Err(Reason::Forged) }
}

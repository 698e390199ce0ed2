//! The wire encoding of claims (a member's record and its state), alone and in lists.

use alloc::{sync::Arc, vec::Vec};
use core::{
    fmt::Debug,
    ops::Deref,
    sync::atomic::{AtomicU32, Ordering},
};
use serde::{Deserialize, Serialize};

use super::strict::{self, MessageError};
use crate::{
    bounded::BoundedBytes,
    digest::Fingerprint,
    identity::NodeId,
    record::{Claim, Pairs, State, Statement},
    signed::{PROOF_TAG, PublicKey, member::Proof},
};

/// The tag of a claim message. Its body begins with the 16 bytes of the member's ID.
pub const CLAIM: u8 = 6;

/// A claim together with its encoding: it is encoded once and sent many times.
///
/// Only the encoding has the proof of a signed record. So the proof takes memory once, and members
/// with otherwise equal tags can share them.
#[derive(Debug)]
pub struct Packed {
    claim: Claim,
    /// Tag, length and body, as in a datagram.
    message: Arc<[u8]>,
    fingerprint: Fingerprint,
    name_hash: u32,
    /// The [`mark`] of the authority under which the signatures are known to be valid, or 0.
    authentic: AtomicU32,
}

/// Tells apart the few authorities that a process is ever given. Never 0.
const fn mark(authority: &PublicKey) -> u32 {
    let [a, b, c, d, ..] = *authority.as_bytes();
    u32::from_le_bytes([a, b, c, d]) | 1
}

impl PartialEq for Packed {
    fn eq(&self, other: &Self) -> bool {
        self.message == other.message
    }
}

impl Eq for Packed {}

impl Packed {
    /// Encodes a claim.
    pub fn new(claim: Claim) -> Arc<Self> {
        let mut body = Vec::new();
        strict::encode(&claim, &mut body);
        Self::with_body(claim, &body)
    }

    /// Decodes the body of a claim message.
    ///
    /// # Errors
    /// Fails if `body` is not the canonical encoding of a valid claim.
    pub fn decode(body: &[u8]) -> Result<Arc<Self>, MessageError> {
        let claim: Claim = strict::decode(body).ok_or(MessageError::Body(CLAIM))?;
        Ok(Self::with_body(claim, body))
    }

    /// The ID of the member in an encoded claim.
    pub fn peek_id(body: &[u8]) -> Option<NodeId> {
        body.first_chunk().map(|id| NodeId::from_bytes(*id))
    }

    fn with_body(mut claim: Claim, body: &[u8]) -> Arc<Self> {
        if claim.record.tags.get(PROOF_TAG).is_some() {
            let record = Arc::make_mut(&mut claim.record);
            record.tags = record.tags.without(PROOF_TAG);
        }
        // The length fits into 16 bits, because all fields of a record are bounded.
        let [l0, l1] = u16::try_from(body.len()).unwrap_or(u16::MAX).to_le_bytes();
        let message = [CLAIM, l0, l1].iter().chain(body).copied().collect();
        let fingerprint = Fingerprint::new(claim.id(), claim.version(), claim.state());
        let name_hash = claim.record.name.caseless_hash();
        Arc::new(Self { claim, message, fingerprint, name_hash, authentic: AtomicU32::new(0) })
    }

    /// The claim as it is sent: with its proof, if it has one.
    pub fn on_wire(&self) -> Claim {
        match postcard::from_bytes(self.body()) {
            Ok(claim) if claim != self.claim => claim,
            _ => self.claim.clone(),
        }
    }

    /// Another statement about the same record, which keeps its proof.
    pub(crate) fn restate(&self, statement: Statement) -> Arc<Self> {
        let body = strict::to_vec(&Claim { statement, ..self.on_wire() });
        let new = Self::with_body(Claim { record: Arc::clone(&self.record), statement }, &body);
        // A leave is the only statement with a signature of its own.
        if self.state() != State::Left && new.state() != State::Left {
            new.authentic.store(self.authentic.load(Ordering::Relaxed), Ordering::Relaxed);
        }
        new
    }

    /// The record's proof, which may be forged.
    pub(crate) fn proof(&self) -> Option<Proof> {
        Proof::read(&self.on_wire().record.tags)
    }

    /// Whether the claim's signatures are known to be valid under this authority.
    pub(crate) fn is_authentic(&self, authority: &PublicKey) -> bool {
        self.authentic.load(Ordering::Relaxed) == mark(authority)
    }

    /// Remembers that the claim's signatures are valid, so that they are verified only once.
    pub(crate) fn set_authentic(&self, authority: &PublicKey) {
        self.authentic.store(mark(authority), Ordering::Relaxed);
    }

    /// Tag, length and body, ready for a datagram.
    pub const fn message(&self) -> &Arc<[u8]> {
        &self.message
    }

    /// The encoded claim, without tag and length.
    pub fn body(&self) -> &[u8] {
        Self::body_of(&self.message)
    }

    /// The encoded claim in a copy of [`Self::message`].
    pub(crate) fn body_of(message: &[u8]) -> &[u8] {
        message.get(3..).unwrap_or_default()
    }

    /// Mutable access to the tags and metadata, so that they can be replaced by shared equal ones.
    /// `None` if other references to the claim exist.
    pub(crate) fn pairs_mut(self: &mut Arc<Self>) -> Option<[&mut Pairs; 2]> {
        let record = Arc::get_mut(&mut Arc::get_mut(self)?.claim.record)?;
        Some([&mut record.tags, &mut record.meta])
    }

    /// The claim's contribution to the digest of the member list.
    pub(crate) const fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// A hash of the member's name, whatever its letter case.
    pub(crate) const fn name_hash(&self) -> u32 {
        self.name_hash
    }
}

impl Deref for Packed {
    type Target = Claim;

    fn deref(&self) -> &Claim {
        &self.claim
    }
}

/// Lets the nodes in one process use the same memory for the same claim. Otherwise, a simulation
/// keeps each record once per node.
pub trait SharedClaims: Debug + Send + Sync {
    /// Returns what [`Packed::decode`] returns, but may reuse an earlier result.
    ///
    /// # Errors
    /// Fails if `body` is not the canonical encoding of a valid claim.
    fn decode(&self, body: &[u8]) -> Result<Arc<Packed>, MessageError>;
}

/// A list of encoded claims for a stream: length (2 bytes, little endian) and body of each. The
/// list stays encoded, so that the receiver need not decode the many claims that it knows already.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimList(BoundedBytes<{ ClaimList::MAX_BYTES }>);

impl ClaimList {
    /// Maximum size of a list in bytes, lengths included.
    pub const MAX_BYTES: usize = 65_536;

    /// Packs claims into as few lists as possible.
    pub fn pack<'a>(all: impl IntoIterator<Item = &'a Packed>) -> Vec<Self> {
        let mut lists = Vec::new();
        let mut bytes = Vec::new();
        for p in all {
            let claim = &p.message[1..];
            if bytes.len() + claim.len() > Self::MAX_BYTES {
                lists.push(core::mem::take(&mut bytes));
            }
            bytes.extend_from_slice(claim);
        }
        lists.push(bytes);
        let list = |b: Vec<u8>| BoundedBytes::new(b).ok().map(Self);
        lists.into_iter().filter(|b| !b.is_empty()).filter_map(list).collect()
    }

    /// Whether the list is nearly full, so that another list may follow it.
    pub(crate) fn is_long(&self) -> bool {
        self.0.len() > Self::MAX_BYTES / 8 * 7
    }

    /// The encoded claims in order. The iterator ends after the first error.
    pub fn bodies(&self) -> impl Iterator<Item = Result<&[u8], MessageError>> {
        let mut rest: &[u8] = &self.0;
        core::iter::from_fn(move || {
            let all = core::mem::take(&mut rest);
            let (len, after) = match all {
                [] => return None,
                [l0, l1, after @ ..] => (usize::from(u16::from_le_bytes([*l0, *l1])), after),
                [_] => return Some(Err(MessageError::Truncated)),
            };
            let Some((body, after)) = after.split_at_checked(len) else {
                return Some(Err(MessageError::Truncated));
            };
            rest = after;
            Some(Ok(body))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Statement, wire::tests::record};

    fn packed(n: u8) -> Arc<Packed> {
        Packed::new(Claim { record: Arc::new(record(n)), statement: Statement::Alive })
    }

    #[test]
    fn lists_hold_all_claims_in_order_and_detect_truncation() {
        let all: Vec<_> = (0..200).map(packed).collect();
        let many: Vec<_> = all.iter().cycle().take(2000).map(|p| &**p).collect();
        let lists = ClaimList::pack(many.iter().copied());
        assert!(lists.len() > 1);
        let back = lists.iter().flat_map(ClaimList::bodies).map(Result::unwrap);
        assert!(back.eq(many.iter().map(|p| p.body())));
        let mut cut = ClaimList::pack([&*all[0]]).remove(0).0.to_vec();
        cut.pop();
        let cut = ClaimList(BoundedBytes::new(cut).unwrap());
        assert!(cut.bodies().eq([Err(MessageError::Truncated)]));
        assert!(ClaimList::pack([]).is_empty());
    }

    #[test]
    fn a_claim_decodes_to_itself_and_only_from_its_own_encoding() {
        let p = packed(1);
        assert_eq!(Packed::decode(p.body()).as_ref(), Ok(&p));
        assert_eq!(Packed::peek_id(p.body()), Some(p.id()));
        let mut long = p.body().to_vec();
        long.push(0);
        assert!(Packed::decode(&long).is_err());
    }
}

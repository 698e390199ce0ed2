//! What the signature of an owner's records covers, and how it travels.
//!
//! The hash in a [`Top`] only detects accidents, so the signature covers a SHA-512/256 hash of all
//! records. The signature is not one of these records. It travels as the last entry of a
//! [`Records`](super::Records) message, in the key of a removal. For an agent that knows no
//! signatures, that removes a record which never existed, so all versions agree on every top.

use alloc::{boxed::Box, string::String, vec::Vec};
use sha2::{Digest, Sha512_256};
use xxhash_rust::xxh3::xxh3_64;

use super::{Entry, RecordKey, RecordKind, RecordRef, Top, is_shared};
use crate::{
    identity::NodeId,
    signed::{PublicKey, Purpose, SecretKey, Signature},
};

/// A collision-resistant hash.
pub(crate) type Hash = [u8; 32];

/// Average number of records that are hashed together.
const CHUNK_RECORDS: u64 = 64;
/// The hashes of chunks are remembered for owners with more records than this.
const REMEMBERED_FROM: usize = 256;
const SIGNATURE_BITS: usize = 512;
/// The ID of a record is UTF-8, so each of its bytes holds seven bits of a signature.
const ID_BYTES: usize = SIGNATURE_BITS.div_ceil(7);
/// Size of a signature's entry in a message, in bytes.
pub(super) const ENTRY_BYTES: usize = ID_BYTES + 3;

/// A run of records. The IDs alone decide where a chunk begins, so a change affects only the chunks
/// around it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Chunk {
    first: RecordKey,
    len: usize,
    hash: Hash,
}

/// The hashes of the chunks of a large set, so that one changed check does not make every agent
/// hash megabytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Chunks(Box<[Chunk]>);

impl Chunks {
    /// The hash of these records, if they were a chunk before `changes`, too.
    fn unchanged(&self, records: &[RecordRef<'_>], changes: &[Entry]) -> Option<Hash> {
        let first = records.first()?.place();
        let last = records.last()?.place();
        let old = &self.0[self.0.binary_search_by_key(&first, |old| old.first.place()).ok()?];
        let next_change = changes.get(changes.partition_point(|(key, _)| key.place() < first));
        let is_touched = next_change.is_some_and(|(key, _)| key.place() <= last);
        (old.len == records.len() && !is_touched).then_some(old.hash)
    }
}

fn hash_chunk(records: &[RecordRef<'_>]) -> Hash {
    let mut hasher = Sha512_256::new();
    for record in records {
        hasher.update([record.kind.0]);
        for part in [record.id.as_bytes(), record.body] {
            hasher.update((part.len() as u32).to_le_bytes());
            hasher.update(part);
        }
    }
    hasher.finalize().into()
}

/// What is signed: that an owner has exactly these records as of one change.
#[derive(Debug)]
pub(super) struct Content {
    purpose: Purpose,
    hash: Hash,
    pub(super) chunks: Chunks,
}

impl Content {
    /// Hashes `all` records of an owner, which are sorted by key.
    pub(super) fn new(owner: NodeId, top: Top, all: &[RecordRef<'_>]) -> Self {
        Self::after(owner, top, all, &Chunks::default(), &[])
    }

    /// Like [`Self::new`], for records that had the chunks `old` before the sorted `changes`.
    pub(super) fn after(
        owner: NodeId,
        top: Top,
        all: &[RecordRef<'_>],
        old: &Chunks,
        changes: &[Entry],
    ) -> Self {
        let mut hasher = Sha512_256::new();
        hasher.update(owner.as_bytes());
        hasher.update(top.number.to_le_bytes());
        hasher.update(top.hash.to_le_bytes());
        let begins_chunk = |id: &str| xxh3_64(id.as_bytes()).is_multiple_of(CHUNK_RECORDS);
        let mut chunks = Vec::new();
        for records in all.chunk_by(|_, next| !begins_chunk(next.id)) {
            let hash = old.unchanged(records, changes).unwrap_or_else(|| hash_chunk(records));
            hasher.update(hash);
            if all.len() > REMEMBERED_FROM {
                chunks.push(Chunk { first: records[0].to_key(), len: records.len(), hash });
            }
        }
        let purpose = if is_shared(owner) { Purpose::Shared } else { Purpose::Records };
        Self { purpose, hash: hasher.finalize().into(), chunks: Chunks(chunks.into()) }
    }

    pub(super) fn sign(&self, key: &SecretKey, authority: &PublicKey) -> Signature {
        key.sign(self.purpose, authority, &self.hash)
    }

    pub(super) fn is_signed_by(
        &self,
        key: &PublicKey,
        authority: &PublicKey,
        signature: &Signature,
    ) -> bool {
        key.verifies(self.purpose, authority, &self.hash, signature)
    }

    /// The hash with which a server says that it has verified this content with this signature.
    pub(super) fn voucher(&self, signature: &Signature) -> Hash {
        Sha512_256::new_with_prefix(self.hash).chain_update(signature.to_bytes()).finalize().into()
    }
}

/// Signs `all` records of an owner, sorted by key. Returns the entry that goes last in
/// the [`Records`](super::Records) message. A node does that by itself, so this is for simulations.
#[doc(hidden)]
pub fn sign(
    key: &SecretKey,
    authority: &PublicKey,
    owner: NodeId,
    top: Top,
    all: &[Entry],
) -> Entry {
    let all = Vec::from_iter(all.iter().filter_map(RecordRef::written));
    to_entry(&Content::new(owner, top, &all).sign(key, authority))
}

/// What a server puts into the note of a seal to vouch for the `signature` that [`sign`] has made.
#[doc(hidden)]
pub fn voucher(owner: NodeId, top: Top, all: &[Entry], signature: &Entry) -> Option<[u8; 32]> {
    let all = Vec::from_iter(all.iter().filter_map(RecordRef::written));
    Some(Content::new(owner, top, &all).voucher(&from_entry(signature)?))
}

/// Copies the bits of a signature between bytes that hold different numbers of them.
fn regroup<const N: usize>(from: &[u8], from_bits: usize, to_bits: usize) -> [u8; N] {
    let mut to = [0; N];
    let mut from = from.iter();
    let mut waiting = 0_u32;
    let mut bits = 0;
    for byte in &mut to {
        while bits < to_bits {
            let next = u32::from(from.next().copied().unwrap_or(0));
            waiting |= (next % (1 << from_bits)) << bits;
            bits += from_bits;
        }
        *byte = (waiting % (1 << to_bits)) as u8;
        waiting >>= to_bits;
        bits -= to_bits;
    }
    to
}

pub(super) fn to_entry(signature: &Signature) -> Entry {
    let id = String::from_iter(regroup::<ID_BYTES>(&signature.to_bytes(), 8, 7).map(char::from));
    (RecordKey { kind: RecordKind::SIGNATURE, id: id.into() }, None)
}

/// Removes the signature from the end of received entries.
pub(super) fn take(entries: &mut Vec<Entry>) -> Option<Signature> {
    let signature = from_entry(entries.last()?)?;
    entries.pop();
    Some(signature)
}

fn from_entry((key, body): &Entry) -> Option<Signature> {
    if key.kind != RecordKind::SIGNATURE || key.id().len() != ID_BYTES || body.is_some() {
        return None;
    }
    Some(Signature::from_bytes(regroup(key.id().as_bytes(), 7, 8)))
}

#[cfg(test)]
mod tests {
    use alloc::{collections::BTreeMap, format, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::catalog::Body;

    const OWNER: NodeId = NodeId::from_bytes([1; 16]);

    fn refs(all: &BTreeMap<RecordKey, Option<Body>>) -> Vec<RecordRef<'_>> {
        all.iter().filter_map(|(key, body)| Some(RecordRef::new(key, body.as_ref()?))).collect()
    }

    fn entry(n: u16, body: u8) -> Entry {
        let body = (body > 0).then(|| Body::new(vec![body]).unwrap());
        (RecordKey::service(&format!("{n}")).unwrap(), body)
    }

    #[test]
    fn a_signature_survives_its_entry() {
        let signature = Signature::from_bytes(core::array::from_fn(|i| 255 - 3 * i as u8));
        let mut entries = vec![entry(1, 0), to_entry(&signature)];
        assert_eq!(postcard::to_allocvec(&entries[1]).unwrap().len(), ENTRY_BYTES);
        assert_eq!(take(&mut entries), Some(signature));
        assert_eq!(take(&mut entries), None);
        assert_eq!(entries, [entry(1, 0)]);
    }

    #[test]
    fn the_hash_covers_every_byte_even_under_the_same_top() {
        let hash = |kind, id, body| {
            Content::new(OWNER, Top::default(), &[RecordRef { kind: RecordKind(kind), id, body }])
                .hash
        };
        let others =
            [hash(2, "a", b"bc"), hash(1, "ab", b"c"), hash(1, "a", b"bd"), hash(1, "x", b"bc")];
        assert!(!others.contains(&hash(1, "a", b"bc")));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn remembered_chunks_do_not_change_the_hash(
            steps in prop::collection::vec(prop::collection::vec((0u16..600, 0u8..3), 1..6), 60),
        ) {
            let top = Top::default();
            let mut all = BTreeMap::from_iter((0..450).map(|n| entry(n, 1)));
            let mut content = Content::new(OWNER, top, &refs(&all));
            prop_assert!(content.chunks.0.len() > 2);
            for step in steps {
                let changes = BTreeMap::from_iter(step.into_iter().map(|(n, body)| entry(n, body)));
                all.extend(changes.clone());
                let changes = Vec::from_iter(changes);
                content = Content::after(OWNER, top, &refs(&all), &content.chunks, &changes);
                prop_assert_eq!(content.hash, Content::new(OWNER, top, &refs(&all)).hash);
            }
        }
    }
}

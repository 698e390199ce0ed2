//! The copy of the catalog that is saved on disk. For each owner (usually an agent), it has the
//! records and their version. Records that are compressed ("packed") in memory are unpacked for
//! encoding, one owner at a time, so packing does not affect the format.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{
    Catalog, Entry, PACKED_FROM_BYTES, PackedRecords, RecordKey, Top, is_packable,
    packed::Templates,
    permission::Withheld,
    proofs::Proof,
    replica::{PackedSet, Replica},
    total_size,
};
use crate::{identity::NodeId, signed::PublicKey};

/// A copy of the catalog, to be kept on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct CatalogCopy {
    sets: Vec<(NodeId, Top, Copied)>,
    /// The agents with records in this copy that were known to be down. A copy written by version
    /// 0.6 lacks this field, and [`CatalogDecoder`] reads copies with and without it.
    #[serde(skip_deserializing)]
    down: Vec<NodeId>,
    /// Present in a cluster with an authority. Version 0.6 ignores this field, too.
    #[serde(skip_deserializing)]
    verified: Option<Verified>,
}

/// The results of the checks of signatures and permissions, so that a restart repeats none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Verified {
    authority: PublicKey,
    /// Sorted by owner, like the sets.
    proofs: Vec<(NodeId, Proof)>,
    withheld: BTreeMap<NodeId, BTreeSet<RecordKey>>,
}

impl Serialize for CatalogCopy {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        match &self.verified {
            Some(verified) => (&self.sets, &self.down, verified).serialize(s),
            None if self.down.is_empty() => (&self.sets,).serialize(s),
            None => (&self.sets, &self.down).serialize(s),
        }
    }
}

#[derive(Clone, Debug)]
enum Copied {
    Plain(Vec<Entry>),
    /// Compressed records. Their hash was verified when they were compressed, so loading them into
    /// the catalog does not check it again.
    Packed(PackedRecords),
}

impl Copied {
    fn into_entries(self) -> Vec<Entry> {
        match self {
            Self::Plain(entries) => entries,
            Self::Packed(records) => records.unpack().entries(),
        }
    }
}

impl PartialEq for Copied {
    fn eq(&self, other: &Self) -> bool {
        self.clone().into_entries() == other.clone().into_entries()
    }
}

impl Eq for Copied {}

/// Borrowed record content, with the same encoding as a [`super::Body`].
struct BodyRef<'a>(&'a [u8]);

impl Serialize for BodyRef<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_bytes(self.0)
    }
}

impl Serialize for Copied {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Plain(entries) => entries.serialize(s),
            Self::Packed(all) => {
                s.collect_seq(all.unpack().iter().map(|r| ((r.kind, r.id), Some(BodyRef(r.body)))))
            }
        }
    }
}

impl<'de> Deserialize<'de> for Copied {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        Vec::deserialize(d).map(Self::Plain)
    }
}

/// Decodes a [`CatalogCopy`] from postcard piece by piece. The records of a large catalog are
/// compressed as they are decoded, to save memory.
#[derive(Debug, Default)]
pub struct CatalogDecoder {
    copy: CatalogCopy,
    /// The number of record sets (one per owner) in the input, once that count is decoded.
    count: Option<usize>,
    plain_bytes: usize,
    templates: Templates,
    /// Input that is not decoded yet.
    waiting: Vec<u8>,
    /// Decoding is tried again when `waiting` has this length. The length doubles, so that a large
    /// incomplete set is not parsed again for every piece of input.
    retry_len: usize,
}

impl CatalogDecoder {
    /// Feeds the next piece of the encoded copy to the decoder.
    pub fn push(&mut self, bytes: &[u8]) {
        self.waiting.extend_from_slice(bytes);
        if self.waiting.len() >= self.retry_len {
            self.decode();
        }
    }

    /// Returns the decoded copy, or `None` if the input was incomplete or invalid.
    pub fn finish(mut self) -> Option<CatalogCopy> {
        self.decode();
        if let Ok((down, rest)) = postcard::take_from_bytes(&self.waiting) {
            self.copy.down = down;
            self.copy.verified = postcard::from_bytes(rest).ok();
        }
        (self.count == Some(self.copy.sets.len())).then_some(self.copy)
    }

    fn decode(&mut self) {
        let mut rest = &self.waiting[..];
        if self.count.is_none()
            && let Ok((count, after)) = postcard::take_from_bytes(rest)
        {
            self.count = Some(count);
            rest = after;
        }
        while Some(self.copy.sets.len()) < self.count
            && let Ok((next, after)) = postcard::take_from_bytes::<(_, _, Vec<Entry>)>(rest)
        {
            let (owner, top, entries) = next;
            let mut set = PackedSet::default();
            let bytes = total_size(&entries);
            let packs = self.plain_bytes >= PACKED_FROM_BYTES && is_packable(owner, bytes);
            if packs && set.learn(top, true, &entries, &mut self.templates).is_some() {
                self.copy.sets.push((owner, top, Copied::Packed(set.records)));
            } else {
                self.plain_bytes += bytes;
                self.copy.sets.push((owner, top, Copied::Plain(entries)));
            }
            rest = after;
        }
        self.waiting.drain(..self.waiting.len() - rest.len());
        self.retry_len = 2 * self.waiting.len();
    }
}

impl Catalog {
    /// A snapshot of the catalog to save on disk. It shares the contents of the records instead of
    /// copying them.
    pub fn copy(&self) -> CatalogCopy {
        let mut copy = CatalogCopy::default();
        self.extend_copy(&mut copy, usize::MAX);
        copy
    }

    /// Adds the records of the next `owners` owners to an unfinished copy, and returns whether the
    /// copy is complete. The catalog may change between two calls, because each owner's records
    /// have their own version.
    pub fn extend_copy(&self, copy: &mut CatalogCopy, owners: usize) -> bool {
        if copy.verified.as_ref().map(|verified| verified.authority) != self.proofs.authority {
            let empty =
                |authority| Verified { authority, proofs: Vec::new(), withheld: BTreeMap::new() };
            *copy = CatalogCopy {
                verified: self.proofs.authority.map(empty),
                ..CatalogCopy::default()
            };
        }
        let mut rest = self.sets_after(copy.sets.last().map(|(id, ..)| *id));
        for (id, set) in rest.by_ref().take(owners) {
            if let Some(verified) = &mut copy.verified {
                verified
                    .proofs
                    .extend(self.proofs.all.get(id).map(|proof| (*id, proof.to_saved())));
                verified
                    .withheld
                    .extend(self.proofs.withheld.get(id).map(|keys| (*id, keys.clone())));
            }
            let packed = set.packed().cloned().map(Copied::Packed);
            copy.sets.push((
                *id,
                set.top(),
                packed.unwrap_or_else(|| Copied::Plain(set.entries())),
            ));
        }
        copy.down = self.down.iter().copied().filter(|id| self.has_owner(*id)).collect();
        rest.next().is_none()
    }

    /// A value that changes whenever the result of [`Catalog::copy`] does, so that the caller knows
    /// when to save again. It is 0 until there is something to save.
    pub const fn copy_digest(&self) -> u64 {
        self.visible_digest().wrapping_add(self.down_changes).wrapping_add(self.proofs.changes)
    }

    /// How often an agent has returned that earlier copies list as down.
    pub const fn returns(&self) -> u64 {
        self.returns
    }

    /// Loads the copy that an earlier run has saved on disk. Damaged parts are ignored.
    pub(crate) fn restore(&mut self, copy: CatalogCopy) {
        self.down.extend(copy.down);
        let mut damaged = BTreeSet::new();
        for (id, top, copied) in copy.sets {
            let is_restored = match copied {
                Copied::Packed(records) if id != self.me && !self.sets.contains_key(&id) => self
                    .change_replica(id, |set, _| {
                        *set = Replica::Packed(PackedSet::new(top, records));
                        Some(Vec::new())
                    }),
                other => self.change(id, |set| set.learn(top, true, other.into_entries())),
            };
            if !is_restored {
                damaged.insert(id);
            }
        }
        let Some(verified) = copy.verified else { return };
        if *self.proofs.authority.get_or_insert(verified.authority) == verified.authority {
            for (id, proof) in verified.proofs.into_iter().filter(|(id, _)| !damaged.contains(id)) {
                self.attach(id, proof);
            }
        }
        for (id, keys) in verified.withheld {
            if id != self.me && self.has_owner(id) {
                self.withhold(id, Withheld { keys, ..Withheld::default() });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::{collections::BTreeMap, format, vec};

    use super::*;
    use crate::catalog::{Body, RecordKey};

    #[test]
    fn packing_does_not_show_on_disk() {
        let set = |n: u8| {
            let key = |id| RecordKey::service(&format!("{id}")).unwrap();
            let all = Vec::from_iter((0..3).map(|id| (key(id), Body::new(vec![n; 50_000]).ok())));
            (NodeId::from_bytes([n; 16]), Top::of(1, &all), all)
        };
        let bytes = postcard::to_allocvec(&Vec::from_iter((0..40).map(set))).unwrap();
        let decode = |bytes: &[u8]| {
            let mut decoder = CatalogDecoder::default();
            bytes.chunks(7001).for_each(|chunk| decoder.push(chunk));
            decoder.finish()
        };
        assert!(decode(&bytes[..bytes.len() - 1]).is_none());
        let mut catalog = Catalog::new(set(39).0);
        catalog.restore(decode(&[&bytes[..], b"a later field"].concat()).unwrap());
        assert_eq!([0, 38, 39].map(|n| catalog.packed(set(n).0).is_some()), [false, true, false]);
        assert!(postcard::to_allocvec(&catalog.copy()).unwrap() == bytes);
        assert_eq!(core::iter::from_fn(|| catalog.next_change(false)?.body).count(), 120);
    }

    /// An encoded copy in which each owner has one record, filled with `byte`.
    fn encoded(owners: u8, byte: u8) -> Vec<u8> {
        let all = [(RecordKey::service("web").unwrap(), Body::new(vec![byte; 1000]).ok())];
        let set = |n| (NodeId::from_bytes([n; 16]), Top::of(1, &all), &all[..]);
        postcard::to_allocvec(&Vec::from_iter((0..owners).map(set))).unwrap()
    }

    #[test]
    fn the_decoder_keeps_the_bytes_of_a_few_sets_only() {
        let mut decoder = CatalogDecoder::default();
        for chunk in encoded(50, 1).chunks(100) {
            decoder.push(chunk);
            assert!(decoder.waiting.len() < 5000, "{} bytes wait", decoder.waiting.len());
        }
        assert_eq!(decoder.finish().unwrap().sets.len(), 50);
    }

    #[test]
    fn copies_are_equal_if_their_records_are_packed_or_not() {
        let copy = |byte| postcard::from_bytes::<CatalogCopy>(&encoded(1, byte)).unwrap();
        let plain = |byte| copy(byte).sets.remove(0).2;
        let all = plain(1).into_entries().into_iter().map(|(key, body)| (key, body.unwrap()));
        let packed = Copied::Packed(PackedRecords::from(&BTreeMap::from_iter(all)));
        assert_eq!(packed, plain(1));
        assert_ne!(packed, plain(2));
    }
}

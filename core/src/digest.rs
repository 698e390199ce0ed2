//! A digest of the member list: 256 buckets of keyed 64-bit hashes, updated with every change. One
//! number tells two nodes whether their lists are equal, and 256 tell them where they differ.
//!
//! Invariant: the incrementally updated digest equals the digest of every member's ID, version and
//! state, computed from scratch.

use alloc::boxed::Box;
use core::hash::Hasher;
use siphasher::sip::SipHasher13;

use crate::{
    identity::{NodeId, Version},
    record::State,
};

/// Number of buckets.
pub(crate) const BUCKETS: usize = 256;
/// First half of the SipHash key. It is fixed, because all members must compute the same hashes.
const KEY: u64 = 0x71_75_6f_72_61_74_65;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Digest {
    buckets: Box<[u64; BUCKETS]>,
    root: u64,
}

impl Default for Digest {
    fn default() -> Self {
        Self { buckets: Box::new([0; BUCKETS]), root: 0 }
    }
}

/// The hash that one member contributes to the digest, and the bucket to which it is added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    bucket: u8,
    hash: u64,
}

impl Fingerprint {
    /// The fingerprint of a member with this version and state. A suspected member counts as alive,
    /// since suspicions are local and short.
    pub(crate) fn new(id: NodeId, version: Version, state: State) -> Self {
        let standing = match state {
            State::Alive | State::Suspect => 0,
            State::Failed => 1,
            State::Left => 2,
        };
        let mut h = SipHasher13::new_with_keys(KEY, 2);
        h.write(id.as_bytes());
        h.write_u64(version.generation);
        h.write_u32(version.incarnation);
        h.write_u8(standing);
        Self { bucket: hash_of(id), hash: h.finish() }
    }

    /// The hash that one node's catalog records contribute to the digest of the catalog. `number`
    /// and `hash` are the version of those records.
    pub(crate) fn of_records(owner: NodeId, number: u64, hash: u64) -> Self {
        let mut h = SipHasher13::new_with_keys(KEY, 5);
        h.write(owner.as_bytes());
        h.write_u64(number);
        h.write_u64(hash);
        Self { bucket: hash_of(owner), hash: h.finish() }
    }

    pub(crate) fn bucket(self) -> usize {
        usize::from(self.bucket)
    }
}

fn hash_of(id: NodeId) -> u8 {
    let mut h = SipHasher13::new_with_keys(KEY, 3);
    h.write(id.as_bytes());
    h.finish().to_le_bytes()[0]
}

/// The index of the digest bucket that covers a member. It depends only on the member's ID.
pub(crate) fn bucket(id: NodeId) -> usize {
    usize::from(hash_of(id))
}

/// Whether bit `n` is set in a bitmap with one bit for each of the digest's 256 buckets.
pub(crate) fn is_set(bits: &[u64; 4], n: usize) -> bool {
    bits[n / 64] >> (n % 64) & 1 == 1
}

impl Digest {
    pub(crate) fn add(&mut self, f: Fingerprint) {
        let b = &mut self.buckets[f.bucket()];
        *b = b.wrapping_add(f.hash);
        self.root = self.root.wrapping_add(f.hash);
    }

    pub(crate) fn remove(&mut self, f: Fingerprint) {
        let b = &mut self.buckets[f.bucket()];
        *b = b.wrapping_sub(f.hash);
        self.root = self.root.wrapping_sub(f.hash);
    }

    /// The hash of the whole list: the sum of all buckets.
    pub(crate) const fn root(&self) -> u64 {
        self.root
    }

    /// A bitmap of the buckets whose hashes differ from `theirs`.
    pub(crate) fn differing(&self, theirs: &[u64]) -> [u64; 4] {
        let mut bits = [0; 4];
        for (i, own) in self.buckets.iter().enumerate() {
            if theirs.get(i) != Some(own) {
                bits[i / 64] |= 1 << (i % 64);
            }
        }
        bits
    }

    /// The hashes of the 256 buckets.
    pub(crate) fn buckets(&self) -> &[u64; BUCKETS] {
        &self.buckets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_changes_does_not_matter() {
        let id = |n| NodeId::from_bytes([n; 16]);
        let v = |incarnation| Version { generation: 1, incarnation };
        let of = |n, i, state| Fingerprint::new(id(n), v(i), state);
        let mut a = Digest::default();
        let mut b = Digest::default();
        for n in 0..50 {
            a.add(of(n, 0, State::Alive));
            b.add(of(49 - n, 7, State::Alive));
        }
        assert_ne!(a, b);
        for n in 0..50 {
            b.remove(of(n, 7, State::Alive));
            b.add(of(n, 0, State::Suspect));
        }
        assert_eq!(a, b);
        a.remove(of(3, 0, State::Alive));
        a.add(of(3, 0, State::Left));
        assert_ne!(a.root(), b.root());
    }
}

//! The node's random stream: ChaCha8, seeded by the driver, the same on every platform.

use alloc::vec::Vec;
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};

use crate::wire::{SALT_BYTES, Salt};

#[derive(Debug)]
pub(crate) struct Random(ChaCha8Rng);

impl Random {
    pub(crate) fn new(seed: [u8; 32]) -> Self {
        Self(ChaCha8Rng::from_seed(seed))
    }

    pub(crate) fn u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    pub(crate) fn salt(&mut self) -> Salt {
        let mut salt = [0; SALT_BYTES];
        self.0.fill_bytes(&mut salt);
        salt
    }

    /// A number below `n`, or 0 if `n` is 0.
    pub(crate) fn below(&mut self, n: usize) -> usize {
        let wide = u128::from(self.0.next_u64()) * n as u128;
        (wide >> 64) as usize
    }

    /// A duration below `d`, in steps of 1/1024.
    pub(crate) fn part_of(&mut self, d: core::time::Duration) -> core::time::Duration {
        d * u32::try_from(self.below(1024)).unwrap_or(0) / 1024
    }

    pub(crate) fn shuffle<T>(&mut self, v: &mut [T]) {
        for i in (1..v.len()).rev() {
            v.swap(i, self.below(i + 1));
        }
    }

    /// Picks up to `k` distinct random elements that match `want`. A long list is only sampled, so
    /// if matches are rare, fewer than `k` may be returned although more exist.
    pub(crate) fn pick<T: Copy + PartialEq>(
        &mut self,
        from: &[T],
        k: usize,
        want: impl Fn(&T) -> bool,
    ) -> Vec<T> {
        if from.len() <= 4 * k + 8 {
            let mut all: Vec<T> = from.iter().copied().filter(|x| want(x)).collect();
            self.shuffle(&mut all);
            all.truncate(k);
            return all;
        }
        let mut out = Vec::with_capacity(k);
        for _ in 0..8 * k {
            if out.len() == k {
                break;
            }
            let x = from[self.below(from.len())];
            if want(&x) && !out.contains(&x) {
                out.push(x);
            }
        }
        out
    }
}

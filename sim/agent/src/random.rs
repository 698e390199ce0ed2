//! Random decisions. Each depends only on the seed and on what it decides.

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A sequence of random numbers.
#[derive(Clone, Debug)]
pub(crate) struct Random {
    key: u64,
    count: u64,
}

impl Random {
    pub(crate) fn new(seed: u64, purpose: &str) -> Self {
        Self { key: xxh3_64_with_seed(purpose.as_bytes(), seed), count: 0 }
    }

    /// A random number that depends only on this generator's key and `subject`. Does not advance
    /// the sequence.
    pub(crate) fn of(&self, subject: u64) -> u64 {
        xxh3_64_with_seed(&subject.to_le_bytes(), self.key)
    }

    pub(crate) fn bits(&mut self) -> u64 {
        self.count += 1;
        self.of(self.count)
    }

    /// A number from `min` to `max`.
    pub(crate) fn between(&mut self, min: u64, max: u64) -> u64 {
        min + self.bits() % (max - min + 1)
    }

    pub(crate) fn percent(&mut self, percent: u64) -> bool {
        self.bits() % 100 < percent
    }

    /// Chooses each item with a probability of `percent`. Draws one number for each item.
    pub(crate) fn subset<T: Copy>(&mut self, from: &[T], percent: u64) -> Vec<T> {
        let mut chosen = Vec::new();
        for item in from {
            if self.percent(percent) {
                chosen.push(*item);
            }
        }
        chosen
    }

    pub(crate) fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[(self.bits() % from.len() as u64) as usize].clone()
    }
}

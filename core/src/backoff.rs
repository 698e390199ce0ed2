//! A pause that grows with each attempt, up to a limit.

use core::{ops::Add, time::Duration};

/// The pause between attempts at something that keeps failing. `T` is a time or a count of rounds.
///
/// A `Backoff` neither sleeps nor draws random numbers. The caller waits with its own timer, and
/// adds jitter from its own source of randomness if many agents may fail at the same moment.
#[derive(Clone, Copy, Debug)]
pub struct Backoff<T = Duration> {
    first: T,
    longest: T,
    growth: Growth,
    /// The current pause, before `longest` is applied.
    pause: T,
}

#[derive(Clone, Copy, Debug)]
enum Growth {
    Doubling,
    Linear,
}

impl<T: Copy + Ord + Add<Output = T>> Backoff<T> {
    /// Pauses of 1, 2, 4, ... times `first`, but no longer than `longest`.
    pub const fn doubling(first: T, longest: T) -> Self {
        Self { first, longest, growth: Growth::Doubling, pause: first }
    }

    /// Pauses of 1, 2, 3, ... times `first`, but no longer than `longest`.
    pub const fn linear(first: T, longest: T) -> Self {
        Self { first, longest, growth: Growth::Linear, pause: first }
    }

    /// The current pause.
    pub fn pause(&self) -> T {
        self.pause.min(self.longest)
    }

    /// Makes the pause one step longer.
    pub fn grow(&mut self) {
        let pause = self.pause();
        self.pause = match self.growth {
            Growth::Doubling => pause + pause,
            Growth::Linear => pause + self.first,
        };
    }

    /// Returns the current pause, and makes the following one longer.
    pub fn next_pause(&mut self) -> T {
        let pause = self.pause();
        self.grow();
        pause
    }

    /// Replaces the current pause. Later pauses grow from `pause`.
    pub const fn set(&mut self, pause: T) {
        self.pause = pause;
    }

    /// Returns to the first pause, as after a success.
    pub const fn reset(&mut self) {
        self.pause = self.first;
    }
}

#[cfg(test)]
mod tests {
    use super::Backoff;

    fn pauses<const N: usize>(backoff: &mut Backoff<u32>) -> [u32; N] {
        core::array::from_fn(|_| backoff.next_pause())
    }

    #[test]
    fn pauses_grow_up_to_the_limit() {
        assert_eq!(pauses(&mut Backoff::doubling(2, 15)), [2, 4, 8, 15, 15]);
        assert_eq!(pauses(&mut Backoff::linear(2, 7)), [2, 4, 6, 7, 7]);
        assert_eq!(pauses(&mut Backoff::doubling(20, 15)), [15; 100]);
    }

    #[test]
    fn pauses_grow_again_after_they_were_set_or_reset() {
        let mut backoff = Backoff::doubling(1, 100);
        backoff.set(5);
        assert_eq!(pauses(&mut backoff), [5, 10, 20]);
        backoff.reset();
        assert_eq!(pauses(&mut backoff), [1, 2, 4]);
    }
}

//! Random decisions without a shared generator: each is a hash of the seed and of what it decides.
//!
//! Guarantee: a decision depends only on the seed, the purpose and two numbers. So adding a step to
//! a scenario, or removing one, changes no decision about the rest.
//!
//! The shrinker relies on this. With one shared generator, removing a step would shift all later
//! draws, other packets would be lost, and the failure would usually disappear.

use siphasher::sip::SipHasher13;
use std::hash::Hasher;

/// What a random number is for. Different purposes get independent numbers from the same seed.
#[derive(Clone, Copy, Debug)]
#[repr(u64)]
pub enum Purpose {
    /// Latency of a packet.
    Latency = 1,
    /// Is the packet lost?
    Loss,
    /// Does a link lose all packets in this quarter of a second?
    Burst,
    /// Does the packet arrive twice, and when?
    Duplicate,
    /// Is the packet delayed, and for how long?
    Reorder,
    /// Is a bit flipped, and which?
    Corrupt,
    /// Is a segment of a stream lost?
    Segment,
    /// Where are the bytes of one write to a stream split into separately delivered pieces?
    Cut,
    /// Time that a write to disk takes.
    Disk,
    /// Effect of a crash on the write that is in progress.
    Crash,
    /// Seed of a node's random generator.
    Node,
    /// A node's id.
    Id,
    /// Start value of a monotonic clock.
    Boot,
    /// Content of a random datagram.
    Garbage,
    /// When a packet is replayed.
    Replay,
    /// How long a process that is short of CPU waits.
    Starve,
    /// Content of a generated scenario.
    Draw,
    /// User events in a generated scenario.
    Traffic,
    /// The further steps that `extras.rs` adds to a generated scenario.
    Extra,
    /// Faults and client requests in a simulation of the replicated store.
    Store,
    /// Tokens and agents in a run of the replicated store.
    Access,
    /// The decisions in a drill: a run in which a healthy cluster meets one fault at a time.
    Drill,
    /// Keys for signatures, and when hosts begin to use them.
    Signing,
    /// What a dishonest client sends.
    Lie,
}

/// The source of all random decisions of one run.
#[derive(Clone, Copy, Debug)]
pub struct Keyed {
    seed: u64,
}

impl Keyed {
    /// Creates the source of random decisions for the run with this seed.
    pub const fn new(seed: u64) -> Self {
        Self { seed }
    }

    /// Returns 64 random bits for the `n`-th decision about `subject`, such as a node or a link.
    /// The same seed and arguments always give the same bits.
    pub fn bits(&self, purpose: Purpose, subject: u64, n: u64) -> u64 {
        let mut h = SipHasher13::new_with_keys(self.seed, purpose as u64);
        h.write_u64(subject);
        h.write_u64(n);
        h.finish()
    }

    /// A random number below `bound`, or 0 if `bound` is 0.
    pub fn below(&self, purpose: Purpose, subject: u64, n: u64, bound: u64) -> u64 {
        scale(self.bits(purpose, subject, n), bound)
    }

    /// True with a probability of `ppm` parts per million.
    pub fn chance(&self, purpose: Purpose, subject: u64, n: u64, ppm: u32) -> bool {
        ppm > 0 && self.below(purpose, subject, n, 1_000_000) < u64::from(ppm)
    }

    /// A number from `min` to `max`.
    pub fn between(&self, purpose: Purpose, subject: u64, n: u64, min: u64, max: u64) -> u64 {
        min + self.below(purpose, subject, n, max.saturating_sub(min).saturating_add(1))
    }

    /// 32 random bytes that depend on all arguments.
    pub fn bytes32(&self, purpose: Purpose, subject: u64, n: u64) -> [u8; 32] {
        let mut out = [0; 32];
        for (i, chunk) in out.chunks_mut(8).enumerate() {
            let word = self.bits(purpose, subject, n.wrapping_mul(4).wrapping_add(i as u64));
            chunk.copy_from_slice(&word.to_le_bytes());
        }
        out
    }
}

/// Scales `bits` to a number below `bound`, without a division.
pub fn scale(bits: u64, bound: u64) -> u64 {
    ((u128::from(bits) * u128::from(bound)) >> 64) as u64
}

/// Packs a directed link into one number, for use as the `subject` of a random decision.
pub const fn link(from: u32, to: u32) -> u64 {
    (from as u64) << 32 | to as u64
}

/// A sequence of random numbers, for generating scenarios and random bytes.
#[derive(Clone, Debug)]
pub struct Draws {
    keyed: Keyed,
    purpose: Purpose,
    subject: u64,
    n: u64,
}

impl Draws {
    /// Starts a sequence. `subject` selects one of several independent sequences for `purpose`.
    pub const fn new(seed: u64, purpose: Purpose, subject: u64) -> Self {
        Self { keyed: Keyed::new(seed), purpose, subject, n: 0 }
    }

    /// The next 64 bits.
    pub fn bits(&mut self) -> u64 {
        self.n += 1;
        self.keyed.bits(self.purpose, self.subject, self.n)
    }

    /// The next random number below `bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        scale(self.bits(), bound)
    }

    /// A number from `min` to `max`.
    pub fn between(&mut self, min: u64, max: u64) -> u64 {
        min + self.below(max.saturating_sub(min).saturating_add(1))
    }

    /// True with a probability of `percent`.
    pub fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Picks a random element, or `None` if the slice is empty.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> Option<&'a T> {
        from.get(self.below(from.len() as u64) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_draw_depends_on_all_it_is_given_and_on_nothing_else() {
        let k = Keyed::new(7);
        let a = k.bits(Purpose::Loss, 3, 4);
        assert_eq!(a, Keyed::new(7).bits(Purpose::Loss, 3, 4));
        assert_ne!(a, k.bits(Purpose::Latency, 3, 4));
        assert_ne!(a, k.bits(Purpose::Loss, 4, 4));
        assert_ne!(a, k.bits(Purpose::Loss, 3, 5));
        assert_ne!(a, Keyed::new(8).bits(Purpose::Loss, 3, 4));
        assert_ne!(link(1, 2), link(2, 1));
    }

    #[test]
    fn rates_are_met_roughly_and_the_ends_exactly() {
        let k = Keyed::new(1);
        let hits = |ppm| (0..10_000).filter(|n| k.chance(Purpose::Loss, 0, *n, ppm)).count();
        assert_eq!(hits(0), 0);
        assert_eq!(hits(1_000_000), 10_000);
        let third = hits(300_000);
        assert!((2_800..3_200).contains(&third), "{third}");
        assert!((0..1_000).all(|n| (5..=9).contains(&k.between(Purpose::Loss, 0, n, 5, 9))));
    }
}

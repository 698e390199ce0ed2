//! Network coordinates, from which the round trip between any two members can be estimated without
//! measuring it. `membership/coordinates.rs` computes them.
//!
//! A coordinate is a point in eight dimensions plus a height, which models the latency of the
//! member's access link (Dabek, Cox, Kaashoek and Morris 2004). The distance between two
//! coordinates is that between their points plus both heights. All values are integers, so the same
//! samples give the same coordinate on every platform.

use core::time::Duration;
use serde::{Deserialize, Serialize};

/// Dimensions of the space.
pub const DIMENSIONS: usize = 8;
/// Upper limit for a round trip and for each component of a coordinate: 10 s, in nanoseconds.
pub(crate) const MAX_NS: i64 = 10_000_000_000;
/// Minimum height of a coordinate, in nanoseconds.
pub(crate) const MIN_HEIGHT_NS: i64 = 10_000;
/// Upper limit for a coordinate's estimated relative error, in parts per million.
pub(crate) const MAX_ERROR_PPM: u32 = 1_500_000;

/// A member's network coordinate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Coordinate {
    /// The point, nanoseconds in each dimension; -10 s to 10 s.
    pub vec_ns: [i64; DIMENSIONS],
    /// The height, which is added to every distance, in nanoseconds; 10 µs to 10 s.
    pub height_ns: i64,
    /// A correction that is added to each distance to the member, derived from the errors of its
    /// last estimates. In nanoseconds; -10 s to 10 s.
    pub adjustment_ns: i64,
    /// The estimated error, in parts per million of a distance: from 0 (exact) to 1,500,000
    /// (nothing is known).
    pub error_ppm: u32,
}

impl Default for Coordinate {
    fn default() -> Self {
        Self::ORIGIN
    }
}

impl Coordinate {
    /// The coordinate of a member that has measured nothing yet.
    pub const ORIGIN: Self = Self {
        vec_ns: [0; DIMENSIONS],
        height_ns: MIN_HEIGHT_NS,
        adjustment_ns: 0,
        error_ppm: MAX_ERROR_PPM,
    };

    /// The estimated round trip to `other`. It is symmetric.
    pub fn distance(&self, other: &Self) -> Duration {
        Duration::from_nanos(self.distance_ns(other).unsigned_abs())
    }

    /// The estimated round trip to `other` in nanoseconds. It is never negative.
    pub(crate) fn distance_ns(&self, other: &Self) -> i64 {
        let raw = self.raw_distance_ns(other);
        let adjusted = raw + self.adjustment_ns + other.adjustment_ns;
        if adjusted > 0 { adjusted } else { raw }
    }

    /// The distance to `other` in nanoseconds, without the two adjustments.
    pub(crate) fn raw_distance_ns(&self, other: &Self) -> i64 {
        length(&self.minus(other)) + self.height_ns + other.height_ns
    }

    /// The vector from `other`'s point to this coordinate's point.
    pub(crate) fn minus(&self, other: &Self) -> [i64; DIMENSIONS] {
        core::array::from_fn(|i| self.vec_ns[i] - other.vec_ns[i])
    }
}

pub(crate) fn length(v: &[i64; DIMENSIONS]) -> i64 {
    // Fast path: if all components are below 2^30 ns (about a second), the sum of their eight
    // squares fits into an `i64`.
    if v.iter().all(|x| x.unsigned_abs() < 1 << 30) {
        return v.iter().map(|x| x * x).sum::<i64>().isqrt();
    }
    let square = |x: &i64| u128::from(x.unsigned_abs()).pow(2);
    i64::try_from(v.iter().map(square).sum::<u128>().isqrt()).unwrap_or(i64::MAX)
}

/// Computes `a * b / c`, rounded towards zero and truncated to 64 bits. `c` must not be 0.
pub(crate) fn part_of(a: i64, b: i64, c: i64) -> i64 {
    match a.checked_mul(b) {
        // Avoid the 128-bit division where possible, because it takes ten times as long.
        Some(product) => product.wrapping_div(c),
        None => (i128::from(a) * i128::from(b) / i128::from(c)) as i64,
    }
}

/// A coordinate as it is sent. It uses microseconds, because smaller numbers take fewer bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// The point, microseconds.
    pub vec_us: [i32; DIMENSIONS],
    /// The height, in microseconds.
    pub height_us: u32,
    /// The correction that is added to each distance ([`Coordinate::adjustment_ns`]), in
    /// microseconds.
    pub adjustment_us: i32,
    /// The estimated relative error ([`Coordinate::error_ppm`]), in thousandths.
    pub error: u16,
}

impl Place {
    /// Converts to a coordinate. Returns `None` if a component is out of range, since the values
    /// come from the network.
    pub fn coordinate(&self) -> Option<Coordinate> {
        let ns = |us: i32| Some(i64::from(us) * 1000).filter(|ns| ns.abs() <= MAX_NS);
        let mut vec_ns = [0; DIMENSIONS];
        for (to, from) in vec_ns.iter_mut().zip(self.vec_us) {
            *to = ns(from)?;
        }
        let height_ns = i64::from(self.height_us) * 1000;
        let error_ppm = u32::from(self.error) * 1000;
        let fits = (MIN_HEIGHT_NS..=MAX_NS).contains(&height_ns) && error_ppm <= MAX_ERROR_PPM;
        let adjustment_ns = ns(self.adjustment_us)?;
        fits.then_some(Coordinate { vec_ns, height_ns, adjustment_ns, error_ppm })
    }
}

impl From<&Coordinate> for Place {
    fn from(c: &Coordinate) -> Self {
        // All components are within ten seconds, so their microseconds fit into an `i32`.
        let us = |ns: i64| {
            let half = if ns < 0 { -500 } else { 500 };
            i32::try_from((ns + half) / 1000).unwrap_or_default()
        };
        Self {
            vec_us: c.vec_ns.map(us),
            height_us: us(c.height_ns).unsigned_abs(),
            adjustment_us: us(c.adjustment_ns),
            error: u16::try_from((c.error_ppm + 500) / 1000).unwrap_or(u16::MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// The fast paths with 64 bits give the same results as arithmetic with 128 bits.
        #[test]
        fn small_numbers_are_no_exception(
            v in prop::array::uniform8(-MAX_NS..=MAX_NS),
            down in 0u32..40,
            (a, b, c) in (any::<i64>(), any::<i64>(), 1..=i64::MAX),
        ) {
            let v = v.map(|x| x >> down);
            let squares: u128 = v.iter().map(|x| u128::from(x.unsigned_abs()).pow(2)).sum();
            prop_assert_eq!(length(&v) as u128, squares.isqrt());
            let a = a >> down;
            let b = b >> down;
            let long = i128::from(a) * i128::from(b) / i128::from(c);
            prop_assert_eq!(part_of(a, b, c), long as i64);
        }
    }

    #[test]
    fn the_longest_vector_on_the_short_way_fits() {
        for x in [(1 << 30) - 1, 1 << 30] {
            let length_of_one = u128::from(x as u64).pow(2) * 8;
            assert_eq!(length(&[-x; DIMENSIONS]) as u128, length_of_one.isqrt());
        }
    }
}

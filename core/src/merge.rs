//! Decides which of two claims about a member's state overrides the other.
//!
//! The higher generation, which rises with each start of the member, wins. Within a generation
//! `Left` beats everything, since it is final. Then the higher incarnation wins, then
//! Alive < Suspect < Failed (SWIM §4.2).

use core::cmp::Ordering;

use crate::{identity::Version, record::State};

/// How a claim compares to the one that is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// The incoming claim overrides the known one.
    Newer,
    /// Both claims have the same version and state.
    Same,
    /// The known claim overrides the incoming one, whose sender is out of date.
    Older,
}

/// Compares an incoming claim to the known one about the same member.
pub fn compare(known: (Version, State), incoming: (Version, State)) -> Order {
    let key = |(v, s): (Version, State)| (v.generation, s == State::Left, v.incarnation, s);
    match key(incoming).cmp(&key(known)) {
        Ordering::Greater => Order::Newer,
        Ordering::Equal => Order::Same,
        Ordering::Less => Order::Older,
    }
}

/// Whether a member that was removed with the version and state `removed` stays out of the list
/// when gossip reports it as `claimed`. All nodes must decide alike, or their member lists would
/// differ forever.
pub(crate) fn stays_removed(removed: (Version, State), claimed: (Version, State)) -> bool {
    compare(removed, claimed) != Order::Newer || claimed.0 < removed.0
}

/// Largest step by which gossip may raise a member's known version. A claim that is further ahead
/// is ignored as implausible.
pub const LARGEST_STEP: Version = Version { generation: 1 << 24, incarnation: 1 << 16 };
/// Largest step above its own version that a member refutes. It is larger than [`LARGEST_STEP`], so
/// a member can refute every claim that others believe.
pub const LARGEST_REFUTED_STEP: Version = Version { generation: 1 << 40, incarnation: 1 << 24 };

const fn is_within(step: Version, from: Version, to: Version) -> bool {
    if to.generation > from.generation {
        to.generation - from.generation <= step.generation && to.incarnation <= step.incarnation
    } else {
        to.incarnation.saturating_sub(from.incarnation) <= step.incarnation
    }
}

/// Whether a claim about another member may raise its version from `known` to `incoming`. Without
/// this limit, one forged packet with the highest numbers could not be refuted.
pub const fn is_plausible(known: Version, incoming: Version) -> bool {
    is_within(LARGEST_STEP, known, incoming)
}

/// Whether a member whose version is `own` would refute gossip about itself with the version
/// `claimed`. It ignores gossip that is implausibly far ahead.
pub(crate) const fn is_refutable(own: Version, claimed: Version) -> bool {
    let limit = LARGEST_REFUTED_STEP.generation;
    claimed.generation.saturating_sub(own.generation) <= limit
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn version() -> impl Strategy<Value = Version> {
        let number = |largest: u64| prop_oneof![0u64..4, largest - 3..largest + 4, any::<u64>()];
        let incarnations = number(u64::from(LARGEST_STEP.incarnation));
        (number(LARGEST_STEP.generation), incarnations).prop_map(|(generation, n)| Version {
            generation,
            incarnation: u32::try_from(n).unwrap_or(u32::MAX),
        })
    }

    fn claim() -> impl Strategy<Value = (Version, State)> {
        let states = [State::Alive, State::Suspect, State::Failed, State::Left];
        // Small numbers, so that two random claims often have the same version.
        let version =
            (0u64..3, 0u32..3).prop_map(|(g, i)| Version { generation: g, incarnation: i });
        (version, prop::sample::select(states.to_vec()))
    }

    proptest! {
        #[test]
        fn the_order_of_claims_is_one(a in claim(), b in claim(), c in claim()) {
            let is = |x, y| compare(x, y);
            prop_assert_eq!(is(a, b) == Order::Same, a == b);
            prop_assert_eq!(is(a, b) == Order::Newer, is(b, a) == Order::Older);
            if is(a, b) == Order::Newer && is(b, c) == Order::Newer {
                prop_assert_eq!(is(a, c), Order::Newer);
            }
        }

        #[test]
        fn left_is_final_for_its_generation(a in claim(), b in claim()) {
            let gone = (a.0, State::Left);
            let beats = compare(gone, b) == Order::Newer;
            prop_assert!(!beats || b.0.generation > a.0.generation || b.1 == State::Left);
        }

        #[test]
        fn every_plausible_claim_can_be_refuted(own in version(), claimed in version()) {
            if is_plausible(own, claimed) {
                prop_assert!(is_refutable(own, claimed));
            }
        }
    }
}

//! How long a suspicion waits for a refutation before the member is declared failed.
//!
//! [`suspicion_timeout`] is the only place that decides this. The table in its test shows all
//! cases.
//!
//! With the defaults, a host that loses power is marked failed within 1.9 s: another member misses
//! its heartbeat within 1.1 s, the probe takes 0.45 s, and the suspicion 0.35 s. For a host with
//! recent packet loss or delays, these steps take 1.4 s, 1 s and, if two members confirm the
//! suspicion as usual, 1.5 s.

use core::time::Duration;

use crate::{
    config::{TimeoutRange, Tuning},
    record::Evidence,
};

/// Upper limit for the time that poor local health, flapping and slowness together may add to a
/// suspicion timeout.
const MAX_EXTENSION: Duration = Duration::from_secs(30);
/// How often a member may fail and come back (flap) before its suspicion timeouts are extended. The
/// extension keeps such a member from flooding the cluster with updates.
pub(crate) const FREE_FLAPS: u32 = 2;
/// Each flap beyond [`FREE_FLAPS`] multiplies the suspicion timeout by this factor.
const FLAP_FACTOR: u32 = 4;
/// Multiplies the suspicion timeout of an unresponsive member that has recently refuted a
/// suspicion, because it is probably slow rather than dead.
const SLOW_FACTOR: u32 = 4;

/// The facts about a suspicion from which its timeout is computed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Case {
    /// How the probe of the suspected member failed, such as by a refused connection.
    pub(crate) evidence: Evidence,
    /// Number of other members that have confirmed the suspicion.
    pub(crate) confirmations: u32,
    /// Whether the member fell silent suddenly, without earlier packet loss or delays, as after a
    /// loss of power.
    pub(crate) silent: bool,
    /// Whether the member's process is proven to have exited.
    pub(crate) exited: bool,
    /// Number of members that could confirm the suspicion, plus this node and the suspected one.
    pub(crate) members: usize,
    /// Health score of this node if the suspicion is its own, else 0.
    pub(crate) health: u32,
    /// Number of times the member failed and came back lately.
    pub(crate) flaps: u32,
    /// Whether the member refuted a suspicion lately.
    pub(crate) slow: bool,
}

/// The timeout of a suspicion, counted from its start.
pub(crate) fn suspicion_timeout(t: &Tuning, c: &Case) -> Duration {
    // Longer timeouts give a member with a bad network the time to refute. A process that has
    // exited refutes nothing, and its instances would only stay in DNS.
    if c.exited && t.graded_evidence {
        return t.refused_grace;
    }
    let (base, health, slow) = match c.evidence {
        Evidence::Refused if t.graded_evidence => (t.refused_grace, 0, false),
        Evidence::Unresponsive if t.graded_evidence => {
            (confirmed(t, t.unresponsive, c), c.health, c.slow)
        }
        Evidence::Unreachable if c.silent && !c.slow && !t.silent.is_zero() => (t.silent, 0, false),
        _ => (confirmed(t, t.unreachable, c), c.health, false),
    };
    let flaps = FLAP_FACTOR.pow(c.flaps.saturating_sub(FREE_FLAPS));
    let slow = if slow { SLOW_FACTOR } else { 1 };
    (base * (health + 1) * flaps.max(slow)).min(base + MAX_EXTENSION)
}

/// memberlist's curve: `max - (max - min) * ln(c + 1) / ln(k + 1)` with `c` of `k` confirmations.
fn confirmed(t: &Tuning, range: TimeoutRange, c: &Case) -> Duration {
    let scale = |d| if t.timeout_by_size { times_log10(d, c.members) } else { d };
    let min = scale(range.min);
    let max = scale(range.max);
    // Expect no more confirmations than there are members besides the suspecting and the suspected
    // one.
    let others = u32::try_from(c.members).unwrap_or(u32::MAX).saturating_sub(2);
    let k = t.suspicion_confirmations.min(others);
    if c.confirmations >= k {
        return min;
    }
    let part = scaled(max.saturating_sub(min), log2(c.confirmations + 1), log2(k + 1));
    max.saturating_sub(part).max(min)
}

// The logarithms below use integers, because a result must not depend on a platform's floats.

/// 1 in the fixed-point format of [`log2`].
const ONE: u64 = 1 << 16;

/// `log2(n)` with 16 fractional bits, for `n` from 1.
fn log2(n: u32) -> u64 {
    let whole = u64::from(n.max(1).ilog2());
    // x is n / 2^whole with 31 fractional bits, in [1, 2).
    let mut x = (u64::from(n.max(1)) << 31) >> whole;
    let mut frac = 0;
    for _ in 0..16 {
        x = (x * x) >> 31;
        frac <<= 1;
        if x >= 2 << 31 {
            x >>= 1;
            frac |= 1;
        }
    }
    whole * ONE + frac
}

/// `d * max(1, log10(n))`.
fn times_log10(d: Duration, n: usize) -> Duration {
    let n = u32::try_from(n).unwrap_or(u32::MAX);
    scaled(d, (log2(n) * ONE / log2(10)).max(ONE), ONE)
}

fn scaled(d: Duration, num: u64, den: u64) -> Duration {
    let ns = d.as_nanos() * u128::from(num) / u128::from(den.max(1));
    Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn all_cases() {
        use Evidence::{Refused, Unreachable, Unresponsive};
        let case = |evidence, confirmations| Case {
            evidence,
            confirmations,
            silent: false,
            exited: false,
            members: 50,
            health: 0,
            flaps: 0,
            slow: false,
        };
        let silent = |confirmations| case(Unreachable, confirmations);
        // Milliseconds until the member is declared failed.
        let table = [
            ("unreachable, nobody else has tried", silent(0), 4000),
            ("one other member found the same", silent(1), 2422),
            ("two others found the same", silent(2), 1500),
            ("more do not matter", silent(9), 1500),
            ("a cluster of two has nobody to confirm", Case { members: 2, ..silent(0) }, 1500),
            ("a steady host has fallen silent", Case { silent: true, ..silent(2) }, 350),
            ("it came back before", Case { silent: true, slow: true, ..silent(2) }, 1500),
            ("the process is stopped", case(Unresponsive, 0), 15_000),
            ("two others say so, too", case(Unresponsive, 2), 12_000),
            ("the host refuses connections", case(Refused, 0), 300),
            ("this node is slow itself", Case { health: 3, ..silent(2) }, 6000),
            ("that does not matter if refused", Case { health: 3, ..case(Refused, 0) }, 300),
            ("two flaps are free", Case { flaps: 2, ..silent(2) }, 1500),
            ("the third one is not", Case { flaps: 3, ..silent(2) }, 6000),
            ("at most 30 s more", Case { flaps: 6, health: 8, ..silent(2) }, 31_500),
            ("a flapping firewall", Case { flaps: 5, ..case(Refused, 0) }, 19_200),
            ("a crash loop", Case { flaps: 5, exited: true, ..case(Refused, 0) }, 300),
            ("it answered late before", Case { slow: true, ..case(Unresponsive, 2) }, 42_000),
            ("slow does not mean unreachable", Case { slow: true, ..silent(2) }, 1500),
        ];
        for (what, case, ms) in table {
            let got = suspicion_timeout(&Tuning::default(), &case).as_millis();
            assert_eq!(got, ms, "{what}");
        }
        let t = Tuning::memberlist();
        let old = |members, c| suspicion_timeout(&t, &Case { members, ..silent(c) }).as_secs();
        assert_eq!([old(10, 0), old(10, 2), old(100, 0), old(100, 2)], [24, 4, 48, 8]);
    }

    proptest! {
        #[test]
        fn a_timeout_is_limited_and_confirmations_only_shorten_it(
            evidence in prop::sample::select(alloc::vec![
                Evidence::Refused, Evidence::Unreachable, Evidence::Unresponsive,
            ]),
            (confirmations, members) in (0u32..300, 1usize..20_000),
            (health, flaps) in (0u32..=8, 0u32..=6),
            (slow, silent, exited) in any::<(bool, bool, bool)>(),
        ) {
            let t = Tuning::default();
            let case =
                Case { evidence, confirmations, silent, exited, members, health, flaps, slow };
            let timeout = suspicion_timeout(&t, &case);
            prop_assert!(timeout >= t.refused_grace);
            prop_assert!(timeout <= t.unresponsive.max + MAX_EXTENSION);
            let more = Case { confirmations: confirmations + 1, ..case };
            prop_assert!(suspicion_timeout(&t, &more) <= timeout);
        }
    }

    #[test]
    fn logarithms_are_close() {
        for (n, want) in [(1, 0.0), (2, 1.0), (3, 1.584_962), (7, 2.807_354), (1000, 9.965_784)] {
            let got = log2(n) as f64 / ONE as f64;
            assert!((got - want).abs() < 0.001, "{n}: {got}");
        }
    }
}

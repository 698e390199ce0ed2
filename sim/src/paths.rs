//! The recent past of the network: how long two nodes have been able to reach each other.
//!
//! The simulator uses this history to decide whether a reported failure is false. Only the path
//! between the two nodes counts, whatever happens to others.

use std::collections::VecDeque;

use crate::network::Network;

/// How long past states of the network are kept. No check looks back further.
const KEPT_NS: u64 = 61_000_000_000;
/// After this time without a disturbance, no node has a reason to mark a member failed.
const GRACE_NS: u64 = 10_000_000_000;

/// Earlier states of the network, each with the time at which it ended.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    past: VecDeque<(u64, Network)>,
}

impl Paths {
    /// Records the state `before` if it differs from `after`. Returns whether the network changed.
    pub(crate) fn changed(&mut self, now: u64, before: Network, after: &Network) -> bool {
        if before == *after {
            return false;
        }
        self.past.retain(|p| p.0 + KEPT_NS > now);
        self.past.push_back((now, before));
        true
    }

    /// Returns the time since which the predicate `so` has held for the network: `now` if it does
    /// not hold at present, and 0 if it holds for the whole recorded history.
    fn since(&self, now: u64, network: &Network, so: impl Fn(&Network) -> bool) -> u64 {
        if !so(network) {
            return now;
        }
        self.past.iter().rev().find(|p| !so(&p.1)).map_or(0, |p| p.0)
    }

    /// The time since which `a` and `b` have been connected with only moderate loss and delay.
    pub(crate) fn fair_since(&self, now: u64, network: &Network, (a, b): (u32, u32)) -> u64 {
        self.since(now, network, |n| n.is_fair_between(a, b))
    }

    /// Both nodes have been running since `well`. Have they reached each other for so long that
    /// neither has a reason to mark the other one failed?
    pub(crate) fn were_in_reach(
        &self,
        now: u64,
        network: &Network,
        (a, b): (u32, u32),
        well: u64,
    ) -> bool {
        let connected = self.since(now, network, |n| n.connects(a, b));
        now >= well.max(connected).saturating_add(GRACE_NS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::Isolation;

    const S: u64 = 1_000_000_000;

    #[test]
    fn what_happens_to_others_excuses_nobody() {
        let mut p = Paths::default();
        let mut network = Network::default();
        let mut isolate = |t: u64, n: u32, on: bool| {
            let before = network.clone();
            network.isolate(n, Isolation::Step, on);
            (p.changed(t * S, before, &network), network.clone())
        };
        assert!(isolate(5, 1, true).0);
        assert!(!isolate(6, 1, true).0, "it was so before");
        assert!(isolate(20, 1, false).0);
        for t in 21..40 {
            assert!(isolate(t, 3, t % 2 == 1).0);
        }
        let (_, network) = isolate(40, 3, true);
        let reach = |t: u64, pair, well: u64| p.were_in_reach(t * S, &network, pair, well * S);
        assert!(reach(40, (1, 2), 30) && !reach(40, (1, 2), 31), "not well for ten seconds");
        assert!(!reach(29, (1, 2), 0) && reach(30, (1, 2), 0), "cut off until 20 s");
        assert!(!reach(60, (2, 3), 0), "cut off now");
        assert_eq!(p.fair_since(40 * S, &network, (2, 1)), 20 * S);
    }
}

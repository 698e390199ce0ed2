//! Checks the round trips that nodes estimate from network coordinates.

use super::World;
use crate::{
    checks::{self, Wrong},
    scenario::{NodeSet, Rate},
};

impl World {
    /// Checks that each round-trip time that these nodes estimate from network coordinates differs
    /// from the real mean by at most the fraction `off`.
    pub(super) fn is_near(&self, nodes: &NodeSet, off: Rate) -> Result<(), Wrong> {
        let hosts: Vec<usize> = self.subjects(nodes).filter(|h| self.takes_part(*h)).collect();
        if hosts.len() < 2 {
            return Err(Wrong::Nobody);
        }
        for &a in &hosts {
            for &b in hosts.iter().filter(|b| **b != a) {
                let wrong = |what| checks::wrong(a, format!("n{b} from n{a}: {what}"));
                let Some(estimate_ns) = self.estimate_ns(a, b) else {
                    return wrong("no coordinate is known".to_owned());
                };
                let mean_ns = self.mean_rtt_ns(a, b);
                let most = u128::from(mean_ns) * u128::from(off.0) / 1_000_000;
                if u128::from(estimate_ns.abs_diff(mean_ns)) > most {
                    let us = |ns: u64| ns / 1000;
                    return wrong(format!(
                        "estimated {} us, real {} us",
                        us(estimate_ns),
                        us(mean_ns)
                    ));
                }
            }
        }
        Ok(())
    }

    /// The round-trip time to `b` that `a` estimates from their network coordinates.
    fn estimate_ns(&self, a: usize, b: usize) -> Option<u64> {
        let id = self.identities.get(self.hosts[b].identity as usize)?.0;
        let node = self.hosts[a].node.as_ref()?;
        let distance = node.coordinate().distance(&node.coordinate_of(id)?);
        u64::try_from(distance.as_nanos()).ok()
    }

    /// The mean round trip: half way between the lowest and the highest latencies.
    fn mean_rtt_ns(&self, a: usize, b: usize) -> u64 {
        let a_to_b = self.profile(a, b as u32);
        let b_to_a = self.profile(b, a as u32);
        let mean = |min: u64, max: u64| min / 2 + max / 2;
        mean(a_to_b.latency_min_ns, a_to_b.latency_max_ns)
            + mean(b_to_a.latency_min_ns, b_to_a.latency_max_ns)
    }
}

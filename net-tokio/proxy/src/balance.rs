//! Weighted round robin, among the targets of a destination and among the instances of a host.
//!
//! Balancing has two levels. The client's proxy chooses a host, weighted by the sum of its
//! instances, and names the instances that a prepared query has found there. That host's proxy then
//! chooses the instance. One level would not work for Envoy, which keeps only one endpoint for each
//! address.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use super::plan::{Instance, Service, selector};

/// The round-robin counters of a service. A hash of the set of instances that a client asks for
/// selects the counter. With a single counter, two clients that alternate would each get the same
/// instance every time.
#[derive(Debug, Default)]
pub(super) struct Turns([AtomicUsize; 32]);

impl Turns {
    /// The service's instances on this host, in the order in which to try them. `selectors` names
    /// the instances that the client accepts. If it is empty, all healthy ones qualify.
    pub(super) fn instances<'a>(
        &self,
        service: &'a Service,
        selectors: &[String],
    ) -> Vec<&'a Instance> {
        let all = service.instances.iter().filter_map(|(id, one)| {
            // An instance that the client names in `selectors` is accepted even if it is critical,
            // because the client's prepared query may ignore the failing check.
            let is_accepted = match selectors {
                [] => one.is_offered,
                _ => (one.is_offered || one.weight.is_some()) && selectors.contains(&selector(id)),
            };
            is_accepted.then_some((one, one.weight.map_or(1, u32::from)))
        });
        let mut hasher = DefaultHasher::new();
        selectors.hash(&mut hasher);
        let turn = self.0[hasher.finish() as usize % self.0.len()].fetch_add(1, Relaxed);
        by_weight(all.collect(), turn).collect()
    }
}

/// Orders items for one connection attempt. Over consecutive values of `turn`, each item comes
/// first in proportion to its weight, and the fallbacks after it are weighted likewise. Items with
/// weight 0 come last.
pub(super) fn by_weight<T>(mut all: Vec<(T, u32)>, turn: usize) -> impl Iterator<Item = T> {
    let mut turn = turn as u128;
    std::iter::from_fn(move || {
        let unit = all.iter().fold(0, |unit, (_, weight)| gcd((*weight).into(), unit));
        let share = |(_, weight): &(T, u32)| u64::from(*weight).checked_div(unit).unwrap_or(1);
        let total = Some(all.iter().map(share).sum::<u64>()).filter(|total| *total > 0)?;
        // Each item owns a range of `0..total` as long as its share. Each turn advances by about
        // 5/8 of `total` (near the golden ratio), so that one item is not chosen many times in a
        // row. A step coprime to `total` visits every position.
        let step = (total * 5 / 8..).find(|step| gcd(*step, total) == 1)?;
        let place = turn * u128::from(step) % u128::from(total);
        let mut end = 0;
        let chosen = all.iter().position(|item| {
            end += u128::from(share(item));
            place < end
        })?;
        turn /= u128::from(total);
        Some(all.remove(chosen).0)
    })
}

const fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(weights: &[u32], turn: usize) -> Vec<usize> {
        by_weight(weights.iter().copied().enumerate().collect(), turn).collect()
    }

    #[test]
    fn each_round_has_the_shares_of_the_weights() {
        for (weights, want) in [
            (&[1, 1, 1][..], &[1, 1, 1][..]),
            (&[100, 100], &[1, 1]),
            (&[9, 0, 1], &[9, 0, 1]),
            (&[0, 0], &[1, 1]),
            (&[65_535, 2], &[65_535, 2]),
        ] {
            let mut got = vec![0; weights.len()];
            for turn in 0..want.iter().sum::<usize>() {
                let order = order(weights, usize::MAX - turn);
                assert_eq!(order.len(), weights.len());
                got[order[0]] += 1;
            }
            assert_eq!(got, want);
        }
        assert!(order(&[], 0).is_empty());
    }

    #[test]
    fn large_weights_cause_no_bursts() {
        let firsts: Vec<_> = (0..2001).map(|turn| order(&[1000, 1001], turn)[0]).collect();
        assert!(firsts.windows(4).all(|four| four.contains(&0) && four.contains(&1)));
    }

    #[test]
    fn the_others_share_the_turns_of_a_dead_one() {
        let mut got = [0; 4];
        for turn in 0..12 {
            got[order(&[1; 4], turn).into_iter().find(|one| *one != 0).unwrap()] += 1;
        }
        assert_eq!(got, [0, 4, 4, 4]);
    }

    #[test]
    fn a_client_gets_only_the_instances_that_it_names() {
        let all = [(true, None), (true, Some(1)), (false, Some(0)), (false, None)];
        let all = (1..).zip(all).map(|(port, (is_offered, weight))| {
            (format!("db{port}"), Instance { port, is_offered, weight, ..Instance::default() })
        });
        let service = Service { instances: all.collect(), ..Service::default() };
        let ports = |ids: &[&str]| {
            let selectors: Vec<_> = ids.iter().map(|id| selector(id)).collect();
            let found = Turns::default().instances(&service, &selectors);
            found.iter().map(|one| one.port).collect::<Vec<_>>()
        };
        assert_eq!(ports(&[]), [1, 2]);
        assert_eq!(ports(&["db1"]), [1]);
        assert_eq!(ports(&["db3", "db2"]), [2, 3]);
        assert!(ports(&["db4", "gone"]).is_empty());
    }
}

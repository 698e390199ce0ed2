//! Limits how much history a server takes from each client, because new changes displace old ones.

use std::collections::BTreeMap;

use quorate_catalog::history::Change;

/// Maximum size of the changes that a server takes from one host in a day.
const MAX_OFFERED_BYTES: usize = 2 << 20;
const DAY_SECONDS: u64 = 86_400;

/// The bytes that each host has offered today, by the host's ID.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    day: u64,
    used: BTreeMap<String, usize>,
}

impl Shares {
    /// Counts a change towards the share of `host`. Returns `false` if the change does not fit.
    pub(crate) fn admit(&mut self, host: &str, change: &Change, now: u64) -> bool {
        let day = now / DAY_SECONDS;
        if day != self.day {
            *self = Self { day, used: BTreeMap::new() };
        }
        let used = self.used.entry(host.to_owned()).or_default();
        let total = *used + change.unshared_size();
        if total > MAX_OFFERED_BYTES {
            return false;
        }
        *used = total;
        true
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::catalog::Body;

    use super::*;

    #[test]
    fn each_host_has_its_own_share_of_each_day() {
        let change = Change { before: Some(Body::new(vec![1; 1000]).unwrap()), after: None };
        let mut shares = Shares::default();
        let taken = (0..10_000).filter(|second| shares.admit("a", &change, *second)).count();
        assert!((MAX_OFFERED_BYTES / 2000..MAX_OFFERED_BYTES / 1000).contains(&taken), "{taken}");
        assert!(shares.admit("b", &change, 10_000));
        assert!(shares.admit("a", &change, DAY_SECONDS));
    }
}

//! The ports of this agent's services, as a bitmap, so that finding a free port does not get slower
//! with more services.

use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct Ports {
    /// Number of services with each port.
    users: BTreeMap<u16, usize>,
    /// A bit for each port that is taken, in words of 64 ports.
    words: BTreeMap<u16, u64>,
}

impl Ports {
    pub(super) fn add(&mut self, port: u16) {
        *self.users.entry(port).or_default() += 1;
        *self.words.entry(port / 64).or_default() |= 1 << (port % 64);
    }

    pub(super) fn remove(&mut self, port: u16) {
        let Some(users) = self.users.get_mut(&port) else { return };
        *users -= 1;
        if *users == 0 {
            self.users.remove(&port);
            *self.words.entry(port / 64).or_default() &= !(1 << (port % 64));
        }
    }

    /// The ports from `first` to `last` that no service has, in ascending order.
    pub(super) fn free(&self, first: u16, last: u16) -> impl Iterator<Item = u16> {
        let words = (first / 64..=last / 64).map(|n| (n, self.words.get(&n).copied().unwrap_or(0)));
        let free = words.filter(|(_, word)| *word != u64::MAX).flat_map(|(n, word)| {
            (0..64_u16).filter(move |bit| (word >> bit) & 1 == 0).map(move |bit| n * 64 + bit)
        });
        free.filter(move |port| (first..=last).contains(port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_free_when_its_last_service_is_gone() {
        let mut ports = Ports::default();
        (21_000..21_200).chain([21_100, 65_534]).for_each(|port| ports.add(port));
        assert_eq!(Vec::from_iter(ports.free(20_999, 21_200)), [20_999, 21_200]);
        ports.remove(21_100);
        assert_eq!(ports.free(21_000, 21_199).next(), None);
        ports.remove(21_100);
        assert_eq!(ports.free(21_000, 21_199).next(), Some(21_100));
        assert_eq!(Vec::from_iter(ports.free(65_533, 65_535)), [65_533, 65_535]);
    }
}

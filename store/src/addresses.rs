//! Virtual addresses: `NAME.virtual.consul` is one address in 240.0.0.0/8 on all hosts.
//!
//! Programs cache an address for weeks, so it is derived from the name, and stays the same after a
//! restore or in a new cluster. The Raft log records all assigned addresses, to resolve collisions.

use std::{collections::BTreeMap, net::Ipv4Addr};

use sha2::{Digest as _, Sha256};

/// The first byte of all virtual addresses.
pub const NETWORK: u8 = 240;

/// The addresses that a name can get, the preferred one first.
fn candidates(name: &str) -> impl Iterator<Item = Ipv4Addr> {
    (0..=u32::MAX).map(move |attempt| {
        let hash = Sha256::new().chain_update(name).chain_update(attempt.to_le_bytes()).finalize();
        // Some programs refuse an address with 0 or 255 at its end.
        Ipv4Addr::new(NETWORK, 1 + hash[0] % 254, hash[1], 1 + hash[2] % 254)
    })
}

/// The address that a service gets unless another service already has it. `name` must be in lower
/// case.
pub fn usual(name: &str) -> Ipv4Addr {
    candidates(name).next().unwrap_or(Ipv4Addr::UNSPECIFIED)
}

/// The name under which a service of another datacenter gets its virtual IP in this datacenter. No
/// local service in the mesh has such a name, because a certificate cannot name it.
#[doc(hidden)]
pub fn remote_name(datacenter: &str, service: &str) -> String {
    format!("{datacenter}/{service}")
}

/// The datacenter and the service in a [`remote_name`].
#[doc(hidden)]
pub fn split_remote(name: &str) -> Option<(&str, &str)> {
    name.split_once('/')
}

/// The virtual IPs that the leader has assigned to services. Service names are in lower case.
#[derive(Clone, Debug, Default)]
pub struct Addresses {
    by_name: BTreeMap<String, Ipv4Addr>,
    names: BTreeMap<Ipv4Addr, String>,
    moved: BTreeMap<String, Ipv4Addr>,
}

impl Addresses {
    /// Adds, replaces or removes the address of a service.
    pub(crate) fn set(&mut self, name: &str, address: Option<Ipv4Addr>) {
        self.moved.remove(name);
        // Keep the reverse mapping if another service has got the old address meanwhile.
        if let Some(old) = self.by_name.remove(name).filter(|old| self.name(*old) == Some(name)) {
            self.names.remove(&old);
        }
        let Some(address) = address else { return };
        self.by_name.insert(name.to_owned(), address);
        self.names.insert(address, name.to_owned());
        if address != usual(name) {
            self.moved.insert(name.to_owned(), address);
        }
    }

    /// The address of a service.
    pub fn of(&self, name: &str) -> Option<Ipv4Addr> {
        self.by_name.get(name).copied()
    }

    /// The name of the service that has this virtual IP.
    pub fn name(&self, address: Ipv4Addr) -> Option<&str> {
        self.names.get(&address).map(String::as_str)
    }

    /// The services that did not get the [`usual`] address, which is derived from the name, because
    /// another service already had it.
    pub const fn moved(&self) -> &BTreeMap<String, Ipv4Addr> {
        &self.moved
    }

    #[doc(hidden)]
    pub const fn all(&self) -> &BTreeMap<String, Ipv4Addr> {
        &self.by_name
    }

    /// Picks a virtual IP for the service `name`: its first candidate address that is unassigned.
    pub(crate) fn free(&self, name: &str) -> Option<Ipv4Addr> {
        candidates(name).find(|address| !self.names.contains_key(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_services_share_an_address() {
        let mut all = Addresses::default();
        for name in (0..20_000).map(|n| format!("service-{n}")) {
            all.set(&name, all.free(&name));
        }
        assert_eq!((all.by_name.len(), all.names.len()), (20_000, 20_000));
        // Among so many names, some hash to the same address. The later service then gets another
        // one.
        let (late, address) = all.moved().first_key_value().unwrap();
        assert_eq!(all.name(*address), Some(late.as_str()));
        assert!(all.name(usual(late)).is_some_and(|first| first != late));
    }

    #[test]
    fn the_usual_address_never_changes() {
        assert_eq!(usual("db"), Ipv4Addr::new(240, 149, 0, 124));
    }
}

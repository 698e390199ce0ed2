//! The service certificates that other datacenters have revoked.
//!
//! Federated datacenters share the service CA, so each keeps a copy of the others' revocations for
//! its proxies. Every revocation is a record of its own, so that agents get only the new ones.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::revocations::MAX_REVOCATIONS;

/// The keys are `PREFIX DATACENTER/HOST` and `PREFIX DATACENTER/removed`, with the value `true`.
pub(crate) const PREFIX: &str = "enforcement/elsewhere/";
const REMOVED: &str = "removed";

/// Maximum number of revoked hosts of one datacenter: as many as that datacenter keeps itself.
pub const MAX_HOSTS: usize = 2 * MAX_REVOCATIONS;

/// Which service certificates of one datacenter are revoked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Revoked {
    /// Whether the datacenter was removed from the federation, which revokes all of them.
    pub is_removed: bool,
    /// The revoked hosts, each as the number that identifies it in its service certificates.
    pub hosts: BTreeSet<u64>,
}

impl Revoked {
    /// The keys of the records that store this value for `datacenter`.
    pub(crate) fn keys(&self, datacenter: &str) -> BTreeSet<String> {
        let hosts = self.hosts.iter().map(|host| format!("{host:016x}"));
        let items = hosts.chain(self.is_removed.then(|| REMOVED.to_owned()));
        items.map(|item| format!("{PREFIX}{datacenter}/{item}")).collect()
    }
}

/// The revocations of other datacenters, by the datacenter's name in lower case.
pub type Elsewhere = BTreeMap<String, Revoked>;

/// Adds or removes the record whose key is [`PREFIX`] and `id`.
pub(super) fn set(all: &mut Elsewhere, id: &str, exists: bool) {
    let Some((datacenter, item)) = id.rsplit_once('/') else { return };
    let revoked = all.entry(datacenter.to_owned()).or_default();
    match u64::from_str_radix(item, 16) {
        Ok(host) if exists => _ = revoked.hosts.insert(host),
        Ok(host) => _ = revoked.hosts.remove(&host),
        Err(_) if item == REMOVED => revoked.is_removed = exists,
        Err(_) => {}
    }
    if *revoked == Revoked::default() {
        all.remove(datacenter);
    }
}

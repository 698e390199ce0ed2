//! Clusters from `init` or `adopt`, and the life of their hosts.

mod across_datacenters;
pub(crate) mod adoption;
mod compromised;
mod confined;
pub(crate) mod datacenters;
mod enforcement;
mod forwarding;
mod gossip_keys;
mod host_policies;
pub(crate) mod hosts;
pub(crate) mod joining;
mod rejoining;
pub(crate) mod rekeying;
mod renamed_hosts;

//! Clusters from `init`, and the life of their hosts.

pub(crate) mod hosts;
pub(crate) mod joining;
mod renamed_hosts;

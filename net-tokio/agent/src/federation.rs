//! Other datacenters.

pub(crate) mod datacenters;
pub(crate) mod replication;
#[cfg(test)]
mod tests;
mod trust;

pub use datacenters::{Datacenter, Datacenters};

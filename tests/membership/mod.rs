//! Gossip: how agents find each other, form a cluster and notice failures.

mod auto_join;
mod coordinates;
mod datacenters;
mod encryption;
mod events;
mod failure_detection;
mod keyring;
mod name_conflicts;
mod node_identity;
mod rejoining;
mod separate_clusters;

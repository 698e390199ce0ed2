//! The servers and their Raft cluster: bootstrap, failover, operation and snapshots.

mod bootstrap;
pub(crate) mod encrypted_snapshots;
mod failover;
mod operator;
mod scheduled_snapshots;
mod slow_disks;
mod snapshots;
mod stalls;

//! Takes members and hosts out of the cluster, and replaces the gossip key that they know.
//!
//! An eviction begins with one Raft entry, which revokes the host and requests a new gossip key.
//! Every later step can be repeated, and the leader repeats them until all have succeeded. So the
//! operator's command only speeds the eviction up, and waits for it.
//!
//! A module uses only those below it in this list:
//!
//! - `pending` is the leader's task that finishes evictions and rotations.
//! - `request` asks for a rotation, and waits for it.
//! - `lease` lets one agent rotate at a time.
//! - `rotation` replaces the gossip key on all members.
//! - `removal` carries out `force-leave`.
//! - `members` removes a gossip member and its vote.
//! - `records` reads and writes the leader's records.

mod lease;
mod members;
mod pending;
pub(crate) mod records;
mod removal;
mod request;
mod rotation;

pub(crate) use pending::finish_pending;
pub use removal::{Removal, RemovalError, force_leave};
pub use request::rotate_key;

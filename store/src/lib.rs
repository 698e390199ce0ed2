//! The replicated store: keys and values, sessions and locks.
//!
//! The servers keep a common log. Each of them applies its entries to the same [`state::State`], in
//! the same order. What the store has acknowledged is on the disks of a majority, and a read sees
//! all writes that were acknowledged before it.
//!
//! A module uses only those below it in this list:
//!
//! - `formats` has an example of everything that is stored or sent, for tests.
//! - [`client`] decides when an agent repeats a request, and when it gives up.
//! - [`server`] runs a replica, and decides what becomes of the requests of clients.
//! - [`live_acls`] reads the ACLs in Consul's HTTP responses.
//! - [`consul`] reads Consul's snapshots.
//! - [`manage`] has what operators change through the leader.
//! - [`disk`] writes the log and snapshots of the state to a file.
//! - [`replica`] is one server's part in the log: elections, replication, reads, servers that come
//!   and go. It drives the library `raft`, an implementation of Raft (Ongaro, Ousterhout 2014).
//! - [`archive`] is the format of saved snapshots.
//! - [`access`] says who may do what.
//! - [`state`] says what an entry of the log does. It is all that clients can see.
//! - [`journal`] has the types with which clients read who has changed what.
//! - [`prepared`] has the prepared queries.
//! - [`authority`] signs certificates for services.
//! - [`intentions`] say which service may connect to which.
//! - [`mesh`] has the settings of config entries and upstreams.
//! - `shape` describes the field types of data that is stored as JSON, such as config entries.
//! - [`addresses`] has the virtual addresses of services.
//! - [`pairs`] are the services that were seen to connect to each other.
//! - [`login`] has the auth methods.
//! - [`text`] reads what people and programs write: HCL, JSON, durations and filters.
//! - [`names`] says when two names of services or nodes are the same.
//! - [`limits`] has the limits that several kinds of input share.
//! - `encoding` encodes what is stored or sent.
//! - `debug` keeps secret or long fields out of `Debug` output.
//! - [`versions`] has the protocol versions in which features were added.
//!
//! Nothing here has sockets, clocks or threads, so the simulator can run it. No type of `raft` or
//! `redb` leaves this package.
//!
//! Three terms recur. The *driver* is the caller that does the IO: the agent or the simulator. The
//! cluster's *own* or *internal* records, such as tokens and CAs, are in a second table beside the
//! KV keys. A server's *Raft ID* is the number under which it votes, which unlike its node ID
//! changes whenever it rejoins with an empty disk.
#![forbid(unsafe_code)]

pub mod access;
pub mod addresses;
pub mod archive;
pub mod authority;
pub mod client;
pub mod consul;
mod debug;
pub mod disk;
mod encoding;
#[cfg(test)]
mod formats;
pub mod intentions;
#[doc(hidden)]
pub mod journal;
pub mod limits;
pub mod live_acls;
pub mod login;
pub mod manage;
pub mod mesh;
pub mod names;
pub mod pairs;
pub mod prepared;
pub mod replica;
pub mod server;
#[doc(hidden)]
pub mod shape;
pub mod state;
pub mod text;
pub mod versions;

#[doc(hidden)]
pub use encoding::hex;

//! The built-in service mesh proxy. Local programs talk to it in plaintext, and it talks mutual TLS
//! with other proxies. Certificates identify the services, and intentions decide who may connect.
//!
//! A module uses only those below it in this list:
//!
//! - [`listeners`] has the ports, and [`handover`] passes them to a new process.
//! - `listener` is one listening socket.
//! - [`destinations`] has the services that programs connect to.
//! - `incoming` accepts connections of other services, and `outgoing` those of local programs.
//! - `revocation` stops connections that the token of the proxy does not cover.
//! - `state` has the latest certificates and rules.
//! - `callers` finds out to which service a program belongs.
//! - `backend` connects to an instance on this host.
//! - `port_owners` decides whether the process on a port is the service.
//! - `accounts` knows units and users.
//! - `ledger` has the open connections, and counts them. `shares` divides the open files.
//! - `incidents` collects why connections and listeners fail.
//! - `targets` chooses where a connection goes.
//! - `balance` divides connections by weight.
//! - `identity` has the certificate of a service, and checks those of others.
//! - `pipe` moves the bytes of a connection.
//! - `handshake` opens a connection between two proxies.
//! - `tls` encrypts and decrypts its bytes.
//! - `socket` connects, and sets what every connection needs.
//! - `delivery` knows whether the other host still answers.
//! - [`kernel`] gives one socket all connections to virtual addresses.
//! - [`plan`] has what an agent tells a proxy, and [`changes`] how.
//!
//! Nothing here talks to an agent. The program `quorate` does that.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::disallowed_methods))]

#[expect(clippy::disallowed_methods, reason = "only for sockets that netlink has named")]
mod accounts;
mod backend;
mod balance;
mod callers;
pub mod changes;
mod delivery;
pub mod destinations;
#[expect(clippy::disallowed_methods, reason = "starts real processes")]
pub mod handover;
mod handshake;
mod identity;
#[doc(hidden)]
pub mod incidents;
mod incoming;
pub mod kernel;
mod ledger;
mod listener;
pub mod listeners;
mod outgoing;
mod pipe;
pub mod plan;
mod port_owners;
mod revocation;
mod shares;
mod socket;
mod state;
mod targets;
#[cfg(test)]
mod tests;
mod tls;

pub use backend::local_addresses;
pub use callers::{Caller, CallerError, Callers, Holders};
pub use delivery::{Delivery, PEER_KEEPALIVE};
pub use port_owners::{OwnerConflict, OwnerError, PortOwner, PortOwners};
pub use socket::{Network, Socket, Stream, System, prepare, watch};
pub use state::Proxy;
pub use targets::Targets;

//! Connects services: programs speak plain text with it, and it speaks TLS with other proxies. Both
//! sides show the certificate of their service, and a rule decides.
//!
//! A module uses only those below it in this list:
//!
//! - `incoming` accepts connections of other services, and `outgoing` those of the own programs.
//! - `targets` chooses an instance.
//! - `rules` says who may connect.
//! - `identity` has the certificate of the service, and checks those of others.
//! - `pipe` moves the bytes of a connection.
//! - `tls` encrypts them.
//! - `socket` sets what every connection needs.
//! - [`plan`] has what an agent tells a proxy, and [`changes`] how.
//!
//! Nothing here knows where the certificates, rules and instances come from. Whoever does stores
//! the latest ones, and existing connections go on with the old certificates.

pub mod changes;
mod identity;
mod incoming;
mod outgoing;
mod pipe;
pub mod plan;
mod rules;
mod socket;
mod targets;
#[cfg(test)]
mod tests;
mod tls;

pub use identity::{Identity, Latest};
pub use incoming::Incoming;
pub use outgoing::Outgoing;
pub use rules::Rules;
pub use targets::{Target, Targets};

//! One gossip pool: the task that runs the protocol, and how it finds other agents.
//!
//! A module uses only those below it in this list:
//!
//! - [`retry`] joins other agents.
//! - [`driver`] is the task that owns the protocol node.
//! - `near` knows how far members are apart.
//! - [`node`] sends commands to the driver.
//! - [`discover`] finds addresses of other agents.
//! - [`address`] parses and resolves them.
//! - [`gossip`] has the sockets for traffic between agents.

pub mod address;
pub mod discover;
pub mod driver;
pub mod gossip;
pub mod near;
pub mod node;
pub mod retry;

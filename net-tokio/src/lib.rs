//! The quorate agent on a real host. One task owns the protocol node, its sockets and its disk.
//! The DNS and HTTP servers answer from an immutable view of the member list.
//!
//! A room uses only those below it in this list:
//!
//! - `fuzzing` offers private parsers to the fuzz targets. The agent is built without it.
//! - [`start`] binds all sockets and starts everything.
//! - [`envoy`] tells Envoy what to do, over gRPC.
//! - [`http`] is the HTTP server. It computes most replies with pure functions.
//! - [`dns`] is the DNS server, and does the same.
//! - [`metrics`] has what the agent counts and measures, and sends it to other programs.
//! - `feed` tells proxies what they need.
//! - [`handle`] is what the servers and the program have of a running agent.
//! - [`registration`] registers the services of containers and of Nomad.
//! - [`services`] has the definitions of this node's services and checks, and runs the checks.
//! - [`servers`] has keys and values, sessions and locks, and decides who may do what.
//! - [`pool`] is the gossip with other agents.
//! - `line` has the other connections between agents.
//! - [`proxy`] connects services with certificates.
//! - [`certificates`] has and issues certificates.
//! - [`catalog`] is what the agent knows of the cluster.
//! - [`base`] has sockets, files, text and time.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod base;
pub mod catalog;
pub mod certificates;
pub mod dns;
pub mod envoy;
mod feed;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
pub mod handle;
pub mod http;
mod line;
pub mod metrics;
pub mod pool;
pub mod proxy;
pub mod registration;
pub mod servers;
pub mod services;
pub mod start;

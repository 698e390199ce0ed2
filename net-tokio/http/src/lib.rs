//! The HTTP API, with Consul's paths and JSON. Most replies come from the view. Counters,
//! coordinates and commands need the node.
//!
//! - `router` has the table of methods, paths and handlers, and what holds for groups of paths.
//! - `agent`, `catalog`, `coordinate`, `health`, `host`, `metrics`, `service` and `bootstrap`
//!   compute replies.
//! - `local` has the services and checks of this agent, and `definition` reads new ones.
//! - `api`, `event` and `keyring` add blocking queries and commands, `monitor` the log.
//! - `acme` gives certificates to programs such as Caddy and certbot.
//! - `intentions` says who may connect to whom, and `proxy` tells proxies what they need.
//! - `connections` says who does connect to whom.
//! - `kv`, `session`, `txn`, `raft` and `autopilot` pass requests to the store, and `manage` all
//!   that only the leader understands.
//! - `snapshot` has copies of the store, which are too large for the memory.
//! - `elsewhere` passes requests for other datacenters on.
//! - `permit` says who sends a request, and whether that is enough. `place` refuses namespaces.
//! - `ownership` has the permissions that a registration needs.
//! - `admission` restricts read-only clients, and `browser` finds foreign web pages.
//! - `timed_filter` evaluates `?filter=`, and `fields` lists the names that can be used there.
//! - `server`, `socket`, `io` and `memory` handle connections and their limits.
//!
//! A request never blocks the node. [`HttpConfig`] limits the memory that clients can use. Blocking
//! queries end when the agent stops.
#![cfg_attr(test, allow(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod acme;
mod admission;
mod after;
mod agent;
mod api;
mod authorities;
mod autopilot;
mod blocking;
mod body;
mod bootstrap;
mod browser;
mod cache;
mod call;
mod catalog;
mod config;
mod connections;
mod content_hash;
mod coordinate;
mod datacenters;
mod definition;
mod elsewhere;
mod error;
mod event;
mod fields;
mod gzip;
mod health;
mod history;
mod host;
mod intentions;
mod io;
mod join;
mod keyring;
mod kv;
mod leave;
mod local;
mod manage;
mod memory;
mod metrics;
mod monitor;
mod nodes;
mod ownership;
mod path;
mod permit;
mod place;
mod prepared;
mod problems;
mod prometheus;
mod proxy;
mod query;
mod raft;
mod register;
mod reply;
mod router;
mod routes;
mod server;
#[cfg(test)]
mod server_tests;
mod service;
mod session;
mod snapshot;
mod socket;
mod state;
mod stream_body;
#[cfg(test)]
mod tests;
mod timed_filter;
mod txn;
mod ui;
mod upload;

#[cfg(feature = "fuzzing")]
pub use acme::fuzz_tests::ACME;
pub use admission::READ_ONLY;
pub use agent::RESTART_REQUIRED;
pub use config::{HttpConfig, LogRequest, LogSource, MAX_CONNECTIONS, ReloadSender};
pub use error::{ApiError, MomentError};
pub use ipnet::IpNet;
pub use join::{join_failure, join_failures, resolve_failure};
pub use local::GRPC_ADDRESSES;
pub use routes::routes_as_markdown;
pub use server::{HttpServer, HttpStreams};
pub use session::{LONGEST_TTL, SHORTEST_TTL};
pub use socket::{Accepted, Acceptor, Listener, SocketFile, UnixSocket};

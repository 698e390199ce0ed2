//! The HTTP API, with Consul's paths and JSON. Most replies come from the view, an immutable
//! snapshot of the catalog. Counters, coordinates and commands need the gossip node.
//!
//! A request never blocks the node. [`HttpConfig`] limits the memory that clients can use. Blocking
//! queries end when the agent stops.
//!
//! A module uses only those below it in this list:
//!
//! - `server` accepts connections, reads requests and sends replies.
//! - `failures` counts the requests that fail, for `quorate doctor`.
//! - `audit` logs registrations and refusals with their caller.
//! - `api` dispatches a request, after `admission` has restricted read-only clients.
//! - `migration` forwards it to Consul during a live migration.
//! - `router` finds its route, and `tenancy` refuses namespaces and partitions.
//! - `large_bodies` refuses a caller without permissions before its body is parsed.
//! - `routes` is the table of methods, paths, ACL permissions and handlers.
//! - `handlers` compute the replies.
//! - `forward` passes requests to other datacenters.
//! - `compute` moves large responses to threads, and `list` writes their elements.
//! - `call` is a request as a handler gets it.
//! - `budget` limits the work and the bytes of one attempt at a response.
//! - `permit` is the ACL check, without which no handler runs.
//! - `ownership` has the permissions that a registration needs.
//! - `blocking` waits for changes, and `cache` keeps replies until then.
//! - `reply`, `stream_body` and `gzip` make responses.
//! - `path`, `query`, `body` and `upload` read requests, and `browser` finds foreign web pages.
//! - `timed_filter` evaluates filters, and `fields` lists what they can select.
//! - `state` is what handlers can need of the server.
//! - `config` has its settings.
//! - `bridge` is its handle to a live migration.
//! - `lenient_http2` repairs requests that the HTTP/2 library would refuse.
//! - `socket` and `io` are its listeners and connections.
//! - `login_queue` lets the steps of OIDC logins take turns.
//! - `memory` limits what open requests hold, and `readers` what large responses do.
//! - `error` has the errors, with their status codes.
//! - `responses` has the JSON that the CLI reads, too.
#![cfg_attr(test, allow(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod admission;
mod api;
mod audit;
mod blocking;
mod body;
mod bridge;
mod browser;
mod budget;
mod cache;
mod call;
mod compute;
mod config;
mod error;
mod failures;
mod fields;
mod forward;
mod gzip;
mod handlers;
mod io;
mod large_bodies;
mod lenient_http2;
mod list;
mod login_queue;
mod memory;
mod migration;
mod ownership;
mod path;
mod permit;
mod query;
mod readers;
mod reply;
#[doc(hidden)]
pub mod responses;
mod router;
mod routes;
mod server;
#[cfg(test)]
mod server_tests;
mod socket;
mod state;
mod stream_body;
mod tenancy;
#[cfg(test)]
mod tests;
mod timed_filter;
mod upload;

pub use admission::READ_ONLY;
pub use bridge::{Bridge, FOR_QUORATE, Redirect};
pub use config::{HttpConfig, LogRequest, LogSource, MAX_CONNECTIONS, ReloadSender};
pub use error::{ApiError, MomentError};
#[cfg(feature = "fuzzing")]
pub use handlers::acme::fuzz_tests::ACME;
pub use handlers::agent::RESTART_REQUIRED;
pub use handlers::consul::{consul_check, consul_extras, consul_service};
pub use handlers::join::{join_failure, join_failures, resolve_failure};
pub use handlers::local::GRPC_ADDRESSES;
pub use handlers::session::{LONGEST_TTL, SHORTEST_TTL};
pub use ipnet::IpNet;
#[doc(hidden)]
pub use lenient_http2::lenient_http2;
pub use routes::routes_as_markdown;
pub use server::{HttpServer, HttpStreams};
pub use socket::{Accepted, Acceptor, Listener, SocketFile, UnixSocket};
#[doc(hidden)]
pub use store::consul::caveats::OLDEST_ENVOY;

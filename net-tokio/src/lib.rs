//! The quorate agent as a library. [`start`] assembles it from the crates in the directories beside
//! `src`, whose public modules are offered here, too.
//!
//! A module uses only those below it in this list:
//!
//! - `fuzzing` offers private parsers to the fuzz targets. The agent is built without it.
//! - [`start`] binds all sockets and starts everything.
//! - [`envoy`] tells Envoy what to do, over gRPC.
//! - [`registration`] registers the services of containers and of Nomad.
#![cfg_attr(test, allow(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod envoy;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
pub mod registration;
pub mod start;

#[doc(hidden)]
pub use quorate_agent::rpc;
pub use quorate_agent::{dns, doctor, enrollment, handle, metrics, pool, servers, services};
pub use quorate_certificates as certificates;
pub use quorate_http as http;
pub use quorate_proxy as proxy;

/// Files, sockets, time and text.
pub mod base {
    pub use quorate_agent::services::listening;
    pub use quorate_base::*;
}

/// What the agent knows of the cluster: members, services, checks and events.
pub mod catalog {
    pub use quorate_agent::catalog::{changes, events, published};
    pub use quorate_catalog::{consul, doctor, locality, record, url, view};
}

//! Streams configuration to service mesh proxies, both quorate's own and Envoy.
//!
//! A module uses only those below it in this list:
//!
//! - `setup` has the services of a proxy, with their certificates, rules and ports.
//! - `endpoints` has the instances of a service that a proxy connects to.
//! - `sidecar` reads the registration of a proxy.
//! - `remote` has the services and revoked certificates of other datacenters.
//! - `federation` asks other datacenters.
//! - `token` tells a revoked token from one that cannot be checked.
//! - `updates` sends what has changed.
//! - `error` says why there is nothing to send.
//!
//! A proxy gets nothing until everything is known, and keeps the last state while something is
//! missing. A restart of the agent or an outage of the servers therefore ends no connection, but a
//! refused token does. Only the proxy's own token counts for permissions. If that is the token of
//! an enrolled host, so do the valid tokens that have added services to the host's list.

mod endpoints;
mod error;
mod federation;
mod remote;
mod setup;
mod sidecar;
mod token;
mod updates;

pub use endpoints::{local, reach, wait_for_instances};
pub use error::ProxyConfigError;
pub(crate) use remote::read_remote;
pub use remote::{copy_revocations, digest, is_offered_in};
pub(crate) use setup::held_sidecars;
pub use setup::{Wanted, full_setup, setup};
pub use sidecar::merge_central_config;
pub use updates::News;

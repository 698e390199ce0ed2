//! Tells proxies what they need, and each change of it: quorate's own, and Envoy.
//!
//! A module uses only those below it in this list:
//!
//! - `setup` has the services of a proxy, with their certificates, rules and ports.
//! - `reach` has the instances of a service that a proxy connects to.
//! - `sidecar` reads the registration of a proxy.
//! - `elsewhere` asks other datacenters.
//! - `token` tells a revoked token from one that cannot be checked.
//! - `news` sends what has changed.
//! - `error` says why there is nothing to send.
//!
//! A proxy gets nothing until everything is known, and keeps the last state while something is
//! missing. So a restart of the agent, or an outage of the servers, ends no connection. A
//! token that is refused does. All permissions are those of the proxy's own token. The one that has
//! registered a service does not count.

mod elsewhere;
mod error;
mod news;
mod reach;
mod setup;
mod sidecar;
mod token;

pub use error::ProxyConfigError;
pub use news::News;
pub use reach::{local, reach, wait_for_instances};
pub use setup::Wanted;
pub use setup::setup;

//! The service mesh: intentions, config entries, and the proxies.

mod balancing;
mod config_entries;
mod envoy;
#[cfg(target_os = "linux")]
mod host_proxy;
pub(crate) mod intentions;
pub(crate) mod proxies;

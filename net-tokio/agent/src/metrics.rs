//! Metrics: what the agent counts and measures.
//!
//! A module uses only those below it in this list:
//!
//! - `statsd` sends them to other programs.
//! - `json` and `text` are their forms for HTTP.
//! - `intervals` notes what has happened in each interval, for JSON.
//! - `snapshot` reads them.
//! - `consul` gives Consul's names to the quantities that every agent has.

mod consul;
#[doc(hidden)]
pub mod intervals;
pub(crate) mod json;
pub mod snapshot;
pub mod statsd;
pub mod text;

//! Metrics: what the agent counts and measures.
//!
//! A module uses only those below it in this list:
//!
//! - `statsd` sends them to other programs.
//! - `json` and `text` are their forms for HTTP.
//! - `snapshot` reads them.

pub(crate) mod json;
pub mod snapshot;
pub mod statsd;
pub mod text;

//! User events: filters, and the list of recent events.
//!
//! As in Consul, filters are sent with the event. Each receiver checks whether they match.

mod filter;
mod log;

pub(crate) use filter::Wrapped;
pub use filter::{FilterError, Filters};
pub use log::{EventLog, FiredEvent};

//! User events: filters, and the list of recent events.
//!
//! As in Consul, filters are sent with the event. Each receiver checks whether they match.

mod log;

pub use log::EventLog;
pub(crate) use quorate_catalog::events::EventBody;
pub use quorate_catalog::events::{FilterError, Filters, FiredEvent};

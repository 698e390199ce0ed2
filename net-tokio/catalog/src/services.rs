//! Definitions of services and health checks, as operators and applications give them.
//!
//! - [`fields`] has the raw fields of a registration, and [`definition`] validates them.
//! - [`proxy`] has the rules for sidecars, and [`unsupported`] refuses missing mesh features.
//! - [`registry`] has this agent's services and checks, and [`output`] shortens check output.

pub mod definition;
pub mod error;
pub mod fields;
pub mod listening;
pub mod output;
pub mod proxy;
pub mod registry;
mod target;
pub mod unsupported;

pub use definition::{
    CheckDefinition, DefinitionError, MIN_INTERVAL, OUTPUT_LIMIT, Probe, ServiceDefinition, Tls,
};
pub use error::LocalError;
pub use fields::{
    AddressFields, CheckFields, Fields, PortFields, ServiceFields, Slot, WeightFields,
};
pub use proxy::proxy_settings;
pub use unsupported::missing_feature;

/// The ID of the check that puts a node into maintenance mode.
pub const NODE_MAINTENANCE: &str = "_node_maintenance";
/// The check of a service's maintenance mode has this ID, followed by a colon and the service's.
pub const SERVICE_MAINTENANCE: &str = "_service_maintenance";

/// Whether a check with this ID stands for maintenance.
#[doc(hidden)]
pub fn means_maintenance(id: &str) -> bool {
    id == NODE_MAINTENANCE || id.starts_with("_service_maintenance:")
}

//! Definitions of services and health checks, as operators and applications give them.
//!
//! - [`fields`] has what they ask for, and [`definition`] checks it.
//! - [`proxy`] has the rules for sidecars, and [`unsupported`] what of Consul's mesh is refused.

pub mod definition;
pub mod error;
pub mod fields;
pub mod listening;
pub mod proxy;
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

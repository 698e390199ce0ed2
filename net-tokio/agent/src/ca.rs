//! Certificates of agents and services.

pub(crate) mod agents;
pub(crate) mod leaves;

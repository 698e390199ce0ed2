//! The certificates that the cluster's CAs sign. Agents and services have separate CAs, because the
//! certificate of an agent gives access to the server port.
//!
//! - `agents` keeps the agent CAs, and signs or requests the certificates of agents.
//! - `leaves` caches and renews the certificates of local services.

pub(crate) mod agents;
pub(crate) mod leaves;

//! Certificates of this agent, and those that it issues.
//!
//! A module uses only those below it in this list:
//!
//! - [`renewal`] renews the certificate of this agent.
//! - `service` signs certificates for services.
//! - [`issuer`] signs certificates for agents.
//! - `succession` lets an agent CA vouch for the next one.
//! - [`tls`] has the certificates for HTTPS and the server port.
//! - [`names`] says which names agents cannot have.
//! - `fuzzing` has helpers for fuzzing parsers. The agent is built without it.
#![cfg_attr(test, allow(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
pub mod issuer;
pub mod names;
pub mod renewal;
pub mod service;
#[doc(hidden)]
pub mod succession;
pub mod tls;

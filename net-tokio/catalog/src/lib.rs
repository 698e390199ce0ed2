//! The catalog: members, services and health checks, and the answers that follow from them. This
//! crate has no IO, no clock and no tokio.
//!
//! A module uses only those below it in this list:
//!
//! - `testing` has a small cluster for the tests of all crates.
//! - [`doctor`] finds what is wrong with a cluster.
//! - [`dns`] computes DNS answers.
//! - [`services`] has the definitions of services and checks, and the registry of an agent.
//! - [`history`] knows what has changed, and what would have been answered before.
//! - [`events`] has user events and their filters.
//! - [`lead`] knows which server leads, and why none can.
//! - [`prepared`] finds the instances for prepared queries.
//! - [`consul`] derives Consul's tags from a member's record.
//! - [`view`] is the member list for readers, with external nodes.
//! - [`creation`] numbers service instances by their age.
//! - [`topics`] names what blocking queries wait for.
//! - [`locality`] is the region and zone of a node or service.
//! - [`record`] is the content of services and checks in the catalog, and [`url`] reads addresses.
#![cfg_attr(test, allow(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

pub mod consul;
pub mod creation;
pub mod dns;
pub mod doctor;
pub mod events;
pub mod history;
pub mod lead;
pub mod locality;
pub mod prepared;
pub mod record;
pub mod services;
#[cfg(feature = "testing")]
pub mod testing;
pub mod topics;
pub mod url;
pub mod view;

#[cfg(test)]
mod tests;

//! Deterministic simulator for quorate clusters.
//!
//! [`Scenario`] is the language and [`World`] runs a scenario: virtual time, a network, clocks and
//! disks with faults, and unchanged [`quorate_core::Node`]s. [`sweep`] generates scenarios,
//! [`shrink`] reduces a failing one, and [`compare`] measures other values of the [`constants`].
//!
//! Guarantee: the same scenario gives the same trace hash, in debug and release builds, on any
//! thread. Every random decision is a keyed function of what it decides. So removing a step leaves
//! the rest of a scenario as it was.
#![forbid(unsafe_code)]

pub mod aim;
pub mod checks;
pub mod clock;
pub mod compare;
pub mod constants;
pub mod corpus;
mod dishonest;
pub mod disk;
pub mod drill;
mod extras;
pub mod generate;
pub mod growth;
pub mod invariants;
pub mod keyed;
pub mod network;
mod paths;
mod pool;
pub mod program;
pub mod regress;
pub mod render;
pub mod runner;
pub mod scenario;
pub mod shrink;
pub mod store;
pub mod sweep;
pub mod trace;
pub mod world;

pub use program::Program;
pub use scenario::Scenario;
pub use world::World;

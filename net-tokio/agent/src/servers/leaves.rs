//! The certificates of services that this agent has asked for.

pub use crate::ca::leaves::{LEAF_POLL_INTERVAL, Leaf, Leaves, random};

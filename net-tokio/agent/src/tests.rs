//! The harnesses that the unit tests of this crate share.

pub(crate) mod agent;
pub(crate) mod rig;

//! The enrollment of this host.

pub(crate) mod signing;

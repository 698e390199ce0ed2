//! The connections to the servers of this datacenter.

pub(crate) mod detour;
#[cfg(test)]
pub(crate) mod tests;

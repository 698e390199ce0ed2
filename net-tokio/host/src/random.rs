//! Random bytes. Those of the operating system are fit for secrets.
//!
//! The crate `ring` bypasses this module: its private keys and signatures use the kernel's random
//! bytes even in a simulation.

pub use getrandom::Error;

use crate::simulated::current;

/// Fills a buffer with random bytes.
///
/// # Errors
/// Fails if the operating system provides no random bytes.
pub fn fill(bytes: &mut [u8]) -> Result<(), Error> {
    let Some(host) = current() else { return getrandom::fill(bytes) };
    host.fill_random(bytes);
    Ok(())
}

/// A random 32-bit number.
pub fn u32() -> Result<u32, Error> {
    let mut bytes = [0; 4];
    fill(&mut bytes).map(|()| u32::from_le_bytes(bytes))
}

/// A random 64-bit number.
pub fn u64() -> Result<u64, Error> {
    let mut bytes = [0; 8];
    fill(&mut bytes).map(|()| u64::from_le_bytes(bytes))
}

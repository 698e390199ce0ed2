//! Random bytes. Those of the operating system are fit for secrets.
//!
//! `ring` takes the bytes for private keys and signatures from the kernel, also in a simulation.

pub use getrandom::Error;

use crate::simulated::current;

/// Fills a buffer.
///
/// # Errors
/// The system has no random bytes, here and below.
pub fn fill(bytes: &mut [u8]) -> Result<(), Error> {
    let Some(host) = current() else { return getrandom::fill(bytes) };
    host.fill_random(bytes);
    Ok(())
}

/// 32 bits.
pub fn u32() -> Result<u32, Error> {
    let mut bytes = [0; 4];
    fill(&mut bytes).map(|()| u32::from_le_bytes(bytes))
}

/// 64 bits.
pub fn u64() -> Result<u64, Error> {
    let mut bytes = [0; 8];
    fill(&mut bytes).map(|()| u64::from_le_bytes(bytes))
}

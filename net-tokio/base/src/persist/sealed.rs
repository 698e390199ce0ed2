//! Reads and writes checksummed files whose content the agent can get again if they are lost. They
//! have the same header as a state file, and a format version of their own, which must be at least
//! 3.

use std::path::Path;

use serde::{Serialize, de::DeserializeOwned};

use super::{PersistError, SlotFault, format, read_file, replace_file};

/// Maximum size of a file in bytes.
const MAX_BYTES: usize = 1 << 28;

/// Why a file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SealedError {
    /// The file cannot be read.
    #[error(transparent)]
    Read(#[from] PersistError),
    /// The file's header or checksum is wrong.
    #[error("{0}")]
    Damaged(SlotFault),
    /// The file has another format version, or its payload cannot be decoded.
    #[error("written by another version of quorate")]
    Version,
}

/// Reads a file that [`write_sealed`] wrote. Returns `None` if the file does not exist.
///
/// # Errors
/// Fails if the file is unreadable or damaged, or if its format version is not `version`.
pub fn read_sealed<T: DeserializeOwned>(
    path: &Path,
    version: u32,
) -> Result<Option<T>, SealedError> {
    let Some(bytes) = read_file(path, MAX_BYTES)? else {
        return Ok(None);
    };
    let file = format::unseal(&bytes).map_err(SealedError::Damaged)?;
    if file.version != version {
        return Err(SealedError::Version);
    }
    let (content, _) = postcard::take_from_bytes(file.payload).map_err(|_| SealedError::Version)?;
    Ok(Some(content))
}

/// Replaces a file, which only its owner can read. Returns its size in bytes.
///
/// # Errors
/// Fails if the content is too large or cannot be written. The file is never left half written.
pub fn write_sealed<T: Serialize>(
    dir: &Path,
    name: &str,
    version: u32,
    content: &T,
) -> Result<usize, PersistError> {
    let bytes = format::seal(version, 0, content, MAX_BYTES)?;
    replace_file(dir, name, &bytes, true).map(|()| bytes.len())
}

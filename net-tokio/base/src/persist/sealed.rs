//! Files that can be replaced if they are lost. They have the same header and checksum as a state
//! file, and a format version of their own, from 3 on.

use std::path::Path;

use serde::{Serialize, de::DeserializeOwned};

use super::{PersistError, SlotFault, format, read_file, replace_file};

/// Maximum size of a file in bytes.
const MAX_BYTES: usize = 1 << 28;

/// Why a file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SealedError {
    /// It cannot be read.
    #[error(transparent)]
    Read(#[from] PersistError),
    /// Its header or checksum is wrong.
    #[error("{0}")]
    Damaged(SlotFault),
    /// It has another format.
    #[error("written by another version of quorate")]
    Version,
}

/// What is in a file of this version. `None`: there is no file.
///
/// # Errors
/// Why it cannot be used.
pub fn read_sealed<T: DeserializeOwned>(
    path: &Path,
    version: u32,
) -> Result<Option<T>, SealedError> {
    let Some(bytes) = read_file(path, MAX_BYTES)? else {
        return Ok(None);
    };
    let (found, _, payload) = format::unseal(&bytes).map_err(SealedError::Damaged)?;
    let content = (found == version).then(|| postcard::take_from_bytes(payload).ok()).flatten();
    let (content, _) = content.ok_or(SealedError::Version)?;
    Ok(Some(content))
}

/// Replaces a file, which only its owner can read. Returns its size in bytes.
///
/// # Errors
/// [`PersistError`]: the old one is still there.
pub fn write_sealed<T: Serialize>(
    dir: &Path,
    name: &str,
    version: u32,
    content: &T,
) -> Result<usize, PersistError> {
    let bytes = format::seal(version, 0, content, MAX_BYTES)?;
    replace_file(dir, name, &bytes, true).map(|()| bytes.len())
}

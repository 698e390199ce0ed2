//! Reads the files that users name, and standard input, up to a limit. A device or a pipe reports
//! no size and may be endless, so the limit applies while it is read.

use std::{
    io::{self, Read},
    path::Path,
};

use quorate_host::fs::File;

/// The default size limit for input. It equals the largest request body that an agent can accept.
pub const MAX_INPUT_BYTES: u64 = 16 << 20;

/// Reads `source` to its end.
///
/// # Errors
/// Fails if reading fails, or with [`io::ErrorKind::FileTooLarge`] after more than `limit` bytes.
pub fn read_limited(source: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut source = source.take(limit);
    let mut bytes = Vec::new();
    source.read_to_end(&mut bytes)?;
    let is_full = source.limit() == 0;
    if is_full && io::copy(&mut source.into_inner().take(1), &mut io::sink())? > 0 {
        let why = format!("it is too large; the limit is {limit} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

/// The content of a file of up to [`MAX_INPUT_BYTES`].
///
/// # Errors
/// Fails if the file cannot be read or is too large.
pub fn read_file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_limited(File::open(path)?, MAX_INPUT_BYTES)
}

/// Reads a UTF-8 file of up to [`MAX_INPUT_BYTES`].
///
/// # Errors
/// Fails if the file cannot be read, is too large, or is not valid UTF-8.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    io::read_to_string(&read_file(path)?[..])
}

//! Reads the files that users name, and standard input, up to a limit. A device or a pipe reports
//! no size and may be endless, so the limit applies while it is read.

use std::{
    io::{self, Read},
    path::Path,
};

use quorate_host::fs::File;

/// The limit unless a kind of file has its own: the largest request body that an agent can accept.
pub const MAX_INPUT_BYTES: u64 = 16 << 20;

/// Everything that a source has.
///
/// # Errors
/// That of the source, or [`io::ErrorKind::FileTooLarge`] if it has more than `limit` bytes.
pub fn read_limited(source: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let (mut source, mut bytes) = (source.take(limit), Vec::new());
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
/// As [`read_limited`].
pub fn read_file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_limited(File::open(path)?, MAX_INPUT_BYTES)
}

/// The same for a file in UTF-8.
///
/// # Errors
/// As [`read_limited`], or it has another encoding.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    io::read_to_string(&read_file(path)?[..])
}

//! The Windows implementation of the operating-system layer.

mod absent;
mod fs;
mod net;
mod process;
mod service;
mod system;
mod terminal;
mod udp;
mod user;

use std::{ffi::OsStr, io, os::windows::ffi::OsStrExt as _};

pub(crate) use self::udp::*;
pub use self::{absent::*, fs::*, net::*, process::*, service::*, system::*, terminal::*, user::*};

/// Converts the result of a Win32 function that returns 0 on failure and sets the last error.
fn check(result: i32) -> io::Result<()> {
    if result == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Converts the result of a Win32 function that returns an error code, or 0 on success.
fn check_code(code: u32) -> io::Result<()> {
    if code == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(code.cast_signed())) }
}

/// A text in UTF-16, with a zero at its end.
fn wide(text: impl AsRef<OsStr>) -> io::Result<Vec<u16>> {
    if text.as_ref().as_encoded_bytes().contains(&0) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the name contains a NUL"));
    }
    Ok(text.as_ref().encode_wide().chain([0]).collect())
}

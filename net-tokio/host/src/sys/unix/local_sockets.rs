//! Unix sockets. A simulated host has none.

use std::{
    fs::{self, Permissions},
    io::{self, ErrorKind},
    os::unix::fs::{FileTypeExt as _, PermissionsExt as _, chown},
    path::Path,
};

pub use std::os::unix::net::UnixDatagram;

pub use tokio::net::{UnixListener, UnixStream};

use crate::simulated::require_os;

/// Connects to a socket.
pub async fn connect(path: &Path) -> io::Result<UnixStream> {
    require_os()?;
    UnixStream::connect(path).await
}

/// Binds a socket. A file that an earlier run has left is replaced.
///
/// # Errors
/// Fails with `AddrInUse` if a process listens on `path`, with `AlreadyExists` if the file is not a
/// socket, or with the error of `bind`.
pub fn bind(path: &Path) -> io::Result<UnixListener> {
    require_os()?;
    match fs::symlink_metadata(path) {
        Ok(file) if !file.file_type().is_socket() => {
            return Err(io::Error::new(ErrorKind::AlreadyExists, "the file is not a socket"));
        }
        Ok(_) => match std::os::unix::net::UnixStream::connect(path) {
            Err(e) if e.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path)?,
            Err(e) if e.kind() == ErrorKind::NotFound => {}
            Err(e) => return Err(e),
            Ok(_) => return Err(ErrorKind::AddrInUse.into()),
        },
        Err(_) => {}
    }
    UnixListener::bind(path)
}

/// Sets the owner, the group and the mode of a socket, as far as they are given.
pub fn restrict(
    path: &Path,
    (user, group): (Option<u32>, Option<u32>),
    mode: Option<u32>,
) -> io::Result<()> {
    require_os()?;
    if user.is_some() || group.is_some() {
        chown(path, user, group)?;
    }
    mode.map_or(Ok(()), |mode| fs::set_permissions(path, Permissions::from_mode(mode)))
}

/// Connects a datagram socket that never blocks.
pub fn connect_datagram(path: &Path) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.connect(path)?;
    Ok(socket)
}

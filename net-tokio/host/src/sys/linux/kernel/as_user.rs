//! Connects as another user, because the proxy and the firewall can tell users apart.

use std::{
    io,
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use nix::libc;
#[cfg(not(any(target_arch = "arm", target_arch = "x86")))]
use nix::libc::{SYS_setgid as SET_GROUP, SYS_setuid as SET_USER};
#[cfg(any(target_arch = "arm", target_arch = "x86"))]
use nix::libc::{SYS_setgid32 as SET_GROUP, SYS_setuid32 as SET_USER};

use crate::types::User;

/// Opens a TCP connection as `user`. It blocks the thread.
///
/// # Errors
/// Fails if the connection does, or if this process may not become that user.
pub fn connect_as(user: User, to: SocketAddr, patience: Duration) -> io::Result<TcpStream> {
    crate::simulated::require_os()?;
    // Unlike libc's functions, the system calls change only their thread, which then ends.
    let thread = std::thread::Builder::new().spawn(move || {
        for (call, id) in [(SET_GROUP, user.group), (SET_USER, user.id)] {
            // SAFETY: both calls take one integer, and touch no memory.
            if unsafe { libc::syscall(call, libc::c_ulong::from(id)) } != 0 {
                return Err(io::Error::last_os_error());
            }
        }
        TcpStream::connect_timeout(&to, patience)
    })?;
    thread.join().map_err(|_| io::Error::other("the connecting thread has panicked"))?
}

//! Ends TCP connections of other processes, so that their clients connect again.

use std::{
    io,
    net::{Shutdown, SocketAddr},
    process::Command,
    time::Duration,
};

use rustix::{
    io::Errno,
    process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open},
};
use socket2::{SockAddr, Socket};

use super::delivery::silence;

/// One end of an established connection in this network namespace.
#[derive(Debug, PartialEq, Eq)]
pub struct Connection {
    /// The address of this end.
    pub local: SocketAddr,
    /// The address of the other end.
    pub peer: SocketAddr,
    /// The ID of a process that has the socket open, and its file descriptor there.
    owner: Option<(i32, i32)>,
}

const fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// Reads a line of `ss`.
fn parse(line: &str) -> Option<Connection> {
    let mut addresses = line.split_whitespace().skip(2).map(|word| {
        let (ip, port) = word.rsplit_once(':')?;
        let ip = ip.split('%').next()?.trim_matches(['[', ']']);
        Some(canonical(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?)))
    });
    let owner = line.rsplit_once(",pid=").and_then(|(_, rest)| {
        let (process, descriptor) = rest.trim_end().trim_end_matches(')').split_once(",fd=")?;
        process.parse().ok().zip(descriptor.parse().ok())
    });
    Some(Connection { local: addresses.next()??, peer: addresses.next()??, owner })
}

impl Connection {
    /// Lists all established TCP connections by running `ss`. Blocks the thread.
    pub fn all() -> io::Result<Vec<Self>> {
        let listed = Command::new("ss").args(["-Htnp", "state", "established"]).output();
        let listed = listed.ok().filter(|output| output.status.success());
        let listed = listed.ok_or_else(|| io::Error::other("cannot run ss; install iproute2"))?;
        Ok(String::from_utf8_lossy(&listed.stdout).lines().filter_map(parse).collect())
    }

    /// Duplicates the socket from its process. Returns `None` if it is closed or has no process.
    fn socket(&self) -> io::Result<Option<Socket>> {
        let owner = self.owner.and_then(|(process, fd)| Some((Pid::from_raw(process)?, fd)));
        let Some((process, fd)) = owner else { return Ok(None) };
        let refused =
            |e| io::Error::other(format!("pidfd_getfd: {e}; it needs root and Linux 5.6"));
        let socket = match pidfd_open(process, PidfdFlags::empty())
            .and_then(|process| pidfd_getfd(process, fd, PidfdGetfdFlags::empty()))
        {
            Err(Errno::SRCH | Errno::BADF) => return Ok(None),
            other => other.map(Socket::from).map_err(refused)?,
        };
        // Compare the addresses, because the descriptor may have been reused since `ss` ran.
        let read = |addr: io::Result<SockAddr>| addr.ok()?.as_socket().map(canonical);
        let ends = read(socket.local_addr()).zip(read(socket.peer_addr()));
        Ok((ends == Some((self.local, self.peer))).then_some(socket))
    }

    /// Closes the connection, unless data has arrived within `time`. Returns whether it is closed.
    pub fn close_if_silent(&self, time: Duration) -> io::Result<bool> {
        let Some(socket) = self.socket()? else { return Ok(true) };
        let is_silent = silence(&socket) >= time;
        if is_silent {
            // The shutdown fails only if the connection is already closed.
            let _ = socket.shutdown(Shutdown::Both);
        }
        Ok(is_silent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_process_does_not_confuse_the_list() {
        let line =
            r#"0 0 [::ffff:10.0.0.1]:8500 10.0.0.2%lo:4 users:((",pid=1,fd=2",pid=7,fd=9)) "#;
        let local = ([10, 0, 0, 1], 8500).into();
        let peer = ([10, 0, 0, 2], 4).into();
        assert_eq!(parse(line), Some(Connection { local, peer, owner: Some((7, 9)) }));
        assert_eq!(parse("0 0 [::1]:1 [::1]:2").unwrap().owner, None);
    }
}

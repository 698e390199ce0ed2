//! The file in which the host's running agent says where it listens.
//!
//! The agent's settings own its addresses and its DNS domain. Commands, the proxy and
//! `packaging/names` follow this file instead of the configuration, which most users cannot read,
//! and which may have changed since the agent's start.

use std::{net::SocketAddr, path::Path};

use quorate_host::simulated::require_os;

/// The directory with [`FILE`] and [`SOCKET`].
pub(crate) const RUN_DIR: &str = "/run/quorate";
/// A text file with lines such as `http=127.0.0.1:8500`.
pub(crate) const FILE: &str = "addresses";
/// The Unix socket of an agent without a plain HTTP port, for root and the agent's user.
pub(crate) const SOCKET: &str = "/run/quorate/agent.sock";

/// Where programs on this host reach the agent's API without TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LocalApi {
    Tcp(SocketAddr),
    /// At [`SOCKET`].
    Socket,
}

impl LocalApi {
    /// The address that the host's agent has published, if there is one.
    pub(crate) fn published() -> Option<Self> {
        require_os().ok()?;
        let text = super::read_own(&Path::new(RUN_DIR).join(FILE)).ok()?;
        let value = text.lines().find_map(|line| line.strip_prefix("http="))?;
        if value.strip_prefix("unix://") == Some(SOCKET) {
            return Some(Self::Socket);
        }
        // Commands send this host's tokens to the address, so it must still belong to this host.
        let addr: SocketAddr = value.parse().ok()?;
        let is_own = addr.ip().is_loopback() || quorate_host::net::is_local(addr.ip());
        is_own.then_some(Self::Tcp(addr))
    }

    /// The line of [`FILE`] with this address.
    pub(crate) fn line(self) -> String {
        match self {
            Self::Tcp(addr) => format!("http={addr}\n"),
            Self::Socket => format!("http=unix://{SOCKET}\n"),
        }
    }
}

/// Chooses the address at which a program on this host reaches one of these listeners. It prefers
/// 127.0.0.1, and then `usual_port`.
pub(crate) fn local_addr(listeners: &[SocketAddr], usual_port: u16) -> Option<SocketAddr> {
    let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let dialed = |at: &SocketAddr| if at.ip().is_unspecified() { loopback(at.port()) } else { *at };
    let rank = |at: &SocketAddr| (*at != loopback(at.port()), at.port() != usual_port);
    listeners.iter().map(dialed).min_by_key(rank)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_address_is_preferred() {
        for (listeners, want) in [
            ("127.0.0.1:9600 127.0.0.1:8600", "127.0.0.1:8600"),
            ("10.0.0.7:8600 0.0.0.0:5353", "127.0.0.1:5353"),
            ("10.0.0.7:5353 127.0.0.86:53", "10.0.0.7:5353"),
            ("", ""),
        ] {
            let all = Vec::from_iter(listeners.split_whitespace().map(|at| at.parse().unwrap()));
            assert_eq!(local_addr(&all, 8600), want.parse().ok(), "{listeners}");
        }
    }
}

//! The target of a check that looks for an open port.

use std::net::SocketAddr;

/// The protocol of a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl Protocol {
    /// `tcp` or `udp`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

/// Parses `IP:PORT`, optionally followed by `/tcp` or `/udp`. Returns `None` for any other text.
pub fn parse_target(text: &str) -> Option<(SocketAddr, Protocol)> {
    let (address, protocol) = match text.strip_suffix("/udp") {
        Some(address) => (address, Protocol::Udp),
        None => (text.strip_suffix("/tcp").unwrap_or(text), Protocol::Tcp),
    };
    Some((address.parse().ok().filter(|at: &SocketAddr| at.port() != 0)?, protocol))
}

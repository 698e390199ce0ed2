//! Checks the target of a health check.

use super::Probe;
use crate::url::{Origin, host_and_port, parse};

impl Probe {
    /// Says why the check can never pass, if its URL or `host:port` is malformed.
    pub fn fault(&self) -> Option<String> {
        let error = match self {
            Self::Http { url, .. } => parse(url).and_then(|url| Origin::of(&url)).err(),
            Self::Tcp(target) | Self::TcpTls { target, .. } | Self::Udp(target) => {
                host_and_port(target).err()
            }
            _ => None,
        };
        error.map(|e| e.to_string())
    }
}

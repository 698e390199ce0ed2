//! Checks the target of a health check.

use super::Probe;
use crate::url::{check_url, host_and_port};

impl Probe {
    /// Why this check can never pass: its target is not complete. `None`: it may pass.
    pub fn fault(&self) -> Option<String> {
        match self {
            Self::Http { url, .. } => check_url(url).err().map(|e| e.to_string()),
            Self::Tcp(target) | Self::TcpTls { target, .. } | Self::Udp(target) => {
                host_and_port(target).err().map(|e| e.to_string())
            }
            _ => None,
        }
    }
}

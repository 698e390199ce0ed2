//! Tells the host's commands, proxy and resolver where this agent listens.

use std::{io, path::Path};

use net_tokio::{http::UnixSocket, start::AgentConfig};
use quorate_host::{
    fs,
    simulated::require_os,
    system::{Feature, lacks},
};
use tracing::warn;

use crate::config::{
    layout::{
        listening::{FILE, LocalApi, RUN_DIR, SOCKET, local_addr},
        write_own,
    },
    plan::Plan,
};

/// The file with the agent's addresses. Once it is written, dropping this removes it.
pub(super) struct AddressFile {
    api: LocalApi,
    is_written: bool,
}

impl AddressFile {
    /// Creates the file's directory, and adds the Unix socket to `config` if the agent needs it.
    /// Returns `None` if this agent publishes nothing.
    pub(super) fn prepare(plan: &Plan, config: &mut AgentConfig) -> Option<Self> {
        let api = plan.local_api?;
        if require_os().is_err() || lacks(Feature::Proxy).is_some() {
            return None;
        }
        let file = Self { api, is_written: false };
        let created = fs::create_dir_all(RUN_DIR);
        if let Err(e) = created.and_then(|()| fs::check_writable(Path::new(RUN_DIR))) {
            file.warn(&e);
            return None;
        }
        let sockets = &mut config.http.sockets;
        if api == LocalApi::Socket && sockets.iter().all(|other| other.path != Path::new(SOCKET)) {
            // Only users who can read the agent's keys anyway get around HTTPS. ACLs still apply.
            let mode = Some(0o600);
            sockets.push(UnixSocket { path: SOCKET.into(), user: None, group: None, mode });
        }
        Some(file)
    }

    /// Writes the file. Call this only once the agent holds its data directory and its ports.
    pub(super) fn write(&mut self, config: &AgentConfig) {
        let mut text = self.api.line();
        text.extend(local_addr(&config.dns.addrs, 8600).map(|addr| format!("dns={addr}\n")));
        text += &format!("domain={}\n", config.domain);
        text.extend(config.alt_domain.iter().map(|domain| format!("alt_domain={domain}\n")));
        match write_own(Path::new(RUN_DIR), FILE, &text, false) {
            Ok(()) => self.is_written = true,
            Err(e) => self.warn(&io::Error::other(e)),
        }
    }

    /// Reports a failure, unless commands find the agent at their default address anyway.
    fn warn(&self, error: &io::Error) {
        if self.api != LocalApi::Tcp(([127, 0, 0, 1], 8500).into()) {
            warn!(
                %error,
                "commands and the proxy need -http-addr to find this agent: cannot write to \
                 {RUN_DIR}: {error} (create that directory for the agent's user)"
            );
        }
    }
}

impl Drop for AddressFile {
    fn drop(&mut self) {
        if self.is_written {
            // If this fails, the next start replaces the file.
            let _ = fs::remove_file(Path::new(RUN_DIR).join(FILE));
        }
    }
}

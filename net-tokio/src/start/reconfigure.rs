//! Changes the settings of a running agent: DNS, TLS, tokens, the HTTP connection limit and the
//! initial config entries. Services and node metadata change through the agent's handle.
//!
//! A change has two steps, so that it takes effect completely or not at all:
//! [`Reconfigurer::prepare`] does everything that can fail, and [`Reconfiguration::apply`]
//! does the rest.

use std::sync::Arc;

use quorate_agent::{
    dns::{DnsError, Responder, Zone, check_recursors},
    handle::AgentHandle,
    services::CheckTls,
};
use quorate_base::limit::ConnectionLimit;
use quorate_certificates::tls::Replacement;

use super::{config::AgentConfig, tls::Tls};

/// Why a running agent refuses new settings.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReconfigureError {
    /// The DNS settings are invalid.
    #[error(transparent)]
    Dns(#[from] DnsError),
    /// The certificates are invalid, or other agents would reject them.
    #[error("{0}")]
    Certificates(String),
}

/// The parts of a running agent whose settings can change.
#[derive(Clone, Debug)]
pub struct Reconfigurer {
    pub(super) handle: AgentHandle,
    pub(super) tls: Tls,
    /// The responders of the DNS server, and for queries that other datacenters forward.
    pub(super) responders: Vec<Arc<Responder>>,
    pub(super) http_limit: ConnectionLimit,
}

/// A change of settings that is checked, but not in effect yet.
#[derive(Debug)]
pub struct Reconfiguration {
    parts: Reconfigurer,
    zone: Zone,
    certificates: Vec<Replacement>,
}

impl Reconfigurer {
    /// The handle of the agent.
    pub const fn handle(&self) -> &AgentHandle {
        &self.handle
    }

    /// Checks the settings in `new`, and reads the certificates that they name. Blocks on disk IO.
    /// The caller must check the TLS settings with [`super::TlsConfig::can_become`].
    ///
    /// # Errors
    /// Fails if a recursor is this agent itself, or if the certificates cannot be used.
    pub fn prepare(&self, new: &AgentConfig) -> Result<Reconfiguration, ReconfigureError> {
        for addr in &new.dns.addrs {
            check_recursors(*addr, &new.dns.recursors)?;
        }
        let zone = Zone::new(&self.handle.info, new.dns.clone()).map_err(DnsError::from)?;
        let mut certificates = Vec::new();
        for (in_use, settings) in [
            (&self.tls.https, &new.tls.https),
            (&self.tls.grpc, &new.tls.grpc),
            (&self.tls.servers, &new.tls.servers),
        ] {
            if let Some(in_use) = in_use
                && *in_use.current() != *settings
            {
                let replacement = in_use.prepare(settings);
                certificates.push(replacement.map_err(ReconfigureError::Certificates)?);
            }
        }
        Ok(Reconfiguration { parts: self.clone(), zone, certificates })
    }

    /// Why the agent does not use the present content of a `cert_file`, if it does not. Blocks on
    /// disk IO.
    pub fn refused_certificate(&self) -> Option<String> {
        let all = self.tls.all();
        let mut from_files = all.iter().filter(|tls| tls.current().cert_file.is_some());
        from_files.find_map(|tls| tls.prepare(&tls.current()).err())
    }
}

impl Reconfiguration {
    /// Puts the change into effect. `old` has been in effect so far, and `new` was prepared.
    pub fn apply(self, old: &AgentConfig, new: &AgentConfig) {
        let Reconfigurer { handle, tls, responders, http_limit } = self.parts;
        if old.dns != new.dns {
            responders.iter().for_each(|responder| responder.set_zone(self.zone.clone()));
        }
        self.certificates.into_iter().for_each(Replacement::apply);
        let for_checks = tls.of_checks().zip(new.tls.for_checks.clone());
        handle
            .local()
            .set_tls(for_checks.map(|(certificates, name)| CheckTls { certificates, name }));
        http_limit.set_per_address(new.http.max_per_address);
        handle.access().reload_tokens(&old.access, &new.access);
        if old.server.entries != new.server.entries {
            handle.store().reload_initial_entries(&old.server.entries, &new.server.entries);
        }
    }
}

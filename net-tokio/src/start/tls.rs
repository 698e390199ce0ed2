//! The certificates of this agent: what the configuration names, and where they are used. The one
//! that the cluster has issued renews itself.

use std::{net::IpAddr, path::PathBuf, sync::Arc};

use quorate_agent::{handle::AgentHandle, rpc::keys::ServerTls, services::CheckTls};
use quorate_base::task::Task;
use quorate_catalog::view::AgentInfo;
use quorate_certificates::{
    issuer::Issuer,
    renewal::{AutoEncrypt, Renewal},
    tls::{Certificates, TlsSettings},
};

use super::{address_watch::ChooseAddrs, error::StartError};

/// The certificates of an agent.
#[derive(Clone, Debug, Default)]
pub struct TlsConfig {
    /// Those for HTTPS (`tls.https`).
    pub https: TlsSettings,
    /// Those for proxies (`tls.grpc`).
    pub grpc: TlsSettings,
    /// Those for the server port (`tls.internal_rpc`).
    pub servers: TlsSettings,
    /// Whether checks use those of `servers`, and a name that servers may have in theirs instead of
    /// their host's (`enable_agent_tls_for_checks`, `server_name`).
    pub for_checks: Option<String>,
    /// Those that the cluster issues (`auto_encrypt`). They need a data directory, and
    /// [`TlsSettings::issued`] says where they are used.
    pub auto_encrypt: Option<AutoEncrypt>,
}

/// The certificates that this agent has read.
pub(super) struct Tls {
    config: TlsConfig,
    pub(super) https: Option<Arc<Certificates>>,
    pub(super) grpc: Option<Arc<Certificates>>,
    servers: Option<Arc<Certificates>>,
}

impl Tls {
    /// `has_https`, `has_grpc`: whether the agent listens for these with TLS.
    pub(super) fn new(
        config: TlsConfig,
        has_https: bool,
        has_grpc: bool,
    ) -> Result<Self, StartError> {
        let read = |settings: &TlsSettings, is_needed| {
            let wanted = is_needed && *settings != TlsSettings::default();
            wanted.then(|| Certificates::new(settings.clone())).transpose().map_err(StartError::Tls)
        };
        let https = read(&config.https, has_https)?;
        let servers = match &https {
            Some(same) if config.https == config.servers => Some(Arc::clone(same)),
            _ => read(&config.servers, true)?,
        };
        let mut known = https.iter().chain(&servers);
        let grpc = match known.find(|same| has_grpc && *same.settings() == config.grpc) {
            Some(same) => Some(Arc::clone(same)),
            None => read(&config.grpc, has_grpc)?,
        };
        Ok(Self { config, https, grpc, servers })
    }

    /// All certificates, each once.
    pub(super) fn all(&self) -> Vec<Arc<Certificates>> {
        let mut all = Vec::new();
        for tls in [&self.https, &self.servers, &self.grpc].into_iter().flatten() {
            if !all.iter().any(|known| Arc::ptr_eq(known, tls)) {
                all.push(Arc::clone(tls));
            }
        }
        all
    }

    /// For checks, if they may use any.
    pub(super) fn for_checks(&self) -> Option<CheckTls> {
        let certificates = self.servers.clone()?;
        self.config.for_checks.clone().map(|name| CheckTls { certificates, name })
    }

    /// For Consul's HTTPS port.
    pub(super) fn for_consul(&self) -> Option<CheckTls> {
        let certificates = self.https.clone().or_else(|| self.servers.clone())?;
        Some(CheckTls { certificates, name: String::new() })
    }

    /// For the server port.
    pub(super) fn for_servers(&self, info: &AgentInfo, is_enrolled: bool) -> Option<ServerTls> {
        let certificates = self.servers.clone()?;
        let domain = format!("{}.{}", info.label, info.domain);
        let serves_servers = self.config.servers.cert_file.is_none() && !is_enrolled;
        let issuer = self.config.auto_encrypt.as_ref().and_then(|auto| auto.issuer.clone());
        let zones = std::iter::once(&info.domain).chain(&info.alt_domain).cloned().collect();
        let issuer = issuer.map(|settings| Issuer { settings, domain, zones, serves_servers });
        Some(ServerTls { certificates, domain: info.domain.clone(), issuer, is_enrolled })
    }

    /// Starts the tasks that read changed files and renew the certificate of this agent. `dir`: the
    /// data directory. `host` knows the addresses of this host.
    pub(super) fn start(
        self,
        handle: &AgentHandle,
        dir: Option<PathBuf>,
        host: Option<Arc<dyn ChooseAddrs>>,
    ) -> Vec<Task> {
        let mut tasks: Vec<_> =
            self.all().into_iter().map(|tls| Task::start(tls.follow())).collect();
        if let (Some(auto), Some(_), Some(dir)) = (self.config.auto_encrypt, self.servers, dir) {
            let has_own = self.config.servers.cert_file.is_some();
            let (own, store) = (handle.clone(), Arc::clone(handle.store()));
            let names = move || names(&own, &auto.names, host.as_deref());
            let apply = move |application| {
                let store = Arc::clone(&store);
                async move { store.certify(&application).await }
            };
            let is_server = handle.info.role.is_server();
            let renewal = Renewal::new(dir, has_own, is_server, names, apply);
            let store = Arc::clone(handle.store());
            let has_other_cas = move || store.meets_unknown_ca() || store.is_distrusted();
            tasks.push(Task::start(renewal.run(has_other_cas)));
        }
        tasks
    }
}

/// What others call this host, with the addresses at which HTTPS listens. `more`: names and
/// addresses that the operator has added. `host` knows the addresses of this host.
fn names(handle: &AgentHandle, more: &[String], host: Option<&dyn ChooseAddrs>) -> Vec<String> {
    let view = handle.view();
    let own = view.local().map(|m| (m.record.name.to_string(), m.record.addr.ip()));
    let mut names = vec!["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()];
    if let Some((name, ip)) = own {
        // Names of hosts have no other characters.
        if name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
            names.push(name);
        }
        names.push(ip.to_string());
    }
    for at in handle.info.https_addrs.iter().chain(&handle.info.grpc.tls_addrs) {
        if !at.ip().is_unspecified() {
            names.push(at.ip().to_string());
        } else if let Some(host) = host {
            names.extend(host.all().iter().map(IpAddr::to_string));
        }
    }
    // An address can be written in several ways.
    let given = more.iter().map(|name| (name, name.parse::<IpAddr>()));
    names.extend(given.map(|(name, ip)| ip.map_or_else(|_| name.clone(), |ip| ip.to_string())));
    names.sort();
    names.dedup();
    names
}

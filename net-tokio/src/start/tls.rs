//! Loads this agent's TLS certificates and assigns them to its ports. Also starts the renewal of
//! the certificate that the cluster has issued.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use quorate_agent::{
    enrollment::former_files::FORMER,
    handle::AgentHandle,
    rpc::keys::{FormerReach, Keys, ServerTls},
    services::CheckTls,
};
use quorate_base::task::Task;
use quorate_catalog::view::{AgentInfo, View};
use quorate_certificates::{
    issuer::Issuer,
    renewal::{AutoEncrypt, Renewal},
    tls::{Certificates, ISSUED, TlsSettings},
};
use quorate_core::NodeId;

use super::{address_watch::ChooseAddrs, error::StartError};

/// The certificates of an agent.
#[derive(Clone, Debug, Default)]
pub struct TlsConfig {
    /// The TLS settings for HTTPS (`tls.https`).
    pub https: TlsSettings,
    /// The TLS settings for the gRPC port (`tls.grpc`).
    pub grpc: TlsSettings,
    /// The TLS settings for the server port (`tls.internal_rpc`).
    pub servers: TlsSettings,
    /// If set, health checks use the certificates of `servers` (`enable_agent_tls_for_checks`). The
    /// value is an additional name to accept in a checked server's certificate (`server_name`).
    pub for_checks: Option<String>,
    /// Certificates that the cluster issues (`auto_encrypt`). They need a data directory, and
    /// [`TlsSettings::issued`] says where they are used.
    pub auto_encrypt: Option<AutoEncrypt>,
}

impl TlsConfig {
    /// Whether a running agent can switch to `new`. Only a restart gives it its first TLS settings
    /// for the server port, or changes where one of its certificates comes from.
    pub fn can_become(&self, new: &Self) -> bool {
        let is_off = |config: &Self| config.servers == TlsSettings::default();
        let has_file = |config: &Self| config.servers.cert_file.is_some();
        let has_certificate = |tls: &TlsSettings| tls.cert_file.is_some() || tls.issued.is_some();
        is_off(self) == is_off(new)
            && has_file(self) == has_file(new)
            && self.servers.issued == new.servers.issued
            && self.servers.admits_applicants == new.servers.admits_applicants
            && has_certificate(&self.https) == has_certificate(&new.https)
            && has_certificate(&self.grpc) == has_certificate(&new.grpc)
    }
}

/// The certificates that this agent has read.
#[derive(Clone, Debug)]
pub(super) struct Tls {
    config: TlsConfig,
    pub(super) https: Option<Arc<Certificates>>,
    pub(super) grpc: Option<Arc<Certificates>>,
    pub(super) servers: Option<Arc<Certificates>>,
    /// On an adopted host: the server port as the operator has configured it.
    former: Option<Box<Self>>,
    /// During a rekeying: the server port with the CA that has leaked.
    exposed: Option<Box<Self>>,
}

impl Tls {
    /// Loads the certificates. Each port gets its own, because a reload can change the settings of
    /// one port. `has_https` and `has_grpc` say whether the agent has such TLS listeners.
    pub(super) fn new(
        config: TlsConfig,
        has_https: bool,
        has_grpc: bool,
    ) -> Result<Self, StartError> {
        let read = |settings: &TlsSettings, is_needed: bool| {
            if !is_needed || *settings == TlsSettings::default() {
                return Ok(None);
            }
            Certificates::new(settings.clone()).map(Some).map_err(StartError::Tls)
        };
        let https = read(&config.https, has_https)?;
        let servers = read(&config.servers, true)?;
        let grpc = read(&config.grpc, has_grpc)?;
        Ok(Self { config, https, grpc, servers, former: None, exposed: None })
    }

    /// Adds the settings from before an adoption. Once nobody may connect with them, the operator
    /// may remove their files.
    pub(super) fn with_former(
        self,
        config: Option<TlsConfig>,
        reach: FormerReach,
    ) -> Result<Self, StartError> {
        let former = match config.map(|config| Self::new(config, false, false)).transpose() {
            Err(_) if reach == FormerReach::Nobody => None,
            former => former?,
        };
        Ok(Self { former: former.map(Box::new), ..self })
    }

    /// Adds the certificates that a rekeying has moved aside in the data directory `dir`.
    pub(super) fn with_exposed(self, dir: &Path) -> Result<Self, StartError> {
        let mut config = self.config.clone();
        config.servers.ca_file = None;
        config.servers.issued = Some(dir.join(FORMER).join(ISSUED));
        Ok(Self { exposed: Some(Box::new(Self::new(config, false, false)?)), ..self })
    }

    /// The certificates that `enable_agent_tls_for_checks` means. Services that know the operator's
    /// own CA keep getting a certificate from it after an adoption.
    pub(super) fn of_checks(&self) -> Option<Arc<Certificates>> {
        let is_operators = |tls: &Arc<Certificates>| {
            tls.settings().issued.is_none() || tls.settings().cert_file.is_some()
        };
        let former = self.former.as_ref().and_then(|former| former.servers.clone());
        former.filter(is_operators).or_else(|| self.servers.clone())
    }

    /// The certificates of all ports.
    pub(super) fn all(&self) -> Vec<Arc<Certificates>> {
        [&self.https, &self.servers, &self.grpc].into_iter().flatten().cloned().collect()
    }

    /// The certificates for health checks, if `enable_agent_tls_for_checks` is set.
    pub(super) fn for_checks(&self) -> Option<CheckTls> {
        let certificates = self.of_checks()?;
        self.config.for_checks.clone().map(|name| CheckTls { certificates, name })
    }

    /// The certificates for connecting to Consul's HTTPS port during a live migration.
    pub(super) fn for_consul(&self) -> Option<CheckTls> {
        let certificates = self.https.clone().or_else(|| self.servers.clone())?;
        Some(CheckTls { certificates, name: String::new() })
    }

    /// What protects the connections to the server port, so far without gossip keys.
    pub(super) fn keys(&self, info: &AgentInfo, is_enrolled: bool, reach: FormerReach) -> Keys {
        let former = match &self.exposed {
            Some(exposed) => exposed.for_servers(info, true),
            None => self.former.as_ref().and_then(|former| former.for_servers(info, false)),
        };
        Keys::new(self.for_servers(info, is_enrolled)).with_former(former, reach)
    }

    /// The certificates for the server port, and the issuer if this server signs for agents.
    fn for_servers(&self, info: &AgentInfo, is_enrolled: bool) -> Option<ServerTls> {
        let certificates = self.servers.clone()?;
        let domain = format!("{}.{}", info.label, info.domain);
        let serves_servers = self.config.servers.cert_file.is_none() && !is_enrolled;
        let issuer = self.config.auto_encrypt.as_ref().and_then(|auto| auto.issuer.clone());
        let zones = std::iter::once(&info.domain).chain(&info.alt_domain).cloned().collect();
        let issuer = issuer.map(|settings| Issuer { settings, domain, zones, serves_servers });
        Some(ServerTls { certificates, domain: info.domain.clone(), issuer, is_enrolled })
    }

    /// Starts the tasks that reload changed certificate files and renew this agent's certificate.
    /// `dir` is the data directory, and `host` lists this host's IP addresses for the certificate.
    pub(super) fn start(
        self,
        handle: &AgentHandle,
        dir: Option<PathBuf>,
        host: Option<Arc<dyn ChooseAddrs>>,
    ) -> Vec<Task> {
        let mut tasks: Vec<_> =
            self.all().into_iter().map(|tls| Task::start(tls.follow())).collect();
        for former in self.former.iter().chain(&self.exposed) {
            tasks.extend(former.servers.clone().map(|tls| follow_former(tls, handle)));
        }
        if let Some(former) = self.exposed.or(self.former) {
            tasks.extend(former.renew_as_before(handle, host.clone()));
        }
        if let Some(auto) = self.config.auto_encrypt
            && self.servers.is_some()
            && let Some(dir) = dir
        {
            let has_own = self.config.servers.cert_file.is_some();
            let agent = handle.clone();
            let store = Arc::clone(handle.store());
            let names = move || names(&agent, &auto.names, host.as_deref());
            let apply = move |application| {
                let store = Arc::clone(&store);
                async move { store.certify(&application).await }
            };
            let is_server = handle.info.role.is_server();
            let renewal = Renewal::new(dir, has_own, is_server, names, apply);
            let renewal = renewal.expecting(role_names(handle));
            let store = Arc::clone(handle.store());
            let has_other_cas = move || store.meets_unknown_ca() || store.is_distrusted();
            let agent = handle.clone();
            let servers = move || KnownServers::of(&agent.view());
            tasks.push(Task::start(renewal.run_with_servers(has_other_cas, servers)));
        }
        tasks
    }

    /// Starts to renew a server's certificate from the former CA, for as long as hosts need it.
    fn renew_as_before(
        self,
        handle: &AgentHandle,
        host: Option<Arc<dyn ChooseAddrs>>,
    ) -> Option<Task> {
        let store = Arc::clone(handle.store());
        let keys = store.keys().clone();
        let auto =
            self.config.auto_encrypt.filter(|_| keys.former_reach() != FormerReach::Nobody)?;
        let dir = self.config.servers.issued?.parent()?.to_owned();
        let agent = handle.clone();
        let names = move || names(&agent, &auto.names, host.as_deref());
        let apply = move |application| {
            let store = Arc::clone(&store);
            async move { store.certify_as_before(&application).await }
        };
        let renewal =
            Renewal::new(dir, self.config.servers.cert_file.is_some(), true, names, apply);
        Some(Task::start(async move {
            tokio::select! {
                biased;
                () = keys.former_narrowed(FormerReach::Clients) => {}
                () = renewal.run(|| false) => {}
            }
        }))
    }
}

/// Starts to reload the certificates from before an adoption. That ends for one that the former CA
/// has issued, because its file is deleted when nobody may use it any more.
fn follow_former(tls: Arc<Certificates>, handle: &AgentHandle) -> Task {
    let keys = handle.store().keys().clone();
    let is_issued = tls.settings().issued.is_some() && tls.settings().cert_file.is_none();
    Task::start(async move {
        tokio::select! {
            biased;
            () = keys.former_narrowed(FormerReach::Clients), if is_issued => {}
            () = tls.follow() => {}
        }
    })
}

/// What gossip says about the servers. After a change, a request for a certificate that has failed
/// may succeed.
#[derive(PartialEq)]
struct KnownServers {
    /// Each live server with its generation, which rises when the server restarts.
    live: Vec<(NodeId, u64)>,
    leader: Option<NodeId>,
}

impl KnownServers {
    fn of(view: &View) -> Self {
        let live = view.live_servers().map(|m| (m.record.id, m.record.version.generation));
        Self { live: live.collect(), leader: view.lead().map(|(id, _)| id) }
    }
}

/// The names by which a certificate from the cluster shows this agent's role.
fn role_names(handle: &AgentHandle) -> Vec<String> {
    let info = &handle.info;
    match handle.store().keys().tls() {
        Some(tls) if info.role.is_server() => tls.issued_server_names(info.label.as_str()),
        _ => vec![format!("client.{}.{}", info.label, info.domain)],
    }
}

/// The names for this agent's certificate: localhost, the node's name and address, the addresses of
/// its TLS listeners, and `more`, which the operator has added. `host` lists this host's addresses
/// for listeners on a wildcard.
fn names(handle: &AgentHandle, more: &[String], host: Option<&dyn ChooseAddrs>) -> Vec<String> {
    let view = handle.view();
    let own = view.local().map(|m| (m.record.name.to_string(), m.record.addr.ip()));
    let mut names = vec!["localhost".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()];
    if let Some((name, ip)) = own {
        // Include the node name only if it is usable as a DNS name.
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
    // Normalize IP addresses, so that they compare equal to those read from a certificate.
    let given = more.iter().map(|name| (name, name.parse::<IpAddr>()));
    names.extend(given.map(|(name, ip)| ip.map_or_else(|_| name.clone(), |ip| ip.to_string())));
    names.sort();
    names.dedup();
    names
}

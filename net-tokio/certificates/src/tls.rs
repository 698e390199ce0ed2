//! Certificates for HTTPS and for the server port, from the files that the operator names.
//!
//! Changed files are reloaded without a restart. If the new ones are unusable, for example because
//! key and certificate do not match, the old ones stay in use, and the log says why.

mod ca;
mod ca_error;
mod diagnosis;
mod direct;
mod federated;
mod files;
#[cfg(feature = "fuzzing")]
pub mod fuzz_tests;
mod keys;
pub mod pem;
pub mod signer;
pub(crate) mod system;
mod verifier;

use std::{
    collections::BTreeMap,
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use arc_swap::ArcSwap;
use quorate_base::transport::Duplex;
use quorate_host::{
    net::TcpStream, process::ProcessLocal, sync::Lock as _, thread::spawn_blocking,
};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};
use tokio_rustls::{
    TlsAcceptor, TlsConnector,
    rustls::{
        ClientConfig, ServerConfig,
        pki_types::{CertificateDer, ServerName, pem::PemObject},
        server::Acceptor,
    },
};
use x509_parser::prelude::GeneralName;

use crate::names::stable_server_name;
use federated::FederatedCas;
use files::{Expiry, Files, ForCheck, client, is_valid, server};
use system::now;

pub(crate) use ca::public_key;
pub use ca::{Authority, EARLY, for_agent, for_authority, new_key};
pub use ca::{IssuedAuthority, issued_authorities, read_authority};
pub(crate) use direct::may_sign;
pub use files::trusting;
pub use system::{client_builder, is_valid_now, server_builder, trusted_by_host};

pub use ca_error::CaError;
pub use diagnosis::{CLOSED, UNKNOWN_CA, words};
#[doc(hidden)]
pub use diagnosis::{has_old_version, has_unknown_ca, is_self_signed};
#[doc(hidden)]
pub use files::chains_to;
pub use files::{TlsError, check_signed};
pub use keys::{is_signed_by, key_type, provider, verify_es512};
pub use pem::{PKCS12, armor};
pub use signer::{CaSigner, is_same_ca};
pub use verifier::{Anybody, CustomVerifier, lenient};

/// The file in the data directory in which `auto_encrypt` keeps this agent's private key, its
/// certificate, and the certificates of all agent CAs.
pub const ISSUED: &str = "certificates.pem";
/// Time between two checks for changed certificate files.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(10);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The log warns this many days before a certificate expires.
const WARNINGS: [u64; 3] = [1, 7, 30];
const DAY: u64 = 86_400;
/// The first byte of a connection with TLS.
const FIRST_BYTE: u8 = 0x16;

/// The ALPN name by which an enrolled host asks for the cluster's agent CA. Only a server in an
/// adoption, which also has former certificates, looks at it.
const ENROLLED: &[u8] = b"quorate-enrolled";
/// Number of CAs that an enrolled host names beside that, by [`alpn_name`].
const MAX_NAMED_CAS: usize = 128;
/// Maximum size of the first TLS message that [`is_from_enrolled_host`] reads.
const MAX_HELLO_BYTES: usize = 8192;
/// Time between two looks at a first TLS message that is incomplete.
const HELLO_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Wakes all tasks in [`Certificates::follow`], so that they reread their files.
static REREAD: ProcessLocal<Notify> = ProcessLocal::new();

/// The new content of each certificate file of `auto_encrypt` ([`ISSUED`]) that could not be
/// written, by path. Readers use this content in place of the file, so that renewal works on a full
/// disk.
pub(crate) static UNSAVED: ProcessLocal<Mutex<BTreeMap<PathBuf, Weak<str>>>> = ProcessLocal::new();

/// Makes this process reread its certificate files now.
pub fn reread() {
    REREAD.get().notify_waiters();
}

/// The certificate files and verification settings of one port (`tls.https`, `tls.internal_rpc`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// Certificates of CAs, in PEM (`ca_file`).
    pub ca_file: Option<PathBuf>,
    /// A directory of CA certificates in PEM (`ca_path`). Ignored if `ca_file` is set.
    pub ca_path: Option<PathBuf>,
    /// Additional CA certificates, given directly as PEM text.
    pub ca_text: Option<String>,
    /// The certificate of this agent, followed by any intermediate CAs (`cert_file`).
    pub cert_file: Option<PathBuf>,
    /// The private key for `cert_file` (`key_file`).
    pub key_file: Option<PathBuf>,
    /// Whether TLS 1.2 is refused (`tls_min_version`).
    pub only_1_3: bool,
    /// The cipher suites for TLS 1.2, or all if there are none (`tls_cipher_suites`).
    pub cipher_suites: Vec<String>,
    /// Whether the other side of an incoming connection needs a certificate (`verify_incoming`).
    pub verify_incoming: bool,
    /// Whether connections to other agents use TLS (`verify_outgoing`).
    pub verify_outgoing: bool,
    /// Whether servers must have a certificate for `server.DATACENTER.DOMAIN`
    /// (`verify_server_hostname`). This keeps a client agent from posing as a server.
    pub verify_server_hostname: bool,
    /// Whether to use the operating system's trust store if no CA is configured.
    pub trusts_host: bool,
    /// Whether to accept any server certificate without verifying it.
    pub skip_verify: bool,
    /// The file with the key and certificates from `auto_encrypt`. It need not exist yet. A
    /// certificate in `cert_file` takes precedence.
    pub issued: Option<PathBuf>,
    /// Whether agents without a certificate may connect in spite of `verify_incoming`, to ask for
    /// one.
    pub admits_applicants: bool,
}

impl TlsSettings {
    /// Whether the operator has set `ca_file` or `ca_path`.
    pub const fn names_authorities(&self) -> bool {
        self.ca_file.is_some() || self.ca_path.is_some()
    }

    /// Validates the files. Returns a warning if the certificate expires soon, or if other agents
    /// will reject it. `name` is a host name for which the certificate must be valid.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or if the files and settings do not fit together.
    pub fn check(&self, name: Option<&str>) -> Result<Option<String>, TlsError> {
        let loaded = Loaded::new(self, &RemoteCas::default())?;
        let problem = loaded.files.problem(name);
        if self.verify_outgoing && problem.is_some() {
            return Ok(problem);
        }
        Ok(loaded.warning(now()).map(|(_, line)| line))
    }
}

/// The certificate files as last read, and the TLS configurations built from them.
struct Loaded {
    settings: Arc<TlsSettings>,
    files: Files,
    server: Option<Arc<ServerConfig>>,
    client: Option<Arc<ClientConfig>>,
}

impl Loaded {
    fn new(settings: &TlsSettings, others: &RemoteCas) -> Result<Self, TlsError> {
        let files = Files::read(settings, others)?;
        let server = server(settings, &files)?;
        let client = client(settings, &files, false)?;
        let settings = Arc::new(settings.clone());
        Ok(Self { settings, files, server: server.map(Arc::new), client: client.map(Arc::new) })
    }

    /// Reads the files that are to replace these. Fails if they are invalid, or if other agents
    /// accept the present certificate and would reject the new one.
    fn successor(&self, settings: &TlsSettings, others: &RemoteCas) -> Result<Self, String> {
        let new = Self::new(settings, others).map_err(|e| e.to_string())?;
        if self.files.problem(None).is_none()
            && let Some(problem) = new.files.problem(None)
        {
            return Err(problem);
        }
        Ok(new)
    }

    /// If the certificate expires soon, returns the smallest number of days in [`WARNINGS`] within
    /// which it expires (0 once it has expired) and a line for the log.
    fn warning(&self, now: u64) -> Option<(u64, String)> {
        let Expiry { file, at, renewal } = self.files.expires.as_ref()?;
        let left = at.saturating_sub(now);
        // A certificate from the cluster renews itself, so warn only in the last third of its
        // lifetime, when the renewal is long overdue.
        if renewal.is_some_and(|renewal| left > renewal / 2) {
            return None;
        }
        let step = WARNINGS.into_iter().find(|days| left < days * DAY)?;
        let when = match left / DAY {
            0 if left == 0 => "has expired".to_owned(),
            0 => "expires today".to_owned(),
            1 => "expires tomorrow".to_owned(),
            days => format!("expires in {days} days"),
        };
        let step = if left == 0 { 0 } else { step };
        Some((step, format!("certificate {when}: {}", file.display())))
    }
}

/// Whether the first certificate in this PEM text and at least one CA after it are valid now.
pub fn is_usable(issued: &str) -> bool {
    let mut all = CertificateDer::pem_slice_iter(issued.as_bytes()).filter_map(Result::ok);
    all.next().is_some_and(|own| is_valid(&own)) && all.any(|ca| is_valid(&ca))
}

/// Whether the first certificate in this PEM text needs renewal.
pub(crate) fn is_due(issued: &str) -> bool {
    let certificate = CertificateDer::from_pem_slice(issued.as_bytes()).ok();
    let expiry = certificate.and_then(|der| Expiry::new(Path::new(""), &der, true));
    let is_old = |e: Expiry| e.at.saturating_sub(now()) <= e.renewal.unwrap_or(0);
    expiry.is_none_or(is_old) || !is_usable(issued)
}

/// The host names and addresses in the first certificate of this text.
pub fn names_in(issued: &str) -> Vec<String> {
    let Ok(der) = CertificateDer::from_pem_slice(issued.as_bytes()) else { return Vec::new() };
    let parsed = signer::parse(&der).ok();
    let names = parsed.as_ref().and_then(|c| c.subject_alternative_name().ok().flatten());
    let ip = |bytes: &[u8]| match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        _ => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
    };
    let name = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => ip(bytes).map(|ip| ip.to_string()),
        _ => None,
    };
    names.iter().flat_map(|names| &names.value.general_names).filter_map(name).collect()
}

/// The CA certificates of other datacenters in PEM, by datacenter name.
type RemoteCas = BTreeMap<String, String>;

/// The HTTP version negotiated for an HTTPS connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpVersion {
    /// HTTP/1.0 or HTTP/1.1.
    Http1,
    /// HTTP/2.
    Http2,
}

/// The reloadable certificates for one purpose, such as HTTPS or the server port.
pub struct Certificates {
    settings: TlsSettings,
    others: Mutex<RemoteCas>,
    federated: ArcSwap<FederatedCas>,
    loaded: ArcSwap<Loaded>,
}

store::shows!(Certificates { settings });

/// Other settings for [`Certificates`], whose files are read and checked but not in use yet.
pub struct Replacement {
    of: Arc<Certificates>,
    loaded: Loaded,
}

store::shows!(Replacement { of });

impl Replacement {
    /// Puts the settings to use for new connections.
    pub fn apply(self) {
        self.of.loaded.store(Arc::new(self.loaded));
        // The cluster may have sent certificates since the files were read.
        reread();
    }
}

impl Certificates {
    /// Loads the certificate, key and CA files that `settings` names.
    ///
    /// # Errors
    /// Fails if a file is unreadable or invalid, or if the files and settings do not fit together.
    pub fn new(settings: TlsSettings) -> Result<Arc<Self>, TlsError> {
        let loaded = ArcSwap::from_pointee(Loaded::new(&settings, &RemoteCas::default())?);
        Ok(Arc::new(Self {
            settings,
            others: Mutex::default(),
            federated: ArcSwap::default(),
            loaded,
        }))
    }

    /// Adds the CAs of another datacenter, in PEM, to the trusted ones.
    pub async fn trust(self: &Arc<Self>, datacenter: &str, cas: String) {
        if self.others.locked().get(datacenter) == Some(&cas) {
            return;
        }
        self.others.locked().insert(datacenter.to_owned(), cas);
        let this = Arc::clone(self);
        let others = self.others.locked().clone();
        let new = spawn_blocking(move || Loaded::new(&this.current(), &others));
        // A failure can be ignored, because the task in `follow` reloads the certificates
        // periodically.
        if let Ok(Ok(new)) = new.await
            && new.settings == self.current()
        {
            self.loaded.store(Arc::new(new));
        }
    }

    /// The trusted CAs, in PEM.
    #[doc(hidden)]
    pub fn trusted(&self) -> String {
        pem::bundle(&self.loaded.load().files.cas)
    }

    /// Reads the files that `settings` names, to replace the present ones. Blocks on disk IO.
    ///
    /// # Errors
    /// Fails if the files are invalid, or if they would replace a working certificate with one that
    /// other agents reject.
    pub fn prepare(self: &Arc<Self>, settings: &TlsSettings) -> Result<Replacement, String> {
        let others = self.others.locked().clone();
        let loaded = self.loaded.load_full().successor(settings, &others)?;
        Ok(Replacement { of: Arc::clone(self), loaded })
    }

    /// The settings in effect.
    pub fn current(&self) -> Arc<TlsSettings> {
        Arc::clone(&self.loaded.load().settings)
    }

    /// The settings from which the certificates were first loaded. A [`Replacement`] changes only
    /// [`Self::current`].
    pub const fn settings(&self) -> &TlsSettings {
        &self.settings
    }

    /// Seconds until this agent's certificate expires, or `None` if it has no certificate.
    pub fn time_left(&self) -> Option<u64> {
        self.loaded.load().files.expires.as_ref().map(|e| e.at.saturating_sub(now()))
    }

    /// The path of this agent's certificate, if the certificate is not valid yet by this host's
    /// clock.
    #[doc(hidden)]
    pub fn not_valid_yet(&self) -> Option<PathBuf> {
        let loaded = self.loaded.load();
        let (begin, _) = files::validity(loaded.files.own.as_ref()?.cert.first()?)?;
        let own = loaded.files.expires.as_ref()?;
        if begin > now() { Some(own.file.clone()) } else { None }
    }

    /// A warning message if the certificate expires soon.
    pub fn warning(&self) -> Option<String> {
        self.loaded.load().warning(now()).map(|(_, line)| line)
    }

    /// Returns what a health check needs for TLS: a verifier, if there are CAs, and this agent's
    /// certificate. The verifier accepts a certificate for the dialed host name or for `name`.
    pub fn for_check(&self, name: &str) -> Result<ForCheck, TlsError> {
        let loaded = self.loaded.load();
        Ok((loaded.files.verifier(name)?, loaded.files.own.clone()))
    }

    /// Reads changed files, and warns before the certificate expires. Never returns.
    pub async fn follow(self: Arc<Self>) {
        let mut warned_step = u64::MAX;
        let mut refused = None;
        // Subscribe before the first read, so that no call of `reread` is missed.
        let reread = REREAD.get();
        let mut requested = Box::pin(reread.notified());
        loop {
            let loaded = self.loaded.load_full();
            match loaded.warning(now()) {
                Some((step, line)) if step < warned_step => {
                    tracing::warn!("{line}");
                    warned_step = step;
                }
                Some(_) => {}
                None => warned_step = u64::MAX,
            }
            // Reread after the poll interval or on request, whichever comes first.
            let _ = timeout(FILE_POLL_INTERVAL, requested).await;
            requested = Box::pin(reread.notified());
            let this = Arc::clone(&self);
            let others = self.others.locked().clone();
            let known = others.clone();
            let read = move || Files::read(&this.current(), &known).map(|files| files.bytes);
            let Ok(read) = spawn_blocking(read).await else { continue };
            // A reload may have replaced the settings during the wait.
            let loaded = self.loaded.load_full();
            if read.as_ref().is_ok_and(|bytes| *bytes == loaded.files.bytes) {
                refused = None;
                continue;
            }
            match loaded.successor(&loaded.settings, &others) {
                Ok(new) => {
                    let is_lost = loaded.files.own.is_some() && new.files.own.is_none();
                    self.loaded.store(Arc::new(new));
                    warned_step = u64::MAX;
                    refused = None;
                    if is_lost {
                        tracing::warn!("the certificate from the cluster is not valid any more");
                    } else {
                        tracing::info!("new certificates in use");
                    }
                }
                Err(why) if refused.as_ref() == Some(&why) => {}
                Err(why) => {
                    tracing::warn!(
                        error = %why,
                        "new certificates not used: {why} (the old ones stay)"
                    );
                    refused = Some(why);
                }
            }
        }
    }

    /// Whether this agent still waits for the servers to issue it a certificate (`auto_encrypt`).
    pub fn are_awaited(&self) -> bool {
        self.current().issued.is_some() && self.loaded.load().server.is_none()
    }

    /// Runs the server side of a TLS handshake. The flag is true if the peer has a verified
    /// certificate, or `verify_incoming` is off. Other peers are let in only to request a
    /// certificate.
    ///
    /// # Errors
    /// Fails if this agent has no certificate, or if the handshake fails or times out.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<(Box<dyn Duplex>, bool)> {
        let (stream, peer) = self.accept_peer(stream).await?;
        Ok((stream, peer.is_some() || !self.current().verify_incoming))
    }

    /// Like [`Self::accept`], but returns the peer's verified certificate.
    pub async fn accept_peer(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Box<dyn Duplex>, Option<PeerCertificate>)> {
        let server = self.server_config()?;
        let accepted =
            timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(server).accept(stream)).await??;
        let peer = accepted.get_ref().1.peer_certificates().and_then(<[_]>::first).cloned();
        Ok((Box::new(accepted), peer.map(PeerCertificate)))
    }

    /// Whether `peer` is a server with the `name` `server.DATACENTER.DOMAIN`. The name that servers
    /// have under every domain counts only from the cluster's own CAs, because another CA may serve
    /// several clusters whose names differ only in the domain.
    pub fn is_server(&self, peer: &PeerCertificate, name: &str) -> bool {
        if !self.vouches_for(&peer.0, name) {
            return false;
        } else if peer.has_name(name) {
            return true;
        }
        stable_server_name(name).is_some_and(|stable| peer.has_name(&stable))
            && self.loaded.load().files.is_from_cluster(&peer.0)
    }

    /// Accepts an HTTPS connection, and agrees with the client on the version of HTTP.
    ///
    /// # Errors
    /// Fails if this agent has no certificate, or if the handshake fails or times out.
    pub async fn accept_https(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Box<dyn Duplex>, HttpVersion)> {
        let mut config = ServerConfig::clone(&*self.server_config()?);
        // List HTTP/1.0 too, because the handshake fails if a client's ALPN list has no match.
        config.alpn_protocols = ["h2", "http/1.1", "http/1.0"].map(Vec::from).into();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let accepted = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await??;
        let version = match accepted.get_ref().1.alpn_protocol() {
            Some(b"h2") => HttpVersion::Http2,
            _ => HttpVersion::Http1,
        };
        Ok((Box::new(accepted), version))
    }

    fn server_config(&self) -> io::Result<Arc<ServerConfig>> {
        let config = self.loaded.load().server.clone();
        config.ok_or_else(|| io::Error::other("there is no certificate"))
    }

    /// Runs the client side of a TLS handshake. With `verify_server_hostname`, the server's
    /// certificate must be valid for `name`.
    ///
    /// # Errors
    /// Fails if no CA is trusted yet, or if the handshake fails or times out.
    pub async fn connect(
        &self,
        stream: impl Duplex + 'static,
        name: &str,
    ) -> io::Result<Box<dyn Duplex>> {
        self.begin(self.loaded.load().client.clone(), stream, name).await
    }

    /// Like [`Self::connect`], but does not present this agent's certificate, which may have
    /// expired.
    pub async fn connect_as_stranger(
        &self,
        stream: TcpStream,
        name: &str,
    ) -> io::Result<Box<dyn Duplex>> {
        let client = client(&self.current(), &self.loaded.load().files, true);
        self.begin(client.map_err(io::Error::other)?.map(Arc::new), stream, name).await
    }

    /// Like [`Self::connect`] or, with `is_stranger`, like [`Self::connect_as_stranger`], and makes
    /// [`is_from_enrolled_host`] true at the server.
    #[doc(hidden)]
    pub async fn connect_enrolled(
        &self,
        stream: TcpStream,
        name: &str,
        is_stranger: bool,
    ) -> io::Result<Box<dyn Duplex>> {
        let loaded = self.loaded.load_full();
        let client = match is_stranger {
            true => client(&loaded.settings, &loaded.files, true).map_err(io::Error::other)?,
            false => loaded.client.as_deref().cloned(),
        };
        let client = client.map(|mut client| {
            let cas = loaded.files.cas.iter().take(MAX_NAMED_CAS).map(alpn_name);
            client.alpn_protocols = [ENROLLED.to_vec()].into_iter().chain(cas).collect();
            Arc::new(client)
        });
        self.begin(client, stream, name).await
    }

    async fn begin(
        &self,
        client: Option<Arc<ClientConfig>>,
        stream: impl Duplex + 'static,
        name: &str,
    ) -> io::Result<Box<dyn Duplex>> {
        let missing = || {
            let why = "this agent has no certificate from the cluster yet; see its log";
            io::Error::new(io::ErrorKind::NotFound, why)
        };
        let client = client.ok_or_else(missing)?;
        let dialed = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let connecting = TlsConnector::from(client).connect(dialed, stream);
        let connected = timeout(HANDSHAKE_TIMEOUT, connecting).await??;
        let shown = connected.get_ref().1.peer_certificates().and_then(<[_]>::first);
        if shown.is_some_and(|certificate| !self.vouches_for(certificate, name)) {
            return Err(io::Error::other("its certificate is from the CA of another datacenter"));
        }
        Ok(Box::new(connected))
    }
}

/// The certificate of the side that has opened a connection.
#[derive(Debug)]
pub struct PeerCertificate(CertificateDer<'static>);

impl PeerCertificate {
    /// Whether the certificate is valid for this host name.
    pub fn has_name(&self, name: &str) -> bool {
        ServerName::try_from(name).is_ok_and(|name| direct::has_name(&self.0, &name))
    }
}

/// The ALPN name by which a host says that it trusts a CA.
fn alpn_name(ca: &CertificateDer<'_>) -> Vec<u8> {
    // A certificate ends with its signature.
    [b"quorate-ca-", &ca[ca.len().saturating_sub(8)..]].concat()
}

/// Whether the peer has connected with [`Certificates::connect_enrolled`], and trusts none of the
/// cluster's CAs in `replaced`. That proves nothing, and only chooses the certificates for the
/// handshake. Consumes no byte.
#[doc(hidden)]
pub async fn is_from_enrolled_host(
    stream: &TcpStream,
    replaced: Option<&Certificates>,
) -> io::Result<bool> {
    let mut unwanted = Vec::new();
    if let Some(files) = replaced.map(|all| all.loaded.load_full()).as_ref().map(|all| &all.files) {
        unwanted.extend(files.cas.iter().map(alpn_name));
        unwanted.drain(files.federated_cas.clone());
    }
    let mut bytes = vec![0; MAX_HELLO_BYTES];
    let look = async {
        loop {
            let length = stream.peek(&mut bytes).await?;
            let mut unread = &bytes[..length];
            if unread.first() != Some(&FIRST_BYTE) {
                return Ok(false);
            }
            let mut acceptor = Acceptor::default();
            while !unread.is_empty() {
                acceptor.read_tls(&mut unread)?;
            }
            match acceptor.accept() {
                Ok(Some(accepted)) => {
                    let offered =
                        Vec::from_iter(accepted.client_hello().alpn().into_iter().flatten());
                    let is_outdated = unwanted.iter().any(|name| offered.contains(&&name[..]));
                    return Ok(offered.contains(&ENROLLED) && !is_outdated);
                }
                Ok(None) if length < MAX_HELLO_BYTES => sleep(HELLO_POLL_INTERVAL).await,
                _ => return Ok(false),
            }
        }
    };
    timeout(HANDSHAKE_TIMEOUT, look).await?
}

/// Whether the peer starts a TLS handshake. Peeks at the first byte without consuming it.
pub async fn is_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await??;
    Ok(first == [FIRST_BYTE])
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use std::fs;

    use tokio::time::sleep;

    use super::*;

    /// Writes a certificate that expires in `days` days and half an hour, or an expired one for 0.
    fn write(dir: &Path, days: u64) {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        let now = SystemTime::now();
        let half_an_hour = Duration::from_secs(1800);
        let end = now + Duration::from_secs(days * DAY) + half_an_hour;
        params.not_after = if days == 0 { now - half_an_hour } else { end }.into();
        fs::write(dir.join("a.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(dir.join("a-key.pem"), key.serialize_pem()).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn changed_files_are_used_if_they_fit_together() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 3);
        let cert_file = dir.path().join("a.pem");
        let key_file = dir.path().join("a-key.pem");
        let settings = TlsSettings {
            cert_file: Some(cert_file.clone()),
            key_file: Some(key_file),
            ..TlsSettings::default()
        };
        let warning = settings.check(None).unwrap().unwrap();
        assert!(warning.starts_with("certificate expires in 3 days: "), "{warning}");
        let certificates = Certificates::new(settings.clone()).unwrap();
        let days = || certificates.time_left().unwrap() / DAY;
        tokio::spawn(Arc::clone(&certificates).follow());
        sleep(2 * FILE_POLL_INTERVAL).await;
        assert_eq!(days(), 3);
        // Simulate a rotation in progress: the key is new, but the certificate is still the old
        // one.
        let old = fs::read(&cert_file).unwrap();
        write(dir.path(), 90);
        let new = fs::read(&cert_file).unwrap();
        fs::write(&cert_file, old).unwrap();
        assert!(matches!(settings.check(None), Err(TlsError::Mismatch { .. })));
        sleep(2 * FILE_POLL_INTERVAL).await;
        assert_eq!(days(), 3);
        fs::write(&cert_file, new).unwrap();
        sleep(2 * FILE_POLL_INTERVAL).await;
        assert_eq!(days(), 90);
        assert_eq!(settings.check(None).unwrap(), None);
        // An expired certificate does not replace a valid one.
        write(dir.path(), 0);
        sleep(2 * FILE_POLL_INTERVAL).await;
        assert_eq!(days(), 90);
    }

    #[test]
    fn what_the_cluster_has_issued_counts_while_it_is_valid() {
        let dir = tempfile::tempdir().unwrap();
        let issued = dir.path().join(ISSUED);
        let settings = TlsSettings { issued: Some(issued.clone()), ..TlsSettings::default() };
        let hours = |n: u64| Duration::from_secs(n * 3600);
        let now = SystemTime::now();
        // Each case has the validity periods of the CA and of the certificate, in hours from now.
        for (ca, own, is_valid) in [
            ((-2, 9), (-1, 9), true),
            ((-2, 9), (-3, -1), false),
            ((-2, 9), (2, 9), false),
            ((2, 9), (-1, 9), false),
            ((-9, -1), (-1, 9), false),
        ] {
            let made = |mut params: rcgen::CertificateParams, (begin, end): (i64, i64)| {
                let at = |n: i64| match u64::try_from(n) {
                    Ok(later) => now + hours(later),
                    Err(_) => now - hours(n.unsigned_abs()),
                };
                params.not_before = at(begin).into();
                params.not_after = at(end).into();
                params
            };
            let key = new_key().unwrap();
            let root_key = new_key().unwrap();
            let root = made(for_authority("a", hours(1)).unwrap(), ca);
            let root_pem = root.self_signed(&root_key).unwrap().pem();
            let issuer = rcgen::Issuer::new(root, root_key);
            let own = made(for_agent(vec!["a".into()], "a", hours(1)).unwrap(), own);
            let signed = own.signed_by(&key, &issuer).unwrap().pem() + &root_pem;
            fs::write(&issued, key.serialize_pem() + &signed).unwrap();
            assert_eq!(is_usable(&signed), is_valid);
            let certificates = Certificates::new(settings.clone()).unwrap();
            assert_eq!(!certificates.are_awaited(), is_valid);
            assert_eq!(certificates.time_left().is_some(), is_valid);
        }
    }

    #[test]
    fn the_server_name_of_another_domain_counts_only_from_the_clusters_own_ca() {
        let dir = tempfile::tempdir().unwrap();
        let life = Duration::from_secs(DAY);
        let key = new_key().unwrap();
        let company = for_authority("Company", life).unwrap().self_signed(&key).unwrap().pem();
        let company = Authority::new(&company, &key).unwrap();
        let cluster = Authority::create("consul", life).unwrap();
        let ca_file = dir.path().join("ca.pem");
        fs::write(&ca_file, [company.certificate(), cluster.certificate()].concat()).unwrap();
        let settings =
            TlsSettings { ca_file: Some(ca_file), verify_outgoing: true, ..TlsSettings::default() };
        let certificates = Certificates::new(settings).unwrap();
        for (ca, name, is_server) in [
            (&company, "server.dc1.example", true),
            (&company, "server.dc1.consul", false),
            (&cluster, "server.dc1.consul", true),
            (&cluster, "client.dc1.consul", false),
        ] {
            let signed = ca.sign(&new_key().unwrap(), vec![name.into()], name, life).unwrap();
            let peer = PeerCertificate(pem::certificates(&signed).unwrap().remove(0));
            assert_eq!(certificates.is_server(&peer, "server.dc1.example"), is_server, "{name}");
        }
    }
}

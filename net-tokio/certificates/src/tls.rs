//! Certificates for HTTPS and for the server port, from the files that the operator names.
//!
//! Changed files are used at once. If the new ones do not fit together, the old ones stay in use,
//! and the log says why.

mod ca;
mod ca_error;
mod diagnosis;
mod direct;
mod files;
#[cfg(feature = "fuzzing")]
pub mod fuzz_tests;
pub(crate) mod host;
mod keys;
pub mod pem;
pub mod signer;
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
use tokio::{sync::Notify, time::timeout};
use tokio_rustls::{
    TlsAcceptor, TlsConnector,
    rustls::{
        ClientConfig, ServerConfig,
        pki_types::{CertificateDer, ServerName, pem::PemObject},
    },
};
use x509_parser::prelude::GeneralName;

use files::{Expiry, Files, ForCheck, client, is_valid, server};
use host::now;

pub(crate) use ca::public_key;
pub use ca::{Authority, EARLY, for_agent, for_authority, new_key};
pub use ca::{IssuedAuthority, issued_authorities, read_authority};
pub(crate) use direct::may_sign;
pub use files::trusting;
pub use host::{client_builder, is_valid_now, server_builder, trusted_by_host};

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

/// The file in the data directory for what the cluster has issued: a key, its certificate, and
/// those of all CAs.
pub const ISSUED: &str = "certificates.pem";
/// Time between two looks at the files.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(10);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The log warns this many days before a certificate expires.
const WARNINGS: [u64; 3] = [1, 7, 30];
const DAY: u64 = 86_400;
/// The first byte of a connection with TLS.
const FIRST_BYTE: u8 = 0x16;

/// Wakes everybody who follows files.
static REREAD: ProcessLocal<Notify> = ProcessLocal::new();

/// What belongs into a file [`ISSUED`] that cannot be written, by its path. It counts instead.
pub(crate) static UNSAVED: ProcessLocal<Mutex<BTreeMap<PathBuf, Weak<str>>>> = ProcessLocal::new();

/// Lets this process look at the files of its certificates at once.
pub fn reread() {
    REREAD.get().notify_waiters();
}

/// The files, and what they protect (`tls.https`, `tls.internal_rpc`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// Certificates of CAs, in PEM (`ca_file`).
    pub ca_file: Option<PathBuf>,
    /// A directory with such files (`ca_path`). It counts only without `ca_file`.
    pub ca_path: Option<PathBuf>,
    /// Such certificates themselves.
    pub ca_text: Option<String>,
    /// The certificate of this agent, and those between it and its CA (`cert_file`).
    pub cert_file: Option<PathBuf>,
    /// Its private key (`key_file`).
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
    /// (`verify_server_hostname`). A client's certificate cannot serve as a server then.
    pub verify_server_hostname: bool,
    /// Whether the CAs of this host count if no others are named.
    pub trusts_host: bool,
    /// Whether any certificate of a server will do.
    pub skip_verify: bool,
    /// The file with what the cluster has issued to this agent (`auto_encrypt`). It need not exist
    /// yet. A certificate in `cert_file` comes first.
    pub issued: Option<PathBuf>,
    /// Whether agents without a certificate may connect in spite of `verify_incoming`, to ask for
    /// one.
    pub admits_applicants: bool,
}

impl TlsSettings {
    /// Whether there are CAs of the operator.
    pub const fn names_authorities(&self) -> bool {
        self.ca_file.is_some() || self.ca_path.is_some()
    }

    /// Reads the files, to find what is wrong with them. Returns a warning if the certificate
    /// expires soon, or if other agents will not accept it. `name`: the one that it needs.
    ///
    /// # Errors
    /// [`TlsError`] names the file.
    pub fn check(&self, name: Option<&str>) -> Result<Option<String>, TlsError> {
        let loaded = Loaded::new(self, &Others::default())?;
        let problem = loaded.files.problem(name).filter(|_| self.verify_outgoing);
        Ok(problem.or_else(|| loaded.warning(now()).map(|(_, line)| line)))
    }
}

/// What the files were good for when they were read last.
struct Loaded {
    files: Files,
    server: Option<Arc<ServerConfig>>,
    client: Option<Arc<ClientConfig>>,
}

impl Loaded {
    fn new(settings: &TlsSettings, others: &Others) -> Result<Self, TlsError> {
        let files = Files::read(settings, others)?;
        let (server, client) = (server(settings, &files)?, client(settings, &files, false)?);
        Ok(Self { files, server: server.map(Arc::new), client: client.map(Arc::new) })
    }

    /// A line for the log if the certificate expires soon, with the number of days for which it is
    /// right.
    fn warning(&self, now: u64) -> Option<(u64, String)> {
        let Expiry { file, at, renewal } = self.files.expires.as_ref()?;
        let left = at.saturating_sub(now);
        // The last chance is a third of its life before the end.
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
        Some((step * u64::from(left > 0), format!("certificate {when}: {}", file.display())))
    }
}

/// Whether the first certificate in this text is valid now, and one of the CAs behind it.
pub fn is_usable(issued: &str) -> bool {
    let mut all = CertificateDer::pem_slice_iter(issued.as_bytes()).filter_map(Result::ok);
    all.next().is_some_and(|own| is_valid(&own)) && all.any(|ca| is_valid(&ca))
}

/// Whether it is time for another certificate than the first one in this text.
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

/// The CAs of other datacenters by their names, in PEM.
type Others = BTreeMap<String, String>;

/// What the client of an HTTPS connection speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpVersion {
    /// HTTP/1.0 or HTTP/1.1.
    Http1,
    /// HTTP/2.
    Http2,
}

/// The certificates for one purpose.
pub struct Certificates {
    settings: TlsSettings,
    others: Mutex<Others>,
    loaded: ArcSwap<Loaded>,
}

store::shows!(Certificates { settings });

impl Certificates {
    /// Reads the files.
    ///
    /// # Errors
    /// [`TlsError`] names the file.
    pub fn new(settings: TlsSettings) -> Result<Arc<Self>, TlsError> {
        let loaded = ArcSwap::from_pointee(Loaded::new(&settings, &Others::default())?);
        Ok(Arc::new(Self { settings, others: Mutex::default(), loaded }))
    }

    /// Also accepts what these CAs of another datacenter have signed.
    pub async fn trust(self: &Arc<Self>, datacenter: &str, cas: String) {
        if self.others.locked().get(datacenter) == Some(&cas) {
            return;
        }
        self.others.locked().insert(datacenter.to_owned(), cas);
        let (same, others) = (Arc::clone(self), self.others.locked().clone());
        let new = spawn_blocking(move || Loaded::new(&same.settings, &others));
        // If the files do not fit together now, they are read again later.
        if let Ok(Ok(new)) = new.await {
            self.loaded.store(Arc::new(new));
        }
    }

    /// The CAs that it trusts, in PEM.
    #[doc(hidden)]
    pub fn trusted(&self) -> String {
        pem::bundle(&self.loaded.load().files.cas)
    }

    /// What the operator wants.
    pub const fn settings(&self) -> &TlsSettings {
        &self.settings
    }

    /// Seconds until the certificate expires. `None`: there is none.
    pub fn time_left(&self) -> Option<u64> {
        self.loaded.load().files.expires.as_ref().map(|e| e.at.saturating_sub(now()))
    }

    /// The file of the certificate, if its validity has not begun by the clock of this host.
    #[doc(hidden)]
    pub fn not_valid_yet(&self) -> Option<PathBuf> {
        let loaded = self.loaded.load();
        let (begin, _) = files::validity(loaded.files.own.as_ref()?.cert.first()?)?;
        loaded.files.expires.as_ref().filter(|_| begin > now()).map(|own| own.file.clone())
    }

    /// A line if the certificate expires soon.
    pub fn warning(&self) -> Option<String> {
        self.loaded.load().warning(now()).map(|(_, line)| line)
    }

    /// What a check needs: the verifier of a server that has a certificate of these CAs for
    /// its host or for `name`, if there are any, and the certificate of this agent.
    pub fn for_check(&self, name: &str) -> Result<ForCheck, TlsError> {
        let loaded = self.loaded.load();
        Ok((loaded.files.verifier(name)?, loaded.files.own.clone()))
    }

    /// Reads changed files, and warns before the certificate expires. Never returns.
    pub async fn follow(self: Arc<Self>) {
        let (mut told, mut refused) = (u64::MAX, None);
        // From here on, no request is missed.
        let reread = REREAD.get();
        let mut requested = Box::pin(reread.notified());
        loop {
            let loaded = self.loaded.load_full();
            match loaded.warning(now()) {
                Some((step, line)) if step < told => {
                    tracing::warn!("{line}");
                    told = step;
                }
                Some(_) => {}
                None => told = u64::MAX,
            }
            // Whether it is time or a request makes no difference.
            let _ = timeout(FILE_POLL_INTERVAL, requested).await;
            requested = Box::pin(reread.notified());
            let same = Arc::clone(&self);
            let others = self.others.locked().clone();
            let known = others.clone();
            let read = move || Files::read(&same.settings, &known).map(|files| files.bytes);
            let Ok(read) = spawn_blocking(read).await else { continue };
            if read.as_ref().is_ok_and(|bytes| *bytes == loaded.files.bytes) {
                refused = None;
                continue;
            }
            // A good certificate stays until there is another one.
            let problem = |new: &Loaded| match loaded.files.problem(None) {
                None => new.files.problem(None),
                Some(_) => None,
            };
            let new = Loaded::new(&self.settings, &others).map_err(|e| e.to_string());
            match new.and_then(|new| problem(&new).map_or(Ok(new), Err)) {
                Ok(new) => {
                    let is_lost = loaded.files.own.is_some() && new.files.own.is_none();
                    self.loaded.store(Arc::new(new));
                    (told, refused) = (u64::MAX, None);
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

    /// Whether this agent has no certificate yet. The cluster will issue one.
    pub fn are_awaited(&self) -> bool {
        self.settings.issued.is_some() && self.loaded.load().server.is_none()
    }

    /// Accepts a connection that has begun with TLS. Also returns whether the other side has a
    /// certificate, if it needs one.
    ///
    /// # Errors
    /// The handshake failed, or took too long.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<(Box<dyn Duplex>, bool)> {
        let (stream, peer) = self.accept_peer(stream).await?;
        Ok((stream, peer.is_some() || !self.settings.verify_incoming))
    }

    /// The same, but returns the verified certificate of the other side.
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

    /// Accepts an HTTPS connection, and agrees with the client on the version of HTTP.
    ///
    /// # Errors
    /// The handshake failed, or took too long.
    pub async fn accept_https(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Box<dyn Duplex>, HttpVersion)> {
        let mut config = ServerConfig::clone(&*self.server_config()?);
        // The handshake fails if a client names protocols, but none of these.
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

    /// Begins TLS on a connection. `name` is the one that the other side must have a certificate
    /// for, if names count at all.
    ///
    /// # Errors
    /// The handshake failed, or took too long.
    pub async fn connect(
        &self,
        stream: impl Duplex + 'static,
        name: &str,
    ) -> io::Result<Box<dyn Duplex>> {
        self.begin(self.loaded.load().client.clone(), stream, name).await
    }

    /// The same without the certificate of this agent, which may have expired.
    pub async fn connect_as_stranger(
        &self,
        stream: TcpStream,
        name: &str,
    ) -> io::Result<Box<dyn Duplex>> {
        let client = client(&self.settings, &self.loaded.load().files, true);
        self.begin(client.map_err(io::Error::other)?.map(Arc::new), stream, name).await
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
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        let connecting = TlsConnector::from(client).connect(name, stream);
        Ok(Box::new(timeout(HANDSHAKE_TIMEOUT, connecting).await??))
    }
}

/// The certificate of the side that has opened a connection.
#[derive(Debug)]
pub struct PeerCertificate(CertificateDer<'static>);

impl PeerCertificate {
    /// Whether it is for this host name.
    pub fn has_name(&self, name: &str) -> bool {
        ServerName::try_from(name).is_ok_and(|name| direct::has_name(&self.0, &name))
    }
}

/// Whether the other side begins with TLS. It stays in the connection.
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

    /// Writes a certificate that expires in this many days, and half an hour. 0: it has expired.
    fn write(dir: &Path, days: u64) {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        let (now, half_an_hour) = (SystemTime::now(), Duration::from_secs(1800));
        let end = now + Duration::from_secs(days * DAY) + half_an_hour;
        params.not_after = if days == 0 { now - half_an_hour } else { end }.into();
        fs::write(dir.join("a.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(dir.join("a-key.pem"), key.serialize_pem()).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn changed_files_are_used_if_they_fit_together() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 3);
        let (cert_file, key_file) = (dir.path().join("a.pem"), dir.path().join("a-key.pem"));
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
        // Only one of the two files has arrived.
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
        // An expired one does not replace it.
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
        // Begin and end in hours from now, of the CA and of the certificate.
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
                (params.not_before, params.not_after) = (at(begin).into(), at(end).into());
                params
            };
            let (key, root_key) = (new_key().unwrap(), new_key().unwrap());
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
}

//! Reads certificates and keys, and checks that they fit together.

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use quorate_base::{persist::checksum::Checksum, text::decode};
use quorate_host::{fs, sync::Lock as _};
use tokio_rustls::rustls::{
    ClientConfig, Error, InconsistentKeys, NamedGroup, RootCertStore, ServerConfig,
    SupportedCipherSuite, SupportedProtocolVersion,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    server::WebPkiClientVerifier,
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};

use super::{
    EARLY, RemoteCas, TlsSettings, UNSAVED,
    ca::is_generated,
    diagnosis::about,
    direct::{Direct, Side},
    federated::POOL,
    keys, now,
    pem::{self, PemError},
    signer::parse,
    system::{client_builder, server_builder, trusted_by_host, unix_time},
    verifier::{Anybody, ClientVerifier, Names, ServerVerifier},
};

/// Why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {}: {cause}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The system's error.
        cause: io::Error,
    },
    /// A file does not contain the expected certificate or key.
    #[error("{} has no {what} in PEM format", path.display())]
    Missing {
        /// The file.
        path: PathBuf,
        /// What the file should contain: `certificate` or `private key`.
        what: &'static str,
    },
    /// The key is protected by a password.
    #[error(
        "the key in {} is encrypted with a password; save it without one, readable by the agent's \
         user only", .0.display()
    )]
    Password(PathBuf),
    /// Only one of `cert_file` and `key_file` is set.
    #[error("cert_file and key_file belong together; set both")]
    Half,
    /// The key belongs to another certificate.
    #[error(
        "the key in {} belongs to another certificate than that in {}",
        key.display(), certificate.display()
    )]
    Mismatch {
        /// The file of the certificate.
        certificate: PathBuf,
        /// The file of the key.
        key: PathBuf,
    },
    /// The named setting needs a trusted CA, but none is configured.
    #[error("{0} needs the certificate of an authority; set ca_file, ca_path or auto_encrypt")]
    NoAuthority(&'static str),
    /// rustls rejects the private key.
    #[error(
        "the key in {} cannot be used: {cause} (RSA keys need 2048 bits); make another one with \
         'openssl genrsa 2048', or the key and its certificate with 'tls cert create'",
        key.display()
    )]
    Key {
        /// The file of the key.
        key: PathBuf,
        /// The error message of rustls.
        cause: String,
    },
    /// The named setting needs a certificate for this agent, but none is configured.
    #[error("{0} needs a certificate of this agent; set cert_file and key_file")]
    NoCertificate(&'static str),
    /// None of the cipher suites is supported.
    #[error("tls_cipher_suites has none that is supported; use some of {0}")]
    Ciphers(String),
    /// The operator's own CA cannot issue certificates to agents.
    #[error("the authority in connect.ca_config cannot be used: {0}")]
    Authority(String),
    /// rustls rejects the certificates for another reason.
    #[error("the certificates cannot be used: {0}")]
    Library(String),
}

impl From<Error> for TlsError {
    fn from(e: Error) -> Self {
        Self::Library(e.to_string())
    }
}

type Verifier = Arc<dyn ServerCertVerifier>;
/// The server verifier and the client certificate that a health check uses.
pub(super) type ForCheck = (Option<Verifier>, Option<Arc<CertifiedKey>>);

/// The parsed content of the files that [`TlsSettings`] names.
#[derive(Default)]
pub(super) struct Files {
    /// The raw bytes of all certificates and keys that were read, which are compared to detect
    /// changes.
    pub(super) bytes: Vec<Vec<u8>>,
    pub(super) cas: Vec<CertificateDer<'static>>,
    /// How many of `cas`, from the first, come from `ca_file` or `ca_path`. The cluster has sent
    /// the others.
    configured_cas: usize,
    /// Which of `cas` are those of a secure federation, which count only for their datacenters.
    pub(super) federated_cas: Range<usize>,
    /// The certificate of this agent, with its key.
    pub(super) own: Option<Arc<CertifiedKey>>,
    /// When this agent's certificate expires.
    pub(super) expires: Option<Expiry>,
}

#[derive(Clone, Debug)]
pub(super) struct Expiry {
    pub(super) file: PathBuf,
    /// The time of expiry, in seconds since 1970.
    pub(super) at: u64,
    /// How many seconds before expiry a renewal is due. Set only if the cluster issued the
    /// certificate.
    pub(super) renewal: Option<u64>,
}

/// Whether a certificate is within its validity period now.
pub(super) fn is_valid(certificate: &[u8]) -> bool {
    validity(certificate).is_some_and(|(begin, end)| (begin..end).contains(&now()))
}

/// When the validity of a certificate begins and ends, in seconds since 1970.
pub(super) fn validity(certificate: &[u8]) -> Option<(u64, u64)> {
    let parsed = parse(certificate).ok()?;
    let begin = parsed.validity().not_before;
    let end = parsed.validity().not_after;
    Some((begin.timestamp().try_into().ok()?, end.timestamp().try_into().ok()?))
}

impl Expiry {
    pub(super) fn new(file: &Path, certificate: &[u8], is_issued: bool) -> Option<Self> {
        let (begin, at) = validity(certificate)?;
        let life = at.saturating_sub(begin + EARLY.as_secs());
        Some(Self { file: file.to_owned(), at, renewal: is_issued.then_some(life / 3 * 2) })
    }
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    quorate_base::input::read_file(path)
        .map_err(|cause| TlsError::Read { path: path.to_owned(), cause })
}

fn certificates(path: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let missing = || TlsError::Missing { path: path.to_owned(), what: "certificate" };
    // Accept UTF-16 and byte order marks, because the file may have been saved on Windows.
    let text = decode(bytes).map_err(|_| missing())?;
    pem::certificates(&text).map_err(|_| missing())
}

fn key(path: &Path, bytes: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = decode(bytes).unwrap_or_default();
    pem::private_key(&text).map_err(|e| match e {
        PemError::Encrypted => TlsError::Password(path.to_owned()),
        _ => TlsError::Missing { path: path.to_owned(), what: "private key" },
    })
}

impl Files {
    pub(super) fn read(settings: &TlsSettings, others: &RemoteCas) -> Result<Self, TlsError> {
        let mut cas = Vec::from_iter(settings.ca_file.clone());
        // As in Consul, `ca_file` takes precedence over `ca_path`.
        if settings.ca_file.is_none()
            && let Some(dir) = &settings.ca_path
        {
            let failed = |cause| TlsError::Read { path: dir.clone(), cause };
            cas = fs::read_dir(dir).map_err(failed)?;
            cas.sort();
            cas.retain(|path| !fs::is_dir(path));
        }
        let mut files = Self::default();
        for path in &cas {
            let bytes = read(path)?;
            files.cas.extend(certificates(path, &bytes)?);
            files.bytes.push(bytes);
        }
        files.configured_cas = files.cas.len();
        let given = settings.ca_text.iter().map(|cas| ("", cas));
        for (source, cas) in others.iter().map(|(name, cas)| (name.as_str(), cas)).chain(given) {
            let start = files.cas.len();
            // Parse each certificate separately, so that a damaged one does not discard the rest.
            let read = cas.split_inclusive("END CERTIFICATE-----").map(pem::certificates);
            files.cas.extend(read.flatten().flatten());
            files.bytes.push(cas.clone().into_bytes());
            if source == POOL {
                files.federated_cas = start..files.cas.len();
            }
        }
        if let Some(path) = &settings.issued {
            let unsaved = UNSAVED.get().locked().get(path).and_then(Weak::upgrade);
            match unsaved {
                Some(text) => files.add_issued(path, text.as_bytes().to_vec()),
                None if fs::exists(path) => files.add_issued(path, read(path)?),
                None => {}
            }
        }
        match (&settings.cert_file, &settings.key_file) {
            (None, None) => {}
            (Some(certificate_path), Some(key_path)) => {
                let certificate = read(certificate_path)?;
                let secret = read(key_path)?;
                let chain = certificates(certificate_path, &certificate)?;
                files.expires = Expiry::new(certificate_path, &chain[0], false);
                let own = keys::certified(chain, &key(key_path, &secret)?);
                let own = own.map_err(|e| explained(certificate_path, key_path, e))?;
                files.own = Some(Arc::new(own));
                files.bytes.extend([certificate, secret]);
            }
            _ => return Err(TlsError::Half),
        }
        Ok(files)
    }

    /// Adds the file that the cluster has issued: the CA certificates, and this agent's key and
    /// certificate if it has them. Anything damaged or outside its validity period counts as
    /// missing, so that the agent requests a certificate as if it were new.
    fn add_issued(&mut self, path: &Path, bytes: Vec<u8>) {
        if Checksum::LINE.verify(&bytes).is_err() {
            return;
        }
        let Ok(mut all) = certificates(path, &bytes) else {
            return;
        };
        let own = key(path, &bytes).ok().map(|key| (all.remove(0), key));
        all.retain(|ca| is_valid(ca));
        if let Some((own, key)) = own
            && is_valid(&own)
            && !all.is_empty()
            && let Ok(certified) = keys::certified(vec![own.clone()], &key)
        {
            self.expires = Expiry::new(path, &own, true);
            self.own = Some(Arc::new(certified));
        }
        // A reload happens only if `self.bytes` changes. Add whether the certificate and any CA are
        // valid now, so that an expiry causes a reload even though the file is the same.
        self.bytes.push(vec![u8::from(self.own.is_some()), u8::from(!all.is_empty())]);
        self.cas.extend(all);
        self.bytes.push(bytes);
    }

    /// Says why agents that trust the same CAs would reject this agent's certificate, if they
    /// would. `name` is a host name for which the certificate must be valid.
    pub(super) fn problem(&self, name: Option<&str>) -> Option<String> {
        let own = self.own.as_ref()?;
        let Expiry { file, at, .. } = self.expires.as_ref()?;
        if *at <= now() {
            return Some(format!("the certificate in {} has expired", file.display()));
        }
        let names = if name.is_some() { Names::Dialed } else { Names::Any };
        let name = ServerName::try_from(name.unwrap_or("localhost")).ok()?;
        let verifier = self.server_verifier(names).ok()??;
        let (own, others) = own.cert.split_first()?;
        let checked = verifier.verify_server_cert(own, others, &name, &[], unix_time());
        let why = match checked.err()? {
            Error::InvalidCertificate(e) => about(&e),
            e => format!("is not accepted ({e})"),
        };
        Some(format!("the certificate in {} {why}", file.display()))
    }

    /// A verifier that accepts server certificates for the dialed host name or for `name`.
    pub(super) fn verifier(&self, name: &str) -> Result<Option<Verifier>, TlsError> {
        // `name` is ignored if it is not a valid DNS name, which a node name need not be.
        self.server_verifier(
            ServerName::try_from(name.to_owned()).map_or(Names::Dialed, Names::DialedOr),
        )
    }

    /// A verifier for server certificates, or `None` if there are no CAs.
    fn server_verifier(&self, names: Names) -> Result<Option<Verifier>, TlsError> {
        let provider = keys::provider().into();
        self.roots()
            .map(|roots| server_verifier(roots, self.cas.clone(), provider, names))
            .transpose()
    }

    /// The trusted CAs with which servers issue certificates to agents.
    fn cluster_cas(&self) -> Vec<CertificateDer<'static>> {
        let (configured, sent) = self.cas.split_at(self.configured_cas);
        configured.iter().filter(|ca| is_generated(ca)).chain(sent).cloned().collect()
    }

    /// Whether a connecting agent's certificate is from one of the cluster's own CAs.
    pub(super) fn is_from_cluster(&self, certificate: &CertificateDer<'_>) -> bool {
        let algorithms = keys::provider().signature_verification_algorithms;
        Direct { cas: self.cluster_cas(), algorithms }.accepts(
            certificate,
            Side::Client,
            unix_time(),
        )
    }

    /// The trusted CAs as a root store, or `None` if none is usable.
    fn roots(&self) -> Option<Arc<RootCertStore>> {
        Some(roots(self.cas.iter().cloned())).filter(|roots| !roots.is_empty())
    }
}

/// Builds a root store, skipping the CAs that rustls cannot parse.
fn roots<'a>(cas: impl IntoIterator<Item = CertificateDer<'a>>) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(cas);
    Arc::new(roots)
}

/// The crypto provider, limited to `tls_cipher_suites`. As in Consul, that setting does not affect
/// TLS 1.3.
fn provider(settings: &TlsSettings) -> Result<Arc<CryptoProvider>, TlsError> {
    let mut provider = keys::provider();
    if !settings.cipher_suites.is_empty() {
        let name = |s: &SupportedCipherSuite| format!("{:?}", s.suite());
        let old = |s: &SupportedCipherSuite| s.version() == &TLS12;
        let known: Vec<_> = provider.cipher_suites.iter().filter(|s| old(s)).map(name).collect();
        let wanted = |name: String| settings.cipher_suites.iter().any(|given| given.trim() == name);
        provider.cipher_suites.retain(|s| !old(s) || wanted(name(s)));
        if !provider.cipher_suites.iter().any(old) {
            return Err(TlsError::Ciphers(known.join(", ")));
        }
    }
    Ok(Arc::new(provider))
}

fn versions(settings: &TlsSettings) -> &'static [&'static SupportedProtocolVersion] {
    static ALL: [&SupportedProtocolVersion; 2] = [&TLS13, &TLS12];
    if settings.only_1_3 { &ALL[..1] } else { &ALL }
}

/// Adds the file names to an error of rustls about a certificate and its key.
fn explained(certificate: &Path, key: &Path, e: Error) -> TlsError {
    let certificate = certificate.to_owned();
    let key = key.to_owned();
    match e {
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            TlsError::Mismatch { certificate, key }
        }
        Error::General(cause) => TlsError::Key { key, cause },
        e => e.into(),
    }
}

/// The TLS configuration for incoming connections, or `None` if this agent has no certificate.
pub(super) fn server(
    settings: &TlsSettings,
    files: &Files,
) -> Result<Option<ServerConfig>, TlsError> {
    let provider = provider(settings)?;
    let builder =
        server_builder(Arc::clone(&provider)).with_protocol_versions(versions(settings))?;
    if files.own.is_none() && settings.issued.is_some() {
        return Ok(None);
    }
    let builder = if settings.verify_incoming {
        let roots = files.roots().ok_or(TlsError::NoAuthority("verify_incoming"))?;
        let algorithms = provider.signature_verification_algorithms;
        let direct = Direct { cas: files.cas.clone(), algorithms };
        let mut verifier = WebPkiClientVerifier::builder_with_provider(roots, provider);
        if settings.admits_applicants {
            verifier = verifier.allow_unauthenticated();
        }
        let library = verifier.build().map_err(|e| TlsError::Library(e.to_string()))?;
        builder.with_client_cert_verifier(Arc::new(ClientVerifier { library, direct }))
    } else {
        builder.with_no_client_auth()
    };
    let Some(own) = files.own.clone() else {
        if settings.verify_incoming {
            return Err(TlsError::NoCertificate("verify_incoming"));
        }
        return Ok(None);
    };
    Ok(Some(builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(own)))))
}

/// Builds a verifier for server certificates. rustls verifies against `roots`. If it rejects a
/// certificate, such as one of X.509 version 1, [`Direct`] accepts it if one of `cas` has signed
/// it.
fn server_verifier(
    roots: Arc<RootCertStore>,
    cas: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
    names: Names,
) -> Result<Verifier, TlsError> {
    let direct = Direct { cas, algorithms: provider.signature_verification_algorithms };
    let library = WebPkiServerVerifier::builder_with_provider(roots, provider).build();
    let library = library.map_err(|e| TlsError::Library(e.to_string()))?;
    Ok(Arc::new(ServerVerifier { library, direct, names }))
}

/// A verifier for servers other than agents. Their certificates must match the dialed host name.
///
/// # Errors
/// Fails if none of the CAs can be parsed.
pub fn trusting(
    cas: Vec<CertificateDer<'static>>,
) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
    server_verifier(roots(cas.iter().cloned()), cas, keys::provider().into(), Names::Dialed)
}

/// The TLS configuration for outgoing connections, or `None` if there is no CA to trust. With
/// `is_stranger`, this agent presents no client certificate.
pub(super) fn client(
    settings: &TlsSettings,
    files: &Files,
    is_stranger: bool,
) -> Result<Option<ClientConfig>, TlsError> {
    let mut provider = provider(settings)?;
    if settings.verify_outgoing {
        // Do not offer P-384 to agents. They would pick it, and its key exchange takes ten times as
        // long as the others.
        Arc::make_mut(&mut provider).kx_groups.retain(|g| g.name() != NamedGroup::secp384r1);
    }
    let builder =
        client_builder(Arc::clone(&provider)).with_protocol_versions(versions(settings))?;
    let names = if !settings.verify_server_hostname {
        Names::Any
    } else if settings.issued.is_some() {
        let algorithms = provider.signature_verification_algorithms;
        Names::DialedOrStable(Arc::new(Direct { cas: files.cluster_cas(), algorithms }))
    } else {
        Names::Dialed
    };
    let verifier: Verifier = match files.roots() {
        _ if settings.skip_verify => Arc::new(Anybody(provider)),
        Some(roots) => server_verifier(roots, files.cas.clone(), provider, names)?,
        None if settings.trusts_host => {
            server_verifier(roots(trusted_by_host()), files.cas.clone(), provider, names)?
        }
        None if settings.verify_outgoing && settings.issued.is_none() => {
            return Err(TlsError::NoAuthority("verify_outgoing"));
        }
        None => return Ok(None),
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let own = if is_stranger { None } else { files.own.clone() };
    Ok(Some(match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    }))
}

/// Checks that others will accept a certificate which this CA has signed. Both are in PEM.
///
/// # Errors
/// Fails if the certificate does not verify, for example because of the CA's name constraints.
pub fn check_signed(ca: &str, certificate: &str) -> Result<(), TlsError> {
    let library = |e: &dyn std::fmt::Display| TlsError::Library(e.to_string());
    let roots = roots(pem::certificates(ca).unwrap_or_default());
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots, keys::provider().into()).build();
    let made = CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(|e| library(&e))?;
    let checked = verifier.map_err(|e| library(&e))?.verify_client_cert(&made, &[], unix_time());
    checked.map(|_| ()).map_err(TlsError::from)
}

/// Whether the chain of a certificate leads to this CA. Both are in PEM. Returns `None` if
/// verification fails for another reason, such as expiry.
#[doc(hidden)]
pub fn chains_to(ca: &str, certificate: &str) -> Option<bool> {
    let roots = roots(pem::certificates(ca).ok()?);
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots, keys::provider().into()).build().ok()?;
    let all = pem::certificates(certificate).ok()?;
    let (own, chain) = all.split_first()?;
    match verifier.verify_client_cert(own, chain, unix_time()) {
        Ok(_) => Some(true),
        Err(Error::InvalidCertificate(e)) if super::has_unknown_ca(&e) => Some(false),
        Err(_) => None,
    }
}

//! Reads certificates and keys, and checks that they fit together.

use std::{
    io,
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
    EARLY, Others, TlsSettings, UNSAVED,
    diagnosis::about,
    direct::Direct,
    host::{client_builder, server_builder, trusted_by_host, unix_time},
    keys, now,
    pem::{self, PemError},
    signer::parse,
    verifier::{Anybody, Clients, Names, Servers},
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
    /// A file has something else.
    #[error("{} has no {what} in PEM format", path.display())]
    Missing {
        /// The file.
        path: PathBuf,
        /// What should be in it.
        what: &'static str,
    },
    /// The key is protected by a password.
    #[error(
        "the key in {} is encrypted with a password; save it without one, readable by the agent's \
         user only", .0.display()
    )]
    Password(PathBuf),
    /// A certificate without its key, or the other way round.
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
    /// A setting that needs CAs, without them.
    #[error("{0} needs the certificate of an authority; set ca_file, ca_path or auto_encrypt")]
    NoAuthority(&'static str),
    /// A key that the library refuses.
    #[error(
        "the key in {} cannot be used: {cause} (RSA keys need 2048 bits); make another one with \
         'openssl genrsa 2048', or the key and its certificate with 'tls cert create'",
        key.display()
    )]
    Key {
        /// The file of the key.
        key: PathBuf,
        /// What the library says.
        cause: String,
    },
    /// `verify_incoming` without a certificate of this agent.
    #[error("{0} needs a certificate of this agent; set cert_file and key_file")]
    NoCertificate(&'static str),
    /// None of the cipher suites is supported.
    #[error("tls_cipher_suites has none that is supported; use some of {0}")]
    Ciphers(String),
    /// The operator's own CA for certificates that the cluster issues.
    #[error("the authority in connect.ca_config cannot be used: {0}")]
    Authority(String),
    /// The library refuses them.
    #[error("the certificates cannot be used: {0}")]
    Library(String),
}

impl From<Error> for TlsError {
    fn from(e: Error) -> Self {
        Self::Library(e.to_string())
    }
}

type Verifier = Arc<dyn ServerCertVerifier>;
/// See [`super::Certificates::for_check`].
pub(super) type ForCheck = (Option<Verifier>, Option<Arc<CertifiedKey>>);

/// What the files contain.
pub(super) struct Files {
    /// Everything, to notice changes.
    pub(super) bytes: Vec<Vec<u8>>,
    pub(super) cas: Vec<CertificateDer<'static>>,
    /// The certificate of this agent, with its key.
    pub(super) own: Option<Arc<CertifiedKey>>,
    /// When that certificate expires.
    pub(super) expires: Option<Expiry>,
}

#[derive(Clone, Debug)]
pub(super) struct Expiry {
    pub(super) file: PathBuf,
    /// In seconds since 1970.
    pub(super) at: u64,
    /// The cluster has issued it. Its agent should have another one this many seconds earlier.
    pub(super) renewal: Option<u64>,
}

/// Whether the clock of this host is in the validity of a certificate.
pub(super) fn is_valid(certificate: &[u8]) -> bool {
    validity(certificate).is_some_and(|(begin, end)| (begin..end).contains(&now()))
}

/// When the validity of a certificate begins and ends, in seconds since 1970.
pub(super) fn validity(certificate: &[u8]) -> Option<(u64, u64)> {
    let parsed = parse(certificate).ok()?;
    let (begin, end) = (parsed.validity().not_before, parsed.validity().not_after);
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
    // People save such files on Windows, too.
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
    pub(super) fn read(settings: &TlsSettings, others: &Others) -> Result<Self, TlsError> {
        let mut cas = Vec::from_iter(settings.ca_file.clone());
        // As in Consul, the file takes precedence.
        if let (None, Some(dir)) = (&settings.ca_file, &settings.ca_path) {
            let failed = |cause| TlsError::Read { path: dir.clone(), cause };
            cas = fs::read_dir(dir).map_err(failed)?;
            cas.sort();
            cas.retain(|path| !fs::is_dir(path));
        }
        let mut files = Self { bytes: vec![], cas: vec![], own: None, expires: None };
        for path in &cas {
            let bytes = read(path)?;
            files.cas.extend(certificates(path, &bytes)?);
            files.bytes.push(bytes);
        }
        for cas in others.values().chain(&settings.ca_text) {
            // What cannot be read is no reason to lose the rest.
            let read = cas.split_inclusive("END CERTIFICATE-----").map(pem::certificates);
            files.cas.extend(read.flatten().flatten());
            files.bytes.push(cas.clone().into_bytes());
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
                let (certificate, secret) = (read(certificate_path)?, read(key_path)?);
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

    /// Adds what the cluster has issued: the key and the certificate of this agent, if it has none
    /// of the operator, and those of all CAs. What has expired, is not valid yet or is
    /// damaged counts as missing: this agent gets another one as if it were new.
    fn add_issued(&mut self, path: &Path, bytes: Vec<u8>) {
        let intact = Checksum::LINE.verify(&bytes).ok();
        let Some(mut all) = intact.and_then(|_| certificates(path, &bytes).ok()) else {
            return;
        };
        let own = key(path, &bytes).ok().map(|key| (all.remove(0), key));
        all.retain(|ca| is_valid(ca));
        if let Some((own, key)) = own.filter(|(own, _)| is_valid(own) && !all.is_empty())
            && let Ok(certified) = keys::certified(vec![own.clone()], &key)
        {
            self.expires = Expiry::new(path, &own, true);
            self.own = Some(Arc::new(certified));
        }
        // The clock changes what the file is good for.
        self.bytes.push(vec![u8::from(self.own.is_some()), u8::from(!all.is_empty())]);
        self.cas.extend(all);
        self.bytes.push(bytes);
    }

    /// Why agents that trust the same CAs will not accept the certificate of this one.
    /// `name`: the one that it needs.
    pub(super) fn problem(&self, name: Option<&str>) -> Option<String> {
        let (own, Expiry { file, at, .. }) = (self.own.as_ref()?, self.expires.as_ref()?);
        if *at <= now() {
            return Some(format!("the certificate in {} has expired", file.display()));
        }
        let names = if name.is_some() { Names::Host } else { Names::Any };
        let name = ServerName::try_from(name.unwrap_or("localhost")).ok()?;
        let verifier = self.servers(names).ok()??;
        let (own, others) = own.cert.split_first()?;
        let checked = verifier.verify_server_cert(own, others, &name, &[], unix_time());
        let why = match checked.err()? {
            Error::InvalidCertificate(e) => about(&e),
            e => format!("is not accepted ({e})"),
        };
        Some(format!("the certificate in {} {why}", file.display()))
    }

    /// Verifies servers with a certificate for their host or for `name`.
    pub(super) fn verifier(&self, name: &str) -> Result<Option<Verifier>, TlsError> {
        // A node can have a name that no certificate has.
        self.servers(ServerName::try_from(name.to_owned()).map_or(Names::Host, Names::HostOr))
    }

    /// Verifies servers. `None`: there are no CAs.
    fn servers(&self, names: Names) -> Result<Option<Verifier>, TlsError> {
        let provider = keys::provider().into();
        self.roots().map(|roots| servers(roots, self.cas.clone(), provider, names)).transpose()
    }

    /// The CAs. `None`: there are none.
    fn roots(&self) -> Option<Arc<RootCertStore>> {
        Some(roots(self.cas.iter().cloned())).filter(|roots| !roots.is_empty())
    }
}

/// Those of the CAs that the library can parse.
fn roots<'a>(cas: impl IntoIterator<Item = CertificateDer<'a>>) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(cas);
    Arc::new(roots)
}

/// The algorithms. Those of TLS 1.3 cannot be chosen, as in Consul.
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

/// What the library says about a certificate with its key.
fn explained(certificate: &Path, key: &Path, e: Error) -> TlsError {
    let (certificate, key) = (certificate.to_owned(), key.to_owned());
    match e {
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            TlsError::Mismatch { certificate, key }
        }
        Error::General(cause) => TlsError::Key { key, cause },
        e => e.into(),
    }
}

/// For incoming connections. `None`: this agent has no certificate.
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
        builder.with_client_cert_verifier(Arc::new(Clients { library, direct }))
    } else {
        builder.with_no_client_auth()
    };
    let Some(own) = files.own.clone() else {
        let needs = settings.verify_incoming.then_some(TlsError::NoCertificate("verify_incoming"));
        return needs.map_or(Ok(None), Err);
    };
    Ok(Some(builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(own)))))
}

/// `cas`: those for [`Direct`].
fn servers(
    roots: Arc<RootCertStore>,
    cas: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
    names: Names,
) -> Result<Verifier, TlsError> {
    let direct = Direct { cas, algorithms: provider.signature_verification_algorithms };
    let library = WebPkiServerVerifier::builder_with_provider(roots, provider).build();
    let library = library.map_err(|e| TlsError::Library(e.to_string()))?;
    Ok(Arc::new(Servers { library, direct, names }))
}

/// Verifies servers that are no agents. Their certificates need the name of their host.
///
/// # Errors
/// None of the CAs can be used.
pub fn trusting(
    cas: Vec<CertificateDer<'static>>,
) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
    servers(roots(cas.iter().cloned()), cas, keys::provider().into(), Names::Host)
}

/// For outgoing connections. `None`: there is no CA to trust. `is_stranger`: without the
/// certificate of this agent.
pub(super) fn client(
    settings: &TlsSettings,
    files: &Files,
    is_stranger: bool,
) -> Result<Option<ClientConfig>, TlsError> {
    let mut provider = provider(settings)?;
    if settings.verify_outgoing {
        // Agents prefer it wherever it is offered, and it takes ten times as long as the others.
        Arc::make_mut(&mut provider).kx_groups.retain(|g| g.name() != NamedGroup::secp384r1);
    }
    let builder =
        client_builder(Arc::clone(&provider)).with_protocol_versions(versions(settings))?;
    let names = if settings.verify_server_hostname { Names::Host } else { Names::Any };
    let verifier: Verifier = match files.roots() {
        _ if settings.skip_verify => Arc::new(Anybody(provider)),
        Some(roots) => servers(roots, files.cas.clone(), provider, names)?,
        None if settings.trusts_host => {
            servers(roots(trusted_by_host()), files.cas.clone(), provider, names)?
        }
        None if settings.verify_outgoing && settings.issued.is_none() => {
            return Err(TlsError::NoAuthority("verify_outgoing"));
        }
        None => return Ok(None),
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    Ok(Some(match files.own.clone().filter(|_| !is_stranger) {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    }))
}

/// Checks that others will accept a certificate which this CA has signed. Both are in PEM.
///
/// # Errors
/// [`TlsError::Library`] says why they will not, for example because the CA may not sign for
/// this name.
pub fn check_signed(ca: &str, certificate: &str) -> Result<(), TlsError> {
    let library = |e: &dyn std::fmt::Display| TlsError::Library(e.to_string());
    let roots = roots(pem::certificates(ca).unwrap_or_default());
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots, keys::provider().into()).build();
    let made = CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(|e| library(&e))?;
    let checked = verifier.map_err(|e| library(&e))?.verify_client_cert(&made, &[], unix_time());
    checked.map(|_| ()).map_err(TlsError::from)
}

/// Whether the chain of a certificate leads to this CA. Both are in PEM. `None`: something else is
/// wrong with them, such as the time.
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

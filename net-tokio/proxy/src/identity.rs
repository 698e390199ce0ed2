//! A service's TLS identity: its own certificate, and the verification of its peers' certificates.
//!
//! A certificate names its service in a URI like
//! `spiffe://TRUST-DOMAIN/ns/default/dc/DATACENTER/svc/NAME`. DNS names in it are ignored.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use quorate_certificates::tls::{
    CustomVerifier, client_builder, is_valid_now, provider, server_builder, signer::parse,
};
use quorate_host::sync::Lock as _;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, Error, NamedGroup, RootCertStore, ServerConfig,
    client::{
        ClientSessionStore, Resumption, Tls12ClientSessionValue, Tls13ClientSessionValue,
        UnbufferedClientConnection, WebPkiServerVerifier,
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{CryptoProvider, ring::Ticketer},
    pki_types::{
        CertificateDer, PrivateKeyDer, ServerName,
        pem::{self, PemObject},
    },
    server::{
        NoServerSessionStorage, ParsedCertificate, UnbufferedServerConnection,
        VerifierBuilderError, WebPkiClientVerifier,
    },
    sign::{CertifiedKey, SingleCertAndKey},
};
use x509_parser::prelude::{GeneralName, X509Certificate};

use super::{
    handshake::PROTOCOL,
    plan::{Address, Transport},
    tls::Tls,
};

/// Maximum number of peers for which a service keeps TLS session tickets.
const MAX_SESSION_PEERS: usize = 256;
/// Maximum number of session tickets for one peer. Each connection uses one, and receives a new
/// one.
const MAX_SESSIONS_PER_PEER: usize = 32;

/// Why the certificate of a service cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum IdentityError {
    #[error("a certificate cannot be read: {0}")]
    Certificate(pem::Error),
    #[error("the key cannot be read: {0}")]
    Key(pem::Error),
    #[error(transparent)]
    Tls(#[from] Error),
    #[error(transparent)]
    Verifier(#[from] VerifierBuilderError),
}

/// A service's certificate and private key, with the CAs against which its peers are verified.
pub(super) struct Identity {
    /// Key, certificate and CAs in PEM.
    texts: [String; 3],
    /// Two TLS server configurations. Index 1 negotiates the ALPN name [`PROTOCOL`] with quorate
    /// proxies, and index 0 is for all other clients.
    servers: [Arc<ServerConfig>; 2],
    own: Arc<SingleCertAndKey>,
    cas: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
    /// The client configuration, with its session tickets, for each destination service and
    /// address.
    clients: Mutex<BTreeMap<(String, Address, Transport), Arc<ClientConfig>>>,
}

store::shows!(Identity {});

/// The TLS algorithms, with the fastest cipher first. That cipher usually wins, because most peers
/// are quorate proxies with the same order.
fn algorithms() -> Arc<CryptoProvider> {
    use tokio_rustls::rustls::CipherSuite::TLS13_AES_128_GCM_SHA256;
    let mut provider = provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != TLS13_AES_128_GCM_SHA256);
    // Leave out P-384: rustls picks it whenever it is offered, and it is ten times slower.
    provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
    Arc::new(provider)
}

impl Identity {
    /// Builds an identity from `texts`: the key, the certificate and the service CAs, in PEM.
    /// Returns the previous identity, `before`, if the texts have not changed.
    pub(super) fn renew(
        before: Option<&Arc<Self>>,
        texts: [&String; 3],
    ) -> Result<Arc<Self>, IdentityError> {
        if let Some(same) = before.filter(|before| before.texts.each_ref() == texts) {
            return Ok(Arc::clone(same));
        }
        let read = |pem: &str| -> Result<Vec<_>, IdentityError> {
            let all = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>();
            all.map_err(IdentityError::Certificate)
        };
        let key = PrivateKeyDer::from_pem_slice(texts[0].as_bytes());
        let key = key.map_err(IdentityError::Key)?;
        let mut roots = RootCertStore::empty();
        read(texts[2])?.into_iter().try_for_each(|one| roots.add(one))?;
        let cas = Arc::new(roots);
        let provider = algorithms();
        let own = CertifiedKey::from_der(read(texts[1])?, key, &provider)?;
        let own = Arc::new(SingleCertAndKey::from(own));
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&cas), Arc::clone(&provider));
        let verifier = verifier.build()?;
        let server = server_builder(Arc::clone(&provider));
        let server = server.with_safe_default_protocol_versions()?;
        let mut server = server.with_client_cert_verifier(verifier).with_cert_resolver(own.clone());
        // New ticket keys invalidate old sessions, so each client is verified against the current
        // CAs.
        server.ticketer = Ticketer::new()?;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 1;
        let mut with_verdict = server.clone();
        with_verdict.alpn_protocols = vec![PROTOCOL.to_vec()];
        let servers = [server, with_verdict].map(Arc::new);
        let texts = texts.map(String::clone);
        Ok(Arc::new(Self { texts, servers, own, cas, provider, clients: Mutex::default() }))
    }

    /// Creates the server side of a TLS connection. `is_quorate` says whether the client has
    /// offered quorate's ALPN protocol.
    pub(super) fn server(&self, is_quorate: bool) -> Result<Tls, Error> {
        let config = Arc::clone(&self.servers[usize::from(is_quorate)]);
        Ok(Tls::Server(Box::new(UnbufferedServerConnection::new(config)?)))
    }

    /// Creates the client side of a TLS connection to `service` at `address`. `name` is sent as
    /// SNI. `selectors` are sent through ALPN, and name the instances behind that address that may
    /// get the connection.
    pub(super) fn client(
        &self,
        service: &str,
        address: &Address,
        transport: Transport,
        name: String,
        selectors: &[String],
    ) -> Result<Tls, Error> {
        let mut clients = self.clients.locked();
        let key = (service.to_owned(), address.clone(), transport);
        let config = match clients.get(&key) {
            Some(known) => Arc::clone(known),
            None => self.client_config(service, transport)?,
        };
        if clients.insert(key, Arc::clone(&config)).is_none() && clients.len() > MAX_SESSION_PEERS {
            clients.clear();
        }
        drop(clients);
        // If the service's name is no valid DNS name, use an IP address, for which no SNI is sent.
        let name = ServerName::try_from(name).unwrap_or(std::net::Ipv4Addr::UNSPECIFIED.into());
        let mut offered = config.alpn_protocols.clone();
        offered.extend(selectors.iter().map(|one| one.clone().into_bytes()));
        Ok(Tls::Client(Box::new(UnbufferedClientConnection::new_with_alpn(config, name, offered)?)))
    }

    fn client_config(
        &self,
        service: &str,
        transport: Transport,
    ) -> Result<Arc<ClientConfig>, Error> {
        let verifier = self.verifier(service.to_owned())?;
        let client = client_builder(Arc::clone(&self.provider));
        let client = client.with_safe_default_protocol_versions()?;
        let client = client.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut client = client.with_client_cert_resolver(self.own.clone());
        client.resumption = Resumption::store(Arc::new(Sessions::default()));
        if transport == Transport::Proxy {
            // Also offer `http/1.1`, because proxies written in Go refuse a client if they know
            // none of its ALPN protocols.
            client.alpn_protocols = vec![PROTOCOL.to_vec(), b"http/1.1".to_vec()];
        }
        Ok(Arc::new(client))
    }

    /// A verifier that accepts only certificates of `service` that a service CA has signed.
    fn verifier(&self, service: String) -> Result<CustomVerifier, Error> {
        let cas = Arc::clone(&self.cas);
        let provider = Arc::clone(&self.provider);
        let algorithms = provider.signature_verification_algorithms.all;
        let library = WebPkiServerVerifier::builder_with_provider(Arc::clone(&cas), provider);
        Ok(CustomVerifier {
            library: library.build().map_err(|e| Error::General(e.to_string()))?,
            check: Box::new(move |certificate, others, _, now| {
                let parsed = ParsedCertificate::try_from(certificate)?;
                verify_server_cert_signed_by_trust_anchor(&parsed, &cas, others, now, algorithms)?;
                match owner(certificate) {
                    Some(name) if store::names::same(&name, &service) => Ok(()),
                    _ => Err(CertificateError::NotValidForName.into()),
                }
            }),
        })
    }
}

/// The TLS session tickets for one instance. The store of rustls does not fit, because its key is
/// the server name, which all instances of a service share.
#[derive(Debug, Default)]
struct Sessions(Mutex<Vec<Tls13ClientSessionValue>>);

impl ClientSessionStore for Sessions {
    fn insert_tls13_ticket(&self, _: ServerName<'static>, ticket: Tls13ClientSessionValue) {
        let mut all = self.0.locked();
        if all.len() == MAX_SESSIONS_PER_PEER {
            all.remove(0);
        }
        all.push(ticket);
    }

    fn take_tls13_ticket(&self, _: &ServerName<'static>) -> Option<Tls13ClientSessionValue> {
        self.0.locked().pop()
    }

    fn set_kx_hint(&self, _: ServerName<'static>, _: NamedGroup) {}

    fn kx_hint(&self, _: &ServerName<'_>) -> Option<NamedGroup> {
        None
    }

    fn set_tls12_session(&self, _: ServerName<'static>, _: Tls12ClientSessionValue) {}

    fn tls12_session(&self, _: &ServerName<'_>) -> Option<Tls12ClientSessionValue> {
        None
    }

    fn remove_tls12_session(&self, _: &ServerName<'static>) {}
}

/// Whether a certificate has expired, or is not valid yet.
pub(super) fn is_untimely(certificate: &CertificateDer<'_>) -> bool {
    parse(certificate).is_ok_and(|parsed| !is_valid_now(parsed.validity()))
}

/// The service to which a certificate belongs, in lower case, if the certificate is valid now.
/// Validity is checked here because a resumed session presents its original certificate unverified.
pub(super) fn owner(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = parse(certificate).ok()?;
    if !is_valid_now(parsed.validity()) {
        return None;
    }
    spiffe_id(&parsed).map(|(_, service)| store::names::key(service))
}

/// The datacenter that has issued a service's certificate, in lower case.
pub(super) fn datacenter_of(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = parse(certificate).ok()?;
    spiffe_id(&parsed).map(|(datacenter, _)| store::names::key(datacenter))
}

/// The datacenter and the service in a certificate's SPIFFE ID.
fn spiffe_id<'a>(parsed: &'a X509Certificate<'_>) -> Option<(&'a str, &'a str)> {
    let names = parsed.subject_alternative_name().ok().flatten()?;
    let mut uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => uri.strip_prefix("spiffe://"),
        _ => None,
    });
    // The SPIFFE standard requires exactly one SPIFFE URI in a certificate.
    let (Some(uri), None) = (uris.next(), uris.next()) else { return None };
    match uri.split('/').collect::<Vec<_>>()[..] {
        [_, "ns", _, "dc", datacenter, "svc", service] if !service.is_empty() => {
            Some((datacenter, service))
        }
        _ => None,
    }
}

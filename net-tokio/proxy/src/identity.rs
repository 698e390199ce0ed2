//! The certificate of a service, and how it checks those of others.
//!
//! The name of a service is in its certificate, in an address like
//! `spiffe://TRUST-DOMAIN/ns/default/dc/DATACENTER/svc/NAME`. Host names do not count here.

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
use x509_parser::prelude::GeneralName;

use super::{
    handshake::PROTOCOL,
    plan::{Address, Transport},
    tls::Tls,
};

/// Most instances with which a service remembers sessions, to connect faster.
const MAX_SESSION_PEERS: usize = 256;
/// Most sessions with one of them. Each serves one connection, which brings the next one.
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

/// A certificate with its key, and the CAs of services.
pub(super) struct Identity {
    /// Key, certificate and CAs in PEM.
    texts: [String; 3],
    /// For other clients, and for quorate's proxies.
    servers: [Arc<ServerConfig>; 2],
    own: Arc<SingleCertAndKey>,
    cas: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
    /// What connections to each service at each address need.
    clients: Mutex<BTreeMap<(String, Address, Transport), Arc<ClientConfig>>>,
}

store::shows!(Identity {});

/// The fastest ciphers first. Both sides of most connections have this list.
fn algorithms() -> Arc<CryptoProvider> {
    use tokio_rustls::rustls::CipherSuite::TLS13_AES_128_GCM_SHA256;
    let mut provider = provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != TLS13_AES_128_GCM_SHA256);
    // The library prefers it wherever it is offered, and it takes ten times as long as the others.
    provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
    Arc::new(provider)
}

impl Identity {
    /// Reads a key, its certificate, and the CAs of services, all in PEM. `before`: the
    /// identity that this one replaces, or stays if nothing has changed.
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
        let (cas, provider) = (Arc::new(roots), algorithms());
        let own = CertifiedKey::from_der(read(texts[1])?, key, &provider)?;
        let own = Arc::new(SingleCertAndKey::from(own));
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&cas), Arc::clone(&provider));
        let verifier = verifier.build()?;
        let server = server_builder(Arc::clone(&provider));
        let server = server.with_safe_default_protocol_versions()?;
        let mut server = server.with_client_cert_verifier(verifier).with_cert_resolver(own.clone());
        // With new keys for tickets, each client has to show a certificate that is good now.
        server.ticketer = Ticketer::new()?;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 1;
        let mut with_verdict = server.clone();
        with_verdict.alpn_protocols = vec![PROTOCOL.to_vec()];
        let (servers, texts) = ([server, with_verdict].map(Arc::new), texts.map(String::clone));
        Ok(Arc::new(Self { texts, servers, own, cas, provider, clients: Mutex::default() }))
    }

    /// Begins a connection as a server. `is_quorate`: whether the client waits for a verdict.
    pub(super) fn server(&self, is_quorate: bool) -> Result<Tls, Error> {
        let config = Arc::clone(&self.servers[usize::from(is_quorate)]);
        Ok(Tls::Server(Box::new(UnbufferedServerConnection::new(config)?)))
    }

    /// Begins a connection to an instance of a service. `name`: what to ask for (SNI).
    /// `selectors`: the instances behind the address that may get the connection.
    pub(super) fn client(
        &self,
        service: &str,
        (address, way): (&Address, Transport),
        name: String,
        selectors: &[String],
    ) -> Result<Tls, Error> {
        let mut clients = self.clients.locked();
        let key = (service.to_owned(), address.clone(), way);
        let config = match clients.get(&key) {
            Some(known) => Arc::clone(known),
            None => self.client_config(service, way)?,
        };
        if clients.insert(key, Arc::clone(&config)).is_none() && clients.len() > MAX_SESSION_PEERS {
            clients.clear();
        }
        drop(clients);
        // A service can have a name that is none in DNS. An address sends no name.
        let name = ServerName::try_from(name).unwrap_or(std::net::Ipv4Addr::UNSPECIFIED.into());
        let mut offered = config.alpn_protocols.clone();
        offered.extend(selectors.iter().map(|one| one.clone().into_bytes()));
        Ok(Tls::Client(Box::new(UnbufferedClientConnection::new_with_alpn(config, name, offered)?)))
    }

    fn client_config(&self, service: &str, way: Transport) -> Result<Arc<ClientConfig>, Error> {
        let verifier = self.verifier(service.to_owned())?;
        let client = client_builder(Arc::clone(&self.provider));
        let client = client.with_safe_default_protocol_versions()?;
        let client = client.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut client = client.with_client_cert_resolver(self.own.clone());
        client.resumption = Resumption::store(Arc::new(Sessions::default()));
        if way == Transport::Proxy {
            // Proxies in Go refuse a client that offers only protocols which they do not know.
            client.alpn_protocols = vec![PROTOCOL.to_vec(), b"http/1.1".to_vec()];
        }
        Ok(Arc::new(client))
    }

    /// Accepts the certificates of one service.
    fn verifier(&self, service: String) -> Result<CustomVerifier, Error> {
        let (cas, provider) = (Arc::clone(&self.cas), Arc::clone(&self.provider));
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

/// The sessions with one instance. The store of the library keeps them by the server's name, which
/// all instances of a service share.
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

/// The service to which a certificate belongs, in lower case, if it is valid now. A connection that
/// goes on with an earlier session shows the certificate of that time.
pub(super) fn owner(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = parse(certificate).ok()?;
    is_valid_now(parsed.validity()).then_some(())?;
    let names = parsed.subject_alternative_name().ok().flatten()?;
    let mut uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => uri.strip_prefix("spiffe://"),
        _ => None,
    });
    // As the standard says, a certificate has one such name.
    let (Some(uri), None) = (uris.next(), uris.next()) else { return None };
    match uri.split('/').collect::<Vec<_>>()[..] {
        [_, "ns", _, "dc", _, "svc", service] if !service.is_empty() => {
            Some(store::names::key(service))
        }
        _ => None,
    }
}

//! Certificate verifiers that accept more than those of rustls.

use std::sync::Arc;

use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};

use super::direct::{Direct, Side, has_name};
use crate::names::stable_server_name;

/// Implements a verifier's methods for handshake signatures by delegating to rustls. The optional
/// argument names a field with a [`Direct`] verifier, which checks the signature if rustls rejects
/// the certificate's format.
macro_rules! signatures {
    ($($direct:ident)?) => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let verified = self.library.verify_tls12_signature(message, certificate, signature);
            $(let verified =
                self.$direct.recheck(verified, certificate, message, signature, usize::MAX);)?
            verified
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let verified = self.library.verify_tls13_signature(message, certificate, signature);
            $(let verified = self.$direct.recheck(verified, certificate, message, signature, 1);)?
            verified
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.library.supported_verify_schemes()
        }
    };
}

type Answer = Result<(), Error>;
/// Verifies a server's certificate, given the intermediate CAs, the dialed name and the time.
type Check = dyn Fn(&CertificateDer<'_>, &[CertificateDer<'_>], &ServerName<'_>, UnixTime) -> Answer
    + Send
    + Sync;

/// Verifies server certificates with a custom function, and handshake signatures with rustls.
#[doc(hidden)]
pub struct CustomVerifier {
    pub library: Arc<WebPkiServerVerifier>,
    pub check: Box<Check>,
}

store::shows!(CustomVerifier { library });

impl ServerCertVerifier for CustomVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        (self.check)(certificate, others, name, now).map(|()| ServerCertVerified::assertion())
    }

    signatures!();
}

/// Wraps `verifier` so that `appeal` can overrule a rejection. `appeal` sees only the first error:
/// rustls checks the dates first, then the CA, and the name last.
pub fn lenient<F>(verifier: Arc<WebPkiServerVerifier>, appeal: F) -> Arc<dyn ServerCertVerifier>
where
    F: Fn(&CertificateDer<'_>, &ServerName<'_>, CertificateError) -> Result<(), Error>
        + Send
        + Sync
        + 'static,
{
    Arc::new(CustomVerifier {
        library: Arc::clone(&verifier),
        check: Box::new(move |certificate, others, name, now| {
            // Pass no OCSP response, because rustls would ignore it.
            match verifier.verify_server_cert(certificate, others, name, &[], now) {
                Err(Error::InvalidCertificate(e)) => appeal(certificate, name, e),
                other => other.map(drop),
            }
        }),
    })
}

/// The names for which a server's certificate may be issued.
#[derive(Clone, Debug)]
pub(super) enum Names {
    /// Any name, as in Consul without `verify_server_hostname`.
    Any,
    /// Only the name that was dialed.
    Dialed,
    /// The name that was dialed, or the given one.
    DialedOr(ServerName<'static>),
    /// The name that was dialed, or its [`stable_server_name`] in a certificate from one of these
    /// CAs. They must be the cluster's own, because another CA may serve several clusters whose
    /// names differ only in the domain.
    DialedOrStable(Arc<Direct>),
}

/// Verifies server certificates with rustls. One that rustls rejects, such as X.509 version 1,
/// still passes if [`Direct`] finds that a trusted CA has signed it directly.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub(super) library: Arc<WebPkiServerVerifier>,
    pub(super) direct: Direct,
    pub(super) names: Names,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let e = match self.library.verify_server_cert(certificate, others, name, ocsp, now) {
            Err(Error::InvalidCertificate(e)) => e,
            other => return other,
        };
        let is_other_name = matches!(
            e,
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
        );
        // rustls checks the name last, so a name error means that the chain is valid. After any
        // other error, the certificate must pass the more lenient verifier `direct`.
        if !is_other_name && !self.direct.accepts(certificate, Side::Server, now) {
            return Err(Error::InvalidCertificate(e));
        }
        let is_named = match &self.names {
            Names::Any => true,
            Names::Dialed => has_name(certificate, name),
            Names::DialedOr(other) => has_name(certificate, name) || has_name(certificate, other),
            Names::DialedOrStable(cluster) => {
                has_name(certificate, name)
                    || has_stable_name(certificate, name)
                        && cluster.accepts(certificate, Side::Server, now)
            }
        };
        if is_named {
            return Ok(ServerCertVerified::assertion());
        }
        let expected = name.to_owned();
        let presented = Vec::new();
        let unnamed = CertificateError::NotValidForNameContext { expected, presented };
        Err(Error::InvalidCertificate(if is_other_name { e } else { unnamed }))
    }

    signatures!(direct);
}

/// Whether a certificate is valid for the [`stable_server_name`] of `name`.
fn has_stable_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    let Some(stable) = stable_server_name(&name.to_str()) else { return false };
    ServerName::try_from(stable).is_ok_and(|stable| has_name(certificate, &stable))
}

/// Verifies client certificates with rustls. One that rustls rejects, such as X.509 version 1,
/// still passes if [`Direct`] finds that a trusted CA has signed it directly.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) library: Arc<dyn ClientCertVerifier>,
    pub(super) direct: Direct,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.library.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.library.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.library.verify_client_cert(certificate, others, now);
        if verified.is_err() && self.direct.accepts(certificate, Side::Client, now) {
            return Ok(ClientCertVerified::assertion());
        }
        verified
    }

    signatures!(direct);
}

/// Accepts all certificates.
#[derive(Debug)]
pub struct Anybody(pub Arc<CryptoProvider>);

impl ServerCertVerifier for Anybody {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

//! A fallback for certificates that Consul accepts and rustls rejects: X.509 version 1, as `openssl
//! x509 -req` makes them, certificates without `subjectAltName`, and self-signed ones. The fallback
//! builds no chains: a certificate must be in `ca_file`, or be signed directly by a CA in that
//! file.

use tokio_rustls::rustls::{
    DigitallySignedStruct, Error,
    client::{danger::HandshakeSignatureValid, verify_server_name},
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime},
    server::ParsedCertificate,
    sign::public_key_to_spki,
};
use x509_parser::{
    certificate::X509Certificate,
    extensions::ParsedExtension,
    time::ASN1Time,
    x509::{SubjectPublicKeyInfo, X509Version},
};

use super::signer::parse;

/// What a certificate is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    /// Authenticates the side that accepted the connection.
    Server,
    /// Authenticates the side that opened the connection.
    Client,
}

/// The fallback verifier, which accepts certificates signed directly by a trusted CA.
#[derive(Debug)]
pub(super) struct Direct {
    pub(super) cas: Vec<CertificateDer<'static>>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl Direct {
    /// Whether one of the CAs has signed this certificate, or it is one of them.
    pub(super) fn accepts(
        &self,
        certificate: &CertificateDer<'_>,
        side: Side,
        now: UnixTime,
    ) -> bool {
        let Ok(own) = parse(certificate) else { return false };
        let now =
            i64::try_from(now.as_secs()).ok().and_then(|now| ASN1Time::from_timestamp(now).ok());
        let Some(now) = now else { return false };
        if !own.validity().is_valid_at(now) {
            return false;
        }
        let is_known = |ca: &CertificateDer<'_>| {
            *ca == *certificate || parse(ca).is_ok_and(|ca| self.has_signed(&ca, &own, now))
        };
        is_for(&own, side) && self.cas.iter().any(is_known)
    }

    fn has_signed(
        &self,
        ca: &X509Certificate<'_>,
        certificate: &X509Certificate<'_>,
        now: ASN1Time,
    ) -> bool {
        // This verifier does not evaluate name constraints, so it rejects any CA that has them.
        let is_limited = !ca.name_constraints().is_ok_and(|limits| limits.is_none());
        ca.subject().as_raw() == certificate.issuer().as_raw()
            && ca.validity().is_valid_at(now)
            && may_sign(ca)
            && !is_limited
            && is_signed(
                self.algorithms.all,
                ca.public_key(),
                certificate.tbs_certificate.as_ref(),
                &certificate.signature_value.data,
            )
    }

    /// Returns `verified`, the verdict of rustls on a handshake signature. If rustls rejected the
    /// certificate, checks the signature against its public key here instead. `count` limits how
    /// many of the scheme's algorithms are tried, because TLS 1.3 allows only the first.
    pub(super) fn recheck(
        &self,
        verified: Result<HandshakeSignatureValid, Error>,
        certificate: &CertificateDer<'_>,
        message: &[u8],
        signed: &DigitallySignedStruct,
        count: usize,
    ) -> Result<HandshakeSignatureValid, Error> {
        let scheme = self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        if let (Err(Error::InvalidCertificate(_)), Some((_, all))) = (&verified, scheme)
            && let Ok(own) = parse(certificate)
            && is_signed(
                &all[..all.len().min(count)],
                own.public_key(),
                message,
                signed.signature(),
            )
        {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verified
    }
}

/// Whether a certificate is that of a CA that may sign others.
pub(crate) fn may_sign(ca: &X509Certificate<'_>) -> bool {
    (ca.version() == X509Version::V1 || ca.is_ca())
        && ca.key_usage().is_ok_and(|usage| usage.is_none_or(|u| u.value.key_cert_sign()))
}

/// Whether the owner of this key has signed a message with one of the algorithms.
pub(super) fn is_signed(
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    key: &SubjectPublicKeyInfo<'_>,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let bytes = &key.subject_public_key.data;
    algorithms.iter().any(|algorithm| {
        public_key_to_spki(&algorithm.public_key_alg_id(), bytes)[..] == *key.raw
            && algorithm.verify_signature(bytes, message, signature).is_ok()
    })
}

/// Whether the extended key usage allows `side`, and no critical extension is unknown.
fn is_for(certificate: &X509Certificate<'_>, side: Side) -> bool {
    certificate.extensions().iter().all(|extension| match extension.parsed_extension() {
        ParsedExtension::ExtendedKeyUsage(usage) => {
            usage.any
                || match side {
                    Side::Server => usage.server_auth,
                    Side::Client => usage.client_auth,
                }
        }
        ParsedExtension::BasicConstraints(_)
        | ParsedExtension::KeyUsage(_)
        | ParsedExtension::SubjectAlternativeName(_) => true,
        _ => !extension.critical,
    })
}

/// Whether a certificate is valid for `name`. Without `subjectAltName`, its common name counts.
pub(super) fn has_name(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    let parsed = ParsedCertificate::try_from(certificate);
    if parsed.is_ok_and(|parsed| verify_server_name(&parsed, name).is_ok()) {
        return true;
    }
    let (Ok(own), ServerName::DnsName(host)) = (parse(certificate), name) else {
        return false;
    };
    let host: &str = host.as_ref();
    let has_names = !own.subject_alternative_name().is_ok_and(|names| names.is_none());
    let is_host = |name: &str| match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(rest), Some((_, host))) => rest.eq_ignore_ascii_case(host),
        _ => name.eq_ignore_ascii_case(host),
    };
    let mut common = own.subject().iter_common_name();
    !has_names && common.any(|name| name.as_str().is_ok_and(is_host))
}

#[cfg(test)]
mod tests {
    use std::{path::PathBuf, time::Duration};

    use rcgen::{CustomExtension, Issuer};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
    };

    use super::*;
    use crate::tls::{
        Certificates, TlsSettings, for_agent, for_authority, new_key, provider, words,
    };

    /// TLS settings with example files, which `openssl` made in December 2026, valid for 100 years.
    fn settings(ca: &str, own: &str, key: &str) -> TlsSettings {
        let at = |name: &str| {
            Some(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("src/tls/examples").join(name))
        };
        TlsSettings {
            ca_file: at(ca),
            cert_file: at(own),
            key_file: at(key),
            verify_incoming: true,
            verify_outgoing: true,
            ..TlsSettings::default()
        }
    }

    /// Opens a TLS connection in which both the client and the server use `settings`.
    async fn connect(settings: &TlsSettings, name: &str) -> Result<(), String> {
        let server = Certificates::new(settings.clone()).map_err(|e| e.to_string())?;
        let client = Certificates::new(settings.clone()).map_err(|e| e.to_string())?;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        let answer = tokio::spawn(async move {
            let (mut stream, is_known) = server
                .accept(quorate_host::net::TcpStream::Os(accepted))
                .await
                .map_err(|e| words(&e))?;
            stream.write_all(b"hello").await.map_err(|e| words(&e))?;
            stream.flush().await.map_err(|e| words(&e))?;
            Ok::<_, String>(is_known)
        });
        let mut stream = client.connect(stream, name).await.map_err(|e| words(&e))?;
        let mut hello = [0; 5];
        stream.read_exact(&mut hello).await.map_err(|e| words(&e))?;
        assert_eq!(answer.await.unwrap(), Ok(true));
        Ok(())
    }

    #[tokio::test]
    async fn agents_take_the_certificates_that_consul_takes() {
        const SERVER_NAME: &str = "server.dc1.consul";
        // The cases: a version 1 certificate whose key file lacks the public key, and a self-signed
        // certificate.
        for (ca, own, key) in
            [("ca.pem", "old.pem", "half-key.pem"), ("own.pem", "own.pem", "own-key.pem")]
        {
            for only_1_3 in [false, true] {
                let loose = TlsSettings { only_1_3, ..settings(ca, own, key) };
                assert_eq!(connect(&loose, "other").await, Ok(()), "{own}");
                let strict = TlsSettings { verify_server_hostname: true, ..loose };
                assert_eq!(connect(&strict, SERVER_NAME).await, Ok(()), "{own}");
                let e = connect(&strict, "server.dc2.consul").await.unwrap_err();
                assert!(e.contains("is not for server.dc2.consul"), "{e}");
            }
            assert_eq!(settings(ca, own, key).check(Some(SERVER_NAME)).unwrap(), None);
        }
        // A version 1 certificate is still rejected if no trusted CA has signed it.
        let e = connect(&settings("own.pem", "old.pem", "half-key.pem"), "other").await;
        assert!(e.unwrap_err().contains("must have signed it itself"));
        let other = settings("ca.pem", "old.pem", "own-key.pem");
        assert!(connect(&other, "other").await.unwrap_err().contains("belongs to another"));
    }

    /// An unknown critical extension is fatal in a leaf. In a trusted CA it is ignored, as in
    /// rustls, because the operator has chosen to trust that CA.
    #[test]
    fn a_certificate_that_demands_something_unknown_is_refused() {
        let hour = Duration::from_secs(3600);
        let key = new_key().unwrap();
        let unknown = |is_critical| {
            let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
            extension.set_criticality(is_critical);
            extension
        };
        let mut ca = for_authority("authority", hour).unwrap();
        ca.custom_extensions = vec![unknown(true)];
        let root = ca.self_signed(&key).unwrap();
        let issuer = Issuer::from_params(&ca, &key);
        let algorithms = provider().signature_verification_algorithms;
        for is_critical in [false, true] {
            let mut own = for_agent(vec!["a".into()], "a", hour).unwrap();
            own.custom_extensions = vec![unknown(is_critical)];
            let signed = own.signed_by(&key, &issuer).unwrap();
            let pinned = own.self_signed(&key).unwrap();
            for (made, known) in [(&signed, &root), (&pinned, &pinned)] {
                let direct = Direct { cas: vec![known.der().clone()], algorithms };
                for side in [Side::Server, Side::Client] {
                    let accepts = direct.accepts(made.der(), side, UnixTime::now());
                    assert_eq!(accepts, !is_critical);
                }
            }
        }
    }
}

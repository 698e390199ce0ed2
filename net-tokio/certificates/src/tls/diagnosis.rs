//! What is wrong with a connection between agents, for the log and for errors.

use std::io;

use quorate_base::connect::is_closed;
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error, OtherError};

/// The diagnosis when the peer closes the connection without a TLS alert.
pub const CLOSED: &str = "it closes the connection; see its log";

/// Explains a failed TLS connection to the operator. In the message, "it" means the peer.
pub fn words(e: &io::Error) -> String {
    let cause = e.get_ref().and_then(|e| e.downcast_ref::<Error>());
    match cause {
        Some(Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        )) => "its certificate has expired; put a new one into its cert_file".into(),
        Some(Error::AlertReceived(AlertDescription::CertificateExpired)) => {
            "the certificate of this agent has expired; put a new one into cert_file".into()
        }
        Some(Error::InvalidCertificate(e)) => format!("its certificate {}", about(e)),
        Some(Error::AlertReceived(AlertDescription::CertificateRequired)) => {
            "it requires a certificate of this agent; set cert_file and key_file".into()
        }
        Some(Error::AlertReceived(alert)) => {
            format!("it does not accept the certificate of this agent ({alert:?}); see its log")
        }
        Some(Error::PeerIncompatible(_)) => format!("both have no version of TLS in common ({e})"),
        _ if is_closed(e) => CLOSED.into(),
        _ => e.to_string(),
    }
}

/// What is wrong with a certificate whose CA this agent does not trust.
pub const UNKNOWN_CA: &str = "is not from an authority in ca_file, or one between them is missing";

/// Whether a certificate was rejected because its CA is not trusted. If a trusted CA happens to
/// have the same name, rustls reports a bad signature or a wrong key type instead.
pub const fn has_unknown_ca(e: &CertificateError) -> bool {
    matches!(
        e,
        CertificateError::UnknownIssuer
            | CertificateError::BadSignature
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
    )
}

/// Whether a peer's certificate was rejected for being a CA certificate, as self-signed ones often
/// are.
pub fn is_self_signed(e: &CertificateError) -> bool {
    is_other(e, &webpki::Error::CaUsedAsEndEntity)
}

/// Whether a certificate was rejected for being older than X.509 version 3.
pub fn has_old_version(e: &CertificateError) -> bool {
    is_other(e, &webpki::Error::UnsupportedCertVersion)
}

/// Whether `e` wraps `cause`, an error of webpki for which rustls has no variant.
fn is_other(e: &CertificateError, cause: &webpki::Error) -> bool {
    matches!(e, CertificateError::Other(OtherError(e)) if e.downcast_ref() == Some(cause))
}

/// What is wrong with a certificate.
pub(super) fn about(e: &CertificateError) -> String {
    match e {
        e if has_unknown_ca(e) => UNKNOWN_CA.into(),
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "has expired".into(),
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "is not valid yet; check the clocks".into()
        }
        CertificateError::NotValidForNameContext { expected, .. } => {
            let name = expected.to_str();
            let datacenter = name.strip_prefix("server.").and_then(|rest| rest.split('.').next());
            let more = datacenter.filter(|dc| *dc != "dc1").map(|dc| format!(" -dc={dc}"));
            let more = more.unwrap_or_default();
            format!("is not for {name}; make one with 'tls cert create -server{more}'")
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. } => {
            "is signed in a way that is not safe any more, such as SHA-1; sign it again with \
             'openssl x509 -req -sha256', or make one with 'tls cert create'"
                .into()
        }
        e if is_self_signed(e) => {
            "is that of an authority, and not in ca_file; add it there, or make one with 'tls cert \
             create'"
                .into()
        }
        e if has_old_version(e) => {
            "has version 1, so an authority in ca_file must have signed it itself, with SHA-256 or \
             better; make one of version 3 with 'tls cert create'"
                .into()
        }
        other => format!("is not accepted ({other}); make another one with 'tls cert create'"),
    }
}

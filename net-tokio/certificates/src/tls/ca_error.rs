//! Why a CA cannot be used.

use sec1::der;
use tokio_rustls::rustls;
use x509_parser::{error::X509Error, nom, time::ASN1Time};

use super::TlsError;

/// Why a CA cannot be read, or cannot sign.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// The cluster has no CA yet.
    #[error("there is no authority")]
    Missing,
    /// The CA's certificates are not valid PEM. The string says what is wrong.
    #[error("the CA {0}")]
    CertificatePem(String),
    /// The CA's private key is not usable PEM. The string says what is wrong.
    #[error("the CA's key {0}")]
    KeyPem(String),
    /// A certificate cannot be parsed.
    #[error("a certificate is damaged ({0}); copy it again")]
    Damaged(nom::Err<X509Error>),
    /// The private key matches none of the certificates.
    #[error("the private key belongs to none of the CA's certificates")]
    KeyMismatch,
    /// The private key is of an unsupported type.
    #[error(
        "the CA's key cannot sign; use RSA with 2048 to 4096 bits, P-256, P-384, P-521 or \
         Ed25519"
    )]
    KeyType,
    /// The private key cannot be written as PKCS#8.
    #[error("{0}")]
    KeyEncoding(der::Error),
    /// The private key supports no known signature scheme.
    #[error("the CA's key cannot sign certificates")]
    NoScheme,
    /// The chain is longer than this limit.
    #[error("the CA's chain has more than {0} certificates")]
    ChainTooLong(usize),
    /// The certificate with this subject is not allowed to sign certificates.
    #[error(
        "the certificate of \"{0}\" is not that of a CA; it needs CA:TRUE in basicConstraints, \
         and keyCertSign if it has keyUsage"
    )]
    NotCa(String),
    /// A new CA with this subject is outside its validity period.
    #[error("the CA \"{0}\" is only valid from {1} to {2}; use one that is valid now")]
    NotValidNow(String, ASN1Time, ASN1Time),
    /// The CA of services has expired.
    #[error("the CA has expired; set another one with 'quorate connect ca set-config'")]
    Expired,
    /// The configured CA of agents is outside its validity period.
    #[error(
        "the authority in connect.ca_config has expired, or is not valid yet; replace it, or \
         correct the clock of this host"
    )]
    AgentCaNotValid,
    /// Clients would reject a certificate that this CA signs for the given name, for example
    /// because of the CA's name constraints.
    #[error("the CA cannot sign for names such as {0}; check its name constraints: {1}")]
    NameConstraints(String, Box<TlsError>),
    /// The key to certify is of an unsupported type.
    #[error("the public key is of a type that TLS does not accept")]
    PublicKeyType,
    /// The content of the new certificate is invalid.
    #[error(transparent)]
    Draft(#[from] rcgen::Error),
    /// The new certificate cannot be written as DER.
    #[error("cannot encode the certificate: {0}")]
    Encoding(der::Error),
    /// Signing has failed.
    #[error(transparent)]
    Signature(#[from] rustls::Error),
}

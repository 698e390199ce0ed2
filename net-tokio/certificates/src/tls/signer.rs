//! Signs certificates with the key of any CA that TLS accepts.
//!
//! `rcgen` only drafts the certificates, because it lacks P-521, and because it re-encodes the
//! issuer's name, which drops repeated attributes such as `DC=corp, DC=example`. This module copies
//! names and keys into the draft byte for byte, and then signs it.

use std::sync::Arc;

use rcgen::{
    CertificateParams, Issuer, KeyIdMethod, PKCS_ECDSA_P256_SHA256, PublicKeyData,
    SignatureAlgorithm,
};
use sec1::der::{self, Encode as _, Tag, asn1::AnyRef};
use sha2::{Digest as _, Sha256};
use tokio_rustls::rustls::{
    SignatureScheme,
    pki_types::{AlgorithmIdentifier, CertificateDer, alg_id},
    sign::SigningKey,
};
use x509_parser::{certificate::X509Certificate, extensions::ParsedExtension, prelude::FromDer};

use super::{
    CaError,
    keys::{certified, key_type, to_pkcs8},
    pem,
};

/// Most certificates in the chain of a CA. Verifiers give up on longer chains.
const MAX_CHAIN_CERTIFICATES: usize = 8;

const SCHEMES: [(SignatureScheme, AlgorithmIdentifier); 5] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, alg_id::ECDSA_SHA256),
    (SignatureScheme::ECDSA_NISTP384_SHA384, alg_id::ECDSA_SHA384),
    (SignatureScheme::ECDSA_NISTP521_SHA512, alg_id::ECDSA_SHA512),
    (SignatureScheme::ED25519, alg_id::ED25519),
    (SignatureScheme::RSA_PKCS1_SHA256, alg_id::RSA_PKCS1_SHA256),
];

/// Parses a certificate.
pub fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CaError> {
    let parsed = X509Certificate::from_der(der).map(|(_, parsed)| parsed);
    parsed.map_err(CaError::Damaged)
}

/// Whether two certificates in DER have the same subject and public key, as a root certificate and
/// its cross-certificate do.
pub fn is_same_ca(a: &[u8], b: &[u8]) -> bool {
    let (Ok(a), Ok(b)) = (parse(a), parse(b)) else { return false };
    a.subject().as_raw() == b.subject().as_raw() && a.public_key().raw == b.public_key().raw
}

pub(crate) fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    certificate.subject().as_raw() == certificate.issuer().as_raw()
}

/// The subject key identifier of a CA, which the certificates that it signs repeat.
pub(crate) fn key_id(ca: &X509Certificate<'_>) -> KeyIdMethod {
    let named = ca.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
        _ => None,
    });
    let hash = || Sha256::digest(ca.public_key().raw)[..20].to_vec();
    KeyIdMethod::PreSpecified(named.unwrap_or_else(hash))
}

/// A dummy key with which `rcgen` builds an unsigned certificate, into which the real key and
/// signature are put later. `rcgen` derives the default serial number from the wrapped bytes.
struct Placeholder<'a>(&'a [u8]);

impl PublicKeyData for Placeholder<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

impl rcgen::SigningKey for Placeholder<'_> {
    fn sign(&self, _: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(Vec::new())
    }
}

/// A CA's private key with its certificates.
pub struct CaSigner {
    /// The certificate of the key, then its issuers in order, then all others that were given.
    certificates: Vec<CertificateDer<'static>>,
    /// How many of the first `certificates` form the chain.
    chain_length: usize,
    key: Arc<dyn SigningKey>,
    /// The key as PKCS#8 in PEM, the only form that version 0.4 reads from the Raft log.
    key_pem: String,
}

impl CaSigner {
    /// Reads certificates in any order, and the private key of one of them.
    ///
    /// # Errors
    /// Fails if the PEM is invalid, the key is unsupported or matches no certificate, or the chain
    /// is too long.
    pub fn from_pem(certificates: &str, key: &str) -> Result<Self, CaError> {
        let mut all = pem::certificates(certificates)
            .map_err(|e| CaError::CertificatePem(pem::explain(certificates, &e)))?;
        let secret = pem::private_key(key).map_err(|e| CaError::KeyPem(pem::explain(key, &e)))?;
        all.iter().try_for_each(|der| parse(der).map(drop))?;
        let with_key = |(at, der): (usize, &CertificateDer<'static>)| {
            Some((at, certified(vec![der.clone()], &secret).ok()?.key))
        };
        let Some((at, key)) = all.iter().enumerate().find_map(with_key) else {
            let can_sign = |der: &CertificateDer<'_>| {
                let kind = parse(der).ok().and_then(|parsed| key_type(parsed.public_key().raw));
                kind.is_some_and(|(_, bits)| bits <= 4096)
            };
            return Err(match all.iter().all(can_sign) {
                true => CaError::KeyMismatch,
                false => CaError::KeyType,
            });
        };
        all[..=at].rotate_right(1);
        let chain_length = sort_chain(&mut all)?;
        let pkcs8 =
            to_pkcs8(&secret, parse(&all[0])?.public_key()).map_err(CaError::KeyEncoding)?;
        let key_pem = pem::encode("PRIVATE KEY", &pkcs8);
        Ok(Self { certificates: all, chain_length, key, key_pem })
    }

    /// The certificate of the key, followed by its issuers.
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.certificates[..self.chain_length]
    }

    /// All certificates and the private key, both in PEM, as they are stored in the Raft log.
    pub fn to_pem(&self) -> (String, String) {
        (pem::bundle(&self.certificates), self.key_pem.clone())
    }

    /// Signs a certificate for a public key (`SubjectPublicKeyInfo` in DER). Returns it in PEM.
    ///
    /// # Errors
    /// Fails if TLS does not accept the key's type, or if `params` are invalid.
    pub fn sign(&self, params: &CertificateParams, public_key: &[u8]) -> Result<String, CaError> {
        self.sign_as(params, public_key, None)
    }

    /// Like [`Self::sign`], but `subject`, in DER, replaces the subject in `params`.
    pub(crate) fn sign_as(
        &self,
        params: &CertificateParams,
        public_key: &[u8],
        subject: Option<&[u8]>,
    ) -> Result<String, CaError> {
        key_type(public_key).ok_or(CaError::PublicKeyType)?;
        let ca = parse(&self.certificates[0])?;
        let mut issuer = CertificateParams::default();
        issuer.key_identifier_method = key_id(&ca);
        let issuer = Issuer::new(issuer, Placeholder(&[]));
        let draft = params.signed_by(&Placeholder(public_key), &issuer)?;
        let (signer, algorithm) = SCHEMES
            .iter()
            .find_map(|(scheme, id)| Some((self.key.choose_scheme(&[*scheme])?, id)))
            .ok_or(CaError::NoScheme)?;
        let encoding = CaError::Encoding;
        let algorithm = AnyRef::new(Tag::Sequence, algorithm.as_ref()).map_err(encoding)?;
        let draft = parse(draft.der())?;
        let body = draft.tbs_certificate.as_ref();
        // Replace these fields of the draft's `TBSCertificate` (RFC 5280, 4.1): 2 is the signature
        // algorithm, 3 the issuer, 5 the subject and 6 the public key.
        let mut fields: Vec<AnyRef<'_>> = der::Decode::from_der(body).map_err(encoding)?;
        fields[2] = algorithm;
        for (at, bytes) in [(3, Some(ca.subject().as_raw())), (5, subject), (6, Some(public_key))] {
            if let Some(bytes) = bytes {
                fields[at] = AnyRef::try_from(bytes).map_err(encoding)?;
            }
        }
        let body = fields.to_der().map_err(encoding)?;
        // A DER bit string begins with the number of its unused bits, here zero.
        let signature = [vec![0], signer.sign(&body)?].concat();
        let signature = AnyRef::new(Tag::BitString, &signature).map_err(encoding)?;
        let whole = vec![AnyRef::try_from(&body[..]).map_err(encoding)?, algorithm, signature];
        Ok(pem::encode("CERTIFICATE", &whole.to_der().map_err(encoding)?))
    }
}

/// Moves the issuers of the first certificate behind it, in order. Returns the length of the chain.
fn sort_chain(all: &mut [CertificateDer<'static>]) -> Result<usize, CaError> {
    for length in 1..=MAX_CHAIN_CERTIFICATES {
        let last = parse(&all[length - 1])?;
        if is_self_issued(&last) {
            return Ok(length);
        }
        let is_issuer = |der: &CertificateDer<'_>| {
            parse(der).is_ok_and(|next| next.subject().as_raw() == last.issuer().as_raw())
        };
        let next = all[length..].iter().position(is_issuer);
        let Some(next) = next else { return Ok(length) };
        all[length..=length + next].rotate_right(1);
    }
    Err(CaError::ChainTooLong(MAX_CHAIN_CERTIFICATES))
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, DnType, IsCa, KeyPair};

    use super::*;

    /// A signer with a chain of a root CA and intermediate CAs. It has the key of the last CA.
    fn chain(length: usize) -> Result<CaSigner, CaError> {
        let mut all = String::new();
        let mut secret = String::new();
        let mut issuer = None;
        for n in 0..length {
            let mut params = CertificateParams::default();
            let key = KeyPair::generate().unwrap();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, format!("CA {n}"));
            let certificate = match &issuer {
                Some(issuer) => params.signed_by(&key, issuer),
                None => params.self_signed(&key),
            };
            all += &certificate.unwrap().pem();
            secret = key.serialize_pem();
            issuer = Some(Issuer::new(params, key));
        }
        CaSigner::from_pem(&all, &secret)
    }

    #[test]
    fn a_chain_has_up_to_8_certificates() {
        assert_eq!(chain(8).unwrap().chain().len(), 8);
        assert_eq!(
            chain(9).err().unwrap().to_string(),
            "the CA's chain has more than 8 certificates"
        );
    }
}

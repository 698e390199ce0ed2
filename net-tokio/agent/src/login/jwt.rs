//! JSON Web Tokens: their parts, and public keys that check them.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use quorate_certificates::tls::verify_es512;
use ring::signature::{
    self, EcdsaVerificationAlgorithm, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde_json::Value;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, SubjectPublicKeyInfoDer, pem::PemObject as _,
};
use x509_parser::{
    prelude::{FromDer, X509Certificate},
    public_key::PublicKey,
    x509::SubjectPublicKeyInfo,
};

/// Maximum size of a token.
const MAX_TOKEN_BYTES: usize = 64 << 10;

/// Why a token or a public key cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum JwtError {
    /// The token is longer than `MAX_TOKEN_BYTES`.
    #[error("it has more than {MAX_TOKEN_BYTES} bytes")]
    TooLong,
    /// The token does not consist of header, claims and signature.
    #[error("compact JWS format must have three parts")]
    NotCompact,
    /// The header, the claims or the signature is not valid Base64.
    #[error("a part of it is no Base64")]
    Base64,
    /// The header is no JSON.
    #[error(transparent)]
    Header(serde_json::Error),
    /// The header lists mandatory extensions in `crit`, and none is supported.
    #[error("it uses extensions that are unknown here")]
    CriticalExtension,
    /// The header lacks `alg`.
    #[error("it names no algorithm")]
    NoAlgorithm,
    /// The claims are no JSON.
    #[error("failed to unmarshal claims: {0}")]
    Claims(serde_json::Error),
    /// The PEM text has no usable key.
    #[error("data does not contain any valid RSA, ECDSA, or ED25519 public keys")]
    NoPublicKey,
}

/// A parsed JWT whose signature has not been verified yet.
#[derive(Debug)]
pub struct Signed<'a> {
    pub(super) algorithm: String,
    /// The ID of the signing key, from the header's `kid`.
    key: Option<String>,
    message: &'a str,
    claims: Vec<u8>,
    signature: Vec<u8>,
}

/// A public key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Key {
    id: Option<String>,
    content: KeyMaterial,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum KeyMaterial {
    /// Modulus and exponent.
    Rsa(Vec<u8>, Vec<u8>),
    /// An ECDSA public key. The length of the point identifies the curve.
    Point(Vec<u8>),
    Ed25519(Vec<u8>),
}

fn decode(part: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(part.trim_end_matches('=')).ok()
}

/// Strips the leading zeros of a big-endian number.
fn number(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().copied().skip_while(|byte| *byte == 0).collect()
}

fn rsa(algorithm: &str) -> Option<&'static RsaParameters> {
    Some(match algorithm {
        "RS256" => &signature::RSA_PKCS1_2048_8192_SHA256,
        "RS384" => &signature::RSA_PKCS1_2048_8192_SHA384,
        "RS512" => &signature::RSA_PKCS1_2048_8192_SHA512,
        "PS256" => &signature::RSA_PSS_2048_8192_SHA256,
        "PS384" => &signature::RSA_PSS_2048_8192_SHA384,
        "PS512" => &signature::RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}

/// Verifies an ECDSA signature with the public key `point`. The length of the point identifies the
/// curve, which must match the algorithm.
fn is_by_point(algorithm: &str, point: &[u8], message: &[u8], signature: &[u8]) -> bool {
    let algorithm: &EcdsaVerificationAlgorithm = match (algorithm, point.len()) {
        ("ES256", 65) => &signature::ECDSA_P256_SHA256_FIXED,
        ("ES384", 97) => &signature::ECDSA_P384_SHA384_FIXED,
        ("ES512", 133) => return verify_es512(point, message, signature),
        _ => return false,
    };
    UnparsedPublicKey::new(algorithm, point).verify(message, signature).is_ok()
}

impl<'a> Signed<'a> {
    /// Splits a JWT into header, claims and signature, without verifying it.
    ///
    /// # Errors
    /// Fails if the token is too long, is not a compact JWS, or has an unsupported header.
    pub fn parse(token: &'a str) -> Result<Self, JwtError> {
        let token = token.trim();
        if token.len() > MAX_TOKEN_BYTES {
            return Err(JwtError::TooLong);
        }
        let parts: Vec<&str> = token.split('.').collect();
        let [head, claims, signature] = parts[..] else {
            return Err(JwtError::NotCompact);
        };
        let message = &token[..head.len() + 1 + claims.len()];
        let part = |text| decode(text).ok_or(JwtError::Base64);
        let head: Value = serde_json::from_slice(&part(head)?).map_err(JwtError::Header)?;
        // `crit` lists extensions that a verifier must understand, and none is supported here.
        if head.get("crit").is_some() {
            return Err(JwtError::CriticalExtension);
        }
        let algorithm = head["alg"].as_str().ok_or(JwtError::NoAlgorithm)?.to_owned();
        let key = head["kid"].as_str().map(str::to_owned);
        Ok(Self { algorithm, key, message, claims: part(claims)?, signature: part(signature)? })
    }

    /// The claims, if one of these keys has signed them. `None`: none of them has.
    pub(super) fn verify(&self, keys: &[Key]) -> Option<Result<Value, JwtError>> {
        let is_named = |key: &&Key| key.id.is_none() || self.key.is_none() || key.id == self.key;
        keys.iter().filter(is_named).find(|key| self.is_by(key))?;
        Some(serde_json::from_slice(&self.claims).map_err(JwtError::Claims))
    }

    /// Whether `key` has signed this token. The algorithm must match the key's type, so that a
    /// public key is never used as an HMAC secret.
    pub fn is_by(&self, key: &Key) -> bool {
        let message = self.message.as_bytes();
        let signature = &self.signature;
        match &key.content {
            KeyMaterial::Rsa(n, e) => rsa(&self.algorithm).is_some_and(|parameters| {
                RsaPublicKeyComponents { n, e }.verify(parameters, message, signature).is_ok()
            }),
            KeyMaterial::Point(point) => is_by_point(&self.algorithm, point, message, signature),
            KeyMaterial::Ed25519(bytes) => {
                let key = UnparsedPublicKey::new(&signature::ED25519, bytes);
                self.algorithm == "EdDSA" && key.verify(message, signature).is_ok()
            }
        }
    }
}

impl Key {
    /// Parses a key of a JWKS. Returns `None` if the key cannot verify token signatures.
    pub fn from_jwk(jwk: &Value) -> Option<Self> {
        if jwk["use"].as_str().is_some_and(|purpose| purpose != "sig") {
            return None;
        }
        let part = |name: &str| decode(jwk[name].as_str()?);
        let content = match (jwk["kty"].as_str()?, jwk["crv"].as_str().unwrap_or_default()) {
            ("RSA", _) => KeyMaterial::Rsa(number(&part("n")?), number(&part("e")?)),
            ("EC", "P-256" | "P-384" | "P-521") => {
                KeyMaterial::Point([vec![4], part("x")?, part("y")?].concat())
            }
            ("OKP", "Ed25519") => KeyMaterial::Ed25519(part("x")?),
            _ => return None,
        };
        Some(Self { id: jwk["kid"].as_str().map(str::to_owned), content })
    }

    /// Parses a public key from PEM, which holds either the key itself or a certificate.
    ///
    /// # Errors
    /// Fails if `pem` contains no supported RSA, ECDSA or Ed25519 public key.
    pub(super) fn from_pem(pem: &str) -> Result<Self, JwtError> {
        let pem = pem.as_bytes();
        let content = match SubjectPublicKeyInfoDer::from_pem_slice(pem) {
            Ok(der) => {
                SubjectPublicKeyInfo::from_der(&der).ok().and_then(|(_, info)| content(&info))
            }
            Err(_) => CertificateDer::from_pem_slice(pem).ok().and_then(|der| {
                let (_, certificate) = X509Certificate::from_der(&der).ok()?;
                content(certificate.public_key())
            }),
        };
        let content = content.ok_or(JwtError::NoPublicKey)?;
        Ok(Self { id: None, content })
    }
}

fn content(info: &SubjectPublicKeyInfo<'_>) -> Option<KeyMaterial> {
    match info.parsed().ok()? {
        PublicKey::RSA(key) => Some(KeyMaterial::Rsa(number(key.modulus), number(key.exponent))),
        PublicKey::EC(point) if matches!(point.data().len(), 65 | 97 | 133) => {
            Some(KeyMaterial::Point(point.data().to_vec()))
        }
        // 1.3.101.112 is the object identifier of Ed25519.
        PublicKey::Unknown(bytes) if info.algorithm.algorithm.to_string() == "1.3.101.112" => {
            Some(KeyMaterial::Ed25519(bytes.to_vec()))
        }
        _ => None,
    }
}

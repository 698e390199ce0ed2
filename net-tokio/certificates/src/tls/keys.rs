//! Keys and signatures. This module fills two gaps of `ring`: it has no P-521, and it rejects
//! elliptic-curve private keys that omit the public key, as Java and others write them.

use std::sync::{Arc, LazyLock};

use p521::{
    SecretKey,
    ecdsa::{Signature, SigningKey as Secret, VerifyingKey, signature::Signer as _},
    elliptic_curve::zeroize::Zeroizing,
    pkcs8::{PrivateKeyInfoRef, der::Decode},
};
use sec1::{
    EcParameters, EcPrivateKey,
    der::{self, Encode, Tag, asn1::AnyRef},
};
use sha2::{Digest, Sha256, Sha384, Sha512};
use tokio_rustls::rustls::{
    Error, InconsistentKeys, SignatureAlgorithm, SignatureScheme,
    crypto::{
        CryptoProvider, WebPkiSupportedAlgorithms,
        ring::{self, sign::any_supported_type},
    },
    pki_types::{
        AlgorithmIdentifier, CertificateDer, InvalidSignature, PrivateKeyDer,
        SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, alg_id,
    },
    sign::{CertifiedKey, Signer, SigningKey, public_key_to_spki},
};
use x509_parser::{
    certificate::X509Certificate, prelude::FromDer, public_key::PublicKey,
    x509::SubjectPublicKeyInfo,
};

use super::direct::is_signed;

/// Size of a scalar or a coordinate on the curve P-521, in bytes.
const P521_BYTES: usize = 66;

/// The rustls crypto provider: that of `ring`, with support for P-521 added.
pub fn provider() -> CryptoProvider {
    static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(with_p521);
    #[allow(deprecated, reason = "clients of today need no post-quantum algorithms")]
    let known = ring::default_provider();
    CryptoProvider { signature_verification_algorithms: *ALGORITHMS, ..known }
}

fn with_p521() -> WebPkiSupportedAlgorithms {
    type Algorithm = &'static dyn SignatureVerificationAlgorithm;
    static NEW: [P521; 3] = [
        P521 { id: alg_id::ECDSA_SHA256, hash: |message| Sha256::digest(message).to_vec() },
        P521 { id: alg_id::ECDSA_SHA384, hash: |message| Sha384::digest(message).to_vec() },
        P521 { id: alg_id::ECDSA_SHA512, hash: |message| Sha512::digest(message).to_vec() },
    ];
    let new: [Algorithm; 3] = [&NEW[0], &NEW[1], &NEW[2]];
    #[allow(deprecated, reason = "as above")]
    let known = ring::default_provider().signature_verification_algorithms;
    // In TLS 1.2, an ECDSA scheme fixes only the hash and not the curve, so the schemes named after
    // P-256 and P-384 must accept P-521 keys too.
    let mut mapping: Vec<(SignatureScheme, &'static [Algorithm])> = Vec::new();
    for &(scheme, all) in known.mapping {
        let more: &[Algorithm] = match scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => &[new[0]],
            SignatureScheme::ECDSA_NISTP384_SHA384 => &[new[1]],
            _ => &[],
        };
        mapping.push((scheme, [all, more].concat().leak()));
    }
    mapping.push((SignatureScheme::ECDSA_NISTP521_SHA512, Vec::leak(vec![new[2]])));
    WebPkiSupportedAlgorithms { all: [known.all, &new].concat().leak(), mapping: mapping.leak() }
}

/// Verifies ECDSA signatures on the curve P-521 with one hash function.
#[derive(Debug)]
struct P521 {
    id: AlgorithmIdentifier,
    hash: fn(&[u8]) -> Vec<u8>,
}

impl SignatureVerificationAlgorithm for P521 {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let signature = Signature::from_der(signature).map_err(|_| InvalidSignature)?;
        verify(key, &(self.hash)(message), &signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        alg_id::ECDSA_P521
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.id
    }
}

fn verify(key: &[u8], hash: &[u8], signature: &Signature) -> Result<(), InvalidSignature> {
    use p521::ecdsa::signature::hazmat::PrehashVerifier;
    let key = VerifyingKey::from_sec1_bytes(key).map_err(|_| InvalidSignature)?;
    key.verify_prehash(hash, signature).map_err(|_| InvalidSignature)
}

/// Verifies a JOSE ES512 signature, which is `r` and `s` concatenated. `key` is a P-521 point in
/// SEC1 encoding.
pub fn verify_es512(key: &[u8], message: &[u8], signature: &[u8]) -> bool {
    let signature = Signature::from_slice(signature);
    signature.is_ok_and(|signature| verify(key, &Sha512::digest(message), &signature).is_ok())
}

/// Signs with a key on the curve P-521.
#[derive(Clone)]
struct P521Key(Arc<Secret>);

// The `Debug` output omits the private key.
store::shows!(P521Key {});

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let is_offered = offered.contains(&self.scheme());
        is_offered.then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let point = self.0.verifying_key().to_sec1_point(false);
        Some(public_key_to_spki(&alg_id::ECDSA_P521, point.as_bytes()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: Signature = self.0.sign(message);
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP521_SHA512
    }
}

/// Pairs a certificate chain with the private key of its first certificate.
///
/// # Errors
/// Fails if the key is unusable, or belongs to another certificate.
pub(super) fn certified(
    chain: Vec<CertificateDer<'static>>,
    key: &PrivateKeyDer<'_>,
) -> Result<CertifiedKey, Error> {
    let mismatch = || Error::InconsistentKeys(InconsistentKeys::KeyMismatch);
    let own = chain.first().ok_or(Error::NoCertificatesPresented)?;
    let parsed = X509Certificate::from_der(own);
    let (_, own) = parsed.map_err(|e| Error::General(format!("the certificate: {e}")))?;
    let public = own.public_key();
    let signing = any_supported_type(key).or_else(|e| match scalar(key) {
        None => Err(e),
        Some(scalar) => on_curve(&scalar, &public.subject_public_key.data).ok_or_else(mismatch),
    })?;
    if signing.public_key().is_some_and(|known| known[..] != *public.raw) {
        return Err(mismatch());
    }
    Ok(CertifiedKey::new(chain, signing))
}

/// The type of a public key (`SubjectPublicKeyInfo` in DER), as Consul names it, and its size in
/// bits. `None`: TLS does not accept it.
pub fn key_type(public_key: &[u8]) -> Option<(&'static str, u32)> {
    let (_, info) = SubjectPublicKeyInfo::from_der(public_key).ok()?;
    let bytes = &info.subject_public_key.data;
    let is = |id: AlgorithmIdentifier| public_key_to_spki(&id, bytes)[..] == *public_key;
    if is(alg_id::RSA_ENCRYPTION) {
        let PublicKey::RSA(key) = info.parsed().ok()? else { return None };
        let modulus = &key.modulus[key.modulus.iter().position(|byte| *byte != 0)?..];
        let bits = u32::try_from(modulus.len() * 8).ok()? - modulus[0].leading_zeros();
        return (2048..=8192).contains(&bits).then_some(("rsa", bits));
    }
    let curves = [
        (alg_id::ECDSA_P256, 65, ("ec", 256)),
        (alg_id::ECDSA_P384, 97, ("ec", 384)),
        (alg_id::ECDSA_P521, 133, ("ec", 521)),
        (alg_id::ED25519, 32, ("ed25519", 256)),
    ];
    let found = curves.into_iter().find(|(id, length, _)| bytes.len() == *length && is(*id));
    found.map(|(.., kind)| kind)
}

/// Whether the owner of a key has signed a message with an algorithm that TLS accepts.
pub fn is_signed_by(key: &SubjectPublicKeyInfo<'_>, message: &[u8], signature: &[u8]) -> bool {
    is_signed(provider().signature_verification_algorithms.all, key, message, signature)
}

/// A private key as PKCS#8 (RFC 5208), with the public half that `ring` requires.
pub(super) fn to_pkcs8(
    key: &PrivateKeyDer<'_>,
    public: &SubjectPublicKeyInfo<'_>,
) -> der::Result<Zeroizing<Vec<u8>>> {
    let point = &public.subject_public_key.data[..];
    let inner = Zeroizing::new(match (key, scalar(key)) {
        (_, Some(scalar)) => {
            let private_key = &padded(&scalar, point.len() / 2);
            EcPrivateKey { private_key, parameters: None, public_key: Some(point) }.to_der()?
        }
        (PrivateKeyDer::Pkcs1(_), _) => key.secret_der().to_vec(),
        _ => return Ok(Zeroizing::new(key.secret_der().to_vec())),
    });
    let parts: Vec<AnyRef<'_>> = Decode::from_der(public.raw)?;
    let version = AnyRef::new(Tag::Integer, &[0])?;
    vec![version, parts[0], AnyRef::new(Tag::OctetString, &inner)?].to_der().map(Zeroizing::new)
}

/// Pads a private scalar to `size` bytes, because some programs omit or add leading zeros.
fn padded(scalar: &[u8], size: usize) -> Zeroizing<Vec<u8>> {
    let digits = &scalar[scalar.iter().take_while(|byte| **byte == 0).count()..];
    let mut whole = Zeroizing::new(vec![0; size.saturating_sub(digits.len())]);
    whole.extend_from_slice(digits);
    whole
}

/// The private scalar of an elliptic-curve key.
fn scalar(key: &PrivateKeyDer<'_>) -> Option<Zeroizing<Vec<u8>>> {
    let sec1 = match key {
        PrivateKeyDer::Sec1(der) => der.secret_sec1_der(),
        PrivateKeyDer::Pkcs8(der) => {
            PrivateKeyInfoRef::from_der(der.secret_pkcs8_der()).ok()?.private_key.as_bytes()
        }
        _ => return None,
    };
    Some(Zeroizing::new(EcPrivateKey::from_der(sec1).ok()?.private_key.to_vec()))
}

/// Builds a signing key from a private scalar and its public point. Returns `None` if they do not
/// form a key on a supported curve.
fn on_curve(scalar: &[u8], point: &[u8]) -> Option<Arc<dyn SigningKey>> {
    // The point's length identifies the curve: it is one format byte and two coordinates.
    let size = point.len() / 2;
    let whole = padded(scalar, size);
    if size == P521_BYTES {
        let secret = SecretKey::from_slice(&whole).ok()?;
        return Some(Arc::new(P521Key(Arc::new(secret.into()))));
    }
    let curve = match size {
        32 => "1.2.840.10045.3.1.7",
        48 => "1.3.132.0.34",
        _ => return None,
    };
    let parameters = Some(EcParameters::NamedCurve(curve.parse().ok()?));
    let key = EcPrivateKey { private_key: &whole, parameters, public_key: Some(point) };
    let der = PrivateKeyDer::Sec1(key.to_der().ok()?.into());
    any_supported_type(&der).ok()
}

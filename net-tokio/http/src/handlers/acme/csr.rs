//! Checks certificate signing requests (RFC 2986, RFC 8555 section 7.4).

use std::collections::BTreeSet;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use quorate_certificates::tls::{is_signed_by, key_type};
use serde_json::json;
use store::authority::AccountKey;
use x509_parser::{
    certification_request::X509CertificationRequest,
    extensions::{GeneralName, ParsedExtension},
    prelude::FromDer,
    public_key::PublicKey,
    x509::SubjectPublicKeyInfo,
};

use super::message::{KEY_TYPES, Problem};

/// Converts a certificate's public key to a JWK, for comparison with account keys. `None` if TLS
/// does not accept the key's type.
pub(super) fn as_account_key(info: &SubjectPublicKeyInfo<'_>) -> Option<AccountKey> {
    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let bytes = &info.subject_public_key.data[..];
    AccountKey::new(&match key_type(info.raw)? {
        ("rsa", _) => {
            let PublicKey::RSA(key) = info.parsed().ok()? else { return None };
            let modulus = key.modulus.strip_prefix(&[0]).unwrap_or(key.modulus);
            json!({ "kty": "RSA", "n": encode(modulus), "e": encode(key.exponent) })
        }
        ("ec", bits) => {
            let (x, y) = bytes[1..].split_at(bytes.len() / 2);
            json!({ "kty": "EC", "crv": format!("P-{bits}"), "x": encode(x), "y": encode(y) })
        }
        _ => json!({ "kty": "OKP", "crv": "Ed25519", "x": encode(bytes) }),
    })
}

/// Verifies a CSR, and returns its public key in DER and as a JWK. The CSR has to be for exactly
/// `names`, which are in lower case.
pub(super) fn public_key(csr: &[u8], names: &[String]) -> Result<(Vec<u8>, AccountKey), Problem> {
    let wrong = |what: &str| Problem::new("badCSR", what);
    let (_, csr) = X509CertificationRequest::from_der(csr)
        .map_err(|_| wrong("'csr' is no certificate signing request in DER and base64url"))?;
    let info = &csr.certification_request_info;
    let key = as_account_key(&info.subject_pki);
    let key = key.ok_or_else(|| wrong(&format!("the CSR's key must be {KEY_TYPES}")))?;
    if !is_signed_by(&info.subject_pki, info.raw, &csr.signature_value.data) {
        return Err(wrong("the CSR's signature is wrong or unsupported; sign it with SHA-256"));
    }
    // Ignore a common name without a dot, such as "Web server", because it is no DNS name.
    let common = info.subject.iter_common_name().filter_map(|name| name.as_str().ok());
    let mut wanted: Vec<&str> = common.filter(|name| name.contains('.')).collect();
    for extension in csr.requested_extensions().into_iter().flatten() {
        match extension {
            ParsedExtension::SubjectAlternativeName(all) => {
                for name in &all.general_names {
                    let GeneralName::DNSName(name) = name else {
                        return Err(wrong(&format!("the CSR has {name}, which is no DNS name")));
                    };
                    wanted.push(name);
                }
            }
            ParsedExtension::BasicConstraints(constraints) if constraints.ca => {
                return Err(wrong("the CSR asks for the certificate of a CA"));
            }
            _ => {}
        }
    }
    let wanted: BTreeSet<String> = wanted.into_iter().map(str::to_ascii_lowercase).collect();
    match wanted.symmetric_difference(&names.iter().cloned().collect()).next() {
        Some(name) => Err(wrong(&format!("{name:?} is not in both the CSR and the order"))),
        None => Ok((info.subject_pki.raw.to_vec(), key)),
    }
}

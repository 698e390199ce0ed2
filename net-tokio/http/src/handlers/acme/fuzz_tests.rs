//! Fuzzing of signed requests, orders and CSRs.

use std::sync::LazyLock;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use quorate_certificates::{
    fuzzing::{Parser, fixed_key, mentions, outline, signed_der},
    tls::{key_type, new_key},
};
use rcgen::{CertificateParams, DnType, KeyPair, PublicKeyData as _, SigningKey as _};
use ring::hmac;
use serde_json::{Value, json};
use store::authority::AccountKey;
use x509_parser::{
    certification_request::X509CertificationRequest, prelude::FromDer, x509::SubjectPublicKeyInfo,
};

use super::{csr, issuance::names_in, message::SignedRequest};

/// The fuzz targets for input from ACME clients.
pub const ACME: [Parser; 4] = [
    Parser { check: body, seeds: || contents().iter().filter_map(|c| sign(c)).collect() },
    Parser { check: content, seeds: contents },
    Parser { check: request, seeds: || vec![csr_of(&new_key().expect("a key"))] },
    Parser { check: request_info, seeds: || vec![info_of(&csr_of(&KEY))] },
];

const NAME: &str = "web.service.consul";
const SECRET: &[u8] = b"secret";

static KEY: LazyLock<KeyPair> = LazyLock::new(|| fixed_key(1));
static ACCOUNT: LazyLock<AccountKey> = LazyLock::new(|| account(&KEY));
/// A key that signs nothing, so no request may verify with it.
static STRANGER: LazyLock<AccountKey> = LazyLock::new(|| account(&fixed_key(2)));

fn account(key: &KeyPair) -> AccountKey {
    let der = key.subject_public_key_info();
    csr::as_account_key(&SubjectPublicKeyInfo::from_der(&der).expect("DER").1).expect("a key")
}

/// Seed inputs. Each is a protected JWS header and a payload, separated by a line break.
fn contents() -> Vec<Vec<u8>> {
    let own = Value::from(ACCOUNT.clone());
    let url = "http://localhost/acme/new-account";
    let p256 = Value::from(account(&new_key().expect("a key")));
    let rsa = json!({"kty": "RSA", "n": URL_SAFE_NO_PAD.encode([0xff; 256]), "e": "AQAB"});
    let order = json!({"identifiers": [{"type": "dns", "value": NAME}]});
    let all = [
        (json!({"alg": "EdDSA", "jwk": own, "nonce": "n", "url": url}), json!({})),
        (json!({"alg": "ES256", "jwk": p256, "url": url}), json!({})),
        (json!({"alg": "RS256", "jwk": rsa, "url": url}), json!({})),
        (json!({"alg": "EdDSA", "kid": "a", "nonce": "n", "url": url}), order),
        (json!({"alg": "HS256", "kid": "a", "url": url}), own),
    ];
    all.map(|(header, payload)| format!("{header}\n{payload}").into()).into()
}

fn split(content: &[u8]) -> Option<(Value, &[u8], &[u8])> {
    let (header, payload) = content.split_at(content.iter().position(|byte| *byte == b'\n')?);
    Some((serde_json::from_slice(header).unwrap_or_default(), header, &payload[1..]))
}

/// Builds a request signed with the account's key, or with the HMAC secret if the header names
/// HS256.
fn sign(content: &[u8]) -> Option<Vec<u8>> {
    let (json, header, payload) = split(content)?;
    let [protected, payload] = [header, payload].map(|part| URL_SAFE_NO_PAD.encode(part));
    let message = format!("{protected}.{payload}").into_bytes();
    let signature = match json["alg"] == "HS256" {
        true => hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET), &message).as_ref().to_vec(),
        false => KEY.sign(&message).expect("a signature"),
    };
    let signature = URL_SAFE_NO_PAD.encode(signature);
    let parts = json!({"protected": protected, "payload": payload, "signature": signature});
    Some(parts.to_string().into())
}

/// Fuzzes a whole request body, which must never verify with a key that has signed nothing.
fn body(data: &[u8]) -> bool {
    let Ok(signed) = SignedRequest::parse(data) else { return false };
    assert!(signed.check(&STRANGER).is_err() && !signed.is_by_secret(b"unused"));
    if let Ok(key) = signed.own_key() {
        assert!(signed.kid.is_none(), "it has both a key and an account");
        assert_eq!(AccountKey::new(&key.clone().into()), Some(key));
    }
    signed.payload().is_ok()
}

/// Fuzzes a correctly signed header and payload. The signature must verify only if the header names
/// the right algorithm.
fn content(data: &[u8]) -> bool {
    let Some(((header, _, payload), body)) = split(data).zip(sign(data)) else { return false };
    let Ok(signed) = SignedRequest::parse(&body) else { return false };
    assert_eq!(signed.check(&ACCOUNT).is_ok(), header["alg"] == "EdDSA");
    assert_eq!(signed.is_by_secret(SECRET), header["alg"] == "HS256");
    if let Ok(key) = signed.own_key() {
        assert_eq!(key, *ACCOUNT, "one key is taken for two accounts");
    }
    let Ok(read) = signed.payload() else { return false };
    assert_eq!(read, serde_json::from_slice::<Value>(payload).unwrap_or_default());
    if let Ok(names) = names_in(&read) {
        CertificateParams::new(names).expect("names that a certificate can have");
    }
    true
}

fn csr_of(key: &KeyPair) -> Vec<u8> {
    let mut params = CertificateParams::new([NAME.to_owned()]).expect("a name");
    params.distinguished_name.push(DnType::CommonName, NAME);
    params.is_ca = rcgen::IsCa::ExplicitNoCa;
    params.serialize_request(key).expect("a CSR").der().to_vec()
}

fn info_of(csr: &[u8]) -> Vec<u8> {
    outline(X509CertificationRequest::from_der(csr).expect("DER").1.certification_request_info.raw)
}

/// The public key of a CSR that is accepted for [`NAME`]. Asserts that the key's type is supported.
fn requested_key(der: &[u8]) -> Option<Vec<u8>> {
    let (key, _) = csr::public_key(der, &[NAME.to_owned()]).ok()?;
    assert!(mentions(der, NAME), "accepted without the name of the order");
    assert!(key_type(&key).is_some());
    Some(key)
}

/// Fuzzes a whole CSR, including its signature.
fn request(data: &[u8]) -> bool {
    requested_key(data).is_some()
}

/// Fuzzes the content of a CSR, which is signed first so that it passes the signature check.
fn request_info(data: &[u8]) -> bool {
    let Some(key) = requested_key(&signed_der(data, &KEY)) else { return false };
    assert_eq!(key, KEY.subject_public_key_info(), "accepted for a key that has not signed it");
    true
}

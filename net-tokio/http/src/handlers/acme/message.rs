//! The signed requests of ACME (RFC 7515, RFC 8555 section 6), and its errors.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use hyper::StatusCode;
use quorate_agent::servers::{
    StoreError,
    login::{Jwk, Jws},
};
use ring::hmac;
use serde_json::Value;
use store::authority::AccountKey;

/// The algorithms with which clients can sign.
pub(super) const ALGORITHMS: [&str; 10] =
    ["ES256", "ES384", "ES512", "EdDSA", "RS256", "RS384", "RS512", "PS256", "PS384", "PS512"];
/// Maximum length of an error's text, which is limited because it can quote the request.
const MAX_DETAIL_CHARS: usize = 1000;

/// What is wrong with a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Problem {
    /// The name of the error in RFC 8555.
    pub(super) kind: &'static str,
    pub(super) what: String,
    pub(super) status: StatusCode,
    /// The header `Location`.
    pub(super) location: Option<String>,
}

impl Problem {
    pub(super) fn new(kind: &'static str, what: &str) -> Self {
        let status = match kind {
            "unauthorized" | "externalAccountRequired" | "orderNotReady" | "rejectedIdentifier" => {
                StatusCode::FORBIDDEN
            }
            "rateLimited" => StatusCode::TOO_MANY_REQUESTS,
            "serverInternal" => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::BAD_REQUEST,
        };
        Self { kind, what: what.chars().take(MAX_DETAIL_CHARS).collect(), status, location: None }
    }

    pub(super) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }
}

impl From<StoreError> for Problem {
    fn from(e: StoreError) -> Self {
        Self::new("serverInternal", &e.to_string())
    }
}

pub(super) struct SignedRequest {
    /// The JWS in compact form: `header.payload.signature`.
    token: String,
    algorithm: String,
    pub(super) nonce: Option<String>,
    pub(super) url: String,
    /// The URL of the signing account, or the key ID of an external account binding.
    pub(super) kid: Option<String>,
    /// The signing key, if the request names no account.
    jwk: Option<Value>,
}

pub(super) fn malformed(what: &str) -> Problem {
    Problem::new("malformed", what)
}

pub(super) fn decode(text: &str) -> Result<Vec<u8>, Problem> {
    let wrong = |_| malformed("a part of the request is not in base64url without padding");
    URL_SAFE_NO_PAD.decode(text).map_err(wrong)
}

impl SignedRequest {
    pub(super) fn parse(body: &[u8]) -> Result<Self, Problem> {
        let parts = serde_json::from_slice(body);
        Self::of(&parts.map_err(|e| malformed(&format!("the request is no JSON: {e}")))?)
    }

    pub(super) fn of(parts: &Value) -> Result<Self, Problem> {
        if parts.get("header").or(parts.get("signatures")).is_some() {
            return Err(malformed("the request needs one signature, and only a protected header"));
        }
        let part = |name: &str| -> Result<_, Problem> {
            let text = parts[name].as_str();
            let text = text.ok_or_else(|| malformed(&format!("the request has no {name:?}")))?;
            Ok((text, decode(text)?))
        };
        let (head, json) = part("protected")?;
        let payload = part("payload")?.0;
        let signature = part("signature")?.0;
        let json: Value = serde_json::from_slice(&json)
            .map_err(|e| malformed(&format!("'protected' is no JSON: {e}")))?;
        if json.get("crit").or(json.get("b64")).is_some() {
            return Err(malformed("extensions of JWS ('crit', 'b64') are not allowed"));
        }
        let text = |name: &str| json[name].as_str().filter(|t| !t.is_empty()).map(str::to_owned);
        let kid = text("kid");
        let jwk = json.get("jwk").filter(|jwk| !jwk.is_null()).cloned();
        if kid.is_some() == jwk.is_some() {
            return Err(malformed("the protected header needs either 'jwk' or 'kid'"));
        }
        Ok(Self {
            token: format!("{head}.{payload}.{signature}"),
            algorithm: text("alg").unwrap_or_default(),
            nonce: text("nonce"),
            url: text("url").ok_or_else(|| malformed("the protected header has no 'url'"))?,
            kid,
            jwk,
        })
    }

    /// Verifies the request's signature with `key`.
    pub(super) fn check(&self, key: &AccountKey) -> Result<(), Problem> {
        self.check_algorithm()?;
        let key = Jwk::from_jwk(&key.clone().into()).ok_or_else(bad_key)?;
        let signed = Jws::parse(&self.token).map_err(|e| malformed(&e.to_string()))?;
        if signed.is_by(&key) { Ok(()) } else { Err(malformed("the signature is wrong")) }
    }

    fn check_algorithm(&self) -> Result<(), Problem> {
        if ALGORITHMS.contains(&self.algorithm.as_str()) {
            return Ok(());
        }
        let what = format!("'alg' must be one of {}", ALGORITHMS.join(", "));
        Err(Problem::new("badSignatureAlgorithm", &what))
    }

    /// Returns the key in the request's `jwk` header, after verifying the signature with it.
    pub(super) fn own_key(&self) -> Result<AccountKey, Problem> {
        let jwk = self.jwk.as_ref().ok_or_else(|| malformed("this request needs 'jwk'"))?;
        self.check_algorithm()?;
        let has_size = |name: &str, sizes: std::ops::RangeInclusive<usize>| {
            let bytes = decode(jwk[name].as_str().unwrap_or_default());
            bytes.is_ok_and(|bytes| sizes.contains(&bytes.len()))
        };
        let is_sound = match jwk["crv"].as_str() {
            Some("P-256") => has_size("x", 32..=32) && has_size("y", 32..=32),
            Some("P-384") => has_size("x", 48..=48) && has_size("y", 48..=48),
            Some("P-521") => has_size("x", 66..=66) && has_size("y", 66..=66),
            Some(_) => has_size("x", 32..=32),
            // An RSA modulus has up to 1024 bytes, and some clients add a leading zero byte.
            None => has_size("n", 256..=1025),
        };
        if !is_sound {
            return Err(bad_key());
        }
        let key = AccountKey::new(jwk).ok_or_else(bad_key)?;
        self.check(&key).map(|()| key)
    }

    /// Whether the request has a valid HMAC signature under `secret`.
    pub(super) fn is_by_secret(&self, secret: &[u8]) -> bool {
        let Some((message, signature)) = self.token.rsplit_once('.') else { return false };
        let algorithm = match self.algorithm.as_str() {
            "HS256" => hmac::HMAC_SHA256,
            "HS384" => hmac::HMAC_SHA384,
            "HS512" => hmac::HMAC_SHA512,
            _ => return false,
        };
        let key = hmac::Key::new(algorithm, secret);
        decode(signature).is_ok_and(|tag| hmac::verify(&key, message.as_bytes(), &tag).is_ok())
    }

    /// The payload as a JSON object, or `Null` for a request that only reads (POST-as-GET).
    pub(super) fn payload(&self) -> Result<Value, Problem> {
        let text = decode(self.token.split('.').nth(1).unwrap_or_default())?;
        if text.is_empty() {
            return Ok(Value::Null);
        }
        let object = serde_json::from_slice(&text).map(Value::Object);
        object.map_err(|e| malformed(&format!("the payload is no JSON object: {e}")))
    }
}

/// The key types that accounts and certificates can have, as text for error messages.
pub(super) const KEY_TYPES: &str = "RSA with 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519";

fn bad_key() -> Problem {
    Problem::new("badPublicKey", &format!("the account's key must be {KEY_TYPES}"))
}

/// Derives the HMAC key for an external account binding from a `hash` of a token's secret. The
/// derivation is one-way, because ACME clients keep the key in their files.
pub(super) fn binding_key(hash: &str) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, hash.as_bytes());
    hmac::sign(&key, b"quorate acme").as_ref().to_vec()
}

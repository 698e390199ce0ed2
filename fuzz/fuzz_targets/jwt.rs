//! Fuzzes the parsers of JSON Web Tokens and public keys, and an auth method's claim mappings.
//!
//! A public key is never accepted as a JWT.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::fuzz_target;
use serde_json::{Value, json};
use store::login::{Config, Method};

#[allow(dead_code, unreachable_pub)]
#[path = "../../net-tokio/agent/src/login/jwt.rs"]
mod jwt;

extern crate self as quorate_certificates;

/// A stub for `quorate_certificates::tls`. It rejects all signatures, since random data has no
/// valid ones.
mod tls {
    pub(crate) const fn verify_es512(_: &[u8], _: &[u8], _: &[u8]) -> bool {
        false
    }
}

/// An auth method that maps plain, nested and list claims.
static METHOD: LazyLock<Config> = LazyLock::new(|| {
    let method = json!({ "kind": "jwt", "config": {
        "JWTValidationPubKeys": ["key"],
        "ClaimMappings": { "name": "name", "/a/0": "inner" },
        "ListClaimMappings": { "groups": "groups" },
    }});
    let method: Method = serde_json::from_value(method).expect("a method");
    method.parse_config().expect("a configuration")
});

fuzz_target!(|data: &[u8]| {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let value: Value = serde_json::from_str(text).unwrap_or_default();
    let keys: Vec<_> =
        jwt::Key::from_jwk(&value).into_iter().chain(jwt::Key::from_pem(text)).collect();
    if let Ok(signed) = jwt::Signed::parse(text) {
        assert!(signed.verify(&keys).is_none(), "a key is no token");
    }
    if let Config::Jwt(method) = &*METHOD {
        let _ = method.identity(&value, 1_800_000_000);
    }
});

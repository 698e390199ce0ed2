//! An issuer of JSON Web Tokens, with an auth method and binding rules that accept them.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use rcgen::{KeyPair, PKCS_ED25519, SigningKey as _};
use serde_json::{Value, json};

use super::model::EXTERNAL_NODE;
use crate::{random::Random, workload::pipeline::Request};

const HOUR: u64 = 3600;

pub(crate) struct Issuer {
    /// The name of the auth method.
    method: String,
    key: KeyPair,
}

impl Issuer {
    pub(crate) fn new(method: String) -> Self {
        Self { method, key: KeyPair::generate_for(&PKCS_ED25519).expect("a key") }
    }

    /// The requests that create the auth method and its binding rules.
    pub(crate) fn set_up(&self) -> Vec<Request> {
        let config = json!({
            "JWTValidationPubKeys": [self.key.public_key_pem()],
            "JWTSupportedAlgs": ["EdDSA"],
            "BoundIssuer": "issuer",
            "BoundAudiences": ["quorate"],
            "ClaimMappings": {"kind": "kind", "name": "name"},
            "ListClaimMappings": {"groups": "groups"},
        });
        let method =
            json!({"Name": self.method, "Type": "jwt", "MaxTokenTTL": "1m", "Config": config});
        let rule = |selector: &str, kind: &str, name: &str| {
            let rule = json!({
                "AuthMethod": self.method, "Selector": selector, "BindType": kind, "BindName": name,
            });
            Request::new("PUT /v1/acl/binding-rule", &rule)
        };
        let by_kind = |kind| rule(&format!("value.kind == {kind}"), kind, "${value.name}");
        let first = Request::new("PUT /v1/acl/auth-method", &method);
        let node = rule("hosts in list.groups", "node", EXTERNAL_NODE);
        [first, node].into_iter().chain(["service", "policy", "role"].map(by_kind)).collect()
    }

    /// Builds JWT claims that the binding rules map to the service identity, policy or role
    /// (`kind`) called `name`, and with `is_host` also to a node identity. They are valid for three
    /// hours around the Unix time `now`, which covers any simulated clock skew.
    pub(crate) fn claims(kind: &str, name: &str, is_host: bool, now: u64) -> Value {
        json!({
            "iss": "issuer", "aud": "quorate", "nbf": now - 3 * HOUR, "exp": now + 3 * HOUR,
            "kind": kind, "name": name, "groups": [if is_host { "hosts" } else { "others" }],
        })
    }

    pub(crate) fn login(&self, claims: &Value) -> Request {
        self.login_with(claims, claims)
    }

    fn login_with(&self, claims: &Value, signed: &Value) -> Request {
        let encode = |part: &Value| URL_SAFE_NO_PAD.encode(part.to_string());
        let text = |claims| format!("{}.{}", encode(&json!({"alg": "EdDSA"})), encode(claims));
        let signature = self.key.sign(text(signed).as_bytes()).expect("a signature");
        let bearer = format!("{}.{}", text(claims), URL_SAFE_NO_PAD.encode(signature));
        let body = json!({"AuthMethod": self.method, "BearerToken": bearer});
        Request { token: String::new(), ..Request::new("POST /v1/acl/login", &body) }
    }

    /// A login that must fail, and what is wrong with it.
    pub(super) fn wrong_login(&self, random: &mut Random, now: u64) -> (Request, String) {
        let right = Self::claims("service", "acl-a", false, now);
        let (claim, value) = random.pick(&[
            ("iss", json!("stranger")),
            ("aud", json!("vault")),
            ("aud", Value::Null),
            ("exp", json!(now - 3 * HOUR + 1)),
            ("nbf", json!(now + 3 * HOUR - 1)),
            ("kind", json!("nothing")),
            ("kind", json!("role")),
            ("name", json!("no identity")),
            ("name_verified", json!(false)),
            ("kind_verified", json!("false")),
            ("unsigned", json!(true)),
        ]);
        let mut claims = right.clone();
        let what = format!("the claim {claim} = {value}");
        claims[claim] = value;
        (self.login_with(&claims, if claim == "unsigned" { &right } else { &claims }), what)
    }
}

//! Parses the configuration of auth methods, and checks the claims of JWTs against it.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    debug::shows,
    text::reader::{self, BodyError, Field, FromField, from_object},
};
use serde_json::{Map, Value, json};

use super::{Identity, Person, lenient, marks, oidc};

/// The assumed lifetime of a JWT without `exp`, or without `nbf` and `iat`, in seconds, as in
/// Consul.
const LEEWAY: i64 = 150;
/// The default allowance for clock skew when a JWT's times are checked, in seconds, as in Consul.
const SKEW: i64 = 60;
/// The JWT signature algorithms that `JWTSupportedAlgs` may list.
const ALGORITHMS: [&str; 10] =
    ["RS256", "RS384", "RS512", "ES256", "ES384", "ES512", "PS256", "PS384", "PS512", "EdDSA"];

/// The configuration of a login method.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Config {
    /// JSON Web Tokens, which are verified with the issuer's public keys. For the type `oidc`,
    /// these are the provider's ID tokens.
    Jwt(Box<Jwt>),
    /// Tokens of Kubernetes service accounts, which the Kubernetes API verifies.
    Kubernetes(Kubernetes),
}

/// Where to get the public keys that verify the signatures of JWTs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySource {
    /// Public keys from the configuration itself, in PEM (`JWTValidationPubKeys`).
    pub given: Vec<String>,
    /// The address of a key set (`JWKSURL`).
    pub set: String,
    /// The URL of an OIDC provider, whose discovery document names its JWKS (`OIDCDiscoveryURL`).
    pub provider: String,
    /// The CAs for HTTPS requests to `set` or `provider`, in PEM. Empty: the system's trusted CAs.
    pub authorities: String,
}

/// How to check a JSON Web Token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Jwt {
    /// Where to get the issuer's public keys.
    pub keys: KeySource,
    /// The accepted algorithms. Empty: all.
    pub algorithms: Vec<String>,
    /// The further settings of an auth method of type `oidc`.
    #[doc(hidden)]
    pub client: Option<oidc::Client>,
    audiences: Vec<String>,
    issuer: String,
    /// `ClaimMappings`: each claim's name, and the variable under which binding rules see it.
    values: Vec<(String, String)>,
    lists: Vec<(String, String)>,
    /// `ExpirationLeeway` in seconds. Here and in the next two fields, 0 means the default and -1
    /// means none.
    leeway_end: i64,
    leeway_start: i64,
    skew: i64,
}

/// How to reach the Kubernetes API, which verifies the tokens of service accounts.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Kubernetes {
    /// The URL of the Kubernetes API server.
    pub host: String,
    /// The CA of the API server's certificate, in PEM.
    pub authority: String,
    /// The service account token with which quorate authenticates to the API server.
    pub token: String,
}

// `Debug` omits the token.
shows!(Kubernetes { host });

impl Config {
    pub(super) fn parse(kind: &str, config: &Value) -> Result<Self, BodyError> {
        let object = Field { name: "Config", value: config.clone() }.object()?;
        match kind {
            "jwt" => jwt(object, None).map(|jwt| Self::Jwt(Box::new(jwt))),
            "oidc" => {
                jwt(object, Some(oidc::Client::default())).map(|jwt| Self::Jwt(Box::new(jwt)))
            }
            "kubernetes" => kubernetes(object).map(Self::Kubernetes),
            _ => Err("Type should be one of: [jwt kubernetes oidc]".into()),
        }
    }
}

/// A duration in whole seconds. Any negative duration becomes -1.
fn seconds(field: Field<'_>) -> Result<i64, BodyError> {
    let has_sign = field.value.as_str().is_some_and(|text| text.starts_with('-'));
    if has_sign || field.value.as_f64().is_some_and(|n| n < 0.0) {
        return Ok(-1);
    }
    let time = field.duration()?.unwrap_or_default();
    Ok(i64::try_from(time.as_secs()).unwrap_or(i64::MAX / 4))
}

/// Parses the settings of the type `jwt`, or with an empty `client` those of the type `oidc`.
fn jwt(object: Map<String, Value>, client: Option<oidc::Client>) -> Result<Jwt, BodyError> {
    let mut jwt = Jwt { client, ..Jwt::default() };
    let mut jwks_ca = String::new();
    let mut oidc_ca = String::new();
    reader::each(object, |name, field| {
        let text = |field: Field<'_>| String::from_field(field).map(|text| text.trim().to_owned());
        match name {
            "jwtsupportedalgs" => jwt.algorithms = lenient::texts(field)?,
            "boundaudiences" => jwt.audiences = lenient::texts(field)?,
            "boundissuer" => jwt.issuer = text(field)?,
            "claimmappings" => jwt.values = lenient::pairs(field)?,
            "listclaimmappings" => jwt.lists = lenient::pairs(field)?,
            "oidcdiscoveryurl" => jwt.keys.provider = text(field)?,
            "oidcdiscoverycacert" => oidc_ca = text(field)?,
            "jwksurl" => jwt.keys.set = text(field)?,
            "jwkscacert" => jwks_ca = text(field)?,
            "jwtvalidationpubkeys" => jwt.keys.given = lenient::texts(field)?,
            "expirationleeway" => jwt.leeway_end = seconds(field)?,
            "notbeforeleeway" => jwt.leeway_start = seconds(field)?,
            "clockskewleeway" => jwt.skew = seconds(field)?,
            _ => {
                let Some(client) = &mut jwt.client else {
                    return Ok(reader::is_empty(&field.value));
                };
                return client.read(name, field);
            }
        }
        Ok(true)
    })?;
    if let Some(client) = &jwt.client {
        client.validate(&jwt.keys.provider)?;
        for (is_set, name) in [
            (!jwt.keys.set.is_empty(), "JWKSURL"),
            (!jwt.keys.given.is_empty(), "JWTValidationPubKeys"),
            (!jwt.issuer.is_empty(), "BoundIssuer"),
            (jwt.leeway_end != 0, "ExpirationLeeway"),
            (jwt.leeway_start != 0, "NotBeforeLeeway"),
        ] {
            if is_set {
                return Err(format!("'{name}' must not be set for type \"oidc\"").into());
            }
        }
    }
    let keys = &mut jwt.keys;
    let sources = [!keys.given.is_empty(), !keys.set.is_empty(), !keys.provider.is_empty()];
    if sources.iter().filter(|is_set| **is_set).count() != 1 {
        let sources = "'JWTValidationPubKeys', 'JWKSURL', or 'OIDCDiscoveryURL'";
        return Err(format!("exactly one of {sources} must be set for type \"jwt\"").into());
    }
    for (url, ca, ca_name, url_name) in [
        (&keys.set, &jwks_ca, "JWKSCACert", "JWKSURL"),
        (&keys.provider, &oidc_ca, "OIDCDiscoveryCACert", "OIDCDiscoveryURL"),
    ] {
        if url.is_empty() && !ca.is_empty() {
            return Err(format!("'{ca_name}' should not be set unless '{url_name}' is set").into());
        }
    }
    keys.authorities = jwks_ca + &oidc_ca;
    if let Some(unknown) = jwt.algorithms.iter().find(|a| !ALGORITHMS.contains(&a.as_str())) {
        return Err(format!("Invalid supported algorithm: {unknown}").into());
    }
    for (mappings, what) in [(&jwt.values, "ClaimMappings"), (&jwt.lists, "ListClaimMappings")] {
        let mut names = BTreeSet::new();
        if let Some((_, name)) = mappings.iter().find(|(_, name)| !names.insert(name)) {
            return Err(format!("{what} contains multiple mappings for key {name:?}").into());
        }
    }
    Ok(jwt)
}

from_object!(Kubernetes { "host" => host, "cacert" => authority, "serviceaccountjwt" => token });

fn kubernetes(object: Map<String, Value>) -> Result<Kubernetes, BodyError> {
    let mut k = Kubernetes::from_field(Field { name: "Config", value: object.into() })?;
    let needed =
        [(&mut k.host, "Host"), (&mut k.authority, "CACert"), (&mut k.token, "ServiceAccountJWT")];
    for (value, name) in needed {
        // Trim the value, because one that was read from a file ends with a newline.
        *value = value.trim().to_owned();
        if value.is_empty() {
            return Err(format!("Config.{name} is required").into());
        }
    }
    Ok(k)
}

/// Why the claims of a JWT are rejected.
#[doc(hidden)]
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    #[error("error converting claim '{0}' to string")]
    NoText(String),
    #[error("failed to unmarshal claims: {0} is no time")]
    NoTime(&'static str),
    #[error("no issue time, notbefore, or expiration time encoded in token")]
    Undated,
    #[error("error validating claims: {0}")]
    Invalid(&'static str),
}

/// The claim with this name. One that begins with a slash is a JSON pointer.
fn claim<'a>(claims: &'a Value, name: &str) -> Option<&'a Value> {
    let found = if name.starts_with('/') { claims.pointer(name) } else { claims.get(name) };
    found.filter(|value| !value.is_null())
}

fn text(name: &str, value: &Value) -> Result<String, ClaimError> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
        _ => Err(ClaimError::NoText(name.into())),
    }
}

impl Jwt {
    /// A placeholder identity with a value for every claim that binding rules can use.
    pub(super) fn anybody(&self) -> Identity {
        let values = self.values.iter().map(|(_, name)| (name.clone(), "x".into()));
        let lists = self.lists.iter().map(|(_, name)| (name.clone(), json!(["x"])));
        let values: Map<_, _> = values.collect();
        let lists: Map<_, _> = lists.collect();
        Identity(json!({ "value": values, "list": lists }))
    }

    /// Validates the claims of a JWT whose signature the caller has verified, and maps them to an
    /// identity. `now` is in seconds since 1970.
    ///
    /// # Errors
    /// Fails if the token is expired or not valid yet, has the wrong issuer or audience, or has a
    /// claim of the wrong type.
    #[deprecated(note = "only quorate's own crates need it")]
    pub fn identify(&self, claims: &Value, now: i64) -> Result<Identity, String> {
        self.identity(claims, now).map_err(|e| e.to_string())
    }

    #[doc(hidden)]
    pub fn identity(&self, claims: &Value, now: i64) -> Result<Identity, ClaimError> {
        self.check_time(claims, now)?;
        let (issuer, issued_by) = if self.keys.provider.is_empty() {
            (&self.issuer, claims["iss"].as_str().unwrap_or_default())
        } else {
            (&self.keys.provider, oidc::issuer(claims))
        };
        if !issuer.is_empty() && issuer.trim_end_matches('/') != issued_by.trim_end_matches('/') {
            return Err(ClaimError::Invalid("invalid issuer claim (iss)"));
        }
        self.check_audience(claims)?;
        let mut unverified = Vec::new();
        let mut verified_claim = |name: &str, variable: String| {
            let value = claim(claims, name)?;
            if marks::is_unverified(claims, name) {
                unverified.push(variable);
                return None;
            }
            Some(value)
        };
        let mut values = Map::new();
        for (name, to) in &self.values {
            if let Some(value) = verified_claim(name, format!("value.{to}")) {
                values.insert(to.clone(), text(name, value)?.into());
            }
        }
        let mut lists = Map::new();
        for (name, to) in &self.lists {
            let all = match verified_claim(name, format!("list.{to}")) {
                Some(Value::Array(all)) => all.as_slice(),
                Some(one) => std::slice::from_ref(one),
                None => continue,
            };
            let all: Result<Vec<_>, _> = all.iter().map(|one| text(name, one)).collect();
            lists.insert(to.clone(), json!(all?));
        }
        let mut identity = json!({ "value": values, "list": lists });
        if !unverified.is_empty() {
            identity["unverified"] = unverified.into();
        }
        Ok(Identity(identity))
    }

    /// Makes the client `OIDCDeviceClientID` take the place of the client `OIDCClientID`.
    #[doc(hidden)]
    pub fn use_device_client(&mut self) {
        let Some(client) = &mut self.client else { return };
        if self.audiences.contains(&client.id) {
            self.audiences.push(client.device_id.clone());
        }
        client.id.clone_from(&client.device_id);
        client.secret.clone_from(&client.device_secret);
    }

    /// Validates the claims of an OIDC ID token whose signature the caller has verified.
    #[doc(hidden)]
    pub fn check_id_token(
        &self,
        claims: &Value,
        expected: oidc::Expected<'_>,
        now: i64,
    ) -> Result<(), ClaimError> {
        let client = self.client.as_ref().ok_or(ClaimError::Invalid("the type is not oidc"))?;
        client.check(claims, expected, &self.audiences).map_err(ClaimError::Invalid)?;
        self.check_time(claims, now)
    }

    /// Whether `claims` has every claim that binding rules can use.
    #[doc(hidden)]
    pub fn has_mapped_claims(&self, claims: &Value) -> bool {
        self.values.iter().chain(&self.lists).all(|(name, _)| claim(claims, name).is_some())
    }

    /// The marks, such as `email_verified`, that `claims` lacks for the claims that binding rules
    /// can use.
    #[doc(hidden)]
    pub fn missing_marks(&self, claims: &Value) -> Vec<&'static str> {
        let mapped = self.values.iter().chain(&self.lists);
        let wanted = mapped.filter_map(|(name, _)| marks::standard(name));
        wanted.filter(|mark| claims[*mark].is_null()).collect()
    }

    /// Whether the provider says that it has left out a claim that binding rules can use (OpenID
    /// Connect Core, section 5.6.2).
    #[doc(hidden)]
    pub fn has_withheld_claim(&self, claims: &Value) -> bool {
        self.values.iter().chain(&self.lists).any(|(name, _)| {
            let outer = name.strip_prefix('/').and_then(|pointer| pointer.split('/').next());
            let is_listed = claims["_claim_names"].get(outer.unwrap_or(name.as_str())).is_some();
            is_listed && claim(claims, name).is_none()
        })
    }

    /// Like [`Jwt::identity`], for a person who has begun an OIDC login with `meta`.
    #[doc(hidden)]
    pub fn person(
        &self,
        claims: &Value,
        meta: BTreeMap<String, String>,
        now: i64,
    ) -> Result<Identity, ClaimError> {
        let mut identity = self.identity(claims, now)?;
        let subject = text("sub", &claims["sub"])?;
        let person = Person { name: oidc::person(claims).to_owned(), subject, meta };
        identity.0["person"] = json!(person);
        Ok(identity)
    }

    fn check_time(&self, claims: &Value, now: i64) -> Result<(), ClaimError> {
        let time = |name| match claims.get(name) {
            None | Some(Value::Null) => Ok(0),
            Some(value) => value.as_f64().map(|time| time as i64).ok_or(ClaimError::NoTime(name)),
        };
        let issued = time("iat")?;
        let end = time("exp")?;
        let start = time("nbf")?;
        let or = |given: i64, default| if given == 0 { default } else { given.max(0) };
        let is_oidc = !self.keys.provider.is_empty();
        let end = match end {
            0 if is_oidc => return Err(ClaimError::Invalid("an OIDC ID token needs exp")),
            0 if issued == 0 && start == 0 => return Err(ClaimError::Undated),
            0 => issued.max(start).saturating_add(or(self.leeway_end, LEEWAY)),
            end => end,
        };
        let skew = or(self.skew, SKEW);
        let is_ahead = |time: i64| time.saturating_sub(skew) > now;
        let assumed_start = end.saturating_sub(or(self.leeway_start, LEEWAY));
        let refuse = |problem| Err(ClaimError::Invalid(problem));
        if is_ahead(start) {
            return refuse("token not valid yet (nbf)");
        }
        if end.saturating_add(skew) < now {
            return refuse("token is expired (exp)");
        }
        // As in Consul, only `nbf` can make a token of an OIDC provider "not valid yet".
        if is_oidc {
            return Ok(());
        }
        if is_ahead(issued) && start == 0 {
            return refuse("token not valid yet (nbf)");
        }
        if is_ahead(issued) {
            return refuse("token issued in the future (iat)");
        }
        if issued == 0 && start == 0 && is_ahead(assumed_start) {
            return refuse(
                "token not valid yet (nbf): without nbf and iat, it is valid only shortly before \
                 exp; add one of them, or set the auth method's NotBeforeLeeway to its lifetime",
            );
        }
        Ok(())
    }

    fn check_audience(&self, claims: &Value) -> Result<(), ClaimError> {
        let given = match claims.get("aud") {
            Some(Value::Array(all)) => all.iter().filter_map(Value::as_str).collect(),
            Some(Value::String(one)) => vec![one.as_str()],
            _ => Vec::new(),
        };
        let refuse = |problem| Err(ClaimError::Invalid(problem));
        if self.audiences.is_empty() {
            let is_oidc = !self.keys.provider.is_empty();
            if !is_oidc && !given.is_empty() {
                return refuse("audience claim found in JWT but no audiences are bound");
            }
        } else if !given.iter().any(|name| self.audiences.iter().any(|own| own == name)) {
            return refuse("aud claim does not match any bound audience");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000;

    fn method(more: Value) -> Result<Jwt, BodyError> {
        let mut config = json!({ "JWTValidationPubKeys": ["key"] });
        let more = more.as_object().cloned().unwrap_or_default();
        config.as_object_mut().unwrap().extend(more);
        match Config::parse("jwt", &config)? {
            Config::Jwt(jwt) => Ok(*jwt),
            Config::Kubernetes(_) => unreachable!(),
        }
    }

    #[test]
    fn a_token_counts_while_it_is_valid() {
        for (config, claims, want) in [
            (json!({}), json!({ "exp": NOW - 59 }), ""),
            (json!({}), json!({ "exp": NOW - 61 }), "token is expired"),
            (json!({ "ClockSkewLeeway": -1 }), json!({ "exp": NOW - 1 }), "token is expired"),
            (json!({ "ClockSkewLeeway": "5m" }), json!({ "exp": NOW - 299 }), ""),
            (json!({}), json!({ "exp": NOW + 9000, "nbf": NOW + 61 }), "token not valid yet"),
            (json!({}), json!({ "exp": NOW + 9000 }), "token not valid yet (nbf): without nbf"),
            (json!({}), json!({ "exp": NOW + 9000, "iat": NOW + 61 }), "token not valid yet"),
            (json!({ "NotBeforeLeeway": "3h" }), json!({ "exp": NOW + 9000 }), ""),
            (json!({}), json!({ "iat": NOW - 209 }), ""),
            (json!({}), json!({ "iat": NOW - 211 }), "token is expired"),
            (json!({ "ExpirationLeeway": "-1s" }), json!({ "iat": NOW - 61 }), "token is expired"),
            (json!({}), json!({}), "no issue time"),
            (json!({}), json!({ "exp": "9999999999" }), "exp is no time"),
        ] {
            let found = method(config.clone()).unwrap().identity(&claims, NOW);
            match (found, want) {
                (Ok(_), "") => {}
                (found, _) => {
                    let e = found.expect_err(want).to_string();
                    assert!(!want.is_empty() && e.contains(want), "{config} {claims}: {e}");
                }
            }
        }
    }

    #[test]
    fn only_nbf_delays_a_token_of_an_oidc_provider() {
        let url = "https://example.com";
        let jwt = method(json!({ "JWTValidationPubKeys": [], "OIDCDiscoveryURL": url })).unwrap();
        for (mut claims, is_valid) in [
            (json!({ "exp": NOW + 3600 }), true),
            (json!({ "exp": NOW + 3600, "iat": NOW + 200 }), true),
            (json!({ "exp": NOW + 3600, "nbf": NOW + 200 }), false),
            (json!({ "exp": NOW - 61 }), false),
            (json!({ "iat": NOW, "nbf": NOW }), false),
        ] {
            claims["iss"] = url.into();
            assert_eq!(jwt.identity(&claims, NOW).is_ok(), is_valid, "{claims}");
        }
    }

    #[test]
    fn google_may_name_itself_without_a_scheme() {
        for (url, issuer, is_valid) in [
            ("https://accounts.google.com", "accounts.google.com", true),
            ("https://accounts.google.com", "https://accounts.google.com", true),
            ("https://example.com", "example.com", false),
        ] {
            let jwt = method(json!({ "JWTValidationPubKeys": [], "OIDCDiscoveryURL": url }));
            let claims = json!({ "iss": issuer, "exp": NOW });
            assert_eq!(jwt.unwrap().identity(&claims, NOW).is_ok(), is_valid, "{issuer}");
        }
    }

    #[test]
    fn settings_have_the_forms_that_consul_accepts() {
        let jwt = json!({
            "JWTValidationPubKeys": ["key"], "JWTSupportedAlgs": ["RS256"], "BoundAudiences": ["7"],
            "ClaimMappings": { "a": "b", "c": "d" }, "ListClaimMappings": { "e": "f" },
        });
        let lenient_jwt = json!({
            "JWTValidationPubKeys": "key", "JWTSupportedAlgs": "RS256", "BoundAudiences": 7,
            "ClaimMappings": [{ "a": "b" }, { "c": "d" }], "ListClaimMappings": [{ "e": "f" }],
        });
        let oidc = json!({
            "OIDCDiscoveryURL": "https://a", "OIDCClientID": "a", "OIDCScopes": ["email"],
            "OIDCACRValues": ["mfa"], "AllowedRedirectURIs": ["https://b/"], "OIDCDeviceFlow": true,
        });
        let lenient_oidc = json!({
            "OIDCDiscoveryURL": "https://a", "OIDCClientID": "a", "OIDCScopes": "email",
            "OIDCACRValues": "mfa", "AllowedRedirectURIs": "https://b/", "OIDCDeviceFlow": "true",
        });
        for (kind, strict, lenient) in [("jwt", jwt, lenient_jwt), ("oidc", oidc, lenient_oidc)] {
            let [strict, lenient] = [strict, lenient].map(|c| Config::parse(kind, &c).unwrap());
            assert_eq!(strict, lenient);
        }
        assert_eq!(method(json!({ "BoundAudiences": "" })).unwrap().audiences, [""]);
        let e = method(json!({ "BoundAudiences": true })).unwrap_err().to_string();
        assert_eq!(e, "BoundAudiences must be a list, not a boolean");
    }

    #[test]
    fn claims_become_values_and_lists() {
        let jwt = method(json!({
            "BoundAudiences": ["quorate"], "BoundIssuer": "shop",
            "ClaimMappings": { "name": "who", "/inner/a": "inner", "n": "n", "missing": "none" },
            "ListClaimMappings": { "groups": "groups", "one": "one", "missing": "none" },
        }));
        let jwt = jwt.unwrap();
        let claims = json!({
            "iss": "shop", "aud": "quorate", "iat": NOW, "name": "web", "inner": { "a": true },
            "n": 5, "groups": ["dev", 7], "one": "x",
        });
        let identity = jwt.identity(&claims, NOW).unwrap();
        assert_eq!(identity.0["value"], json!({ "who": "web", "inner": "true", "n": "5" }));
        assert_eq!(identity.0["list"], json!({ "groups": ["dev", "7"], "one": ["x"] }));
        for (name, value, want) in [
            ("iss", json!("x"), "invalid issuer"),
            ("aud", json!(["x"]), "aud claim does not match"),
            ("name", json!({}), "error converting claim 'name'"),
        ] {
            let mut claims = claims.clone();
            claims[name] = value;
            let e = jwt.identity(&claims, NOW).unwrap_err().to_string();
            assert!(e.contains(want), "{e}");
        }
        let e = method(json!({})).unwrap().identity(&claims, NOW).unwrap_err().to_string();
        assert!(e.contains("no audiences are bound"), "{e}");
    }
}

//! Verifies the bearer tokens of auth methods (JWT and Kubernetes), for logins at the leader.
//!
//! - `error` says why a login fails.
//! - `jwt` checks signatures.
//! - `fetch` sends the requests to other systems.

mod error;
mod fetch;
mod jwt;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_host::{clock::now_ms, sync::Lock as _};
use serde_json::{Value, json};
use store::login::{Config, Identity, Jwt, KeySource, Kubernetes, Proof, Question};
use tokio::time::Instant;

use error::{DiscoveryError, KeySourceError, LoginError};
use fetch::{JsonRequest, fetch};
use jwt::{Key, Signed};

pub use jwt::{JwtError, Key as Jwk, Signed as Jws};

/// Time for which the public keys of an identity provider are cached.
const JWKS_TTL: Duration = Duration::from_secs(3600);
/// A JWT that no cached key verifies causes the identity provider's keys to be fetched again. This
/// is the minimum time between such fetches, because anybody can send such a JWT.
const MIN_JWKS_INTERVAL: Duration = Duration::from_secs(2);
/// The annotation of a service account that has the name of its service, as in Consul.
const SERVICE_NAME_ANNOTATION: &str = "consul.hashicorp.com/service-name";

/// The keys of identity providers and when they were fetched, by URL and trusted CAs.
type JwksCache = BTreeMap<(String, String), (Instant, Arc<[Key]>)>;

/// Verifies the bearer tokens of auth methods.
#[derive(Default)]
pub(crate) struct Logins {
    known: Mutex<JwksCache>,
}

impl Logins {
    /// Verifies a bearer token, or without one the auth method's configuration. This takes some
    /// seconds if the identity provider does not answer.
    pub(crate) async fn answer(&self, question: Question) -> Result<Proof, LoginError> {
        let Question { method, bearer } = question;
        let identity = match (method.parse_config().map_err(LoginError::Config)?, bearer) {
            (Config::Jwt(jwt), Some(token)) => self.owner(&jwt, &token).await?,
            (Config::Jwt(jwt), None) => {
                let checked = self.keys(&jwt.keys, Duration::ZERO).await;
                checked.map_err(LoginError::InvalidKeySource)?;
                Identity::default()
            }
            (Config::Kubernetes(kubernetes), Some(token)) => review(&kubernetes, &token).await?,
            (Config::Kubernetes(Kubernetes { authority, token, .. }), None) => {
                // The configuration is checked without asking Kubernetes.
                fetch::cas(&authority).map_err(LoginError::InvalidCa)?;
                Signed::parse(&token).map_err(LoginError::InvalidReviewerToken)?;
                Identity::default()
            }
        };
        Ok(Proof { method, identity })
    }

    /// Verifies a JSON Web Token, and returns the identity in its claims.
    async fn owner(&self, jwt: &Jwt, token: &str) -> Result<Identity, LoginError> {
        let signed = Signed::parse(token).map_err(LoginError::MalformedToken)?;
        if !jwt.algorithms.is_empty() && !jwt.algorithms.contains(&signed.algorithm) {
            return Err(LoginError::Algorithm(signed.algorithm));
        }
        for oldest in [JWKS_TTL, MIN_JWKS_INTERVAL] {
            let keys = self.keys(&jwt.keys, oldest).await.map_err(LoginError::NoKeys)?;
            if let Some(claims) = signed.verify(&keys) {
                let claims = claims.map_err(LoginError::MalformedClaims)?;
                let now = i64::try_from(now_ms() / 1000).unwrap_or(i64::MAX);
                return jwt.identity(&claims, now).map_err(LoginError::RefusedClaims);
            }
            if !jwt.keys.given.is_empty() {
                break;
            }
        }
        Err(LoginError::Signature)
    }

    /// An identity provider's public keys, fetched again if the cached ones are older than
    /// `oldest`.
    async fn keys(
        &self,
        source: &KeySource,
        oldest: Duration,
    ) -> Result<Arc<[Key]>, KeySourceError> {
        if !source.given.is_empty() {
            let keys = source.given.iter().enumerate().map(|(place, pem)| {
                Key::from_pem(pem).map_err(|e| KeySourceError::Static(place, e))
            });
            return keys.collect();
        }
        let (address, field) = match source.set.as_str() {
            "" => (&source.provider, "OIDCDiscoveryURL"),
            set => (&set.to_owned(), "JWKSURL"),
        };
        let place = (address.clone(), source.authorities.clone());
        let last = self.known.locked().get(&place).cloned();
        if let Some((_, keys)) = last.as_ref().filter(|(then, _)| then.elapsed() < oldest) {
            return Ok(Arc::clone(keys));
        }
        match (fetch_keys(source).await, last) {
            (Ok(keys), _) => {
                let mut all = self.known.locked();
                all.retain(|_, (then, _)| then.elapsed() < JWKS_TTL);
                all.insert(place, (Instant::now(), Arc::clone(&keys)));
                Ok(keys)
            }
            // The provider is down, so keep verifying its tokens with the cached keys.
            (Err(e), Some((_, keys))) if oldest > Duration::ZERO => {
                tracing::warn!(
                    addr = %address, error = %e,
                    "login: the keys of {address} could not be fetched again: {e}"
                );
                Ok(keys)
            }
            (Err(e), _) => Err(KeySourceError::Remote(field, e)),
        }
    }
}

/// Fetches the public keys of an identity provider.
async fn fetch_keys(source: &KeySource) -> Result<Arc<[Key]>, DiscoveryError> {
    let get = |url: String| async move {
        let wanted = JsonRequest { url: &url, cas: &source.authorities, ..JsonRequest::default() };
        fetch(wanted).await
    };
    let mut set = source.set.clone();
    if set.is_empty() {
        let provider = source.provider.trim_end_matches('/');
        let found = get(format!("{provider}/.well-known/openid-configuration")).await?;
        let issuer = found["issuer"].as_str().unwrap_or_default();
        if issuer.trim_end_matches('/') != provider {
            return Err(DiscoveryError::OtherIssuer(issuer.into()));
        }
        place_of_keys(provider, &found)?.clone_into(&mut set);
    }
    let found = get(set).await?;
    let keys = found["keys"].as_array().ok_or(DiscoveryError::NoKeys)?;
    // Skip unusable keys, because a key set may also contain keys for encryption.
    Ok(keys.iter().filter_map(Key::from_jwk).collect())
}

/// The `jwks_uri` of an OIDC discovery document. An HTTPS provider must name an HTTPS URL, because
/// anybody on the path could replace keys sent over plain HTTP.
fn place_of_keys<'a>(provider: &str, about: &'a Value) -> Result<&'a str, DiscoveryError> {
    let is_tls = |url: &str| url.get(..8).is_some_and(|s| s.eq_ignore_ascii_case("https://"));
    let place = about["jwks_uri"].as_str().ok_or(DiscoveryError::NoJwksUri)?;
    if is_tls(provider) && !is_tls(place) {
        return Err(DiscoveryError::PlainHttp(place.into()));
    }
    Ok(place)
}

/// Identifies a service account's token with the TokenReview API of Kubernetes.
async fn review(kubernetes: &Kubernetes, token: &str) -> Result<Identity, LoginError> {
    Signed::parse(token).map_err(LoginError::MalformedAccountToken)?;
    let host = match kubernetes.host.trim_end_matches('/') {
        host if host.contains("://") => host.to_owned(),
        host => format!("https://{host}"),
    };
    let ask = |path: String, body: Option<Value>| async move {
        let cas = &kubernetes.authority;
        let token = &kubernetes.token;
        fetch(JsonRequest { url: &path, cas, token, body: body.as_ref() }).await
    };
    let body = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": { "token": token }
    });
    let path = format!("{host}/apis/authentication.k8s.io/v1/tokenreviews");
    let found = ask(path, Some(body)).await.map_err(LoginError::Review)?;
    let status = &found["status"];
    if let Some(error) = status["error"].as_str().filter(|e| !e.is_empty()) {
        return Err(LoginError::ReviewStatus(error.into()));
    }
    if status["authenticated"] != true {
        return Err(LoginError::NotAuthenticated);
    }
    let user = &status["user"];
    let name = user["username"].as_str().unwrap_or_default();
    let account = name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'));
    let (namespace, name) = account.ok_or(LoginError::NoServiceAccount)?;
    let path = format!("{host}/api/v1/namespaces/{namespace}/serviceaccounts/{name}");
    let found = ask(path, None).await.map_err(LoginError::Annotation)?;
    let service =
        found["metadata"]["annotations"][SERVICE_NAME_ANNOTATION].as_str().unwrap_or(name);
    Ok(Identity::of_account(namespace, service, user["uid"].as_str().unwrap_or_default()))
}

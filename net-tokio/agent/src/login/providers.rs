//! Fetches and caches what identity providers publish: their keys and discovery documents.
//!
//! Anybody can cause a fetch, by sending a JWT that no cached key verifies. So each provider has at
//! most one fetch at a time, and a pause after it, whether it has succeeded or not.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_catalog::url::masked;
use quorate_host::sync::Lock as _;
use serde_json::Value;
use store::login::{Jwt, KeySource, oidc::is_https};
use tokio::time::Instant;

use super::{
    error::{DiscoveryError, KeySourceError, LoginError},
    fetch::{JsonRequest, fetch},
    jwt::{Key, Signed},
};

/// Time for which the public keys of an identity provider are cached.
pub(super) const JWKS_TTL: Duration = Duration::from_secs(3600);
/// Minimum time between the fetches that logins cause at one provider.
pub(super) const MIN_JWKS_INTERVAL: Duration = Duration::from_secs(2);

/// What an identity provider publishes.
pub(super) struct Published {
    keys: Vec<Key>,
    /// The OIDC discovery document, or null without an `OIDCDiscoveryURL`.
    pub(super) discovery: Value,
}

/// The cache for one provider.
#[derive(Default)]
struct Provider {
    /// The result of the last successful fetch, and its time.
    known: Mutex<Option<(Instant, Arc<Published>)>>,
    /// The time and error of the last fetch, if it has failed. A running fetch holds this lock.
    failure: Arc<tokio::sync::Mutex<Option<Failure>>>,
}

type Failure = (Instant, Arc<DiscoveryError>);

/// The providers with the time of their last use, by their two URLs and trusted CAs.
type Cache = BTreeMap<[String; 3], (Instant, Arc<Provider>)>;

#[derive(Default)]
pub(super) struct Providers(Mutex<Cache>);

impl Providers {
    /// Verifies the signature of a JWT, and returns its claims.
    pub(super) async fn verify(&self, jwt: &Jwt, token: &str) -> Result<Value, LoginError> {
        let signed = Signed::parse(token).map_err(LoginError::MalformedToken)?;
        if !jwt.algorithms.is_empty() && !jwt.algorithms.contains(&signed.algorithm) {
            return Err(LoginError::Algorithm(signed.algorithm));
        }
        for oldest in [JWKS_TTL, MIN_JWKS_INTERVAL] {
            let published = self.get(&jwt.keys, oldest).await.map_err(LoginError::NoKeys)?;
            if let Some(claims) = signed.verify(&published.keys) {
                return claims.map_err(LoginError::MalformedClaims);
            }
            if !jwt.keys.given.is_empty() {
                break;
            }
        }
        Err(LoginError::Signature)
    }

    /// What a provider publishes, fetched again if the cached copy is older than `oldest`. An
    /// operator's check of an auth method passes zero, and always gets the result of a new fetch.
    pub(super) async fn get(
        &self,
        source: &KeySource,
        oldest: Duration,
    ) -> Result<Arc<Published>, KeySourceError> {
        if !source.given.is_empty() {
            let keys = source.given.iter().enumerate().map(|(place, pem)| {
                Key::from_pem(pem).map_err(|e| KeySourceError::Static(place, e))
            });
            let keys = keys.collect::<Result<_, _>>()?;
            return Ok(Arc::new(Published { keys, discovery: Value::Null }));
        }
        let provider = self.provider(source);
        if let Some(published) = provider.cached(oldest) {
            return Ok(published);
        }
        let field = if source.set.is_empty() { "OIDCDiscoveryURL" } else { "JWKSURL" };
        let refreshed = Arc::clone(&provider).refresh(source.clone(), oldest).await;
        match (refreshed, provider.cached(Duration::MAX)) {
            // The provider is down, so keep verifying its tokens with the cached keys.
            (Err(_), Some(published)) if !oldest.is_zero() => Ok(published),
            (refreshed, _) => refreshed.map_err(|e| KeySourceError::Remote(field, e)),
        }
    }

    fn provider(&self, source: &KeySource) -> Arc<Provider> {
        let place = [&source.set, &source.provider, &source.authorities].map(String::clone);
        let mut all = self.0.locked();
        if !all.contains_key(&place) {
            all.retain(|_, (used, _)| used.elapsed() < JWKS_TTL);
        }
        let (used, provider) = all.entry(place).or_insert_with(|| (Instant::now(), Arc::default()));
        *used = Instant::now();
        Arc::clone(provider)
    }
}

impl Provider {
    fn cached(&self, oldest: Duration) -> Option<Arc<Published>> {
        let (fetched, published) = self.known.locked().clone()?;
        (fetched.elapsed() < oldest).then_some(published)
    }

    /// Fetches again, unless a running or recent fetch has the answer.
    async fn refresh(
        self: Arc<Self>,
        source: KeySource,
        oldest: Duration,
    ) -> Result<Arc<Published>, Arc<DiscoveryError>> {
        let mut failure = Arc::clone(&self.failure).lock_owned().await;
        if let Some(published) = self.cached(oldest) {
            return Ok(published);
        }
        if let Some((failed, e)) = &*failure
            && failed.elapsed() < oldest.min(MIN_JWKS_INTERVAL)
        {
            return Err(Arc::clone(e));
        }
        // The fetch has its own task, so that a client cannot avoid the pause by hanging up.
        let task = tokio::spawn(async move {
            let fetched = download(&source).await.map(Arc::new).map_err(Arc::new);
            *failure = fetched.as_ref().err().map(|e| (Instant::now(), Arc::clone(e)));
            let mut known = self.known.locked();
            match &fetched {
                Ok(published) => *known = Some((Instant::now(), Arc::clone(published))),
                Err(e) if known.is_some() && !oldest.is_zero() => {
                    let url = if source.set.is_empty() { &source.provider } else { &source.set };
                    let address = masked(url);
                    tracing::warn!(
                        addr = %address, error = %e,
                        "login: the keys of {address} could not be fetched again: {e}"
                    );
                }
                Err(_) => {}
            }
            drop(known);
            fetched
        });
        task.await.unwrap_or_else(|_| Err(Arc::new(DiscoveryError::Stopped)))
    }
}

async fn download(source: &KeySource) -> Result<Published, DiscoveryError> {
    let get = |url: String| async move {
        let wanted = JsonRequest { url: &url, cas: &source.authorities, ..JsonRequest::default() };
        fetch(wanted).await
    };
    let mut set = source.set.clone();
    let mut discovery = Value::Null;
    if set.is_empty() {
        let provider = source.provider.trim_end_matches('/');
        discovery = get(format!("{provider}/.well-known/openid-configuration")).await?;
        let issuer = discovery["issuer"].as_str().unwrap_or_default();
        if issuer.trim_end_matches('/') != provider {
            return Err(DiscoveryError::OtherIssuer(issuer.into()));
        }
        place_of_keys(provider, &discovery)?.clone_into(&mut set);
    }
    let found = get(set).await?;
    let keys = found["keys"].as_array().ok_or(DiscoveryError::NoKeys)?;
    // Skip unusable keys, because a key set may also contain keys for encryption.
    Ok(Published { keys: keys.iter().filter_map(Key::from_jwk).collect(), discovery })
}

/// The `jwks_uri` of an OIDC discovery document. An HTTPS provider must name an HTTPS URL, because
/// anybody on the path could replace keys sent over plain HTTP.
pub(super) fn place_of_keys<'a>(
    provider: &str,
    about: &'a Value,
) -> Result<&'a str, DiscoveryError> {
    let place = about["jwks_uri"].as_str().ok_or(DiscoveryError::NoJwksUri)?;
    if is_https(provider) && !is_https(place) {
        return Err(DiscoveryError::PlainHttp(place.into()));
    }
    Ok(place)
}

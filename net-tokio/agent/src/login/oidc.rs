//! The leader as the client of an OIDC provider: the authorization code flow (OpenID Connect Core,
//! section 3.1) and the device flow (RFC 8628).
//!
//! The client secret, the PKCE verifier and the provider's tokens stay on the leader. The browser,
//! the CLI and the agent that forwards their requests cannot assert an identity.

use std::collections::BTreeMap;

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use quorate_base::text::escape;
use quorate_host::clock::now_ms;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use store::login::{
    Identity, Jwt, Method,
    oidc::{Client, Expected, Parameters, Step, is_https, is_loopback},
};

use super::{
    error::{LoginError, OidcError},
    fetch::{Body, JsonRequest, fetch},
    pending::{Grant, LOGIN_TIMEOUT, Pending, States, random},
    providers::Providers,
};

const AUTHORIZATION: &str = "authorization_endpoint";
const DEVICE_AUTHORIZATION: &str = "device_authorization_endpoint";
const TOKEN: &str = "token_endpoint";
const USER_INFO: &str = "userinfo_endpoint";
const DEVICE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";
/// Seconds between two polls of the device flow, unless the provider says otherwise.
const DEFAULT_INTERVAL_S: u64 = 5;

/// The result of a step.
pub(super) enum Progress {
    /// The login has begun, and the caller needs this to continue.
    Begun(Value),
    Identified(Identity),
}

/// An auth method of type `oidc`, with its provider's discovery document.
pub(super) struct Flow<'a> {
    pub(super) providers: &'a Providers,
    pub(super) states: &'a States,
    pub(super) method: &'a Method,
    pub(super) jwt: &'a Jwt,
    pub(super) client: &'a Client,
    pub(super) discovery: &'a Value,
}

/// Fails if a provider lacks an endpoint that logins of this client need.
pub(super) fn check_provider(client: &Client, discovery: &Value) -> Result<(), OidcError> {
    endpoint(discovery, AUTHORIZATION)?;
    endpoint(discovery, TOKEN)?;
    if client.has_device_flow {
        endpoint(discovery, DEVICE_AUTHORIZATION)?;
    }
    Ok(())
}

fn issuer(discovery: &Value) -> &str {
    discovery["issuer"].as_str().unwrap_or_default()
}

fn endpoint<'a>(discovery: &'a Value, name: &'static str) -> Result<&'a str, OidcError> {
    safe_url(issuer(discovery), discovery, name)
}

/// The URL in a field of a provider's answer. Secrets are sent there, or a browser opens it, so it
/// needs HTTPS, unless both it and the provider are on the loopback address.
fn safe_url<'a>(issuer: &str, answer: &'a Value, name: &'static str) -> Result<&'a str, OidcError> {
    let url = text(answer, name)?;
    let is_local = is_loopback(issuer) && is_loopback(url);
    if is_https(url) || is_local { Ok(url) } else { Err(OidcError::UnsafeUrl(name)) }
}

fn text<'a>(answer: &'a Value, name: &'static str) -> Result<&'a str, OidcError> {
    answer[name].as_str().ok_or(OidcError::Missing(name))
}

/// Encodes the pairs that have a value, for a query or a form.
fn form(pairs: &[(&str, &str)]) -> String {
    let filled = pairs.iter().filter(|(_, value)| !value.is_empty());
    filled.map(|(name, value)| format!("{name}={}", escape(value))).collect::<Vec<_>>().join("&")
}

impl Flow<'_> {
    pub(super) async fn run(&self, step: Step, given: Parameters) -> Result<Progress, OidcError> {
        match step {
            // The state has the PKCE verifier, and travels with the code. So only the nonce keeps
            // somebody who has seen the redirect from finishing the login.
            Step::AuthUrl | Step::DeviceCode if given.client_nonce.is_empty() => {
                Err(OidcError::NoClientNonce)
            }
            Step::AuthUrl => self.auth_url(given).map(Progress::Begun),
            Step::Callback => self.callback(&given).await.map(Progress::Identified),
            Step::DeviceCode => self.device_code(given).await.map(Progress::Begun),
            Step::DeviceToken => self.device_token(&given).await.map(Progress::Identified),
        }
    }

    /// What must not change during a login: its caller, and the whole auth method, so that a code
    /// never goes to another provider than the one that the login began with.
    fn binding(&self, given: &Parameters) -> String {
        json!([self.method, given.client_nonce]).to_string()
    }

    fn scope(&self) -> String {
        let mut scopes = vec!["openid"];
        scopes.extend(self.client.scopes.iter().map(String::as_str).filter(|s| *s != "openid"));
        scopes.join(" ")
    }

    fn auth_url(&self, given: Parameters) -> Result<Value, OidcError> {
        let url = endpoint(self.discovery, AUTHORIZATION)?;
        let nonce = URL_SAFE_NO_PAD.encode(random::<16>()?);
        let verifier = URL_SAFE_NO_PAD.encode(random::<32>()?);
        let mut query = form(&[
            ("response_type", "code"),
            ("client_id", self.client.id.as_str()),
            ("redirect_uri", given.redirect_uri.as_str()),
            ("scope", self.scope().as_str()),
            ("acr_values", self.client.acr_values.join(" ").as_str()),
            ("nonce", nonce.as_str()),
        ]);
        if self.client.uses_pkce() {
            let challenge = URL_SAFE_NO_PAD.encode(Sha256::digest(verifier.as_bytes()));
            query += &format!("&code_challenge={challenge}&code_challenge_method=S256");
        }
        let binding = self.binding(&given);
        let grant = Grant::Code { redirect_uri: given.redirect_uri, nonce, verifier };
        let state = self.states.seal(&Pending { grant, meta: given.meta }, &binding)?;
        let separator = if url.contains('?') { '&' } else { '?' };
        Ok(json!({ "AuthURL": format!("{url}{separator}{query}&state={state}") }))
    }

    async fn callback(&self, given: &Parameters) -> Result<Identity, OidcError> {
        let opened = self.states.open(&given.state, &self.binding(given));
        let (id, Pending { grant, meta }) = opened.ok_or(OidcError::State)?;
        let Grant::Code { redirect_uri, nonce, verifier } = grant else {
            return Err(OidcError::State);
        };
        self.check_issuer(given.issuer.as_deref())?;
        self.states.admit().await?;
        self.states.consume(id)?;
        let pairs = [
            ("grant_type", "authorization_code"),
            ("code", given.code.as_str()),
            ("redirect_uri", redirect_uri.as_str()),
            ("code_verifier", if self.client.uses_pkce() { verifier.as_str() } else { "" }),
        ];
        let tokens = self.post(TOKEN, &pairs).await?;
        self.identify(&tokens, Some(nonce.as_str()), meta).await
    }

    /// Keeps the code of another provider from being sent to this one (RFC 9207).
    fn check_issuer(&self, named: Option<&str>) -> Result<(), OidcError> {
        let is_promised = self.discovery["authorization_response_iss_parameter_supported"] == true;
        match named {
            None => Ok(()),
            Some("") if !is_promised => Ok(()),
            Some(named) if named == issuer(self.discovery) => Ok(()),
            Some(_) => Err(OidcError::OtherIssuer),
        }
    }

    async fn device_code(&self, given: Parameters) -> Result<Value, OidcError> {
        self.states.admit().await?;
        let scope = self.scope();
        let classes = self.client.acr_values.join(" ");
        let pairs = [("scope", scope.as_str()), ("acr_values", classes.as_str())];
        let answer = self.post(DEVICE_AUTHORIZATION, &pairs).await?;
        // Google has kept the name from a draft of the RFC.
        let is_draft = answer["verification_url"].is_string();
        let field = if is_draft { "verification_url" } else { "verification_uri" };
        let url = safe_url(issuer(self.discovery), &answer, field)?;
        let binding = self.binding(&given);
        let grant = Grant::Device { code: text(&answer, "device_code")?.to_owned() };
        let state = self.states.seal(&Pending { grant, meta: given.meta }, &binding)?;
        let lifetime = answer["expires_in"].as_u64().unwrap_or(u64::MAX);
        Ok(json!({
            "State": state,
            "UserCode": text(&answer, "user_code")?,
            "VerificationURI": url,
            "ExpiresIn": lifetime.min(LOGIN_TIMEOUT.as_secs()),
            "Interval": answer["interval"].as_u64().unwrap_or(DEFAULT_INTERVAL_S),
        }))
    }

    async fn device_token(&self, given: &Parameters) -> Result<Identity, OidcError> {
        let opened = self.states.open(&given.state, &self.binding(given));
        let (id, Pending { grant, meta }) = opened.ok_or(OidcError::State)?;
        let Grant::Device { code } = grant else { return Err(OidcError::State) };
        self.states.admit().await?;
        let pairs = [("grant_type", DEVICE_GRANT), ("device_code", code.as_str())];
        let tokens = self.post(TOKEN, &pairs).await?;
        self.states.consume(id)?;
        self.identify(&tokens, None, meta).await
    }

    /// Sends a form with the client's credentials to an endpoint of the provider.
    async fn post(&self, name: &'static str, pairs: &[(&str, &str)]) -> Result<Value, OidcError> {
        let Client { id, secret, .. } = self.client;
        let ways = self.discovery["token_endpoint_auth_methods_supported"].as_array();
        let has_basic = ways.is_none_or(|ways| ways.contains(&json!("client_secret_basic")));
        let mut fields = format!("{}&client_id={}", form(pairs), escape(id));
        let mut authorization = String::new();
        if !secret.is_empty() && has_basic {
            // Both parts are encoded as in a form first (RFC 6749, section 2.3.1).
            let parts = [id, secret].map(|part| escape(part).replace(':', "%3A"));
            authorization = format!("Basic {}", STANDARD.encode(parts.join(":")));
        } else if !secret.is_empty() {
            fields += &format!("&client_secret={}", escape(secret));
        }
        let request = JsonRequest {
            url: endpoint(self.discovery, name)?,
            cas: &self.jwt.keys.authorities,
            authorization: &authorization,
            body: Some(Body::Form(&fields)),
        };
        fetch(request).await.map_err(|e| match e.oauth_code() {
            Some("authorization_pending") => OidcError::Unconfirmed,
            Some("slow_down") => OidcError::TooFast,
            Some(_) => OidcError::Refused(e),
            None => OidcError::Unreachable(e),
        })
    }

    /// Verifies the answer of the token endpoint, and returns who has logged in.
    async fn identify(
        &self,
        tokens: &Value,
        nonce: Option<&str>,
        meta: BTreeMap<String, String>,
    ) -> Result<Identity, OidcError> {
        let mut claims = self.providers.verify(self.jwt, text(tokens, "id_token")?).await?;
        let now = i64::try_from(now_ms() / 1000).unwrap_or(i64::MAX);
        let expected = Expected { issuer: issuer(self.discovery), nonce };
        self.jwt.check_id_token(&claims, expected, now).map_err(LoginError::RefusedClaims)?;
        let lacks_mapped = !self.jwt.has_mapped_claims(&claims);
        if self.discovery[USER_INFO].is_string() && (lacks_mapped || claims["email"].is_null()) {
            let added = self.add_user_info(tokens, &mut claims).await;
            // A login can do without a readable name. But without its groups, it could match a
            // binding rule that excludes one of them.
            if lacks_mapped {
                added?;
            }
        }
        if self.client.logs_claims {
            let method = &self.method.name;
            let claims = claims.to_string();
            tracing::info!(%method, %claims, "login: claims for auth method {method}: {claims}");
        }
        if self.jwt.has_withheld_claim(&claims) {
            return Err(OidcError::WithheldClaim);
        }
        Ok(self.jwt.person(&claims, meta, now).map_err(LoginError::RefusedClaims)?)
    }

    /// Adds the claims that only the UserInfo endpoint has (OpenID Connect Core, section 5.3).
    async fn add_user_info(&self, tokens: &Value, claims: &mut Value) -> Result<(), OidcError> {
        let authorization = format!("Bearer {}", text(tokens, "access_token")?);
        let request = JsonRequest {
            url: endpoint(self.discovery, USER_INFO)?,
            cas: &self.jwt.keys.authorities,
            authorization: &authorization,
            body: None,
        };
        let info = fetch(request).await.map_err(OidcError::Unreachable)?;
        if info["sub"] != claims["sub"] {
            return Err(OidcError::OtherSubject);
        }
        for (name, value) in info.as_object().into_iter().flatten() {
            if claims[name].is_null() {
                claims[name] = value.clone();
            }
        }
        Ok(())
    }
}

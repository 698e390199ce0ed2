//! The leader as the client of an OIDC provider: the authorization code flow (OpenID Connect Core,
//! section 3.1) and the device flow (RFC 8628).
//!
//! The client secret, the PKCE verifier and the provider's tokens stay on the leader. The browser,
//! the CLI and the agent that forwards their requests cannot assert an identity.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use quorate_base::text::escape;
use quorate_host::clock::now_ms;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use store::login::{
    Identity, Jwt, Method,
    oidc::{Client, Expected, Parameters, Step, is_https, is_loopback, merge_user_info},
};

use super::{
    credentials::Usage,
    error::{LoginError, OidcError},
    fetch::{Body, FetchError, JsonRequest, fetch},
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
    pub(super) usage: Usage,
    pub(super) discovery: &'a Value,
}

/// Fails if a provider lacks an endpoint that logins of this client need.
pub(super) fn check_provider(client: &Client, discovery: &Value) -> Result<(), OidcError> {
    endpoint(discovery, AUTHORIZATION)?;
    endpoint(discovery, TOKEN)?;
    if client.has_device_flow {
        if discovery[DEVICE_AUTHORIZATION].is_null() {
            return Err(OidcError::NoDeviceFlow);
        }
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

fn new_verifier() -> Result<String, OidcError> {
    Ok(URL_SAFE_NO_PAD.encode(random::<32>()?))
}

/// The encoded PKCE challenge for a verifier (RFC 7636), to append to a query or a form.
fn challenge(verifier: &str) -> String {
    let digest = URL_SAFE_NO_PAD.encode(Sha256::digest(verifier.as_bytes()));
    format!("&code_challenge={digest}&code_challenge_method=S256")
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
        let mut query = form(&[
            ("response_type", "code"),
            ("client_id", self.client.id.as_str()),
            ("redirect_uri", given.redirect_uri.as_str()),
            ("scope", self.scope().as_str()),
            ("acr_values", self.client.acr_values.join(" ").as_str()),
            ("nonce", nonce.as_str()),
        ]);
        let mut verifier = String::new();
        if self.client.uses_pkce() {
            verifier = new_verifier()?;
            query += &challenge(&verifier);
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
            ("code_verifier", verifier.as_str()),
        ];
        let url = endpoint(self.discovery, TOKEN)?;
        let tokens = self.post(url, &form(&pairs)).await.map_err(|e| self.failure(e))?;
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
        let fields = form(&pairs);
        let url = endpoint(self.discovery, DEVICE_AUTHORIZATION)?;
        let mut answer = self.post(url, &fields).await;
        // RFC 8628 has no PKCE, and a provider that ignores the challenge may refuse the verifier.
        // PKCE adds no safety here, because the device code never leaves the leader unencrypted.
        // So it is only for providers that refuse a request without it, as Keycloak can.
        let mut verifier = String::new();
        let is_incomplete = |e: &FetchError| e.oauth_code() == Some("invalid_request");
        if self.client.uses_pkce() && answer.as_ref().is_err_and(is_incomplete) {
            verifier = new_verifier()?;
            answer = self.post(url, &format!("{fields}{}", challenge(&verifier))).await;
        }
        let answer = answer.map_err(|e| self.failure(e))?;
        // Google has kept the name from a draft of the RFC.
        let is_draft = answer["verification_url"].is_string();
        let field = if is_draft { "verification_url" } else { "verification_uri" };
        let url = safe_url(issuer(self.discovery), &answer, field)?;
        let binding = self.binding(&given);
        let grant = Grant::Device { code: text(&answer, "device_code")?.to_owned(), verifier };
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
        let Grant::Device { code, verifier } = grant else { return Err(OidcError::State) };
        self.states.admit().await?;
        let pairs = [
            ("grant_type", DEVICE_GRANT),
            ("device_code", code.as_str()),
            ("code_verifier", verifier.as_str()),
        ];
        let answer = self.post(endpoint(self.discovery, TOKEN)?, &form(&pairs)).await;
        let tokens = answer.map_err(|e| match e.oauth_code() {
            Some("authorization_pending") => OidcError::Unconfirmed,
            Some("slow_down") => OidcError::TooFast,
            _ => self.failure(e),
        })?;
        self.states.consume(id)?;
        self.identify(&tokens, None, meta).await
    }

    /// Sends encoded form fields and the client's credentials to an endpoint of the provider.
    async fn post(&self, url: &str, fields: &str) -> Result<Value, FetchError> {
        let mut answer = Ok(Value::Null);
        for placement in self.usage.placements(self.client, self.discovery) {
            let credentials = form(&placement.fields(self.client));
            let body = format!("{fields}&{credentials}");
            let request = JsonRequest {
                url,
                cas: &self.jwt.keys.authorities,
                authorization: &placement.authorization(self.client),
                body: Some(Body::Form(body.trim_end_matches('&'))),
            };
            answer = fetch(request).await;
            if !answer.as_ref().is_err_and(FetchError::is_about_credentials) {
                break;
            }
        }
        answer
    }

    /// The error for a failed [`Flow::post`], with the setting that may help.
    fn failure(&self, cause: FetchError) -> OidcError {
        let advice = match cause.oauth_code() {
            None => return OidcError::Unreachable(cause),
            Some("invalid_scope") => "; check OIDCScopes of the auth method",
            Some("unauthorized_client" | "unsupported_grant_type") => self.usage.advice(),
            _ if cause.is_about_credentials() => self.usage.advice(),
            Some("invalid_request") if !self.client.uses_pkce() => {
                "; if it requires PKCE, remove OIDCClientUsePKCE from the auth method"
            }
            Some(_) => "",
        };
        OidcError::Refused { cause, advice }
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
        // Okta's ID tokens have the address, but only its UserInfo says whether it is verified.
        let marks = self.jwt.missing_marks(&claims);
        let lacks_mapped = !self.jwt.has_mapped_claims(&claims);
        let lacks_name = claims["email"].is_null() || claims["email_verified"].is_null();
        if self.discovery[USER_INFO].is_string()
            && (lacks_mapped || lacks_name || !marks.is_empty())
        {
            let added = self.add_user_info(tokens, &mut claims).await;
            // A login can do without a readable name. But without its groups, it could match a
            // binding rule that excludes one of them, and without a mark, a rule for an address
            // that it does not own.
            if lacks_mapped || marks.iter().any(|mark| self.may_send(mark)) {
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

    /// Whether the provider may have a claim. Entra ID, for example, has no `email_verified`.
    fn may_send(&self, claim: &str) -> bool {
        let listed = self.discovery["claims_supported"].as_array();
        listed.is_none_or(|listed| listed.contains(&json!(claim)))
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
        merge_user_info(claims, &info);
        Ok(())
    }
}

//! OpenID Connect without its IO: the client's settings, the requests of a login, and the checks of
//! redirect URIs and ID tokens.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{lenient, marks};
use crate::{
    debug::shows,
    text::reader::{self, BodyError, Field, FromField as _, from_object},
};

/// Maximum length of the claim `sub` (OpenID Connect Core, section 2), and of a person's name.
const MAX_SUBJECT_BYTES: usize = 255;

/// The settings with which the cluster is a client of an OIDC provider.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Client {
    /// `OIDCClientID`.
    pub id: String,
    /// `OIDCClientSecret`. It is empty for a public client.
    pub secret: String,
    /// `OIDCScopes`: the scopes to request besides `openid`.
    pub scopes: Vec<String>,
    /// `OIDCACRValues`: the accepted ways to authenticate, such as with a second factor.
    pub acr_values: Vec<String>,
    /// `OIDCDeviceFlow`: whether people may log in with a browser on another device.
    pub has_device_flow: bool,
    /// `VerboseOIDCLogging`: whether the leader logs the claims of each login.
    pub logs_claims: bool,
    /// `OIDCDeviceClientID`. It is empty if the device flow uses the same client as browsers.
    pub(super) device_id: String,
    /// `OIDCDeviceClientSecret`. It is empty for a public client.
    pub(super) device_secret: String,
    redirect_uris: Vec<String>,
    pkce: Option<bool>,
}

// `Debug` omits the secrets.
shows!(Client { id });

impl Client {
    /// Reads a field of an auth method's `Config`. Returns whether the field is acceptable.
    pub(super) fn read(&mut self, name: &str, field: Field<'_>) -> Result<bool, BodyError> {
        match name {
            "oidcclientid" => self.id = String::from_field(field)?,
            "oidcclientsecret" => self.secret = String::from_field(field)?,
            "oidcclientusepkce" => self.pkce = lenient::flag(field)?,
            "oidcscopes" => self.scopes = lenient::texts(field)?,
            "oidcacrvalues" if field.value == "" => {
                return Err("no login can have an empty OIDCACRValues; remove the field".into());
            }
            "oidcacrvalues" => self.acr_values = lenient::texts(field)?,
            "oidcdeviceflow" => self.has_device_flow = lenient::flag(field)? == Some(true),
            "oidcdeviceclientid" => self.device_id = String::from_field(field)?,
            "oidcdeviceclientsecret" => self.device_secret = String::from_field(field)?,
            "allowedredirecturis" => self.redirect_uris = lenient::texts(field)?,
            "verboseoidclogging" => self.logs_claims = lenient::flag(field)? == Some(true),
            _ => return Ok(reader::is_empty(&field.value)),
        }
        Ok(true)
    }

    /// Fails if nobody could log in safely with these settings at `provider`.
    pub(super) fn validate(&self, provider: &str) -> Result<(), BodyError> {
        for (is_missing, name) in [
            (provider.is_empty(), "OIDCDiscoveryURL"),
            (self.id.is_empty(), "OIDCClientID"),
            (self.redirect_uris.is_empty() && !self.has_device_flow, "AllowedRedirectURIs"),
        ] {
            if is_missing {
                return Err(format!("'{name}' must be set for type \"oidc\"").into());
            }
        }
        if self.has_device_client() && !self.has_device_flow {
            return Err("'OIDCDeviceFlow' must be true if 'OIDCDeviceClientID' is set".into());
        }
        if !self.has_device_client() && !self.device_secret.is_empty() {
            return Err("'OIDCDeviceClientSecret' needs 'OIDCDeviceClientID'".into());
        }
        if !is_https(provider) && !is_loopback(provider) {
            return Err("'OIDCDiscoveryURL' must begin with https:// for type \"oidc\"".into());
        }
        if self.secret.is_empty() && !self.uses_pkce() {
            return Err("'OIDCClientSecret' must be set if 'OIDCClientUsePKCE' is false".into());
        }
        let is_invalid = |uri: &&String| !uri.contains(":/") || uri.contains(['#', '*', ' ']);
        if let Some(uri) = self.redirect_uris.iter().find(is_invalid) {
            let rule = "must be a whole URL, without a fragment or wildcard";
            return Err(format!("{uri:?} in 'AllowedRedirectURIs' {rule}").into());
        }
        Ok(())
    }

    /// Whether the device flow has a client of its own.
    pub fn has_device_client(&self) -> bool {
        !self.device_id.is_empty()
    }

    /// Whether logins use PKCE (RFC 7636).
    pub fn uses_pkce(&self) -> bool {
        self.pkce != Some(false)
    }

    /// Whether the provider may send an authorization code to `uri`. The match is exact, except for
    /// the port of a loopback address (RFC 8252, section 7.3).
    pub(crate) fn allows_redirect(&self, uri: &str) -> bool {
        let local = loopback_parts(uri);
        let is_same_but_for_port = |other: &str| local.is_some() && local == loopback_parts(other);
        self.redirect_uris.iter().any(|allowed| allowed == uri || is_same_but_for_port(allowed))
    }

    /// The checks that an ID token needs beyond those of any JWT (OpenID Connect Core, section
    /// 3.1.3.7). `trusted` has the audiences that the token may have besides this client.
    pub(super) fn check(
        &self,
        claims: &Value,
        expected: Expected<'_>,
        trusted: &[String],
    ) -> Result<(), &'static str> {
        if issuer(claims) != expected.issuer {
            return Err("invalid issuer claim (iss)");
        }
        if short_text(claims, "sub").is_none() || !claims["iat"].is_number() {
            return Err("an OIDC ID token needs sub and iat");
        }
        let audiences = match &claims["aud"] {
            Value::Array(all) => all.as_slice(),
            one => std::slice::from_ref(one),
        };
        if !audiences.iter().any(|audience| *audience == self.id) {
            return Err("aud claim does not contain the OIDCClientID");
        }
        let is_trusted = |one: &Value| *one == self.id || trusted.iter().any(|name| one == name);
        if !audiences.iter().all(is_trusted) {
            return Err("aud claim has another audience, which is not in BoundAudiences");
        }
        if claims.get("azp").is_some_and(|party| *party != self.id) {
            return Err("the ID token was issued to another client (azp)");
        }
        if expected.nonce.is_some_and(|nonce| claims["nonce"] != nonce) {
            return Err("the ID token belongs to another login (nonce)");
        }
        // A person can remove `acr_values` from the browser's address, so asking is not enough.
        let has_class = self.acr_values.iter().any(|class| claims["acr"] == *class);
        if !self.acr_values.is_empty() && !has_class {
            return Err("acr claim is not in OIDCACRValues");
        }
        Ok(())
    }
}

/// What the ID token of one login must say.
#[derive(Clone, Copy, Debug)]
pub struct Expected<'a> {
    /// The issuer in the provider's discovery document.
    pub issuer: &'a str,
    /// The nonce of the authorization request. The device flow has none.
    pub nonce: Option<&'a str>,
}

fn short_text<'a>(claims: &'a Value, name: &str) -> Option<&'a str> {
    claims[name].as_str().filter(|text| (1..=MAX_SUBJECT_BYTES).contains(&text.len()))
}

/// The issuer of an ID token. Google may leave the scheme out of its own name.
pub(super) fn issuer(claims: &Value) -> &str {
    match claims["iss"].as_str().unwrap_or_default() {
        "accounts.google.com" => "https://accounts.google.com",
        issuer => issuer,
    }
}

/// The description of a person's token begins with this. The claim `sub` follows, and then a colon
/// and the login's `Meta` as a JSON object, if there is any.
pub(crate) const DESCRIPTION_START: &str = "token created via OIDC login of subject ";

/// The claim `sub` in the description of a token. `None` unless an OIDC login has written it.
pub fn subject_in(description: &str) -> Option<&str> {
    let rest = description.strip_prefix(DESCRIPTION_START)?;
    Some(rest.split_once(": {\"").map_or(rest, |(subject, _)| subject))
}

/// The name by which colleagues know the subject of these claims.
pub(super) fn person(claims: &Value) -> &str {
    // Anybody can enter a colleague's address.
    let names = ["email", "preferred_username", "sub"].into_iter();
    let mut trusted = names.filter(|name| !marks::is_unverified(claims, name));
    trusted.find_map(|name| short_text(claims, name)).unwrap_or_default()
}

/// Adds the claims of a UserInfo response to those of an ID token. The ID token's claims win,
/// except that either source can mark a claim as unverified.
pub fn merge_user_info(claims: &mut Value, info: &Value) {
    for (name, value) in info.as_object().into_iter().flatten() {
        if claims[name].is_null() || marks::is_denial(name, value) {
            claims[name] = value.clone();
        }
    }
}

/// Whether a URL has the scheme `https`.
pub fn is_https(url: &str) -> bool {
    url.get(..8).is_some_and(|scheme| scheme.eq_ignore_ascii_case("https://"))
}

/// Whether a URL is for plain HTTP that does not leave the host.
pub fn is_loopback(url: &str) -> bool {
    loopback_parts(url).is_some()
}

/// The host of a loopback URL, and all that follows its port.
fn loopback_parts(url: &str) -> Option<(&str, &str)> {
    let rest = url.strip_prefix("http://")?;
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.len() <= 5 && port.parse::<u16>().is_ok() => host,
        _ => authority,
    };
    ["localhost", "127.0.0.1", "[::1]"].contains(&host).then_some((host, path))
}

/// A step of a login. Each step has its own route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Returns the provider's address that the browser has to open.
    AuthUrl,
    /// Exchanges the authorization code, which the browser has brought back, for an ACL token.
    Callback,
    /// Returns the code that the person has to enter on another device.
    DeviceCode,
    /// Returns an ACL token once the person has confirmed that code.
    DeviceToken,
}

impl Step {
    /// The step with this route, or `None` for any other route.
    pub fn at(path: &str) -> Option<Self> {
        match path.strip_prefix("/v1/acl/oidc/")? {
            "auth-url" => Some(Self::AuthUrl),
            "callback" => Some(Self::Callback),
            "device-code" => Some(Self::DeviceCode),
            "device-token" => Some(Self::DeviceToken),
            _ => None,
        }
    }
}

/// The body of the request for a [`Step`].
#[derive(Clone, Default)]
pub struct Parameters {
    /// The name of the auth method.
    pub method: String,
    /// A secret of the caller, which must be the same in both steps of a login. It makes the state
    /// and the code useless to somebody who sees the addresses in the browser.
    pub client_nonce: String,
    /// In the first step: where the provider sends the browser afterwards.
    pub redirect_uri: String,
    /// In the first step: metadata for the token's description.
    pub meta: BTreeMap<String, String>,
    /// In the second step: the state from the first step.
    pub state: String,
    /// In the second step: the authorization code.
    pub code: String,
    /// In the second step: the parameter `iss` of the redirect (RFC 9207), or an empty text if it
    /// had none. `None` if the caller cannot pass the parameter on, like Consul's Go client.
    pub issuer: Option<String>,
}

// `Debug` omits the secrets.
shows!(Parameters { method });

from_object!(Parameters {
    "authmethod" => method, "clientnonce" => client_nonce, "redirecturi" => redirect_uri,
    "meta" => meta, "state" => state, "code" => code, "iss" => issuer,
});

impl Parameters {
    /// Parses the body of a request.
    ///
    /// # Errors
    /// Fails if the body is no JSON object, or has an unknown field.
    pub fn parse(body: &[u8]) -> Result<Self, BodyError> {
        reader::parse(body)
    }
}

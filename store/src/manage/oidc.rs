//! The routes with which people log in at an OIDC provider. The store checks a request and creates
//! the token. In between, the agent on the leader talks to the provider.

use serde_json::json;

use super::{
    login,
    request::{Manage, Managed, PlanContext, Planned, answer, ask_provider, content, decoding},
};
use crate::{
    limits::check_length,
    login::{
        Method,
        oidc::{DESCRIPTION_START, Parameters, Step},
    },
};

/// The lifetime of a person's token if the auth method has no `MaxTokenTTL`. The cluster does not
/// learn when the provider disables an account, so such a token must not live forever.
const DEFAULT_LIFETIME_MS: u64 = 8 * 3600 * 1000;
/// Maximum size of `Meta` in JSON. It is part of the login's state, which has to fit into a URL.
const MAX_META_BYTES: usize = 512;
/// Maximum size of the body of a request.
const MAX_REQUEST_BYTES: usize = 16 << 10;

/// Lists what a login page has to know about the auth methods of type `oidc`.
pub(super) fn methods(cx: &PlanContext<'_>) -> Planned {
    let shown = cx.entries("method").map(content::<Method>).filter_map(|method| {
        let client = method.oidc_client()?;
        Some(json!({
            "Name": method.name,
            "DisplayName": method.display_name,
            "DeviceFlow": client.has_device_flow,
        }))
    });
    answer(&shown.collect())
}

/// Handles any [`Step`] of a login. A step that identifies nobody is answered by the agent on the
/// leader, and writes nothing.
pub(super) fn step(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let step = Step::at(&request.path).ok_or_else(Managed::missing)?;
    check_length("the request", &String::from_utf8_lossy(&request.body), MAX_REQUEST_BYTES)
        .map_err(Managed::wrong)?;
    let given = Parameters::parse(&request.body).map_err(decoding("OIDC login"))?;
    check_length("Meta", &json!(given.meta).to_string(), MAX_META_BYTES).map_err(Managed::wrong)?;
    let name = &given.method;
    let mut method = login::method(cx, name)?;
    let Some(client) = method.oidc_client() else {
        return Err(Managed::wrong(format!(
            "the auth method {name:?} does not have the type oidc; log in with a bearer token"
        )));
    };
    match step {
        Step::AuthUrl if !client.allows_redirect(&given.redirect_uri) => {
            return Err(Managed::wrong(format!(
                "unauthorized redirect_uri: add {:?} to AllowedRedirectURIs of the auth method \
                 {name:?}",
                given.redirect_uri
            )));
        }
        Step::DeviceCode | Step::DeviceToken if !client.has_device_flow => {
            return Err(Managed::wrong(format!(
                "the auth method {name:?} does not allow the device flow; set OIDCDeviceFlow in \
                 its Config"
            )));
        }
        Step::Callback | Step::DeviceToken if !given.meta.is_empty() => {
            return Err(Managed::wrong("Meta belongs into the request that begins the login"));
        }
        _ => {}
    }
    let Some(identity) = request.identity(&method) else { return ask_provider(method, None) };
    if method.lifetime == 0 {
        method.lifetime = DEFAULT_LIFETIME_MS;
    }
    let person = identity.person();
    let description = format!("{DESCRIPTION_START}{}", person.subject);
    login::issue(cx, request, method, identity, login::with_meta(description, &person.meta)?)
}

//! Restrictions that apply before the ACL check: `http_config`, and the rules for browsers.
//!
//! A read-only client changes nothing, and gets no secret with which it could write elsewhere.

use std::borrow::Cow;

use hyper::{Method, http::request::Parts};
use serde_json::Value;
use store::{access::NOBODY, manage::ops::Effect, text::fields::plain_name};

use crate::{
    browser::{Page, Site},
    config::HttpConfig,
    error::ApiError,
    handlers::ui,
    path::without_empty_parts,
    permit,
    query::{Query, percent_decode},
    reply::{Layout, Reply},
    router::route_of,
    state::ServerState,
    upload::Origin,
};

/// The answer for a path in `http_config.block_endpoints`, as in Consul.
const BLOCKED: &str = "Endpoint is blocked by agent configuration";
/// The error text for a client that is not in `http_config.allow_write_http_from`. Its first words
/// are those of Consul's error.
pub const READ_ONLY: &str = "Access is restricted: this client may only read \
    (http_config.allow_write_http_from), and gets no keys";
const CROSS_ORIGIN: &str = "Access is restricted: a web page of another origin may only read; to \
    allow it, set its origin as Access-Control-Allow-Origin in http_config.response_headers";
const REBINDABLE: &str = "Access is restricted: a foreign web page could use this host name for \
    DNS rebinding; add it to http_config.allowed_hosts, or use the agent's IP address, HTTPS or an \
    ACL token";

/// The JSON pointers of the fields that hold token secrets, in the replies of routes marked
/// [`Effect::ShowsTokens`].
const SECRET_FIELDS: [&str; 3] = ["/SecretID", "/Token", "/Query/Token"];
/// The names of the secret fields in the `Config` of an auth method or CA. They are in lower case
/// without underscores, and keys are compared in that form, because a stored `Config` spells its
/// keys as the client did.
const SECRET_SETTINGS: [&str; 4] =
    ["serviceaccountjwt", "oidcclientsecret", "oidcdeviceclientsecret", "privatekey"];
const HIDDEN: &str = "<hidden>";

/// Whether a client gets the whole response, or the response with its secrets hidden.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admitted {
    Fully,
    WithoutSecrets,
}

/// Fails if the path is blocked, or if a read-only client tries to write or to read a secret.
pub(super) async fn admit(
    server: &ServerState,
    Origin { ip, is_tls }: Origin,
    head: &Parts,
) -> Result<Admitted, ApiError> {
    let config = &server.config;
    let info = &server.info;
    let site = Site {
        response_headers: &config.headers,
        allowed_hosts: &config.allowed_hosts,
        is_tls,
        node: info.name.as_str(),
        domains: &[&info.domain, info.alt_domain.as_deref().unwrap_or(&info.domain)],
    };
    let restriction = match site.page(&head.headers) {
        Page::Trusted => None,
        Page::CrossOrigin => Some(CROSS_ORIGIN),
        Page::Rebindable if writes_without_origin(head) => None,
        Page::Rebindable => Box::pin(restrict_rebindable(server, &site, head)).await?,
    };
    let restriction = if config.may_write(ip) { restriction } else { Some(READ_ONLY) };
    decide(config, restriction, &head.method, head.uri.path())
}

/// Whether the blocked prefix `start` covers `path`. The journal shows and restores the objects of
/// other routes, so it must not be a way around a block of those.
fn blocks(start: &str, path: &str) -> bool {
    const IN_JOURNAL: [&str; 13] = [
        "/v1/kv/",
        "/v1/session",
        "/v1/query",
        "/v1/config",
        "/v1/connect/intentions",
        "/v1/acl/policy",
        "/v1/acl/policies",
        "/v1/acl/role",
        "/v1/acl/token",
        "/v1/acl/auth-method",
        "/v1/acl/binding-rule",
        "/v1/quorate/invitation",
        "/v1/operator/autopilot/configuration",
    ];
    let overlaps = |route: &str| route.starts_with(start) || start.starts_with(route);
    path.starts_with(start)
        || (path.starts_with("/v1/quorate/journal") && IN_JOURNAL.into_iter().any(overlaps))
}

/// Decides whether a request is refused, answered, or answered with secrets hidden. That depends on
/// whether its path is blocked, and whether its route writes or shows secrets. `restriction` is set
/// if the client is read-only, and has the error text that says why.
fn decide(
    config: &HttpConfig,
    restriction: Option<&'static str>,
    method: &Method,
    path: &str,
) -> Result<Admitted, ApiError> {
    let short = without_empty_parts(path);
    let decoded = percent_decode(&short).unwrap_or(Cow::Borrowed(&short));
    // A read of a key may ignore an extra slash, also one that was escaped.
    let decoded = without_empty_parts(&decoded);
    if config.blocked.iter().any(|start| blocks(start, &decoded)) {
        return Err(ApiError::Closed(BLOCKED));
    }
    let Some(why) = restriction else { return Ok(Admitted::Fully) };
    match route_of(method, path).map(|route| route.effect) {
        Some(Effect::Shows) => Ok(Admitted::Fully),
        Some(Effect::ShowsTokens) => Ok(Admitted::WithoutSecrets),
        // A read without a route is harmless: it gets the web UI, the ACME directory, or an error.
        None if [Method::GET, Method::HEAD, Method::OPTIONS].contains(method) => {
            Ok(Admitted::Fully)
        }
        Some(Effect::ShowsSecret | Effect::Changes | Effect::Updates | Effect::Deletes) | None => {
            Err(ApiError::Closed(why))
        }
    }
}

/// Whether a write has neither `Origin` nor `Sec-Fetch-Site`. Browsers always send one with a
/// write, so this identifies HTTP libraries whose other headers look like a browser's.
fn writes_without_origin(head: &Parts) -> bool {
    ![Method::GET, Method::HEAD].contains(&head.method)
        && !["origin", "sec-fetch-site"].iter().any(|name| head.headers.contains_key(*name))
}

/// Restricts a web page that may have reached the agent by DNS rebinding. Returns `None` if the
/// request has a valid token, and otherwise the error text for a read-only client. Fails if ACLs
/// allow everything by default, because unlike a page of another origin, such a page sees the
/// replies.
async fn restrict_rebindable(
    server: &ServerState,
    site: &Site<'_>,
    head: &Parts,
) -> Result<Option<&'static str>, ApiError> {
    let query = Query::parse(head.uri.query().unwrap_or_default())?;
    let caller = permit::caller(&query, &head.headers);
    // An unknown token needs no error here, because the route's ACL check refuses it.
    let Ok(who) = server.access().who(&caller).await else { return Ok(Some(REBINDABLE)) };
    if !["", NOBODY].contains(&caller.secret()) && !who.accessor().is_empty() {
        return Ok(None);
    }
    // The web UI has to load before it can ask for a token.
    let is_login = who.is_controlled() && ui::find(&head.method, head.uri.path()).is_some();
    match !who.by_default() || is_login || site.lets_every_page_read() {
        true => Ok(Some(REBINDABLE)),
        false => Err(ApiError::Closed(REBINDABLE)),
    }
}

impl Admitted {
    /// Hides the secrets in a reply for a read-only client. A handler cannot do this, because the
    /// reply may come from another datacenter, which knows the token but not the client's address.
    pub(super) fn apply(self, reply: Reply) -> Reply {
        if self == Self::Fully {
            return reply;
        }
        let Ok(mut json) = serde_json::from_slice::<Value>(&reply.body) else { return reply };
        let items = match &mut json {
            Value::Array(items) => items.as_mut_slice(),
            item => std::slice::from_mut(item),
        };
        for item in items {
            for field in SECRET_FIELDS {
                if let Some(secret) = item.pointer_mut(field).filter(|secret| **secret != "") {
                    *secret = HIDDEN.into();
                }
            }
            let config = item.get_mut("Config").and_then(Value::as_object_mut);
            for (name, value) in config.into_iter().flatten() {
                if SECRET_SETTINGS.contains(&&*plain_name(name)) {
                    *value = HIDDEN.into();
                }
            }
        }
        let layout = if reply.body.ends_with(b"\n") { Layout::Pretty } else { Layout::Compact };
        Reply { body: Reply::json(&json, layout).body, ..reply }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_journal_is_no_way_around_a_blocked_path() {
        let starts = ["/v1/kv/secrets", "/v1/acl", "/v1/acl/bootstrap", "/v1/agent"];
        let blocked = starts.map(|start| blocks(start, "/v1/quorate/journal/undo/7"));
        assert_eq!(blocked, [true, true, false, false]);
    }

    #[test]
    fn the_secret_of_an_auth_method_is_hidden_in_any_spelling() {
        for key in
            ["ServiceAccountJWT", "serviceaccountjwt", "service_account_jwt", "OIDCClientSecret"]
        {
            let method = |jwt: &str| serde_json::json!({ "Config": { "Host": "a", key: jwt } });
            let reply = Reply::json(&method("secret"), Layout::Compact);
            let shown = Admitted::WithoutSecrets.apply(reply).body;
            assert_eq!(serde_json::from_slice::<Value>(&shown).unwrap(), method(HIDDEN));
        }
    }

    #[test]
    fn some_paths_are_blocked_and_some_clients_only_read() {
        let config = HttpConfig {
            blocked: vec!["/v1/agent/self".into(), "/v1/kv/secret".into()],
            writers: vec!["10.0.0.0/8".parse().unwrap(), "::1/128".parse().unwrap()],
            ..HttpConfig::default()
        };
        let get = Method::GET;
        let put = Method::PUT;
        let all = Ok(Admitted::Fully);
        for (from, method, path, want) in [
            ("10.1.2.3", &get, "/v1/agent/self", Err(BLOCKED)),
            ("10.1.2.3", &put, "//v1//kv/secret/a", Err(BLOCKED)),
            ("10.1.2.3", &put, "/v1/kv/%73ecret/a", Err(BLOCKED)),
            ("10.1.2.3", &get, "/v1/kv//%2Fsecret", Err(BLOCKED)),
            ("10.1.2.3", &put, "/v1/kv/a", all),
            ("10.1.2.3", &get, "/v1/snapshot", all),
            ("::ffff:10.1.2.3", &put, "/v1/kv/a", all),
            ("::1", &put, "/v1/kv/a", all),
            ("127.0.0.1", &get, "/v1/kv/a", all),
            ("127.0.0.1", &put, "/v1/kv/a", Err(READ_ONLY)),
            ("127.0.0.1", &Method::DELETE, "/v1/kv/a", Err(READ_ONLY)),
            ("127.0.0.1", &get, "//v1/agent//connect/ca/leaf/%64b", Err(READ_ONLY)),
            ("127.0.0.1", &Method::OPTIONS, "/v1/snapshot", all),
            ("127.0.0.1", &get, "/v1/acl/token/self", Ok(Admitted::WithoutSecrets)),
            // A client on a Unix socket has no IP address.
            ("", &get, "/v1/kv/a", all),
            ("", &put, "/v1/kv/a", Err(READ_ONLY)),
        ] {
            let restriction = (!config.may_write(from.parse().ok())).then_some(READ_ONLY);
            let got = decide(&config, restriction, method, path);
            assert_eq!(got, want.map_err(ApiError::Closed), "{from} {path}");
        }
        assert!(HttpConfig::default().may_write(None));
    }
}

//! An ACME server (RFC 8555), from which programs such as Caddy and certbot get certificates for
//! services and hosts.
//!
//! There is no challenge: the account belongs to a token, which has to have the right to change the
//! service. Without access control, only programs on this host get certificates, and only for what
//! runs here.
//!
//! - `renewal` says when to renew, and revokes certificates.
//! - `issuance` takes orders, and has them signed.
//! - `accounts` has accounts. They are in the Raft log, so a client can ask another agent later.
//! - `csr` checks certificate signing requests.
//! - `orders` remembers orders and nonces.
//! - `message` takes requests apart, and checks their signatures.

mod accounts;
mod csr;
#[cfg(feature = "fuzzing")]
pub mod fuzz_tests;
mod issuance;
mod message;
mod orders;
mod renewal;

use std::net::{IpAddr, SocketAddr};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use hyper::{
    HeaderMap, Method, StatusCode,
    header::{
        ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, LINK, LOCATION, RETRY_AFTER,
    },
    http::request::Parts,
};
use quorate_agent::servers::leaves::random;
use quorate_host::net::interfaces;
use serde::Serialize;
use serde_json::{Value, json};
use store::{access::Caller, manage::Manage};

use crate::{api::Api, call::Call, error::ApiError, reply::Reply};
use message::{ALGORITHMS, Problem, Signed, binding_key, decode, malformed};

pub(super) use orders::Orders;

/// All paths begin with this.
pub(super) const PLACE: &str = "/acme/";

/// A client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    /// `None`: it uses a Unix socket.
    pub(super) ip: Option<IpAddr>,
    pub(super) is_tls: bool,
}

/// What a handler answers.
struct Done {
    status: StatusCode,
    body: Body,
    location: Option<String>,
    /// The URL of a challenge's authorization.
    up: Option<String>,
    /// In seconds.
    retry_after: Option<u64>,
}

enum Body {
    Nothing,
    Json(Value),
    Certificate(String),
}

impl Done {
    const fn new(status: StatusCode, body: Body) -> Self {
        Self { status, body, location: None, up: None, retry_after: None }
    }

    const fn json(status: StatusCode, value: Value) -> Self {
        Self::new(status, Body::Json(value))
    }
}

impl From<Problem> for Done {
    fn from(problem: Problem) -> Self {
        let mut body = json!({
            "type": format!("urn:ietf:params:acme:error:{}", problem.kind),
            "detail": problem.what,
            "status": problem.status.as_u16(),
        });
        if problem.kind == "badSignatureAlgorithm" {
            body["algorithms"] = json!(ALGORITHMS);
        }
        let retry_after = (problem.kind == "rateLimited").then_some(3600);
        Self { location: problem.location, retry_after, ..Self::json(problem.status, body) }
    }
}

fn not_found(what: &str) -> Problem {
    malformed(&format!("this agent knows no such {what}; begin at /acme/directory"))
        .with_status(StatusCode::NOT_FOUND)
}

/// Seconds since 1970 in the form of RFC 3339.
fn timestamp(seconds: u64) -> String {
    let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
    jiff::Timestamp::from_second(seconds).unwrap_or_default().to_string()
}

/// Answers a request.
pub(super) async fn answer(api: &Api, from: Origin, head: &Parts, body: &[u8]) -> Reply {
    let server = Server { api, from, head, base: base_url(from.is_tls, &head.headers) };
    let path = head.uri.path().strip_prefix(PLACE).unwrap_or_default();
    let done = match (&head.method, path.split_once('/').unwrap_or((path, ""))) {
        (&Method::GET | &Method::HEAD, ("directory", "")) => Ok(server.directory()),
        (&Method::HEAD, ("nonce", "")) => Ok(Done::new(StatusCode::OK, Body::Nothing)),
        (&Method::GET, ("nonce", "")) => Ok(Done::new(StatusCode::NO_CONTENT, Body::Nothing)),
        (&Method::GET, ("renewal", id)) => server.renewal_info(id),
        (&Method::POST, resource) => match server.signed(path, body) {
            Ok(signed) => server.post(resource, &signed).await,
            Err(problem) => Err(problem),
        },
        _ => Err(malformed("this path needs a signed POST; begin at /acme/directory")
            .with_status(StatusCode::METHOD_NOT_ALLOWED)),
    };
    server.reply(done.unwrap_or_else(Done::from))
}

/// What reverse proxies say in `X-Forwarded-NAME`, or as `NAME=` in `Forwarded` (RFC 7239). The
/// first value is about the client.
fn forwarded<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    let values = |header: &str| {
        let all = headers.get_all(header).into_iter().map(|v| v.to_str().unwrap_or("unknown"));
        all.flat_map(|value| value.split([',', ';'])).map(str::trim).collect::<Vec<_>>()
    };
    let pairs = values("forwarded").into_iter().filter_map(|pair| pair.split_once('='));
    let named = pairs.filter(move |(key, _)| key.eq_ignore_ascii_case(name));
    let named = named.map(|(_, value)| value.trim_matches('"'));
    values(&format!("x-forwarded-{name}")).into_iter().chain(named)
}

/// The beginning of all URLs, as the client sees them. A false header misleads only its sender.
fn base_url(is_tls: bool, headers: &HeaderMap) -> String {
    let proxied_tls = forwarded(headers, "proto").next().map(|p| p.eq_ignore_ascii_case("https"));
    let scheme = if proxied_tls.unwrap_or(is_tls) { "https" } else { "http" };
    let host = forwarded(headers, "host").next().or_else(|| headers.get("host")?.to_str().ok());
    // Answers repeat it for each name and order.
    let host = host.filter(|host| host.len() <= MAX_HOST_BYTES);
    format!("{scheme}://{}/acme", host.unwrap_or("localhost"))
}

/// A host name with a port.
const MAX_HOST_BYTES: usize = 260;

/// Whether an address belongs to this host, which may have several.
fn is_own(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    ip.is_loopback() || interfaces().iter().any(|one| one.address.is_some_and(|at| at.0 == ip))
}

/// Whether a client is on this host, as far as reverse proxies tell.
fn is_local(from: Origin, headers: &HeaderMap) -> bool {
    let is_local = |client: &str| {
        let with_port = client.parse::<SocketAddr>().map(|address| address.ip());
        with_port.or_else(|_| client.trim_matches(['[', ']']).parse()).is_ok_and(is_own)
    };
    from.ip.is_none_or(is_own) && forwarded(headers, "for").all(is_local)
}

struct Server<'a> {
    api: &'a Api,
    from: Origin,
    head: &'a Parts,
    /// The beginning of all URLs.
    base: String,
}

impl Server<'_> {
    fn directory(&self) -> Done {
        let base = &self.base;
        let needs_token = self.api.access().is_controlled();
        Done::json(
            StatusCode::OK,
            json!({
                "newNonce": format!("{base}/nonce"),
                "newAccount": format!("{base}/account"),
                "newOrder": format!("{base}/order"),
                "revokeCert": format!("{base}/revoke"),
                "keyChange": format!("{base}/key-change"),
                "renewalInfo": format!("{base}/renewal"),
                "meta": { "externalAccountRequired": needs_token },
            }),
        )
    }

    fn reply(&self, done: Done) -> Reply {
        let kind = match (&done.body, done.status.is_success()) {
            (Body::Nothing, _) => None,
            (Body::Certificate(_), _) => Some("application/pem-certificate-chain"),
            (Body::Json(_), true) => Some("application/json"),
            (Body::Json(_), false) => Some("application/problem+json"),
        };
        let mut headers = HeaderMap::new();
        let mut set = |name: HeaderName, value: &str| {
            if let Ok(value) = HeaderValue::from_str(value) {
                headers.insert(name, value);
            }
        };
        set(HeaderName::from_static("replay-nonce"), &self.api.orders().nonce());
        set(CACHE_CONTROL, "no-store");
        let up = done.up.map(|url| format!("<{url}>;rel=\"up\", ")).unwrap_or_default();
        set(LINK, &format!("{up}<{}/directory>;rel=\"index\"", self.base));
        kind.into_iter().for_each(|kind| set(CONTENT_TYPE, kind));
        done.location.iter().for_each(|at| set(LOCATION, at));
        done.retry_after.iter().for_each(|seconds| set(RETRY_AFTER, &seconds.to_string()));
        if done.status == StatusCode::METHOD_NOT_ALLOWED {
            set(ALLOW, "POST");
        }
        let body = match done.body {
            Body::Nothing => String::new(),
            Body::Json(value) => value.to_string(),
            Body::Certificate(pem) => pem,
        };
        let headers = Some(std::sync::Arc::new(headers));
        Reply { body: body.into(), headers, ..Reply::empty(done.status) }
    }

    /// Reads a POST, and checks all but its signature.
    fn signed(&self, path: &str, body: &[u8]) -> Result<Signed, Problem> {
        let kind = self.head.headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
        let kind = kind.unwrap_or_default().split(';').next().unwrap_or_default().trim();
        if !kind.eq_ignore_ascii_case("application/jose+json") {
            return Err(malformed("Content-Type must be application/jose+json")
                .with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE));
        }
        let signed = Signed::parse(body)?;
        if !self.api.orders().take_nonce(&decode(signed.nonce.as_deref().unwrap_or_default())?) {
            return Err(Problem::new("badNonce", "the nonce is unknown, or was used before"));
        }
        let url = format!("{}/{path}", self.base);
        if signed.url != url {
            let what = format!(
                "the signed URL is not {url}; a reverse proxy has to send Host and \
                 X-Forwarded-Proto as the client does"
            );
            return Err(Problem::new("unauthorized", &what));
        }
        Ok(signed)
    }

    async fn post(&self, resource: (&str, &str), signed: &Signed) -> Result<Done, Problem> {
        match resource {
            ("account", "") => return self.new_account(signed).await,
            ("revoke", "") => return self.revoke(signed).await,
            _ => {}
        }
        let (by, payload) = (&self.requester(signed).await?, &signed.payload()?);
        match resource {
            ("directory", "") => Ok(self.directory()),
            ("nonce", "") => Ok(Done::new(StatusCode::NO_CONTENT, Body::Nothing)),
            ("account", id) => self.update_account(by, id, payload).await,
            ("key-change", "") => self.change_key(by, signed).await,
            ("orders", id) => self.list_orders(by, id),
            ("order", "") => self.new_order(by, payload).await,
            ("order", id) => self.with_order(by, id, |order| Ok(self.show_order(order))),
            ("authorization", item) => {
                let shown = self.authorization(by, item, payload["status"] == "deactivated")?;
                Ok(Done::json(StatusCode::OK, shown))
            }
            ("challenge", item) => {
                let shown = self.authorization(by, item, false)?["challenges"][0].take();
                let up = Some(format!("{}/authorization/{item}", self.base));
                Ok(Done { up, ..Done::json(StatusCode::OK, shown) })
            }
            ("finalize", id) => self.finalize(by, id, payload).await,
            ("certificate", id) => self.certificate(by, id),
            _ => Err(not_found("path")),
        }
    }

    /// Fails if the client is on another host.
    fn must_be_here(&self) -> Result<(), Problem> {
        if is_local(self.from, &self.head.headers) {
            return Ok(());
        }
        let what = "without access control, an agent gives certificates only to its own host";
        Err(Problem::new("unauthorized", what))
    }

    /// Repeats a check that fails with what the leader knows now. An account, its key or a policy
    /// may have been changed through another agent a moment ago.
    async fn or_after_catch_up<T>(
        &self,
        check: impl Fn() -> Result<T, Problem>,
    ) -> Result<T, Problem> {
        if let Ok(passed) = check() {
            return Ok(passed);
        }
        self.api.access().catch_up().await;
        check()
    }

    /// Sends the leader a request with a method, a path, its variable part, and a parameter.
    async fn ask_leader(
        &self,
        (method, path, item): (&str, &str, &str),
        parameter: Option<(&str, String)>,
        body: &impl Serialize,
    ) -> Result<Value, Problem> {
        let request = Manage {
            method: method.into(),
            path: path.into(),
            item: item.into(),
            query: parameter.into_iter().map(|(name, value)| (name.into(), value)).collect(),
            body: serde_json::to_vec(body).unwrap_or_default(),
            random: random()?,
            ..Manage::default()
        };
        let (_, managed) = self.api.store().manage(&Caller::Anybody, request).await?;
        Err(match managed.status {
            200 => return Ok(serde_json::from_str(&managed.body).unwrap_or_default()),
            400 => malformed(&managed.body),
            403 => Problem::new("unauthorized", &managed.body),
            409 => malformed(&managed.body).with_status(StatusCode::CONFLICT),
            429 => Problem::new("rateLimited", &managed.body),
            _ => Problem::new("serverInternal", &managed.body),
        })
    }
}

/// `GET /v1/acme/key`: what an ACME client has to set to use the token of the request.
pub(super) async fn key(api: &Api, call: &Call<'_>) -> Result<Reply, ApiError> {
    let gate = api.access();
    if !gate.is_controlled() {
        return Ok(Reply::json(&json!({ "KeyID": "", "HMACKey": "" }), call.layout()));
    }
    let accessor = call.who.accessor();
    let hash = gate.with_book(|book| book.hash_of(accessor));
    let none = || {
        ApiError::Closed(
            "this token cannot get certificates over ACME: it needs a SecretID that the servers \
             have chosen",
        )
    };
    let key = URL_SAFE_NO_PAD.encode(binding_key(&hash.ok_or_else(none)?));
    Ok(Reply::json(&json!({ "KeyID": accessor, "HMACKey": key }), call.layout()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_addresses_of_this_host_are_its_own() {
        for (ip, want) in [("127.0.0.2", true), ("::ffff:127.0.0.1", true), ("192.0.2.1", false)] {
            assert_eq!(is_own(ip.parse().unwrap()), want, "{ip}");
        }
    }

    fn headers(text: &'static str) -> HeaderMap {
        let pairs = text.lines().filter_map(|line| line.split_once(": "));
        pairs.map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap())).collect()
    }

    #[test]
    fn urls_are_those_in_front_of_a_reverse_proxy() {
        for (text, want) in [
            ("host: a:8500", "http://a:8500/acme"),
            ("host: a:9443\nx-forwarded-proto: https, http", "https://a:9443/acme"),
            ("host: b\nx-forwarded-host: a\nx-forwarded-proto: HTTPS", "https://a/acme"),
            ("host: b\nforwarded: for=c;Proto=https;host=\"a:1\", proto=http", "https://a:1/acme"),
        ] {
            assert_eq!(base_url(false, &headers(text)), want);
        }
    }

    #[test]
    fn a_reverse_proxy_on_this_host_makes_no_client_local() {
        let proxy = Origin { ip: Some([127, 0, 0, 1].into()), is_tls: false };
        for (text, want) in [
            ("", true),
            ("x-forwarded-for: 127.0.0.1", true),
            ("forwarded: for=\"[::1]:4711\"", true),
            ("x-forwarded-for: 127.0.0.1, 192.0.2.1", false),
            ("x-forwarded-for: 127.0.0.1\nforwarded: for=unknown", false),
        ] {
            assert_eq!(is_local(proxy, &headers(text)), want, "{text}");
        }
    }
}

//! An ACME server (RFC 8555), from which programs such as Caddy and certbot get certificates for
//! services and hosts.
//!
//! There is no challenge: the account belongs to a token, which has to have the right to change the
//! service. Without access control, only programs on this host get certificates, and only for what
//! runs here.
//!
//! A module uses only those below it in this list:
//!
//! - `evidence` lets the leader check a request again.
//! - `renewal` says when to renew, and revokes certificates.
//! - `issuance` takes orders, and has them signed.
//! - `accounts` has accounts. They are in the Raft log, so a client can ask another agent later.
//! - `context` has what these three share.
//! - `csr` checks certificate signing requests.
//! - `orders` remembers orders and nonces.
//! - `message` takes requests apart, and checks their signatures.

mod accounts;
mod context;
mod csr;
mod evidence;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz_tests;
mod issuance;
mod message;
mod orders;
mod renewal;

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use hyper::{Method, StatusCode, header::HeaderName, http::request::Parts};
use quorate_agent::handle::AgentHandle;
use serde_json::json;
use store::{access::NOBODY, manage::ops::binding_seed};

use crate::{call::Call, error::ApiError, permit::Permit, reply::Reply, upload::Origin};
use context::{AcmeContext, AcmeResponse, base_url, not_found};
use message::{Problem, SignedRequest, binding_key, decode, malformed};

pub(crate) use evidence::vet;
pub(crate) use orders::Orders;

/// The prefix of all ACME paths.
pub(crate) const PATH_PREFIX: &str = "/acme/";

pub(crate) async fn answer(
    handle: &AgentHandle,
    _: &Permit,
    orders: &Orders,
    from: Origin,
    head: &Parts,
    body: &[u8],
) -> Reply {
    let server = AcmeContext {
        handle,
        agent: Some(handle.info.id),
        orders,
        from,
        head,
        body,
        base: base_url(from.is_tls, &head.headers),
    };
    let path = head.uri.path().strip_prefix(PATH_PREFIX).unwrap_or_default();
    let done = match (&head.method, path.split_once('/').unwrap_or((path, ""))) {
        (&Method::GET | &Method::HEAD, ("directory", "")) => Ok(server.directory()),
        (&Method::HEAD, ("nonce", "")) => Ok(AcmeResponse::empty(StatusCode::OK)),
        (&Method::GET, ("nonce", "")) => Ok(AcmeResponse::empty(StatusCode::NO_CONTENT)),
        (&Method::GET, ("renewal", id)) => server.renewal_info(id),
        (&Method::POST, _) => server.post(path, body).await,
        _ => Err(malformed("this path needs a signed POST; begin at /acme/directory")
            .with_status(StatusCode::METHOD_NOT_ALLOWED)),
    };
    server.reply(done.unwrap_or_else(AcmeResponse::from))
}

impl AcmeContext<'_> {
    fn directory(&self) -> AcmeResponse {
        let base = &self.base;
        let needs_token = self.handle.access().is_controlled();
        AcmeResponse::json(&json!({
            "newNonce": format!("{base}/nonce"),
            "newAccount": format!("{base}/account"),
            "newOrder": format!("{base}/order"),
            "revokeCert": format!("{base}/revoke"),
            "keyChange": format!("{base}/key-change"),
            "renewalInfo": format!("{base}/renewal"),
            "meta": { "externalAccountRequired": needs_token },
        }))
    }

    fn reply(&self, done: AcmeResponse) -> Reply {
        let up = done.up.map(|url| format!("<{url}>;rel=\"up\", ")).unwrap_or_default();
        let headers = [
            ("replay-nonce", Some(self.orders.nonce())),
            ("cache-control", Some("no-store".into())),
            ("link", Some(format!("{up}<{}/directory>;rel=\"index\"", self.base))),
            ("content-type", done.content_type.map(String::from)),
            ("location", done.location),
            ("retry-after", done.retry_after.map(|seconds| seconds.to_string())),
            ("allow", (done.status == StatusCode::METHOD_NOT_ALLOWED).then(|| "POST".into())),
        ];
        let headers = headers.into_iter().filter_map(|(name, value)| {
            Some((HeaderName::from_static(name), value?.parse().ok()?))
        });
        let headers = Some(Arc::new(headers.collect()));
        Reply { body: done.body.into(), headers, ..Reply::empty(done.status) }
    }

    /// Parses a signed POST, and checks its content type, nonce and URL, but not its signature.
    fn signed(&self, path: &str, body: &[u8]) -> Result<SignedRequest, Problem> {
        let kind = self.head.headers.get("content-type").and_then(|kind| kind.to_str().ok());
        let kind = kind.unwrap_or_default().split(';').next().unwrap_or_default().trim();
        if !kind.eq_ignore_ascii_case("application/jose+json") {
            return Err(malformed("Content-Type must be application/jose+json")
                .with_status(StatusCode::UNSUPPORTED_MEDIA_TYPE));
        }
        let signed = SignedRequest::parse(body)?;
        if !self.orders.take_nonce(&decode(signed.nonce.as_deref().unwrap_or_default())?) {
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

    async fn post(&self, path: &str, body: &[u8]) -> Result<AcmeResponse, Problem> {
        let signed = &self.signed(path, body)?;
        let resource = path.split_once('/').unwrap_or((path, ""));
        match resource {
            ("account", "") => return self.new_account(signed).await,
            ("revoke", "") => return self.revoke(signed).await,
            _ => {}
        }
        let by = &self.requester(signed).await?;
        let payload = &signed.payload()?;
        match resource {
            ("directory", "") => Ok(self.directory()),
            ("nonce", "") => Ok(AcmeResponse::empty(StatusCode::NO_CONTENT)),
            ("account", id) => self.update_account(by, id, payload).await,
            ("key-change", "") => self.change_key(by, signed).await,
            ("orders", id) => self.list_orders(by, id),
            ("order", "") => self.new_order(by, payload).await,
            ("order", id) => self.with_order(by, id, |order| Ok(self.show_order(order))),
            ("authorization", item) => {
                let shown = self.authorization(by, item, payload["status"] == "deactivated")?;
                Ok(AcmeResponse::json(&shown))
            }
            ("challenge", item) => {
                let shown = self.authorization(by, item, false)?["challenges"][0].take();
                let up = Some(format!("{}/authorization/{item}", self.base));
                Ok(AcmeResponse { up, ..AcmeResponse::json(&shown) })
            }
            ("finalize", id) => self.finalize(by, id, payload).await,
            ("certificate", id) => self.certificate(by, id),
            _ => Err(not_found("path")),
        }
    }
}

/// `GET /v1/acme/key`: the external account binding (key ID and HMAC key) that ties an ACME account
/// to the request's token.
pub(crate) async fn key(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let gate = handle.access();
    if !gate.is_controlled() {
        return Ok(call.reply(&json!({ "KeyID": "", "HMACKey": "" })));
    }
    let accessor = call.who().accessor();
    let hash = gate.with_book(|acls| acls.hash_of(accessor));
    let none = ApiError::Closed(match call.caller.secret() {
        "" | NOBODY => {
            "a request without a token cannot get certificates over ACME; set -token or \
             CONSUL_HTTP_TOKEN to a token that may write the service"
        }
        _ => {
            "this token cannot get certificates over ACME: it needs a SecretID that the servers \
             have chosen"
        }
    });
    let hash = hash.ok_or(none)?;
    // Older agents know only the key that follows from the hash, which every agent has.
    let is_enforced = gate.with_book(|acls| acls.enforces_hosts());
    let seed = if is_enforced { binding_seed(call.caller.secret()) } else { hash };
    let key = URL_SAFE_NO_PAD.encode(binding_key(&seed));
    Ok(call.reply(&json!({ "KeyID": accessor, "HMACKey": key })))
}

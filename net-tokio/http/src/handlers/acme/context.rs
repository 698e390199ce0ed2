//! What all ACME handlers share: the client, the base URL, responses, and requests to the leader.

use std::net::{IpAddr, SocketAddr};

use hyper::{HeaderMap, StatusCode, http::request::Parts};
use quorate_agent::handle::AgentHandle;
use quorate_core::NodeId;
use quorate_host::net::interfaces;
use serde_json::{Value, json};
use store::{
    access::Caller,
    manage::{
        Manage,
        ops::{Operation, Refusal},
    },
};

use super::{
    message::{ALGORITHMS, Problem, malformed},
    orders::Orders,
};
use crate::upload::Origin;

/// The response of an ACME handler, before the common headers are added.
#[derive(Default)]
pub(super) struct AcmeResponse {
    pub(super) status: StatusCode,
    pub(super) content_type: Option<&'static str>,
    pub(super) body: String,
    pub(super) location: Option<String>,
    /// The URL for the header `Link: rel="up"`, which leads from a challenge to its authorization.
    pub(super) up: Option<String>,
    /// The value of `Retry-After`, in seconds.
    pub(super) retry_after: Option<u64>,
}

impl AcmeResponse {
    pub(super) fn empty(status: StatusCode) -> Self {
        Self { status, ..Self::default() }
    }

    pub(super) fn ok(content_type: &'static str, body: String) -> Self {
        Self { content_type: Some(content_type), body, ..Self::empty(StatusCode::OK) }
    }

    pub(super) fn json(value: &Value) -> Self {
        Self::ok("application/json", value.to_string())
    }
}

impl From<Problem> for AcmeResponse {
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
        let shown = Self::ok("application/problem+json", body.to_string());
        Self { status: problem.status, location: problem.location, retry_after, ..shown }
    }
}

pub(super) fn not_found(what: &str) -> Problem {
    malformed(&format!("this agent knows no such {what}; begin at /acme/directory"))
        .with_status(StatusCode::NOT_FOUND)
}

/// The values that reverse proxies have put in `X-Forwarded-NAME`, or as `NAME=` in `Forwarded`
/// (RFC 7239). The first value describes the original client's request.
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

/// The base of all ACME URLs, as the client sees them. It is safe to trust the headers here,
/// because a false one misleads only its sender.
pub(super) fn base_url(is_tls: bool, headers: &HeaderMap) -> String {
    let proxied_tls = forwarded(headers, "proto").next().map(|p| p.eq_ignore_ascii_case("https"));
    let scheme = if proxied_tls.unwrap_or(is_tls) { "https" } else { "http" };
    let host = forwarded(headers, "host").next().or_else(|| headers.get("host")?.to_str().ok());
    // Limit the length, because responses repeat the base URL for each name and order.
    let host = host.filter(|host| host.len() <= MAX_HOST_BYTES);
    format!("{scheme}://{}/acme", host.unwrap_or("localhost"))
}

/// Maximum length of a host name with a port.
const MAX_HOST_BYTES: usize = 260;

/// Whether an address belongs to this host, which may have several.
fn is_own(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    ip.is_loopback() || interfaces().iter().any(|one| one.address.is_some_and(|at| at.0 == ip))
}

/// Whether the client is on this host. Client addresses that a reverse proxy reports must be local
/// too.
fn is_local(from: Origin, headers: &HeaderMap) -> bool {
    let is_local = |client: &str| {
        let with_port = client.parse::<SocketAddr>().map(|address| address.ip());
        with_port.or_else(|_| client.trim_matches(['[', ']']).parse()).is_ok_and(is_own)
    };
    from.ip.is_none_or(is_own) && forwarded(headers, "for").all(is_local)
}

/// The parameter of an operation that has the ACME client's signed request.
pub(super) const EVIDENCE: &str = "signed";

struct WithEvidence<'a, O> {
    operation: O,
    signed: &'a [u8],
}

impl<O: Operation> Operation for WithEvidence<'_, O> {
    type Output = O::Output;

    fn encode(self, random: [u8; 32]) -> Manage {
        let mut request = self.operation.encode(random);
        request.query.push((EVIDENCE.into(), String::from_utf8_lossy(self.signed).into_owned()));
        request
    }
}

/// One request, with what its handlers need.
pub(super) struct AcmeContext<'a> {
    pub(super) handle: &'a AgentHandle,
    /// The agent that the client talks to. `None` if the leader cannot confirm its address.
    pub(super) agent: Option<NodeId>,
    pub(super) orders: &'a Orders,
    pub(super) from: Origin,
    pub(super) head: &'a Parts,
    /// The signed request of the ACME client.
    pub(super) body: &'a [u8],
    /// The base of all ACME URLs, such as `https://HOST/acme`.
    pub(super) base: String,
}

impl AcmeContext<'_> {
    /// Fails if the client is on another host.
    pub(super) fn must_be_here(&self) -> Result<(), Problem> {
        if is_local(self.from, &self.head.headers) {
            return Ok(());
        }
        let what = "without access control, an agent gives certificates only to its own host";
        Err(Problem::new("unauthorized", what))
    }

    /// Runs a check. If it fails, catches up with the leader and runs it again, because an account,
    /// its key or a policy may have been changed through another agent a moment ago.
    pub(super) async fn or_after_catch_up<T>(
        &self,
        check: impl Fn() -> Result<T, Problem>,
    ) -> Result<T, Problem> {
        if let Ok(passed) = check() {
            return Ok(passed);
        }
        self.handle.access().catch_up().await;
        check()
    }

    /// Runs an operation at the leader, which gets the client's signed request as evidence.
    pub(super) async fn ask_leader<O: Operation>(
        &self,
        operation: O,
    ) -> Result<O::Output, Problem> {
        let operation = WithEvidence { operation, signed: self.body };
        self.handle.store().run(&Caller::Anybody, operation).await?.map_err(|e| match &e {
            Refusal::Invalid(why) => malformed(why),
            Refusal::Denied(why) => Problem::new("unauthorized", why),
            Refusal::Conflict(why) => malformed(why).with_status(StatusCode::CONFLICT),
            Refusal::Quota(why) => Problem::new("rateLimited", why),
            Refusal::Unsupported(why)
            | Refusal::Failed(why)
            | Refusal::Removed(why)
            | Refusal::Unfit(why) => Problem::new("serverInternal", why),
        })
    }
}

#[cfg(test)]
mod tests {

    use hyper::header::HeaderName;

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

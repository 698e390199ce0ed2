//! Small HTTP requests to identity providers, which answer in JSON.

use std::{io, sync::Arc, time::Duration};

use http_body_util::{BodyExt, Limited};
use hyper::{Response, StatusCode, Uri, body::Incoming, http::uri::InvalidUri};
use quorate_base::{
    connect::Limit,
    request::{HandshakeError, Outgoing, Secure, Secured, SendError, redirect, send},
    transport::Duplex,
};
use quorate_catalog::url::masked;
use quorate_certificates::tls::{
    self, client_builder, has_unknown_ca, is_self_signed, provider, trusted_by_host, words,
};
use quorate_host::thread::spawn_blocking;
use serde_json::Value;
use tokio_rustls::rustls::{ClientConfig, Error, RootCertStore, pki_types::CertificateDer};

/// Time for the whole request.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of redirects that a request follows.
const MAX_REDIRECTS: u32 = 5;
/// The `Accept` header. Kubernetes serves its key set only as `application/jwk-set+json`.
const ACCEPTED_TYPES: &str = "application/json, application/jwk-set+json, */*;q=0.5";
/// Maximum size of a response body.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
#[error("{url}: {cause}")]
pub(crate) struct FetchError {
    url: String,
    cause: FetchFailure,
}

impl FetchError {
    /// The error code, if the server has refused the request as in RFC 6749, section 5.2.
    pub(super) fn oauth_code(&self) -> Option<&str> {
        let FetchFailure::Status { code, .. } = &self.cause else { return None };
        code.as_deref()
    }

    /// Whether the server has not accepted the ID or the secret of an OAuth client.
    pub(super) fn is_about_credentials(&self) -> bool {
        let FetchFailure::Status { status, .. } = &self.cause else { return false };
        match self.oauth_code() {
            // Some versions of Dex send these with the status 401.
            Some("authorization_pending" | "slow_down") => false,
            code => code == Some("invalid_client") || *status == StatusCode::UNAUTHORIZED,
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum FetchFailure {
    #[error("invalid URL: {0}")]
    Url(#[from] InvalidUri),
    #[error("{0}")]
    Transport(#[from] SendError),
    #[error("it leads to {0}, which is not safe; if you trust that address, set it instead")]
    UnsafeRedirect(String),
    #[error("it leads elsewhere more than {MAX_REDIRECTS} times")]
    TooManyRedirects,
    #[error("the answer is not complete: {0}")]
    Incomplete(Box<dyn std::error::Error + Send + Sync>),
    #[error("{}", format!("{} {}", .status, .text).trim())]
    Status { status: StatusCode, text: String, code: Option<String> },
    #[error("the answer is no JSON: {0}")]
    Json(serde_json::Error),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CaPemError {
    #[error("there is no certificate in it")]
    Empty,
    #[error("it {0}")]
    Pem(tls::pem::PemError),
    #[error(transparent)]
    Invalid(#[from] Error),
}

#[derive(Clone, Copy, Default)]
pub(super) struct JsonRequest<'a> {
    pub(super) url: &'a str,
    /// The CAs that verify the server, in PEM. If empty, the system's trust store is used.
    pub(super) cas: &'a str,
    /// The value of the `Authorization` header, or empty for none.
    pub(super) authorization: &'a str,
    /// The body of a POST request. `None` makes it a GET request.
    pub(super) body: Option<Body<'a>>,
}

#[derive(Clone, Copy)]
pub(super) enum Body<'a> {
    Json(&'a Value),
    /// The encoded fields of a form.
    Form(&'a str),
}

/// Sends an HTTP request, and parses the response as JSON. Gives up after `FETCH_TIMEOUT`.
pub(super) async fn fetch(wanted: JsonRequest<'_>) -> Result<Value, FetchError> {
    let found = follow(wanted, Limit::new(FETCH_TIMEOUT)).await;
    found.map_err(|cause| FetchError { url: masked(wanted.url), cause })
}

/// Sends the request, and follows safe redirects.
async fn follow(wanted: JsonRequest<'_>, limit: Limit) -> Result<Value, FetchFailure> {
    let mut url: Uri = wanted.url.parse()?;
    for _ in 0..=MAX_REDIRECTS {
        let (response, _connection) =
            send(outgoing(&wanted, &url.to_string()), &Trust(wanted.cas), limit).await?;
        // A request with a body follows no redirect, so that the body reaches no other server.
        let next =
            if wanted.body.is_none() { redirect(&url, &response).transpose()? } else { None };
        let Some(next) = next else { return content(response, limit).await };
        let is_same = next.authority() == url.authority() && next.scheme() == url.scheme();
        let leaks_token = !is_same && !wanted.authorization.is_empty();
        // Refuse a redirect from HTTPS to HTTP, where anybody on the path could change the
        // response.
        let drops_tls = url.scheme_str() == Some("https") && next.scheme_str() != Some("https");
        if leaks_token || drops_tls {
            return Err(FetchFailure::UnsafeRedirect(masked(&next.to_string())));
        }
        url = next;
    }
    Err(FetchFailure::TooManyRedirects)
}

fn outgoing<'a>(wanted: &JsonRequest<'_>, url: &'a str) -> Outgoing<'a> {
    let mut headers = vec![("User-Agent", "quorate"), ("Accept", ACCEPTED_TYPES)];
    if !wanted.authorization.is_empty() {
        headers.push(("Authorization", wanted.authorization));
    }
    let (content_type, body) = match wanted.body {
        Some(Body::Json(value)) => (Some("application/json"), value.to_string()),
        Some(Body::Form(fields)) => (Some("application/x-www-form-urlencoded"), fields.to_owned()),
        None => (None, String::new()),
    };
    headers.extend(content_type.map(|value| ("Content-Type", value)));
    let headers = headers.iter().map(|(name, value)| ((*name).into(), vec![(*value).into()]));
    Outgoing {
        url,
        method: if wanted.body.is_some() { "POST" } else { "GET" },
        headers: headers.collect(),
        body: body.into(),
        disable_redirects: true,
        is_confined: false,
    }
}

async fn content(response: Response<Incoming>, limit: Limit) -> Result<Value, FetchFailure> {
    let status = response.status();
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect();
    let body = limit.wait("no end of the answer", body).await.map_err(SendError::from)?;
    let body = body.map_err(FetchFailure::Incomplete)?.to_bytes();
    if !status.is_success() {
        let text = String::from_utf8_lossy(&body[..body.len().min(200)]);
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
        let code = if status.is_client_error() { answer["error"].as_str() } else { None };
        return Err(FetchFailure::Status { status, text, code: code.map(str::to_owned) });
    }
    serde_json::from_slice(&body).map_err(FetchFailure::Json)
}

/// The trusted CAs in PEM. If empty, the system's trust store is used.
struct Trust<'a>(&'a str);

impl Secure for Trust<'_> {
    async fn start(
        &self,
        stream: Box<dyn Duplex>,
        host: &str,
        protocols: &[&str],
        limit: Limit,
    ) -> Result<Secured, HandshakeError> {
        let config = trusting(self.0).await.map_err(HandshakeError::Config)?;
        let started = Secured::start(config, stream, host, protocols);
        let started = limit.wait("no answer to the TLS handshake", started).await?;
        started.map_err(|e| HandshakeError::Failed(tls_problem(&e)))
    }

    fn words(&self, e: &Error) -> String {
        tls_problem(&io::Error::other(e.clone()))
    }
}

/// Describes a TLS error. The agent's `ca_file` has no effect on these requests, so an unknown CA
/// needs other advice than between agents.
fn tls_problem(e: &io::Error) -> String {
    match e.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(Error::InvalidCertificate(why)) if has_unknown_ca(why) || is_self_signed(why) => {
            "its certificate is not from a trusted CA; put that CA into the auth method's \
             OIDCDiscoveryCACert, JWKSCACert or CACert"
                .into()
        }
        _ => words(e),
    }
}

/// Parses and validates CA certificates in PEM.
pub(super) fn cas(pem: &str) -> Result<Vec<CertificateDer<'static>>, CaPemError> {
    let all = match tls::pem::certificates(pem) {
        Err(tls::pem::PemError::NoCertificate) => Err(CaPemError::Empty),
        read => read.map_err(CaPemError::Pem),
    }?;
    let mut roots = RootCertStore::empty();
    all.iter().try_for_each(|one| roots.add(one.clone()))?;
    Ok(all)
}

async fn trusting(pem: &str) -> Result<ClientConfig, String> {
    let all = if pem.is_empty() {
        spawn_blocking(trusted_by_host).await.map_err(|e| e.to_string())?
    } else {
        cas(pem).map_err(|e| e.to_string())?
    };
    let config = client_builder(Arc::new(provider()));
    let config = config.with_safe_default_protocol_versions().map_err(|e| e.to_string())?;
    let verifier = tls::trusting(all).map_err(|e| e.to_string())?;
    let config = config.dangerous().with_custom_certificate_verifier(verifier);
    Ok(config.with_no_client_auth())
}

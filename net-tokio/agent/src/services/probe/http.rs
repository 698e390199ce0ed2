//! Checks that send an HTTP request.

use http_body_util::BodyExt;
use hyper::{
    Response, StatusCode,
    body::Incoming,
    header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE, LOCATION, TRANSFER_ENCODING, USER_AGENT},
};
use quorate_base::{
    connect::is_closed,
    request::{Outgoing, send},
};
use quorate_catalog::{record::CheckStatus, services::output::BODY_MARK, url::masked};
use tokio::time::timeout_at;

use super::{ProbeContext, ProbeError, Tail, connect::words, tls::Trust};
use crate::services::Probe;

/// Runs an HTTP check. Also returns the status of the response.
pub(super) async fn get(
    probe: &Probe,
    context: ProbeContext<'_>,
) -> Result<(StatusCode, (CheckStatus, String)), ProbeError> {
    let Probe::Http { url, method, headers, body, disable_redirects, tls } = probe else {
        return Err(ProbeError::NotHttpCheck);
    };
    let mut headers = headers.clone();
    // Send Consul's default headers, because access log filters match on its user agent.
    for (name, value) in [(USER_AGENT, "Consul Health Check"), (ACCEPT, "text/plain, text/*, */*")]
    {
        if !headers.iter().any(|(given, _)| given.eq_ignore_ascii_case(name.as_str())) {
            headers.push((name.to_string(), vec![value.to_owned()]));
        }
    }
    let body = body.clone().into();
    let disable_redirects = *disable_redirects;
    let is_confined = context.is_confined;
    let outgoing = Outgoing { url, method, headers, body, disable_redirects, is_confined };
    // Every agent sees the output, so omit the query string of a container's check, which can
    // contain a secret from its environment.
    let url = masked(url);
    let url = match url.split_once('?') {
        Some((without_query, _)) if is_confined => without_query,
        _ => url.as_str(),
    };
    let failed = |cause| ProbeError::Http { method: method.clone(), url: url.into(), cause };
    let trust = Trust { tls, own: context.tls, is_anonymous: is_confined };
    let (response, _connection) = send(outgoing, &trust, context.limit).await.map_err(failed)?;
    let status = response.status();
    let can_be_endless = can_be_endless(&response);
    let is_redirect = status.is_redirection() && response.headers().contains_key(LOCATION);
    if is_redirect && is_confined && !disable_redirects {
        // A check that a container defines follows no redirect to another host or port. The
        // container did answer, so report only a warning, which keeps its service in DNS.
        let why = "to another host or port; use a path that the container answers itself";
        let output = format!("HTTP {method} {url}: {status} {why}");
        return Ok((status, (CheckStatus::Warning, output)));
    }
    let mut text = Tail::new(context.output_bytes);
    let mut body = response.into_body();
    loop {
        let why = match timeout_at(context.limit.end, body.frame()).await {
            Ok(Some(Ok(frame))) => {
                text.add(frame.data_ref().map_or(&[], |data| data));
                continue;
            }
            Ok(None) => break,
            _ if can_be_endless => break,
            Ok(Some(Err(e))) if is_closed(&e) => "the connection was closed".into(),
            Ok(Some(Err(e))) => words(&e),
            Err(_) => format!("its end did not come within {:?}", context.limit.time),
        };
        let method = method.clone();
        let url = url.into();
        let got = text.total;
        return Err(ProbeError::HttpBody { method, url, status, why, got });
    }
    Ok((status, (rate(status), format!("HTTP {method} {url}: {status}{BODY_MARK}{}", text.text()))))
}

/// Whether a response may never end: it has no length and no chunking, or is an event stream.
fn can_be_endless(response: &Response<Incoming>) -> bool {
    let headers = response.headers();
    let is_stream = |v: &hyper::header::HeaderValue| v.as_bytes().starts_with(b"text/event-stream");
    !headers.contains_key(CONTENT_LENGTH) && !headers.contains_key(TRANSFER_ENCODING)
        || headers.get(CONTENT_TYPE).is_some_and(is_stream)
}

fn rate(status: StatusCode) -> CheckStatus {
    match status {
        StatusCode::TOO_MANY_REQUESTS => CheckStatus::Warning,
        status if status.is_success() => CheckStatus::Passing,
        _ => CheckStatus::Critical,
    }
}

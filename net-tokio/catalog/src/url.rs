//! Reads URLs and `host:port` as people write them.

use std::ops::Range;

use base64::{Engine, engine::general_purpose::STANDARD};
use http::{Uri, header::HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

/// What is wrong with a URL, or with `host:port`.
#[derive(Debug, thiserror::Error)]
pub enum UrlError {
    /// It is like `localhost:80/health`, or has another scheme.
    #[error("the URL must begin with http:// or https://")]
    NoScheme,
    /// It cannot be parsed.
    #[error("invalid URL: {0}")]
    Syntax(#[from] http::uri::InvalidUri),
    /// The host is missing.
    #[error("the URL has no host")]
    NoHost,
    /// The port is missing.
    #[error("missing port in address")]
    NoPort,
    /// This port is not a number up to 65535.
    #[error("invalid port {0:?}")]
    Port(String),
}

/// Characters that must not be in a URL. Other programs take them as they are.
const MUST_ESCAPE: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

/// Reads the URL of a request.
pub fn parse(url: &str) -> Result<Uri, UrlError> {
    if !url.contains("://") {
        return Err(UrlError::NoScheme);
    }
    utf8_percent_encode(url, MUST_ESCAPE).to_string().parse().map_err(UrlError::Syntax)
}

/// Where a URL leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The name or address. An IPv6 address is in brackets.
    pub host: String,
    /// A number, unless the URL is invalid.
    pub port: String,
    /// Whether the scheme is `https`.
    pub is_tls: bool,
}

impl Origin {
    /// That of an `http` or `https` URL.
    pub fn of(url: &Uri) -> Result<Self, UrlError> {
        match url.scheme_str().map(str::to_ascii_lowercase).as_deref() {
            Some("http") => Self::with_port(url, "80", false),
            Some("https") => Self::with_port(url, "443", true),
            _ => Err(UrlError::NoScheme),
        }
    }

    /// `default`: the port if the URL has none.
    pub fn with_port(url: &Uri, default: &str, is_tls: bool) -> Result<Self, UrlError> {
        let host = url.host().ok_or(UrlError::NoHost)?.to_owned();
        // The library has no port if the number is too large.
        let port =
            match authority(url).strip_prefix(&*host).map_or("", |rest| rest.trim_matches(':')) {
                "" => default,
                given => given,
            };
        Ok(Self { port: port.to_owned(), host, is_tls })
    }

    /// The `host:port`.
    pub fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }
}

/// The host and port of a URL as they are written there, without a password.
pub fn authority(url: &Uri) -> &str {
    let whole = url.authority().map_or("", |authority| authority.as_str());
    whole.rsplit_once('@').map_or(whole, |(_, address)| address)
}

/// The user and the password in a URL. Special characters have codes there.
pub fn credentials(url: &Uri) -> Option<(Vec<u8>, Vec<u8>)> {
    let (both, _) = url.authority()?.as_str().rsplit_once('@')?;
    let (user, password) = both.split_once(':').unwrap_or((both, ""));
    let decoded = |text| percent_decode_str(text).collect();
    Some((decoded(user), decoded(password)))
}

/// The credentials in a URL, as the value of a header.
pub fn basic(url: &Uri) -> Option<HeaderValue> {
    let (user, password) = credentials(url)?;
    let code = STANDARD.encode([&user[..], b":", &password].concat());
    let mut value = HeaderValue::try_from(format!("Basic {code}")).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// Where a URL, which may be invalid, has its password. A user without one is a token.
fn secret(url: &str) -> Option<Range<usize>> {
    let scheme = url.find("://").filter(|at| !url[..*at].contains(['/', '@']));
    let start = scheme.map_or(0, |at| at + "://".len());
    let rest = &url[start..];
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    // What follows the colon is no port, but a password with one of these characters.
    let is_cut = !authority.starts_with('[')
        && authority.split_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err());
    let end = authority.rfind('@').or_else(|| rest.rfind('@').filter(|_| is_cut))?;
    Some(start + rest[..end].find(':').map_or(0, |at| at + 1)..start + end)
}

/// A URL for outputs and logs: it has `***` in the place of its password.
pub fn masked(url: &str) -> String {
    masked_in(url, url)
}

/// The same for a text that contains the URL, or its beginning.
pub fn masked_in(text: &str, url: &str) -> String {
    let Some(Range { start, end }) = secret(url) else { return text.to_owned() };
    text.replace(&url[..=end], &format!("{}***@", &url[..start]))
}

/// Splits `host:port`. Without a host, it is this one.
pub fn host_and_port(target: &str) -> Result<(&str, u16), UrlError> {
    let (host, port) = target.rsplit_once(':').ok_or(UrlError::NoPort)?;
    let port = port.parse().map_err(|_| UrlError::Port(port.to_owned()))?;
    Ok((if host.is_empty() { "localhost" } else { host.trim_matches(['[', ']']) }, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_masked() {
        for (url, want) in [
            ("http://me:secret@a:1/b?c@d", "http://me:***@a:1/b?c@d"),
            ("https://me:s:e@c@[::1]", "https://me:***@[::1]"),
            ("http://token@a", "http://***@a"),
            ("http://me:se/cret@a/b", "http://me:***@a/b"),
            ("me:secret@a/?b=http://c", "me:***@a/?b=http://c"),
        ] {
            assert_eq!(masked(url), want);
        }
        for url in ["http://a:1/b@c", "http://[::1]/b@c", "http://a?b:c@d", "a:1", ""] {
            assert_eq!(masked(url), url);
        }
        assert_eq!(masked_in("GET http://a:b@c: 200", "http://a:b@c?d"), "GET http://a:***@c: 200");
    }
}

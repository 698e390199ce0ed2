//! Reads URLs and `host:port` as people write them.

use std::ops::Range;

use base64::{Engine, engine::general_purpose::STANDARD};
use http::{Uri, header::HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

/// What is wrong with a URL, or with `host:port`.
#[derive(Debug, thiserror::Error)]
pub enum UrlError {
    /// The URL has no scheme, like `localhost:80/health`, or one other than HTTP and HTTPS.
    #[error("the URL must begin with http:// or https://")]
    NoScheme,
    /// The URL cannot be parsed.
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

/// Characters that are invalid in a URL. Other programs accept them, so they are escaped instead of
/// refused.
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

/// The URL that a reference such as `../health` means at `base`, without its fragment (RFC 3986,
/// section 5.2).
pub fn resolve(base: &Uri, reference: &str) -> String {
    let reference = reference.split('#').next().unwrap_or_default();
    let (rest, query) = reference.split_at(reference.find('?').unwrap_or(reference.len()));
    let absolute = rest.split_once(':').filter(|(scheme, _)| {
        scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    });
    let (scheme, rest) = absolute.unwrap_or((base.scheme_str().unwrap_or_default(), rest));
    let here = base.authority().map_or("", |authority| authority.as_str());
    let (authority, path) = match rest.strip_prefix("//") {
        Some(rest) => {
            let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            (authority, without_dots(path))
        }
        None if absolute.is_some() => return reference.to_owned(),
        None if rest.is_empty() => match base.query() {
            Some(kept) if query.is_empty() => (here, format!("{}?{kept}", base.path())),
            _ => (here, base.path().to_owned()),
        },
        None if rest.starts_with('/') => (here, without_dots(rest)),
        None => {
            let directory = base.path().rsplit_once('/').map_or("", |(directory, _)| directory);
            (here, without_dots(&format!("{directory}/{rest}")))
        }
    };
    format!("{scheme}://{authority}{path}{query}")
}

/// Resolves the segments `.` and `..` of an absolute path.
fn without_dots(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => kept.truncate(kept.len().saturating_sub(1)),
            _ => kept.push(segment),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        kept.push("");
    }
    format!("/{}", kept.join("/"))
}

/// The scheme, host and port of a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The name or address. An IPv6 address is in brackets.
    pub host: String,
    /// The port as it is written. It is a number unless the URL is invalid.
    pub port: String,
    /// Whether the scheme is `https`.
    pub is_tls: bool,
}

impl Origin {
    /// The origin of an `http` or `https` URL.
    pub fn of(url: &Uri) -> Result<Self, UrlError> {
        match url.scheme_str().map(str::to_ascii_lowercase).as_deref() {
            Some("http") => Self::with_port(url, "80", false),
            Some("https") => Self::with_port(url, "443", true),
            _ => Err(UrlError::NoScheme),
        }
    }

    /// The origin of a URL with any scheme. `default` is the port to use if the URL has none.
    pub fn with_port(url: &Uri, default: &str, is_tls: bool) -> Result<Self, UrlError> {
        let host = url.host().ok_or(UrlError::NoHost)?.to_owned();
        // Read the port from the text, because `Uri::port` treats a number that is too large like a
        // missing port.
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

/// The percent-decoded user and password in a URL.
pub fn credentials(url: &Uri) -> Option<(Vec<u8>, Vec<u8>)> {
    let (both, _) = url.authority()?.as_str().rsplit_once('@')?;
    let (user, password) = both.split_once(':').unwrap_or((both, ""));
    let decoded = |text| percent_decode_str(text).collect();
    Some((decoded(user), decoded(password)))
}

/// The credentials in a URL, as the value of an `Authorization: Basic` header.
pub fn basic(url: &Uri) -> Option<HeaderValue> {
    let (user, password) = credentials(url)?;
    let code = STANDARD.encode([&user[..], b":", &password].concat());
    let mut value = HeaderValue::try_from(format!("Basic {code}")).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// The byte range of the password in a URL, which may be invalid. A user name without a password
/// counts as the secret, because it may be a token.
fn secret(url: &str) -> Option<Range<usize>> {
    let scheme = url.find("://").filter(|at| !url[..*at].contains(['/', '@']));
    let start = scheme.map_or(0, |at| at + "://".len());
    let rest = &url[start..];
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    // If no port follows the colon, `authority` has ended early, at a `/`, `?` or `#` inside the
    // password.
    let is_cut = !authority.starts_with('[')
        && authority.split_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err());
    let end = match authority.rfind('@') {
        Some(end) => end,
        None if is_cut => rest.rfind('@')?,
        None => return None,
    };
    Some(start + rest[..end].find(':').map_or(0, |at| at + 1)..start + end)
}

/// A URL for outputs and logs: it has `***` in the place of its password.
pub fn masked(url: &str) -> String {
    masked_in(url, url)
}

/// Replaces the password of `url` with `***` wherever the URL, or its beginning, occurs in `text`.
pub fn masked_in(text: &str, url: &str) -> String {
    let Some(Range { start, end }) = secret(url) else { return text.to_owned() };
    text.replace(&url[..=end], &format!("{}***@", &url[..start]))
}

/// Splits `host:port`. An empty host means `localhost`.
pub fn host_and_port(target: &str) -> Result<(&str, u16), UrlError> {
    let (host, port) = target.rsplit_once(':').ok_or(UrlError::NoPort)?;
    let port = port.parse().map_err(|_| UrlError::Port(port.to_owned()))?;
    Ok((if host.is_empty() { "localhost" } else { host.trim_matches(['[', ']']) }, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_resolved() {
        let base = parse("http://a/b/c/d?q").unwrap();
        for (reference, want) in [
            ("g", "http://a/b/c/g"),
            ("./g/", "http://a/b/c/g/"),
            ("../g?x/../y#z", "http://a/b/g?x/../y"),
            ("../../../g", "http://a/g"),
            (".", "http://a/b/c/"),
            ("..", "http://a/b/"),
            ("g../.g//h", "http://a/b/c/g../.g//h"),
            ("/x/../g", "http://a/g"),
            ("/in?next=http://e/", "http://a/in?next=http://e/"),
            ("g/h:i", "http://a/b/c/g/h:i"),
            ("?y", "http://a/b/c/d?y"),
            ("#s", "http://a/b/c/d?q"),
            ("", "http://a/b/c/d?q"),
            ("//e:1/f/../g", "http://e:1/g"),
            ("https://e?y", "https://e/?y"),
            ("mailto:e", "mailto:e"),
        ] {
            assert_eq!(resolve(&base, reference), want, "{reference}");
        }
    }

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

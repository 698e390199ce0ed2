//! The settings of the HTTP server: Unix sockets, headers and limits.

use hyper::header::{
    CONNECTION, CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue, TRANSFER_ENCODING,
};
use net_tokio::http::{HttpConfig, UnixSocket};
use quorate_host::{process::user_id, user::group_id};

use super::values::{Mode, Result, invalid, networks};
use crate::config::{settings::Settings, value::is_plain_name};

/// The prefix that marks an address in `addresses.http` as a Unix socket.
pub(super) const UNIX: &str = "unix://";

/// Upper bound of `limits.kv_max_value_size`. A KV value passes through the Raft log in one entry.
const MAX_VALUE_BYTES: usize = store::limits::MAX_BODY_BYTES;

/// Checks the settings of the HTTP server. Removes its Unix sockets from `addresses.http`, so that
/// only IP addresses remain there.
pub(super) fn plan(s: &mut Settings, mode: Mode, http: &mut HttpConfig) -> Result {
    let all = s.http_addr.take().unwrap_or_default();
    let (paths, ips): (Vec<_>, Vec<_>) =
        all.split_whitespace().partition(|word| word.starts_with(UNIX));
    if !ips.is_empty() {
        s.http_addr = Some(ips.join(" "));
    } else if !paths.is_empty() {
        // HTTP listens on the sockets only.
        s.http_port = Some(-1);
    }
    http.sockets = sockets(s, "addresses.http", &paths)?;
    // A KV value is sent as the whole request body, so this setting is the limit for bodies.
    if !(1..=MAX_VALUE_BYTES).contains(&http.body_bytes) {
        return invalid("limits.kv_max_value_size", http.body_bytes, "1 to 16777216 bytes");
    }
    if let Some(wrong) = http.allowed_hosts.iter().find(|host| !is_host_pattern(host)) {
        let allowed =
            "a host name without scheme and port, such as ui.example.com or *.example.com";
        return invalid("http_config.allowed_hosts", wrong.escape_debug(), allowed);
    }
    http.headers = headers(&s.response_headers)?;
    http.writers = networks("http_config.allow_write_http_from", &s.writers)?;
    http.ui = s.ui.unwrap_or(mode == Mode::Dev);
    if let Some(max) = s.max_per_address {
        // As in Consul, zero or a negative number means no limit.
        let max = usize::try_from(max).ok().filter(|max| *max > 0);
        http.max_per_address = max.unwrap_or(usize::MAX);
    }
    Ok(())
}

fn is_host_pattern(text: &str) -> bool {
    let mut labels = text.strip_prefix("*.").unwrap_or(text).split('.');
    text == "*" || labels.all(|label| !label.is_empty() && is_plain_name(label))
}

/// Parses the addresses of the setting `key` that begin with [`UNIX`] into Unix sockets.
pub(super) fn sockets(s: &Settings, key: &'static str, words: &[&str]) -> Result<Vec<UnixSocket>> {
    // Look up `unix_sockets.user` only if there is a socket: in a file from another host, it may
    // name a user who does not exist here.
    words.iter().map(|word| socket(s, key, &word[UNIX.len()..])).collect()
}

fn socket(s: &Settings, key: &'static str, path: &str) -> Result<UnixSocket> {
    let given = |value: &Option<String>| value.clone().filter(|text| !text.is_empty());
    let mode = given(&s.socket_mode).map(|text| match u32::from_str_radix(&text, 8) {
        Ok(mode) if mode <= 0o777 => Ok(mode),
        _ => invalid("unix_sockets.mode", text, "permissions such as \"0770\""),
    });
    let id = |key, value, find: fn(&str) -> Option<u32>| {
        let Some(name) = given(value) else { return Ok(None) };
        match name.parse().ok().or_else(|| find(&name)) {
            None => invalid(key, name, "a name or an ID that exists on this host"),
            id => Ok(id),
        }
    };
    let mode = mode.transpose()?;
    let user = id("unix_sockets.user", &s.socket_user, user_id)?;
    let group = id("unix_sockets.group", &s.socket_group, group_id)?;
    if path.is_empty() {
        return invalid(key, UNIX, "a path after unix://");
    }
    Ok(UnixSocket { path: path.into(), user, group, mode })
}

fn headers(given: &[(String, String)]) -> Result<HeaderMap> {
    let mut out = HeaderMap::new();
    for (name, value) in given {
        let shown = format!("{name}: {}", value.escape_debug());
        let wrong = |allowed| invalid("http_config.response_headers", &shown, allowed);
        let Ok(header) = HeaderName::try_from(name) else { return wrong("a valid header name") };
        if [CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING].contains(&header) {
            return wrong("headers that do not describe the connection");
        }
        let Ok(value) = HeaderValue::try_from(value) else { return wrong("text on one line") };
        out.insert(header, value);
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sockets(mut s: Settings) -> (Result<Vec<UnixSocket>, String>, Settings) {
        let mut http = s.agent.http.clone();
        let planned = plan(&mut s, Mode::Normal, &mut http).map_err(|e| e.to_string());
        (planned.map(|()| http.sockets), s)
    }

    #[test]
    fn unix_sockets_are_taken_out_of_the_addresses() {
        let base = Settings {
            socket_user: Some("root".into()),
            socket_group: Some("0".into()),
            socket_mode: Some("0770".into()),
            ..Settings::default()
        };
        let with = |addr: &str| Settings { http_addr: Some(addr.into()), ..base.clone() };
        let (both, s) = sockets(with("10.0.0.1 unix:///run/q.sock ::1"));
        let id = Some(0);
        let mode = Some(0o770);
        let socket = UnixSocket { path: "/run/q.sock".into(), user: id, group: id, mode };
        assert_eq!((both.unwrap(), s.http_addr), (vec![socket], Some("10.0.0.1 ::1".into())));
        let (only, s) = sockets(with("unix:///a unix:///b"));
        assert_eq!((only.unwrap().len(), s.http_addr, s.http_port), (2, None, Some(-1)));
        let (none, s) = sockets(with("{{ GetPrivateIP }}"));
        assert!(none.unwrap().is_empty());
        assert_eq!((s.http_addr.as_deref(), s.http_port), (Some("{{ GetPrivateIP }}"), None));
    }

    #[test]
    fn errors_name_the_key() {
        let text = |s: &str| Some(s.to_owned());
        let header = |k: &str, v: &str| vec![(k.to_owned(), v.to_owned())];
        let unix = || Settings { http_addr: text("unix:///run/q.sock"), ..Settings::default() };
        assert!(sockets(Settings { socket_user: text("n0b"), ..Settings::default() }).0.is_ok());
        for (s, want) in [
            (Settings { socket_mode: text("rwx"), ..unix() }, "unix_sockets.mode 'rwx'"),
            (Settings { socket_user: text("n0b"), ..unix() }, "unix_sockets.user 'n0b'"),
            (
                Settings { http_addr: text("unix://"), ..Settings::default() },
                "addresses.http 'unix://'",
            ),
            (
                Settings { writers: vec!["10.0.0.0/33".into()], ..Settings::default() },
                "http_config.allow_write_http_from '10.0.0.0/33'",
            ),
            (
                Settings { response_headers: header("A", "b\nc"), ..Settings::default() },
                "http_config.response_headers 'A: b\\nc'",
            ),
            (
                Settings { response_headers: header("Connection", "x"), ..Settings::default() },
                "http_config.response_headers 'Connection: x'",
            ),
        ] {
            let e = sockets(s).0.unwrap_err();
            assert!(e.starts_with(want), "{e}");
        }
    }
}

//! HTTP requests as bytes on a connection. Every request ends, and every reply is valid HTTP.
//!
//! An input with a line break is sent as the bytes of a connection. Any other input goes to the
//! parsers of durations and join addresses.
#![no_main]

use std::{sync::LazyLock, time::Duration};

use libfuzzer_sys::fuzz_target;
use net_tokio::{
    http::{HttpConfig, HttpStreams},
    pool::address::parse_join_addr,
};
use quorate_fuzz::{agent, http};
use store::text::duration::parse_duration;

static SERVER: LazyLock<HttpStreams> =
    LazyLock::new(|| HttpStreams::new(agent::handle(), HttpConfig::default()));

fn texts(text: &str) {
    if let Ok(d) = parse_duration(text) {
        assert!(d <= Duration::from_nanos(i64::MAX as u64), "{text}: {d:?}");
        assert_eq!(parse_duration(&format!("{}ns", d.as_nanos())), Ok(d), "{text}");
    }
    let _ = parse_join_addr(text, 8301);
}

fuzz_target!(|data: &[u8]| {
    if !data.contains(&b'\n') {
        return std::str::from_utf8(data).map_or((), texts);
    }
    // Skip joins, which would send real DNS queries, and very long inputs.
    if data.windows(6).any(|w| w.eq_ignore_ascii_case(b"/join/")) || data.len() > 1 << 14 {
        return;
    }
    let answer = http::ask(&SERVER, data);
    if answer.is_empty() {
        return;
    }
    assert!(answer.starts_with(b"HTTP/1."), "{:?}", String::from_utf8_lossy(&answer));
    let status: u16 = answer
        .get(9..12)
        .and_then(|s| std::str::from_utf8(s).ok()?.parse().ok())
        .expect("a status");
    let known = [
        100, 200, 201, 204, 301, 400, 401, 403, 404, 405, 408, 409, 413, 414, 415, 421, 429, 431,
        500, 501, 502, 503, 505,
    ];
    assert!(known.contains(&status), "status {status}");
});

//! Readers of the journal that stall, or may see nothing.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;

use crate::{
    acl::tokens::{MANAGEMENT, ask, token},
    support::{Agent, eventually, http, lab, process::resident_kib},
};

const SOON: Duration = Duration::from_secs(120);

/// Sends a request, and reads only the head of the response.
fn open(agent: &Agent, query: &str) -> BufReader<TcpStream> {
    let mut stream = send(agent, query);
    assert!(lines(&mut stream).next().unwrap().contains(" 200 "));
    lines(&mut stream).find(String::is_empty).unwrap();
    stream
}

fn send(agent: &Agent, query: &str) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect(agent.http()).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    write!(stream, "GET /v1/quorate/journal?{query} HTTP/1.0\r\nHost: a\r\n\r\n").unwrap();
    BufReader::new(stream)
}

fn lines(stream: &mut BufReader<TcpStream>) -> impl Iterator<Item = String> {
    stream.lines().map(Result::unwrap)
}

#[test]
fn stalled_streams_hold_little_memory_delay_nobody_and_lose_nothing() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("one", "127.0.0.11").server().start();
    eventually("it leads", SOON, || agent.put("/v1/kv/up").status == 200);
    let page = agent.get("/v1/quorate/journal?limit=0").json();
    let query = format!("follow&values&prefix=app/&after={}", page["Cursor"].as_str().unwrap());
    let sizes = [9, 500_000, 500_000, 9].into_iter().cycle().take(20);
    let values = Vec::from_iter(sizes.zip(b'a'..).map(|(size, letter)| vec![letter; size]));
    for value in &values {
        http::request_with(agent.http(), "PUT", "/v1/kv/app/key", value).unwrap();
    }
    let gets_all = |stream: &mut BufReader<TcpStream>| {
        let all = lines(stream).map(|line| serde_json::from_str::<Value>(&line).unwrap());
        let mut entries = all.filter(|line| line["ID"].is_u64() || line["Cursor"].is_null());
        for (number, value) in values.iter().enumerate() {
            let entry = entries.next().unwrap();
            assert!(
                entry["After"]["Value"] == STANDARD.encode(value),
                "{number}: {}",
                entry["Error"]
            );
        }
    };
    gets_all(&mut open(&agent, &query));
    let resident_mib = || resident_kib(agent.process.pid()).unwrap() >> 10;
    let before = resident_mib();
    let mut stalled = Vec::from_iter((0..40).map(|_| open(&agent, &query)));
    gets_all(&mut open(&agent, &query));
    let after = resident_mib();
    assert!(after < before + 80, "from {before} to {after} MiB");
    gets_all(&mut stalled[0]);
}

#[test]
fn large_lists_take_turns_and_are_complete() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("one", "127.0.0.11").server().start();
    eventually("it leads", SOON, || agent.put("/v1/kv/up").status == 200);
    let page = agent.get("/v1/quorate/journal?limit=0").json();
    let query = format!("values&key=a&wait=2m&after={}", page["Cursor"].as_str().unwrap());
    let waiting = Vec::from_iter((0..20).map(|_| send(&agent, &query)));
    let value = [b'x'; 300_000];
    http::request_with(agent.http(), "PUT", "/v1/kv/a", &value).unwrap();
    for mut stream in waiting {
        let page: Value = serde_json::from_str(&lines(&mut stream).last().unwrap()).unwrap();
        assert!(page["Entries"][0]["After"]["Value"] == STANDARD.encode(value));
    }
}

#[test]
fn a_collector_learns_what_its_token_cannot_see() {
    let Some(lab) = lab!() else { return };
    let agent = super::journal::start(&lab);
    let (blind, _) = token(&agent, "blind", r#"event_prefix "" { policy = "read" }"#);
    let (app, _) = token(&agent, "app", r#"key_prefix "app/" { policy = "read" }"#);
    for (secret, filter, status) in [
        ("", "", 403),
        ("", "kind=config", 200),
        (&*blind, "", 403),
        (&*app, "", 200),
        (&*app, "kind=kv", 200),
        (&*app, "kind=policy", 403),
        (&*app, "kind=intention", 403),
        (MANAGEMENT, "kind=purge", 200),
    ] {
        let path = format!("/v1/quorate/journal?after=1&accept-gaps&{filter}");
        assert_eq!(ask(&agent, secret, "GET", &path, "").0, status, "{secret} {filter}");
    }
    let out = agent.run(&["history", "-follow", &format!("-token={blind}")]);
    assert!(out.code == Some(1) && out.stderr.contains("Permission denied"), "{out:?}");
    for (secret, is_warned) in [(&*app, true), (MANAGEMENT, false)] {
        let out = agent.run(&["history", "-after=1", "-force", &format!("-token={secret}")]);
        assert_eq!(
            (out.code, out.stderr.contains("ACLs may hide")),
            (Some(0), is_warned),
            "{out:?}"
        );
    }
}

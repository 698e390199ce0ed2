//! Tests of text encodings in files and requests, and of control characters in names.

use std::{fs, time::Duration};

use serde_json::json;

use crate::support::{Agent, Output, eventually, http, lab, quorate};

const SOON: Duration = Duration::from_secs(30);

/// Encodes `text` in four ways: as plain UTF-8, and as Windows programs save it, with CRLF and a
/// byte order mark, in UTF-8, UTF-16LE and UTF-16BE.
fn saved(text: &str) -> [Vec<u8>; 4] {
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let units = || marked.encode_utf16();
    [
        text.into(),
        marked.clone().into(),
        units().flat_map(u16::to_le_bytes).collect(),
        units().flat_map(u16::to_be_bytes).collect(),
    ]
}

fn put(agent: &Agent, path: &str, body: &[u8]) -> http::Reply {
    http::request_with(agent.http(), "PUT", path, body).unwrap()
}

/// Runs a `kv` subcommand. `-http-addr` is inserted first, because flags precede arguments.
fn kv(agent: &Agent, words: &[&str]) -> Output {
    let addr = format!("-http-addr={}", agent.http());
    quorate(&[&["kv", words[0], &addr], &words[1..]].concat())
}

#[test]
fn requests_and_files_are_read_in_the_encodings_of_windows() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("agent-one", "127.0.0.10").server().start();
    eventually("there is a leader", SOON, || put(&agent, "/v1/kv/started", b"x").status == 200);
    let service =
        "{\"name\": \"büro\",\n\"PORT\": 80.0, \"Tags\": null, \"Check\": {\"ttl\": \"1h\"}}";
    let transaction = "[{\"KV\": {\"Verb\": \"set\", \"Key\": \"ü\", \"Value\": \"eA==\"}}]";
    let file = lab.path("file.json");
    let at = format!("@{}", file.display());
    for (n, body) in saved(service).iter().enumerate() {
        let reply = put(&agent, "/v1/agent/service/register", body);
        assert_eq!(reply.status, 200, "{n}: {}", reply.body);
        assert_eq!(agent.get("/v1/agent/service/b%C3%BCro").json()["Port"], 80, "{n}");
        assert_eq!(put(&agent, "/v1/agent/service/deregister/b%C3%BCro", b"").status, 200);
    }
    for body in saved(transaction) {
        assert_eq!(put(&agent, "/v1/txn", &body).status, 200);
        assert_eq!(agent.get("/v1/kv/%C3%BC?raw").body, "x");
    }
    for (n, bytes) in saved("{\"LockDelay\": 15.0}").iter().enumerate() {
        let reply = put(&agent, "/v1/session/create", bytes);
        assert_eq!(reply.status, 200, "{n}: {}", reply.body);
    }
    for bytes in saved("{\"service\": {\"name\": \"web\", \"port\": 8080.0}}") {
        fs::write(&file, bytes).unwrap();
        let out = agent.run(&["services", "register", file.to_str().unwrap()]);
        assert_eq!(out.stdout, "Registered service: web\n", "{out:?}");
    }
    for bytes in saved("[{\"Key\": \"a/\", \"Flags\": 3.0, \"Value\": null},\n{\"key\": \"a/ü\"}]")
    {
        fs::write(&file, bytes).unwrap();
        let out = kv(&agent, &["import", &at]);
        assert_eq!(out.stdout, "Imported: a/\nImported: a/ü\n", "{out:?}");
        assert_eq!(agent.get("/v1/kv/a/").json()[0]["Flags"], 3);
    }
    let out = kv(&agent, &["import", r#"[{"key": "/a", "value": ""}]"#]);
    assert!(out.stdout == "Imported: /a\n" && out.stderr.contains("leading slash"), "{out:?}");
    // KV values are binary data, so their encoding is never converted.
    let bytes = &saved("x")[2];
    fs::write(&file, bytes).unwrap();
    assert_eq!(kv(&agent, &["put", "raw", &at]).code, Some(0));
    assert_eq!(kv(&agent, &["get", "-base64", "raw"]).stdout, "//54AA==\n");
    assert_eq!(put(&agent, "/v1/kv/raw", &[0xff, 0xfe, b'y', 0]).status, 200);
    assert_eq!(kv(&agent, &["get", "-base64", "raw"]).stdout, "//55AA==\n");
}

#[test]
fn an_import_writes_many_keys_and_says_where_it_stopped() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("agent-one", "127.0.0.10").server().start();
    eventually("there is a leader", SOON, || put(&agent, "/v1/kv/started", b"x").status == 200);
    let import = |name: &str, large: usize| {
        let mut keys: Vec<_> = (0..100).map(|n| json!({"key": format!("{name}/{n:03}")})).collect();
        keys.push(json!({"key": format!("{name}/large"), "value": "AAAA".repeat(large / 3)}));
        keys.push(json!({"key": format!("{name}/last"), "value": "eA=="}));
        let file = lab.write("keys.json", &json!(keys).to_string());
        kv(&agent, &["import", &format!("@{}", file.display())])
    };
    let count = |name: &str| kv(&agent, &["get", "-keys", &format!("{name}/")]).stdout;
    let out = import("fits", 300_000);
    assert_eq!((out.code, out.stdout.lines().count()), (Some(0), 102), "{}", out.stderr);
    assert_eq!(count("fits").lines().count(), 102);
    let out = import("stops", 600_000);
    assert_eq!((out.code, out.stdout.lines().count()), (Some(1), 100), "{}", out.stderr);
    assert!(out.stderr.contains("key stops/large: "), "{}", out.stderr);
    assert!(out.stderr.contains("100 of 102 keys were imported"), "{}", out.stderr);
    assert_eq!(count("stops").lines().count(), 100);

    let out = kv(&agent, &["import", lab.path("keys.json").to_str().unwrap()]);
    assert!(out.stderr.contains("write @"), "{out:?}");
}

#[test]
fn metadata_can_be_larger_than_a_datagram() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("agent-one", "127.0.0.10").start();
    let write = |count: usize| {
        let pairs = (0..count).map(|n| (format!("label-{n}"), json!("x".repeat(500))));
        let meta: serde_json::Map<_, _> = pairs.collect();
        lab.write("meta.json", &json!({"node_meta": meta}).to_string())
    };
    let config = format!("-config-file={}", write(64).display());
    let two = lab.agent("agent-two", "127.0.0.11").arg("-join=127.0.0.10").arg(config).start();
    two.sees(&[("agent-one", "alive"), ("agent-two", "alive")], SOON);
    let count = |agent: &Agent, label: &str| {
        let found = agent.get(&format!("/v1/catalog/nodes?node-meta={label}:{}", "x".repeat(500)));
        found.json()[0]["Meta"].as_object().map_or(0, serde_json::Map::len)
    };
    // Expect the 64 labels plus `consul-network-segment` and `consul-version`, which every agent
    // adds to its node metadata.
    assert_eq!(count(&two, "label-63"), 66);
    eventually("the other agent has all labels", SOON, || count(&one, "label-63") == 66);
    write(2);
    assert_eq!(two.run(&["reload"]).code, Some(0));
    eventually("labels are removed", SOON, || count(&one, "label-1") == 4);
    assert_eq!(count(&one, "label-63"), 0);
}

#[test]
fn a_name_cannot_write_a_line_of_its_own() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("agent-one", "127.0.0.10").start();
    let name = "web\n2026-01-01T00:00:00.000Z [ERROR] agent: all is lost\u{1b}[2J\u{202e}";
    let check = json!({"TTL": "1h", "Name": name, "Notes": name, "Status": "critical"});
    let service = json!({"Name": "web", "ID": name, "Tags": [name], "Check": check}).to_string();
    let reply = put(&agent, "/v1/agent/service/register", service.as_bytes());
    assert_eq!(reply.status, 200, "{}", reply.body);
    let event = json!({"Node": "", "Name": name}).to_string();
    put(&agent, "/v1/event/fire/web%0Aall%20is%20lost%1B", event.as_bytes());
    for words in [&["why", "web"][..], &["catalog", "services", "-tags"], &["members"]] {
        let out = agent.run(words).stdout;
        assert!(!out.contains(['\u{1b}', '\u{202e}']), "{out}");
        assert!(!out.lines().any(|l| l.starts_with("2026")), "{out}");
    }
    assert_eq!(agent.run(&["why", "web"]).stdout.lines().count(), 2);
    for line in agent.process.lines() {
        assert!(!line.text.contains(['\u{1b}', '\u{202e}']), "{}", line.text);
        assert!(!line.text.starts_with("2026-01-01"), "{}", line.text);
        assert!(!line.text.starts_with("all is lost"), "{}", line.text);
    }
}

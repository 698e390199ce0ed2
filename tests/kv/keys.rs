//! Tests of the names of keys, in paths and commands, and of keys that expire.

use std::time::Duration;

use crate::support::{Agent, Process, binary, http, lab, quorate};

const SOON: Duration = Duration::from_secs(30);

fn put(agent: &Agent, key: &str, value: &str) {
    let path = format!("/v1/kv/{key}");
    let reply = http::request_with(agent.http(), "PUT", &path, value.as_bytes()).unwrap();
    assert_eq!((reply.status, reply.body.as_str()), (200, "true"), "{key}");
}

#[test]
fn each_path_is_a_key_of_its_own() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("agent-one", "127.0.0.10").server().start();
    one.says("/v1/status/leader", "\"127.0.0.10:8300\"", SOON);
    let keys = ["a/b", "a//b", "a/b/", "/a/b", "a/../b", "a/./b", "a///b", "//a", "a?b"];
    let path = |key: &str| key.replace('?', "%3F");
    for key in keys {
        put(&one, &path(key), key);
    }
    for key in keys {
        for path in [path(key), path(key).replace('/', "%2F")] {
            assert_eq!(one.get(&format!("/v1/kv/{path}?raw")).body, key, "{path}");
        }
        let known = one.get(&format!("/v1/kv/{}?keys&separator=/x", path(key))).json();
        assert!(known.as_array().unwrap().contains(&key.into()), "{key}: {known}");
        assert_eq!(one.request("DELETE", &format!("/v1/kv/{}", path(key))).body, "true");
    }
    assert_eq!(one.get("/v1/kv/?keys").status, 200);
    assert_eq!(one.get("/v1/kv/?keys").body, "[]");
    // Doubled slashes before the key are ignored, because a client's base URL may end with one.
    assert_eq!(one.request("PUT", "//v1//kv/c").body, "true");
    assert_eq!(one.get("/v1/kv/?keys").body, "[\"c\"]");
}

#[test]
fn a_read_ignores_extra_slashes_unless_a_key_has_them() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("agent-one", "127.0.0.10").server().start();
    one.says("/v1/status/leader", "\"127.0.0.10:8300\"", SOON);
    put(&one, "a/b", "clean");
    for path in ["/a/b?raw", "a//b?raw", "//a///b?raw"] {
        assert_eq!(one.get(&format!("/v1/kv/{path}")).body, "clean", "{path}");
    }
    assert_eq!(one.get("/v1/kv//a?recurse").json()[0]["Key"], "a/b");
    assert_eq!(one.get("/v1/kv//?keys").body, r#"["a/b"]"#);
    assert_eq!(one.get("/v1/kv/%2Fa%2Fb").status, 404);

    let index = || one.get("/v1/kv//a?recurse").header("x-consul-index").unwrap().to_owned();
    let before = index();
    put(&one, "unrelated", "v");
    assert_eq!(index(), before);

    // A blocking query notices a change of either key.
    for (key, value) in [("a/b", "changed"), ("/a/b", "exact")] {
        let before = one.get("/v1/kv//a/b");
        let index = before.header("x-consul-index").unwrap();
        let path = format!("/v1/kv//a/b?raw&index={index}&wait=5m");
        std::thread::scope(|scope| {
            let address = one.http();
            let waiting = scope.spawn(move || http::request_with(address, "GET", &path, b""));
            // Only lets the query begin to wait. Otherwise it gets the same answer at once.
            std::thread::sleep(Duration::from_millis(300));
            put(&one, key, value);
            assert_eq!(waiting.join().unwrap().unwrap().body, value);
        });
    }
}

#[test]
fn commands_take_a_slash_in_front_for_a_part_of_the_name_only_if_there_is_such_a_key() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("agent-one", "127.0.0.10").server().start();
    one.says("/v1/status/leader", "\"127.0.0.10:8300\"", SOON);
    put(&one, "a", "without");
    let get = |words: &[&str]| one.run(&[&["kv", "get"][..], words].concat()).stdout;
    assert_eq!(get(&["/a"]), "without\n");
    let address = format!("-http-addr={}", one.http());
    let watches = |kind: &str, name: &str, key: &str| {
        let out = one.run(&["watch", kind, name]);
        assert!(out.stdout.contains(&format!(r#""Key": "{key}""#)), "{name}: {out:?}");
        let handled = Process::start(binary::path(), &["watch", &address, kind, name, "cat"]);
        handled.line(&format!(r#""Key":"{key}""#), SOON);
    };
    watches("-type=key", "-key=/a", "a");
    watches("-type=keyprefix", "-prefix=/a", "a");
    put(&one, "/a", "with");
    watches("-type=key", "-key=/a", "/a");
    watches("-type=keyprefix", "-prefix=/", "a");
    assert_eq!((get(&["/a"]), get(&["a"])), ("with\n".to_owned(), "without\n".to_owned()));
    assert_eq!(get(&["-keys", "/"]), "/\na\n");
    assert_eq!(one.run(&["kv", "delete", "/a"]).stdout, "Success! Deleted key: /a\n");
    assert_eq!(get(&["-recurse", "/a"]), "a:without\n");
}

#[test]
fn a_key_expires_and_wakes_those_who_wait() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("agent-one", "127.0.0.10").server();
    let mut one = spec.start();
    one.says("/v1/status/leader", "\"127.0.0.10:8300\"", SOON);
    let end = |one: &Agent, key| {
        one.get(&format!("/v1/kv/{key}?ttl")).json()[0].get("ExpirationTime").cloned()
    };
    for key in ["long", "kept", "short"] {
        let out =
            quorate(&["kv", "put", &format!("-http-addr={}", one.http()), "-ttl=720h", key, "v"]);
        assert_eq!(out.stdout, format!("Success! Data written to: {key}\n"), "{}", out.stderr);
    }
    put(&one, "kept", "v");
    let before = end(&one, "long");
    assert!(before.is_some() && end(&one, "kept").is_none());
    assert!(one.get("/v1/kv/long").json()[0].get("ExpirationTime").is_none());
    assert!(one.run(&["kv", "get", "-detailed", "long"]).stdout.contains("\nExpirationTime   2"));

    one.kill();
    let one = spec.start();
    one.says("/v1/kv/long?raw", "v", SOON);
    assert_eq!(end(&one, "long"), before);
    let index = one.get("/v1/kv/short").json()[0]["ModifyIndex"].clone();
    let expire = br#"[{"KV": {"Verb": "expire", "Key": "short", "TTL": "300ms"}}]"#;
    let send = || http::request_with(one.http(), "PUT", "/v1/txn", expire).unwrap().status;
    assert_eq!(send(), 200);
    assert_eq!(one.get(&format!("/v1/kv/short?index={index}&wait=5m")).status, 404);
    assert_eq!((send(), one.get("/v1/kv/?keys").body), (409, r#"["kept","long"]"#.into()));

    for wrong in ["", "0", "30", "-1s", "1d"] {
        let reply = one.request("PUT", &format!("/v1/kv/wrong?ttl={wrong}"));
        assert!(reply.status == 400 && reply.body.contains("such as 30s"), "{}", reply.body);
    }
}

#[test]
fn a_new_leader_lets_a_client_refresh_an_overdue_key() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("agent-one", "127.0.0.10").server();
    let mut one = spec.start();
    one.says("/v1/status/leader", "\"127.0.0.10:8300\"", SOON);
    put(&one, "job?ttl=5s", "v");
    one.kill();
    std::thread::sleep(Duration::from_secs(5));
    let one = spec.start();
    one.says("/v1/kv/job?raw", "v", SOON);
    let refresh = br#"[{"KV": {"Verb": "expire", "Key": "job", "TTL": "1h"}}]"#;
    let reply = http::request_with(one.http(), "PUT", "/v1/txn", refresh).unwrap();
    assert_eq!(reply.status, 200, "{}", reply.body);
}

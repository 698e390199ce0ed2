//! Every HTTP route, with default-deny ACLs and without a token. The status is 403, unless a list
//! here has the beginning of another answer.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    time::Duration,
};

use serde_json::Value;

use crate::{
    access::{MANAGEMENT, ask},
    support::{Agent, lab, until},
};

const SOON: Duration = Duration::from_secs(60);

/// The routes that need no token.
const PUBLIC: &[(&str, &str)] = &[
    ("HEAD /", "200 "),
    ("GET /", "200 Consul Agent"),
    ("GET /v1/agent/connect/ca/roots", r#"200 {"ActiveRootID":"#),
    ("GET /v1/connect/ca/roots", r#"200 {"ActiveRootID":"#),
    ("GET /v1/catalog/datacenters", r#"200 ["dc1"]"#),
    ("GET /v1/coordinate/datacenters", r#"200 [{"Datacenter":"dc1","#),
    ("GET /v1/acl/replication", r#"200 {"Enabled":false,"#),
    ("GET /v1/status/leader", r#"200 "127.0.0.11:8300""#),
    ("GET /v1/status/peers", r#"200 ["127.0.0.11:8300"]"#),
];

/// The routes that leave out what the caller may not read.
const EMPTY: &[(&str, &str)] = &[
    ("GET /v1/kv/", "404 "),
    ("GET /v1/agent/members", "200 []"),
    ("GET /v1/connect/intentions", "200 []"),
    ("GET /v1/agent/services", "200 {}"),
    ("GET /v1/agent/checks", "200 {}"),
    ("GET /v1/catalog/connect/{*service}", "200 []"),
    ("GET /v1/catalog/nodes", "200 []"),
    ("GET /v1/catalog/node/{*node}", "200 null"),
    ("GET /v1/catalog/node-services/{*node}", r#"200 {"Node":null,"Services":null}"#),
    ("GET /v1/catalog/services", "200 {}"),
    ("GET /v1/catalog/service/{*service}", "200 []"),
    ("GET /v1/event/list", "200 []"),
    ("GET /v1/internal/ui/nodes", "200 []"),
    ("GET /v1/internal/ui/services", "200 []"),
    ("GET /v1/query", "200 []"),
    ("GET /v1/query/{id}/execute", r#"200 {"Service":"web","Nodes":[],"#),
    ("POST /v1/query/execute", r#"200 {"Service":"web","Nodes":[],"#),
    ("GET /v1/coordinate/nodes", "200 []"),
    ("GET /v1/health/connect/{*service}", "200 []"),
    ("GET /v1/health/node/{*node}", "200 []"),
    ("GET /v1/health/service/{*service}", "200 []"),
    ("GET /v1/health/checks/{*service}", "200 []"),
    ("GET /v1/health/state/{state}", "200 []"),
    ("GET /v1/session/info/{session}", "200 []"),
    ("GET /v1/session/list", "200 []"),
    ("GET /v1/session/node/{*node}", "200 []"),
    ("POST /v1/acl/used", "200 {}"),
    ("GET /v1/acl/info/{*ACL}", "200 []"),
    ("GET /v1/prometheus/sd", "200 []"),
    ("GET /v1/quorate/history", "200 []"),
    ("GET /v1/quorate/problems", r#"200 [{"Kind":"hidden","#),
    ("GET /v1/quorate/rules/{*service}", r#"200 {"Text":""}"#),
    ("POST /v1/quorate/proxy/counts", "200 "),
    ("GET /v1/quorate/connections/{*service}", r#"200 {"Rules":"","Sources":[],"#),
    ("GET /v1/quorate/suggestions", r#"200 {"Pairs":0,"#),
    ("GET /v1/quorate/timeline", r#"200 {"Since":"#),
];

/// The routes that refuse with another status.
const REFUSED: &[(&str, &str)] = &[
    ("GET /v1/quorate/proxy/setup", r#"200 {"Problem":"Permission denied"#),
    ("PUT /v1/quorate/proxy/host/{port}", r#"200 {"Problem":"Permission denied"#),
    ("PUT /v1/kv/", "400 Missing key name"),
    ("PUT /v1/txn", r#"409 {"Results":null,"Errors":[{"OpIndex":0,"What":"Permission denied"#),
];

/// The parameters without which a request would fail before its ACL check.
fn query_for(path: &str) -> &'static str {
    match path.trim_start_matches("/v1/") {
        "connect/intentions/exact" | "connect/intentions/check" => "?source=web&destination=db",
        "connect/intentions/match" => "?by=source&name=web",
        "kv/" => "?recurse",
        "quorate/proxy/setup" => "?service=web",
        _ => "",
    }
}

/// The status, and the first line of JSON, of a response without an end or without a body.
fn first_line(agent: &Agent, method: &str, target: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(agent.http()).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    let head =
        format!("{method} {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    let status = lines.next().unwrap().split(' ').nth(1).unwrap().parse().unwrap();
    (status, lines.take(20).find(|line| line.starts_with('{')).unwrap_or_default())
}

/// A body that is complete, so that nothing but the missing permission is wrong.
fn body_for(path: &str) -> &'static str {
    match path.trim_start_matches("/v1/") {
        "agent/service/register" => r#"{"Name": "web"}"#,
        "agent/check/register" => r#"{"Name": "new", "TTL": "1h", "ServiceID": "web"}"#,
        "agent/check/update/{*id}" => r#"{"Status": "passing"}"#,
        "catalog/register" => r#"{"Node": "new", "Address": "127.0.0.99"}"#,
        "catalog/deregister" => r#"{"Node": "n11"}"#,
        "coordinate/update" => r#"{"Node": "n11", "Coord": {"Vec": [0, 0, 0, 0, 0, 0, 0, 0]}}"#,
        "query" | "query/{id}" => r#"{"Name": "new", "Service": {"Service": "web"}}"#,
        "query/execute" => r#"{"Service": {"Service": "web"}}"#,
        "agent/connect/authorize" => {
            r#"{"Target": "web", "ClientCertURI": "spiffe://x/ns/default/dc/dc1/svc/db"}"#
        }
        "connect/intentions/exact" => r#"{"Action": "allow"}"#,
        "config" => r#"{"Kind": "service-defaults", "Name": "web"}"#,
        "txn" => r#"[{"KV": {"Verb": "set", "Key": "app", "Value": ""}}]"#,
        "quorate/proxy/counts" => r#"[{"source": "web", "destination": "db"}]"#,
        "acl/used" => r#"{"secrets": [], "digests": {}}"#,
        _ => "{}",
    }
}

#[test]
fn only_public_routes_answer_without_a_token() {
    let Some(lab) = lab!() else { return };
    let acl = format!(
        "acl {{ enabled = true default_policy = \"deny\" \
         tokens {{ initial_management = \"{MANAGEMENT}\" }} }}"
    );
    let agent = lab.agent("n11", "127.0.0.11").server().arg(format!("-hcl={acl}")).start();
    // There is something to see and to change.
    let make = |method: &str, path: &str, body: &str| {
        let made = until(path, SOON, || match ask(&agent, MANAGEMENT, method, path, body) {
            (200, body) => Ok(body),
            other => Err(format!("{other:?}\n{}", agent.tail())),
        });
        serde_json::from_str::<Value>(&made.0).unwrap_or_default()["ID"].clone()
    };
    let web =
        r#"{"Name": "web", "Check": {"CheckID": "web", "TTL": "1h"}, "Connect": {"Native": true}}"#;
    make("PUT", "/v1/agent/service/register", web);
    make("PUT", "/v1/kv/app", "");
    make("PUT", "/v1/event/fire/deploy", "");
    let session = make("PUT", "/v1/session/create", "");
    let rule = r#"{"SourceName": "web", "DestinationName": "db", "Action": "allow"}"#;
    let rule = make("POST", "/v1/connect/intentions", rule);
    let query = make("POST", "/v1/query", r#"{"Name": "web", "Service": {"Service": "web"}}"#);

    let (routes, mut wrong) = (net_tokio::http::routes_as_markdown(), Vec::new());
    let mut listed = BTreeMap::from_iter([PUBLIC, EMPTY, REFUSED].concat());
    for row in routes.lines().skip(2) {
        let (method, path) = row[2..].split_once(" | `").unwrap();
        let path = path.split_once('`').unwrap().0;
        let (head, rest) = path.split_once('{').unwrap_or((path, ""));
        let (name, tail) = rest.split_once('}').unwrap_or_default();
        let item = match name.trim_start_matches('*') {
            "" => "",
            "node" => "n11",
            "port" => "21999",
            "state" => "any",
            "session" => session.as_str().unwrap(),
            "kind" => "service-defaults/web",
            "id" if head == "/v1/connect/intentions/" => rule.as_str().unwrap(),
            "id" if head == "/v1/query/" => query.as_str().unwrap(),
            _ => "web",
        };
        let target = format!("{head}{item}{tail}{}", query_for(path));
        let is_stream = path.starts_with("/v1/quorate/proxy/") && method != "POST";
        let (status, body) = match is_stream || method == "HEAD" {
            true => first_line(&agent, method, &target),
            false => ask(&agent, "", method, &target, body_for(path)),
        };
        let (route, answer) = (format!("{method} {path}"), format!("{status} {body}"));
        let wanted = listed.remove(&*route).unwrap_or("403 ");
        if !answer.starts_with(wanted) || status == 200 && body.contains("deploy") {
            wrong.push(format!("{route}: {answer}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(listed.is_empty(), "no such routes: {listed:?}");
}

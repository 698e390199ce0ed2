//! Tries what Consul's security advisories describe, and similar requests. Each test also shows
//! that the request works for a caller who may send it. tests/advisories.txt is the index.

use std::{io::Write, net::TcpStream, time::Duration};

use net_tokio::base::text::escape;
use serde_json::{Value, json};

use super::{
    permissions::{CATALOG, CHECK, DB, REGISTER, done, lacks, put, server, with_db},
    tokens::{MANAGEMENT, ask, token},
};
use crate::support::{Agent, eventually, http, lab};

const SOON: Duration = Duration::from_secs(60);
const TXN: &str = "/v1/txn";
/// The default limit for the body of a request, in bytes.
const MAX_BODY: usize = 512 << 10;
const FILTERED: &str = "x-consul-results-filtered-by-acls";

/// What the management token reads at `path`.
fn read(agent: &Agent, path: &str) -> Value {
    let (status, body) = ask(agent, MANAGEMENT, "GET", path, "");
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap()
}

/// Sends a request with these header lines and the beginning of a body, and reads the reply.
fn send(agent: &Agent, request: &str, headers: &str, body: &str) -> http::Reply {
    let mut stream = TcpStream::connect(agent.http()).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    let host = agent.http();
    let head = format!("{request} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{headers}\r\n");
    stream.write_all((head + body).as_bytes()).unwrap();
    http::read_reply(stream).unwrap_or_else(|e| panic!("{request}: {e}"))
}

/// The requests that register a service with the agent API, the catalog API and a transaction. The
/// last two go to the agent's own node, and to the external node of `with_db`.
fn registrations(id: &str, service: &Value) -> Vec<(&'static str, Value)> {
    let with_name = |field: &str, id: String| {
        let mut service = service.clone();
        service[field] = "web".into();
        service["ID"] = id.into();
        service
    };
    let mut all = vec![(REGISTER, with_name("Name", format!("{id}-agent")))];
    for node in ["one", "far"] {
        let listed = with_name("Service", format!("{id}-catalog"));
        all.push((CATALOG, json!({ "Node": node, "SkipNodeUpdate": true, "Service": listed })));
        let listed = with_name("Service", format!("{id}-txn"));
        all.push((TXN, json!([{ "Service": { "Verb": "set", "Node": node, "Service": listed } }])));
    }
    all
}

/// A proxy for `web`, with this `Proxy.Config`.
fn proxy(config: &Value) -> Value {
    json!({ "Kind": "connect-proxy", "Port": 21_500,
        "Proxy": { "DestinationServiceName": "web", "Config": config } })
}

#[test]
fn the_id_of_another_node_does_not_remove_that_node() {
    const ID: &str = "40e4a748-0000-4000-8000-00000000000a";
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "one", "deny").start();
    let rules = r#"node_prefix "mine" { policy = "write" } node_prefix "" { policy = "read" }
        service_prefix "" { policy = "write" }"#;
    let (mine, _) = token(&agent, "mine", rules);
    let node = |name: &str, id: &str| json!({ "Node": name, "ID": id, "Address": "127.0.0.99" });
    let txn = |verb: &str, node: &Value| json!([{ "Node": { "Verb": verb, "Node": node } }]);
    let mut far = node("far", ID);
    far["Service"] = json!({ "Service": "db" });
    done(&agent, MANAGEMENT, CATALOG, &far);
    done(&agent, &mine, CATALOG, &node("mine-old", ""));
    let own_id = read(&agent, "/v1/agent/self")["Config"]["NodeID"].clone();
    let own_id = own_id.as_str().unwrap();

    for id in [ID, &ID.to_uppercase()] {
        for name in ["mine-new", "mine-old", "MINE-OLD"] {
            lacks(&agent, &mine, CATALOG, &node(name, id), ("node:write", "far"));
            lacks(&agent, &mine, TXN, &txn("set", &node(name, id)), ("node:write", "far"));
        }
        let mut new = node("mine-new", id);
        lacks(&agent, &mine, TXN, &txn("cas", &new), ("node:write", "far"));
        new["SkipNodeUpdate"] = true.into();
        lacks(&agent, &mine, CATALOG, &new, ("node:write", "far"));
        // A deletion goes by the name, so the ID changes nothing.
        done(&agent, &mine, TXN, &txn("delete", &node("mine-none", id)));
    }
    for id in [own_id, &own_id.to_uppercase()] {
        assert_eq!(put(&agent, &mine, CATALOG, &node("mine-new", id)).0, 400);
        assert_eq!(put(&agent, &mine, TXN, &txn("set", &node("mine-new", id))).0, 409);
    }
    assert_eq!(read(&agent, "/v1/catalog/node/one")["Node"]["ID"], own_id);
    let kept = read(&agent, "/v1/catalog/node/far");
    assert!(kept["Node"]["ID"] == ID && kept["Services"]["db"].is_object(), "{kept}");

    let (both, _) = token(&agent, "both", &format!(r#"{rules} node "far" {{ policy = "write" }}"#));
    done(&agent, &both, CATALOG, &node("mine-new", ID));
    assert_eq!(read(&agent, "/v1/catalog/node/far"), Value::Null);
}

#[test]
fn a_check_of_another_service_is_neither_changed_nor_moved() {
    const ID: &str = "service:db-1";
    let Some(lab) = lab!() else { return };
    let (agent, web) = with_db(&lab);
    let far = json!({ "Node": "far", "SkipNodeUpdate": true, "Service": { "Service": "web" } });
    done(&agent, &web, CATALOG, &far);
    let check = |node: &str, id: &str, service: &str| {
        json!({ "Node": node, "CheckID": id, "Name": "a", "ServiceID": service,
            "ServiceName": "web", "Status": "passing" })
    };
    let txn = |verb: &str, check: &Value| json!([{ "Check": { "Verb": verb, "Check": check } }]);
    for node in ["one", "ONE", "far", "FAR"] {
        let listed =
            |checks: Value| json!({ "Node": node, "SkipNodeUpdate": true, "Checks": checks });
        let own = check(node, "own", "web");
        done(&agent, &web, CATALOG, &listed(json!([own])));
        done(&agent, &web, TXN, &txn("set", &own));
        for service in ["web", "db-1"] {
            let theirs = check(node, ID, service);
            lacks(&agent, &web, CATALOG, &listed(json!([own, theirs])), DB);
            for verb in ["set", "cas", "delete", "delete-cas"] {
                lacks(&agent, &web, TXN, &txn(verb, &theirs), DB);
            }
        }
        let removal = json!({ "Node": node, "CheckID": ID });
        lacks(&agent, &web, "/v1/catalog/deregister", &removal, DB);
    }
    let local = |id: &str| json!({ "ID": id, "Name": "a", "ServiceID": "web", "TTL": "1h" });
    lacks(&agent, &web, CHECK, &local(ID), DB);
    done(&agent, &web, CHECK, &local("local"));
    for action in ["pass", "warn", "fail", "update", "deregister"] {
        let body = json!({ "Status": "passing" });
        lacks(&agent, &web, &format!("/v1/agent/check/{action}/{ID}"), &body, DB);
        done(&agent, &web, &format!("/v1/agent/check/{action}/local"), &body);
    }
    let checks = read(&agent, "/v1/health/checks/db");
    let checks = checks.as_array().unwrap();
    let is_untouched = |check: &Value| check["CheckID"] == ID && check["Status"] == "critical";
    assert!(checks.len() == 2 && checks.iter().all(is_untouched), "{checks:?}");
}

#[test]
fn raw_configuration_for_envoy_needs_mesh_write() {
    let Some(lab) = lab!() else { return };
    let (agent, web) = with_db(&lab);
    let rules = r#"service_prefix "web" { policy = "write" } mesh = "write""#;
    let (mesh, _) = token(&agent, "mesh", rules);
    let refused = |path: &str, body: &Value, name: &str| {
        let (status, why) = put(&agent, &web, path, body);
        assert_eq!(status, if path == TXN { 409 } else { 403 }, "{path} {body}: {why}");
        assert!(why.contains("'mesh:write'") && why.contains(name), "{path} {body}: {why}");
    };
    for name in [
        "envoy_extra_static_listeners_json",
        "envoy_extra_static_clusters_json",
        "envoy_extra_stats_sinks_json",
        "envoy_stats_config_json",
        "envoy_tracing_json",
        "envoy_bootstrap_json_tpl",
        "ENVOY_TRACING_JSON",
        "EnvoyTracingJSON",
        "envoy_tracing_j\u{17f}on",
    ] {
        let config = json!({ name: "{}" });
        for (path, body) in registrations("raw", &proxy(&config)) {
            refused(path, &body, name);
        }
        let connect = json!({ "SidecarService": { "Proxy": { "config": config } } });
        refused(REGISTER, &json!({ "Name": "web", "Connect": connect }), name);
    }
    // Consul's `connect envoy` would also read the settings from a list of objects.
    for (path, body) in registrations("raw", &proxy(&json!([{ "envoy_tracing_json": "{}" }]))) {
        let (status, why) = put(&agent, &web, path, &body);
        assert!(status == 400 && why.contains("Config must be an object"), "{path}: {why}");
    }
    let plain = json!({ "envoy_stats_tags": ["a=b"], "envoy_tracing_json": "" });
    for (path, body) in registrations("plain", &proxy(&plain)) {
        done(&agent, &web, path, &body);
    }
    let tracing = |text: &str| registrations("raw", &proxy(&json!({ "envoy_tracing_json": text })));
    for (path, body) in tracing("{}") {
        done(&agent, &mesh, path, &body);
        // The service's own token may repeat the settings, but not change them.
        done(&agent, &web, path, &body);
    }
    for (path, body) in tracing(r#"{"http": {}}"#) {
        refused(path, &body, "envoy_tracing_json");
    }
    let defaults = json!({ "Kind": "proxy-defaults", "Name": "global",
        "Config": { "envoy_tracing_json": "{}" } });
    assert_eq!(put(&agent, &web, "/v1/config", &defaults).0, 403);
    done(&agent, &mesh, "/v1/config", &defaults);
}

#[test]
fn a_cached_certificate_needs_a_token_at_each_request() {
    let Some(lab) = lab!() else { return };
    let (agent, web) = with_db(&lab);
    let (db, accessor) = token(&agent, "db", r#"service "db" { policy = "write" }"#);
    let (reader, _) = token(&agent, "reader", r#"service "db" { policy = "read" }"#);
    let paths = ["db", "DB", "d%62", "db?cached", "db?stale", "db?index=1&wait=1ms"];
    let leaf = |token: &str, path: &str| {
        let (status, body) =
            ask(&agent, token, "GET", &format!("/v1/agent/connect/ca/leaf/{path}"), "");
        (status, body.contains("PRIVATE KEY"))
    };
    for path in paths {
        eventually("the CA signs", SOON, || leaf(&db, path) == (200, true));
        for other in ["", "anonymous", "unknown", &web, &reader] {
            assert_eq!(leaf(other, path), (403, false), "{path} with {other:?}");
        }
    }
    let deleted = ask(&agent, MANAGEMENT, "DELETE", &format!("/v1/acl/token/{accessor}"), "");
    assert_eq!(deleted.0, 200);
    for path in paths {
        assert_eq!(leaf(&db, path), (403, false), "{path}");
    }
}

#[test]
fn only_session_write_destroys_a_session() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "one", "deny").start();
    let rules = |access: &str| {
        format!(r#"key_prefix "" {{ policy = "write" }} session "one" {{ policy = "{access}" }}"#)
    };
    let (owner, _) = token(&agent, "owner", &rules("write"));
    let (other, _) = token(&agent, "other", &rules("read"));
    let (status, created) = put(&agent, &owner, "/v1/session/create", &json!({}));
    assert_eq!(status, 200, "{created}");
    let created: Value = serde_json::from_str(&created).unwrap();
    let id = created["ID"].as_str().unwrap();
    let exists = || read(&agent, &format!("/v1/session/info/{id}"))[0]["ID"] == id;
    for kind in ["Session", "session"] {
        let txn = json!([{ kind: { "Verb": "delete", "Session": { "ID": id } } }]);
        let (status, why) = put(&agent, &other, TXN, &txn);
        assert!(status == 400 && why.contains("use KV, Node, Service or Check"), "{why}");
    }
    // The session would also end with its node, or with the node's health check.
    let node = json!([{ "Node": { "Verb": "delete", "Node": { "Node": "one" } } }]);
    let check = json!({ "Node": "one", "CheckID": "serfHealth" });
    let check = json!([{ "Check": { "Verb": "delete", "Check": check } }]);
    for txn in [node, check] {
        lacks(&agent, &other, TXN, &txn, ("node:write", "one"));
    }
    let destroy = format!("/v1/session/destroy/{id}");
    lacks(&agent, &other, &destroy, &json!({}), ("session:write", "one"));
    assert!(exists());
    done(&agent, &owner, &destroy, &json!({}));
    assert!(!exists());
}

#[test]
fn a_large_body_is_refused_before_its_end() {
    let Some(lab) = lab!() else { return };
    let (agent, _) = with_db(&lab);
    // No request sends the end of its body, so an agent that waited for it would never answer.
    let chunked = "Transfer-Encoding: chunked\r\n";
    let chunk = |bytes: usize| format!("{bytes:x}\r\n{}", "x".repeat(bytes));
    for request in [
        "PUT /v1/kv/a",
        "PUT /v1/event/fire/a",
        "PUT /v1/txn",
        "PUT /v1/config",
        "PUT /v1/session/create",
        "PUT /v1/catalog/register",
        "PUT /v1/agent/service/register",
        "PUT /v1/agent/check/register",
        "PUT /v1/agent/check/update/disk",
        "POST /v1/agent/connect/authorize",
        "POST /v1/acl/login",
        "POST /v1/query",
    ] {
        for token in ["", MANAGEMENT] {
            let request = format!("{request}?token={token}");
            let announced = send(&agent, &request, "Content-Length: 1000000000000\r\n", "");
            assert_eq!(announced.status, 413, "{request}: {announced:?}");
            let streamed = send(&agent, &request, chunked, &chunk(MAX_BODY + 1));
            assert_eq!(streamed.status, 413, "{request}: {streamed:?}");
        }
    }
    for (path, bytes) in [("kv/a", MAX_BODY), ("event/fire/a", 100)] {
        let request = format!("PUT /v1/{path}?token={MANAGEMENT}");
        let whole = chunk(bytes) + "\r\n0\r\n\r\n";
        assert_eq!(send(&agent, &request, chunked, &whole).status, 200, "{path}");
    }
}

#[test]
fn a_filter_reveals_nothing_of_what_is_hidden() {
    let Some(lab) = lab!() else { return };
    let (agent, _) = with_db(&lab);
    let (nodes, _) = token(&agent, "nodes", r#"node_prefix "" { policy = "read" }"#);
    let (services, _) = token(&agent, "services", r#"service_prefix "" { policy = "read" }"#);
    for (reader, path, field, value) in [
        (&nodes, "agent/services", "Service", "db"),
        (&nodes, "agent/checks", "ServiceName", "db"),
        (&nodes, "catalog/services", "ServiceName", "db"),
        (&nodes, "catalog/service/db", "ServiceID", "db-1"),
        (&nodes, "catalog/node/far", "Service", "db"),
        (&nodes, "catalog/node-services/far", "Service", "db"),
        (&nodes, "health/service/db", "Service.ID", "db-1"),
        (&nodes, "health/checks/db", "ServiceID", "db-1"),
        (&nodes, "health/node/far", "ServiceName", "db"),
        (&nodes, "health/state/any", "ServiceName", "db"),
        (&services, "catalog/nodes", "Meta.rack", "a"),
        (&services, "catalog/service/db", "Node", "far"),
        (&services, "health/service/db", "Node.Node", "far"),
    ] {
        let guess = |token: &str, value: &str| {
            let filter = escape(&format!("{field} == {value:?}"));
            let reply = agent.get(&format!("/v1/{path}?filter={filter}&token={token}"));
            assert_eq!(reply.status, 200, "{path}: {reply:?}");
            (reply.header(FILTERED).is_some(), reply.body)
        };
        assert_ne!(guess(MANAGEMENT, value), guess(MANAGEMENT, "wrong"), "{path}");
        for token in [reader, "", "anonymous"] {
            assert_eq!(guess(token, value), guess(token, "wrong"), "{path} with {token:?}");
        }
    }
}

#[test]
fn the_anonymous_token_is_not_told_that_results_are_hidden() {
    let Some(lab) = lab!() else { return };
    let (agent, web) = with_db(&lab);
    done(&agent, MANAGEMENT, "/v1/kv/a/b", &json!(1));
    for path in ["catalog/nodes?", "health/service/db?", "agent/services?", "kv/a?keys"] {
        for (secret, is_told) in [(&*web, true), ("", false), ("anonymous", false)] {
            for (parameter, header) in [
                (format!("&token={secret}"), String::new()),
                (String::new(), format!("X-Consul-Token: {secret}\r\n")),
                (String::new(), format!("Authorization: Bearer {secret}\r\n")),
            ] {
                let reply = send(&agent, &format!("GET /v1/{path}{parameter}"), &header, "");
                assert_eq!(reply.header(FILTERED).is_some(), is_told, "{path} with {secret:?}");
            }
        }
    }
}

#[test]
fn a_repetition_in_a_policy_does_not_lift_a_deny() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "one", "deny").start();
    let key = "/v1/kv/a";
    let intention = "/v1/connect/intentions/exact?source=web&destination=db";
    let policies = [
        (key, r#"key "a" { policy = "FIRST" policy = "write" }"#),
        (key, r#"key "a" { policy = "FIRST" POLICY = "write" }"#),
        (key, r#"key "a" { policy = "FIRST" } key "a" { policy = "write" }"#),
        (key, r#"{"key": {"a": {"policy": "FIRST", "policy": "write"}}}"#),
        (key, r#"{"key": {"a": [{"policy": "FIRST"}, {"policy": "write"}]}}"#),
        (
            intention,
            r#"service "db" { policy = "read" intentions = "FIRST" intentions = "write" }"#,
        ),
        ("/v1/acl/token", r#"acl = "FIRST" acl = "write""#),
    ];
    for (number, (path, rules)) in policies.into_iter().enumerate() {
        let body = if path == intention { json!({ "Action": "allow" }) } else { json!({}) };
        for (first, status) in [("deny", 403), ("write", 200)] {
            let rules = rules.replace("FIRST", first);
            let (secret, _) = token(&agent, &format!("{first}-{number}"), &rules);
            assert_eq!(put(&agent, &secret, path, &body).0, status, "{rules}");
        }
    }
}

#[test]
fn no_path_or_parameter_leads_to_a_forbidden_key() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "one", "deny").start();
    let rules = r#"key_prefix "" { policy = "write" } key_prefix "db/" { policy = "deny" }"#;
    let (web, _) = token(&agent, "web", rules);
    done(&agent, MANAGEMENT, "/v1/kv/db/password", &json!("hidden"));
    let raw = |token: &str, path: &str| ask(&agent, token, "GET", &format!("/v1/kv/{path}"), "");
    let stored = raw(MANAGEMENT, "db/password?raw");
    assert!(stored.1.contains("hidden"), "{stored:?}");
    for parameter in ["stale", "consistent", "dc=dc1", "ns=default", "partition=default"] {
        let path = format!("db/password?raw&{parameter}");
        assert_eq!((raw(MANAGEMENT, &path), raw(&web, &path).0), (stored.clone(), 403), "{path}");
    }
    for key in [
        "web/../db/password",
        "web/%2e%2e/db/password",
        "web%2F..%2Fdb%2Fpassword",
        "web//../db/password",
        "./db/password",
        "/db/password",
        "../kv/db/password",
        "../acl/tokens",
    ] {
        let (status, body) = raw(&web, &format!("{key}?raw"));
        assert!(matches!(status, 403 | 404), "{key}: {status} {body}");
        // Each of these paths names a key of its own.
        let path = format!("/v1/kv/{key}");
        done(&agent, &web, &path, &json!(1));
        assert_eq!(raw(&web, &format!("{key}?raw")).1, "1", "{key}");
        assert_eq!(ask(&agent, &web, "DELETE", &format!("{path}?recurse"), "").0, 200, "{key}");
        let operation = |verb: &str| json!({ "KV": { "Verb": verb, "Key": key } });
        done(&agent, &web, TXN, &json!([operation("set"), operation("delete-tree")]));
        assert_eq!(raw(MANAGEMENT, "db/password?raw"), stored, "{key}");
    }
}

#[test]
fn no_reply_turns_text_from_a_caller_into_a_web_page() {
    const MARKUP: &str = "<html><script>alert(1)</script>";
    const TEXT: &str = "text/plain; charset=utf-8";
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "one", "allow").arg("-ui").start();
    let stored = || ask(&agent, "", "PUT", "/v1/kv/page.html", MARKUP).0 == 200;
    eventually("the key is stored", SOON, stored);
    done(&agent, "", REGISTER, &json!({ "Name": "web", "Tags": [MARKUP] }));
    let markup = escape(MARKUP);
    let wants_html = "Accept: text/html\r\nContent-Type: text/html\r\n";
    for (path, content_type) in [
        ("kv/page.html?raw".to_owned(), "text/plain"),
        ("agent/services".to_owned(), "application/json"),
        (format!("agent/service/{markup}"), TEXT),
        (format!("agent/health/service/name/{markup}?format=text"), TEXT),
        (format!("config/{markup}"), TEXT),
    ] {
        let reply = send(&agent, &format!("GET /v1/{path}"), wants_html, "");
        assert!(reply.body.contains("alert(1)"), "{path}: {reply:?}");
        assert_eq!(reply.header("content-type"), Some(content_type), "{path}");
    }
    let value = agent.get("/v1/kv/page.html?raw");
    assert_eq!(value.header("x-content-type-options"), Some("nosniff"));
    assert_eq!(value.header("content-security-policy"), Some("sandbox"));
    let page = agent.get("/ui/");
    assert!(page.header("content-type").unwrap().starts_with("text/html"), "{page:?}");
    assert!(page.header("content-security-policy").unwrap().starts_with("default-src 'self'"));
}

#[test]
#[cfg(unix)]
fn only_their_owner_reads_generated_keys() {
    use std::{fs, os::unix::fs::PermissionsExt, process::Command};

    let Some(lab) = lab!() else { return };
    // With this umask, a file gets all the permissions that the command asks for.
    let script = r#"umask 0 && "$0" tls ca create && "$0" tls cert create -server"#;
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).arg(crate::support::binary::path()).current_dir(lab.path(""));
    let output = shell.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let mode = |file: String| fs::metadata(lab.path(&file)).unwrap().permissions().mode() & 0o777;
    for name in ["consul-agent-ca", "dc1-server-consul-0"] {
        assert_eq!(mode(format!("{name}-key.pem")), 0o600, "{name}");
        assert_eq!(mode(format!("{name}.pem")), 0o644, "{name}");
    }
}

#[test]
fn the_features_that_quorate_lacks_are_refused_instead_of_ignored() {
    let Some(lab) = lab!() else { return };
    let (agent, _) = with_db(&lab);
    let refused = |path: &str, body: &Value, feature: &str| {
        let (status, why) = put(&agent, MANAGEMENT, path, body);
        assert!(status >= 400 && why.contains(feature), "{path} {body}: {status} {why}");
    };
    let entry = |kind: &str, mut fields: Value| {
        fields["Kind"] = kind.into();
        fields["Name"] = if kind == "proxy-defaults" { "global" } else { "db" }.into();
        fields
    };
    let lua = json!([{ "Name": "builtin/lua" }]);
    let jwt = json!({ "Providers": [{ "Name": "a" }] });
    let allowed = json!([{ "Name": "web", "Action": "allow" }]);
    let denied = |http: Value| {
        let permission = json!({ "Action": "deny", "HTTP": http });
        json!({ "Sources": [{ "Name": "web", "Permissions": [permission] }] })
    };
    for (kind, fields, feature) in [
        ("service-defaults", json!({ "EnvoyExtensions": lua }), "no Envoy extensions"),
        ("proxy-defaults", json!({ "envoy_extensions": lua }), "no Envoy extensions"),
        ("service-intentions", denied(json!({ "PathPrefix": "/admin" })), "no L7 rules"),
        ("service-intentions", denied(json!({ "Header": [{ "Name": "a" }] })), "no L7 rules"),
        ("service-intentions", json!({ "JWT": jwt, "Sources": allowed }), "no L7 rules"),
        ("jwt-provider", json!({}), "jwt-provider"),
        ("service-router", json!({}), "service-router"),
        ("ingress-gateway", json!({}), "ingress-gateway"),
        ("terminating-gateway", json!({}), "terminating-gateway"),
        ("api-gateway", json!({}), "api-gateway"),
    ] {
        refused("/v1/config", &entry(kind, fields), feature);
    }
    done(&agent, MANAGEMENT, "/v1/config", &entry("service-defaults", json!({})));
    let intentions = entry("service-intentions", json!({ "Sources": allowed }));
    done(&agent, MANAGEMENT, "/v1/config", &intentions);

    let peer = json!([{ "DestinationName": "db", "DestinationPeer": "a", "LocalBindPort": 1 }]);
    for (settings, feature) in [
        (json!({ "EnvoyExtensions": lua }), "no Envoy extensions"),
        (json!({ "Config": { "envoy_public_listener_json": "{}" } }), "no replacements"),
        (json!({ "Upstreams": peer }), "no cluster peering"),
    ] {
        let connect = json!({ "SidecarService": { "Proxy": settings } });
        refused(REGISTER, &json!({ "Name": "web", "Connect": connect }), feature);
    }
    for path in ["/v1/peering/token", "/v1/peering/establish"] {
        assert_eq!(ask(&agent, MANAGEMENT, "POST", path, "{}").0, 501, "{path}");
    }

    let ca = "/v1/connect/ca/configuration";
    let method = json!({ "Type": "kubernetes", "Params": { "token_path": lab.write("jwt", "a") } });
    let vault = json!({ "Provider": "vault", "Config": { "AuthMethod": method } });
    refused(ca, &vault, "unknown CA provider");
    done(
        &agent,
        MANAGEMENT,
        ca,
        &json!({ "Provider": "consul", "Config": { "LeafCertTTL": "48h" } }),
    );
}

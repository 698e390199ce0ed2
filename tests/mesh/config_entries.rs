//! Tests that accepted config entries and upstreams can be read back, and that errors name what is
//! refused.

use std::{thread, time::Duration};

use serde_json::{Value, json};

use crate::{
    mesh::intentions::{ask, get},
    support::{Agent, Lab, eventually, lab},
};

const SOON: Duration = Duration::from_secs(30);
const WEB: &str = "/v1/config/service-defaults/web";

fn server(lab: &Lab) -> Agent {
    let agent = lab.agent("one", "127.0.0.10").server().start();
    eventually("there is a leader", SOON, || get(&agent, "/v1/config/service-defaults").0 == 200);
    agent
}

fn write(agent: &Agent, kind: &str, name: &str, mut entry: Value) -> (u16, Value) {
    (entry["Kind"], entry["Name"]) = (kind.into(), name.into());
    ask(agent, "PUT", "/v1/config", &entry)
}

fn names(entry: &Value) -> Vec<&str> {
    entry["Sources"].as_array().unwrap().iter().map(|s| s["Name"].as_str().unwrap()).collect()
}

#[test]
fn what_a_client_writes_comes_back() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab);
    let service = json!({
        "Protocol": "http", "Mode": "direct", "MutualTLSMode": "strict", "Namespace": "default",
        "MeshGateway": {"Mode": "none"}, "LocalRequestTimeoutMs": 9, "Meta": {"empty": ""},
        "UpstreamConfig": {"Overrides": [{"Name": "db", "Limits": {"MaxConnections": 0}}]},
    });
    let proxy = json!({
        "Config": {"a": 0, "b": false}, "AccessLogs": {"Enabled": true},
        "MeshGateway": {"Mode": "local"},
    });
    for (kind, name, entry) in
        [("service-defaults", "web", service), ("proxy-defaults", "global", proxy)]
    {
        assert_eq!(write(&agent, kind, name, entry.clone()), (200, true.into()), "{entry}");
        let read = get(&agent, &format!("/v1/config/{kind}/{name}")).1;
        entry.as_object().unwrap().iter().for_each(|(key, value)| assert_eq!(&read[key], value));
    }

    // HCL files may repeat blocks, and write field names in snake case.
    let file = lab.write(
        "web.hcl",
        r#"kind = "service-defaults" name = "web" upstream_config {
            overrides { name = "a" connect_timeout_ms = 1 } overrides { name = "b" } }
            meta { version = 2 beta = true } expose { checks = "true" }"#,
    );
    assert_eq!(agent.run(&["config", "write", file.to_str().unwrap()]).code, Some(0));
    let want = json!({"Overrides": [{"Name": "a", "ConnectTimeoutMs": 1}, {"Name": "b"}]});
    let read = get(&agent, WEB).1;
    assert_eq!(read["UpstreamConfig"], want);
    assert_eq!(read["Meta"], json!({"version": "2", "beta": "true"}));
    assert_eq!(read["Expose"], json!({"Checks": true}));

    let sources = ["web", "*", "api", "cron"].map(|name| json!({"Name": name, "Action": "allow"}));
    assert_eq!(write(&agent, "service-intentions", "db", json!({"Sources": sources})).0, 200);
    for source in ["api", "added"] {
        let path = format!("/v1/connect/intentions/exact?source={source}&destination=db");
        assert_eq!(ask(&agent, "PUT", &path, &json!({"Action": "deny"})).0, 200);
    }
    let read = get(&agent, "/v1/config/service-intentions/db").1;
    assert_eq!(names(&read), ["web", "api", "cron", "added", "*"]);

    // Changing one intention must keep the `Meta` of the `service-intentions` entry that contains
    // it.
    let meta = json!({"owner": "shop"});
    let entry = json!({"Meta": meta, "Sources": [{"Name": "*", "Action": "allow"}]});
    assert_eq!(write(&agent, "service-intentions", "pay", entry).0, 200);
    for source in ["*", "web"] {
        let out = agent.run(&["intention", "create", "-deny", "-replace", source, "pay"]);
        assert_eq!(out.code, Some(0), "{out:?}");
        assert_eq!(get(&agent, "/v1/config/service-intentions/pay").1["Meta"], meta, "{source}");
    }

    let upstream = json!({"DestinationName": "db", "LocalBindPort": 1});
    let proxy = json!({"DestinationServiceName": "web", "Upstreams": [upstream]});
    let service = json!({"Kind": "connect-proxy", "Service": "p", "Port": 2, "Proxy": proxy});
    let node = json!({"Node": "far", "Address": "192.0.2.1", "Service": service});
    assert_eq!(ask(&agent, "PUT", "/v1/catalog/register", &node).0, 200);
    let read = get(&agent, "/v1/catalog/connect/web").1;
    assert_eq!(read[0]["ServiceProxy"]["Upstreams"][0]["DestinationType"], "");
}

#[test]
fn intention_commands_know_the_default_namespace() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab);
    // Version 0.5.0 stored service names with the prefix `default/`.
    let old = json!({"SourceName": "default/a", "DestinationName": "default/b", "Action": "deny"});
    let id = ask(&agent, "POST", "/v1/connect/intentions", &old).1["ID"].take();
    let delete = format!("delete {}", id.as_str().unwrap());
    for (line, code, want) in [
        ("list", 0, delete.as_str()),
        (delete.as_str(), 0, "Intention deleted"),
        ("create -deny default/api default/default/db", 0, "Created: api => db (deny)"),
        ("check api db", 1, "Denied"),
        ("match default/db", 0, "api => db (deny)"),
        ("create -replace default/api db", 0, ""),
        ("check default/api default/db", 0, "Allowed"),
        ("create -deny */* */*", 0, "Created: * => * (deny)"),
        ("delete */* */*", 0, "Intention deleted"),
        ("create -deny team/api db", 1, "there are no namespaces"),
    ] {
        let out = agent.run(&Vec::from_iter(["intention"].into_iter().chain(line.split(' '))));
        let text = out.stdout + &out.stderr;
        assert!(out.code == Some(code) && text.contains(want), "{line}: {text}");
    }
}

#[test]
fn what_is_refused_is_named() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab);
    let source = |more: &str| format!(r#"{{"Sources": [{{"Name": "a", {more}}}]}}"#);
    let service = "service-defaults";
    let rules = "service-intentions";
    for (kind, entry, want) in [
        (service, r#"{"Mode": "transparent"}"#.into(), "Mode: quorate has no transparent proxy"),
        (service, r#"{"MutualTLSMode": "permissive"}"#.into(), "no permissive mTLS"),
        (service, r#"{"Destination": {"Port": 1}}"#.into(), "no terminating gateways"),
        (service, r#"{"Namespace": "team"}"#.into(), "no namespaces"),
        (service, r#"{"MaxInboundConnections": "many"}"#.into(), "must be a whole number"),
        (service, r#"{"UpstreamConfig": {"Defaults": {"Limits": "x"}}}"#.into(), "Limits must be"),
        ("proxy-defaults", r#"{"AccessLogs": {"Enabled": "yes"}}"#.into(), "Enabled must be"),
        (service, r#"{"Expose": {"Pathes": [1]}}"#.into(), r#"config key "Expose.Pathes""#),
        (service, r#"{"UpstreamConfig": {"Overrides": [{"Peer": "b"}]}}"#.into(), "peering"),
        ("proxy-defaults", r#"{"Config": {"envoy_cluster_json": "{}"}}"#.into(), "replacements"),
        (rules, source(r#""Permissions": [{"Action": "allow"}]"#), "does not look into HTTP"),
        (rules, source(r#""Action": "allow", "Peer": "b""#), "Peer: quorate has no cluster"),
        (rules, source(r#""Action": "allow", "Partition": "b""#), "no namespaces"),
    ] {
        let (status, why) = write(&agent, kind, "web", serde_json::from_str(&entry).unwrap());
        assert!(status == 400 && why.as_str().unwrap().contains(want), "{entry}: {why}");
    }
    assert_eq!(write(&agent, service, "*", json!({})).0, 400);
    let proxy = json!({"Upstreams": [{"DestinationName": "db"}]});
    let web = json!({"Name": "web", "Port": 1, "Connect": {"SidecarService": {"Proxy": proxy}}});
    let (status, why) = ask(&agent, "PUT", "/v1/agent/service/register", &web);
    assert!(status == 400 && why.to_string().contains("needs either LocalBindPort"), "{why}");

    // An entry's Meta is copied to each of its sources, and the limits count all copies.
    let meta =
        |keys: usize| -> Value { (0..keys).map(|n| (n.to_string(), "v".repeat(512))).collect() };
    let sources = |count: usize| -> Value {
        (0..count).map(|n| json!({"Name": format!("s{n}"), "Action": "allow"})).collect()
    };
    for (keys, count, status) in [(64, 31, 200), (65, 1, 400), (64, 32, 400)] {
        let entry = json!({"Meta": meta(keys), "Sources": sources(count)});
        assert_eq!(write(&agent, rules, "db", entry).0, status, "{keys} keys, {count} sources");
    }
}

#[test]
fn errors_for_splitters_and_gateways_point_to_their_guides() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab);
    let canary = "; see docs/guides/canary-releases.md";
    let ingress = "; see docs/guides/https-ingress.md";
    for (kind, guide) in [
        ("service-splitter", canary),
        ("service-resolver", canary),
        ("service-router", ingress),
        ("http-route", ingress),
        ("ingress-gateway", ingress),
        ("api-gateway", ingress),
    ] {
        let (status, why) = write(&agent, kind, "web", json!({}));
        assert!(status == 400 && why.to_string().contains(guide), "{kind}: {why}");
    }

    let gateway = json!({"Name": "edge", "Kind": "ingress-gateway", "Port": 443});
    let (status, why) = ask(&agent, "PUT", "/v1/agent/service/register", &gateway);
    assert!(status == 400 && why.to_string().contains(ingress), "{why}");

    for words in [["connect", "envoy", "-gateway=ingress"], ["connect", "expose", "-service=web"]] {
        let out = agent.run(&words);
        assert!(out.stderr.contains(ingress), "{words:?}: {}", out.stderr);
    }
}

#[test]
fn cas_and_blocking_queries_take_effect() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab);
    assert_eq!(write(&agent, "service-defaults", "web", json!({"Protocol": "tcp"})).0, 200);
    let index = agent.get(WEB).header("x-consul-index").unwrap().to_owned();
    thread::scope(|scope| {
        let path = format!("{WEB}?index={index}&wait=30s");
        let agent = &agent;
        let waiting = scope.spawn(move || get(agent, &path).1);
        // Give the query time to return the old entry, which it would do if it did not block.
        thread::sleep(Duration::from_millis(200));
        assert_eq!(write(agent, "service-defaults", "web", json!({"Protocol": "http"})).0, 200);
        assert_eq!(waiting.join().unwrap()["Protocol"], "http");
    });
    let index = get(&agent, WEB).1["ModifyIndex"].as_u64().unwrap();
    assert_eq!(ask(&agent, "DELETE", &format!("{WEB}?cas=x"), &Value::Null).0, 400);
    let words = ["config", "delete", "-kind=service-defaults", "-name=web", "-modify-index=1"];
    assert!(agent.run(&words).stderr.contains("without -cas"));
    for (index, code, status) in [(index - 1, 1, 200), (index, 0, 404)] {
        let index = format!("-modify-index={index}");
        let words = ["config", "delete", "-kind=service-defaults", "-name=web", "-cas", &index];
        assert_eq!((agent.run(&words).code, get(&agent, WEB).0), (Some(code), status));
    }

    // Deleting, moving or changing an intention raises the index of its config entry, and keeps the
    // entry's Meta.
    let path = "/v1/config/service-intentions/db";
    let sources = ["a", "b"].map(|name| json!({"Name": name, "Action": "allow"}));
    let kind = "service-intentions";
    let meta = json!({"owner": "shop"});
    let entry = json!({"Kind": kind, "Name": "db", "Meta": meta, "Sources": sources});
    assert_eq!(ask(&agent, "PUT", "/v1/config", &entry).0, 200);
    let [c, d] = ["c", "d"].map(|name| {
        let mut rule = json!({"SourceName": name, "DestinationName": "db", "Action": "deny"});
        rule["Meta"] = json!({"own": name});
        let id = ask(&agent, "POST", "/v1/connect/intentions", &rule).1["ID"].take();
        id.as_str().unwrap().to_owned()
    });
    let moved = json!({"SourceName": "c", "DestinationName": "other", "Action": "deny"});
    for (method, rule, body) in [
        ("DELETE", "exact?source=a&destination=db", &Value::Null),
        ("DELETE", "exact?source=b&destination=db", &Value::Null),
        ("PUT", c.as_str(), &moved),
        (
            "PUT",
            d.as_str(),
            &json!({"SourceName": "d", "DestinationName": "db", "Action": "allow"}),
        ),
    ] {
        let before = get(&agent, path).1["ModifyIndex"].as_u64().unwrap();
        assert_eq!(ask(&agent, method, &format!("/v1/connect/intentions/{rule}"), body).0, 200);
        let stale = ask(&agent, "PUT", &format!("/v1/config?cas={before}"), &entry);
        assert_eq!(stale, (200, false.into()), "{method} {rule}");
        let read = get(&agent, path).1;
        assert!(read["ModifyIndex"].as_u64() > Some(before) && read["Meta"] == meta, "{read}");
    }
}

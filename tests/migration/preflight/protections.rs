//! Tests that no migration, live or by snapshot, drops a security feature of Consul silently.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpStream,
};

use serde_json::{Value, json};

use super::{Consul, IP, SOON, has_service, put, refusal, snapshot, succeeds};
use crate::{
    acl::tokens::{MANAGEMENT, ask},
    support::{Lab, eventually, lab, quorate},
};

const SNAPSHOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/consul/1.14.11.snap");
const HEADER: &str = "X-Forwarded-Client-Cert";

fn sidecar(mut proxy: Value) -> Value {
    proxy["DestinationServiceName"] = "web".into();
    json!({ "ID": "p", "Service": "p", "Kind": "connect-proxy", "Port": 1, "Proxy": proxy })
}

/// The Consul snapshot records of the node `name`, with an agent and a sidecar proxy.
fn host(name: &str, proxy: Value) -> Vec<(u8, Value)> {
    let check = json!({ "CheckID": "serfHealth", "Name": "Serf Health Status" });
    vec![
        (0, json!({ "Node": name, "Service": sidecar(proxy) })),
        (0, json!({ "Node": name, "Check": check })),
    ]
}

fn entry(kind: &str, mut settings: Value) -> (u8, Value) {
    settings["Kind"] = kind.into();
    settings["Name"] = if kind == "proxy-defaults" { "global" } else { "web" }.into();
    (22, settings)
}

fn save(lab: &Lab, records: &[(u8, Value)]) -> String {
    let file = lab.path("consul.snap");
    fs::write(&file, snapshot(records)).unwrap();
    file.display().to_string()
}

fn inspect(file: &str) -> Value {
    serde_json::from_str(&quorate(&["snapshot", "inspect", "-format=json", file]).stdout).unwrap()
}

#[test]
fn both_routes_name_the_same_losses() {
    let Some(lab) = lab!() else { return };
    let (consul, agent) = Consul::start(&lab);
    let limits = json!({ "Limits": { "MaxConnections": 5 } });
    let http = json!({ "Config": { "protocol": "http" } });
    let service = "service-defaults";
    let all = "proxy-defaults";
    for (place, settings, loss, word) in [
        (service, json!({ "Protocol": "grpc" }), "caller-identity", HEADER),
        (all, http.clone(), "caller-identity", HEADER),
        ("sidecar", json!({ "Config": { "Protocol": "HTTP2" } }), "caller-identity", HEADER),
        (all, json!({ "AccessLogs": { "Enabled": true } }), "proxy-settings", "AccessLogs"),
        (service, json!({ "MaxRequestHeadersKB": 8 }), "proxy-settings", "MaxRequestHeadersKB"),
        (service, json!({ "UpstreamConfig": { "Defaults": limits } }), "proxy-settings", "Limits"),
        ("sidecar", json!({ "Upstreams": [{ "Config": limits }] }), "proxy-settings", "Limits"),
        (
            "sidecar",
            json!({ "Config": { "envoy_public_listener_json": "{}" } }),
            "proxy-features",
            "listener",
        ),
        (
            service,
            json!({ "RateLimits": { "InstanceLevel": { "RequestsPerSecond": 1 } } }),
            "config-entries",
            "RateLimits",
        ),
        (
            all,
            json!({ "EnvoyExtensions": [{ "Name": "builtin/ext-authz" }] }),
            "config-entries",
            "EnvoyExtensions",
        ),
        (
            "mesh",
            json!({ "TLS": { "Incoming": { "TLSMinVersion": "TLSv1_3" } } }),
            "config-entries",
            "TLS 1.2",
        ),
        (
            "service-intentions",
            json!({ "JWT": { "Providers": [{ "Name": "p" }] } }),
            "intentions",
            "JWT",
        ),
        (service, json!({ "Protocol": "tcp", "Meta": { "limits": "a" } }), "", "[]"),
        ("sidecar", json!({ "Upstreams": [http], "AccessLogs": { "Type": "file" } }), "", "[]"),
    ] {
        let records = match place {
            "sidecar" => host("one", settings),
            // An unsupported setting in a config entry must be reported even if no sidecar is
            // registered, because the workloads may only be stopped for the migration.
            kind => vec![entry(kind, settings)],
        };
        let saved = inspect(&save(&lab, &records));
        consul.change(|state| state.records = records);
        let live = agent.get("/v1/agent/migration/preview").json();
        for report in [saved, live] {
            assert_eq!(report["Losses"], Value::from_iter(loss.split_terminator(',')), "{report}");
            assert!(report.to_string().contains(word), "{word}: {report}");
        }
    }
}

#[test]
fn a_snapshot_has_the_warnings_of_the_preflight_check() {
    let Some(lab) = lab!() else { return };
    let real = inspect(SNAPSHOT).to_string();
    for word in [HEADER, "a//b", "Envoy before 1.23", "a session ends", r#"peering \"other\""#] {
        assert!(real.contains(word), "{word}: {real}");
    }
    let mut records = host("one", json!({}));
    let server = json!({ "ID": "consul", "Meta": { "version": "1.9.1" } });
    records.push((0, json!({ "Node": "one", "Service": server })));
    records.extend(["dc1", "dc2"].map(|name| (30, json!({ "State": { "Datacenter": name } }))));
    records.push((2, json!({ "Key": "app//port", "Value": "1" })));
    let older = inspect(&save(&lab, &records)).to_string();
    for word in ["wan-federation", "incremental xDS", "rehearse", "app//"] {
        assert!(older.contains(word) && !real.contains(word), "{word}: {older} {real}");
    }
}

#[test]
fn a_restore_under_consuls_hosts_or_sidecars_needs_the_loss_of_caller_identity_accepted() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("one", IP).server().start();
    eventually("a leader", SOON, || agent.request("PUT", "/v1/kv/old").status == 200);
    let restore = |node: &str, accepted: &str| {
        let mut records = host(node, json!({ "Config": { "protocol": "http" } }));
        // With this large value, a part of the snapshot reaches the Raft log before the refusal.
        records.push((2, json!({ "Key": "new", "Value": "x".repeat(400_000) })));
        records.push((17, json!({ "SecretID": "s" })));
        agent.run(&["snapshot", "restore", "-accept", accepted, &save(&lab, &records)])
    };
    let is_refused = |node: &str| {
        let out = restore(node, "ca");
        assert!(out.code == Some(1) && out.stderr.contains("-accept=caller-identity"), "{out:?}");
        assert_eq!(agent.get("/v1/kv/?keys").json(), json!(["old"]));
    };
    is_refused("one");
    let web = json!({ "Name": "web", "Port": 80, "Connect": { "SidecarService": {} } });
    put(&agent, "/v1/agent/service/register", &web);
    is_refused("renamed");
    assert!(restore("one", "all").stderr.contains("accept one of acls, "));
    let out = restore("one", "caller-identity");
    assert!(out.stderr.contains(HEADER) && out.stderr.contains("set acl.enabled"), "{out:?}");
    assert_eq!(agent.get("/v1/kv/?keys").json(), json!(["new"]));
}

#[test]
fn after_a_restore_into_new_servers_http_sidecars_wait_until_the_loss_is_accepted() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("one", IP).server().start();
    eventually("a leader", SOON, || agent.request("PUT", "/v1/kv/old").status == 200);
    let http = json!({ "Config": { "protocol": "http" } });
    let out = agent.run(&["snapshot", "restore", &save(&lab, &host("other", http.clone()))]);
    let accept = ["config", "delete", "-kind=unaccepted-loss", "-name=caller-identity"];
    assert!(out.code == Some(0) && out.stderr.contains(&accept.join(" ")), "{out:?}");
    let is_held = |proxy: &Value| {
        let connect = json!({ "SidecarService": { "Proxy": proxy } });
        let web = json!({ "Name": "web", "Port": 80, "Connect": connect });
        put(&agent, "/v1/agent/service/register", &web);
        let mut stream = TcpStream::connect(agent.http()).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        let request = "GET /v1/quorate/proxy/setup?id=web-sidecar-proxy HTTP/1.0\r\n\r\n";
        stream.write_all(request.as_bytes()).unwrap();
        let mut lines = BufReader::new(stream).lines().take(30).map(Result::unwrap);
        let decisive = lines.find(|line| line.contains(HEADER) || line.contains("Changes"));
        decisive.unwrap().contains(HEADER)
    };
    assert!(is_held(&http));
    let shown = agent.run(&["doctor"]).stdout;
    assert!(shown.contains("sidecar-held on one") && shown.contains(&accept.join(" ")), "{shown}");
    assert!(!is_held(&json!({})));
    assert_eq!(agent.run(&accept).code, Some(0));
    assert!(!is_held(&http));
}

#[test]
fn a_sidecar_that_is_newer_than_the_last_snapshot_stops_the_move_of_its_host() {
    let Some(lab) = lab!() else { return };
    let (consul, agent) = Consul::start(&lab);
    succeeds(&agent, "start");
    consul.register(sidecar(json!({})));
    has_service(&agent, "p");
    // Settings from config entries appear only in Consul's catalog, and not in the service's file.
    consul.state().services = vec![sidecar(json!({ "Config": { "protocol": "http" } }))];
    let why = refusal(&agent, "host");
    assert!(why.contains("with -accept=caller-identity, or") && why.contains(HEADER), "{why}");
    succeeds(&agent, "host -accept=caller-identity");
}

#[test]
fn a_registration_fails_only_if_consul_does_not_have_it() {
    let Some(lab) = lab!() else { return };
    let (consul, agent) = Consul::start(&lab);
    let register = |kind: &str, body: Value| {
        ask(&agent, "", "PUT", &format!("/v1/agent/{kind}/register"), &body.to_string()).0
    };
    let transparent = json!({ "SidecarService": { "Proxy": { "Mode": "transparent" } } });
    for (kind, body) in [
        ("service", json!({ "Name": "web", "Port": 80, "Connect": transparent })),
        ("service", json!({ "Name": "web", "Tags": ["x".repeat(100_000)] })),
        ("check", json!({ "Name": "c", "TTL": "1h", "Notes": "x".repeat(100_000) })),
    ] {
        assert_eq!(register(kind, body), 400);
    }
    assert_eq!(consul.state().writes, [""; 0]);
    // A check for a service that quorate does not know must still be forwarded, because Consul may
    // have a service that quorate has not copied yet.
    assert_eq!(register("check", json!({ "Name": "c", "TTL": "1h", "ServiceID": "new" })), 200);
    assert_eq!(consul.state().writes, ["agent/check/register"]);
}

#[test]
fn the_status_names_a_token_that_was_created_after_the_start() {
    let Some(lab) = lab!() else { return };
    let acl = format!("acl {{ enabled = true tokens {{ initial_management = {MANAGEMENT:?} }} }}");
    let (consul, agent) = Consul::start_with(&lab, &acl);
    let create = |mut token: Value| {
        let mut state = consul.state();
        token["ModifyIndex"] = (state.tokens.len() + 1).into();
        state.records.push((17, token.clone()));
        state.tokens.push(token);
    };
    let policy = json!({ "ID": "00000000-0000-0000-0000-000000000001", "Name": "all" });
    create(json!({ "AccessorID": "first", "SecretID": MANAGEMENT, "Policies": [policy] }));
    create(
        json!({ "AccessorID": "00000000-0000-0000-0000-000000000002", "SecretID": "anonymous" }),
    );
    consul.state().records.push((19, policy));
    let status = || ask(&agent, MANAGEMENT, "GET", "/v1/quorate/migration", "").1;
    eventually("the token exists", SOON, || status().contains("not started"));
    assert!(!succeeds(&agent, &format!("start -token={MANAGEMENT}")).contains("Losses"));
    let unknown = json!([{ "TemplateName": "builtin/new" }]);
    create(json!({ "AccessorID": "late", "SecretID": "s", "TemplatedPolicies": unknown }));
    eventually("it is named", SOON, || status().contains("token late: denies everything"));
    // quorate must refuse this token's registrations itself, because Consul would accept them.
    for kind in ["service", "check"] {
        let path = format!("/v1/agent/{kind}/register");
        let body =
            if kind == "check" { r#"{"Name": "a", "TTL": "1h"}"# } else { r#"{"Name": "a"}"# };
        assert_eq!(ask(&agent, "s", "PUT", &path, body).0, 403);
    }
    assert_eq!(consul.state().writes, [""; 0]);
}

#[test]
fn validate_says_what_changes_on_a_host_of_consul() {
    let Some(lab) = lab!() else { return };
    let warnings = |settings: &str| {
        let text = format!(
            r#"data_dir = {} bind_addr = "{IP}" encrypt = "MDEyMzQ1Njc4OWFiY2RlZg==" {settings}"#,
            json!(lab.path("consul"))
        );
        let out = quorate(&["validate", lab.write("a.hcl", &text).to_str().unwrap()]);
        assert_eq!(out.code, Some(0), "{out:?}");
        out.stderr
    };
    for (ports, want) in [
        ("grpc = 8502", [false, false]),
        ("grpc = 8502 https = 8501", [true, true]),
        ("grpc = 8502 https = 8501 grpc_tls = -1", [true, false]),
        ("grpc = 8502 grpc_tls = 8503", [true, false]),
    ] {
        let got = warnings(&format!("auto_encrypt {{ tls = true }} ports {{ {ports} }}"));
        assert_eq!(["agent CA", "grpc_tls = -1"].map(|word| got.contains(word)), want, "{got}");
    }
    let acl = "acl { enabled = true }";
    assert!(!warnings(acl).contains("after a move"));
    for dir in ["consul/serf", "consul/services"] {
        fs::create_dir_all(lab.path(dir)).unwrap();
    }
    lab.write("consul/serf/local.snapshot", "");
    for (name, proxy) in [
        ("a", json!({ "Mode": "transparent" })),
        ("b", json!({ "Config": { "protocol": "http" } })),
    ] {
        let file = json!({ "Service": sidecar(proxy) });
        lab.write(&format!("consul/services/{name}"), &file.to_string());
    }
    let got = warnings(acl);
    for word in ["not adopted: service \"p\"", HEADER, "does not persist tokens"] {
        assert!(got.contains(word), "{word}: {got}");
    }
    // A data directory with `node-id` but without `serf/local.snapshot` is quorate's and not
    // Consul's, so `validate` must not warn about a migration.
    fs::rename(lab.path("consul/serf/local.snapshot"), lab.path("consul/node-id")).unwrap();
    assert!(
        !warnings("auto_encrypt { tls = true } ports { https = 8501 }").contains("after a move")
    );
}

#[test]
fn imported_intentions_keep_their_own_meta_when_their_entry_is_written_back() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("one", IP).server().start();
    eventually("a leader", SOON, || agent.request("PUT", "/v1/kv/old").status == 200);
    let source = |name| json!({ "Name": name, "Action": "allow", "LegacyMeta": { "by": name } });
    let sources = json!({ "Sources": [source("a"), source("b")] });
    let file = save(&lab, &[entry("service-intentions", sources)]);
    assert_eq!(agent.run(&["snapshot", "restore", &file]).code, Some(0));
    put(&agent, "/v1/config", &agent.get("/v1/config/service-intentions").json()[0]);
    let all = agent.get("/v1/connect/intentions").json();
    assert_eq!([&all[0]["Meta"]["by"], &all[1]["Meta"]["by"]], ["a", "b"]);
}

#[test]
fn no_loss_can_be_accepted_for_a_snapshot_of_quorate() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("one", IP).server().start();
    eventually("a leader", SOON, || agent.request("PUT", "/v1/kv/old").status == 200);
    let file = lab.path("own.snap").display().to_string();
    assert_eq!(agent.run(&["snapshot", "save", &file]).code, Some(0));
    agent.request("PUT", "/v1/kv/new");
    let out = agent.run(&["snapshot", "restore", "-accept=caller-identity", &file]);
    assert!(out.code == Some(1) && out.stderr.contains("only for a snapshot of Consul"), "{out:?}");
    assert_eq!(agent.get("/v1/kv/new").status, 200);
}

//! Tests that the agent refuses requests from a token for another service, from a deleted token,
//! from a client outside `allow_write_http_from`, and from a web page of another origin.

mod imported;

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    time::Duration,
};

use serde_json::{Value, json};

use crate::{
    acl::tokens::{KEY, MANAGEMENT, WEB, ask, token},
    support::{Agent, Lab, Process, Spec, binary, eventually, http, lab, quorate, require, until},
};

const SOON: Duration = Duration::from_secs(60);
pub(super) const REGISTER: &str = "/v1/agent/service/register";
pub(super) const CHECK: &str = "/v1/agent/check/register";
pub(super) const CATALOG: &str = "/v1/catalog/register";
/// ACL rules that grant write access to all services except `db` and `api.web`.
const ALL_BUT_DB: &str = r#"service_prefix "" { policy = "write" intentions = "write" }
    service "db" { policy = "deny" } service "api.web" { policy = "deny" }"#;

pub(super) fn server(lab: &Lab, name: &str, policy: &str) -> Spec {
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("-hcl=acl {{ enabled = true default_policy = \"{policy}\" {tokens} }}");
    lab.agent(name, "127.0.0.11").server().arg(acl)
}

pub(super) fn put(agent: &Agent, token: &str, path: &str, body: &Value) -> (u16, String) {
    ask(agent, token, "PUT", path, &body.to_string())
}

pub(super) fn done(agent: &Agent, token: &str, path: &str, body: &Value) {
    let (status, why) = put(agent, token, path, body);
    assert_eq!(status, 200, "{path} {body}: {why}");
}

/// Asserts that the request is refused because the token lacks `permission` on `name`.
pub(super) fn lacks(
    agent: &Agent,
    token: &str,
    path: &str,
    body: &Value,
    (permission, name): (&str, &str),
) {
    let (status, why) = put(agent, token, path, body);
    let why = why.replace('\\', "");
    assert!(why.contains(&format!("'{permission}' on \"{name}\"")), "{path} {body}: {why}");
    assert_eq!(status, if path == "/v1/txn" { 409 } else { 403 });
}

/// Starts a server and registers several services, among them `db`. Returns the server and the
/// secret of a token with the rules `ALL_BUT_DB`.
pub(super) fn with_db(lab: &Lab) -> (Agent, String) {
    let agent = server(lab, "one", "deny").start();
    let (secret, _) = token(&agent, "others", ALL_BUT_DB);
    let connect = json!({ "SidecarService": {}, "User": "root", "Unit": "postgresql.service" });
    let db = json!({ "Name": "db", "ID": "db-1", "Port": 5432, "Check": { "TTL": "1h" },
        "Connect": connect });
    for service in [db, json!({ "Name": "api.web" }), json!({ "Name": "web" })] {
        done(&agent, MANAGEMENT, REGISTER, &service);
    }
    done(&agent, MANAGEMENT, CHECK, &json!({ "Name": "disk", "TTL": "1h" }));
    let far = json!({ "Node": "far", "Address": "127.0.0.99", "NodeMeta": { "rack": "a" },
        "Service": { "Service": "db", "ID": "db-1" },
        "Checks": [{ "CheckID": "service:db-1", "ServiceID": "db-1" }, { "CheckID": "disk" }] });
    done(&agent, MANAGEMENT, CATALOG, &far);
    (agent, secret)
}

pub(super) const DB: (&str, &str) = ("service:write", "db");

#[test]
fn no_field_of_a_service_reaches_another_one() {
    let Some(lab) = lab!() else { return };
    let (agent, web) = with_db(&lab);
    let proxy = |name: &str, id: &str| {
        json!({ "Kind": "connect-proxy", "Port": 1,
            "Proxy": { "DestinationServiceName": name, "DestinationServiceID": id } })
    };
    for node in ["one", "far"] {
        let host = format!("{node}.Node");
        for (mut service, missing) in [
            (json!({ "Name": "DB" }), ("service:write", "DB")),
            (json!({ "ID": "db-1" }), DB),
            (json!({ "ID": "quorate-proxy" }), ("node:write", node)),
            (json!({ "Name": host }), ("node:write", node)),
            (json!({ "Tags": ["api"] }), ("service:write", "api.web")),
            (proxy("db", ""), DB),
            (proxy("web", "db-1"), DB),
            (proxy(&host, ""), ("node:write", node)),
        ] {
            let fields = service.as_object_mut().unwrap();
            let name = fields.remove("Name").unwrap_or("web".into());
            let mut local = service.clone();
            let mut listed = service;
            (local["Name"], listed["Service"]) = (name.clone(), name);
            if node == "one" {
                lacks(&agent, &web, REGISTER, &local, missing);
            }
            let body = json!({ "Node": node, "SkipNodeUpdate": true, "Service": listed });
            lacks(&agent, &web, CATALOG, &body, missing);
            let txn = json!([{ "Service": { "Verb": "set", "Node": node, "Service": listed } }]);
            lacks(&agent, &web, "/v1/txn", &txn, missing);
        }
    }
    for connect in [
        json!({ "SidecarService": { "Proxy": { "destination_service_name": "db" } } }),
        json!({ "SidecarService": { "Checks": [{ "CheckID": "service:db-1", "TTL": "1h" }] } }),
        json!({ "User": "0" }),
        json!({ "Unit": "postgresql" }),
    ] {
        lacks(&agent, &web, REGISTER, &json!({ "Name": "web", "Connect": connect }), DB);
    }
    // Changing a sidecar proxy or its checks also needs write access to its destination.
    for path in ["service/deregister/db-1-sidecar-proxy", "check/fail/service:db-1-sidecar-proxy:1"]
    {
        lacks(&agent, &web, &format!("/v1/agent/{path}"), &json!({}), DB);
    }
    let own = json!({ "Name": "web", "Port": 80, "Tags": ["v1"], "Check": { "TTL": "1h" },
        "Connect": { "SidecarService": {}, "User": "1001", "Unit": "web" } });
    for _ in 0..2 {
        done(&agent, &web, REGISTER, &own);
    }
    done(&agent, &web, "/v1/agent/service/deregister/web", &json!({}));
}

#[test]
#[cfg(target_os = "linux")]
fn the_port_of_a_service_and_its_listener_belong_to_it() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "one", "deny").start();
    let (web, _) = token(&agent, "others", ALL_BUT_DB);
    done(&agent, MANAGEMENT, REGISTER, &json!({ "Name": "db", "Port": 5432 }));
    let at = |name: &str, address: &str| json!({ "Name": name, "Port": 5432, "Address": address });
    // ACLs protect the port of `db` only once `quorate-proxy`, the mesh proxy for all services of
    // the host, is registered. `early` takes the port before then, so it can still register again.
    done(&agent, &web, REGISTER, &at("early", ""));
    done(&agent, MANAGEMENT, REGISTER, &json!({ "Name": "quorate-proxy", "Port": 20_999 }));
    done(&agent, &web, REGISTER, &at("early", ""));
    for address in ["", "127.0.0.2", "::ffff:127.0.0.1", "localhost", "any.example"] {
        lacks(&agent, &web, REGISTER, &at("web", address), DB);
    }
    done(&agent, &web, REGISTER, &at("web", "192.0.2.1"));
    done(&agent, MANAGEMENT, REGISTER, &at("alias", ""));

    let _db = std::net::TcpListener::bind("127.0.0.1:5432").unwrap();
    let uid = rustix::process::geteuid().as_raw();
    let with_user = |uid: u32| json!({ "Name": "web", "Connect": { "User": uid.to_string() } });
    lacks(&agent, &web, REGISTER, &with_user(uid), DB);
    done(&agent, &web, REGISTER, &with_user(uid + 1));
}

/// Starts a server and registers `quorate-proxy`, the mesh proxy for all services of a host.
/// Returns the server and the secret of a token with the rules `ALL_BUT_DB`.
fn with_host_proxy(lab: &Lab) -> (Agent, String) {
    let agent = server(lab, "one", "deny").start();
    let (secret, _) = token(&agent, "others", ALL_BUT_DB);
    done(&agent, MANAGEMENT, REGISTER, &json!({ "Name": "quorate-proxy", "Port": 20_999 }));
    (agent, secret)
}

#[test]
fn the_ports_of_a_sidecar_belong_to_its_service() {
    let Some(lab) = lab!() else { return };
    let (agent, web) = with_host_proxy(&lab);
    for (id, local, upstream) in [("db", 7201, 5000), ("_nomad-task-db", 7202, 5001)] {
        let proxy = json!({ "LocalServicePort": local,
            "Upstreams": [{ "DestinationName": "mail", "LocalBindPort": upstream }] });
        let db = json!({ "Name": "db", "ID": id, "Port": 7200,
            "Connect": { "SidecarService": { "Proxy": proxy } } });
        done(&agent, MANAGEMENT, REGISTER, &db);
    }
    let at = |address: &str, port: u16| json!({ "Name": "web", "Address": address, "Port": port });
    for (taken, in_allocation) in [(7201, 7202), (5000, 5001)] {
        lacks(&agent, &web, REGISTER, &at("", taken), DB);
        done(&agent, &web, REGISTER, &at("192.0.2.1", taken));
        done(&agent, &web, REGISTER, &at("", in_allocation));
    }
    let named = json!({ "Name": "db", "ID": "named", "Address": "db.example", "Port": 7300 });
    done(&agent, MANAGEMENT, REGISTER, &named);
    lacks(&agent, &web, REGISTER, &at("127.1", 7300), DB);
    let upstream = json!({ "Upstreams": [{ "DestinationName": "mail", "LocalBindPort": 7200 }] });
    let local = |port: u16| json!({ "LocalServicePort": port });
    for proxy in [upstream, local(7200), local(7201), local(5000)] {
        let connect = json!({ "SidecarService": { "Proxy": proxy } });
        for id in ["web", "_nomad-task-web"] {
            let service = json!({ "Name": "web", "ID": id, "Connect": connect });
            lacks(&agent, &web, REGISTER, &service, DB);
        }
    }
    for address in ["240.1.2.3", "::ffff:240.1.2.3"] {
        lacks(&agent, &web, REGISTER, &at(address, 1), ("node:write", "one"));
    }
}

#[test]
fn only_a_login_of_nomad_shares_a_port_with_its_services() {
    let Some(lab) = lab!() else { return };
    let (agent, web) = with_host_proxy(&lab);
    let login = |name: &str| {
        let config = json!({ "JWTValidationPubKeys": [KEY], "BoundAudiences": ["quorate"] });
        let method = json!({ "Name": name, "Type": "jwt", "Config": config });
        done(&agent, MANAGEMENT, "/v1/acl/auth-method", &method);
        let rule = json!({ "AuthMethod": name, "BindType": "service", "BindName": "web" });
        done(&agent, MANAGEMENT, "/v1/acl/binding-rule", &rule);
        let wanted = json!({ "AuthMethod": name, "BearerToken": WEB }).to_string();
        let (status, body) = ask(&agent, "", "POST", "/v1/acl/login", &wanted);
        assert_eq!(status, 200, "{body}");
        serde_json::from_str::<Value>(&body).unwrap()["SecretID"].as_str().unwrap().to_owned()
    };
    let service = |name: &str, id: &str, port: u16| json!({ "Name": name, "ID": id, "Port": port });
    done(&agent, MANAGEMENT, REGISTER, &service("db", "_nomad-task-db", 5432));
    done(&agent, MANAGEMENT, REGISTER, &service("db", "db", 5433));
    done(&agent, &web, REGISTER, &service("web", "_nomad-task-db-sidecar-proxy", 0));
    let shared = service("web", "_nomad-task-web", 5432);
    lacks(&agent, &web, REGISTER, &shared, DB);
    lacks(&agent, &login("gitlab"), REGISTER, &shared, DB);
    let nomad = login("nomad-workloads");
    lacks(&agent, &nomad, REGISTER, &service("web", "web", 5432), DB);
    lacks(&agent, &nomad, REGISTER, &service("web", "_nomad-task-web", 5433), DB);
    done(&agent, &nomad, REGISTER, &shared);
    let mut bridged = service("web", "_nomad-task-bridged", 5433);
    bridged["Connect"] = json!({ "SidecarService": {} });
    lacks(&agent, &web, REGISTER, &bridged, DB);
    done(&agent, &nomad, REGISTER, &bridged);
}

#[test]
fn no_check_replaces_or_shows_that_of_another_service() {
    let Some(lab) = lab!() else { return };
    let (agent, web) = with_db(&lab);
    for node in ["one", "far"] {
        let of_node = ("node:write", node);
        for (id, missing) in [
            ("service:db-1", DB),
            ("_service_maintenance:db-1", DB),
            ("_service_maintenance:later", of_node),
            ("_node_maintenance", of_node),
            ("serfHealth", of_node),
            ("disk", of_node),
        ] {
            let check = json!({ "CheckID": id, "ServiceID": "web" });
            let body = json!({ "Node": node, "SkipNodeUpdate": true,
                "Service": { "Service": "web" }, "Check": check });
            lacks(&agent, &web, CATALOG, &body, missing);
            if node == "one" {
                let check = json!({ "CheckID": id, "Node": node, "ServiceID": "web" });
                let txn = json!([{ "Check": { "Verb": "set", "Check": check } }]);
                lacks(&agent, &web, "/v1/txn", &txn, missing);
                let check = json!({ "CheckID": id, "ServiceID": "web", "TTL": "1h" });
                lacks(&agent, &web, CHECK, &check, missing);
                lacks(&agent, &web, REGISTER, &json!({ "Name": "web", "Check": check }), missing);
            }
        }
    }
    for (node, service, missing) in [
        ("", "db-1", ("service:read", "db")),
        ("ONE", "db", ("service:read", "db")),
        ("one", "", ("node:read", "one")),
        ("far", "db-1", ("node:read", "far")),
    ] {
        let check = json!({ "Name": "a", "ServiceID": "web", "AliasNode": node,
            "AliasService": service });
        lacks(&agent, &web, CHECK, &check, missing);
        lacks(&agent, &web, REGISTER, &json!({ "Name": "web", "Check": check }), missing);
    }
    // This service's check would get the same default ID as the first check of db's sidecar.
    let service = json!({ "Name": "web", "ID": "db-1-sidecar-proxy:1", "Check": { "TTL": "1h" } });
    lacks(&agent, &web, REGISTER, &service, DB);
    let checks = ask(&agent, MANAGEMENT, "GET", "/v1/agent/checks", "").1;
    let checks: Value = serde_json::from_str(&checks).unwrap();
    assert_eq!(checks["service:db-1"]["ServiceID"], "db-1");

    // Without `node:write`, a registration cannot change the fields of an external node.
    let mut far = json!({ "Node": "far", "Address": "127.0.0.99", "NodeMeta": { "rack": "a" },
        "Service": { "Service": "web" }, "Check": { "CheckID": "web", "ServiceID": "web" } });
    done(&agent, &web, CATALOG, &far);
    for field in ["TaggedAddresses", "NodeMeta"] {
        let old = std::mem::replace(&mut far[field], json!({ "wan": "127.0.0.98" }));
        lacks(&agent, &web, CATALOG, &far, ("node:write", "far"));
        far[field] = old;
    }
}

#[test]
fn no_spelling_gives_the_identity_of_another_service_or_of_a_host() {
    let Some(lab) = lab!() else { return };
    let (agent, web) = with_db(&lab);
    let leaf = |token: &str, name: &str| {
        ask(&agent, token, "GET", &format!("/v1/agent/connect/ca/leaf/{name}"), "")
    };
    // The management token asks first, so that the certificates are in the agent's cache.
    for name in ["web", "DB", "one.node", "one.NODE"] {
        assert_eq!(leaf(MANAGEMENT, name).0, 200, "{name}");
        assert_eq!(leaf(&web, name).0, if name == "web" { 200 } else { 403 }, "{name}");
    }
    for name in ["db%3Fx", "db%23", "d%2562", "db%00", "x%2Fsvc%2Fdb"] {
        let (status, why) = leaf(&web, name);
        assert!(status != 200 && why.contains("the name has"), "{name}: {why}");
    }
    let path = "/v1/connect/intentions/exact?source=web&destination=Db";
    lacks(&agent, &web, path, &json!({ "Action": "allow" }), ("intention:write", "Db"));
    let entry = json!({ "Kind": "service-defaults", "Name": "Db" });
    lacks(&agent, &web, "/v1/config", &entry, ("service:write", "Db"));
}

/// TLS clients treat the common name as a host name only if the certificate has no DNS SAN.
#[test]
#[ignore = "needs openssl"]
fn a_service_named_like_a_host_name_gets_no_certificate_for_that_name() {
    let Some(lab) = lab!() else { return };
    require(&["openssl"]);
    let (agent, web) = with_db(&lab);
    let (found, _) = until("the CA signs", SOON, || {
        let path = "/v1/agent/connect/ca/leaf/db.service.consul";
        let (status, body) = ask(&agent, &web, "GET", path, "");
        if status == 200 { Ok(body) } else { Err(body) }
    });
    let found: Value = serde_json::from_str(&found).unwrap();
    let file = lab.write("leaf.pem", found["CertPEM"].as_str().unwrap());
    let mut openssl = std::process::Command::new("openssl");
    openssl.args(["x509", "-noout", "-checkhost", "db.service.consul", "-in"]).arg(file);
    let out = openssl.output().unwrap();
    assert!(String::from_utf8_lossy(&out.stdout).contains("NOT match"), "{out:?}");
}

#[test]
fn the_initial_management_token_stays_deleted() {
    let Some(lab) = lab!() else { return };
    let mut agent = server(&lab, "one", "deny").start();
    let (other, _) = token(&agent, "admin", r#"acl = "write""#);
    let own = ask(&agent, MANAGEMENT, "GET", "/v1/acl/token/self", "").1;
    let own: Value = serde_json::from_str(&own).unwrap();
    let path = format!("/v1/acl/token/{}", own["AccessorID"].as_str().unwrap());
    assert_eq!(ask(&agent, &other, "DELETE", &path, "").0, 200);
    let file = lab.path("all.snap").display().to_string();
    assert_eq!(agent.run(&["snapshot", "save", &format!("-token={other}"), &file]).code, Some(0));
    // If the leader wrongly recreated the deleted token at a restart, it would do so in the Raft
    // write that stores the default policy. So restart with the policy "allow", wait until that
    // policy is in effect, and then check that the token is still gone.
    let stays_deleted = |agent: &mut Agent, name: &str| {
        agent.kill();
        *agent = server(&lab, name, "allow").start();
        eventually("it is open", SOON, || ask(agent, "", "GET", "/v1/kv/a", "").0 == 404);
        let tokens = |secret: &str| ask(agent, secret, "GET", "/v1/acl/tokens", "").0;
        assert_eq!([tokens(&other), tokens(MANAGEMENT)], [200, 403]);
        agent.kill();
    };
    stays_deleted(&mut agent, "one");

    // A new server creates the initial management token. Restoring the snapshot must delete it for
    // good.
    agent = server(&lab, "two", "deny").start();
    token(&agent, "wait", "");
    let restored = agent.run(&["snapshot", "restore", &format!("-token={MANAGEMENT}"), &file]);
    assert_eq!(restored.code, Some(0), "{restored:?}");
    stays_deleted(&mut agent, "two");
}

/// Sends a request with these header lines, without waiting for the answer.
fn send(agent: &Agent, request: &str, headers: &str) -> TcpStream {
    let mut stream = TcpStream::connect(agent.http()).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    write!(stream, "{request} HTTP/1.1\r\n{headers}\r\nConnection: close\r\n\r\n").unwrap();
    stream
}

#[test]
fn a_proxy_that_names_a_later_instance_does_not_take_it_from_the_host() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "one", "deny").start();
    let (web, _) = token(&agent, "others", ALL_BUT_DB);
    let proxy = json!({ "Name": "web", "Kind": "connect-proxy", "Port": 1,
        "Proxy": { "DestinationServiceName": "web", "DestinationServiceID": "db-1" } });
    done(&agent, &web, REGISTER, &proxy);
    done(&agent, MANAGEMENT, REGISTER, &json!({ "Name": "db", "ID": "db-1", "Port": 5432 }));
    let request = format!("PUT /v1/quorate/proxy/host/21999?token={MANAGEMENT}");
    let mut lines = BufReader::new(send(&agent, &request, "Host: a")).lines().map(Result::unwrap);
    let setup = lines.find(|line| line.contains("PRIVATE KEY")).unwrap();
    assert!(setup.contains("db-1"));
}

#[test]
fn open_requests_end_with_their_token() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "one", "deny").start();
    let rules = r#"agent "one" { policy = "read" } service "web" { policy = "read" }"#;
    let (secret, accessor) = token(&agent, "reader", rules);
    let line = format!("monitor -http-addr={} -token={secret}", agent.http());
    let monitor = Process::start(binary::path(), &Vec::from_iter(line.split(' ')));
    let mut count = 0;
    eventually("monitor follows the log", SOON, || {
        count += 1;
        done(&agent, MANAGEMENT, REGISTER, &json!({ "Name": "db", "ID": format!("db-{count}") }));
        !monitor.lines_with("service registered").is_empty()
    });
    done(&agent, MANAGEMENT, REGISTER, &json!({ "Name": "web" }));
    let path = format!("/v1/agent/service/web?token={secret}");
    let hash = agent.get(&path).header("x-consul-contenthash").unwrap().to_owned();
    let waiting = send(&agent, &format!("GET {path}&hash={hash}"), "Host: a");
    let mut log = send(&agent, &format!("GET /v1/agent/monitor?token={secret}"), "Host: a");
    let mut start = [0; 12];
    log.read_exact(&mut start).unwrap();
    assert_eq!(&start, b"HTTP/1.1 200");
    assert_eq!(ask(&agent, MANAGEMENT, "DELETE", &format!("/v1/acl/token/{accessor}"), "").0, 200);
    done(&agent, MANAGEMENT, REGISTER, &json!({ "Name": "web", "Port": 80 }));
    assert_eq!(http::read_reply(waiting).unwrap().status, 403);
    let mut rest = String::new();
    log.read_to_string(&mut rest).unwrap();
    assert!(!rest.contains("service registered"), "{rest}");
    monitor.line("The log has ended: the token was deleted", SOON);
}

#[test]
fn a_blocking_query_is_filtered_by_the_permissions_at_its_end() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "one", "deny").start();
    let rules = r#"service_prefix "" { policy = "read" intentions = "read" }"#;
    let (secret, accessor) = token(&agent, "reader", rules);
    let deny = |source: &str| {
        let path = format!("/v1/connect/intentions/exact?source={source}&destination=db");
        done(&agent, MANAGEMENT, &path, &json!({ "Action": "deny" }));
    };
    deny("earlier");
    let path = format!("/v1/connect/intentions?token={secret}");
    let index = agent.get(&path).header("x-consul-index").unwrap().to_owned();
    let waiting = send(&agent, &format!("GET {path}&index={index}"), "Host: a");
    done(&agent, MANAGEMENT, &format!("/v1/acl/token/{accessor}"), &json!({ "Policies": [] }));
    deny("later");
    let reply = http::read_reply(waiting).unwrap();
    assert!(reply.status == 200 && !reply.body.contains("later"), "{reply:?}");
}

#[test]
fn a_proxy_can_follow_an_instance_that_comes_later() {
    let Some(lab) = lab!() else { return };
    let (agent, _) = with_db(&lab);
    let (web, _) = token(&agent, "web", r#"service "web" { policy = "write" }"#);
    let proxy = |id: &str| {
        json!({ "Name": "web", "ID": "proxy", "Kind": "connect-proxy", "Port": 1,
            "Proxy": { "DestinationServiceName": "web", "DestinationServiceID": id },
            "Check": { "AliasService": id } })
    };
    done(&agent, &web, REGISTER, &proxy("later"));
    lacks(&agent, &web, REGISTER, &proxy("db-1"), DB);
}

#[test]
fn no_route_gives_a_read_only_client_a_secret() {
    let Some(lab) = lab!() else { return };
    let key = quorate(&["keygen"]).stdout.trim().to_owned();
    let spec = server(&lab, "one", "deny").arg(format!("-encrypt={key}"));
    let mut agent = spec.start();
    let (secret, accessor) = token(&agent, "other", "");
    let query = json!({ "Name": "web", "Token": secret, "Service": { "Service": "web" } });
    let query: Value =
        serde_json::from_str(&ask(&agent, MANAGEMENT, "POST", "/v1/query", &query.to_string()).1)
            .unwrap();
    agent.kill();
    // Requests without a token get all permissions through the agent's default token. Only
    // `-allow-write-http-from`, which excludes the test's address, still restricts them.
    let lent = format!("-hcl=acl {{ tokens {{ default = \"{MANAGEMENT}\" }} }}");
    let agent = spec.arg(lent).arg("-allow-write-http-from=10.0.0.0/8").start();
    eventually("there is a leader", SOON, || agent.get("/v1/acl/token/self").status == 200);
    let mut refused = Vec::new();
    for row in net_tokio::http::routes_as_markdown().lines().skip(2) {
        let (method, path) = row[2..].split_once(" | `").unwrap();
        let pattern = path.split_once('`').unwrap().0;
        let (head, rest) = pattern.split_once('{').unwrap_or((pattern, "}"));
        let item = match head {
            _ if head == pattern => "",
            "/v1/query/" => query["ID"].as_str().unwrap(),
            "/v1/acl/token/" => &accessor,
            _ => "web",
        };
        // Skip the routes that stream forever or send no body.
        if method == "HEAD" || ["/v1/agent/monitor", "/v1/quorate/proxy/reach/"].contains(&head) {
            continue;
        }
        let reply =
            agent.request(method, &format!("{head}{item}{}", rest.split_once('}').unwrap().1));
        let is_refused = reply.status == 403 && reply.body.contains("may only read");
        assert!(is_refused || method == "GET", "{method} {pattern}: {reply:?}");
        refused.extend((is_refused && method == "GET").then(|| pattern.to_owned()));
        for secret in ["PRIVATE KEY", MANAGEMENT, &secret, &key] {
            assert!(!reply.body.contains(secret), "{pattern}: {}", reply.body);
        }
    }
    for path in ["/v1/acme/key", "/v1/quorate/proxy/setup", "/v1/snapshot"] {
        assert!(refused.iter().any(|known| known == path), "{path}");
    }
    assert_eq!(agent.get(&format!("/v1/acl/token/{accessor}")).json()["SecretID"], "<hidden>");
    assert_eq!(agent.request("POST", "/acme/account").status, 403);
}

/// Sends three requests with `headers`, and returns their HTTP statuses: a KV write, a read of a
/// leaf certificate with its private key, and a KV read.
fn statuses(agent: &Agent, headers: &str) -> [u16; 3] {
    ["PUT /v1/kv/a", "GET /v1/agent/connect/ca/leaf/web", "GET /v1/kv/?keys"]
        .map(|request| http::read_reply(send(agent, request, headers)).unwrap().status)
}

/// What a browser sends with a `GET` over plain HTTP.
const BROWSER: &str = "User-Agent: Mozilla/5.0 (X11; Linux x86_64)\r\nAccept-Language: en";

fn page_at(host: &str) -> String {
    format!("Host: {host}\r\nOrigin: http://{host}")
}

#[test]
fn a_foreign_web_page_cannot_write_and_sees_no_reply() {
    let Some(lab) = lab!() else { return };
    let allowed = r#"-hcl=http_config { allowed_hosts = ["ui.example"] }"#;
    let agent = lab.agent("one", "127.0.0.11").server().arg(allowed).start();
    eventually("there is a leader", SOON, || agent.get("/v1/kv/?keys").status == 200);
    let library = "Host: agent.example:8500\r\nAccept-Language: en,*";
    for (headers, want) in [
        ("Host: 127.0.0.11:8500\r\nOrigin: http://page.example", [403, 403, 200]),
        ("Host: 127.0.0.11:8500\r\nSec-Fetch-Site: cross-site", [403, 403, 200]),
        (&page_at("page.example:8500"), [403; 3]),
        (&page_at("page.example:18500"), [403; 3]),
        (&(page_at("page.example") + "\r\nX-Consul-Token: guessed"), [403; 3]),
        ("Host: agent.example:8500", [200; 3]),
        (library, [200; 3]),
        (&format!("{library}\r\nUser-Agent: Mozilla/5.0"), [200; 3]),
        (&page_at("127.0.0.11:18500"), [200; 3]),
        (&page_at("ui.example"), [200; 3]),
        (&format!("Host: ui.example:8080\r\n{BROWSER}"), [200; 3]),
        (&format!("Host: consul.service.consul\r\n{BROWSER}"), [200; 3]),
        // A browser's request through a reverse proxy that terminates HTTPS.
        (&format!("Host: a.example\r\n{BROWSER}\r\nSec-Fetch-Mode: cors"), [200; 3]),
    ] {
        assert_eq!(statuses(&agent, headers), want, "{headers}");
    }
    let rebound = format!("Host: page.example:18500\r\n{BROWSER}");
    for request in ["GET /v1/kv/a", "GET /ui/"] {
        let reply = http::read_reply(send(&agent, request, &rebound)).unwrap();
        assert!(reply.body.contains("http_config.allowed_hosts"), "{reply:?}");
    }
    let wrong = lab.write("a.hcl", r#"data_dir = "/tmp" http_config { allowed_hosts = ["a:80"] }"#);
    let said = quorate(&["validate", wrong.to_str().unwrap()]);
    assert!((said.stdout + &said.stderr).contains("without scheme and port"));
}

#[test]
fn under_any_host_name_the_web_ui_can_ask_for_a_token() {
    for (policy, anonymous_read) in [("allow", 403), ("deny", 200)] {
        let Some(lab) = lab!() else { return };
        let agent = server(&lab, "one", policy).arg("-ui").start();
        token(&agent, "page", "");
        let page = page_at("page.example:18500");
        for headers in [&page, &format!("{page}\r\nX-Consul-Token: anonymous")] {
            assert_eq!(statuses(&agent, headers), [403, 403, anonymous_read], "{policy}");
        }
        assert_eq!(http::read_reply(send(&agent, "GET /ui/", &page)).unwrap().status, 200);
        let guessed = format!("{page}\r\nX-Consul-Token: guessed");
        let reply = http::read_reply(send(&agent, "PUT /v1/acl/bootstrap", &guessed)).unwrap();
        assert!(reply.body.contains("DNS rebinding"), "{reply:?}");
        assert_eq!(statuses(&agent, &format!("{page}\r\nX-Consul-Token: {MANAGEMENT}")), [200; 3]);
    }
}

#[test]
fn validate_and_the_log_warn_about_script_checks_on_the_network() {
    let Some(lab) = lab!() else { return };
    // `validate` must warn about script checks even if it cannot resolve `bind_addr`, as happens
    // when the file is meant for another host.
    let open = r#"addresses { http = "0.0.0.0" } enable_script_checks = true"#;
    let elsewhere = r#"data_dir = "/tmp" bind_addr = "{{ GetInterfaceIP \"none0\" }}""#;
    let file = lab.write("a.hcl", &format!("{open} {elsewhere}"));
    let said = quorate(&["validate", file.to_str().unwrap()]);
    assert_eq!(said.code, Some(0), "{said:?}");
    assert!((said.stdout + &said.stderr).contains("enable_local_script_checks"));
    let agent = lab.agent("one", "127.0.0.11").arg(format!("-hcl={open}")).start();
    agent.line("enable_script_checks is dangerous", SOON);
}

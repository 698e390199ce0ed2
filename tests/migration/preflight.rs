//! Tests a live migration from a mock of a current Consul: the preflight check, lost features,
//! health, and the copying of data. `scripts/try-migrate` uses a real, older Consul.

mod copies;
mod protections;

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use crate::{
    acl::tokens::{MANAGEMENT, ask},
    enrollment::joining::Host,
    support::{Agent, Lab, Output, binary, eventually, http, lab, process::Process, until},
};

const SOON: Duration = Duration::from_secs(60);
const IP: &str = "127.0.0.11";
const CLUSTER_ID: &str = "12345678-2222-3333-4444-555555555555";
const P_224: &str = "-----BEGIN CERTIFICATE-----
MIIBXDCCAQqgAwIBAgIUS2b+WY0+JMPQ8Lv5VwSYfTM80DwwCgYIKoZIzj0EAwIw
DDEKMAgGA1UEAwwBYTAgFw0yNjEyMjkyMDA4MDdaGA8yMDU0MDUxNTIwMDgwN1ow
DDEKMAgGA1UEAwwBYTBOMBAGByqGSM49AgEGBSuBBAAhAzoABF795ADPxBIuwAYI
tROtaxRDwIunZN2WGlg6AuRX4LlC98WWHeE6binuf0yFAu4EsMtot8ZFhcpCo1Mw
UTAdBgNVHQ4EFgQUy9seullO4nHV/nX3U8prAKYvd5swHwYDVR0jBBgwFoAUy9se
ullO4nHV/nX3U8prAKYvd5swDwYDVR0TAQH/BAUwAwEB/zAKBggqhkjOPQQDAgNA
ADA9Ahwm4ecFCyHiYCeNghbp6ItPrlil71b35Mcd6yNeAh0A8pjXNEpfKZkl/Lq2
QD2R+RcRwzmKWD+gd+Am8g==
-----END CERTIFICATE-----";

fn with_length(marker: u8, length: usize, content: &[u8]) -> Vec<u8> {
    [&[marker][..], &u32::try_from(length).unwrap().to_be_bytes(), content].concat()
}

fn pack(value: &Value) -> Vec<u8> {
    match value {
        Value::Null => vec![0xc0],
        Value::Bool(flag) => vec![0xc2 + u8::from(*flag)],
        Value::Number(n) => [&[0xcf][..], &n.as_u64().unwrap().to_be_bytes()].concat(),
        Value::String(text) => with_length(0xdb, text.len(), text.as_bytes()),
        Value::Array(all) => {
            with_length(0xdd, all.len(), &Vec::from_iter(all.iter().flat_map(pack)))
        }
        Value::Object(all) => {
            let fields = all.iter().flat_map(|(name, value)| [pack(&json!(name)), pack(value)]);
            with_length(0xdf, all.len(), &Vec::from_iter(fields.flatten()))
        }
    }
}

/// Builds a snapshot archive in Consul's format. Each record comes with Consul's message type
/// number, such as 22 for a config entry.
fn snapshot(records: &[(u8, Value)]) -> Vec<u8> {
    let mut state = b"\x81\xa9LastIndex\x63".to_vec();
    for (kind, record) in records {
        let entry = [pack(&record["Kind"]), pack(&json!({ "Entry": record }))].concat();
        state.push(*kind);
        state.extend(if *kind == 22 {
            with_length(0xdb, entry.len(), &entry)
        } else {
            pack(record)
        });
    }
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("meta.json"), r#"{"Index":99}"#).unwrap();
    fs::write(dir.path().join("state.bin"), state).unwrap();
    let line = "sha256sum meta.json state.bin > SHA256SUMS && \
                tar --format=ustar -cz meta.json state.bin SHA256SUMS";
    let packed = Command::new("sh").args(["-c", line]).current_dir(&dir).output().unwrap();
    assert!(packed.status.success(), "{packed:?}");
    packed.stdout
}

/// The snapshot records of Consul's built-in Connect CA: its root (dated 2001), its provider state
/// and its configuration.
fn ca(root: &str, key: &str) -> [(u8, Value); 3] {
    [
        (13, json!({ "RootCert": root, "Active": true, "NotBefore": 1_000_000_000_000_u64 })),
        (14, json!({ "RootCert": root, "PrivateKey": key })),
        (15, json!({ "ClusterID": CLUSTER_ID, "Provider": "consul" })),
    ]
}

/// A snapshot record of Consul's v2 resource API, which is encoded in protobuf.
fn resource(group: &str, kind: &str) -> (u8, Value) {
    let field = |tag: char, text: &str| {
        format!("{tag}{}{text}", char::from(u8::try_from(text.len()).unwrap()))
    };
    let of_type = [field('\x0a', group), field('\x12', "v2"), field('\x1a', kind)].concat();
    let id = [field('\x12', "global"), field('\x1a', &of_type)].concat();
    (42, (field('\x0a', &id) + &field('\x1a', "7")).into())
}

/// The snapshot records of a typical cluster with Nomad and Vault, including the fields that Consul
/// adds.
fn usual_records() -> Vec<(u8, Value)> {
    let policy = |name: &str, rules: &str| {
        (19, json!({ "ID": name, "Name": name, "Rules": rules, "Hash": "h", "CreateIndex": 3 }))
    };
    let nomad = r#"agent_prefix "" { policy = "read" } service_prefix "" { policy = "write" }
        acl = "write" mesh = "write""#;
    let vault = r#"{"key_prefix": {"vault/": {"policy": "write"}},
        "service": {"vault": {"policy": "write"}}, "session_prefix": {"": {"policy": "write"}}}"#;
    let template = json!({ "TemplateID": "3", "TemplateName": "builtin/service",
        "TemplateVariables": { "Name": "web" }, "Datacenters": null });
    let method = json!({ "Name": "nomad", "Type": "jwt", "MaxTokenTTL": 3_600_000_000_000_u64,
        "TokenLocality": "local", "TokenNameFormat": "", "NamespaceRules": null, "Config": {
        "JWKSURL": format!("http://{IP}:4646/keys"), "JWTSupportedAlgs": ["RS256"],
        "BoundAudiences": ["consul.io"], "ClaimMappings": { "nomad_service": "nomad_service" } } });
    let rule = |kind: &str, name: &str, test: &str| {
        let selector = format!("\"nomad_service\" {test} value");
        (
            25,
            json!({ "ID": kind, "AuthMethod": "nomad", "BindType": kind, "BindName": name,
            "Selector": selector, "BindVars": null }),
        )
    };
    let service = json!({ "Service": "web", "SamenessGroup": "", "Peer": "",
        "Failover": { "NearestN": 0, "Targets": [{ "Peer": "", "Datacenter": "dc2" }] } });
    let source = json!({ "Name": "a", "Action": "allow", "Precedence": 9, "Type": "consul",
        "LegacyID": "", "LegacyCreateTime": null, "Peer": "", "SamenessGroup": "" });
    vec![
        policy("nomad", nomad),
        policy("vault", vault),
        policy("reader", r#"operator = "read" mesh = "read" peering = "read""#),
        (23, json!({ "ID": "r", "Name": "web", "TemplatedPolicies": [template], "Hash": "h" })),
        rule("service", "${value.nomad_service}", "in"),
        rule("role", "tasks", "not in"),
        (27, method),
        (7, json!({ "ID": CLUSTER_ID, "Name": "near", "Service": service, "ModifyIndex": 4 })),
        (22, json!({ "Kind": "service-intentions", "Name": "b", "Sources": [source], "Hash": 7 })),
        (31, json!({ "Key": "virtual-ips", "Value": "true" })),
        resource("hcp", "TelemetryState"),
        resource("multicluster", "ComputedExportedServices"),
    ]
}

#[derive(Default)]
struct State {
    index: u64,
    records: Vec<(u8, Value)>,
    /// The services that Consul's catalog lists for this host.
    services: Vec<Value>,
    checks: Vec<Value>,
    other_members: Vec<Value>,
    has_failed_server: bool,
    /// The paths of all `PUT` requests that the mock of Consul has received.
    writes: Vec<String>,
    /// The mock's ACL tokens. Each one raises the `X-Consul-Index` of the token list by one.
    /// Without any, the mock answers as if ACLs were disabled.
    tokens: Vec<Value>,
    /// Stalls a snapshot. The test sets `Some(false)`, the mock changes it to `Some(true)` when a
    /// snapshot is requested, and the snapshot goes on once the test sets `None`.
    is_stuck: Option<bool>,
}

impl State {
    fn read(&self, path: &str) -> Value {
        let own = json!({ "Name": "one", "Tags": { "build": "1.22.3:abcdef" } });
        let peer = json!({ "Node": "far", "Address": "192.0.2.7", "PeerName": "east" });
        match path {
            "agent/members" => [own].into_iter().chain(self.other_members.clone()).collect(),
            "agent/self" => json!({
                "Config": { "NodeName": "one", "Version": "1.22.3", "Server": true },
                "DebugConfig": {
                    "GRPCTLSAddrs": [format!("tcp://{IP}:8503")], "ACLsEnabled": true,
                    "ACLTokens": { "EnablePersistence": false },
                },
                "xDS": { "SupportedProxies": { "envoy": ["1.35.3", "1.34.7"] } },
            }),
            "agent/services" => {
                self.services.iter().map(|s| (s["ID"].as_str().unwrap(), s.clone())).collect()
            }
            "acl/token/self" => json!(self.tokens.first()),
            "acl/tokens" => json!(self.tokens),
            _ if path.starts_with("acl/token/") => json!(
                self.tokens.iter().find(|token| token["AccessorID"] == path["acl/token/".len()..])
            ),
            "agent/checks" => json!({ "ttl": self.checks.first() }),
            "internal/ui/nodes" => {
                let services = &self.services;
                let checks = &self.checks;
                let own =
                    json!({ "Node": "one", "Address": IP, "Services": services, "Checks": checks });
                json!([own, peer])
            }
            "operator/autopilot/health" => json!({
                "Healthy": !self.has_failed_server, "FailureTolerance": 0,
                "Servers": [{ "Name": "s3", "Healthy": !self.has_failed_server }],
            }),
            _ if path.starts_with("catalog/service/") => {
                let entry =
                    |id, tags| json!({ "Node": "one", "ServiceID": id, "ServiceTags": tags });
                self.services.iter().map(|s| entry(&s["ID"], &s["Tags"])).collect()
            }
            _ => json!([]),
        }
    }
}

/// A mock of a Consul server, with only the endpoints that a migration uses.
#[derive(Clone)]
struct Consul(Arc<Mutex<State>>, PathBuf);

impl Consul {
    fn start(lab: &Lab) -> (Self, Agent) {
        Self::start_with(lab, "")
    }

    /// Starts the mock and a quorate agent. `settings` is additional HCL for the agent.
    fn start_with(lab: &Lab, settings: &str) -> (Self, Agent) {
        let consul = Self(Arc::default(), lab.path("consul"));
        for dir in ["serf", "services"] {
            fs::create_dir_all(consul.1.join(dir)).unwrap();
        }
        fs::write(consul.1.join("serf/local.snapshot"), "").unwrap();
        let listener = TcpListener::bind((IP, 0)).unwrap();
        let addr = listener.local_addr().unwrap();
        let own = consul.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let own = own.clone();
                thread::spawn(move || own.answer(&stream));
            }
        });
        let spec = lab.agent("one", IP).server().arg(format!("-consul-addr=http://{addr}"));
        let spec = if settings.is_empty() { spec } else { spec.arg(format!("-hcl={settings}")) };
        let agent = spec.arg(format!("-consul-data-dir={}", consul.1.display())).start();
        (consul, agent)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        change(&mut state);
        state.index += 1;
    }

    /// Registers a service in the mock of Consul, both in its data directory and in its catalog.
    fn register(&self, service: Value) {
        let file = self.1.join("services").join(service["ID"].as_str().unwrap());
        fs::write(file.with_extension("tmp"), json!({ "Service": service }).to_string()).unwrap();
        fs::rename(file.with_extension("tmp"), file).unwrap();
        self.change(|state| {
            state.services.retain(|known| known["ID"] != service["ID"]);
            state.services.push(service);
        });
    }

    fn answer(&self, mut stream: &TcpStream) -> Option<()> {
        let mut reader = BufReader::new(stream);
        let lines = reader.by_ref().lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let length = head.iter().find_map(|l| l.strip_prefix("content-length: ")?.parse().ok());
        reader.read_exact(&mut vec![0; length.unwrap_or(0)]).ok()?;
        let path = head.first()?.split([' ', '?']).nth(1)?.strip_prefix("/v1/")?;
        let mut state = self.state();
        if head[0].starts_with("PUT") {
            state.writes.push(path.into());
        }
        let index = state.index + if path == "acl/tokens" { state.tokens.len() as u64 } else { 0 };
        let mut body = state.read(path).to_string().into_bytes();
        let status = match path {
            "operator/autopilot/health" if state.has_failed_server => 429,
            _ if path.starts_with("acl/") && state.tokens.is_empty() => 401,
            _ => 200,
        };
        if path == "snapshot" {
            body = snapshot(&state.records);
            state.is_stuck = state.is_stuck.and(Some(true));
        }
        drop(state);
        while path == "snapshot" && self.state().is_stuck == Some(true) {
            thread::sleep(Duration::from_millis(10));
        }
        let head = format!(
            "HTTP/1.1 {status} -\r\nconnection: close\r\nx-consul-index: {index}\r\n\
             content-length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all(&[head.into_bytes(), body].concat()).ok()
    }
}

/// Runs `quorate migrate` with the arguments in `line`, and with `PATH` set to `programs`.
fn migrate_with(agent: &Agent, programs: &Path, line: &str) -> Output {
    let path = programs.display();
    let program = binary::path().display();
    let line = format!("PATH={path} {program} migrate {line} -http-addr={}", agent.http());
    Process::start(Path::new("env"), &Vec::from_iter(line.split(' '))).finish(SOON)
}

fn succeeds(agent: &Agent, line: &str) -> String {
    let output = migrate_with(agent, Path::new("/nonexistent"), line);
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    output.stdout
}

fn refusal(agent: &Agent, line: &str) -> String {
    let output = migrate_with(agent, Path::new("/nonexistent"), line);
    assert_eq!(output.code, Some(1), "{line}: {output:?}");
    output.stderr
}

fn put(agent: &Agent, path: &str, body: &Value) {
    let reply = http::request_with(agent.http(), "PUT", path, body.to_string().as_bytes()).unwrap();
    assert_eq!(reply.status, 200, "{}", reply.body);
}

fn has_service(agent: &Agent, id: &str) {
    eventually(id, SOON, || agent.get(&format!("/v1/agent/service/{id}")).status == 200);
}

#[test]
fn an_ordinary_cluster_needs_no_force_and_keeps_its_root() {
    let Some(lab) = lab!() else { return };
    let (consul, agent) = Consul::start(&lab);
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let root = params.self_signed(&key).unwrap().pem();
    let defaults = json!({
        "Kind": "proxy-defaults", "Name": "global", "Config": { "protocol": "tcp" },
        "Protocol": "tcp", "Hash": 7,
    });
    consul.change(|state| {
        state.records = vec![(22, defaults), (22, json!({ "Kind": "mesh", "Hash": 7 }))];
        state.records.extend(usual_records());
        state.records.extend([32, 45, 128 + 45, 128 + 46].map(|kind| (kind, json!({}))));
        state.records.extend(ca(&root, &key.serialize_pem()));
    });
    let ports = json!([{ "Name": "a", "Port": 1 }, { "Name": "b", "Port": 2, "Default": true }]);
    consul.register(json!({ "ID": "web", "Service": "web", "Ports": ports, "AI": { "Role": "" } }));
    has_service(&agent, "web");
    let status = succeeds(&agent, "status");
    for part in
        ["differences: 0", "Consul version: 1.22.3 (only 1.8.7, 1.14.11 were", "not persist tokens"]
    {
        assert!(status.contains(part), "{part}: {status}");
    }
    assert!(!status.contains("Losses") && !status.contains("Protocol"), "{status}");
    succeeds(&agent, "start");
    succeeds(&agent, "host");
    assert_eq!(agent.get("/v1/agent/connect/ca/leaf/web").status, 200);
    let roots = agent.get("/v1/agent/connect/ca/roots").json()["Roots"].clone();
    assert_eq!((&roots[0]["RootCert"], &roots[1]), (&json!(root), &Value::Null));
    succeeds(&agent, "finish");
}

#[test]
fn accepting_one_loss_skips_no_other_check() {
    let Some(lab) = lab!() else { return };
    let (consul, agent) = Consul::start(&lab);
    let node = json!({ "Node": "pod", "Address": "192.0.2.9" });
    let with = |id: &str, kind: &str| {
        let mut record = node.clone();
        record["Service"] = json!({ "ID": id, "Service": id, "Kind": kind, "Port": 1 });
        record["Service"]["Proxy"] = json!({ "DestinationServiceName": "web" });
        (0, record)
    };
    consul.change(|state| {
        state.records = vec![(0, node.clone()), with("sidecar", "connect-proxy")];
        state.records.push((22, json!({ "Kind": "ingress-gateway", "Name": "edge" })));
        state.records.extend(ca(P_224, "a key"));
        state.records.push(resource("mesh", "TCPRoute"));
        state.services = vec![json!({ "ID": "lost", "Service": "lost" })];
    });
    let status = succeeds(&agent, "start");
    assert!(status.contains("Losses: ca, dataplane, gateways, other\n"), "{status}");
    assert_eq!(agent.get("/v1/agent/connect/ca/leaf/web").status, 200);
    for step in ["host", "finish"] {
        assert!(refusal(&agent, &format!("{step} -accept=all")).contains("accept one of acls, "));
    }
    let why = refusal(&agent, "host -accept=ca -accept=catalog,other");
    assert!(why.contains("with -accept=dataplane -accept=gateways, or"), "{why}");
    let records = "-accept=ca -accept=dataplane,gateways,other";
    let why = refusal(&agent, &format!("host {records}"));
    assert!(why.contains("with -accept=catalog, or") && why.contains("\"lost\""), "{why}");
    succeeds(&agent, &format!("host {records} -accept=catalog"));
    let why = refusal(&agent, &format!("finish {records}"));
    assert!(why.contains("the catalogs differ, such as in service \"lost\""), "{why}");
    let why = refusal(&agent, "finish -accept=catalog -accept=gateways,other");
    assert!(why.contains("and -accept=ca -accept=dataplane or -force"), "{why}");
    succeeds(&agent, &format!("finish {records} -accept=catalog"));
}

#[test]
fn a_warning_on_one_side_stops_the_move() {
    let Some(lab) = lab!() else { return };
    let (consul, agent) = Consul::start(&lab);
    consul.register(json!({ "ID": "db", "Service": "db" }));
    has_service(&agent, "db");
    succeeds(&agent, "start");
    let warning = |id| json!({ "ServiceID": id, "Status": "warning" });
    consul.change(|state| state.checks = vec![warning("db"), warning("")]);
    let why = refusal(&agent, "host");
    for name in ["node \"one\"", "service \"db\" on \"one\""] {
        assert!(why.contains(&format!("{name}: warning in Consul, passing in quorate")), "{why}");
    }
}

#[test]
fn an_old_envoy_stops_the_move_of_its_host() {
    let Some(lab) = lab!() else { return };
    let (consul, agent) = Consul::start(&lab);
    let proxy = json!({ "DestinationServiceName": "web" });
    consul.register(
        json!({ "ID": "p", "Service": "p", "Kind": "connect-proxy", "Port": 1, "Proxy": proxy }),
    );
    has_service(&agent, "p");
    succeeds(&agent, "start");
    for (version, flags, code) in [("22", "", 1), ("22", " -force", 0), ("23", "", 0)] {
        let script = format!("#!/bin/sh\necho 'envoy  version: a/1.{version}.1/Clean/RELEASE'\n");
        let envoy = lab.write("envoy", &script);
        fs::set_permissions(&envoy, fs::Permissions::from_mode(0o755)).unwrap();
        let output = migrate_with(&agent, envoy.parent().unwrap(), &format!("host{flags}"));
        assert_eq!(output.code, Some(code), "{output:?}");
        assert_eq!(output.stderr.contains("envoy: Envoy 1.22 gets no"), code == 1, "{output:?}");
    }
}

#[test]
fn the_health_of_consul_and_forgotten_hosts_are_visible() {
    let Some(lab) = lab!() else { return };
    let (consul, agent) = Consul::start(&lab);
    let finds = |wanted: &[&str]| {
        until("the findings", SOON, || {
            let all = agent.get("/v1/quorate/doctor").json()["Findings"].clone();
            let ids = all.as_array().into_iter().flatten().filter_map(|f| f["ID"].as_str());
            let ids = ids.filter(|id| id.starts_with("consul-") || id.starts_with("host-"));
            if ids.eq(wanted.iter().copied()) { Ok(()) } else { Err(all.to_string()) }
        });
    };
    let health = || agent.get("/v1/operator/autopilot/health");
    succeeds(&agent, "start");
    eventually("Consul is healthy", SOON, || health().json()["Consul"]["Healthy"] == true);
    consul.change(|state| {
        (state.has_failed_server, state.other_members) = (true, vec![json!({ "Name": "two" })]);
    });
    finds(&["consul-unhealthy", "host-forgotten", "host-not-moved"]);
    assert_eq!((health().status, &health().json()["Healthy"]), (429, &json!(false)));
    eventually("the metrics show it", SOON, || {
        let text = agent.get("/v1/agent/metrics?format=prometheus").body;
        text.contains("\nconsul_autopilot_healthy 0") && text.contains("migration_consul_healthy 0")
    });
    consul.change(|state| state.other_members.clear());
    succeeds(&agent, "host");
    succeeds(&agent, "finish");
    finds(&["consul-still-runs"]);
    assert_eq!(health().status, 200);
}

#[test]
fn no_copy_undoes_a_newer_change() {
    let Some(lab) = lab!() else { return };
    let (consul, agent) = Consul::start(&lab);
    let db = |tag| json!({ "ID": "db", "Service": "db", "Tags": [tag], "EnableTagOverride": true });
    let tag = || agent.get("/v1/agent/service/db").json()["Tags"][0].clone();
    consul.register(db("replica"));
    has_service(&agent, "db");
    succeeds(&agent, "start");
    // Change the tag only in Consul's catalog, as a database failover tool does on a host that
    // still uses Consul. quorate must copy the tag, and not revert to the one in Consul's service
    // file.
    consul.change(|state| state.services = vec![db("primary")]);
    eventually("the tag is copied", SOON, || tag() == "primary");
    consul.register(json!({ "ID": "other", "Service": "other" }));
    has_service(&agent, "other");
    assert_eq!(tag(), "primary");
    consul.register(db("new"));
    eventually("a registration has other tags", SOON, || tag() == "new");

    consul.change(|state| {
        state.records = vec![(0, json!({ "Node": "early", "Address": "192.0.2.8" }))];
        state.is_stuck = Some(false);
    });
    eventually("a snapshot is taken", SOON, || consul.state().is_stuck == Some(true));
    put(&agent, "/v1/catalog/register", &json!({ "Node": "late", "Address": "192.0.2.9" }));
    consul.state().is_stuck = None;
    let nodes = || agent.get("/v1/catalog/nodes").body;
    eventually("the snapshot is copied", SOON, || nodes().contains("early"));
    assert!(nodes().contains("late"));
}

#[test]
fn the_name_format_of_tokens_costs_no_auth_method() {
    let Some(lab) = lab!() else { return };
    let config = json!({ "JWKSURL": "https://192.0.2.1/keys" });
    let rule = |of| json!({ "ID": of, "AuthMethod": of, "BindType": "service", "BindName": "a" });
    let records = [
        (25, rule("named")),
        (25, rule("other")),
        (
            27,
            json!({ "Name": "named", "Type": "jwt", "Config": config, "TokenNameFormat": "${a}" }),
        ),
        (27, json!({ "Name": "other", "Type": "jwt", "Config": config, "OnlyFrom": "10.0.0.0/8" })),
    ];
    let file = lab.path("consul.snap");
    fs::write(&file, snapshot(&records)).unwrap();
    let shown = crate::support::quorate(&["snapshot", "inspect", file.to_str().unwrap()]).stdout;
    assert!(shown.contains("\"other\": left out: the method is left out"), "{shown}");
    let named = Vec::from_iter(shown.lines().filter(|line| line.contains("\"named\"")));
    assert_eq!(named, ["  auth method \"named\": TokenNameFormat left out"]);
}

#[test]
fn todays_records_are_imported_and_a_mesh_rule_counts() {
    let Some(lab) = lab!() else { return };
    let node = json!({ "Node": "db1", "Address": "192.0.2.9", "PeerName": "", "Locality": null,
        "Datacenter": "dc1", "SkipNodeUpdate": false, "Token": "", "CreateIndex": 5 });
    let mut service = node.clone();
    let mut check = node.clone();
    let mut records = usual_records();
    service["Service"] = json!({ "ID": "db", "Service": "db", "Port": 1, "Ports": null, "Kind": "",
        "SocketPath": "", "Weights": { "Passing": 1, "Warning": 1 }, "PeerName": "",
        "Locality": { "Region": "eu", "Zone": "a" }, "LocallyRegisteredAsSidecar": false,
        "Proxy": { "Mode": "", "AccessLogs": { "Enabled": false } }, "ModifyIndex": 6 });
    check["Check"] = json!({ "Node": "db1", "CheckID": "c", "Name": "c", "Status": "passing",
        "ServiceID": "db", "ServiceName": "db", "Type": "tcp", "Interval": "10s", "ExposedPort": 0,
        "Definition": { "TCP": "192.0.2.9:1", "TCPUseTLS": false, "SessionName": "" } });
    records.extend([(0, node), (0, service), (0, check), resource("auth", "TrafficPermissions")]);
    for (secret, policy) in [("n", "nomad"), ("r", "reader"), ("v", "vault"), ("m", "management")] {
        let id = if secret == "m" { "00000000-0000-0000-0000-000000000001" } else { policy };
        let links = json!([{ "ID": id }]);
        records.push((17, json!({ "AccessorID": policy, "SecretID": secret, "Policies": links })));
    }
    records.push((19, json!({ "ID": "00000000-0000-0000-0000-000000000001", "Name": "all" })));
    records.push((19, json!({ "ID": "closed", "Name": "closed", "Rules": "mesh = \"deny\"" })));
    // Tokens with two policies: their combined rules decide, and not the default policy.
    let two = json!([{ "ID": "nomad" }, { "ID": "reader" }]);
    records.push((17, json!({ "AccessorID": "two", "SecretID": "t", "Policies": two })));
    records.push((17, json!({ "SecretID": "anonymous" })));
    let both = json!([{ "ID": "nomad" }, { "ID": "closed" }]);
    records.push((17, json!({ "AccessorID": "both", "SecretID": "b", "Policies": both })));
    let file = lab.path("consul.snap");
    fs::write(&file, snapshot(&records)).unwrap();
    let shown = crate::support::quorate(&["snapshot", "inspect", file.to_str().unwrap()]).stdout;
    let mut notes = shown.lines().filter(|line| line.contains(": left out"));
    assert!(notes.all(|line| line.contains("resource")), "{shown}");
    assert!(shown.contains("\"TrafficPermissions\" of the group \"auth\""), "{shown}");

    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("-hcl=acl {{ enabled = true default_policy = \"allow\" {tokens} }}");
    let agent = lab.agent("one", IP).server().arg(acl).start();
    let restore = ["snapshot", "restore", &format!("-token={MANAGEMENT}"), file.to_str().unwrap()];
    eventually("it is restored", SOON, || agent.run(&restore).code == Some(0));
    eventually("the locality is kept", SOON, || {
        agent.get("/v1/health/service/db").json()[0]["Service"]["Locality"]["Zone"] == "a"
    });
    let entry = r#"{"Kind": "proxy-defaults", "Name": "global"}"#;
    for (secret, status) in [("n", 200), ("t", 200), ("m", 200), ("v", 200), ("r", 403), ("b", 403)]
    {
        eventually(secret, SOON, || ask(&agent, secret, "PUT", "/v1/config", entry).0 == status);
    }
}

#[test]
fn after_a_forced_abort_writes_still_go_to_consul() {
    let Some(lab) = lab!() else { return };
    let (_consul, agent) = Consul::start(&lab);
    let abort = |force| agent.request("PUT", &format!("/v1/quorate/migration/abort?force={force}"));
    succeeds(&agent, "start");
    succeeds(&agent, "host");
    assert_eq!((abort(false).status, abort(true).status), (400, 200));
    // `[]` is the mock's answer. quorate itself would answer with `true` or with a session ID.
    for path in ["/v1/kv/a", "/v1/session/create"] {
        assert_eq!(agent.request("PUT", path).body, "[]");
    }
    assert!(refusal(&agent, "finish").contains("no migration runs"));
    succeeds(&agent, "start");
    assert!(refusal(&agent, "finish").contains("have not moved"));
}

#[test]
fn init_names_the_way_to_restore_a_snapshot_of_consul() {
    let Some(lab) = lab!() else { return };
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/consul/1.8.7.snap");
    let host = Host::new(&lab, "s1", 11);
    host.fails(
        &format!("init -restore={file} {}", host.flags()),
        "then 'quorate snapshot restore'",
    );
    let _agent = host.set_up("init");
    host.ok(&format!("snapshot restore {file}"));
    assert!(host.ok("kv get -keys app/").contains("app/binary"));
    host.ok("invite");
}

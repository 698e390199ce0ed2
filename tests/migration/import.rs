//! Tests that quorate accepts a Consul snapshot, a Consul data directory, and the requests of tools
//! for newer Consul versions. The snapshot was saved by `scripts/try-import`, which compares whole
//! clusters.

use std::{
    fs,
    io::{self, Write as _},
    net::TcpStream,
    time::{Duration, SystemTime},
};

use serde_json::{Value, json};

use crate::{
    acl::tokens::{MANAGEMENT, ask, token},
    support::{Agent, Lab, Spec, eventually, lab, quorate},
};

const SOON: Duration = Duration::from_secs(60);
const SNAPSHOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/consul/1.8.7.snap");
const UUID: &str = "12345678-2222-3333-4444-555555555555";

fn server(lab: &Lab) -> Spec {
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("-hcl=acl {{ enabled = true default_policy = \"deny\" {tokens} }}");
    lab.agent("one", "127.0.0.11").server().arg(acl)
}

/// Repeats a request with the management token until it gets a 200, and returns the JSON body.
fn send(agent: &Agent, method: &str, path: &str, body: &str) -> Value {
    let mut reply = (0, String::new());
    eventually(path, SOON, || {
        reply = ask(agent, MANAGEMENT, method, &format!("/v1/{path}"), body);
        reply.0 == 200
    });
    serde_json::from_str(&reply.1).unwrap_or_default()
}

fn get(agent: &Agent, path: &str) -> Value {
    send(agent, "GET", path, "")
}

#[test]
fn a_snapshot_of_consul_is_restored_and_survives_a_restart() {
    let Some(lab) = lab!() else { return };
    let spec = server(&lab);
    let mut agent = spec.start();
    token(&agent, "replaced", "");
    let restored = agent.run(&["snapshot", "restore", &format!("-token={MANAGEMENT}"), SNAPSHOT]);
    for text in [restored.stderr, quorate(&["snapshot", "inspect", SNAPSHOT]).stdout] {
        assert!(text.contains("config entry \"service-resolver/web\": left out"), "{text}");
    }
    let key = get(&agent, "kv/app/binary");
    assert_eq!((&key[0]["Value"], &key[0]["Flags"]), (&json!("AP+A"), &json!(u64::MAX)));
    eventually("the external node is there", SOON, || {
        get(&agent, "health/service/db?passing")[0]["Node"]["Node"] == "external"
    });
    // The name of a policy that a restore has removed is free again.
    token(&agent, "replaced", "");
    agent.kill();
    let agent = spec.start();
    assert_eq!(get(&agent, "kv/app/binary"), key);
    let index = key[0]["ModifyIndex"].as_u64().filter(|index| *index > 300).unwrap();
    assert_eq!(send(&agent, "PUT", &format!("kv/app/binary?cas={index}"), "new"), true);
    assert!(get(&agent, "kv/app/binary")[0]["ModifyIndex"].as_u64() > Some(index));
    assert_eq!(get(&agent, "agent/connect/ca/leaf/web")["Service"], "web");
}

#[test]
fn a_data_directory_is_adopted_once() {
    let Some(lab) = lab!() else { return };
    let consul = lab.path("consul");
    let check =
        |id, kind| json!({ "Check": { "CheckID": id, "ServiceID": "web" }, "ChkType": kind });
    let state =
        |id, end: u64| json!({ "CheckID": id, "Status": "passing", "Output": "", "Expires": end });
    let locality = json!({ "Region": "eu", "Zone": "a" });
    for (name, content) in [
        ("serf/local.snapshot", Value::Null),
        (
            "services/1",
            json!({ "Service": { "ID": "web", "Service": "web", "Locality": locality } }),
        ),
        ("services/2", json!({ "Service": { "ID": "db", "Service": "db", "Namespace": "team" } })),
        ("checks/1", check("fresh", json!({ "TTL": "1h" }))),
        ("checks/2", check("stale", json!({ "TTL": "1h", "Status": "passing" }))),
        ("checks/3", check("script", json!({ "ScriptArgs": ["true"], "Interval": "1s" }))),
        ("checks/state/1", state("fresh", u64::MAX)),
        ("checks/state/2", state("stale", 1)),
    ] {
        fs::create_dir_all(consul.join(name).parent().unwrap()).unwrap();
        fs::write(consul.join(name), content.to_string()).unwrap();
    }
    let spec =
        || lab.agent("one", "127.0.0.11").arg(format!("-consul-data-dir={}", consul.display()));
    spec()
        .arg(format!("-data-dir={}", consul.display()))
        .spawn()
        .line("directory of its own", SOON);
    assert_eq!(fs::read_dir(&consul).unwrap().count(), 3);
    let mut agent = spec().start();
    agent.line("not adopted from Consul: service \"db\"", SOON);
    agent.line("not adopted from Consul: check \"script\"", SOON);
    agent.kill();
    let mut agent = spec().start();
    assert_eq!(get(&agent, "agent/service/web")["Locality"], locality);
    let checks = get(&agent, "agent/checks");
    let statuses = ["fresh", "stale", "script"].map(|id| checks[id]["Status"].clone());
    assert_eq!(statuses, ["passing", "critical", "critical"]);
    send(&agent, "PUT", "agent/service/deregister/web", "");
    agent.kill();
    assert_eq!(get(&spec().start(), "agent/services"), json!({}));
}

fn identities_get_new_datacenters(agent: &Agent) {
    let acl = |words: &str| {
        let line = format!("acl {words} -format=json -token={MANAGEMENT}");
        let out = agent.run(&Vec::from_iter(line.split(' ')));
        assert_eq!(out.code, Some(0), "{out:?}");
        serde_json::from_str::<Value>(&out.stdout).unwrap()
    };
    let old = "-service-identity=web -node-identity=a:dc1";
    acl(&format!("role create -name=r {old}"));
    acl(&format!("token create -accessor=b0b0b0b0-1111-4222-8333-444444444444 {old}"));
    for update in [
        "role update -name=r -service-identity=web:dc2 -node-identity=a:dc2",
        "token update -id=b0b0 -append-service-identity=web:dc2 -append-node-identity=a:dc2",
    ] {
        let new = acl(update);
        let services = json!([{ "ServiceName": "web", "Datacenters": ["dc2"] }]);
        let nodes = ["dc1", "dc2"].map(|dc| json!({ "NodeName": "a", "Datacenter": dc }));
        assert_eq!((&new["ServiceIdentities"], &new["NodeIdentities"]), (&services, &json!(nodes)));
    }
}

#[test]
fn newer_tools_get_what_they_ask_for() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab)
        .arg(format!("-hcl=connect {{ ca_config {{ cluster_id = \"{UUID}\" }} }}"))
        .start();
    assert_eq!(get(&agent, "connect/ca/roots")["TrustDomain"], format!("{UUID}.consul"));
    let create = |flags: &str| {
        let line = format!("acl token create -format=json -token={MANAGEMENT} {flags}");
        let out = agent.run(&Vec::from_iter(line.split(' '))).stdout;
        Some(serde_json::from_str::<Value>(&out).ok()?["SecretID"].as_str()?.to_owned())
    };
    let web = create("-templated-policy=builtin/service -var=name:web").unwrap();
    let reader = create("-policy-name=builtin/global-read-only").unwrap();
    for wrong in ["builtin/none", "builtin/node", "builtin/node -var=name:a\"b"] {
        assert_eq!(create(&format!("-templated-policy={wrong}")), None);
    }
    identities_get_new_datacenters(&agent);
    let register = |token, name| {
        ask(
            &agent,
            token,
            "PUT",
            "/v1/agent/service/register",
            &json!({ "Name": name }).to_string(),
        )
        .0
    };
    assert_eq!(
        [register(&web, "web"), register(&web, "db"), register(&reader, "web")],
        [200, 403, 403]
    );
    assert_eq!(
        [&web, &reader].map(|token| ask(&agent, token, "GET", "/v1/acl/tokens", "").0),
        [403, 200]
    );
    let preview =
        send(&agent, "POST", "acl/templated-policy/preview/builtin/node", r#"{"Name":"a"}"#);
    assert!(preview["Rules"].as_str().unwrap().starts_with("node \"a\""));

    let (nodes_only, _) = token(&agent, "nodes", r#"node_prefix "" { policy = "read" }"#);
    for path in ["/v1/internal/ui/services", "/v1/internal/ui/nodes"] {
        eventually(path, SOON, || ask(&agent, &reader, "GET", path, "").1.contains("\"web\""));
        assert!(!ask(&agent, &nodes_only, "GET", path, "").1.contains("\"web\""));
        assert_eq!(ask(&agent, "", "GET", path, ""), (200, "[]".into()));
    }
    for path in ["/v1/peerings", "/v1/operator/usage", "/v1/agent/metrics/stream"] {
        let (status, why) = ask(&agent, MANAGEMENT, "GET", path, "");
        assert!(status == 501 && why.contains(path), "{status} {why}");
    }
}

#[test]
fn during_a_live_migration_nothing_is_stored_that_the_handover_would_replace() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab).start();
    let refuses = |method, path: &str, why: &str| {
        let (status, text) = ask(&agent, MANAGEMENT, method, &format!("/v1/{path}"), "{}");
        assert!(status >= 400 && text.contains(why), "{path}: {status} {text}");
    };
    let start = "quorate/migration/start";
    send(&agent, "PUT", "kv/a", "");
    refuses("PUT", "quorate/migration/finish", "no migration runs");
    refuses("PUT", start, "has KV keys");
    send(&agent, "DELETE", "kv/a", "");
    send(&agent, "PUT", start, "");
    for path in ["kv/a", "session/create", "acl/token", "config"] {
        refuses("PUT", path, "Consul has this data");
    }
    refuses("GET", "kv/a", "Consul has this data");
    refuses("GET", "snapshot", "Consul has this data");
    refuses("PUT", "agent/migration", "-consul-addr");
    let status = agent.run(&["migrate", "status", &format!("-token={MANAGEMENT}")]);
    assert!(status.stdout.starts_with("Phase: starting\nCatalog differences: unknown"));
}

#[test]
fn an_abandoned_migration_is_named_and_aborted() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab).start();
    let token = format!("-token={MANAGEMENT}");
    send(&agent, "PUT", "quorate/migration/start", "");
    let refused = agent.run(&["snapshot", "restore", &token, SNAPSHOT]);
    assert!(refused.stderr.contains("end it with 'quorate migrate abort'"), "{}", refused.stderr);
    for _ in 0..2 {
        let aborted = agent.run(&["migrate", "abort", &token]);
        assert!(aborted.stdout.starts_with("No migration runs."), "{}", aborted.stderr);
    }
    assert_eq!(get(&agent, "quorate/migration")["Phase"], "not started");
    assert_eq!(agent.run(&["snapshot", "restore", &token, SNAPSHOT]).code, Some(0));
    assert_eq!(get(&agent, "kv/app/binary")[0]["Value"], "AP+A");
}

/// Writes a fake Consul data directory in which `service` is registered, and prepares a server that
/// imports it through `-consul-data-dir`. No Consul runs.
fn beside_consul(lab: &Lab, service: &str) -> Spec {
    for dir in ["consul/serf", "consul/services"] {
        fs::create_dir_all(lab.path(dir)).unwrap();
    }
    lab.write("consul/serf/local.snapshot", "");
    let file = json!({ "Service": { "ID": service, "Service": service } });
    lab.write("consul/services/1", &file.to_string());
    let dir = format!("-consul-data-dir={}", lab.path("consul").display());
    lab.agent("one", "127.0.0.11").server().arg(dir)
}

#[test]
fn after_an_abandoned_migration_the_data_directory_is_adopted_again() {
    let Some(lab) = lab!() else { return };
    beside_consul(&lab, "old").arg("-consul-addr=http://127.0.0.11:18500").start().kill();
    let services = get(&beside_consul(&lab, "new").start(), "agent/services");
    assert_eq!(Vec::from_iter(services.as_object().unwrap().keys()), ["new"]);
}

#[test]
fn a_repeated_move_by_snapshot_adopts_what_has_changed_in_consul() {
    let Some(lab) = lab!() else { return };
    let start = |service: &str, changed: SystemTime| {
        let spec = beside_consul(&lab, service);
        fs::File::open(lab.path("consul/services")).unwrap().set_modified(changed).unwrap();
        spec.start()
    };
    let services = |agent: Agent| {
        Vec::from_iter(get(&agent, "agent/services").as_object().unwrap().keys().cloned())
    };
    let later = SystemTime::now() + Duration::from_secs(3600);
    send(&start("old", later), "PUT", "agent/service/register", r#"{"Name": "own"}"#);
    assert_eq!(services(start("old", later)), ["old", "own"], "Consul's files were only touched");
    let agent = start("new", SystemTime::UNIX_EPOCH);
    agent.line("have changed while quorate was in use", SOON);
    assert_eq!(services(agent), ["old", "own"]);
    assert_eq!(services(start("new", later)), ["new"]);
}

#[test]
fn only_a_leave_that_is_meant_for_quorate_stops_it_during_a_migration() {
    let Some(lab) = lab!() else { return };
    let mut agent = beside_consul(&lab, "web").arg("-consul-addr=http://127.0.0.11:18500").start();
    let mut consuls_cli = TcpStream::connect(agent.http()).unwrap();
    let head = format!("Host: {}\r\nConnection: close", agent.http());
    write!(consuls_cli, "PUT /v1/agent/leave HTTP/1.1\r\n{head}\r\n\r\n").unwrap();
    let refusal = io::read_to_string(consuls_cli).unwrap();
    assert!(refusal.contains("to stop quorate, run 'quorate leave'"), "{refusal}");
    assert_eq!(agent.run(&["leave"]).code, Some(0));
    assert_eq!(agent.process.wait(SOON), Some(0));
}

#[test]
fn an_interrupted_finish_says_that_the_handover_goes_on() {
    let Some(lab) = lab!() else { return };
    // Without `-consul-addr`, the server cannot make the final copy of Consul's data, so
    // `migrate finish` waits until the test interrupts it.
    let spec = lab.agent("one", "127.0.0.11").server();
    let agent = spec.start();
    let ask = |method, path: &str| agent.request(method, &format!("/v1/quorate/migration{path}"));
    eventually("it starts", SOON, || ask("PUT", "/start").status == 200);
    let addr = format!("-http-addr={}", agent.http());
    let mut finish = spec.spawn_words(&["migrate", "finish", &addr]);
    eventually("it begins", SOON, || ask("GET", "").json()["Phase"] == "finishing");
    finish.interrupt();
    finish.line("Interrupted: the handover goes on", SOON);
    assert_eq!(finish.process.wait(SOON), Some(1));
}

#[test]
fn inspect_sums_up_the_keys_by_prefix() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab).start();
    for (key, bytes) in [("a/b/c", 5), ("a/b/d", 15), ("a/e", 1533), ("z", 400_000)] {
        send(&agent, "PUT", &format!("kv/{key}"), &"x".repeat(bytes));
    }
    let own = lab.path("own.snap").display().to_string();
    agent.run(&["snapshot", "save", &format!("-token={MANAGEMENT}"), &own]);
    let inspect = |flags: &str, file: &str| {
        let words = ["snapshot", "inspect"].into_iter().chain(flags.split_whitespace());
        quorate(&Vec::from_iter(words.chain([file])))
    };
    let usual = inspect("", &own).stdout;
    for (flags, want) in [
        ("", "z 1 390.6KB a/e 1 1.5KB a/b 2 30B Total 392.2KB"),
        ("-kvdepth=1 -kvfilter=a/b", "a 2 30B Total 30B"),
        ("-kvdepth=9 -kvfilter=a/b", "a/b/d 1 20B a/b/c 1 10B Total 30B"),
        ("-kvfilter=none", "Total 0"),
    ] {
        let out = inspect(&format!("-kvdetails {flags}"), &own).stdout;
        let table = out.strip_prefix(&usual).unwrap().replace("----", "");
        let words = Vec::from_iter(table.split_whitespace());
        assert_eq!(words.join(" "), format!("Key Name Count Size {want}"));
    }
    for (file, key, bytes) in [(&*own, "a/e", 1536), (SNAPSHOT, "app/binary", 13)] {
        let out = inspect(&format!("-format=json -kvdetails -kvfilter={key}"), file).stdout;
        let shown: Value = serde_json::from_str(&out).unwrap();
        assert_eq!(shown["StatsKV"], json!([{ "Name": key, "Sum": bytes, "Count": 1 }]));
        assert_eq!(shown["Stats"][0], json!({ "Name": "KVS", "Count": 4 }));
        let index = format!("Index         {}\n", shown["Meta"]["Index"]);
        assert!(inspect("", file).stdout.contains(&index), "{shown}");
    }
    for wrong in ["-format=xml", "-kvdetails -kvdepth=-1"] {
        assert_eq!(inspect(wrong, &own).code, Some(1), "{wrong}");
    }
    assert!(inspect("-kvdepth=1", &own).stderr.contains("no effect without -kvdetails"));
}

#[test]
fn the_flags_of_newer_commands_take_effect() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("one", "127.0.0.11").server().start();
    let run = |line: &str| agent.run(&Vec::from_iter(line.split(' ')));
    let ok = |line: &str| {
        let out = run(line);
        assert_eq!(out.code, Some(0), "{line}: {out:?}");
        out.stdout
    };
    ok("services register -name=web -socket=/run/web");
    assert_eq!(get(&agent, "agent/service/web")["SocketPath"], "/run/web");
    assert!(ok("watch -type=nodes -filter=Node==one").contains("\"one\""));
    assert_eq!(ok("watch -type=nodes -filter=Node==two").trim(), "[]");
    assert!(run("force-leave -wan -evict two").stderr.contains("takes no -wan"));
    let unsent = quorate(&["force-leave", "-http-addr=127.0.0.11:18500", "-wan", "-prune", "x"]);
    assert!(unsent.stderr.contains("/force-leave/x?prune&wan=1"), "{unsent:?}");
    assert!(run("peering list").stderr.contains("exists in Consul, but not"));

    let entry = |name: &str| json!({ "Kind": "service-defaults", "Name": name }).to_string();
    for name in ["a", "b", "c"] {
        send(&agent, "PUT", "config", &entry(name));
    }
    let delete = format!("config delete -filename={}", lab.write("a.json", &entry("a")).display());
    assert_eq!(run(&format!("{delete} -name=b")).code, Some(1));
    ok(&delete);
    assert_eq!(ok("config list -kind=service-defaults -filter=Name!=c"), "b\n");

    let state = ok("operator autopilot state");
    for line in ["      Name:            one\n", "      Status:          leader\n"] {
        assert!(state.contains(line), "{state}");
    }
}

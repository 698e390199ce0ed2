//! Tests of saving and restoring snapshots: it works through every agent and datacenter, large
//! snapshots are streamed, and a restore is atomic.

use std::{fs, path::Path, time::Duration};

use crate::support::{Agent, Lab, Spec, eventually, http, lab, process::Output, quorate};

const SOON: Duration = Duration::from_secs(60);
const TOKEN: &str = "11111111-2222-3333-4444-555555555555";

fn put(agent: &Agent, path: &str, body: &[u8]) -> (u16, String) {
    let reply = http::request_with(agent.http(), "PUT", path, body);
    reply.map_or_else(|e| (0, e.to_string()), |r| (r.status, r.body))
}

fn write(agent: &Agent, key: &str, value: &[u8]) {
    let path = format!("/v1/kv/{key}");
    eventually(&format!("{key} is written"), SOON, || put(agent, &path, value).0 == 200);
}

/// Reads the value of the key `color`, and the length of the value of the key `large`.
fn read(agent: &Agent) -> (String, usize) {
    let value = |key: &str| agent.get(&format!("/v1/kv/{key}?raw&consistent")).body;
    (value("color"), value("large").len())
}

fn done(out: &Output, says: &str) {
    assert_eq!(out.code, Some(0), "{}{}", out.stdout, out.stderr);
    assert!(out.stdout.starts_with(says), "{}", out.stdout);
}

/// Prepares an agent at 127.0.0.`n`. If `n` ends in 1, it is the server that bootstraps the
/// datacenter. If `n` ends in 2, it is a second server, and otherwise a client.
fn agent(lab: &Lab, datacenter: &str, n: usize) -> Spec {
    let spec = lab.agent(&format!("n{n}"), &format!("127.0.0.{n}"));
    let spec = spec.arg(format!("-datacenter={datacenter}"));
    match n % 10 {
        1 => spec.server().arg("-hcl=limits { kv_max_value_size = 16000000 }"),
        2 => spec.arg("-server").arg(format!("-retry-join=127.0.0.{}", n - 1)),
        _ => spec.arg(format!("-retry-join=127.0.0.{}", n / 10 * 10 + 1)),
    }
}

#[test]
fn every_agent_saves_and_restores() {
    let Some(lab) = lab!() else { return };
    let [one, follower, client] = [11, 12, 13].map(|n| agent(&lab, "dc1", n).start());
    let far = agent(&lab, "dc2", 21).start();
    let far_client = agent(&lab, "dc2", 23).start();
    assert_eq!(far.run(&["join", "-wan", "127.0.0.11"]).code, Some(0));
    write(&one, "color", b"red");
    // The value is larger than any buffer on the way, so the snapshot has to be streamed.
    let large: Vec<u8> = (0..9_000_000_u64).map(|n| b'a' + (n * n % 9973 % 23) as u8).collect();
    write(&one, "large", &large);
    write(&far, "color", b"white");
    eventually("the datacenters know each other", SOON, || {
        far_client.get("/v1/kv/color?raw&dc=dc1").body == "red"
    });
    let whole = ("red".to_owned(), large.len());
    let file = lab.path("backup.snap");
    let name = file.to_str().unwrap();
    for (n, agent) in [&one, &follower, &client, &far_client].into_iter().enumerate() {
        let _ = fs::remove_file(&file);
        done(&agent.run(&["snapshot", "save", "-datacenter=dc1", name]), "Saved and verified");
        done(&quorate(&["snapshot", "inspect", name]), "Size");
        write(&one, "color", format!("blue{n}").as_bytes());
        done(&agent.run(&["snapshot", "restore", "-datacenter=dc1", name]), "Restored snapshot\n");
        assert_eq!(read(&one), whole, "{}", agent.name);
        done(&agent.run(&["snapshot", "save", "-stale", "-datacenter=dc1", name]), "Saved");
    }
    assert_eq!(read(&far).0, "white");

    // A truncated or damaged snapshot changes nothing, and the next restore still works.
    let good = fs::read(&file).unwrap();
    let mut bad = good.clone();
    bad[good.len() / 2] ^= 1;
    write(&one, "color", b"green");
    for (what, body) in
        [("damaged", &bad[..]), ("cut off", &good[..good.len() - 9]), ("text", b"x")]
    {
        for agent in [&one, &client, &far_client] {
            let (status, why) = put(agent, "/v1/snapshot?dc=dc1", body);
            assert_eq!(status, 400, "{what}: {why}");
            assert!(why.starts_with("invalid snapshot: "), "{what}: {why}");
        }
        assert_eq!(read(&one).0, "green", "{what}");
        fs::write(&file, body).unwrap();
        let told = quorate(&["snapshot", "inspect", name]);
        assert!(told.stderr.starts_with("Error verifying snapshot: "), "{}", told.stderr);
    }
    assert_eq!(put(&client, "/v1/snapshot", &good), (200, String::new()));
    assert_eq!(read(&one), whole);
}

#[test]
fn snapshots_of_every_release_are_restored() {
    let Some(lab) = lab!() else { return };
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/releases");
    for (n, name) in ["0.3.0-plain.snap", "0.3.0-acl.snap"].into_iter().enumerate() {
        let access =
            format!("-hcl=acl {{ enabled = true, tokens {{ initial_management = \"{TOKEN}\" }} }}");
        let spec = lab.agent(&format!("n{n}"), &format!("127.0.0.{}", 11 + n)).server();
        let agent = spec.arg(access).start();
        let file = releases.join(name);
        let token = format!("-token={TOKEN}");
        eventually("it is restored", SOON, || {
            agent.run(&["snapshot", "restore", &token, file.to_str().unwrap()]).code == Some(0)
        });
        assert_eq!(read(&agent), ("red".into(), 300_000), "{name}");
        let policies = agent.run(&["acl", "policy", "list", &token]).stdout;
        assert_eq!(policies.contains("readers"), n == 1, "{policies}");
    }
}

/// A server or a client of a cluster that issues its own certificates.
fn with_tls(lab: &Lab, key: &str, name: &str, ip: &str) -> Spec {
    let spec = lab.agent(name, ip).arg(format!("-encrypt={key}"));
    let spec = spec.arg("-hcl=verify_server_hostname = true");
    match name {
        "client" => spec.arg(
            r#"-hcl=auto_encrypt { tls = true } retry_interval = "1s"
               retry_join = ["127.0.0.11", "127.0.0.12"]"#,
        ),
        _ => spec.server().arg("-hcl=auto_encrypt { allow_tls = true } verify_incoming_rpc = true"),
    }
}

fn register(agent: &Agent, node: &str) {
    let body = format!(
        r#"{{"Node": "{node}", "Address": "192.0.2.9", "NodeMeta": {{"kind": "managed"}},
        "Service": {{"Service": "db", "Port": 5432}},
        "Check": {{"Name": "up", "ServiceID": "db", "Status": "passing"}}}}"#
    );
    assert_eq!(put(agent, "/v1/catalog/register", body.as_bytes()).0, 200);
}

#[test]
fn a_snapshot_restores_everything_onto_a_new_server() {
    let Some(lab) = lab!() else { return };
    let key = quorate(&["keygen"]).stdout.trim().to_owned();
    let mut old = with_tls(&lab, &key, "old", "127.0.0.11").start();
    let client = with_tls(&lab, &key, "client", "127.0.0.13").start();
    write(&client, "color", b"red");
    register(&old, "Managed-DB");
    done(&old.run(&["intention", "create", "-deny", "web", "db"]), "Created");
    let service_ca = |a: &Agent| a.get("/v1/agent/connect/ca/leaf/web").status == 200;
    eventually("there is a service CA", SOON, || service_ca(&old));
    let active = |a: &Agent| a.get("/v1/agent/connect/ca/roots").json()["ActiveRootID"].clone();
    let root = active(&old);
    let agent_cas = |a: &Agent| {
        let file = lab.agent(&a.name, "127.0.0.1").data().join("certificates.pem");
        let text = fs::read_to_string(file).unwrap_or_default();
        text.split("-----BEGIN CERTIFICATE-----").skip(2).map(|ca| ca[..200].to_owned()).collect()
    };
    let saved_cas: Vec<String> = agent_cas(&old);
    let file = lab.path("backup.snap");
    let name = file.to_str().unwrap();
    done(&client.run(&["snapshot", "save", name]), "Saved and verified");
    let listed = quorate(&["snapshot", "inspect", name]).stdout;
    let lines: Vec<_> =
        listed.lines().map(|l| l.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    let kinds = ["Keys", "Intentions", "Service CAs", "Agent CAs", "External nodes"];
    for kind in kinds.into_iter().chain(["External services", "External checks"]) {
        assert!(lines.contains(&format!("{kind} 1")), "{kind}: {listed}");
    }

    old.kill();
    let new = with_tls(&lab, &key, "new", "127.0.0.12").start();
    write(&new, "color", b"blue");
    register(&new, "later");
    eventually("it has a CA of its own", SOON, || agent_cas(&new).len() == 1);
    // Restore twice, to show that the second restore adds no further CA.
    for _ in 0..2 {
        done(&new.run(&["snapshot", "restore", name]), "Restored snapshot\n");
    }
    eventually("the old CA comes first", SOON, || agent_cas(&new).starts_with(&saved_cas));
    assert_eq!((agent_cas(&new).len(), active(&new)), (2, root));
    // The new server has another name and address than the old one, so tell the client to join it.
    done(&client.run(&["join", "127.0.0.12"]), "Successfully joined");
    eventually("the client reads", SOON, || client.get("/v1/kv/color?raw").body == "red");
    done(&new.run(&["intention", "create", "-deny", "shop", "db"]), "Created");
    for source in ["web", "shop"] {
        let path = format!("/v1/connect/intentions/check?source={source}&destination=db");
        client.says(&path, r#"{"Allowed":false}"#, SOON);
    }
    let found = new.get("/v1/health/service/db?passing").json();
    assert_eq!(found.as_array().map(Vec::len), Some(1), "{found}");
    let node = &found[0]["Node"];
    let check = &found[0]["Checks"][0];
    assert!(node["Node"] == "Managed-DB" && node["Meta"]["kind"] == "managed", "{found}");
    assert_eq!(check["Name"], "up");
}

/// A server that has lost its data creates a new agent CA, as it also does after restoring a
/// snapshot without one. The running client must come to trust that CA.
#[test]
fn a_client_gets_the_ca_of_a_server_that_has_lost_its_disk() {
    let Some(lab) = lab!() else { return };
    let key = quorate(&["keygen"]).stdout.trim().to_owned();
    let spec = with_tls(&lab, &key, "server", "127.0.0.11");
    let mut server = spec.start();
    let client = with_tls(&lab, &key, "client", "127.0.0.13").start();
    write(&client, "color", b"red");
    server.kill();
    fs::remove_dir_all(spec.data()).unwrap();
    let server = spec.start();
    write(&server, "color", b"blue");
    eventually("the client reads", SOON, || client.get("/v1/kv/color?raw").body == "blue");
}

#[test]
fn a_snapshot_can_be_saved_through_standard_output() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("one", "127.0.0.10").server().start();
    eventually("a leader", SOON, || agent.request("PUT", "/v1/kv/a").status == 200);
    let path = lab.path("backup.snap");
    let mut save = std::process::Command::new(crate::support::binary::path());
    save.args(["snapshot", "save", &format!("-http-addr={}", agent.http()), "/dev/fd/1"]);
    let saved = save.stdout(std::fs::File::create(&path).unwrap()).output().unwrap();
    assert!(saved.stderr.starts_with(b"Saved and verified"), "{saved:?}");
    let restored = agent.run(&["snapshot", "restore", path.to_str().unwrap()]);
    assert_eq!(restored.code, Some(0), "{restored:?}");
}

#[test]
fn a_delete_and_a_restore_that_are_too_large_for_one_step_reach_all_servers() {
    const BATCHES: usize = 170;
    let Some(lab) = lab!() else { return };
    let servers = [11, 12].map(|n| agent(&lab, "dc1", n).start());
    let leader = &servers[0];
    let all_have = |keys: usize| {
        let count = |agent: &Agent| agent.get("/v1/kv/?keys&stale").body.matches("tree/").count();
        eventually(&format!("{keys} keys"), SOON, || servers.iter().all(|s| count(s) == keys));
    };
    write(&servers[1], "color", b"red");
    for batch in 0..BATCHES {
        let set = |n| format!(r#"{{"KV": {{"Verb": "set", "Key": "tree/{batch}/{n}"}}}}"#);
        let body = format!("[{}]", Vec::from_iter((0..100).map(set)).join(","));
        eventually("a transaction", SOON, || put(leader, "/v1/txn", body.as_bytes()).0 == 200);
    }
    let file = lab.path("backup.snap");
    let name = file.to_str().unwrap();
    done(&leader.run(&["snapshot", "save", name]), "Saved");
    done(&leader.run(&["kv", "delete", "-recurse", "tree/"]), "Success");
    all_have(0);
    done(&leader.run(&["snapshot", "restore", name]), "Restored snapshot\n");
    all_have(100 * BATCHES);
    write(leader, "color", b"blue");
}

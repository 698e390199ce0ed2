//! Files of the data directory that are damaged, or cannot be written for a while.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use crate::support::{Agent, Lab, Spec, eventually, http, lab, quorate};

const SOON: Duration = Duration::from_secs(40);
const CHECK: &str = "/v1/connect/intentions/check?source=web&destination=db";
const DENIED: &str = r#"{"Allowed":false}"#;
const TOKEN: &str = "11111111-2222-3333-4444-555555555555";

fn text(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn has(path: &Path, part: &str) {
    eventually(&format!("{} has {part}", path.display()), SOON, || text(path).contains(part));
}

fn damage(path: &Path, from: &str, to: &str) {
    has(path, from);
    fs::write(path, text(path).replacen(from, to, 1)).unwrap();
}

fn put(agent: &Agent, path: &str, body: &str) -> u16 {
    http::request_with(agent.http(), "PUT", path, body.as_bytes()).unwrap().status
}

fn deny(server: &Agent, source: &str) {
    let words = ["intention", "create", "-deny", source, "db"];
    eventually("an intention", SOON, || server.run(&words).code == Some(0));
}

/// Starts a server and a client, and waits until the client has saved the intention that [`CHECK`]
/// tests.
fn cluster(lab: &Lab) -> (Agent, Spec, Agent) {
    let server = lab.agent("server", "127.0.0.11").server().start();
    let spec = lab.agent("client", "127.0.0.12").arg("-retry-join=127.0.0.11");
    let client = spec.start();
    deny(&server, "web");
    has(&spec.data().join("access.json"), r#""source":"web""#);
    (server, spec, client)
}

#[test]
fn an_agent_has_the_intentions_before_it_needs_them() {
    let Some(lab) = lab!() else { return };
    let (mut server, spec, mut client) = cluster(&lab);
    server.kill();
    assert_eq!(client.get(CHECK).body, DENIED);
    client.kill();
    assert_eq!(spec.start().get(CHECK).body, DENIED);
}

#[test]
fn damaged_intentions_are_fetched_again() {
    let Some(lab) = lab!() else { return };
    let (_server, spec, mut client) = cluster(&lab);
    let file = spec.data().join("access.json");
    for has_checksum in [true, false] {
        client.kill();
        damage(&file, r#""source":"web""#, r#""source":"wec""#);
        if !has_checksum {
            // Remove the checksum, because version 0.4.0 wrote the file without one.
            let saved = text(&file);
            fs::write(&file, format!("{}}}", saved.split_once(r#","checksum""#).unwrap().0))
                .unwrap();
        }
        client = spec.start();
        if has_checksum {
            client.line("the checksum is wrong (fetching them from the servers)", SOON);
        }
        client.says(CHECK, DENIED, SOON);
        has(&file, r#""source":"web""#);
    }
}

#[test]
fn a_write_that_has_failed_is_repeated() {
    let Some(lab) = lab!() else { return };
    let acl = format!(
        r#"-hcl=acl {{ enabled = true, enable_token_persistence = true,
        tokens {{ initial_management = "{TOKEN}", default = "{TOKEN}" }} }}"#
    );
    let spec = lab.agent("server", "127.0.0.11").server().arg(acl);
    let server = spec.start();
    deny(&server, "web");
    let [access, tokens] = ["access.json", "acl-tokens.json"].map(|name| spec.data().join(name));
    has(&access, r#""source":"web""#);
    let start = Instant::now();
    let obstacles = [&access, &tokens].map(|file| file.with_extension("json.tmp"));
    for obstacle in &obstacles {
        eventually("no file can be written", SOON, || fs::create_dir(obstacle).is_ok());
    }
    deny(&server, "shop");
    assert_eq!(put(&server, "/v1/agent/token/agent_recovery", r#"{"Token": "rescue"}"#), 500);
    server.line("access rules not saved", SOON);
    server.line("tokens not saved", SOON);
    obstacles.iter().for_each(|obstacle| fs::remove_dir(obstacle).unwrap());
    has(&access, r#""source":"shop""#);
    has(&tokens, r#""rescue","checksum""#);

    // Further failures are logged at most once a minute.
    eventually("no file can be written", SOON, || fs::create_dir(&obstacles[0]).is_ok());
    deny(&server, "mail");
    eventually("the write has failed", SOON, || text(&access).is_empty());
    fs::remove_dir(&obstacles[0]).unwrap();
    has(&access, r#""source":"mail""#);
    let warnings = server.process.lines_with("access rules not saved").len() as u64;
    assert!(warnings <= 1 + start.elapsed().as_secs() / 60, "{warnings} warnings");
}

#[test]
fn the_datacenter_is_saved_as_soon_as_that_is_possible() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("client", "127.0.0.12");
    let obstacle = spec.data().join("datacenter.tmp");
    fs::create_dir_all(&obstacle).unwrap();
    let client = spec.start();
    client.line("agent running!", SOON);
    let file = spec.data().join("datacenter");
    assert!(!file.exists());
    fs::remove_dir(obstacle).unwrap();
    eventually("the datacenter is saved", SOON, || file.exists());
}

#[test]
fn damaged_certificates_are_replaced() {
    let Some(lab) = lab!() else { return };
    let key = format!("-encrypt={}", quorate(&["keygen"]).stdout.trim());
    let issue = "-hcl=auto_encrypt { allow_tls = true } verify_incoming_rpc = true";
    let _server = lab.agent("server", "127.0.0.11").server().arg(&key).arg(issue).start();
    let spec = lab.agent("client", "127.0.0.12").arg("-retry-join=127.0.0.11").arg(&key);
    let spec = spec.arg("-hcl=auto_encrypt { tls = true }");
    let mut client = spec.start();
    let file = spec.data().join("certificates.pem");
    for is_running in [true, false] {
        has(&file, "CERTIFICATE-----\nMII");
        if !is_running {
            client.kill();
        }
        damage(&file, "CERTIFICATE-----\nMII", "CERTIFICATE-----\n!II");
        if !is_running {
            client = spec.start();
        }
        client.line("the checksum is wrong (getting new ones)", SOON);
        eventually("it is replaced", SOON, || !text(&file).contains('!'));
        eventually("a write", SOON, || put(&client, "/v1/kv/a", "") == 200);
    }
}

#[test]
fn the_log_says_what_to_do_about_files_that_nobody_else_has() {
    let Some(lab) = lab!() else { return };
    let key = "-encrypt=AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
    let spec = lab.agent("server", "127.0.0.11").server().arg(key);
    let mut agent = spec.start();
    assert_eq!(put(&agent, "/v1/agent/service/register", r#"{"Name": "web", "Port": 8080}"#), 200);
    agent.terminate();
    assert!(agent.process.wait(SOON).is_some());
    let dir = spec.data();
    damage(&dir.join("services.json"), ":8080", ":8081");
    damage(&dir.join("serf/local.keyring"), "AAAA", "AAAC");
    fs::create_dir(dir.join("raft")).unwrap();
    fs::write(dir.join("raft/peers.json"), "[]").unwrap();
    let agent = spec.start();
    agent.line("register them again", SOON);
    agent.line("copy the file from another agent", SOON);
    agent.line("raft/peers.json is not read", SOON);
    assert_eq!(agent.get("/v1/agent/service/web").status, 404);
    has(&dir.join("services.json.unreadable"), ":8081");
}

//! Tests of `reload`.

use std::{fs, process::Command, time::Duration};

use crate::support::{Lab, eventually, http, lab};

const SOON: Duration = Duration::from_secs(20);

fn write(lab: &Lab, json: &str) -> String {
    format!("-config-file={}", lab.write("reload.json", json).display())
}

#[test]
fn metadata_and_log_level_are_reloaded() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("agent-one", "127.0.0.10").server().start();
    let config = write(&lab, r#"{"node_meta": {"rack": "r1"}}"#);
    let two = lab.agent("agent-two", "127.0.0.11").arg("-join=127.0.0.10").arg(config).start();
    one.sees(&[("agent-one", "alive"), ("agent-two", "alive")], SOON);
    let list = |rack: &str| format!("/v1/catalog/nodes?node-meta=rack:{rack}");
    let count = |rack: &str| one.get(&list(rack)).json().as_array().map_or(0, Vec::len);
    assert_eq!(count("r1"), 1);

    write(&lab, r#"{"node_meta": {"rack": "r2"}, "domain": "elsewhere"}"#);
    let out = two.run(&["reload"]);
    assert_eq!((out.code, out.stdout.as_str()), (Some(0), "Configuration reload triggered\n"));
    assert_eq!(out.stderr, "Warning: restart required: domain\n");
    eventually("the new rack", SOON, || count("r2") == 1 && count("r1") == 0);
    two.line("restart required: domain", SOON);

    let reloads = || two.process.lines_with("Configuration reload triggered").len();
    write(&lab, r#"{"node_meta": {"rack": "r2"}, "log_level": "warn"}"#);
    assert_eq!(two.run(&["reload"]).code, Some(0));
    two.line("log_level changed: Warn", SOON);
    write(&lab, r#"{"node_meta": {"rack": "r2"}}"#);
    assert_eq!(two.run(&["reload"]).code, Some(0));
    two.line("log_level changed: Info", SOON);
    assert_eq!(reloads(), 2, "the third reload was logged at level warn:\n{}", two.tail());

    write(&lab, r#"{"node_meta": {"rack": "#);
    let out = two.run(&["reload"]);
    assert_eq!(out.code, Some(1), "{out:?}");
    assert!(out.stderr.starts_with("Error reloading: "), "{out:?}");
    assert_eq!(count("r2"), 1);
}

#[test]
fn an_agent_can_reload_changed_files_by_itself() {
    let Some(lab) = lab!() else { return };
    let config = write(&lab, r#"{"service": {"name": "web"}, "auto_reload_config": true}"#);
    let one = lab.agent("agent-one", "127.0.0.10").server().arg(config).start();
    let names = || one.get("/v1/agent/services").json().as_object().map(|all| all.len());
    assert_eq!(names(), Some(1));
    write(&lab, r#"{"services": [{"name": "web"}, {"name": "db"}], "auto_reload_config": true}"#);
    eventually("the new service", SOON, || names() == Some(2));
    write(&lab, "{");
    one.line("(the previous configuration stays in effect)", SOON);
    assert_eq!(names(), Some(2));
}

#[test]
fn a_reload_that_fails_changes_nothing() {
    let Some(lab) = lab!() else { return };
    let config = write(&lab, r#"{"service": {"name": "web"}, "node_meta": {"rack": "r1"}}"#);
    let one = lab.agent("agent-one", "127.0.0.10").server().arg(config).start();
    let check = r#"{"name": "disk", "args": ["true"], "interval": "1s"}"#;
    let many: Vec<String> = (0..16_500).map(|i| format!(r#"{{"name": "s{i}"}}"#)).collect();
    for (wrong, want) in [
        (format!(r#""check": {check}"#), "Scripts are disabled on this agent"),
        (r#""services": [{"name": "a"}, {"name": "a", "port": 1}]"#.into(), "has the same ID as"),
        (format!(r#""services": [{}]"#, many.join(",")), "16501 services and checks"),
    ] {
        let new = r#""node_meta": {"rack": "r2"}, "log_level": "warn", "service": {"name": "db"}"#;
        write(&lab, &format!("{{{new}, {wrong}}}"));
        let out = one.run(&["reload"]);
        // On a busy machine, the command can give up before the agent has read the large file.
        let is_slow = wrong.len() > many.len() && out.stderr.contains("no answer within");
        assert!(out.code == Some(1) && (out.stderr.contains(want) || is_slow), "{want}: {out:?}");
        one.line(want, SOON);
        one.line("(the previous configuration stays in effect)", SOON);
        let services = one.get("/v1/agent/services").json();
        assert_eq!(services.as_object().unwrap().keys().collect::<Vec<_>>(), ["web"], "{want}");
        let nodes = one.get("/v1/catalog/nodes").json();
        assert_eq!(nodes[0]["Meta"]["rack"], "r1", "{want}");
    }
    write(&lab, r#"{"service": {"name": "db"}}"#);
    assert_eq!(one.run(&["reload"]).code, Some(0));
    assert!(one.get("/v1/agent/services").json()["db"].is_object());
}

#[test]
fn a_reload_that_hangs_does_not_block_the_agent() {
    let Some(lab) = lab!() else { return };
    let config = write(&lab, "{}");
    let mut agent = lab.agent("agent-one", "127.0.0.10").arg(config).start();
    // Reading a pipe without a writer blocks, like a network disk that hangs.
    let path = lab.path("reload.json");
    fs::remove_file(&path).unwrap();
    assert!(Command::new("mkfifo").arg(&path).status().unwrap().success());
    agent.process.signal(rustix::process::Signal::HUP);
    agent.line("Configuration reload triggered", SOON);
    agent.sees(&[("agent-one", "alive")], SOON);
    agent.interrupt();
    assert_eq!(agent.process.wait(SOON), Some(0), "{}", agent.tail());
}

#[test]
fn a_start_that_fails_blames_only_the_wrong_check() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("agent-one", "127.0.0.10").arg(r#"-hcl=service { name = "web" }"#);
    let one = spec.start();
    let check = br#"{"Name": "saved", "ServiceID": "web", "TTL": "1h"}"#;
    let reply = http::request_with(one.http(), "PUT", "/v1/agent/check/register", check);
    assert_eq!(reply.unwrap().status, 200);
    drop(one);
    let wrong = r#"-hcl=check { name = "wrong" service_id = "none" ttl = "1h" }"#;
    let mut one = spec.arg(wrong).spawn();
    assert_eq!(one.process.wait(SOON), Some(1), "{}", one.tail());
    let count = |part: &str| one.process.lines_with(part).len();
    assert!(count("\"none\" does not exist") > 0 && count("not restored") == 0, "{}", one.tail());
}

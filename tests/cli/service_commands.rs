//! Tests of the commands `services`, `maint`, `watch`, `monitor` and `why`.

use std::{fs, path::Path, time::Duration};

use crate::support::{Agent, Process, binary, lab, until};

const SOON: Duration = Duration::from_secs(20);

/// Starts a command that runs until it is dropped.
fn start(a: &Agent, words: &[&str]) -> Process {
    let mut words = words.to_vec();
    let address = format!("-http-addr={}", a.http());
    words.insert(1, &address);
    Process::start(binary::path(), &words)
}

#[test]
fn services_are_registered_from_flags_and_files() {
    let Some(lab) = lab!() else { return };
    let a = lab.agent("agent-one", "127.0.0.11").server().start();
    let run = |words: &[&str], want: &str| {
        let out = a.run(words);
        assert_eq!((out.code, out.stdout.as_str()), (Some(0), want), "{words:?}: {}", out.stderr);
    };
    run(&["services", "register", "-name=web", "-port=80"], "Registered service: web\n");
    let file = lab.write("db.hcl", r#"service { name = "db", id = "db-1", check { ttl = "1h" } }"#);
    let file = file.to_str().expect("a path");
    run(&["services", "register", file], "Registered service: db\n");
    let services = a.get("/v1/agent/services").json();
    assert_eq!(
        (&services["web"]["Port"], &services["db-1"]["Service"]),
        (&80.into(), &"db".into())
    );
    assert_eq!(a.get("/v1/agent/checks").json()["service:db-1"]["Status"], "critical");

    run(
        &["maint", "-enable", "-service=web", "-reason=disk swap"],
        "Service maintenance is now enabled for \"web\"\n",
    );
    run(&["maint"], "Service:\n  ID:     web\n  Reason: disk swap\n\n");
    run(
        &["maint", "-disable", "-service=web"],
        "Service maintenance is now disabled for \"web\"\n",
    );
    run(&["maint"], "");

    run(&["services", "deregister", "-id=web"], "Deregistered service: web\n");
    run(&["services", "deregister", file], "Deregistered service: db-1\n");
    assert_eq!(a.get("/v1/agent/services").body, "{}");
    let out = a.run(&["services", "register", "-name=web", "-port=http"]);
    assert_eq!(out.code, Some(1));
    assert!(out.stderr.contains("'http' is not a port"), "{}", out.stderr);
}

/// The lines of a file, or none if it does not exist.
fn lines(file: &Path) -> Vec<String> {
    fs::read_to_string(file).unwrap_or_default().lines().map(String::from).collect()
}

#[test]
fn watch_runs_a_program_once_for_each_change() {
    let Some(lab) = lab!() else { return };
    let a = lab.agent("agent-one", "127.0.0.11").server().arg("-log-level=debug").start();
    let out = lab.path("out");
    // Each run of the handler appends one line to `out`: the new events in compact JSON.
    let handler = format!("cat >> {}", out.display());
    let _watch = start(&a, &["watch", "-type=event", "-name=deploy", "-shell=true", &handler]);
    let reaches = |count: usize| {
        until(&format!("{count} runs"), SOON, || match lines(&out).len() {
            n if n == count => Ok(()),
            n => Err(format!("{n} runs: {:?}", lines(&out))),
        });
    };
    a.line("/v1/event/list?name=deploy&index=0 from=127.", SOON);
    for (name, runs) in [("deploy", 1), ("other", 1), ("deploy", 2)] {
        assert_eq!(a.run(&["event", &format!("-name={name}")]).code, Some(0));
        reaches(runs);
    }
    let events = lines(&out).into_iter().map(|state| state.matches("\"deploy\"").count());
    assert_eq!(events.collect::<Vec<_>>(), [1, 1]);
}

#[test]
fn monitor_shows_more_than_the_agent_logs() {
    let Some(lab) = lab!() else { return };
    let mut a = lab.agent("agent-one", "127.0.0.11").server().arg("-log-level=err").start();
    let text = start(&a, &["monitor", "-log-level=info"]);
    let json = start(&a, &["monitor", "-log-json"]);
    // `monitor` prints nothing until the agent logs, so reload until both commands show a line.
    until("both are connected", SOON, || {
        let _ = a.put("/v1/agent/reload");
        let has = |p: &Process| !p.lines_with("reload").is_empty();
        if has(&text) && has(&json) { Ok(()) } else { Err(a.tail()) }
    });
    assert!(text.lines()[0].text.contains("[INFO]  agent: "), "{}", text.tail());
    assert!(json.lines()[0].text.contains(r#""@level":"info""#), "{}", json.tail());
    assert!(!a.tail().contains("[INFO]"), "{}", a.tail());
    let out = a.run(&["monitor", "-log-level=loud"]);
    assert!(out.stderr.contains("Unknown log level: loud"), "{}", out.stderr);
    // A connected `monitor` does not delay the agent's exit.
    a.terminate();
    text.line("The log has ended", SOON);
}

#[test]
fn why_names_the_check_or_the_agent_that_keeps_an_instance_out_of_dns() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("agent-one", "127.0.0.11").server().start();
    let mut two = lab.agent("agent-two", "127.0.0.12").arg("-retry-join=127.0.0.11").start();
    let says = |parts: &[&str]| {
        until("why explains it", SOON, || {
            let out = one.run(&["why", "web"]);
            let all = parts.iter().all(|part| out.stdout.contains(part));
            if all { Ok(()) } else { Err(out.stdout + &out.stderr) }
        });
    };
    assert!(one.run(&["why", "web"]).stderr.contains("No agent has a service 'web'"));
    let file = lab.write("web.json", r#"{"service": {"name": "web", "check": {"ttl": "1h"}}}"#);
    let file = file.to_str().expect("a path");
    assert_eq!(two.run(&["services", "register", file]).code, Some(0));
    says(&["web on agent-two (127.0.0.12:0): not in DNS", "check 'service:web' is critical for "]);
    two.put("/v1/agent/check/pass/service:web");
    says(&["web on agent-two (127.0.0.12:0): in DNS\n"]);
    two.kill();
    says(&["the node has failed for ", "noticed by agent-one"]);
}

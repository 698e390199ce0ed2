//! Tests of `quorate lock`, which runs a child program while it holds a lock, and of the sessions
//! behind locks.

use std::{fs, path::Path, process::Command, time::Duration};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::{
    Agent, Process, binary, eventually, http, lab, process::exists, require, until,
};

const SOON: Duration = Duration::from_secs(30);

/// Starts `quorate lock` on the KV prefix `job`, with the shell command `program` as its child.
fn lock(a: &Agent, flags: &[&str], program: &str) -> Process {
    let address = format!("-http-addr={}", a.http());
    let words = [&["lock", &address, "-verbose"], flags, &["job", program]].concat();
    Process::start(binary::path(), &words)
}

fn text(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

fn says(file: &Path, want: &str) {
    until(want, SOON, || match text(file) {
        text if text == want => Ok(()),
        text => Err(text),
    });
}

#[test]
fn programs_with_the_same_lock_run_one_after_the_other() {
    let Some(lab) = lab!() else { return };
    let a = lab.agent("agent-one", "127.0.0.11").server().start();
    for (flags, together) in [(&["-n=1"][..], 1), (&["-n=2"], 2)] {
        let out = lab.path(&format!("out-{together}"));
        let go = lab.path(&format!("go-{together}"));
        let program = format!(
            "echo begin >> {0}; until [ -e {1} ]; do sleep 0.02; done; echo end >> {0}",
            out.display(),
            go.display()
        );
        let mut holders: Vec<_> = (0..together).map(|_| lock(&a, flags, &program)).collect();
        says(&out, &"begin\n".repeat(together));
        // All slots of the lock are taken, so one more contender has to wait.
        holders.push(lock(&a, flags, &program));
        holders[together].line("Attempting lock acquisition", SOON);
        let late = lock(&a, &[flags, &["-try=100ms"]].concat(), "echo never").finish(SOON);
        assert_eq!(late.code, Some(1), "{}", late.stderr);
        assert!(late.stderr.contains("timeout during lock acquisition"), "{}", late.stderr);
        assert_eq!(text(&out), "begin\n".repeat(together));
        fs::write(&go, "").expect("a file");
        for mut holder in holders {
            assert_eq!(holder.wait(SOON), Some(0), "{}", holder.tail());
        }
        let lines = text(&out);
        assert_eq!(lines.matches("end").count(), together + 1, "{lines}");
        assert!(lines.starts_with(&format!("{}end\n", "begin\n".repeat(together))), "{lines}");
        assert_eq!(a.get("/v1/kv/job?keys").status, 404, "the keys were not deleted");
        assert_eq!(a.get("/v1/session/list").body, "[]");
    }
}

#[test]
fn a_program_stops_with_its_lock() {
    let Some(lab) = lab!() else { return };
    let a = lab.agent("agent-one", "127.0.0.11").server().start();
    let pid = lab.path("pid");
    // The child shell starts `sleep` in the background. `quorate lock` must stop that grandchild
    // too.
    let program = format!("sleep 100 & echo $! > {}; wait; echo never", pid.display());
    let started = || {
        let read = || text(&pid).trim().parse::<u32>().map_err(|e| e.to_string());
        until("the program runs", SOON, read).0
    };
    let stray_and_quit = [Signal::USR1, Signal::USR2, Signal::ALARM, Signal::QUIT];
    for (flag, signals) in
        [("-n=1", &[Signal::TERM][..]), ("-n=1", &stray_and_quit), ("-n=1", &[]), ("-n=2", &[])]
    {
        let mut holder = lock(&a, &[flag], &program);
        let child = started();
        let is_lost = signals.is_empty();
        assert!(exists(child));
        if is_lost {
            let sessions = a.get("/v1/session/list").json();
            let id = sessions[0]["ID"].as_str().expect("a session");
            a.put(&format!("/v1/session/destroy/{id}"));
            holder.line("Lock lost, killing child", SOON);
        }
        signals.iter().for_each(|signal| holder.signal(*signal));
        assert_eq!(holder.wait(SOON), Some(i32::from(is_lost)), "{}", holder.tail());
        assert!(!exists(child) && holder.lines_with("never").is_empty(), "{}", holder.tail());
        fs::remove_file(&pid).expect("a file");
    }
    // If `lock` itself gets SIGKILL, the kernel sends its child the parent-death signal.
    let address = format!("-http-addr={}", a.http());
    let program = format!("echo $$ > {}; exec sleep 100", pid.display());
    let mut holder = Process::start(binary::path(), &["lock", &address, "other", &program]);
    let child = started();
    holder.kill();
    eventually("the program has ended", SOON, || !exists(child));
}

#[test]
fn a_slot_is_given_away_only_after_its_program_has_stopped() {
    let Some(lab) = lab!() else { return };
    let a = lab.agent("agent-one", "127.0.0.11").server().start();
    let pid = lab.path("pid");
    let stubborn = format!("trap '' TERM; echo $$ > {}; exec sleep 100", pid.display());
    let _holder = lock(&a, &["-n=2"], &stubborn);
    let read = || text(&pid).trim().parse::<u32>().map_err(|e| e.to_string());
    let child = until("the program runs", SOON, read).0;
    let sessions = a.get("/v1/session/list").json();
    let other = lock(&a, &["-n=2"], "exec sleep 100");
    other.line("Starting handler", SOON);
    let next = lock(&a, &["-n=2"], "true");
    a.put(&format!("/v1/session/destroy/{}", sessions[0]["ID"].as_str().expect("a session")));
    next.line("Starting handler", SOON * 2);
    assert!(!exists(child));
}

#[test]
fn a_program_outlasts_a_restart_of_its_agent() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("agent-one", "127.0.0.11").server();
    let mut a = spec.start();
    let go = lab.path("go");
    let program = format!("until [ -e {} ]; do sleep 0.1; done", go.display());
    let mut holder = lock(&a, &[], &program);
    let address = format!("-http-addr={}", a.http());
    let words = ["lock", &address, "-verbose", "-monitor-retry=4", "other", &program];
    let impatient = Process::start(binary::path(), &words);
    holder.line("Starting handler", SOON);
    impatient.line("Starting handler", SOON);
    a.kill();
    impatient.line("Lock lost", SOON);
    // The program ends while the agent is still away, so the release has to wait, too.
    fs::write(&go, "").expect("a file");
    holder.line("Child terminated, releasing lock", SOON);
    let a = spec.start();
    assert_eq!(holder.wait(SOON), Some(0), "{}", holder.tail());
    assert_eq!(a.get("/v1/kv/job?keys").status, 404);
}

/// Simulates a firewall that has lost its state: it drops the packets of the client agent's
/// existing connections to the server, but lets new connections through.
#[test]
#[ignore = "needs namespaces, nft and ss"]
fn a_session_is_renewed_on_a_new_connection_before_the_dead_one_ends() {
    let Some(lab) = lab!(private) else { return };
    require(&["nft", "ss"]);
    let _server = lab.agent("server", "127.0.0.11").server().start();
    let client = lab.agent("client", "127.0.0.12").arg("-retry-join=127.0.0.11").start();
    let (session, _) = until("a session", SOON, || {
        let body = br#"{"TTL": "1h"}"#;
        let reply = http::request_with(client.http(), "PUT", "/v1/session/create", body).unwrap();
        if reply.status == 200 { Ok(reply.json()["ID"].clone()) } else { Err(reply.body) }
    });
    let ports = || -> Vec<String> {
        let filter = ["-tnH", "state", "established", "dst", "127.0.0.11:8300"];
        let listed = Command::new("ss").args(filter).output().unwrap().stdout;
        let listed = String::from_utf8_lossy(&listed);
        let sources = listed.split_whitespace().filter_map(|at| at.strip_prefix("127.0.0.12:"));
        sources.map(String::from).collect()
    };
    let dead = ports().join(",");
    let rules = format!(
        "add table ip t; add chain ip t c {{ type filter hook input priority 0; }}; \
         add rule ip t c tcp sport {{ {dead} }} drop; add rule ip t c tcp dport {{ {dead} }} drop"
    );
    assert!(Command::new("nft").arg(rules).status().unwrap().success());
    assert_eq!(client.put(&format!("/v1/session/renew/{}", session.as_str().unwrap())).status, 200);
    assert!(ports().iter().any(|port| dead.contains(port)), "it has waited for the kernel");
}

#[test]
fn a_transaction_is_fenced_by_the_lock_index() {
    let Some(lab) = lab!() else { return };
    let a = lab.agent("agent-one", "127.0.0.11").server().start();
    a.says("/v1/status/leader", "\"127.0.0.11:8300\"", SOON);
    let session = a.put("/v1/session/create").json()["ID"].take();
    let change = |verb: &str| {
        let path = format!("/v1/kv/leader?{verb}={}", session.as_str().unwrap());
        assert_eq!(a.put(&path).body, "true");
        a.get("/v1/kv/leader").json()[0]["LockIndex"].take()
    };
    let write = |index: &Value| {
        let check = json!({"Verb": "check-lock-index", "Key": "leader", "Index": index});
        let body = json!([{"KV": check}, {"KV": {"Verb": "set", "Key": "state"}}]).to_string();
        http::request_with(a.http(), "PUT", "/v1/txn", body.as_bytes()).unwrap().status
    };
    let first = change("acquire");
    assert_eq!(write(&first), 200);
    change("release");
    assert_eq!(write(&first), 409);
    let second = change("acquire");
    assert_eq!([write(&first), write(&second)], [409, 200]);
}

#[test]
fn a_session_outlasts_a_warning_and_a_restart_but_no_short_failure() {
    let Some(lab) = lab!() else { return };
    let start = || {
        let a = lab.agent("agent-one", "127.0.0.11").server().start();
        a.says("/v1/status/leader", "\"127.0.0.11:8300\"", SOON);
        a
    };
    let put = |a: &Agent, path: &str, body: Value| {
        let reply = http::request_with(a.http(), "PUT", path, body.to_string().as_bytes()).unwrap();
        assert_eq!(reply.status, 200, "{path}: {}", reply.body);
    };
    let register = |a: &Agent, name: &str| {
        put(a, "/v1/agent/check/register", json!({"Name": name, "TTL": "1h", "Status": "passing"}));
    };
    let a = start();
    for name in ["warn", "fail", "deregister"] {
        register(&a, name);
        put(&a, "/v1/session/create", json!({"Name": name, "NodeChecks": [name]}));
    }
    drop(a);
    let a = start();
    for name in ["warn", "fail", "deregister"] {
        assert_eq!(a.put(&format!("/v1/agent/check/{name}/{name}")).status, 200);
        register(&a, name);
        assert_eq!(a.put(&format!("/v1/agent/check/pass/{name}")).status, 200);
    }
    until("one session is left", SOON, || match a.get("/v1/session/list").json() {
        all if all[0]["Name"] == "warn" && all[1].is_null() => Ok(()),
        all => Err(all.to_string()),
    });
}

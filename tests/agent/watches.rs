//! Tests of `watches` in configuration files.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    path::Path,
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    enrollment::joining::Host,
    support::{Lab, Process, binary, eventually, lab, process::exists, quorate},
};

const SOON: Duration = Duration::from_secs(30);

fn write(lab: &Lab, watches: &Value) -> String {
    let text = json!({ "watches": watches }).to_string();
    format!("-config-file={}", lab.write("watches.json", &text).display())
}

#[test]
fn programs_run_after_each_change_and_not_after_a_reload() {
    let Some(lab) = lab!() else { return };
    // Each run of this watch handler appends a line to `file`.
    let program = |file: &str| {
        let file = lab.path(file).display().to_string();
        json!(["sh", "-c", "tr -d '\\n ' >> \"$0\"; echo >> \"$0\"", file])
    };
    let key = json!({ "type": "key", "key": "color", "args": program("key") });
    let config = write(&lab, &json!([key]));
    let one = lab.agent("agent-one", "127.0.0.10").server().arg(config).start();
    one.says("/v1/status/leader", "\"127.0.0.10:8300\"", SOON);
    let lines = |file: &str| {
        let text = fs::read_to_string(lab.path(file)).unwrap_or_default();
        text.lines().map(String::from).collect::<Vec<_>>()
    };
    eventually("a run without a key", SOON, || lines("key") == ["null"]);
    let addr = format!("-http-addr={}", one.http());
    assert_eq!(quorate(&["kv", "put", &addr, "color", "red"]).code, Some(0));
    eventually("a run for the new value", SOON, || lines("key").len() == 2);
    assert!(lines("key")[1].contains("\"Value\":\"cmVk\""), "{:?}", lines("key"));

    let service = json!({ "type": "service", "service": "web", "args": program("service") });
    write(&lab, &json!([service, key]));
    assert_eq!(one.run(&["reload"]).code, Some(0));
    eventually("a run of the new watch", SOON, || lines("service") == ["[]"]);
    assert_eq!(one.run(&["services", "register", "-name=web"]).code, Some(0));
    eventually("a run for the new service", SOON, || lines("service").len() == 2);
    assert_eq!(lines("key").len(), 2, "the reload did not change the key");
}

/// The payloads of the events that a handler has written to a file.
fn payloads(lab: &Lab, file: &str) -> Vec<String> {
    let text = fs::read_to_string(lab.path(file)).unwrap_or_default();
    let runs = serde_json::Deserializer::from_str(&text).into_iter::<Vec<Value>>();
    let text = |event: Value| {
        let payload = STANDARD.decode(event["Payload"].as_str().unwrap()).unwrap();
        String::from_utf8(payload).unwrap()
    };
    runs.flat_map(Result::unwrap_or_default).map(text).collect()
}

#[test]
fn each_event_comes_once_and_none_after_a_reload() {
    let Some(lab) = lab!() else { return };
    let watch = |file: &str| {
        let script = json!(["sh", "-c", "cat >> \"$0\"", lab.path(file)]);
        json!({ "type": "event", "name": "deploy", "args": script })
    };
    let config = write(&lab, &json!([watch("file")]));
    let one = lab.agent("agent-one", "127.0.0.10").arg(config).arg("-log-level=debug").start();
    let fire = |payload: &str| {
        assert_eq!(one.run(&["event", "-name=deploy", payload]).code, Some(0));
    };
    let has = |file: &str, want: &[&str]| {
        eventually(&format!("{want:?} in {file}"), SOON, || payloads(&lab, file) == want);
    };
    fire("v1");
    has("file", &["v1"]);
    let program = format!("cat >> {}", lab.path("command").display());
    let http = format!("-http-addr={}", one.http());
    let words = ["watch", &http, "-type=event", "-name=deploy", &program];
    let mut command = Process::start(binary::path(), &words);
    one.line("/v1/event/list?name=deploy&index=0 from=127.", SOON);
    write(&lab, &json!([watch("file"), watch("new")]));
    assert_eq!(one.run(&["reload"]).code, Some(0));
    fire("v2");
    fire("v3");
    has("file", &["v1", "v2", "v3"]);
    has("command", &["v2", "v3"]);
    has("new", &["v2", "v3"]);
    command.kill();
}

#[test]
fn a_handler_ends_with_its_command() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("agent-one", "127.0.0.10").start();
    let file = lab.path("pids");
    // Record the PIDs of the shell and of its child, because both must end with the command.
    let script = format!("sleep 1000 & echo $$ $! > {}; wait", file.display());
    let http = format!("-http-addr={}", one.http());
    let mut command = Process::start(binary::path(), &["watch", &http, "-type=nodes", &script]);
    let pids = || {
        let text = fs::read_to_string(&file).unwrap_or_default();
        text.split_whitespace().map(|pid| pid.parse().unwrap()).collect::<Vec<u32>>()
    };
    eventually("the handler runs", SOON, || pids().len() == 2);
    command.signal(Signal::TERM);
    assert_eq!(command.wait(SOON), Some(0));
    eventually("the handler has ended", SOON, || !pids().into_iter().any(exists));
}

#[test]
fn with_nohup_a_watch_goes_on_without_its_terminal() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("agent-one", "127.0.0.10").server().start();
    let file = lab.path("runs");
    let http = format!("-http-addr={}", one.http());
    let put = |value: &str| quorate(&["kv", "put", &http, "a", value]).code == Some(0);
    eventually("a key", SOON, || put("1"));
    let script = format!("echo >> {}", file.display());
    let program = binary::path().display().to_string();
    let words = [&program, "watch", &http, "-type=key", "-key=a", &script];
    let mut command = Process::start(Path::new("nohup"), &words);
    let runs = || fs::read_to_string(&file).unwrap_or_default().len();
    eventually("the first run", SOON, || runs() == 1);
    command.signal(Signal::HUP);
    assert!(put("2"));
    eventually("another run", SOON, || runs() == 2);
    command.kill();
}

#[test]
fn requests_carry_the_state_and_failures_are_logged() {
    let Some(lab) = lab!() else { return };
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/hook", server.local_addr().unwrap());
    let config = write(
        &lab,
        &json!([
            { "type": "nodes", "handler_type": "http", "http_handler_config": { "path": url } },
            { "type": "nodes", "args": ["sh", "-c", "echo no luck; exit 3"] },
            { "type": "nodes", "handler": "no-such-program" },
        ]),
    );
    let one = lab.agent("agent-one", "127.0.0.10").arg(config).start();
    let mut request = BufReader::new(server.accept().unwrap().0);
    let mut head = String::new();
    let mut length = 0;
    while !head.ends_with("\r\n\r\n") {
        let start = head.len();
        request.read_line(&mut head).unwrap();
        if let Some((name, value)) = head[start..].split_once(": ")
            && name.eq_ignore_ascii_case("content-length")
        {
            length = value.trim().parse().unwrap();
        }
    }
    let mut body = vec![0; length];
    request.read_exact(&mut body).unwrap();
    request.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").unwrap();
    assert!(head.starts_with("POST /hook HTTP/1.1\r\n"), "{head}");
    assert!(head.to_ascii_lowercase().contains("\r\nx-consul-index: "), "{head}");
    let nodes: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(nodes[0]["Node"], "agent-one");
    one.line("watch handler done: http://", SOON);
    one.line("exit status 3: no luck", SOON);
    one.line("watch handler failed: no-such-program: exit status 127", SOON);
}

#[test]
fn a_handler_finishes_its_work_when_the_agent_stops() {
    let Some(lab) = lab!() else { return };
    let begun = lab.path("begun");
    let done = lab.path("done");
    // The handler keeps running until the agent exits or the test creates the `.stop` file.
    let script = "touch \"$0\"; while kill -0 $PPID && [ ! -e \"$0.stop\" ]; do sleep .01; done; \
                  touch \"$1\"";
    let config =
        write(&lab, &json!([{ "type": "nodes", "args": ["sh", "-c", script, begun, done] }]));
    let mut one = lab.agent("agent-one", "127.0.0.10").arg(config).start();
    eventually("the handler runs", SOON, || begun.exists());
    one.terminate();
    one.line("cause=Terminate", SOON);
    fs::write(begun.with_extension("stop"), "").unwrap();
    eventually("the handler has finished", SOON, || done.exists());
}

#[test]
fn without_a_token_a_watch_sees_what_dns_sees_or_warns() {
    let Some(lab) = lab!() else { return };
    let host = Host::new(&lab, "s1", 11);
    let agent = host.set_up("init");
    host.ok("services register -name=db -port=5432");
    host.ok("kv put secret/a b");
    let program = |file: &str| json!(["sh", "-c", "cat > \"$0\"", lab.path(file)]);
    let watches = json!({ "watches": [
        { "type": "service", "service": "db", "args": program("service") },
        { "type": "keyprefix", "prefix": "secret/", "args": program("keys") },
    ]});
    fs::write(host.file("watches.json"), watches.to_string()).unwrap();
    host.ok("reload");
    let has = |file: &str, part| fs::read_to_string(lab.path(file)).is_ok_and(|s| s.contains(part));
    eventually("both handlers run", SOON, || has("service", "5432") && has("keys", "null"));
    agent.line("gets only some or none of /v1/kv/secret", SOON);
    assert_eq!(agent.process.lines_with("watch result filtered by ACLs").len(), 1);
}

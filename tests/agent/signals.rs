//! Tests of signals, and of the log lines that tools read.

use std::{os::unix::net::UnixDatagram, path::Path, sync::mpsc, thread, time::Duration};

use crate::support::{Agent, Lab, Spec, binary, lab, process::Process};

const SOON: Duration = Duration::from_secs(20);
/// How long systemd waits for a unit to start or stop.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(90);

/// Starts `agent-one` as an observer, and `agent-two` with the given configuration.
fn pair(lab: &Lab, configure: impl FnOnce(Spec) -> Spec) -> (Agent, Agent) {
    let one = lab.agent("agent-one", "127.0.0.10").server().start();
    let two = configure(lab.agent("agent-two", "127.0.0.11").arg("-join=127.0.0.10")).start();
    one.sees(&[("agent-one", "alive"), ("agent-two", "alive")], SOON);
    two.sees(&[("agent-one", "alive"), ("agent-two", "alive")], SOON);
    (one, two)
}

fn with_file(lab: &Lab, spec: Spec, json: &str) -> Spec {
    let file = lab.write("signals.json", json);
    spec.arg(format!("-config-file={}", file.display()))
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Interrupt,
    Terminate,
}

/// Starts two agents, and sends `signal` to the second. Returns the member status that the first
/// agent then shows for it ("left" or "failed"), and its exit code.
fn after(
    lab: &Lab,
    configure: impl FnOnce(Spec) -> Spec,
    signal: Kind,
) -> (&'static str, Option<i32>) {
    let (one, mut two) = pair(lab, configure);
    match signal {
        Kind::Interrupt => two.interrupt(),
        Kind::Terminate => two.terminate(),
    }
    let code = two.process.wait(SOON);
    let wanted = if code == Some(0) { "left" } else { "failed" };
    one.sees(&[("agent-one", "alive"), ("agent-two", wanted)], SOON);
    let line = format!("member {wanted}: agent-two");
    one.line(&line, SOON);
    let other = if wanted == "left" { "failed" } else { "left" };
    let wrong = one.process.lines_with(&format!("member {other}: agent-two"));
    assert!(wrong.is_empty(), "{signal:?}:\n{}", one.tail());
    (wanted, code)
}

fn second_server(spec: Spec) -> Spec {
    spec.arg("-server")
}

#[test]
fn sigusr1_logs_the_metrics_and_sigusr2_does_nothing() {
    let Some(lab) = lab!() else { return };
    let (one, mut two) = pair(&lab, |s| s);
    two.process.signal(rustix::process::Signal::USR2);
    two.process.signal(rustix::process::Signal::USR1);
    let line = two.line("agent: metrics: ", SOON);
    assert!(line.text.contains(" streams="), "{}", line.text);
    one.sees(&[("agent-one", "alive"), ("agent-two", "alive")], SOON);
}

#[test]
fn a_client_leaves_on_sigterm() {
    let Some(lab) = lab!() else { return };
    assert_eq!(after(&lab, |s| s, Kind::Terminate), ("left", Some(0)));
}

#[test]
fn a_client_leaves_on_ctrl_c() {
    let Some(lab) = lab!() else { return };
    assert_eq!(after(&lab, |s| s, Kind::Interrupt), ("left", Some(0)));
}

#[test]
fn a_server_does_not_leave_on_ctrl_c() {
    let Some(lab) = lab!() else { return };
    assert_eq!(after(&lab, second_server, Kind::Interrupt), ("failed", Some(1)));
}

#[test]
fn a_server_does_not_leave_on_sigterm() {
    let Some(lab) = lab!() else { return };
    assert_eq!(after(&lab, second_server, Kind::Terminate), ("failed", Some(1)));
}

#[test]
fn a_server_leaves_on_sigterm_if_configured() {
    let Some(lab) = lab!() else { return };
    let configure = |s| with_file(&lab, second_server(s), r#"{"leave_on_terminate": true}"#);
    assert_eq!(after(&lab, configure, Kind::Terminate), ("left", Some(0)));
}

#[test]
fn a_server_leaves_on_ctrl_c_if_configured() {
    let Some(lab) = lab!() else { return };
    let configure = |s| with_file(&lab, second_server(s), r#"{"skip_leave_on_interrupt": false}"#);
    assert_eq!(after(&lab, configure, Kind::Interrupt), ("left", Some(0)));
}

#[test]
fn a_client_does_not_leave_if_configured() {
    let Some(lab) = lab!() else { return };
    let configure =
        |s| with_file(&lab, s, r#"{"leave_on_terminate": false, "skip_leave_on_interrupt": true}"#);
    assert_eq!(after(&lab, configure, Kind::Terminate), ("failed", Some(1)));
}

/// `migrate cleanup` removes this setting, and only reloads.
#[test]
fn a_reload_applies_leave_on_terminate() {
    let Some(lab) = lab!() else { return };
    let (one, mut two) = pair(&lab, |s| with_file(&lab, s, r#"{"leave_on_terminate": false}"#));
    lab.write("signals.json", "{}");
    assert_eq!(two.run(&["reload"]).stderr, "");
    let found = two.run(&["doctor"]).stdout;
    assert!(found.contains("Examined") && !found.contains("restart-required"), "{found}");
    two.terminate();
    one.line("member left: agent-two", SOON);
}

#[test]
fn a_second_signal_exits_at_once() {
    let Some(lab) = lab!() else { return };
    let (mut one, mut two) = pair(&lab, |s| s);
    // The other agent is paused and cannot confirm the leave, which therefore takes long.
    one.process.signal(rustix::process::Signal::STOP);
    two.interrupt();
    two.line("leaving", SOON);
    two.interrupt();
    let code = two.process.wait(SOON);
    one.process.signal(rustix::process::Signal::CONT);
    // On a busy machine, the leave may be complete before the second signal arrives.
    let in_time = two.process.lines_with("left the cluster").is_empty();
    if in_time {
        assert_eq!(code, Some(1), "{}", two.tail());
        assert!(
            !two.process.lines_with("before the leave was complete").is_empty(),
            "{}",
            two.tail()
        );
    } else {
        assert_eq!(code, Some(0), "{}", two.tail());
    }
}

#[test]
fn every_change_of_a_member_is_logged_once() {
    let Some(lab) = lab!() else { return };
    let quick = |s| with_file(&lab, s, r#"{"reconnect_timeout": "3s"}"#);
    let one = quick(lab.agent("agent-one", "127.0.0.10").server()).start();
    one.line("[INFO]  agent: member alive: agent-one 127.0.0.10:8301", SOON);
    let mut two = lab.agent("agent-two", "127.0.0.11").arg("-join=127.0.0.10").start();
    one.line("[INFO]  agent: member alive: agent-two 127.0.0.11:8301", SOON);
    // Until the answer to its join has arrived, an agent knows nobody to tell that it leaves.
    two.line("[INFO]  agent: member alive: agent-one 127.0.0.10:8301", SOON);

    two.interrupt();
    one.line("[INFO]  agent: member left: agent-two", SOON);
    assert_eq!(two.process.wait(SOON), Some(0));
    two.line("[INFO]  agent: member left: agent-two", SOON);

    let mut three = lab.agent("agent-three", "127.0.0.12").arg("-join=127.0.0.10").start();
    one.line("[INFO]  agent: member alive: agent-three 127.0.0.12:8301", SOON);
    // Pause the agent before killing it, to get a "suspected" line. A killed agent's port refuses
    // connections, so it could be marked as failed without being suspected first.
    three.process.signal(rustix::process::Signal::STOP);
    let suspected = one.line("[INFO]  agent: member suspected: agent-three", SOON);
    three.kill();
    let failed = one.line("[INFO]  agent: member failed: agent-three", SOON);
    assert!(suspected.at <= failed.at);
    let reaped = one.line("[INFO]  agent: member reaped: agent-three", 3 * SOON);
    assert!(failed.at < reaped.at);
    one.sees(&[("agent-one", "alive"), ("agent-two", "left")], SOON);

    assert_eq!(one.run(&["force-leave", "-prune", "agent-two"]).code, Some(0));
    one.line("[INFO]  agent: member reaped: agent-two", SOON);
    one.sees(&[("agent-one", "alive")], SOON);
    let count = |what: &str| {
        let lines = one.process.lines();
        lines.iter().filter(|l| l.text.ends_with(&format!("agent: member {what}"))).count()
    };
    for what in [
        "alive: agent-one 127.0.0.10:8301",
        "alive: agent-two 127.0.0.11:8301",
        "left: agent-two",
        "reaped: agent-two",
        "alive: agent-three 127.0.0.12:8301",
        "suspected: agent-three",
        "failed: agent-three",
        "reaped: agent-three",
    ] {
        assert_eq!(count(what), 1, "{what}:\n{}", one.tail());
    }
}

#[test]
fn log_files_and_json_have_the_same_lines() {
    let Some(lab) = lab!() else { return };
    let path = lab.path("agent.log");
    let one = lab.agent("agent-one", "127.0.0.10").arg("-log-json");
    let mut one = one.arg(format!("-log-file={}", path.display())).start();
    one.line("member alive: agent-one 127.0.0.10:8301", SOON);
    one.interrupt();
    assert_eq!(one.process.wait(SOON), Some(0));
    let text = std::fs::read_to_string(&path).expect("the log file");
    for line in text.lines() {
        let json: serde_json::Value = serde_json::from_str(line).expect("an object per line");
        assert!(json["@message"].is_string() && json["@module"] == "agent", "{line}");
        assert!(["info", "warn"].map(Into::into).contains(&json["@level"]), "{line}");
        assert!(json["@timestamp"].as_str().is_some_and(|t| t.ends_with('Z')), "{line}");
    }
    assert!(text.contains("member alive: agent-one 127.0.0.10:8301"), "{text}");
    assert!(text.contains(r#""node":"agent-one","addr":"127.0.0.10:8301""#), "{text}");
    assert!(text.contains("member left: agent-one"), "{text}");
}

/// Mimics systemd's end of `socket`, and returns a function that waits for the next message. That
/// function skips the `STATUS` messages, which the agent sends only if its start is slow.
///
/// A thread reads the socket all the time, as systemd does. Otherwise, the agent would block once
/// ten messages are queued.
fn messages(socket: UnixDatagram) -> impl Fn() -> String {
    let (sender, received) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = [0; 256];
        while let Ok(n) = socket.recv(&mut buffer) {
            let text = String::from_utf8_lossy(&buffer[..n]).into_owned();
            if !text.starts_with("STATUS=") && sender.send(text).is_err() {
                break;
            }
        }
    });
    move || received.recv_timeout(NOTIFY_TIMEOUT).expect("a message for systemd")
}

/// Mimics a unit with `Type=notify`. Without `READY=1`, systemd stops the agent after 90 s.
#[test]
fn systemd_hears_that_the_agent_is_ready_reloads_and_stops() {
    let Some(lab) = lab!() else { return };
    let path = lab.path("notify");
    let message = messages(UnixDatagram::bind(&path).unwrap());
    let next = || message().lines().next().unwrap_or_default().to_owned();
    let words = [
        format!("NOTIFY_SOCKET={}", path.display()),
        binary::path().display().to_string(),
        "agent".to_owned(),
        "-dev".to_owned(),
        "-until-stdin-ends".to_owned(),
    ];
    let process = Process::start(Path::new("env"), &words);
    let mut agent = Agent { name: "agent-one".to_owned(), ip: [127, 0, 0, 1].into(), process };
    assert_eq!(next(), "READY=1");
    assert_eq!(agent.put("/v1/agent/reload").status, 200);
    assert_eq!((next(), next()), ("RELOADING=1".to_owned(), "READY=1".to_owned()));
    agent.interrupt();
    assert_eq!(next(), "STOPPING=1");
    agent.process.wait(SOON);
}

/// Units that start after the agent may look up a name only once.
#[test]
fn systemd_waits_while_a_new_agent_looks_for_its_cluster() {
    let Some(lab) = lab!() else { return };
    let path = lab.path("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    let is_ready = || {
        let mut buffer = [0; 256];
        let n = socket.recv(&mut buffer).expect("a message for systemd");
        &buffer[..n] == b"READY=1\n"
    };
    let words = [
        format!("NOTIFY_SOCKET={}", path.display()),
        binary::path().display().to_string(),
        "agent".to_owned(),
        format!("-data-dir={}", lab.path("data").display()),
        "-bind=127.0.0.11".to_owned(),
        "-retry-join=127.0.0.10".to_owned(),
        "-until-stdin-ends".to_owned(),
    ];
    let _process = Process::start(Path::new("env"), &words);
    assert!(!is_ready());
    assert!(
        std::iter::repeat_with(is_ready).take(60).any(|is_ready| is_ready),
        "it waits for ever"
    );
}

/// Older versions of systemd use a socket without a path.
#[cfg(target_os = "linux")]
#[test]
fn systemd_can_listen_in_the_abstract_namespace() {
    use std::os::{linux::net::SocketAddrExt as _, unix::net::SocketAddr};

    let Some(_lab) = lab!() else { return };
    let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name("quorate").unwrap());
    let next = messages(socket.expect("a socket"));
    let words = ["NOTIFY_SOCKET=@quorate".to_owned(), binary::path().display().to_string()];
    let flags = ["agent", "-dev", "-until-stdin-ends"].map(String::from);
    let _process = Process::start(Path::new("env"), &[&words[..], &flags[..]].concat());
    assert_eq!(next(), "READY=1\n");
}

/// Mimics a unit with `WatchdogSec`, in which systemd expects regular keep-alive messages.
#[test]
fn systemd_hears_that_the_agent_works_and_leaves_by_command() {
    let Some(lab) = lab!() else { return };
    let path = lab.path("notify");
    let next = messages(UnixDatagram::bind(&path).unwrap());
    let next_state = || std::iter::repeat_with(&next).find(|text| text != "WATCHDOG=1\n");
    let words = [
        format!("NOTIFY_SOCKET={}", path.display()),
        "WATCHDOG_USEC=200000".to_owned(),
        binary::path().display().to_string(),
        "agent".to_owned(),
        "-dev".to_owned(),
        "-until-stdin-ends".to_owned(),
    ];
    let process = Process::start(Path::new("env"), &words);
    let mut agent = Agent { name: "agent-one".to_owned(), ip: [127, 0, 0, 1].into(), process };
    assert_eq!(next_state().as_deref(), Some("READY=1\n"));
    for _ in 0..3 {
        assert_eq!(next(), "WATCHDOG=1\n");
    }
    assert_eq!(agent.run(&["leave"]).code, Some(0));
    assert_eq!(next_state().as_deref(), Some("STOPPING=1\n"));
    assert_eq!(agent.process.wait(SOON), Some(0), "{}", agent.tail());
}

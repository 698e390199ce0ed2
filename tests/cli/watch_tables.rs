//! Tests of the `-watch` flag, with which a command updates its table whenever the cluster changes.
//! The output goes to a terminal or to a pipe.

use std::{
    fs::File,
    io::Read as _,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    time::Duration,
};

use rustix::{
    process::{Pid, Signal, kill_process},
    termios::{LocalModes, tcgetattr},
};

use crate::support::{
    Agent, Process, binary, eventually, lab,
    terminal::{self, resize},
    until,
};

const SOON: Duration = Duration::from_secs(30);

/// A running `quorate` command that writes to its own pseudo-terminal.
struct Terminal {
    child: Child,
    terminal: File,
    output: Arc<Mutex<Vec<u8>>>,
}

impl Terminal {
    fn run(agent: &Agent, words: &[&str], size: (u16, u16)) -> Self {
        let (terminal, inside) = terminal::open(size);
        let child = Command::new(binary::path())
            .args(words)
            .arg(format!("-http-addr={}", agent.http()))
            .env("TERM", "xterm")
            .stdin(Stdio::null())
            .stdout(inside)
            .spawn()
            .expect("the command");
        let output = Arc::new(Mutex::new(Vec::new()));
        let mut reader = terminal.try_clone().expect("a reader");
        let all = Arc::clone(&output);
        std::thread::spawn(move || {
            let mut part = [0; 4096];
            while let Ok(size @ 1..) = reader.read(&mut part) {
                all.lock().unwrap().extend(&part[..size]);
            }
        });
        Self { child, terminal, output }
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.output.lock().unwrap()).into_owned()
    }

    /// Waits until the screen has `count` lines and shows each of `parts`.
    fn shows(&self, count: usize, parts: &[&str]) {
        until(&format!("{count} lines with {parts:?}"), SOON, || {
            let text = self.text();
            let frame = text.rsplit("\x1b[H").next().unwrap_or_default().replace("\x1b[K", "");
            let lines: Vec<_> = frame.split("\r\n").collect();
            let has = |part: &&str| lines.iter().any(|line| line.contains(*part));
            if lines.len() == count && parts.iter().all(has) { Ok(()) } else { Err(frame) }
        });
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("a running command");
    }

    fn echoes(&self) -> bool {
        tcgetattr(&self.terminal).expect("modes").local_modes.contains(LocalModes::ECHO)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn a_terminal_shows_what_has_changed() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("one", "127.0.0.10").arg("-server").arg("-bootstrap");
    let mut one = spec.start();
    let mut two = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10").start();
    let _three = lab.agent("three", "127.0.0.12").arg("-retry-join=127.0.0.10").start();
    one.sees(&[("one", "alive"), ("two", "alive"), ("three", "alive")], SOON);
    assert_eq!(two.run(&["services", "register", "-name=web", "-port=80"]).code, Some(0));

    let mut members = Terminal::run(&one, &["members", "-watch"], (120, 20));
    let services = Terminal::run(&one, &["catalog", "services", "-watch"], (120, 20));
    members.shows(5, &["As of", "Changed  Node", "two    127.0.0.11:8301  alive   client"]);
    services.shows(4, &["web      1          1        0        0"]);
    assert!(!members.echoes(), "keys would appear in the table");

    two.kill();
    members.shows(5, &["failed (was alive)"]);
    services.shows(4, &["1          0 (was 1)  0        1 (was 0)"]);

    // A terminal with four lines has room for only one member, and must show the one with a
    // problem.
    resize(&members.terminal, (24, 4));
    members.signal(Signal::WINCH);
    members.shows(4, &["  two", "... and 2 more"]);

    // While the agent is down, the command keeps showing the last table, with a warning.
    one.kill();
    services.shows(4, &["NO ANSWER SINCE", "connection refused", "0 (was 1)"]);
    let one = spec.start();
    services.shows(4, &["As of", "0 (was 1)"]);
    assert_eq!(one.run(&["services", "register", "-name=db", "-port=1"]).code, Some(0));
    services.shows(5, &["db (new)"]);

    members.signal(Signal::INT);
    let mut code = None;
    eventually("the end", SOON, || {
        code = members.child.try_wait().expect("a status");
        code.is_some()
    });
    assert_eq!(code.and_then(|status| status.code()), Some(0));
    eventually("the old screen", SOON, || members.text().ends_with("\x1b[?25h\x1b[?1049l"));
    assert!(members.echoes());
}

#[test]
fn a_pipe_gets_a_table_after_each_change() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").start();
    let address = format!("-http-addr={}", one.http());
    let words = ["members", "-watch", "-status=alive", &address];
    let watch = Process::start(binary::path(), &words);
    watch.line("one", SOON);
    let mut two = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10").start();
    watch.line("two", SOON);
    two.kill();
    let names = || {
        let lines = watch.lines().into_iter();
        lines.map(|l| l.text.split(' ').next().unwrap_or_default().to_owned()).collect::<Vec<_>>()
    };
    let wanted = ["Node", "one", "", "Node", "one", "two", "", "Node", "one"];
    eventually("three tables", SOON, || names() == wanted);

    // If no agent answers the first request, the command fails instead of waiting.
    let out = Process::start(binary::path(), &["members", "-watch", "-http-addr=127.0.0.99:1"]);
    let out = out.finish(SOON);
    assert!(out.code == Some(1) && out.stderr.contains("connection refused"), "{out:?}");
}

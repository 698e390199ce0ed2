//! Tests of the destinations of the log and the metrics.

use std::{
    net::{SocketAddr, UdpSocket},
    os::unix::net::UnixDatagram,
    process::{Command, Stdio},
    time::Duration,
};

use crate::support::{binary, eventually, http, lab};

const SOON: Duration = Duration::from_secs(20);

/// Replaces `/dev` by a directory that only this test sees, with the devices that programs need.
const OWN_DEV: &str = "set -e
    mkdir dev
    mount -t tmpfs tmpfs dev
    for device in null zero full random urandom; do
        touch dev/$device
        mount --bind /dev/$device dev/$device
    done
    mount --rbind dev /dev";

#[test]
#[ignore = "needs namespaces"]
fn lines_go_to_syslog_and_to_files_that_are_rotated() {
    let Some(lab) = lab!(private) else { return };
    let dev = Command::new("sh").args(["-c", OWN_DEV]).current_dir(lab.path("")).status();
    assert!(dev.expect("a shell").success());
    let logs = lab.path("new/logs");
    let agent = lab
        .agent("agent-one", "127.0.0.10")
        .arg("-syslog")
        .arg("-hcl=syslog_facility = \"LOCAL5\"")
        .arg(format!("-log-file={}/", logs.display()))
        .arg("-log-rotate-bytes=100")
        .arg("-log-rotate-max-files=2");
    let mut agent = agent.start();
    agent.line("syslog is not available", SOON);

    // Play a syslog daemon that starts after the agent. The agent must still connect to it.
    let daemon = UnixDatagram::bind("/dev/log").unwrap();
    daemon.set_read_timeout(Some(SOON)).unwrap();
    assert_eq!(agent.run(&["reload"]).code, Some(0));
    let mut buffer = [0; 1024];
    let tag = format!(" quorate[{}]: agent: ", agent.process.pid());
    loop {
        let n = daemon.recv(&mut buffer).expect("a line for syslog");
        let line = String::from_utf8_lossy(&buffer[..n]);
        // The syslog priority is 8 times the facility (21 for LOCAL5), plus the severity (5 for
        // notice, 4 for warning).
        assert!(line.starts_with("<173>") || line.starts_with("<172>"), "{line}");
        assert!(line.contains(&tag), "{line}");
        if line.ends_with("Configuration reload triggered") {
            break;
        }
    }
    agent.interrupt();
    assert_eq!(agent.process.wait(SOON), Some(0), "{}", agent.tail());
    let mut names: Vec<_> = std::fs::read_dir(&logs)
        .expect("the directory of the log")
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    assert_eq!(names.len(), 3, "{names:?}");
    assert!(names[0].starts_with("quorate-1") && names[2] == "quorate.log", "{names:?}");
}

/// The agent's output pipe fills up, as it does under a supervisor that hangs.
#[test]
fn the_agent_works_while_nobody_reads_its_output() {
    let Some(_lab) = lab!() else { return };
    // The invalid provider makes each reload log a warning of 1 KiB. The stdout pipe holds 64 KiB,
    // so 100 reloads fill it.
    let warning = format!("-retry-join=provider={}", "x".repeat(1024));
    let mut agent = Command::new(binary::path())
        .args(["agent", "-dev", "-until-stdin-ends", &warning])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the agent starts");
    let addr: SocketAddr = "127.0.0.1:8500".parse().unwrap();
    let ask = |method, path| http::request(addr, method, path).is_ok_and(|r| r.status == 200);
    eventually("an answer", SOON, || ask("GET", "/v1/agent/self"));
    for n in 0..100 {
        assert!(ask("PUT", "/v1/agent/reload"), "no answer to reload {n}");
    }
    agent.kill().expect("the agent runs");
    agent.wait().expect("the agent has ended");
}

#[test]
fn metrics_go_to_statsd() {
    let Some(lab) = lab!() else { return };
    let statsd = UdpSocket::bind("127.0.0.1:0").unwrap();
    statsd.set_read_timeout(Some(SOON)).unwrap();
    let to = statsd.local_addr().unwrap();
    let telemetry = format!("telemetry {{ statsd_address = \"{to}\", disable_hostname = true }}");
    let _agent = lab.agent("agent-one", "127.0.0.10").arg(format!("-hcl={telemetry}")).start();
    let mut buffer = [0; 2048];
    let len = statsd.recv(&mut buffer).unwrap();
    let text = String::from_utf8_lossy(&buffer[..len]);
    assert!(text.lines().any(|line| line == "quorate.members.alive:1|g"), "{text}");
}

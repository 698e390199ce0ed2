//! Tests of `quorate demo`: the member list, the suggested commands, and the end of all agents.

use std::time::Duration;

use crate::support::{Output, Process, binary, eventually, lab, process::exists, quorate};
use rustix::process::Signal;

const SOON: Duration = Duration::from_secs(60);

/// The process IDs in lines such as `demo-1  pid 123  gossip ...`.
fn children(demo: &Process) -> Vec<u32> {
    let lines = demo.lines();
    let pids = lines.iter().filter_map(|l| {
        let mut words = l.text.split_whitespace();
        words.find(|w| *w == "pid")?;
        words.next()?.parse().ok()
    });
    pids.collect()
}

fn started() -> (Process, Vec<u32>) {
    let demo = Process::start(binary::path(), &["demo"]);
    demo.line("All 3 agents were alive", SOON);
    let pids = children(&demo);
    assert_eq!(pids.len(), 3, "{}", demo.tail());
    assert!(pids.iter().all(|&pid| exists(pid)), "{pids:?}");
    (demo, pids)
}

fn all_end(pids: &[u32]) {
    eventually("the agents of the demo end", SOON, || !pids.iter().any(|&pid| exists(pid)));
}

/// Finds a suggested command that begins with `prefix`. Returns the rest of the line.
fn suggested(demo: &Process, prefix: &str) -> String {
    let lines = demo.lines();
    let line = lines.iter().find_map(|l| l.text.trim_start().strip_prefix(prefix));
    line.unwrap_or_else(|| panic!("no suggested command with '{prefix}':\n{}", demo.tail()))
        .to_owned()
}

#[test]
fn the_suggested_commands_work_and_ctrl_c_stops_the_demo() {
    let Some(_lab) = lab!() else { return };
    let (mut demo, pids) = started();
    let text: Vec<String> = demo.lines().into_iter().map(|l| l.text).collect();
    // The demo first finds two instances of the web service, and only one after it has killed an
    // agent.
    let answers = |name: &str| text.iter().filter(|l| l.ends_with(&format!("{name}\""))).count();
    assert_eq!(
        (answers("Hello from demo-2"), answers("Hello from demo-3")),
        (3, 2),
        "{}",
        demo.tail()
    );
    // The demo sends three batches of requests through the mesh. Both instances answer the first,
    // an intention denies the second, and only the surviving instance answers the third.
    let answered = text.iter().filter_map(|l| l.trim().split_once(" requests are answered"));
    let answered: Vec<_> =
        answered.map(|(count, by)| (count, by.matches("Hello").count())).collect();
    assert_eq!(answered, [("6 of 6", 2), ("0 of 6", 0), ("6 of 6", 1)]);
    for i in 1..=3 {
        let row = text.iter().any(|l| l.starts_with(&format!("demo-{i} ")) && l.contains("alive"));
        assert!(row, "demo-{i} is not in the table:\n{}", demo.tail());
    }
    let head = "Node    Address          Status  Type    Build  Protocol  DC   Segment";
    assert!(text.iter().any(|l| l == head), "{}", demo.tail());

    let members = suggested(&demo, &format!("{} ", binary::path().display()));
    let out = quorate(&members.split_whitespace().collect::<Vec<_>>());
    assert_eq!((out.code, out.stdout.lines().count()), (Some(0), 4), "{}", out.stdout);
    let dig = suggested(&demo, "dig @");
    let dig: Vec<&str> = dig.split_whitespace().collect();
    let [ip, "-p", port, name] = dig[..] else { panic!("dig @{dig:?}") };
    let to = format!("{ip}:{port}").parse().expect("an address");
    let question = crate::support::dns::question(name, hickory_proto::rr::RecordType::A, None);
    let found = crate::support::dns::udp(to, &question).expect("an answer");
    assert_eq!(found.answers().len(), 1, "{}", found.dump());
    let url = suggested(&demo, "curl http://");
    let (host, path) = url.split_once('/').expect("a path");
    let to = host.parse().expect("an address");
    let reply = crate::support::http::request(to, "GET", &format!("/{path}")).expect("an answer");
    assert_eq!(reply.status, 200);

    demo.signal(Signal::INT);
    assert_eq!(demo.wait(SOON), Some(0), "{}", demo.tail());
    all_end(&pids);
}

#[test]
fn the_agents_stop_when_the_demo_is_killed() {
    let Some(_lab) = lab!() else { return };
    let (mut demo, pids) = started();
    demo.kill();
    all_end(&pids);
}

#[test]
fn a_killed_agent_is_shown_as_failed() {
    let Some(_lab) = lab!() else { return };
    let (mut demo, pids) = started();
    let kill = suggested(&demo, "kill -9 ");
    let pid = kill.split_whitespace().next().and_then(|w| w.parse().ok()).expect("a process id");
    assert_eq!(Some(&pid), pids.last().as_ref().map(|p| *p));
    let raw = rustix::process::Pid::from_raw(i32::try_from(pid).expect("an id")).expect("not 0");
    rustix::process::kill_process(raw, Signal::KILL).expect("it runs");
    demo.line("failed", SOON);
    demo.signal(Signal::TERM);
    assert_eq!(demo.wait(SOON), Some(0), "{}", demo.tail());
    all_end(&pids);
}

#[test]
fn the_demo_stops_after_the_given_time() {
    let Some(_lab) = lab!() else { return };
    // The time includes the start, so it is as generous as a timeout for the start.
    let out: Output = quorate(&["demo", &format!("-for={}s", SOON.as_secs())]);
    assert_eq!(out.code, Some(0), "{}{}", out.stdout, out.stderr);
    assert!(out.stdout.contains("demo-3"), "{}", out.stdout);
}

#[test]
fn two_demos_can_run_at_the_same_time() {
    let Some(_lab) = lab!() else { return };
    let (mut first, first_pids) = started();
    let (mut second, second_pids) = started();
    for demo in [&mut first, &mut second] {
        demo.signal(Signal::INT);
        assert_eq!(demo.wait(SOON), Some(0), "{}", demo.tail());
    }
    all_end(&first_pids);
    all_end(&second_pids);
}

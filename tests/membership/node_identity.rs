//! Tests of conflicting node IDs and names: copied data directories, containers that restart
//! without their data, and names that differ only in case. No conflict may stop a running agent.

use std::{fs, path::Path, time::Duration};

use crate::support::{Agent, lab};
use hickory_proto::rr::RecordType;

const SOON: Duration = Duration::from_secs(30);

/// Copies a data directory recursively. A running agent's lock does not apply to the copy.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("the data directory") {
        let entry = entry.expect("the data directory is readable");
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).expect("a copy");
        }
    }
}

fn all_run(agents: &mut [Agent]) {
    for agent in agents {
        assert_eq!(agent.process.ended(), None, "{}", agent.tail());
    }
}

#[test]
fn a_copied_host_is_refused_and_both_sides_say_why() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").start();
    let original = lab.agent("original", "127.0.0.11").arg("-join=127.0.0.10").start();
    let both = [("one", "alive"), ("original", "alive")];
    original.sees(&both, SOON);
    let spec = lab.agent("copy", "127.0.0.12");
    copy(lab.agent("original", "127.0.0.11").data(), spec.data());

    // At startup, a refused join ends the agent.
    let mut refused = spec.clone().arg("-join=127.0.0.10").spawn();
    assert_eq!(refused.process.wait(SOON), Some(1), "{}", refused.tail());
    for part in ["taken by a live member at 127.0.0.11:8301", "empty data directory"] {
        assert!(refused.tail().contains(part), "{}", refused.tail());
    }
    let said = one.line("join refused: copy 127.0.0.12:8301: node ID in use", SOON);
    assert!(said.text.contains("holder=127.0.0.11:8301"), "{}", said.text);

    // With `-retry-join`, the refused agent keeps running and tries again.
    let copy = spec.clone().arg("-retry-join=127.0.0.10").arg("-retry-interval=200ms").start();
    copy.line("taken by a live member at 127.0.0.11:8301", SOON);
    one.sees(&both, SOON);
    assert_eq!(one.process.lines_with("member updated").len(), 0, "{}", one.tail());
    let mut all = [one, original, copy];
    all_run(&mut all);

    // Once the original agent is dead, the agent with the copied node ID can join.
    all[1].kill();
    all[0].sees(&[("copy", "alive"), ("one", "alive")], SOON);
}

#[test]
fn a_container_without_a_volume_restarts_at_once_and_leaves_nothing_behind() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").start();
    let spec = lab.agent("web", "127.0.0.11").arg("-retry-join=127.0.0.10");
    let mut web = spec.start();
    let both = [("one", "alive"), ("web", "alive")];
    one.sees(&both, SOON);
    for _ in 0..3 {
        web.kill();
        fs::remove_dir_all(spec.data()).expect("the data directory");
        web = spec.start();
        web.sees(&both, SOON);
        one.sees(&both, SOON);
    }
    // Scripts track members by name, so the log must not say "reaped" of a name that is in use.
    one.line("member replaced: web 127.0.0.11:8301", SOON);
    assert_eq!(one.process.lines_with("member reaped: web").len(), 0, "{}", one.tail());
}

#[test]
fn names_that_differ_in_letter_case_are_the_same_name() {
    let Some(lab) = lab!() else { return };
    let first = lab.agent("web", "127.0.0.10").start();
    let second = lab.agent("WEB", "127.0.0.11").start();
    let refused = second.run(&["join", "127.0.0.10"]);
    assert_eq!(refused.code, Some(1));
    let why = "the name 'WEB' is taken by a live member at 127.0.0.10:8301";
    assert!(refused.stderr.contains(why), "{}", refused.stderr);
    first.sees(&[("web", "alive")], SOON);
    for name in ["web.node.consul.", "WEB.node.consul."] {
        let found = first.dig(name, RecordType::A).answers();
        assert!(found.len() == 1 && found[0].ends_with("127.0.0.10"), "{found:?}");
    }
    all_run(&mut [first, second]);
}

#[test]
fn after_a_leave_the_next_agent_can_start_at_once() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").start();
    let spec = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10");
    let mut old = Vec::new();
    for _ in 0..5 {
        let agent = spec.start();
        one.sees(&[("one", "alive"), ("two", "alive")], SOON);
        assert_eq!(agent.run(&["leave"]).code, Some(0));
        // Do not wait for the exit: once `leave` returns, the ports and the data directory must be
        // free.
        old.push(agent);
    }
    for agent in &mut old {
        assert_eq!(agent.process.wait(SOON), Some(0), "{}", agent.tail());
    }
}

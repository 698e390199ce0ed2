//! Tests of restarts: an agent remembers its members after a power cut, but does not keep a gossip
//! key that never worked.

use std::{process::Command, time::Duration};

use crate::support::{Agent, lab, quorate};

const SOON: Duration = Duration::from_secs(40);

#[test]
fn after_a_power_cut_a_host_that_does_not_come_back_is_listed_as_failed() {
    let Some(lab) = lab!() else { return };
    let specs: Vec<_> =
        (1..=3).map(|i| lab.agent(&format!("node-{i}"), &format!("127.0.0.1{i}"))).collect();
    let mut agents: Vec<Agent> = specs.iter().map(|s| s.start()).collect();
    assert_eq!(agents[0].run(&["join", "127.0.0.12", "127.0.0.13"]).code, Some(0));
    let alive = [("node-1", "alive"), ("node-2", "alive"), ("node-3", "alive")];
    for agent in &agents {
        agent.sees(&alive, SOON);
    }
    for (spec, agent) in specs.iter().zip(&agents) {
        for other in agents.iter().filter(|other| other.name != agent.name) {
            spec.saves(&["state.0", "state.1"], &other.name, SOON);
        }
    }
    agents.iter_mut().for_each(Agent::kill);

    let mut agents: Vec<Agent> = specs[..2].iter().map(|s| s.start()).collect();
    for agent in &agents {
        agent.sees(&[("node-1", "alive"), ("node-2", "alive"), ("node-3", "failed")], SOON);
    }
    agents.push(specs[2].start());
    for agent in &agents {
        agent.sees(&alive, SOON);
    }
}

#[test]
#[ignore = "needs namespaces"]
fn clients_find_servers_that_were_all_replaced() {
    let Some(lab) = lab!(private) else { return };
    let names = lab.write("hosts", "127.0.0.11 servers\n");
    let mount = Command::new("mount").arg("--bind").arg(&names).arg("/etc/hosts").status();
    assert!(mount.is_ok_and(|s| s.success()), "cannot replace /etc/hosts");
    let mut old = lab.agent("old", "127.0.0.11").server().start();
    let client = lab.agent("client", "127.0.0.10").arg("-retry-join=servers");
    let client = client.arg("-retry-interval=200ms").start();
    client.sees(&[("client", "alive"), ("old", "alive")], SOON);
    old.kill();
    lab.write("hosts", "127.0.0.12 servers\n");
    let _new = lab.agent("new", "127.0.0.12").server().start();
    client.sees(&[("client", "alive"), ("new", "alive"), ("old", "failed")], SOON);
}

fn key() -> String {
    let out = quorate(&["keygen"]);
    assert_eq!(out.code, Some(0), "{}", out.stderr);
    out.stdout.trim().to_owned()
}

#[test]
fn a_wrong_key_at_the_first_start_can_be_corrected() {
    let Some(lab) = lab!() else { return };
    let right = format!("-encrypt={}", key());
    let wrong = format!("-encrypt={}", key());
    let one = lab.agent("one", "127.0.0.10").arg(&right).start();
    let two = lab.agent("two", "127.0.0.11");
    let mut refused = two.clone().arg(&wrong).arg("-join=127.0.0.10").spawn();
    assert_eq!(refused.process.wait(SOON), Some(1), "{}", refused.tail());
    let both = [("one", "alive"), ("two", "alive")];
    let two = two.arg("-hcl=leave_on_terminate = false");
    let mut joined = two.clone().arg(&right).arg("-join=127.0.0.10").start();
    one.sees(&both, SOON);
    joined.sees(&both, SOON);
    joined.terminate();
    assert!(joined.process.wait(SOON).is_some(), "{}", joined.tail());

    // The agent has joined with the right key and saved it, so a wrong `-encrypt` is now ignored.
    let joined = two.arg(&wrong).start();
    joined.line("-encrypt has no effect", SOON);
    joined.sees(&both, SOON);
}

//! Tests that cluster IDs keep two clusters in one network from merging by accident, and that
//! clients still follow a server that replaces their old one.

use std::time::Duration;

use crate::support::{Agent, eventually, lab};

const SOON: Duration = Duration::from_secs(40);
const RETRY: &str = "-retry-interval=1s";
const IGNORED: &str = "agent of another cluster ignored: ";

fn cluster_id(agent: &Agent) -> String {
    let line = agent.line("cluster ID: ", SOON).text;
    line.rsplit(' ').next().unwrap().to_owned()
}

#[test]
fn a_host_of_another_cluster_at_a_reused_address_is_ignored() {
    let Some(lab) = lab!() else { return };
    let prod = lab.agent("prod", "127.0.0.10").server().start();
    let test = lab.agent("test", "127.0.0.20").server().start();
    let mut dead = lab.agent("dead", "127.0.0.12").arg("-join=127.0.0.10").start();
    let client = lab.agent("client", "127.0.0.11").arg(RETRY);
    let client = client.arg("-retry-join=127.0.0.10").arg("-retry-join=127.0.0.12");
    let mut first_run = client.start();
    let members = [("client", "alive"), ("dead", "failed"), ("prod", "alive")];
    first_run.sees(&[("client", "alive"), ("dead", "alive"), ("prod", "alive")], SOON);
    dead.kill();
    first_run.sees(&members, SOON);
    first_run.terminate();
    first_run.process.wait(SOON);

    let new = lab.agent("new", "127.0.0.12").arg("-join=127.0.0.20").start();
    prod.line(&format!("{IGNORED}127.0.0.12:8301"), SOON);
    new.line(&format!("{IGNORED}127.0.0.10:8301"), SOON);
    assert!(new.metric("drop_cluster") > 0);
    let client = client.start();
    client.line(&format!("{IGNORED}127.0.0.12:8301"), SOON);
    assert_eq!(cluster_id(&client), cluster_id(&prod));
    assert_ne!(cluster_id(&new), cluster_id(&prod));
    prod.sees(&members, SOON);
    test.sees(&[("new", "alive"), ("test", "alive")], SOON);
}

#[test]
fn a_client_moves_to_another_cluster_after_a_leave() {
    let Some(lab) = lab!() else { return };
    let prod = lab.agent("prod", "127.0.0.10").server().start();
    let test = lab.agent("test", "127.0.0.20").server().start();
    let _other = lab.agent("other", "127.0.0.21").arg("-join=127.0.0.20").start();
    let spec = lab.agent("client", "127.0.0.11");
    let mut client = spec.clone().arg("-join=127.0.0.10").start();
    assert_eq!(cluster_id(&client), cluster_id(&prod));
    assert_eq!(client.run(&["leave"]).code, Some(0));
    client.process.wait(SOON);
    let _client = spec.arg("-retry-join=127.0.0.20").start();
    test.sees(&[("client", "alive"), ("other", "alive"), ("test", "alive")], SOON);
    prod.sees(&[("client", "left"), ("prod", "alive")], SOON);
    assert_eq!(test.process.lines_with("cluster ID: ").len(), 1);
}

#[test]
fn clients_follow_a_new_server_at_their_join_address() {
    let Some(lab) = lab!() else { return };
    let mut old = lab.agent("old", "127.0.0.10").server().start();
    let client = |name, ip| lab.agent(name, ip).arg(RETRY).arg("-retry-join=127.0.0.10").start();
    let clients = [client("a", "127.0.0.11"), client("b", "127.0.0.12")];
    old.sees(&[("a", "alive"), ("b", "alive"), ("old", "alive")], SOON);
    old.kill();
    let new = lab.agent("new", "127.0.0.10").server().start();
    for agent in clients.iter().chain([&new]) {
        let alive = || agent.members().iter().filter(|m| m.1 == "alive").count();
        eventually("one cluster", SOON, || alive() == 3);
    }
}

#[test]
fn clients_follow_a_new_server_after_the_old_one_was_pruned() {
    let Some(lab) = lab!() else { return };
    let mut old = lab.agent("old", "127.0.0.10").server().start();
    // With this long interval, the server fails and is pruned between two join attempts.
    let client = |name, ip| {
        lab.agent(name, ip).arg("-retry-interval=8s").arg("-retry-join=127.0.0.10").start()
    };
    let a = client("a", "127.0.0.11");
    let _b = client("b", "127.0.0.12");
    a.sees(&[("a", "alive"), ("b", "alive"), ("old", "alive")], SOON);
    old.kill();
    a.sees(&[("a", "alive"), ("b", "alive"), ("old", "failed")], SOON);
    assert_eq!(a.run(&["force-leave", "-prune", "old"]).code, Some(0));
    let new = lab.agent("new", "127.0.0.10").server().start();
    new.sees(&[("a", "alive"), ("b", "alive"), ("new", "alive")], SOON);
}

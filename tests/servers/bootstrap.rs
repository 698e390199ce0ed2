//! Tests of how servers with `-bootstrap-expect` agree on the initial Raft voters (the "quorum"):
//! start order, crashes, restarts, conflicts and status output.

use std::{ops::Range, thread, time::Duration};

use crate::support::{Agent, Lab, Random, Spec, lab, until};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(20);
/// Number of clusters in the test with random crashes. They run at the same time, as they mostly
/// wait.
const CLUSTERS: usize = 5;
/// How often each cluster is bootstrapped from empty data directories, with random crashes.
const ROUNDS: u64 = 20;
/// How many of those bootstraps a plain `cargo test` runs. An ignored test runs the rest.
const QUICK_ROUNDS: u64 = 2;

/// Server number `n`. It tries to join all others.
fn server(lab: &Lab, n: usize, expect: u8) -> Spec {
    server_in(lab, 0, n, expect)
}

/// Prepares server `n` of the cluster in `127.0.CLUSTER.0/24`, with `expect` as its
/// `-bootstrap-expect`. It tries to join servers 1 to 3 of that cluster.
fn server_in(lab: &Lab, cluster: usize, n: usize, expect: u8) -> Spec {
    let ip = |n: usize| format!("127.0.{cluster}.{}", 10 + n);
    let mut spec = lab
        .agent(&format!("agent-{}", 10 * cluster + n), &ip(n))
        .arg("-server")
        .arg(format!("-bootstrap-expect={expect}"))
        .arg("-retry-interval=300ms");
    for other in (1..=3).filter(|m| *m != n) {
        spec = spec.arg(format!("-retry-join={}", ip(other)));
    }
    spec
}

fn bootstrap(agent: &Agent) -> Value {
    agent.get("/v1/operator/bootstrap").json()
}

/// Waits until the agent knows the result of the bootstrap. Returns the cluster ID and the
/// addresses of the initial voters.
fn quorum(agent: &Agent) -> (String, Vec<String>) {
    let look = || {
        let b = bootstrap(agent);
        let cluster = b["ClusterID"].as_str().unwrap_or_default().to_owned();
        let voters = b["Voters"].as_array().cloned().unwrap_or_default();
        let voters = voters.iter().map(|v| v["Address"].as_str().unwrap_or_default().to_owned());
        if cluster.is_empty() {
            return Err(format!("{b}\n{}", agent.tail()));
        }
        Ok((cluster, voters.collect()))
    };
    until(&format!("{} has a quorum", agent.name), SOON, look).0
}

/// Asserts that all agents report the same cluster ID and initial voters, and returns both.
fn one_quorum(agents: &[Agent]) -> (String, Vec<String>) {
    let first = quorum(&agents[0]);
    for a in &agents[1..] {
        assert_eq!(quorum(a), first, "{}:\n{}", a.name, a.tail());
    }
    first
}

#[test]
fn three_servers_form_a_quorum() {
    let Some(lab) = lab!() else { return };
    let one = server(&lab, 1, 3).start();
    let two = server(&lab, 2, 3).start();
    one.line("bootstrap: waiting for 1 more server of 3: have agent-1, agent-2", SOON);
    assert_eq!(one.get("/v1/status/peers").body, "[]");
    let out = one.run(&["operator", "bootstrap", "status"]);
    assert_eq!((out.code, out.stderr.as_str()), (Some(2), ""));
    assert!(
        out.stdout.contains("In contact   agent-1, agent-2\nMissing      1\n"),
        "{}",
        out.stdout
    );

    let three = server(&lab, 3, 3).start();
    let mut all = vec![one, two, three];
    let (cluster, mut voters) = one_quorum(&all);
    voters.sort();
    assert_eq!(voters, ["127.0.0.11:8300", "127.0.0.12:8300", "127.0.0.13:8300"]);
    for a in &all {
        a.line(&format!("bootstrap: quorum {cluster} of 3 voters: "), SOON);
        assert_eq!(a.get("/v1/status/peers").json().as_array().map(Vec::len), Some(3));
        let out = a.run(&["operator", "bootstrap", "status"]);
        assert_eq!((out.code, out.stderr.as_str()), (Some(0), ""));
        for part in ["State        final", "First voter  yes", &cluster, "agent-3", "alive"] {
            assert!(out.stdout.contains(part), "{part}: {}", out.stdout);
        }
        let info = a.run(&["info"]).stdout;
        assert!(info.contains(&format!("\tcluster_id = {cluster}\n")), "{info}");
    }

    // A server and a client that join later learn the cluster ID, but are not among the initial
    // voters.
    let four = server(&lab, 4, 3).start();
    let client = lab.agent("agent-5", "127.0.0.15").arg("-join=127.0.0.11").start();
    assert_eq!(quorum(&four).0, cluster);
    assert_eq!(bootstrap(&four)["Voter"], false);
    four.line("this agent is not one of them", SOON);
    assert_eq!(quorum(&client).0, cluster);

    // The quorum is the same after all voters were killed and restarted.
    all.iter_mut().for_each(Agent::kill);
    let again: Vec<Agent> = (1..=3).map(|n| server(&lab, n, 3).start()).collect();
    assert_eq!(one_quorum(&again).0, cluster);
}

#[test]
fn a_single_server_forms_a_quorum_at_once() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("agent-one", "127.0.0.10").server().spawn();
    let up = agent.line("agent running!", SOON);
    let line = agent.line("bootstrap: quorum ", SOON);
    println!("a quorum {:?} after the start", line.at.duration_since(up.at));
    assert!(line.text.contains("of 1 voter: 127.0.0.10:8300; this agent is one of them"));
    agent.says("/v1/status/leader", "\"127.0.0.10:8300\"", SOON);
}

#[test]
fn a_moved_server_is_listed_at_its_new_address() {
    let Some(lab) = lab!() else { return };
    let mut before = lab.agent("agent-one", "127.0.0.10").server().start();
    let client = lab.agent("agent-two", "127.0.0.11").arg("-join=127.0.0.10").start();
    client.says("/v1/status/peers", "[\"127.0.0.10:8300\"]", SOON);
    before.kill();
    let _after =
        lab.agent("agent-one", "127.0.0.12").server().arg("-retry-join=127.0.0.11").start();
    client.says("/v1/status/peers", "[\"127.0.0.12:8300\"]", SOON);
    client.says("/v1/status/leader", "\"127.0.0.12:8300\"", SOON);
}

#[test]
fn servers_with_another_bootstrap_expect_are_not_counted() {
    let Some(lab) = lab!() else { return };
    let one = server(&lab, 1, 3).start();
    let two = server(&lab, 2, 3).start();
    let odd = server(&lab, 3, 5).start();
    let conflict = "bootstrap: different -bootstrap-expect: ";
    one.line(&format!("{conflict}agent-3 127.0.0.13:8301 has 5, this server has 3"), SOON);
    odd.line("has 3, this server has 5", SOON);
    for a in [&one, &two, &odd] {
        assert_eq!(bootstrap(a)["ClusterID"], "", "{}", a.tail());
    }
    let four = server(&lab, 4, 3).start();
    let all = [one, two, four, odd];
    assert_eq!(one_quorum(&all).1.len(), 3);
    assert_eq!(bootstrap(&all[3])["Voter"], false);
}

#[test]
fn one_server_with_bootstrap_expect_is_enough() {
    let Some(lab) = lab!() else { return };
    let plain = |n| {
        let spec = lab.agent(&format!("agent-{n}"), &format!("127.0.0.1{n}")).arg("-server");
        spec.arg("-retry-join=127.0.0.11").arg("-retry-interval=300ms").start()
    };
    let two = plain(2);
    two.line("bootstrap: waiting for a quorum of other servers", SOON);
    let all = [server(&lab, 1, 3).start(), two, plain(3)];
    assert_eq!(one_quorum(&all).1.len(), 3);
}

#[test]
fn two_quorums_that_are_joined_stay_separate() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("agent-one", "127.0.0.10").server().start();
    let two = lab.agent("agent-two", "127.0.0.11").server().start();
    let a = quorum(&one).0;
    let b = quorum(&two).0;
    assert_ne!(a, b);
    assert_eq!(two.run(&["join", "127.0.0.10"]).code, Some(0));
    one.line(&format!("belongs to {b}, this server belongs to {a}"), SOON);
    two.line(&format!("belongs to {a}, this server belongs to {b}"), SOON);
    assert_eq!((quorum(&one).0, quorum(&two).0), (a, b));
}

#[test]
fn a_quorum_forms_despite_crashes() {
    let Some(lab) = lab!() else { return };
    crash_all_clusters(&lab, 0..QUICK_ROUNDS);
}

#[test]
#[ignore = "needs a minute of CPU time"]
fn a_quorum_forms_despite_many_more_crashes() {
    let Some(lab) = lab!() else { return };
    crash_all_clusters(&lab, QUICK_ROUNDS..ROUNDS);
}

fn crash_all_clusters(lab: &Lab, rounds: Range<u64>) {
    thread::scope(|scope| {
        for cluster in 0..CLUSTERS {
            let rounds = rounds.clone();
            scope.spawn(move || rounds.for_each(|round| crashes(lab, cluster, round)));
        }
    });
}

fn crashes(lab: &Lab, cluster: usize, round: u64) {
    let mut random = Random::new(ROUNDS * cluster as u64 + round);
    let server = |n| server_in(lab, cluster, n, 3);
    for n in 1..=3 {
        let _ = std::fs::remove_dir_all(server(n).data());
    }
    let mut agents: Vec<Agent> = Vec::new();
    let first = random.below(3);
    for i in 0..3 {
        agents.push(server(1 + (first + i) % 3).spawn());
        thread::sleep(Duration::from_millis(random.below(60) as u64));
    }
    // Kill servers while the quorum forms, which usually takes up to 400 ms after the last start.
    for _ in 0..1 + random.below(2) {
        thread::sleep(Duration::from_micros(random.below(500_000) as u64));
        let victim = random.below(3);
        agents[victim].kill();
        agents[victim] = server(1 + (first + victim) % 3).spawn();
    }
    agents.iter_mut().for_each(Agent::ready);
    let before = one_quorum(&agents);
    assert_eq!(before.1.len(), 3, "cluster {cluster}, round {round}");
    if round.is_multiple_of(4) {
        agents.iter_mut().for_each(Agent::kill);
        let mut again: Vec<Agent> = (1..=3).map(|n| server(n).spawn()).collect();
        again.iter_mut().for_each(Agent::ready);
        assert_eq!(one_quorum(&again), before, "cluster {cluster}, round {round}");
    }
}

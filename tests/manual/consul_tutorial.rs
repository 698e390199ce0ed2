//! Tests the steps of Consul's tutorial: agents start, join, are found over DNS and HTTP, leave,
//! fail and restart.

use std::time::Duration;

use crate::support::{Agent, Lab, dns, lab, process::Output, quorate};
use hickory_proto::{op::ResponseCode, rr::RecordType};

/// Timeout for a join. It is generous, so that the tests also pass on a busy machine.
const JOINED: Duration = Duration::from_secs(20);
/// Timeout for noticing a failure.
const NOTICED: Duration = Duration::from_secs(20);

const ONE: &str = "127.0.0.10";
const TWO: &str = "127.0.0.11";
const THREE: &str = "127.0.0.12";

/// The first agent, with the flags of the tutorial, and `-client` to avoid conflicts of ports.
fn one(lab: &Lab) -> Agent {
    let spec = lab.agent("agent-one", ONE);
    let config = lab.path("consul.d");
    std::fs::create_dir_all(&config).expect("a directory");
    let mut agent = spec.spawn_words(&[
        "agent",
        "-server",
        "-bootstrap-expect",
        "1",
        "-data-dir",
        &spec.data().display().to_string(),
        "-node=agent-one",
        &format!("-bind={ONE}"),
        "-config-dir",
        &config.display().to_string(),
        "-client",
        ONE,
    ]);
    agent.ready();
    agent
}

/// Starts the tutorial's second agent, a client, without joining it to the first.
fn two(lab: &Lab) -> Agent {
    let spec = lab.agent("agent-two", TWO);
    let mut agent = spec.spawn_words(&[
        "agent",
        "-data-dir",
        &spec.data().display().to_string(),
        "-node=agent-two",
        &format!("-bind={TWO}"),
        "-client",
        TWO,
    ]);
    agent.ready();
    agent
}

fn joined_pair(lab: &Lab) -> (Agent, Agent) {
    let one = one(lab);
    let two = two(lab);
    let out = one.run(&["join", TWO]);
    assert_eq!(out, ok("Successfully joined cluster by contacting 1 nodes.\n"));
    let both = [("agent-one", "alive"), ("agent-two", "alive")];
    one.sees(&both, JOINED);
    two.sees(&both, JOINED);
    (one, two)
}

fn ok(stdout: &str) -> Output {
    Output { code: Some(0), stdout: stdout.to_owned(), stderr: String::new() }
}

fn members(agent: &Agent) -> Vec<Vec<String>> {
    let out = agent.run(&["members"]);
    assert_eq!((out.code, out.stderr.as_str()), (Some(0), ""), "{}", out.stdout);
    let rows = out.stdout.lines().skip(1);
    rows.map(|l| l.split_whitespace().map(String::from).collect()).collect()
}

fn assert_found(agent: &Agent, name: &str, ip: &str) {
    for full in [format!("{name}.node.consul."), format!("{name}.node.dc1.consul.")] {
        let want = [format!("{full} 0 IN A {ip}")];
        let question = dns::question(&full, RecordType::A, None);
        let udp = dns::udp(agent.dns(), &question).expect("an answer over UDP");
        let tcp = dns::tcp(agent.dns(), &question).expect("an answer over TCP");
        for got in [udp, tcp] {
            assert_eq!(got.code(), ResponseCode::NoError, "{full} at {}", agent.name);
            assert_eq!(got.answers(), want, "{full} at {}", agent.name);
        }
    }
}

#[test]
fn two_agents_form_a_cluster_after_a_join() {
    let Some(lab) = lab!() else { return };
    let one = one(&lab);
    let two = two(&lab);
    assert_eq!(one.members(), [("agent-one".to_owned(), "alive".to_owned())]);
    assert_eq!(two.members(), [("agent-two".to_owned(), "alive".to_owned())]);
    let rows = members(&one);
    assert_eq!(rows.len(), 1);
    assert_eq!(rows[0][..4], ["agent-one", "127.0.0.10:8301", "alive", "server"]);
    let rows = members(&two);
    assert_eq!(rows.len(), 1);
    assert_eq!(rows[0][..4], ["agent-two", "127.0.0.11:8301", "alive", "client"]);

    let out = one.run(&["join", TWO]);
    assert_eq!(out, ok("Successfully joined cluster by contacting 1 nodes.\n"));
    for agent in [&one, &two] {
        agent.sees(&[("agent-one", "alive"), ("agent-two", "alive")], JOINED);
        let names: Vec<String> = members(agent).into_iter().map(|mut r| r.remove(0)).collect();
        assert_eq!(names, ["agent-one", "agent-two"], "servers first, then by name");
    }
    one.line("member alive: agent-two 127.0.0.11:8301", JOINED);
    two.line("member alive: agent-one 127.0.0.10:8301", JOINED);
}

#[test]
fn nodes_are_found_by_dns_and_http_at_every_agent() {
    let Some(lab) = lab!() else { return };
    let (one, two) = joined_pair(&lab);
    for agent in [&one, &two] {
        assert_found(agent, "agent-one", ONE);
        assert_found(agent, "agent-two", TWO);
        let upper = agent.dig("AGENT-Two.Node.Consul.", RecordType::A);
        assert_eq!(upper.answers(), ["AGENT-Two.Node.Consul. 0 IN A 127.0.0.11"]);

        let none = agent.dig("agent-nine.node.consul.", RecordType::A);
        assert_eq!((none.code(), none.flags().as_str()), (ResponseCode::NXDomain, "qr aa rd"));
        let soa = "node.consul. 0 IN SOA ns.consul. hostmaster.consul. <unixtime> 3600 600 86400 0";
        assert_eq!(none.authorities(), [soa]);

        let ptr = agent.dig(&dns::reverse_name(two.ip), RecordType::PTR);
        assert_eq!(ptr.answers(), ["11.0.0.127.in-addr.arpa. 0 IN PTR agent-two.node.dc1.consul."]);

        let reply = agent.get("/v1/catalog/node/agent-two");
        assert_eq!((reply.status, &reply.json()["Node"]["Address"]), (200, &TWO.into()));
        let nodes = agent.get("/v1/catalog/nodes").json();
        let names: Vec<_> = nodes.as_array().expect("a list").iter().map(|n| &n["Node"]).collect();
        assert_eq!(names, ["agent-one", "agent-two"]);
        let passing = agent.get("/v1/health/state/passing").json();
        assert_eq!(passing.as_array().map(Vec::len), Some(2));
        agent.says("/v1/status/leader", "\"127.0.0.10:8300\"", JOINED);
    }
}

#[test]
fn a_third_agent_joins_by_flag_or_by_file() {
    let Some(lab) = lab!() else { return };
    let (one, two) = joined_pair(&lab);
    let all = [("agent-one", "alive"), ("agent-two", "alive"), ("agent-three", "alive")];
    let mut three = lab.agent("agent-three", THREE).arg("-join").arg(TWO).start();
    for agent in [&one, &two, &three] {
        agent.sees(&all, JOINED);
    }
    assert_found(&one, "agent-three", THREE);
    three.interrupt();
    assert_eq!(three.process.wait(NOTICED), Some(0));
    let left = [("agent-one", "alive"), ("agent-two", "alive"), ("agent-three", "left")];
    one.sees(&left, NOTICED);

    let file = lab.write("join.json", &format!(r#"{{"start_join": ["{ONE}"]}}"#));
    let three = lab.agent("agent-three", THREE);
    let three = three.arg(format!("-config-file={}", file.display())).start();
    for agent in [&one, &two, &three] {
        agent.sees(&all, JOINED);
    }
}

#[test]
fn atlas_flags_need_an_agent_where_the_others_meet() {
    let Some(lab) = lab!() else { return };
    let words = ["-atlas-join", "-atlas=me/infrastructure", "-atlas-token=t"];
    let spec = words.iter().fold(lab.agent("agent-one", ONE), |spec, w| spec.arg(*w));
    let mut alone = spec.start();
    alone.line("start one agent with -rendezvous", JOINED);
    alone.kill();
    let one = spec.clone().arg("-rendezvous").start();
    let two = words.iter().fold(lab.agent("agent-two", TWO), |spec, w| spec.arg(*w));
    let two = two.arg(format!("-atlas-endpoint={ONE}")).start();
    for agent in [&one, &two] {
        agent.sees(&[("agent-one", "alive"), ("agent-two", "alive")], JOINED);
    }
}

#[test]
fn retry_join_waits_until_the_other_agent_starts() {
    let Some(lab) = lab!() else { return };
    let two = lab.agent("agent-two", TWO).arg("-retry-join").arg(ONE).arg("-retry-interval=200ms");
    let two = two.start();
    assert_eq!(two.members(), [("agent-two".to_owned(), "alive".to_owned())]);
    let one = one(&lab);
    for agent in [&one, &two] {
        agent.sees(&[("agent-one", "alive"), ("agent-two", "alive")], NOTICED);
    }
    let gives_up = lab.agent("agent-three", THREE);
    let gives_up = gives_up.arg("-retry-join=127.0.0.99").arg("-retry-interval=50ms");
    let mut three = gives_up.arg("-retry-max=2").spawn();
    assert_eq!(three.process.wait(NOTICED), Some(1), "{}", three.tail());
    assert_eq!(
        three.process.lines_with("-retry-max").len(),
        2,
        "one line in the log, one on standard error:\n{}",
        three.tail()
    );
}

#[test]
fn a_client_leaves_on_ctrl_c_and_does_not_rejoin_by_itself() {
    let Some(lab) = lab!() else { return };
    let (one, mut two) = joined_pair(&lab);
    two.interrupt();
    assert_eq!(two.process.wait(NOTICED), Some(0), "{}", two.tail());
    one.sees(&[("agent-one", "alive"), ("agent-two", "left")], JOINED);
    one.line("member left: agent-two", JOINED);
    assert_eq!(members(&one)[1][..3], ["agent-two", "127.0.0.11:8301", "left"]);
    let gone = one.dig("agent-two.node.consul.", RecordType::A);
    assert_eq!(gone.code(), ResponseCode::NXDomain);
    assert!(one.process.lines_with("member failed").is_empty(), "{}", one.tail());

    // An agent that has left stays alone after a restart, until somebody runs `join`.
    let two = self::two(&lab);
    assert_eq!(two.members(), [("agent-two".to_owned(), "alive".to_owned())]);
    assert_eq!(two.run(&["join", ONE]).code, Some(0));
    one.sees(&[("agent-one", "alive"), ("agent-two", "alive")], JOINED);
}

#[test]
fn a_killed_agent_fails_and_rejoins_after_a_restart() {
    let Some(lab) = lab!() else { return };
    let (one, mut two) = joined_pair(&lab);
    lab.agent("agent-two", TWO).saves(&["state.0", "state.1"], "agent-one", JOINED);
    two.kill();
    one.sees(&[("agent-one", "alive"), ("agent-two", "failed")], NOTICED);
    one.line("member failed: agent-two", JOINED);
    let failed = one.dig("agent-two.node.consul.", RecordType::A);
    assert_eq!(failed.answers().len(), 1, "a failed node still resolves");
    let critical = one.get("/v1/health/state/critical").json();
    assert_eq!(critical[0]["Output"], "Agent not live or unreachable");

    let seen = one.process.lines().len();
    let two = self::two(&lab);
    let both = [("agent-one", "alive"), ("agent-two", "alive")];
    one.sees(&both, NOTICED);
    two.sees(&both, NOTICED);
    one.process.line_after(seen, "member alive: agent-two 127.0.0.11:8301", JOINED);
}

#[test]
fn clients_and_servers_leave_by_command() {
    let Some(lab) = lab!() else { return };
    let (mut one, mut two) = joined_pair(&lab);
    assert_eq!(two.run(&["leave"]), ok("Graceful leave complete\n"));
    assert_eq!(two.process.wait(NOTICED), Some(0), "{}", two.tail());
    one.sees(&[("agent-one", "alive"), ("agent-two", "left")], JOINED);
    assert_eq!(one.run(&["leave"]), ok("Graceful leave complete\n"));
    assert_eq!(one.process.wait(NOTICED), Some(0), "{}", one.tail());
    // The agent has exited, so `members` must fail to connect.
    assert_eq!(quorate(&["members", "-http-addr=127.0.0.10:8500"]).code, Some(1));
}

#[test]
fn force_leave_marks_a_failed_member_as_left() {
    let Some(lab) = lab!() else { return };
    let (one, mut two) = joined_pair(&lab);
    two.kill();
    one.sees(&[("agent-one", "alive"), ("agent-two", "failed")], NOTICED);
    assert_eq!(one.run(&["force-leave", "agent-two"]), ok(""));
    one.sees(&[("agent-one", "alive"), ("agent-two", "left")], JOINED);
    one.line("member left: agent-two", JOINED);
    assert_eq!(one.run(&["force-leave", "-prune", "agent-two"]), ok(""));
    one.sees(&[("agent-one", "alive")], JOINED);
}

#[test]
fn force_leave_of_a_live_member_is_refuted() {
    let Some(lab) = lab!() else { return };
    let (one, two) = joined_pair(&lab);
    let before = one.process.lines().len();
    assert_eq!(one.run(&["force-leave", "agent-two"]).code, Some(0));
    two.line("refuted", NOTICED);
    let both = [("agent-one", "alive"), ("agent-two", "alive")];
    one.sees(&both, NOTICED);
    two.sees(&both, NOTICED);
    let failed = one.process.lines().split_off(before);
    assert!(failed.iter().all(|l| !l.text.contains("member failed")), "{}", one.tail());
}

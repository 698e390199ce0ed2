//! Keys and values, sessions and locks on real agents: lost leaders, servers that come and go, and
//! what happens without a majority.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use crate::{
    agent::data_dir::{fill, mount_tmpfs},
    support::{Agent, Lab, Spec, eventually, http, lab, until},
};

const SOON: Duration = Duration::from_secs(60);

/// One of three servers. The number is the last part of its address.
pub(super) fn server(lab: &Lab, n: usize) -> Spec {
    let mut spec = lab.agent(&format!("n{n}"), &format!("127.0.0.{n}"));
    for other in [11, 12, 13].into_iter().filter(|other| *other != n) {
        spec = spec.arg(format!("-retry-join=127.0.0.{other}"));
    }
    spec.arg("-retry-interval=300ms").arg("-server").arg("-bootstrap-expect=3")
}

fn send(agent: &Agent, method: &str, path: &str, body: &str) -> (u16, String) {
    let reply = http::request_with(agent.http(), method, path, body.as_bytes());
    reply.map_or_else(|e| (0, e.to_string()), |r| (r.status, r.body))
}

/// Writes a value, and repeats that until it works.
pub(super) fn write(agent: &Agent, key: &str, value: &str) {
    until(&format!("{} writes {key}", agent.name), SOON, || {
        match send(agent, "PUT", &format!("/v1/kv/{key}"), value) {
            (200, body) if body == "true" => Ok(()),
            other => Err(format!("{other:?}\n{}", agent.tail())),
        }
    });
}

fn read(agent: &Agent, key: &str) -> String {
    agent.get(&format!("/v1/kv/{key}?raw")).body
}

/// Number of servers that vote, as this agent knows it.
fn voters(agent: &Agent) -> usize {
    agent.get("/v1/status/peers").json().as_array().map_or(0, Vec::len)
}

/// Waits for a leader, and returns its position in `agents`.
pub(super) fn leader(agents: &[Agent]) -> usize {
    let find = || {
        let leader = agents[0].get("/v1/status/leader").body;
        let is_it = |a: &Agent| leader == format!("\"{}:8300\"", a.ip);
        agents.iter().position(is_it).ok_or(leader)
    };
    until("there is a leader", SOON, find).0
}

#[test]
fn nothing_is_lost_with_the_leader() {
    let Some(lab) = lab!() else { return };
    let key = "-encrypt=pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=";
    let specs: Vec<Spec> = (11..=13).map(|n| server(&lab, n).arg(key)).collect();
    let mut servers: Vec<Agent> = specs.iter().map(Spec::start).collect();
    let client = lab.agent("client", "127.0.0.14").arg("-retry-join=127.0.0.11").arg(key).start();
    write(&client, "before", "1");
    let session = send(&client, "PUT", "/v1/session/create", r#"{"LockDelay": "0s"}"#).1;
    let session = session.split('"').nth(3).unwrap_or_default().to_owned();
    let lock = format!("/v1/kv/lock?acquire={session}");
    assert_eq!(send(&client, "PUT", &lock, "mine"), (200, "true".into()));

    let lost = leader(&servers);
    servers[lost].kill();
    write(&client, "after", "2");
    assert_eq!((read(&client, "before"), read(&client, "after")), ("1".into(), "2".into()));
    let held = client.get("/v1/kv/lock").json()[0]["Session"].clone();
    assert_eq!(held, session.as_str(), "a session outlives an election");

    // The former leader restarts and catches up. `stale` reads from its own copy of the store.
    servers[lost] = specs[lost].start();
    eventually("it has caught up", SOON, || {
        servers[lost].get("/v1/kv/after?stale&raw").body == "2"
    });
    // The data must also survive a crash and restart of all servers.
    servers.iter_mut().for_each(Agent::kill);
    let servers: Vec<Agent> = specs.iter().map(Spec::start).collect();
    write(&servers[0], "again", "3");
    assert_eq!(read(&servers[1], "after"), "2");
}

/// A value so large that the store needs more disk space to write it.
fn large() -> String {
    "x".repeat(500_000)
}

#[test]
#[ignore = "needs namespaces"]
fn a_leader_with_a_full_disk_hands_over() {
    let Some(lab) = lab!(private) else { return };
    let specs: Vec<Spec> = (11..=13).map(|n| server(&lab, n)).collect();
    specs.iter().for_each(|spec| mount_tmpfs(spec.data(), "size=32m"));
    let servers: Vec<Agent> = specs.iter().map(Spec::start).collect();
    write(&servers[0], "a", "1");
    let full = leader(&servers);
    let other = &servers[(full + 1) % 3];
    fill(specs[full].data());
    until("another server leads", SOON, || {
        let (_, body) = send(other, "PUT", "/v1/kv/large", &large());
        assert!(!body.contains("cannot write to its disk"), "{body}");
        (leader(&servers) != full).then_some(()).ok_or(body)
    });
    write(&servers[full], "a", "2");
    assert_eq!(read(&servers[full], "a"), "2");
}

#[test]
#[ignore = "needs namespaces"]
fn a_single_server_with_a_full_disk_says_so_and_can_be_restarted() {
    let Some(lab) = lab!(private) else { return };
    let spec = lab.agent("n11", "127.0.0.11").server();
    mount_tmpfs(spec.data(), "size=16m");
    let mut agent = spec.start();
    write(&agent, "a", "1");
    fill(spec.data());
    until("writes fail", SOON, || {
        let (_, body) = send(&agent, "PUT", "/v1/kv/large", &large());
        let reason = "the leader n11 cannot write to its disk: No space left on device";
        body.contains(reason).then_some(()).ok_or(body)
    });
    agent.terminate();
    assert!(agent.process.wait(SOON).is_some());
    assert!(agent.process.lines_with("timed out").is_empty(), "{}", agent.tail());

    let agent = spec.start();
    agent.line("store: cannot write ", SOON);
    std::fs::remove_file(spec.data().join("filler")).unwrap();
    write(&agent, "b", "2");
    assert_eq!((read(&agent, "a"), read(&agent, "b")), ("1".into(), "2".into()));
}

#[test]
fn servers_join_and_leave() {
    let Some(lab) = lab!() else { return };
    let mut servers: Vec<Agent> = (11..=13).map(|n| server(&lab, n).start()).collect();
    write(&servers[0], "a", "1");
    servers.push(server(&lab, 14).start());
    eventually("the new server votes", SOON, || voters(&servers[0]) == 4);
    assert_eq!(servers[3].get("/v1/kv/a?stale&raw").body, "1");
    // Make the leader leave, twice. No write of a client that keeps writing meanwhile may fail.
    let client = lab.agent("client", "127.0.0.15").arg("-retry-join=127.0.0.14").start();
    write(&client, "b", "2");
    let is_over = AtomicBool::new(false);
    std::thread::scope(|s| {
        let writer = s.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                assert_eq!(send(&client, "PUT", "/v1/kv/b", "3"), (200, "true".into()));
            }
        });
        for left in [3, 2] {
            let gone = servers.remove(leader(&servers));
            assert_eq!(gone.run(&["leave"]).code, Some(0));
            eventually("it does not vote any more", SOON, || voters(&client) == left);
        }
        is_over.store(true, Ordering::Relaxed);
        writer.join().unwrap();
    });
    assert_eq!((read(&servers[1], "a"), read(&servers[1], "b")), ("1".into(), "3".into()));
}

#[test]
fn without_a_majority_writes_fail_at_once_and_one_command_helps() {
    let Some(lab) = lab!() else { return };
    let mut servers: Vec<Agent> = (11..=13).map(|n| server(&lab, n).start()).collect();
    write(&servers[0], "a", "1");
    eventually("all have it", SOON, || {
        servers.iter().all(|s| s.get("/v1/kv/a?stale&raw").body == "1")
    });
    servers[1].kill();
    servers[2].kill();
    let one = &servers[0];
    one.sees(&[("n11", "alive"), ("n12", "failed"), ("n13", "failed")], SOON);
    let (status, why) = send(one, "PUT", "/v1/kv/b", "2");
    assert_eq!(status, 500);
    assert!(
        why.starts_with("No cluster leader: 2 of 3 servers are down or unreachable (n12, n13);"),
        "{why}"
    );
    let problems = one.run(&["why"]).stdout;
    for start in ["this agent: has no contact ", "keys, sessions and locks: cannot be changed for "]
    {
        assert!(problems.lines().any(|line| line.starts_with(start)), "{problems}");
    }
    eventually("it steps down", SOON, || one.get("/v1/status/leader").body == "\"\"");
    assert_eq!(one.get("/v1/catalog/nodes").status, 200, "the catalog does not need the store");

    until("this server continues alone", SOON, || {
        match send(one, "PUT", "/v1/operator/raft/recover", "") {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    write(one, "b", "2");
    assert_eq!((read(one, "a"), voters(one)), ("1".into(), 1));
    // A server that was down during the recovery must rejoin, and get the recovered server's data.
    let two = server(&lab, 12).start();
    eventually("it has joined again", SOON, || two.get("/v1/kv/b?stale&raw").body == "2");
}

/// Two of four servers survive, and one of them has missed the last write. `raft recover` must be
/// refused on that server, and work on the other.
#[test]
fn only_the_newest_data_that_is_left_can_be_continued() {
    let Some(lab) = lab!() else { return };
    let specs: Vec<Spec> = (11..=14).map(|n| server(&lab, n)).collect();
    let mut servers: Vec<Agent> = specs.iter().map(Spec::start).collect();
    eventually("all four vote", SOON, || voters(&servers[0]) == 4);
    write(&servers[0], "a", "1");
    servers[1].kill();
    write(&servers[0], "a", "2");
    servers[2].kill();
    servers[3].kill();
    servers[1] = specs[1].start();
    // Wait until this server sees the other survivor, or the recovery could not compare their data.
    let other = ("n11".to_owned(), "alive".to_owned());
    eventually("it knows the other one", SOON, || servers[1].members().contains(&other));
    let recover = |agent: &Agent| send(agent, "PUT", "/v1/operator/raft/recover", "");
    until("the old data is refused", SOON, || match recover(&servers[1]) {
        (400, why) if why.starts_with("n11 has newer data") => Ok(()),
        other => Err(format!("{other:?}")),
    });
    until("the new data is continued", SOON, || match recover(&servers[0]) {
        (200, _) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    write(&servers[0], "b", "3");
    eventually("the other survivor follows", SOON, || read(&servers[1], "b") == "3");
    assert_eq!(read(&servers[1], "a"), "2");
}

#[test]
fn a_server_that_is_down_is_not_healthy() {
    let Some(lab) = lab!() else { return };
    let mut servers: Vec<Agent> = (11..=13).map(|n| server(&lab, n).start()).collect();
    write(&servers[0], "a", "1");
    let health = |agent: &Agent| {
        let reply = agent.get("/v1/operator/autopilot/health");
        let json = serde_json::from_str(&reply.body).unwrap_or(serde_json::Value::Null);
        let all = json["Servers"].as_array().cloned().unwrap_or_default();
        let healthy = all.iter().filter(|s| s["Healthy"] == true);
        let mut names: Vec<_> = healthy.map(|s| s["Name"].as_str().unwrap().to_owned()).collect();
        names.sort();
        (reply.status, json["FailureTolerance"].as_u64(), names.join(" "))
    };
    let all = (200, Some(1), "n11 n12 n13".to_owned());
    eventually("all are healthy", SOON, || servers.iter().all(|s| health(s) == all));
    servers[1].kill();
    let some = (429, Some(0), "n11 n13".to_owned());
    eventually("one is not", SOON, || health(&servers[2]) == some);
}

/// Two of three servers restart with empty data directories, so they have new node IDs.
#[test]
fn after_the_loss_of_two_data_directories_errors_name_the_server_that_has_the_data() {
    let Some(lab) = lab!() else { return };
    let specs: Vec<Spec> = (11..=13).map(|n| server(&lab, n)).collect();
    let mut servers: Vec<Agent> = specs.iter().map(Spec::start).collect();
    write(&servers[2], "old", "1");
    eventually("all have it", SOON, || {
        servers.iter().all(|s| s.get("/v1/kv/old?stale&raw").body == "1")
    });
    let metric = |agent: &Agent, name: &str| {
        let metrics = agent.get("/v1/agent/metrics").json();
        let gauges = metrics["Gauges"].as_array().unwrap().clone();
        gauges.iter().find(|g| g["Name"] == name).and_then(|g| g["Value"].as_u64())
    };
    eventually("all are ready", SOON, || {
        servers.iter().all(|s| metric(s, "quorate.store_ready") == Some(1))
    });
    let leads = &servers[leader(&servers)];
    eventually("the leader is content", SOON, || {
        metric(leads, "consul.autopilot.healthy") == Some(1)
            && metric(leads, "consul.autopilot.failure_tolerance") == Some(1)
    });
    let text = leads.get("/v1/agent/metrics?format=prometheus").body;
    let has = |start: &str| text.lines().any(|l| l.starts_with(start));
    assert!(
        has("consul_raft_commitTime{quantile=\"0.99\"} ") && has("consul_raft_apply "),
        "{text}"
    );

    for n in [0, 1] {
        servers[n].kill();
        std::fs::remove_dir_all(specs[n].data()).unwrap();
    }
    for n in [0, 1] {
        servers[n] = specs[n].start();
    }
    let hint = "to continue with the data of n13, run 'operator raft recover' there";
    until("the error says what to do", SOON, || match send(&servers[0], "PUT", "/v1/kv/a", "2") {
        (500, why) if why.contains(hint) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    // Wait, because if n13, which kept its data, was the leader, it needs an election timeout to
    // step down.
    eventually("no leader", SOON, || metric(&servers[0], "quorate.store_has_leader") == Some(0));
    servers[2].line(hint, SOON);
    assert!(servers[0].run(&["info"]).stdout.contains(hint));
    let recover = ["operator", "raft", "recover", "-yes"];
    let refused = servers[0].run(&recover);
    assert!(refused.code == Some(1) && refused.stderr.contains(hint), "{refused:?}");
    let done = servers[2].run(&recover);
    assert_eq!(done.code, Some(0), "{done:?}");
    assert!(
        done.stdout.starts_with("2 of 3 servers are missing: n11, n12 have lost their data.\n")
    );
    // No retry is needed, because `recover` returns only when the server is the leader.
    assert_eq!(send(&servers[2], "GET", "/v1/kv/old?raw", ""), (200, "1".into()));
    write(&servers[0], "new", "2");
    assert_eq!(read(&servers[1], "old"), "1");
}

/// Two empty servers are a majority. They must not begin an empty store while the third one, which
/// has the data, is down.
#[test]
fn after_the_loss_of_two_disks_the_third_server_brings_the_data_back() {
    let Some(lab) = lab!() else { return };
    let specs: Vec<Spec> = (11..=13).map(|n| server(&lab, n)).collect();
    let mut servers: Vec<Agent> = specs.iter().map(Spec::start).collect();
    write(&servers[0], "old", "1");
    eventually("all have it", SOON, || {
        servers.iter().all(|s| s.get("/v1/kv/old?stale&raw").body == "1")
    });
    servers.iter_mut().for_each(Agent::kill);
    for spec in &specs[..2] {
        std::fs::remove_file(spec.data().join("store.redb")).unwrap();
    }
    let one = specs[0].start();
    let _two = specs[1].start();
    eventually("they have found each other", SOON, || one.members().len() > 1);
    let fails_with = |text: &str| {
        until(&format!("the error says {text:?}"), SOON, || {
            match send(&one, "PUT", "/v1/kv/new", "2") {
                (500, why) if why.contains(text) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    };
    fails_with("n11, n12 have lost their data");
    fails_with("again, which may have it");

    let three = specs[2].start();
    let hint = "to continue with the data of n13, run 'operator raft recover' there";
    fails_with(hint);
    three.line(hint, SOON);
    until("the third server continues with its data", SOON, || {
        match send(&three, "PUT", "/v1/operator/raft/recover", "") {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    write(&one, "new", "2");
    assert_eq!(read(&one, "old"), "1");
    eventually("all vote again", SOON, || voters(&one) == 3);
}

/// A server that has lost its Raft database must rejoin without waiting for all of the initial
/// voters, because one of them has been replaced and will never return.
#[test]
fn a_lost_disk_is_filled_again_after_another_server_was_replaced() {
    let Some(lab) = lab!() else { return };
    let specs: Vec<Spec> = (11..=14).map(|n| server(&lab, n)).collect();
    let mut servers: Vec<Agent> = specs[..3].iter().map(Spec::start).collect();
    write(&servers[0], "a", "1");
    servers.push(specs[3].start());
    eventually("all four vote", SOON, || voters(&servers[1]) == 4);
    servers[2].kill();
    eventually("the lost one was replaced", SOON, || voters(&servers[1]) == 3);
    servers[0].kill();
    std::fs::remove_file(specs[0].data().join("store.redb")).unwrap();
    servers[0] = specs[0].start();
    servers[0].line("store: joined the other servers", SOON);
}

#[test]
fn sessions_end_with_their_node_but_not_with_a_restart_of_its_agent() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").server().start();
    let spec = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10");
    let mut two = spec.start();
    two.sees(&[("one", "alive"), ("two", "alive")], SOON);
    one.sees(&[("one", "alive"), ("two", "alive")], SOON);
    let created = send(&two, "PUT", "/v1/session/create", "");
    assert_eq!(created.0, 200, "{}", created.1);
    let sessions = |agent: &Agent| agent.get("/v1/session/list").json().as_array().map(Vec::len);
    two.kill();
    one.sees(&[("one", "alive"), ("two", "failed")], SOON);
    let mut two = spec.start();
    one.sees(&[("one", "alive"), ("two", "alive")], SOON);
    assert_eq!(sessions(&one), Some(1));
    // A blocking query returns when the session of the failed node ends.
    let index = one.get("/v1/session/list").index();
    two.kill();
    let reply = one.get(&format!("/v1/session/list?index={index}&wait=60s"));
    assert_eq!(reply.body, "[]");
}

//! Tests of `keyring`: changing the encryption key of a running cluster.

use std::{fs, time::Duration};

use crate::support::{Agent, Lab, eventually, lab, quorate};

const SOON: Duration = Duration::from_secs(20);
const NAMES: [&str; 5] = ["agent-one", "agent-two", "agent-three", "agent-four", "agent-five"];

fn key() -> String {
    let out = quorate(&["keygen"]);
    assert_eq!(out.code, Some(0), "{}", out.stderr);
    out.stdout.trim().to_owned()
}

fn start(lab: &Lab, i: usize, key: &str) -> Agent {
    let spec = lab.agent(NAMES[i], &format!("127.0.0.{}", 10 + i));
    spec.arg(format!("-encrypt={key}")).start()
}

fn cluster(lab: &Lab, n: usize, key: &str) -> Vec<Agent> {
    let agents: Vec<Agent> = (0..n).map(|i| start(lab, i, key)).collect();
    for agent in agents.iter().skip(1) {
        assert_eq!(agent.run(&["join", "127.0.0.10"]).code, Some(0));
    }
    let all: Vec<_> = NAMES[..n].iter().map(|name| (*name, "alive")).collect();
    for agent in &agents {
        agent.sees(&all, SOON);
    }
    agents
}

fn done(agent: &Agent, words: &[&str]) {
    let out = agent.run(words);
    assert_eq!(out.code, Some(0), "{words:?}: {}{}", out.stdout, out.stderr);
}

const GATHERING: &str = "==> Gathering installed encryption keys...\n\ndc1 (LAN):\n";

fn listed(agent: &Agent) -> String {
    let out = agent.run(&["keyring", "-list"]);
    assert_eq!(out.code, Some(0), "{}", out.stderr);
    out.stdout
}

/// Number of failed probes, suspicions and failures on all agents. Changing a key must not cause
/// any.
fn count_problems(agents: &[Agent]) -> u64 {
    let names = ["probes_failed", "suspicions", "failures_declared", "refutations"];
    agents.iter().flat_map(|a| names.map(|name| a.metric(name))).sum()
}

/// Replaces the gossip key `old` by `new`. Returns the number of failed probes, suspicions and
/// failures meanwhile.
fn rotate(agents: &[Agent], old: &str, new: &str) -> u64 {
    let problems_before = count_problems(agents);
    let probes = |a: &Agent| a.metric("probes");
    let before: Vec<u64> = agents.iter().map(probes).collect();
    assert_eq!(listed(&agents[1]), format!("{GATHERING}  {old} [5/5]\n"));
    done(&agents[0], &["keyring", "-install", new, "-relay-factor=3"]);
    done(&agents[0], &["keyring", "-install", new]);
    done(&agents[3], &["keyring", "-use", new]);
    let out = agents[3].run(&["keyring", "-remove", new]);
    assert_eq!(out.code, Some(1));
    assert!(out.stderr.contains("still encrypts with this key"), "{}", out.stderr);
    done(&agents[4], &["keyring", "-remove", old]);
    done(&agents[4], &["keyring", "-remove", old]);
    for agent in agents {
        assert_eq!(listed(agent), format!("{GATHERING}  {new} [5/5]\n"));
    }
    // Wait until each agent has sent more probes with the new key.
    for (agent, before) in agents.iter().zip(before) {
        crate::support::until("more probes", 3 * SOON, || {
            let now = probes(agent);
            if now >= before + 8 { Ok(()) } else { Err(format!("{now} of {before} + 8")) }
        });
        println!("{}: {} probes, {} late", agent.name, probes(agent), agent.metric("probes_late"));
        // No agent has received a packet with an unknown key.
        assert_eq!(agent.metric("drop_key"), 0, "{}", agent.tail());
    }
    count_problems(agents) - problems_before
}

#[test]
fn the_key_can_be_changed_without_failed_probes() {
    let Some(lab) = lab!() else { return };
    let mut old = key();
    let mut new = key();
    let mut agents = cluster(&lab, 5, &old);
    // Retry, because a probe can fail at any time on a busy machine. A bug in the rotation would
    // show each time.
    let mut tries = 1;
    while rotate(&agents, &old, &new) > 0 {
        let tails: String = agents.iter().map(Agent::tail).collect();
        assert!(tries < 3, "each key change causes problems: {tails}");
        tries += 1;
        (old, new) = (new, key());
    }
    for agent in &agents {
        let logged = [&old, &new].map(|key| agent.process.lines_with(key).len());
        assert_eq!(logged, [0, 0], "a key is in the log");
    }

    // A restarted agent uses the saved key instead of the one in `-encrypt`.
    agents[2].kill();
    agents[2] = start(&lab, 2, &old);
    agents[2].line("-encrypt has no effect", SOON);
    let all: Vec<_> = NAMES.iter().map(|name| (*name, "alive")).collect();
    for agent in &agents {
        agent.sees(&all, SOON);
    }
    assert_eq!(listed(&agents[2]), format!("{GATHERING}  {new} [5/5]\n"));

    let late = lab.agent("late", "127.0.0.20").arg(format!("-encrypt={old}")).start();
    let out = late.run(&["join", "127.0.0.10"]);
    assert_eq!(out.code, Some(1));
    assert!(out.stderr.contains("encryption keys do not match"), "{}", out.stderr);
    // The error must name the saved keyring, because changing -encrypt alone would not help.
    assert!(out.stderr.contains("serf/local.keyring"), "{}", out.stderr);
}

#[test]
fn an_operation_can_be_repeated_if_a_member_does_not_answer() {
    let Some(lab) = lab!() else { return };
    let old = key();
    let new = key();
    let mut agents = cluster(&lab, 3, &old);
    done(&agents[0], &["keyring", "-install", &new]);
    agents[2].process.signal(rustix::process::Signal::STOP);
    let out = agents[0].run(&["keyring", "-use", &new]);
    agents[2].process.signal(rustix::process::Signal::CONT);
    assert_eq!(out.code, Some(1), "{}", out.stdout);
    let stderr = &out.stderr;
    assert!(stderr.contains("nothing was changed") && stderr.contains("agent-three"), "{stderr}");
    let all: Vec<_> = NAMES[..3].iter().map(|name| (*name, "alive")).collect();
    for agent in &agents {
        agent.sees(&all, SOON);
    }
    done(&agents[1], &["keyring", "-use", &new]);
    let json = agents[2].get("/v1/operator/keyring").json();
    assert_eq!(json[0]["PrimaryKeys"][&new], 3, "{json}");
    assert_eq!(json[0]["Keys"][&old], 3);
    assert_eq!((&json[0]["NumNodes"], &json[0]["Datacenter"]), (&3.into(), &"dc1".into()));
}

#[test]
fn errors_of_unencrypted_agents_and_damaged_keyrings() {
    let Some(lab) = lab!() else { return };
    let unencrypted = lab.agent("unencrypted", "127.0.0.10").start();
    for words in [&["keyring", "-list"][..], &["keyring", "-install", &key()]] {
        let out = unencrypted.run(words);
        assert_eq!(out.code, Some(1));
        assert!(out.stderr.contains("this agent is not encrypted"), "{}", out.stderr);
    }
    let out = unencrypted.run(&["keyring", "-install", "c2hvcnQ="]);
    assert!(out.stderr.contains("the key is 5 bytes long; use 16, 24 or 32"), "{}", out.stderr);
    let out = unencrypted.run(&["keyring"]);
    assert!(out.code == Some(1) && out.stderr.contains("Exactly one of"), "{}", out.stderr);

    let spec = lab.agent("encrypted", "127.0.0.11");
    let mut encrypted = spec.clone().arg(format!("-encrypt={}", key())).start();
    encrypted.kill();
    let file = spec.data().join("serf/local.keyring");
    fs::write(&file, "[\"half a key").unwrap();
    let mut broken = spec.spawn();
    let status = broken.process.wait(SOON);
    assert_eq!(status, Some(1), "{}", broken.tail());
    let tail = broken.tail();
    assert!(tail.contains("serf/local.keyring is no keyring"), "{tail}");
    assert!(tail.contains("move it away and give the key"), "{tail}");
    assert!(!tail.contains("half a key"));
}

/// A key change must not depend on the WAN pool, whose port may be blocked in a lone datacenter.
#[test]
fn the_pool_of_all_datacenters_does_not_matter_to_a_single_one() {
    let Some(lab) = lab!() else { return };
    let old = key();
    let new = key();
    let encrypt = format!("-encrypt={old}");
    let one = lab.agent("one", "127.0.0.10").server().arg("-serf-wan-port=-1").arg(&encrypt);
    let one = one.start();
    let two = lab.agent("two", "127.0.0.11").arg("-server").arg(&encrypt);
    let two = two.arg("-retry-join=127.0.0.10").start();
    one.sees(&[("one", "alive"), ("two", "alive")], SOON);
    done(&one, &["keyring", &format!("-install={new}")]);
    done(&two, &["keyring", &format!("-use={new}")]);
    done(&two, &["keyring", &format!("-remove={old}")]);
}

#[test]
fn keys_can_stay_off_the_disk() {
    let Some(lab) = lab!() else { return };
    let old = key();
    let new = key();
    let spec = lab.agent("one", "127.0.0.10").server().arg(format!("-encrypt={old}"));
    let file = lab.path("data-one/serf/local.keyring");
    let one = spec.clone().arg("-disable-keyring-file").start();
    for words in [["-install", &new], ["-use", &new], ["-remove", &old]] {
        done(&one, &[&["keyring"], &words[..]].concat());
    }
    assert!(listed(&one).contains(&new));
    assert!(!file.exists());
    drop(one);
    let one = spec.clone().arg("-disable-keyring-file").start();
    assert!(listed(&one).contains(&old));
    drop(one);
    // Without `-disable-keyring-file`, the keyring is saved. With that flag, a saved keyring is
    // ignored.
    drop(spec.start());
    assert!(file.exists());
    let one = spec.arg("-disable-keyring-file").start();
    one.line("the saved keyring has no effect", SOON);
}

#[test]
fn a_list_can_have_only_some_of_the_keys() {
    let Some(lab) = lab!() else { return };
    let old = key();
    let new = key();
    let spec = lab.agent("one", "127.0.0.10").server().arg(format!("-encrypt={old}"));
    let one = spec.start();
    let other = lab.agent("two", "127.0.0.11").server().arg(format!("-encrypt={old}"));
    let other = other.arg("-datacenter=dc2").arg("-retry-join-wan=127.0.0.10").start();
    let all = || one.run(&["keyring", "-list"]).stdout;
    eventually("both datacenters", SOON, || all().contains("dc2 (LAN)"));
    done(&other, &["keyring", &format!("-install={new}")]);
    let primary = format!("  {old} [1/1]\n");
    let both = all();
    assert!(both.contains(&new), "{both}");
    let list = |words: &[&str]| one.run(&[&["keyring"], words].concat());
    let local = list(&["-list", "-local-only"]).stdout;
    assert_eq!(local.matches(":\n").count(), 1, "only dc1 (LAN): {local}");
    assert!(local.starts_with(GATHERING) && local.contains(&old) && local.contains(&new));
    let used = list(&["-list-primary"]).stdout;
    let head = "==> Gathering installed primary encryption keys...\n\nWAN:\n";
    assert_eq!(
        used,
        format!("{head}  {old} [2/2]\n\ndc1 (LAN):\n{primary}\ndc2 (LAN):\n{primary}")
    );
    for words in [&["-list-primary", "-list"][..], &["-local-only", "-use", &new]] {
        let wrong = list(words);
        assert_eq!(wrong.code, Some(1), "{words:?}: {}", wrong.stdout);
    }
    let reply = |method: &str, value: &str| {
        let path = format!("/v1/operator/keyring?local-only={value}");
        let body = "{}".as_bytes();
        crate::support::http::request_with(one.http(), method, &path, body).expect("a reply").status
    };
    assert_eq!((reply("GET", "0"), reply("GET", "x"), reply("PUT", "true")), (200, 400, 400));
}

/// If the WAN pool changed its key alone, a server that restarts with the old key would not find
/// the other datacenters.
#[test]
fn a_refused_change_leaves_the_pool_of_all_servers_as_it_is() {
    let Some(lab) = lab!() else { return };
    let old = key();
    let new = key();
    let encrypt = format!("-encrypt={old}");
    let one = lab.agent("one", "127.0.0.10").server().arg(&encrypt).start();
    done(&one, &["keyring", &format!("-install={new}")]);
    // This agent joins after the installation, so it lacks the new key.
    let two = lab.agent("two", "127.0.0.11").arg(&encrypt).arg("-retry-join=127.0.0.10").start();
    two.sees(&[("one", "alive"), ("two", "alive")], SOON);
    let refused = one.run(&["keyring", &format!("-use={new}")]);
    assert!(refused.stderr.contains("nothing was changed: two"), "{refused:?}");
    let used = one.run(&["keyring", "-list-primary"]).stdout;
    assert!(used.contains("WAN:") && used.contains("(LAN)") && !used.contains(&new), "{used}");
}

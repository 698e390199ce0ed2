//! `adopt`: a running cluster gets invitations, TLS, gossip encryption and ACLs.

use std::{fs, path::Path, process::Command, sync::mpsc, thread, time::Duration};

use hickory_proto::rr::RecordType;
use serde_json::Value;

use crate::{
    enrollment::{
        hosts::{SOON, has_voters, secret},
        joining::Host,
    },
    support::{Agent, Lab, binary, eventually, lab, until},
};

pub(super) const KEY: &str = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=";
pub(super) const ROOT: &str = "5e1d2c58-93a1-4b0e-8c57-2f6a1d7b9e30";
const NO_KEY: &str = "ThisClusterHasNoGossipKeyAsOfYet";

/// Starts the agent of the host 127.0.0.`n` with settings that an operator has written.
pub(super) fn by_hand(host: &Host<'_>, name: &str, n: u8, settings: &str) -> Agent {
    let data = host.dir.join("data");
    let common = format!(
        "node_name = {name:?}\nbind_addr = \"127.0.0.{n}\"\ndata_dir = {data:?}\n\
         retry_join = [\"127.0.0.11\"]\nretry_interval = \"1s\"\n"
    );
    fs::create_dir_all(host.file("")).unwrap();
    fs::write(host.file("own.hcl"), common + settings).unwrap();
    host.start()
}

fn servers(count: usize) -> String {
    format!("server = true\nbootstrap_expect = {count}\n")
}

/// Runs `adopt`, and returns the command for the other servers.
pub(super) fn adopt(host: &Host<'_>, flags: &str) -> String {
    let said = host.ok(&format!("adopt -yes {flags}"));
    let join = said.lines().find_map(|line| line.trim().strip_prefix("sudo quorate "));
    join.unwrap_or_default().to_owned()
}

/// Runs a command once, which must succeed.
pub(super) fn once(host: &Host<'_>, line: &str) -> String {
    let output = host.run(line);
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    output.stdout
}

pub(crate) fn shows(host: &Host<'_>, text: &str) {
    until(text, SOON, || {
        let output = host.run("hosts");
        if output.stdout.contains(text) { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

pub(crate) fn is_done(host: &Host<'_>) {
    until("the adoption is done", 2 * SOON, || {
        let said = host.ok("hosts");
        if said.contains("Adoption") { Err(said) } else { Ok(()) }
    });
}

fn node_ids(agent: &Agent, token: &str) -> Vec<Value> {
    let nodes = agent.get(&format!("/v1/catalog/nodes?token={token}")).json();
    nodes.as_array().unwrap().iter().map(|node| node["ID"].clone()).collect()
}

fn resolves(agent: &Agent, service: &str) -> bool {
    agent.dig(&format!("{service}.service.consul"), RecordType::A).answers().len() == 1
}

/// Runs `command`, while another thread repeats `request` with a `pause` before each.
pub(super) fn repeating<T>(
    pause: Duration,
    request: impl Fn() + Send,
    command: impl FnOnce() -> T,
) -> T {
    let (running, has_ended) = mpsc::channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || {
            while has_ended.recv_timeout(pause) == Err(mpsc::RecvTimeoutError::Timeout) {
                request();
            }
        });
        let _running = running;
        command()
    })
}

/// Runs `command` while applications use `agent`. None of their requests may fail.
fn serving(agent: &Agent, command: impl FnOnce() -> String) -> String {
    let request = || {
        assert!(resolves(agent, "db"));
        assert_eq!(agent.get("/v1/kv/lock?index=1000000&wait=50ms").status, 200);
    };
    repeating(Duration::ZERO, request, command)
}

pub(super) fn has_only_advice(host: &Host<'_>, advice: &str) {
    until("doctor has only advice", SOON, || {
        let said = host.run("doctor").stdout;
        let has_fault = said.lines().any(|line| line.starts_with("fault "));
        if said.contains(advice) && !has_fault { Ok(()) } else { Err(said) }
    });
}

pub(super) fn has_no_fault(host: &Host<'_>) {
    until("doctor finds no fault", SOON, || {
        let output = host.run("doctor");
        let is_clean = output.code == Some(0) && !output.stdout.contains("adoption");
        if is_clean { Ok(()) } else { Err(output.stdout) }
    });
}

#[test]
fn an_open_cluster_keeps_serving_its_applications_and_then_limits_its_hosts() {
    let Some(lab) = lab!() else { return };
    let names = [("s1", 11), ("s2", 12), ("s3", 13), ("c1", 14), ("c2", 15)];
    let [s1, s2, s3, c1, c2] = &names.map(|(name, n)| Host::new(&lab, name, n));
    let agents = Vec::from_iter([s1, s2, s3, c1, c2].iter().zip(names).map(|(host, (name, n))| {
        by_hand(host, name, n, &if name.starts_with('s') { servers(3) } else { String::new() })
    }));
    eventually("all vote", SOON, || has_voters(s1, 3));
    c1.ok("services register -name=web -port=80");
    c2.ok("services register -name=db -port=5432");
    c1.ok("kv put a 1");
    let session = agents[3].put("/v1/session/create").json()["ID"].as_str().unwrap().to_owned();
    assert_eq!(agents[3].put(&format!("/v1/kv/lock?acquire={session}")).body.trim(), "true");
    eventually("all are members", SOON, || node_ids(&agents[0], "").len() == 5);
    let ids = node_ids(&agents[0], "");
    let works_as_before = || {
        for agent in &agents {
            eventually("DNS answers", SOON, || resolves(agent, "web") && resolves(agent, "db"));
        }
        for host in [c1, c2] {
            host.ok("kv put -token=made-up a 2");
        }
        assert_eq!(agents[4].get("/v1/kv/lock").json()[0]["Session"], *session);
    };

    let snapshot = lab.path("open.snap").display().to_string();
    s1.ok(&format!("snapshot save {snapshot}"));
    s1.fails("init", "run 'quorate adopt' on a server");
    c1.fails("adopt -yes", "this agent is no server");
    s1.fails("adopt", "add -yes");
    assert!(!s1.file("cluster").exists());
    let join = adopt(s1, "");
    assert_eq!(adopt(s1, ""), join, "a repetition continues the same adoption");
    s2.fails("adopt -yes", "another server has begun an adoption");
    s1.fails("adopt -finish -yes", "all servers must join first");
    c1.fails(&join, "the invitation is not for clients");
    s1.fails("invite", "the adoption still waits for servers");
    serving(&agents[1], || once(s2, &join));
    shows(s1, "Missing: s3.");
    has_only_advice(s1, "not joined: s3");
    works_as_before();

    once(s3, &join);
    let reach = s2.dir.join("data/former-trust/reach");
    eventually("phase 2 begins", SOON, || fs::read_to_string(&reach).unwrap() == "clients\n");
    once(s2, "invite");
    shows(s1, "Missing: c1, c2.");
    s1.fails("adopt -abort", "there is no way back");
    s1.fails("hosts -enforce -yes", "the adoption ends with enforcement");
    eventually("doctor names them", SOON, || s1.run("doctor").stdout.contains("joined: c1, c2"));
    assert!(!s1.run("doctor").stdout.contains("hosts -enforce"));
    works_as_before();
    assert_eq!(agents[4].put("/v1/acl/bootstrap").status, 403);
    assert_eq!(agents[4].get("/v1/snapshot").status, 403, "it has the new CA");
    s1.ok("acl token list");
    let saving = format!("snapshot save -token={} {snapshot}.2", secret(s1, "management"));
    c1.fails(&saving, "this host has not joined the adoption");
    let invitation = s2.invite("-service=web");
    assert!(serving(&agents[3], || once(c1, &invitation)).contains("It may announce: web."));
    once(c1, &saving);
    shows(s1, "Missing: c2.");
    works_as_before();

    once(c2, &s1.invite("-service=cache"));
    is_done(s1);
    works_as_before();
    assert!(once(s1, "adopt").contains("This cluster is adopted."));
    assert_eq!(node_ids(&agents[0], ""), ids);
    let keys = s1.ok("keyring -list");
    assert!(keys.contains("[5/5]") && !keys.contains(NO_KEY), "{keys}");
    let stranger = Host::new(&lab, "x", 16);
    let _stranger = by_hand(&stranger, "x", 16, "");
    stranger.ok("members");
    stranger.fails("join 127.0.0.11", "encrypt");

    eventually("the leader knows who would lose access", SOON, || {
        s1.run("acl default deny").stdout.contains(r#"key "a" { policy = "write" }"#)
    });
    let keep = "hosts -node=c2 -allow=db";
    assert!(s1.run("acl default deny").stdout.contains(keep), "db would leave DNS");
    once(s1, keep);
    assert!(!s1.ok("acl suggest").contains("keyring"), "the leader's own requests count");
    once(s1, "acl default deny -yes");
    eventually("it is denied", SOON, || agents[3].put("/v1/kv/a").status == 403);
    assert_eq!(agents[3].put("/v1/kv/a?token=made-up").status, 403);
    c1.fails("services register -name=db", "403");
    let limited = once(s1, "hosts -limit-all -yes");
    assert!(
        limited.contains("Limited c2.") && !limited.contains("tokens of their own"),
        "{limited}"
    );
    assert!(agents.iter().all(|agent| resolves(agent, "web") && resolves(agent, "db")));
    has_no_fault(s1);
    s1.ok(&format!("snapshot restore {snapshot}"));
    assert_eq!(s1.ok("kv get a"), "1");
    assert_eq!(agents[0].put("/v1/acl/bootstrap").status, 403);
    assert_eq!(agents[0].put("/v1/kv/a").status, 403, "a restore keeps the default policy");
    once(s1, "acl default allow -yes");
    eventually("it is allowed again", SOON, || agents[3].put("/v1/kv/a").status == 200);
}

#[test]
fn a_host_that_was_off_holds_the_adoption_up_and_returns_with_one_join() {
    let Some(lab) = lab!() else { return };
    let [s1, c1, c2] = [("s1", 11), ("c1", 12), ("c2", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let common = format!(
        "encrypt = {KEY:?}\nverify_server_hostname = true\n\
         acl {{ enabled = true, default_policy = \"deny\", tokens {{ default = {ROOT:?} }} }}\n"
    );
    let server = format!(
        "{common}{}auto_encrypt {{ allow_tls = true }}\nverify_incoming_rpc = true\n\
         acl {{ tokens {{ initial_management = {ROOT:?} }} }}\n",
        servers(1)
    );
    let client = format!("{common}auto_encrypt {{ tls = true }}\n");
    let mut first = by_hand(&s1, "s1", 11, &server);
    let mut waiting = by_hand(&c1, "c1", 12, &client);
    let mut off = by_hand(&c2, "c2", 13, &client);
    c1.ok("kv put a 1");
    c2.ok("services register -name=db");
    off.kill();
    let snapshot = lab.path("before.snap").display().to_string();
    s1.ok(&format!("snapshot save {snapshot}"));

    assert_eq!(adopt(&s1, ""), "", "there is no other server");
    shows(&s1, "Missing: c1, c2.");
    let cas = || {
        let issued = fs::read_to_string(s1.dir.join("data/certificates.pem")).unwrap();
        issued.matches("BEGIN CERTIFICATE").count() - 1
    };
    s1.ok(&format!("snapshot restore {snapshot}"));
    // A client that has not joined still gets certificates from the former CA, also after a reboot.
    first.kill();
    waiting.kill();
    fs::remove_file(c1.dir.join("data/certificates.pem")).unwrap();
    let first = s1.start();
    let _waiting = c1.start();
    c1.ok("kv put a 2");
    once(&c1, &s1.invite(""));
    shows(&s1, "Missing: c2.");

    assert!(once(&s1, "adopt -finish -yes").contains("join' there: c2."));
    is_done(&s1);
    assert!(!s1.ok("keyring -list").contains(KEY));
    let _off = c2.start();
    assert_ne!(c2.run("kv get a").code, Some(0), "it is locked out");
    once(&c2, &s1.invite(""));
    assert_eq!(c2.ok(&format!("kv get -token={ROOT} a")), "2");
    eventually("its service is back", SOON, || resolves(&first, "db"));
    assert!(!s1.dir.join("data/former-trust").exists());
    assert_eq!(cas(), 1, "the restore has not brought the former CA back");

    let old = secret(&c1, "host");
    once(&c1, &format!("{} -rotate", s1.invite("")));
    c1.ok("acl token read -self");
    s1.fails(&format!("acl token read -self -token={old}"), "ACL not found");
    s1.ok("force-leave -evict c2");
    has_no_fault(&s1);
}

/// Creates a CA and the certificates of agents in the lab. Returns the settings of a server and of
/// a client.
fn own_ca(lab: &Lab) -> [String; 2] {
    let dir = lab.path("");
    for line in ["tls ca create", "tls cert create -server", "tls cert create -client"] {
        let made = Command::new(binary::path()).args(line.split(' ')).current_dir(&dir).output();
        assert!(made.unwrap().status.success(), "{line}");
    }
    let file = |name: &str| Path::new(&dir).join(name);
    ["server", "client"].map(|role| {
        format!(
            "encrypt = {KEY:?}\nca_file = {:?}\ncert_file = {:?}\nkey_file = {:?}\n\
             verify_incoming_rpc = true\nverify_server_hostname = true\n",
            file("consul-agent-ca.pem"),
            file(&format!("dc1-{role}-consul-0.pem")),
            file(&format!("dc1-{role}-consul-0-key.pem")),
        )
    })
}

#[test]
fn an_aborted_adoption_leaves_nothing_and_another_one_can_follow() {
    let Some(lab) = lab!() else { return };
    let names = [("s1", 11), ("s2", 12), ("s3", 13), ("c1", 14)];
    let [s1, s2, s3, c1] = &names.map(|(name, n)| Host::new(&lab, name, n));
    let [server, client] = own_ca(&lab);
    let server = server + &servers(3);
    let agents = Vec::from_iter([s1, s2, s3, c1].iter().zip(names).map(|(host, (name, n))| {
        by_hand(host, name, n, if name == "c1" { &client } else { &server })
    }));
    eventually("all vote", SOON, || has_voters(s1, 3));
    c1.ok("kv put a 1");

    fs::write(s3.file("cluster.hcl"), "log_level = \"info\"\n").unwrap();
    s3.fails("adopt -abort", "rename that file first");
    fs::remove_file(s3.file("cluster.hcl")).expect("the operator's file is still there");

    let first = adopt(s1, "");
    once(s2, &first);
    once(s1, "adopt -abort");
    eventually("doctor says it", SOON, || s1.run("doctor").stdout.contains("it was aborted"));
    s2.fails("adopt -yes", "run 'quorate adopt -abort' first");
    let second = adopt(s3, "");
    s2.fails(&second, "run 'quorate adopt -abort' here first");
    once(s2, "adopt -abort");
    for host in [s1, s2] {
        assert_eq!(fs::read_dir(host.file("")).unwrap().count(), 1, "only the operator's file");
    }
    assert_eq!(agents[0].get("/v1/acl/tokens").status, 401, "ACLs are still off");
    c1.ok("kv put a 2");

    for host in [s1, s2] {
        once(host, &second);
    }
    shows(s1, "Missing: c1.");
    assert_eq!(c1.ok("kv get a"), "2");
    once(c1, &s1.invite(""));
    is_done(s1);
    // The agents no longer need the operator's certificates.
    drop(agents);
    fs::remove_file(lab.path("consul-agent-ca.pem")).unwrap();
    let _agents = [s1, s2, s3, c1].map(Host::start);
    let is_read = || c1.run("kv get a").stdout == "2\n";
    eventually("the cluster is back", SOON, is_read);
    has_no_fault(s1);
}

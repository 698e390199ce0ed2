//! `init`, `invite`, `join TOKEN` and `keyring -rotate`.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    net::TcpListener,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use hickory_proto::rr::RecordType;
use net_tokio::{certificates::tls::Authority, enrollment::Invitation};

use crate::{
    acl::tokens::containing,
    enrollment::hosts::{secret, token},
    support::{Agent, Lab, Output, Process, binary, eventually, lab, quorate, until},
};

const SOON: Duration = Duration::from_secs(60);

/// The host 127.0.0.N, with its own directories.
pub(crate) struct Host<'a> {
    lab: &'a Lab,
    name: &'a str,
    ip: String,
    pub(crate) dir: PathBuf,
}

impl<'a> Host<'a> {
    pub(crate) fn new(lab: &'a Lab, name: &'a str, n: u8) -> Self {
        Self { lab, name, ip: format!("127.0.0.{n}"), dir: lab.path(&format!("host-{n}")) }
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.dir.join("etc").join(name)
    }

    /// Runs a command as root of this host would.
    pub(crate) fn spawn(&self, variable: &str, line: &str) -> Process {
        let etc = self.dir.join("etc");
        let program = binary::path().display();
        let own = format!("QUORATE_CONFIG_DIR={} CONSUL_HTTP_ADDR={}", etc.display(), self.ip);
        let line = format!("{own} {variable} {program} {line}");
        Process::start(Path::new("env"), &Vec::from_iter(line.split_whitespace()))
    }

    pub(crate) fn run(&self, line: &str) -> Output {
        self.spawn("", line).finish(2 * SOON)
    }

    /// Repeats a command until it succeeds, and returns its output.
    pub(crate) fn ok(&self, line: &str) -> String {
        let mut stdout = String::new();
        until(line, SOON, || {
            let output = self.run(line);
            stdout = output.stdout;
            if output.code == Some(0) { Ok(()) } else { Err(output.stderr) }
        });
        stdout.trim().to_owned()
    }

    pub(crate) fn flags(&self) -> String {
        let data = self.dir.join("data");
        format!("-node={} -bind={} -data-dir={}", self.name, self.ip, data.display())
    }

    pub(crate) fn start(&self) -> Agent {
        let dir = self.dir.join("etc");
        let client = format!("-client={}", self.ip);
        let words = ["agent", "-config-dir", dir.to_str().unwrap(), &client, "-until-stdin-ends"];
        self.lab.agent(self.name, &self.ip).spawn_words(&words)
    }

    /// Runs `init` or `join`, and starts the agent.
    pub(crate) fn set_up(&self, command: &str) -> Agent {
        let output = self.run(&format!("{command} {}", self.flags()));
        assert_eq!(output.code, Some(0), "{output:?}");
        let agent = self.start();
        self.ok("acl token read -self");
        // With systemd, `init` waits for this, too.
        if command.starts_with("init") {
            self.await_own_record();
        }
        agent
    }

    /// The command with which another host joins.
    pub(crate) fn invite(&self, flags: &str) -> String {
        format!("join {}", self.ok(&format!("invite -format=token {flags}")))
    }

    pub(crate) fn fails(&self, line: &str, why: &str) {
        let output = self.run(line);
        assert!(output.code == Some(1) && output.stderr.contains(why), "{why}: {output:?}");
    }

    pub(crate) fn is_refused(&self, join: &str, why: &str) {
        self.fails(&format!("{join} {}", self.flags()), why);
        assert!(!self.dir.exists(), "{why}: files are left");
    }

    /// Waits for the record of the first server, which writes it a moment after its start.
    fn await_own_record(&self) {
        self.ok(&format!("acl token read -self -token={}", secret(self, "host")));
    }

    /// Waits until the agent has saved a copy of the ACLs that has this token.
    pub(crate) fn await_saved_token(&self, token: &str) {
        let shown = self.ok(&format!("acl token read -self -token={token}"));
        let accessor = shown.split_whitespace().nth(1).unwrap();
        let saved = || fs::read_to_string(self.dir.join("data/access.json")).unwrap_or_default();
        // An agent makes a long pause after a slow write.
        eventually("the token is saved", 2 * SOON, || saved().contains(accessor));
    }

    pub(crate) fn sees(&self, node: &str, status: &str) {
        eventually(status, SOON, || {
            self.run("members").stdout.lines().any(|l| l.starts_with(node) && l.contains(status))
        });
    }
}

#[test]
fn each_host_takes_one_command_and_gets_only_its_own_permissions() {
    let Some(lab) = lab!() else { return };
    let [s1, s2, c1] = [("s1", 11), ("s2", 12), ("c1", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let _first = s1.set_up("init -datacenter=east");
    let server = s2.set_up(&s1.invite("-server"));
    let join = s2.invite("-service=db");
    let client = c1.set_up(&join);
    c1.ok("services register -name=db -port=5432 -user=root");
    c1.ok("reload");
    eventually("DNS needs no token", SOON, || {
        server.dig("db.service.east.consul", RecordType::A).answers().len() == 1
    });
    for line in ["services register -name=web", "kv put a b", "invite", "keyring -list"] {
        c1.fails(line, "403");
    }
    c1.fails("intention create web db", "403");
    c1.fails("services register -name=db -http-addr=127.0.0.11:8500", "403");
    let empty = lab.write("empty", "\n").display().to_string();
    for file in [empty.as_str(), ""] {
        s1.fails(&format!("kv put -token-file={file} a b"), "a request without a token");
    }
    let output = s1.spawn(&format!("CONSUL_HTTP_TOKEN_FILE={empty}"), "kv put a b").finish(SOON);
    assert!(output.stderr.contains("a request without a token"), "{output:?}");
    assert_eq!(client.get("/v1/catalog/nodes").body.trim(), "[]", "without a token");
    assert!(!fs::read_to_string(c1.file("cluster.hcl")).unwrap().contains("PRIVATE KEY"));
    eventually("both vote", SOON, || {
        s1.ok("operator raft list-peers").matches("true").count() == 2
    });

    for (host, line) in [(&s1, "init"), (&c1, &*join)] {
        let before = fs::read(host.file("cluster.hcl")).unwrap();
        host.ok(line);
        assert_eq!(fs::read(host.file("cluster.hcl")).unwrap(), before, "a second {line}");
    }
    let said = c1.ok(&join);
    assert!(said.contains("host as c1") && said.contains("not used the invitation"), "{said}");
    c1.fails("init", "this host has joined a cluster; nothing was changed");
    fs::remove_file(s1.file("cluster.hcl")).unwrap();
    s1.fails(&format!("init {}", s1.flags()), "an agent has run on this host before");
}

#[test]
fn a_bad_invitation_gets_a_clear_error_and_leaves_nothing_behind() {
    let Some(lab) = lab!() else { return };
    let [s1, other, c1, new, twin] = [("s1", 11), ("x", 12), ("c1", 13), ("c2", 14), ("S1", 15)]
        .map(|(name, ip)| Host::new(&lab, name, ip));
    let _servers = [s1.set_up("init"), other.set_up("init")];
    let expired = s1.invite("-ttl=1s");
    let used = s1.invite("");
    twin.is_refused(&used, "the node name S1 belongs to a live member");
    Host { ip: "192.0.2.1".into(), ..Host::new(&lab, "c2", 14) }.is_refused(&used, "cannot listen");
    new.is_refused(&used[..used.len() - 1], "mistyped or incomplete");
    c1.ok(&format!("{used} {}", c1.flags()));
    new.is_refused(&used, "the invitation is used up");
    Host::new(&lab, "c1", 16).is_refused(&s1.invite(""), "a host that has just enrolled");
    // Remove the settings, as if `join` had crashed before its last step.
    fs::remove_file(c1.file("cluster.hcl")).unwrap();
    assert!(c1.ok(&format!("{used} {}", c1.flags())).contains("has not used the invitation"));
    let _client = c1.set_up(&used);

    let revoked = s1.invite("-uses=unlimited");
    let list = s1.ok("invite -list");
    let snapshot = lab.path("backup.snap").display().to_string();
    s1.ok(&format!("snapshot save {snapshot}"));
    s1.ok(&format!("invite -revoke={}", &list.lines().last().unwrap()[..12]));
    s1.ok(&format!("snapshot restore {snapshot}"));
    new.is_refused(&revoked, "the invitation was revoked");
    eventually("it expires", SOON, || s1.ok("invite -list").contains("expired"));
    new.is_refused(&expired, "the invitation expired at");
    new.is_refused(&other.invite("-address=127.0.0.11"), "does not match the fingerprint");
    new.is_refused(&s1.invite("-address=127.0.0.11:9"), "no server is reachable");
    c1.fails(&other.invite(""), "this host belongs to another cluster");
    for flags in ["-uses=0", "-ttl=9000h", "-server -uses=unlimited", "-service=a\"", "-address=/"]
    {
        s1.fails(&format!("invite {flags}"), "400");
    }
}

#[test]
fn an_invitation_outlasts_a_rotation_of_the_agent_ca() {
    let Some(lab) = lab!() else { return };
    let [s1, other, c1] = [("s1", 11), ("x", 12), ("c1", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let mut server = s1.set_up("init");
    let join = s1.invite("");
    server.kill();
    other.ok(&format!("init {}", other.flags()));
    let settings = |host: &Host<'_>| fs::read_to_string(host.file("cluster.hcl")).unwrap();
    let ca = |host: &Host<'_>| settings(host).split_once("\nconnect {").unwrap().1.to_owned();
    fs::write(s1.file("cluster.hcl"), settings(&s1).replace(&ca(&s1), &ca(&other))).unwrap();
    let server = s1.start();
    s1.ok("acl token read -self");
    eventually("the rotation", SOON, || {
        server.get("/v1/connect/ca/roots?pem=true").body.contains(certificate(&other).trim())
    });
    // The server may still be starting.
    c1.ok(&format!("{join} {}", c1.flags()));
    let _client = c1.start();
    c1.ok("acl token read -self");
    assert_eq!(certificate(&c1), certificate(&s1) + &certificate(&other));
}

/// Restarts the only server with a new agent CA.
pub(super) fn rotate_agent_ca(host: &Host<'_>, server: &mut Agent, lifetime: Duration) {
    // CAs are stored by the second in which they were added.
    std::thread::sleep(Duration::from_secs(1));
    let ca = Authority::create("dc1.consul", lifetime).unwrap();
    let both = ca.to_pem();
    let (key, root) = both.split_at(both.find("-----BEGIN CERTIFICATE").unwrap());
    let settings = fs::read_to_string(host.file("cluster.hcl")).unwrap();
    let (rest, _) = settings.split_once("\nconnect {").unwrap();
    let config = format!("ca_config {{ root_cert = {root:?}, private_key = {key:?} }}");
    let settings = format!("{rest}\nconnect {{ {config} }}\nbootstrap_expect = 1\n");
    server.kill();
    fs::write(host.file("cluster.hcl"), settings).unwrap();
    *server = host.start();
    server.line("new authority for certificates", SOON);
}

#[test]
fn hosts_and_invitations_outlast_many_rotations_and_no_invitation_outlasts_a_ca() {
    let Some(lab) = lab!() else { return };
    let [s1, c1, c2] = [("s1", 11), ("c1", 12), ("c2", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let mut server = s1.set_up("init");
    let join = s1.invite("-uses=2");
    c1.set_up(&join).kill();
    for _ in 0..10 {
        rotate_agent_ca(&s1, &mut server, Duration::from_hours(48));
    }
    let _client = c1.start();
    c1.ok("acl token read -self");
    c2.ok(&format!("{join} {}", c2.flags()));
    assert_eq!(certificate(&c2).matches("BEGIN").count(), 11);

    let expiry = |at: &Host<'_>, ttl: &str| {
        let created = at.ok(&format!("invite -format=json -ttl={ttl}"));
        let created: serde_json::Value = serde_json::from_str(&created).unwrap();
        created["ExpirationTime"].as_str().unwrap().to_owned()
    };
    let shortened = expiry(&s1, "720h");
    assert!(expiry(&s1, "47h") < shortened);
    // In another cluster, no CA shortens an invitation.
    let other = Host::new(&lab, "x", 14);
    let _other = other.set_up("init");
    assert!(shortened < expiry(&other, "49h"));
}

fn certificate(host: &Host<'_>) -> String {
    fs::read_to_string(host.file("cluster/ca.pem")).unwrap()
}

#[test]
fn a_host_that_may_read_no_other_node_learns_that_its_gossip_port_is_closed() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init");
    let rules = r#"agent_prefix "" { policy = "write" }"#;
    let path = format!("/v1/quorate/doctor?inbound&token={}", token(&lab, &s1, "agent", rules));
    // Nothing listens at the address that this host advertises.
    let client = c1.set_up(&format!("{} -advertise=127.0.0.22", s1.invite("")));
    until("the closed port", SOON, || match client.get(&path).body {
        body if body.contains("TCP to port 8301 from other agents") => Ok(()),
        body => Err(body),
    });
    assert!(!client.get(&path).body.contains("s1"));
    assert!(!server.get(&path).body.contains("port-blocked"));
    assert_eq!(client.get("/v1/quorate/doctor?inbound").status, 403);
}

#[test]
fn a_client_cannot_become_a_server() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    // With enforcement, the false servers would not even become members.
    let server = s1.set_up("init -enforce=false");
    let join = s1.invite("");
    let mut edited: Invitation = join["join ".len()..].parse().unwrap();
    edited.is_server = true;
    c1.is_refused(&format!("join {}", edited.reveal()), "the invitation is only for clients");

    let _client = c1.set_up(&join);
    let settings = fs::read_to_string(c1.file("cluster.hcl")).unwrap();
    let key = settings.lines().find(|line| line.starts_with("encrypt")).unwrap();
    let ca = c1.file("cluster/ca.pem");
    let issued = c1.dir.join("data/certificates.pem");
    let start = |name, ip, more: &str| {
        let hcl = format!("-hcl={key}\nca_file = {ca:?}\nverify_server_hostname = true\n{more}");
        lab.agent(name, ip).arg("-server").arg("-retry-join=127.0.0.11").arg(hcl).spawn()
    };
    let asks = start("asks", "127.0.0.13", "auto_encrypt { allow_tls = true }");
    asks.line("no certificate from the cluster: s1 issues none", SOON);
    let _poses =
        start("poses", "127.0.0.14", &format!("cert_file={issued:?}\nkey_file={issued:?}"));
    server.line("it acts as a server, but has the certificate of a client", SOON);
    assert_eq!(s1.ok("operator raft list-peers").lines().count(), 2, "the heading and s1");
}

#[test]
fn a_rotation_reaches_a_client_that_was_off_and_locks_out_a_removed_one() {
    let Some(lab) = lab!() else { return };
    let [s1, c1, c2] = [("s1", 11), ("c1", 12), ("c2", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let _server = s1.set_up("init");
    let old = s1.ok("keyring -list");
    let join = s1.invite("-uses=2");
    for host in [&c1, &c2] {
        host.set_up(&join).kill();
        s1.sees(host.name, "failed");
    }
    s1.ok("force-leave -prune c2");
    s1.ok("keyring -rotate");
    let _back = c1.start();
    s1.sees("c1", "alive");
    let old = old.lines().last().unwrap().split_whitespace().next().unwrap();
    eventually("the old key is gone", SOON, || !s1.ok("keyring -list").contains(old));

    let removed = c2.start();
    removed.line("this host is not enrolled: the cluster does not know the token of c2", SOON);
    assert!(!s1.ok("members").contains("c2") && !s1.ok("acl policy list").contains("host-c2"));
    c2.ok(&s1.invite(""));
    s1.sees("c2", "alive");
}

#[test]
fn the_first_server_returns_after_a_rotation_and_after_the_loss_of_its_data() {
    let Some(lab) = lab!() else { return };
    let [s1, s2] = [("s1", 11), ("s2", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let first = s1.set_up("init");
    let _second = s2.set_up(&s1.invite("-server"));
    let voters = |count| {
        let listed = || s2.run("operator raft list-peers").stdout.matches("true").count();
        eventually("the number of voters", SOON, || listed() == count);
    };
    let leave = |mut agent: Agent| {
        voters(2);
        s1.ok("leave");
        agent.process.wait(SOON);
        voters(1);
    };
    leave(first);
    s2.ok("kv put a 1");
    s2.ok("keyring -rotate");
    leave(s1.start());

    fs::remove_dir_all(s1.dir.join("data")).unwrap();
    s1.fails("init", "this host has lost its data directory");
    let token = || fs::read_to_string(s1.file("cluster/host-token")).unwrap();
    let before = token();
    s1.ok(&s2.invite("-server"));
    assert_eq!(token(), before);
    let first = s1.start();
    first.line("bootstrap_expect has no effect", SOON);
    assert_eq!(s1.ok("kv get a"), "1");
}

#[test]
fn the_leader_finds_a_first_server_that_has_failed_and_lost_its_data() {
    let Some(lab) = lab!() else { return };
    let [s1, s2, s3] = [("s1", 11), ("s2", 12), ("s3", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let mut first = s1.set_up("init");
    let _others = [&s2, &s3].map(|host| host.set_up(&s1.invite("-server")));
    eventually("all vote", SOON, || s1.ok("operator raft list-peers").matches("true").count() == 3);
    first.kill();
    s2.sees("s1", "failed");
    s3.sees("s1", "failed");
    s2.ok("kv put a 1");
    fs::remove_dir_all(s1.dir.join("data")).unwrap();
    let _first = s1.start();
    assert_eq!(s1.ok("kv get a"), "1");
}

#[test]
fn a_client_fetches_the_gossip_key_from_a_server_that_is_neither_configured_nor_a_saved_peer() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init");
    let mut client = c1.set_up(&s1.invite(""));
    let saved = || fs::read_to_string(c1.dir.join("data/server-addresses")).unwrap_or_default();
    eventually("the address is saved", SOON, || saved() == "127.0.0.11:8300\n");
    client.kill();
    s1.sees("c1", "failed");
    s1.ok("keyring -rotate");
    for file in ["etc/cluster-servers.hcl", "data/state.0", "data/state.1", "data/catalog"] {
        let _ = fs::remove_file(c1.dir.join(file));
    }
    let _client = c1.start();
    s1.sees("c1", "alive");
}

#[test]
fn a_rotation_locks_out_no_member_of_a_cluster_that_was_set_up_by_hand() {
    let Some(lab) = lab!() else { return };
    let key = format!("-encrypt={}", quorate(&["keygen"]).stdout.trim());
    let s1 = Host::new(&lab, "s1", 11);
    let server = lab.agent("s1", "127.0.0.11").server().arg(&key).start();
    let mut client = lab.agent("c1", "127.0.0.12").arg(&key).arg("-retry-join=127.0.0.11").start();
    server.sees(&[("c1", "alive"), ("s1", "alive")], SOON);
    let said = s1.ok("keyring -rotate");
    let listed = s1.ok("keyring -list -local-only");
    assert!(
        listed.ends_with(&format!(":\n  {} [2/2]", said.split('"').nth(1).unwrap())),
        "{listed}"
    );
    client.kill();
    s1.sees("c1", "failed");
    s1.fails("keyring -rotate", "would lock out these failed members: c1");
    s1.fails("invite", "only a cluster from 'quorate init' has invitations");
}

#[test]
fn an_agent_enrolls_with_a_variable_and_restarts_without_it() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let mut server = s1.set_up("init");
    let variable = s1.invite("-uses=unlimited").replace("join ", "QUORATE_INVITATION=");
    let check = r#"enable_local_script_checks = true
        check { name = "e", args = ["sh", "-c", "echo [$QUORATE_INVITATION]"], interval = "1s" }"#;
    let file = lab.write("check.hcl", check).display().to_string();
    let flags = c1.flags();
    let line = format!("agent {flags} -client={} -config-file={file} -until-stdin-ends", c1.ip);
    server.kill();
    let empty = c1.spawn("QUORATE_INVITATION=", &line).finish(SOON);
    assert!(empty.stderr.contains("QUORATE_INVITATION is empty"), "{empty:?}");
    let mut agent = c1.spawn(&variable, &line);
    agent.line("not enrolled yet: no server is reachable", SOON);
    let _server = s1.start();
    s1.sees("c1", "alive");
    eventually("scripts do not get it", SOON, || s1.ok("watch -type=checks").contains("\"[]\\n"));
    agent.kill();
    s1.sees("c1", "failed");
    let mut agent = c1.spawn("", &line);
    s1.sees("c1", "alive");

    let old = fs::read_to_string(c1.dir.join("data/enrollment/cluster/host-token")).unwrap();
    c1.ok(&format!("{} -rotate {}", s1.invite(""), flags.replace("-node=c1", "")));
    agent.line("the agent restarts with its new secrets", SOON);
    s1.fails(&format!("acl token read -self -token={old}"), "ACL not found");
    eventually("it keeps its name", SOON, || s1.ok("hosts").contains("c1    client  alive  "));

    agent.kill();
    let agent = c1.spawn("", &line.replace("-node=c1", "-node=c2"));
    agent.line("gossip credential refused", SOON);
    s1.ok("hosts -enforce=false");
    s1.sees("c2", "alive");
    let join = format!("{} {}", s1.invite("-uses=2"), flags.replace("-node=c1", ""));
    c1.fails(&join, "or add -node=c2");
    c1.fails(&format!("{join} -rotate"), "or add -node=c2");
    agent.line("the agent restarts with its new secrets", SOON);
    assert!(c1.ok(&format!("{join} -node=c2")).contains("This host was enrolled as c1."));
    assert!(c1.ok(&join).contains("The cluster knows this host as c2"));
}

#[test]
fn a_cluster_continues_from_its_snapshot_alone() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let mut server = s1.set_up("init -datacenter=east");
    let first = server.line("snapshot saved and verified", SOON).text;
    let first = first.split_whitespace().find(|word| word.ends_with(".snap")).unwrap();
    assert!(s1.ok(&format!("snapshot inspect {first}")).contains("Agent CAs          1"));
    let _client = c1.set_up(&s1.invite(""));
    let snapshot = lab.path("backup.snap").display().to_string();
    s1.ok("kv put a 1");
    s1.ok(&format!("snapshot save {snapshot}"));
    s1.fails(&format!("init -restore={snapshot}"), "this host has a cluster");
    server.kill();
    fs::remove_dir_all(&s1.dir).unwrap();
    let s1 = Host::new(&lab, "new", 11);

    let _server = s1.set_up(&format!("init -restore={snapshot}"));
    let is_pending = || s1.run("doctor").stdout.contains("fault restore-pending");
    eventually("doctor names the missing step", SOON, is_pending);
    let far = Host::new(&lab, "far", 21);
    let _other = far.set_up("init -datacenter=east");
    let foreign = lab.path("foreign.snap").display().to_string();
    far.ok(&format!("snapshot save {foreign}"));
    s1.fails(&format!("snapshot restore {foreign}"), "from another cluster");
    s1.fails(&format!("init -restore={foreign}"), "from another cluster");
    s1.fails(&format!("snapshot save {snapshot}"), "is not replaced");
    s1.fails("snapshot restore /dev/stdin", "must be a regular file");
    s1.ok(&format!("init -restore={snapshot}"));
    s1.ok(&format!("snapshot restore {snapshot}"));
    assert_eq!(s1.ok("kv get a"), "1");
    assert!(!is_pending());
    s1.fails(&format!("init -restore={snapshot}"), "this host has a cluster");
    s1.sees("c1", "alive");
    assert!(c1.ok("acl token read -self").contains("Host token of c1"));
}

#[test]
fn servers_store_only_the_hash_of_an_invitation_that_join_reads_from_standard_input() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init");
    let token = s1.ok("invite -format=token");
    let mut join = Command::new(binary::path());
    join.args(["join", "-"]).args(c1.flags().split(' '));
    join.env("QUORATE_CONFIG_DIR", c1.dir.join("etc"));
    let output = join.stdin(fs::File::open(lab.write("stdin", &token)).unwrap()).output().unwrap();
    assert!(output.status.success() && c1.file("cluster.hcl").exists(), "{output:?}");

    // The ID is the beginning of the hash.
    let list = s1.ok("invite -list");
    assert_ne!(containing(&s1.dir, &list.lines().last().unwrap()[..12]), [""; 0]);
    for secret in [&token.parse::<Invitation>().unwrap().secret(), &token] {
        assert_eq!(containing(&s1.dir, secret), [""; 0]);
    }
}

#[test]
fn the_agent_ca_lasts_30_years() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    s1.ok(&format!("init {}", s1.flags()));
    let ca = pem::parse(fs::read(s1.file("cluster/ca.pem")).unwrap()).unwrap();
    // In DER, a year has two digits before 2050, and four from then on.
    let validity = regex::bytes::Regex::new(r"\x17\x0d(\d\d)\d{10}Z\x18\x0f20(\d\d)").unwrap();
    let (_, years) = validity.captures(ca.contents()).expect("a validity").extract::<2>();
    let [from, to] = years.map(|year| str::from_utf8(year).unwrap().parse::<u8>().unwrap());
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let year = (1970 + now / 31_556_952 - 2000) as u8;
    // The CA is valid from 1970, whatever the clock says. Its 30 years are counted without leap
    // days, so they may end in the 29th calendar year.
    assert!(from == 70 && (29..=30).contains(&(to - year)), "from {from} to {to}");
}

#[test]
fn envoy_and_acme_get_no_token_of_the_host() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    s1.ok(&format!("init {}", s1.flags()));
    for (line, has_token) in
        [("members", true), ("acme", false), ("connect envoy -bootstrap -sidecar-for=web", false)]
    {
        let agent = TcpListener::bind("127.0.0.11:8500").unwrap();
        agent.set_nonblocking(true).unwrap();
        let _command = s1.spawn("", line);
        let ((stream, _), _) = until(line, SOON, || agent.accept().map_err(|e| e.to_string()));
        stream.set_nonblocking(false).unwrap();
        let lines = BufReader::new(stream).lines().map(Result::unwrap);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let is_token = |line: &String| line.to_lowercase().starts_with("x-consul-token");
        assert!(!head.is_empty() && head.iter().any(is_token) == has_token, "{line}: {head:?}");
    }
}

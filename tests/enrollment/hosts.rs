//! Enrolled hosts after `join`: their removal, new secrets, and their policy.

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    os::unix::fs::{MetadataExt as _, lchown, symlink},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use crate::{
    enrollment::joining::Host,
    servers::encrypted_snapshots::{PRIVATE, PUBLIC},
    support::{Agent, Lab, eventually, lab, quorate, until},
};

pub(crate) const SOON: Duration = Duration::from_secs(60);

pub(crate) fn secret(host: &Host<'_>, kind: &str) -> String {
    fs::read_to_string(host.file(&format!("cluster/{kind}-token"))).unwrap().trim().into()
}

pub(crate) fn is_revoked(at: &Host<'_>, secret: &str) {
    at.fails(&format!("acl token read -self -token={secret}"), "ACL not found");
}

/// The secret of a new token with these rules.
pub(crate) fn token(lab: &Lab, at: &Host<'_>, name: &str, rules: &str) -> String {
    at.ok(&format!("acl policy create -name={name} -rules=@{}", lab.write(name, rules).display()));
    let token = at.ok(&format!("acl token create -policy-name={name} -format=json"));
    let token: serde_json::Value = serde_json::from_str(&token).unwrap();
    token["SecretID"].as_str().unwrap().to_owned()
}

/// Waits until an agent has restarted after its first `join -rotate`. The old run still answers for
/// a moment after it has logged the restart.
fn await_restart(agent: &Agent) {
    agent.line("the agent restarts with its new secrets", SOON);
    eventually("it runs again", SOON, || agent.process.lines_with("agent running!").len() > 1);
}

pub(super) fn has_voters(at: &Host<'_>, count: usize) -> bool {
    at.ok("operator raft list-peers").matches("true").count() == count
}

/// Lets the only server lose its Raft log, and restores a snapshot, so that the cluster forgets the
/// hosts that are newer.
fn lose_log(host: &Host<'_>, agent: &mut Agent, snapshot: &str) {
    agent.kill();
    fs::remove_file(host.dir.join("data/store.redb")).unwrap();
    *agent = host.start();
    host.ok(&format!("snapshot restore {snapshot}"));
}

#[test]
fn an_evicted_live_server_stays_out_until_it_joins_again() {
    let Some(lab) = lab!() else { return };
    let [s1, s2] = [("s1", 11), ("s2", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _first = s1.set_up("init");
    let mut second = s2.set_up(&s1.invite("-server"));
    s2.ok("services register -name=db");
    eventually("both vote", SOON, || has_voters(&s1, 2));
    let snapshot = lab.path("backup.snap").display().to_string();
    s1.ok(&format!("snapshot save {snapshot}"));
    let key = || s1.ok("keyring -list").split_whitespace().rev().nth(1).unwrap().to_owned();
    let old_key = key();
    let old = ["host", "management"].map(|kind| secret(&s2, kind));
    s1.fails("force-leave -evict s1", "cannot evict itself");
    s1.fails("force-leave -evict s3", "No node found");
    for (has, lacks) in [("keyring", "acl"), ("acl", "keyring")] {
        let token = token(&lab, &s1, has, &format!("operator = \"write\"\n{has} = \"write\""));
        let line = format!("force-leave -evict -token={token} s2");
        s1.fails(&line, &format!("lacks permission '{lacks}:write'"));
        s2.ok("acl token read -self");
    }

    assert!(s1.ok("force-leave -evict s2").contains("its disk still has the secrets"));
    assert!(has_voters(&s1, 1) && key() != old_key);
    let repeated = s1.ok("force-leave -evict s2");
    assert!(repeated.contains("removed before") && !repeated.contains("renamed"), "{repeated}");
    assert!(!s1.ok("members").contains("s2") && !s1.ok("catalog services").contains("db"));
    s1.ok(&format!("snapshot restore {snapshot}"));
    old.iter().for_each(|secret| is_revoked(&s1, secret));
    assert!(!s1.ok("hosts").contains("s2"));
    second.kill();
    let second = s2.start();
    second.line("s2 was removed or replaced, so its agent waits", SOON);

    s2.ok(&s1.invite("-server"));
    eventually("it votes again", SOON, || has_voters(&s2, 2));
    old.iter().for_each(|secret| is_revoked(&s1, secret));
}

#[test]
fn the_disk_of_a_pruned_server_gets_neither_data_nor_a_vote() {
    let Some(lab) = lab!() else { return };
    let [s1, s2] = [("s1", 11), ("s2", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _first = s1.set_up("init");
    let mut second = s2.set_up(&s1.invite("-server"));
    let has_ids = || !s1.ok("hosts -format=json").contains(r#""NodeID": null"#);
    eventually("both vote", SOON, || has_voters(&s1, 2) && has_ids());
    s2.ok("leave");
    s1.sees("s2", "left");
    second.kill();
    s1.ok("force-leave -prune s2");
    let second = s2.start();
    second.line("s2 was removed or replaced, so its agent waits", SOON);
    assert!(has_voters(&s1, 1) && !second.tail().contains("joined the other servers"));

    s2.ok(&s1.invite("-server"));
    eventually("it votes again", SOON, || has_voters(&s2, 2));
}

#[test]
fn a_client_that_was_pruned_while_it_was_off_learns_that_when_it_starts() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init");
    let mut client = c1.set_up(&s1.invite(""));
    eventually("it has saved the ACLs", SOON, || c1.dir.join("data/access.json").exists());
    client.kill();
    s1.sees("c1", "failed");
    s1.ok("force-leave -prune c1");
    c1.start().line("c1 was removed or replaced, so its agent waits", SOON);
    assert!(!s1.ok("members").contains("\nc1 "));
}

#[test]
fn join_restarts_an_agent_without_a_data_directory_unless_it_has_the_last_copy() {
    let Some(lab) = lab!() else { return };
    let [s1, s2, c1] = [("s1", 11), ("s2", 12), ("c1", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let agents = [s1.set_up("init"), c1.set_up(&s1.invite(""))];
    s1.ok("kv put a 1");
    for host in [&s1, &c1] {
        fs::rename(host.dir.join("data"), host.dir.join("lost")).unwrap();
    }
    assert!(s1.run("doctor").stdout.contains("the files in its data_dir are gone"));
    assert!(c1.ok(&s1.invite("")).contains("Restart the agent"));
    s1.fails(&s1.invite("-server"), "run 'quorate snapshot save FILE' now");
    s1.ok(&format!("snapshot save {}", lab.path("backup.snap").display()));

    // A second server is not enough to replace the first, because one of two is no majority.
    let _second = s2.set_up(&s1.invite("-server"));
    eventually("both vote", SOON, || has_voters(&s1, 2));
    agents[0].line("the files of this agent were removed", SOON);
    s1.fails(&(s1.invite("-server") + " -rotate"), "until the others are a majority");
}

#[test]
fn join_replaces_the_tokens_of_any_running_host() {
    let Some(lab) = lab!() else { return };
    let [s1, s2, c1] = [("s1", 11), ("s2", 12), ("c1", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let agents = [s1.set_up("init"), s2.set_up(&s1.invite("-server")), c1.set_up(&s1.invite(""))];
    eventually("both vote", SOON, || has_voters(&s1, 2));
    let mut old = vec![secret(&s1, "management"), secret(&s2, "management")];
    let mut rotate = String::new();
    let _renewal = c1.spawn("", &format!("certificate web -out={}", lab.path("tls").display()));
    let leaf = || fs::read(lab.path("tls/web.crt")).ok();
    eventually("web has a certificate", SOON, || leaf().is_some());
    let first = leaf();
    for ((host, role), agent) in [(&s1, "-server"), (&s2, "-server"), (&c1, "")].iter().zip(&agents)
    {
        old.push(secret(host, "host"));
        // A power failure after the last rotation can leave this file.
        fs::write(host.file("cluster/host-token.new"), secret(host, "host")).unwrap();
        rotate = format!("{} -rotate", s1.invite(role));
        host.ok(&rotate);
        await_restart(agent);
        host.ok("acl token read -self");
        s1.ok("kv put a 1");
    }
    old.iter().for_each(|secret| is_revoked(&s1, secret));
    eventually("it gets another one with the new token", SOON, || leaf() != first);
    // An interrupted rotation has left this file, and a proxy with the old token.
    fs::write(c1.file("cluster/restart-pending"), "").unwrap();
    c1.fails(&rotate, "with this invitation, but without -rotate");
    for verb in ["Restart", "Start"] {
        assert!(c1.ok(&s1.invite("")).contains(&format!("{verb} the agent and the proxy")));
    }
    assert_eq!(s2.ok("acl token list").matches("token of").count(), 5);
    s1.ok("doctor");
}

#[test]
fn the_policy_of_a_host_binds_its_files_and_cannot_be_taken_away() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init");
    let client = c1.set_up(&s1.invite("-service=shop"));
    let operator = token(&lab, &s1, "operator", r#"operator = "read""#);
    for (token, header) in [(&operator, Some("true")), (&secret(&s1, "management"), None)] {
        let reply = server.get(&format!("/v1/quorate/hosts?token={token}"));
        assert_eq!(reply.header("x-consul-results-filtered-by-acls"), header, "{reply:?}");
    }
    assert!(s1.run(&format!("hosts -token={operator}")).stderr.contains("ACLs hide entries"));
    fs::write(c1.file("all.hcl"), r#"services = [{ name = "db" }, { name = "shop" }]"#).unwrap();
    c1.ok("reload");
    client.line("service not announced: no token of this host may write db", SOON);
    eventually("only shop is announced", SOON, || s1.ok("catalog services") == "consul\nshop");
    assert!(s1.run("doctor").stdout.contains("db is not in the catalog"));
    let listed = s1.ok("hosts");
    let row: Vec<_> = listed.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[..5], ["c1", "client", "alive", env!("CARGO_PKG_VERSION"), "shop"]);

    let id = row[5];
    let db = r#"service "db" { policy = "write" }"#;
    let update = |rules: &str| {
        format!("acl policy update -id={id} -rules=@{}", lab.write("rules", rules).display())
    };
    let detach = format!("acl token update -id={id} -policy-name=global-management");
    for line in [update(db), detach, format!("acl policy delete -id={id}")] {
        s1.fails(&line, "'quorate force-leave -evict c1'");
    }
    let own = format!(r#"{db} node "c1" {{ policy = "write" }} agent "c1" {{ policy = "write" }}"#);
    let nodes = r#"node_prefix "" { policy = "read" }"#;
    s1.fails(&update(&own), &format!(r#"with {nodes}, service_prefix "" {{ policy = "read" }};"#));
    s1.ok(&update(&format!(r#"{own} {nodes} service_prefix "" {{ policy = "deny" }}"#)));
    eventually("only db is announced", SOON, || s1.ok("catalog services") == "consul\ndb");
}

#[test]
fn a_narrower_token_withdraws_what_the_former_one_has_registered() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init");
    let mut client = c1.set_up(&s1.invite(""));
    let other = token(&lab, &s1, "other", r#"service_prefix "" { policy = "write" }"#);
    for flags in ["-name=db", "-name=old", "-name=web", &format!("-name=app -token={other}")] {
        c1.ok(&format!("services register {flags}"));
    }
    let saved = || fs::read(c1.dir.join("data/allowed-services")).unwrap_or_default();
    eventually("it is saved", SOON, || saved().windows(4).any(|id| id == b"\x03web"));
    client.kill();
    c1.ok(&format!("{} -rotate", s1.invite("-service=web")));
    let _client = c1.start();
    let has = |names: &str| s1.ok("catalog services") == names;
    eventually("db is withdrawn", SOON, || has("app\nconsul\nweb"));
    let is_reported = || c1.run("doctor").stdout.contains("old is not in the catalog");
    eventually("doctor names it", SOON, is_reported);
    c1.ok("services deregister -id=old");
    c1.ok(&format!("services register -name=db -token={other}"));
    eventually("db has a token again", SOON, || has("app\nconsul\ndb\nweb") && !is_reported());
}

#[test]
fn a_file_of_a_limited_host_may_have_a_token_of_its_own() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init");
    let token = "3f0c6a52-3c1e-4d0b-9f6e-2b7d8a41c903";
    s1.ok(&format!("acl token create -service-identity=db -secret={token}"));
    c1.ok(&format!("{} {}", s1.invite("-service=shop"), c1.flags()));
    let db = format!(r#"{{ name = "db", token = "{token}", connect {{ sidecar_service {{}} }} }}"#);
    fs::write(c1.file("all.hcl"), format!(r#"services = [{db}, {{ name = "web" }}]"#)).unwrap();
    let client = c1.start();
    client.line("no token of this host may write web", SOON);
    let has = |names: &str| s1.ok("catalog services") == names;
    eventually("db is announced", SOON, || has("consul\ndb\ndb-sidecar-proxy"));
    fs::write(c1.file("all.hcl"), r#"services = [{ name = "db" }]"#).unwrap();
    c1.ok("reload");
    eventually("db needs its token", SOON, || has("consul"));
}

#[test]
fn a_host_that_the_cluster_has_forgotten_keeps_its_services_and_its_limit() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let mut server = s1.set_up("init");
    let snapshot = lab.path("backup.snap").display().to_string();
    s1.ok(&format!("snapshot save {snapshot}"));
    let mut client = c1.set_up(&s1.invite("-service=shop"));
    let define = |tag: &str| {
        let shop = format!(r#"{{ name = "shop", tags = ["{tag}"] }}"#);
        fs::write(c1.file("all.hcl"), format!(r#"services = [{shop}, {{ name = "db" }}]"#))
            .unwrap();
    };
    let listed =
        || s1.ok("catalog services -tags").split_whitespace().collect::<Vec<_>>().join(" ");
    define("old");
    c1.ok("reload");
    eventually("shop is announced", SOON, || listed() == "consul shop old");
    lose_log(&s1, &mut server, &snapshot);
    client.line("this host is not enrolled", SOON);
    client.kill();
    define("new");
    client = c1.start();
    client.line("this host is not enrolled", SOON);
    eventually("only shop is announced again", SOON, || listed() == "consul shop new");

    // Mimic an upgrade from version 0.5.0, which had no such file and announced all services.
    client.kill();
    fs::remove_file(c1.dir.join("data/allowed-services")).unwrap();
    define("upgraded");
    s1.ok("hosts -enforce=false");
    let _client = c1.start();
    eventually("the upgrade drops nothing", SOON, || listed() == "consul db shop upgraded");
}

#[test]
fn an_eviction_names_the_open_invitation_and_its_other_hosts() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let _server = s1.set_up("init");
    let shared = s1.invite("-uses=unlimited");
    let id = s1.ok("invite -list").lines().last().unwrap()[..12].to_owned();
    let single = s1.invite("");
    let joins = [("c1", &shared), ("c2", &shared), ("c3", &shared), ("c4", &single)];
    for (ip, (name, join)) in (12..).zip(joins) {
        let host = Host::new(&lab, name, ip);
        host.ok(&format!("{join} {}", host.flags()));
    }
    let evict = |name: &str| {
        let output = s1.run(&format!("force-leave -evict {name}"));
        assert!(output.stdout.starts_with(&format!("Removed {name}, revoked")), "{output:?}");
        output.stderr
    };
    let revoke = format!("invite -revoke={id}");
    let said = evict("c1");
    assert!(said.contains(&revoke) && said.contains(&format!("{id}: c2, c3. ")), "{said}");
    assert!(!evict("c4").contains("invitation"));
    s1.ok(&revoke);
    let said = evict("c2");
    assert!(!said.contains(&revoke) && said.contains(&format!("{id}: c3. ")), "{said}");
}

#[test]
fn a_group_takes_a_name_of_another_group_only_from_its_address() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let _server = s1.set_up("init");
    let [db, web] =
        ["db", "web"].map(|name| s1.invite(&format!("-uses=unlimited -service={name}")));
    // On the loopback interface, every `join` connects from 127.0.0.1.
    for (name, ip) in [("here", 1), ("elsewhere", 12)] {
        let host = Host::new(&lab, name, ip);
        let mut agent = host.set_up(&db);
        s1.sees(name, "alive");
        agent.kill();
        s1.sees(name, "failed");
    }
    let far = Host::new(&lab, "elsewhere", 13);
    far.fails(&format!("{web} {}", far.flags()), "may announce other services");
    let near = Host::new(&lab, "here", 14);
    near.ok(&format!("{web} {}", near.flags()));
}

#[test]
fn a_host_refuses_a_registration_beyond_its_quota_of_tags() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let _server = s1.set_up("init");
    eventually("it enforces", SOON, || {
        s1.run("hosts -enforce").stdout.contains("enforced already")
    });
    let service = |n| serde_json::json!({"name": format!("web{n}"), "tags": vec!["t"; 4096]});
    let full = serde_json::json!({"services": Vec::from_iter((0..16).map(service))});
    s1.ok(&format!("services register {}", lab.write("full.json", &full.to_string()).display()));
    let more = "services register -name=db -tag=t";
    s1.fails(more, "would have 65537 tags, but its quota is 65536");
    s1.ok("hosts -enforce=false");
    s1.ok(more);
}

#[test]
fn a_confined_client_says_where_to_start_a_migration() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init");
    let consul = TcpListener::bind("127.0.0.1:0").unwrap();
    let data = lab.path("consul");
    fs::create_dir_all(data.join("serf")).unwrap();
    fs::write(data.join("serf/local.snapshot"), "").unwrap();
    let url = format!("http://{}", consul.local_addr().unwrap());
    let settings = format!("consul_addr = {url:?}\nconsul_data_dir = \"{}\"", data.display());
    // This Consul answers every request with its management token.
    thread::spawn(move || {
        for mut stream in consul.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            let token = r#"{"AccessorID": "a", "SecretID": "of-consul"}"#;
            let _ = write!(stream, "HTTP/1.0 200 OK\r\n\r\n{token}");
        }
    });
    c1.ok(&format!("{} {}", s1.invite(""), c1.flags()));
    fs::write(c1.file("migration.hcl"), settings).unwrap();
    let client = c1.start();
    c1.sees("s1", "alive");
    until("the leader's refusal", SOON, || {
        let reply = client.put("/v1/quorate/migration/start?token=of-consul");
        let has_advice = reply.body.contains("run 'quorate migrate start' on a server");
        if reply.status == 403 && has_advice { Ok(()) } else { Err(reply.body) }
    });
}

#[test]
fn hosts_fails_instead_of_leaving_out_unfinished_work() {
    let Some(_lab) = lab!() else { return };
    // Runs `hosts` at an agent that has one host, and gives this reply to the route `failing`.
    let hosts = |failing: &'static str, status: u16, reply: &'static str| {
        let agent = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("-http-addr={}", agent.local_addr().unwrap());
        thread::spawn(move || {
            for mut stream in agent.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head = String::from_iter(lines.take_while(|line| !line.is_empty()));
                let (status, body) = match head.split([' ', '?']).nth(1).unwrap_or_default() {
                    path if path == failing => (status, reply),
                    "/v1/agent/members" => (200, "[]"),
                    "/v1/quorate/hosts" => (200, r#"[{"Node": "s1"}]"#),
                    _ => (404, ""),
                };
                let _ = write!(stream, "HTTP/1.0 {status} \r\n\r\n{body}");
            }
        });
        quorate(&["hosts", &address])
    };
    for route in ["/v1/quorate/adoption", "/v1/quorate/rotation"] {
        // A rekeying deletes the management token between two requests.
        for (status, reply) in [(403, "ACL not found"), (500, "No cluster leader")] {
            let output = hosts(route, status, reply);
            assert!(output.code == Some(1) && output.stderr.contains(reply), "{output:?}");
        }
        for (status, reply) in [(403, "Permission denied"), (404, ""), (501, "upgrade it")] {
            let output = hosts(route, status, reply);
            assert!(output.code == Some(0) && output.stdout.contains("s1"), "{output:?}");
        }
    }
}

#[test]
fn revocations_outlast_the_loss_of_all_servers() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let mut server = s1.set_up("init");
    c1.ok(&format!("{} {}", s1.invite(""), c1.flags()));
    let [older, newer] = ["older", "newer"].map(|name| lab.path(name).display().to_string());
    s1.ok(&format!("snapshot save {older}"));
    s1.ok("force-leave -evict c1");
    s1.ok(&format!("snapshot save {newer}"));
    server.kill();
    fs::remove_dir_all(&s1.dir).unwrap();
    let _server = s1.set_up(&format!("init -restore={newer}"));
    s1.ok(&format!("snapshot restore {newer}"));
    c1.start().line("c1 was removed or replaced, so its agent waits", SOON);
    s1.ok(&format!("snapshot restore {older}"));
    is_revoked(&s1, &secret(&c1, "host"));
}

#[test]
fn init_restores_an_encrypted_snapshot_only_with_its_key() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let mut server = s1.set_up("init");
    let file = lab.path("backup.snap.age").display().to_string();
    let identity = format!("-identity={}", lab.write("backup.key", PRIVATE).display());
    s1.ok("kv put a saved");
    s1.ok(&format!("snapshot save -recipient={PUBLIC} {file}"));
    server.kill();
    fs::remove_dir_all(&s1.dir).unwrap();
    let is_refused = |line: &str| {
        let out = s1.run(line);
        assert!(out.code == Some(1) && out.stderr.contains("it is encrypted"), "{out:?}");
    };
    is_refused(&format!("init -restore={file} {}", s1.flags()));
    let _server = s1.set_up(&format!("init -restore={file} {identity}"));
    is_refused(&format!("init -restore={file} {}", s1.flags()));
    is_refused(&format!("snapshot restore {file}"));
    s1.ok(&format!("snapshot restore {identity} {file}"));
    assert_eq!(s1.ok("kv get a"), "saved");
}

#[test]
fn the_servers_from_before_init_restore_get_no_client_back() {
    let Some(lab) = lab!() else { return };
    let [s1, s2, s3, c1] =
        [("s1", 11), ("s2", 12), ("s3", 13), ("c1", 14)].map(|(n, ip)| Host::new(&lab, n, ip));
    let first = s1.set_up("init");
    let join = s1.invite("-server -uses=2");
    let mut servers = [first, s2.set_up(&join), s3.set_up(&join)];
    let _client = c1.set_up(&s1.invite(""));
    let has_ids = || s1.ok("hosts -format=json").matches(r#""Cluster""#).count() == 3;
    eventually("all vote", SOON, || has_voters(&s1, 3) && has_ids());
    let snapshot = lab.path("backup.snap").display().to_string();
    s1.ok(&format!("snapshot save {snapshot}"));
    let token = format!("-token={}", secret(&s2, "management"));
    servers.iter_mut().for_each(Agent::kill);
    fs::remove_dir_all(&s1.dir).unwrap();
    let server = s1.set_up(&format!("init -restore={snapshot}"));
    let shows = |host: &Host<'_>, text: &str| {
        let found = until(text, SOON, || match host.run("doctor").stdout {
            shown if shown.contains(text) => Ok(shown),
            shown => Err(shown),
        });
        found.0
    };
    shows(&c1, "fix: after 'init -restore', keep the other servers off");
    server.line("an enrolled host gets the current key", SOON);
    s1.ok(&format!("snapshot restore {snapshot}"));
    c1.ok(&format!("kv put {token} a new"));
    for (host, text) in [(&s1, "fault former-server on s2, s3: "), (&c1, "Examined")] {
        let shown = shows(host, text);
        assert!(!shown.contains("systemctl start") && !shown.contains("start the host"), "{shown}");
    }
    let keys = || c1.run(&format!("keyring -list -local-only {token}")).stdout;
    eventually("the old gossip key is gone", SOON, || keys().matches("= [").count() == 1);

    let _former = [s2.start(), s3.start()];
    s2.ok("kv put a former");
    // Each agent asks the servers within 20 s of a packet that it cannot decrypt, most within 3 s.
    for _ in 0..12 {
        assert_eq!(c1.ok(&format!("kv get {token} a")), "new");
        thread::sleep(Duration::from_millis(500));
    }
    assert!(!shows(&s1, "fault former-server on s2, s3: ").contains("split-cluster"));
}

#[test]
fn a_replacement_is_announced_and_needs_the_services_of_the_old_host() {
    let Some(lab) = lab!() else { return };
    let [s1, c1, twin] = [("s1", 11), ("c1", 12), ("c1", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let server = s1.set_up("init");
    let mut client = c1.set_up(&s1.invite(""));
    twin.is_refused(&s1.invite(""), "repeat this in some seconds if that agent has just stopped");
    // With its own token, a host may narrow its services.
    let said = c1.ok(&format!("{} -rotate", s1.invite("-service=db")));
    assert!(!said.contains("replaced") && !server.tail().contains("host replaced"), "{said}");
    await_restart(&client);
    c1.ok("acl token read -self");
    // The member has gone with its old credential, and must be back before it can fail.
    s1.sees("c1", "alive");
    client.kill();
    s1.sees("c1", "failed");
    twin.is_refused(&s1.invite("-service=shop"), "or 'quorate force-leave -evict c1'");
    let old = secret(&c1, "host");
    s1.ok(&format!("acl token read -self -token={old}"));
    let said = twin.ok(&format!("{} {}", s1.invite("-service=shop -service=db"), twin.flags()));
    assert!(said.contains("this host has replaced another one named c1"), "{said}");
    server.line("host replaced: c1", SOON);
    is_revoked(&s1, &old);
}

#[test]
fn pruning_a_replaced_host_spares_its_successor_that_is_about_to_join() {
    let Some(lab) = lab!() else { return };
    let [s1, old, new] = [("s1", 11), ("c1", 12), ("c1", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let _server = s1.set_up("init");
    old.set_up(&s1.invite("")).kill();
    s1.sees("c1", "failed");
    new.ok(&format!("{} {}", s1.invite(""), new.flags()));
    let (_successor, said) = thread::scope(|scope| {
        let prune = scope.spawn(|| s1.run("force-leave -prune c1"));
        eventually("the name is free", SOON, || !s1.ok("members").contains("failed"));
        (new.start(), prune.join().unwrap())
    });
    assert!((said.stdout + &said.stderr).contains("c1 is alive, so it stays a member"));
    s1.ok(&format!("acl token read -self -token={}", secret(&new, "host")));
}

#[test]
fn an_old_vm_gives_its_name_back_when_the_quorum_can_do_without_it() {
    let Some(lab) = lab!() else { return };
    let hosts = [("s1", 11), ("s2", 12), ("s4", 13), ("s3", 14)];
    let [s1, s2, old, new] = hosts.map(|(name, ip)| Host::new(&lab, name, ip));
    let votes = |ip: u8| {
        let peers = s1.run("operator raft list-peers").stdout;
        peers.lines().any(|line| line.contains(&format!("127.0.0.{ip}:")) && line.contains("true"))
    };
    let _first = s1.set_up("init");
    let mut second = s2.set_up(&s1.invite("-server"));
    // The old VM enrolls under another name and is then renamed to s3, so that the enrollment of
    // its successor does not revoke it.
    old.ok(&format!("{} {}", s1.invite("-server"), old.flags()));
    fs::write(old.file("renamed.hcl"), r#"node_name = "s3""#).unwrap();
    let mut former = old.start();
    eventually("all vote", SOON, || votes(12) && votes(13));
    former.kill();
    // From now on, it has a token that the cluster has forgotten.
    let unknown = r#"enrollment { host_token = "3f0c6a52-3c1e-4d0b-9f6e-2b7d8a41c903" }"#;
    fs::write(old.file("token.hcl"), unknown).unwrap();
    s1.sees("s3", "failed");
    let mut successor = new.set_up(&s1.invite("-server"));
    eventually("the successor votes", SOON, || votes(14));
    successor.kill();
    s1.sees("s3", "failed");
    let former = old.start();
    eventually("the old VM votes instead", SOON, || votes(13) && has_voters(&s1, 3));
    second.kill();
    s1.sees("s2", "failed");

    let _successor = new.start();
    // Within this time, both the old VM and its successor ask the leader about the name.
    thread::sleep(Duration::from_secs(30));
    assert!(!former.tail().contains("was removed or replaced"), "{}", former.tail());
    s1.ok("kv put quorum 1");
    let _second = s2.start();
    former.line("s3 was removed or replaced, so its agent waits", SOON);
}

#[test]
fn hosts_that_are_evicted_or_replaced_between_two_restores_stay_revoked() {
    let Some(lab) = lab!() else { return };
    let hosts = [("s1", 11), ("c1", 12), ("c2", 13), ("c2", 14)];
    let [s1, c1, c2, twin] = hosts.map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init");
    let [early, late] = ["early", "late"].map(|name| lab.path(name).display().to_string());
    eventually("it has its token", SOON, || s1.ok("hosts").contains("s1"));
    s1.ok(&format!("snapshot save {early}"));
    let client = c1.set_up(&s1.invite(""));
    c2.set_up(&s1.invite("")).kill();
    s1.sees("c2", "failed");
    s1.ok(&format!("snapshot save {late}"));
    s1.ok(&format!("snapshot restore {early}"));
    twin.is_refused(&s1.invite("-service=shop"), "or 'quorate force-leave -evict c2'");
    let said = twin.ok(&format!("{} {}", s1.invite(""), twin.flags()));
    assert!(said.contains("this host has replaced another one named c2"), "{said}");
    s1.ok("force-leave -evict c1");
    client.line("c1 was removed or replaced, so its agent waits", SOON);
    s1.ok(&format!("snapshot restore {late}"));
    [&c1, &c2].into_iter().for_each(|host| is_revoked(&s1, &secret(host, "host")));
    eventually("its record goes", SOON, || !s1.ok("hosts").contains("c1 "));
}

#[test]
fn no_host_needs_join_after_a_restore() {
    let Some(lab) = lab!() else { return };
    let [s1, s2, c1] = [("s1", 11), ("s2", 12), ("c1", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let _first = s1.set_up("init");
    let client = c1.set_up(&s1.invite(""));
    let snapshot = lab.path("backup.snap").display().to_string();
    s1.ok("kv put a old");
    s1.ok(&format!("snapshot save {snapshot}"));
    s1.ok("kv put a new");
    let _second = s2.set_up(&s1.invite("-server"));
    let old = secret(&c1, "host");
    c1.ok(&format!("{} -rotate", s1.invite("-service=shop")));
    await_restart(&client);

    s2.ok(&format!("snapshot restore {snapshot}"));
    assert_eq!(s2.ok("kv get a"), "old");
    is_revoked(&s1, &old);
    c1.ok("services register -name=shop");
    c1.fails("services register -name=db", "403");
    assert!(c1.ok(&s1.invite("")).contains("has not used the invitation"));
}

#[test]
fn the_snapshot_of_another_cluster_brings_its_data_but_not_its_hosts_or_cas() {
    let Some(lab) = lab!() else { return };
    let [far, s1, c1] = [("far", 21), ("s1", 11), ("c1", 12)].map(|(n, ip)| Host::new(&lab, n, ip));
    let [foreign, own] = ["foreign", "own"].map(|name| lab.path(name).display().to_string());
    let _other = far.set_up("init");
    far.ok("kv put a far");
    far.ok(&format!("snapshot save {foreign}"));
    let server = s1.set_up("init");
    let invitation = s1.invite("-uses=2");
    let _client = c1.set_up(&invitation);

    let restored = s1.run(&format!("snapshot restore {foreign}"));
    assert!(restored.stderr.contains("from another cluster"), "{restored:?}");
    server.line("snapshot of another cluster", SOON);
    assert_eq!(s1.ok("kv get a"), "far");
    assert!(!s1.ok("hosts").contains("far"));
    is_revoked(&s1, &secret(&far, "management"));
    let _newer = Host::new(&lab, "c2", 13).set_up(&invitation);
    s1.ok(&format!("snapshot save {own}"));
    assert!(s1.ok(&format!("snapshot inspect {own}")).contains("Agent CAs          1"));
    let restored = s1.run(&format!("snapshot restore {own}"));
    assert!(restored.code == Some(0) && !restored.stderr.contains("another"), "{restored:?}");
}

/// A login creates such a token. The client forwards these commands to a server.
#[test]
fn a_local_token_invites_and_lists_keys_at_a_client() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init -enforce=false");
    let _client = c1.set_up(&s1.invite(""));
    let token = s1.ok("acl token create -local -policy-name=global-management -format=json");
    let token: serde_json::Value = serde_json::from_str(&token).unwrap();
    for command in ["invite", "keyring -list"] {
        c1.fails(command, "403");
        c1.ok(&format!("{command} -token={}", token["SecretID"].as_str().unwrap()));
    }
}

pub(crate) fn gossip_keys(at: &Host<'_>) -> Vec<String> {
    let listed = at.ok("keyring -list -local-only");
    listed.split_whitespace().filter(|word| word.ends_with('=')).map(String::from).collect()
}

#[test]
fn an_evicted_host_that_does_not_leave_gets_no_new_key_and_is_named() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init -enforce=false");
    c1.ok(&format!("{} {}", s1.invite(""), c1.flags()));
    // Give c1 an unknown token, so that its agent ignores the eviction as version 0.5.0 does.
    let unknown = r#"enrollment { host_token = "3f0c6a52-3c1e-4d0b-9f6e-2b7d8a41c903" }"#;
    fs::write(c1.file("token.hcl"), unknown).unwrap();
    let mut client = c1.start();
    s1.sees("c1", "alive");
    let old = gossip_keys(&s1);
    s1.fails("force-leave -evict c1", "its agent does not leave");
    for line in ["hosts", "doctor"] {
        let obstacle = "c1 was evicted, but is a live member";
        eventually(line, SOON, || s1.run(line).stdout.contains(obstacle));
    }
    assert!(s1.run("doctor").stdout.contains("fault gossip-key-exposed on"));
    assert_eq!(gossip_keys(&s1), old);
    client.kill();
    eventually("the leader finishes", SOON, || !s1.ok("hosts").contains("\nc1 "));
    assert!(!gossip_keys(&s1).contains(&old[0]) && !s1.ok("members").contains("\nc1 "));
}

#[test]
fn the_next_leader_finishes_an_eviction_when_a_voter_returns() {
    let Some(lab) = lab!() else { return };
    let [s1, s2, s3, c1] =
        [("s1", 11), ("s2", 12), ("s3", 13), ("c1", 14)].map(|(n, ip)| Host::new(&lab, n, ip));
    let _first = s1.set_up("init");
    let join = s1.invite("-server -uses=2");
    let [_second, mut third] = [s2.set_up(&join), s3.set_up(&join)];
    c1.ok(&format!("{} {}", s1.invite(""), c1.flags()));
    eventually("all vote", SOON, || has_voters(&s1, 3));
    let old = gossip_keys(&s1);
    third.kill();
    s1.sees("s3", "failed");
    s1.ok("kv put leader 1");
    s1.fails("force-leave -evict c1", "the leader rotates the key as soon as it can");
    is_revoked(&s1, &secret(&c1, "host"));
    s1.ok("operator raft transfer-leader");
    let listed = s2.ok("hosts");
    assert!(listed.contains("evicting") && listed.contains("failed members: s3"), "{listed}");
    let _third = s3.start();
    eventually("the eviction ends", SOON, || !s1.ok("hosts").contains("\nc1 "));
    assert!(!gossip_keys(&s3).contains(&old[0]));
}

#[test]
#[ignore = "needs root"]
fn root_follows_no_link_of_the_user_of_the_agent() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let victim = lab.write("victim", "of root");
    let secret = lab.path("secret");
    let plant = |target: &Path, link: PathBuf| {
        let _ = fs::remove_file(&link);
        symlink(target, &link).unwrap();
        for path in [link.parent().unwrap(), &link] {
            lchown(path, Some(4711), None).unwrap();
        }
    };
    fs::create_dir_all(s1.dir.join("data")).unwrap();
    plant(&victim, s1.dir.join("data/founder.tmp"));
    let _server = s1.set_up("init");

    // The agent's user owns the settings of a host that has enrolled by itself.
    let join = s1.invite("-uses=2");
    c1.ok(&format!("{join} {}", c1.flags()));
    plant(&victim, c1.file("cluster/host-token.tmp"));
    lchown(c1.file("cluster/host-token"), Some(4711), None).unwrap();
    c1.ok(&join);
    assert_eq!(fs::metadata(c1.file("cluster/host-token")).unwrap().uid(), 4711);
    fs::rename(c1.file("cluster/ca.pem"), &secret).unwrap();
    plant(&secret, c1.file("cluster/ca.pem"));
    c1.fails(&join, "another user has put a link");
    fs::remove_file(c1.file("cluster/ca.pem")).unwrap();
    fs::hard_link(&secret, c1.file("cluster/ca.pem")).unwrap();
    c1.fails(&join, "another user has put a link");
    fs::remove_dir_all(c1.file("cluster")).unwrap();
    plant(&s1.file("cluster"), c1.file("cluster"));
    c1.fails(&join, "user 4711 controls the symbolic link");
    assert_eq!(fs::read_to_string(&victim).unwrap(), "of root");

    // Commands must not follow a link here, or they would send any file to the agent as a token.
    s1.ok("invite -list");
    fs::rename(s1.file("cluster/management-token"), &secret).unwrap();
    plant(&secret, s1.file("cluster/management-token"));
    s1.fails("invite -list", "403");
}

fn echoes(mut stream: &TcpStream) -> bool {
    stream.set_read_timeout(Some(SOON)).unwrap();
    stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0])).is_ok()
}

#[test]
fn only_the_mesh_connections_of_a_removed_host_end() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init");
    let mut client = c1.set_up(&s1.invite(""));
    let db = TcpListener::bind("127.0.0.1:0").unwrap();
    let flags = format!("-service-addr={} -listen=127.0.0.11:21000", db.local_addr().unwrap());
    thread::spawn(move || {
        for stream in db.incoming().flatten() {
            thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
        }
    });
    s1.ok("intention create shop db");
    let proxy = s1.spawn("", &format!("connect proxy -service=db -register {flags}"));
    let open = |port: u16| TcpStream::connect(("127.0.0.1", port)).ok().filter(echoes);
    let [(_own, kept), (_other, ended)] = [(&s1, 9191), (&c1, 9192)].map(|(host, port)| {
        let proxy = host.spawn("", &format!("connect proxy -service=shop -upstream=db:{port}"));
        (proxy, until("shop reaches db", SOON, || open(port).ok_or_else(String::new)).0)
    });
    // The proxy of c1 keeps its connections open after its agent is killed.
    client.kill();
    assert!(echoes(&ended));
    s1.ok("force-leave -evict c1");
    proxy.line("connections ended: shop to db count=1 (the other host was removed", SOON);
    assert!(!echoes(&ended) && open(9192).is_none());
    assert!(echoes(&kept) && open(9191).is_some());
}

//! The list of services that a host may announce, and its enforcement.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
};

use hickory_proto::rr::RecordType;

use crate::{
    enrollment::{
        hosts::{SOON, secret, token},
        joining::{Host, rotate_agent_ca},
    },
    support::{Agent, eventually, lab, require, until},
};

const JOBS: &str = r#"service_prefix "job-" { policy = "write" }"#;

fn resolves(agent: &Agent, service: &str) -> bool {
    !agent.dig(&format!("{service}.service.consul"), RecordType::A).answers().is_empty()
}

/// Repeats a command until it prints `wanted`, with single spaces. Returns the whole output.
fn shows(at: &Host<'_>, line: &str, wanted: &str) -> String {
    let mut text = String::new();
    until(wanted, SOON, || {
        let output = at.run(line);
        text = Vec::from_iter(output.stdout.split(' ').filter(|word| !word.is_empty())).join(" ");
        if text.contains(wanted) { Ok(()) } else { Err(format!("{output:?}")) }
    });
    text
}

#[test]
fn a_limited_host_keeps_its_services_and_gets_others_only_with_a_token() {
    let Some(lab) = lab!() else { return };
    let [s1, c1, c2] = [("s1", 11), ("c1", 12), ("c2", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let server = s1.set_up("init");
    let _client = c1.set_up(&s1.invite(""));
    let mut idle = c2.set_up(&s1.invite(""));
    c1.ok("services register -name=Web");
    shows(&s1, "hosts -limit-all", "afterwards\nc1 * web\nc2 * -\n");
    s1.fails("hosts -limit-all", "add -yes");
    s1.fails("hosts -limit=c1 -limit=typo -yes", "cannot limit typo: no host");
    s1.fails("hosts -limit=s1 -yes", "a server has all secrets");
    s1.fails("hosts -limit -yes", "needs a node name");
    s1.fails("hosts -limit=c1 -limit-all", "only one of");
    c1.fails("hosts -limit=c2 -yes", "403");
    let blind = token(&lab, &s1, "blind", r#"acl = "write" node_prefix "" { policy = "read" }"#);
    s1.fails(&format!("hosts -limit=c1 -yes -token={blind}"), "all nodes and services");

    idle.kill();
    s1.sees("c2", "failed");
    let done = s1.ok("hosts -limit-all -yes");
    assert!(done.starts_with("Skipping c2: it is not alive"), "{done}");
    assert!(done.ends_with("Limited c1."), "{done}");
    eventually("its agent knows the limit", SOON, || {
        assert!(resolves(&server, "web"), "an allowed service never leaves DNS");
        c1.run("services register -name=db").stderr.contains("403")
    });
    c1.ok(&format!("services register -name=job-1 -token={}", token(&lab, &s1, "jobs", JOBS)));
    eventually("a token still works", SOON, || {
        assert!(resolves(&server, "web"), "an allowed service never leaves DNS");
        resolves(&server, "job-1") && !resolves(&server, "db")
    });
    assert_eq!(s1.ok("hosts -limit=C1"), "No policy needs a change.");
}

#[test]
fn enforcement_names_the_service_that_it_then_refuses() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init -enforce=false");
    let _client = c1.set_up(&s1.invite("-service=web"));
    let jobs = token(&lab, &s1, "jobs", JOBS);
    c1.ok("services register -name=web");
    for name in ["job-1", "job-2"] {
        c1.ok(&format!("services register -name={name} -token={jobs}"));
    }
    let resolved = || ["web", "job-1", "job-2"].map(|name| resolves(&server, name));
    eventually("all are announced", SOON, || resolved() == [true; 3]);
    shows(&s1, "hosts -enforce", "All members are ready");

    let rules = lab.write("narrow", r#"service "job-1" { policy = "write" }"#);
    s1.ok(&format!("acl policy update -name=jobs -rules=@{}", rules.display()));
    let preview = shows(&s1, "hosts -enforce", "c1 job-2 the host's policy does not allow it");
    assert_eq!(preview.matches("\nc1 ").count(), 1, "{preview}");
    assert_eq!(resolved(), [true; 3]);
    s1.ok("hosts -enforce -yes");
    eventually("only that one is refused", SOON, || {
        let [web, kept, refused] = resolved();
        assert!(web && kept);
        !refused
    });
    s1.ok("hosts -enforce=false");
    eventually("it is back", SOON, || resolved() == [true; 3]);
}

#[test]
fn init_enforces_unless_its_flag_or_its_snapshot_says_otherwise() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let [on, off] = ["on.snap", "off.snap"].map(|name| lab.path(name).display().to_string());
    let mut server = s1.set_up("init");
    shows(&s1, "hosts -enforce", "enforced already");
    s1.ok(&format!("snapshot save {on}"));
    s1.ok("hosts -enforce=false");
    s1.ok(&format!("snapshot save {off}"));
    for (snapshot, flag, wanted) in [
        (&on, "", "enforced already"),
        (&on, "-enforce=false", "HMAC keys"),
        (&off, "", "HMAC keys"),
        (&off, "-enforce", "enforced already"),
    ] {
        server.kill();
        fs::remove_dir_all(&s1.dir).unwrap();
        server = s1.set_up(&format!("init -restore={snapshot} {flag}"));
        s1.ok(&format!("snapshot restore {snapshot}"));
        shows(&s1, "hosts -enforce", wanted);
    }
}

#[test]
fn a_server_that_joins_after_a_rotation_of_the_agent_ca_signs_for_the_same_cluster() {
    let Some(lab) = lab!() else { return };
    let [s1, s2, c1] = [("s1", 11), ("s2", 12), ("c1", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let mut first = s1.set_up("init");
    let client = c1.set_up(&s1.invite(""));
    c1.ok("services register -name=web");
    rotate_agent_ca(&s1, &mut first, 10_000 * SOON);
    let second = s2.set_up(&s1.invite("-server"));
    s2.ok("services register -name=db");
    eventually("each accepts the other", SOON, || {
        resolves(&client, "db") && resolves(&second, "web")
    });
}

#[test]
fn a_service_whose_token_is_newer_than_the_snapshot_outlasts_the_loss_of_all_servers() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let mut server = s1.set_up("init");
    let _client = c1.set_up(&s1.invite("-service=web"));
    s1.sees("c1", "alive");
    let snapshot = lab.path("backup.snap").display().to_string();
    s1.ok(&format!("snapshot save {snapshot}"));
    let register = |name: &str| {
        c1.ok(&format!("services register -name={name} -token={}", token(&lab, &s1, name, JOBS)))
    };
    register("job-1");
    eventually("it has its grant", SOON, || resolves(&server, "job-1"));
    server.kill();
    fs::remove_dir_all(&s1.dir).unwrap();
    let server = Host::new(&lab, "new", 11).set_up(&format!("init -restore={snapshot}"));
    s1.ok(&format!("snapshot restore {snapshot}"));
    s1.sees("c1", "alive");
    register("job-2");
    eventually("the new leader has answered", SOON, || resolves(&server, "job-2"));
    assert!(resolves(&server, "job-1"));
}

#[test]
fn the_authority_and_the_tokens_behind_grants_outlast_a_new_ca_and_the_loss_of_all_servers() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let mut server = s1.set_up("init");
    let _client = c1.set_up(&s1.invite("-service=web"));
    let jobs = token(&lab, &s1, "jobs", JOBS);
    rotate_agent_ca(&s1, &mut server, 10_000 * SOON);
    let snapshot = lab.path("backup.snap").display().to_string();
    s1.ok(&format!("snapshot save {snapshot}"));
    c1.ok(&format!("services register -name=job-1 -token={jobs}"));
    eventually("it has its grant", SOON, || resolves(&server, "job-1"));
    server.kill();
    fs::remove_dir_all(&s1.dir).unwrap();
    let server = Host::new(&lab, "new", 11).set_up(&format!("init -restore={snapshot}"));
    s1.ok(&format!("snapshot restore {snapshot}"));
    s1.sees("c1", "alive");
    c1.ok(&format!("services register -name=job-2 -token={jobs}"));
    eventually("the new leader has answered", SOON, || resolves(&server, "job-2"));
    assert!(resolves(&server, "job-1"));

    let anchor = |host: &Host<'_>| fs::read(host.file("cluster/gossip-authority")).unwrap();
    assert_eq!(anchor(&c1), anchor(&s1));
    fs::remove_file(c1.file("cluster/gossip-authority")).unwrap();
    c1.ok(&s1.invite(""));
    assert_eq!(anchor(&c1), anchor(&s1), "the new Raft log has the same authority");

    let rules = lab.write("narrow", r#"service "job-2" { policy = "write" }"#);
    s1.ok(&format!("acl policy update -name=jobs -rules=@{}", rules.display()));
    eventually("the grant follows its token", SOON, || !resolves(&server, "job-1"));
}

#[test]
fn services_stay_in_dns_while_their_host_gets_new_tokens() {
    let Some(lab) = lab!() else { return };
    let [s1, c1, c2] = [("s1", 11), ("c1", 12), ("c2", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let server = s1.set_up("init");
    let _client = c1.set_up(&s1.invite("-service=web"));
    c2.set_up(&s1.invite("")).kill();
    s1.sees("c2", "failed");
    c1.ok("services register -name=web");
    c1.ok(&format!("services register -name=job-1 -token={}", token(&lab, &s1, "jobs", JOBS)));
    let has_both = || resolves(&server, "web") && resolves(&server, "job-1");
    eventually("they are announced", SOON, has_both);
    let [said, _] =
        [&c1, &c2].map(|host| host.ok(&format!("{} -rotate", s1.invite("-service=web"))));
    assert!(said.contains("Restart the proxy") && !said.contains("Restart the agent"), "{said}");
    // The stopped host has only its old credential, so its member goes when that ends.
    eventually("the old credentials end", SOON, || {
        assert!(has_both());
        !s1.ok("members").contains("failed")
    });
    assert!(has_both());
}

#[test]
fn a_limit_names_the_services_that_have_tokens_of_their_own() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init");
    let _client = c1.set_up(&s1.invite(""));
    c1.ok("services register -name=web");
    assert!(!shows(&s1, "hosts -limit-all", "c1 * web\n").contains("tokens of their own"));
    c1.ok(&format!("services register -name=job-1 -token={}", token(&lab, &s1, "jobs", JOBS)));
    let preview = shows(&s1, "hosts -limit-all", "c1 * job-1,web\nThese services have tokens");
    assert!(preview.contains("\n c1: job-1\n"), "{preview}");
}

#[test]
fn a_grant_is_listed_until_a_limit_ends_it_after_its_service() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init");
    let _client = c1.set_up(&s1.invite("-service=web"));
    let jobs = token(&lab, &s1, "jobs", JOBS);
    c1.ok("services register -name=web");
    for name in ["job-1", "job-2"] {
        c1.ok(&format!("services register -name={name} -token={jobs}"));
    }
    for name in ["web", "job-1", "job-2"] {
        eventually("it is announced", SOON, || resolves(&server, name));
    }
    shows(&s1, "hosts", " web,+job-1,+job-2 ");
    c1.ok(&format!("services deregister -id=job-1 -token={jobs}"));
    let own = s1.ok(&format!("acl token read -self -token={jobs}"));
    s1.ok(&format!("acl token delete -id={}", own.split_whitespace().nth(1).unwrap()));
    let preview = shows(&s1, "hosts -limit=c1", "c1 web,+job-1,+job-2 web,+job-2\n");
    assert!(preview.contains("announce them again:\n c1: job-1\n"), "{preview}");
    s1.ok("hosts -limit=c1 -yes");
    shows(&s1, "hosts", " web,+job-2 ");
    assert_eq!(s1.ok("hosts -limit=c1"), "No policy needs a change.");

    c1.ok(&format!("services register -name=job-1 -token={}", token(&lab, &s1, "new", JOBS)));
    eventually("a token brings it back", SOON, || {
        assert!(resolves(&server, "web") && resolves(&server, "job-2"));
        resolves(&server, "job-1")
    });
}

#[test]
#[ignore = "needs script"]
fn a_job_that_starts_while_a_limit_is_confirmed_keeps_its_grant() {
    let Some(lab) = lab!() else { return };
    require(&["script"]);
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init");
    let _client = c1.set_up(&s1.invite("-service=web"));
    let jobs = token(&lab, &s1, "jobs", JOBS);
    for name in ["job-1", "job-2"] {
        c1.ok(&format!("services register -name={name} -token={jobs}"));
        eventually("it is announced", SOON, || resolves(&server, name));
        c1.ok(&format!("services deregister -id={name} -token={jobs}"));
    }
    shows(&s1, "hosts -limit=c1", " c1: job-1,job-2\n");
    // This terminal agrees once its input ends.
    let terminal = lab.write("terminal", r#"{ cat; echo yes; } | script -qec "$*" /dev/null"#);
    let mut asking = s1.spawn(&format!("sh {}", terminal.display()), "hosts -limit=c1");
    asking.line("c1: job-1,job-2", SOON);
    c1.ok(&format!("services register -name=job-1 -token={jobs}"));
    eventually("it is back", SOON, || resolves(&server, "job-1"));
    asking.close_stdin();
    let said = asking.finish(SOON).stdout;
    assert!(said.contains("Skipping the grant of c1 for job-1"), "{said}");
    shows(&s1, "hosts", " +job-1 ");
}

#[test]
fn enforcement_names_a_limited_host_that_has_left() {
    let Some(lab) = lab!() else { return };
    let [s1, c1, c2] = [("s1", 11), ("c1", 12), ("c2", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let _server = s1.set_up("init -enforce=false");
    let mut clients = [c1.set_up(&s1.invite("-service=web")), c2.set_up(&s1.invite(""))];
    shows(&s1, "hosts -enforce", "All members are ready");
    for (client, name) in clients.iter_mut().zip(["c1", "c2"]) {
        s1.sees(name, "alive");
        client.interrupt();
        s1.sees(name, "left");
    }
    let preview = shows(&s1, "hosts -enforce", "c1 * it is not alive, so its services are unknown");
    assert!(!preview.contains("c2"), "it may announce every service: {preview}");
    drop(clients);
    let _client = c1.start();
    shows(&s1, "hosts -enforce", "All members are ready");
}

#[test]
fn one_command_changes_a_list_and_only_an_invitation_with_services_does_so_too() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init");
    let mut client = c1.set_up(&s1.invite("-service=web -service=db"));
    c1.ok("services register -name=web");
    c1.ok(&format!("services register -name=job-1 -token={}", token(&lab, &s1, "jobs", JOBS)));
    eventually("both are announced", SOON, || {
        resolves(&server, "web") && resolves(&server, "job-1")
    });
    s1.fails("hosts -allow=web", "one -node");
    s1.fails("hosts -node=c1", "-allow or -remove");
    s1.fails("hosts -node=c1 -allow=web -limit-all", "only one of");
    s1.fails("hosts -node=typo -allow=web", "no host has this name");
    s1.fails("hosts -node=s1 -remove=web", "a server has all secrets");
    c1.fails("hosts -node=c1 -allow=billing", "403");

    let said = s1.run("hosts -node=c1 -allow=billing -remove=web");
    assert_eq!(said.stdout.trim(), "c1 may announce: billing, db, +job-1", "{said:?}");
    assert_eq!(said.stderr.trim(), "Warning: web runs on c1, and leaves DNS.");
    eventually("web leaves", SOON, || !resolves(&server, "web"));
    eventually("billing is allowed", SOON, || {
        c1.run("services register -name=billing").stderr.is_empty() && resolves(&server, "billing")
    });
    let said = s1.run("hosts -node=c1 -remove=job-1");
    assert!(said.stderr.contains("job-1 runs on c1"), "{said:?}");
    assert!(said.stdout.contains("change or delete the token"), "{said:?}");
    eventually("job-1 leaves", SOON, || !resolves(&server, "job-1"));

    client.kill();
    s1.sees("c1", "failed");
    for (flag, list) in [("", "announce: billing, db."), ("-service=*", "announce every service")] {
        let said = c1.ok(&format!("{} -rotate", s1.invite(flag)));
        assert!(said.contains(list), "{said}");
    }
}

#[test]
fn the_proxy_serves_a_service_with_its_own_token_while_that_token_exists() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init");
    let client = c1.set_up(&s1.invite("-service=web"));
    let jobs = token(&lab, &s1, "jobs", JOBS);
    c1.ok(&format!("services register -name=job-1 -port=80 -token={jobs}"));
    // The first line of the stream has the proxy's whole configuration, or its problem.
    let setup = || {
        let mut stream = TcpStream::connect(client.http()).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        let path = format!("/v1/quorate/proxy/setup?service=job-1&token={}", secret(&c1, "host"));
        stream
            .write_all(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n").as_bytes())
            .unwrap();
        let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
        lines.find(|line| line.starts_with('{') || line.contains("denied")).unwrap()
    };
    eventually("it gets a certificate", SOON, || setup().contains("PRIVATE KEY"));
    let own = s1.ok(&format!("acl token read -self -token={jobs}"));
    s1.ok(&format!("acl token delete -id={}", own.split_whitespace().nth(1).unwrap()));
    eventually("the grant is not enough", SOON, || setup().contains("Permission denied"));
    assert!(resolves(&server, "job-1"));
}

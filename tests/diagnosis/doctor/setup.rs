//! Tests that `doctor` finds mistakes in a host's setup: in its files, Unix users, certificate and
//! backups.

use std::{
    fs,
    net::TcpStream,
    os::unix::fs::{PermissionsExt as _, chown},
    path::Path,
    time::{Duration, SystemTime},
};

use super::{JOIN, SOON, has_faults, prints, run};
use crate::{
    enrollment::joining::Host,
    support::{Process, binary, eventually, lab, quorate, until},
    tls::verification,
};

const SECRET: &str = "f1e2d3c4-2222-4333-8444-555555555555";
const DAY: Duration = Duration::from_secs(86_400);

#[test]
fn a_broken_file_is_found_before_and_after_a_reload() {
    let Some(lab) = lab!() else { return };
    let file = format!("-config-file={}", lab.write("a.hcl", "").display());
    let one = lab.agent("one", "127.0.0.11").server().start();
    let two = lab.agent("two", "127.0.0.12").arg(JOIN).arg(file).start();
    prints(&one, &["doctor"], "Examined 2 of 2 agents. Nothing found.");
    lab.write("a.hcl", &format!("\nacl {{ tokens {{ {SECRET} = \"\" }} }}"));
    let before = prints(&one, &["doctor"], "fault config-invalid on two: ");
    assert_eq!(two.run(&["reload"]).code, Some(1));
    let after = prints(&one, &["doctor"], "fault reload-failed on two: ");
    for shown in [before, after] {
        assert!(shown.contains("a.hcl: line 2") && !shown.contains("f1e2"), "{shown}");
        assert_eq!(shown.matches("fault ").count(), 1, "{shown}");
    }
    lab.write("a.hcl", r#"service { name = "web", connect { user = "no-such-user" } }"#);
    prints(&two, &["doctor"], "so it runs with an older configuration");
    assert_eq!(two.run(&["reload"]).code, Some(0));
    has_faults(&one, &["user-unknown"]);
    prints(&two, &["why", "web"], "user-unknown on two: the user no-such-user does not exist");
    lab.write("a.hcl", r#"service { name = "web", connect { user = "root" } }"#);
    assert_eq!(two.run(&["reload"]).code, Some(0));
    has_faults(&two, &[]);
}

#[test]
fn no_mistake_shows_a_secret() {
    let Some(lab) = lab!() else { return };
    for line in [
        "acl { tokens { default = SECRET } }",
        r#"acl { tokens { SECRET = "default" } }"#,
        r#"encrypt = "${SECRET}""#,
        r#"log_level = "SECRET""#,
        r#"node_id = "SECRET0""#,
        r#"retry_join = ["https://me:SECRET@example"]"#,
        r#"server = true, snapshots { command = "TOKEN=SECRET upload {}" }"#,
        r#"http_config { response_headers { "X Key" = "SECRET" } }"#,
        r#"service { name = "a", check { name = "a", ttl = "1s", status = "SECRET" } }"#,
    ] {
        let text = format!("data_dir = \"/d\"\n{}\n", line.replace("SECRET", SECRET));
        let dir = format!("-config-dir={}", lab.write("a.hcl", &text).display());
        let out = quorate(&["doctor", "-http-addr=127.0.0.11:8500", &dir]).stdout;
        assert!(out.contains("a.hcl: line 2") && !out.contains("f1e2"), "{line}: {out}");
    }
    let script = lab.write("find", &format!("echo {SECRET} is refused >&2; exit 1"));
    let join = format!("-retry-join=exec:/bin/sh {}", script.display());
    let agent = lab.agent("one", "127.0.0.11").arg(join).start();
    assert!(!prints(&agent, &["doctor"], "join-failed on one: ").contains("f1e2"));
}

#[test]
#[ignore = "needs root"]
fn validate_as_root_names_what_the_agents_user_cannot_read() {
    let Some(lab) = lab!() else { return };
    let set_mode = |path: &Path, mode| {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    };
    let [conf, data] = ["conf", "data"].map(|name| lab.path(name));
    [&conf, &data].iter().for_each(|dir| fs::create_dir(dir).unwrap());
    chown(&data, Some(65534), Some(65534)).unwrap();
    let file = lab.write("conf/a.hcl", &format!("data_dir = {data:?}\nbind_addr = \"127.0.0.1\""));
    set_mode(&lab.write("conf/management-token", SECRET), 0o600);
    set_mode(&lab.path(""), 0o755);
    let is_named = |path: &Path| {
        let out = quorate(&["validate", conf.to_str().unwrap()]);
        assert!(out.code == Some(0) && !out.stderr.contains("management-token,"), "{out:?}");
        out.stderr.contains(&format!("cannot read {}, so a reload", path.display()))
    };
    set_mode(&conf, 0o750);
    assert!(is_named(&conf));
    set_mode(&conf, 0o755);
    set_mode(&file, 0o640);
    assert!(is_named(&file) && !is_named(&conf));
    chown(&file, None, Some(65534)).unwrap();
    assert!(!is_named(&file));
}

#[test]
fn a_certificate_that_is_not_valid_yet_is_the_fault_of_its_server() {
    let Some(lab) = lab!() else { return };
    let dir = lab.path("");
    verification::write_valid(&dir, SystemTime::now() + DAY, SystemTime::now() + 99 * DAY);
    let _server = verification::strict(&lab, "one", "127.0.0.11", "old", &dir).server().start();
    let ca = dir.join("consul-agent-ca.pem");
    let trust = format!("-hcl=ca_file = {ca:?}, verify_outgoing = true");
    let client = lab.agent("two", "127.0.0.12").arg(JOIN).arg(trust).start();
    prints(&client, &["doctor"], "fault certificate-not-valid-yet on one: ");
    has_faults(&client, &["certificate-not-valid-yet"]);
}

#[test]
fn failing_connections_are_the_fault_of_a_destination_without_a_proxy() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.11").server().start();
    let db = r#"-hcl=service { name = "db", port = 7000 }"#;
    let _two = lab.agent("two", "127.0.0.12").arg(JOIN).arg(db).start();
    prints(&one, &["why", "db"], "in DNS");
    let words = "connect proxy -http-addr=127.0.0.11:8500 -service=shop -upstream=db:5000";
    let _proxy = Process::start(binary::path(), &Vec::from_iter(words.split(' ')));
    until("the destination is named", SOON, || {
        let _ = TcpStream::connect("127.0.0.1:5000");
        let shown = one.run(&["doctor"]).stdout;
        if shown.contains("fault mesh-failing on two: ") { Ok(()) } else { Err(shown) }
    });
    let own = "fault mesh-failing on one: connections of shop to db fail: no proxy runs on two";
    prints(&one, &["doctor", "-local"], own);
}

#[test]
fn a_service_that_takes_no_connections_is_reported_with_its_user() {
    let Some(lab) = lab!() else { return };
    let db = r#"-hcl=service { name = "db", port = 7000, connect { user = "root" } }"#;
    let one = lab.agent("one", "127.0.0.11").server().arg(db).start();
    let inbound = "-service=db -service-addr=127.0.0.1:7000 -listen=127.0.0.11:21000 -register";
    let _proxies = [inbound, "-service=shop -upstream=db:5000"].map(|flags| {
        let words = format!("connect proxy -http-addr=127.0.0.11:8500 {flags}");
        Process::start(binary::path(), &Vec::from_iter(words.split(' ')))
    });
    until("the user is named", SOON, || {
        let _ = TcpStream::connect("127.0.0.1:5000");
        let shown = one.run(&["doctor"]).stdout;
        if shown.contains("another user than root holds its port") { Ok(()) } else { Err(shown) }
    });
}

#[test]
fn a_watch_with_a_deleted_token_or_without_its_handler_is_found() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let _server = s1.set_up("init");
    let watches = format!(
        r#"watches = [{{ type = "key", key = "a", token = "{SECRET}", args = ["true"] }},
            {{ type = "nodes", args = ["/no/such", "{SECRET}"] }}]"#
    );
    fs::write(s1.file("watches.hcl"), watches).unwrap();
    s1.ok("reload");
    let causes = ["/v1/kv/a fails: its ACL token", "/v1/catalog/nodes fails: the last run"];
    let (shown, _) = until("both are named", SOON, || match s1.run("doctor").stdout {
        shown if causes.iter().all(|cause| shown.contains(cause)) => Ok(shown),
        shown => Err(shown),
    });
    assert!(shown.contains("fault watch-failed on s1: ") && !shown.contains("f1e2"), "{shown}");
    fs::remove_file(s1.file("watches.hcl")).unwrap();
    s1.ok("reload");
    s1.ok("doctor");
}

#[test]
#[ignore = "needs root"]
fn a_host_token_that_the_proxy_cannot_read_is_found() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    s1.ok(&format!("init {}", s1.flags()));
    let [dir, etc] = [&s1.dir, &s1.dir.join("etc")].map(|path| path.display().to_string());
    // Copy the binary, because the unprivileged user may have no access to the build directory.
    let program = format!("{dir}/quorate");
    fs::copy(binary::path(), &program).unwrap();
    run("chmod", &["755", lab.path("").to_str().unwrap()]);
    run("chown", &["-R", "65534:65534", &dir]);
    let start = |line: &str| {
        let user = "--reuid=65534 --regid=65534 --clear-groups";
        let line = format!("{user} env QUORATE_CONFIG_DIR={etc} {program} {line}");
        Process::start(Path::new("setpriv"), &Vec::from_iter(line.split(' ')))
    };
    let _agent = start(&format!("agent -config-dir={etc} -client=127.0.0.11 -until-stdin-ends"));
    let doctor = || s1.spawn("QUORATE_AGENT_USER=65534", "doctor").finish(SOON).stdout;
    eventually("nothing is wrong", SOON, || doctor().contains("Nothing found"));
    let token = s1.file("cluster/host-token");
    chown(&token, Some(0), Some(0)).unwrap();
    fs::set_permissions(&token, fs::Permissions::from_mode(0o600)).unwrap();
    let cause = format!("cannot read {}", token.display());
    assert!(s1.run(&format!("validate {etc}")).stderr.contains(&cause));
    let shown = doctor();
    assert!(shown.contains("fault token-unreadable on s1: ") && shown.contains(&cause), "{shown}");
    start("connect proxy -http-addr=127.0.0.11:8500").line(&cause, SOON);
}

#[test]
fn root_on_a_client_examines_that_host() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let mut server = s1.set_up("init");
    let _client = c1.set_up(&s1.invite(""));
    let finds = |host: &Host<'_>, text: &str| {
        eventually(text, SOON, || host.run("doctor").stdout.contains(text));
    };
    fs::write(s1.file("broken.hcl"), "{").unwrap();
    finds(&s1, "fault config-invalid on s1: ");
    assert!(c1.ok("doctor").starts_with("Examined only c1. Nothing found. For all hosts"));
    for line in ["doctor -local=false", "doctor -local -token=anonymous"] {
        assert!(c1.run(line).stdout.starts_with("fault permission-denied"), "{line}");
    }
    c1.ok("services register -name=web -user=no-such-user");
    finds(&c1, "fault user-unknown on c1: ");
    assert!(!s1.run("doctor -local").stdout.contains("user-unknown"));
    server.kill();
    finds(&c1, "fault agent-down on s1: ");
}

#[test]
#[ignore = "needs namespaces"]
fn snapshots_that_stay_on_their_server_count_after_its_first_day() {
    let Some(lab) = lab!(private) else { return };
    run("ip", &["address", "add", "10.9.0.1/32", "dev", "lo"]);
    let spec = lab.agent("one", "10.9.0.1").server().arg("-hcl=snapshots {}");
    let mut server = spec.start();
    let shown = prints(&server, &["doctor"], "reminder snapshots-not-copied on one: ");
    assert!(!shown.contains("advice snapshots-not-copied"), "{shown}");
    server.kill();
    let id = fs::File::options().write(true).open(spec.data().join("node-id")).unwrap();
    id.set_modified(SystemTime::now() - 2 * DAY).unwrap();
    let mut server = spec.start();
    prints(&server, &["doctor"], "advice snapshots-not-copied on one: ");
    server.kill();
    let spec = spec.arg(r#"-hcl=snapshots { command = ["true", "{}"] }"#);
    let mut server = spec.start();
    prints(&server, &["doctor"], "reminder snapshots-unencrypted on one: ");
    server.kill();
    let server = spec.arg(crate::servers::encrypted_snapshots::setting()).start();
    let shown = prints(&server, &["doctor"], "advice no-failure-tolerance");
    assert!(!shown.contains("snapshot"), "{shown}");
}

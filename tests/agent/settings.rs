//! What follows a changed setting, and what `doctor` says until it does. `scripts/try-settings`
//! tries a change of every setting.

use std::{fs, net::TcpListener, time::Duration};

use hickory_proto::rr::RecordType;
use net_tokio::certificates::tls::names_in;

use crate::{
    acl::tokens::ask,
    diagnosis::doctor::prints,
    enrollment::joining::Host,
    support::{Agent, Lab, Process, Spec, binary, eventually, lab, quorate},
    tls::verification::{make, strict},
};

const SOON: Duration = Duration::from_secs(60);
const ROOT: &str = "5f0c6a52-3c1e-4d0b-9f6e-2b7d8a41c903";

/// Starts a server that also reads the file of [`reload`].
fn start(lab: &Lab, spec: Spec) -> Agent {
    spec.server().arg(format!("-config-file={}", lab.write("a.hcl", "").display())).start()
}

/// Reloads with these settings, and returns the command's warnings or error.
fn reload(lab: &Lab, agent: &Agent, settings: &str) -> String {
    lab.write("a.hcl", settings);
    agent.run(&["reload", &format!("-token={ROOT}")]).stderr
}

#[test]
fn dns_settings_and_initial_config_entries_are_reloaded() {
    let Some(lab) = lab!() else { return };
    let _recursor = lab.agent("two", "127.0.0.12").server().arg("-domain=example").start();
    let agent = start(&lab, lab.agent("one", "127.0.0.11"));
    let answers = |name: &str| agent.dig(name, RecordType::A).answers().concat();
    assert_eq!(answers("two.node.example"), "");
    let dns = r#"dns_config { node_ttl = "42s" }, recursors = ["127.0.0.12:8600"]"#;
    assert_eq!(reload(&lab, &agent, dns), "");
    eventually("the TTL", SOON, || answers("one.node.consul").contains(" 42 "));
    eventually("the recursor", SOON, || answers("two.node.example").ends_with("127.0.0.12"));
    assert!(reload(&lab, &agent, r#"recursors = ["127.0.0.11:8600"]"#).contains("own DNS address"));
    assert!(answers("one.node.consul").contains(" 42 "));

    let entry = r#"config_entries { bootstrap { kind = "service-defaults" name = "web" } }"#;
    assert_eq!(reload(&lab, &agent, entry), "");
    eventually("the entry", SOON, || agent.get("/v1/config/service-defaults/web").status == 200);
}

#[test]
fn a_reload_applies_the_tokens_that_have_changed() {
    let Some(lab) = lab!() else { return };
    let acl = r#"-hcl=acl { enabled = true, default_policy = "deny" }"#;
    let management = format!(r#"-hcl=acl_master_token = "{ROOT}""#);
    let agent = start(&lab, lab.agent("one", "127.0.0.11").arg(acl).arg(management));
    eventually("the ACLs", SOON, || ask(&agent, ROOT, "PUT", "/v1/kv/a", "").0 == 200);
    let status_after = |settings: &str| {
        assert_eq!(reload(&lab, &agent, settings), "");
        agent.get("/v1/kv/a").status
    };
    let set_over_http = || {
        let body = format!(r#"{{"Token": "{ROOT}"}}"#);
        assert_eq!(ask(&agent, ROOT, "PUT", "/v1/agent/token/default", &body).0, 200);
    };
    assert_eq!(status_after(&format!(r#"acl_token = "{ROOT}""#)), 200);
    assert_eq!(status_after(""), 403);
    set_over_http();
    let persistence = "acl { enable_token_persistence = true }";
    assert_eq!(status_after(persistence), 200, "the files do not change the token");
    set_over_http();
    assert_eq!(status_after(&format!(r#"{persistence}, acl_token = "x""#)), 200, "it is saved");
    assert_eq!(status_after(r#"acl_token = "x""#), 403);
}

#[test]
fn tls_settings_are_reloaded_unless_others_would_reject_the_certificate() {
    let Some(lab) = lab!() else { return };
    let [own, other] = ["own", "other"].map(|name| lab.path(name));
    for dir in [&own, &other] {
        fs::create_dir(dir).unwrap();
        make(dir, "tls ca create");
        make(dir, "tls cert create -server -additional-ipaddress=127.0.0.11");
    }
    let agent = start(&lab, strict(&lab, "one", "127.0.0.11", "dc1-server-consul-0", &own));
    let ca = format!("-ca-file={}", own.join("consul-agent-ca.pem").display());
    let admits = || quorate(&["members", "-http-addr=https://127.0.0.11", &ca]).code == Some(0);
    assert!(!admits());
    assert_eq!(reload(&lab, &agent, "tls { https { verify_incoming = false } }"), "");
    assert!(admits());
    let files = ["dc1-server-consul-0.pem", "dc1-server-consul-0-key.pem"];
    let [certificate, key] = files.map(|name| other.join(name));
    let foreign = format!("cert_file = {certificate:?}, key_file = {key:?}");
    let said = reload(&lab, &agent, &format!("tls {{ internal_rpc {{ {foreign} }} }}"));
    assert!(said.starts_with("Error reloading") && admits(), "{said}");
    assert_eq!(reload(&lab, &agent, ""), "");
    assert!(!admits());

    for name in files {
        fs::copy(other.join(name), own.join(name)).unwrap();
    }
    prints(&agent, &["doctor"], "fault certificate-not-loaded on one: ");
}

#[test]
fn doctor_names_changes_that_are_not_in_effect() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab, lab.agent("one", "127.0.0.11"));
    lab.write("a.hcl", r#"service { name = "web" }"#);
    assert!(prints(&agent, &["doctor"], "config-not-loaded on one: ").contains("a.hcl"));
    assert_eq!(reload(&lab, &agent, "ui = true"), "Warning: restart required: ui\n");
    prints(&agent, &["doctor"], "only a restart applies: ui");
    lab.write("a.hcl", "# Only a comment and a default.\nports { http = 8500 }");
    prints(&agent, &["doctor"], "Nothing found.");
}

#[test]
fn whoever_is_told_to_restart_hears_what_would_fail() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let _agent = s1.set_up("init");
    eventually("it has a certificate", SOON, || s1.dir.join("data/certificates.pem").exists());
    let reload_with = |settings: &str| {
        fs::write(s1.file("site.hcl"), settings).unwrap();
        s1.run("reload").stderr
    };
    for (settings, why) in [
        (r#"bind_addr = "192.0.2.77""#, "cannot listen on 192.0.2.77"),
        (r#"addresses { https = "192.0.2.78" }"#, "cannot listen on 192.0.2.78"),
        (r#"pid_file = "/dev/null/pid""#, "cannot write to /dev/null"),
        (r#"node_name = "other""#, "node_name has changed"),
    ] {
        let said = reload_with(settings);
        assert!(said.contains("restart required") && said.matches(why).count() == 1, "{said}");
        eventually(why, SOON, || {
            let found = s1.run("doctor").stdout;
            found.contains("fault restart-unsafe on s1: ") && found.contains(why)
        });
    }
    assert!(reload_with("docker { enabled = true }").contains("allowed_services is not set"));
    assert_eq!(reload_with(""), "");
}

#[test]
fn doctor_names_a_proxy_that_listens_but_does_not_ask_its_agent() {
    let Some(lab) = lab!() else { return };
    let _proxy = TcpListener::bind("127.0.0.11:20999").unwrap();
    let registration = r#"-hcl=service { name = "quorate-proxy", port = 20999,
        check { tcp = "127.0.0.11:20999", interval = "1s" } }"#;
    let agent = lab.agent("one", "127.0.0.11").server().arg(registration).start();
    let is_named = || agent.run(&["doctor"]).stdout.contains("fault proxy-detached on one: ");
    eventually("the finding", SOON, is_named);
    let words =
        ["connect", "proxy", "-virtual=false", "-http-addr=127.0.0.11", "-until-stdin-ends"];
    let _attached = Process::start(binary::path(), &words);
    eventually("the proxy asks", SOON, || !is_named());
}

#[test]
fn certificates_follow_a_rolling_change_of_the_domain() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let s2 = Host::new(&lab, "s2", 12);
    let first = s1.set_up("init");
    let second = s2.set_up(&s1.invite("-server"));
    eventually("both vote", SOON, || {
        s1.ok("operator raft list-peers").matches("true").count() == 2
    });
    let has_name = |file: &str, name: &str| {
        let pem = fs::read_to_string(lab.path(file)).unwrap();
        names_in(&pem).iter().any(|known| known == name)
    };
    let write_certificate = format!("certificate web -once -out={}", lab.path("tls").display());
    s1.ok(&write_certificate);
    eventually("it is saved", SOON, || s1.dir.join("data/service-certificates").exists());
    let mut restarted = Vec::new();
    for (host, agent) in [(&s1, first), (&s2, second)] {
        fs::write(host.file("site.hcl"), r#"domain = "lon""#).unwrap();
        drop(agent);
        restarted.push(host.start());
        // A write needs both servers, whether or not their domains agree.
        host.ok("kv put a b");
    }
    eventually("the server's name", SOON, || {
        has_name("host-11/data/certificates.pem", "server.dc1.lon")
    });
    eventually("the service's name", SOON, || {
        s1.ok(&write_certificate);
        has_name("tls/web.crt", "web.service.lon")
    });
}

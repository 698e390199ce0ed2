//! Tests of certificates: between agents, for HTTPS, and for commands.

use std::{
    fs,
    path::Path,
    process::Command,
    time::{Duration, SystemTime},
};

use hickory_proto::rr::RecordType;
use net_tokio::certificates::tls::{for_agent, for_authority, new_key};
use rcgen::Issuer;

use crate::support::{Agent, Lab, Spec, binary, eventually, lab, quorate, until};

const SOON: Duration = Duration::from_secs(20);

/// Runs a command that writes certificates into a directory.
pub(crate) fn make(dir: &Path, words: &str) -> String {
    let out = Command::new(binary::path()).current_dir(dir).args(words.split(' ')).output();
    let out = out.unwrap();
    assert!(out.status.success(), "{words}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap()
}

/// Prepares an agent that requires mutual TLS. It uses `CERTIFICATE.pem`, its key and the CA from
/// `dir`.
pub(crate) fn strict(lab: &Lab, name: &str, ip: &str, certificate: &str, dir: &Path) -> Spec {
    let file = |name: &str| dir.join(name).display().to_string();
    let settings = format!(
        "ca_file = \"{}\" cert_file = \"{}\" key_file = \"{}\" ports {{ https = 8501 }} \
         verify_incoming = true verify_outgoing = true verify_server_hostname = true",
        file("consul-agent-ca.pem"),
        file(&format!("{certificate}.pem")),
        file(&format!("{certificate}-key.pem")),
    );
    lab.agent(name, ip).arg(format!("-hcl={settings}"))
}

#[test]
fn ca_path_adds_no_trust_to_ca_file() {
    let Some(lab) = lab!() else { return };
    let [own, other, many] = ["own", "other", "many"].map(|name| lab.path(name));
    for dir in [&own, &other] {
        fs::create_dir_all(dir).unwrap();
        for words in ["tls ca create", "tls cert create -server", "tls cert create -cli"] {
            make(dir, words);
        }
    }
    fs::create_dir(&many).unwrap();
    fs::copy(other.join("consul-agent-ca.pem"), many.join("other.pem")).unwrap();
    let spec = strict(&lab, "agent-one", "127.0.0.10", "dc1-server-consul-0", &own).server();
    let agent = spec.arg(format!("-hcl=ca_path = \"{}\"", many.display())).start();
    agent.line("ca_path has no effect beside ca_file", SOON);
    for (dir, code) in [(&own, 0), (&other, 1)] {
        let out = quorate(&[
            "members",
            "-http-addr=https://127.0.0.10:8501",
            "-tls-server-name=localhost",
            &format!("-ca-file={}", own.join("consul-agent-ca.pem").display()),
            &format!("-client-cert={}", dir.join("dc1-cli-consul-0.pem").display()),
            &format!("-client-key={}", dir.join("dc1-cli-consul-0-key.pem").display()),
        ]);
        assert_eq!(out.code, Some(code), "{}", out.stderr);
    }
}

#[test]
fn everybody_needs_a_certificate() {
    let Some(lab) = lab!() else { return };
    let dir = lab.path("certificates");
    fs::create_dir_all(&dir).unwrap();
    make(&dir, "tls ca create");
    let said = make(&dir, "tls cert create -server -additional-ipaddress=127.0.0.10");
    assert!(said.ends_with("==> Saved dc1-server-consul-0-key.pem\n"), "{said}");
    make(&dir, "tls cert create -client");
    make(&dir, "tls cert create -cli");
    let server = strict(&lab, "agent-one", "127.0.0.10", "dc1-server-consul-0", &dir);
    let server = server.server().arg("-bootstrap-expect=1").start();
    let client = strict(&lab, "agent-two", "127.0.0.11", "dc1-client-consul-0", &dir).start();
    let stranger = lab.agent("agent-three", "127.0.0.12").start();
    for agent in [&client, &stranger] {
        assert_eq!(agent.run(&["join", "127.0.0.10"]).code, Some(0));
    }
    server.sees(&[("agent-one", "alive"), ("agent-two", "alive"), ("agent-three", "alive")], SOON);
    let http = |agent: &Agent| format!("-http-addr={}", agent.http());
    let put = quorate(&["kv", "put", &http(&client), "a", "1"]);
    assert_eq!(put.code, Some(0), "{}{}", put.stderr, server.tail());
    // Without a certificate, nobody reaches the server.
    let get = stranger.run(&["kv", "get", "a"]);
    let want = "agent-one leads, but the connection to 127.0.0.10:8300 fails: it closes the";
    assert!(get.stderr.contains(want), "{}", get.stderr);
    server.line("127.0.0.12 (it has no TLS, which verify_incoming requires)", SOON);

    let file = |name: &str| dir.join(name).display().to_string();
    let ca = format!("-ca-file={}", file("consul-agent-ca.pem"));
    let own = format!("-client-cert={}", file("dc1-cli-consul-0.pem"));
    let key = format!("-client-key={}", file("dc1-cli-consul-0-key.pem"));
    let https = "-http-addr=https://127.0.0.10:8501";
    let members = quorate(&["members", https, &ca, &own, &key]);
    assert!(members.stdout.contains("agent-two"), "{}", members.stderr);
    for (words, want) in [
        (vec!["members", https, &own, &key], "certificate signed by unknown authority"),
        (vec!["members", https, &ca], "the agent requires a certificate"),
        (vec!["members", "-http-addr=127.0.0.10:8501"], "Client sent an HTTP request to an HTTPS"),
    ] {
        let out = quorate(&words);
        assert!(out.code == Some(1) && out.stderr.contains(want), "{words:?}: {}", out.stderr);
    }
}

/// A server of dc2 is refused if its certificate is for dc1, although the same CA has signed it.
#[test]
fn a_server_needs_a_certificate_for_its_datacenter() {
    let Some(lab) = lab!() else { return };
    let dir = lab.path("certificates");
    fs::create_dir_all(&dir).unwrap();
    make(&dir, "tls ca create");
    make(&dir, "tls cert create -server");
    make(&dir, "tls cert create -server -dc=dc2");
    let here = strict(&lab, "agent-one", "127.0.0.10", "dc1-server-consul-0", &dir);
    let here = here.server().start();
    for (certificate, code) in [("dc2-server-consul-0", 0), ("dc1-server-consul-0", 1)] {
        let there = strict(&lab, "agent-two", "127.0.0.11", certificate, &dir).server();
        let mut there = there.arg("-datacenter=dc2").start();
        assert_eq!(here.run(&["join", "-wan", "127.0.0.11"]).code, Some(0));
        let at = format!("-http-addr={}", here.http());
        let put = || quorate(&["kv", "put", &at, "-datacenter=dc2", "a", "1"]);
        if code == 0 {
            until("it answers", SOON, || match put() {
                out if out.code == Some(0) => Ok(()),
                out => Err(out.stderr),
            });
        } else {
            here.line("its certificate is not for server.dc2.consul", SOON);
            assert_eq!(put().code, Some(1));
        }
        there.kill();
    }
}

#[test]
fn a_new_cluster_can_issue_certificates_beside_those_of_the_operator() {
    let Some(lab) = lab!() else { return };
    let dir = lab.path("certificates");
    fs::create_dir_all(&dir).unwrap();
    make(&dir, "tls ca create");
    make(&dir, "tls cert create -client -additional-ipaddress=127.0.0.10");
    let file = |name: &str| dir.join(name).display().to_string();
    let ca = file("consul-agent-ca.pem");
    let settings = format!(
        "auto_encrypt {{ allow_tls = true }} verify_server_hostname = true \
         verify_incoming_rpc = true ca_file = \"{ca}\" ports {{ https = 8501 }} \
         tls {{ https {{ cert_file = \"{}\" key_file = \"{}\" }} }} retry_interval = \"1s\" \
         retry_join = [\"127.0.0.10\"]",
        file("dc1-client-consul-0.pem"),
        file("dc1-client-consul-0-key.pem"),
    );
    let key = quorate(&["keygen"]).stdout.trim().to_owned();
    let start = |name: &str, ip: &str| {
        let spec = lab.agent(name, ip).arg("-server").arg("-bootstrap-expect=2");
        spec.arg(format!("-encrypt={key}")).arg(format!("-hcl={settings}")).start()
    };
    let one = start("agent-one", "127.0.0.10");
    let two = start("agent-two", "127.0.0.11");
    for agent in [&one, &two] {
        agent.sees(&[("agent-one", "alive"), ("agent-two", "alive")], SOON);
        eventually("a write", SOON, || agent.put("/v1/kv/a").status == 200);
        eventually("a certificate", SOON, || agent.get("/v1/connect/ca/roots").status == 200);
    }
    let https = ["members", "-http-addr=https://127.0.0.10:8501", &format!("-ca-file={ca}")];
    let members = quorate(&https);
    assert!(members.stdout.contains("agent-two"), "{}", members.stderr);
}

#[test]
fn what_does_not_fit_together_is_found_before_the_start() {
    let Some(lab) = lab!() else { return };
    let dir = lab.path("certificates");
    fs::create_dir_all(&dir).unwrap();
    make(&dir, "tls ca create -name-constraint");
    make(&dir, "tls cert create -client -days=5");
    make(&dir, "tls cert create -client");
    let check = |certificate: &str, key: &str| {
        let file = |name: &str| dir.join(name).display().to_string();
        let certificate = file(certificate);
        let key = file(key);
        let files = format!("cert_file = \"{certificate}\" key_file = \"{key}\"");
        let text = format!("data_dir = \"/tmp\" {files}");
        let path = lab.write("agent.hcl", &text).display().to_string();
        quorate(&["validate", &path])
    };
    let first = "dc1-client-consul-0.pem";
    let second = "dc1-client-consul-1-key.pem";
    let out = check(first, second);
    assert!(out.stderr.contains("belongs to another certificate"), "{}", out.stderr);
    let out = check(first, "dc1-client-consul-0-key.pem");
    assert_eq!(out.code, Some(0), "{}", out.stderr);
    assert!(out.stderr.contains("certificate expires in "), "{}", out.stderr);
    let ca = dir.join("consul-agent-ca.pem").display().to_string();
    let text = format!(
        "data_dir = \"/tmp\" server = true bootstrap = true verify_server_hostname = true \
         ca_file = \"{ca}\" cert_file = \"{0}/{first}\" key_file = \"{0}/{1}\"",
        dir.display(),
        "dc1-client-consul-0-key.pem"
    );
    let out = quorate(&["validate", &lab.write("server.hcl", &text).display().to_string()]);
    let want = "is not for server.dc1.consul; make one with 'tls cert create -server'";
    assert!(out.stderr.contains(want), "{}", out.stderr);
    let out = check(first, first);
    assert!(out.stderr.contains("has no private key in PEM format"), "{}", out.stderr);
}

/// Writes a CA, and a certificate that has expired.
pub(crate) fn write_expired(dir: &Path) {
    let end = SystemTime::now() - Duration::from_secs(60);
    write_valid(dir, end - Duration::from_secs(3600), end);
}

/// Writes a CA, and a certificate that is valid from `begin` to `end`.
pub(crate) fn write_valid(dir: &Path, begin: SystemTime, end: SystemTime) {
    let own = new_key().unwrap();
    let key = new_key().unwrap();
    let day = Duration::from_secs(86_400);
    let ca = for_authority("An authority", day).unwrap();
    let write = |name: &str, text: String| fs::write(dir.join(name), text).unwrap();
    write("consul-agent-ca.pem", ca.self_signed(&own).unwrap().pem());
    let name = "server.dc1.consul";
    let mut certificate = for_agent(vec![name.to_owned()], name, day).unwrap();
    (certificate.not_before, certificate.not_after) = (begin.into(), end.into());
    write("old.pem", certificate.signed_by(&key, &Issuer::new(ca, own)).unwrap().pem());
    write("old-key.pem", key.serialize_pem());
}

#[test]
fn services_stay_in_dns_with_expired_certificates_and_errors_say_what_to_do() {
    let Some(lab) = lab!() else { return };
    let dir = lab.path("certificates");
    fs::create_dir_all(&dir).unwrap();
    write_expired(&dir);
    let server = strict(&lab, "agent-one", "127.0.0.10", "old", &dir);
    let server = server.server().arg("-hcl=service { name = \"web\" }").start();
    let client = strict(&lab, "agent-two", "127.0.0.11", "old", &dir).start();
    server.line("certificate has expired: ", SOON);
    assert_eq!(client.run(&["join", "127.0.0.10"]).code, Some(0));
    client.sees(&[("agent-one", "alive"), ("agent-two", "alive")], SOON);
    eventually("the catalog follows the members", SOON, || {
        client.dig("web.service.consul", RecordType::A).answers().len() == 1
    });
    let get = client.run(&["kv", "get", "a"]);
    let want = "8300 fails: its certificate has expired; put a new one into its cert_file";
    assert!(get.stderr.contains(want), "{}", get.stderr);
}

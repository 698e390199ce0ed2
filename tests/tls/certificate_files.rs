//! Certificates that the agent keeps: in files for other programs, and for its next start.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde_json::json;

use crate::{
    mesh::intentions::{ask, cluster, get},
    support::{Agent, Browser, Lab, eventually, lab, quorate, until},
};

const SOON: Duration = Duration::from_secs(30);
const LEAF: &str = "/v1/agent/connect/ca/leaf/web";

#[test]
fn an_agent_that_restarts_without_servers_has_its_certificates() {
    let Some(lab) = lab!() else { return };
    let server = lab.agent("server", "127.0.0.11").server().start();
    let spec = lab.agent("client", "127.0.0.12").arg("-retry-join=127.0.0.11");
    let mut client = spec.start();
    eventually("the cluster signs", SOON, || get(&client, LEAF).0 == 200);
    let leaf = get(&client, LEAF);
    let file = spec.data().join("service-certificates");
    let access = || fs::read_to_string(spec.data().join("access.json")).unwrap_or_default();
    eventually("it is on disk with its CA", SOON, || {
        file.exists() && access().contains("BEGIN CERTIFICATE")
    });
    let saved = fs::metadata(&file).unwrap();
    for _ in 0..10 {
        assert_eq!(get(&client, LEAF), leaf);
    }
    drop(server);
    client.kill();
    client = spec.start();
    assert_eq!(get(&client, LEAF), leaf);
    let now = fs::metadata(&file).unwrap();
    assert_eq!((now.ino(), now.permissions().mode() & 0o777), (saved.ino(), 0o600));
    // If the file is damaged, the agent still starts, but without the saved certificates.
    client.kill();
    fs::write(&file, "damaged").unwrap();
    client = spec.start();
    client.line("certificates of services not read", SOON);
    assert_eq!(get(&client, LEAF).0, 500);
    let _server = lab.agent("server", "127.0.0.11").server().start();
    eventually("there is another one", SOON, || get(&client, LEAF).0 == 200);
}

fn configure(lab: &Lab, text: &str) -> String {
    format!("-config-file={}", lab.write("certificates.hcl", text).display())
}

#[test]
fn the_agent_keeps_certificates_in_files() {
    let Some(lab) = lab!() else { return };
    let dir = lab.path("tls");
    let runs = lab.path("runs");
    let web = format!(
        r#"certificate {{ service = "web", out = {dir:?}, reload = "echo web >> {}" }}"#,
        runs.display()
    );
    // Put a file in place of the directory, so that writing the certificates fails.
    fs::write(&dir, "").unwrap();
    let agent = lab.agent("one", "127.0.0.11").server().arg(configure(&lab, &web)).start();
    let failed = format!("again: web in {0}: cannot write to {0}: ", dir.display());
    agent.line(&failed, SOON);
    fs::remove_file(&dir).unwrap();
    agent.line("new certificate: web in ", SOON);
    let lines = || fs::read_to_string(&runs).unwrap_or_default();
    eventually("the command has run", SOON, || lines() == "web\n");
    let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default();
    let certificate = get(&agent, LEAF).1["CertPEM"].as_str().unwrap().to_owned();
    assert_eq!(read("web.crt"), certificate);

    let db = format!(r#"certificate {{ service = "db", out = {dir:?}, owner = "nobody-here" }}"#);
    configure(&lab, &format!("{web}\n{db}"));
    assert_eq!(agent.run(&["reload"]).code, Some(0));
    agent.line("db in ", SOON);
    agent.line("owner: there is no user \"nobody-here\"", SOON);
    configure(&lab, &db.replace("nobody-here", "0"));
    assert_eq!(agent.run(&["reload"]).code, Some(0));
    eventually("the other one is there", SOON, || read("db.key").contains("PRIVATE KEY"));
    assert_eq!(lines(), "web\n", "what has not changed goes on");

    // `web` is no longer in the configuration, so its files are not renewed.
    let config = json!({ "Provider": "consul", "Config": { "LeafCertTTL": "2h" } });
    assert_eq!(ask(&agent, "PUT", "/v1/connect/ca/configuration", &config).0, 200);
    assert_eq!(read("web.crt"), certificate);
    let bad = lab.write("bad.hcl", "certificate {\n  service = \"web\"\n}\n");
    let refused = quorate(&["validate", &bad.display().to_string()]);
    assert_eq!(refused.code, Some(1));
    assert!(refused.stderr.contains("bad.hcl: line 2, column 3: certificate: set out"));
}

#[test]
fn why_says_that_a_certificate_cannot_be_renewed() {
    let Some(lab) = lab!() else { return };
    let (server, client) = cluster(&lab, "");
    let config = json!({ "LeafCertTTL": "20s", "SkipValidate": true });
    let config = json!({ "Provider": "consul", "Config": config });
    eventually("certificates live for seconds", SOON, || {
        ask(&client, "PUT", "/v1/connect/ca/configuration", &config).0 == 200
    });
    assert_eq!(client.run(&["services", "register", "-name=web"]).code, Some(0));
    let first = get(&client, LEAF);
    eventually("there is another one", SOON, || get(&client, LEAF) != first);
    drop(server);
    let why = |name: &[&str]| client.run(&[&["why"], name].concat()).stdout;
    until("the problem is known", SOON, || {
        assert_eq!(get(&client, LEAF).0, 200);
        let one = why(&["web"]);
        let all = why(&[]);
        // Compare only parts of the lines, because the remaining seconds can differ between calls.
        let tells = |line: &str| {
            line.starts_with("certificate of web on client: expires in ")
                && line.contains("No cluster leader")
        };
        let is_told = one.lines().any(tells) && all.lines().any(tells);
        if is_told { Ok(()) } else { Err(format!("{one}\n{all}")) }
    });
}

#[test]
fn why_names_the_rules_in_the_way() {
    let Some(lab) = lab!() else { return };
    let (_server, client): (_, Agent) = cluster(&lab, "");
    assert_eq!(client.run(&["services", "register", "-name=db"]).code, Some(0));
    let why = || client.run(&["why", "db"]).stdout;
    assert!(!why().contains("Rules"), "{}", why());
    eventually("a rule is written", SOON, || {
        client.run(&["intention", "create", "-deny", "*", "db"]).code == Some(0)
    });
    assert_eq!(client.run(&["intention", "create", "web", "db"]).code, Some(0));
    until("it is explained", SOON, || {
        let rules = "\nRules: only web may connect to db, because of * => db (deny)\n";
        if why().ends_with(rules) { Ok(()) } else { Err(why()) }
    });
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_shows_rules_and_certificates() {
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let agent = lab.agent("one", "127.0.0.11").server().arg("-ui").start();
    assert_eq!(agent.run(&["services", "register", "-name=db"]).code, Some(0));
    eventually("a rule is written", SOON, || {
        agent.run(&["intention", "create", "-deny", "*", "db"]).code == Some(0)
    });
    browser.open(&format!("http://{}/ui/#/services/db", agent.http()));
    browser.shows(&[
        "1 instance",
        "Intentions: no service may connect to db, because of * => db (deny).",
    ]);
    assert_eq!(agent.run(&["intention", "create", "web", "db"]).code, Some(0));
    browser.shows(&["Intentions: only web may connect to db"]);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    // Fake the agent's answer, because a real certificate would take days to come near its expiry.
    let problem = json!([{
        "Kind": "certificate", "Status": "warning", "Service": "db", "ServiceID": "", "Node": "one",
        "Name": "db.service.consul", "Since": now - 600, "Expires": now + 7259, "Instances": 1,
        "Services": [], "Reasons": [{ "Text": "No cluster leader", "Count": 1 }], "Event": null,
    }]);
    browser.invent("/v1/quorate/problems", problem.to_string());
    browser.open(&format!("http://{}/ui/#/", agent.http()));
    browser.shows(&["Certificate of db", "expires in 2\u{a0}h", "No cluster leader"]);
}

//! Tests of intentions, and of the certificates that identify services.

use std::{net::TcpListener, process::Command, time::Duration};

use net_tokio::certificates::tls::{for_authority, new_key};
use rcgen::KeyIdMethod;
use serde_json::{Value, json};

use crate::{
    agent::addresses::ip,
    support::{Agent, Lab, binary, eventually, http, lab, process::resident_kib, require, until},
};

const SOON: Duration = Duration::from_secs(30);

/// A server, and an agent that has joined it.
pub(crate) fn cluster(lab: &Lab, settings: &str) -> (Agent, Agent) {
    let server = lab.agent("server", "127.0.0.11").server().arg(format!("-hcl={settings}"));
    let client = lab.agent("client", "127.0.0.12").arg("-retry-join=127.0.0.11");
    (server.start(), client.start())
}

/// Sends a request, and returns the status and the parsed body. A body that is not JSON becomes a
/// JSON string. An I/O error is returned as status 0 with the error message.
pub(crate) fn ask(agent: &Agent, method: &str, path: &str, body: &Value) -> (u16, Value) {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    match http::request_with(agent.http(), method, path, body.as_bytes()) {
        Ok(r) => (r.status, serde_json::from_str(&r.body).unwrap_or(Value::String(r.body))),
        Err(e) => (0, e.to_string().into()),
    }
}

pub(crate) fn get(agent: &Agent, path: &str) -> (u16, Value) {
    ask(agent, "GET", path, &Value::Null)
}

/// Whether `openssl verify` accepts a certificate when it trusts these CAs.
pub(crate) fn is_accepted(lab: &Lab, certificate: &str, cas: &str) -> bool {
    let chain = lab.path("chain.pem");
    let known = lab.path("known.pem");
    std::fs::write(&chain, certificate).unwrap();
    std::fs::write(&known, cas).unwrap();
    let mut verify = Command::new("openssl");
    verify.arg("verify").arg("-CAfile").arg(&known).arg("-untrusted").arg(&chain).arg(&chain);
    verify.output().expect("openssl starts").status.success()
}

#[test]
fn rules_and_certificates_work_without_servers() {
    let Some(lab) = lab!() else { return };
    let (server, client) = cluster(&lab, "");
    let rule = json!({ "SourceName": "web", "DestinationName": "db", "Action": "deny" });
    eventually("a rule is written", SOON, || {
        ask(&client, "POST", "/v1/connect/intentions", &rule).0 == 200
    });
    let leaf = get(&client, "/v1/agent/connect/ca/leaf/web");
    assert_eq!(leaf.0, 200, "{leaf:?}");
    drop(server);
    assert_eq!(get(&client, "/v1/agent/connect/ca/leaf/web"), leaf);
    let uri = leaf.1["ServiceURI"].as_str().unwrap();
    let decided = |target: &str| {
        let question = json!({ "Target": target, "ClientCertURI": uri });
        ask(&client, "POST", "/v1/agent/connect/authorize", &question).1["Authorized"].clone()
    };
    assert_eq!((decided("db"), decided("cache")), (false.into(), true.into()));
    let denied = client.run(&["intention", "check", "web", "db"]);
    assert_eq!((denied.code, denied.stdout.as_str()), (Some(1), "Denied\n"), "{denied:?}");
}

#[test]
fn many_rules_and_services_take_little_memory() {
    let Some(lab) = lab!() else { return };
    let services = (0..1000).map(|n| json!({ "name": format!("s{n}"), "port": 2000 + n }));
    let services = json!({ "services": services.collect::<Vec<_>>() });
    let file = lab.write("services.json", &services.to_string());
    let (plain, _) = cluster(&lab, "");
    let server =
        lab.agent("big", "127.0.0.21").server().arg("-config-file").arg(file.display().to_string());
    let server = server.start();
    let sources: Vec<Value> =
        (0..100).map(|n| json!({ "Name": format!("s{n}"), "Action": "allow" })).collect();
    for n in 0..100 {
        let entry =
            json!({ "Kind": "service-intentions", "Name": format!("s{n}"), "Sources": sources });
        eventually("rules are written", SOON, || {
            ask(&server, "PUT", "/v1/config", &entry).0 == 200
        });
    }
    // Starts a client, waits until it has fetched the services and intentions from `server`, and
    // returns its resident memory in KiB.
    let memory = |name: &str, address: &str, server: &str, count: usize| {
        let client = lab.agent(name, address).arg(format!("-retry-join={server}")).start();
        eventually("it knows the services", SOON, || {
            get(&client, "/v1/catalog/services").1.as_object().is_some_and(|all| all.len() > count)
        });
        let path = "/v1/connect/intentions/match?by=destination&name=s99";
        let rules = || get(&client, path).1["s99"].as_array().map_or(0, Vec::len);
        eventually("it knows the rules", SOON, || rules() == count / 10);
        resident_kib(client.process.pid()).unwrap()
    };
    let few = memory("few", "127.0.0.13", "127.0.0.11", 0);
    let many = memory("many", "127.0.0.23", "127.0.0.21", 1000);
    assert!(many < few + 10_000, "{many} KiB instead of {few}");
    drop(plain);
}

#[test]
#[ignore = "needs openssl"]
fn a_new_ca_ends_no_connection() {
    let Some(lab) = lab!() else { return };
    require(&["openssl"]);
    let (server, client) = cluster(&lab, "");
    eventually("the cluster signs", SOON, || {
        get(&client, "/v1/agent/connect/ca/leaf/web").0 == 200
    });
    let (_, old) = get(&client, "/v1/agent/connect/ca/leaf/web");
    let roots = || get(&client, "/v1/connect/ca/roots?pem=true").1.as_str().unwrap().to_owned();
    let old_roots = roots();
    let key = new_key().unwrap();
    let mut own = for_authority("Shop CA", Duration::from_secs(1_000_000)).unwrap();
    // Give the imported CA an arbitrary subject key identifier. quorate must not assume that it can
    // compute the identifier from the key, because tools such as openssl compute it differently.
    own.key_identifier_method = KeyIdMethod::PreSpecified(vec![7; 20]);
    let certificate = own.self_signed(&key).unwrap().pem();
    let key = key.serialize_pem();
    let config = json!({ "Provider": "consul", "Config": {
        "LeafCertTTL": "2h", "RootCert": certificate, "PrivateKey": key,
    }});
    // A blocking query for the leaf certificate must return when the CA changes.
    let path = format!("/v1/agent/connect/ca/leaf/web?wait=60s&index={}", old["ModifyIndex"]);
    let new = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| get(&client, &path).1);
        let changed = ask(&server, "PUT", "/v1/connect/ca/configuration", &config);
        assert_eq!(changed.0, 200, "{changed:?}");
        waiting.join().unwrap()
    });
    assert_ne!(old["CertPEM"], new["CertPEM"]);
    let old = old["CertPEM"].as_str().unwrap();
    let new = new["CertPEM"].as_str().unwrap();
    let new_roots = roots();
    assert!(new_roots.contains(&old_roots) && new_roots.contains(certificate.trim()));
    for (certificate, known) in
        [(old, &old_roots), (old, &new_roots), (new, &old_roots), (new, &new_roots)]
    {
        assert!(is_accepted(&lab, certificate, known), "{certificate}\n{known}");
    }
}

#[test]
fn who_may_change_a_service_gets_its_certificate() {
    const TOKEN: &str = "aaaaaaaa-1111-2222-3333-444444444444";
    let Some(lab) = lab!() else { return };
    let tokens = format!(r#"tokens {{ initial_management = "{TOKEN}" }}"#);
    let access = format!(r#"acl {{ enabled = true default_policy = "deny" {tokens} }}"#);
    let (server, client) = cluster(&lab, &access);
    let with = |path: &str, token: &str| format!("{path}?token={token}");
    let rules = r#"service "web" { policy = "write" }"#;
    eventually("a policy is written", SOON, || {
        let policy = json!({ "Name": "web", "Rules": rules });
        ask(&server, "PUT", &with("/v1/acl/policy", TOKEN), &policy).0 == 200
    });
    let token = json!({ "Policies": [{ "Name": "web" }] });
    let (_, token) = ask(&server, "PUT", &with("/v1/acl/token", TOKEN), &token);
    let text = |name: &str| token[name].as_str().unwrap().to_owned();
    let secret = text("SecretID");
    let accessor = text("AccessorID");
    let leaf = |service: &str, token: &str| {
        get(&client, &with(&format!("/v1/agent/connect/ca/leaf/{service}"), token)).0
    };
    eventually("the agent has heard of the token", SOON, || leaf("web", &secret) == 200);
    assert_eq!((leaf("db", &secret), leaf("web", "")), (403, 403));
    let deleted =
        ask(&server, "DELETE", &with(&format!("/v1/acl/token/{accessor}"), TOKEN), &Value::Null);
    assert_eq!(deleted.0, 200);
    eventually("the token is gone", SOON, || leaf("web", &secret) == 403);
}

#[test]
fn a_program_gets_its_certificate_in_files() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("one", "127.0.0.11").server().start();
    let dir = lab.path("tls");
    let out = format!("-out={}", dir.display());
    eventually("the files are there", SOON, || {
        agent.run(&["certificate", "web", &out, "-once", "-reload=exit 3"]).code == Some(0)
    });
    let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
    let certificate = read("web.crt");
    let key = read("web.key");
    assert_eq!(read("web.pem"), key + &certificate);
    let again = agent.run(&["certificate", "web", &out, "-once", "-reload=exit 3"]);
    assert!(again.stderr.contains("'exit 3' has failed: exit status 3"), "{again:?}");
    let hidden = std::fs::read_dir(&dir).unwrap().flatten();
    let versions = hidden.filter(|e| e.file_name().to_string_lossy().starts_with(".web-"));
    assert_eq!(versions.count(), 1, "older ones are removed");
    let wrong = agent.run(&["certificate", "web"]);
    assert!(wrong.stderr.contains("-out"), "{wrong:?}");
}

#[test]
#[ignore = "needs openssl"]
fn openssl_accepts_the_files_of_a_program() {
    let Some(lab) = lab!() else { return };
    require(&["openssl"]);
    let agent = lab.agent("one", "127.0.0.11").server().start();
    let out = format!("-out={}", lab.path("tls").display());
    eventually("the files are there", SOON, || {
        agent.run(&["certificate", "web", &out, "-once"]).code == Some(0)
    });
    let read = |name: &str| std::fs::read_to_string(lab.path(name)).unwrap();
    assert!(is_accepted(&lab, &read("tls/web.crt"), &read("tls/ca.crt")));
}

#[test]
#[ignore = "needs openssl"]
fn a_secondary_datacenter_signs_under_the_root_of_the_primary_while_that_is_down() {
    let Some(lab) = lab!() else { return };
    require(&["openssl"]);
    let (one, two) = datacenters_with_one_ca(&lab);
    let roots = get(&one, &managed("connect/ca/roots?pem=true")).1;
    drop(one);
    let (status, leaf) = get(&two, &managed("agent/connect/ca/leaf/web"));
    assert_eq!(status, 200, "{leaf}");
    assert!(is_accepted(&lab, leaf["CertPEM"].as_str().unwrap(), roots.as_str().unwrap()));
}

/// Starts the servers of two federated datacenters, of which the first is the primary.
fn datacenters(lab: &Lab, acl: [&str; 2]) -> (Agent, Agent) {
    let one = lab.agent("one", "127.0.0.11").server().arg(format!("-hcl={}", acl[0])).start();
    let two = lab.agent("two", "127.0.0.21").server().arg("-datacenter=dc2");
    let primary = r#"primary_datacenter = "dc1""#;
    let two = two.arg(format!("-hcl={primary}")).arg(format!("-hcl={}", acl[1])).start();
    let path = format!("/v1/agent/join/127.0.0.21?wan=1&token={MANAGEMENT}");
    eventually("they know each other", SOON, || ask(&one, "PUT", &path, &Value::Null).0 == 200);
    (one, two)
}

const MANAGEMENT: &str = "aaaaaaaa-1111-4222-8333-444444444444";

/// An API path with the management token.
fn managed(path: &str) -> String {
    let sign = if path.contains('?') { '&' } else { '?' };
    format!("/v1/{path}{sign}token={MANAGEMENT}")
}

/// Starts two datacenters with ACLs and a replication token, and waits until the secondary has
/// adopted the primary's root CA.
fn datacenters_with_one_ca(lab: &Lab) -> (Agent, Agent) {
    let acl = |token: &str| {
        let tokens = format!(r#"tokens {{ {token} = "{MANAGEMENT}" }}"#);
        format!(r#"acl {{ enabled = true default_policy = "deny" {tokens} }}"#)
    };
    let (one, two) = datacenters(lab, [&acl("initial_management"), &acl("replication")]);
    let root = |agent: &Agent| get(agent, &managed("connect/ca/roots")).1["ActiveRootID"].clone();
    eventually("they have the same authority", SOON, || {
        root(&two).is_string() && root(&two) == root(&one)
    });
    (one, two)
}

#[test]
fn rules_and_certificates_count_in_all_datacenters() {
    let Some(lab) = lab!() else { return };
    let (one, two) = datacenters_with_one_ca(&lab);
    // A write in the secondary datacenter takes effect at once, there and in the primary.
    let rule = json!({ "SourceName": "web", "DestinationName": "db", "Action": "allow" });
    let (status, created) = ask(&two, "POST", &managed("connect/intentions"), &rule);
    assert_eq!(status, 200, "{created}");
    let entry = json!({ "Kind": "service-defaults", "Name": "web", "Protocol": "http" });
    assert_eq!(ask(&two, "PUT", &managed("config"), &entry).0, 200);
    let check = managed("connect/intentions/check?source=web&destination=db");
    for agent in [&one, &two] {
        assert_eq!(get(agent, &check).1, json!({ "Allowed": true }));
        assert_eq!(get(agent, &managed("config/service-defaults/web")).1["Protocol"], "http");
    }

    let shows_key = |agent: &Agent| {
        let all = ["connect/ca/roots", "connect/ca/configuration", "agent/self"];
        all.iter().any(|name| get(agent, &managed(name)).1.to_string().contains("PRIVATE KEY"))
    };
    assert!(!shows_key(&one) && !shows_key(&two));
    drop(one);
    eventually("the line is cut", SOON, || {
        let (status, why) = ask(&two, "POST", &managed("connect/intentions"), &rule);
        status == 500 && why.to_string().contains("dc1 keeps the rules for connections, but: ")
    });
    assert_eq!(get(&two, &check).1, json!({ "Allowed": true }));
    let (status, leaf) = get(&two, &managed("agent/connect/ca/leaf/web"));
    assert_eq!(status, 200, "{leaf}");
    assert!(leaf["ServiceURI"].as_str().unwrap().ends_with("/dc/dc2/svc/web"), "{leaf}");
}

#[test]
fn without_access_control_datacenters_share_their_rules_only() {
    let Some(lab) = lab!() else { return };
    let (one, two) = datacenters(&lab, ["", ""]);
    let rule = json!({ "SourceName": "web", "DestinationName": "db", "Action": "deny" });
    assert_eq!(ask(&one, "POST", "/v1/connect/intentions", &rule).0, 200);
    let check = "/v1/connect/intentions/check?source=web&destination=db";
    eventually("it counts there", SOON, || get(&two, check).1 == json!({ "Allowed": false }));
    let root = |agent: &Agent| get(agent, "/v1/connect/ca/roots").1["ActiveRootID"].clone();
    assert!(root(&two).is_string() && root(&one) != root(&two));
    let told = ask(&one, "POST", "/v1/connect/replicate", &json!({}));
    assert!(told.0 == 200 && !told.1.to_string().contains("PRIVATE KEY"), "{told:?}");
}

#[test]
fn a_new_cluster_has_the_rules_of_its_configuration() {
    let Some(lab) = lab!() else { return };
    let entries = r#"default_intention_policy = "deny"
        config_entries { bootstrap = [
            { kind = "service-intentions" name = "db" sources { name = "web" action = "allow" } },
            { kind = "proxy-defaults" name = "global" config { protocol = "http" } },
        ] }"#;
    let server = || lab.agent("server", "127.0.0.11").server().arg(format!("-hcl={entries}"));
    let agent = server().start();
    let check = |agent: &Agent, source: &str| {
        let path = format!("/v1/connect/intentions/check?source={source}&destination=db");
        get(agent, &path).1["Allowed"].clone()
    };
    eventually("the rules are there", SOON, || check(&agent, "web") == true);
    assert_eq!(check(&agent, "shop"), false);
    assert_eq!(get(&agent, "/v1/config/proxy-defaults/global").1["Config"]["protocol"], "http");
    // A restart does not overwrite a bootstrap entry that an operator has changed.
    let other = json!({ "Kind": "service-intentions", "Name": "db",
        "Sources": [{ "Name": "shop", "Action": "allow" }] });
    assert_eq!(ask(&agent, "PUT", "/v1/config", &other).0, 200);
    // As in Consul, a restart recreates a bootstrap entry that was deleted.
    let global = "/v1/config/proxy-defaults/global";
    assert_eq!(ask(&agent, "DELETE", global, &Value::Null).0, 200);
    drop(agent);
    let agent = server().start();
    eventually("the deleted entry is back", SOON, || get(&agent, global).0 == 200);
    eventually("the agent answers", SOON, || check(&agent, "shop") == true);
    assert_eq!(check(&agent, "web"), false);
}

/// Reports connection counts as the source's proxy does. Each item has a source, a destination, and
/// the name of a counter to raise by one.
pub(crate) fn report(agent: &Agent, token: &str, all: &[(&str, &str, &str)]) {
    let count = |&(from, to, what): &(&str, &str, &str)| -> Value {
        json!({ "source": from, "destination": to, what: 1 })
    };
    let path = format!("/v1/quorate/proxy/counts?token={token}");
    let answer = ask(agent, "POST", &path, &all.iter().map(count).collect());
    assert_eq!(answer.0, 200, "{answer:?}");
}

/// Waits until a command prints this text, and returns all of its output.
fn prints(agent: &Agent, words: &[&str], wanted: &str) -> String {
    until(wanted, SOON, || {
        let out = agent.run(words);
        let text = out.stdout + &out.stderr;
        if text.contains(wanted) { Ok(text) } else { Err(text) }
    })
    .0
}

#[test]
fn suggested_rules_allow_what_was_seen_and_nothing_else() {
    let Some(lab) = lab!() else { return };
    let (server, client) = cluster(&lab, "");
    prints(&client, &["intention", "suggest"], "No proxy has reported a connection");
    let rules = || http::request(client.http(), "GET", "/v1/connect/intentions").unwrap().index();
    let before = rules();
    report(&client, "", &[("Web", "db", "connections"), ("cron", "db", "refused")]);
    report(&server, "", &[("server.node", "web", "failed"), ("-it's", "db", "connections")]);
    prints(&client, &["intention", "suggest"], "create server.node web &&\n");
    let script = prints(&client, &["intention", "suggest"], "create web db &&\n");
    assert!(script.contains("only seen refused:\n#   cron => db\n"), "{script}");
    assert_eq!(rules(), before, "those who wait for rules sleep on");

    let program = format!("quorate() {{ '{}' \"$@\"; }}\n{script}", binary::path().display());
    let mut shell = Command::new("sh");
    shell.args(["-c", &program]).env("CONSUL_HTTP_ADDR", client.http().to_string());
    let done = shell.output().unwrap();
    assert!(done.status.success(), "{done:?}");
    let may = |source: &str, destination: &str| {
        let path =
            format!("/v1/connect/intentions/check?source={source}&destination={destination}");
        get(&client, &path).1["Allowed"] == true
    };
    assert!(may("web", "db") && may("server.node", "web") && may("-it's", "db"));
    assert!(!may("cron", "db") && !may("db", "web"));
    prints(&client, &["intention", "suggest"], "No rule has to be added");
}

#[test]
fn why_knows_refusals_and_dependents_without_servers() {
    let Some(lab) = lab!() else { return };
    let server = lab.agent("server", "127.0.0.11").server().start();
    let spec = lab.agent("client", "127.0.0.12").arg("-retry-join=127.0.0.11");
    let mut client = spec.start();
    prints(&client, &["intention", "create", "-deny", "-replace", "cron", "db"], "Created");
    let db = json!({ "Name": "db", "Check": { "TTL": "1h", "Status": "passing" } });
    assert_eq!(ask(&client, "PUT", "/v1/agent/service/register", &db).0, 200);
    let seen =
        [("api", "db", "connections"), ("web", "api", "connections"), ("cron", "db", "refused")];
    report(&server, "", &seen);
    let refusal = "\ncron may not connect to db: rule cron => db (deny); refused in the last 24";
    assert!(!prints(&client, &["why", "db"], refusal).contains("depend"));

    let saved = || std::fs::read_to_string(spec.data().join("access.json")).unwrap_or_default();
    eventually("the copy is on disk", SOON, || saved().contains("acl/pair/"));
    drop(server);
    client.kill();
    let client = spec.start();
    assert_eq!(ask(&client, "PUT", "/v1/agent/service/register", &db).0, 200);
    assert_eq!(client.put("/v1/agent/check/fail/service:db").status, 200);
    let shown = prints(&client, &["why", "db"], "\nThese depend on db: api, web (through api)\n");
    assert!(shown.contains(refusal), "{shown}");
    // `why` also lists the dependents of a service that has no instance left.
    prints(&client, &["why", "api"], "\nThese depend on api: web\n");
}

#[test]
#[ignore = "needs namespaces"]
fn why_says_that_a_port_is_open_beside_the_proxy() {
    let Some(lab) = lab!(private) else { return };
    ip("addr add 10.9.0.7/32 dev lo");
    let agent = lab.agent("one", "127.0.0.11").server().start();
    let db = json!({ "Name": "db", "Address": "10.9.0.7", "Port": 5432 });
    assert_eq!(ask(&agent, "PUT", "/v1/agent/service/register", &db).0, 200);
    let open = TcpListener::bind("0.0.0.0:5432").unwrap();
    assert!(!prints(&agent, &["why", "db"], "in DNS").contains("around"), "there are no rules");
    prints(&agent, &["intention", "create", "-deny", "-replace", "*", "db"], "Created");
    prints(&agent, &["why", "db"], "Everybody who reaches 10.9.0.7:5432 can go around the proxy");
    drop(open);
    let _closed = TcpListener::bind("127.0.0.1:5432").unwrap();
    assert!(!prints(&agent, &["why", "db"], "Rules: no service").contains("around"));
}

#[test]
fn tokens_decide_who_reports_and_who_sees_connections() {
    let Some(lab) = lab!() else { return };
    let settings = format!(
        r#"default_intention_policy = "allow" acl {{ enabled = true default_policy = "deny"
            tokens {{ initial_management = "{MANAGEMENT}" }} }}"#
    );
    let agent = lab.agent("one", "127.0.0.11").server().arg(format!("-hcl={settings}")).start();
    let with = |path: &str, token: &str| format!("/v1/{path}token={token}");
    let rules = r#"service "web" { policy = "write" } service "db" { policy = "read" }
        node "one" { policy = "write" } agent "one" { policy = "read" }"#;
    eventually("a policy is written", SOON, || {
        let policy = json!({ "Name": "web", "Rules": rules });
        ask(&agent, "PUT", &with("acl/policy?", MANAGEMENT), &policy).0 == 200
    });
    let token = json!({ "Policies": [{ "Name": "web" }] });
    let (_, token) = ask(&agent, "PUT", &with("acl/token?", MANAGEMENT), &token);
    let web = token["SecretID"].as_str().unwrap();
    // web's token may report connections from `web` and from its own host, `one.node`. The agent
    // must ignore its reports for `two.node` and `db`, and for the invalid source `*`.
    let sources = ["web", "web", "one.node", "two.node", "db", "*"];
    report(&agent, web, &sources.map(|source| (source, "db", "connections")));
    report(&agent, "", &[("web", "db", "connections")]);
    report(&agent, MANAGEMENT, &[("secret", "db", "connections"), ("two.node", "web", "sent")]);
    let incoming =
        |to| json!({ "source": "db", "destination": to, "is_incoming": true, "received": 9 });
    let path = with("quorate/proxy/counts?", web);
    assert_eq!(ask(&agent, "POST", &path, &json!([incoming("web"), incoming("db")])).0, 200);
    assert_eq!(ask(&agent, "POST", &path, &json!({})).0, 400);

    let sources = |token: &str| {
        let (_, found) = get(&agent, &with("quorate/connections/db?", token));
        found["Sources"].as_array().unwrap().iter().map(|o| o["Name"].clone()).collect::<Vec<_>>()
    };
    eventually("the leader knows it", SOON, || {
        sources(MANAGEMENT) == ["one.node", "secret", "web"]
    });
    assert_eq!(sources(web), ["one.node", "web"]);
    assert!(sources("").is_empty());
    let text = agent.get(&with("agent/metrics?format=prometheus&", web)).body;
    for line in [
        r#"quorate_proxy_connections_total{source="web",destination="db",side="source"} 2"#,
        r#"quorate_proxy_received_bytes_total{source="db",destination="web",side="destination"} 9"#,
    ] {
        assert!(text.lines().any(|found| found == line), "{line}\n{text}");
    }
    assert!(!text.contains("\"secret\"") && !text.contains("two.node"), "{text}");
    let (_, all) = get(&agent, &with("agent/metrics?", MANAGEMENT));
    let is_meant = |c: &&Value| c["Name"] == "quorate.proxy_sent_bytes" && c["Total"]["Count"] == 1;
    let found = all["Counters"].as_array().unwrap().iter().find(is_meant).unwrap();
    let labels = json!({ "source": "two.node", "destination": "web", "side": "source" });
    assert_eq!(found["Labels"], labels);
    let script = prints(&agent, &["intention", "suggest", &format!("-token={web}")], "web db\n");
    assert!(script.contains("No rule forbids the rest, because this token"), "{script}");
    assert!(!script.contains("secret") && !script.contains("-deny"), "{script}");
}

#[test]
fn requests_at_the_same_time_make_one_ca() {
    let Some(lab) = lab!() else { return };
    let server = lab.agent("server", "127.0.0.11").server().start();
    eventually("it leads", SOON, || ask(&server, "PUT", "/v1/kv/a", &Value::Null).0 == 200);
    let to = server.http();
    let path = "/v1/connect/ca/roots";
    let all: Vec<_> =
        (0..20).map(|_| std::thread::spawn(move || http::request(to, "GET", path))).collect();
    all.into_iter().for_each(|one| assert_eq!(one.join().unwrap().unwrap().status, 200));
    assert_eq!(get(&server, path).1["Roots"].as_array().unwrap().len(), 1);
    let (status, why) = get(&server, "/v1/agent/connect/ca/leaf/shop/svc/web");
    assert!(status != 200 && why.to_string().contains("has a slash"), "{why}");
}

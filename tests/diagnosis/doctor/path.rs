//! Tests of the path that `why NAME` follows, and of who may see its findings.
//! `scripts/try-breakages` has the breakages that need several hosts.

use std::net::{TcpListener, UdpSocket};

use serde_json::json;

use super::{SOON, prints};
use crate::{
    acl::tokens::{MANAGEMENT, ask, token},
    support::{Agent, Lab, eventually, lab},
};

const NODES: &str = r#"node_prefix "" { policy = "read" }"#;

#[test]
fn why_names_the_step_that_fails_for_each_form_of_name() {
    let Some(lab) = lab!() else { return };
    let web = r#"-hcl=service { name = "web", id = "a;b", port = 7000, tags = ["blue"] }"#;
    let agent = lab.agent("one", "127.0.0.11").server().arg(web).start();
    let says = |name: &str, text: &str| {
        eventually(&format!("{name}: {text}"), SOON, || {
            let out = agent.run(&["why", name]);
            (out.stdout + &out.stderr).contains(text)
        });
    };
    says("web", "Step 4 of 4 fails (listening port):\nfault not-listening on one: ");
    says("web", "'quorate services deregister -id=ID'");
    let udp = UdpSocket::bind("127.0.0.11:7000").unwrap();
    says("web", "No step fails");
    says("web", "whether web answers on one: it has no health check");
    drop(udp);
    let _elsewhere = TcpListener::bind("127.0.0.1:7000").unwrap();
    says("web", "listens only on loopback");
    let _right = TcpListener::bind("127.0.0.11:7000").unwrap();
    for (name, text) in [
        ("blue.WEB.service.dc1.consul.", "No step fails"),
        ("_web._tcp.consul", "No step fails"),
        ("red.web.service.consul", "(they have: blue)"),
        ("web.service.example.com", "not in DNS\n    the name is not in this agent's domain"),
        ("web.consul", "none of the forms"),
        ("blue.web.virtual.consul", "not in DNS\n    a virtual name takes no tag"),
        ("web.virtual.consul", "(caller's proxy):\nfault proxy-down on one: "),
        ("web.connect.consul", "web has no sidecar"),
        ("web.query.consul", "no prepared query web"),
        ("db.service.consul", "(instances):\nfault no-instance: "),
    ] {
        says(name, text);
    }
}

fn with_acls(lab: &Lab) -> Agent {
    let config = format!(
        r#"-hcl=acl {{ enabled = true, default_policy = "deny"
            tokens {{ initial_management = "{MANAGEMENT}", dns = "{MANAGEMENT}" }} }}
        services = [{{ name = "db", port = 7000 }},
            {{ name = "vault", port = 7001, tags = ["sealed"], check {{ ttl = "1h" }} }}]"#
    );
    lab.agent("one", "127.0.0.11").server().arg(config).start()
}

#[test]
fn a_path_and_the_metrics_show_only_what_the_token_may_read() {
    let Some(lab) = lab!() else { return };
    let agent = with_acls(&lab);
    let rules =
        r#"operator = "read" agent "one" { policy = "read" } service "db" { policy = "read" }"#;
    let (operator, _) = token(&agent, "operator", &format!("{rules} {NODES}"));
    let get = |token: &str, path: &str| ask(&agent, token, "GET", path, "").1;
    let refused = json!([{ "source": "vault", "destination": "db", "refused": 1 }]).to_string();
    assert_eq!(ask(&agent, MANAGEMENT, "POST", "/v1/quorate/proxy/counts", &refused).0, 200);
    let metrics = "/v1/agent/metrics?format=prometheus";
    for (path, secret) in [
        ("/v1/quorate/path/db.virtual.consul", "vault"),
        ("/v1/quorate/path/x.vault.service.consul", "sealed"),
        ("/v1/quorate/doctor", "vault"),
        (metrics, r#"quorate_service_instances{service="vault",status="critical"} 1"#),
        (metrics, r#"quorate_doctor_findings{id="check-failing",severity="fault"} 1"#),
    ] {
        eventually(secret, SOON, || get(MANAGEMENT, path).contains(secret));
        assert!(
            !get(&operator, path).contains(secret) && !get("", path).contains(secret),
            "{path}"
        );
    }
    for form in ["NAME", "NAME.virtual.consul", "x.NAME.virtual.consul", "NAME.connect.consul"] {
        let path = |name| format!("/v1/quorate/path/{}", form.replace("NAME", name));
        assert_eq!(get(&operator, &path("vault")), get(&operator, &path("absent")), "{form}");
    }
}

#[test]
fn a_proxy_reports_incidents_only_for_its_own_services() {
    let Some(lab) = lab!() else { return };
    let agent = with_acls(&lab);
    let (db, _) = token(&agent, "db", r#"service "db" { policy = "write" }"#);
    let root = format!("-token={MANAGEMENT}");
    let incident = |own| json!({ "kind": "Listener", "own": own, "other": ":1", "detail": "busy" });
    let all = json!(["db", "vault", "one.node"].map(incident)).to_string();
    eventually("the incident is shown", SOON, || {
        assert_eq!(ask(&agent, &db, "POST", "/v1/quorate/proxy/incidents", &all).0, 200);
        let shown = prints(&agent, &["doctor", &root], "Examined");
        assert!(shown.matches("proxy-port").count() <= 1, "{shown}");
        shown.contains("the proxy of db cannot listen on :1: busy")
    });
}

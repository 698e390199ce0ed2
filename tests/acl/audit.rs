//! Tests that an agent logs who has changed its services, and whose requests it has refused.

use std::time::Duration;

use serde_json::{Value, json};

use super::tokens::{MANAGEMENT, ask, token};
use crate::support::{eventually, lab};

const SOON: Duration = Duration::from_secs(60);

#[test]
fn changes_and_refusals_are_logged_with_their_caller() {
    let Some(lab) = lab!() else { return };
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("-hcl=acl {{ enabled = true, default_policy = \"deny\", {tokens} }}");
    let agent = lab.agent("one", "127.0.0.11").server().arg(acl).start();
    token(&agent, "web", r#"service "web" { policy = "write" }"#);
    let wanted = json!({ "Name": "ann\nforged", "Policies": [{ "Name": "web" }] }).to_string();
    let (_, made) = ask(&agent, MANAGEMENT, "PUT", "/v1/acl/token", &wanted);
    let made: Value = serde_json::from_str(&made).unwrap();
    let secret = made["SecretID"].as_str().unwrap();
    let caller = format!(r#"token={} name="ann\nforged""#, made["AccessorID"].as_str().unwrap());
    eventually("the token works", SOON, || {
        ask(&agent, secret, "GET", "/v1/agent/services", "").0 == 200
    });

    // Guessed tokens share one budget, and do not use up that of a valid token.
    for n in 0..110 {
        assert_eq!(ask(&agent, &format!("guess-{n}"), "GET", &format!("/v1/kv/{n}"), "").0, 403);
    }
    let check = r#"{"Name": "c", "ServiceID": "web", "TTL": "1h"}"#;
    for (path, body, logged) in [
        ("agent/service/register", r#"{"Name": "web"}"#, r#"registered service "web""#),
        ("agent/check/register", check, r#"registered check "c""#),
        ("agent/service/maintenance/web?enable=true", "", r#"began maintenance of service "web""#),
        ("agent/check/deregister/c", "", r#"deregistered check "c""#),
        ("agent/service/deregister/web", "", r#"deregistered service "web""#),
        ("agent/service/register", r#"{"Name": "db"}"#, "refused PUT /v1/agent/service/register"),
        ("kv/a", "", r#"refused PUT /v1/kv/a reason="Permission denied"#),
        ("txn", r#"[{"KV": {"Verb": "delete", "Key": "a"}}]"#, "refused PUT /v1/txn"),
    ] {
        ask(&agent, secret, "PUT", &format!("/v1/{path}"), body);
        agent.line(&format!("{caller}: {logged}"), SOON);
        let log = agent.tail();
        assert!(!log.contains(secret) && !log.contains("guess-"), "{log}");
    }
    agent.line(r#"token=unknown name="": refused GET /v1/kv/0 "#, SOON);
    ask(&agent, MANAGEMENT, "PUT", "/v1/agent/maintenance?enable=true", "");
    agent.line(r#"Management Token": began maintenance of the node"#, SOON);
    agent.line("audit: from=127.0.0.1 uid=", SOON);
    agent.line("service registered: web id=web", SOON);
}

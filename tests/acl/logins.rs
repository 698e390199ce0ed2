//! `logout -name`, which ends all logins of a person.

use std::time::Duration;

use serde_json::{Value, json};

use super::tokens::{KEY, MANAGEMENT, WEB, ask};
use crate::support::{Agent, Lab, eventually, lab};

const SOON: Duration = Duration::from_secs(60);

fn server(lab: &Lab, datacenter: &str, ip: &str, token: &str) -> Agent {
    let tokens = format!(r#"tokens {{ {token} = "{MANAGEMENT}" }}"#);
    let acl = format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" {tokens} }}"#);
    let spec = lab.agent(datacenter, ip).server().arg(format!("-datacenter={datacenter}"));
    spec.arg(acl).arg(r#"-hcl=primary_datacenter = "dc1""#).start()
}

/// Creates an auth method whose tokens have the name `person`, and returns the secret of a login.
fn log_in(agent: &Agent, method: &str, person: &str, locality: &str) -> String {
    let config = json!({ "JWTValidationPubKeys": [KEY], "BoundAudiences": ["quorate"] });
    let wanted = json!({
        "Name": method, "Type": "jwt", "Config": config,
        "TokenNameFormat": person, "TokenLocality": locality,
    });
    eventually("an auth method is created", SOON, || {
        ask(agent, MANAGEMENT, "PUT", "/v1/acl/auth-method", &wanted.to_string()).0 == 200
    });
    let rule = json!({ "AuthMethod": method, "BindType": "service", "BindName": "web" });
    assert_eq!(ask(agent, MANAGEMENT, "PUT", "/v1/acl/binding-rule", &rule.to_string()).0, 200);
    let login = json!({ "AuthMethod": method, "BearerToken": WEB });
    let (status, body) = ask(agent, "", "POST", "/v1/acl/login", &login.to_string());
    assert_eq!(status, 200, "{body}");
    serde_json::from_str::<Value>(&body).unwrap()["SecretID"].as_str().unwrap().to_owned()
}

#[test]
fn one_command_ends_the_global_and_local_logins_of_a_person() {
    let Some(lab) = lab!() else { return };
    let one = server(&lab, "dc1", "127.0.0.11", "initial_management");
    let mut two = server(&lab, "dc2", "127.0.0.21", "replication");
    eventually("they know each other", SOON, || {
        ask(&one, MANAGEMENT, "PUT", "/v1/agent/join/127.0.0.21?wan=1", "").0 == 200
    });
    let global = log_in(&one, "global", "ann@example.com", "global");
    let here = log_in(&one, "here", "Ann@example.com", "local");
    let there = log_in(&two, "there", "ann@example.com", "local");
    let bob = log_in(&one, "others", "bob@example.com", "global");
    let named = r#"{"Name": "ann@example.com", "ServiceIdentities": [{"ServiceName": "web"}]}"#;
    let named: Value =
        serde_json::from_str(&ask(&one, MANAGEMENT, "PUT", "/v1/acl/token", named).1).unwrap();
    let works =
        |agent: &Agent, secret: &str| ask(agent, secret, "GET", "/v1/acl/token/self", "").0 == 200;
    eventually("the global token is copied", SOON, || works(&two, &global));
    let token = format!("-token={MANAGEMENT}");
    let ann = "-name=ann@example.com";

    for (words, error) in [
        (["logout", &token, "-name="], "-name is empty"),
        (["logout", &token, "-name=ann"], "No login has the name"),
        (["logout", &token, "-dry-run"], "-dry-run needs -name"),
        (["logout", &format!("-token={bob}"), ann], "Permission denied"),
    ] {
        let out = two.run(&words);
        assert!(out.code == Some(1) && out.stderr.contains(error), "{out:?}");
    }
    let preview = two.run(&["logout", &token, ann, "-dry-run"]);
    assert!(preview.stdout.ends_with("Would end 3 logins of ann@example.com\n"), "{preview:?}");
    assert!(["(global)", "dc1", "dc2"].iter().all(|place| preview.stdout.contains(place)));
    let logins = [(&one, &global), (&two, &global), (&one, &here), (&two, &there)];
    assert!(logins.iter().all(|(agent, secret)| works(agent, secret)));

    let ended = two.run(&["logout", &token, ann]);
    assert_eq!((ended.code, ended.stdout), (Some(0), preview.stdout.replace("Would end", "Ended")));
    eventually("none works", SOON, || !logins.iter().any(|(agent, secret)| works(agent, secret)));
    assert!(works(&one, &bob) && works(&one, named["SecretID"].as_str().unwrap()));

    // A datacenter that is down does not protect the logins elsewhere.
    two.kill();
    let partly = one.run(&["logout", &token, "-name=bob@example.com"]);
    assert!(partly.stdout.ends_with("Ended 1 login of bob@example.com\n"), "{partly:?}");
    assert!(partly.code == Some(1) && partly.stderr.contains("tokens of dc2"), "{partly:?}");
    assert!(!works(&one, &bob));
}

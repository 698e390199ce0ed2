//! Unverified claims, and the settings of auth methods.

use serde_json::json;

use super::*;

/// A cluster with the auth method `m` and one binding rule.
fn with_rule(mut rule: Value) -> Cluster {
    let mut cluster = Cluster::new();
    let root = cluster.first();
    let config = json!({
        "JWTValidationPubKeys": "key", "ClaimMappings": { "email": "mail", "team": "team" },
        "ListClaimMappings": { "email": "mails" },
    });
    let method = json!({ "Name": "m", "Type": "jwt", "Config": config });
    cluster.get(&root, "PUT", "auth-method", &method.to_string(), "Name");
    rule["AuthMethod"] = "m".into();
    cluster.get(&root, "PUT", "binding-rule", &rule.to_string(), "ID");
    cluster
}

fn log_in(cluster: &mut Cluster, email: &str, is_verified: bool) -> (u16, String) {
    let claims =
        json!({ "iat": NOW / 1000, "email": email, "email_verified": is_verified, "team": "ops" });
    let body = json!({ "AuthMethod": "m", "BearerToken": claims.to_string() });
    cluster.ask("", "POST", "login", &body.to_string())
}

/// Tries all selectors of one or two comparisons. With an unverified address, a login must get
/// nothing that it would not get with every verified one.
#[test]
fn an_unverified_claim_satisfies_no_selector() {
    let about_address = [
        "value.mail == ann",
        "value.mail != bob",
        "not value.mail == bob",
        "value.mail not matches \"^b\"",
        "ann in list.mails",
        "bob not in list.mails",
        "value.mail is empty",
        "mail not in value",
        "list is empty",
    ];
    for first in about_address {
        for (selector, is_granted) in [
            (first.to_owned(), false),
            (format!("not ({first})"), false),
            (format!("{first} and value.team == ops"), false),
            (format!("{first} or value.team == dev"), false),
            (format!("not ({first} or value.team == dev)"), false),
            (format!("{first} or value.team == ops"), true),
            (format!("not ({first} and value.team == dev)"), true),
        ] {
            let rule = json!({ "BindType": "service", "BindName": "web", "Selector": selector });
            let mut cluster = with_rule(rule);
            for address in ["ann", "bob"] {
                let (status, why) = log_in(&mut cluster, address, false);
                assert_eq!(status == 200, is_granted, "{selector}: {why}");
                assert!(is_granted || why.contains("marks value.mail and list.mails as"), "{why}");
                assert!(!is_granted || log_in(&mut cluster, address, true).0 == 200, "{selector}");
            }
        }
    }
}

#[test]
fn an_unverified_claim_is_part_of_no_name() {
    let vars = json!({ "Name": "a${ value.mail }" });
    for rule in [
        json!({ "BindType": "service", "BindName": "a${value.mail}" }),
        json!({ "BindType": "templated-policy", "BindName": "builtin/node", "BindVars": vars }),
    ] {
        let mut cluster = with_rule(rule);
        assert_eq!([true, false].map(|mark| log_in(&mut cluster, "ann", mark).0), [200, 403]);
    }
}

#[test]
fn a_method_from_consul_may_have_a_text_for_a_list() {
    let config = json!({ "JWTValidationPubKeys": "key", "BoundAudiences": "ours" });
    let record = json!({ "Name": "m", "Type": "jwt", "Config": config });
    let imported = method::imported(record.to_string().as_bytes()).unwrap();
    let Ok(Config::Jwt(jwt)) = imported.parse_config() else { panic!("no JWT method") };
    let accepts = |audience: &str| jwt.identity(&json!({ "aud": audience, "iat": 1 }), 1).is_ok();
    assert_eq!(["ours", "other"].map(accepts), [true, false]);
}

#[test]
fn the_device_client_has_a_hidden_secret_and_needs_the_device_flow() {
    let mut cluster = Cluster::new();
    let root = cluster.first();
    let method = json!({ "Name": "m", "Type": "oidc", "Config": {
        "OIDCDiscoveryURL": "https://127.0.0.1:1", "AllowedRedirectURIs": "https://ui/",
        "OIDCClientID": "web", "OIDCClientSecret": "first secret", "OIDCDeviceFlow": true,
        "OIDCDeviceClientID": "tv", "OIDCDeviceClientSecret": "second secret",
    }});
    let (status, shown) = cluster.ask(&root, "PUT", "auth-method", &method.to_string());
    assert!(status == 200 && !shown.contains(" secret"), "{shown}");
    assert_eq!(cluster.ask(&root, "PUT", "auth-method/{m}", &shown).0, 200);
    let stored = cluster.state.own().get(&key("method", "m")).unwrap();
    assert_eq!(request::content::<login::Method>(stored).config, method["Config"]);
    for (removed, wanted) in [
        ("OIDCDeviceFlow", "'OIDCDeviceFlow' must be true"),
        ("OIDCDeviceClientID", "needs 'OIDCDeviceClientID'"),
    ] {
        let mut method = method.clone();
        method["Config"][removed] = Value::Null;
        let (_, why) = cluster.ask(&root, "PUT", "auth-method", &method.to_string());
        assert!(why.contains(wanted), "{why}");
    }
}

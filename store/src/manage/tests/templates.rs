//! Templated policies.

use serde_json::json;

use super::*;

#[test]
fn a_login_fills_in_the_variable_and_cannot_add_rules() {
    let mut cluster = Cluster::new();
    let root = cluster.first();
    let config = json!({ "JWKSURL": "https://127.0.0.1:1", "ClaimMappings": { "app": "app" } });
    let method = json!({ "Name": "m", "Type": "jwt", "Config": config });
    cluster.get(&root, "PUT", "auth-method", &method.to_string(), "Name");
    let rule = r#"{"AuthMethod": "m", "BindType": "templated-policy", "BindName": "builtin/service",
        "BindVars": {"Name": "${value.app}"}}"#;
    cluster.get(&root, "PUT", "binding-rule", rule, "ID");
    let login = |app| {
        let claims = json!({ "app": app, "iat": NOW / 1000, "exp": NOW / 1000 + 60 });
        json!({ "AuthMethod": "m", "BearerToken": claims.to_string() }).to_string()
    };
    let secret = cluster.get("", "POST", "login", &login("web"), "SecretID");
    let who = cluster.acls.who(&secret, NOW).unwrap();
    assert_eq!(
        ["web", "db"].map(|name| who.may(Kind::Service, name, Access::Write)),
        [true, false]
    );
    assert_eq!(cluster.ask("", "POST", "login", &login("a\" {}")).0, 500);
}

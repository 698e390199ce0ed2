//! Tests that the requests of current Consul clients work, and get the responses that they expect.

use serde_json::json;

use super::*;
use crate::access::{Rules, Whole};

/// A cluster, and the secret with which requests are sent.
struct Client {
    cluster: Cluster,
    secret: String,
}

impl Client {
    fn new() -> Self {
        let mut cluster = Cluster::new();
        let secret = cluster.first();
        Self { cluster, secret }
    }

    fn ask(&mut self, method: &str, path: &str, body: &Value) -> (u16, String) {
        self.cluster.ask(&self.secret, method, path, &body.to_string())
    }

    fn json(&mut self, method: &str, path: &str, body: &Value) -> Value {
        let (status, answer) = self.ask(method, path, body);
        assert_eq!(status, 200, "{path}: {answer}");
        serde_json::from_str(&answer).unwrap()
    }

    fn get(&mut self, path: &str) -> Value {
        self.json("GET", path, &Value::Null)
    }

    fn put(&mut self, path: &str, body: &Value) -> Value {
        self.json("PUT", path, body)
    }

    /// Creates a token with these policies, and returns its resolved permissions.
    fn owner(&mut self, policies: &[&str]) -> Who {
        let links: Value = policies.iter().map(|name| json!({ "Name": name })).collect();
        let token = self.put("token", &json!({ "Policies": links }));
        self.cluster.acls.who(text(&token["SecretID"]), NOW).unwrap()
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn column<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    list.as_array().unwrap().iter().map(|item| text(&item[field])).collect()
}

fn method() -> Value {
    json!({
        "Name": "m", "Type": "jwt", "MaxTokenTTL": "720h0m0s", "TokenLocality": "global",
        "DisplayName": "M", "TokenNameFormat": "${auth_method_name}-${value.app}",
        "Config": { "JWKSURL": "https://127.0.0.1:1", "ClaimMappings": { "app": "app" } },
    })
}

#[test]
fn an_expiration_time_keeps_its_zone() {
    let mut client = Client::new();
    for (written, read) in [
        ("2040-01-01T00:00:00+02:00", "2040-01-01T00:00:00+02:00"),
        ("2040-01-01T00:00:00.5-03:30", "2040-01-01T00:00:00.5-03:30"),
        ("2040-01-01T00:00:00+00:00", "2040-01-01T00:00:00Z"),
        // Go's clients could not read this offset, and so no list of tokens.
        ("2040-01-02T01:00:00+25:00", "2040-01-01T00:00:00Z"),
    ] {
        let token = client.put("token", &json!({ "ExpirationTime": written }));
        let path = format!("token/{{{}}}", text(&token["AccessorID"]));
        assert_eq!(client.put(&path, &json!({ "Description": "new" }))["ExpirationTime"], read);
    }
}

#[test]
fn missing_settings_of_autopilot_get_their_defaults() {
    let parse = |body: &str| crate::replica::Autopilot::parse(body.as_bytes()).unwrap();
    let usual = crate::replica::Autopilot::default();
    assert_eq!(parse(r#"{"MinQuorum": 3}"#), crate::replica::Autopilot { min_quorum: 3, ..usual });
    assert!(!parse(r#"{"CleanupDeadServers": false}"#).cleanup_dead_servers);
}

#[test]
fn config_entries_are_read_as_leniently_as_in_consul() {
    let decode = |settings: crate::mesh::Settings, given: Value| {
        Value::from(settings.decode("", given.as_object().unwrap().clone()).unwrap())
    };
    for (flag, is_set) in [(json!(1), true), (json!("True"), true), (json!(""), false)] {
        let read = decode(crate::mesh::SERVICE_DEFAULTS, json!({ "Expose": { "Checks": flag } }));
        assert_eq!(read["Expose"]["Checks"], is_set);
    }
    let source = json!({ "Name": "web", "Action": "allow" });
    let read = decode(crate::mesh::SERVICE_INTENTIONS, json!({ "Sources": source }));
    assert_eq!(read["Sources"], json!([source]));
}

#[test]
fn a_record_that_is_written_back_changes_only_in_the_changed_field() {
    let mut client = Client::new();
    let role = json!({
        "Name": "n", "ServiceIdentities": [{ "ServiceName": "web", "Datacenters": ["dc1"] }],
        "NodeIdentities": [{ "NodeName": "one", "Datacenter": "dc1" }],
        "TemplatedPolicies": [{ "TemplateName": "builtin/dns", "Datacenters": ["dc2"] }],
        "Policies": [{ "ID": MANAGEMENT, "Name": "global-management" }],
    });
    let mut token = role.clone();
    token["ExpirationTime"] = "2040-01-01T00:00:00.125Z".into();
    let policy = json!({ "Name": "a/b", "Rules": "namespace \"a\" {}", "Datacenters": ["dc1"] });
    let rule = json!({
        "AuthMethod": "m", "BindType": "templated-policy", "BindName": "builtin/node",
        "BindVars": { "name": "${value.app}" }, "Selector": "value.app == a",
    });
    for (kind, id, written) in [
        ("token", "AccessorID", token),
        ("role", "ID", role),
        ("policy", "ID", policy),
        ("auth-method", "Name", method()),
        ("binding-rule", "ID", rule),
    ] {
        let path = format!("{kind}/{{{}}}", text(&client.put(kind, &written)[id]));
        let mut read = client.get(&path);
        for (field, value) in written.as_object().unwrap() {
            assert_eq!(&read[field], value, "{kind} {field}");
        }
        read["Description"] = "changed".into();
        let mut again = client.put(&path, &read);
        for record in [&mut read, &mut again] {
            record["Hash"].take();
            record["ModifyIndex"].take();
        }
        assert_eq!(again, read);
    }
    assert_eq!(column(&client.get("auth-methods"), "MaxTokenTTL"), ["720h0m0s"]);
}

#[test]
fn a_policy_name_can_have_one_slash() {
    let mut client = Client::new();
    for (name, status) in [("team/shop", 200), ("a/b/c", 500), ("/a", 500), ("Builtin/a", 500)] {
        assert_eq!(client.ask("PUT", "policy", &json!({ "Name": name })).0, status, "{name}");
    }
    assert_eq!(client.get("policy/name/{team%2Fshop}")["Name"], "team/shop");
    let all = ["global-management", "builtin/global-read-only", "team/shop"];
    assert_eq!(column(&client.get("policies"), "Name"), all);
    for path in ["policy/name/{absent}", "policy/{absent}"] {
        let (status, why) = client.ask("GET", path, &Value::Null);
        assert!(status == 404 && why.ends_with("ACL not found"), "{status} {why}");
    }
}

#[test]
fn tokens_are_listed_by_service_and_only_writers_see_secrets() {
    let mut client = Client::new();
    let template = |name| json!([{ "TemplateName": name, "TemplateVariables": { "Name": "web" } }]);
    let tokens = [
        json!({ "ServiceIdentities": [{ "ServiceName": "web" }] }),
        json!({ "TemplatedPolicies": template("builtin/service") }),
        json!({ "TemplatedPolicies": template("builtin/node") }),
        json!({ "Policies": [{ "Name": "builtin/global-read-only" }] }),
    ];
    let secrets = tokens.map(|token| text(&client.put("token", &token)["SecretID"]).to_owned());
    assert_eq!(column(&client.get("tokens?servicename=Web"), "SecretID"), secrets[..2]);
    assert_eq!(client.ask("GET", "tokens?servicename=web&role=r", &Value::Null).0, 500);
    client.secret.clone_from(&secrets[3]);
    assert_eq!(column(&client.get("tokens"), "SecretID"), ["<hidden>"; 6]);
}

#[test]
fn an_expanded_token_has_the_rules_of_its_roles_and_identities() {
    let mut client = Client::new();
    client.put("policy", &json!({ "Name": "p", "Rules": "keyring = \"read\"" }));
    let role = client.put("role", &json!({ "Name": "r", "Policies": [{ "Name": "p" }] }));
    let node = json!({ "NodeName": "one", "Datacenter": "dc1" });
    let token =
        client.put("token", &json!({ "Roles": [{ "Name": "r" }], "NodeIdentities": [node] }));
    let expanded = client.get(&format!("token/{{{}}}?expanded=", text(&token["AccessorID"])));
    let rules = column(&expanded["ExpandedPolicies"], "Rules");
    assert!(rules[0].starts_with("node \"one\"") && rules[1..] == ["keyring = \"read\""]);
    assert_eq!(expanded["ExpandedRoles"], json!([role]));
    assert_eq!(expanded["AgentACLDefaultPolicy"], "deny");
    client.secret = text(&token["SecretID"]).into();
    assert_eq!(client.get("token/self?expanded="), token);
}

#[test]
fn a_claim_is_bound_in_lower_case_and_cannot_choose_a_builtin_policy() {
    let login = |bind_type: &str, app: &str| {
        let mut client = Client::new();
        client.put("auth-method", &method());
        let rule = json!({ "AuthMethod": "m", "BindType": bind_type, "BindName": "${value.app}" });
        client.put("binding-rule", &rule);
        let claims = json!({ "app": app, "iat": NOW / 1000, "exp": NOW / 1000 + 60 });
        client.ask(
            "POST",
            "login",
            &json!({ "AuthMethod": "m", "BearerToken": claims.to_string() }),
        )
    };
    let token: Value = serde_json::from_str(&login("service", "Billing").1).unwrap();
    assert_eq!(column(&token["ServiceIdentities"], "ServiceName"), ["billing"]);
    assert_eq!(token["Name"], "m-Billing");
    assert_eq!(login("policy", "builtin/global-read-only").0, 500);
}

#[test]
fn rules_mean_what_they_mean_in_the_free_consul_also_to_older_agents() {
    let mut client = Client::new();
    let rules = r#"acl = "write" key "a" { policy = "deny" } acl = "read"
        keyring = "deny" keyring = "write"
        namespace_prefix "" { key "b" { policy = "write" } } partition "default" { acl = "deny" }"#;
    client.put("policy", &json!({ "Name": "p", "Rules": rules }));
    let stored = client.cluster.acls.policies().find(|policy| policy.name == "p").unwrap();
    assert_eq!(
        Rules::parse(&stored.rules),
        Rules::parse(r#"acl = "read" keyring = "deny" key "a" { policy = "deny" }"#)
    );
}

#[test]
fn a_policy_of_an_older_version_keeps_its_meaning_until_its_rules_change() {
    let mut client = Client::new();
    let id = text(&client.put("policy", &json!({ "Name": "p" }))["ID"]).to_owned();
    let rules = r#"acl = "write" acl = "read""#;
    let old = json!({ "id": id, "name": "p", "rules": rules });
    client.cluster.apply(vec![crate::state::set(key("policy", &id), old.to_string())]);
    client.put(&format!("policy/{{{id}}}"), &json!({ "Name": "renamed", "Rules": rules }));
    assert!(client.owner(&["renamed"]).may_whole(Whole::Acl, Access::Write));
}

#[test]
fn mesh_precedes_operator_also_in_builtin_policies() {
    let mut client = Client::new();
    client.put("policy", &json!({ "Name": "operator", "Rules": "operator = \"write\"" }));
    assert!(client.owner(&["operator"]).check_mesh_write().is_ok());
    let read_only = "builtin/global-read-only";
    assert!(client.owner(&["operator", read_only]).check_mesh_write().is_err());
    assert!(client.owner(&["global-management", read_only]).check_mesh_write().is_ok());
}

#[test]
fn default_allow_does_not_show_wildcard_intentions_despite_a_deny() {
    let may_read =
        |rules| AclState::new("dc1").guest("", rules).may(Kind::Intention, "*", Access::Read);
    assert!(!may_read(r#"service_prefix "" { policy = "deny" }"#));
    assert!(may_read(r#"service_prefix "" { policy = "deny" } service "a" { policy = "read" }"#));
    assert!(may_read(r#"service "a" { policy = "deny" }"#));
}

//! Tests of the routes with which the web UI checks permissions and input before a write.

use serde_json::json;

use crate::{
    acl::tokens::{MANAGEMENT, ask, token},
    support::lab,
};

const PERMISSIONS: &str = "/v1/quorate/permissions";
const RULES: &str = r#"key_prefix "" { policy = "read" } key_prefix "app/web/" { policy = "write" }
    key "app/web/secret" { policy = "deny" } session_prefix "" { policy = "read" }
    service_prefix "" { policy = "read" } service "DB" { policy = "read" intentions = "write" }"#;

#[test]
fn a_token_learns_its_permissions_and_checks_texts() {
    let Some(lab) = lab!() else { return };
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("-hcl=acl {{ enabled = true default_policy = \"deny\" {tokens} }}");
    let agent = lab.agent("one", "127.0.0.10").server().arg(acl).start();
    let (secret, _) = token(&agent, "team", RULES);
    let post = |path: &str, body: &str| ask(&agent, &secret, "POST", path, body);
    for (resource, access, name, prefix, want) in [
        ("key", "write", "app/web/port", false, true),
        ("key", "write", "app/", false, false),
        ("key", "write", "app/", true, true),
        ("key", "write", "app/web/deep/", true, true),
        ("key", "write", "app/db/", true, false),
        ("key", "read", "app/web/secret", false, false),
        ("intention", "write", "db", false, true),
        ("intention", "write", "*", false, false),
        ("intention", "write", "", true, true),
        ("session", "read", "one", false, true),
        ("session", "write", "", true, false),
        ("acl", "read", "", false, false),
    ] {
        let body =
            json!([{"Resource": resource, "Access": access, "Name": name, "Prefix": prefix}]);
        let (status, text) = post(PERMISSIONS, &body.to_string());
        assert_eq!((status, text.trim()), (200, &*format!("[{want}]")), "{body}");
    }
    let many = json!(vec![json!({"Resource": "acl", "Access": "read"}); 257]).to_string();
    for (path, body, status, part) in [
        (PERMISSIONS, &*many, 400, "more than 256"),
        (PERMISSIONS, r#"[{"Resource": "acl", "Access": "deny"}]"#, 400, "`read` or `write`"),
        ("/v1/quorate/syntax/hcl", "a = 1\r\nb = {", 200, r#""Valid":false,"Line":2"#),
        ("/v1/quorate/syntax/yaml", "", 400, "use hcl, json or rules"),
        ("/v1/quorate/syntax/rules", "", 403, "acl:write"),
    ] {
        let got = post(path, body);
        assert!(got.0 == status && got.1.contains(part), "{path}: {got:?}");
    }
}

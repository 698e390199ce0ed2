//! What an earlier version has stored above a limit.

use serde_json::json;

use super::{Cluster, key, put};
use crate::access::records::Role;

const ID: &str = "11111111-1111-1111-1111-111111111111";

#[test]
fn a_record_above_a_limit_can_be_changed_but_cannot_grow() {
    let mut cluster = Cluster::new();
    let token = json!({ "accessor": "a", "secret": "root", "policies": [super::MANAGEMENT] });
    let long = "x".repeat(17 << 20);
    let role =
        Role { id: ID.into(), name: "old".into(), description: long.clone(), ..Role::default() };
    cluster.apply(vec![put(key("token", "a"), &token, None), put(key("role", ID), &role, None)]);
    let path = format!("role/{{{ID}}}");
    let mut write = |path: &str, name: &str, description: &str| {
        let body = format!(r#"{{"Name": "{name}", "Description": "{description}"}}"#);
        let (status, body) = cluster.ask("root", "PUT", path, &body);
        if status == 200 { Ok(()) } else { Err(body) }
    };
    assert_eq!(write(&path, "o", &long), Ok(()));
    let e = write(&path, "o", &long[..5000]).unwrap_err();
    assert_eq!(e, "Description has 5000 bytes; the limit is 4096");
    let e = write("role", "new", "").unwrap_err();
    assert!(e.starts_with("too many roles: the limit is 16 MiB"), "{e}");
    assert_eq!(write(&path, "o", "short"), Ok(()));
    assert_eq!(write("role", "new", ""), Ok(()));
}

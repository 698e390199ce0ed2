//! What a secondary datacenter replicates, and how it answers reads without a replication token.

use serde_json::json;

use super::*;
use crate::{
    access::records::{Role, Token},
    manage::ops::{
        CompareAcls, CompareLinkedAcls, CompareMesh, Digests, FollowAcls, Followed, ScopeAclRead,
    },
    state::set,
};

/// A secondary datacenter without a replication token, with the secrets of its own bootstrap token
/// and of the primary's.
fn partial_copy(anonymous_has_rights: bool) -> (Cluster, String, String) {
    let mut one = Cluster::new();
    let mut two = Cluster::new();
    two.random = 100;
    let global = one.first();
    let own = two.first();
    two.get(&own, "PUT", "policy", WRITES_A, "ID");
    if anonymous_has_rights {
        assert_eq!(two.ask(&own, "PUT", &format!("token/{{{ANONYMOUS}}}"), HAS_A).0, 200);
    }
    two.primary = Some("dc1");
    copy_used(&mut one, &mut two, &global);
    (two, own, global)
}

#[test]
fn a_partial_copy_answers_alone_for_its_own_tokens() {
    let (mut c, own, global) = partial_copy(false);
    let local = c.get(&global, "PUT", "token", HAS_A_HERE, "AccessorID");
    for (caller, item, is_local) in
        [(&global, &global, false), (&global, &local, true), (&own, &global, true)]
    {
        let scope = c.run_as(caller, ScopeAclRead { item: item.clone() }).unwrap();
        assert_eq!(scope.is_local, is_local, "{caller} reads {item}");
    }
}

#[test]
fn a_list_has_the_records_of_both_datacenters_without_foreign_local_tokens() {
    let token = |id: &str, from: &str| json!({ "AccessorID": id, "Description": from });
    let here = ["ours", "both", ANONYMOUS].map(|id| token(id, "here"));
    let mut there = ["theirs", "both", ANONYMOUS, "local"].map(|id| token(id, "there"));
    there[3]["Local"] = true.into();
    for (has_rights, anonymous) in [(false, "there"), (true, "here")] {
        let (mut c, _, global) = partial_copy(has_rights);
        let scope = c.run_as(&global, ScopeAclRead { item: String::new() }).unwrap();
        let merged = scope.merge(Managed::json(&json!(here)), Managed::json(&json!(there)));
        let mut merged: Vec<Value> = serde_json::from_str(&merged.body).unwrap();
        merged.sort_by_key(|token| token["AccessorID"].to_string());
        let expected =
            [(ANONYMOUS, anonymous), ("both", "there"), ("ours", "here"), ("theirs", "there")];
        assert_eq!(merged, expected.map(|(id, from)| token(id, from)));
    }
}

#[test]
fn only_reads_of_global_records_go_to_both_datacenters() {
    for (method, path, goes) in [
        ("GET", "/v1/acl/tokens", true),
        ("GET", "/v1/acl/role/{}", true),
        ("PUT", "/v1/acl/role/{}", false),
        ("GET", "/v1/acl/auth-methods", false),
    ] {
        let request = Manage { method: method.into(), path: path.into(), ..Manage::default() };
        assert_eq!(request.reads_global_acls(), goes, "{request:?}");
    }
}

#[test]
fn a_partial_copy_gets_the_roles_of_its_local_tokens_with_their_policies() {
    let mut one = Cluster::new();
    let mut two = Cluster::new();
    let first = one.first();
    let policy = one.get(&first, "PUT", "policy", WRITES_A, "ID");
    let role = r#"{"Name": "r", "Policies": [{"Name": "a"}]}"#;
    let role = one.get(&first, "PUT", "role", role, "ID");
    let local = Token { is_local: true, roles: vec![role.clone()], ..Token::default() };
    two.apply(vec![put(key("token", "local"), &local, None)]);
    let Ok(Followed::Used(tokens)) = two.run(FollowAcls { news: None, used: Some("true".into()) })
    else {
        panic!("it says what it has");
    };
    let groups = one.run(CompareLinkedAcls { tokens }).unwrap();
    for name in [format!("role/{role}"), format!("policy/{policy}")] {
        assert!(groups.values().any(|group| group.contains_key(&name)), "{name}: {groups:?}");
    }
}

#[test]
fn what_does_not_fit_into_an_answer_comes_with_the_next_one() {
    let mut one = Cluster::new();
    let mut two = Cluster::new();
    let first = one.first();
    let large = Role { description: "x".repeat(550_000), ..Role::default() };
    one.apply(["aa", "bb", "cc"].map(|id| put(key("role", id), &large, None)).into());
    for count in [2, 3] {
        copy(&mut one, &mut two, &first);
        assert_eq!(two.acls.roles().count(), count);
    }
}

/// Replication sorts records into groups, and compares one hash per group. The grouping must not
/// change, because the datacenters may run different versions.
#[test]
fn ids_are_grouped_by_their_beginning_and_config_entries_are_spread() {
    let mut c = Cluster::new();
    let entry = |n| set(key("config", &format!("service-defaults/web-{n}")), "{}");
    let root = Root { created: NOW, ..Root::default() };
    c.apply((0..20).map(entry).chain([put(key("authority", "ca"), &root, None)]).collect());
    let groups = c.run(CompareAcls { digests: Digests::new() }).unwrap();
    assert_eq!(Vec::from_iter(groups.keys()), ["policy/00", "token/00"]);
    let groups = c.run(CompareMesh { digests: Digests::new() }).unwrap();
    assert!(groups.len() > 10, "{groups:?}");
}

#[test]
fn a_digest_depends_on_where_a_name_ends() {
    let [one, other] = [("aa1", "2"), ("aa", "12")].map(|(id, text)| {
        let mut c = Cluster::new();
        c.apply(vec![set(key("role", id), text)]);
        let Ok(Followed::Digests(digests)) = c.run(FollowAcls { news: None, used: None }) else {
            panic!("it says what it has");
        };
        digests
    });
    assert_ne!(one["role/aa"], other["role/aa"]);
}

//! The permissions of tokens, and their expiry.

use super::{
    super::records::{Grants, for_agents},
    *,
};
use crate::state::Entry;

const SECRET: &str = "11111111-1111-4111-8111-111111111111";

fn entry(value: &[u8]) -> Entry {
    Entry { value: value.to_vec().into(), ..Entry::default() }
}

/// Builds an ACL state with one token, which has a policy for each rule text in `policies`.
/// `switch` is JSON that says whether ACLs are enabled and what the default policy is.
fn acls(switch: &str, policies: &[&str]) -> AclState {
    let mut acls = AclState::new("dc1");
    acls.set("acl/switch/", switch.as_bytes());
    let ids: Vec<String> = (0..policies.len()).map(|n| n.to_string()).collect();
    for (id, rules) in ids.iter().zip(policies) {
        let policy = Policy { id: id.clone(), rules: (*rules).into(), ..Policy::default() };
        acls.set(&format!("acl/policy/{id}"), &serde_json::to_vec(&policy).unwrap());
    }
    let grants = Grants { policies: ids, ..Grants::default() };
    let token = Token {
        accessor: "a".into(),
        secret: SECRET.into(),
        expires: Some(1000),
        grants,
        ..Token::default()
    };
    // Store the token in the form that agents get, without its secret.
    let token = serde_json::to_vec(&token).unwrap();
    let token = for_agents("acl/token/a", &entry(&token), |_| None, |_| None);
    assert!(!String::from_utf8(token.clone()).unwrap().contains(SECRET));
    acls.set("acl/token/a", &token);
    let anonymous = Token { accessor: ANONYMOUS.into(), ..Token::default() };
    acls.set(&format!("acl/token/{ANONYMOUS}"), &serde_json::to_vec(&anonymous).unwrap());
    acls
}

#[test]
fn a_token_has_the_rights_of_its_policies_until_it_ends() {
    let closed = r#"{"is_on": true, "denies": true}"#;
    let rules = [r#"key_prefix "a/" { policy = "write" }"#, r#"service "web" { policy = "read" }"#];
    let mut acls = acls(closed, &rules);
    let who = acls.who(SECRET, 999).unwrap();
    assert!(who.may(Kind::Key, "a/b", Access::Write) && who.may_change_tree("a/"));
    assert!(who.may(Kind::Service, "web", Access::Read));
    assert!(!who.may(Kind::Service, "web", Access::Write));
    assert!(
        !who.may(Kind::Key, "b", Access::Read) && !who.may_whole(Whole::Operator, Access::Read)
    );
    let e = who.check(Kind::Key, "b", Access::Write).unwrap_err().to_string();
    assert_eq!(
        e,
        "Permission denied: token with AccessorID 'a' lacks permission 'key:write' on \"b\"; \
         this rule gives it: key \"b\" { policy = \"write\" }"
    );
    let nobody = acls.who("", 0).unwrap();
    assert!(!nobody.may(Kind::Key, "a/b", Access::Read));
    assert_ne!(nobody.rights_id(), who.rights_id());
    assert!(acls.who("x", 0).is_none());
    // Deleting a policy or a token takes effect at the next lookup of the secret.
    acls.set("acl/policy/1", b"");
    let later = acls.who(SECRET, 0).unwrap();
    assert!(!later.may(Kind::Service, "web", Access::Read));
    assert_ne!(later.rights_id(), who.rights_id());
    acls.set("acl/token/a", b"");
    assert!(acls.who(SECRET, 0).is_none());
}

#[test]
fn a_chosen_secret_has_a_scrape_key_only_if_it_opens_nothing_else() {
    let operators = |_: &str| Some(Role { grants: Grants::only("p"), ..Role::default() });
    for (more, has_key) in [
        (r#""roles": []"#, true),
        (r#""roles": ["operators"]"#, false),
        (r#""policies": ["p"]"#, false),
        (r#""services": [{"ServiceName": "web"}]"#, false),
        (r#""rules": "operator = \"read\"""#, false),
    ] {
        let metrics = r#""templates": [{"TemplateName": "builtin/metrics"}]"#;
        let token = format!(r#"{{"secret": "chosen", {metrics}, {more}}}"#);
        let sent = for_agents("acl/token/a", &entry(token.as_bytes()), operators, |_| None);
        let sent: Token = serde_json::from_slice(&sent).unwrap();
        assert!(sent.grants.reads_metrics() && sent.secret.is_empty() && sent.hash.is_empty());
        assert_eq!(sent.scrape_key.is_some(), has_key, "{more}");
    }
}

#[test]
fn agents_get_no_secret_of_a_prepared_query() {
    let text = format!(r#"{{"ID": "q", "Name": "shop", "Token": "{SECRET}"}}"#);
    for (accessor, want) in [(Some("a"), "a"), (None, "unknown")] {
        let sent = for_agents(
            "acl/query/q",
            &entry(text.as_bytes()),
            |_| None,
            |secret| {
                if secret == SECRET { accessor.map(str::to_owned) } else { None }
            },
        );
        let mut acls = AclState::new("dc1");
        acls.set("acl/query/q", &sent);
        assert_eq!(acls.queries().find("shop").unwrap().token, want);
    }
}

#[test]
fn by_default_everything_but_tokens_is_allowed() {
    let open = acls(r#"{"is_on": true}"#, &[r#"key "x" { policy = "deny" }"#]);
    let who = open.who(SECRET, 0).unwrap();
    assert!(who.may(Kind::Key, "a", Access::Write) && !who.may(Kind::Key, "x", Access::Read));
    assert!(who.may_whole(Whole::Operator, Access::Write));
    assert!(!who.may_whole(Whole::Acl, Access::Read));
    // With ACLs disabled, any secret is accepted and has all permissions.
    let off = acls("{}", &[]);
    assert!(off.who("x", 0).unwrap().may_whole(Whole::Acl, Access::Write));
    let closed = acls(r#"{"is_on": true, "denies": true}"#, &[]);
    let all = [&open, &off, &closed].map(|acls| acls.may_connect("web", "db"));
    assert_eq!(all, [true, true, false], "a connection without a rule");
    let mut acls = closed;
    acls.set_default_for_connections(Some(true));
    assert!(acls.may_connect("web", "db"));
}

#[test]
fn a_token_that_was_refused_as_expired_stays_so_after_a_clock_step() {
    let mut acls = acls(r#"{"is_on": true}"#, &[]);
    assert!(acls.who(SECRET, 999).is_some() && acls.who("", 5000).is_some());
    assert!(acls.who(SECRET, 999).is_some(), "it was not used while the clock was ahead");
    assert!(acls.who(SECRET, 1000).is_none() && acls.who(SECRET, 999).is_none());
    // The token stays expired when the leader sends the records again, first as changes and then as
    // a full copy.
    let entries: Vec<_> = acls.entries().collect();
    for _ in 0..2 {
        entries.iter().for_each(|(key, value)| acls.set(key, value));
        assert!(acls.has_token("a") && acls.owner("a", 0).is_none());
        acls.clear("dc1");
    }
}

/// The token and the policy of a host, as agents get them.
fn host_records(host: u32) -> (String, [(String, Vec<u8>); 2]) {
    let uuid = |purpose: &str| {
        let digits = hash(&format!("{purpose}{host}"));
        [0..8, 8..12, 12..16, 16..20, 20..32].map(|part| &digits[part]).join("-")
    };
    let (id, secret) = (uuid("accessor"), uuid("secret"));
    let token = Token {
        accessor: id.clone(),
        hash: hash(&secret),
        description: format!("Host token of host-{host}"),
        grants: Grants::only(&id),
        is_local: true,
        created: 1_780_000_000_000 + u64::from(host) * 7919,
        ..Token::default()
    };
    let policy = Policy {
        id: id.clone(),
        name: format!("host-host-{host}-{id:.8}"),
        description: format!("What root and the proxy may do on host-{host}"),
        rules: format!(
            r#"node "host-{host}" {{ policy = "write" }} agent "host-{host}" {{ policy = "write" }}
            node_prefix "" {{ policy = "read" }} service_prefix "" {{ policy = "write" }}"#
        ),
        ..Policy::default()
    };
    let token = (format!("acl/token/{id}"), to_json(&token));
    (secret, [token, (format!("acl/policy/{id}"), to_json(&policy))])
}

#[test]
fn a_replica_keeps_the_records_of_other_hosts_packed_and_loses_nothing() {
    const HOSTS: u32 = 200;
    let (mut server, mut replica) = (AclState::new("dc1"), AclState::new("dc1"));
    let switch = ("acl/switch/".to_owned(), to_json(&DENY_ALL));
    for (key, value) in (0..HOSTS).flat_map(|host| host_records(host).1).chain([switch]) {
        server.set(&key, &value);
        replica.set_lazily(&key, &value);
    }
    assert!(replica.entries().eq(server.entries()));
    let edit = preview::AclEdit { kind: preview::EditedKind::Role, id: "a".into(), record: None };
    assert_eq!(replica.dependents(&edit).count(), 0);

    let who = replica.who(&host_records(7).0, 0).unwrap();
    assert!(who.is_host() && who.may(Kind::Node, "host-7", Access::Write));
    assert!(!who.may(Kind::Node, "host-8", Access::Write));

    let tokens = replica.tokens.values().filter_map(Stored::packed_bytes);
    let policies = replica.policies.values().filter_map(Stored::packed_bytes);
    let sizes = Vec::from_iter(tokens.chain(policies));
    assert_eq!(sizes.len(), 2 * (HOSTS as usize - 1), "only the records in use are unpacked");
    let per_host = sizes.iter().sum::<usize>() / HOSTS as usize;
    assert!(per_host < 300, "{per_host} bytes");
}

//! What the leader keeps for ACME clients, and for how long it keeps CAs.

use serde_json::json;

use super::*;
use crate::authority::{Account, AccountKey};

const WEB: &str = r#"{"ServiceIdentities": [{"ServiceName": "web"}]}"#;

fn jwk(name: &str) -> Value {
    json!({ "crv": "Ed25519", "kty": "OKP", "x": name })
}

fn token(c: &mut Cluster, management: &str, body: &str) -> String {
    c.get(management, "PUT", "token", body, "AccessorID")
}

fn register(c: &mut Cluster, id: &str, key: Value, accessor: &str) -> u16 {
    let body = json!({ "key": key, "accessor": accessor }).to_string();
    c.send("", "PUT", "/v1/acme/account/{}", id, &body).0
}

/// Stores `count` ACME accounts for the token `accessor`: `PREFIX0`, `PREFIX1` and so on, oldest
/// first.
fn fill(c: &mut Cluster, prefix: &str, accessor: &str, count: u64) {
    for created in 0..count {
        let id = format!("{prefix}{created}");
        let account = Account { key: jwk(&id), accessor: accessor.into(), created };
        c.apply(vec![put(key("acme", &id), &account, None)]);
    }
}

#[test]
fn an_account_keeps_only_its_key_and_needs_a_token_with_permissions() {
    let mut c = Cluster::new();
    let first = c.first();
    let web = token(&mut c, &first, WEB);
    let idle = token(&mut c, &first, "{}");
    assert_eq!(register(&mut c, "a", jwk("a"), &idle), 403);
    assert_eq!(register(&mut c, "a", jwk(&"a".repeat(1500)), &web), 400);
    let mut padded = jwk("a");
    padded["note"] = "x".repeat(18_000).into();
    assert_eq!(register(&mut c, "a", padded, &web), 200);
    assert_eq!(c.acls.accounts()["a"].key, jwk("a"));
    assert_eq!(register(&mut c, "a", jwk("b"), &web), 403, "only its key changes an account");
    assert_eq!(register(&mut c, "b", jwk("a"), &web), 409);

    let closed = c.acls.accounts()["a"].clone().deactivated();
    assert!(closed.active_key().is_none() && AccountKey::new(&closed.key).is_some());
    c.apply(vec![put(key("acme", "a"), &closed, c.state.own().get(&key("acme", "a")))]);
    assert_eq!(register(&mut c, "a", jwk("a"), &web), 403, "it stays deactivated");
}

#[test]
fn at_the_limit_the_token_with_the_most_accounts_loses_one() {
    let mut c = Cluster::new();
    let first = c.first();
    let [small, large] = [(); 2].map(|()| token(&mut c, &first, WEB));
    fill(&mut c, "gone", "a deleted token", 1);
    fill(&mut c, "small", &small, 200);
    fill(&mut c, "large", &large, 9798);
    for (id, by, evicted) in [
        ("a", &large, ""),
        ("b", &large, "gone0"),
        ("c", &large, "large0"),
        ("d", &small, "large1"),
    ] {
        assert_eq!(c.acls.accounts().contains_key(evicted), !evicted.is_empty());
        assert_eq!(register(&mut c, id, jwk(id), by), 200);
        assert!(!c.acls.accounts().contains_key(evicted), "{evicted}");
        assert_eq!(c.acls.accounts().len(), 10_000);
    }
}

#[test]
fn a_full_table_of_small_holders_refuses_a_newcomer() {
    let mut c = Cluster::new();
    let first = c.first();
    let tokens: Vec<_> = (0..101).map(|_| token(&mut c, &first, WEB)).collect();
    tokens[1..].iter().for_each(|accessor| fill(&mut c, accessor, accessor, 100));
    assert_eq!(register(&mut c, "a", jwk("a"), &tokens[0]), 429);
    assert_eq!(register(&mut c, "a", jwk("a"), &tokens[1]), 200);
    assert!(!c.acls.accounts().contains_key(&format!("{}0", tokens[1])));
}

#[test]
fn a_revocation_is_kept_until_the_certificate_expires() {
    let mut c = Cluster::new();
    for (serial, until, status) in [("a", NOW - 1, 200), ("b", NOW + 1, 200), ("b", NOW, 409)] {
        let body = serde_json::to_string(&Account::revocation(String::new(), until)).unwrap();
        assert_eq!(c.send("", "PUT", "/v1/acme/revocation/{}", serial, &body).0, status);
    }
    assert_eq!(c.acls.accounts().keys().collect::<Vec<_>>(), ["revoked.b"]);
}

/// A replaced CA must be deleted without waiting for the next rotation, because its key may have
/// leaked.
#[test]
fn the_next_certificate_retires_a_ca_whose_certificates_have_expired() {
    const DAY: u64 = 86_400_000;
    for (days, want) in [(6, 2), (8, 1)] {
        let mut c = Cluster::new();
        for (id, created) in [("first", NOW - 50 * DAY), ("second", NOW - days * DAY)] {
            let root = Root { id: id.into(), created, ..Root::default() };
            c.apply(vec![put(key("authority", id), &root, None)]);
        }
        let method = "POST".into();
        let path = "/v1/connect/ca/sign/{}".into();
        let mut request = Manage { method, path, item: "web".into(), ..Manage::default() };
        let who = Who::unrestricted();
        let Plan::Ask(question) = plan(&c.plan_context(&who, ""), &request) else {
            panic!("no order")
        };
        let Question::Sign(order) = *question else { panic!("{question:?}") };
        let made = Made { order, root: None, certificate: String::new() };
        request.proof = Some(Proof::Made(Box::new(made)));
        if let Plan::Write(ops, _) = plan(&c.plan_context(&who, ""), &request) {
            c.apply(ops);
        }
        let roots = c.acls.roots();
        assert_eq!((roots.len(), &*roots[roots.len() - 1].id), (want, "second"));
    }
}

#[test]
fn a_token_revokes_more_than_10000_certificates_only_in_place_of_its_own() {
    let mut c = Cluster::new();
    for created in 1..10_000 {
        let record = Account::revocation(format!("token-{}", created / 100), NOW + 1);
        let id = format!("revoked.{created}");
        c.apply(vec![put(key("acme", &id), &Account { created, ..record }, None)]);
    }
    for (serial, by, status, has_oldest) in
        [("a", "token-0", 200, true), ("b", "newcomer", 429, true), ("b", "token-0", 200, false)]
    {
        let body = serde_json::to_string(&Account::revocation(by.into(), NOW + 1)).unwrap();
        assert_eq!(c.send("", "PUT", "/v1/acme/revocation/{}", serial, &body).0, status);
        let all = c.acls.accounts();
        assert_eq!((all.len(), all.contains_key("revoked.1")), (10_000, has_oldest));
    }
}

//! Which secrets each phase of a rekeying ends.

use super::{
    restores::{restore, save},
    *,
};
use crate::{
    access::{HostProof, Sender},
    manage::ops::{AdmitClients, CloseAdoption, EndAdoption, ListExposedHosts, SetEnforcement},
    state::KEEPS_HOSTS,
};

/// An enforcing cluster with the clients `web` (1) and `db` (2). Returns its management token.
fn secure() -> (Cluster, String) {
    let mut c = Cluster::new();
    let root = c.first();
    enroll(&mut c, "web", 1, false);
    enroll(&mut c, "db", 2, false);
    c.run(SetEnforcement { is_on: true }).unwrap();
    (c, root)
}

fn begin(c: &mut Cluster, root: &str) -> u16 {
    c.send(root, "PUT", "/v1/quorate/rekeying/begin/{}", &"a".repeat(32), "").0
}

fn token(c: &mut Cluster, root: &str, name: &str, rules: &str) -> String {
    let policy = serde_json::json!({ "Name": name, "Rules": rules }).to_string();
    c.get(root, "PUT", "policy", &policy, "ID");
    let body = serde_json::json!({ "Policies": [{ "Name": name }] }).to_string();
    c.get(root, "PUT", "token", &body, "SecretID")
}

/// Lets the host with the secret `old` join with the secret `new`.
fn join(c: &mut Cluster, node: &str, old: u8, new: u8) {
    let mut request = invite(c, node, new, false);
    request.host.0.is_returning = true;
    request.former = Some(proof_of(&secret(old)));
    assert_eq!(c.run(request), Ok(true));
}

fn shown(n: u8) -> Sender {
    Sender::new(false, Some(HostProof::new(&secret(n))), String::new())
}

#[test]
fn only_tokens_that_cannot_get_new_secrets_outlast_the_first_phase() {
    let (mut c, root) = secure();
    let rules = [
        (r#"acl = "write""#, false),
        (r#"operator = "write""#, false),
        (r#"keyring = "read""#, false),
        (r#"acl = "read""#, true),
        (r#"key_prefix "" { policy = "write" }"#, true),
    ];
    let made =
        rules.iter().enumerate().map(|(n, one)| token(&mut c, &root, &format!("p{n}"), one.0));
    let tokens = Vec::from_iter(made);
    let late = invite(&mut c, "late", 3, false);
    assert_eq!(begin(&mut c, &root), 200);
    assert!(c.acls.confines(&shown(1)) && !c.acls.checks_gossip());
    c.run(AdmitClients { reached: Vec::new() }).unwrap();

    for (secret, (rules, stays)) in tokens.iter().zip(rules) {
        assert_eq!(c.acls.who(secret, NOW).is_some(), stays, "{rules}");
    }
    assert!(c.acls.who(&root, NOW).is_none());
    assert_eq!(c.acls.exposed_tokens(false, NOW).len(), 2);
    assert!(c.run(late).is_err(), "the invitation is revoked");
}

#[test]
fn a_former_host_token_serves_its_host_until_the_last_phase_and_gets_nothing_new() {
    let (mut c, root) = secure();
    begin(&mut c, &root);
    c.run(AdmitClients { reached: Vec::new() }).unwrap();
    join(&mut c, "web", 1, 3);
    assert_eq!(c.run(ListExposedHosts {}), Ok(["db".to_owned()].into()));
    let state = |c: &Cluster, n| {
        (c.acls.who(&secret(n), NOW).is_some(), c.acls.has_secret_host_token(&shown(n)))
    };
    assert_eq!([1, 2, 3].map(|n| state(&c, n)), [(true, false), (true, false), (true, true)]);
    assert_eq!(c.acls.is_local(&secret(1)), Some(true), "it must not leave the datacenter");

    c.run(CloseAdoption {}).unwrap();
    assert_eq!([1, 2, 3].map(|n| state(&c, n)), [(false, false), (false, false), (true, true)]);
    assert!(c.acls.checks_gossip() && !c.acls.is_enrolled(&shown(2)));
    assert_eq!(c.acls.revoked().tags().count(), 0, "the mesh keeps its connections");
    join(&mut c, "db", 2, 4);
    assert_eq!([2, 4].map(|n| state(&c, n)), [(false, false), (true, true)]);
}

#[test]
fn a_restore_takes_tokens_only_from_a_snapshot_of_the_finished_rekeying() {
    let (mut c, root) = secure();
    let app = token(&mut c, &root, "app", r#"key_prefix "" { policy = "write" }"#);
    let before = save(&c);
    begin(&mut c, &root);
    c.run(AdmitClients { reached: Vec::new() }).unwrap();
    let during = save(&c);
    c.run(CloseAdoption {}).unwrap();
    c.run(EndAdoption {}).unwrap();
    let after = save(&c);
    let id = c.acls.accessor(&app).unwrap().to_owned();
    c.apply(vec![crate::manage::request::delete(key("token", &id))]);

    for (snapshot, has_tokens) in [(before, false), (during, false), (after, true)] {
        restore(&mut c, &snapshot, KEEPS_HOSTS);
        assert_eq!(c.acls.who(&app, NOW).is_some(), has_tokens);
        assert!(c.acls.who(&root, NOW).is_none() && c.acls.who(&secret(1), NOW).is_none());
    }
}

#[test]
fn a_cluster_that_would_give_the_new_secrets_away_is_not_rekeyed() {
    let (mut c, root) = secure();
    c.run(SetEnforcement { is_on: false }).unwrap();
    assert_eq!(begin(&mut c, &root), 409);
    c.run(SetEnforcement { is_on: true }).unwrap();
    assert_eq!([begin(&mut c, ""), begin(&mut c, &root)], [403, 200]);
    assert!(c.run(SetEnforcement { is_on: false }).is_err());
}

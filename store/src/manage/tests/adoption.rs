//! The phases of an adoption, and who may change them.

use super::*;
use crate::manage::ops::{AdmitClients, Adoption};

/// Sends `PUT /v1/quorate/adoption/STEP`. Returns the status, and the phase afterwards.
fn step(c: &mut Cluster, secret: &str, step: &str) -> (u16, Value) {
    let (path, item) = match step.split_once('/') {
        Some((step, digit)) => (format!("{step}/{{}}"), digit.repeat(32)),
        None => (step.to_owned(), String::new()),
    };
    let (status, _) = c.send(secret, "PUT", &format!("/v1/quorate/adoption/{path}"), &item, "");
    let phase = c.state.own().get(Adoption::KEY).map(|entry| Adoption::of(entry).phase);
    (status, serde_json::json!(phase))
}

#[test]
fn an_adoption_is_aborted_only_until_the_servers_have_joined() {
    let mut c = Cluster::new();
    let root = &*c.first();
    assert_eq!(step(&mut c, "", "begin/a"), (403, Value::Null));
    assert_eq!(step(&mut c, root, "begin/x"), (400, Value::Null));
    for _ in 0..2 {
        assert_eq!(step(&mut c, root, "begin/a"), (200, "servers".into()));
    }
    assert_eq!(step(&mut c, root, "begin/b"), (409, "servers".into()));
    assert_eq!(step(&mut c, root, "finish"), (409, "servers".into()));
    let known = c.state.own().get(Adoption::KEY).unwrap();
    let waiting = Adoption { servers: ["gone".into()].into(), ..Adoption::of(known) };
    c.apply(vec![waiting.save(Some(known))]);
    assert_eq!(step(&mut c, root, "finish"), (200, "servers".into()));
    assert!(Adoption::of(c.state.own().get(Adoption::KEY).unwrap()).servers.is_empty());
    assert_eq!(step(&mut c, "", "abort"), (403, "servers".into()));
    assert_eq!(step(&mut c, root, "abort"), (200, Value::Null));

    assert_eq!(step(&mut c, root, "begin/b"), (200, "servers".into()));
    c.run(AdmitClients { reached: Vec::new() }).unwrap();
    assert_eq!(step(&mut c, root, "abort"), (409, "clients".into()));
    assert_eq!(step(&mut c, "", "finish"), (403, "clients".into()));
    for _ in 0..2 {
        assert_eq!(step(&mut c, root, "finish"), (200, "closing".into()));
    }
    assert!(c.run(AdmitClients { reached: Vec::new() }).is_err());
}

#[test]
fn the_default_policy_stays_until_the_operator_changes_it() {
    let mut c = Cluster::new();
    let root = &*c.first();
    let set = |c: &mut Cluster, secret: &str, policy: &str| {
        let (status, _) = c.send(secret, "PUT", "/v1/quorate/default-policy/{}", policy, "");
        (status, !c.acls.switch().denies)
    };
    assert_eq!(set(&mut c, root, "allow"), (400, false), "the cluster is not adopted");
    step(&mut c, root, "begin/a");
    c.run(AdmitClients { reached: Vec::new() }).unwrap();
    assert!(!c.acls.allows_by_default());
    assert_eq!(set(&mut c, root, "allow"), (200, true));
    assert_eq!(set(&mut c, "", "deny"), (403, true));
    assert_eq!(set(&mut c, root, "deny"), (200, false));
}

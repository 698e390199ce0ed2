//! The token of `acl.tokens.initial_management` is created once.

use super::*;

pub(super) fn start(management: Option<&str>) -> Cluster {
    let switch = Some(Switch { is_on: true, denies: true, lists_need_rule: false });
    let management = management.map(str::to_owned);
    Cluster::new(1, &Control { datacenter: "dc1".into(), switch, management, ..Control::default() })
}

fn put(cluster: &mut Cluster, number: u64, path: &str, item: &str, body: &str) {
    let request = Manage {
        method: "PUT".into(),
        path: path.into(),
        item: item.into(),
        body: body.into(),
        ..Manage::default()
    };
    let answer = cluster.ask(Request::Manage(Box::new(request)), number, 0);
    assert!(matches!(&answer, Response::Managed(_, m) if m.status == 200), "{answer:?}");
}

/// Configures `secret` as the initial management token, and lets the leader run. Returns whether a
/// token with that secret exists afterwards.
fn exists_with(cluster: &mut Cluster, secret: &str) -> bool {
    cluster.first().control.management = Some(secret.to_owned());
    cluster.run(100);
    cluster.first().ledger.acls.accessor(secret).is_some()
}

#[test]
fn a_deleted_token_stays_deleted_and_a_new_secret_gets_one() {
    let mut cluster = start(Some(SECRET));
    // Change the description, so that the leader cannot recognize the initial token by it.
    let accessor = cluster.first().ledger.acls.accessor(SECRET).unwrap().to_owned();
    let renamed = r#"{"Description": "ops", "Policies": [{"Name": "global-management"}]}"#;
    put(&mut cluster, 1, "/v1/acl/token/{}", &accessor, renamed);
    put(&mut cluster, 2, "/v1/acl/destroy/{}", SECRET, "");
    assert!(!exists_with(&mut cluster, SECRET));
    assert!(exists_with(&mut cluster, "another"));
    assert!(!exists_with(&mut cluster, SECRET));
}

#[test]
fn a_later_leader_does_not_create_what_an_earlier_one_has_deleted() {
    let mut cluster = start(None);
    let body = format!(r#"{{"BootstrapSecret": "{SECRET}"}}"#).into();
    let method = "PUT".into();
    let path = "/v1/acl/bootstrap".into();
    let request = Request::Manage(Box::new(Manage { method, path, body, ..Manage::default() }));
    cluster.first().request(request.into(), 0);
    cluster.run(10);
    put(&mut cluster, 1, "/v1/acl/destroy/{}", SECRET, "");
    assert!(!exists_with(&mut cluster, SECRET));
}

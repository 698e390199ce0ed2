//! Tests of which CA signs the certificates of services.

use super::*;

#[test]
fn a_ca_from_the_future_counts_as_none() {
    let mut c = Cluster::new();
    let early = Root { id: "early".into(), created: NOW + 86_400_000, ..Root::default() };
    c.apply(vec![put(key("authority", "early"), &early, None)]);
    let nobody = c.acls.who("", NOW).unwrap();
    let path = "/v1/connect/ca/sign".to_owned();
    let mut request = Manage { method: "POST".into(), path, ..Manage::default() };
    let planned = plan(&c.plan_context(&nobody, ""), &request);
    let Plan::Ask(question) = planned else { panic!("{planned:?}") };
    let Question::Sign(order) = *question else { panic!("{question:?}") };
    assert!(order.replaces && order.current.is_none(), "{order:?}");
    let root = Some(Root { id: "new".into(), ..Root::default() });
    let made = Made { order, root, certificate: String::new() };
    request.proof = Some(Proof::Made(Box::new(made)));
    let planned = plan(&c.plan_context(&nobody, ""), &request);
    let Plan::Write(ops, _) = planned else { panic!("{planned:?}") };
    assert!(ops.contains(&delete(key("authority", "early"))), "{ops:?}");
}

#[test]
fn a_ca_is_known_as_long_as_its_certificates_live() {
    const DAY: u64 = 86_400_000;
    for (days, is_known) in [(6, true), (8, false)] {
        let mut c = Cluster::new();
        for (id, created) in [("first", NOW - 50 * DAY), ("second", NOW - days * DAY)] {
            let root = Root { id: id.into(), created, ..Root::default() };
            c.apply(vec![put(key("authority", id), &root, None)]);
        }
        let who = c.acls.who("", NOW).unwrap();
        let ops = ca::add(&c.plan_context(&who, ""), &Root::default(), 3 * DAY);
        let is_removed = ops.contains(&delete(key("authority", "first")));
        assert_eq!(!is_removed, is_known, "replaced {days} days ago: {ops:?}");
    }
}

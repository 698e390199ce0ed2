//! Tests of the limits on what a confined client reports.

use serde_json::json;

use super::*;
use crate::{
    access::{HostProof, Need, Sender, enforcement},
    pairs::{DAYS, MAX_PAIRS_PER_HOST, Sighting},
};

/// An enforcing cluster that allows by default. The hosts `a` and `b` have their names as secrets.
fn enforcing() -> Cluster {
    let mut cluster = Cluster::new();
    let mut set = |key: &str, value: Value| cluster.acls.set(key, value.to_string().as_bytes());
    set(&key("switch", ""), json!({"is_on": true, "denies": false}));
    set(enforcement::PREFIX, json!({"is_enforced": true}));
    for id in ["a", "b"] {
        set(&key("policy", id), json!({"id": id}));
        set(
            &key("token", id),
            json!({"accessor": id, "secret": id, "policies": [id], "is_local": true}),
        );
    }
    cluster
}

/// Sends an operation from a host, and returns the number of records that it changes.
fn report(cluster: &mut Cluster, host: &str, operation: impl ops::Operation) -> usize {
    let sender = Sender::new(false, Some(HostProof::new(host)), String::new());
    let who = cluster.acls.who("", NOW).unwrap();
    let cx = PlanContext { sender: &sender, ..cluster.plan_context(&who, "") };
    match plan(&cx, &operation.encode(Default::default())) {
        Plan::Write(ops, _) => {
            let count = ops.iter().filter(|op| !op.key.starts_with("acl-pair-guard/")).count();
            cluster.apply(ops);
            count
        }
        Plan::Answer(Managed { status: 200, .. }) => 0,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_host_adds_pairs_up_to_its_share() {
    let mut cluster = enforcing();
    let many = |is_refused| {
        let one = |n| Sighting { source: format!("s{n}"), destination: "db".into(), is_refused };
        ops::ReportPairs { pairs: (0..MAX_PAIRS_PER_HOST + 5).map(one).collect() }
    };
    assert_eq!(report(&mut cluster, "a", many(false)), MAX_PAIRS_PER_HOST);
    assert_eq!(report(&mut cluster, "a", many(true)), MAX_PAIRS_PER_HOST, "known ones go on");
    assert_eq!(report(&mut cluster, "a", many(false)), 0);
    assert_eq!(report(&mut cluster, "b", many(false)), 5);
    assert!(cluster.acls.pairs().is_at_limit(NOW / 1000));
    assert!(!cluster.acls.pairs().is_at_limit(NOW / 1000 + (DAYS + 1) * 86_400));
}

#[test]
fn only_one_of_the_concurrent_reports_of_a_host_adds_pairs() {
    let mut cluster = enforcing();
    let sender = Sender::new(false, Some(HostProof::new("a")), String::new());
    let who = cluster.acls.who("", NOW).unwrap();
    for sources in [["s1", "s2"], ["s2", "s3"]] {
        let cx = PlanContext { sender: &sender, ..cluster.plan_context(&who, "") };
        let [first, second] = sources.map(|source| {
            let pair =
                Sighting { source: source.into(), destination: "db".into(), is_refused: false };
            let request = ops::Operation::encode(ops::ReportPairs { pairs: vec![pair] }, [0; 32]);
            let Plan::Write(ops, _) = plan(&cx, &request) else { panic!("{source} is not new") };
            ops
        });
        cluster.apply(first);
        cluster.index += 1;
        let (outcome, _) = cluster.state.apply(cluster.index, Command::Own(second));
        assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }
}

fn need(accessor: &str, kind: &str, name: &str, access: &str) -> (String, Need) {
    (accessor.into(), Need { kind: kind.into(), name: name.into(), access: access.into() })
}

#[test]
fn only_accesses_that_an_agent_can_observe_are_stored() {
    let mut cluster = enforcing();
    for (kind, name, access, writes) in [
        ("key_prefix", "a", "write", 1),
        ("operator", "", "read", 1),
        ("operator", "a", "read", 0),
        ("acl", "", "write", 0),
        ("acl = \"write\"\nkey", "a", "read", 0),
        ("key", "a", "other", 0),
        ("key", &"a".repeat(513), "read", 0),
    ] {
        let seen = vec![need(ANONYMOUS, kind, name, access)];
        assert_eq!(report(&mut cluster, "a", ops::ReportNeeds { seen }), writes, "{kind} {name}");
    }
}

#[test]
fn observed_accesses_have_a_quota_for_each_token_and_for_all() {
    let mut cluster = enforcing();
    let many = |accessor, count| {
        let one = |n: usize| need(accessor, "key_prefix", &format!("{n:500}"), "write");
        ops::ReportNeeds { seen: (0..count).map(one).collect() }
    };
    assert_eq!(report(&mut cluster, "a", many("a", 400)), 1);
    assert_eq!(report(&mut cluster, "a", many("a", 500)), 0);
    let filler = " ".repeat((16 << 20) - 300_000);
    cluster.apply(vec![put(format!("acl-seen/{ANONYMOUS}").into(), &filler, None)]);
    assert_eq!(report(&mut cluster, "a", many("b", 400)), 0);
    assert_eq!(report(&mut cluster, "a", many("b", 100)), 1);
}

#[test]
fn a_confined_host_speaks_only_for_itself_in_a_migration() {
    use ops::Operation as _;

    let mut cluster = Cluster::new();
    let root = cluster.first();
    assert_eq!(cluster.send(&root, "PUT", "/v1/quorate/migration/start", "", "").0, 200);
    let policy = json!({"id": "a", "rules": r#"node "a" { policy = "write" }"#});
    let token = json!({"accessor": "a", "secret": "a", "policies": ["a"], "is_local": true});
    cluster
        .apply(vec![put(key("policy", "a"), &policy, None), put(key("token", "a"), &token, None)]);
    let requests = [
        ops::ReportLostRedirect { node: "a".into() }.encode([0; 32]),
        ops::ReportLostRedirect { node: "b".into() }.encode([0; 32]),
        ops::ReplaceMigrationToken { secret: b"other".into() }.encode([0; 32]),
    ];
    for (is_enforced, is_server, expected) in
        [(true, false, [true, false, false]), (true, true, [true; 3]), (false, false, [true; 3])]
    {
        let switch = json!({"is_enforced": is_enforced}).to_string();
        cluster.acls.set(enforcement::PREFIX, switch.as_bytes());
        let sender = Sender::new(is_server, Some(HostProof::new("a")), String::new());
        let who = cluster.acls.who("", NOW).unwrap();
        let cx = PlanContext { sender: &sender, ..cluster.plan_context(&who, "") };
        let writes = requests.each_ref().map(|r| matches!(plan(&cx, r), Plan::Write(..)));
        assert_eq!(writes, expected, "{is_enforced} {is_server}");
    }
}

//! Tests of replicating intentions, config entries and the mesh CA to a secondary datacenter.

use std::collections::BTreeMap;

use super::*;

const DENY: &str = r#"{"SourceName": "web", "DestinationName": "db", "Action": "deny"}"#;
const WEB: &str = r#"{"Kind": "service-defaults", "Name": "web", "Protocol": "http"}"#;
const RULES: &str = "/v1/connect/intentions";

/// What the secondary datacenter `to` would write for the primary's replication response `news`.
/// Without `news`, the result is an answer with the digests to send to the primary.
fn follow(to: &Cluster, news: Option<News>) -> Plan {
    let method = "POST".into();
    let path = "/v1/connect/follow".into();
    let request = Manage { method, path, news: news.map(Box::new), ..Manage::default() };
    plan(&to.plan_context(&Who::unrestricted(), ""), &request)
}

/// Replicates the mesh's records once from the primary `from` to the secondary `to`. Returns the
/// number of record groups whose digests differed.
fn copy(from: &mut Cluster, to: &mut Cluster, token: &str) -> usize {
    let Plan::Answer(digests) = follow(to, None) else { panic!("it only says what it has") };
    let path = "/v1/connect/replicate";
    let (status, groups) = from.send(token, "POST", path, "", &digests.body);
    assert_eq!(status, 200, "{groups}");
    let groups: BTreeMap<_, _> = serde_json::from_str(&groups).unwrap();
    let count = groups.len();
    if let Plan::Write(ops, _) = follow(to, Some(News::Groups(groups))) {
        to.apply(ops);
    }
    count
}

fn add_ca(to: &mut Cluster, id: &str) {
    let id = id.to_owned();
    let created = NOW - 1000;
    let root = Root { id: id.clone(), key: format!("key of {id}"), created, ..Root::default() };
    to.apply(vec![put(key("authority", &id), &root, None)]);
}

fn cas(of: &Cluster) -> Vec<&str> {
    of.acls.roots().into_iter().map(|root| &*root.key).collect()
}

fn is_passed(by: &Cluster, method: &str, path: &str, body: &str) -> bool {
    let method = method.into();
    let path = path.into();
    let body = body.into();
    let request = Manage { method, path, body, ..Manage::default() };
    matches!(plan(&by.plan_context(&Who::unrestricted(), ""), &request), Plan::Pass(_))
}

#[test]
fn a_copy_has_the_rules_and_the_ca_of_the_primary_datacenter() {
    let mut one = Cluster::new();
    let mut two = Cluster::new();
    two.primary = Some("dc1");
    two.random = 100;
    let first = one.first();
    let own = "10000000-0000-4000-8000-000000000000";
    add_ca(&mut one, "aa-one");
    add_ca(&mut two, "bb-two");
    let allow = crate::intentions::Intention {
        id: own.into(),
        source: "web".into(),
        destination: "db".into(),
        allows: true,
        ..Default::default()
    };
    two.apply(vec![
        put(key("intention", own), &allow, None),
        put(names::key_of("intention", &intention::pair(&allow)), &"", None),
    ]);
    assert!(!is_passed(&two, "POST", RULES, DENY), "before the first copy, it has its own rules");

    assert_eq!(one.send(&first, "POST", RULES, "", DENY).0, 200);
    assert_eq!(one.send(&first, "PUT", "/v1/config", "", WEB).0, 200);
    assert!(copy(&mut one, &mut two, &first) > 0);
    assert!(!two.acls.may_connect("web", "db") && two.acls.intentions().get(own).is_none());
    assert_eq!(cas(&two), ["key of aa-one"]);
    let who = two.acls.who("", NOW).unwrap();
    let cx = two.plan_context(&who, "");
    assert!(cx.entry("config", "service-defaults/web").is_some());
    assert_eq!(copy(&mut one, &mut two, &first), 0, "nothing has changed");

    // The secondary forwards writes to the primary datacenter, as long as it has one.
    for (method, path, is_for_it) in [
        ("POST", RULES, true),
        ("PUT", "/v1/config", true),
        ("DELETE", "/v1/config/{}", true),
        ("GET", "/v1/config/{}", false),
        ("PUT", "/v1/connect/ca/configuration", false),
    ] {
        assert_eq!(is_passed(&two, method, path, "{}"), is_for_it, "{method} {path}");
    }
    two.primary = None;
    let rule = two.acls.intentions().exact("web", "db").unwrap().id.clone();
    let path = format!("{RULES}/{{}}");
    two.apply(vec![put(key("switch", ""), &Switch::default(), two.state.own().get("acl/switch/"))]);
    assert_eq!(two.send("", "DELETE", &path, &rule, "").0, 200);
    assert_eq!(two.send("", "POST", RULES, "", DENY).0, 200, "the name is free again");
}

#[test]
fn nobody_gets_the_key_of_a_ca_without_the_right_to_see_secrets() {
    let mut one = Cluster::new();
    let mut two = Cluster::new();
    two.primary = Some("dc1");
    two.random = 100;
    let first = one.first();
    add_ca(&mut one, "aa-one");
    add_ca(&mut two, "bb-two");
    assert_eq!(one.send(&first, "POST", RULES, "", DENY).0, 200);
    one.get(&first, "PUT", "policy", WRITES_A, "ID");
    let other = one.get(&first, "PUT", "token", HAS_A, "SecretID");
    for token in ["", &other] {
        let (status, answer) = one.send(token, "POST", "/v1/connect/replicate", "", "{}");
        assert!(status == 403 && !answer.contains("key of"), "{status} {answer}");
    }
    // Without ACLs, anybody may replicate, so the answer must not contain the CA's key.
    one.apply(vec![put(key("switch", ""), &Switch::default(), one.state.own().get("acl/switch/"))]);
    let (status, answer) = one.send("", "POST", "/v1/connect/replicate", "", "{}");
    assert!(status == 200 && answer.contains("web") && !answer.contains("key of"), "{answer}");
    assert!(copy(&mut one, &mut two, "") > 0);
    assert!(!two.acls.may_connect("web", "db"));
    assert_eq!(cas(&two), ["key of bb-two"], "it keeps its own one");
}

//! Tests of services and checks in `/v1/catalog` and `/v1/health`.

use quorate_catalog::{
    record::{CheckRecord, CheckStatus, ServiceRecord, TaggedAddress, Weights},
    view::Services,
};
use quorate_core::{
    Knowledge, Standing,
    catalog::{Body, RecordChange, RecordKey},
};

use super::*;

const ONE: u8 = 10;
const TWO: u8 = 11;
const DOWN: u8 = 12;

fn change(node: u8, key: RecordKey, body: Body) -> RecordChange {
    RecordChange { owner: NodeId::from_bytes([node; 16]), key, body: Some(body) }
}

fn web(node: u8, id: &str, tags: &[&str]) -> RecordChange {
    instance(node, "web", id, tags)
}

fn instance(node: u8, name: &str, id: &str, tags: &[&str]) -> RecordChange {
    let record = ServiceRecord {
        name: name.into(),
        tags: tags.iter().map(|t| (*t).to_owned()).collect(),
        ..ServiceRecord::default()
    };
    change(node, RecordKey::service(id).unwrap(), record.encode().unwrap())
}

fn check(node: u8, id: &str, service_id: &str, status: CheckStatus) -> RecordChange {
    let record = CheckRecord {
        name: format!("check {id}"),
        service_id: service_id.into(),
        status,
        notes: "by hand".into(),
        output: "ok".into(),
        kind: "ttl".into(),
        ..CheckRecord::default()
    };
    change(node, RecordKey::check(id).unwrap(), record.encode().unwrap())
}

fn apply(services: &mut Services, changes: Vec<RecordChange>) {
    services.apply(changes, 30, |_| None, &mut Touched::default());
}

/// Sets up an API with the instances `w1` to `w4` of `web` on three nodes. `w3` has a check in the
/// warning state, and the node of `w4` has failed.
fn with_services() -> Rig {
    let rig = rig();
    let full = ServiceRecord {
        name: "Web".into(),
        tags: vec!["v1".into(), "Canary".into()],
        address: "10.1.1.2".into(),
        port: 8080,
        tagged_addresses: vec![TaggedAddress {
            name: "wan".into(),
            address: "192.0.2.3".into(),
            port: 80,
        }],
        meta: vec![("team".into(), "a".into())],
        weights: Weights { passing: 5, warning: 2 },
        ..ServiceRecord::default()
    };
    let mut view = view(20);
    apply(
        &mut view.services,
        vec![
            change(TWO, RecordKey::service("w2").unwrap(), full.encode().unwrap()),
            web(ONE, "w3", &["v1"]),
            web(ONE, "w1", &[]),
            web(DOWN, "w4", &["v1"]),
            check(ONE, "ttl", "w3", CheckStatus::Warning),
            check(TWO, "memory", "", CheckStatus::Passing),
        ],
    );
    rig.view.store(Arc::new(view));
    rig
}

fn ids(json: &str, pointer: &str) -> Vec<String> {
    let value: serde_json::Value = serde_json::from_str(json).unwrap();
    let id = |v: &serde_json::Value| v.pointer(pointer).unwrap().as_str().unwrap().to_owned();
    value.as_array().unwrap().iter().map(id).collect()
}

#[tokio::test]
async fn services_have_the_fields_of_consul() {
    let rig = with_services();
    let all = rig.get("/v1/catalog/service/web?tag=canary&tag=V1").await;
    let want = concat!(
        r#"[{"ID":"0b0b0b0b-0b0b-0b0b-0b0b-0b0b0b0b0b0b","Node":"agent-two","#,
        r#""Address":"127.0.0.11","Datacenter":"dc1","TaggedAddresses":{"lan":"127.0.0.11","#,
        r#""lan_ipv4":"127.0.0.11","wan":"127.0.0.11","wan_ipv4":"127.0.0.11"},"#,
        r#""NodeMeta":{"consul-network-segment":"","consul-version":"1.8.7","rack":"r1"},"#,
        r#""ServiceKind":"","ServiceID":"w2","ServiceName":"Web","#,
        r#""ServiceTags":["v1","Canary"],"ServiceAddress":"10.1.1.2","ServiceTaggedAddresses":{"#,
        r#""wan":{"Address":"192.0.2.3","Port":80}},"#,
        r#""ServiceWeights":{"Passing":5,"Warning":2},"ServiceMeta":{"team":"a"},"#,
        r#""ServicePort":8080,"ServiceSocketPath":"","ServiceEnableTagOverride":false,"#,
        r#""ServiceProxy":{"MeshGateway":{},"Expose":{}},"ServiceConnect":{},"#,
        r#""CreateIndex":30,"ModifyIndex":30}]"#,
    );
    assert_eq!(all, want);
    let list = rig.get("/v1/catalog/node-services/agent-two").await;
    let service = concat!(
        r#""Services":[{"ID":"w2","Service":"Web","Tags":["v1","Canary"],"Address":"10.1.1.2","#,
        r#""TaggedAddresses":{"wan":{"Address":"192.0.2.3","Port":80}},"#,
    );
    assert!(list.contains(service), "{list}");
    let none = rig.get("/v1/catalog/node-services/nobody").await;
    assert_eq!(none, r#"{"Node":null,"Services":null}"#);
    let names = rig.get("/v1/catalog/services").await;
    assert_eq!(names, r#"{"consul":[],"web":["Canary","v1"]}"#);
    let names = rig.get("/v1/catalog/services?node-meta=rack:r0").await;
    assert_eq!(names, r#"{"consul":[],"web":["v1"]}"#);
}

#[tokio::test]
async fn names_of_services_are_selected_by_their_instances() {
    let rig = with_services();
    for (query, names) in [
        ("Canary+in+ServiceTags", r#"{"web":["Canary","v1"]}"#),
        ("Node==agent-one", r#"{"consul":[],"web":["v1"]}"#),
        ("Node==agent-one&node-meta=rack:r1", "{}"),
        ("ServicePort==8080+or+ServiceName==consul", r#"{"consul":[],"web":["Canary","v1"]}"#),
        ("ServicePort==1", "{}"),
    ] {
        let path = format!("/v1/catalog/services?filter={query}");
        assert_eq!(rig.get(&path).await, names, "{query}");
    }
    // The cached replies to the queries above must not answer a request without parameters.
    assert_eq!(rig.get("/v1/catalog/services").await, r#"{"consul":[],"web":["Canary","v1"]}"#);
}

#[tokio::test]
async fn instances_are_selected_and_sorted() {
    let rig = with_services();
    let all = |list: String| ids(&list, "/Service/ID");
    for (query, want) in [
        ("", &["w1", "w3", "w2", "w4"][..]),
        ("?tag=v1", &["w3", "w2", "w4"]),
        ("?tag=", &[]),
        ("?node-meta=rack:r1", &["w2"]),
        ("?passing", &["w1", "w2"]),
        ("?passing=0", &["w1", "w3", "w2", "w4"]),
        ("?passing&tag=v1", &["w2"]),
        ("?filter=Service.Port==8080", &["w2"]),
        ("?filter=Checks.Status==warning", &["w3"]),
    ] {
        let found = rig.get(&format!("/v1/health/service/WEB{query}")).await;
        assert_eq!(all(found), want, "{query}");
    }
}

#[tokio::test]
async fn checks_belong_to_a_service_or_a_node() {
    let rig = with_services();
    let list = rig.get("/v1/health/checks/web").await;
    let ttl = concat!(
        r#"[{"Node":"agent-one","CheckID":"ttl","Name":"check ttl","Status":"warning","#,
        r#""Notes":"by hand","Output":"ok","ServiceID":"w3","ServiceName":"web","#,
        r#""ServiceTags":["v1"],"Type":"ttl","Interval":"","Timeout":"","ExposedPort":0,"#,
        r#""Definition":{},"CreateIndex":30,"#,
        r#""ModifyIndex":30}]"#,
    );
    assert_eq!(list, ttl);
    assert_eq!(rig.get("/v1/health/state/warning").await, ttl);
    let of_node = rig.get("/v1/health/node/agent-one").await;
    assert_eq!(ids(&of_node, "/CheckID"), ["serfHealth", "ttl"]);
    let any = rig.get("/v1/health/state/any").await;
    assert_eq!(ids(&any, "/CheckID"), ["serfHealth", "ttl", "memory", "serfHealth", "serfHealth"]);
    let entries = rig.get("/v1/health/service/web?tag=canary").await;
    let entries: serde_json::Value = serde_json::from_str(&entries).unwrap();
    assert_eq!(ids(&entries[0]["Checks"].to_string(), "/CheckID"), ["memory", "serfHealth"]);

    // A node-level check in the warning state removes that node's instances from `?passing`.
    let mut view = View::clone(&rig.view.load());
    apply(&mut view.services, vec![check(TWO, "memory", "", CheckStatus::Warning)]);
    rig.view.store(Arc::new(view));
    rig.changes.publish(20 + 1024, {
        let mut touched = Touched::default();
        touched.change(Topic::service("web"));
        touched
    });
    let passing = rig.get("/v1/health/service/web?passing").await;
    assert_eq!(ids(&passing, "/Service/ID"), ["w1"]);
}

#[tokio::test]
async fn an_agent_without_its_cluster_does_not_list_services() {
    let rig = rig_with(|handle| handle.history().expect_cluster(true));
    for path in ["/v1/health/service/web", "/v1/catalog/services", "/v1/catalog/nodes"] {
        let (status, text) = rig.code(Method::GET, path).await;
        assert!(status == 500 && text.contains("has not reached its cluster"), "{path}: {text}");
    }
    let mut view = View::clone(&rig.view.load());
    view.is_synced = true;
    rig.view.store(Arc::new(view));
    assert!(rig.get("/v1/health/service/consul").await.contains("agent-one"));
}

#[tokio::test]
async fn prometheus_finds_targets_with_the_labels_of_its_discovery_through_consul() {
    let rig = with_services();
    let targets = rig.get("/v1/prometheus/sd?service=web&tag=canary").await;
    let want = concat!(
        r#"[{"targets":["10.1.1.2:8080"],"labels":{"__meta_consul_address":"127.0.0.11","#,
        r#""__meta_consul_dc":"dc1","__meta_consul_health":"passing","#,
        r#""__meta_consul_metadata_rack":"r1","__meta_consul_namespace":"","#,
        r#""__meta_consul_node":"agent-two","__meta_consul_partition":"","#,
        r#""__meta_consul_service":"Web","__meta_consul_service_address":"10.1.1.2","#,
        r#""__meta_consul_service_id":"w2","__meta_consul_service_metadata_team":"a","#,
        r#""__meta_consul_service_port":"8080","#,
        r#""__meta_consul_tagged_address_lan":"127.0.0.11","#,
        r#""__meta_consul_tagged_address_lan_ipv4":"127.0.0.11","#,
        r#""__meta_consul_tagged_address_wan":"127.0.0.11","#,
        r#""__meta_consul_tagged_address_wan_ipv4":"127.0.0.11","#,
        r#""__meta_consul_tags":",v1,Canary,"}}]"#,
    );
    assert_eq!(targets, want);
    let all = rig.get("/v1/prometheus/sd").await;
    let all: serde_json::Value = serde_json::from_str(&all).unwrap();
    assert_eq!(all.as_array().unwrap().len(), 5, "{all}");
    let warning = rig.get("/v1/prometheus/sd?filter=Checks.Status==warning").await;
    assert_eq!(ids(&warning, "/labels/__meta_consul_service_id"), ["w3"]);
    let mut view = View::clone(&rig.view.load());
    let id = "_service_maintenance:w1";
    apply(&mut view.services, vec![check(ONE, id, "w1", CheckStatus::Critical)]);
    rig.view.store(Arc::new(view));
    let one = rig.get("/v1/prometheus/sd?service=web&filter=Service.ID==w1").await;
    assert_eq!(ids(&one, "/labels/__meta_consul_health"), ["maintenance"]);
}

#[tokio::test]
async fn lists_can_leave_out_what_has_not_changed() {
    let rig = with_services();
    // An agent recognizes the indexes that it has issued by their remainder modulo 1024, so these
    // go in steps of 1024.
    let indexes = [40, 40 + 1024, 40 + 2048];
    let publish = |index: u64, changes: Vec<RecordChange>| {
        let mut view = View::clone(&rig.view.load());
        view.index = index;
        let mut touched = Touched::default();
        view.services.apply(changes, index, |_| None, &mut touched);
        rig.view.store(Arc::new(view));
        rig.changes.publish(index, touched);
    };
    let ask = async |path: &str| {
        let reply = rig.ask(Method::GET, path).await;
        let all: Vec<serde_json::Value> = serde_json::from_slice(&reply.body).unwrap();
        (all.len(), reply.header.map(|(_, total)| total))
    };
    publish(indexes[0], Vec::new());
    for path in
        ["/v1/agent/members", "/v1/catalog/nodes", "/v1/health/state/any", "/v1/prometheus/sd"]
    {
        let (all, header) = ask(path).await;
        let total = Some(all.to_string());
        assert!(all > 0 && header.is_none());
        assert_eq!(ask(&format!("{path}?after=40")).await, (0, total.clone()), "{path}");
        // Index 0, and indexes that this agent has not issued, get the whole list.
        for after in [0, 39, 41, 40 + 1024] {
            let path = format!("{path}?after={after}");
            assert_eq!(ask(&path).await, (all, total.clone()), "{path}");
        }
        assert_eq!(rig.code(Method::GET, &format!("{path}?after=x")).await.0, 400, "{path}");
    }
    let both = "/v1/health/state/any?after=40&filter=CheckID==memory";
    assert_eq!(rig.code(Method::GET, both).await.0, 400);
    // Change only the output of a check, and keep its status.
    for (step, output) in indexes.windows(2).zip(["old", "new"]) {
        let mut new = check(ONE, "extra", "w1", CheckStatus::Passing);
        let record = CheckRecord::decode(new.body.as_ref().unwrap()).unwrap();
        let record = CheckRecord { output: output.into(), ..record };
        new.body = Some(record.encode().unwrap());
        publish(step[1], vec![new]);
        let path = format!("/v1/health/state/any?after={}", step[0]);
        assert_eq!(ask(&path).await.0, 1, "{output}");
    }
    publish(indexes[2] + 1024, vec![web(TWO, "w5", &[])]);
    assert_eq!(ask(&format!("/v1/prometheus/sd?after={}", indexes[2])).await.0, 1);
}

#[tokio::test]
async fn a_total_outage_is_the_first_of_many_problems() {
    let rig = rig();
    let mut view = view(20);
    let mut changes = Vec::new();
    let mut register = |node, name: &str, status| {
        changes.push(instance(node, name, name, &[]));
        changes.push(check(node, &format!("check-{name}"), name, status));
    };
    for n in 0..150 {
        register(ONE, &format!("s{n}"), CheckStatus::Critical);
        register(TWO, &format!("s{n}"), CheckStatus::Passing);
    }
    register(ONE, "payments", CheckStatus::Critical);
    register(TWO, "payments", CheckStatus::Critical);
    changes.push(instance(TWO, "db", "db", &[]));
    changes.push(check(TWO, "_service_maintenance:db", "db", CheckStatus::Critical));
    // A service in maintenance may be stopped on purpose, so its failing check is no outage.
    changes.push(check(TWO, "port", "db", CheckStatus::Critical));
    apply(&mut view.services, changes);
    rig.view.store(Arc::new(view));
    let all = rig.get("/v1/quorate/problems").await;
    let all: Vec<serde_json::Value> = serde_json::from_str(&all).unwrap();
    let shown = |p: &serde_json::Value| {
        let text = |field: &str| p[field].as_str().unwrap().to_owned();
        (text("Kind"), text("Service"), text("Node"), p["Reasons"][0].clone())
    };
    let reason = |text: &str, count: usize| serde_json::json!({ "Text": text, "Count": count });
    let of = |kind: &str, service: &str, node: &str, reason| {
        (kind.to_owned(), service.to_owned(), node.to_owned(), reason)
    };
    assert_eq!(shown(&all[0]), of("service", "payments", "", reason("ok", 2)));
    assert_eq!(shown(&all[1]), of("node", "", "down", reason("the node has failed", 1)));
    let other = all[2..152].iter().find(|p| p["Kind"] != "instance" || p["Node"] != "agent-one");
    assert_eq!(other, None);
    let why = reason("in maintenance mode: by hand", 1);
    assert_eq!(shown(&all[152]), of("maintenance", "db", "", why));
    assert_eq!(all.len(), 153);
}

/// Sets up an API in which the node `DOWN` has been unreachable for a minute. That node has the
/// only instance of `db`, and the only instance of `web` with the tag `far`.
fn in_doubt() -> Rig {
    let rig = with_services();
    let mut view = View::clone(&rig.view.load());
    let passing = |id| check(DOWN, id, id, CheckStatus::Passing);
    let records = vec![web(DOWN, "w4", &["far"]), instance(DOWN, "db", "d", &[])];
    apply(&mut view.services, [records, vec![passing("w4"), passing("d")]].concat());
    view.is_synced = true;
    view.set_standing(NodeId::from_bytes([DOWN; 16]), Standing::Silent);
    view.set_trust(Knowledge::Complete, Some(Duration::from_secs(60)));
    rig.view.store(Arc::new(view));
    rig
}

#[tokio::test]
async fn a_lookup_has_silent_instances_only_if_it_finds_no_others() {
    let rig = in_doubt();
    for (query, want) in [
        ("web?passing", &["w1", "w2"][..]),
        ("web?passing&tag=far", &["w4"]),
        ("web?passing&filter=Node.Node==down", &["w4"]),
        ("db?passing", &["d"]),
    ] {
        let (_, body) = rig.code(Method::GET, &format!("/v1/health/service/{query}")).await;
        assert_eq!(ids(&body, "/Service/ID"), want, "{query}");
    }
    let (_, body) = rig.code(Method::GET, "/v1/health/state/passing?filter=Node==down").await;
    assert_eq!(ids(&body, "/CheckID"), ["d", "serfHealth"]);
}

#[tokio::test]
async fn a_client_can_refuse_silent_instances_by_their_age() {
    let rig = in_doubt();
    let meta = rig.ask(Method::GET, "/v1/health/service/db").await.meta.unwrap();
    assert_eq!((meta.last_contact.as_secs(), meta.known_leader), (60, false));
    for (path, want) in [
        ("health/service/db?consistent", 500),
        ("health/service/db?max_stale=59s", 500),
        ("health/service/db?max_stale=61s", 200),
        ("health/service/db?max_stale=soon", 400),
        ("health/service/web?consistent", 200),
        // The load balancer Fabio sends these queries with `consistent`, so they must succeed even
        // though a node is unreachable.
        ("health/state/any?consistent", 200),
        ("catalog/service/db?consistent", 200),
    ] {
        assert_eq!(rig.code(Method::GET, &format!("/v1/{path}")).await.0, want, "{path}");
    }
}

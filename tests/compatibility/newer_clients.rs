//! Tests of API behavior that client libraries for Consul 1.14 and later depend on. `tests/clients`
//! runs the libraries themselves.

use std::{thread, time::Duration};

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

use crate::{
    mesh::intentions::{ask, get},
    support::{Agent, Lab, eventually, http, lab},
};

const SOON: Duration = Duration::from_secs(30);

fn server(lab: &Lab, settings: &str) -> Agent {
    let agent = lab.agent("one", "127.0.0.10").server().arg(format!("-hcl={settings}")).start();
    eventually("it is healthy", SOON, || get(&agent, "/v1/operator/autopilot/health").0 == 200);
    agent
}

#[track_caller]
fn put(agent: &Agent, path: &str, body: &Value) {
    let (status, answer) = ask(agent, "PUT", path, body);
    assert_eq!(status, 200, "{path}: {answer}");
}

/// Sends the blocking query `path`, asserts that it blocks, and calls `change`, which must wake it.
/// Returns the query's response.
fn wait_during(agent: &Agent, path: &str, change: impl FnOnce()) -> http::Reply {
    let addr = agent.http();
    thread::scope(|scope| {
        let waiting = scope.spawn(|| http::request(addr, "GET", &format!("{path}&wait=10m")));
        thread::sleep(Duration::from_millis(500));
        assert!(!waiting.is_finished(), "{path} returns without a change");
        change();
        waiting.join().unwrap().unwrap()
    })
}

#[test]
fn a_watch_of_an_empty_prefix_returns_when_its_neighbour_changes() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "");
    put(&agent, "/v1/kv/config/web/size", &json!(1));
    let first = agent.get("/v1/kv/config/application/?recurse").index();
    let path = format!("/v1/kv/config/application/?recurse&index={first}");
    let woken = wait_during(&agent, &path, || put(&agent, "/v1/kv/config/web/size", &json!(2)));
    assert!(woken.status == 404 && woken.index() > first);
    // Spring Cloud Consul repeats the query with the old index, which must return at once.
    assert_eq!(agent.get(&path).index(), woken.index());
}

#[test]
fn dns_follows_a_service_that_is_read_changed_and_written_back() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "");
    let old = json!({"Address": "192.0.2.1", "Port": 5432});
    // Version 0.6 added tagged addresses to external services, so test with and without them.
    for (name, tagged) in [("new", json!(null)), ("old", json!({"lan_ipv4": old, "wan_ipv4": old}))]
    {
        let mut service = old.clone();
        service["Service"] = name.into();
        service["TaggedAddresses"] = tagged.clone();
        let mut node = json!({"Node": "far", "Address": "192.0.2.9", "Service": service});
        put(&agent, "/v1/catalog/register", &node);
        node["Service"] = get(&agent, "/v1/catalog/node/far").1["Services"][name].take();
        assert_eq!(node["Service"]["TaggedAddresses"], tagged);
        node["Service"]["Address"] = "192.0.2.2".into();
        for _retry in 0..3 {
            put(&agent, "/v1/catalog/register", &node);
        }
    }
    let public = json!({"wan_ipv4": {"Address": "198.51.100.1"}});
    let own = json!({"Name": "own", "Address": "192.0.2.1", "TaggedAddresses": public});
    put(&agent, "/v1/agent/service/register", &own);
    let mut own = get(&agent, "/v1/agent/service/own").1;
    own["Name"] = own["Service"].take();
    own["Address"] = "192.0.2.2".into();
    for _retry in 0..3 {
        put(&agent, "/v1/agent/service/register", &own);
    }
    for name in ["new", "old", "own"] {
        eventually(name, SOON, || {
            let answers = agent.dig(&format!("{name}.service.consul"), RecordType::A).answers();
            answers.concat().ends_with("192.0.2.2")
        });
    }
}

#[test]
fn localities_come_back_from_files_requests_and_the_catalog() {
    let Some(lab) = lab!() else { return };
    let block = r#"locality { region = "eu", zone = "a" }"#;
    let agent = server(&lab, &format!(r#"{block} service {{ name = "file" {block} }}"#));
    let locality = json!({"Region": "eu", "Zone": "a"});
    let web = format!(r#"service {{ name = "web" {block} connect {{ sidecar_service {{}} }} }}"#);
    let file = lab.write("web.hcl", &web);
    assert_eq!(agent.run(&["services", "register", file.to_str().unwrap()]).code, Some(0));
    let node = json!({"Node": "far", "Address": "192.0.2.9", "Locality": locality,
        "Service": {"Service": "db", "Locality": locality}});
    put(&agent, "/v1/catalog/register", &node);
    for name in ["file", "web", "web-sidecar-proxy", "db"] {
        let found = get(&agent, &format!("/v1/health/service/{name}")).1;
        assert_eq!(found[0]["Node"]["Locality"], locality, "{name}");
        assert_eq!(found[0]["Service"]["Locality"], locality, "{name}");
    }
    let meta = get(&agent, "/v1/catalog/node/one").1["Node"]["Meta"].take();
    let keys = Vec::from_iter(meta.as_object().unwrap().keys());
    assert_eq!(keys, ["consul-network-segment", "consul-version"]);
}

#[test]
fn a_sidecar_shows_its_central_settings_and_each_change_of_them() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "");
    let web = json!({"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}});
    put(&agent, "/v1/agent/service/register", &web);
    let config = json!({"a": 1, "local_connect_timeout_ms": 1});
    put(&agent, "/v1/config", &json!({"Kind": "proxy-defaults", "Config": config}));
    let path = "/v1/agent/service/web-sidecar-proxy";
    let before = get(&agent, path).1;
    assert_eq!(before["Proxy"]["Config"], config);

    let entry = json!({"Kind": "service-defaults", "Name": "web", "LocalConnectTimeoutMs": 2});
    let path = format!("{path}?hash={}", before["ContentHash"].as_str().unwrap());
    let after = wait_during(&agent, &path, || put(&agent, "/v1/config", &entry)).json();
    let merged = json!({"a": 1, "local_connect_timeout_ms": 2});
    assert_eq!(after["Proxy"]["Config"], merged);
    let listed = get(&agent, "/v1/health/connect/web?merge-central-config").1;
    assert_eq!(listed[0]["Service"]["Proxy"]["Config"], merged);
}

#[test]
fn intentions_keep_their_own_meta_when_their_entry_is_written_back() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "");
    let owners = [("a", json!("a")), ("b", json!("b")), ("c", Value::Null)];
    for (source, owner) in &owners {
        let meta = owner.as_str().map(|owner| json!({"owner": owner}));
        let rule =
            json!({"SourceName": source, "DestinationName": "db", "Action": "deny", "Meta": meta});
        assert_eq!(ask(&agent, "POST", "/v1/connect/intentions", &rule).0, 200);
    }
    put(&agent, "/v1/config", &get(&agent, "/v1/config/service-intentions/db").1);
    for (source, owner) in owners {
        let path = format!("/v1/connect/intentions/exact?source={source}&destination=db");
        assert_eq!(get(&agent, &path).1["Meta"]["owner"], owner);
    }
}

#[test]
fn requests_get_the_status_and_the_words_that_clients_expect() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "");
    // Each line has a request, its body, and the status and a part of the answer.
    let table = r#"
PUT agent/check/pass/gone | | 404 does not have associated TTL
PUT agent/check/register | {"Name": "c", "TCP": "127.0.0.10:1", "Interval": "10s"} | 200
PUT agent/check/pass/c | | 500 does not have associated TTL
GET health/state/any?filter=Interval=="10s" | | 200 "CheckID":"c"
GET health/state/unknown | | 200 []
GET agent/self | | 200 "ClientAddrs":["127.0.0.10"]
GET operator/autopilot/state | | 200 "Status":"leader"
PUT agent/force-leave/one.dc2?wan=1 | | 500 No node found
GET health/service/web?sameness-group=a | | 400 Consul Enterprise feature
PUT catalog/deregister | {"Node": "db", "PeerName": "a"} | 400 peering
PUT catalog/register | {"Node": "a", "Check": {"Node": "b", "Name": "c"}} | 400 does not match
PUT session/create | {"Namespace": "a"} | 400 Consul Enterprise feature
POST query | {"Name": "a", "Service": {"Service": "a", "Namespace": "a"}} | 400 Enterprise
POST query | {"Name": "a", "Service": {"Service": "a", "Namespace": "default"}} | 200
PUT config | {"Kind": "proxy-defaults", "Name": "web"} | 400 only "global"
PUT config | {"Kind": "proxy-defaults", "AccessLogs": {}} | 200
GET config/proxy-defaults/global | | 200 "AccessLogs":{}
PUT config | {"Kind": "service-defaults", "Name": "web"} | 200
GET config/service-defaults?filter=Name=="web" | | 200 "TransparentProxy":{}
GET config/service-defaults?filter=Name=="db" | | 200 []
GET config/service-router | | 200 []
GET config/service-router/web | | 404 not found
PUT config | {"Kind": "service-router", "Name": "web"} | 400 does not route
GET config/service-ruoter | | 500 invalid config entry kind"#;
    for line in table.trim().lines() {
        let columns = Vec::from_iter(line.split('|').map(str::trim));
        let (method, path) = columns[0].split_once(' ').unwrap();
        let (status, words) = columns[2].split_at(3);
        let path = format!("/v1/{}", path.replace('"', "%22"));
        let reply = http::request_with(agent.http(), method, &path, columns[1].as_bytes()).unwrap();
        assert_eq!(reply.status.to_string(), status, "{line}: {}", reply.body);
        assert!(reply.body.contains(words.trim()), "{line}: {}", reply.body);
    }
}

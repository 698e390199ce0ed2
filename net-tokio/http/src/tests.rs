//! Tests of all endpoints with a fixed view, of routing, and of blocking queries in paused time.

mod blocking;
mod filters;
mod large;
mod rights;
mod routing;
mod services;

pub(super) use quorate_catalog::testing::{SERVER, info, member, view};
use std::{sync::Arc, time::Duration};

use hyper::{HeaderMap, Method, StatusCode, Uri};
use quorate_agent::{
    catalog::{changes::Changes, events::FiredEvent, published::Published},
    handle::{AgentHandle, HandleParts},
    pool::node::{Coordinates, Request, RequestError},
};
use quorate_catalog::{
    topics::{Topic, Touched},
    view::{Member, Status, View},
};
use quorate_core::{
    CommandError, Coordinate, EventId, JoinError, Label, Name, NodeId, Stats, StreamError,
};
use tokio::{
    sync::{mpsc, watch},
    task::JoinHandle,
};

use super::{HttpConfig, api::Api, join_failure, join_failures, reply::Reply};

/// Fakes the task that runs the gossip node. Only joins of 127.0.0.11 succeed, and there is no
/// member `x`.
pub(super) fn driver(mut requests: mpsc::Receiver<Request>) -> JoinHandle<Vec<String>> {
    tokio::spawn(async move {
        let mut seen = Vec::new();
        while let Some(request) = requests.recv().await {
            match request {
                Request::Join { addr, reply }
                | Request::AutoJoin { addr, reply, .. }
                | Request::JoinNode { addr, reply, .. } => {
                    seen.push(format!("join {addr}"));
                    let refused = RequestError::Join(JoinError::Stream(StreamError::Refused));
                    let ok = addr.ip().to_string() == "127.0.0.11";
                    reply.send(if ok { Ok(1) } else { Err(refused) }).unwrap();
                }
                Request::Leave { reply } => {
                    seen.push("leave".into());
                    reply.send(Ok(1)).unwrap();
                }
                Request::ForceLeave { name, prune, reply } => {
                    seen.push(format!("force-leave {name} {prune}"));
                    let unknown = RequestError::Command(CommandError::UnknownMember(name.clone()));
                    let itself = RequestError::Command(CommandError::Myself(name.clone()));
                    let done = match name.as_str() {
                        "x" => Err(unknown),
                        "agent-one" => Err(itself),
                        _ => Ok(()),
                    };
                    reply.send(done).unwrap();
                }
                Request::Fire { event, reply } => {
                    let (name, payload, filters) = *event;
                    seen.push(format!("fire {name} {payload:?}"));
                    let id = EventId::from_bytes([9; 16]);
                    let done = FiredEvent { id, name, payload, filters, version: 1, time: 7 };
                    let large = CommandError::EventTooLarge(600);
                    let fits = done.payload.len() < 500;
                    reply.send(if fits { Ok(done) } else { Err(large.into()) }).unwrap();
                }
                Request::SetMeta { reply, .. }
                | Request::Suspect { reply, .. }
                | Request::SetAddr { reply, .. }
                | Request::OwnKeyring { reply, .. }
                | Request::Reseed { reply, .. } => {
                    reply.send(Ok(())).unwrap();
                }
                Request::Coordinates { reply } => reply.send(Coordinates::default()).unwrap(),
                Request::Keyring { reply, .. } => {
                    seen.push("keyring".into());
                    reply.send(Err(CommandError::NotEncrypted.into())).unwrap();
                }
                Request::SetRecords { reply, .. } | Request::SetShared { reply, .. } => {
                    reply.send(Ok(())).unwrap();
                }
                Request::Stats { reply } => reply.send(Box::new(Stats::default())).unwrap(),
            }
        }
        seen
    })
}

struct Rig {
    api: Arc<Api>,
    view: Arc<arc_swap::ArcSwap<View>>,
    changes: Arc<Changes>,
    stop: watch::Sender<bool>,
    driver: JoinHandle<Vec<String>>,
}

fn rig() -> Rig {
    rig_with(|_| {})
}

fn rig_with(prepare: impl FnOnce(&AgentHandle)) -> Rig {
    let (handle, HandleParts { published: Published { view, changes, .. }, requests, .. }) =
        AgentHandle::new(info(), view(20), quorate_agent::servers::access::AccessConfig::default());
    prepare(&handle);
    let (stop, stopped) = watch::channel(false);
    let api = Arc::new(Api::new(handle, HttpConfig::default(), stopped));
    Rig { api, view, changes, stop, driver: driver(requests) }
}

impl Rig {
    async fn ask(&self, method: Method, path: &str) -> Reply {
        self.api.answer(&method, &path.parse::<Uri>().unwrap(), &HeaderMap::new(), b"").await
    }

    async fn get(&self, path: &str) -> String {
        let reply = self.ask(Method::GET, path).await;
        assert_eq!(reply.status, StatusCode::OK, "{path}: {:?}", reply.body);
        String::from_utf8(reply.body.to_vec()).unwrap()
    }

    async fn code(&self, method: Method, path: &str) -> (u16, String) {
        let reply = self.ask(method, path).await;
        (reply.status.as_u16(), String::from_utf8(reply.body.to_vec()).unwrap())
    }

    fn publish(&self, index: u64, topics: &[Topic]) {
        self.view.store(Arc::new(view(index)));
        let mut touched = Touched::default();
        topics.iter().for_each(|topic| touched.change(topic.clone()));
        self.changes.publish(index, touched);
    }
}

const SERVER_JSON: &str = concat!(
    r#"{"Name":"agent-one","Addr":"127.0.0.10","Port":8301,"Tags":{"bootstrap":"1","#,
    r#""build":"0.1.0","dc":"dc1","id":"0a0a0a0a-0a0a-0a0a-0a0a-0a0a0a0a0a0a","port":"8300","#,
    r#""raft_vsn":"3","role":"consul","segment":"","vsn":"2","vsn_max":"3","vsn_min":"2"},"#,
    r#""Status":1,"ProtocolMin":1,"ProtocolMax":5,"ProtocolCur":2,"DelegateMin":2,"#,
    r#""DelegateMax":5,"DelegateCur":4}"#,
);
const TWO_NODE: &str = concat!(
    r#"{"ID":"0b0b0b0b-0b0b-0b0b-0b0b-0b0b0b0b0b0b","Node":"agent-two","#,
    r#""Address":"127.0.0.11","Datacenter":"dc1","TaggedAddresses":{"lan":"127.0.0.11","#,
    r#""lan_ipv4":"127.0.0.11","wan":"127.0.0.11","wan_ipv4":"127.0.0.11"},"#,
    r#""Meta":{"consul-network-segment":"","consul-version":"1.8.7","rack":"r1"},"#,
    r#""CreateIndex":11,"ModifyIndex":12}"#,
);
const FAILED_CHECK: &str = concat!(
    r#"{"Node":"down","CheckID":"serfHealth","Name":"Serf Health Status","Status":"critical","#,
    r#""Notes":"","Output":"Agent not live or unreachable","ServiceID":"","ServiceName":"","#,
    r#""ServiceTags":[],"Type":"","Interval":"","Timeout":"","ExposedPort":0,"#,
    r#""Definition":{},"CreateIndex":12,"ModifyIndex":13}"#,
);

fn names(json: &str, key: &str) -> Vec<String> {
    let value: serde_json::Value = serde_json::from_str(json).unwrap();
    let list = value.as_array().unwrap();
    list.iter().map(|v| v[key].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn members_lists_all() {
    let rig = rig();
    let all = rig.get("/v1/agent/members").await;
    assert!(all.starts_with(&format!("[{SERVER_JSON},")), "{all}");
    assert_eq!(names(&all, "Name"), ["agent-one", "agent-two", "down", "gone"]);
    assert_eq!(rig.get("/v1/agent/members?segment=_all").await, all);
    let value: serde_json::Value = serde_json::from_str(&all).unwrap();
    let status: Vec<_> = (0..4).map(|i| value[i]["Status"].as_u64().unwrap()).collect();
    assert_eq!(status, [1, 1, 4, 3]);
    assert_eq!(value[1]["Tags"]["role"], "node");
    assert_eq!(rig.get("/v1/agent/members?wan=1").await, "null");
    // A degraded member has the tag `degraded` only if the request has `?degraded`.
    assert_eq!(rig.get("/v1/agent/members?degraded").await, all);
    let id = NodeId::from_bytes([11; 16]);
    let mut degraded = view(41);
    let member = Member { is_degraded: true, ..degraded.by_id(id).unwrap().clone() };
    degraded.set_member(id, Some(member));
    rig.view.store(Arc::new(degraded));
    assert_eq!(rig.get("/v1/agent/members").await, all);
    let noted = rig.get("/v1/agent/members?degraded").await;
    let value: serde_json::Value = serde_json::from_str(&noted).unwrap();
    assert_eq!(value[1]["Tags"]["degraded"], "true");
    assert_eq!(noted.matches("degraded").count(), 1);
}

#[tokio::test]
async fn places_that_do_not_exist_are_refused() {
    let rig = rig();
    for (path, code) in [
        ("/v1/health/service/consul?ns=team", 400),
        ("/v1/health/service/consul?namespace=team", 400),
        ("/v1/health/service/consul?partition=team", 400),
        ("/v1/health/service/consul?peer=east", 400),
        ("/v1/health/service/consul?sg=all", 400),
        ("/v1/kv/x?ns=team", 400),
        ("/v1/catalog/nodes?partition=team", 400),
        ("/v1/health/service/consul?datacenter=dc2", 500),
        // The namespace and partition `default` are accepted, and node lists ignore `ns`.
        ("/v1/health/service/consul?ns=&partition&datacenter=dc1", 200),
        ("/v1/health/service/consul?ns=default&partition=Default", 200),
        ("/v1/catalog/nodes?ns=team", 200),
        ("/v1/agent/members?ns=team", 200),
        // These parameters are accepted, and have no effect on this request.
        ("/v1/health/service/consul?merge-central-config&cached&hash=x&near=_ip", 200),
    ] {
        let (got, text) = rig.code(Method::GET, path).await;
        assert_eq!(got, code, "{path}: {text}");
    }
    let cached = rig.ask(Method::GET, "/v1/catalog/service/consul?cached").await;
    assert_eq!(cached.header, Some(("x-cache", "HIT".to_owned())));
    for (name, value, code) in [
        ("X-Consul-Namespace", "team", 400),
        ("X-Consul-Partition", "team", 400),
        ("X-Consul-Namespace", "default", 200),
        ("X-Consul-Partition", "", 200),
    ] {
        let name = hyper::header::HeaderName::from_bytes(name.as_bytes()).unwrap();
        let headers = HeaderMap::from_iter([(name.clone(), value.parse().unwrap())]);
        let path = Uri::from_static("/v1/catalog/services");
        let reply = rig.api.answer(&Method::GET, &path, &headers, b"").await;
        assert_eq!(reply.status.as_u16(), code, "{name}: {value}");
    }
}

#[tokio::test]
async fn the_catalog_contains_members_that_have_not_left() {
    let rig = rig();
    let nodes = rig.get("/v1/catalog/nodes").await;
    assert_eq!(names(&nodes, "Node"), ["agent-one", "agent-two", "down"]);
    assert!(nodes.contains(TWO_NODE), "{nodes}");
    let some = rig.get("/v1/catalog/nodes?node-meta=rack:r1").await;
    assert_eq!(some, format!("[{TWO_NODE}]"));
    assert_eq!(rig.get("/v1/catalog/nodes?node-meta=rack:r1&node-meta=a:b").await, "[]");
    assert_eq!(rig.get("/v1/catalog/datacenters").await, r#"["dc1"]"#);
    let two = rig.get("/v1/catalog/node/AGENT-two").await;
    assert_eq!(two, format!(r#"{{"Node":{TWO_NODE},"Services":{{}}}}"#));
    let one = rig.get("/v1/catalog/node/agent-one").await;
    let service = concat!(
        r#""Services":{"consul":{"ID":"consul","Service":"consul","Tags":[],"Address":"","#,
        r#""Meta":{"non_voter":"false","raft_version":"3","serf_protocol_current":"2","#,
        r#""serf_protocol_max":"5","#,
        r#""serf_protocol_min":"1","version":"1.8.7"},"Port":8300,"Weights":{"Passing":1,"#,
        r#""Warning":1},"EnableTagOverride":false,"Proxy":{"MeshGateway":{},"Expose":{}},"#,
        r#""Connect":{},"CreateIndex":20,"ModifyIndex":20}}}"#,
    );
    assert!(one.ends_with(service), "{one}");
    for unknown in ["nobody", "gone"] {
        assert_eq!(rig.get(&format!("/v1/catalog/node/{unknown}")).await, "null");
        assert_eq!(rig.get(&format!("/v1/health/node/{unknown}")).await, "[]");
    }
}

#[tokio::test]
async fn servers_offer_the_service_consul() {
    let rig = rig();
    assert_eq!(rig.get("/v1/catalog/services").await, r#"{"consul":[]}"#);
    let json = |text: String| serde_json::from_str::<serde_json::Value>(&text).unwrap();
    let one = json(rig.get("/v1/catalog/node/agent-one").await);
    let node = &one["Node"];
    let service = &one["Services"]["consul"];
    let offers = json(rig.get("/v1/catalog/service/consul").await);
    let [offer] = &offers.as_array().unwrap()[..] else { panic!("{offers}") };
    for field in ["ID", "Node", "Address", "Datacenter", "TaggedAddresses"] {
        assert_eq!(offer[field], node[field], "{field}");
    }
    assert_eq!(offer["NodeMeta"], node["Meta"]);
    assert_eq!(offer["ServiceName"], service["Service"]);
    for field in [
        "ID",
        "Tags",
        "Address",
        "Weights",
        "Meta",
        "Port",
        "EnableTagOverride",
        "Proxy",
        "Connect",
    ] {
        assert_eq!(offer[format!("Service{field}")], service[field], "{field}");
    }
    let health = json(rig.get("/v1/health/service/consul?passing").await);
    assert_eq!((&health[0]["Node"], &health[0]["Service"]), (node, service));
    assert_eq!(health[0]["Checks"][0]["CheckID"], "serfHealth");
    for nobody in ["service/web", "service/consul?tag=a", "service/consul?node-meta=a:b"] {
        assert_eq!(rig.get(&format!("/v1/catalog/{nobody}")).await, "[]", "{nobody}");
        assert_eq!(rig.get(&format!("/v1/health/{nobody}")).await, "[]", "{nobody}");
    }
    assert_eq!(rig.get("/v1/health/checks/consul").await, "[]");
}

#[tokio::test]
async fn health_depends_on_the_status() {
    let rig = rig();
    assert_eq!(rig.get("/v1/health/node/Down").await, format!("[{FAILED_CHECK}]"));
    assert_eq!(rig.get("/v1/health/state/critical").await, format!("[{FAILED_CHECK}]"));
    let passing = rig.get("/v1/health/state/passing").await;
    assert_eq!(names(&passing, "Node"), ["agent-one", "agent-two"]);
    assert_eq!(names(&passing, "Output")[0], "Agent alive and reachable");
    assert_eq!(rig.get("/v1/health/state/warning").await, "[]");
    assert_eq!(names(&rig.get("/v1/health/state/any").await, "Node").len(), 3);
    let (code, text) = rig.code(Method::GET, "/v1/health/state/passed").await;
    assert!(code == 400 && text.contains("'passed'"), "{code} {text}");
}

#[tokio::test]
async fn status_and_self() {
    let rig = rig();
    assert_eq!(rig.get("/").await, "Consul Agent");
    assert_eq!(rig.get("/v1/status/leader").await, r#""127.0.0.10:8300""#);
    assert_eq!(rig.get("/v1/status/peers").await, r#"["127.0.0.10:8300"]"#);
    assert_eq!(
        rig.get("/v1/operator/bootstrap").await,
        concat!(
            r#"{"State":"final","Expect":1,"InContact":[],"Missing":0,"Awaited":[],"#,
            r#""ClusterID":"05050505-0505-4505-8505-050505050505","Voter":true,"Voters":[{"#,
            r#""ID":"0a0a0a0a-0a0a-0a0a-0a0a-0a0a0a0a0a0a","Node":"agent-one","#,
            r#""Address":"127.0.0.10:8300","Status":"alive"}]}"#
        )
    );
    let text = rig.get("/v1/agent/self").await;
    let config = concat!(
        r#"{"Config":{"Datacenter":"dc1","PrimaryDatacenter":"dc1","NodeName":"agent-one","#,
        r#""NodeID":"0a0a0a0a-0a0a-0a0a-0a0a-0a0a0a0a0a0a","Revision":"","Server":true,"#,
        r#""Version":"1.8.7+quorate.0.1.0","BuildDate":"1970-01-01T00:00:01Z"},"DebugConfig":{"#,
    );
    assert!(text.starts_with(config), "{text}");
    assert!(text.contains(&format!(r#""Member":{SERVER_JSON},"Stats":{{"#)), "{text}");
    let meta = r#""Meta":{"consul-network-segment":"","consul-version":"1.8.7","rack":"r0"}}"#;
    assert!(text.ends_with(meta), "{text}");
    let version = concat!(
        r#"{"SHA":"","BuildDate":"1970-01-01T00:00:01Z","HumanVersion":"1.8.7+quorate.0.1.0","#,
        r#""FIPS":""}"#,
    );
    assert_eq!(rig.get("/v1/agent/version").await, version);
    let value: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(value["Coord"]["Vec"].as_array().unwrap().len(), 8);
    assert_eq!(value["Stats"]["bootstrap"]["voters"], "127.0.0.10:8300");
    assert_eq!(value["Stats"]["consul"]["leader"], "true");
    assert_eq!(value["Stats"]["serf_lan"]["members"], "4");
    assert_eq!(value["Stats"]["agent"]["services"], "0");
    assert_eq!(value["Stats"]["serf_lan"]["failed"], "1");
    assert_eq!(value["Stats"]["raft"]["num_peers"], "0");
}

#[tokio::test]
async fn host_and_metrics() {
    let rig = rig();
    let host: serde_json::Value = serde_json::from_str(&rig.get("/v1/agent/host").await).unwrap();
    let keys: Vec<_> = host.as_object().unwrap().keys().cloned().collect();
    assert_eq!(keys, ["Memory", "CPU", "Host", "Disk", "CollectionTime", "Errors"]);
    let metrics: serde_json::Value =
        serde_json::from_str(&rig.get("/v1/agent/metrics").await).unwrap();
    let keys: Vec<_> = metrics.as_object().unwrap().keys().cloned().collect();
    assert_eq!(keys, ["Timestamp", "Gauges", "Points", "Counters", "Samples"]);
    let find = |list: &str, name: &str| {
        let list = metrics[list].as_array().unwrap();
        list.iter().find(|m| m["Name"] == name).unwrap_or_else(|| panic!("{name}")).clone()
    };
    assert_eq!(find("Gauges", "quorate.view_index")["Value"], 20);
    assert!(find("Gauges", "consul.runtime.alloc_bytes")["Value"].as_u64() > Some(1 << 20));
    assert_eq!(find("Gauges", "quorate.members")["Labels"]["status"], "alive");
    assert_eq!(find("Counters", "quorate.datagrams_in")["Count"], 0);
    assert_eq!(find("Counters", "quorate.http_requests")["Sum"], 1);
    let text = rig.get("/v1/agent/metrics?format=prometheus").await;
    for line in [
        "quorate_members{status=\"alive\"} 2",
        "quorate_members{status=\"failed\"} 1",
        "quorate_view_index 20",
        "# TYPE quorate_datagrams_in counter",
        "quorate_datagrams_in_total 0",
        "quorate_http_requests_total 2",
        "# EOF",
    ] {
        assert!(text.lines().any(|l| l == line), "{line} in\n{text}");
    }
    assert_eq!(rig.code(Method::GET, "/v1/agent/metrics?format=xml").await.0, 400);
}

#[tokio::test]
async fn commands_are_sent_to_the_driver() {
    let rig = rig();
    let put = |path: &'static str| rig.code(Method::PUT, path);
    let done = (200, String::new());
    assert_eq!(put("/v1/agent/join/127.0.0.11").await, done);
    assert_eq!(put("/v1/agent/join/127.0.0.11%3A9301").await, done);
    let (code, text) = put("/v1/agent/join/127.0.0.99").await;
    let line = "1 error occurred: * Failed to join 127.0.0.99: dial tcp 127.0.0.99:8301: \
                connect: connection refused";
    assert_eq!((code, text.as_str()), (500, line));
    let (code, text) = put("/v1/agent/join/127.0.0.300").await;
    assert!(code == 500 && text.starts_with("1 error occurred: * Failed to resolve 127.0.0.300: "));
    assert_eq!(put("/v1/agent/force-leave/DOWN?prune").await, done);
    assert_eq!(put("/v1/agent/force-leave/down").await, done);
    let unknown = (500, "agent: No node found with name 'x'".to_owned());
    assert_eq!(put("/v1/agent/force-leave/x").await, unknown);
    let itself = put("/v1/agent/force-leave/agent-one").await;
    assert_eq!(itself, (200, "'agent-one' is this agent; use 'leave' instead".to_owned()));
    let no_name = (500, "agent: No node found with name 'a b'".to_owned());
    assert_eq!(put("/v1/agent/force-leave/a%20b").await, no_name);
    let leave = rig.ask(Method::PUT, "/v1/agent/leave").await;
    assert!(leave.status == StatusCode::OK && leave.close && leave.body.is_empty());
    drop(rig.api);
    let seen = rig.driver.await.unwrap();
    assert_eq!(
        seen,
        [
            "join 127.0.0.11:8301",
            "join 127.0.0.11:9301",
            "join 127.0.0.99:8301",
            "force-leave down true",
            "force-leave down false",
            "force-leave x false",
            "force-leave agent-one false",
            "leave",
        ]
    );
}

#[test]
fn join_failures_are_one_line() {
    let addr = "[::1]:8301".parse().unwrap();
    let timed_out = RequestError::Join(JoinError::Stream(StreamError::TimedOut));
    let wrong = |label: &str| {
        let label = Label::new(label).unwrap();
        RequestError::Join(JoinError::WrongLabel { name: Name::new("x").unwrap(), label })
    };
    let failure = |e, is_wan| join_failure(addr, &e, is_wan);
    let both = [failure(timed_out, false), failure(wrong("y"), false)];
    assert_eq!(
        join_failures(&both),
        "2 errors occurred: * Failed to join ::1: dial tcp [::1]:8301: i/o timeout \
         * Failed to join ::1: Member 'x' part of wrong datacenter 'y'"
    );
    let ports = [failure(wrong("*"), false), failure(wrong("y"), true)];
    assert_eq!(
        ports,
        [
            "Failed to join ::1: port 8301 is for the servers of all datacenters: use -wan",
            "Failed to join ::1: Member 'x' part of wrong datacenter 'y' (port 8301 is for its \
             members; -wan needs the port serf_wan)",
        ]
    );
}

#[tokio::test]
async fn parameters_of_reads() {
    let rig = rig();
    let pretty = rig.get("/v1/catalog/datacenters?pretty").await;
    assert_eq!(pretty, "[\n    \"dc1\"\n]\n");
    let get = |path: &'static str| rig.code(Method::GET, path);
    assert_eq!(get("/v1/catalog/nodes?dc=DC1").await.0, 200);
    let far = (500, "No path to datacenter".to_owned());
    for path in ["/v1/catalog/nodes?dc=zz", "/v1/status/leader?dc=zz", "/v1/health/node/a?dc=zz"] {
        assert_eq!(get(path).await, far, "{path}");
    }
    assert_eq!(get("/v1/catalog/nodes?stale").await.0, 200);
    assert_eq!(get("/v1/catalog/nodes?near=agent-two").await.0, 200);
    for path in [
        "/v1/catalog/nodes?stale&consistent",
        "/v1/catalog/nodes?filter=Nope==a",
        "/v1/catalog/nodes?index=x",
        "/v1/catalog/nodes?wait=10",
        "/v1/catalog/nodes?index=1&wait=-1s",
        "/v1/catalog/nodes?a=%zz",
        "/v1/catalog/node/%ff",
    ] {
        let (code, text) = get(path).await;
        assert!(code == 400 && !text.is_empty(), "{path}: {code} {text}");
    }
    let meta = rig.ask(Method::GET, "/v1/catalog/nodes").await.meta.unwrap();
    assert_eq!((meta.index, meta.known_leader), (20, true));
    assert!(rig.ask(Method::GET, "/v1/agent/members").await.meta.is_none());
    assert!(rig.ask(Method::GET, "/v1/agent/members?index=0").await.meta.is_some());
}

#[tokio::test(start_paused = true)]
async fn near_is_ignored_if_the_node_does_not_answer() {
    let near = "/v1/catalog/nodes?near=agent-two";
    let (handle, mut parts) =
        AgentHandle::new(info(), view(20), quorate_agent::servers::access::AccessConfig::default());
    let (stop, stopped) = watch::channel(false);
    let api = Arc::new(Api::new(handle, HttpConfig::default(), stopped));
    let mut rig = Rig {
        api,
        view: parts.published.view,
        changes: parts.published.changes,
        stop,
        driver: tokio::spawn(async { vec![] }),
    };
    let order = |json: String| names(&json, "Node");
    assert_eq!(order(rig.get(near).await), ["agent-one", "agent-two", "down"]);
    assert_eq!(rig.code(Method::GET, "/v1/coordinate/nodes").await.0, 500);
    let asked = std::iter::from_fn(|| parts.requests.try_recv().ok()).count();
    assert_eq!(asked, 2);

    // The fake gossip node answers only one request for coordinates, so later HTTP requests must be
    // served from the cache.
    let here = Coordinate::ORIGIN;
    let others = [(NodeId::from_bytes([11; 16]), here)];
    let known = Coordinates::new(info().id, here, others);
    rig.driver = tokio::spawn(async move {
        let Some(Request::Coordinates { reply }) = parts.requests.recv().await else { panic!() };
        reply.send(known).unwrap();
        std::future::pending().await
    });
    for _ in 0..4 {
        assert_eq!(order(rig.get(near).await), ["agent-two", "agent-one", "down"]);
        assert_eq!(names(&rig.get("/v1/coordinate/nodes").await, "Node").len(), 2);
        tokio::time::sleep(Duration::from_millis(400)).await;
    }
}

#[tokio::test]
async fn events_are_sent_with_their_filters() {
    let rig = rig();
    let uri: Uri = "/v1/event/fire/deploy?node=web-.*&service=api&tag=v1".parse().unwrap();
    let reply = rig.api.answer(&Method::PUT, &uri, &HeaderMap::new(), b"now").await;
    assert_eq!(
        reply.body,
        concat!(
            r#"{"ID":"09090909-0909-0909-0909-090909090909","Name":"deploy","Payload":"bm93","#,
            r#""NodeFilter":"web-.*","ServiceFilter":"api","TagFilter":"v1","Version":1,"LTime":0}"#
        )
    );
    let none = rig.code(Method::PUT, "/v1/event/fire/x").await;
    assert!(none.0 == 200 && none.1.contains(r#""Payload":null,"NodeFilter":"","#), "{none:?}");
    let large = rig.api.answer(&Method::PUT, &uri, &HeaderMap::new(), &[0; 500]).await;
    let told = "event too large: name, payload and filters take 600 bytes, the limit is 512; \
                shorten the payload";
    assert_eq!((large.status.as_u16(), &large.body[..]), (413, told.as_bytes()));
    for (path, told) in [
        ("/v1/event/fire/", "Missing name at the end of the path"),
        ("/v1/event/fire/x?node=%28a", "Invalid node filter '(a': unclosed group (at character 1)"),
        ("/v1/event/fire/x?tag=v1", "Cannot provide tag filter without service filter"),
    ] {
        assert_eq!(rig.code(Method::PUT, path).await, (400, told.to_owned()), "{path}");
    }
    let list = rig.ask(Method::GET, "/v1/event/list").await;
    assert_eq!((&list.body[..], list.meta.unwrap().index), (&b"[]"[..], 1));
}

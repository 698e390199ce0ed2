//! Makes the picture of the web interface in README.md. `scripts/screenshot` runs it.

use std::{env, net::TcpListener, path::PathBuf, process::Command, thread, time::Duration};

use serde_json::json;

use crate::support::{Agent, Browser, http, lab};

/// Name and last byte of the address of each node. The first three are servers.
const NODES: [(&str, u8); 7] = [
    ("core-1", 11),
    ("core-2", 12),
    ("core-3", 13),
    ("web-1", 21),
    ("web-2", 22),
    ("web-3", 23),
    ("db-1", 31),
];
/// The service instances in the picture: index into `NODES`, service name, port and tags.
const INSTANCES: [(usize, &str, u16, &[&str]); 11] = [
    (3, "payments", 9000, &[]),
    (4, "payments", 9000, &[]),
    (5, "payments", 9000, &[]),
    (3, "shop", 8080, &["v2"]),
    (4, "shop", 8080, &["v2"]),
    (5, "shop", 8080, &["v3"]),
    (3, "search", 9200, &[]),
    (4, "search", 9200, &[]),
    (6, "postgres", 5432, &["primary"]),
    (6, "redis", 6379, &[]),
    (5, "mail", 25, &[]),
];

fn send(agent: &Agent, path: &str, body: &serde_json::Value) {
    let body = body.to_string();
    let reply = http::request_with(agent.http(), "PUT", path, body.as_bytes()).expect("a reply");
    assert_eq!(reply.status, 200, "{path}: {}", reply.body);
}

#[test]
#[ignore = "needs Chromium and namespaces"]
fn of_a_small_cluster() {
    let Some(lab) = lab!(private) else { return };
    let route = ["route", "add", "local", "10.0.0.0/24", "dev", "lo"];
    assert!(Command::new("ip").args(route).status().expect("ip starts").success());
    let mut browser = Browser::start();
    let start = |(i, (name, ip)): (usize, &(&str, u8))| {
        let agent = lab.agent(name, &format!("10.0.0.{ip}")).arg("-retry-join=10.0.0.11");
        let is_server = i < 3;
        let agent = if is_server { agent.arg("-server").arg("-bootstrap-expect=3") } else { agent };
        agent.arg("-ui").spawn()
    };
    let mut agents: Vec<Agent> = NODES.iter().enumerate().map(start).collect();
    agents.iter_mut().for_each(Agent::ready);
    for (node, service, port, tags) in INSTANCES {
        // The page reports a service as a problem unless it accepts connections.
        let listener = TcpListener::bind(format!("10.0.0.{}:{port}", NODES[node].1)).unwrap();
        thread::spawn(move || listener.incoming().for_each(drop));
        let name = if service == "shop" { "HTTP" } else { "TCP" };
        let check = json!({"CheckID": service, "Name": name, "TTL": "1h", "Status": "passing"});
        let service = json!({"Name": service, "Port": port, "Tags": tags, "Check": check});
        send(&agents[node], "/v1/agent/service/register", &service);
    }
    browser.size(1200, 780);
    browser.open(&format!("http://{}/ui/", agents[0].http()));
    browser.shows(&["7 alive", "leader", "7 healthy"]);
    // Spread some incidents over time, so that the timeline in the picture is not empty. That is
    // worth the time only if the picture is kept.
    let kept = env::var_os("QUORATE_SCREENSHOT").map(PathBuf::from);
    let wait = |seconds| {
        if kept.is_some() {
            thread::sleep(Duration::from_secs(seconds));
        }
    };
    let fail = |node: usize, check: &str, why: &str| {
        let path = format!("/v1/agent/check/update/{check}");
        send(&agents[node], &path, &json!({"Status": "critical", "Output": why}));
    };
    wait(12);
    fail(5, "shop", "503 Service Unavailable");
    wait(12);
    let event =
        http::request_with(agents[3].http(), "PUT", "/v1/event/fire/deploy", b"payments v41");
    assert_eq!(event.expect("a reply").status, 200);
    wait(5);
    fail(3, "payments", "503 Service Unavailable");
    wait(3);
    fail(4, "payments", "connection refused");
    fail(5, "payments", "503 Service Unavailable");
    let reason = "/v1/agent/service/maintenance/redis?enable=true&reason=new+disk";
    send(&agents[6], reason, &json!(null));
    browser.shows(&["503 Service Unavailable", "new disk"]);
    wait(15);
    let file = kept.unwrap_or_else(|| lab.path("ui.png"));
    browser.picture(&file);
}

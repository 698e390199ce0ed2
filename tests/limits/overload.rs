//! Rate limits, and DNS clients whose replies cannot be delivered.

use std::{
    net::{SocketAddr, UdpSocket},
    process::Command,
    thread,
    time::Duration,
};

use hickory_proto::rr::RecordType;
use serde_json::json;

use super::{KIB, SOON, accepted, put};
use crate::support::{dns, eventually, lab};

#[test]
fn request_limits_take_effect_at_the_start_and_at_a_reload() {
    let Some(lab) = lab!() else { return };
    let configure =
        |limits: &str| lab.write("a.hcl", &format!("limits {{ request_limits {{ {limits} }} }}"));
    // This rate allows a burst of one write.
    let file = configure(r#"mode = "enforcing", write_rate = 0.0001, read_rate = -1"#);
    let spec = lab.agent("one", "127.0.0.10").server();
    let agent = spec.arg(format!("-config-file={}", file.display())).start();
    eventually("reads work", SOON, || agent.get("/v1/kv/b").status == 404);
    agent.put("/v1/kv/a");
    let reply = agent.put("/v1/kv/b");
    assert!(reply.status == 429 && reply.body.contains("request_limits"), "{}", reply.body);
    assert_eq!(agent.get("/v1/kv/b").status, 404);
    agent.line("rate limit exceeded", SOON);

    let reload = |mode: &str| {
        configure(&format!(r#"mode = "{mode}", write_rate = 0, read_rate = 0"#));
        assert_eq!(agent.put("/v1/agent/reload").status, 200);
    };
    reload("permissive");
    let session = accepted(&agent, "a session", &put("session/create", &json!({}))).json();
    let node = json!({"Node": "external", "Address": "127.0.0.11"});
    let change = |verb: &str| put("txn", &json!([{"Node": {"Verb": verb, "Node": node}}]));
    accepted(&agent, "a node", &change("set"));
    let snapshot = file.with_extension("snap").display().to_string();
    assert_eq!(agent.run(&["snapshot", "save", &snapshot]).code, Some(0));
    accepted(&agent, "its removal", &change("delete"));
    reload("enforcing");
    for path in ["/v1/kv/a", "/v1/kv/a?stale"] {
        assert_eq!(agent.get(path).status, 429, "{path}");
    }
    assert_eq!(agent.get("/v1/operator/raft/configuration").status, 200);
    let renew = format!("session/renew/{}", session["ID"].as_str().unwrap());
    accepted(&agent, "a renewal", &put(&renew, &json!({})));
    assert_eq!(agent.run(&["snapshot", "restore", &snapshot]).code, Some(0));
    assert!(agent.get("/v1/catalog/nodes").body.contains("127.0.0.11"));
    reload("disabled");
    assert_eq!(agent.put("/v1/kv/b").status, 200);
}

/// The bytes in the fullest send buffer of any UDP socket.
fn most_unsent_bytes() -> usize {
    let table = std::fs::read_to_string("/proc/net/udp").unwrap();
    let queues = table.lines().skip(1).map(|line| line.split_whitespace().nth(4).unwrap());
    queues.map(|queue| usize::from_str_radix(&queue[..8], 16).unwrap()).max().unwrap()
}

#[test]
#[ignore = "needs namespaces"]
fn dns_replies_to_unreachable_neighbors_do_not_fill_the_send_buffer() {
    let Some(lab) = lab!(private) else { return };
    // The clients have local addresses, but their replies are routed to a link without ARP.
    for line in [
        "link add here up type veth peer name there",
        "link set there arp off up",
        "address add 10.9.0.1/32 dev lo",
        "address add 10.9.1.1/24 dev lo",
        "route add default dev here table 9",
        "rule add priority 1 from 10.9.0.1 to 10.9.1.0/24 table 9",
        "rule add priority 2 table local",
        "rule delete priority 0",
    ] {
        assert!(Command::new("ip").args(line.split(' ')).status().unwrap().success(), "{line}");
    }
    let _agent = lab.agent("one", "127.0.0.10").server().arg("-client=127.0.0.10 10.9.0.1").start();
    let to = SocketAddr::from(([10, 9, 0, 1], 8600));
    let query = dns::question("one.node.consul.", RecordType::A, None);
    let neighbors = Vec::from_iter((1..=20).map(|n| UdpSocket::bind(format!("10.9.1.{n}:0"))));
    let mut most = 0;
    for _ in 0..100 {
        for neighbor in &neighbors {
            neighbor.as_ref().unwrap().send_to(&query.to_vec().unwrap(), to).unwrap();
        }
        dns::udp(to, &query).unwrap();
        most = most.max(most_unsent_bytes());
        thread::sleep(Duration::from_millis(2));
    }
    assert!((1..300 * KIB).contains(&most), "{most} bytes are unsent");
}

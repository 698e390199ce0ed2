//! Tests of scraping the metrics of all agents through one agent. `scripts/try-manual` does the
//! same with a real Prometheus.

use std::{fs, os::unix::fs::PermissionsExt as _, time::Duration};

use serde_json::{Value, json};

use crate::{
    acl::tokens::ask,
    enrollment::joining::Host,
    support::{Agent, eventually, lab},
};

pub(super) const SOON: Duration = Duration::from_secs(60);
const AGENTS: &str = "/v1/prometheus/agents";
pub(super) const METRICS: &str = "-templated-policy=builtin/metrics";

/// The secret and the accessor of a new token.
pub(super) fn create(server: &Host<'_>, flags: &str) -> [String; 2] {
    let made = server.ok(&format!("acl token create -format=json {flags}"));
    let made: Value = serde_json::from_str(&made).unwrap();
    ["SecretID", "AccessorID"].map(|field| made[field].as_str().unwrap().to_owned())
}

pub(super) fn scrape(at: &Agent, token: &str, node: &str) -> (u16, String) {
    ask(at, token, "GET", &format!("/v1/prometheus/metrics?node={node}"), "")
}

#[test]
fn one_agent_lists_and_scrapes_all_others_also_without_a_server() {
    let Some(lab) = lab!() else { return };
    let [s1, c1, c2] = [("s1", 11), ("c1", 12), ("c2", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let mut server = s1.set_up("init -datacenter=east");
    let join = s1.invite("-uses=2");
    let client = c1.set_up(&join);
    let other = c2.set_up(&join);
    let [token, _] = create(&s1, METRICS);
    let has = |node: &str, line: &str| {
        let (status, text) = scrape(&client, &token, node);
        status == 200 && text.lines().any(|found| found == line)
    };
    eventually("the server's metrics", SOON, || has("s1", "consul_server_isLeader 1"));
    eventually("a client's metrics", SOON, || has("c2", "quorate_store_has_leader 1"));
    assert!(has("c1", "# EOF") && !has("c1", "consul_server_isLeader 1"));
    assert_eq!(scrape(&client, &token, "nobody").0, 404);
    let targets = || {
        let (status, body) = ask(&client, &token, "GET", AGENTS, "");
        assert_eq!(status, 200, "{body}");
        serde_json::from_str::<Vec<Value>>(&body).unwrap()
    };
    let labels = json!({
        "__metrics_path__": "/v1/prometheus/metrics", "__param_node": "s1",
        "instance": "s1", "datacenter": "east", "role": "server",
    });
    let first = json!({ "targets": ["127.0.0.12:8500"], "labels": labels });
    assert!(targets().len() == 3 && targets().contains(&first), "{:?}", targets());

    // Wait for a later write to reach both clients, which shows that they have the token too.
    s1.ok("intention create web db");
    for agent in [&client, &other] {
        let path = "/v1/connect/intentions";
        let reader = fs::read_to_string(c1.file("cluster/host-token")).unwrap();
        eventually(path, SOON, || ask(agent, reader.trim(), "GET", path, "").1.contains("web"));
    }
    server.kill();
    c1.sees("s1", "failed");
    assert_eq!(scrape(&client, &token, "s1").0, 502);
    eventually("the outage shows", SOON, || has("c2", "quorate_store_has_leader 0"));
    c2.ok("leave");
    eventually("only a failed member stays", SOON, || targets().len() == 2);
    assert!(targets().contains(&first));
}

#[test]
fn only_a_token_that_can_do_nothing_else_scrapes() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let server = s1.set_up("init");
    let mode = |name| fs::metadata(s1.file(name)).unwrap().permissions().mode();
    assert!(mode("cluster/ca.pem") & 0o040 != 0 && mode("cluster/management-token") & 0o077 == 0);
    let statuses = |agent: &Agent, token: &str| {
        [ask(agent, token, "GET", AGENTS, "").0, scrape(agent, token, &agent.name).0]
    };
    let [token, accessor] = create(&s1, METRICS);
    assert_eq!(statuses(&server, &token), [200, 200]);
    for more in ["-policy-name=global-management", "-service-identity=web"] {
        let [token, _] = create(&s1, &format!("{METRICS} {more}"));
        assert_eq!(statuses(&server, &token), [403, 403], "{more}");
    }
    s1.ok(&format!("acl token update -accessor-id=anonymous {METRICS}"));
    s1.ok(&format!("acl set-agent-token default {token}"));
    for nobody in ["", "anonymous"] {
        assert_eq!(statuses(&server, nobody), [403, 403], "{nobody:?}");
    }
    s1.ok(&format!("acl token delete -accessor-id={accessor}"));
    assert_eq!(statuses(&server, &token), [403, 403]);

    let open = lab.agent("open", "127.0.0.12").server().start();
    assert_eq!(statuses(&open, "any"), [403, 403], "without ACLs");
}

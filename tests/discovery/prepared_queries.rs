//! Tests of prepared queries. The comparison of their results with Consul's is not here, but in
//! `tests/consul/queries.txt`.

use std::{thread, time::Duration};

use hickory_proto::rr::RecordType;

use crate::support::{Agent, eventually, http, lab};

const SOON: Duration = Duration::from_secs(60);

/// Sends a request, and returns status and body. After an I/O error, the status is 0.
fn ask(agent: &Agent, method: &str, path: &str, body: &str) -> (u16, String) {
    let reply = http::request_with(agent.http(), method, path, body.as_bytes());
    reply.map_or_else(|e| (0, e.to_string()), |r| (r.status, r.body))
}

#[test]
fn queries_work_without_servers() {
    let Some(lab) = lab!() else { return };
    let mut server = lab.agent("one", "127.0.0.1").server().start();
    let client = lab.agent("two", "127.0.0.2").arg("-retry-join=127.0.0.1").start();
    for (name, tag) in [("web-1", "blue"), ("web-2", "green"), ("web-3", "blue")] {
        let service = format!(
            r#"{{"ID": "{name}", "Name": "web", "Tags": ["{tag}"], "Address": "10.9.9.{}"}}"#,
            &name[4..]
        );
        assert_eq!(ask(&client, "PUT", "/v1/agent/service/register", &service).0, 200);
    }
    let query = r#"{"Name": "blue", "Service": {"Service": "web", "Tags": ["blue"]}}"#;
    eventually("the leader stores it", SOON, || ask(&client, "POST", "/v1/query", query).0 == 200);
    let addresses = || {
        let mut all = client.dig("blue.query.consul", RecordType::A).answers();
        all.sort();
        all
    };
    let want = ["1", "3"].map(|n| format!("blue.query.consul. 0 IN A 10.9.9.{n}"));
    assert_eq!(addresses(), want, "the agent that was told knows it at once");
    let found = || {
        let (code, body) = ask(&client, "GET", "/v1/query/blue/execute?limit=1", "");
        (code, body.matches(r#""Service":{"ID":"web-"#).count())
    };
    assert_eq!(found(), (200, 1), "there is a limit");

    let session = ask(&client, "PUT", "/v1/session/create", "{}").1;
    let id = session.split('"').nth(3).unwrap();
    let query =
        format!(r#"{{"Name": "short", "Session": "{id}", "Service": {{"Service": "web"}}}}"#);
    let list = format!("/v1/query?index={}&wait=10m", client.get("/v1/query").index());
    thread::scope(|scope| {
        let waiting = scope.spawn(|| ask(&client, "GET", &list, ""));
        assert_eq!(ask(&client, "POST", "/v1/query", &query).0, 200);
        assert_eq!(waiting.join().unwrap().0, 200, "a change ends a blocking query");
    });
    let short = "/v1/query/short/execute";
    assert_eq!(ask(&client, "GET", short, "").0, 200);
    assert_eq!(ask(&client, "PUT", &format!("/v1/session/destroy/{id}"), "").0, 200);
    eventually("it ends with its session", SOON, || ask(&client, "GET", short, "").0 == 404);

    server.kill();
    eventually("the client has noticed it", SOON, || {
        client.members().contains(&("one".to_owned(), "failed".to_owned()))
    });
    assert_eq!((addresses(), found()), (want.to_vec(), (200, 1)));
    assert_eq!(ask(&client, "GET", "/v1/query/other/execute", "").0, 404);
}

#[test]
fn nobody_gets_the_rights_of_a_token_by_naming_it() {
    let Some(lab) = lab!() else { return };
    let token = "aaaaaaaa-1111-4222-8333-444444444444";
    let acl = format!(
        r#"-hcl=acl {{ enabled = true default_policy = "deny"
        tokens {{ initial_management = "{token}" }} }}"#
    );
    let agent = lab.agent("one", "127.0.0.1").server().arg(acl).start();
    let with_token = |path: &str| format!("{path}?token={token}");
    eventually("the token exists", SOON, || {
        ask(&agent, "GET", &with_token("/v1/acl/token/self"), "").0 == 200
    });
    let own = ask(&agent, "GET", &with_token("/v1/acl/token/self"), "").1;
    let own: serde_json::Value = serde_json::from_str(&own).unwrap();
    let accessor = own["AccessorID"].as_str().unwrap();
    let execute = |path: &str, used: &str| {
        let body = format!(r#"{{"Token": "{used}", "Service": {{"Service": "consul"}}}}"#);
        let (code, body) = ask(&agent, "POST", path, &body);
        (code, body.contains(r#""Node":"one""#))
    };
    let path = "/v1/query/execute";
    assert_eq!(execute(&with_token(path), ""), (200, true));
    assert_eq!([accessor, token, ""].map(|used| execute(path, used)), [(200, false); 3]);
}

#[test]
fn external_nodes_are_sorted_by_distance() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("one", "127.0.0.1").server().start();
    for n in 1..=2 {
        let node = format!(r#""Node": "e{n}""#);
        let web =
            format!(r#"{{{node}, "Address": "10.0.0.{n}", "Service": {{"Service": "web"}}}}"#);
        eventually("it is registered", SOON, || {
            ask(&agent, "PUT", "/v1/catalog/register", &web).0 == 200
        });
        let place = format!(r#"{{{node}, "Coord": {{"Vec": [{n}, 0, 0, 0, 0, 0, 0, 0]}}}}"#);
        assert_eq!(ask(&agent, "PUT", "/v1/coordinate/update", &place).0, 200);
    }
    for near in ["e1", "e2"] {
        let query = format!(r#"{{"Service": {{"Service": "web", "Near": "{near}"}}}}"#);
        eventually("the nearest instance is the first", SOON, || {
            let found = ask(&agent, "POST", "/v1/query/execute", &query).1;
            let found: serde_json::Value = serde_json::from_str(&found).unwrap_or_default();
            let listed = agent.get(&format!("/v1/catalog/service/web?near={near}")).json();
            found["Nodes"][0]["Node"]["Node"] == near && listed[0]["Node"] == near
        });
    }
}

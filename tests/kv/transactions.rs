//! Transactions, as Vault and consul-esm send them.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use crate::support::{Agent, Lab, Spec, eventually, http, lab, until};

const SOON: Duration = Duration::from_secs(30);

fn put(agent: &Agent, path: &str, body: &Value) -> (u16, Value) {
    let body = body.to_string();
    let reply = http::request_with(agent.http(), "PUT", path, body.as_bytes()).expect("an answer");
    let text = |_| Value::from(reply.body.clone());
    (reply.status, serde_json::from_str(&reply.body).unwrap_or_else(text))
}

/// Builds one KV operation of a transaction, in the JSON form that Consul's Go client sends.
fn key(verb: &str, key: &str, value: &str, session: &str) -> Value {
    let value = (!value.is_empty()).then(|| STANDARD.encode(value));
    let kv = json!({
        "Verb": verb, "Key": key, "Value": value, "Flags": 0, "Index": 0, "Session": session
    });
    json!({ "KV": kv, "Node": null, "Service": null, "Check": null })
}

/// The keys and values in the results of a transaction.
fn values(answer: &Value) -> Vec<(String, Option<String>)> {
    let all = answer["Results"].as_array().unwrap_or_else(|| panic!("{answer}"));
    let text = |value: &Value| {
        let bytes = STANDARD.decode(value.as_str()?).expect("base64");
        Some(String::from_utf8(bytes).expect("a text"))
    };
    let one = |r: &Value| (r["KV"]["Key"].as_str().unwrap().into(), text(&r["KV"]["Value"]));
    all.iter().map(one).collect()
}

fn places(answer: &Value) -> Vec<u64> {
    let errors = answer["Errors"].as_array().unwrap_or_else(|| panic!("{answer}"));
    errors.iter().map(|e| e["OpIndex"].as_u64().unwrap()).collect()
}

#[test]
fn vault_stores_its_data() {
    let Some(lab) = lab!() else { return };
    let a = lab.agent("one", "127.0.0.10").server().start();
    // At its start, Vault finds out whether it can use large transactions.
    let missing = key("get-or-empty", "vault/F35C28E1-7035-40BB-B865-6BED9E3A1B28", "", "");
    let all = Value::from(vec![missing.clone(); 128]);
    let answer = until("there is a leader", SOON, || match put(&a, "/v1/txn", &all) {
        (200, answer) => Ok(answer),
        other => Err(format!("{other:?}")),
    });
    let found = values(&answer.0);
    assert_eq!((found.len(), &found[127].1), (128, &None));
    assert_eq!(put(&a, "/v1/txn", &Value::from(vec![missing; 129])).0, 413);
    let first = json!([key("set", "vault/core/seal-config", "{}", "")]);
    assert_eq!(put(&a, "/v1/txn", &first).0, 200);

    // Vault's active node holds a lock, and each of its transactions checks that it still does.
    let session = json!({ "Name": "Vault Lock", "TTL": "15s" });
    let session = put(&a, "/v1/session/create", &session).1["ID"].as_str().unwrap().to_owned();
    let lock = format!("/v1/kv/vault/core/lock?acquire={session}&flags=3304740253564472344");
    assert_eq!(put(&a, &lock, &json!("one")), (200, true.into()));
    let check = || key("check-session", "vault/core/lock", "", &session);
    let names: Vec<String> = (0..63).map(|n| format!("vault/logical/{n}")).collect();
    for round in ["first", "second"] {
        let old = names.iter().map(|name| key("get-or-empty", name, "", ""));
        let new = names.iter().map(|name| key("set", name, round, ""));
        let all: Vec<Value> = [check()].into_iter().chain(old).chain(new).collect();
        let (status, answer) = put(&a, "/v1/txn", &all.into());
        assert_eq!(status, 200, "{answer}");
        let found = values(&answer);
        assert_eq!(found.len(), 127);
        let before = (round == "second").then(|| "first".to_owned());
        assert_eq!(found[63], (names[62].clone(), before));
    }
    let mixed = json!([
        check(),
        key("delete", &names[0], "", ""),
        key("get-or-empty", &names[0], "", ""),
        key("set", &names[0], "again", ""),
        key("get-or-empty", &names[0], "", ""),
    ]);
    let found: Vec<_> = values(&put(&a, "/v1/txn", &mixed).1).into_iter().map(|v| v.1).collect();
    assert_eq!(found, [None, None, None, Some("again".into())]);
    let listed = a.get("/v1/kv/vault/?keys&separator=/").json();
    assert_eq!(listed, json!(["vault/core/", "vault/logical/"]));

    // Once its session is gone, Vault's transactions fail at their first operation, which checks
    // the lock.
    assert_eq!(put(&a, &format!("/v1/session/destroy/{session}"), &Value::Null).0, 200);
    let late = json!([
        check(),
        key("get-or-empty", "vault/none", "", ""),
        key("set", &names[1], "late", "")
    ]);
    let (status, answer) = put(&a, "/v1/txn", &late);
    assert_eq!((status, places(&answer)), (409, vec![0]), "{answer}");
    assert_eq!(a.get(&format!("/v1/kv/{}?raw", names[1])).body, "second");
    let large = json!([key("set", "vault/large", &"x".repeat(600_000), "")]);
    let (status, answer) = put(&a, "/v1/txn", &large);
    assert_eq!((status, answer.to_string().contains("is too large")), (413, true), "{answer}");
}

#[test]
fn consul_esm_updates_checks() {
    let Some(lab) = lab!() else { return };
    let a = lab.agent("one", "127.0.0.10").start();
    let check = |id: &str| json!({ "CheckID": id, "Name": id, "Status": "passing" });
    let node = json!({
        "Node": "printer", "Address": "10.1.1.1", "NodeMeta": { "external-node": "true" },
        "Checks": [check("http"), check("ping")],
    });
    assert_eq!(put(&a, "/v1/catalog/register", &node), (200, true.into()));
    let checks = || a.get("/v1/health/node/printer").json();
    let update = |check: &Value, status: &str| {
        let mut check = check.clone();
        check["Status"] = status.into();
        let op = json!({ "Verb": "cas", "Check": check });
        json!({ "KV": null, "Node": null, "Service": null, "Check": op })
    };
    let old = checks();
    let both = json!([update(&old[0], "critical"), update(&old[1], "warning")]);
    let (status, answer) = put(&a, "/v1/txn", &both);
    assert_eq!(status, 200, "{answer}");
    let [written, read] = [&answer["Results"][1]["Check"], &checks()[1]];
    let same = |name| written[name] == read[name];
    assert!(["CheckID", "Status", "ModifyIndex"].into_iter().all(same), "{written} {read}");
    let states = || [0, 1].map(|n| checks()[n]["Status"].as_str().unwrap().to_owned());
    assert_eq!(states(), ["critical", "warning"]);

    // One check was modified after it was read, so its stale index fails the whole transaction.
    let both = json!([update(&checks()[0], "passing"), update(&old[1], "passing")]);
    let (status, answer) = put(&a, "/v1/txn", &both);
    assert_eq!((status, places(&answer)), (409, vec![1]), "{answer}");
    assert_eq!(states(), ["critical", "warning"]);

    // One transaction can create a node with a service and a check. Deleting the node in another
    // transaction also deletes its service.
    let all = json!([
        { "Node": { "Verb": "set", "Node": { "Node": "new", "Address": "10.1.1.2" } } },
        { "Service": { "Verb": "set", "Node": "new", "Service": { "ID": "a", "Service": "db" } } },
        { "Check": { "Verb": "set", "Check": {
            "Node": "new", "CheckID": "c", "Status": "passing", "ServiceID": "a" } } },
        { "Service": { "Verb": "get", "Node": "new", "Service": { "ID": "a" } } },
    ]);
    let (status, answer) = put(&a, "/v1/txn", &all);
    assert_eq!(status, 200, "{answer}");
    assert_eq!(answer["Results"][1], answer["Results"][3]);
    assert_eq!(a.get("/v1/health/service/db?passing").json()[0]["Node"]["Node"], "new");
    let gone = json!([
        { "Node": { "Verb": "delete", "Node": { "Node": "new" } } },
        { "Service": { "Verb": "get", "Node": "new", "Service": { "ID": "a" } } },
    ]);
    let (status, answer) = put(&a, "/v1/txn", &gone);
    assert_eq!((status, places(&answer)), (409, vec![1]), "{answer}");
    assert_eq!(put(&a, "/v1/txn", &json!([gone[0]])).0, 200);
    assert_eq!(a.get("/v1/catalog/service/db").body, "[]");

    // A transaction can add a service and a check to a node that has an agent. As with Consul's
    // anti-entropy, the agent removes them only later.
    let own = json!([
        { "Service": { "Verb": "set", "Node": "one", "Service": { "ID": "b", "Service": "db" } } },
        { "Check": { "Verb": "set", "Check": {
            "Node": "one", "CheckID": "c", "Status": "passing", "ServiceID": "b" } } },
        { "Service": { "Verb": "get", "Node": "one", "Service": { "ID": "b" } } },
    ]);
    let (status, answer) = put(&a, "/v1/txn", &own);
    assert_eq!(status, 200, "{answer}");
    assert_eq!(answer["Results"][2]["Service"]["Service"], "db");
}

/// A server and a client that knows its leader.
fn server_and_client(lab: &Lab) -> ([Spec; 2], [Agent; 2]) {
    let client = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10");
    let specs = [lab.agent("one", "127.0.0.10").server(), client.arg("-retry-interval=200ms")];
    let agents = [specs[0].start(), specs[1].start()];
    eventually("there is a leader", SOON, || put(&agents[1], "/v1/kv/up", &json!(1)).0 == 200);
    (specs, agents)
}

fn register(agent: &Agent, node: &str, id: &str) -> u16 {
    let body =
        json!({ "ID": id, "Node": node, "Address": "192.0.2.1", "Service": { "Service": "db" } });
    put(agent, "/v1/catalog/register", &body).0
}

/// The nodes with the service `db`.
fn nodes(agent: &Agent) -> Vec<String> {
    let all: Value =
        serde_json::from_str(&agent.get("/v1/catalog/service/db").body).unwrap_or_default();
    let names = all.as_array().into_iter().flatten().filter_map(|one| one["Node"].as_str());
    let mut names: Vec<String> = names.map(str::to_owned).collect();
    names.sort();
    names
}

#[test]
fn an_external_node_is_as_safe_as_a_key() {
    let Some(lab) = lab!() else { return };
    let (specs, mut agents) = server_and_client(&lab);
    assert_eq!([register(&agents[0], "old", ""), register(&agents[1], "kept", "")], [200; 2]);
    assert_eq!(put(&agents[1], "/v1/catalog/deregister", &json!({ "Node": "old" })).0, 200);
    assert_eq!(nodes(&agents[1]), ["kept"]);
    agents.iter_mut().for_each(Agent::kill);
    for spec in &specs {
        let _ = std::fs::remove_file(spec.data().join("catalog"));
    }
    let [mut server, client] = [specs[0].start(), specs[1].start()];
    eventually("the node is back", SOON, || nodes(&client) == ["kept"]);
    server.kill();
    assert_eq!((register(&client, "new", ""), nodes(&client)), (500, vec!["kept".into()]));
}

#[test]
fn a_node_id_moves_to_a_new_name() {
    const ID: &str = "40e4a748-0000-4000-8000-00000000000a";
    let Some(lab) = lab!() else { return };
    let (_specs, [server, client]) = server_and_client(&lab);
    let alone = lab.agent("three", "127.0.0.12").start();
    for (first, second) in [(&server, &client), (&alone, &alone)] {
        assert_eq!([register(first, "old", ID), register(second, "new", ID)], [200; 2]);
        assert_eq!(nodes(second), ["new"]);
        eventually("the old name is gone", SOON, || nodes(first) == ["new"]);
    }
    let get = json!([{ "Node": { "Verb": "get", "Node": { "ID": ID } } }]);
    assert_eq!(put(&client, "/v1/txn", &get).1["Results"][0]["Node"]["Node"], "new");
    // Another node ID cannot take the name of a healthy node.
    let check = json!({ "CheckID": "serfHealth", "Status": "passing" });
    let body = json!({ "Node": "new", "SkipNodeUpdate": true, "Check": check });
    assert_eq!(put(&client, "/v1/catalog/register", &body).0, 200);
    assert_eq!(register(&client, "new", &ID.replace('a', "b")), 400);
    assert_eq!(register(&client, "new", ID), 200);
    // An external node cannot take the node ID of an agent.
    let own: Value = serde_json::from_str(&client.get("/v1/catalog/node/one").body).unwrap();
    assert_eq!(register(&client, "other", own["Node"]["ID"].as_str().unwrap()), 400);
}

#[test]
fn records_are_refused_where_consul_refuses_them_or_readers_would_stop() {
    let Some(lab) = lab!() else { return };
    let (_specs, [_server, client]) = server_and_client(&lab);
    let nested = |levels| (0..levels).fold(json!(1), |inner, _| json!([inner]));
    let proxy = |levels| {
        let proxy = json!({ "DestinationServiceName": "db", "Config": { "a": nested(levels) } });
        json!({ "Kind": "connect-proxy", "Port": 1, "Proxy": proxy })
    };
    let meta = |key: &str| json!({ "Meta": { key: "1" } });
    for (fields, status) in
        [(proxy(65), 400), (meta("consul-a"), 400), (meta("consul"), 200), (proxy(64), 200)]
    {
        let mut local = fields.clone();
        let mut service = fields;
        (local["Name"], service["Service"]) = ("web".into(), "web".into());
        let external = json!({ "Node": "ext", "Address": "192.0.2.1", "Service": service });
        assert_eq!(put(&client, "/v1/agent/service/register", &local).0, status, "{local}");
        assert_eq!(put(&client, "/v1/catalog/register", &external).0, status, "{external}");
    }
    let query = json!({ "Name": "web", "Service": { "Service": "web" } }).to_string();
    http::request_with(client.http(), "POST", "/v1/query", query.as_bytes()).expect("an answer");
    eventually("the query works", SOON, || client.get("/v1/query/web/execute").status == 200);
    let bare = json!({ "Node": "bare" });
    assert_eq!(put(&client, "/v1/catalog/register", &bare).0, 400);
    let set = json!([{ "Node": { "Verb": "set", "Node": bare } }]);
    assert_eq!(put(&client, "/v1/txn", &set).0, 200);
}

#[test]
fn one_cas_wins_among_agents() {
    let Some(lab) = lab!() else { return };
    let (_specs, agents) = server_and_client(&lab);
    let own = json!({ "Name": "db", "EnableTagOverride": true });
    assert_eq!(put(&agents[0], "/v1/agent/service/register", &own).0, 200);
    assert_eq!(register(&agents[0], "far", ""), 200);
    for (round, node) in ["far", "one"].into_iter().cycle().take(10).enumerate() {
        let read = |agent: &Agent| {
            agent.get(&format!("/v1/catalog/node/{node}")).json()["Services"]["db"].clone()
        };
        let seen = until("both agents agree", SOON, || match agents.each_ref().map(read) {
            [a, b] if a.is_object() && a["Tags"] == b["Tags"] => Ok([a, b]),
            other => Err(format!("{other:?}")),
        });
        let race = |n: usize| {
            let mark = format!("{round}/{n}");
            let index = &seen.0[n % 2]["ModifyIndex"];
            let service = json!({ "Service": "db", "Tags": [mark], "ModifyIndex": index });
            let cas = json!({ "Service": { "Verb": "cas", "Node": node, "Service": service } });
            let body = json!([cas, key("set", &mark, "x", "")]).to_string();
            let to = agents[n % 2].http();
            std::thread::spawn(move || http::request_with(to, "PUT", "/v1/txn", body.as_bytes()))
        };
        let mut codes = [0, 1, 2, 3].map(race).map(|racer| racer.join().unwrap().unwrap().status);
        let winner = codes.iter().position(|code| *code == 200);
        codes.sort_unstable();
        assert_eq!(codes, [200, 409, 409, 409], "on {node}");
        let marks = json!([format!("{round}/{}", winner.unwrap())]);
        assert_eq!(agents[0].get(&format!("/v1/kv/{round}/?keys")).json(), marks);
        eventually("it has the winner's tag", SOON, || read(&agents[0])["Tags"] == marks);
    }
}

#[test]
fn each_operation_sees_those_before_it_and_a_new_output_ends_a_cas() {
    let Some(lab) = lab!() else { return };
    let (_specs, [_server, a]) = server_and_client(&lab);
    assert_eq!(register(&a, "far", ""), 200);
    let check = |verb: &str, output: &str, index: &Value| {
        let check =
            json!({ "Node": "far", "CheckID": "c", "Output": output, "ModifyIndex": index });
        json!({ "Check": { "Verb": verb, "Check": check } })
    };
    let all = [("set", "a"), ("get", ""), ("delete", ""), ("set", "b")];
    let (_, answer) = put(
        &a,
        "/v1/txn",
        &all.map(|(verb, text)| check(verb, text, &json!(0))).into_iter().collect(),
    );
    let results = [0, 1, 2].map(|n| &answer["Results"][n]["Check"]);
    assert_eq!(results.map(|check| &check["Output"]), ["a", "a", "b"], "{answer}");
    let cas =
        |output| put(&a, "/v1/txn", &json!([check("cas", output, &results[2]["ModifyIndex"])])).0;
    assert_eq!(["c", "d"].map(cas), [200, 409]);
}

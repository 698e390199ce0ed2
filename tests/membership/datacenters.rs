//! Tests of WAN federation: datacenters answer each other's requests, and keep working alone.

use std::time::Duration;

use hickory_proto::{op::ResponseCode, rr::RecordType};
use rustix::process::Signal;

use crate::support::{Agent, Lab, Spec, eventually, http, lab};

const SOON: Duration = Duration::from_secs(60);
const KEY: &str = "6mJxhf0Ovmkn9Bbhyu+Hp4BsOlTfGVqZfnWmZ4BKNvM=";

/// Prepares an agent at 127.0.0.`n`. If `n` ends in 1, it is the datacenter's first server. Other
/// agents join that server: 12 joins 11, for example.
fn spec(lab: &Lab, datacenter: &str, n: usize) -> Spec {
    let spec = lab.agent(&format!("n{n}"), &format!("127.0.0.{n}"));
    let spec = spec.arg(format!("-datacenter={datacenter}")).arg(format!("-encrypt={KEY}"));
    match n % 10 {
        1 => spec.server(),
        _ => spec.arg(format!("-retry-join=127.0.0.{}", n / 10 * 10 + 1)),
    }
}

/// Sends a request, and returns status and body. After an I/O error, the status is 0.
fn ask(agent: &Agent, method: &str, path: &str, body: &str) -> (u16, String) {
    let reply = http::request_with(agent.http(), method, path, body.as_bytes());
    reply.map_or_else(|e| (0, e.to_string()), |r| (r.status, r.body))
}

#[test]
fn a_datacenter_that_is_cut_off_disturbs_nobody() {
    let Some(lab) = lab!() else { return };
    let here = spec(&lab, "dc1", 11);
    let there = spec(&lab, "dc2", 21);
    let mut one = here.start();
    let mut other = there.start();
    let dns = r#"-hcl=dns_config { fallback_datacenters = ["dc2"] }"#;
    let client = spec(&lab, "dc1", 12).arg(dns).start();
    let far = "/v1/kv/far?dc=dc2&raw";
    assert_eq!(ask(&client, "GET", far, "").0, 500);
    let joined = one.run(&["join", "-wan", "127.0.0.21"]);
    assert_eq!(joined.code, Some(0), "{joined:?}");
    eventually("a client writes there", SOON, || {
        ask(&client, "PUT", "/v1/kv/far?dc=dc2", "x") == (200, "true".into())
    });
    assert_eq!(ask(&client, "GET", far, ""), (200, "x".into()));
    assert_eq!(ask(&client, "GET", "/v1/kv/far?raw", "").0, 404);
    let name = "n21.node.dc2.consul";
    assert_eq!(client.dig(name, RecordType::A).answers().len(), 1);

    // Without a healthy local instance, DNS falls back to the other datacenter.
    let local = "web.service.dc1.consul";
    let any = "web.service.consul";
    let web = r#"{"Name": "web", "Address": "10.9.9.9", "Port": 80}"#;
    assert_eq!(ask(&other, "PUT", "/v1/agent/service/register", web).0, 200);
    eventually("it is found there", SOON, || {
        client.dig(any, RecordType::A).answers() == [format!("{any}. 0 IN A 10.9.9.9")]
    });
    // Resolvers ask for both A and AAAA. NXDOMAIN for AAAA would make them discard the A record.
    let other_kind = client.dig(any, RecordType::AAAA);
    assert_eq!((other_kind.code(), other_kind.answers().len()), (ResponseCode::NoError, 0));
    assert_eq!(client.dig(local, RecordType::A).code(), ResponseCode::NXDomain);
    assert_eq!(one.dig(any, RecordType::A).code(), ResponseCode::NXDomain, "it is not told to");
    let path = "/v1/health/service/web?passing";
    assert_eq!(ask(&one, "GET", path, ""), (200, "[]".into()));
    let found = ask(&one, "GET", &format!("{path}&fallback_datacenters=dc9,dc2"), "");
    assert!(found.0 == 200 && found.1.contains(r#""Datacenter":"dc2""#), "{found:?}");
    // The fallback list is not forwarded, even if percent-encoded, so dc2 does not ask dc1 back.
    let encoded = "/v1/health/service/none?%66allback_datacenters=dc2,dc1";
    assert_eq!(ask(&one, "GET", encoded, ""), (200, "[]".into()));

    // Pause dc2's server to simulate a cut link: its connections stay open, but nothing answers.
    other.process.signal(Signal::STOP);
    eventually("it does not answer", SOON, || ask(&client, "GET", far, "").0 == 500);
    assert_eq!(client.dig(name, RecordType::A).answers().len(), 1, "the last answer counts");
    assert_eq!(client.dig("x.node.dc2.consul", RecordType::A).code(), ResponseCode::ServFail);
    assert_eq!(client.dig("n11.node.dc1.consul", RecordType::A).answers().len(), 1);
    assert_eq!(ask(&client, "PUT", "/v1/kv/near", "y").0, 200);
    let why = || one.run(&["why"]).stdout;
    eventually("why says it", SOON, || why().starts_with("datacenter dc2: does not answer for "));
    // Changing the gossip key is refused, because the unreachable datacenter could not rejoin.
    let refused = client.run(&["keyring", &format!("-use={KEY}")]);
    assert!(refused.stderr.contains("nothing was changed, because"), "{refused:?}");
    other.process.signal(Signal::CONT);
    eventually("it is back", SOON, || ask(&client, "GET", far, "").0 == 200);

    // After both servers restart, the datacenters must reconnect without another `join -wan`.
    one.kill();
    other.kill();
    let _one = here.start();
    let _other = there.start();
    eventually("they know each other", SOON, || ask(&client, "GET", far, "").0 == 200);
}

#[test]
fn a_server_leaves_in_peace_while_another_datacenter_is_silent() {
    let Some(lab) = lab!() else { return };
    let here = spec(&lab, "dc1", 11).start();
    let mut other = spec(&lab, "dc2", 21).start();
    let joined = here.run(&["join", "-wan", "127.0.0.21"]);
    assert_eq!(joined.code, Some(0), "{joined:?}");
    other.process.signal(Signal::STOP);
    let left = here.run(&["leave"]);
    assert_eq!(left.stdout, "Graceful leave complete\n", "{left:?}");
}

#[test]
fn a_token_travels_along_and_nobody_gets_another_one() {
    const SECRET: &str = "2b8e1f5c-9d0a-4c3e-8f77-6a1d5e0c4b92";
    let Some(lab) = lab!() else { return };
    let here = spec(&lab, "dc1", 11).start();
    // In dc2, the default token is the management token. Forwarded requests must not get it.
    let tokens = format!(r#"tokens {{ initial_management = "{SECRET}" default = "{SECRET}" }}"#);
    let acl = format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" {tokens} }}"#);
    let there = spec(&lab, "dc2", 21).arg(acl).start();
    assert_eq!(here.run(&["join", "-wan", "127.0.0.21"]).code, Some(0));
    let with_token = format!("/v1/kv/a?raw&dc=dc2&token={SECRET}");
    eventually("a token counts there", SOON, || {
        ask(&here, "PUT", &with_token, "x") == (200, "true".into())
    });
    assert_eq!(ask(&here, "GET", &with_token, ""), (200, "x".into()));
    let (status, why) = ask(&here, "GET", "/v1/kv/a?raw&dc=dc2", "");
    assert!(status == 403 && why.starts_with("Permission denied"), "{status} {why}");
    let name = "n21.node.dc2.consul";
    assert_eq!(here.dig(name, RecordType::A).code(), ResponseCode::NXDomain);
    assert_eq!(ask(&there, "GET", "/v1/kv/a?raw", ""), (200, "x".into()));
    assert_eq!(there.dig(name, RecordType::A).answers().len(), 1);
}

#[test]
fn a_forwarded_dns_query_fails_over_with_its_own_token() {
    const SECRET: &str = "2b8e1f5c-9d0a-4c3e-8f77-6a1d5e0c4b92";
    let Some(lab) = lab!() else { return };
    let tokens = format!(r#"tokens {{ initial_management = "{SECRET}" default = "{SECRET}" }}"#);
    let acl = format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" {tokens} }}"#);
    let here = spec(&lab, "dc1", 11).arg(acl.clone()).start();
    let there = spec(&lab, "dc2", 21).arg(acl).arg("-retry-join-wan=127.0.0.11").start();
    let anonymous = spec(&lab, "dc1", 12).start();
    let service = r#"{"Service": "web", "Failover": {"Datacenters": ["dc1"]}}"#;
    let query = format!(r#"{{"Name": "back", "Service": {service}}}"#);
    eventually("the query", SOON, || ask(&there, "POST", "/v1/query", &query).0 == 200);
    let web = r#"{"Name": "web"}"#;
    eventually("web", SOON, || ask(&here, "PUT", "/v1/agent/service/register", web).0 == 200);
    let dig = |agent: &Agent| agent.dig("back.query.dc2.consul", RecordType::A);
    eventually("a token finds web", SOON, || dig(&here).answers().len() == 1);
    eventually("the client is ready", SOON, || {
        ask(&anonymous, "GET", "/v1/status/leader?dc=dc2", "").0 == 200
            && dig(&anonymous).code() != ResponseCode::ServFail
    });
    assert_eq!(dig(&anonymous).code(), ResponseCode::NXDomain);
}

#[test]
fn tokens_of_another_datacenter_work_without_it() {
    let Some(lab) = lab!() else { return };
    let first = "aaaaaaaa-1111-4222-8333-444444444444";
    let acl = |token: &str| {
        let tokens = format!(r#"tokens {{ {token} = "{first}" }}"#);
        format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" {tokens} }}"#)
    };
    let mut one = spec(&lab, "dc1", 11).arg(acl("initial_management")).start();
    let there = spec(&lab, "dc2", 21).arg(acl("replication"));
    let there = there.arg(r#"-hcl=primary_datacenter = "dc1""#);
    let mut two = there.start();
    eventually("dc2 has a leader", SOON, || {
        ask(&two, "GET", "/v1/status/leader", "").1.contains("127.0.0.21")
    });
    // Until dc2 has replicated the ACLs, a valid token must get a 500 and not a 403, which clients
    // do not retry.
    let path = format!("/v1/operator/autopilot/configuration?token={first}");
    let (status, body) = ask(&two, "PUT", &path, "{}");
    assert_eq!(status, 500, "{body}");
    let path = format!("/v1/agent/join/127.0.0.21?wan=1&token={first}");
    eventually("they know each other", SOON, || ask(&one, "PUT", &path, "").0 == 200);
    let own = format!("/v1/acl/token/self?token={first}");
    eventually("the token is copied", SOON, || ask(&two, "GET", &own, "").0 == 200);
    // An ACL write in the secondary datacenter goes to the primary, and is replicated back.
    let policy = r#"{"Name": "a", "Rules": "key \"a\" { policy = \"write\" }"}"#;
    let path = format!("/v1/acl/policy?datacenter=dc2&token={first}");
    let (status, body) = ask(&two, "PUT", &path, policy);
    assert_eq!(status, 200, "{body}\n{}", two.tail());
    let path = format!("/v1/acl/policy/name/a?token={first}");
    assert_eq!(ask(&one, "GET", &path, "").0, 200);
    assert_eq!(ask(&two, "GET", &path, "").0, 200, "the client sees it at once");

    one.kill();
    two.kill();
    let two = there.start();
    eventually("it has them on its disk", SOON, || ask(&two, "GET", &path, "").0 == 200);
    let path = format!("/v1/acl/token?token={first}");
    assert_eq!(ask(&two, "PUT", &path, "{}").0, 500);
    assert_eq!(ask(&two, "PUT", &path, r#"{"Local": true}"#).0, 200);
}

/// Without token replication, the servers ask the primary datacenter about each token in use.
#[test]
fn a_token_counts_where_it_exists() {
    let Some(lab) = lab!() else { return };
    let first = "aaaaaaaa-1111-4222-8333-444444444444";
    let acl =
        |tokens: &str| format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" {tokens} }}"#);
    let management = format!(r#"tokens {{ initial_management = "{first}" }}"#);
    let one = spec(&lab, "dc1", 11).arg(acl(&management)).start();
    let two = spec(&lab, "dc2", 21).arg(acl("")).arg(r#"-hcl=primary_datacenter = "dc1""#).start();
    let path = format!("/v1/agent/join/127.0.0.21?wan=1&token={first}");
    eventually("they know each other", SOON, || ask(&one, "PUT", &path, "").0 == 200);
    let create = |agent: &Agent, kind: &str, body: &str| {
        let (status, body) = ask(agent, "PUT", &format!("/v1/acl/{kind}?token={first}"), body);
        assert_eq!(status, 200, "{kind}: {body}");
        let created: serde_json::Value = serde_json::from_str(&body).unwrap();
        created["SecretID"].as_str().unwrap_or_default().to_owned()
    };
    create(&one, "policy", r#"{"Name": "a", "Rules": "key \"a\" { policy = \"write\" }"}"#);
    let token = create(&one, "token", r#"{"Policies": [{"Name": "a"}]}"#);
    let write =
        |agent: &Agent, token: &str| ask(agent, "PUT", &format!("/v1/kv/a?token={token}"), "x");
    eventually("it works there", SOON, || write(&two, &token) == (200, "true".into()));
    assert_eq!(ask(&two, "PUT", &format!("/v1/kv/b?token={token}"), "x").0, 403);
    let unknown = write(&two, "aaaaaaaa-1111-4222-8333-555555555555");
    assert_eq!(unknown, (403, "ACL not found".into()));

    // In another datacenter, a request with a local token counts as anonymous.
    assert_eq!(write(&one, &token).0, 200);
    let local = create(&two, "token", r#"{"Local": true, "Policies": [{"Name": "a"}]}"#);
    assert_eq!(write(&two, &local).0, 200);
    let there = format!("/v1/kv/a?raw&dc=dc1&token={local}");
    let (status, why) = ask(&two, "GET", &there, "");
    assert!(status == 403 && why.starts_with("Permission denied"), "{why}");
    let snapshot = format!("/v1/snapshot?dc=dc1&token={local}");
    let (status, why) = ask(&two, "GET", &snapshot, "");
    assert!(status == 403 && why.starts_with("Permission denied"), "{why}");
    follows_the_primary([&one, &two], [first, token.as_str(), local.as_str()]);
    let anonymous = "token/00000000-0000-0000-0000-000000000002";
    create(&one, anonymous, r#"{"Policies": [{"Name": "a"}]}"#);
    let reads = || ask(&two, "GET", &there, "") == (200, "x".into());
    eventually("everybody may read it", SOON, reads);
}

/// Asserts that the ACLs of `two` follow those of the primary, `one`. `first` is the management
/// token, and the tokens `global` and `local` have the policy `a`.
fn follows_the_primary([one, two]: [&Agent; 2], [first, global, local]: [&str; 3]) {
    let acl = |agent: &Agent, method: &str, path: &str, body: &str| {
        let (status, body) = ask(agent, method, &format!("/v1/acl/{path}?token={first}"), body);
        assert_eq!(status, 200, "{method} {path}: {body}");
        serde_json::from_str::<serde_json::Value>(&body).unwrap()
    };
    let accessor = |secret: &str| {
        let (_, own) = ask(two, "GET", &format!("/v1/acl/token/self?token={secret}"), "");
        let own: serde_json::Value = serde_json::from_str(&own).unwrap();
        own["AccessorID"].as_str().unwrap().to_owned()
    };
    // The secondary datacenter must also list roles and global tokens that no request has used
    // there, but not the primary's local tokens.
    acl(two, "PUT", "role", r#"{"Name": "unused"}"#);
    acl(two, "PUT", "token", r#"{"Description": "unused"}"#);
    acl(one, "PUT", "token", r#"{"Description": "elsewhere", "Local": true}"#);
    eventually("all is listed", SOON, || {
        let listed = acl(two, "GET", "tokens", "").to_string();
        assert!(listed.contains(&accessor(local)) && !listed.contains("elsewhere"), "{listed}");
        listed.contains("unused") && acl(two, "GET", "roles", "")[0]["Name"] == "unused"
    });

    let path = format!("token/{}", accessor(global));
    acl(one, "PUT", &path, "{}");
    let id = format!("-id={}", accessor(global));
    let token = format!("-token={first}");
    let updated = two.run(&["acl", "token", "update", &id, &token, "-description=x"]);
    assert_eq!(updated.code, Some(0), "{updated:?}");
    assert!(acl(one, "GET", &path, "")["Policies"].is_null(), "the revocation stays");

    // A policy that only a local token uses stays in effect, and its changes are replicated.
    let status = |method: &str| ask(two, method, &format!("/v1/kv/a?token={local}"), "").0;
    assert_eq!(status("PUT"), 200);
    let id = acl(two, "GET", "policy/name/a", "")["ID"].as_str().unwrap().to_owned();
    let reads = r#"{"Name": "a", "Rules": "key \"a\" { policy = \"read\" }"}"#;
    acl(two, "PUT", &format!("policy/{id}"), reads);
    eventually("it may only read", SOON, || (status("PUT"), status("GET")) == (403, 200));
    let by_id = format!(r#"{{"secrets": [], "digests": {{}}, "policies": ["{id}"]}}"#);
    let answer = ask(two, "POST", "/v1/acl/used?dc=dc1", &by_id);
    assert_eq!(answer, (200, "{}".into()), "a client gets no policy for its ID");
}

#[test]
fn a_server_can_move_and_a_datacenter_can_go() {
    let Some(lab) = lab!() else { return };
    let one = spec(&lab, "dc1", 11).start();
    let mut other = spec(&lab, "dc2", 21).start();
    let client = spec(&lab, "dc1", 13).start();
    let mut two = spec(&lab, "dc1", 12).arg("-server").start();
    assert_eq!(one.run(&["join", "-wan", "127.0.0.21"]).code, Some(0));
    let asked = |agent: &Agent| ask(agent, "GET", "/v1/catalog/nodes?dc=dc2", "");
    for agent in [&one, &two, &client] {
        eventually("it answers for dc2", SOON, || asked(agent).0 == 200);
    }
    two.process.signal(Signal::TERM);
    assert!(two.process.wait(SOON).is_some(), "{}", two.tail());
    let moved = lab.agent("n12", "127.0.0.14").arg("-server").arg("-retry-join=127.0.0.11");
    two = moved.arg(format!("-encrypt={KEY}")).start();
    // The moved server does not know dc2 at first, but the client's requests must work throughout.
    eventually("it answers for dc2 again", SOON, || {
        let found = asked(&client);
        assert_eq!(found.0, 200, "{found:?}");
        asked(&two).0 == 200
    });

    other.kill();
    let names = || ask(&client, "GET", "/v1/catalog/datacenters", "").1;
    assert_eq!(names(), r#"["dc1","dc2"]"#);
    eventually("it is removed", SOON, || one.run(&["force-leave", "n21.dc2"]).code == Some(0));
    eventually("one datacenter", SOON, || names() == r#"["dc1"]"#);
    assert_eq!(one.run(&["force-leave", "n22.dc2"]).code, Some(1));
}

#[test]
fn the_next_datacenter_helps_if_the_first_one_is_gone() {
    let Some(lab) = lab!() else { return };
    let dns = r#"-hcl=dns_config { fallback_datacenters = ["dc2", "dc3"] }"#;
    let one = spec(&lab, "dc1", 11).arg(dns).start();
    let mut two = spec(&lab, "dc2", 21).start();
    let three = spec(&lab, "dc3", 31).start();
    assert_eq!(one.run(&["join", "-wan", "127.0.0.21", "127.0.0.31"]).code, Some(0));
    let register = |agent: &Agent, n: usize| {
        let web = format!(r#"{{"Name": "web", "Address": "10.0.0.{n}"}}"#);
        assert_eq!(ask(agent, "PUT", "/v1/agent/service/register", &web).0, 200);
    };
    register(&two, 2);
    let service = r#"{"Service": "web", "Failover": {"Datacenters": ["dc2", "dc3"]}}"#;
    let query = format!(r#"{{"Name": "any", "Service": {service}}}"#);
    eventually("the query", SOON, || ask(&one, "POST", "/v1/query", &query).0 == 200);
    let come_from = |n: usize| {
        let address = format!("10.0.0.{n}");
        ["web.service.consul", "any.query.consul"].iter().all(|name| {
            let answers = one.dig(name, RecordType::A).answers();
            answers.iter().any(|answer| answer.ends_with(&address))
        })
    };
    eventually("the first one answers", SOON, || come_from(2));
    // Register in dc3 only now. DNS prefers the datacenter with the lower round-trip time, which on
    // one machine could be dc3, so the check above would have been flaky.
    register(&three, 3);
    let (_, found) = ask(&one, "GET", "/v1/query/any/execute", "");
    assert!(found.contains(r#""Failovers":1"#), "{found}");
    two.kill();
    eventually("the next one answers", SOON, || come_from(3));
    let (_, found) = ask(&one, "GET", "/v1/query/any/execute", "");
    assert!(found.contains(r#""Failovers":2"#), "{found}");
}

/// The expected translation of WAN addresses is that of Consul 1.8.7.
#[test]
fn an_agent_that_wants_them_gets_the_addresses_for_hosts_outside() {
    let Some(lab) = lab!() else { return };
    let one = spec(&lab, "dc1", 11).start();
    let dns = r#"-hcl=dns_config { only_passing = true service_ttl { web = "7s" } }"#;
    let other = spec(&lab, "dc1", 12).arg("-hcl=translate_wan_addrs = true").arg(dns);
    let other = other.arg(r#"-hcl=alt_domain = "alt.test""#).start();
    let two = spec(&lab, "dc2", 21).start();
    assert_eq!(one.run(&["join", "-wan", "127.0.0.21"]).code, Some(0));
    let shop = r#"{"Node": "far", "Address": "10.0.0.9", "TaggedAddresses": {"wan": "192.0.2.9"},
                   "Service": {"Service": "shop", "Port": 80}}"#;
    assert_eq!(ask(&two, "PUT", "/v1/catalog/register", shop).0, 200);
    for (agent, address) in [(&one, "10.0.0.9"), (&other, "192.0.2.9")] {
        let name = "shop.service.dc2.consul";
        eventually("it is found", SOON, || {
            agent.dig(name, RecordType::A).answers() == [format!("{name}. 0 IN A {address}")]
        });
        let (_, found) = ask(agent, "GET", "/v1/catalog/service/shop?dc=dc2", "");
        assert!(found.contains(&format!(r#""Address":"{address}""#)), "{found}");
    }
    let near = two.dig("shop.service.consul", RecordType::A).answers();
    assert_eq!(near, ["shop.service.consul. 0 IN A 10.0.0.9"]);

    // TTLs, health filtering and the alternative domain also follow the agent that gets the query,
    // not the remote datacenter.
    for (n, tag, status) in [(1, "new", "passing"), (2, "old", "warning")] {
        let web = serde_json::json!({
            "Node": tag, "Address": format!("10.0.0.{n}"),
            "Service": {"Service": "web", "Tags": [tag]}, "Check": {"Name": "c", "Status": status},
        });
        assert_eq!(ask(&two, "PUT", "/v1/catalog/register", &web.to_string()).0, 200);
    }
    let service = r#"{"Service": "web", "Tags": ["new"], "Failover": {"Datacenters": ["dc2"]}}"#;
    let query = format!(r#"{{"Name": "any", "Service": {service}}}"#);
    eventually("the query", SOON, || ask(&one, "POST", "/v1/query", &query).0 == 200);
    let name = "web.service.dc2.consul";
    eventually("both are found", SOON, || one.dig(name, RecordType::A).answers().len() == 2);
    for name in [name, "web.service.dc2.alt.test", "any.query.consul", "any.query.alt.test"] {
        eventually(name, SOON, || {
            other.dig(name, RecordType::A).answers() == [format!("{name}. 7 IN A 10.0.0.1")]
        });
    }
}

//! Tests that `why NAME` names the clients that fail at that key or service.

use std::net::TcpListener;

use hickory_proto::{op::ResponseCode, rr::RecordType};
use serde_json::{Value, json};

use super::{
    JOIN, SOON, prints,
    repeated::{says, with_acls},
};
use crate::{
    acl::tokens::{MANAGEMENT, ask, token},
    agent::data_dir::{fill, mount_tmpfs},
    support::{Agent, eventually, lab, until},
};

const OPERATOR: &str = r#"operator = "read" acl = "read" agent_prefix "" { policy = "read" }
    node_prefix "" { policy = "read" } service_prefix "" { policy = "read" intentions = "read" }"#;

/// Sends a PUT request with the management token, and returns the reply.
fn put(agent: &Agent, path: &str, body: &Value) -> Value {
    let send = || match ask(agent, MANAGEMENT, "PUT", path, &body.to_string()) {
        (200, reply) => Ok(serde_json::from_str(&reply).unwrap_or_default()),
        other => Err(format!("{other:?}")),
    };
    until(path, SOON, send).0
}

#[test]
fn why_names_a_refused_request_for_a_key_only_to_readers_of_that_key() {
    let Some(lab) = lab!() else { return };
    let one = with_acls(&lab);
    let (app, accessor) = token(&one, "app", r#"key "app/" { policy = "read" }"#);
    let (operator, _) = token(&one, "operator", OPERATOR);
    put(&one, "/v1/kv/app/db/url", &json!(1));
    let own = one.run(&["why", "app/db/url", &format!("-token={app}")]);
    assert!(own.code == Some(1) && own.stderr.contains("key_prefix"), "{own:?}");
    assert!(!says(&one, &["why", "app/db/url"]).contains("access-failing"), "why is no client");

    assert_eq!(ask(&one, &app, "GET", "/v1/kv/app/db/url", "").0, 403);
    for name in ["app/db/url", "app/db/"] {
        let shown = says(&one, &["why", name]);
        for part in [&accessor, "'key:read'", "key_prefix \"app/db/\"", "or 5 min after"] {
            assert!(shown.contains(part) && !shown.contains(&app), "{shown}");
        }
    }
    assert!(!says(&one, &["why", "app/other"]).contains("access-failing"));
    assert!(!says(&one, &["doctor"]).contains("access-failing"), "one refusal is too little");
    for path in ["/v1/quorate/path/app%2Fdb", "/v1/quorate/doctor?reports"] {
        let has_key = |secret: &str| ask(&one, secret, "GET", path, "").1.contains("app/db/url");
        assert!(has_key(MANAGEMENT) && !has_key(&operator), "{path}");
    }
    assert_eq!(ask(&one, &app, "GET", "/v1/kv/app/?recurse", "").0, 404);
    assert!(says(&one, &["why", "app/other"]).contains("ACLs hide all keys"));

    let rules = r#"-rules=key_prefix "app/" { policy = "read" }"#;
    says(&one, &["acl", "policy", "update", "-name=app", rules]);
    for path in ["/v1/kv/app/db/url", "/v1/kv/app/?recurse"] {
        eventually("the rule works", SOON, || ask(&one, &app, "GET", path, "").0 == 200);
    }
    assert!(!says(&one, &["why", "app/db/url"]).contains("access-failing"));
}

#[test]
fn why_names_the_clients_that_get_no_instance_of_a_healthy_service() {
    let Some(lab) = lab!() else { return };
    let one = with_acls(&lab);
    let (lb, accessor) = token(&one, "lb", r#"service_prefix "" { policy = "read" }"#);
    says(&one, &["acl", "set-agent-token", "dns", MANAGEMENT]);
    put(&one, "/v1/agent/service/register", &json!({ "Name": "web" }));
    put(&one, "/v1/agent/service/register", &json!({ "Name": "db" }));
    says(&one, &["intention", "create", "shop", "db"]);
    for (secret, query, part) in [
        (lb.as_str(), "passing", accessor.as_str()),
        ("", "passing", "it has no token, and ACLs hide all of the result"),
        (MANAGEMENT, "tag=blue", "matches its tag"),
    ] {
        let (_, body) = ask(&one, secret, "GET", &format!("/v1/health/service/web?{query}"), "");
        assert_eq!(body.trim(), "[]");
        let shown = says(&one, &["why", "web"]);
        assert!(shown.contains(part) && shown.contains("The clients named above fail"), "{shown}");
        assert!(!shown.contains("Rules:"), "web is used only without the mesh: {shown}");
    }
    assert!(!says(&one, &["why", "db"]).contains("access-failing"));
}

#[test]
fn why_names_a_report_to_the_wrong_check_id() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.11").server().start();
    for name in ["web", "worker"] {
        let service = json!({ "Name": name, "Check": { "TTL": "1h" } }).to_string();
        assert_eq!(ask(&one, "", "PUT", "/v1/agent/service/register", &service).0, 200);
    }
    assert_eq!(one.put("/v1/agent/check/pass/worker").status, 404);
    prints(&one, &["why", "worker"], "unknown ID 'worker', and probably means 'service:worker'");
    assert!(!one.run(&["why", "web"]).stdout.contains("heartbeat-refused"));
    assert_eq!(one.put("/v1/agent/check/pass/web-hush").status, 404);
    assert!(!prints(&one, &["why", "web"], "probably means 'service:web'").contains("hush"));

    assert_eq!(one.put("/v1/agent/check/pass/service:worker").status, 200);
    assert!(!prints(&one, &["why", "worker"], "): in DNS").contains("heartbeat-refused"));
}

#[test]
fn a_deleted_token_is_named() {
    let Some(lab) = lab!() else { return };
    let one = with_acls(&lab);
    let made = put(&one, "/v1/acl/token", &json!({ "Description": "cron", "ExpirationTTL": "5h" }));
    let [secret, accessor] = ["SecretID", "AccessorID"].map(|field| made[field].as_str().unwrap());
    let read = || ask(&one, secret, "GET", "/v1/health/service/web", "").0;
    eventually("the token works", SOON, || read() == 200);
    says(&one, &["acl", "token", "delete", &format!("-id={accessor}")]);
    eventually("the token is refused", SOON, || read() == 403);
    for words in [&["doctor"][..], &["why", "web"]] {
        let shown = says(&one, words);
        assert!(shown.contains(&format!("{accessor} (cron), which was deleted\n")), "{shown}");
        assert!(shown.contains("acl policy list") && !shown.contains(secret), "{shown}");
    }
}

#[test]
fn doctor_on_a_server_names_the_clients_whose_requests_for_a_key_keep_failing() {
    let Some(lab) = lab!() else { return };
    let one = with_acls(&lab);
    let acl = r#"-hcl=acl { enabled = true, default_policy = "deny" }"#;
    let two = lab.agent("two", "127.0.0.12").arg(JOIN).arg(acl).start();
    let (deleted, deleted_id) = token(&one, "billing", r#"key_prefix "app/" { policy = "read" }"#);
    let (narrow, narrow_id) = token(&one, "orders", r#"key "app/" { policy = "read" }"#);
    put(&one, "/v1/kv/app/db", &json!(1));
    let read = |secret: &str| ask(&two, secret, "GET", "/v1/kv/app/db", "").0;
    eventually("the token works", SOON, || read(&deleted) == 200);
    says(&one, &["acl", "token", "delete", &format!("-id={deleted_id}")]);
    until("both clients are named", SOON, || {
        let statuses = [read(&deleted), read(&narrow)];
        let shown = says(&one, &["doctor"]);
        let is_named = |accessor: &String| {
            let mut lines = shown.lines().filter(|line| line.contains(accessor));
            lines.any(|line| line.starts_with("reminder access-failing on two: "))
        };
        let are_named = is_named(&deleted_id) && is_named(&narrow_id);
        if statuses == [403; 2] && are_named { Ok(()) } else { Err(shown) }
    });

    let (operator, _) = token(&one, "operator", OPERATOR);
    let shown = |secret: &str| ask(&one, secret, "GET", "/v1/quorate/doctor", "").1;
    assert!(shown(MANAGEMENT).contains("app/db"), "{}", shown(MANAGEMENT));
    assert!(!shown(&operator).contains("app/db"), "only readers of the key learn its name");
}

#[test]
fn a_token_whose_policy_was_deleted_is_named_with_its_repair() {
    let Some(lab) = lab!() else { return };
    let one = with_acls(&lab);
    let rules = r#"key_prefix "cfg/" { policy = "read" }"#;
    let (app, accessor) = token(&one, "cfg", rules);
    put(&one, "/v1/kv/cfg/x", &json!(1));
    let read = |key: &str| ask(&one, &app, "GET", &format!("/v1/kv/{key}"), "").0;
    assert_eq!(read("other/x"), 403);
    assert!(!says(&one, &["why", "other/x"]).contains("no permission at all"));

    says(&one, &["acl", "policy", "delete", "-name=cfg"]);
    eventually("the token is refused", SOON, || read("cfg/x") == 403);
    let shown = says(&one, &["why", "cfg/x"]);
    for part in ["no permission at all: its policy or role was deleted", "-append-policy-name"] {
        assert!(shown.contains(part), "{shown}");
    }
    let own = one.run(&["why", "cfg/x", &format!("-token={app}")]);
    assert!(own.stderr.contains("This token has no policy"), "{own:?}");

    says(&one, &["acl", "policy", "create", "-name=new", &format!("-rules={rules}")]);
    says(&one, &["acl", "token", "update", &format!("-id={accessor}"), "-append-policy-name=new"]);
    eventually("the repair works", SOON, || read("cfg/x") == 200);
}

#[test]
fn why_names_the_writes_that_keep_returning_false() {
    let Some(lab) = lab!() else { return };
    let one = with_acls(&lab);
    let write = |target: &str| put(&one, &format!("/v1/kv/{target}"), &json!(1));
    assert_eq!(write("ctr/n"), true);
    assert_eq!(write("ctr/n?cas=1"), false);
    assert!(!says(&one, &["why", "ctr/n"]).contains("returning false"), "one race is no failure");
    assert_eq!(write("ctr/n?cas=1"), false);
    let shown = says(&one, &["why", "ctr/n"]);
    assert!(shown.contains("is not the current ModifyIndex of the key"), "{shown}");
    assert!(!says(&one, &["doctor"]).contains("returning false"));
    let (operator, _) = token(&one, "operator", OPERATOR);
    assert!(!ask(&one, &operator, "GET", "/v1/quorate/doctor?reports", "").1.contains("ctr/n"));
    assert_eq!(write("ctr/n"), true);
    assert!(!says(&one, &["why", "ctr/n"]).contains("returning false"));

    let sessions = [(); 2].map(|()| put(&one, "/v1/session/create", &json!({})));
    let [holder, standby] = sessions.each_ref().map(|session| session["ID"].as_str().unwrap());
    assert_eq!(write(&format!("jobs/a?acquire={holder}")), true);
    for (target, reason) in [
        (format!("jobs/a?acquire={standby}"), "another session holds the lock"),
        ("jobs/b?lock=jobs/a&lock-index=9".to_owned(), "lock-index is no longer held"),
    ] {
        assert_eq!([write(&target), write(&target)], [false, false]);
        let shown = says(&one, &["why", "jobs/"]);
        assert!(shown.contains(reason) && !shown.contains(standby), "{shown}");
    }
}

#[test]
fn why_names_the_dns_lookups_that_miss_a_service() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.11").server().start();
    let register = |service: Value| put(&one, "/v1/agent/service/register", &service);
    register(json!({ "Name": "web" }));
    register(json!({ "Name": "vault" }));
    let why = || one.run(&["why", "web"]);
    for _ in 0..3 {
        one.run(&["why", "red.web.service.consul"]);
        one.dig("vault.web.service.consul.", RecordType::A);
    }
    assert!(!why().stdout.contains("name-unknown"), "{:?}", why());

    for (name, reason) in [
        ("blue.web.service.consul", "no instance has the tag"),
        ("web.service.dc-1.consul", "the datacenter in that name does not exist"),
        ("web.consul", "the name has none of the forms"),
    ] {
        for _ in 0..3 {
            assert_ne!(one.dig(&format!("{name}."), RecordType::A).code(), ResponseCode::NoError);
        }
        prints(&one, &["why", "web"], &format!("{name} keep getting no answer: {reason}"));
    }
    assert!(why().stderr.contains("The clients named above fail"), "{:?}", why());
    assert!(!one.run(&["doctor"]).stdout.contains("name-unknown"));
    register(json!({ "Name": "web", "Tags": ["blue"] }));
    eventually("the finding ends", SOON, || !why().stdout.contains("blue.web"));
}

#[test]
fn why_points_to_the_lock_delay_of_a_key_that_was_locked() {
    let Some(lab) = lab!() else { return };
    let one = with_acls(&lab);
    put(&one, "/v1/kv/jobs/backup", &json!(1));
    assert!(!says(&one, &["why", "jobs/backup"]).contains("LockDelay"));
    let session = put(&one, "/v1/session/create", &json!({}));
    let id = session["ID"].as_str().unwrap();
    assert_eq!(put(&one, &format!("/v1/kv/jobs/backup?acquire={id}"), &json!(1)), true);
    put(&one, &format!("/v1/session/destroy/{id}"), &json!({}));
    assert!(says(&one, &["why", "jobs/backup"]).contains("LockDelay"));
    assert!(says(&one, &["why", "jobs"]).contains("run 'quorate why jobs/'"));
}

#[test]
fn doctor_names_a_client_whose_transactions_lack_a_permission() {
    let Some(lab) = lab!() else { return };
    let one = with_acls(&lab);
    let (app, accessor) = token(&one, "app", r#"key_prefix "" { policy = "read" }"#);
    let set = json!([{ "KV": { "Verb": "set", "Key": "payroll" } }]).to_string();
    let (shown, _) = until("the client is named", SOON, || {
        assert_eq!(ask(&one, &app, "PUT", "/v1/txn", &set).0, 409);
        let shown = says(&one, &["doctor"]);
        if shown.contains("ACLs refuse an operation") { Ok(shown) } else { Err(shown) }
    });
    for part in [&accessor, "this finding ends 90 s after the last failure"] {
        assert!(shown.contains(part) && !shown.contains("payroll"), "{shown}");
    }
}

#[test]
fn an_upstream_with_a_typo_leads_the_answer() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.11").server().start();
    let _programs = [7000, 7001].map(|port| TcpListener::bind(("0.0.0.0", port)).unwrap());
    let upstreams = json!([{ "DestinationName": "apii", "LocalBindPort": 9191 }]);
    let connect = json!({ "SidecarService": { "Proxy": { "Upstreams": upstreams } } });
    for service in [
        json!({ "Name": "api", "Port": 7000 }),
        json!({ "Name": "front", "Port": 7001, "Connect": connect }),
    ] {
        assert_eq!(ask(&one, "", "PUT", "/v1/agent/service/register", &service.to_string()).0, 200);
    }
    prints(&one, &["intention", "create", "-deny", "-replace", "*", "*"], "Created");
    let counts = json!([{ "source": "front", "destination": "apii", "failed": 1 }]).to_string();
    assert_eq!(ask(&one, "", "POST", "/v1/quorate/proxy/counts", &counts).0, 200);
    for words in [&["why", "front"][..], &["why", "localhost:9191"], &["doctor"]] {
        let shown = prints(&one, words, "if api is meant, correct apii");
        assert!(!shown.contains("CLIENT"), "{shown}");
    }
}

#[test]
#[ignore = "needs namespaces"]
fn a_client_knows_that_the_disk_of_its_server_is_full() {
    let Some(lab) = lab!(private) else { return };
    let spec = lab.agent("one", "127.0.0.11").server();
    mount_tmpfs(spec.data(), "size=16m");
    let _one = spec.start();
    let two = lab.agent("two", "127.0.0.12").arg(JOIN).start();
    eventually("a write works", SOON, || two.put("/v1/kv/a").status == 200);
    fill(spec.data());
    let large = "x".repeat(500_000);
    eventually("writes fail", SOON, || ask(&two, "", "PUT", "/v1/kv/a", &large).0 == 500);
    prints(&two, &["doctor", "-local"], "fault disk-full on one");
}

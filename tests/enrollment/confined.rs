//! What a client can do under enforcement, for a caller with the right token.

use std::{fs, thread};

use hickory_proto::rr::RecordType;

use crate::{
    enrollment::{
        hosts::{SOON, secret, token},
        joining::Host,
    },
    support::{Agent, Lab, eventually, http, lab},
};

/// Starts an enforcing server, and clients that may announce only `shop`.
fn cluster(lab: &Lab) -> ([Host<'_>; 3], [Agent; 3]) {
    let hosts = [("s1", 11), ("c1", 12), ("c2", 13)].map(|(name, ip)| Host::new(lab, name, ip));
    let [s1, c1, c2] = &hosts;
    let server = s1.set_up("init");
    s1.ok("hosts -enforce -yes");
    let [first, second] = [c1, c2].map(|host| host.set_up(&s1.invite("-service=shop")));
    (hosts, [server, first, second])
}

fn resolves(agent: &Agent, service: &str) -> bool {
    !agent.dig(&format!("{service}.service.consul"), RecordType::A).answers().is_empty()
}

#[test]
fn services_with_their_own_tokens_outlast_a_restart_without_servers() {
    let Some(lab) = lab!() else { return };
    let ([s1, c1, c2], [mut server, mut first, mut second]) = cluster(&lab);
    let [db, file, late] = ["db", "file", "late"]
        .map(|name| token(&lab, &s1, name, &format!(r#"service "{name}" {{ policy = "write" }}"#)));
    c1.ok("services register -name=shop");
    c1.ok(&format!("services register -name=db -token={db}"));
    let definition = format!(r#"service {{ name = "file", token = "{file}" }}"#);
    fs::write(c1.file("file.hcl"), definition).unwrap();
    c1.ok("reload");
    let has_all = |agent: &Agent| ["shop", "db", "file"].iter().all(|name| resolves(agent, name));
    eventually("others accept them", SOON, || has_all(&second) && has_all(&server));
    assert!(!s1.run("doctor").stdout.contains("gossip-refused"));
    for host in [&c1, &c2] {
        host.await_saved_token(&late);
    }

    server.kill();
    c1.ok(&format!("services register -name=late -token={late}"));
    second.line("gossip refused: c1 announces late without permission", SOON);
    let is_saved = |secret: &str| {
        let saved = fs::read(c1.dir.join("data/gossip-credential")).unwrap();
        String::from_utf8_lossy(&saved).contains(secret)
    };
    eventually("the token waits for a server", SOON, || is_saved(&late));
    assert!(!is_saved(&db));
    first.kill();
    second.kill();
    let _ = fs::remove_file(c2.dir.join("data/catalog"));
    let _first = c1.start();
    let second = c2.start();
    c2.sees("c1", "alive");
    eventually("they are back", SOON, || has_all(&second));
    assert!(!resolves(&second, "late"));
    c1.ok(&format!("maint -enable -service=db -token={db}"));
    eventually("health spreads", SOON, || !resolves(&second, "db"));

    let _server = s1.start();
    eventually("the grant follows", SOON, || resolves(&second, "late") && !is_saved(&late));
}

#[test]
fn a_service_that_has_lost_its_permission_is_reported_with_its_host() {
    let Some(lab) = lab!() else { return };
    let ([s1, c1, _], [server, _first, second]) = cluster(&lab);
    let db = token(&lab, &s1, "db", r#"service "db" { policy = "write" }"#);
    c1.ok(&format!("services register -name=db -token={db}"));
    eventually("it is accepted", SOON, || resolves(&second, "db"));
    let rules = lab.write("less", r#"service "db" { policy = "read" }"#);
    s1.ok(&format!("acl policy update -name=db -rules=@{}", rules.display()));
    eventually("it is refused", SOON, || !resolves(&second, "db"));
    let root = secret(&s1, "management");
    let definition = format!(r#"service {{ name = "file", token = "{root}" }}"#);
    fs::write(c1.file("file.hcl"), definition).unwrap();
    c1.ok("reload");
    c1.ok(&format!("services register -name=other -token={root}"));
    eventually("others are accepted", SOON, || {
        resolves(&second, "file") && resolves(&second, "other")
    });
    assert!(!resolves(&second, "db"), "their token does not count for it");
    let is_found = |command| {
        let output = s1.run(command);
        (output.stdout + &output.stderr).contains("c1 announces db without permission")
    };
    eventually("it is explained", SOON, || is_found("doctor") && is_found("why db"));
    let path = format!("/v1/agent/metrics?format=prometheus&token={}", secret(&s1, "management"));
    let series = r#"quorate_gossip_refusals{host="c1",subject="service",reason="not_allowed"}"#;
    eventually("it is measured", SOON, || server.get(&path).body.contains(series));
    c1.ok(&format!("services deregister -id=db -token={}", secret(&s1, "management")));
    eventually("it is repaired", SOON, || !is_found("doctor"));
}

#[test]
fn a_client_gets_from_a_server_what_only_servers_may_say() {
    let Some(lab) = lab!() else { return };
    let ([s1, c1, c2], [mut server, first, mut second]) = cluster(&lab);
    let root = secret(&s1, "management");
    let send = |path: &str, body: &str| {
        let path = format!("/v1/{path}?token={root}");
        http::request_with(first.http(), "PUT", &path, body.as_bytes()).unwrap()
    };
    let put = |path: &str, body: &str| {
        let reply = send(path, body);
        assert_eq!(reply.status, 200, "{path}: {reply:?}");
    };
    let has = |agent: &Agent, path: &str, text: &str| {
        agent.get(&format!("/v1/{path}?token={root}")).body.contains(text)
    };
    put("event/fire/deploy", "1");
    eventually("the event arrives", SOON, || has(&second, "event/list", "deploy"));
    c1.fails("event -name=deploy", "403");

    put("catalog/register", r#"{"Node":"x","Address":"127.0.0.9","Service":{"Service":"sql"}}"#);
    assert!(resolves(&first, "sql"), "it reads its own write");
    eventually("the external node spreads", SOON, || resolves(&second, "sql"));
    put("coordinate/update", r#"{"Node":"x","Coord":{"Vec":[0.125,0,0,0,0,0,0,0]}}"#);
    eventually("so does its coordinate", SOON, || has(&second, "coordinate/node/x", "0.125"));
    put(
        "txn",
        r#"[{"KV":{"Verb":"set","Key":"a"}},{"Node":{"Verb":"delete","Node":{"Node":"x"}}}]"#,
    );
    assert!(!resolves(&first, "sql"));
    eventually("and its removal", SOON, || !resolves(&second, "sql"));

    let checks = Vec::from_iter((0..257).map(|n| format!(r#"{{"CheckID":"{n}","Name":"a"}}"#)));
    let many = format!(r#"{{"Node":"c1","SkipNodeUpdate":true,"Checks":[{}]}}"#, checks.join(","));
    let path = format!("/v1/catalog/register?token={}", secret(&c1, "host"));
    let refused = http::request_with(server.http(), "PUT", &path, many.as_bytes()).unwrap();
    assert!(refused.body.contains("a host token can have 256"), "{refused:?}");

    // The second round shows that the request of the first one is gone.
    for _ in 0..2 {
        c2.ok("services register -name=shop");
        eventually("it is registered", SOON, || {
            resolves(&first, "shop") && resolves(&server, "shop")
        });
        put("catalog/deregister", r#"{"Node":"c2","ServiceID":"shop"}"#);
        assert!(!resolves(&first, "shop"));
        eventually("its agent obeys", SOON, || !has(&second, "agent/services", "shop"));
    }

    c2.ok("services register -name=shop");
    eventually("it is registered again", SOON, || resolves(&server, "shop"));
    put("catalog/register", &many.replace("c1", "c2"));
    eventually("the share is used up", SOON, || has(&server, "health/node/c2", r#""256""#));
    let path = format!("/v1/catalog/deregister?token={}", secret(&c2, "host"));
    let shop = br#"{"Node":"c2","ServiceID":"shop"}"#;
    let refused = http::request_with(server.http(), "PUT", &path, shop).unwrap();
    assert!(refused.body.contains("a host token can have 256"), "{refused:?}");

    second.kill();
    s1.sees("c2", "failed");
    c1.sees("c2", "failed");
    put("catalog/deregister", r#"{"Node":"c2"}"#);
    s1.sees("c2", "left");
    c1.ok(&format!("force-leave -prune -token={root} c2"));
    assert!(!s1.ok("members").contains("\nc2 ") && !s1.ok("hosts").contains("\nc2 "));

    server.kill();
    c1.sees("s1", "failed");
    assert!(send("event/fire/deploy", "").body.contains("needs a server"));
}

#[test]
fn grants_of_deregistered_services_make_room_for_new_ones() {
    let Some(lab) = lab!() else { return };
    let ([s1, c1, _], _agents) = cluster(&lab);
    let jobs = token(&lab, &s1, "jobs", r#"service_prefix "job-" { policy = "write" }"#);
    // A host has room for the grants of 24 such names.
    for n in 0..27 {
        let name = format!("job-{n:0500}");
        c1.ok(&format!("services register -id=job -name={name} -token={jobs}"));
        eventually("the server accepts it", SOON, || s1.ok("catalog services").contains(&name));
    }
}

#[test]
fn a_service_beyond_the_limit_of_grants_is_refused_with_that_limit() {
    let Some(lab) = lab!() else { return };
    let ([s1, c1, _], [_server, first, _second]) = cluster(&lab);
    let jobs = token(&lab, &s1, "jobs", r#"service_prefix "job-" { policy = "write" }"#);
    c1.await_saved_token(&jobs);
    let (agent, path) = (first.http(), format!("/v1/agent/service/register?token={jobs}"));
    let register = |n: usize| {
        let body = format!(r#"{{"ID": "{n}", "Name": "job-{n:0500}"}}"#);
        http::request_with(agent, "PUT", &path, body.as_bytes()).unwrap()
    };
    // A host has room for the grants of 24 such names, also if they are registered at once.
    let replies = thread::scope(|scope| {
        let all = Vec::from_iter((0..26).map(|n| scope.spawn(move || register(n))));
        Vec::from_iter(all.into_iter().map(|request| request.join().unwrap()))
    });
    let (accepted, refused): (Vec<_>, Vec<_>) = (0..26).partition(|n| replies[*n].status == 200);
    assert_eq!(refused.len(), 2, "{replies:?}");
    assert!(replies[refused[0]].body.contains("limit of 256 grants or 12 KiB"), "{replies:?}");
    eventually("all others are listed", SOON, || {
        s1.ok("catalog services").matches("job-").count() == 24
    });
    assert_eq!(register(accepted[0]).status, 200, "a repetition needs no room");
    c1.ok("services register -name=shop");

    let definition = format!(r#"service {{ name = "job-{:0500}", token = "{jobs}" }}"#, 99);
    fs::write(c1.file("file.hcl"), definition).unwrap();
    c1.ok("reload");
    first.line("has reached its limit of 256 grants", SOON);
    s1.ok("hosts -node=c1 -allow=job-*");
    eventually("the advice helps", SOON, || register(refused[0]).status == 200);
}

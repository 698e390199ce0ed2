//! Tests of ACL tokens on real agents: they work while servers are down, and no secret leaks.

use std::{path::Path, time::Duration};

use hickory_proto::rr::RecordType;
use serde_json::Value;

use crate::support::{Agent, Lab, Spec, eventually, http, lab, quorate, until};

const SOON: Duration = Duration::from_secs(60);
/// The secret of the management token. Client agents can check only UUID secrets against their
/// local ACL replica, so they have to ask a server about this secret.
pub(crate) const MANAGEMENT: &str = "a-secret-that-somebody-has-chosen";

fn server(lab: &Lab, n: usize, acl: &str) -> Spec {
    let mut spec = lab.agent(&format!("n{n}"), &format!("127.0.0.{n}"));
    for other in [11, 12, 13].into_iter().filter(|other| *other != n) {
        spec = spec.arg(format!("-retry-join=127.0.0.{other}"));
    }
    let spec = spec.arg("-retry-interval=300ms").arg("-server").arg("-bootstrap-expect=3");
    if acl.is_empty() { spec } else { spec.arg(format!("-hcl=acl {{ {acl} }}")) }
}

fn client(lab: &Lab, n: usize) -> Spec {
    let spec = lab.agent(&format!("n{n}"), &format!("127.0.0.{n}"));
    spec.arg("-retry-join=127.0.0.11").arg("-retry-interval=300ms")
}

/// Sends an HTTP request with `token`, and returns the status and the body of the response. An I/O
/// error is returned as status 0 with the error message.
pub(crate) fn ask(
    agent: &Agent,
    token: &str,
    method: &str,
    path: &str,
    body: &str,
) -> (u16, String) {
    let mark = if path.contains('?') { '&' } else { '?' };
    let path = format!("{path}{mark}token={token}");
    let reply = http::request_with(agent.http(), method, &path, body.as_bytes());
    reply.map_or_else(|e| (0, e.to_string()), |r| (r.status, r.body))
}

/// Creates a token with these rules. Returns its secret and its accessor.
pub(crate) fn token(agent: &Agent, name: &str, rules: &str) -> (String, String) {
    let policy = serde_json::json!({ "Name": name, "Rules": rules }).to_string();
    until("a policy is created", SOON, || {
        match ask(agent, MANAGEMENT, "PUT", "/v1/acl/policy", &policy) {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}\n{}", agent.tail())),
        }
    });
    let wanted = format!(r#"{{"Policies": [{{"Name": "{name}"}}]}}"#);
    let (status, body) = ask(agent, MANAGEMENT, "PUT", "/v1/acl/token", &wanted);
    assert_eq!(status, 200, "{body}");
    let made: Value = serde_json::from_str(&body).unwrap();
    let text = |field: &str| made[field].as_str().unwrap().to_owned();
    (text("SecretID"), text("AccessorID"))
}

fn status(agent: &Agent, token: &str, path: &str) -> u16 {
    ask(agent, token, "GET", path, "").0
}

/// The files below a directory that contain a text.
pub(crate) fn containing(dir: &Path, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap().flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(containing(&path, text));
        } else if let Ok(bytes) = std::fs::read(&path)
            && bytes.windows(text.len()).any(|part| part == text.as_bytes())
        {
            found.push(path.display().to_string());
        }
    }
    found
}

#[test]
fn tokens_work_while_all_servers_are_down() {
    let Some(lab) = lab!() else { return };
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("enabled = true default_policy = \"deny\" {tokens}");
    let specs: Vec<Spec> = (11..=13).map(|n| server(&lab, n, &acl)).collect();
    let mut servers: Vec<Agent> = specs.iter().map(Spec::spawn).collect();
    servers.iter_mut().for_each(Agent::ready);
    // The clients have no ACL settings, so they take them from the servers.
    let spec = client(&lab, 14);
    let other_spec = client(&lab, 15);
    let mut agent = spec.start();
    let other = other_spec.start();
    let rules = r#"node_prefix "" { policy = "read" } agent_prefix "" { policy = "read" }"#;
    let (reader, _) = token(&agent, "reader", rules);
    let (old, accessor) = token(&agent, "old", rules);
    let myself = "/v1/agent/self";
    eventually("gossip has turned ACLs on", SOON, || status(&other, "", myself) == 403);
    for (n, agent) in [&agent, &other, &servers[0]].into_iter().enumerate() {
        // A new token must work immediately, also on an agent other than the one that created it.
        let new = token(agent, &format!("new-{n}"), rules).0;
        for agent in [agent, &other] {
            let seen = ["", &new, &reader, &old].map(|token| status(agent, token, myself));
            assert_eq!(seen, [403, 200, 200, 200]);
        }
        assert_eq!(ask(agent, "", "GET", "/v1/catalog/nodes", ""), (200, "[]".into()));
        assert_eq!(agent.dig("n11.node.consul", RecordType::A).answers().len(), 0);
    }
    // With `initial_management` in the configuration, the ACL bootstrap is refused.
    assert_eq!(ask(&agent, "", "PUT", "/v1/acl/bootstrap", "").0, 403);
    // Clients of Consul before version 1.4 create tokens that contain their rules.
    let body = r#"{"ID": "by-hand", "Rules": "node \"\" { policy = \"read\" }"}"#;
    assert_eq!(ask(&agent, MANAGEMENT, "PUT", "/v1/acl/create", body).0, 200);
    assert!(ask(&other, "by-hand", "GET", "/v1/catalog/nodes", "").1.contains("n15"));
    // Delete the token `old` through one client. The other client must then refuse it, and save an
    // ACL replica that lacks it but still has the policy `reader`.
    let path = format!("/v1/acl/token/{accessor}");
    assert_eq!(ask(&other, MANAGEMENT, "DELETE", &path, "").0, 200);
    eventually("a deleted token is refused", SOON, || status(&agent, &old, myself) == 403);

    let copy = spec.data().join("access.json");
    eventually("the copy is on disk", SOON, || {
        std::fs::read_to_string(&copy).is_ok_and(|s| s.contains("reader") && !s.contains(&accessor))
    });

    servers.iter_mut().for_each(Agent::kill);
    let nodes = |agent: &Agent, token: &str| ask(agent, token, "GET", "/v1/catalog/nodes", "");
    for _ in 0..2 {
        assert_eq!(status(&agent, &reader, myself), 200, "{}", agent.tail());
        eventually("the others are known", SOON, || nodes(&agent, &reader).1.contains("n15"));
        assert_eq!((status(&agent, &old, myself), nodes(&agent, &old).0), (403, 403));
        assert_eq!(nodes(&agent, "").1, "[]");
        // Restart the client. The second iteration expects the same responses, now from the ACL
        // replica that the client has saved on disk.
        agent.kill();
        agent = spec.start();
    }

    // Token secrets must appear neither in a client's data directory nor in any agent's log.
    for secret in [MANAGEMENT, &reader, &old] {
        for data in [spec.data(), other_spec.data()] {
            assert_eq!(containing(data, secret), [""; 0]);
        }
        for agent in servers.iter().chain([&agent, &other]) {
            assert!(agent.process.lines_with(secret).is_empty(), "{secret}: {}", agent.tail());
        }
    }
    for path in [myself, "/v1/agent/metrics", "/v1/agent/metrics?format=prometheus"] {
        let (_, body) = ask(&other, &reader, "GET", path, "");
        assert!(![MANAGEMENT, &reader, &old].iter().any(|secret| body.contains(*secret)), "{path}");
    }
}

/// Creates a token without rules, makes requests with it, and gives it the policy that is suggested
/// from those requests. `secret` is an operator's token.
fn with_suggested_policy(lab: &Lab, agent: &Agent, secret: &str) -> String {
    let address = format!("-http-addr={}", agent.http());
    let made = ask(agent, secret, "PUT", "/v1/acl/token", r#"{"Description": "The shop!"}"#).1;
    let made: Value = serde_json::from_str(&made).unwrap();
    let shop = made["SecretID"].as_str().unwrap();
    let accessor = made["AccessorID"].as_str().unwrap();
    assert_eq!(ask(agent, shop, "PUT", "/v1/kv/shop/a", "1").0, 200);
    assert_eq!(ask(agent, shop, "GET", "/v1/kv/open", "").0, 404);
    // Read anonymously first. `acl suggest` must count the second read as one of the `shop` token,
    // although the agent has just produced the same response.
    for token in ["", shop] {
        assert_eq!(ask(agent, token, "GET", "/v1/catalog/nodes", "").0, 200);
    }
    let dir = lab.path("policies");
    let token = format!("-token={secret}");
    let dir = format!("-dir={}", dir.display());
    let mut commands = String::new();
    eventually("a policy is suggested", SOON, || {
        commands = quorate(&["acl", "suggest", &dir, &address, &token]).stdout;
        let file = lab.path("policies/the-shop.hcl");
        std::fs::read_to_string(file)
            .is_ok_and(|s| ["shop/a", "open", "node"].iter().all(|w| s.contains(w)))
    });
    for command in commands.lines().filter(|line| line.contains("=the-shop")) {
        let mut words: Vec<&str> = command.split(' ').skip(1).collect();
        words.extend([&*address, &*token]);
        assert_eq!(quorate(&words).code, Some(0), "{command}");
    }
    assert!(commands.contains(accessor), "{commands}");
    eventually("nothing is missing", SOON, || {
        !quorate(&["acl", "suggest", &address, &token]).stdout.contains("(The shop!)")
    });
    shop.to_owned()
}

#[test]
fn an_open_cluster_is_closed_step_by_step() {
    let Some(lab) = lab!() else { return };
    let mut specs: Vec<Spec> = (11..=13).map(|n| server(&lab, n, "")).collect();
    let mut servers: Vec<Agent> = specs.iter().map(Spec::start).collect();
    let agent = client(&lab, 14).start();
    eventually("keys can be written", SOON, || ask(&agent, "", "PUT", "/v1/kv/a", "1").0 == 200);
    assert_eq!(ask(&agent, "", "GET", "/v1/acl/tokens", ""), (401, "ACL support disabled".into()));

    let mut restart_with = |acl: &str| {
        for n in 0..3 {
            servers[n].terminate();
            assert!(servers[n].process.wait(SOON).is_some());
            specs[n] = server(&lab, n + 11, acl);
            servers[n] = specs[n].start();
            // Requests without a token must still find the leader after each restart.
            let has_two = || agent.get("/v1/status/leader").body.contains("8300");
            eventually("there is a leader", SOON, has_two);
        }
    };
    restart_with("enabled = true");
    eventually("access control is on", SOON, || status(&agent, "", "/v1/acl/tokens") == 403);
    eventually("keys can be written", SOON, || ask(&agent, "", "PUT", "/v1/kv/a", "2").0 == 200);
    assert_eq!(status(&agent, "", "/v1/agent/self"), 200);
    let address = format!("-http-addr={}", agent.http());
    let made = quorate(&["acl", "bootstrap", &address]);
    assert_eq!(made.code, Some(0), "{}", made.stderr);
    let secret =
        made.stdout.lines().find_map(|line| line.strip_prefix("SecretID:")).unwrap().trim();
    let again = quorate(&["acl", "bootstrap", &address]);
    assert!(
        again.stderr.contains("ACL bootstrap no longer allowed (reset index: "),
        "{}",
        again.stderr
    );

    let shop = &with_suggested_policy(&lab, &agent, secret);

    restart_with("enabled = true default_policy = \"deny\"");
    eventually("the cluster is closed", SOON, || {
        let (status, why) = ask(&agent, "", "PUT", "/v1/kv/a", "3");
        status == 403 && why.contains(r#"this rule gives it: key "a" { policy = "write" }"#)
    });
    assert_eq!(ask(&agent, secret, "PUT", "/v1/kv/a", "3"), (200, "true".into()));
    assert_eq!(ask(&agent, shop, "PUT", "/v1/kv/shop/a", "2").0, 200);
    assert_eq!(ask(&agent, shop, "PUT", "/v1/kv/a", "2").0, 403);
    assert_eq!(status(&agent, secret, "/v1/agent/self"), 200);
}

#[test]
fn a_refusal_names_the_rule_that_is_in_the_way() {
    let Some(lab) = lab!() else { return };
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("-hcl=acl {{ enabled = true default_policy = \"deny\" {tokens} }}");
    let agent = lab.agent("one", "127.0.0.11").server().arg(acl).start();
    let rules = r#"key_prefix "a/" { policy = "write" } key_prefix "a/b/c/" { policy = "deny" }
        key "a/read/x" { policy = "read" } key "x/hidden" { policy = "deny" }"#;
    let secret = format!("-token={}", token(&agent, "narrow", rules).0);
    let replace = "; in place of its deny rule, this rule gives it:";
    for (recurse, key, hint) in [
        ("true", "a/b/", format!(r#"{replace} key_prefix "a/b/c/""#)),
        ("true", "a/b/c/", format!(r#"{replace} key_prefix "a/b/c/""#)),
        ("true", "a/read/", r#"; this rule gives it: key "a/read/x""#.into()),
        ("true", "x/", r#"; this rule gives it: key_prefix "x/""#.into()),
        ("false", "x/hidden", format!(r#"{replace} key "x/hidden""#)),
    ] {
        let out = agent.run(&["kv", "delete", &secret, &format!("-recurse={recurse}"), key]);
        assert!(out.stderr.contains(&format!("{hint} {{ policy = \"write\" }})")), "{out:?}");
    }
}

/// The public key of an external JWT issuer. It has signed [`WEB`], a JWT for the service `web`
/// that expires in the year 2100.
pub(crate) const KEY: &str = "-----BEGIN PUBLIC KEY-----\n\
    MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEyn/pE5sAkXJ1YYJNKMDZhEHg1Ons\n\
    AZJ7jbKvRbSTGo5NzJfX7/z0U50bptHVYvox1KQ/7NgZ6m2upb83dg7gMw==\n\
    -----END PUBLIC KEY-----\n\n";
pub(crate) const WEB: &str = "\
    eyJhbGciOiJFUzI1NiIsInR5cCI6IkpXVCJ9.eyJpc3MiOiJzaG9wIiwiYXVkIjpbInF1b3JhdGUiXSwiaWF0Ijo\
    xNzAwMDAwMDAwLCJleHAiOjQxMDI0NDQ4MDAsInN1YiI6IjEiLCJuYW1lIjoid2ViIiwiZ3JvdXBzIjpbImRldiI\
    sIm9wcyJdLCJhZG1pbiI6dHJ1ZSwibnVtYmVyIjo1LCJpbm5lciI6eyJhIjoiYiJ9fQ.1iQNMxuBi-Gs5kmrYPJw\
    6tGVMDBX-pDpedJREVYoQv4IOcXMikwURGYpPXB8R35-5qiiMZGbCtTEKYiV3ziTsQ";

#[test]
fn programs_log_in_at_any_agent_with_a_token_of_another_system() {
    let Some(lab) = lab!() else { return };
    let acl = format!(
        "enabled = true default_policy = \"deny\" enable_token_persistence = true \
         tokens {{ initial_management = \"{MANAGEMENT}\" }}"
    );
    let first = lab.agent("n11", "127.0.0.11").arg("-server").arg("-bootstrap-expect=1");
    let spec = first.arg(format!("-hcl=acl {{ {acl} }}"));
    let mut server = spec.start();
    let agent = client(&lab, 14).start();
    let method = serde_json::json!({
        "Name": "shop", "Type": "jwt", "MaxTokenTTL": "5m",
        "Config": {
            "JWTValidationPubKeys": [KEY], "BoundAudiences": ["quorate"],
            "ClaimMappings": { "name": "name" },
        },
    });
    let rule = r#"{"AuthMethod": "shop", "BindType": "service", "BindName": "${value.name}"}"#;
    until("a login method is created", SOON, || {
        match ask(&agent, MANAGEMENT, "PUT", "/v1/acl/auth-method", &method.to_string()) {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}\n{}", agent.tail())),
        }
    });
    assert_eq!(ask(&agent, MANAGEMENT, "PUT", "/v1/acl/binding-rule", rule).0, 200);
    let wanted = serde_json::json!({ "AuthMethod": "shop", "BearerToken": WEB }).to_string();
    // Login must ignore an invalid ACL token ("old"), which a program may still have in its
    // environment.
    let (status, body) = ask(&agent, "old", "POST", "/v1/acl/login", &wanted);
    assert_eq!(status, 200, "{body}");
    let made: Value = serde_json::from_str(&body).unwrap();
    let secret = made["SecretID"].as_str().unwrap();
    let register = |name: &str| {
        let service = format!(r#"{{"Name": "{name}"}}"#);
        ask(&agent, secret, "PUT", "/v1/agent/service/register", &service).0
    };
    eventually("the agent knows the token", SOON, || register("web") == 200);
    assert_eq!(register("db"), 403);
    let wrong = wanted.replace(&WEB[WEB.len() - 6..], "AAAAAA");
    assert_eq!(ask(&agent, "", "POST", "/v1/acl/login", &wrong).0, 500);

    // Make the login token the server's default token, which must survive a restart.
    let token = format!(r#"{{"Token": "{secret}"}}"#);
    let path = "/v1/agent/token/default";
    assert_eq!(ask(&server, MANAGEMENT, "PUT", path, &token).0, 200);
    server.kill();
    server = spec.start();
    eventually("the token is used", SOON, || {
        ask(&server, "", "GET", "/v1/catalog/services", "").1.contains("web")
    });
    assert_eq!(ask(&agent, secret, "POST", "/v1/acl/logout", "").0, 200);
    assert_eq!(register("web"), 403, "the token has ended at once");
}

#[test]
fn some_paths_are_closed_and_some_clients_only_read() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("one", "127.0.0.10").server().arg("-allow-write-http-from=10.0.0.0/8");
    let one = one.arg("-hcl=http_config { block_endpoints = [\"/v1/event\"] }").start();
    let leave = one.run(&["leave"]);
    assert_eq!(leave.code, Some(1), "{leave:?}");
    assert!(leave.stderr.contains("Access is restricted"), "{leave:?}");
    let events = one.get("/v1/event/list");
    let blocked = "Endpoint is blocked by agent configuration";
    assert_eq!((events.status, events.body.as_str()), (403, blocked));
    assert_eq!(one.run(&["members"]).code, Some(0));
}

#[test]
fn one_server_closes_the_cluster_and_snapshots_keep_tokens() {
    let Some(lab) = lab!() else { return };
    let open = format!(r#"enabled = true tokens {{ initial_management = "{MANAGEMENT}" }}"#);
    let closed = format!(r#"{open} default_policy = "deny""#);
    let servers = [(11, &open), (12, &open), (13, &closed)];
    let all = servers.map(|(n, acl)| server(&lab, n, acl).start());
    eventually("it is closed, whoever leads", SOON, || {
        all.iter().all(|agent| status(agent, "", "/v1/kv/a") == 403)
    });

    let (secret, accessor) = token(&all[0], "reader", r#"key_prefix "" { policy = "read" }"#);
    let file = lab.path("all.snap");
    let with = format!("-token={MANAGEMENT}");
    let snapshot = |command| {
        let done = all[0].run(&["snapshot", command, &with, file.to_str().unwrap()]);
        assert_eq!(done.code, Some(0), "{done:?}");
    };
    snapshot("save");
    let path = format!("/v1/acl/token/{accessor}");
    assert_eq!(ask(&all[0], MANAGEMENT, "DELETE", &path, "").0, 200);
    eventually("it is refused", SOON, || status(&all[1], &secret, "/v1/kv/a") == 403);
    snapshot("restore");
    eventually("it works again", SOON, || status(&all[1], &secret, "/v1/kv/a") == 404);
}

#[test]
fn dns_has_a_token_of_its_own_and_why_says_how_much_one_sees() {
    let Some(lab) = lab!() else { return };
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("enabled = true default_policy = \"deny\" {tokens}");
    let spec = lab.agent("n11", "127.0.0.11").server().arg(format!("-hcl=acl {{ {acl} }}"));
    let agent = spec.start();
    let (reader, _) = token(&agent, "reader", r#"node_prefix "" { policy = "read" }"#);
    assert_eq!(agent.dig("n11.node.consul", RecordType::A).answers().len(), 0);
    let body = format!(r#"{{"Token": "{reader}"}}"#);
    assert_eq!(ask(&agent, MANAGEMENT, "PUT", "/v1/agent/token/dns", &body).0, 200);
    eventually("DNS knows the token", SOON, || {
        agent.dig("n11.node.consul", RecordType::A).answers().len() == 1
    });
    assert_eq!(ask(&agent, "", "GET", "/v1/catalog/nodes", "").1, "[]");
    // `why` must not claim that all is healthy if the token can read only part of the catalog.
    let why = |token: &str| agent.run(&["why", &format!("-token={token}")]).stdout;
    assert_eq!(why(&reader), "No known problems, but this token can read only 1 node.\n");
    assert_eq!(why(MANAGEMENT), "All nodes and instances are healthy.\n");
}

#[test]
fn a_failed_node_does_not_name_a_hidden_observer() {
    let Some(lab) = lab!() else { return };
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("-hcl=acl {{ enabled = true default_policy = \"deny\" {tokens} }}");
    let agent = lab.agent("n11", "127.0.0.11").server().arg(acl).start();
    let (reader, _) = token(&agent, "reader", r#"node "n12" { policy = "read" }"#);
    let checks = |token: &str| ask(&agent, token, "GET", "/v1/health/node/n12", "").1;
    let mut other = client(&lab, 12).start();
    eventually("it has joined", SOON, || checks(&reader).contains("passing"));
    other.kill();
    eventually("it has failed", SOON, || checks(MANAGEMENT).contains("noticed by n11"));
    let seen = checks(&reader);
    assert!(seen.contains("critical") && !seen.contains("n11"), "{seen}");
}

#[test]
fn lists_of_keys_and_sessions_say_that_something_is_missing() {
    let Some(lab) = lab!() else { return };
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("enabled = true default_policy = \"deny\" {tokens}");
    let server = lab.agent("n11", "127.0.0.11").server().arg(format!("-hcl=acl {{ {acl} }}"));
    let server = server.start();
    let client = client(&lab, 12).start();
    let rules = r#"key_prefix "a/" { policy = "read" } session "n11" { policy = "read" }"#;
    let (reader, _) = token(&server, "reader", rules);
    for (path, body) in [
        ("/v1/kv/a/1", ""),
        ("/v1/kv/b/1", ""),
        ("/v1/session/create", r#"{"Node": "n11"}"#),
        ("/v1/session/create", r#"{"Node": "n12"}"#),
    ] {
        let made = || ask(&client, MANAGEMENT, "PUT", path, body).0 == 200;
        eventually("it is created", SOON, made);
    }
    let intention = r#"{"SourceName": "web", "DestinationName": "db", "Action": "allow"}"#;
    assert_eq!(ask(&client, MANAGEMENT, "POST", "/v1/connect/intentions", intention).0, 200);
    for (path, is_filtered) in [
        ("/v1/kv/?recurse", true),
        ("/v1/kv/a/?recurse", false),
        ("/v1/kv/b/?recurse", true),
        ("/v1/kv/?keys", true),
        ("/v1/kv/?keys&separator=/&stale", true),
        ("/v1/kv/a/?keys", false),
        ("/v1/session/list?", true),
        ("/v1/session/node/n11?", false),
        ("/v1/session/node/n12?", true),
        ("/v1/connect/intentions?consistent", true),
    ] {
        // Anonymous requests do not get the header, because it reveals that hidden results exist.
        for (token, says) in [(&*reader, is_filtered), (MANAGEMENT, false), ("", false)] {
            for agent in [&server, &client] {
                let path = format!("{path}&token={token}");
                let reply = http::request(agent.http(), "GET", &path).unwrap();
                let header = reply.header("x-consul-results-filtered-by-acls");
                assert_eq!(header, says.then_some("true"), "{path}: {reply:?}");
            }
        }
    }
    let lists = ["kv export", "kv get -recurse b/", "kv get -keys", "intention list"];
    for line in lists.into_iter().chain(["history db", "rtt n11 n12", "catalog nodes"]) {
        for (token, notes) in [(&*reader, 1), ("", 1), ("anonymous", 1), (MANAGEMENT, 0)] {
            let line = format!("{line} -token={token}");
            let out = server.run(&Vec::from_iter(line.split(' ')));
            assert_eq!(out.stderr.matches("hide entries").count(), notes, "{line}: {out:?}");
            assert!(!out.stderr.contains("There are no"), "{line}: {out:?}");
        }
    }
}

#[test]
fn parameters_reveal_nothing_of_a_hidden_service() {
    let Some(lab) = lab!() else { return };
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("enabled = true default_policy = \"deny\" {tokens}");
    let agent =
        lab.agent("n11", "127.0.0.11").server().arg(format!("-hcl=acl {{ {acl} }}")).start();
    let (reader, _) = token(&agent, "reader", r#"node_prefix "" { policy = "read" }"#);
    let db = r#"{"Name": "db", "Port": 5432}"#;
    assert_eq!(ask(&agent, MANAGEMENT, "PUT", "/v1/agent/service/register", db).0, 200);
    let has_node = |token: &str, query: &str| {
        let path = format!("/v1/internal/ui/catalog?nodes=1{query}");
        ask(&agent, token, "GET", &path, "").1.contains("n11")
    };
    let is_ready = || has_node(MANAGEMENT, "&service=db") && has_node(&reader, "");
    eventually("the node is listed", SOON, is_ready);
    assert!(!has_node(&reader, "&service=db"));
    for port in [5432, 1] {
        let path = format!("/v1/catalog/services?filter=ServicePort=={port}&token={reader}");
        let reply = http::request(agent.http(), "GET", &path).unwrap();
        assert_eq!(reply.header("x-consul-results-filtered-by-acls"), Some("true"), "{reply:?}");
    }
    assert_eq!(ask(&agent, MANAGEMENT, "PUT", "/v1/agent/maintenance?enable=true", "").0, 200);
    let problems = |token: &str| ask(&agent, token, "GET", "/v1/quorate/problems", "").1;
    eventually("the node is a problem", SOON, || problems(&reader).contains("n11"));
    assert!(problems(&reader).contains(r#""Instances":0"#), "{}", problems(&reader));
    assert!(!problems(MANAGEMENT).contains(r#""Instances":0"#), "{}", problems(MANAGEMENT));
}

#[test]
fn a_token_that_gets_another_policy_keeps_its_roles() {
    let Some(lab) = lab!() else { return };
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("enabled = true default_policy = \"deny\" {tokens}");
    let agent =
        lab.agent("n11", "127.0.0.11").server().arg(format!("-hcl=acl {{ {acl} }}")).start();
    let (_, accessor) = token(&agent, "first", r#"key "a" { policy = "read" }"#);
    let _ = token(&agent, "second", r#"key "b" { policy = "read" }"#);
    let run = |words: &[&str]| {
        let management = format!("-token={MANAGEMENT}");
        let done = agent.run(&[words, &[&management]].concat());
        assert_eq!(done.code, Some(0), "{words:?}: {done:?}");
        done.stdout
    };
    run(&["acl", "role", "create", "-name=team", "-policy-name=second"]);
    let accessor = format!("-accessor-id={accessor}");
    let update = ["acl", "token", "update", &accessor];
    run(&[&update[..], &["-append-role-name=team"]].concat());
    let shown = run(&[&update[..], &["-append-policy-name=second"]].concat());
    for name in ["- first\n", "- second\n", "- team\n"] {
        assert!(shown.contains(name), "{name:?} is missing: {shown}");
    }
    // Updating only the description must keep the token's policies and roles.
    let shown = run(&[&update[..], &["-description=shop"]].concat());
    for name in [" shop\n", "- first\n", "- second\n", "- team\n"] {
        assert!(shown.contains(name), "{name:?} is missing: {shown}");
    }
    // `-policy-name` replaces the token's policies, but not its roles.
    let shown = run(&[&update[..], &["-policy-name=second", "-append-role-name=team"]].concat());
    assert!(!shown.contains("- first\n") && shown.contains("- team\n"), "{shown}");
    let shown = run(&[&update[..], &["-policy-name="]].concat());
    assert!(!shown.contains("Policies:") && shown.contains("- team\n"), "{shown}");
    let shown = run(&["acl", "role", "update", "-name=team", "-description=night"]);
    assert!(shown.contains("- second\n") && shown.contains("night"), "{shown}");
}

/// A client's saved copy of the ACLs carries the time of its last change, which may be long ago.
/// Right after a restart, the client must ask a server whether the copy is current. Otherwise
/// `acl_copy_age` in `quorate info` would be high, as if replication had failed.
#[test]
fn a_restart_confirms_the_copy_of_tokens_at_once() {
    let Some(lab) = lab!() else { return };
    let acl = format!("enabled = true tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let server = lab.agent("n11", "127.0.0.11").server().arg(format!("-hcl=acl {{ {acl} }}"));
    let _server = server.start();
    let spec = client(&lab, 14);
    let file = spec.data().join("access.json");
    let mut agent = spec.start();
    let read = || std::fs::read_to_string(&file).unwrap_or_default();
    eventually("the copy is on disk", SOON, || read().contains("\"confirmed\":"));
    agent.terminate();
    assert!(agent.process.wait(SOON).is_some());
    let mut saved: Value = serde_json::from_str(&read()).unwrap();
    saved["confirmed"] = 1.into();
    std::fs::write(&file, saved.to_string()).unwrap();
    let agent = spec.start();
    // Wait less than 30 s, because after that time the agent's regular blocking query for ACL
    // changes would return and reset `acl_copy_age` anyway.
    eventually("the copy is confirmed", Duration::from_secs(20), || {
        let info = agent.run(&["info", &format!("-token={MANAGEMENT}")]).stdout;
        let age = info.lines().find_map(|line| line.trim().strip_prefix("acl_copy_age = "));
        age.is_some_and(|age| age.len() < 4)
    });
}

#[test]
fn only_an_explicit_setting_opens_a_cluster_again() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("n11", "127.0.0.11").server();
    let with = |acl: &str| spec.clone().arg(format!("-hcl=acl {{ {acl} }}"));
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    // Restart the server with each configuration in turn. `want` has the expected HTTP statuses of
    // an anonymous KV write and of an anonymous request to list tokens.
    for (spec, want) in [
        (with(&format!("enabled = true default_policy = \"deny\" {tokens}")), [403, 403]),
        (spec.clone(), [403, 403]),
        (with("enabled = true"), [200, 403]),
        (with("enabled = false"), [200, 401]),
    ] {
        let mut agent = spec.start();
        let write = |token| ask(&agent, token, "PUT", "/v1/kv/a", "").0;
        eventually("it leads", SOON, || write(MANAGEMENT) == 200);
        until(&format!("{spec:?} answers {want:?}"), SOON, || {
            let got = [write(""), status(&agent, "", "/v1/acl/tokens")];
            if got == want { Ok(()) } else { Err(format!("{got:?}")) }
        });
        agent.terminate();
        assert!(agent.process.wait(SOON).is_some());
    }
}

#[test]
fn commands_show_and_assign_templated_policies() {
    let Some(lab) = lab!() else { return };
    let acl = format!("-hcl=acl {{ enabled = true tokens {{ master = \"{MANAGEMENT}\" }} }}");
    let agent = lab.agent("one", "127.0.0.11").server().arg(acl).start();
    let (secret, accessor) = token(&agent, "shop", r#"key "shop" { policy = "read" }"#);
    let run = |command: &str| {
        let line = format!("acl {command} -token={MANAGEMENT}");
        let output = agent.run(&Vec::from_iter(line.split(' ')));
        assert_eq!(output.code, Some(0), "{command}: {}", output.stderr);
        output.stdout
    };
    let hcl = lab.write("one.hcl", r#"TemplatedPolicy "builtin/node" { Name = "a" }"#);
    let two = r#"{"TemplatedPolicy": {"builtin/service": [{"Name": "b"}, {"Name": "c"}]}}"#;
    let json = lab.write("two.json", two);
    run("role create -name=r -templated-policy=builtin/service -var=name:old");
    for update in ["role update -name=r".to_owned(), format!("token update -id={accessor}")] {
        for (flags, want) in [
            (format!("-replace-templated-policy-file={}", hcl.display()), "a"),
            (format!("-append-templated-policy-file={}", json.display()), "abc"),
            ("-append-templated-policy=builtin/node -var=Name:a".into(), "abc"),
            ("-description=other".into(), "abc"),
            ("-replace-templated-policy=builtin/service -var=name:d".into(), "d"),
        ] {
            let shown = run(&format!("{update} {flags} -format=json"));
            let shown: Value = serde_json::from_str(&shown).unwrap();
            let all = shown["TemplatedPolicies"].as_array().unwrap();
            let names = all.iter().map(|one| one["TemplateVariables"]["name"].as_str().unwrap());
            assert_eq!(String::from_iter(names), want, "{update} {flags}");
        }
    }
    let expanded = format!("token read -expanded -id={accessor}");
    for (command, want) in [
        ("templated-policy list", "\nbuiltin/dns\n"),
        ("templated-policy read -name=builtin/node -meta", r#"node "{{.Name}}""#),
        ("templated-policy preview -name=builtin/node -var=name:x", r#"node "x""#),
        ("templated-policy preview -name=builtin/dns", "query_prefix"),
        (&format!("templated-policy preview -file={}", hcl.display()), r#"node "a""#),
        (&expanded, r#"key "shop""#),
        (&expanded, r#"service "d-sidecar-proxy""#),
        (&expanded, "Resolved By Agent: one\nDefault Policy:    allow"),
        ("token list -format=json", &secret),
    ] {
        let shown = run(command);
        assert!(shown.contains(want), "{command}: {shown}");
    }
    assert!(!run("token list").contains(&secret));
}

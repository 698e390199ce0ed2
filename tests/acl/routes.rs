//! Calls every HTTP route under default-deny ACLs: without a token, with too few permissions, and
//! with exactly the permissions that `routes.txt` lists for the route.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use crate::{
    acl::tokens::{KEY, MANAGEMENT, WEB, ask, token},
    support::{Agent, lab, quorate, until},
};

const SOON: Duration = Duration::from_secs(60);
const LEVELS: [&str; 3] = ["deny", "read", "write"];
/// Placeholders in `routes.txt` for the ID of an object, such as a session. Each comes with the
/// request and body that create the object. `NAME` in a body is replaced by an unused name.
const RECORDS: [(&str, &str, &str); 8] = [
    ("$session", "PUT /v1/session/create", ""),
    ("$query", "POST /v1/query", r#"{"Name": "NAME", "Service": {"Service": "web"}}"#),
    ("$intention", "POST /v1/connect/intentions", INTENTION),
    ("$token", "PUT /v1/acl/token", "{}"),
    ("$policy", "PUT /v1/acl/policy", r#"{"Name": "NAME"}"#),
    ("$role", "PUT /v1/acl/role", r#"{"Name": "NAME"}"#),
    ("$binding", "PUT /v1/acl/binding-rule", BINDING),
    ("$legacy", "PUT /v1/acl/create", r#"{"Type": "client"}"#),
];
const INTENTION: &str = r#"{"SourceName": "NAME", "DestinationName": "db", "Action": "allow"}"#;
const BINDING: &str = r#"{"AuthMethod": "jwt", "BindType": "service", "BindName": "NAME"}"#;
/// Consul supports blocking queries on the paths that begin with one of these prefixes and contain
/// no word of [`NOT_BLOCKING`].
const BLOCKING: &str = "acl/ agent/connect/ catalog/ config/ connect/ coordinate/ event/ health/ \
    internal/ui/ kv/ query session/";
const NOT_BLOCKING: &str = "/check? /configuration /datacenters /exact? /execute /explain \
    /replication /suggestions /templated- /translate/ $intention";

/// ACL rules with the access level in `levels` for each resource there, and the level `others` for
/// the rest.
fn rules(levels: &[(&str, &str)], others: &str) -> String {
    let level = |kind| levels.iter().find(|(k, _)| *k == kind).map_or(others, |(_, level)| level);
    let prefixes = ["agent", "event", "key", "node", "query", "session"]
        .map(|kind| format!("{kind}_prefix \"\" {{ policy = {:?} }}\n", level(kind)));
    let wholes = ["keyring", "mesh", "operator"].map(|k| format!("{k} = {:?}\n", level(k)));
    // Deny `acl` unless it is asked for, because `acl:write` lets a token get any other permission.
    let acl = if levels.iter().any(|(kind, _)| *kind == "acl") { level("acl") } else { "deny" };
    let service = level("service");
    let intention = level("intention");
    let rest = format!("service_prefix \"\" {{ policy = {service:?} intentions = {intention:?} }}");
    format!("{}{}acl = {acl:?}\n{rest}", prefixes.concat(), wholes.concat())
}

/// Sends a request, and returns the status and the first line of the body. The rest is not read,
/// because some routes stream forever.
fn answer(agent: &Agent, secret: &str, request: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(agent.http()).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    let headers = format!("X-Consul-Token: {secret}\r\nContent-Length: {}", body.len());
    let whole = format!("{request} HTTP/1.0\r\nHost: localhost\r\n{headers}\r\n\r\n{body}");
    stream.write_all(whole.as_bytes()).unwrap();
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    let status = lines.next().expect(request).split(' ').nth(1).unwrap().to_owned();
    if request.ends_with("/monitor") {
        return status;
    }
    format!("{status} {}", lines.skip_while(|line| !line.is_empty()).nth(1).unwrap_or_default())
}

fn begins(answer: &str, pattern: &str) -> bool {
    let (start, later) = pattern.split_once(" ... ").unwrap_or((pattern, ""));
    answer.starts_with(start) && answer.contains(later)
}

/// Sends `request` with the management token until it succeeds. Returns the ID of the created
/// object, or an empty string if the response has none.
fn create(agent: &Agent, request: &str, body: &str) -> String {
    let (method, path) = request.split_once(' ').unwrap();
    let (made, _) = until(path, SOON, || match ask(agent, MANAGEMENT, method, path, body) {
        (200, body) => Ok(serde_json::from_str::<Value>(&body).unwrap_or_default()),
        other => Err(format!("{other:?}\n{}", agent.tail())),
    });
    made["AccessorID"].as_str().or(made["ID"].as_str()).unwrap_or_default().to_owned()
}

/// Creates the service, intention, ACL objects and other data that the requests in `routes.txt`
/// read and change. `config` configures the auth method.
fn fill(agent: &Agent, config: &Value) {
    let web = json!({ "Name": "web", "Port": 80, "Connect": { "Native": true },
        "Check": { "TTL": "1h", "Status": "passing" } });
    create(agent, "PUT /v1/agent/service/register", &web.to_string());
    create(agent, "PUT /v1/config", r#"{"Kind": "service-defaults", "Name": "web"}"#);
    create(agent, "POST /v1/connect/intentions", &INTENTION.replace("NAME", "web"));
    create(agent, "PUT /v1/acl/role", r#"{"Name": "first"}"#);
    let method = json!({ "Name": "jwt", "Type": "jwt", "Config": config });
    create(agent, "PUT /v1/acl/auth-method", &method.to_string());
    create(agent, "PUT /v1/acl/binding-rule", &BINDING.replace("NAME", "web"));
    let counts = r#"[{"source": "web", "destination": "db", "connections": 1}]"#;
    create(agent, "POST /v1/quorate/proxy/counts", counts);
    until("the history has begun", SOON, || {
        create(agent, "PUT /v1/agent/check/fail/service:web", "");
        create(agent, "PUT /v1/agent/check/pass/service:web", "");
        let found = answer(agent, MANAGEMENT, "GET /v1/quorate/history?service=web", "");
        if begins(&found, "200 [{") { Ok(()) } else { Err(found) }
    });
    until("the pair is known", SOON, || {
        let found = answer(agent, MANAGEMENT, "GET /v1/quorate/suggestions", "");
        if begins(&found, r#"200 {"Pairs":1,"#) { Ok(()) } else { Err(found) }
    });
}

/// The requests in `routes.txt`, each with the permissions in the heading of its section.
fn requests() -> Vec<(String, String)> {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/routes.txt");
    let text = std::fs::read_to_string(file).unwrap();
    let mut needs = "";
    let mut all = Vec::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.starts_with('[') {
            true => needs = line.trim_matches(['[', ']']),
            false => all.push((needs.to_owned(), line.to_owned())),
        }
    }
    all
}

/// All routes, such as `GET /v1/kv/{*key}`, with the permissions that their requests need.
pub(crate) fn permissions() -> BTreeMap<String, BTreeSet<String>> {
    let table = net_tokio::http::routes_as_markdown();
    let route = |row: &str| row[2..].replacen("| `", "", 1).split('`').next().unwrap().to_owned();
    let mut all = BTreeMap::from_iter(table.lines().skip(2).map(|r| (route(r), BTreeSet::new())));
    for (needs, line) in requests() {
        let request = line.split(['|', '?']).next().unwrap().trim();
        let fixed = |route: &str| match route.split(['{', '}']).collect::<Vec<_>>()[..] {
            [head, _, tail] if request.starts_with(head) && request.ends_with(tail) => {
                head.len() + tail.len()
            }
            [whole] if whole == request => usize::MAX,
            _ => 0,
        };
        let found = all.iter_mut().filter(|(r, _)| fixed(r) > 0).max_by_key(|(r, _)| fixed(r));
        found.expect(request).1.insert(needs);
    }
    all
}

/// Asserts that each route that supports blocking queries in Consul returns an index, and blocks
/// when it is given that index.
fn reads_block(agent: &Agent) {
    const WAIT: Duration = Duration::from_millis(400);
    let mut paths = Vec::new();
    for (n, (_, line)) in requests().into_iter().enumerate() {
        let request = line.split(" | ").next().unwrap();
        let Some(mut path) = request.strip_prefix("GET /v1/").map(String::from) else { continue };
        if !BLOCKING.split(' ').any(|start| path.starts_with(start))
            || NOT_BLOCKING.split(' ').any(|part| path.contains(part))
        {
            continue;
        }
        if let Some((kind, request, body)) = RECORDS.iter().find(|(kind, ..)| path.contains(kind)) {
            let id = create(agent, request, &body.replace("NAME", &format!("b{n}")));
            path = path.replace(kind, &id);
        }
        let sign = if path.contains('?') { '&' } else { '?' };
        paths.push(format!("/v1/{path}{sign}token={MANAGEMENT}"));
    }
    assert!(paths.len() > 40, "{paths:?}");
    let blocks = |path: &str| {
        let index = |path: &str| agent.get(path).header("x-consul-index").map(String::from);
        let Some(first) = index(path) else { return false };
        let began = Instant::now();
        let second = index(&format!("{path}&index={first}&wait={WAIT:?}"));
        // The query must return a new index, or have waited. This cannot fail by chance, because a
        // busy machine only makes the query take longer.
        second.is_some_and(|second| second != first || began.elapsed() >= WAIT / 2)
    };
    let wrong = thread::scope(|scope| {
        let blocks = &blocks;
        let all = paths.iter().map(|path| scope.spawn(move || (!blocks(path)).then_some(path)));
        let all = Vec::from_iter(all);
        Vec::from_iter(all.into_iter().filter_map(|one| one.join().unwrap()))
    });
    assert!(wrong.is_empty(), "these do not block: {wrong:#?}");
}

#[test]
fn each_route_has_a_request() {
    let mut missing = permissions();
    missing.retain(|_, needs| needs.is_empty());
    assert!(missing.is_empty(), "add to tests/routes.txt: {:?}", missing.keys());
}

#[test]
fn each_route_needs_exactly_its_permissions() {
    let Some(lab) = lab!() else { return };
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("-hcl=acl {{ enabled = true default_policy = \"deny\" {tokens} }}");
    let encrypt = format!("-encrypt={}", quorate(&["keygen"]).stdout.trim());
    let agent = lab.agent("n11", "127.0.0.11").server().arg(acl).arg(encrypt).start();
    let config = json!({ "JWTValidationPubKeys": [KEY], "BoundAudiences": ["quorate"] });
    fill(&agent, &config);
    reads_block(&agent);
    let wanted = r#"{"TemplatedPolicies": [{"TemplateName": "builtin/metrics"}]}"#;
    let made = ask(&agent, MANAGEMENT, "PUT", "/v1/acl/token", wanted).1;
    let scraper =
        serde_json::from_str::<Value>(&made).unwrap()["SecretID"].as_str().unwrap().to_owned();
    let mut secrets = BTreeMap::new();
    let mut wrong = Vec::new();
    let mut secret = |rules: String| -> String {
        let name = format!("p{}", secrets.len());
        secrets.entry(rules).or_insert_with_key(|rules| token(&agent, &name, rules).0).clone()
    };
    for (n, (heading, line)) in requests().into_iter().enumerate() {
        let mut line = line.replace("$jwt", WEB).replace("$config", &config.to_string());
        if let Some((kind, request, body)) = RECORDS.iter().find(|(kind, ..)| line.contains(kind)) {
            let id = create(&agent, request, &body.replace("NAME", &format!("r{n}")));
            line = line.replace(kind, &id);
        }
        let parts = Vec::from_iter(line.split(" | "));
        let part = |word| parts.iter().find_map(|part| part.strip_prefix(word));
        let with = part("with ").unwrap_or("200");
        let without = part("without ").unwrap_or("403");
        let body = parts.get(1).filter(|part| !part.starts_with("with")).unwrap_or(&"");
        let needs = Vec::from_iter(heading.split(' ').filter_map(|need| need.split_once(':')));
        let mut callers = vec![("no token".to_owned(), String::new(), heading.is_empty())];
        for &(kind, needed) in &needs {
            for lesser in LEVELS.into_iter().take_while(|level| *level != needed) {
                let rules = rules(&[(kind, lesser)], "write");
                callers.push((format!("all but {kind}:{lesser}"), secret(rules), false));
            }
        }
        let exact = if heading == "metrics" {
            callers.push(("management".into(), MANAGEMENT.into(), false));
            scraper.clone()
        } else {
            secret(rules(&needs, "deny"))
        };
        callers.push((format!("[{heading}]"), exact, true));
        if heading.contains(':') {
            callers.insert(0, ("builtin/metrics".into(), scraper.clone(), false));
        }
        for (who, secret, is_allowed) in callers {
            let got = answer(&agent, &secret, parts[0], body);
            let is_refused = !heading.is_empty() && begins(&got, without);
            if is_refused == is_allowed || is_allowed && !begins(&got, with) {
                wrong.push(format!("{}, {who}: {got:.200}", parts[0]));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn no_route_parses_a_large_body_for_a_caller_without_permissions() {
    let Some(lab) = lab!() else { return };
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("-hcl=acl {{ enabled = true default_policy = \"deny\" {tokens} }}");
    let agent = lab.agent("n11", "127.0.0.11").server().arg(acl).start();
    create(&agent, "PUT /v1/acl/token", "{}");
    let writer = token(&agent, "web", r#"service "web" { policy = "write" }"#).0;
    let invalid = "x".repeat(100_000);
    let mut wrong = Vec::new();
    for (_, line) in requests().into_iter().filter(|(needs, _)| !needs.is_empty()) {
        let request = line.split(" | ").next().unwrap();
        if !request.starts_with("GET") {
            let got = answer(&agent, "", request, &invalid);
            if !got.starts_with("403") {
                wrong.push(format!("{request}: {got:.200}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    let login = answer(&agent, "", "POST /v1/acl/login", &invalid.repeat(2));
    assert!(login.starts_with("400 the request body is too large"), "{login}");
    let reader = token(&agent, "reader", r#"key "a" { policy = "read" }"#).0;
    for (secret, request, status) in [
        (&writer, "PUT /v1/agent/service/register", "400"),
        (&writer, "PUT /v1/catalog/register", "400"),
        (&reader, "PUT /v1/catalog/register", "403 Permission denied"),
        (&reader, "PUT /v1/txn", "400"),
    ] {
        let got = answer(&agent, secret, request, &invalid);
        assert!(got.starts_with(status), "{request}: {got}");
    }
}

//! Tries each input of `docs/reference/limits.md` at its limit and just past it. The agent's memory
//! is capped, so it crashes if it needs many times the size of an input.

mod cluster;
mod network;
mod overload;
mod quotas;

use std::{fs::File, io::Write as _, net::TcpStream, time::Duration};

use net_tokio::base::text::escape;
use serde_json::{Value, json};

use crate::{
    acl::tokens::{KEY, WEB},
    support::{Agent, Lab, Spec, eventually, http, lab, quorate},
};

const SOON: Duration = Duration::from_secs(60);
const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// A method with a path, and a body.
type Request = (String, String);
/// A limited input: its name, its limit, a part of the expected error, and a function that builds a
/// request of a given size.
type Input = (&'static str, usize, &'static str, fn(usize) -> Request);

fn get(path: &str) -> Request {
    (format!("GET /v1/{path}"), String::new())
}

fn put(path: &str, body: &Value) -> Request {
    (format!("PUT /v1/{path}"), body.to_string())
}

fn post(path: &str, body: &Value) -> Request {
    (format!("POST /v1/{path}"), body.to_string())
}

fn text(bytes: usize) -> String {
    "x".repeat(bytes)
}

fn pairs(count: usize) -> Value {
    Value::from_iter((0..count).map(|n| (format!("k{n}"), "")))
}

fn send(agent: &Agent, (line, body): &Request) -> http::Reply {
    let (method, path) = line.split_once(' ').unwrap();
    let reply = http::request_with(agent.http(), method, path, body.as_bytes());
    reply.unwrap_or_else(|e| panic!("{line:.80}: {e}\n{}", agent.tail()))
}

#[track_caller]
fn accepted(agent: &Agent, what: &str, request: &Request) -> http::Reply {
    let reply = send(agent, request);
    assert_eq!(reply.status, 200, "{what}: {:.300}", reply.body);
    reply
}

#[track_caller]
fn refused(agent: &Agent, what: &str, request: &Request, why: &str) {
    let http::Reply { status, body, .. } = send(agent, request);
    assert!(status >= 400 && body.contains(why), "{what}: {status} {body:.300}");
}

fn try_all(agent: &Agent, inputs: &[Input]) {
    for (what, limit, why, request) in inputs {
        accepted(agent, what, &request(*limit));
        refused(agent, what, &request(limit + 1), why);
    }
}

fn capped_agent(lab: &Lab) -> Agent {
    capped(lab.agent("one", "127.0.0.10"))
}

/// Starts a server whose memory is capped on Linux. ACLs are enabled, but the default token is the
/// management token, so requests need no token.
fn capped(spec: Spec) -> Agent {
    let acl = r#"-hcl=acl { enabled = true tokens { initial_management = "m" default = "m" } }"#;
    let agent = spec.server().arg(acl).start();
    eventually("the token exists", SOON, || agent.get("/v1/acl/tokens").status == 200);
    #[cfg(target_os = "linux")]
    cap_memory(agent.process.pid());
    agent
}

/// Lets the address space of a process grow by no more than 700 MiB.
#[cfg(target_os = "linux")]
fn cap_memory(pid: u32) {
    use rustix::process::{Pid, Resource, Rlimit, prlimit};

    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let size = status.lines().find_map(|line| line.strip_prefix("VmSize:")).unwrap();
    let kib: u64 = size.trim_end_matches("kB").trim().parse().unwrap();
    let cap = Some((kib << 10) + (700 << 20));
    let pid = Pid::from_raw(pid.try_into().unwrap());
    prlimit(pid, Resource::As, Rlimit { current: cap, maximum: cap }).unwrap();
}

fn filter(expression: &str) -> Request {
    get(&format!("catalog/nodes?filter={}", expression.replace(' ', "+")))
}

fn matches(regex: &str) -> String {
    format!("Node matches {}", escape(&format!("`{regex}`")))
}

fn any_of(count: usize, comparison: &str) -> String {
    vec![comparison; count].join(" or ")
}

const COMPLEX: &str = "the limit is 2 MiB";

const REQUESTS: &[Input] = &[
    ("body", 512 * KIB, "limit is 524288", |n| ("PUT /v1/kv/a".into(), text(n))),
    ("URL", 65_534, "", |n| get(&format!("catalog/nodes?{}", text(n - 18)))),
    ("JSON nesting", 127, "recursion limit", |n| {
        let lists = "[".repeat(n - 1) + &"]".repeat(n - 1);
        ("PUT /v1/session/create".into(), format!(r#"{{"Other": {lists}}}"#))
    }),
    ("parameters", 64, "limit is 64", |n| get(&format!("catalog/nodes?{}", "a&".repeat(n)))),
    ("fallback datacenters", 256, "limit is 256", |n| {
        get(&format!("health/service/a?fallback_datacenters={}", vec!["far"; n].join(",")))
    }),
    ("search", 32, "limit is 32", |n| {
        let words = Vec::from_iter((0..n).map(|word| word.to_string()));
        get(&format!("internal/ui/catalog?nodes=1&search={}", words.join("+")))
    }),
    ("nesting", 64, "64 levels", |n| filter(&("not ".repeat(n - 1) + "Node==a"))),
    ("regular expressions", 910, COMPLEX, |n| filter(&any_of(n, &matches("^web-1$")))),
    ("length of one", 32 * KIB, "limit is 32768", |n| {
        filter(&matches(&format!("[{}]", text(n - 2))))
    }),
    ("event", 512, "512", |n| ("PUT /v1/event/fire/a".into(), text(n - 7))),
    ("event name", 128, "128", |n| (format!("PUT /v1/event/fire/{}", text(n)), String::new())),
    ("session name", 4096, "limit is 4096", |n| put("session/create", &json!({"Name": text(n)}))),
    ("session checks", 1024, "limit is 1024", |n| {
        put("session/create", &json!({"NodeChecks": vec!["serfHealth"; n]}))
    }),
    ("session TTL", 86_400, "Session TTL", |n| {
        put("session/create", &json!({"TTL": format!("{n}s")}))
    }),
    ("name in a certificate", 512, "limit is 512", |n| {
        get(&format!("agent/connect/ca/leaf/{}", text(n)))
    }),
];

#[test]
fn requests() {
    let Some(lab) = lab!() else { return };
    let agent = capped_agent(&lab);
    try_all(&agent, REQUESTS);
    for (what, expression) in [
        ("repetitions", any_of(251, &matches("(a{400}){400}"))),
        ("their sum", any_of(251, &matches("a{9000}"))),
        ("groups", matches(&"()".repeat(10_000))),
    ] {
        refused(&agent, what, &filter(&expression), COMPLEX);
    }
    let event = (format!("PUT /v1/event/fire/a?node={}", escape("(a{400}){400}")), String::new());
    refused(&agent, "event filter", &event, "limit");
}

#[test]
fn the_time_of_a_filter_is_limited() {
    let Some(lab) = lab!() else { return };
    let agent = capped_agent(&lab);
    let slow = |count: usize, field: &str| {
        let filter = any_of(count, &format!("{field} matches {}", escape("`[a-w][a-x]`")));
        filter.replace(' ', "+")
    };
    let why = "the filter is too slow";
    // A filter's cost is the size of its regular expressions in KiB, times the bytes of the
    // searched text. The 512 expressions below count as 1,152 KiB, so `longest` is the longest text
    // within the cost limit of `16 << 20`.
    let longest = (16 << 20) / 1152;
    for (bytes, is_refused) in [(longest, false), (longest + 1, true)] {
        let tag = format!("ab{}", text(bytes - 2));
        accepted(&agent, "service", &service(&json!({"Check": {"TTL": "1h", "Notes": tag}})));
        let reply = agent.get(&format!("/v1/agent/checks?filter={}", slow(512, "Notes")));
        assert_eq!(reply.body.contains(why), is_refused, "{bytes}: {:.300}", reply.body);
    }
    // With these checks, the filter would have to search 6 GB of text.
    for n in 0..40 {
        let checks = vec![json!({"TTL": "1h", "Notes": text(8 * KIB)}); 25];
        accepted(&agent, "checks", &service(&json!({"ID": format!("s{n}"), "Checks": checks})));
    }
    refused(
        &agent,
        "time",
        &get(&format!("prometheus/sd?filter={}", slow(800, "Checks.Notes"))),
        why,
    );
}

#[test]
fn open_requests_share_a_limit() {
    let Some(lab) = lab!() else { return };
    let agent = capped_agent(&lab);
    let large = filter(&any_of(900, &matches("a")));
    let mut waiting = Vec::new();
    // The agent has to compile more than 100,000 expressions, which takes minutes on a busy
    // machine. So the number of queries ends the loop, and no query may time out meanwhile.
    while send(&agent, &large).status != 429 {
        assert!(waiting.len() < 250, "the queries hold 500 MiB, and the agent takes more");
        let index = agent.get("/v1/catalog/nodes").index();
        let line = format!("{}&index={index}&wait=10m HTTP/1.1", large.0);
        for _ in 0..10 {
            let mut stream = TcpStream::connect(agent.http()).unwrap();
            let head = format!("{line}\r\nHost: {}\r\n\r\n", agent.http());
            stream.write_all(head.as_bytes()).unwrap();
            waiting.push(stream);
        }
    }
    assert!(waiting.len() > 128, "{}", waiting.len());
    accepted(&agent, "an ordinary filter", &filter(&matches("^one$")));
    accepted(&agent, "an ordinary write", &put("kv/a", &json!(1)));
    drop(waiting);
    eventually("the memory is free again", SOON, || send(&agent, &large).status == 200);
}

fn service(fields: &Value) -> Request {
    let mut service = json!({"ID": "web", "Name": "web"});
    service.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    put("agent/service/register", &service)
}

fn node(name: &str, meta: &Value) -> Request {
    put("catalog/register", &json!({"Node": name, "Address": "127.0.0.99", "NodeMeta": meta}))
}

const REGISTRATIONS: &[Input] = &[
    ("service name", 512, "512", |n| service(&json!({"Name": text(n)}))),
    ("service ID", 512, "512", |n| service(&json!({"ID": text(n)}))),
    ("tags", 4096, "4096", |n| service(&json!({"Tags": vec!["a"; n]}))),
    ("Meta keys", 64, "limit is 64", |n| service(&json!({"Meta": pairs(n)}))),
    ("Meta key", 128, "up to 128", |n| service(&json!({"Meta": {text(n): ""}}))),
    ("Meta value", 512, "limit is 512", |n| service(&json!({"Meta": {"a": text(n)}}))),
    ("check ID", 512, "512", |n| {
        put("agent/check/register", &json!({"ID": text(n), "Name": "a", "TTL": "1h"}))
    }),
    ("check output", MIB, "1048576", |n| {
        service(&json!({"Check": {"CheckID": "c0", "TTL": "1h", "OutputMaxSize": n}}))
    }),
    ("all checks", 255, "limit is 256 MiB", |n| {
        let check = |n| json!({"CheckID": format!("c{n}"), "TTL": "1h", "OutputMaxSize": MIB});
        service(&json!({"Checks": Value::from_iter((0..n).map(check))}))
    }),
    ("node name", 128, "128", |n| node(&text(n), &json!({}))),
    ("NodeMeta keys", 64, "64", |n| node("db", &pairs(n))),
    ("NodeMeta key", 255, "255", |n| node("db", &json!({text(n): ""}))),
    ("NodeMeta value", 512, "512", |n| node("db", &json!({"a": text(n)}))),
];

#[test]
fn registrations() {
    let Some(lab) = lab!() else { return };
    let agent = capped_agent(&lab);
    try_all(&agent, REGISTRATIONS);
    accepted(&agent, "tags", &service(&json!({"Tags": [text(63 * KIB)]})));
    refused(&agent, "tags", &service(&json!({"Tags": [text(64 * KIB)]})), "65536");
    let checks = vec![json!({"TTL": "1h"}); 18_000];
    let copied = service(&json!({"Name": text(250_000), "Checks": checks}));
    refused(&agent, "a name that each check gets", &copied, "512");
    let copied = service(&json!({format!("Meta{}", "_".repeat(250_000)): pairs(20_000)}));
    refused(&agent, "a field name that each key gets", &copied, "limit is 64");
}

#[test]
fn sidecar_ports_and_check_output() {
    let Some(lab) = lab!() else { return };
    let agent = capped_agent(&lab);
    accepted(&agent, "check", &put("agent/check/register", &json!({"Name": "c", "TTL": "1h"})));
    for bytes in [4 * KIB, 4 * KIB + 1] {
        let update = json!({"Status": "passing", "Output": text(bytes)});
        accepted(&agent, "output", &put("agent/check/update/c", &update));
        let checks = agent.get("/v1/agent/checks").body;
        assert!(checks.contains(&text(4 * KIB)) && !checks.contains(&text(4 * KIB + 1)));
    }
    let with_sidecar = |n: usize| {
        let sidecar = json!({"SidecarService": {"Check": {"TTL": "1h"}}});
        service(&json!({"ID": format!("web-{n}"), "Port": 80, "Connect": sidecar}))
    };
    (0..256).for_each(|n| drop(accepted(&agent, "sidecar", &with_sidecar(n))));
    refused(&agent, "sidecar", &with_sidecar(256), "port");
}

#[test]
fn an_answer_that_repeats_records_is_limited() {
    let Some(lab) = lab!() else { return };
    let agent = capped_agent(&lab);
    let checks = vec![json!({"TTL": "1h", "Status": "passing"}); 600];
    accepted(&agent, "checks", &service(&json!({"Tags": [text(60 * KIB)], "Checks": checks})));
    accepted(&agent, "query", &post("query", &json!({"Name": "q", "Service": {"Service": "web"}})));
    refused(&agent, "answer", &get("query/q/execute"), "the limit is 32 MiB");
}

fn method(name: &str, field: &str, bytes: usize) -> Request {
    let config = json!({"JWTValidationPubKeys": [KEY], "BoundAudiences": ["quorate"],
        "ClaimMappings": {"sub": "a"}});
    let method = json!({"Name": name, "Type": "jwt", "Config": config, field: text(bytes)});
    put("acl/auth-method", &method)
}

fn binding_rule(field: &str, value: &str) -> Request {
    let mut rule = json!({"AuthMethod": "m", "BindType": "service", "BindName": "web"});
    rule[field] = value.into();
    put("acl/binding-rule", &rule)
}

fn template(name: &str, regexp: &str, service: &str) -> Request {
    let template = json!({"Type": "name_prefix_match", "Regexp": regexp});
    post("query", &json!({"Name": name, "Template": template, "Service": {"Service": service}}))
}

const DESCRIPTION: &str = "the limit is 4096";

const RECORDS: &[Input] = &[
    ("token", 4096, DESCRIPTION, |n| put("acl/token", &json!({"Description": text(n)}))),
    ("legacy token", 4096, DESCRIPTION, |n| put("acl/create", &json!({"Name": text(n)}))),
    ("policy", 4096, DESCRIPTION, |n| {
        put("acl/policy", &json!({"Name": format!("p{n}"), "Description": text(n)}))
    }),
    ("policy name", 128, "invalid Name", |n| put("acl/policy", &json!({"Name": text(n)}))),
    ("role", 4096, DESCRIPTION, |n| {
        put("acl/role", &json!({"Name": format!("r{n}"), "Description": text(n)}))
    }),
    ("role name", 256, "invalid Name", |n| put("acl/role", &json!({"Name": text(n)}))),
    ("auth method", 4096, DESCRIPTION, |n| method("m", "Description", n)),
    ("DisplayName", 4096, DESCRIPTION, |n| method("m", "DisplayName", n)),
    ("auth method name", 128, "invalid Name", |n| method(&text(n), "Description", 0)),
    ("binding rule", 4096, DESCRIPTION, |n| binding_rule("Description", &text(n))),
    ("token TTL", 2_562_047, "it is too long", |n| {
        put("acl/token", &json!({"ExpirationTTL": format!("{n}h")}))
    }),
    ("service identity", 256, "invalid name", |n| {
        put("acl/token", &json!({"ServiceIdentities": [{"ServiceName": text(n)}]}))
    }),
    ("node identity", 256, "invalid name", |n| {
        put("acl/token", &json!({"NodeIdentities": [{"NodeName": text(n), "Datacenter": "dc1"}]}))
    }),
    ("login", 4096, DESCRIPTION, |n| {
        let meta = json!({"a": text(n - r#"token created via login: {"a":""}"#.len())});
        post("acl/login", &json!({"AuthMethod": "m", "BearerToken": WEB, "Meta": meta}))
    }),
    ("Selector", 910, COMPLEX, |n| binding_rule("Selector", &any_of(n, "value.a matches b"))),
    ("comparisons", 8192, COMPLEX, |n| binding_rule("Selector", &any_of(n, "value.a == b"))),
    ("BindName", 512, "limit is 512", |n| {
        binding_rule("BindName", &("${value.a}".repeat(n / 10) + &text(n % 10)))
    }),
    ("query name", 512, "limit is 512", |n| {
        post("query", &json!({"Name": "q".repeat(n), "Service": {"Service": "web"}}))
    }),
    ("failover datacenters", 256, "limit is 256", |n| {
        let service = json!({"Service": "web", "Failover": {"Datacenters": vec!["far"; n]}});
        post("query", &json!({"Name": format!("failover-{n}"), "Service": service}))
    }),
    ("what a template inserts", 64 * KIB, "limit is 65536", |n| {
        template(&format!("{n:08}"), "", &"${name.full}".repeat(n.div_ceil(8)))
    }),
    ("name for a template", 512, "limit is 512", |n| {
        get(&format!("query/t-{}/explain", text(n - 2)))
    }),
];

#[test]
fn records_in_the_raft_log() {
    let Some(lab) = lab!() else { return };
    let agent = capped_agent(&lab);
    accepted(&agent, "a template", &template("t-", r"^t-(\w+)$", "${match(1)}"));
    try_all(&agent, RECORDS);
    let login = |n| post("acl/login", &json!({"AuthMethod": "m", "BearerToken": text(n)}));
    refused(&agent, "bearer token", &login(64 * KIB), "must have three parts");
    refused(&agent, "bearer token", &login(64 * KIB + 1), "more than 65536 bytes");
    for regexp in ["(a{400}){400}", &"()".repeat(5000)] {
        refused(&agent, "Regexp", &template("r", regexp, "web"), COMPLEX);
    }
}

fn intention(field: &str, value: Value) -> Request {
    let mut intention = json!({"Action": "allow"});
    intention[field] = value;
    put("connect/intentions/exact?source=web&destination=db", &intention)
}

fn config_entry(name: &str, meta: &Value) -> Request {
    put("config", &json!({"Kind": "service-defaults", "Name": name, "Meta": meta}))
}

const MESH: &[Input] = &[
    ("Description", 512, "length 512", |n| intention("Description", text(n).into())),
    ("Meta of an intention", 64, "count 64", |n| intention("Meta", pairs(n))),
    ("name", 512, "length 512", |n| config_entry(&text(n), &json!({}))),
    ("Meta keys", 64, "count 64", |n| config_entry("web", &pairs(n))),
    ("Meta key", 128, "length 128", |n| config_entry("web", &json!({text(n): ""}))),
    ("Meta value", 512, "length 512", |n| config_entry("web", &json!({"a": text(n)}))),
    ("copies of 512 bytes of Meta", 2048, "1048576 bytes", |n| {
        let source = |n| json!({"Name": format!("s{n}"), "Action": "allow"});
        let meta = json!({"a": text(504)});
        let sources = Value::from_iter((0..n).map(source));
        let kind = "service-intentions";
        put("config", &json!({"Kind": kind, "Name": "api", "Meta": meta, "Sources": sources}))
    }),
];

#[test]
fn intentions_and_config_entries() {
    let Some(lab) = lab!() else { return };
    let agent = capped_agent(&lab);
    try_all(&agent, MESH);
    let ca = |n| {
        let config = json!({"Provider": "consul", "Config": {"RootCert": text(n)}});
        put("connect/ca/configuration", &config)
    };
    refused(&agent, "RootCert", &ca(64 * KIB), "set both RootCert and PrivateKey");
    refused(&agent, "RootCert", &ca(64 * KIB + 1), "more than 65536 bytes");
}

#[test]
fn each_kind_of_record_has_a_quota() {
    let Some(lab) = lab!() else { return };
    let agent = capped_agent(&lab);
    let query = |n: usize| {
        post("query", &json!({"Name": format!("q{n}"), "Service": {"Service": text(511 * KIB)}}))
    };
    let ids: Vec<Value> = (0..32).map(|n| accepted(&agent, "query", &query(n)).json()).collect();
    refused(&agent, "query", &query(32), "too many prepared queries: the limit is 16 MiB");
    accepted(&agent, "another kind", &put("acl/role", &json!({"Name": "r"})));
    let delete = format!("DELETE /v1/query/{}", ids[0]["ID"].as_str().unwrap());
    accepted(&agent, "deletion", &(delete, String::new()));
    accepted(&agent, "query", &query(32));
}

fn txn(ops: &[(usize, &str, &str)]) -> Request {
    let each = |(count, verb, key): &(usize, &str, &str)| {
        vec![json!({"KV": {"Verb": verb, "Key": key}}); *count]
    };
    put("txn", &ops.iter().flat_map(each).collect())
}

const TRANSACTIONS: &[Input] = &[
    ("operations", 128, "(129 > 128)", |n| txn(&[(n, "set", "a")])),
    ("operations in two spellings", 64, "(130 > 128)", |n| {
        let op = json!({"Verb": "set", "Key": "a"});
        put("txn", &vec![json!({"KV": op, "kv": op}); n].into())
    }),
    ("key", 64 * KIB, "limit is 65536", |n| txn(&[(1, "set", &"z".repeat(n))])),
    ("overlap", 8, "limit is 8", |n| txn(&[(n, "get-tree", "a")])),
    ("overlap with a write", 8, "limit is 8", |n| txn(&[(1, "set", "a"), (n, "get-tree", "")])),
];

#[test]
fn transactions() {
    let Some(lab) = lab!() else { return };
    let agent = capped_agent(&lab);
    try_all(&agent, TRANSACTIONS);
    // Writes an entry that counts as `counted` bytes toward the size limit of a transaction's
    // response: its key, its value, and 256 bytes of overhead.
    let write = |key: &str, counted: usize| {
        let request = (format!("PUT /v1/kv/{key}"), text(counted - 256 - key.len()));
        accepted(&agent, "value", &request);
    };
    write("half", 512 * KIB);
    write("more", 512 * KIB + 1);
    accepted(&agent, "answer", &txn(&[(128, "get", "half")]));
    let why = "the limit is 64 MiB";
    refused(&agent, "answer", &txn(&[(127, "get", "half"), (1, "get", "more")]), why);
    let request = txn(&[(1, "set", "new"), (119, "get", "half"), (8, "get-tree", "")]);
    refused(&agent, "answer of a write", &request, why);
    assert_eq!(agent.get("/v1/kv/new").status, 404);
}

/// Command lines that read a file, each with the largest file size that it accepts, in bytes.
/// `FILE` stands for the file's path.
const COMMANDS: &[(&str, usize)] = &[
    ("validate -config-format=hcl FILE", 4 * MIB),
    ("kv put a @FILE", 32 * MIB),
    ("config write FILE", 16 * MIB),
    ("intention create -file FILE", 16 * MIB),
    ("acl policy create -name=a -rules=@FILE", 16 * MIB),
    ("connect ca set-config -config-file=FILE", 16 * MIB),
    ("login -method=a -token-sink-file=SINK -bearer-token-file=FILE", 16 * MIB),
    ("members -token-file=FILE", 16 * MIB),
    ("members -http-addr=https://127.0.0.1:8501 -ca-file=FILE", 16 * MIB),
    ("tls cert create -cli -ca=FILE", 16 * MIB),
];

#[test]
fn files_that_commands_read() {
    let Some(lab) = lab!() else { return };
    let [path, sink] = ["input", "sink"].map(|name| lab.path(name).display().to_string());
    let error = |command: &str, file: &str| {
        let words = command.split(' ').map(|w| w.replace("FILE", file).replace("SINK", &sink));
        let words: Vec<String> = words.collect();
        let output = quorate(&Vec::from_iter(words.iter().map(String::as_str)));
        output.stdout + &output.stderr
    };
    for (command, limit) in COMMANDS {
        let why = format!("the limit is {limit} bytes");
        for size in [*limit, limit + 1] {
            // The content is invalid, so that the command exits as soon as it has read the file.
            let mut file = File::create(&path).unwrap();
            file.write_all(b"\xff\xff").and_then(|()| file.set_len(size as u64)).unwrap();
            let said = error(command, &path);
            assert_eq!(said.contains(&why), size > *limit, "{command}: {size}: {said:.300}");
        }
        let said = error(command, "/dev/zero");
        assert!(said.contains(&why), "{command}: {said:.300}");
    }
    for command in ["kv put a -", "config write -"] {
        let mut process = std::process::Command::new(crate::support::binary::path());
        let output = process.args(command.split(' ')).stdin(File::open("/dev/zero").unwrap());
        let said = String::from_utf8(output.output().unwrap().stderr).unwrap();
        assert!(said.contains("too large"), "{command}: {said}");
    }
    let names =
        |bytes| format!("tls cert create -cli -ca=FILE -additional-dnsname={}", text(bytes));
    assert!(!error(&names(253), &sink).contains("limit is 253"));
    assert!(error(&names(254), &sink).contains("limit is 253"));
    let many = names(250) + &format!(" -additional-dnsname={}", text(250)).repeat(65);
    assert!(error(&many, &sink).contains("limit is 16384"));
}

#[test]
fn configuration_files() {
    let Some(lab) = lab!() else { return };
    let error = |args: &[&str]| {
        let output = quorate(&[&["validate"], args].concat());
        output.stdout + &output.stderr
    };
    // A debug build skips a comment several times faster than white space.
    let large = lab.write("large.hcl", &format!("\n/*{}*/", text(4 * MIB - 5)));
    let dir = lab.path("conf.d");
    std::fs::create_dir(&dir).unwrap();
    (0..16).for_each(|n| std::fs::hard_link(&large, dir.join(format!("{n}.hcl"))).unwrap());
    let dir = dir.to_str().unwrap();
    let why = "the limit is 67108864 bytes for all files";
    let said = error(&[dir]);
    assert!(said.contains("data_dir cannot be empty") && !said.contains(why), "{said}");
    lab.write("conf.d/more.json", " ");
    assert!(error(&[dir]).contains(why));

    let nested = |n| format!("a = {}{}", "[".repeat(n), "]".repeat(n));
    let datacenter = |n| format!("data_dir = \"/tmp\" datacenter = \"{}\"", text(n));
    let servers = |n| format!("data_dir = \"/tmp\" server = true bootstrap_expect = {n}");
    let values = |n| format!("data_dir = \"/tmp\" limits {{ kv_max_value_size = {n} }}");
    type File<'a> = &'a dyn Fn(usize) -> String;
    let settings: [(usize, &str, File<'_>); 4] = [
        (100, "the limit is 100 levels", &nested),
        (64, "use 1 to 64 letters", &datacenter),
        (16, "the limit is 16 servers", &servers),
        (16 * MIB, "1 to 16777216 bytes", &values),
    ];
    for (limit, why, hcl) in settings {
        for size in [limit, limit + 1] {
            let said = error(&[lab.write("a.hcl", &hcl(size)).to_str().unwrap()]);
            assert_eq!(said.contains(why), size > limit, "{why}: {size}: {said}");
        }
    }
}

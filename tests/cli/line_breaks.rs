//! Users' text stays on one line in the listings and messages of all commands.

use std::time::Duration;

use serde_json::{Value, json};

use crate::{
    acl::tokens::{MANAGEMENT, ask},
    support::{Agent, Lab, Output, eventually, lab, quorate},
};

const SOON: Duration = Duration::from_secs(60);
/// The name, the description or the note of every object. `%` stands for it in command lines.
const TEXT: &str = "a\nforged\u{1b}[2J\u{202e}";

fn start(lab: &Lab) -> Agent {
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("-hcl=acl {{ enabled = true {tokens} }}");
    let agent = lab.agent("n11", "127.0.0.11").server().arg(acl).start();
    eventually("ACLs are on", SOON, || run(&agent, "acl token read; -self").code == Some(0));
    agent
}

/// Runs a line of the form `COMMAND; ARGUMENTS` with the management token.
fn run(agent: &Agent, line: &str) -> Output {
    let (command, arguments) = line.split_once(';').unwrap_or((line, ""));
    let line = format!("{command} -token={MANAGEMENT} -http-addr={} {arguments}", agent.http());
    let words = Vec::from_iter(line.split_whitespace().map(|word| word.replace('%', TEXT)));
    quorate(&Vec::from_iter(words.iter().map(String::as_str)))
}

/// Runs the commands in their order. Each must print [`TEXT`], and only in its escaped form.
fn check(agent: &Agent, lines: &[&str]) {
    let mut faults = Vec::new();
    for line in lines {
        let Output { stdout, stderr, .. } = run(agent, line);
        let shown = format!("{stdout}\n{stderr}");
        let is_escaped = shown.matches("forged").count() == shown.matches(r"\nforged").count();
        if !shown.contains("forged") || !is_escaped || shown.contains(['\u{1b}', '\u{202e}']) {
            faults.push(format!("{line}: {shown:?}"));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

fn put(agent: &Agent, path: &str, body: &Value) {
    let (status, answer) = ask(agent, MANAGEMENT, "PUT", path, &body.to_string());
    assert_eq!(status, 200, "{path}: {answer}");
}

#[test]
fn the_names_of_keys_stay_on_one_line() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    let file = |name: &str, value: &str| {
        lab.write(name, &json!([{ "key": TEXT, "value": value }]).to_string()).display().to_string()
    };
    let snapshot = lab.path("snapshot").display().to_string();
    check(&agent, &["kv put; % 1", &format!("kv import; @{}", file("good", "Mg=="))]);
    assert_eq!(run(&agent, &format!("snapshot save; {snapshot}")).code, Some(0));
    check(
        &agent,
        &[
            &format!("kv import; @{}", file("bad", "?")),
            "kv put; -cas % 1",
            "kv put; /% 1",
            "kv get; -keys",
            "kv get; -recurse",
            "kv get; -detailed %",
            "kv get; %-missing",
            "kv delete; -cas -modify-index=1 %",
            "kv delete; %",
            "kv revert; %",
            "kv revert; %",
            "kv delete; -recurse %",
            &format!("kv get; -snapshot={snapshot} -recurse"),
            &format!("kv get; -snapshot={snapshot} %-missing"),
            &format!("kv revert; -snapshot={snapshot} %-missing"),
            &format!("kv revert; -snapshot={snapshot} -recurse -dry-run a"),
            &format!("kv revert; -snapshot={snapshot} -recurse a"),
            "history; -kind=kv -values",
            "lock; -verbose % true",
            "operator journal; -exclude=%",
            "why; %/missing",
        ],
    );

    // Values are printed as they are, and so are the names that a script can read line by line.
    assert_eq!(run(&agent, "kv put; b\u{200b} %").code, Some(0));
    assert_eq!(run(&agent, "kv get; -recurse b").stdout, format!("b\u{200b}:{TEXT}\n"));
}

#[test]
fn the_descriptions_of_acls_stay_on_one_line() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    check(
        &agent,
        &[
            "acl policy create; -name=p -description=%",
            "acl policy read; -name=p",
            "acl policy list",
            "acl policy read; -name=%",
            "acl role create; -name=r -description=% -policy-name=p -service-identity=web:%",
            "acl role list",
            "acl token create; -description=% -role-name=r",
            "acl token list",
            "history; -kind=token",
        ],
    );
    let listed = run(&agent, "acl policy list; -format=json").stdout;
    let listed: Vec<Value> = serde_json::from_str(&listed).unwrap();
    assert!(listed.iter().any(|policy| policy["Description"] == TEXT), "{listed:?}");
    let rules = "acl = \"read\"\n\toperator = \"read\"";
    put(&agent, "/v1/acl/policy", &json!({ "Name": "lines", "Rules": rules }));
    assert!(run(&agent, "acl policy read; -name=lines").stdout.contains(rules));
}

#[test]
fn the_names_of_services_and_nodes_stay_on_one_line() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    let node = json!({
        "Node": "ext",
        "Address": "10.0.0.1",
        "NodeMeta": { "note": TEXT },
        "Service": { "Service": "db", "ID": TEXT, "Tags": [TEXT] },
    });
    put(&agent, "/v1/catalog/register", &node);
    eventually("db is known", SOON, || run(&agent, "catalog services").stdout.contains("db"));
    assert_eq!(run(&agent, "services register; -name=web -id=%").code, Some(0));
    let entry = json!({ "Kind": "service-defaults", "Name": TEXT });
    let entry = lab.write("entry.json", &entry.to_string());
    check(
        &agent,
        &[
            "catalog nodes; -detailed",
            "catalog services; -tags",
            "why; db",
            "why; %",
            "maint; -enable -service=% -reason=%",
            "maint",
            "services deregister; -id=%",
            "services register; -name=%",
            "intention create; -meta=note=% % db",
            "intention get; % db",
            "intention list",
            "intention match; db",
            "history; -kind=intention",
            &format!("config write; {}", entry.display()),
            "config list; -kind=service-defaults",
            "config read; -kind=service-defaults -name=%",
            "config delete; -kind=service-defaults -name=%",
            "config read; -kind=service-defaults -name=%",
            "force-leave; %",
            "rtt; %",
        ],
    );
}

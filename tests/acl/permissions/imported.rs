//! Tests that tokens imported from a Consul snapshot keep the permissions that they had in Consul.

use serde_json::{Value, json};

use super::{CHECK, REGISTER, SOON, done, server};
use crate::{
    acl::tokens::{MANAGEMENT, ask},
    support::{Agent, eventually, lab},
};

const SNAPSHOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/consul/1.14.11.snap");
const RECORDED: &str = include_str!("consul-1.14.11.txt");
const CONSUL_MANAGEMENT: &str = "00000000-aaaa-4000-8000-000000000001";

/// Lists the description and the secret of each imported token for which `RECORDED` has Consul's
/// responses.
fn tokens(agent: &Agent) -> Vec<(String, String)> {
    let (_, list) = ask(agent, CONSUL_MANAGEMENT, "GET", "/v1/acl/tokens", "");
    let mut all = Vec::new();
    for token in serde_json::from_str::<Vec<Value>>(&list).unwrap() {
        let name = token["Description"].as_str().unwrap().replace("Anonymous Token", "anonymous");
        if !name.contains(' ') && token["ExpirationTime"].is_null() {
            all.push((name, token["SecretID"].as_str().unwrap().to_owned()));
        }
    }
    all
}

fn result_for<'a>(results: &'a str, token: &str) -> &'a str {
    let mut lines = results.lines().map(|line| line.trim().split_once(": ").unwrap());
    lines.find(|(_, names)| names.split(' ').any(|name| name == token || name == "*")).unwrap().0
}

/// The number of items in a response, or in its main field such as `Nodes`.
fn length(body: &str) -> usize {
    let json: Value = serde_json::from_str(body).unwrap_or_default();
    let part = ["Nodes", "Services", "db", "web"].iter().find_map(|field| json.get(field));
    match part.unwrap_or(&json) {
        Value::Array(all) => all.len(),
        Value::Object(all) => all.len(),
        _ => 0,
    }
}

/// Whether a response matches the one recorded from Consul. A list may be shorter than Consul's,
/// because the recorded cluster had a second agent, and records that have expired since.
fn agrees(recorded: &str, status: u16, body: &str) -> bool {
    let count = recorded.split(' ').find_map(|word| word.strip_prefix("n=")?.parse::<usize>().ok());
    recorded.starts_with(&status.to_string())
        && count.is_none_or(|count| (count.min(1)..=count).contains(&length(body)))
        && (recorded.ends_with("SECRET") || !body.contains(CONSUL_MANAGEMENT))
}

#[test]
fn imported_tokens_get_the_answers_that_consul_gave() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "c1", "deny").arg(format!("-encrypt={}=", "A".repeat(43))).start();
    let knows = |token| ask(&agent, token, "GET", "/v1/acl/token/self", "").0 == 200;
    eventually("ACLs are on", SOON, || knows(MANAGEMENT));
    let token = format!("-token={MANAGEMENT}");
    let restored = agent.run(&["snapshot", "restore", &token, "-accept=caller-identity", SNAPSHOT]);
    assert_eq!(restored.code, Some(0), "{}", restored.stderr);
    let web = json!({ "Name": "web", "Check": { "TTL": "1h", "Status": "passing" } });
    done(&agent, CONSUL_MANAGEMENT, REGISTER, &web);
    let db = json!({ "Name": "db", "Port": 1, "Connect": { "Native": true } });
    done(&agent, CONSUL_MANAGEMENT, REGISTER, &db);
    let check = json!({ "Name": "node-ttl", "TTL": "1h", "Status": "passing" });
    done(&agent, CONSUL_MANAGEMENT, CHECK, &check);

    let tokens = tokens(&agent);
    assert_eq!(tokens.len(), 45);
    let mut wrong = Vec::new();
    for paragraph in RECORDED.split("\n\n").skip(1) {
        let (request, results) = paragraph.split_once('\n').unwrap();
        let (method, rest) = request.split_once(' ').unwrap();
        let (path, sent) = rest.split_once(' ').unwrap_or((rest, ""));
        for (name, secret) in &tokens {
            let recorded = result_for(results, name);
            let (status, body) = ask(&agent, secret, method, &format!("/v1/{path}"), sent);
            if !agrees(recorded, status, &body) {
                let count = length(&body);
                wrong.push(format!("{request} | {name} | {status} n={count}, not {recorded}"));
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

//! The quotas of the KV store and of sessions.

use serde_json::json;

use super::{KIB, Request, SOON, accepted, capped, put, refused, text};
use crate::support::{Agent, Lab, eventually, lab};

const KV: &str = "raise limits.kv_max_total_size";
const SESSIONS: &str = "raise limits.session_max_total_size";
/// The bytes of quota that a session on the node `one` uses, with its default check.
const SESSION_BYTES: usize = 512 + "one".len() + 32 + "serfHealth".len();

fn server(lab: &Lab, kv_bytes: usize, sessions: usize) -> Agent {
    let session_bytes = sessions * SESSION_BYTES;
    let limits = format!("kv_max_total_size = {kv_bytes} session_max_total_size = {session_bytes}");
    capped(lab.agent("one", "127.0.0.10").arg(format!("-hcl=limits {{ {limits} }}")))
}

/// A write of a one-letter key that uses `counted` bytes of the quota.
fn write(key_and_query: &str, counted: usize) -> Request {
    (format!("PUT /v1/kv/{key_and_query}"), text(counted - 257))
}

fn bare(line: &str) -> Request {
    (line.to_owned(), String::new())
}

#[test]
fn only_growth_is_refused() {
    let Some(lab) = lab!() else { return };
    let mut agent = server(&lab, 3000, 2);
    let create = put("session/create", &json!({}));
    let [first, second] = [0, 1].map(|_| {
        let reply = accepted(&agent, "session", &create).json();
        reply["ID"].as_str().unwrap().to_owned()
    });
    refused(&agent, "session", &create, SESSIONS);
    accepted(&agent, "key", &write("a", 2000));
    refused(&agent, "key", &write("b", 1001), KV);
    accepted(&agent, "key", &write("b", 1000));
    refused(&agent, "larger value", &write("b", 1001), KV);
    let op = |verb: &str, key: &str| json!({"KV": {"Verb": verb, "Key": key}});
    refused(&agent, "transaction", &put("txn", &json!([op("set", "c")])), KV);
    let file = lab.path("snapshot").display().to_string();
    assert_eq!(agent.run(&["snapshot", "save", &file]).code, Some(0));

    // Restart with lower quotas, which the stored keys and sessions already exceed.
    agent.kill();
    let agent = server(&lab, 1000, 1);
    refused(&agent, "key after a restart", &write("c", 257), KV);
    refused(&agent, "session after a restart", &create, SESSIONS);
    for request in [
        write("a", 1999),
        write(&format!("b?acquire={first}"), 1000),
        write(&format!("b?release={first}"), 1000),
        put("txn", &json!([op("delete", "a"), op("set", "c")])),
        bare(&format!("PUT /v1/session/renew/{first}")),
        bare(&format!("PUT /v1/session/destroy/{first}")),
        bare(&format!("PUT /v1/session/destroy/{second}")),
        create.clone(),
        bare("DELETE /v1/kv/?recurse"),
        write("d", 1000),
    ] {
        accepted(&agent, &request.0, &request);
    }
    assert_eq!(agent.run(&["snapshot", "restore", &file]).code, Some(0));
    eventually("the keys are back", SOON, || agent.get("/v1/kv/a").status == 200);
    refused(&agent, "key after a restore", &write("c", 257), "keys take 3000 bytes");
    let both = format!("sessions take {} bytes", 2 * SESSION_BYTES);
    refused(&agent, "session after a restore", &create, &both);
}

#[test]
fn zero_turns_a_quota_off() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, 0, 0);
    accepted(&agent, "key", &write("a", 500 * KIB));
    accepted(&agent, "session", &put("session/create", &json!({})));
}

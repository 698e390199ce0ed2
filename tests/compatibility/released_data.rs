//! Tests that the data directories of all releases still load. `tests/releases/make` wrote them.

mod clusters;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;

use crate::support::{Agent, eventually, lab, until};

/// Timeout for the waits in these tests. It must exceed 30 s, because for that long a restarted
/// agent that reaches no other member returns errors in place of empty catalog results.
const SOON: Duration = Duration::from_secs(60);
/// The management token of the servers whose data is saved in `tests/releases`.
const TOKEN: &str = "11111111-2222-3333-4444-555555555555";

/// The directories with the example data that each release has written.
fn releases() -> Vec<PathBuf> {
    let all = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/releases"));
    let all = all.expect("the examples").map(|entry| entry.expect("an entry").path());
    let mut all: Vec<PathBuf> = all.filter(|path| path.is_dir()).collect();
    all.sort();
    all
}

/// Recursively copies a directory that a release has written, and unpacks the gzipped Raft database
/// in it.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("the example") {
        let (name, path) = entry.map(|e| (e.file_name(), e.path())).expect("an entry");
        if path.is_dir() {
            copy(&path, &to.join(name));
        } else if name == "store.redb.gz" {
            let packed = fs::File::open(&path).expect("the store");
            let mut store = fs::File::create(to.join("store.redb")).expect("a file");
            std::io::copy(&mut flate2::read::GzDecoder::new(packed), &mut store).expect("a store");
        } else {
            fs::copy(&path, to.join(name)).expect("a copy");
        }
    }
}

/// The fields of an older answer that are missing in a newer one, or have another value there.
fn changes(place: &str, older: &Value, newer: &Value) -> Vec<String> {
    match (older, newer) {
        (Value::Object(older), Value::Object(newer)) => older
            .iter()
            // Skip fields that a restart changes: checks run again, and indexes are local.
            .filter(|(key, _)| !["Output", "CreateIndex", "ModifyIndex"].contains(&key.as_str()))
            .flat_map(|(key, value)| {
                changes(&format!("{place}.{key}"), value, newer.get(key).unwrap_or(&Value::Null))
            })
            .collect(),
        (Value::Array(older), Value::Array(newer)) if older.len() == newer.len() => {
            let pairs = older.iter().zip(newer).enumerate();
            pairs.flat_map(|(n, (o, new))| changes(&format!("{place}[{n}]"), o, new)).collect()
        }
        _ if older == newer => Vec::new(),
        _ => vec![format!("{place}: {older} is {newer} now")],
    }
}

/// Removes `builtin/global-read-only` from today's answer if the recorded answer lacks it. Version
/// 0.6 listed that policy only if it was stored.
///
/// Also puts back the short-lived invitations of the examples of 0.5 and 0.6, which a server lists
/// for only a week after their expiry. All invitations of later examples are valid for 25 years.
fn as_released(older: &Value, mut newer: Value) -> Value {
    let Some(items) = newer.as_array_mut() else { return newer };
    let is_read_only = |policy: &Value| policy["Name"] == "builtin/global-read-only";
    if !older.as_array().is_some_and(|all| all.iter().any(is_read_only)) {
        items.retain(|policy| !is_read_only(policy));
    }
    for (place, old) in older.as_array().into_iter().flatten().enumerate() {
        let is_invitation = old.get("UsesLeft").is_some();
        let is_short_lived = old["ExpirationTime"].as_str().is_some_and(|time| time < "2028");
        if is_invitation && is_short_lived && !items.iter().any(|new| new["ID"] == old["ID"]) {
            items.insert(place.min(items.len()), old.clone());
        }
    }
    newer
}

/// Waits until the agent's HTTP responses match those that the release has recorded in `file`.
fn answers_as(agent: &Agent, token: &str, file: &Path) {
    let answers = fs::read_to_string(file).expect("the answers");
    let answers: Value = serde_json::from_str(&answers).expect("JSON");
    for (path, older) in answers.as_object().into_iter().flatten() {
        let mark = if path.contains('?') { '&' } else { '?' };
        let path = format!("/v1/{path}{mark}token={token}");
        until("the answers are the same", SOON, || {
            let body = agent.get(&path).body;
            let newer = serde_json::from_str(&body).map_err(|_| format!("{path}: {body}"))?;
            let changed = changes(&path, older, &as_released(older, newer));
            if changed.is_empty() { Ok(()) } else { Err(changed.join("\n")) }
        });
    }
}

/// If this fails, fix the code and not the example data, because users have such data directories.
#[test]
fn the_data_of_every_release_is_read() {
    let Some(lab) = lab!() else { return };
    assert!(releases().len() >= 2);
    for release in releases() {
        let spec = lab.agent("one", "127.0.0.10").arg("-enable-script-checks");
        let _ = fs::remove_dir_all(spec.data());
        copy(&release.join("data"), spec.data());
        let agent = spec.start();
        answers_as(&agent, TOKEN, &release.join("answers.json"));
        // The agent has kept its node ID, the other member and the gossip key.
        let id = fs::read_to_string(release.join("data/node-id")).expect("an ID");
        assert_eq!(agent.get("/v1/agent/self").json()["Config"]["NodeID"], id.trim());
        agent.sees(&[("one", "alive"), ("two", "failed")], SOON);
        let info = agent.run(&["info"]).stdout;
        assert!(info.contains("encrypted = true"), "{info}");
        drop(agent);
    }
}

/// The data has keys, sessions, tokens and prepared queries. It also has certificates from the
/// cluster's own CA, which have expired since the release.
#[test]
fn the_data_of_every_released_server_is_read() {
    let Some(lab) = lab!() else { return };
    let with_server = |release: &PathBuf| release.join("server").is_dir();
    let releases: Vec<PathBuf> = releases().into_iter().filter(with_server).collect();
    assert!(!releases.is_empty());
    for release in releases {
        let spec = lab.agent("three", "127.0.0.12").server().arg(format!(
            "-hcl=acl {{ enabled = true default_policy = \"deny\"
            enable_token_persistence = true tokens {{ master = \"{TOKEN}\" }} }}
            auto_encrypt {{ allow_tls = true }} verify_server_hostname = true \
            verify_incoming_rpc = true"
        ));
        let _ = fs::remove_dir_all(spec.data());
        copy(&release.join("server"), spec.data());
        answers_as(&spec.start(), TOKEN, &release.join("server.json"));
    }
}

#[test]
fn the_snapshot_of_every_release_restores_the_mesh() {
    let Some(lab) = lab!() else { return };
    let saved = releases().into_iter().filter(|release| release.join("server.snap").is_file());
    let saved: Vec<PathBuf> = saved.collect();
    assert!(!saved.is_empty());
    for release in saved {
        let acl = format!("-hcl=acl {{ enabled = true tokens {{ master = \"{TOKEN}\" }} }}");
        let spec = lab.agent("three", "127.0.0.12").server().arg(acl);
        let _ = fs::remove_dir_all(spec.data());
        let agent = spec.start();
        let file = release.join("server.snap");
        let words = ["snapshot", "restore", &format!("-token={TOKEN}"), file.to_str().unwrap()];
        eventually("it is restored", SOON, || agent.run(&words).code == Some(0));
        let answers = fs::read_to_string(release.join("server.json")).expect("the answers");
        let answers: Value = serde_json::from_str(&answers).expect("JSON");
        for path in ["config/service-intentions", "config/proxy-defaults", "connect/ca/roots"] {
            let now = || agent.get(&format!("/v1/{path}?token={TOKEN}")).json();
            eventually(path, SOON, || changes(path, &answers[path], &now()).is_empty());
        }
    }
}

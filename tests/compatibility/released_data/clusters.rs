//! Tests that start agents on the files of earlier releases: of secure clusters and federations,
//! and of migrations from Consul. `tests/releases/make_clusters.py` wrote these files.
//!
//! The agent certificates in the files have expired since. The agent CA is valid for 30 years, and
//! the saved invitation (the secret with which a new host joins) for 25.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use serde_json::Value;

use super::{SOON, TOKEN, answers_as, copy, releases};
use crate::{
    acl::tokens::ask,
    enrollment::{
        adoption,
        hosts::{is_revoked, secret},
        joining::Host,
        rekeying,
    },
    support::{Agent, Lab, eventually, lab, quorate},
};

/// A token with the templated policy `builtin/service` for `web`.
const TEMPLATED: &str = "44444444-2222-3333-4444-555555555555";
/// A token with the policy `builtin/global-read-only`. The saved data of the migrations from Consul
/// uses the same secret for a management token.
const READER: &str = "55555555-2222-3333-4444-555555555555";
/// A management token that was deleted just before the client `c1` crashed.
const DELETED: &str = "66666666-2222-3333-4444-555555555555";
/// A token with the templated policy `builtin/metrics`.
const METRICS: &str = "88888888-2222-3333-4444-555555555555";

/// The example data directory with this name, from each release that has one.
fn examples(name: &str) -> Vec<PathBuf> {
    let all = releases().into_iter().map(|release| release.join(name));
    let all: Vec<PathBuf> = all.filter(|path| path.exists()).collect();
    assert!(!all.is_empty(), "no release has {name}");
    all
}

fn text(path: &Path) -> String {
    fs::read_to_string(path).expect("a text file").trim().to_owned()
}

/// Copies a host's saved files from `example` to `dir`, and rewrites `/etc/quorate.d` and
/// `/var/lib/quorate` in its settings to directories below `dir`.
fn install(example: &Path, dir: &Path) {
    let _ = fs::remove_dir_all(dir);
    copy(example, dir);
    let [etc, data] = ["etc", "data"].map(|name| dir.join(name).display().to_string());
    for name in ["etc/cluster.hcl", "etc/host.json", "data/enrollment/cluster.hcl"] {
        if let Ok(settings) = fs::read_to_string(dir.join(name)) {
            let moved = settings.replace("/etc/quorate.d", &etc).replace("/var/lib/quorate", &data);
            fs::write(dir.join(name), moved).expect("the settings");
        }
    }
}

/// Installs the saved files of four hosts: the servers `s1` and `s2`, the client `c1`, which may
/// register only `db`, and the client `c2`, whose agent enrolled without the `join` command.
fn hosts<'a>(lab: &'a Lab, example: &Path) -> [Host<'a>; 4] {
    [("s1", 11), ("s2", 12), ("c1", 13), ("c2", 14)]
        .map(|(name, number)| installed(lab, example, name, number))
}

/// Creates the test host `name` from the files that a release has saved for it in `example`.
fn installed<'a>(lab: &'a Lab, example: &Path, name: &'a str, number: u8) -> Host<'a> {
    let host = Host::new(lab, name, number);
    install(&example.join(name), &host.dir);
    host
}

fn fresh<'a>(lab: &'a Lab, name: &'a str, number: u8) -> Host<'a> {
    let host = Host::new(lab, name, number);
    let _ = fs::remove_dir_all(&host.dir);
    host
}

/// Waits until a request has this status.
fn gets(agent: &Agent, token: &str, (method, path, body): (&str, &str, &str), status: u16) {
    let what = format!("{method} {path} with {token} gets {status}");
    eventually(&what, SOON, || ask(agent, token, method, &format!("/v1/{path}"), body).0 == status);
}

fn check_tokens(agent: &Agent) {
    let register = |service| ("PUT", "agent/service/register", service);
    gets(agent, TEMPLATED, register(r#"{"Name": "web"}"#), 200);
    gets(agent, TEMPLATED, register(r#"{"Name": "db"}"#), 403);
    gets(agent, READER, ("GET", "agent/self", ""), 200);
    gets(agent, READER, register(r#"{"Name": "web"}"#), 403);
    gets(agent, DELETED, ("GET", "agent/self", ""), 403);
}

#[test]
fn an_enrolled_client_starts_without_its_servers() {
    let Some(lab) = lab!() else { return };
    for example in examples("enrolled") {
        let [_, _, c1, _] = hosts(&lab, &example);
        let agent = c1.start();
        check_tokens(&agent);
        let token = text(&c1.file("cluster/host-token"));
        answers_as(&agent, &token, &example.join("external.json"));
    }
}

#[test]
fn an_enrolled_cluster_keeps_its_hosts_invitations_and_external_nodes() {
    let Some(lab) = lab!() else { return };
    for example in examples("enrolled") {
        let hosts = hosts(&lab, &example);
        let agents = hosts.each_ref().map(Host::start);
        let [s1, s2, c1, _] = &hosts;
        for (host, agent) in [s1, s2].into_iter().zip(&agents) {
            host.ok("acl token read -self");
            for file in ["saved.json", "answers.json", "external.json"] {
                let token = text(&host.file("cluster/management-token"));
                answers_as(agent, &token, &example.join(file));
            }
        }
        check_tokens(&agents[3]);
        c1.ok("acl token read -self");
        c1.ok("services register -name=db -id=db-2");
        c1.fails("services register -name=web", "403");
        assert!(s1.ok("init").contains("has created its cluster already"));

        // The invitation (the secret for `quorate join`) that the release issued must still work.
        // The new host gets the current gossip key, and may register `web` but not `db`.
        let new = fresh(&lab, "new", 15);
        let invitation = text(&example.join("invitation"));
        let agent = new.set_up(&format!("join {invitation}"));
        agent.line(&format!("cluster ID: {}", text(&example.join("cluster-id"))), SOON);
        new.ok("services register -name=web");
        new.fails("services register -name=db", "403");
        for name in ["s2", "c1", "c2", "new"] {
            s1.sees(name, "alive");
        }

        // Removing a host must delete its ACL token. That works only if the servers can still read
        // the release's record of the host, which says which token it has.
        let [_first, _second, client, container] = agents;
        drop((client, container));
        for name in ["c1", "c2"] {
            let has_token = || s2.ok("acl token list").contains(&format!("Host token of {name}"));
            assert!(has_token());
            s1.sees(name, "failed");
            s1.ok(&format!("force-leave -prune {name}"));
            eventually("its token is deleted", SOON, || !has_token());
        }
    }
}

#[test]
fn an_enrolled_cluster_continues_from_its_snapshot() {
    let Some(lab) = lab!() else { return };
    for example in examples("enrolled") {
        for scheduled in fs::read_dir(example.join("s2/data/snapshots")).expect("snapshots") {
            let path = scheduled.expect("a snapshot").path();
            let content = quorate(&["snapshot", "inspect", path.to_str().unwrap()]);
            assert!(content.stdout.contains("Agent CAs          1"), "{content:?}");
        }
        let host = fresh(&lab, "new", 11);
        let snapshot = lab.path("cluster.snap");
        fs::copy(example.join("cluster.snap"), &snapshot).expect("a copy");
        let agent = host.set_up(&format!("init -restore={}", snapshot.display()));
        let old = example.join("s1/etc/cluster");
        assert_eq!(text(&host.file("cluster/ca.pem")), text(&old.join("ca.pem")));
        host.ok(&format!("snapshot restore {}", snapshot.display()));
        let token = text(&old.join("management-token"));
        answers_as(&agent, &token, &example.join("external.json"));
        assert_eq!(ask(&agent, &token, "GET", "/v1/kv/color?raw", ""), (200, "\"red\"".into()));
        let tokens = ask(&agent, &token, "GET", "/v1/acl/tokens", "").1;
        for name in ["s1", "s2", "c1", "c2"] {
            assert!(tokens.contains(&format!("Host token of {name}")), "{tokens}");
        }
        check_tokens(&agent);
    }
}

#[test]
fn a_restored_cluster_keeps_its_transactions_and_its_floor_of_lock_indexes() {
    let Some(lab) = lab!() else { return };
    for example in examples("restored") {
        let server = installed(&lab, &example, "server", 31);
        // Without this file, the external nodes have to come from the Raft log.
        fs::remove_file(server.dir.join("data/catalog")).expect("the saved catalog");
        let agent = server.start();
        server.ok("acl token read -self");
        let token = text(&server.file("cluster/management-token"));
        answers_as(&agent, &token, &example.join("answers.json"));
        gets(&agent, METRICS, ("GET", "prometheus/agents", ""), 200);

        let read = |key: &str| agent.get(&format!("/v1/kv/{key}?token={token}")).json();
        let held = read("lock");
        let session = held[0]["Session"].as_str().expect("a session");
        gets(&agent, &token, ("PUT", &format!("kv/new?acquire={session}"), ""), 200);
        // A snapshot restore raises the value at which the `LockIndex` of new keys starts. The
        // release acquired `lock` once, and this test `new`, so both indexes are equal if that
        // value was loaded.
        assert_eq!(read("new")[0]["LockIndex"], held[0]["LockIndex"]);
    }
}

#[test]
fn no_snapshot_brings_back_the_token_of_an_evicted_host() {
    let Some(lab) = lab!() else { return };
    for example in examples("restored") {
        let server = installed(&lab, &example, "server", 31);
        let agent = server.start();
        // The host `late` joined after a snapshot that was then restored. Version 0.6 has thus lost
        // its record of the host, but the server must still know which token to revoke.
        server.ok("force-leave -evict late");
        for (snapshot, token) in [
            ("before-eviction.snap", "evicted/etc/cluster/host-token"),
            ("with-late-host.snap", "late-token"),
        ] {
            let file = lab.path(snapshot);
            fs::copy(example.join(snapshot), &file).expect("a copy");
            server.ok(&format!("snapshot restore {}", file.display()));
            gets(&agent, &text(&example.join(token)), ("GET", "acl/token/self", ""), 403);
        }
    }
}

#[test]
fn an_evicted_host_waits_for_join_without_asking_a_server() {
    let Some(lab) = lab!() else { return };
    for example in examples("restored") {
        let agent = installed(&lab, &example, "evicted", 33).start();
        agent.line("evicted was removed or replaced", SOON);
    }
}

#[test]
fn a_host_with_an_unknown_token_announces_only_the_services_that_were_allowed() {
    let Some(lab) = lab!() else { return };
    for example in examples("restored") {
        let host = installed(&lab, &example, "limited", 32);
        // Give the host a token that its ACL replica lacks. Then only the saved `allowed-services`
        // file keeps it from announcing `web`.
        let token = text(&host.file("cluster/host-token"));
        let settings = text(&host.file("cluster.hcl")).replace(&token, DELETED);
        fs::write(host.file("cluster.hcl"), settings).expect("the settings");
        let mut agent = host.start();
        agent.ready();
        let services = || ask(&agent, &token, "GET", "/v1/catalog/services", "").1;
        eventually("db is announced", SOON, || services().contains(r#""db""#));
        assert!(!services().contains(r#""web""#));
    }
}

/// Installs the server `primary` and the clients `early` and `tardy`, of which `tardy` has not yet
/// joined the adoption or rekeying.
fn hosts_in_phase_2<'a>(lab: &'a Lab, example: &Path) -> [Host<'a>; 3] {
    [("primary", 51), ("early", 52), ("tardy", 53)]
        .map(|(name, number)| installed(lab, example, name, number))
}

#[test]
fn an_adoption_goes_on() {
    let Some(lab) = lab!() else { return };
    for example in examples("adopting") {
        let hosts = hosts_in_phase_2(&lab, &example);
        let _agents = hosts.each_ref().map(Host::start);
        let [primary, early, tardy] = &hosts;
        adoption::shows(primary, "Missing: tardy.");
        assert_eq!(tardy.ok("kv get color"), r#""red""#);
        tardy.ok(&primary.invite(""));
        adoption::is_done(primary);
        eventually("web is announced", SOON, || early.ok("catalog services").contains("web"));
    }
}

#[test]
fn a_rekeying_goes_on_and_a_restore_leaves_out_the_leaked_token() {
    let Some(lab) = lab!() else { return };
    for example in examples("rekeying") {
        let hosts = hosts_in_phase_2(&lab, &example);
        let _agents = hosts.each_ref().map(Host::start);
        let [primary, _, tardy] = &hosts;
        adoption::shows(primary, "Missing: tardy.");
        tardy.ok(&primary.invite(""));
        rekeying::is_done(primary);

        primary.ok("kv put color green");
        let [key, snapshot] = ["backup.key", "leaked.snap.age"].map(|name| {
            fs::copy(example.join(name), lab.path(name)).expect("a copy");
            lab.path(name).display().to_string()
        });
        primary.ok(&format!("snapshot restore -identity={key} {snapshot}"));
        assert_eq!(primary.ok("kv get color"), r#""red""#);
        is_revoked(primary, &text(&example.join("leaked-token")));
    }
}

#[test]
fn linked_datacenters_reach_each_other_and_replicate_tokens() {
    let Some(lab) = lab!() else { return };
    for example in examples("federated") {
        let primary = installed(&lab, &example, "primary", 51);
        let secondary = installed(&lab, &example, "secondary", 54);
        let [dc1, west] = [&primary, &secondary].map(Host::start);
        assert_eq!(primary.ok("kv get -datacenter=west color"), r#""blue""#);
        gets(&west, READER, ("GET", "kv/color?dc=dc1", ""), 200);

        let new_token = format!(r#"{{"SecretID": "{TOKEN}"}}"#);
        gets(&dc1, &secret(&primary, "management"), ("PUT", "acl/token", &new_token), 200);
        let created = dc1.get(&format!("/v1/acl/token/self?token={TOKEN}")).json();
        let accessor = created["AccessorID"].as_str().expect("an ID");
        eventually("the token is replicated", SOON, || {
            secondary.ok("acl token list").contains(accessor)
        });
    }
}

#[test]
fn a_ttl_check_expires_while_its_agent_is_stopped() {
    let Some(lab) = lab!() else { return };
    for example in examples("stopped") {
        let host = Host::new(&lab, "stopped", 41);
        install(&example, &host.dir);
        let mut agent = host.start();
        agent.ready();
        // The check was saved as passing, and its TTL has expired since. Restarting the TTL would
        // keep it passing for an hour.
        eventually("the check is critical", SOON, || {
            agent.get("/v1/agent/checks").json()["ttl"]["Status"] == "critical"
        });
    }
}

#[test]
fn a_host_that_has_moved_by_snapshot_keeps_its_own_services() {
    let Some(lab) = lab!() else { return };
    for example in examples("adopted") {
        let host = Host::new(&lab, "adopted", 22);
        install(&example, &host.dir);
        // Consul's files now look newer, so only the saved digest prevents another adoption.
        let services = fs::File::open(host.dir.join("data/consul/services")).expect("a directory");
        services.set_modified(SystemTime::now() + Duration::from_secs(3600)).expect("a new time");
        let mut agent = host.start();
        agent.ready();
        answers_as(&agent, TOKEN, &example.with_extension("json"));
    }
}

/// Starts a server that has migrated from Consul. Consul's data directory is gone, so the agent
/// starts only if it remembers that it has already taken over that data.
fn start_without_consul(lab: &Lab, example: &Path) -> Agent {
    let host = Host::new(lab, "one", 21);
    install(example, &host.dir);
    let settings = text(&host.file("host.json"));
    let missing = lab.path("consul").display().to_string();
    fs::write(host.file("host.json"), settings.replace("/var/lib/consul", &missing)).unwrap();
    let mut agent = host.start();
    agent.ready();
    agent
}

#[test]
fn a_live_migration_goes_on() {
    let Some(lab) = lab!() else { return };
    for example in examples("migrating") {
        let agent = start_without_consul(&lab, &example);
        // `READER` is a management token here, which the migration has copied from Consul.
        answers_as(&agent, READER, &example.with_extension("json"));
    }
}

#[test]
fn a_migrated_cluster_keeps_the_data_and_the_indexes_of_consul() {
    let Some(lab) = lab!() else { return };
    for example in examples("migrated") {
        let agent = start_without_consul(&lab, &example);
        let file = example.with_extension("json");
        answers_as(&agent, READER, &file);
        let kept: Value = serde_json::from_str(&text(&file)).expect("JSON");
        let index = kept["kv/?recurse"][0]["ModifyIndex"].as_u64().expect("an index");
        let path = format!("/v1/kv/count?cas={index}");
        assert_eq!(ask(&agent, READER, "PUT", &path, "new").1.trim(), "true");
        let written = agent.get(&format!("/v1/kv/count?token={READER}")).json();
        assert!(written[0]["ModifyIndex"].as_u64() > Some(index), "{written}");
        // The token was deleted, and stays so although the settings name it as
        // `initial_management`.
        gets(&agent, TOKEN, ("GET", "acl/tokens", ""), 403);
    }
}

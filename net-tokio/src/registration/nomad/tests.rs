//! Which checks the instances of an allocation get.

use quorate_agent::services::Probe;
use serde_json::{Value, from_value, json};

use super::services::{self, Allocation, Entry};
use crate::registration::{
    config::{Address, NomadConfig},
    registrar::Group,
};

/// The name that Nomad gives to an unnamed check of the service `shop`.
const UNNAMED: &str = "service: \"shop\" check";

fn check(name: &str, kind: &str, path: &str) -> Value {
    json!({
        "Name": name, "Type": kind, "Path": path, "OnUpdate": "require_healthy",
        "Interval": 1_000_000_000, "Timeout": 1_000_000_000,
    })
}

fn block(name: &str, port: &str, check: &Value) -> Value {
    json!({"Name": name, "Provider": "nomad", "PortLabel": port, "Checks": [check]})
}

fn failed(task: &str, service: &str, check: &str) -> Value {
    json!({"Task": task, "Service": service, "Check": check, "Status": "failure"})
}

/// Computes the services of allocation `a` in task group `g`. Each of `instances` is a task name
/// (or `group-g` for a group service), a service name and a port label.
fn group(mut job: Value, instances: &[[&str; 3]], results: Value) -> Group {
    job["Name"] = json!("g");
    let allocation = json!({
        "ID": "a", "Namespace": "default", "ModifyIndex": 1, "ClientStatus": "running",
        "TaskGroup": "g", "Job": {"TaskGroups": [job]},
    });
    let entry = |([owner, name, label], port): (&[&str; 3], u16)| {
        from_value(json!({
            "ID": format!("_nomad-task-a-{owner}-{name}-{label}"), "ServiceName": name,
            "JobID": "shop", "Datacenter": "dc1", "Address": "10.0.0.1", "Port": port,
        }))
        .unwrap()
    };
    let entries: Vec<Entry> = instances.iter().zip(1..).map(entry).collect();
    let allocation = from_value::<Allocation>(allocation).unwrap().slim();
    services::of(&allocation, &entries, &from_value(results).unwrap(), &[], &NomadConfig::default())
}

/// For each instance, the ID suffixes of checks copied from Nomad and the targets of TCP checks.
fn checks(group: &Group) -> Vec<String> {
    let each = group.services.iter().map(|found| {
        let keys = found.checks.iter().map(|check| match &check.probe {
            Probe::Tcp(target) => target.as_str(),
            _ => check.id.rsplit(':').next().unwrap(),
        });
        keys.collect::<Vec<_>>().join(" ")
    });
    each.collect()
}

const SHOPS: [[&str; 3]; 2] = [["group-g", "shop", "http"], ["group-g", "shop", "admin"]];

#[test]
fn checks_with_one_name_are_told_apart_by_their_ids() {
    let tcp = check(UNNAMED, "tcp", "");
    let http = check(UNNAMED, "http", "/up");
    let job = json!({"Services": [block("shop", "http", &tcp), block("shop", "admin", &http)]});
    for (first, second) in [
        ("ca2182ff2975c681ca9a9fae4d3aab81", "25e199b0099c109082d68f10364fe735"),
        ("6d5fc0da2cc66da18d7e10d700a17d5a", "35748f4a5fc561d60ee8e1f777fc7060"),
        (
            "188d5af24e456a6e25a119516b5343788644afed6e4127212279003c82e6ddb3",
            "1e7cc3386c717668fba450dfcceb2c32730cbb543b59c46500e3221791816db8",
        ),
    ] {
        let result = failed("", "shop", UNNAMED);
        let group = group(job.clone(), &SHOPS, json!({first: result, second: result}));
        assert_eq!(checks(&group), [&first[..8], &second[..8]]);
    }
    // If the IDs match no known digest, both instances get both results, so no failure is lost.
    let results = json!({"x": failed("", "shop", UNNAMED), "y": failed("", "shop", UNNAMED)});
    assert_eq!(checks(&group(job, &SHOPS, results)), ["x y", "x y"]);
}

#[test]
fn names_can_have_variables() {
    let task = |name: &str| {
        let mut checks = [check("up-${meta.zone}", "tcp", ""), check("plain", "tcp", "")];
        for check in &mut checks {
            check["TaskName"] = json!(name);
        }
        let variable = block("web-${NOMAD_TASK_NAME}", "${PORT}", &checks[0]);
        json!({"Name": name, "Services": [variable, block("web-x", "http", &checks[1])]})
    };
    let instances = [["t", "web-t", "http"], ["t", "web-x", "http"], ["t-web", "web-t-web", "p"]];
    let results = json!({
        "1": failed("t", "web-${NOMAD_TASK_NAME}", "up-eu"),
        "2": failed("t", "web-x", "plain"),
        "3": failed("t-web", "web-${NOMAD_TASK_NAME}", "up-eu"),
    });
    let group = group(json!({"Tasks": [task("t"), task("t-web")]}), &instances, results);
    assert_eq!(checks(&group), ["1", "2", "3"]);
}

#[test]
fn of_equal_checks_nomad_runs_only_the_first() {
    let up = check("up", "tcp", "");
    let blocks = [("shop", "http"), ("shop", "admin"), ("alias", "http")];
    let job = json!({"Services": blocks.map(|(name, port)| block(name, port, &up))});
    let instances = [SHOPS[0], SHOPS[1], ["group-g", "alias", "http"]];
    let group = group(job, &instances, json!({"1": failed("", "shop", "up")}));
    assert_eq!(checks(&group), ["1", "10.0.0.1:2", "1"]);
    assert!(group.warnings.first().unwrap().contains("give each check a name of its own"));
}

#[test]
fn a_token_file_has_up_to_64_kib() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("token");
    let config = NomadConfig { token_file: Some(path.clone()), ..NomadConfig::default() };
    let token = || {
        super::open(&config, Address::Unix(dir.path().into())).map(|api| api.token.unwrap().len())
    };
    assert!(token().unwrap_err().ends_with("does not exist"));
    std::fs::write(&path, "x".repeat(64 << 10)).unwrap();
    assert_eq!(token(), Ok(64 << 10));
    std::fs::write(&path, "x".repeat((64 << 10) + 1)).unwrap();
    assert!(token().unwrap_err().ends_with("the limit is 65536 bytes"));
}

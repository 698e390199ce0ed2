//! Fuzzes Nomad allocations, which are untrusted: whoever submits a job chooses its names.

use quorate_agent::services::Probe;
use quorate_certificates::fuzzing::Parser;
use serde_json::json;

use super::services::{self, Allocation, Entry, Results};
use crate::registration::{config::NomadConfig, registrar::Group};

pub(crate) const ALLOCATION: Parser = Parser { check, seeds };

fn seeds() -> Vec<Vec<u8>> {
    let block = |name, port| {
        let check = json!({"Name": "up", "Type": "tcp", "Interval": 1_000_000_000});
        json!({"Name": name, "Provider": "nomad", "PortLabel": port, "Checks": [check]})
    };
    let entry = |owner, port| {
        json!({
            "ID": format!("_nomad-task-a-{owner}-web-{port}"), "ServiceName": "web", "JobID": "j",
            "Datacenter": "dc1", "Tags": ["t"], "Address": "10.0.0.1", "Port": 80,
        })
    };
    let of_group = json!({"Name": "g", "Services": [block("web", "p"), block("web", "q")]});
    let task = json!({"Name": "t", "Services": [block("w${A}b", "${B}")]});
    let all = [
        (of_group, json!([entry("group-g", "p"), entry("group-g", "q")])),
        (json!({"Name": "g", "Tasks": [task]}), json!([entry("t", "p")])),
    ];
    let seed = |(group, entries)| {
        let allocation = json!({
            "ID": "a", "Namespace": "default", "ModifyIndex": 1, "ClientStatus": "running",
            "TaskGroup": "g", "Job": {"TaskGroups": [group]},
        });
        let result = json!({
            "Task": "", "Service": "web", "Check": "up", "Status": "failure", "StatusCode": 500,
            "Timestamp": 1,
        });
        let results = json!({"0123456789abcdef0123456789abcdef": result, "2": result});
        json!([allocation, entries, results]).to_string().into()
    };
    all.map(seed).into()
}

/// Fuzzes a JSON array of an allocation, its services and its check results. Each instance must
/// become at most one service, with a `nomad-` ID. Repeating the input must change nothing, and the
/// services must survive saving and loading.
fn check(data: &[u8]) -> bool {
    let answers = serde_json::from_slice::<(Allocation, Vec<Entry>, Results)>(data);
    let Ok((allocation, entries, results)) = answers else { return false };
    let allocation = allocation.slim();
    let config = NomadConfig::default();
    let group = services::of(&allocation, &entries, &results, &[], &config);
    assert!(group.services.len() <= entries.len());
    for found in &group.services {
        assert!(found.id.starts_with("nomad-"), "{}", found.id);
        assert!(found.checks.iter().all(|c| matches!(c.probe, Probe::Copied | Probe::Tcp(_))));
    }
    assert_eq!(services::of(&allocation, &entries, &results, &group.services, &config), group);
    let saved = serde_json::to_string(&group).expect("JSON");
    let read: Group = serde_json::from_str(&saved).expect("a file that can be read");
    assert_eq!(serde_json::to_string(&read).expect("JSON"), saved);
    allocation.counts(&config) && !group.services.is_empty()
}

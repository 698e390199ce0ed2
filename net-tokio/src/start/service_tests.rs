//! Tests of which services and checks an agent keeps across restarts and crashes.

use std::{path::Path, sync::Arc, time::Duration};

use quorate_agent::services::*;
use quorate_core::{Label, Name};
use tokio::time::sleep;

use super::{Agent, AgentConfig};

const FILE: &str = "services.json";
const JOURNAL: &str = "services.journal";

async fn agent(dir: &Path, services: LocalConfig) -> Agent {
    let name = Name::new("one").unwrap();
    let label = Label::new("dc1").unwrap();
    let config = AgentConfig::new(name, label, "127.0.0.1:0".parse().unwrap());
    let config = AgentConfig { data_dir: Some(dir.to_owned()), services, ..config };
    Agent::start(config).await.unwrap()
}

fn ttl(id: &str, ttl: Duration, deregister: Option<Duration>) -> CheckFields {
    CheckFields {
        id: Some(id.to_owned()),
        ttl: Some(ttl),
        deregister_critical_service_after: deregister,
        ..CheckFields::default()
    }
}

fn service(name: &str, checks: Vec<CheckFields>) -> ServiceDefinition {
    let name = Some(name.to_owned());
    ServiceDefinition::new(ServiceFields { name, checks, ..ServiceFields::default() }).unwrap()
}

fn passing() -> Outcome {
    Outcome { status: quorate_catalog::record::CheckStatus::Passing, output: "fine".into() }
}

#[tokio::test]
async fn a_restart_brings_back_services_with_their_status() {
    let dir = tempfile::tempdir().unwrap();
    let hour = Duration::from_secs(3600);
    let files = |name| {
        let services = vec![service(name, vec![ttl(&format!("{name}-ttl"), hour, None)])];
        LocalConfig { services, ..LocalConfig::default() }
    };
    let first = agent(dir.path(), files("file")).await;
    let local = Arc::clone(first.handle().local());
    let api = ServiceFields { name: Some("api".into()), ..ServiceFields::default() };
    let sidecar = ServiceFields { checks: vec![ttl("proxy-ttl", hour, None)], ..api.clone() };
    let sidecar = Some(Box::new(ServiceFields { name: None, ..sidecar }));
    let api = ServiceFields { checks: vec![ttl("api-ttl", hour, None)], sidecar, ..api };
    local.register(ServiceDefinition::new(api).unwrap(), false).await.unwrap();
    local.report_ttl("proxy-ttl", passing()).await.unwrap();
    for id in ["api-ttl", "file-ttl"] {
        local.report_ttl(id, passing()).await.unwrap();
    }
    first.shutdown().await;

    // Backdate the saved status changes, to see that a restart keeps their times.
    let file = dir.path().join(FILE);
    let mut saved: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    for id in ["api-ttl", "file-ttl", "proxy-ttl"] {
        saved["results"][id]["since"] = 1000.into();
    }
    saved.as_object_mut().unwrap().remove("checksum");
    std::fs::write(&file, saved.to_string()).unwrap();
    let second = agent(dir.path(), files("file")).await;
    {
        let registry = second.handle().local().registry();
        let ids = registry.services().keys().collect::<Vec<_>>();
        assert_eq!(ids, ["api", "api-sidecar-proxy", "file"]);
        assert_eq!(registry.services()["api-sidecar-proxy"].record.port, 21_000);
        assert!(registry.checks().values().all(|c| c.latest == passing() && c.since == 1000));
    }
    second.shutdown().await;
    // A service from a configuration file is gone once the configuration no longer has it.
    let third = agent(dir.path(), LocalConfig::default()).await;
    let local = Arc::clone(third.handle().local());
    assert_eq!(local.registry().services().len(), 2);
    // After the restarts, the sidecar is still deregistered together with its service.
    local.deregister("api").await.unwrap();
    assert!(local.registry().services().is_empty());
    third.shutdown().await;
}

/// Copies the data directory as it is, as if the agent had crashed now.
fn crashed(dir: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    for name in [FILE, JOURNAL] {
        std::fs::copy(dir.join(name), copy.path().join(name)).unwrap();
    }
    copy
}

async fn ids_after_start(dir: &Path) -> Vec<String> {
    let agent = agent(dir, LocalConfig::default()).await;
    let ids = agent.handle().local().registry().services().keys().cloned().collect();
    agent.shutdown().await;
    ids
}

#[tokio::test]
async fn a_crash_loses_no_change_that_was_answered() {
    let dir = tempfile::tempdir().unwrap();
    let first = agent(dir.path(), LocalConfig::default()).await;
    let local = Arc::clone(first.handle().local());
    let file = || std::fs::read(dir.path().join(FILE)).unwrap();
    local.register(service("a", vec![]), false).await.unwrap();
    for name in ["b", "c", "d"] {
        local.register(service(name, vec![]), false).await.unwrap();
    }
    local.deregister("b").await.unwrap();
    let copy = crashed(dir.path());
    assert_eq!(ids_after_start(copy.path()).await, ["a", "c", "d"]);

    // A torn last line of the journal is ignored, because its change was never acknowledged.
    let copy = crashed(dir.path());
    let journal = copy.path().join(JOURNAL);
    let mut lines = std::fs::read(&journal).unwrap();
    lines.extend(b"{\"services\":{\"a\":null},");
    std::fs::write(&journal, lines).unwrap();
    assert_eq!(ids_after_start(copy.path()).await, ["a", "c", "d"]);

    // An older version knows no journal. If it has rewritten `services.json`, the journal is
    // outdated and must be ignored.
    let copy = crashed(dir.path());
    let old = "{\"version\":1,\"services\":{},\"checks\":[],\"results\":{}}";
    std::fs::write(copy.path().join(FILE), old).unwrap();
    assert!(ids_after_start(copy.path()).await.is_empty());

    // After a clean shutdown the file is complete, so an older version needs no journal.
    first.shutdown().await;
    let saved: serde_json::Value = serde_json::from_slice(&file()).unwrap();
    let services = saved["services"].as_object().unwrap();
    assert_eq!(services.keys().collect::<Vec<_>>(), ["a", "c", "d"]);
}

#[tokio::test]
async fn the_file_is_up_to_date_soon_after_a_change() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path(), LocalConfig::default()).await;
    agent.handle().local().register(service("web", vec![]), false).await.unwrap();
    let file = dir.path().join(FILE);
    let began = std::time::Instant::now();
    while !std::fs::read_to_string(&file).unwrap().contains("web") {
        assert!(began.elapsed() < Duration::from_secs(30));
        sleep(Duration::from_millis(20)).await;
    }
    agent.shutdown().await;
}

#[tokio::test]
async fn tags_from_the_catalog_stay_until_the_next_registration() {
    let dir = tempfile::tempdir().unwrap();
    let web = |name: &str, tag: &str| {
        let name = Some(name.to_owned());
        let tags = vec![tag.to_owned()];
        let fields =
            ServiceFields { name, tags, enable_tag_override: Some(true), ..Default::default() };
        ServiceDefinition::new(fields).unwrap()
    };
    let files = |tag| LocalConfig { services: vec![web("file", tag)], ..LocalConfig::default() };
    let tags = |local: &Local| {
        let registry = local.registry();
        registry.services().values().map(|s| s.record.tags.concat()).collect::<Vec<_>>()
    };
    let first = agent(dir.path(), files("slave")).await;
    let local = Arc::clone(first.handle().local());
    local.register(web("api", "slave"), false).await.unwrap();
    for id in ["api", "file"] {
        local.set_tags(id, vec!["master".into()]).await.unwrap();
    }
    assert_eq!(tags(&local), ["master", "master"]);
    // Reloading an unchanged definition keeps the overridden tags.
    assert_eq!(local.reload(files("slave")).await, []);
    assert_eq!(tags(&local), ["master", "master"]);
    first.shutdown().await;
    let second = agent(dir.path(), files("slave")).await;
    let local = Arc::clone(second.handle().local());
    assert_eq!(tags(&local), ["master", "master"]);
    local.register(web("api", "slave"), false).await.unwrap();
    assert_eq!(local.reload(files("other")).await, []);
    assert_eq!(tags(&local), ["slave", "other"]);
    second.shutdown().await;
}

#[tokio::test]
async fn long_outputs_of_applications_are_shortened() {
    let dir = tempfile::tempdir().unwrap();
    let hour = Duration::from_secs(3600);
    let check = CheckFields { output_max_size: Some(10), ..ttl("a", hour, None) };
    let agent = agent(dir.path(), LocalConfig::default()).await;
    let local = Arc::clone(agent.handle().local());
    local.register(service("web", vec![check]), false).await.unwrap();
    let output = "0123456789abcdefghij".to_owned();
    local.report_ttl("a", Outcome { output, ..passing() }).await.unwrap();
    // The truncation notice has Consul's wording.
    let want = "0123456789 ... (captured 10 of 20 bytes)";
    assert_eq!(local.registry().checks()["a"].latest.output, want);
    agent.shutdown().await;
}

#[tokio::test]
async fn an_unreadable_file_is_kept_and_does_not_stop_the_agent() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(FILE), "{\"version\": 1, ").unwrap();
    let agent = agent(dir.path(), LocalConfig::default()).await;
    assert!(agent.handle().local().registry().services().is_empty());
    agent.handle().local().register(service("web", vec![]), false).await.unwrap();
    agent.shutdown().await;
    let kept = dir.path().join("services.json.unreadable");
    assert_eq!(std::fs::read_to_string(kept).unwrap(), "{\"version\": 1, ");
}

#[tokio::test]
async fn a_file_of_a_newer_version_is_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join(FILE);
    std::fs::write(&file, "{\"version\": 2, \"other\": 1}").unwrap();
    let name = Name::new("one").unwrap();
    let label = Label::new("dc1").unwrap();
    let config = AgentConfig::new(name, label, "127.0.0.1:0".parse().unwrap());
    let config = AgentConfig { data_dir: Some(dir.path().to_owned()), ..config };
    let e = Agent::start(config).await.err().unwrap().to_string();
    assert!(e.contains("services.json was written by a newer quorate"), "{e}");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "{\"version\": 2, \"other\": 1}");
}

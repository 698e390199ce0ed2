//! Tests with a whole agent, and of the timers of checks.

use tokio::time::sleep;

use super::*;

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

/// Starts the tasks for local services without an agent, with a stub in place of the gossip node.
fn alone(dir: Option<PathBuf>, config: LocalConfig) -> (Arc<Local>, LocalTasks) {
    let info = quorate_catalog::testing::info();
    let view = quorate_catalog::testing::view(20);
    let (handle, parts) =
        crate::handle::AgentHandle::new(info, view, crate::acl::AccessConfig::default());
    let mut requests = parts.requests;
    tokio::spawn(async move {
        while let Some(request) = requests.recv().await {
            if let crate::pool::node::Request::SetRecords { reply, .. } = request {
                reply.send(Ok(())).unwrap();
            }
        }
    });
    let tasks = start(handle.local(), &handle, parts.local, dir, config).unwrap();
    (Arc::clone(handle.local()), tasks)
}

#[tokio::test]
async fn a_new_service_that_cannot_be_saved_is_not_registered() {
    let dir = tempfile::tempdir().unwrap();
    let missing = dir.path().join("missing");
    let config = LocalConfig { services: vec![service("old", vec![])], ..LocalConfig::default() };
    let (local, _tasks) = alone(Some(missing.clone()), config);
    let checks = || vec![ttl("new-ttl", Duration::from_secs(3600), None)];
    let refused = local.register(service("new", checks()), false).await;
    assert!(matches!(refused, Err(LocalError::NotRegistered(_))), "{refused:?}");
    assert!(local.registry().checks().is_empty());
    // An existing service stays registered, because clients depend on it.
    let replaced = local.register(service("old", vec![]), false).await;
    assert!(matches!(replaced, Err(LocalError::NotSaved(_))), "{replaced:?}");
    assert_eq!(local.registry().services().keys().collect::<Vec<_>>(), ["old"]);
    // `hold` registers a service only for as long as its guard lives, and never saves it. It
    // therefore succeeds despite the disk error.
    drop(local.hold(service("held", vec![])).await.unwrap());
    std::fs::create_dir(&missing).unwrap();
    assert_eq!(local.register(service("new", checks()), false).await, Ok(()));
    assert_eq!(local.registry().services().keys().collect::<Vec<_>>(), ["new", "old"]);
}

#[tokio::test(start_paused = true)]
async fn a_program_that_says_it_is_healthy_may_start_later() {
    let (local, _tasks) = alone(None, LocalConfig::default());
    let tcp = |id: &str, status: Option<&str>| CheckFields {
        id: Some(id.to_owned()),
        tcp: Some("127.0.0.1:1".into()),
        interval: Some(Duration::from_secs(1_000_000_000)),
        status: status.map(str::to_owned),
        ..CheckFields::default()
    };
    let checks = vec![tcp("later", Some("passing")), tcp("now", None)];
    local.register(service("web", checks), false).await.unwrap();
    let output = |id: &str| local.registry().checks()[id].latest.output.clone();
    while output("now").is_empty() {
        sleep(Duration::from_secs(1)).await;
    }
    sleep(Duration::from_secs(60)).await;
    assert_eq!(output("later"), "");
}

#[tokio::test(start_paused = true)]
async fn a_ttl_check_expires_and_takes_its_service_with_it() {
    let (local, _tasks) = alone(None, LocalConfig::default());
    let check = ttl("a", Duration::from_secs(10), Some(Duration::from_secs(61)));
    let status = || local.registry().checks().get("a").map(|c| c.latest.status.as_str());
    local
        .register(
            service("web", vec![CheckFields { status: Some("passing".into()), ..check }]),
            false,
        )
        .await
        .unwrap();
    for _ in 0..3 {
        sleep(Duration::from_secs(9)).await;
        local.report_ttl("a", passing()).await.unwrap();
    }
    sleep(Duration::from_millis(9_990)).await;
    assert_eq!(status(), Some("passing"));
    sleep(Duration::from_millis(20)).await;
    assert_eq!(status(), Some("critical"));
    assert!(local.registry().checks()["a"].latest.output.ends_with("last output: fine"));
    sleep(Duration::from_millis(60_970)).await;
    assert_eq!(status(), Some("critical"));
    sleep(Duration::from_millis(50)).await;
    assert_eq!(status(), None);
    assert!(local.registry().services().is_empty());
}

fn passing_for(time: Duration) -> ServiceDefinition {
    service("web", vec![CheckFields { status: Some("passing".into()), ..ttl("a", time, None) }])
}

#[tokio::test]
async fn a_restart_keeps_only_what_is_left_of_a_ttl() {
    const MINUTE_MS: u64 = 60_000;
    let dir = tempfile::tempdir().unwrap();
    let hour = Duration::from_secs(3600);
    let start = || alone(Some(dir.path().to_owned()), LocalConfig::default());
    let (local, tasks) = start();
    local.register(passing_for(hour), false).await.unwrap();
    tasks.finish().await;
    let file = dir.path().join(super::store::FILE);
    let mut saved: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    saved.as_object_mut().unwrap().remove("checksum");
    let now = quorate_host::clock::now_ms();
    let end = saved["results"]["a"]["expires"].as_u64();
    assert!((now + 50 * MINUTE_MS..now + 61 * MINUTE_MS).contains(&end.unwrap()), "{saved}");
    for (end, status, minutes) in [
        (Some(now + 20 * MINUTE_MS), CheckStatus::Passing, 10..=20),
        (Some(now - MINUTE_MS), CheckStatus::Critical, 0..=0),
        // If the clock has gone back, the check gets at most one full TTL.
        (Some(u64::MAX), CheckStatus::Passing, 50..=60),
        // After a crash no deadline is saved, so the TTL counts from the crash.
        (None, CheckStatus::Passing, 50..=60),
    ] {
        saved["results"]["a"]["expires"] = end.into();
        std::fs::write(&file, saved.to_string()).unwrap();
        let (local, tasks) = start();
        assert_eq!(local.registry().checks()["a"].shown.status, status, "{end:?}");
        let left = runner::time_left(&local.registry().checks()["a"]).unwrap();
        assert!(minutes.contains(&(left.as_secs() / 60)), "{end:?}: {left:?}");
        tasks.finish().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_status_waits_a_second_for_others_to_share_its_write() {
    let dir = tempfile::tempdir().unwrap();
    let second = Duration::from_secs(1);
    let (local, _tasks) = alone(Some(dir.path().to_owned()), LocalConfig::default());
    for name in ["db", "web"] {
        let checks = vec![ttl(name, 3600 * second, None)];
        local.register(service(name, checks), false).await.unwrap();
    }
    // Request an immediate save although nothing has changed, as happens when a check's failure is
    // reported again while it is being saved.
    local.urgent.send_modify(|_| {});
    sleep(5 * second).await;
    local.report_ttl("web", passing()).await.unwrap();
    for (time, is_saved) in [(second / 2, false), (second, true)] {
        sleep(time).await;
        let file = std::fs::read_to_string(dir.path().join(super::store::FILE)).unwrap();
        assert_eq!(file.contains("fine"), is_saved);
    }
}

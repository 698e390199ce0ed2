//! Tests of the registrar in paused time, without a real Docker or Nomad.

use quorate_agent::{
    handle::AgentHandle,
    servers::access::AccessConfig,
    services::{ServiceDefinition, ServiceFields},
};
use quorate_catalog::testing::{info, view};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn start(dir: Option<&Path>) -> Registrar {
    let (handle, _) = AgentHandle::new(info(), view(20), AccessConfig::default());
    Registrar::restore("docker", &handle, dir, CheckSettings::default(), false, &[])
}

/// Registers a container with one service. The address for its port test is invalid (`nowhere`), so
/// that test fails immediately.
fn add(registrar: &mut Registrar, container: &str, name: &str) {
    let fields = ServiceFields { name: Some(name.into()), ..ServiceFields::default() };
    let found = Found::new(ServiceDefinition::new(fields).unwrap(), Some("nowhere".into()), false);
    registrar.set(container, Group { services: vec![found], ..Group::default() });
    registrar.apply();
}

fn has(registrar: &Registrar, id: &str) -> bool {
    registrar.local.registry().services().contains_key(id)
}

#[tokio::test(start_paused = true)]
async fn saved_services_are_there_at_once_and_keep_their_containers() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = start(Some(dir.path()));
    add(&mut first, "c1", "web");
    add(&mut first, "c2", "db");
    // Wait until the state file is saved. The sleep is enough, because tokio's paused clock does
    // not advance while a blocking task runs.
    sleep(SECOND).await;
    let second = start(Some(dir.path()));
    assert!(has(&second, "web") && has(&second, "db"));
    assert_eq!(["web", "db", "mail"].map(|id| second.holder(id)), [Some("c1"), Some("c2"), None]);
}

#[tokio::test(start_paused = true)]
async fn a_removed_service_comes_back_with_the_next_comparison() {
    let mut registrar = start(None);
    add(&mut registrar, "c1", "web");
    registrar.local.registry().remove_service("web");
    for (time, is_back) in [(RESYNC_INTERVAL - SECOND, false), (SECOND, true)] {
        sleep(time).await;
        registrar.apply();
        assert_eq!(has(&registrar, "web"), is_back);
    }
}

/// Reports an outage of the container engine for long enough that the registrar tests the services'
/// ports. Returns whether it finds one closed.
async fn outage(registrar: &mut Registrar) -> bool {
    registrar.lost("refused").await;
    sleep(2 * RETRY_INTERVAL).await;
    registrar.lost("refused").await;
    !registrar.local.registry().checks().is_empty()
}

#[tokio::test(start_paused = true)]
async fn a_silent_port_is_closed_only_if_it_was_open_in_the_same_outage() {
    let mut registrar = start(None);
    add(&mut registrar, "c1", "web");
    registrar.open.insert("web".into());
    assert!(outage(&mut registrar).await);
    registrar.connected(&"the engine");
    assert!(!outage(&mut registrar).await);
}

#[tokio::test(start_paused = true)]
async fn ports_are_tested_once_in_their_interval() {
    let mut registrar = start(None);
    add(&mut registrar, "c1", "web");
    assert!(!outage(&mut registrar).await);
    registrar.open.insert("web".into());
    for (time, is_noticed) in [(SECOND, false), (PORT_INTERVAL, true)] {
        sleep(time).await;
        registrar.lost("refused").await;
        assert_eq!(!registrar.local.registry().checks().is_empty(), is_noticed);
    }
}

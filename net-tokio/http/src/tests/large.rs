//! Tests that a request does only a bounded amount of work on the event loop's thread, however
//! large the cluster is.

use quorate_catalog::{
    record::{CheckStatus, ServiceRecord},
    testing::{CROWD, assert_linear, crowded},
    view::steps::steps,
};
use quorate_core::{
    Record,
    catalog::{RecordChange, RecordKey},
};

use super::*;

const NODES: u32 = 3000;

#[test]
fn the_event_loop_looks_at_no_long_list() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _entered = runtime.enter();
    let rig = rig();
    let mut view = view(20);
    let mut changes = Vec::new();
    let body = ServiceRecord { name: "web".into(), ..ServiceRecord::default() }.encode().ok();
    for n in 1..=NODES {
        let owner = NodeId::from_bytes(u128::from(n).to_be_bytes());
        let addr = (n.to_be_bytes(), 8301).into();
        let record = Record::of_client(owner, Name::new(format!("n{n}")).unwrap(), addr);
        view.set_member(owner, Some(Member::new(Arc::new(record), Status::Alive)));
        let key = RecordKey::service("web").unwrap();
        changes.push(RecordChange { owner, key, body: body.clone() });
    }
    view.services.apply(changes, 20, |_| None, &mut Touched::default());
    rig.view.store(Arc::new(view));
    for path in [
        "/v1/agent/members",
        "/v1/catalog/nodes?near=_agent",
        "/v1/catalog/service/web",
        "/v1/catalog/services?filter=Node==n7",
        "/v1/coordinate/nodes",
        "/v1/health/checks/web",
        "/v1/health/service/web?passing",
        "/v1/health/state/any",
        "/v1/health/state/critical",
        "/v1/internal/ui/catalog?summary&instances=5&search=n7",
        "/v1/internal/ui/nodes",
        "/v1/internal/ui/services",
        "/v1/prometheus/sd",
        "/v1/quorate/history?service=web",
        "/v1/quorate/problems",
        "/v1/quorate/timeline",
    ] {
        // `steps` counts the catalog entries visited on this thread, which runs the event loop.
        // Work on worker threads is not counted.
        let taken = steps(|| drop(runtime.block_on(rig.get(path))));
        assert!(taken < 100, "{path}: {taken}");
    }
}

#[test]
fn the_checks_of_a_node_are_not_collected_for_each_instance() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _entered = runtime.enter();
    let rig = rig();
    rig.view.store(Arc::new(crowded("_service_maintenance:", CheckStatus::Critical)));
    assert_linear(|| {
        let problems = runtime.block_on(rig.get("/v1/quorate/problems"));
        let reason = format!("in maintenance mode: {} …", "n".repeat(1000));
        assert!(problems.contains(&format!(r#"{reason}","Count":{CROWD}"#)), "{problems}");
    });
}

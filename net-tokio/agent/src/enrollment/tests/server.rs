//! A server keeps its own record, and prunes the members of removed hosts.

use serde_json::json;
use sha2::{Digest as _, Sha256};
use store::manage::{
    EnrolledHost, HOSTS,
    ops::{ConfirmServer, EnrollHost},
};

use super::*;
use crate::tests::agent::{OTHER_SECRET as INITIAL, Record, managed};

/// The first server, which has an initial management token.
fn server() -> (Agent, Vec<Task>) {
    let agent = Agent::with_tls(server_tls(&authority("own")));
    agent.answer(&ConfirmServer::ROUTE, managed(200, true));
    agent.answer(&EnrollHost::ROUTE, managed(200, true));
    let access = AccessConfig { management: Some(INITIAL.into()), ..AccessConfig::default() };
    let tasks = start(&agent.handle, &enrolled(), &access);
    (agent, tasks)
}

fn removal(node: &str, secret: &str) -> Record {
    let hash = Sha256::digest(secret).iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>();
    (format!("revoked/{node}"), json!({"hash": hash.concat(), "node": node, "reason": "Removed"}))
}

#[tokio::test(start_paused = true)]
async fn a_server_reports_itself_once_a_minute_and_soon_after_a_restore_or_a_failure() {
    let _host = TestHost::install();
    let (agent, _tasks) = server();
    let reports = async |ms| agent.count(&ConfirmServer::ROUTE, ms).await;
    agent.know(&[switch(true)]);
    assert_eq!(reports(5500).await, 0, "it has no token");
    agent.know(&[switch(true), token("host", SECRET), token("initial", INITIAL)]);
    assert_eq!([reports(2000).await, reports(50_000).await, reports(20_000).await], [1, 0, 1]);

    agent.know(&[switch(true), token("host", SECRET), token("restored", INITIAL)]);
    assert_eq!([reports(2000).await, reports(50_000).await], [1, 0]);
    agent.answer(&ConfirmServer::ROUTE, managed(500, "the disk is full"));
    let attempts = reports(25_000).await;
    assert!((3..10).contains(&attempts), "{attempts}");
}

#[tokio::test(start_paused = true)]
async fn the_first_server_enrolls_itself_unless_it_was_removed() {
    let _host = TestHost::install();
    let initial = || token("initial", INITIAL);
    for (records, enrolls) in [
        (vec![switch(true), initial()], true),
        (vec![switch(true)], false),
        (vec![switch(true), initial(), token("host", SECRET)], false),
        (vec![switch(true), initial(), removal("agent-one", SECRET)], false),
    ] {
        let (agent, _tasks) = server();
        agent.know(&records);
        assert_eq!(agent.count(&EnrollHost::ROUTE, 2500).await > 0, enrolls, "{records:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_leader_prunes_the_failed_member_of_a_removed_host_but_no_successor() {
    let _host = TestHost::install();
    let (agent, _tasks) = server();
    let pruned = async || {
        pass(5000).await;
        Vec::from_iter(std::mem::take(&mut agent.pool().pruned))
    };
    let id = |last| NodeId::from_bytes([last; 16]);
    let mut records = vec![switch(true), token("host", SECRET)];
    records.extend(["old", "enrolled", "voter", "seen"].map(|node| removal(node, node)));
    agent.know(&records);
    for node in ["enrolled", "old-2"] {
        agent.put(&format!("{HOSTS}{node}"), json!({"node": node}));
    }
    agent.set_member(member("Old", 20, Role::Client, Status::Failed));
    agent.set_member(member("enrolled", 21, Role::Client, Status::Failed));
    agent.set_member(member("voter", 22, SERVER, Status::Failed));
    agent.set_member(member("seen", 23, Role::Client, Status::Alive));
    agent.set_member(member("other", 24, SERVER, Status::Alive));
    let voters = [LEADER, id(22), id(24)];
    agent.set_leader(Some(id(24)), &voters);
    assert!(pruned().await.is_empty(), "another server leads");

    agent.set_member(member("seen", 23, Role::Client, Status::Failed));
    agent.set_leader(Some(LEADER), &voters);
    assert_eq!(pruned().await, ["Old", "seen"]);

    agent.change_view(|view| [20, 23].into_iter().for_each(|last| view.set_member(id(last), None)));
    // Version 0.6 has also left notes on lasting hosts, which `doctor` must keep reporting.
    for (node, last, is_ephemeral) in [("expired", 25, true), ("dropped", 26, false)] {
        let note = json!({"revocation": {"node": node, "is_ephemeral": is_ephemeral}});
        agent.put(&format!("{}{node}/id", EnrolledHost::LAPSED), note);
        agent.set_member(member(node, last, Role::Client, Status::Failed));
    }
    pass(60_000).await;
    assert_eq!(pruned().await, ["expired"]);
}

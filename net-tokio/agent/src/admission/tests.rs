//! What a server tells new hosts, what it tells the leader about them, and when it forgets them.

use quorate_catalog::testing::view;
use quorate_core::{ClusterId, NodeId};
use quorate_fixtures::TestHost;
use serde_json::json;
use store::manage::{HOSTS, ops::EnrollHost};

use super::*;
use crate::{
    rpc::keys::ServerTls,
    tests::agent::{Agent, Setup, authority, managed, server, server_tls},
};

fn ip(last: u8) -> IpAddr {
    [127, 0, 0, last].into()
}

fn with_id(last: u8) -> Installation {
    Installation { node_id: Some(NodeId::from_bytes([last; 16])), ..Installation::default() }
}

#[test]
fn a_copy_of_a_live_member_or_of_another_cluster_cannot_enroll() {
    let of_cluster =
        |n| Installation { cluster: Some(ClusterId::from_random([n; 16])), ..with_id(50) };
    let behind_nat = Installation { addresses: vec![ip(11)], ..with_id(11) };
    for (node, host, from, why) in [
        ("new", of_cluster(5), 50, None),
        ("new", of_cluster(6), 50, Some("another Raft cluster")),
        ("agent-two", with_id(11), 11, None),
        ("agent-two", behind_nat, 50, None),
        ("agent-two", with_id(50), 50, Some("agent-two at 127.0.0.11")),
        ("new", with_id(11), 50, Some("agent-two at 127.0.0.11")),
        ("down", with_id(12), 50, None),
    ] {
        let found = evidence::obstacle(&view(20), node, &host, ip(from));
        assert_eq!(found.is_some(), why.is_some(), "{node} {host:?}: {found:?}");
        assert!(found.unwrap_or_default().contains(why.unwrap_or_default()), "{node} {host:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_leader_learns_whether_a_name_is_alive_and_says_whether_it_has_replaced_a_host() {
    let _host = TestHost::install();
    let agent = Agent::start(Setup::default());
    for (node, id, is_alone, is_alive, replaces) in [
        ("new", 50, true, None, false),
        ("Agent-Two", 11, true, Some(true), false),
        ("down", 50, false, Some(false), true),
    ] {
        agent.answer(&EnrollHost::ROUTE, managed(200, is_alone));
        let (host, known) =
            (HostRequest { node: node.into(), ..HostRequest::default() }, with_id(id));
        let done =
            agent.handle.admission().enroll(&Caller::Anybody, &host, Some((&known, ip(id)))).await;
        assert_eq!(done, Ok(replaces), "{node} {id}");
        let (_, told) = agent.take(&EnrollHost::ROUTE).remove(0);
        let (_, told): (HostRequest, Option<bool>) = serde_json::from_slice(&told.body).unwrap();
        assert_eq!(told, is_alive, "{node}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_cluster_with_enrollment_introduces_itself() {
    let _host = TestHost::install();
    let ca = authority("own");
    for is_enrolled in [false, true] {
        let agent = Agent::with_tls(ServerTls { is_enrolled, ..server_tls(&ca) });
        let cas = agent.handle.admission().cluster_info().await.map(|info| info.cas);
        assert_eq!(cas.as_deref(), is_enrolled.then(|| ca.certificate()));
    }
}

#[tokio::test(start_paused = true)]
async fn secrets_can_be_revoked_unless_an_older_server_is_alive() {
    let _host = TestHost::install();
    let agent = Agent::start(Setup::default());
    agent.set_member(server("agent-one", 10, FORWARDING, Status::Alive));
    for (status, revokes) in [(Status::Alive, false), (Status::Failed, true)] {
        agent.set_member(server("old", 20, FORWARDING - 1, status));
        assert_eq!(agent.handle.admission().revokes(), revokes);
    }
}

#[tokio::test(start_paused = true)]
async fn an_ephemeral_host_is_forgotten_at_the_second_look_without_it_or_later_if_never_seen() {
    let _host = TestHost::install();
    let agent = Agent::start(Setup::default());
    let reaped = server("reaped", 20, FORWARDING, Status::Failed);
    agent.set_member(reaped.clone());
    for (node, is_ephemeral) in
        [("down", true), ("lasting", false), ("reaped", true), ("unseen", true)]
    {
        agent.put(&format!("{HOSTS}{node}"), json!({"node": node, "is_ephemeral": is_ephemeral}));
    }
    let local = agent.handle.local_server();
    let hosts = async || {
        let all = local.own_entries(HOSTS, false, REQUEST_TIMEOUT).await.unwrap();
        Vec::from_iter(all.iter().map(|(_, entry)| EnrolledHost::of(entry).node))
    };
    tokio::spawn(Arc::clone(agent.handle.admission()).reap_hosts());
    sleep(REAP_INTERVAL * 3 / 2).await;
    agent.change_view(|view| view.set_member(reaped.record.id, None));
    sleep(REAP_INTERVAL).await;
    assert_eq!(hosts().await, ["down", "lasting", "reaped", "unseen"]);
    sleep(REAP_INTERVAL).await;
    assert_eq!(hosts().await, ["down", "lasting", "unseen"]);
    tokio::time::advance(UNSEEN_TIME - 4 * REAP_INTERVAL).await;
    sleep(REAP_INTERVAL / 2).await;
    assert_eq!(hosts().await, ["down", "lasting", "unseen"]);
    sleep(2 * REAP_INTERVAL).await;
    assert_eq!(hosts().await, ["down", "lasting"]);
}

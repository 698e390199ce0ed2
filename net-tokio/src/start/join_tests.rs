//! Tests of how the join tasks react to the member list, with a fake node and paused time.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use quorate_agent::{
    catalog::published::Published,
    handle::AgentHandle,
    pool::{
        node::{NodeHandle, Request},
        retry::Join as _,
    },
    rpc::keys::Keys,
    servers::{Datacenters, access::AccessConfig},
};
use quorate_base::task::Task;
use quorate_catalog::{
    testing::{SERVER, info, member, view},
    view::{ALL_DATACENTERS, AgentInfo, Member, Status, View},
};
use quorate_core::{Label, NodeId, Pairs, Role};
use store::server::Lead;
use tokio::time::{sleep, timeout};

use super::{expect_cluster, join::Joiner, wan};

const SECOND: Duration = Duration::from_secs(1);
const ONE_OF_THREE: Role = Role::Server { port: 8300, expect: 3, bootstrap: false };

/// Builds the member list of the agent under test, whose node ID and address end with 10.
fn view_of(label: &str, members: Vec<Member>) -> View {
    View::new(1, info().id, Label::new(label).unwrap(), members)
}

fn joiner(role: Role, view: View) -> Joiner {
    let info = AgentInfo { role, label: view.label.clone(), ..info() };
    Joiner { node: NodeHandle::new(info, view.into()).0, keys: Keys::default() }
}

#[test]
fn a_joiner_knows_its_servers_and_the_failed_members() {
    let joined = joiner(SERVER, view(1));
    assert_eq!(joined.lost(), BTreeSet::from(["127.0.0.12:8301".parse().unwrap()]));
    assert!(joined.lists_server());
    let own = member("agent-one", 10, Role::Client, Status::Alive);
    let alone = joiner(Role::Client, view_of("dc1", vec![own]));
    assert!(alone.lost().is_empty() && !alone.lists_server());
    assert_eq!(alone.suffix(), "");
}

#[test]
fn among_datacenters_a_server_is_alone_until_it_knows_another_one() {
    for (other, is_alone) in [("two.dc1", true), ("two.dc2", false)] {
        let all = [("one.dc1", 10), (other, 11)];
        let all = all.map(|(name, last)| member(name, last, Role::Client, Status::Alive));
        let joiner = joiner(Role::Client, view_of(ALL_DATACENTERS, all.into()));
        assert_eq!((joiner.is_alone(), joiner.suffix()), (is_alone, "_wan"));
    }
}

#[test]
fn finding_nobody_is_no_problem_for_a_server_that_is_a_cluster_by_itself() {
    for (role, voters, is_problem, is_complete) in [
        (ONE_OF_THREE, &[10, 11][..], true, false),
        (ONE_OF_THREE, &[10], false, true),
        (SERVER, &[10, 11], false, false),
    ] {
        let mut view = view_of("dc1", vec![member("agent-one", 10, role, Status::Alive)]);
        let voters = voters.iter().map(|n| NodeId::from_bytes([*n; 16])).collect();
        view.set_lead(
            info().id,
            Some(Lead { term: 1, is_serving: true, voters, ..Lead::default() }),
        );
        let joiner = joiner(role, view);
        let history = joiner.node.history();
        history.expect_cluster(true);
        joiner.looked(Some("connection refused".into()));
        let found = (history.cut_off().is_some(), history.is_complete(false));
        assert_eq!(found, (is_problem, is_complete), "{role:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_single_server_expects_others_for_two_seconds() {
    let (handle, _parts) = AgentHandle::new(info(), view(1), AccessConfig::default());
    let _task = expect_cluster(&handle, true);
    for (time, is_complete) in [(SECOND, false), (2 * SECOND, true)] {
        sleep(time).await;
        assert_eq!(handle.history().is_complete(false), is_complete);
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_joins_those_of_its_datacenter_that_are_not_alive_in_the_wan_pool() {
    let addr = |text: &str| text.parse::<SocketAddr>().unwrap();
    let server = |last: u8, at: &str| {
        let mut server = member(&format!("s{last}"), last, ONE_OF_THREE, Status::Alive);
        // The tag is made with an outdated LAN address, to show that the join uses the current one.
        let (name, value) = wan::tag(addr(at), [10, 0, 0, last].into());
        Arc::make_mut(&mut server.record).tags = Pairs::new([(name, value.as_str())]).unwrap();
        server
    };
    let here = [(10, "10.0.0.10:1"), (11, "10.0.0.11:2"), (12, "192.0.2.1:3")];
    let here = view_of("dc1", here.map(|(last, at)| server(last, at)).into());
    let (handle, _parts) = AgentHandle::new(info(), here, AccessConfig::default());
    let pool = [("s10.dc1", 10, Status::Alive), ("s11.dc1", 11, Status::Failed)];
    let pool = pool.map(|(name, last, status)| member(name, last, Role::Client, status));
    let pool = Published::from(view_of(ALL_DATACENTERS, pool.into()));
    let (node, mut requests) = NodeHandle::new(info(), pool.clone());
    let all = Arc::new(Datacenters::new(node, pool.view, Keys::default()));
    let _task = Task::start(wan::meet_neighbours(handle, all));
    let mut joins = BTreeSet::new();
    while let Ok(Some(Request::JoinNode { addr, id, .. })) =
        timeout(SECOND / 2, requests.recv()).await
    {
        joins.insert((id.as_bytes()[0], addr));
    }
    assert_eq!(joins, [(11, addr("127.0.0.11:2")), (12, addr("192.0.2.1:3"))].into());
}

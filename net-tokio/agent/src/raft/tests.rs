//! Real servers: how they start and stop, and what they do about the members around them.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use quorate_catalog::view::{Member, Status};
use quorate_host::fs;
use store::{
    access::Caller,
    client::ReadOptions,
    disk::DiskError,
    replica::{Autopilot, Settings, TICK},
    server::{Control, Request, Response},
    state::{Command, Key, Op, Query, Verb},
};
use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};

use super::disk::Writer;
use crate::{
    servers::StoreServer,
    store_error::StoreError,
    tests::rig::{
        Agent, DISK_TIME, Peer, Rig, Setup, client, id, just, ms, old_server, secs, server,
        session, simulate, timed, until,
    },
};

type Running = (Agent, StoreServer);

/// Starts a cluster of three voters, and returns them with the leader first.
async fn three(rig: &Rig) -> [Running; 3] {
    rig.set_voters(&[1, 2, 3]);
    let mut all = [1, 2, 3].map(|n| rig.start_server(n));
    until(|| rig.leader().is_some()).await;
    all.rotate_left(usize::from(rig.leader().unwrap()) - 1);
    all
}

fn number((agent, _): &Running) -> u8 {
    agent.info.id.as_bytes()[0]
}

async fn put(agent: &Agent, bytes: usize) -> Result<(), StoreError> {
    let op = Op { key: "a".into(), verb: Verb::Set(vec![1; bytes].into(), 0) };
    agent.leader().write(&Caller::Anybody, Command::Keys(vec![op])).await.map(drop)
}

/// Makes `leader` refuse leadership transfers, and counts how many transfer requests it receives
/// during the next seven seconds.
async fn requests_to_hand_over(leader: &Agent) -> usize {
    let request = Request::Remove(leader.info.id);
    let refused = request.clone();
    leader.script(move |call| (call.request == refused).then_some(Response::NotLeader));
    leader.calls();
    sleep(secs(7)).await;
    leader.calls().iter().filter(|call| call.request == request).count()
}

#[test]
fn a_damaged_file_fails_the_start() {
    simulate(async |rig| {
        fs::write("data/store.redb", "damaged").unwrap();
        let mut agent = rig.start(server(1));
        let opened = agent.serve(Some("data"), Control::default()).opened().await;
        assert!(matches!(opened, Err(DiskError::Damaged(_))), "{opened:?}");
    });
}

#[test]
fn the_file_is_closed_when_a_server_has_stopped_during_a_write() {
    simulate(async |rig| {
        let (agent, running) = rig.start_leader(Some("data")).await;
        assert!(timeout(DISK_TIME / 2, put(&agent, 1)).await.is_err());
        running.finish().await;
        assert!(!rig.host.has_open_files());
    });
}

#[test]
fn a_server_without_a_file_begins_a_log_only_when_it_has_heard_of_its_former_peers() {
    for (has_saved_peers, is_synced, waits) in
        [(false, false, false), (true, true, false), (true, false, true)]
    {
        simulate(async |rig| {
            rig.set_voters(&[1]);
            rig.edit(|view| view.is_synced = is_synced);
            let mut agent =
                rig.start_with(server(1), Setup { has_saved_peers, ..Setup::default() });
            let _running = agent.serve(None, Control::default());
            let ((), time) = timed(until(|| rig.leader().is_some())).await;
            assert_eq!(time > secs(10), waits, "{time:?}");
        });
    }
}

#[test]
fn a_single_server_with_a_full_disk_refuses_writes() {
    simulate(async |rig| {
        let (agent, _running) = rig.start_leader(Some("data")).await;
        rig.host.state().refuses_writes = true;
        assert!(timeout(secs(1), put(&agent, 1)).await.is_err());
        let refused = put(&agent, 1).await;
        assert!(matches!(&refused, Err(StoreError::Disk(name, _)) if name == "n1"), "{refused:?}");
    });
}

#[test]
fn a_snapshot_replaces_a_long_log_in_the_file() {
    simulate(async |rig| {
        let (agent, running) = rig.start_leader(Some("data")).await;
        for _ in 0..10 {
            put(&agent, Settings::new(0).snapshot_after_bytes / 9).await.unwrap();
        }
        sleep(secs(1)).await;
        running.finish().await;
        let (_writer, found) =
            Writer::start(Some("data/store.redb".into()), Arc::default()).unwrap();
        let (_, state) = found.await.unwrap().unwrap().unwrap().snapshot.unwrap();
        assert!(state.keys().get("a").is_some());
    });
}

#[test]
fn a_catalog_that_may_be_outdated_gives_no_anchor_and_no_snapshot() {
    simulate(async |rig| {
        let (agent, _running) = rig.start_leader(None).await;
        let store = agent.store();
        let session = session();
        let name = session.id.to_string();
        agent.history().expect_cluster(true);
        store.write(&Caller::Anybody, Command::CreateSession(Box::new(session))).await.unwrap();
        for is_synced in [false, true] {
            agent.edit(|view| view.is_synced = is_synced);
            assert_eq!(
                timeout(secs(1), agent.local_server().copy_replica()).await.is_ok(),
                is_synced
            );
            sleep(secs(1)).await;
            let own = agent.local_server().own_entries("", true, secs(1)).await.unwrap();
            assert_eq!(own.iter().any(|(key, _)| key.ends_with(&name)), is_synced);
        }
    });
}

#[test]
fn a_request_between_two_ticks_meets_the_latest_members() {
    simulate(async |rig| {
        let (agent, _running) = rig.start_leader(None).await;
        sleep(TICK / 7).await;
        rig.set([old_server(2, 2)]);
        let response = agent.local_server().submit(Request::Write(Command::Own(Vec::new()))).await;
        assert_eq!(response, Some(Response::Upgrade(vec![id(2)])));
    });
}

#[test]
fn the_query_of_a_client_that_has_gone_is_forgotten() {
    simulate(async |rig| {
        let (agent, _running) = rig.start_leader(None).await;
        let store = agent.store();
        let key = Key::from("a");
        let query = || Query::Key(key.clone());
        let (index, ..) = store.query(&Caller::Anybody, query(), Default::default()).await.unwrap();
        let reading = ReadOptions { is_stale: false, blocking: Some((index, secs(600))) };
        assert!(timeout(secs(1), store.query(&Caller::Anybody, query(), reading)).await.is_err());
        agent.calls();
        until(|| Arc::strong_count(&key) == 1).await;
    });
}

#[test]
fn a_refused_announcement_is_logged_and_repeated_after_a_pause() {
    simulate(async |rig| {
        rig.set_voters(&[1]);
        let (agent, _running) = rig.start_server(1);
        agent.refuses_records.store(true, Relaxed);
        sleep(secs(5)).await;
        assert_eq!(rig.log.with("no agent learns who leads").len(), 1);
        agent.refuses_records.store(false, Relaxed);
        until(|| rig.leader().is_some()).await;
    });
}

#[test]
fn the_leader_removes_only_servers_that_have_failed_for_a_while_and_do_not_count() {
    simulate(async |rig| {
        let [(leader, _running), _follower, voter] = three(&rig).await;
        let long_failed = |n| Member { status: Status::Failed, ..server(n) };
        rig.set([long_failed(number(&voter)), server(5)]);
        leader.edit(|view| view.set_member(id(4), Some(long_failed(4))));
        drop(voter);
        sleep(secs(3)).await;
        rig.set([just(Status::Failed, server(6))]);
        until(|| !rig.log.with("has replaced").is_empty()).await;
        sleep(secs(1)).await;
        let want = "store: another server has replaced n4, which is removed";
        assert_eq!(rig.log.with("has replaced"), [want]);
    });
}

#[test]
fn a_follower_confirms_the_leader_with_its_reads_and_finds_it_without_gossip() {
    simulate(async |rig| {
        let [(leader, _running), (follower, _following), _other] = three(&rig).await;
        sleep(ms(500)).await;
        follower.edit(|view| view.set_lead(leader.info.id, None));
        let store = follower.store();
        store.query(&Caller::Anybody, Query::Key("a".into()), Default::default()).await.unwrap();
        let read = leader.calls().pop().unwrap().request;
        assert!(matches!(read, Request::Query { ack: Some(_), .. }), "{read:?}");
    });
}

#[test]
fn the_others_elect_a_leader_when_theirs_has_left_without_a_word() {
    simulate(async |rig| {
        let [leader, _follower, _other] = three(&rig).await;
        rig.set([just(Status::Left, server(number(&leader)))]);
        drop(leader);
        until(|| rig.leader().is_some()).await;
    });
}

#[test]
fn a_change_of_the_members_keeps_the_connections_to_servers() {
    simulate(async |rig| {
        rig.set_voters(&[1, 2]);
        let _running = rig.start_server(1);
        let peer = Peer::silent(2);
        for n in 3..6 {
            sleep(secs(1)).await;
            rig.set([client(n)]);
        }
        assert_eq!(peer.seen().connections.len(), 2, "one for entries, and one for heartbeats");
    });
}

#[test]
fn nothing_remains_of_a_server_that_has_left() {
    simulate(async |rig| {
        let _leader = rig.start_leader(None).await;
        let tasks = || Handle::current().metrics().num_alive_tasks();
        sleep(secs(1)).await;
        let before = tasks();
        let (agent, running) = rig.start_server(2);
        until(|| agent.view().voters().len() == 2).await;
        agent.leader().leave().await;
        drop((agent, running));
        rig.edit(|view| view.set_member(id(2), None));
        until(|| tasks() == before).await;
    });
}

#[test]
fn a_newer_server_asks_for_the_lead_when_the_others_can_take_part() {
    // Columns: the protocol versions of the leader and of the third server, whether the third has
    // just started, and whether a transfer is requested.
    for (old, other, is_new, asks) in
        [(5, 5, false, true), (5, 5, true, false), (2, 2, false, false)]
    {
        simulate(async |rig| {
            let [leader, _follower, third] = three(&rig).await;
            let mut member = old_server(number(&third), other);
            if is_new {
                member.status_index = u64::MAX / 2;
            }
            rig.set([old_server(number(&leader), old), member]);
            let count = requests_to_hand_over(&leader.0).await;
            assert!((count > 0) == asks && count < 5, "{old} {other} {is_new}: {count}");
        });
    }
}

#[test]
fn a_newer_server_without_a_vote_does_not_ask_for_the_lead() {
    simulate(async |rig| {
        rig.set_voters(&[1]);
        let mut leader = rig.start(old_server(1, 5));
        let autopilot = Autopilot { server_stabilization_time: secs(600), ..Autopilot::default() };
        let _running = leader.serve(None, Control { autopilot, ..Control::default() });
        sleep(secs(3)).await;
        let _learner = rig.start_server(2);
        assert_eq!(requests_to_hand_over(&leader).await, 0);
        assert_eq!(rig.log.with("joined the other servers").len(), 1);
    });
}

#[test]
fn a_leader_that_has_failed_only_in_gossip_is_asked_a_few_times_a_second_to_hand_over() {
    simulate(async |rig| {
        let [leader, (follower, _following), _other] = three(&rig).await;
        let failed = just(Status::Failed, server(number(&leader)));
        follower.edit(|view| view.set_member(failed.record.id, Some(failed)));
        let count = requests_to_hand_over(&leader.0).await;
        assert!((7..35).contains(&count), "{count}");
    });
}

#[test]
fn servers_that_all_list_each_other_as_failed_still_write() {
    simulate(async |rig| {
        let all = three(&rig).await;
        for own in &all {
            for other in (1..=3).filter(|n| *n != number(own)) {
                let failed = just(Status::Failed, server(other));
                own.0.edit(|view| view.set_member(id(other), Some(failed)));
            }
        }
        for (agent, _) in all.iter().cycle().take(21) {
            sleep(ms(330)).await;
            assert_eq!(put(agent, 1).await, Ok(()));
        }
    });
}

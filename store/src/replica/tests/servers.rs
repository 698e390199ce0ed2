//! Tests of removing servers from Raft, and of recovering with one server after a loss of quorum.

use raft::eraftpb::MessageType::MsgHeartbeat;

use super::{
    probes::{bodies, entry, message, outputs},
    *,
};
use crate::{encoding::encode, state::ServerChange};

/// Tells the leader that gossip reports `presence` for server `n`, and all other servers as alive.
fn report(cluster: &mut Cluster, n: u8, presence: Presence) {
    let mut all = alive(cluster.nodes.len() as u8);
    all.insert(node(n), presence);
    cluster.server(1).set_presence(all);
}

#[test]
fn a_removed_server_and_those_who_wait_learn_of_it_at_once() {
    let mut cluster = Cluster::led_by_first(3);
    cluster.leader().take_changes();
    cluster.leader().remove_server(3);
    cluster.run_until(|c| c.leader().state().servers().was_removed(3));
    assert_eq!(cluster.driver.replaced, [node(3)]);
    assert!(cluster.leader().take_changes().all);
}

/// Three servers without a leader. Their logs end with an uncommitted entry that removes the server
/// with the Raft ID `id`.
fn removing(id: u64) -> Cluster {
    let mut cluster = Cluster::default();
    let removal = LogEntry { servers: encode(&ServerChange::Remove(id)).into(), ..entry(2, "") };
    for n in 1..=3 {
        let mut image = voter_of(3, n, FIRST);
        image.entries.insert(2, removal.clone());
        cluster.start(image, n);
    }
    cluster.settle();
    cluster
}

#[test]
fn a_follower_that_applies_its_own_removal_asks_the_voters_whether_it_may_go() {
    let heartbeat = message(MsgHeartbeat, 1, |m| m.commit = 2);
    let sent = bodies(removing(2).tell(1, 2, Body::Raft(heartbeat)));
    assert_eq!(sent.iter().filter(|body| matches!(body, Body::Ask(_))).count(), 2);
}

#[test]
fn a_leader_that_inherits_its_own_removal_steps_down() {
    let mut cluster = removing(1);
    cluster.run_until(|c| c.server(1).state().servers().was_removed(1));
    assert_eq!(cluster.server(1).role(), Some(Role::Follower));
    cluster.run_until(|c| c.server(2).is_serving() || c.server(3).is_serving());
    assert_eq!(cluster.driver.replaced, [node(1)]);
}

#[test]
fn each_time_a_voter_leaves_the_others_have_to_show_that_they_are_a_quorum() {
    let mut cluster = Cluster::led_by_first(3);
    for _ in 0..2 {
        cluster.cut_off(&[2]);
        report(&mut cluster, 3, Presence::Left);
        cluster.run(30);
        assert_eq!(cluster.server(1).state().servers().voters().count(), 3);
        cluster.cut_off(&[]);
        report(&mut cluster, 3, Presence::Alive);
        cluster.run(30);
    }
}

#[test]
fn a_voter_goes_when_membership_forgets_it_as_a_failed_one() {
    for (last, voters) in [(Presence::Failed, 2), (Presence::Alive, 3)] {
        let mut cluster = Cluster::led_by_first(3);
        for presence in [Presence::Failed, last] {
            report(&mut cluster, 3, presence);
            cluster.run(30);
        }
        assert_eq!(cluster.server(1).state().servers().voters().count(), 3);
        cluster.server(1).set_presence(alive(2));
        cluster.run(30);
        assert_eq!(cluster.server(1).state().servers().voters().count(), voters, "{last:?}");
    }
}

#[test]
fn a_leader_remembers_nothing_of_a_removed_server() {
    let mut cluster = Cluster::led_by_first(3);
    cluster.start(Image::empty(node(4), log_id(), 4), 4);
    cluster.set_gossip(&alive(4));
    cluster.run_until(|c| c.leader().state().servers().voters().count() == 4);
    report(&mut cluster, 4, Presence::Left);
    cluster.run_until(|c| c.leader().state().servers().was_removed(4));
    cluster.run(20);
    let leader = cluster.leader().leader.as_ref().unwrap();
    for times in [&leader.absent, &leader.ready, &leader.departing] {
        assert!(!times.contains_key(&4), "{leader:?}");
    }
}

#[test]
fn a_recovery_begins_a_newer_log_that_the_lost_servers_give_way_to() {
    let mut cluster = Cluster::led_by_first(3);
    cluster.cut_off(&[1]);
    cluster.write(&set("a", "1"));
    cluster.server(1).recover(77, 0);
    let Some(Output::Replace(image, Why::Recovery)) = outputs(cluster.server(1)).pop() else {
        panic!("it does not recover");
    };
    let (at, state) = image.snapshot.as_ref().unwrap();
    assert_eq!(state.index(), at.index);
    assert!(state.keys().get("a").is_some());
    cluster.start(*image, 1);
    let wanted = cluster.tell(1, 2, Body::Ask(FIRST));
    let [Output::Replace(empty, Why::Outdated)] = &wanted[..] else { panic!("{wanted:?}") };
    assert_eq!(empty.identity.log_id.recovery, (1, 77));
}

#[test]
fn a_surplus_voter_that_is_reported_as_failed_stays_while_raft_hears_it() {
    let mut cluster = Cluster::led_by_first(3);
    cluster.start(Image::empty(node(4), log_id(), 4), 4);
    cluster.set_gossip(&alive(4));
    cluster.run_until(|c| c.leader().state().servers().voters().count() == 4);
    report(&mut cluster, 3, Presence::Failed);
    cluster.run(400);
    assert!(!cluster.server(1).state().servers().was_removed(3));
    cluster.cut_off(&[3]);
    let ticks = cluster.run_until(|c| c.server(1).state().servers().was_removed(3));
    assert!((190..230).contains(&ticks), "{ticks}");
}

#[test]
fn only_recent_packets_that_follow_a_report_of_a_failure_disprove_it() {
    let mut cluster = Cluster::led_by_first(3);
    report(&mut cluster, 3, Presence::Failed);
    assert!(cluster.server(1).falsely_failed().is_empty());
    cluster.run(3);
    report(&mut cluster, 3, Presence::Failed);
    assert_eq!(cluster.server(1).falsely_failed(), [node(3)]);
    cluster.cut_off(&[3]);
    cluster.run(20);
    assert!(cluster.server(1).falsely_failed().is_empty());
}

//! Snapshots on their way to a follower.

use raft::eraftpb::MessageType::MsgSnapshot;

use super::{
    probes::{bodies, message},
    *,
};

/// Writes so much while server 3 is cut off that it will need a snapshot to catch up.
pub(super) fn outrun_third(cluster: &mut Cluster) {
    cluster.cut_off(&[3]);
    (0..4).for_each(|n| cluster.write(&set("large", vec![n; 1500])));
    cluster.cut_off(&[]);
}

fn with_third_behind(lost_part: Option<u64>) -> Cluster {
    let mut cluster = Cluster { lost_part, ..Cluster::led_by_first(3) };
    outrun_third(&mut cluster);
    cluster.run(HEARTBEAT_TICKS as u32);
    cluster
}

/// Runs `ticks` ticks, and returns the offsets of the snapshot parts that server 1 sends meanwhile.
fn parts_in(cluster: &mut Cluster, ticks: u32) -> BTreeSet<u64> {
    cluster.sent.clear();
    cluster.run(ticks);
    let offset = |(_, packet): &(NodeId, Packet)| match packet.body {
        Body::Part { ref part, .. } if part.is_empty() => None,
        Body::Part { offset, .. } if packet.from.node == node(1) => Some(offset),
        _ => None,
    };
    cluster.sent.iter().filter_map(offset).collect()
}

#[test]
fn a_follower_gets_its_snapshot_with_the_first_heartbeat_that_it_answers() {
    assert!(with_third_behind(None).server(3).state().keys().get("large").is_some());
}

#[test]
fn a_lost_part_is_repeated_for_a_while_before_the_snapshot_begins_anew() {
    let mut cluster = with_third_behind(Some(200));
    assert_eq!(parts_in(&mut cluster, 50), [200].into());
    assert_eq!(parts_in(&mut cluster, 100), [0, 200].into());
}

#[test]
fn a_former_leader_gives_up_its_snapshot_and_the_entries_after_it() {
    let mut cluster = with_third_behind(Some(200));
    let index = cluster.leader().last().index;
    cluster.leader().hand_over(Some(node(2)));
    cluster.settle();
    assert_eq!(parts_in(&mut cluster, 20), [].into());
    (0..4).for_each(|n| cluster.write(&set("large", vec![n; 1500])));
    assert!(cluster.server(1).progress().unwrap().snapshot.index > index);
}

#[test]
fn a_follower_calls_no_election_while_it_writes_a_snapshot() {
    let mut cluster = with_third_behind(Some(200));
    cluster.stalled_disks.insert(node(3));
    cluster.lost_part = None;
    cluster.run_until(|c| c.server(3).state().keys().get("large").is_some());
    cluster.cut_off(&[3]);
    cluster.run(50);
    assert_eq!(cluster.server(3).role(), Some(Role::Follower));
}

#[test]
fn a_leader_stays_while_its_only_follower_writes_a_snapshot() {
    let mut cluster = with_third_behind(Some(200));
    cluster.stalled_disks.insert(node(3));
    cluster.lost_part = None;
    cluster.run_until(|c| c.server(3).is_installing());
    cluster.cut_off(&[2]);
    cluster.run(1000);
    assert!(cluster.server(1).is_serving());
    cluster.run(300);
    assert!(!cluster.server(1).is_serving(), "a disk that hangs keeps no leader in office");
}

#[test]
fn a_follower_joins_only_the_parts_of_one_snapshot_and_each_one_once() {
    let mut cluster = Cluster::led_by_first(3);
    let term = cluster.leader().term() + 1;
    let mut state = cluster.leader().state().clone();
    state.apply(60, set("a", "1"));
    let data = Bytes::from(state.to_bytes());
    let total = data.len();
    for (what, index, range, has) in [
        ("the first part", 50, 0..10, 10),
        ("the second part", 50, 10..20, 20),
        ("the first part again", 50, 0..10, 20),
        ("the middle of another snapshot", 60, 20..30, 0),
        ("its beginning", 60, 0..30, 30),
        ("its end", 60, 30..total, total),
    ] {
        let at = Position { term, index };
        let message = message(MsgSnapshot, term, |_| {});
        let total = total as u64;
        let offset = range.start as u64;
        let part = data.slice(range);
        let answers = bodies(cluster.tell(1, 2, Body::Part { message, at, total, offset, part }));
        assert_eq!(answers, [Body::Received { at, bytes: has as u64 }], "{what}");
    }
    assert_eq!(cluster.server(2).state().to_bytes(), data);
}

//! What a server writes, keeps in memory, and finds when it starts.

use raft::{GetEntriesContext, Storage};

use super::{
    probes::{entry, outputs},
    *,
};

/// Starts a single voter whose log has `commands` as committed entries, from index 2 on.
fn alone_with(commands: &[Vec<u8>]) -> Replica {
    let mut image = voter_of(1, 1, FIRST);
    for (index, data) in (2..).zip(commands) {
        image.entries.insert(index, entry(index, data.clone()));
        image.hard.commit = index;
    }
    Replica::new(image, settings(1))
}

#[test]
fn a_single_server_has_its_state_and_takes_part_before_the_first_tick() {
    let replica = alone_with(&[set("a", "1").to_bytes()]);
    assert!(replica.state().keys().get("a").is_some());
    assert!(replica.ack().is_some());
}

#[test]
fn a_server_that_is_too_old_takes_part_in_nothing() {
    let mut replica = alone_with(&[vec![1, 99]]);
    assert_eq!(outputs(&mut replica), [Output::TooOld]);
    (0..100).for_each(|_| replica.tick(&|_| Health::Good));
    assert_eq!((replica.ack(), outputs(&mut replica)), (None, Vec::new()));
}

/// Commits `entries` entries. Returns how many of server 2's disk writes in that time include the
/// hard state (term, vote and commit index).
fn votes_written_with(cluster: &mut Cluster, entries: usize) -> usize {
    cluster.writes.clear();
    (0..entries).for_each(|_| cluster.write(&set("a", "1")));
    cluster.writes.iter().filter(|(by, write)| *by == node(2) && write.hard.is_some()).count()
}

#[test]
fn the_commit_index_is_written_now_and_then() {
    let written = votes_written_with(&mut Cluster::led_by_first(2), 200);
    assert!((1..20).contains(&written), "{written}");
}

#[test]
fn a_restarted_server_does_not_repeat_its_vote_with_the_next_entries() {
    let mut cluster = Cluster::led_by_first(3);
    cluster.write(&Command::Own(vec![crate::state::set("a".into(), "1")]));
    cluster.run(5);
    let mut image = voter_of(3, 2, FIRST);
    image.identity = cluster.server(2).identity;
    cluster.writes.iter().filter(|(by, _)| *by == node(2)).for_each(|(_, w)| image.apply(w));
    cluster.start(image, 2);
    cluster.run(5);
    assert_eq!(votes_written_with(&mut cluster, 3), 0);
    assert_eq!(cluster.server(2).last(), cluster.server(1).last());
}

/// A log with entries of this size at the indexes 2 to 101.
fn log_with(bytes: usize) -> Log {
    let mut log = Log::new(HardState::default(), &Servers::default(), FIRST, 1);
    log.append(&Vec::from_iter((2..102).map(|index| entry(index, vec![0; bytes]).to_raft())));
    log
}

#[test]
fn entries_that_are_replaced_no_longer_count() {
    let mut log = log_with(1000);
    let all = log.bytes;
    log.append(&[entry(51, vec![1; 1000]).to_raft()]);
    assert_eq!(log.bytes, all / 2);
    log.reset(Position { term: 2, index: 200 });
    assert_eq!((log.bytes, log.new_bytes), (0, 0));
}

#[test]
fn the_library_gets_the_entries_that_fit_and_at_least_one() {
    for (bytes, limit, counts) in [
        (1000, None, 100..=100),
        (1000, Some(2500), 2..=2),
        (1000, Some(10), 1..=1),
        // An entry takes memory even without data, so the limit also applies to empty entries.
        (0, Some(1000), 2..=50),
    ] {
        let found = log_with(bytes).entries(2, 102, limit, GetEntriesContext::empty(false));
        let count = found.unwrap().len();
        assert!(counts.contains(&count), "{count} of {bytes} bytes, at most {limit:?}");
    }
}

#[test]
fn a_follower_with_an_overdue_write_answers_only_a_leader_that_reads_write_times() {
    let mut cluster = Cluster::led_by_first(3);
    cluster.stalled_disks.insert(node(2));
    cluster.write(&set("a", "1"));
    cluster.run(70);
    let leader = cluster.server(1);
    let id = leader.state().servers().iter().find(|(_, s)| s.node == node(2)).unwrap().0;
    let heartbeat = leader.bare_message(raft::eraftpb::MessageType::MsgHeartbeat, id).unwrap();
    let of_old_leader = leader.packet(Body::Raft(Box::new(heartbeat.clone())));
    let of_new_leader = leader.packet(leader.raft_body(heartbeat));
    for (packet, answers) in [(of_old_leader, 0), (of_new_leader, 1)] {
        cluster.server(2).receive(*packet);
        assert_eq!(outputs(cluster.server(2)).len(), answers);
    }
}

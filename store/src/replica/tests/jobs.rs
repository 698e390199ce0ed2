//! What a server does while a large entry is applied. Jobs run only when a test says so.

use super::{transfers::outrun_third, *};

const KEYS: usize = 20;

/// Three servers with more keys than one step may visit.
fn filled() -> Cluster {
    let mut cluster = Cluster::led_by_first(3);
    for n in 0..KEYS {
        cluster.leader().propose(Ticket::NONE, &set(&format!("tree/{n}"), "1"));
    }
    cluster.run(5);
    for replica in cluster.nodes.values_mut() {
        replica.limit_steps(Some(KEYS / 2));
        replica.snapshot_after = usize::MAX;
    }
    cluster
}

fn delete_tree() -> Command {
    Command::Keys(vec![Op { key: "tree/".into(), verb: Verb::DeleteTree }])
}

fn run_jobs(cluster: &mut Cluster, servers: &[u8]) {
    for n in servers {
        while let Some(job) = cluster.server(*n).take_job() {
            cluster.server(*n).finish_job(job.run());
        }
    }
    cluster.run(5);
}

#[test]
fn servers_elect_a_leader_while_all_apply_a_large_entry() {
    let empty = Bytes::from(State::default().to_bytes());
    let restore = vec![
        Command::Restore { offset: 0, part: empty.slice(..3), is_last: false },
        Command::Restore { offset: 3, part: empty.slice(3..), is_last: true },
    ];
    for commands in [vec![delete_tree()], restore] {
        let mut cluster = filled();
        commands.iter().for_each(|command| cluster.leader().propose(Ticket::NONE, command));
        cluster.run(5);
        cluster.nodes.remove(&node(1));
        cluster.run_until(|c| c.nodes.values().any(Replica::is_leader));
        let leader = if cluster.server(2).is_leader() { 2 } else { 3 };
        cluster.server(leader).propose(Ticket(1), &set("tree/later", "1"));
        cluster.server(leader).confirm_read(Ticket(2), None);
        cluster.run(100);
        for replica in cluster.nodes.values() {
            assert_eq!(replica.leader(), Some(node(leader)));
            assert_eq!(replica.committed(), replica.last().index);
            assert_eq!(replica.state().keys().len(), KEYS);
            assert!(!replica.is_serving());
        }
        assert_eq!(cluster.replies, []);
        run_jobs(&mut cluster, &[2, 3]);
        assert!(matches!(cluster.replies[..], [Reply::Applied(..), Reply::Current]));
        assert!(cluster.nodes.values().all(|replica| replica.state().keys().len() == 1));
    }
}

#[test]
fn many_small_entries_take_several_steps() {
    let mut cluster = filled();
    for _ in 0..KEYS {
        cluster.leader().propose(Ticket(1), &set("a", "1"));
    }
    cluster.run(5);
    assert!((1..KEYS).contains(&cluster.replies.len()));
    run_jobs(&mut cluster, &[1]);
    assert_eq!(cluster.replies.len(), KEYS);
}

#[test]
fn a_session_does_not_expire_while_its_renewal_waits_for_a_job() {
    let mut cluster = filled();
    let mut holder = session(1);
    holder.ttl_ms = 1000;
    let id = holder.id;
    cluster.leader().propose(Ticket::NONE, &Command::CreateSession(Box::new(holder)));
    cluster.run(10);
    cluster.leader().propose(Ticket::NONE, &delete_tree());
    cluster.run(1);
    cluster.leader().renew(Ticket(1), id);
    cluster.run(200);
    run_jobs(&mut cluster, &[1]);
    assert_eq!(cluster.replies, [Reply::Current]);
    cluster.run(60);
    assert!(cluster.leader().state().sessions().get(id).is_none());
}

#[test]
fn the_leaders_snapshot_waits_for_a_running_job() {
    let mut cluster = filled();
    cluster.leader().propose(Ticket::NONE, &delete_tree());
    cluster.run(5);
    let late = cluster.server(3).take_job().unwrap();
    cluster.cut_off(&[3]);
    run_jobs(&mut cluster, &[1, 2]);
    cluster.leader().snapshot_after = 0;
    cluster.leader().propose(Ticket::NONE, &set("later", "1"));
    cluster.run(5);
    cluster.cut_off(&[]);
    cluster.run(5);
    run_jobs(&mut cluster, &[1, 3]);
    assert!(cluster.server(3).incoming.is_some());
    assert_eq!(cluster.server(3).state().keys().len(), KEYS);
    cluster.server(3).finish_job(late.run());
    run_jobs(&mut cluster, &[3]);
    assert!(cluster.server(3).state().keys().get("later").is_some());
}

#[test]
fn a_server_that_crashes_during_a_job_is_at_most_one_change_of_voters_behind() {
    let mut cluster = Cluster::led_by_first(5);
    cluster.server(2).limit_steps(Some(0));
    let record = Op { key: "a".into(), verb: Verb::Set("1".into(), 0) };
    cluster.write(&Command::Own(vec![record]));
    for id in [5, 4] {
        cluster.leader().remove_server(id);
        cluster.run_until(|c| c.leader().state().servers().was_removed(id));
    }
    assert_eq!(cluster.server(2).state().servers().voters().count(), 5);
    run_jobs(&mut cluster, &[2]);
    // Restart after each of the writes.
    let mut disk = voter_of(5, 2, FIRST);
    let mut removals = 0;
    for (_, write) in cluster.writes.iter().filter(|(writer, _)| *writer == node(2)) {
        disk.apply(write);
        removals = disk.entries.values().filter(|entry| !entry.servers.is_empty()).count();
        let voters = Replica::new(disk.clone(), settings(2)).kept_voters().len();
        assert!(voters <= 5 - removals + 1, "{voters} voters after {removals} removals");
    }
    assert_eq!(removals, 2);
}

#[test]
fn an_anchor_stays_while_its_session_waits_for_the_next_step() {
    use crate::state::Anchor;

    let mut cluster = Cluster::led_by_first(1);
    let holder = session(1);
    let id = holder.id;
    let leader = cluster.leader();
    leader.limit_steps(Some(0));
    leader.write_own([Anchor::new(Some(node(1)), 1).write(id)]);
    leader.propose(Ticket::NONE, &Command::CreateSession(Box::new(holder)));
    cluster.settle();
    while let Some(job) = cluster.leader().take_job() {
        cluster.leader().finish_job(job.run());
        cluster.leader().update_anchors(Vec::new(), ..);
        cluster.settle();
    }
    assert!(Anchor::of(cluster.leader().state().own(), id).is_some());
}

/// Three servers, of which the third has received a snapshot, and the job that decodes it.
fn decoding() -> (Cluster, Job) {
    let mut cluster = Cluster::led_by_first(3);
    cluster.server(3).limit_steps(Some(KEYS));
    outrun_third(&mut cluster);
    cluster.run(5);
    let job = cluster.server(3).take_job().unwrap();
    (cluster, job)
}

#[test]
fn a_follower_votes_while_it_decodes_a_snapshot() {
    let (mut cluster, job) = decoding();
    cluster.nodes.remove(&node(1));
    cluster.run_until(|c| c.server(2).is_leader());
    cluster.server(3).finish_job(job.run());
    cluster.run_until(|c| {
        run_jobs(c, &[3]);
        c.server(2).is_serving()
    });
    assert!(cluster.server(3).state().keys().get("large").is_some());
}

#[test]
fn a_snapshot_is_sent_once_however_long_its_decoding_takes() {
    let (mut cluster, job) = decoding();
    cluster.sent.clear();
    cluster.run(300);
    cluster.stalled_disks.insert(node(3));
    cluster.server(3).finish_job(job.run());
    run_jobs(&mut cluster, &[3]);
    cluster.resume_disk(node(3));
    cluster.write(&set("later", "1"));
    cluster.run(5);
    assert!(cluster.server(3).state().keys().get("later").is_some());
    assert!(!cluster.sent.iter().any(|(_, p)| matches!(p.body, Body::Part { offset: 0, .. })));
}

#[test]
fn a_follower_gets_its_snapshot_from_a_leader_that_always_has_a_job() {
    let mut cluster = Cluster::led_by_first(3);
    outrun_third(&mut cluster);
    cluster.leader().limit_steps(Some(0));
    (0..KEYS).for_each(|_| cluster.leader().propose(Ticket::NONE, &set("a", "1")));
    cluster.cut_off(&[3]);
    cluster.settle();
    cluster.cut_off(&[]);
    for _ in 0..KEYS / 2 {
        let job = cluster.leader().take_job().unwrap();
        cluster.leader().finish_job(job.run());
        assert!(cluster.leader().has_job());
        cluster.run(1);
    }
    assert!(cluster.server(3).state().keys().get("large").is_some());
}

//! Reads and writes while servers do not answer.

use super::{probes::outputs, *};

const NOT_LEADER: Reply = Reply::Refused(Refusal::NotLeader);

fn read(replica: &mut Replica) {
    replica.confirm_read(Ticket(1), None);
}

#[test]
fn after_a_read_without_an_answer_all_servers_are_asked_for_a_while() {
    let mut cluster = Cluster::led_by_first(3);
    cluster.cut_off(&[2, 3]);
    assert_eq!(cluster.sends_after(1, read).len(), 1);
    cluster.run(8);
    cluster.cut_off(&[]);
    cluster.run(4);
    assert_eq!(cluster.sends_after(1, read).len(), 2);
    cluster.run(200);
    assert_eq!(cluster.sends_after(1, read).len(), 1);
    assert_eq!(cluster.replies, vec![Reply::Current; 3]);
}

#[test]
fn an_answer_to_an_earlier_read_confirms_no_later_one() {
    let mut cluster = Cluster::led_by_first(3);
    cluster.sends_after(1, read);
    let (_, answer) = cluster.sent.iter().find(|(to, _)| *to == node(1)).unwrap().clone();
    cluster.cut_off(&[1]);
    cluster.sends_after(1, read);
    cluster.sends_after(1, |leader| leader.receive(answer));
    assert_eq!(cluster.replies, [Reply::Current]);
}

#[test]
fn a_read_takes_no_regular_heartbeat_away() {
    let told = Cluster::led_by_first(3).sends_after(1, |leader| {
        (0..HEARTBEAT_TICKS).for_each(|_| leader.tick(&|_| Health::Good));
        read(leader);
    });
    assert!(told.contains(&node(2)) && told.contains(&node(3)), "{told:?}");
}

#[test]
fn only_a_leader_waits_for_earlier_writes() {
    let mut cluster = Cluster::led_by_first(3);
    cluster.sends_after(2, |follower| follower.finish_earlier(Ticket(1)));
    assert_eq!(std::mem::take(&mut cluster.replies), [NOT_LEADER]);
    cluster.cut_off(&[1]);
    cluster.write(&set("a", "1"));
    cluster.sends_after(1, |leader| leader.finish_earlier(Ticket(2)));
    assert_eq!(cluster.replies, []);
    cluster.run_until(|c| !c.server(1).is_leader());
    assert_eq!(cluster.replies, [NOT_LEADER]);
}

#[test]
fn a_write_waits_for_a_new_leader_as_long_in_each_outage() {
    let mut cluster = Cluster::led_by_first(2);
    let waits = [1, 2].map(|ticket| {
        cluster.cut_off(&[2]);
        cluster.server(1).propose(Ticket(ticket), &set("a", "1"));
        cluster.run_until(|c| !c.server(1).is_leader());
        let ticks = cluster.run_until(|c| !c.replies.is_empty());
        assert_eq!(std::mem::take(&mut cluster.replies), [Reply::Unknown]);
        cluster.cut_off(&[]);
        cluster.run_until(|c| c.server(1).is_serving());
        ticks
    });
    assert!(waits[0] == waits[1] && waits[0] > ELECTION_TICKS as u32, "{waits:?}");
}

#[test]
fn writes_that_arrive_while_the_driver_is_busy_go_to_disk_together() {
    let mut cluster = Cluster::led_by_first(3);
    let leader = cluster.leader();
    let mut all = Vec::new();
    for key in ["a", "b", "c"] {
        leader.propose(Ticket::NONE, &set(key, "1"));
        all.extend(leader.poll());
    }
    all.extend(outputs(leader));
    let sizes = all.iter().filter_map(|output| match output {
        Output::Write(write) => Some(write.entries.len()),
        _ => None,
    });
    assert_eq!(Vec::from_iter(sizes), [1, 2]);
}

//! When servers call elections, and who may lead.

use super::*;

#[test]
fn each_term_and_each_start_has_another_election_timeout() {
    let mut cluster = Cluster::led_by_first(3);
    let of_terms = (0..16).map(|n| {
        cluster.leader().hand_over(Some(node(2 - n % 2)));
        cluster.settle();
        cluster.server(3).timeout.ticks
    });
    let mut image = voter_of(3, 1, FIRST);
    let of_starts = (0..16).map(|_| {
        image.start(1);
        Replica::new(image.clone(), settings(1)).timeout.ticks
    });
    for timeouts in [BTreeSet::from_iter(of_terms), BTreeSet::from_iter(of_starts)] {
        assert!(timeouts.len() > 4, "{timeouts:?}");
    }
}

#[test]
fn the_first_living_voter_follows_a_failed_leader_at_once() {
    let mut cluster = Cluster::led_by_first(3);
    cluster.nodes.remove(&node(1));
    let mut presence = alive(3);
    presence.insert(node(1), Presence::Failed);
    cluster.set_gossip(&presence);
    assert!(cluster.run_until(|c| c.server(2).is_serving()) <= 3);
}

#[test]
fn a_leader_is_not_its_own_successor() {
    let mut cluster = Cluster::led_by_first(3);
    let mut presence = alive(3);
    presence.insert(node(2), Presence::Failed);
    cluster.set_gossip(&presence);
    assert!(!cluster.leader().disk_failed(), "one other server is no quorum");
    presence.insert(node(3), Presence::Failed);
    cluster.set_gossip(&presence);
    assert!(!cluster.leader().hand_over(None));
}

#[test]
fn a_new_leader_informs_the_former_one_without_waiting_for_a_heartbeat() {
    let mut cluster = Cluster::led_by_first(3);
    cluster.leader().hand_over(Some(node(2)));
    cluster.settle();
    for is_informed in [false, true] {
        let told = cluster.sends_after(2, |r| assert_eq!(r.has_informed(node(1)), is_informed));
        assert_eq!(told.contains(&node(1)), !is_informed);
    }
}

#[test]
fn keepalives_of_busy_servers_keep_the_leader_and_confirm_no_read() {
    for busy in [&[1][..], &[2, 3]] {
        let mut cluster = Cluster::led_by_first(3);
        let busy = busy.iter().map(|n| cluster.nodes.remove(&node(*n)).unwrap());
        let keepalives = Vec::from_iter(busy.flat_map(|replica| replica.keepalives()));
        if let Some(leader) = cluster.nodes.get_mut(&node(1)) {
            leader.confirm_read(Ticket(7), None);
        }
        let is_in_office = |c: &Cluster| c.nodes.values().all(|r| r.leader() == Some(node(1)));
        for _ in 0..100 {
            for (to, packet) in keepalives.clone() {
                cluster.transmit(packet.from.node, to, *packet);
            }
            cluster.run(2);
            assert!(is_in_office(&cluster) && cluster.replies.is_empty());
        }
        cluster.run(60);
        assert!(!is_in_office(&cluster), "without keepalives, the leader is lost");
    }
}

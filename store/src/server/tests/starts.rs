//! Tests of how a server starts its replica, and replaces the replica in a recovery.

use super::*;

fn recover(cluster: &mut Cluster, id: NodeId) {
    cluster.at(id).request(Request::Recover.into(), 0);
    cluster.run(60);
    assert_eq!(cluster.replies.remove(&0), Some(Response::Done));
    assert!(cluster.nodes[&id].replica().unwrap().is_serving());
}

#[test]
fn a_new_replica_asks_to_join_without_news_from_membership() {
    let mut alone = Cluster::alone();
    let image = Image::empty(node(2), alone.replica().identity().log_id, 2);
    let members = Members { local: node(2), ..alone.first().members.clone() };
    let mut server = Server::<u32>::new(Some(image), members, Settings::new(2));
    let mut asked = BTreeSet::new();
    for _ in 0..20 {
        server.tick(&|_| Health::Good);
        while let Some(output) = server.poll() {
            match output {
                Output::Write(write) => server.written(write.token),
                Output::Send(to, packet) if packet.body == Body::Join => drop(asked.insert(to)),
                _ => {}
            }
        }
    }
    assert_eq!(asked, [node(1)].into());
}

#[test]
fn a_server_without_a_replica_refuses_each_attempt() {
    let server = Server::new(None, Members::new(node(1)), Settings::new(1));
    let mut cluster = Cluster { nodes: [(node(1), server)].into(), ..Cluster::default() };
    for doubts in [0, 1] {
        assert_eq!(cluster.ask(set("1"), 1, doubts), Response::NotLeader);
    }
}

#[test]
fn servers_that_continue_alone_at_the_same_time_have_different_logs() {
    let mut two = Cluster::new(2, &Control::default());
    two.cut_off(&[1]);
    let [one, other] = [1, 2].map(|n| {
        recover(&mut two, node(n));
        two.nodes[&node(n)].replica().unwrap().identity().log_id
    });
    assert_ne!(one, other);
}

#[test]
fn each_start_has_another_nonce() {
    let mut alone = Cluster::alone();
    let before = alone.replica().identity().start.nonce;
    recover(&mut alone, node(1));
    assert_ne!(alone.replica().identity().start.nonce, before);
}

#[test]
fn a_recovery_skips_the_lost_fencing_tokens_before_anybody_asks() {
    let mut alone = Cluster::alone();
    alone.first().set_time(1_800_000_000_000);
    recover(&mut alone, node(1));
    assert_eq!(alone.own().get("lock-floor").map(|e| e.flags), Some(1_800_000_000_000_000));
}

#[test]
fn a_client_that_waits_for_a_lock_is_dropped_with_the_replica() {
    let mut alone = Cluster::alone();
    let old = Session { lock_delay_ns: 500_000_000, ..session(1) };
    let new = session(2);
    let [first, second] = [old.id, new.id].map(|id| op("a", Verb::Lock("1".into(), 0, id)));
    let end = Command::End { sessions: vec![old.id], delays: Vec::new() };
    for session in [old, new] {
        alone.ask(Request::Write(Command::CreateSession(Box::new(session))), 1, 0);
    }
    alone.ask(first, 2, 0);
    alone.ask(Request::Write(end), 3, 0);
    alone.run(1);
    let client = alone.send(second, 4, 0);
    recover(&mut alone, node(1));
    assert_eq!(alone.replies.get(&client), None);
}

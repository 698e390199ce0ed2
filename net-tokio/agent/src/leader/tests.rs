//! Requests for the leader: where they go, how long they wait, and how failures are explained.

use std::{sync::Arc, time::Duration};

use quorate_catalog::view::{Member, Status};
use quorate_core::{Name, NodeId, PROTOCOL_VERSIONS, Record, Role};
use quorate_host::net::TcpListener;
use store::{
    access::Caller,
    client::{Delivery, ReadOptions},
    server::{Lead, Request, Response},
    state::{Answer, Command, Query},
};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep},
};

use super::LeaderClient;
use crate::{
    local_server::LocalRequest,
    rpc::link::invalid,
    server_links::tests::{PEER, request, view},
    store_error::StoreError,
    tests::{
        idle_store,
        rig::{
            Agent, Peer, Reaction, Rig, client, id, just, ms, port, secs, server, session,
            simulate, timed,
        },
    },
};

const BLOCKING: ReadOptions = ReadOptions { is_stale: false, blocking: Some((1, secs(60))) };

/// Starts client 1 in a cluster with the servers 2, 3 and 4, of which server 2 leads.
fn client_of_three(rig: &Rig) -> Agent {
    rig.set([2, 3, 4].map(server));
    rig.lead(2, 1);
    rig.start(client(1))
}

fn answering(n: u8) -> Peer {
    Peer::start(n, |_, _| Reaction::now(Response::Answer(2, Answer::Entries(Vec::new()))))
}

async fn read(client: &LeaderClient, reading: ReadOptions) -> Result<(), StoreError> {
    client.query(&Caller::Anybody, Query::Key("a".into()), reading).await.map(drop)
}

#[test]
fn a_blocking_query_takes_a_detour_to_a_leader_that_it_cannot_reach() {
    simulate(async |rig| {
        let agent = client_of_three(&rig);
        let follower = answering(3);
        assert_eq!(read(agent.leader(), BLOCKING).await, Ok(()));
        assert_eq!(follower.requests().len(), 1);
    });
}

#[test]
fn requests_on_a_detour_try_the_direct_connection_only_now_and_then() {
    simulate(async |rig| {
        let agent = client_of_three(&rig);
        let _follower = answering(3);
        for _ in 0..60 {
            assert_eq!(read(agent.leader(), ReadOptions::default()).await, Ok(()));
            sleep(ms(300)).await;
        }
        assert!((2..10).contains(&rig.dials(2)), "{}", rig.dials(2));
    });
}

#[test]
fn a_late_failure_of_an_earlier_way_does_not_change_the_detour() {
    simulate(async |rig| {
        let agent = client_of_three(&rig);
        for (failed, via) in [(None, 3), (Some(3), 4), (None, 4), (Some(3), 4)] {
            agent.server_links().give_up(id(2), failed.map(id));
            assert_eq!(agent.server_links().via(id(2)), Some(id(via)));
        }
    });
}

#[test]
fn renewals_that_are_answered_keep_their_connection() {
    simulate(async |rig| {
        let agent = client_of_three(&rig);
        let leader = Peer::start(2, |_, _| Reaction::now(Response::Done));
        for _ in 0..3 {
            assert_eq!(agent.leader().renew(&Caller::Anybody, session().id).await, Ok(true));
            sleep(secs(5)).await;
        }
        assert_eq!(leader.seen().connections.len(), 1);
    });
}

#[test]
fn a_renewal_on_a_detour_is_in_time_after_a_firewall_has_forgotten_all_connections() {
    simulate(async |rig| {
        let agent = client_of_three(&rig);
        let forgetful = |connection, _: &_| match connection {
            0 => Reaction::Silence,
            _ => Reaction::now(Response::Done),
        };
        let _followers = [3, 4].map(|n| Peer::start(n, forgetful));
        let links = &agent.server_links().links;
        tokio::join!(links.open(id(3)), links.open(id(4)));
        sleep(secs(60)).await;
        let (renewed, time) = timed(agent.leader().renew(&Caller::Anybody, session().id)).await;
        assert!(renewed == Ok(true) && time < secs(5), "{renewed:?} after {time:?}");
    });
}

#[test]
fn in_a_large_cluster_only_queries_for_acls_wait_before_they_connect() {
    simulate(async |rig| {
        rig.set((1..400_u128).map(|n| {
            let id = NodeId::from_bytes(n.to_be_bytes());
            let name = format!("other{n}");
            let record = Record::of_client(id, Name::new(name).unwrap(), port(9));
            Member::new(Arc::new(record), Status::Alive)
        }));
        rig.set([server(2)]);
        rig.lead(2, 1);
        let _leader = answering(2);
        for (query, waits) in [(Query::Access(1), true), (Query::Key("a".into()), false)] {
            let mut times = JoinSet::new();
            for n in 10..20 {
                let leader = Arc::clone(rig.start(client(n)).leader());
                let query = query.clone();
                times.spawn(timed(async move {
                    leader.query(&Caller::Anybody, query, BLOCKING).await.unwrap();
                }));
            }
            let ((), longest) = times.join_all().await.into_iter().max().unwrap();
            assert_eq!(longest > ms(20), waits, "{longest:?}");
        }
    });
}

/// Starts client 1 among the servers 2, 3 and 4 and this many other clients, and lets it run until
/// it has opened all connections that it wants. Server 2 leads.
async fn settled_client(rig: &Rig, others: u128) -> Agent {
    rig.set((1..=others).map(|n| {
        let id = NodeId::from_bytes(n.to_be_bytes());
        let record = Record::of_client(id, Name::new(format!("other{n}")).unwrap(), port(9));
        Member::new(Arc::new(record), Status::Alive)
    }));
    let agent = client_of_three(rig);
    let leader = Arc::clone(agent.leader());
    tokio::spawn(async move { leader.servers.keep_standby().await });
    sleep(secs(60)).await;
    agent
}

#[test]
fn only_a_client_of_a_large_cluster_keeps_a_connection_to_a_follower() {
    for (others, connections) in [(400, 0), (600, 1)] {
        simulate(async |rig| {
            let _servers = [2, 3, 4].map(answering);
            let _agent = settled_client(&rig, others).await;
            assert_eq!(rig.dials(3) + rig.dials(4), connections);
        });
    }
}

#[test]
fn a_request_reaches_a_new_leader_through_the_standby_or_else_directly() {
    for has_standby_failed in [false, true] {
        simulate(async |rig| {
            let _old = answering(2);
            let standby = answering(3);
            let agent = settled_client(&rig, 600).await;
            while !agent.server_links().links.is_open(id(3)) {
                sleep(secs(1)).await;
            }
            let new = answering(4);
            if has_standby_failed {
                rig.set([just(Status::Failed, server(3))]);
            }
            rig.lead(4, 2);
            assert_eq!(read(agent.leader(), ReadOptions::default()).await, Ok(()));
            let asked = [standby.requests().len(), new.requests().len()];
            assert_eq!(asked, if has_standby_failed { [0, 1] } else { [1, 0] });
        });
    }
}

#[test]
fn a_server_asks_the_leader_of_its_raft_if_that_is_newer_and_alive() {
    simulate(async |rig| {
        rig.set([server(2), server(3), just(Status::Failed, server(4))]);
        rig.lead(2, 5);
        let agent = rig.start(server(1));
        for (followed, term, asked) in [(3, 6, 3), (3, 4, 2), (4, 6, 2)] {
            agent.local_server().set_raft_leader(Some((id(followed), term)));
            assert_eq!(agent.leader().known_leader().unwrap().id, id(asked));
        }
    });
}

#[test]
fn a_request_waits_until_its_server_has_failed_or_was_deposed() {
    // Columns: whether the request needs the leader; who leads a moment later according to gossip
    // and to local Raft; the asked server's status then; whether the request keeps waiting.
    for case @ (leads, by_gossip, by_raft, status, waits) in [
        (true, 2, 2, Status::Alive, true),
        (true, 3, 3, Status::Alive, false),
        (false, 3, 3, Status::Alive, true),
        (true, 2, 3, Status::Alive, true),
        (true, 3, 2, Status::Alive, true),
        (false, 2, 2, Status::Failed, false),
    ] {
        simulate(async |rig| {
            let agent = client_of_three(&rig);
            let _slow = Peer::start(2, |_, _| Reaction::After(secs(3), Response::Done.into()));
            let asked = agent.leader().attempt(id(2), Request::LogEnd.into(), secs(10), leads);
            let (delivery, ()) = tokio::join!(asked, async {
                sleep(secs(1)).await;
                rig.lead(by_gossip, 2);
                agent.local_server().set_raft_leader(Some((id(by_raft), 3)));
                rig.set([just(status, server(2))]);
            });
            assert_eq!(matches!(delivery, Delivery::Answered(_)), waits, "{case:?}");
        });
    }
}

#[test]
fn a_request_without_an_answer_is_lost_after_its_time() {
    simulate(async |rig| {
        let agent = client_of_three(&rig);
        let _leader = Peer::silent(2);
        let asked =
            agent.server_links().attempt_there(id(2), request(Request::LogEnd), secs(3), true);
        let (delivery, time) = timed(asked).await;
        assert!(matches!(delivery, Delivery::Lost) && time.as_secs() == 3, "{time:?}");
    });
}

#[test]
fn the_error_names_tls_only_if_the_leader_closes_connections() {
    for is_closed in [true, false] {
        simulate(async |rig| {
            rig.set([server(2)]);
            rig.lead(2, 1);
            let agent = rig.start(client(1));
            if is_closed {
                let port = TcpListener::bind(port(2)).unwrap();
                tokio::spawn(async move { while port.accept().await.is_ok() {} });
            } else {
                agent.keys().failures.add("connection", port(2), &invalid("a wrong key"));
            }
            let why = read(agent.leader(), ReadOptions::default()).await.unwrap_err().to_string();
            assert!(why.contains("n2 leads, but the connection to 127.0.0.2:8300 fails"), "{why}");
            assert_eq!(why.contains("whether it requires TLS"), is_closed, "{why}");
            assert!(
                why.ends_with(&agent.server_links().trouble().unwrap()),
                "the agent remembers it"
            );
        });
    }
}

#[test]
fn a_server_that_is_alone_says_why_it_has_found_nobody() {
    simulate(async |rig| {
        let agent = rig.start(server(1));
        agent.script(|_| Some(Response::NotLeader));
        agent.history().looked(Some("the gossip key differs".into()));
        let why = StoreError::NoLeader("the gossip key differs".into());
        assert_eq!(read(agent.leader(), ReadOptions::default()).await, Err(why));
    });
}

#[test]
fn a_server_that_stops_waits_only_for_seconds_and_a_client_not_at_all() {
    simulate(async |rig| {
        let busy = rig.start(server(1));
        busy.script(|_| Some(Response::Busy));
        let ((), time) = timed(busy.local_server().retire()).await;
        assert!((secs(1)..secs(5)).contains(&time), "{time:?}");
        assert!(timed(rig.start(client(2)).local_server().retire()).await.1.is_zero());
    });
}

#[tokio::test(start_paused = true)]
async fn the_agents_of_a_large_cluster_do_not_connect_to_a_new_leader_at_once() {
    let mut view = view(1);
    for n in 1..2000_u128 {
        let id = NodeId::from_bytes(n.to_be_bytes());
        let name = Name::new(format!("n{n}")).unwrap();
        let record = Record::of_client(id, name, ([127, 0, 0, 2], 8301).into());
        view.set_member(id, Some(Member::new(Arc::new(record), Status::Alive)));
    }
    view.set_lead(PEER, Some(Lead { term: 1, is_serving: true, ..Lead::default() }));
    let client = idle_store(view, None).leader;
    let began = Instant::now();
    let mut turns = JoinSet::new();
    for _ in 0..1000 {
        let client = Arc::clone(&client);
        turns.spawn(async move {
            client.await_turn().await;
            began.elapsed().as_millis() / 101
        });
    }
    // The waits are spread evenly: about 100 of the 1,000 end in each tenth of a second.
    let mut counts = [0; 10];
    turns.join_all().await.into_iter().for_each(|tenth| counts[tenth as usize] += 1);
    assert!(counts.iter().all(|count| (1..300).contains(count)), "{counts:?}");

    let can_wait = |query, blocking| {
        super::reconnect::can_wait(&ReadOptions { is_stale: false, blocking }.request(query).0)
    };
    let blocking = Some((1, Duration::from_secs(30)));
    assert!(can_wait(Query::Access(1), blocking));
    assert!(!can_wait(Query::Access(1), None) && !can_wait(Query::Key("a".into()), blocking));
}

/// A leader that started after a write was first sent cannot tell whether that write was committed.
/// It answers `Unknown` every time, so the client must soon stop retrying.
#[tokio::test(start_paused = true)]
async fn a_write_that_the_leader_does_not_remember_fails_soon() {
    let mut view = view(1);
    let id = view.local_id;
    let role = Role::Server { port: 2, expect: 1, bootstrap: false };
    let record = Record {
        role,
        protocol: PROTOCOL_VERSIONS,
        ..Record::of_client(id, Name::new("own").unwrap(), ([127, 0, 0, 1], 1).into())
    };
    view.set_member(id, Some(Member::new(Arc::new(record), Status::Alive)));
    let term = 1;
    let is_serving = true;
    let voters = vec![id];
    view.set_lead(id, Some(Lead { term, is_serving, voters, ..Lead::default() }));
    let (sender, mut requests) = mpsc::channel::<LocalRequest>(1);
    let client = idle_store(view, Some(sender)).leader;
    tokio::spawn(async move {
        while let Some((_, reply)) = requests.recv().await {
            reply.send(Response::Unknown).unwrap();
        }
    });
    let began = Instant::now();
    let written = client.write(&Caller::Anybody, Command::Keys(Vec::new())).await;
    assert!(matches!(written, Err(StoreError::Unknown)), "{written:?}");
    assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
}

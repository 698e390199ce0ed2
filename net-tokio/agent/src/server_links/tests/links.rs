//! Connections to servers: how they begin and end, and what is said about those that fail.

use std::{io, sync::Arc};

use quorate_catalog::view::{Member, Status};
use quorate_host::simulated::Timeout;
use store::{
    server::{Request, Response},
    state::{Command, Op, Verb},
};
use tokio::time::{sleep, timeout};

use super::{packet, request};
use crate::{
    rpc::{failures::LinkError, link::Purpose, peers::Peers, remote::Route},
    tests::rig::{
        Peer, Reaction, client, id, just, ms, old_server, port, secs, server, simulate, timed,
    },
};

#[test]
fn a_connection_names_its_node_only_to_a_server_that_reads_that() {
    simulate(async |rig| {
        let agent = rig.start(client(1));
        for (n, version, named) in [(2, 4, None), (3, 5, Some(id(1)))] {
            rig.set([old_server(n, version)]);
            let peer = Peer::silent(n);
            agent.server_links().links.open(id(n)).await.unwrap();
            assert_eq!(peer.seen().connections, [named]);
            assert_eq!(agent.server_links().links.knows(id(n), 5), named.is_some());
        }
    });
}

#[test]
fn a_connection_to_a_silent_host_ends_within_seconds() {
    simulate(async |rig| {
        rig.set([server(2)]);
        let agent = rig.start(client(1));
        let _peer = Peer::silent(2);
        agent.server_links().links.open(id(2)).await.unwrap();
        let is_short = |set: &Timeout| matches!(set, Timeout::Keepalive(time) if *time < secs(8));
        assert!(rig.host.state().timeouts.iter().any(is_short));
    });
}

#[test]
fn a_closed_port_is_logged_only_if_its_server_is_alive_in_gossip() {
    simulate(async |rig| {
        let suspected = Member { suspect: true, ..server(3) };
        rig.set([server(2), suspected, just(Status::Failed, server(4))]);
        let agent = rig.start(client(1));
        for _ in 0..20 {
            for n in 2..=4 {
                assert!(agent.server_links().links.open(id(n)).await.is_none());
            }
            sleep(secs(1)).await;
        }
        let lines = rig.log.with("server port unreachable");
        assert!(lines.len() == 1 && lines[0].contains("127.0.0.2:8300"), "{lines:?}");
    });
}

#[test]
fn the_cause_of_a_failure_is_known_until_a_connection_works() {
    simulate(async |rig| {
        rig.set([server(2)]);
        let agent = rig.start(client(1));
        let links = &agent.server_links().links;
        let closing = quorate_host::net::TcpListener::bind(port(2)).unwrap();
        tokio::join!(links.open(id(2)), async { drop(closing.accept().await) });
        assert_eq!(links.keys.failures.with(port(2).ip()), Some(LinkError::Closed));
        let _peer = Peer::silent(2);
        links.open(id(2)).await.unwrap();
        assert_eq!(links.keys.failures.with(port(2).ip()), None);
    });
}

#[test]
fn requests_get_their_answers_on_a_replaced_connection_but_fail_on_a_closed_one() {
    simulate(async |rig| {
        rig.set([server(2)]);
        let agent = rig.start(client(1));
        let links = &agent.server_links().links;
        let peer = Peer::start(2, |_, _| Reaction::After(secs(5), Response::Done.into()));
        let answer = links.send(id(2), request(Request::LogEnd)).await.unwrap();
        links.replace(id(2), secs(0));
        assert_eq!(answer.await, Ok(Response::Done.into()));
        sleep(secs(1)).await;
        assert_eq!(peer.seen().closed, 1);

        let answer = links.send(id(2), request(Request::LogEnd)).await.unwrap();
        links.close(id(2));
        let (answer, time) = timed(answer).await;
        assert!(answer.is_err() && time.is_zero(), "{answer:?} after {time:?}");
    });
}

#[test]
fn excess_writes_are_refused_unsent_and_hold_up_no_other_request() {
    simulate(async |rig| {
        rig.set([server(2)]);
        let agent = rig.start(client(1));
        let links = &agent.server_links().links;
        let peer = Peer::start(2, |_, _| Reaction::After(secs(4), Response::Done.into()));
        let mut answers = Vec::new();
        for size in [600_000, 600_000, 600_000, 600_000, 600_000, 10] {
            let op = Op { key: "a".into(), verb: Verb::Set(vec![0; size].into(), 0) };
            let write = request(Request::Write(Command::Keys(vec![op])));
            answers.push(links.send(id(2), write).await.unwrap());
        }
        sleep(secs(1)).await;
        assert_eq!(peer.requests().len(), 3, "a window of large writes, and the small one");
        for (n, answer) in answers.into_iter().enumerate() {
            let want = if n == 4 { Response::Busy } else { Response::Done };
            assert_eq!(answer.await, Ok(want.into()), "{n}");
        }
        assert_eq!(peer.requests().len(), 5);
    });
}

#[test]
fn only_an_old_connection_to_that_server_is_replaced() {
    simulate(async |rig| {
        rig.set([server(2), server(3)]);
        let agent = rig.start(client(1));
        let _peers = [2, 3].map(Peer::silent);
        let links = &agent.server_links().links;
        tokio::join!(links.open(id(2)), links.open(id(3)));
        for want in [[true, true], [false, true]] {
            sleep(secs(2)).await;
            links.replace(id(2), secs(3));
            assert_eq!([2, 3].map(|n| links.is_open(id(n))), want);
        }
    });
}

#[test]
fn a_request_does_not_wait_for_an_attempt_that_has_lost_its_first_packet() {
    simulate(async |rig| {
        rig.set([server(2)]);
        let agent = rig.start(client(1));
        let _peer = Peer::silent(2);
        let links = &agent.server_links().links;
        rig.host.state().black_hole = Some(port(2));
        let later = async {
            sleep(ms(500)).await;
            rig.host.state().black_hole = None;
            timed(links.open(id(2))).await
        };
        let (_, (link, time)) = tokio::join!(links.open(id(2)), later);
        assert!(link.is_some() && time.is_zero(), "{time:?}");
    });
}

#[test]
fn packets_for_a_server_that_is_down_do_not_open_a_connection_each() {
    simulate(async |rig| {
        rig.set([server(2)]);
        let agent = rig.start(server(1));
        let mut peers = Peers::new(Arc::clone(&agent.server_links().view), agent.keys().clone());
        for _ in 0..100 {
            peers.send(id(2), packet());
            sleep(ms(10)).await;
        }
        assert!((2..25).contains(&rig.dials(2)), "{}", rig.dials(2));
    });
}

#[test]
fn connections_for_packets_stay_only_to_servers() {
    simulate(async |rig| {
        rig.set([server(2), server(3)]);
        let agent = rig.start(server(1));
        let others = [2, 3].map(Peer::silent);
        let mut peers = Peers::new(Arc::clone(&agent.server_links().view), agent.keys().clone());
        [2, 3].into_iter().for_each(|n| peers.send(id(n), packet()));
        sleep(secs(1)).await;
        peers.retain(|server| *server == id(2));
        sleep(secs(1)).await;
        assert_eq!(others.map(|peer| peer.seen().closed), [0, 2]);
    });
}

/// A server must keep reading a snapshot stream briefly after its response. Closing with unread
/// input would send a TCP reset, and the client could lose the response.
#[test]
fn a_server_reads_a_stream_for_a_moment_after_its_answer() {
    simulate(async |rig| {
        let _leader = rig.start_leader(None).await;
        let agent = rig.start(client(2));
        let route = Route::of(&agent.view(), id(1)).unwrap();
        let (mut rd, mut wr) =
            agent.server_links().links.connect(route, Purpose::Stream).await.unwrap();
        assert_eq!(rd.receive().await.unwrap(), b"refused");
        assert_eq!(rd.receive().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        for (pause, is_read) in [(ms(500), true), (secs(10), false)] {
            sleep(pause).await;
            wr.send(b"the rest of the request".into()).await.unwrap();
            assert_eq!(wr.flush().await.is_ok(), is_read);
        }
    });
}

#[test]
fn a_stream_waits_for_a_leader_and_takes_a_detour_to_it() {
    simulate(async |rig| {
        rig.set([server(2), server(3)]);
        let agent = rig.start(client(1));
        let follower = Peer::silent(3);
        let mut stream = Box::pin(agent.server_links().stream_to_server(false));
        assert!(timeout(secs(1), &mut stream).await.is_err());
        rig.lead(2, 1);
        assert!(stream.await.is_some());
        assert_eq!((rig.dials(2), follower.seen().connections.len()), (1, 1));
    });
}

#[test]
fn no_stream_goes_to_an_old_leader_or_to_this_agent() {
    simulate(async |rig| {
        rig.set([old_server(2, 3)]);
        let agent = rig.start(server(1));
        let _peers = [1, 2].map(Peer::silent);
        for n in [1, 2] {
            rig.lead(n, n.into());
            assert!(agent.server_links().stream_to_server(false).await.is_none());
            assert_eq!(rig.dials(n), 0);
        }
    });
}

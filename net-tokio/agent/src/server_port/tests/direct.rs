//! Plain KV requests, which have no task at the server.

use store::{
    replica::Ack,
    server::{Request, Response},
    state::Query,
};

use super::blocking::{next, query, requests_at, send};
use crate::{
    local_server::ReplyTo,
    rpc::message,
    server_port::direct::MAX_QUEUED_RESPONSES,
    tests::rig::{client, secs, simulate},
};

#[test]
fn a_client_confirms_no_leader_and_learns_of_a_dropped_request() {
    simulate(async |rig| {
        let (leader, _running) = rig.start_leader(None).await;
        let agent = rig.start(client(3));
        let mut requests = requests_at(&leader);
        let read = Request::Query {
            query: Query::Key("quiet".into()),
            is_stale: false,
            after: None,
            time: secs(600),
            ack: Some(Ack { id: 2, term: 1 }),
        };
        let caller = send(&agent, message::Request::Store(read.into()), 1).await;
        let (request, reply) = next(&mut requests).await;
        assert_eq!(request, query(None));
        assert!(matches!(reply, ReplyTo::Callback(_)));
        drop(reply);
        assert_eq!(caller.await.unwrap(), Response::Unknown.into());
    });
}

#[test]
fn waiting_requests_hold_up_no_other_response() {
    simulate(async |rig| {
        let (leader, _running) = rig.start_leader(None).await;
        let agent = rig.start(client(3));
        let mut requests = requests_at(&leader);
        let mut callers = Vec::new();
        let mut waiting = Vec::new();
        for _ in 0..2 * MAX_QUEUED_RESPONSES {
            callers.push(send(&agent, message::Request::Store(query(None).into()), 1).await);
            waiting.push(next(&mut requests).await.1);
        }
        // The newest request gets its response first, while all others still wait.
        for (caller, reply) in callers.into_iter().zip(waiting).rev() {
            reply.send(Response::Done);
            assert_eq!(caller.await.unwrap(), Response::Done.into());
        }
    });
}

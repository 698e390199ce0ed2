//! A server keeps no blocking query whose caller has gone.

use store::{
    server::{Request, Response},
    state::Query,
};
use tokio::{
    sync::{mpsc, oneshot},
    time::sleep,
};

use crate::{
    local_server::{RemoteRequest, ReplyTo},
    rpc::message::{self, Asked, Passed},
    server_port::blocking::MAX_BLOCKING_QUERIES,
    tests::rig::{Agent, client, id, secs, simulate, until},
};

pub(super) fn query(after: Option<u64>) -> Request {
    let query = Query::Key("quiet".into());
    Request::Query { query, is_stale: false, after, time: secs(600), ack: None }
}

/// Takes the place of the Raft server for the requests of other agents.
pub(super) fn requests_at(server: &Agent) -> mpsc::Receiver<RemoteRequest> {
    let (queue, requests) = mpsc::channel(2 * MAX_BLOCKING_QUERIES);
    server.local_server().set_remote_queue(queue);
    requests
}

pub(super) async fn send(
    from: &Agent,
    request: impl Into<message::Request>,
    to: u8,
) -> oneshot::Receiver<message::Response> {
    from.server_links().links.send(id(to), request.into()).await.unwrap()
}

/// Returns the next request for the key. Agents also send requests of their own.
pub(super) async fn next(requests: &mut mpsc::Receiver<RemoteRequest>) -> (Request, ReplyTo) {
    loop {
        let (_, call, reply) = requests.recv().await.unwrap();
        if matches!(call.request, Request::Query { query: Query::Key(_), .. }) {
            return (call.request, reply);
        }
    }
}

#[test]
fn a_query_ends_at_the_leader_when_its_caller_goes() {
    simulate(async |rig| {
        let (leader, _running) = rig.start_leader(None).await;
        let (_detour, _also_running) = rig.start_server(2);
        let agent = rig.start(client(3));
        let mut requests = requests_at(&leader);
        let direct = message::Request::Store(query(Some(9)).into());
        let forwarded = message::Request::Forward(id(1), query(Some(9)).into());
        for (request, to) in [(direct, 1), (forwarded, 2)] {
            let staying = send(&agent, request.clone(), to).await;
            let (_, for_staying) = next(&mut requests).await;
            let leaving = send(&agent, request, to).await;
            let (_, for_leaving) = next(&mut requests).await;
            drop(leaving);
            until(|| for_leaving.is_closed()).await;
            for_staying.send(Response::Done);
            assert_eq!(staying.await.unwrap(), Response::Done.into());
        }
    });
}

#[test]
fn above_the_limit_the_oldest_query_is_answered_early() {
    simulate(async |rig| {
        let (leader, _running) = rig.start_leader(None).await;
        let agent = rig.start(client(3));
        let mut requests = requests_at(&leader);
        let mut callers = Vec::new();
        let mut waiting = Vec::new();
        for _ in 0..=MAX_BLOCKING_QUERIES {
            callers.push(send(&agent, message::Request::Store(query(Some(9)).into()), 1).await);
            waiting.push(next(&mut requests).await.1);
        }
        let (again, reply) = next(&mut requests).await;
        assert_eq!(again, query(None));
        reply.send(Response::Done);
        assert_eq!(callers.remove(0).await.unwrap(), Response::Done.into());
        sleep(secs(2)).await;
        assert!(waiting[0].is_closed());
        assert!(waiting[10..].iter().all(|reply| !reply.is_closed()));
    });
}

#[test]
fn of_the_requests_for_other_datacenters_only_reads_are_cut_short() {
    let passed = |method: &str, target: &str| {
        let caller = store::access::Caller::Anybody;
        let asked = Asked::http_as(&caller, method.into(), target.into(), Default::default());
        message::Request::Pass(caller, Box::new(Passed { datacenter: "dc2".into(), asked }))
    };
    let target = "/v1/kv/a?index=7&wait=10m";
    let at_once = passed("GET", "/v1/kv/a?wait=1ms&index=7&wait=10m");
    assert_eq!(passed("GET", target).without_wait(), Some(at_once));
    assert_eq!(passed("PUT", target).without_wait(), None);
}

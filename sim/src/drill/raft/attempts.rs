//! Tests of retries of a request to the leader: what an agent sends, and when it gives up.

use std::{sync::Arc, time::Duration};

use store::{
    access::Caller,
    client::{
        ClusterStatus, Delivery, KnownLeader, LeaderRequest, REQUEST_TIMEOUT, ReadOptions,
        RetryError, Transmit, WriteIds,
    },
    manage::{
        Managed,
        ops::{Operation as _, RemoveHost},
    },
    server::{Attempt, Request, Response},
    state::{Answer, Outcome, Query, SessionId},
};

use super::cluster::{node, read, set};
use crate::{drill::Checked, keyed::Draws};

const NOW: Duration = Duration::ZERO;

fn leader() -> KnownLeader {
    KnownLeader { id: node(0), term: 5, knows_write_ids: true }
}

fn get(after: Option<u64>) -> Request {
    read(Query::Key("x".into()), false, after)
}

fn begin(ids: &Arc<WriteIds>, request: Request) -> LeaderRequest {
    LeaderRequest::new(ids, Caller::default(), request, REQUEST_TIMEOUT)
}

fn send(request: &mut LeaderRequest, leader: KnownLeader) -> Checked<Transmit> {
    request.next_attempt(NOW, Some(leader)).ok_or_else(|| "nothing is sent".into())
}

fn attempt(request: &mut LeaderRequest) -> Checked<Attempt> {
    send(request, leader())?.call.attempt.ok_or_else(|| "a write has no ID".into())
}

/// The outcome of an attempt that got `response`. `None` stands for a lost connection.
fn delivery(response: Option<Response>) -> Delivery {
    response.map_or(Delivery::Lost, Delivery::Answered)
}

/// Checks when the agent gives up on a request. The deadline is extended by 7 s after the first
/// broken connection, or after a blocking query has waited.
fn wait(ids: &Arc<WriteIds>) -> Checked {
    // When each attempt begins and ends, and when the agent gives up, in seconds.
    for (request, attempts, response, due) in [
        (get(None), &[(0, 3)][..], None, 10),
        (get(None), &[(0, 3), (3, 6)], None, 10),
        (get(None), &[(0, 15)], None, 15),
        (get(None), &[(5, 16)], None, 23),
        (get(None), &[(0, 9)], Some(Response::NotLeader), 9),
        (get(Some(1)), &[(0, 100)], Some(Response::NotLeader), 107),
        (set("x"), &[(0, 3), (3, 6)], None, 13),
        (set("x"), &[(0, 15), (15, 20)], None, 22),
    ] {
        let what = format!("{request:?} at {attempts:?}");
        let mut request = begin(ids, request);
        request.next_attempt(NOW, Some(leader()));
        request.on_delivery(NOW, Delivery::NotSent).map_err(|e| e.to_string())?;
        let mut now = NOW;
        for &(began, ended) in attempts {
            request.next_attempt(Duration::from_secs(began), Some(leader()));
            now = Duration::from_secs(ended);
            request.on_delivery(now, delivery(response.clone())).map_err(|e| e.to_string())?;
        }
        let mut result = request.check_retry(now, ClusterStatus::default());
        while result.is_ok() && now.as_secs() < 200 {
            now += Duration::from_secs(1);
            request.next_attempt(now, None);
            result = request.check_retry(now, ClusterStatus::default());
        }
        ensure_eq!(now.as_secs(), due, "the end of {what}");
        let blamed = Err(RetryError::NoLeader { unreachable: Some(node(0)) });
        ensure!(result != blamed, "a leader that was reached is blamed for {what}");
    }
    let time = |query| ReadOptions::default().request(query).1;
    ensure!(time(Query::Snapshot) > time(Query::Servers), "a snapshot gets no more time");
    Ok(())
}

/// Checks that only the first attempt to renew a session has a short timeout, after which the agent
/// uses a new connection.
fn renew(ids: &Arc<WriteIds>) -> Checked {
    let renewal = Request::Renew(SessionId::from_random([1; 16]));
    for (request, due) in [(renewal, [(2, true), (15, false)]), (get(None), [(15, false); 2])] {
        let mut request = begin(ids, request);
        for due in due {
            let sent = send(&mut request, leader())?;
            ensure_eq!((sent.timeout.as_secs(), sent.reconnects_if_lost), due, "{sent:?}");
            request
                .on_delivery(Duration::from_secs(2), Delivery::Lost)
                .map_err(|e| e.to_string())?;
        }
    }
    Ok(())
}

/// Checks when the agent stops retrying a write whose outcome is unknown: if the leader runs a
/// version that cannot deduplicate it, or if the same leader keeps answering `Unknown`.
fn doubt(ids: &Arc<WriteIds>) -> Checked {
    let manage =
        Request::Manage(Box::new(RemoveHost { node: "n".into(), keys: None }.encode([0; 32])));
    for knows_write_ids in [true, false] {
        for (request, is_named) in [(set("x"), true), (manage.clone(), knows_write_ids)] {
            let mut request = begin(ids, request);
            let first = KnownLeader { knows_write_ids, ..leader() };
            send(&mut request, first)?;
            let refused = request.on_delivery(NOW, delivery(Some(Response::NotLeader)));
            ensure_eq!(refused, Ok(None), "after a refusal");
            let doubts = send(&mut request, first)?.call.attempt.map(|attempt| attempt.doubts);
            ensure_eq!(doubts, Some(u32::from(!knows_write_ids)), "doubts after {first:?}");
            let is_repeated = request.on_delivery(NOW, Delivery::Lost).is_ok();
            ensure_eq!(is_repeated, is_named, "{request:?} is repeated");
        }
    }
    let unknown = Some(Response::Unknown);
    for (response, terms, ends) in
        [(unknown.clone(), 1, true), (unknown, 2, false), (None, 1, false)]
    {
        let mut request = begin(ids, set("x"));
        let mut has_ended = false;
        for n in 0..100 {
            send(&mut request, KnownLeader { term: n % terms, ..leader() })?;
            has_ended |= request.on_delivery(NOW, delivery(response.clone())).is_err();
        }
        ensure_eq!(has_ended, ends, "it gives up after {response:?} in {terms} terms");
    }
    Ok(())
}

/// Checks that each write carries the number of the agent's oldest unfinished write, and the latest
/// Raft index that the agent has seen.
fn number(ids: &Arc<WriteIds>) -> Checked {
    let mut open = Vec::from_iter((0..3).map(|_| begin(ids, set("x"))));
    while !open.is_empty() {
        let oldest = attempt(&mut open[0])?.name;
        let new = attempt(&mut begin(ids, set("x")))?.name;
        ensure!(new.open == oldest.number && new.number > new.open, "{new:?} after {oldest:?}");
        open.remove(0);
    }
    let managed = Managed::failed("");
    let names = |index| Response::Answer(index, Answer::Expiry(None));
    for (response, due) in [
        (Response::Written(10, Outcome::Done), 10),
        (names(20), 20),
        (names(15), 20),
        (Response::Filtered(Box::new(names(30))), 30),
        (Response::Answer(99, Answer::Access { is_whole: true, records: Vec::new() }), 30),
        (Response::Managed(0, managed.clone()), 30),
        // The agent must accept a lower Raft index, because recovery from a lost quorum can shorten
        // the log.
        (Response::Managed(25, managed), 25),
    ] {
        let result = begin(ids, get(None)).on_delivery(NOW, delivery(Some(response)));
        ensure_eq!(attempt(&mut begin(ids, set("x")))?.known, due, "the index after {result:?}");
    }
    Ok(())
}

/// Runs all checks of how earlier attempts determine the contents and timeout of a retry.
pub(super) fn retry(draws: &mut Draws) -> Checked {
    let ids = Arc::new(WriteIds::new(draws.bits()));
    [wait, renew, doubt, number].into_iter().try_for_each(|check| check(&ids))
}

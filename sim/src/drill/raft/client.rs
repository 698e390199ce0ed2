//! When an agent repeats a request, and when it gives up.

use std::{sync::Arc, time::Duration};

use store::{
    client::{
        ClusterStatus, Delivery, KnownLeader, LeaderRequest, REQUEST_TIMEOUT, RetryError, WriteIds,
    },
    server::{Request, Response},
    state::{Command, Query},
};

use super::cluster::{Cluster, node, read, set};
use crate::drill::{Checked, choose};

/// What goes wrong on the way to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    /// No connection works.
    Blocked,
    /// No connection works for the first 10 s, while the agent, a server, loads its Raft data.
    Loading,
    NoQuorum,
    /// The first connection breaks after 8 s, so the answer is lost.
    Broken,
    /// The first connection breaks, and the next leader's version cannot deduplicate retried
    /// writes.
    OldLeader,
    /// The first connection breaks, and no new leader is elected.
    LastLeader,
    /// The leader does not know what has become of the request.
    Forgetful,
}

/// Sends a request as an agent does. Returns its result, and its time in whole seconds.
fn drive(
    c: &mut Cluster,
    request: Request,
    trouble: Trouble,
) -> Checked<(Result<(), RetryError>, u64)> {
    let ids = Arc::new(WriteIds::new(c.draws.bits()));
    let call = c.call(request);
    // Complete another write first, so that the agent knows the current Raft index.
    let mut first = LeaderRequest::new(&ids, call.caller.clone(), set("x"), REQUEST_TIMEOUT);
    let answer = Delivery::Answered(c.ask(c.call(set("x")))?);
    first.on_delivery(Duration::ZERO, answer).map_err(|e| e.to_string())?;
    let mut request = LeaderRequest::new(&ids, call.caller, call.request, REQUEST_TIMEOUT);
    let id = node(c.leader()?);
    let term = c.term()?;
    let mut elapsed = Duration::ZERO;
    let breaks = matches!(trouble, Trouble::Broken | Trouble::OldLeader | Trouble::LastLeader);
    while elapsed.as_secs() < 60 {
        let is_first = elapsed.is_zero();
        let knows_write_ids = is_first || trouble != Trouble::OldLeader;
        let has_leader = is_first || trouble != Trouble::LastLeader;
        let leader =
            if has_leader { Some(KnownLeader { id, term, knows_write_ids }) } else { None };
        let is_loading = trouble == Trouble::Loading && elapsed.as_secs() < 10;
        let is_blocked = is_loading || matches!(trouble, Trouble::Blocked | Trouble::NoQuorum);
        let delivery = match request.next_attempt(elapsed, leader) {
            None => Delivery::NotSent,
            Some(_) if is_blocked => Delivery::NotSent,
            Some(_) if trouble == Trouble::Forgetful => Delivery::Answered(Response::Unknown),
            Some(sent) if breaks && is_first => {
                c.ask(sent.call)?;
                elapsed += sent.timeout.min(Duration::from_secs(8));
                Delivery::Lost
            }
            Some(sent) => Delivery::Answered(c.ask(sent.call)?),
        };
        let status = ClusterStatus { cannot_elect: trouble == Trouble::NoQuorum, is_loading };
        let result = request.on_delivery(elapsed, delivery).transpose();
        if let Some(result) = result.or_else(|| request.check_retry(elapsed, status).err().map(Err))
        {
            return Ok((result.map(drop), elapsed.as_secs()));
        }
        elapsed += Duration::from_millis(25);
    }
    Err("the agent never gives up".into())
}

/// Checks that a request waits 7 s for a leader, and that its outcome is reported as unknown only
/// for a write that may have been applied.
pub(super) fn retry(c: &mut Cluster) -> Checked {
    let get = c.route("GET /v1/operator/autopilot/configuration", &serde_json::Value::Null);
    let end = Request::Write(Command::End { sessions: Vec::new(), delays: Vec::new() });
    let requests = [
        (read(Query::Key("x".into()), false, None), false, true),
        (read(Query::Key("x".into()), false, Some(1)), false, true),
        (Request::Manage(Box::new(get)), false, true),
        (end, true, true),
        (set("retried"), true, false),
    ];
    let (request, is_write, is_idempotent) = choose(&mut c.draws, &requests);
    let unreachable = Err(RetryError::NoLeader { unreachable: Some(node(c.leader()?)) });
    let lost = Err(if is_write {
        RetryError::InDoubt
    } else {
        RetryError::NoLeader { unreachable: None }
    });
    for (trouble, due) in [
        (Trouble::Blocked, (unreachable, 7)),
        (Trouble::Loading, (Ok(()), 10)),
        (Trouble::NoQuorum, (unreachable, 0)),
        (Trouble::Broken, (Ok(()), 8)),
        (Trouble::OldLeader, if is_idempotent { (Ok(()), 8) } else { (lost, 15) }),
        (Trouble::LastLeader, (lost, 15)),
        (Trouble::Forgetful, (lost, if is_write { 1 } else { 7 })),
    ] {
        ensure_eq!(drive(c, request.clone(), trouble)?, due, "{request:?} with {trouble:?}");
    }
    Ok(())
}

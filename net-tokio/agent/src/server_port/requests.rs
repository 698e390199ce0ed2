//! Answers the requests that arrive on the server port, and decides who may send each kind.

use std::{net::SocketAddr, time::Duration};

use quorate_certificates::issuer::Application;
use quorate_core::NodeId;
use quorate_host::thread::spawn_blocking;
use store::{
    access::{AclState, Sender},
    client::{Delivery, REQUEST_TIMEOUT},
    server::{self, Call},
    state::{Answer, State},
    versions::SENDERS,
};
use tokio::time::timeout;

use super::{ServerPort, passed};
use crate::{
    management::Management,
    rpc::{
        keys::FormerReach,
        link,
        message::{Request, Response},
    },
    server_links::of_store,
};

/// Upper bound on the wait for a forwarded request, longer than any blocking query.
const MAX_WAIT: Duration = Duration::from_secs(3600);

/// Answers a request. `is_near`: the agent that sends it is in this datacenter. Each arm decides
/// whether `sender` may ask, or passes `sender` to the code that does.
pub(super) async fn respond(
    port: &ServerPort,
    from: SocketAddr,
    sender: Sender,
    request: Request,
    is_near: bool,
) -> Response {
    match request {
        Request::Store(call) => {
            let call = without_false_ack(&sender, call);
            answer_call(port, sender, call).await
        }
        Request::Forward(leader, call) => Box::pin(forward(port, leader, sender, call)).await,
        Request::Relayed(original, call) if sender.is_server() => {
            answer_call(port, original, call).await
        }
        Request::Relayed(..) => server::Response::NotLeader.into(),
        Request::Pass(..) | Request::Visit(..) => {
            passed::answer(port, &sender, request, is_near).await
        }
        Request::History(question) => {
            port.history_sync.answer(&port.history_sync.vet(&sender, question))
        }
        Request::ForwardHistory(leader, question) => {
            let question = port.history_sync.vet(&sender, question);
            Box::pin(port.history_sync.forward(leader, question)).await
        }
        Request::Sign(mut application) => {
            let Some(issuer) = port.keys().issuer() else {
                return server::Response::NotLeader.into();
            };
            if store::limits::check_certificate_names(&application.names).is_err() {
                return server::Response::NotLeader.into();
            }
            // The gossip key is no secret during an adoption, so it gets nobody a certificate. In a
            // rekeying, the same goes for the former host tokens.
            let is_adopting = port.keys().former_reach() != FormerReach::Nobody;
            let lacks_token = |acls: &AclState| {
                let needs_token = is_adopting || acls.was_open().is_some() || acls.was_rekeyed();
                needs_token && !acls.has_secret_host_token(&sender)
            };
            if port.access.with_book(lacks_token) {
                return server::Response::Busy.into();
            }
            port.agent_cas.drop_foreign_names(issuer, &sender, from.ip(), &mut application);
            port.agent_cas.answer_application(issuer, from.ip(), &application).await
        }
    }
}

/// Only a server can confirm that it still follows the leader.
pub(super) fn without_false_ack(sender: &Sender, mut call: Call) -> Call {
    if !sender.is_server()
        && let server::Request::Query { ack, .. } = &mut call.request
    {
        *ack = None;
    }
    call
}

/// Renews the certificate of an agent that has not joined an adoption yet, with the former CA.
pub(super) async fn sign_as_before(
    port: &ServerPort,
    from: SocketAddr,
    application: Application,
) -> Response {
    if store::limits::check_certificate_names(&application.names).is_err() {
        return server::Response::NotLeader.into();
    }
    port.agent_cas.answer_as_before(from.ip(), &application).await
}

/// Answers a request for the store. The store checks the permissions, except for those that depend
/// on the catalog or on a signature.
async fn answer_call(port: &ServerPort, sender: Sender, mut call: Call) -> Response {
    if !sender.is_server() && call.request.needs_vetting() {
        // Vetting parses the request before the store has checked its size.
        if let Some(why) = call.request.excess() {
            return server::Response::Denied(why).into();
        }
        let Some(answers) = port.answers.upgrade() else {
            return server::Response::NotLeader.into();
        };
        if let Err(response) = answers.vet(&sender, &mut call).await {
            // Another server may have refused only because its data are outdated.
            let leads = port
                .servers
                .known_leader()
                .is_some_and(|leader| leader.id == port.node.view().local_id);
            return Response::Store(if leads { response } else { server::Response::NotLeader });
        }
    }
    match call.request {
        server::Request::Query { is_stale: true, .. } => {
            Box::pin(answer_stale(port, sender, call)).await
        }
        _ => ask_store(&port.management, sender, call).await.into(),
    }
}

/// Answers the stale read of another agent.
async fn answer_stale(port: &ServerPort, sender: Sender, call: Call) -> Response {
    let freshness = &port.local.freshness;
    let ask = |call| ask_store(&port.management, sender.clone(), call);
    let response = freshness.unless_left_behind(call, ask).await;
    Response::Aged(response, freshness.age())
}

/// Forwards another agent's request to the leader, which checks it as if it had come directly.
async fn forward(port: &ServerPort, leader: NodeId, sender: Sender, mut call: Call) -> Response {
    // Refuse if this server is the leader itself: the request would be handed in as a local
    // one, and skip the restrictions on what other agents may ask.
    if leader == port.servers.view.load().local_id {
        return Response::NoPath(false);
    }
    let time = match call.request {
        server::Request::Query { time, .. } => time,
        _ => REQUEST_TIMEOUT,
    };
    if let server::Request::Query { ack, .. } = &mut call.request {
        *ack = port.local.ack();
    }
    let request = if port.servers.links.knows(leader, SENDERS) {
        Request::Relayed(sender, call)
    } else if port.host.confines(&sender) {
        // The leader would take the request for one of this server.
        return Response::NoPath(false);
    } else {
        Request::Store(call)
    };
    match of_store(port.servers.attempt_there(leader, request, time.min(MAX_WAIT), true).await) {
        Delivery::Answered(response) => response.into(),
        Delivery::NotSent => Response::NoPath(false),
        Delivery::Lost => Response::NoPath(true),
    }
}

/// Passes another agent's request to the local Raft server, and waits for the response.
pub(super) async fn ask_store(
    management: &Management,
    sender: Sender,
    call: Call,
) -> server::Response {
    let time = match &call.request {
        request if request.stays_here() => return server::Response::NotLeader,
        server::Request::Query { time, .. } => *time,
        _ => REQUEST_TIMEOUT,
    };
    match timeout(time, management.ask_self_for(Some(sender), call)).await {
        Ok(Some(server::Response::Answer(index, Answer::Copy(state)))) => {
            encoded(index, *state).await
        }
        Ok(response) => response.unwrap_or(server::Response::NotLeader),
        // The client uses the same timeout, so it no longer waits for this response.
        Err(_) => server::Response::Unknown,
    }
}

/// Encodes a whole snapshot in one response, for agents of version 0.3.0, which lack streams.
async fn encoded(index: u64, state: State) -> server::Response {
    let encode = move || {
        let mut all = Vec::new();
        state.to_parts(link::FRAME_BYTES, |part, _| {
            all.extend_from_slice(&part);
            all.len() < link::MAX_BYTES - link::FRAME_BYTES
        });
        all
    };
    match spawn_blocking(encode).await {
        Ok(all) if all.len() < link::MAX_BYTES - link::FRAME_BYTES => {
            server::Response::Answer(index, Answer::Snapshot(all.into()))
        }
        _ => server::Response::Denied(
            "the snapshot has more than 1 GiB: upgrade the agent that you ask, or ask the server \
             that leads"
                .into(),
        ),
    }
}

//! Answers the whole HTTP and DNS requests that other agents pass to this server.

use std::{fmt, sync::Weak, time::Duration};

use quorate_base::task::BoxFuture;
use quorate_core::Knowledge;
use store::{
    access::{Caller, NOBODY, Sender},
    manage::{Manage, Managed, ops::CompareLinkedAcls},
    server,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, copy, duplex, sink},
    time::{Instant, sleep},
};

use super::ServerPort;
use crate::{
    federation::{refused, replication::is_from_replica},
    leader::LeaderClient,
    rpc::{
        link::{Reader, Writer},
        message::{Asked, Replied, Request, Response, Visitor},
        stream::{PART_BYTES, pump},
    },
};

/// The longest time for which a request from another datacenter waits for this server's catalog.
const START_WAIT: Duration = Duration::from_secs(2);
const START_POLL_INTERVAL: Duration = Duration::from_millis(10);

type Answer<'a> = BoxFuture<'a, Replied>;

/// Answers HTTP and DNS requests that other agents forward.
pub trait Answers: fmt::Debug + Send + Sync {
    /// Answers a forwarded request with the permissions of `caller`.
    fn answer<'a>(&'a self, caller: &'a Caller, asked: Asked) -> Answer<'a>;

    /// Whether an agent of this datacenter may have `answer` called for this request.
    fn is_for_clients(&self, _asked: &Asked) -> bool {
        false
    }

    /// Serves HTTP requests for snapshots on `stream`. `is_near` says whether the forwarding agent
    /// is in this datacenter.
    fn serve(&self, stream: DuplexStream, is_near: bool) -> BoxFuture<'_, ()>;

    /// Checks a client's request whose permissions the store cannot check, and removes the parts
    /// that the client may not send. An error is the answer to the client.
    fn vet<'a>(
        &'a self,
        _sender: &'a Sender,
        _call: &'a mut server::Call,
    ) -> BoxFuture<'a, Result<(), server::Response>> {
        Box::pin(async { Err(server::Response::NotLeader) })
    }
}

/// Answers a request that another agent has forwarded. Only an agent in this datacenter
/// (`is_near`) may have its request forwarded again, to another datacenter.
///
/// A handler checks the caller's token, but the store takes the handler's requests for this
/// server's own. They escape the limits for clients, and the journal names this server. So
/// within a datacenter, an agent may forward only what it cannot ask of the store itself.
pub(super) async fn answer(
    port: &ServerPort,
    sender: &Sender,
    request: Request,
    is_near: bool,
) -> Response {
    let Some(passed) = request.passed() else { return forbidden() };
    let is_client = is_near && !sender.is_server();
    if passed.asked.is_too_large() || is_client && is_from_replica(&passed.asked) {
        return forbidden();
    }
    let own = port.servers.view.load().label.clone();
    if !passed.datacenter.eq_ignore_ascii_case(own.as_str()) {
        if !is_near {
            return refused();
        }
        let Some(all) = port.federation.datacenters() else { return refused() };
        return all.ask(port.access.depart(request).await).await;
    }
    if !is_near && passed.asked != Asked::Ping {
        until_started(port).await;
    }
    let mut guest = None;
    let (caller, passed) = match request {
        Request::Pass(caller, passed) => (caller, passed),
        Request::Visit(Visitor::Host(rules), mut passed) if !is_near => {
            guest = port.access.welcome(&rules, &mut passed);
            (Caller::new(NOBODY), passed)
        }
        Request::Visit(_, passed) => (Caller::new(NOBODY), passed),
        _ => return forbidden(),
    };
    let caller = guest.as_ref().map_or(&caller, |guest| &guest.caller);
    match (passed.asked, port.answers.upgrade()) {
        (Asked::Ping, _) => Response::Passed(Replied::Pong),
        (asked, Some(answers)) if is_near && !answers.is_for_clients(&asked) => forbidden(),
        (asked, Some(answers)) => {
            Response::Passed(match answer_replica(&port.leader, &asked).await {
                Some(reply) => reply,
                None => answers.answer(caller, asked).await,
            })
        }
        // The HTTP and DNS handler (`answers`) is missing while this agent starts or stops.
        (_, None) => refused(),
    }
}

/// A restarted server is back in the WAN pool before it has its catalog, and would answer lookups
/// with errors meanwhile. Its own clients wait for the same moment.
async fn until_started(port: &ServerPort) {
    let end = Instant::now() + START_WAIT;
    while port.servers.view.load().knowledge() == Knowledge::Starting && Instant::now() < end {
        sleep(START_POLL_INTERVAL).await;
    }
}

/// Answers a secondary datacenter that replicates only the tokens in use there. Returns `None`
/// to leave the request to the HTTP API, if it is of another kind or the leader is too old.
async fn answer_replica(leader: &LeaderClient, asked: &Asked) -> Option<Replied> {
    let Asked::Http { body, .. } = asked else { return None };
    if !is_from_replica(asked) {
        return None;
    }
    let request = Manage { body: body.to_vec(), ..CompareLinkedAcls::ROUTE.request([0; 32]) };
    let Managed { status, body } = match leader.manage(&Caller::Anybody, request).await {
        Ok((_, answer)) => answer,
        Err(e) => Managed::failed(e.to_string()),
    };
    if status == 501 {
        return None;
    }
    Some(Replied::Http { status, headers: Vec::new(), body: body.into() })
}

/// Serves the HTTP requests for snapshots that another agent tunnels through this RPC connection.
/// `is_near` says whether that agent is in this datacenter.
pub(super) async fn answer_stream(
    answers: &Weak<dyn Answers>,
    rd: Reader,
    wr: Writer,
    is_near: bool,
) {
    let Some(answers) = answers.upgrade() else { return };
    let (own, other) = duplex(PART_BYTES);
    tokio::join!(pump(rd, wr, other), answers.serve(own, is_near));
}

/// Answers the HTTP request on a stream with status 403.
pub(super) async fn refuse_stream(rd: Reader, wr: Writer, why: &str) {
    let (mut own, other) = duplex(PART_BYTES);
    let head = "HTTP/1.1 403 Forbidden\r\nConnection: close\r\nContent-Length";
    let response = format!("{head}: {}\r\n\r\n{why}", why.len());
    let refuse = async move {
        // A client takes a response that precedes its request for a broken connection.
        own.read_u8().await?;
        own.write_all(response.as_bytes()).await?;
        own.shutdown().await?;
        copy(&mut own, &mut sink()).await
    };
    let _ = tokio::join!(pump(rd, wr, other), refuse);
}

/// The response to a request that no agent of this version would forward.
fn forbidden() -> Response {
    let why = "Permission denied: servers take no request of this kind or size from another agent";
    Response::Store(server::Response::Denied(why.into()))
}

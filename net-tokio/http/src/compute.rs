//! Runs a handler whose work can grow with the cluster, without stalling the event loop.
//!
//! The handler depends only on the request and a snapshot of the catalog (a view), so it can be
//! repeated. Each attempt has a larger [`Budget`] than the one before:
//!
//! 1. On the event loop. Most requests end here.
//! 2. On a thread, for a body that is sent as a whole.
//! 3. On a thread that may wait for the client. It runs the handler for the headers, and again with
//!    the same view for the body, which it streams.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use hyper::{HeaderMap, StatusCode, body::Bytes};
use quorate_agent::handle::AgentHandle;
use quorate_base::task::{self, BoxFuture};
use quorate_catalog::view::View;
use quorate_host::thread;
use store::access::{Access, Caller, Kind};
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};

use crate::{
    blocking::FALLBACK_PARAMETER,
    budget::{Budget, Client},
    call::Call,
    error::ApiError,
    gzip,
    io::LargeResponse,
    permit::Permit,
    query::Query,
    readers::{Lane, Working},
    reply::{Content, Reply},
    state::ServerState,
    timed_filter::TimedFilter,
};

/// Parts of a streamed body that a thread may queue before it has to wait for the event loop.
const MAX_QUEUED_PARTS: usize = 2;
/// The pieces in which a streamed body is passed on, so that even a slow client's progress shows.
const PIECE_BYTES: usize = 128 << 10;
/// How long a request waits for a thread while all are busy streaming other large responses.
pub(crate) const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);
const TOO_MANY: &str =
    "too many large responses are being sent; try again later, or ask for a part of the catalog";
/// A stream is cut off if its client reads nothing for this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest time for streaming a response from the catalog. It is limited because the response holds
/// a snapshot of the whole catalog, which keeps replaced records in memory.
const STREAM_TIMEOUT: Duration = Duration::from_secs(600);

type Outcome = Result<Reply, ApiError>;

/// A handler that can be run repeatedly. It gets a snapshot of the catalog, and no request body.
pub(crate) type Work = Arc<dyn Fn(&AgentHandle, &Arc<View>, &Call<'_>) -> Outcome + Send + Sync>;

/// What a response is made from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Catalog,
    /// Data that the handler owns, such as KV entries.
    Handler,
}

/// Runs `work` on the event loop, and repeats it on a thread if it exceeds its budget.
pub(crate) fn compute<'a>(
    server: &'a ServerState,
    call: &'a Call<'a>,
    work: Work,
) -> BoxFuture<'a, Outcome> {
    run(server, call, work, Source::Catalog)
}

/// Like [`compute`], for a response that needs no catalog. Its client may take any time, as long as
/// it keeps reading.
pub(crate) fn render<'a>(
    server: &'a ServerState,
    call: &'a Call<'a>,
    reply: impl Fn(&Call<'_>) -> Reply + Send + Sync + 'static,
) -> BoxFuture<'a, Outcome> {
    run(server, call, Arc::new(move |_, _, call| Ok(reply(call))), Source::Handler)
}

fn run<'a>(
    server: &'a ServerState,
    call: &'a Call<'a>,
    work: Work,
    source: Source,
) -> BoxFuture<'a, Outcome> {
    Box::pin(async move {
        let budget = &Budget::on_event_loop();
        let outcome = attempt(&work, server, &server.view(), &Call { budget, body: &[], ..*call });
        if budget.has_sufficed() {
            return outcome;
        }
        drop(outcome);
        let job = Arc::new(Job::new(server, call, work));
        let short = if call.param.is_empty() { Lane::Catalog } else { Lane::Item };
        for lane in [short, Lane::Stream] {
            let for_stream = async {
                let turn = server.readers.turn(lane).await?;
                Ok::<_, ApiError>((turn, Some(server.readers.working().await?)))
            };
            let turn = match lane {
                Lane::Stream => timeout(QUEUE_TIMEOUT, for_stream).await,
                _ => Ok(server.readers.turn(lane).await.map(|turn| (turn, None))),
            };
            let Ok(turn) = turn else { return Ok(too_many()) };
            let (turn, working) = turn?;
            let _in_progress = LargeResponse::begin();
            let (parts, body) = thread::channel(MAX_QUEUED_PARTS);
            let (done, head) = oneshot::channel();
            let job = Arc::clone(&job);
            let view = match source {
                Source::Catalog => server.view(),
                Source::Handler => {
                    Arc::new(View::new(0, server.info.id, server.info.label.clone(), Vec::new()))
                }
            };
            let client = Client { parts, memory: server.readers.memory.clone() };
            turn.start(Box::new(move || job.run(lane, &view, client, done)))?;
            match (head.await.map_err(ApiError::internal)?, working) {
                (Head::Whole(outcome), _) => return outcome,
                (Head::OfStream(reply), Some(working)) => {
                    return Ok(reply.with_parts(relay(body, working, source)));
                }
                (Head::OfStream(_) | Head::Unfinished, _) => {}
            }
        }
        Err(ApiError::Stopped)
    })
}

/// The reply to a request that has waited [`QUEUE_TIMEOUT`] for its turn.
pub(crate) fn too_many() -> Reply {
    Reply { status: StatusCode::TOO_MANY_REQUESTS, ..Reply::text(Content::Text, TOO_MANY) }
}

fn attempt(work: &Work, handle: &AgentHandle, view: &Arc<View>, call: &Call<'_>) -> Outcome {
    let filter = call.filter.map(|filter| filter.renewed(call.budget.is_on_event_loop()));
    let has_hidden = &AtomicBool::new(false);
    let outcome = work(handle, view, &Call { filter: filter.as_ref(), has_hidden, ..*call });
    if let Some(Err(too_slow)) = filter.as_ref().map(TimedFilter::check) {
        if call.budget.is_on_event_loop() {
            call.budget.give_up();
        }
        return Err(too_slow);
    }
    outcome.map(|r| Reply { is_filtered: r.is_filtered || has_hidden.load(Relaxed), ..r })
}

/// What a worker thread reports after it has run the handler once.
enum Head {
    Whole(Outcome),
    /// The reply has only the status and headers, and the body is streamed afterwards.
    OfStream(Reply),
    Unfinished,
}

/// A handler with a copy of its request, for another thread.
struct Job {
    work: Work,
    handle: AgentHandle,
    path: String,
    param: String,
    query: Query,
    accepted: String,
    headers: HeaderMap,
    caller: Caller,
    permit: Permit,
    filter: Option<TimedFilter>,
}

impl Job {
    fn new(handle: &AgentHandle, call: &Call<'_>, work: Work) -> Self {
        Self {
            work,
            handle: handle.clone(),
            path: call.path.to_owned(),
            param: call.param.to_owned(),
            query: call.query.clone(),
            accepted: call.accepted.to_owned(),
            headers: call.headers.clone(),
            caller: call.caller.clone(),
            permit: call.permit.clone(),
            filter: call.filter.map(|filter| filter.renewed(false)),
        }
    }

    fn attempt(&self, view: &Arc<View>, budget: &Budget) -> Outcome {
        let call = Call {
            path: &self.path,
            param: &self.param,
            query: &self.query,
            body: &[],
            raw_body: &Default::default(),
            upload: None,
            accepted: &self.accepted,
            headers: &self.headers,
            caller: &self.caller,
            permit: &self.permit,
            past: self.handle.history(),
            filter: self.filter.as_ref(),
            central_config: None,
            has_hidden: &AtomicBool::new(false),
            budget,
        };
        attempt(&self.work, &self.handle, view, &call)
    }

    /// Whether the handler must visit its whole list before the response can begin. That is so if
    /// the response depends on the total count, on finding a healthy instance, or on whether ACLs
    /// hide an element.
    fn needs_all_elements(&self, view: &View) -> bool {
        let hides = || {
            let who = self.permit.unobserved();
            let hides = |kind, name: &str| !who.may(kind, name, Access::Read);
            view.services.listings().any(|service| hides(Kind::Service, service.name()))
                || view.nodes_by_id().any(|m| hides(Kind::Node, m.record.name.as_str()))
        };
        self.query.has("after") || self.query.has(FALLBACK_PARAMETER) || hides()
    }

    /// Runs the handler on a worker thread and sends the result to `done`. If the body was too
    /// large to buffer and the client still waits, runs the handler again to stream the body.
    fn run(&self, lane: Lane, view: &Arc<View>, client: Client, done: oneshot::Sender<Head>) {
        let budget = match lane {
            Lane::Stream => Budget::long(client.clone(), self.needs_all_elements(view)),
            _ => Budget::short(client.clone()),
        };
        let head = match self.attempt(view, &budget) {
            outcome if budget.has_sufficed() => Head::Whole(outcome),
            _ if lane != Lane::Stream => Head::Unfinished,
            Ok(reply) if reply.status.is_success() => Head::OfStream(reply),
            failure => Head::Whole(failure),
        };
        let has_body = matches!(head, Head::OfStream(_));
        if done.send(head).is_ok() && has_body {
            let budget = Budget::streamed(client, gzip::is_wanted(&self.headers));
            budget.end_stream(&self.attempt(view, &budget).unwrap_or_else(Reply::from));
        }
    }
}

/// Passes the parts of a streamed body on to the client. If the client leaves or reads too slowly,
/// the channel `parts` closes, which stops the thread that produces them.
fn relay(parts: mpsc::Receiver<Bytes>, working: Working, source: Source) -> mpsc::Receiver<Bytes> {
    let (client, body) = mpsc::channel(1);
    task::spawn(async move {
        tokio::select! {
            biased;
            () = client.closed() => {}
            () = sleep(STREAM_TIMEOUT), if source == Source::Catalog => {}
            _ = pass_on(parts, &client, working) => {}
        }
    });
    body
}

/// While the client is behind, the thread that produces `parts` blocks on its full channel. It does
/// not count as working then, so slow clients do not keep others waiting.
async fn pass_on(
    mut parts: mpsc::Receiver<Bytes>,
    client: &mpsc::Sender<Bytes>,
    mut working: Working,
) -> Option<()> {
    loop {
        let mut part = parts.recv().await?;
        let send = async {
            while part.len() > PIECE_BYTES {
                client.send_timeout(part.split_to(PIECE_BYTES), STALL_TIMEOUT).await?;
            }
            client.send_timeout(part, STALL_TIMEOUT).await
        };
        working = working.pause(send).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::readers::Readers;

    #[tokio::test(start_paused = true)]
    async fn only_a_response_from_the_catalog_is_cut_while_its_client_reads() {
        for (source, is_whole) in [(Source::Catalog, false), (Source::Handler, true)] {
            let (sender, parts) = mpsc::channel(100);
            (0..100).for_each(|_| sender.try_send(Bytes::from_static(b"x")).unwrap());
            drop(sender);
            let mut body = relay(parts, Readers::new().working().await.unwrap(), source);
            let mut count = 0;
            while body.recv().await.is_some() {
                count += 1;
                sleep(STALL_TIMEOUT / 2).await;
            }
            assert_eq!(count == 100, is_whole);
        }
    }
}

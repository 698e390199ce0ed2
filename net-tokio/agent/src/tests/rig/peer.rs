//! A fake remote server (`Peer`) whose RPC responses a test scripts.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use quorate_base::task::Task;
use quorate_catalog::view::ALL_DATACENTERS;
use quorate_core::{Label, NodeId};
use quorate_host::{
    net::{TcpListener, TcpStream},
    sync::Lock as _,
};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{ms, port};
use crate::rpc::{
    link::{self, Connection, PoolCredentials, Purpose},
    message::{Received, Request, Response, decode_message, encode_response},
};

/// What a peer does with a request.
pub(crate) enum Reaction {
    /// Sends the response after this delay.
    After(Duration, Response),
    Silence,
    /// Closes the connection.
    Close,
}

impl Reaction {
    pub(crate) fn now(response: impl Into<Response>) -> Self {
        Self::After(Duration::ZERO, response.into())
    }
}

/// The connections and requests that a fake server has received.
#[derive(Default)]
pub(crate) struct Seen {
    /// The node ID in the handshake of each connection.
    pub(crate) connections: Vec<Option<NodeId>>,
    /// Number of connections that have ended.
    pub(crate) closed: usize,
    pub(crate) requests: Vec<(Instant, Request)>,
}

type Script = Box<dyn FnMut(usize, &Request) -> Reaction + Send>;

pub(crate) struct Peer {
    seen: Arc<Mutex<Seen>>,
    _task: Task,
}

impl Peer {
    /// Starts a fake server `n`. `script` chooses the reaction to each request, and also gets the
    /// zero-based index of the connection on which the request arrived.
    pub(crate) fn start(
        n: u8,
        script: impl FnMut(usize, &Request) -> Reaction + Send + 'static,
    ) -> Self {
        Self::listen(n, &["dc1", ALL_DATACENTERS], Box::new(script))
    }

    /// A peer that never answers.
    pub(crate) fn silent(n: u8) -> Self {
        Self::start(n, |_, _| Reaction::Silence)
    }

    /// A peer that belongs to a single pool, and gives `answer` to every request after 5 ms.
    pub(crate) fn in_pool(n: u8, pool: &str, answer: Response) -> Self {
        Self::listen(n, &[pool], Box::new(move |_, _| Reaction::After(ms(5), answer.clone())))
    }

    fn listen(n: u8, pools: &[&str], script: Script) -> Self {
        let labels = Vec::from_iter(pools.iter().map(|pool| Label::new(*pool).unwrap()));
        let listener = TcpListener::bind(port(n)).unwrap();
        let seen = Arc::default();
        let shared = Arc::clone(&seen);
        let script = Arc::new(Mutex::new(script));
        let accept = async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let seen = Arc::clone(&shared);
                let script = Arc::clone(&script);
                connections.spawn(serve(stream, labels.clone(), seen, script));
            }
        };
        Self { seen, _task: Task::start(accept) }
    }

    pub(crate) fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.locked()
    }

    pub(crate) fn requests(&self) -> Vec<Request> {
        self.seen().requests.iter().map(|(_, request)| request.clone()).collect()
    }
}

async fn serve(
    stream: TcpStream,
    labels: Vec<Label>,
    seen: Arc<Mutex<Seen>>,
    script: Arc<Mutex<Script>>,
) {
    let pools = Vec::from_iter(labels.iter().map(|label| PoolCredentials { label, keys: None }));
    let mut connection = 0;
    let admit = |_, named| {
        let all = &mut seen.locked().connections;
        connection = all.len();
        all.push(named);
        async { Ok(()) }
    };
    let opened = link::answer(Connection::Plain(stream), &pools, Purpose::Everything, admit).await;
    let Ok((mut rd, mut wr, ..)) = opened else { return };
    let (answers, mut queue) = mpsc::channel(16);
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { wr.send_all(queue.recv().await, &mut queue, |a| a).await.is_ok() });
    while let Ok(bytes) = rd.receive().await {
        let Received::Request(number, request) = decode_message(&bytes) else { continue };
        let reaction = script.locked()(connection, &request);
        seen.locked().requests.push((Instant::now(), request));
        match reaction {
            Reaction::After(time, response) => {
                let answers = answers.clone();
                tasks.spawn(async move {
                    sleep(time).await;
                    answers.send(encode_response(number, &response)).await.is_ok()
                });
            }
            Reaction::Silence => {}
            Reaction::Close => break,
        }
    }
    seen.locked().closed += 1;
}

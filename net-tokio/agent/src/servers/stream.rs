//! Streams between agents, for snapshots: these are too large for a message. Over a stream, a
//! server answers HTTP requests, and nothing of them is kept in memory on the way.

use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use quorate_base::task;
use quorate_catalog::lead::obstacle;
use quorate_core::NodeId;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split},
    time::{Instant, sleep, timeout},
};

use super::{Answers, LEADER_POLL_INTERVAL, LEADER_TIMEOUT, Store, StoreError, other_servers};
use crate::rpc::{
    link::{Purpose, Reader, Writer},
    remote::{Links, Route},
};

/// Members know streams from this protocol version on.
const STREAMS_SINCE: u8 = 4;
/// Size of a part, and of what waits to be sent.
const PART_BYTES: usize = 64 << 10;
/// Time for the other side to read the last answer. If its own data were still unread when the
/// connection is closed, it would get an error instead.
const LINGER: Duration = Duration::from_secs(2);
/// Time for a connection to another datacenter.
const WAN_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends a stream in messages, until it ends.
async fn send(mut from: ReadHalf<DuplexStream>, wr: &mut Writer) -> io::Result<()> {
    loop {
        let mut part = Vec::with_capacity(PART_BYTES);
        if from.read_buf(&mut part).await? == 0 {
            return wr.finish().await;
        }
        wr.send(part).await?;
        wr.flush().await?;
    }
}

/// Passes messages on to a stream, until the connection ends.
async fn receive(rd: &mut Reader, mut to: WriteHalf<DuplexStream>) -> io::Result<()> {
    loop {
        let part = rd.receive().await?;
        // After the answer, nobody reads the rest of the request.
        let _ = to.write_all(&part).await;
    }
}

/// Connects a stream with a connection, in both directions, until one side ends.
async fn pump(mut rd: Reader, mut wr: Writer, stream: DuplexStream) {
    let (from, to) = split(stream);
    let mut received = std::pin::pin!(receive(&mut rd, to));
    let is_sent = tokio::select! {
        sent = send(from, &mut wr) => sent.is_ok(),
        // The answer is complete, or the connection is broken: the reader sees that.
        _ = received.as_mut() => false,
    };
    if is_sent {
        let _ = timeout(LINGER, received).await;
    }
}

/// Lets this server answer the requests on a stream. `is_near`: the other side is in this
/// datacenter.
pub(super) async fn answer(answers: &Weak<dyn Answers>, rd: Reader, wr: Writer, is_near: bool) {
    let Some(answers) = answers.upgrade() else { return };
    let (own, other) = duplex(PART_BYTES);
    tokio::join!(pump(rd, wr, other), answers.serve(own, is_near));
}

impl Links {
    async fn stream(&self, server: NodeId) -> Option<DuplexStream> {
        let route = Route::of(&self.view.load(), server)?;
        let (rd, wr) = self.connect(route, Purpose::Stream).await.ok()?;
        let (own, other) = duplex(PART_BYTES);
        task::spawn(pump(rd, wr, other));
        Some(own)
    }
}

impl Store {
    /// Opens a stream to the server that leads, or to any one. `None`: this agent has to answer, or
    /// the server is too old, or there is none.
    pub async fn stream_to_server(&self, is_stale: bool) -> Option<DuplexStream> {
        let end = Instant::now() + LEADER_TIMEOUT;
        loop {
            let view = self.view.load_full();
            let server = match is_stale {
                true => self.any_server(),
                false => self.known_leader().map(|leader| leader.id),
            };
            if let Some(server) = server {
                if server == view.local_id || !self.links.knows(server, STREAMS_SINCE) {
                    return None;
                }
                // Another server asks the leader, and adds the agent CAs itself.
                let via = if is_stale { None } else { self.via(server) };
                if let Some(stream) = self.links.stream(via.unwrap_or(server)).await {
                    return Some(stream);
                }
                if !is_stale {
                    self.give_up(server, via);
                }
            }
            if Instant::now() >= end || obstacle(&view).is_some() {
                return None;
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Opens a stream to a server that answers for another datacenter, or passes the request on.
    /// `None`: it is too old.
    pub async fn stream_to(&self, datacenter: &str) -> Result<Option<DuplexStream>, StoreError> {
        let Some(all) = self.datacenters().map(Arc::clone) else {
            let knows_streams = |id: &NodeId| self.links.knows(*id, STREAMS_SINCE);
            let (new, old): (Vec<_>, Vec<_>) =
                other_servers(&self.view.load()).partition(knows_streams);
            for server in new {
                if let Some(stream) = self.links.stream(server).await {
                    return Ok(Some(stream));
                }
            }
            return match old.is_empty() {
                true => Err(StoreError::NoServer(datacenter.to_owned())),
                false => Ok(None),
            };
        };
        let name = datacenter.to_ascii_lowercase();
        if !all.knows(&name) {
            return Err(StoreError::NoDatacenter);
        }
        let end = Instant::now() + WAN_CONNECT_TIMEOUT;
        while Instant::now() < end {
            if let Some(server) = all.way(&name) {
                if !all.links.knows(server, STREAMS_SINCE) {
                    return Ok(None);
                }
                if let Some(stream) = all.links.stream(server).await {
                    return Ok(Some(stream));
                }
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
        Err(StoreError::CutOff(datacenter.to_owned()))
    }
}

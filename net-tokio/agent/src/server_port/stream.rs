//! Byte streams between agents, for snapshots, which are too large for a message. A server answers
//! HTTP requests over the stream, so no agent on the path holds a whole snapshot in memory.

use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use quorate_base::task;
use quorate_catalog::lead::obstacle;
use quorate_core::NodeId;
use store::client::{LEADER_POLL_INTERVAL, LEADER_TIMEOUT};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split},
    time::{Instant, sleep, timeout},
};

use crate::{
    rpc::{
        link::{FRAME_BYTES, Purpose, Reader, Writer},
        remote::{Links, Route},
    },
    servers::{Answers, Store, other_servers},
    store_error::StoreError,
};

/// The first protocol version that supports snapshot streams.
const STREAMS_SINCE: u8 = 4;
/// Maximum size of one message of a stream, and the size of its send buffer.
const PART_BYTES: usize = 64 << 10;
/// Time for which the connection is still read after all data was sent. Closing it with unread
/// input would reset it, and the peer could lose the response.
const LINGER: Duration = Duration::from_secs(2);
/// Time limit for connecting to a server of another datacenter.
const WAN_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Reads `from` to its end, and sends the bytes as RPC messages.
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

/// Writes the bytes of each received RPC message to `to`, until the connection ends.
async fn receive(rd: &mut Reader, mut to: WriteHalf<DuplexStream>) -> io::Result<()> {
    loop {
        let part = rd.receive_up_to(FRAME_BYTES).await?;
        // Ignore errors: once the handler has responded, it no longer reads the request.
        let _ = to.write_all(&part).await;
    }
}

/// Copies bytes both ways between an in-memory stream and an RPC connection, until one ends.
async fn pump(mut rd: Reader, mut wr: Writer, stream: DuplexStream) {
    let (from, to) = split(stream);
    let mut received = std::pin::pin!(receive(&mut rd, to));
    let is_sent = tokio::select! {
        sent = send(from, &mut wr) => sent.is_ok(),
        // The RPC connection has ended. No error is passed on, because the stream carries HTTP,
        // whose reader can tell by itself whether the message is complete.
        _ = received.as_mut() => false,
    };
    if is_sent {
        let _ = timeout(LINGER, received).await;
    }
}

/// Serves the HTTP requests for snapshots that another agent tunnels through this RPC connection.
/// `is_near` says whether that agent is in this datacenter.
pub(crate) async fn answer(answers: &Weak<dyn Answers>, rd: Reader, wr: Writer, is_near: bool) {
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
    /// Opens a stream to the leader, or to any server if `is_stale`. Returns `None` if that server
    /// is this agent, is too old for streams, or cannot be reached.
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
                // If the leader is reached only through another server, stream from that server. It
                // fetches the leader's state, and adds the agent CAs.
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

    /// Opens a snapshot stream toward another datacenter: to one of its servers if this agent is in
    /// the WAN pool, and otherwise to a local server, which forwards the request.
    /// Returns `None` if that server is too old for streams.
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

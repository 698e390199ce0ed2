//! Byte streams between agents, for snapshots, which are too large for a message. A server answers
//! HTTP requests over the stream, so no agent on the path holds a whole snapshot in memory.

use std::{io, time::Duration};

use quorate_base::task;
use quorate_core::NodeId;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split},
    time::timeout,
};

use super::{
    link::{FRAME_BYTES, Purpose, Reader, Writer},
    remote::{Links, Route},
};

/// The first protocol version that supports snapshot streams.
pub(crate) const STREAMS_SINCE: u8 = 4;
/// Maximum size of one message of a stream, and the size of its send buffer.
pub(crate) const PART_BYTES: usize = 64 << 10;
/// Time for which the connection is still read after all data was sent. Closing it with unread
/// input would reset it, and the peer could lose the response.
const LINGER: Duration = Duration::from_secs(2);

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
pub(crate) async fn pump(mut rd: Reader, mut wr: Writer, stream: DuplexStream) {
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

impl Links {
    /// Opens a stream to a server. Returns `None` if it cannot be reached.
    pub(crate) async fn stream(&self, server: NodeId) -> Option<DuplexStream> {
        let route = Route::of(&self.view.load(), server)?;
        let (rd, wr) = self.connect(route, Purpose::Stream).await.ok()?;
        let (own, other) = duplex(PART_BYTES);
        task::spawn(pump(rd, wr, other));
        Some(own)
    }
}

//! Forwards queries for other domains to the configured DNS servers (recursors).
//!
//! They are tried in order, each with its own timeout, until one can answer. A truncated UDP reply
//! is requested again over TCP. A reply is accepted only with the address, random ID and question
//! of the query (RFC 5452). Only servers that refuse a query may leave the question out.
//! Invariant: at most `MAX_FORWARDS` queries wait for a reply. Further ones fail immediately.

use std::{io, net::SocketAddr, time::Duration};

use hickory_proto::op::{Message, MessageType, Query, ResponseCode};
use quorate_host::{
    net::{TcpStream, UdpClient},
    random,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::Semaphore,
    time::timeout,
};
use tracing::debug;

/// Maximum number of queries that wait for a recursor at the same time.
pub const MAX_FORWARDS: usize = 256;
/// Largest accepted UDP reply. Longer ones are requested again over TCP.
const MAX_DATAGRAM_BYTES: usize = 4096;

/// Is told the code with which a DNS server has answered a query, or why it has not answered.
#[doc(hidden)]
pub type Observer<'a> = &'a (dyn Fn(SocketAddr, Result<ResponseCode, &io::Error>) + Sync);

/// Sends queries to the recursors.
#[derive(Debug)]
pub struct Forwarder {
    recursors: Vec<SocketAddr>,
    /// Timeout for each recursor.
    timeout: Duration,
    slots: Semaphore,
}

impl Forwarder {
    /// Creates a forwarder that waits up to `timeout` for each recursor.
    pub fn new(recursors: Vec<SocketAddr>, timeout: Duration) -> Self {
        Self { recursors, timeout, slots: Semaphore::new(MAX_FORWARDS) }
    }

    /// Returns the first NOERROR or NXDOMAIN reply of a recursor, or else the first reply that
    /// rejects the query itself, such as FORMERR. Returns `None` if there is neither, or if too
    /// many queries are waiting.
    pub async fn forward(&self, raw: &[u8], query: &Query) -> Option<Message> {
        self.forward_observed(raw, query, &|_, _| {}).await
    }

    /// Like [`Self::forward`], but tells `observe` how each recursor has answered.
    #[doc(hidden)]
    pub async fn forward_observed(
        &self,
        raw: &[u8],
        query: &Query,
        observe: Observer<'_>,
    ) -> Option<Message> {
        let _slot = self.slots.try_acquire().ok()?;
        let mut complaint = None;
        for &to in &self.recursors {
            let reply = self.ask(to, raw, query).await;
            observe(to, reply.as_ref().map(|m| m.metadata.response_code));
            match reply {
                Ok(m) => {
                    let code = m.metadata.response_code;
                    match code {
                        ResponseCode::NoError | ResponseCode::NXDomain => return Some(m),
                        ResponseCode::ServFail | ResponseCode::Refused => {}
                        _ => complaint = complaint.or(Some(m)),
                    }
                    debug!(text.recursor = %to, text.code = %code, "recursor failed");
                }
                Err(error) => debug!(text.recursor = %to, text.error = %error, "recursor failed"),
            }
        }
        complaint
    }

    /// Asks one recursor over UDP, and again over TCP if the reply is truncated. If TCP fails,
    /// returns the truncated reply.
    #[doc(hidden)]
    pub async fn ask(&self, to: SocketAddr, raw: &[u8], query: &Query) -> io::Result<Message> {
        let reply = timeout(self.timeout, exchange(to, raw, query)).await??;
        let truncated = match reply {
            Reply::Whole(m) => return Ok(m),
            Reply::Truncated(m) => m,
        };
        let whole = timeout(self.timeout, exchange_stream(to, raw, query)).await;
        match (whole, truncated) {
            (Ok(Ok(m)), _) | (_, Some(m)) => Ok(m),
            (Ok(failed), None) => failed,
            (Err(elapsed), None) => Err(elapsed.into()),
        }
    }
}

enum Reply {
    Whole(Message),
    /// A reply that did not fit in the datagram. Holds `None` if it cannot be decoded.
    Truncated(Option<Message>),
}

/// Replaces the ID of the query by a random one. Attackers who cannot see the query then cannot
/// forge a reply.
pub(crate) fn with_random_id(raw: &[u8]) -> io::Result<(u16, Vec<u8>)> {
    let mut id = [0; 2];
    random::fill(&mut id).map_err(io::Error::other)?;
    let mut packet = raw.to_vec();
    let head = packet.get_mut(..2).ok_or(io::ErrorKind::InvalidInput)?;
    head.copy_from_slice(&id);
    Ok((u16::from_be_bytes(id), packet))
}

/// Decodes a packet if it is the reply to the query.
fn matching(packet: &[u8], id: u16, query: &Query) -> Option<Message> {
    // A valid reply has at most one question, so reject any other packet before decoding it.
    if !matches!(packet.get(4..6), Some([0, 0 | 1])) {
        return None;
    }
    let m = Message::from_vec(packet).ok()?;
    let belongs = m.metadata.id == id
        && m.metadata.message_type == MessageType::Response
        && (same_question(&m, query) || is_bare_refusal(&m));
    belongs.then_some(m)
}

/// Whether a reply is an error without a question section, as some servers send when they refuse a
/// query.
fn is_bare_refusal(reply: &Message) -> bool {
    let code = reply.metadata.response_code;
    reply.queries.is_empty() && !matches!(code, ResponseCode::NoError | ResponseCode::NXDomain)
}

async fn exchange(to: SocketAddr, raw: &[u8], query: &Query) -> io::Result<Reply> {
    let socket = UdpClient::connect(to).await?;
    let (id, packet) = with_random_id(raw)?;
    socket.send(&packet).await?;
    let mut buf = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let n = socket.recv(&mut buf).await?;
        let truncated = buf[..n].get(2).is_some_and(|flags| flags & 0x02 != 0);
        let same_id = buf[..n].get(..2) == Some(&id.to_be_bytes()[..]);
        let is_cut_off = truncated || n == buf.len();
        match matching(&buf[..n], id, query) {
            Some(m) if truncated => return Ok(Reply::Truncated(Some(m))),
            Some(m) => return Ok(Reply::Whole(m)),
            None if same_id && is_cut_off => return Ok(Reply::Truncated(None)),
            // Ignore a forged, late or damaged reply, because the real one may still arrive.
            None => {}
        }
    }
}

async fn exchange_stream(to: SocketAddr, raw: &[u8], query: &Query) -> io::Result<Message> {
    let (id, packet) = with_random_id(raw)?;
    let len = u16::try_from(packet.len()).map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(to).await?;
    stream.write_all(&[&len.to_be_bytes()[..], &packet].concat()).await?;
    let len = u64::from(stream.read_u16().await?);
    let mut reply = Vec::new();
    stream.take(len).read_to_end(&mut reply).await?;
    matching(&reply, id, query).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Whether a recursor's reply repeats the question of the query `asked`.
fn same_question(reply: &Message, asked: &Query) -> bool {
    matches!(&reply.queries[..], [q] if q.query_type() == asked.query_type()
        && q.query_class() == asked.query_class()
        && q.name() == asked.name())
}

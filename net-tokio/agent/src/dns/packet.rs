//! Turns a packet into its reply, without a socket.

use std::{
    net::SocketAddr,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use hickory_server::{net::xfer::Protocol, server::Request};
use quorate_base::{counters::count, forward::Observer, relay::Relay, task::BoxFuture};
use quorate_catalog::dns::zone::Transport;

use super::{
    responder::{Other, Responder, ResponderState},
    upstream,
};

/// Largest accepted query. A question has at most 271 bytes, the rest is EDNS.
pub(super) const MAX_QUERY_BYTES: usize = 4096;
/// Pause after a socket error.
pub(super) const ERROR_BACKOFF: Duration = Duration::from_millis(20);

/// An encoded EDNS record: root name, type OPT, a UDP size of 1232 bytes, version 0, no options.
const EMPTY_OPT: [u8; 11] = [0, 0, 41, 4, 208, 0, 0, 0, 0, 0, 0];

/// Checks a query before it is decoded:
/// - Packets with several questions are refused, because decoding them takes more memory.
/// - A compressed name is refused. The reply repeats the question byte by byte, and a compression
///   pointer could only refer to the header, which is different in the reply.
fn is_decodable(head: &[u8; 12], packet: &[u8]) -> bool {
    let questions = u16::from_be_bytes([head[4], head[5]]);
    questions == 0 || questions == 1 && !first_name_is_compressed(packet)
}

/// Whether the first name contains a compression pointer (RFC 1035 §4.1.4) or an unknown type of
/// label.
fn first_name_is_compressed(packet: &[u8]) -> bool {
    let mut rest = packet.get(12..).unwrap_or_default();
    while let Some((&length @ 1.., labels)) = rest.split_first() {
        if length & 0xc0 != 0 {
            return true;
        }
        rest = labels.get(usize::from(length)..).unwrap_or_default();
    }
    false
}

/// Whether an OPT record follows the only question.
fn has_opt(packet: &[u8]) -> Option<bool> {
    let (head, mut rest) = packet.split_first_chunk::<12>()?;
    while let Some((&length @ 1.., labels)) = rest.split_first() {
        rest = labels.get(usize::from(length)..)?;
    }
    Some(head[4..] == [0, 1, 0, 0, 0, 0, 0, 1] && rest.get(5..8)? == &EMPTY_OPT[..3])
}

/// Writes a FORMERR reply with the ID, opcode and RD flag of the query. If the query has an OPT
/// record, so does the reply, or the client would conclude that EDNS is unsupported (RFC 6891 §7).
fn form_error(head: &[u8; 12], packet: &[u8], out: &mut Vec<u8>) {
    let has_opt = has_opt(packet).unwrap_or(false);
    out.extend([head[0], head[1], 0x80 | (head[2] & 0x79), 1, 0, 0, 0, 0, 0, 0, 0, has_opt.into()]);
    if has_opt {
        out.extend(EMPTY_OPT);
    }
}

/// A reply that waits for another server. An empty result means that no reply is sent.
pub(super) type PendingReply = BoxFuture<'static, Vec<u8>>;

/// Writes the reply to a packet into the empty `out`, or returns a future if the reply has to wait
/// for another server. `out` stays empty if the packet gets no reply.
pub(super) fn reply_to(
    state: &ResponderState<'_>,
    relay: Option<&Arc<Relay>>,
    packet: &[u8],
    from: SocketAddr,
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Option<PendingReply> {
    let counters = &state.responder.counters;
    if state.write_reply(packet, from, protocol, out).is_some() {
        count(&counters.dns_queries);
        return None;
    }
    out.clear();
    // Replies are ignored. Otherwise two servers could answer each other forever.
    let Some(head) = packet.first_chunk().filter(|head: &&[u8; 12]| head[2] & 0x80 == 0) else {
        count(&counters.dns_drop_not_queries);
        return None;
    };
    let decode = || Request::from_bytes(packet.to_vec(), from, protocol);
    let decoded = if is_decodable(head, packet) { decode().ok() } else { None };
    let Some(request) = decoded else {
        count(&counters.dns_drop_malformed);
        form_error(head, packet, out);
        return None;
    };
    count(&counters.dns_queries);
    let responder = Arc::clone(state.responder);
    let ours = async move { responder.respond(&request, None).await };
    let mut reply: PendingReply = match relay {
        Some(relay)
            if from.ip().to_canonical().is_loopback() && !state.responder.has_recursors() =>
        {
            let relay = Arc::clone(relay);
            let packet = packet.to_vec();
            let failures = Arc::clone(&state.responder.handle.history().failures);
            Box::pin(async move {
                let observe: Observer<'_> = &|to, result| upstream::record(&failures, to, result);
                relay.reply_observed(&packet, protocol == Protocol::Tcp, ours, observe).await
            })
        }
        _ => Box::pin(ours),
    };
    // A reply that needs no other server is ready at the first poll.
    match reply.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(bytes) => *out = bytes,
        Poll::Pending => return Some(reply),
    }
    None
}

/// Handles one packet in the same way as [`DnsServer`](super::DnsServer), without a socket. `None`
/// means that the packet gets no reply.
pub async fn reply_to_packet(
    responder: &Arc<Responder>,
    packet: &[u8],
    from: SocketAddr,
    transport: Transport,
) -> Option<Vec<u8>> {
    let protocol = match transport {
        Transport::Udp => Protocol::Udp,
        Transport::Tcp => Protocol::Tcp,
    };
    let mut out = Vec::new();
    let pending = reply_to(&responder.state(), None, packet, from, protocol, &mut out);
    if let Some(reply) = pending {
        out = reply.await;
    }
    Some(out).filter(|bytes| !bytes.is_empty())
}

/// The reply to a query that another datacenter has forwarded, or no bytes if it gets none.
pub async fn reply_to_other(
    responder: &Responder,
    packet: &[u8],
    is_tcp: bool,
    other: &Other,
) -> Vec<u8> {
    // Pretend that the client is on loopback, which permits large replies. The forwarding agent
    // truncates the reply for the real client.
    let from = SocketAddr::from(([127, 0, 0, 1], 53));
    let protocol = if is_tcp { Protocol::Tcp } else { Protocol::Udp };
    match Request::from_bytes(packet.to_vec(), from, protocol) {
        Ok(request) => responder.respond(&request, Some(other)).await,
        Err(_) => Vec::new(),
    }
}

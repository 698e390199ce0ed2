//! Reads and writes gRPC messages on an HTTP/2 stream. Each message is prefixed with a compression
//! flag and its length.

use std::future::poll_fn;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::{RecvStream, SendStream, server::SendResponse};
use hyper::{
    HeaderMap, Response,
    header::{CONTENT_TYPE, HeaderValue},
};
use prost::Message;

/// Size of the prefix of each gRPC message: a compression flag and a 4-byte length.
const PREFIX_BYTES: usize = 5;
/// Maximum size of a request. Envoy's first one lists its extensions, in about 30 KiB.
const MAX_REQUEST_BYTES: usize = 1 << 20;

/// Status codes of gRPC.
const INVALID_ARGUMENT: u16 = 3;
pub(super) const PERMISSION_DENIED: u16 = 7;
pub(super) const FAILED_PRECONDITION: u16 = 9;
pub(super) const UNIMPLEMENTED: u16 = 12;
pub(super) const UNAVAILABLE: u16 = 14;
pub(super) const UNAUTHENTICATED: u16 = 16;

/// Why a stream ends.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum StreamEnd {
    /// The client has ended the stream, or the connection is lost.
    Closed,
    /// The agent ends the stream with this gRPC status code and error message.
    Refused(u16, &'static str),
}

impl StreamEnd {
    /// Ends the stream with the status `INVALID_ARGUMENT` and the message `why`.
    pub(super) const fn invalid(why: &'static str) -> Self {
        Self::Refused(INVALID_ARGUMENT, why)
    }
}

impl From<h2::Error> for StreamEnd {
    fn from(_: h2::Error) -> Self {
        Self::Closed
    }
}

/// One gRPC call: the client's stream of requests, and our stream of responses.
pub(super) struct GrpcCall {
    from: RecvStream,
    to: SendStream<Bytes>,
    /// Bytes that were received and not yet decoded as a request.
    unread: BytesMut,
}

impl GrpcCall {
    /// Accepts a gRPC call by sending the response headers.
    pub(super) fn accept(from: RecvStream, mut to: SendResponse<Bytes>) -> Result<Self, StreamEnd> {
        let mut head = Response::new(());
        head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        Ok(Self { from, to: to.send_response(head, false)?, unread: BytesMut::new() })
    }

    /// The next request. Cancel safe.
    pub(super) async fn read<M: Message + Default>(&mut self) -> Result<M, StreamEnd> {
        decode(self.read_bytes().await?)
    }

    /// The bytes of the next request, which [`decode`] can read. Cancel safe.
    pub(super) async fn read_bytes(&mut self) -> Result<Bytes, StreamEnd> {
        loop {
            if let Some(message) = take_bytes(&mut self.unread)? {
                return Ok(message);
            }
            let data = self.from.data().await.ok_or(StreamEnd::Closed)??;
            self.from.flow_control().release_capacity(data.len())?;
            self.unread.extend_from_slice(&data);
        }
    }

    /// Sends a response message. Waits for HTTP/2 flow control, so that responses to a slow client
    /// do not pile up in memory.
    pub(super) async fn write(&mut self, message: &impl Message) -> Result<(), StreamEnd> {
        let mut rest = framed(message);
        while !rest.is_empty() {
            self.to.reserve_capacity(rest.len());
            let room = match self.to.capacity() {
                0 => poll_fn(|cx| self.to.poll_capacity(cx)).await.ok_or(StreamEnd::Closed)??,
                room => room,
            };
            self.to.send_data(rest.split_to(room.min(rest.len())), false)?;
        }
        Ok(())
    }

    /// Ends the call with trailers that carry the gRPC status for `end`.
    pub(super) fn finish(mut self, end: &StreamEnd) {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        if let StreamEnd::Refused(status, why) = *end {
            trailers.insert("grpc-status", status.into());
            trailers.insert("grpc-message", HeaderValue::from_static(why));
        }
        // Ignore an error, because the client may have disconnected already.
        let _ = self.to.send_trailers(trailers);
    }
}

pub(super) fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    // The buffer grows as needed, so this cannot fail.
    let _ = message.encode(&mut bytes);
    bytes.freeze()
}

pub(super) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, StreamEnd> {
    M::decode(bytes).map_err(|_| StreamEnd::invalid("the request is not a DeltaDiscoveryRequest"))
}

/// Removes and decodes the first message, if it is complete.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn take<M: Message + Default>(unread: &mut BytesMut) -> Result<Option<M>, StreamEnd> {
    take_bytes(unread)?.map(decode).transpose()
}

/// Removes the first gRPC message from `unread`, and returns it without its prefix. `None` if the
/// message is still incomplete.
fn take_bytes(unread: &mut BytesMut) -> Result<Option<Bytes>, StreamEnd> {
    let Some(&[is_compressed, a, b, c, d]) = unread.first_chunk::<PREFIX_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if is_compressed != 0 {
        return Err(StreamEnd::Refused(UNIMPLEMENTED, "compressed requests are not supported"));
    }
    if length > MAX_REQUEST_BYTES {
        return Err(StreamEnd::invalid("the request has more than 1 MiB"));
    }
    if unread.len() < PREFIX_BYTES + length {
        return Ok(None);
    }
    unread.advance(PREFIX_BYTES);
    let message = unread.split_to(length).freeze();
    if unread.is_empty() {
        // Frees the memory of a large request.
        *unread = BytesMut::new();
    }
    Ok(Some(message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::envoy::message::Node;

    #[test]
    fn messages_may_arrive_in_any_parts() {
        let sent = ["web", "", "db"].map(|id| Node { id: id.into(), metadata: None });
        let bytes: Vec<u8> = sent.iter().flat_map(framed).collect();
        for size in 1..=bytes.len() {
            let mut unread = BytesMut::new();
            let mut got = Vec::new();
            for part in bytes.chunks(size) {
                unread.extend_from_slice(part);
                got.extend(std::iter::from_fn(|| take::<Node>(&mut unread).unwrap()));
            }
            assert_eq!((&got[..], unread.len()), (&sent[..], 0), "{size}");
        }
    }

    #[test]
    fn unusable_requests_end_the_stream() {
        for (bytes, want) in [
            (&[1, 0, 0, 0, 0][..], UNIMPLEMENTED),
            (&[0, 0, 16, 0, 1], INVALID_ARGUMENT),
            (&[0, 0, 0, 0, 1, 255], INVALID_ARGUMENT),
        ] {
            let end = take::<Node>(&mut bytes.into()).unwrap_err();
            assert!(matches!(end, StreamEnd::Refused(status, _) if status == want), "{end:?}");
        }
    }

    #[test]
    fn a_request_of_more_than_1_mib_is_refused_before_it_arrives() {
        let announce = |bytes: u32| {
            take::<()>(&mut BytesMut::from(&[&[0][..], &bytes.to_be_bytes()].concat()[..]))
        };
        assert!(announce(1 << 20).is_ok() && announce((1 << 20) + 1).is_err());
    }
}

//! Repairs two mistakes in HTTP/2 requests that Go's servers accept and the crate `h2` refuses:
//!
//! - Without TLS, consul-k8s sends an empty `:authority`.
//! - Scripts give curl a filter such as `?filter=Node=="a"`, and curl does not escape the quotes.
//!
//! `h2` resets such a stream before its caller sees it. So this module sits between the socket and
//! the server. Header compression makes each request depend on the earlier ones, so *every* head is
//! decoded here, with `h2`'s own decoder, and passed on uncompressed. Other frames do not change.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, Waker, ready},
};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_core::Stream as _;
use h2::{
    Codec,
    frame::{Frame, Headers},
};
use tokio::io::{AsyncRead, AsyncWrite, Join, ReadBuf, Sink, join, sink};

use crate::io::escape_target;

/// The length of the connection preface, which a client sends before its first frame.
const PREFACE_BYTES: usize = 24;
/// A frame begins with its length (3 bytes), type, flags, and stream (4 bytes).
const FRAME_HEAD_BYTES: usize = 9;
/// HTTP/2's default maximum frame size, which neither our HTTP nor our gRPC server raises.
const MAX_PAYLOAD_BYTES: usize = 16 << 10;
/// The reader yields to other tasks after it has produced this many bytes of headers, because a
/// frame of a few bytes can decompress to a large header block.
const BYTES_PER_TURN: usize = 64 << 10;

const TYPE_HEADERS: u8 = 1;
const TYPE_CONTINUATION: u8 = 9;
const FLAG_END_STREAM: u8 = 1;
const FLAG_END_HEADERS: u8 = 4;

/// Wraps a client's HTTP/2 connection, from its first byte on, and repairs the request headers that
/// `h2` would refuse. `max_head_bytes` is the server's limit for a header block. A block that needs
/// more than one frame enlarges the buffers permanently, so `may_grow` is called for each such
/// block, and ends the connection by returning `false`.
pub fn lenient_http2<T: AsyncRead + AsyncWrite>(
    connection: T,
    max_head_bytes: usize,
    may_grow: impl FnMut() -> bool + Send + 'static,
) -> impl AsyncRead + AsyncWrite + Unpin {
    let (reader, writer) = tokio::io::split(connection);
    let mut decoder = Codec::new(join(Queue::default(), sink()));
    // Decode up to twice the limit, so that a head that is only a little too large still reaches
    // the server, which answers with status 431.
    decoder.set_max_recv_header_list_size(2 * max_head_bytes);
    let reader = RepairingReader {
        reader,
        expected: Expected::Preface,
        input: BytesMut::new(),
        output: Queue::default(),
        decoder: Box::new(decoder),
        may_grow: Box::new(may_grow),
        expanded: 0,
    };
    join(reader, writer)
}

/// A byte queue as an `AsyncRead`. When empty, it returns `Pending` without registering a waker.
#[derive(Default)]
struct Queue(BytesMut);

impl AsyncRead for Queue {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.0.is_empty() {
            return Poll::Pending;
        }
        let count = buf.remaining().min(self.0.len());
        buf.put_slice(&self.0[..count]);
        self.0.advance(count);
        Poll::Ready(Ok(()))
    }
}

#[derive(Clone, Copy)]
enum Expected {
    Preface,
    AnyFrame,
    /// A CONTINUATION frame with the rest of a request head.
    Continuation,
}

struct RepairingReader<R> {
    reader: R,
    expected: Expected,
    /// Bytes from the client that have not been parsed yet.
    input: BytesMut,
    /// Repaired frames that the server has not read yet.
    output: Queue,
    decoder: Box<Codec<Join<Queue, Sink>, Bytes>>,
    may_grow: Box<dyn FnMut() -> bool + Send>,
    /// Bytes of decompressed headers produced since this reader last yielded to other tasks.
    expanded: usize,
}

impl<R> RepairingReader<R> {
    /// Handles the preface or the next frame. Returns `false` if it has not arrived completely.
    fn advance(&mut self) -> io::Result<bool> {
        let length = match (self.expected, &self.input[..]) {
            (Expected::Preface, _) => PREFACE_BYTES,
            (_, &[a, b, c, ..]) => FRAME_HEAD_BYTES + u32::from_be_bytes([0, a, b, c]) as usize,
            _ => return Ok(false),
        };
        if length > FRAME_HEAD_BYTES + MAX_PAYLOAD_BYTES {
            return Err(io::Error::other("an HTTP/2 frame is too large"));
        }
        if self.input.len() < length {
            return Ok(false);
        }
        let frame = self.input.split_to(length);
        self.expected = match (self.expected, frame[3]) {
            (Expected::AnyFrame, TYPE_HEADERS) | (Expected::Continuation, _) => {
                self.decode(&frame)?
            }
            _ => {
                self.output.0.extend_from_slice(&frame);
                Expected::AnyFrame
            }
        };
        let is_large = matches!(self.expected, Expected::Continuation)
            || self.output.0.len() > FRAME_HEAD_BYTES + MAX_PAYLOAD_BYTES;
        if is_large && !(self.may_grow)() {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        Ok(true)
    }

    /// Decodes a HEADERS or CONTINUATION frame. Once the header block is complete, repairs it and
    /// queues it for the server. Returns which frame must come next.
    fn decode(&mut self, frame: &[u8]) -> io::Result<Expected> {
        self.decoder.get_mut().reader_mut().0.extend_from_slice(frame);
        let mut context = Context::from_waker(Waker::noop());
        let Poll::Ready(decoded) = Pin::new(&mut *self.decoder).poll_next(&mut context) else {
            return Ok(Expected::Continuation);
        };
        match decoded {
            Some(Ok(Frame::Headers(head))) if !head.is_over_size() => {
                let flags = if head.is_end_stream() { FLAG_END_STREAM } else { 0 };
                self.put_head(head.stream_id().into(), flags, &repaired(head));
            }
            // Only this request is malformed. Pass on a head with a field that HTTP/2 forbids, so
            // that the server resets this one stream and the other requests go on.
            Some(Err(h2::proto::Error::Reset(stream, ..))) => {
                let mut forbidden = Vec::new();
                put_field(&mut forbidden, "connection", b"close");
                self.put_head(stream.into(), 0, &forbidden);
            }
            _ => return Err(io::Error::other("an HTTP/2 head is invalid or far too large")),
        }
        Ok(Expected::AnyFrame)
    }

    fn put_head(&mut self, stream: u32, mut flags: u8, mut fields: &[u8]) {
        self.expanded += fields.len();
        let mut kind = TYPE_HEADERS;
        loop {
            let (payload, rest) = fields.split_at(fields.len().min(MAX_PAYLOAD_BYTES));
            let output = &mut self.output.0;
            output.put_uint(payload.len() as u64, 3);
            output.put_u8(kind);
            output.put_u8(if rest.is_empty() { flags | FLAG_END_HEADERS } else { flags });
            output.put_u32(stream);
            output.put_slice(payload);
            if rest.is_empty() {
                return;
            }
            fields = rest;
            kind = TYPE_CONTINUATION;
            flags = 0;
        }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for RepairingReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.output.0.is_empty() {
            if self.expanded > BYTES_PER_TURN {
                self.expanded = 0;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if self.advance()? {
                continue;
            }
            let mut space = [0; 4096];
            let mut received = ReadBuf::new(&mut space);
            ready!(Pin::new(&mut self.reader).poll_read(cx, &mut received))?;
            if received.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            self.input.extend_from_slice(received.filled());
        }
        Pin::new(&mut self.output).poll_read(cx, buf)
    }
}

/// Encodes the fields of a head, without an empty `:authority` and with an escaped `:path`.
fn repaired(head: Headers) -> Vec<u8> {
    let (pseudo, headers) = head.into_parts();
    let authority = pseudo.authority.as_deref().filter(|authority| !authority.is_empty());
    let mut fields = Vec::new();
    for (name, value) in [
        (":method", pseudo.method.as_ref().map(hyper::Method::as_str)),
        (":scheme", pseudo.scheme.as_deref()),
        (":authority", authority),
    ] {
        if let Some(value) = value {
            put_field(&mut fields, name, value.as_bytes());
        }
    }
    if let Some(path) = &pseudo.path {
        put_field(&mut fields, ":path", &escape_target(path.as_bytes()));
    }
    for (name, value) in &headers {
        put_field(&mut fields, name.as_str(), value.as_bytes());
    }
    fields
}

/// Appends a "literal header field without indexing" (RFC 7541, 6.2.2).
fn put_field(fields: &mut Vec<u8>, name: &str, value: &[u8]) {
    fields.push(0);
    for text in [name.as_bytes(), value] {
        put_length(fields, text.len());
        fields.extend_from_slice(text);
    }
}

/// Appends an integer with a prefix of 7 bits (RFC 7541, 5.1).
fn put_length(fields: &mut Vec<u8>, length: usize) {
    let low_byte = |number: usize| number.to_le_bytes()[0];
    fields.push(low_byte(length.min(127)));
    let Some(mut rest) = length.checked_sub(127) else { return };
    while rest >= 128 {
        fields.push(low_byte(rest) | 128);
        rest >>= 7;
    }
    fields.push(low_byte(rest));
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use proptest::prelude::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    const PREFACE_AND_SETTINGS: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    #[tokio::test(start_paused = true)]
    async fn mistakes_are_repaired_also_when_a_later_request_refers_to_them() {
        // HPACK: `GET` and `http` come from the static table. `first` adds its authority and path
        // to the dynamic table, and `again` refers to them there.
        let first = b"\x82\x86\x41\x00\x44\x07/?a=\"b\"";
        let again = b"\x82\x86\xbf\xbe";
        let mut malformed = again.to_vec();
        put_field(&mut malformed, "upgrade", b"x");
        let whole = FLAG_END_HEADERS | FLAG_END_STREAM;
        let sent = [
            PREFACE_AND_SETTINGS.to_vec(),
            frame(TYPE_HEADERS, FLAG_END_STREAM, 1, &first[..8]),
            frame(TYPE_CONTINUATION, FLAG_END_HEADERS, 1, &first[8..]),
            frame(TYPE_HEADERS, whole, 3, &malformed),
            frame(TYPE_HEADERS, whole, 5, again),
        ];
        let (mut client, server) = duplex(4096);
        client.write_all(&sent.concat()).await.unwrap();
        let mut server = h2::server::handshake(lenient_http2(server, 8192, || true)).await.unwrap();
        for stream in [1, 5] {
            let (request, respond) = server.accept().await.unwrap().unwrap();
            assert_eq!(respond.stream_id().as_u32(), stream);
            assert_eq!(request.uri(), "/?a=%22b%22");
            assert!(request.body().is_end_stream());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn compressed_headers_of_any_length_arrive_unchanged() {
        let (client, server) = duplex(1000);
        let (mut client, connection) = h2::client::handshake(client).await.unwrap();
        tokio::spawn(connection);
        let mut server =
            h2::server::handshake(lenient_http2(server, 64 << 10, || true)).await.unwrap();
        for length in [0, 126, 127, 127, 128, 254, 255, 16_511, 60_000] {
            let value = "x".repeat(length);
            let request = hyper::Request::get("http://a/").header("b", &value).body(()).unwrap();
            let _open = client.send_request(request, true).unwrap();
            let (request, _) = server.accept().await.unwrap().unwrap();
            assert_eq!(request.headers()["b"], value);
        }
    }

    proptest! {
        #[test]
        fn any_frames_end_with_bounded_output(
            frames in prop::collection::vec((0..11_u8, any::<u8>(), any::<Vec<u8>>()), 0..8),
        ) {
            let mut sent = PREFACE_AND_SETTINGS.to_vec();
            for (kind, flags, payload) in &frames {
                sent.extend(frame(*kind, *flags, 1, payload));
            }
            let mut stream = lenient_http2(Cursor::new(sent), 200, || true);
            let mut output = Vec::new();
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let _ = runtime.block_on(stream.read_to_end(&mut output));
            prop_assert!(output.starts_with(PREFACE_AND_SETTINGS) && output.len() < 8 * 1200);
        }
    }
}

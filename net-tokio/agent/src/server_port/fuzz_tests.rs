//! Fuzzing of the server port, on connections in memory.

use std::{
    io,
    sync::{Arc, LazyLock},
    time::Duration,
};

use quorate_certificates::{
    fuzzing::{Parser, fixed_key},
    issuer::{Application, Issuer, IssuerSettings},
    names::is_reserved,
    tls::{Authority, names_in},
};
use quorate_core::{
    Label, NodeId,
    wire::{Key, Keyring, checksum},
};
use rcgen::PublicKeyData as _;
use store::{archive, state::State};
use tokio::{
    io::{AsyncWriteExt, DuplexStream, duplex},
    task::yield_now,
    time::advance,
};

use super::passed::{Answers, answer_stream};
use crate::rpc::{
    fuzz_tests::{PIPE_BYTES, block_on},
    link::{self, Connection, PoolCredentials, Purpose, Reader, Writer},
    message::{
        Received, Request, decode_message, decode_response, encode_cancel, encode_packet,
        encode_request, encode_response,
    },
};

/// The fuzz targets for bytes that other agents send.
pub const RPC: [Parser; 4] = [
    Parser { check: connection, seeds: connections },
    Parser { check: frames, seeds: || vec![b"\x03\0\0\x80one\x03\0\0\0two\0\0\0\0".to_vec()] },
    Parser { check: request, seeds: requests },
    Parser { check: response, seeds: || examples("Response", &[7]) },
];

/// The handshake bytes of an unencrypted connection in `dc1`.
const HEAD: &[u8] = b"Qs\x01\x00\x03dc1";

static LABELS: LazyLock<[Label; 2]> =
    LazyLock::new(|| ["dc1", "wan"].map(|name| Label::new(name).expect("a label")));
static KEYS: LazyLock<Keyring> = LazyLock::new(|| Keyring::new(Key::new(&[1; 32]).expect("a key")));

/// Runs the accepting side of the handshake, as a server with an encrypted WAN pool.
async fn answer(
    stream: DuplexStream,
    allowed: Purpose,
) -> io::Result<(Reader, Writer, &'static Label, Purpose)> {
    let pools = [
        PoolCredentials { label: &LABELS[0], keys: None },
        PoolCredentials { label: &LABELS[1], keys: Some(&KEYS) },
    ];
    link::answer(Connection::Tls(Box::new(stream)), &pools, allowed, |_, _| async { Ok(()) }).await
}

/// Feeds `bytes` to a server as an incoming connection. Returns the gossip pool named in the
/// handshake and the messages read before the first error, or `None` if the handshake fails.
fn receive(bytes: &[u8], allowed: Purpose) -> Option<(&'static Label, Vec<Vec<u8>>)> {
    block_on(async {
        let (mut client, server) = duplex(PIPE_BYTES);
        client.write_all(bytes).await.expect("memory");
        client.shutdown().await.expect("memory");
        let (mut reader, _, label, purpose) = answer(server, allowed).await.ok()?;
        assert_eq!(purpose == Purpose::Certificate, allowed == Purpose::Certificate);
        let mut messages = Vec::new();
        while let Ok(message) = reader.receive().await {
            messages.push(message);
        }
        Some((label, messages))
    })
}

fn connections() -> Vec<Vec<u8>> {
    let frame = [&b"\x02\0\0\0hi"[..], &checksum(b"hi")].concat();
    let key = KEYS.keys().next().expect("a key").id().0;
    vec![
        [HEAD, &frame].concat(),
        [&b"Qs\x01\x0a\x03dc1"[..], &[7; 16], &frame].concat(),
        [&b"Qs\x01\x05\x03wan"[..], &key, &[7; 32], &frame].concat(),
    ]
}

/// Feeds raw bytes to a connection. Checks that an encrypted pool accepts no message without the
/// gossip key, and that a peer without a certificate can only request one.
fn connection(data: &[u8]) -> bool {
    receive(data, Purpose::Certificate);
    let Some((label, messages)) = receive(data, Purpose::Everything) else { return false };
    assert!(*label == LABELS[0] || messages.is_empty(), "a message without the key");
    true
}

/// Adds valid checksums to the input's frames, and checks that exactly their contents arrive.
fn frames(mut data: &[u8]) -> bool {
    let mut bytes = HEAD.to_vec();
    let mut expected = Vec::new();
    let mut message = Vec::<u8>::new();
    while let Some((&head, rest)) = data.split_first_chunk::<4>() {
        bytes.extend(head);
        let length = u32::from_le_bytes(head);
        let Some((content, rest)) = rest.split_at_checked((length << 1 >> 1) as usize) else {
            break;
        };
        bytes.extend([content, &checksum(content)].concat());
        message.extend(content);
        if length >> 31 == 0 {
            expected.push(std::mem::take(&mut message));
        }
        data = rest;
    }
    assert_eq!(receive(&bytes, Purpose::Everything).expect("a valid head").1, expected);
    !expected.is_empty()
}

/// Fuzzing seeds: the recorded messages of type `kind` from all releases, each prefixed by `head`.
fn examples(kind: &str, head: &[u8]) -> Vec<Vec<u8>> {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../store/src/formats");
    let read = |name| {
        quorate_host::fs::read_to_string(format!("{directory}/{name}.txt")).expect("examples")
    };
    let all = ["0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "next"].map(read).concat();
    let example = |line: &str| {
        let digits = line.strip_prefix(kind)?.rsplit(' ').next()?;
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal digits");
        Some(head.iter().copied().chain((0..digits.len()).step_by(2).map(byte)).collect())
    };
    all.lines().filter_map(example).collect()
}

fn requests() -> Vec<Vec<u8>> {
    let key = fixed_key(1).subject_public_key_info();
    let names = vec!["a.node.consul".into()];
    let sign = encode_request(7, &Request::Sign(Application { key, names, is_server: false }));
    [examples("Request", &[1, 7]), examples("Message", &[]), vec![sign]].concat()
}

/// Checks that a request or Raft packet is unchanged after it is encoded and decoded again.
fn request(data: &[u8]) -> bool {
    let received = decode_message(data);
    let again = match &received {
        Received::Packet(packet) => encode_packet(packet),
        Received::Request(number, request) => encode_request(*number, request),
        Received::Cancel(number) => encode_cancel(*number),
        Received::Host(_) | Received::UnknownRequest(_) | Received::Unknown => return false,
    };
    assert_eq!(decode_message(&again), received);
    if let Received::Request(_, Request::Sign(application)) = received {
        issue(&application);
    }
    true
}

/// Checks that a certificate request cannot obtain the name of a service or a server.
fn issue(application: &Application) {
    static CA: LazyLock<Authority> =
        LazyLock::new(|| Authority::create("consul", Duration::from_secs(1 << 30)).expect("a CA"));
    let issuer = Issuer {
        settings: IssuerSettings::default(),
        domain: "dc1.consul".into(),
        zones: vec!["consul".into()],
        serves_servers: true,
    };
    let Ok(issued) = issuer.sign(&[(0, CA.clone())], application) else { return };
    for name in &names_in(&issued)[1..] {
        assert!(!is_reserved(name, &issuer.zones, application.is_server), "{name}");
    }
}

/// Checks that a server's response is unchanged after it is encoded and decoded again.
fn response(data: &[u8]) -> bool {
    let Some((number, response)) = decode_response(data) else { return false };
    assert_eq!(decode_response(&encode_response(number, &response)), Some((number, response)));
    true
}

/// Seeds for [`snapshot_stream`].
pub fn snapshot_requests() -> Vec<Vec<u8>> {
    let mut file = Vec::new();
    archive::pack(7, &State::default(), &mut file).expect("memory");
    let put = format!("PUT /v1/snapshot HTTP/1.1\r\ncontent-length: {}\r\n\r\n", file.len());
    let get = b"GET /v1/snapshot?stale HTTP/1.1\r\nx-consul-token: t\r\nconnection: close\r\n\r\n";
    vec![[&[201], put.as_bytes(), &file].concat(), [&[40], &get[..]].concat()]
}

/// Sends the input as HTTP over an encrypted snapshot stream. The first byte sets the size of the
/// messages. `answers` must have no store, so that no request may succeed: snapshots need the
/// store, and a stream serves no other endpoint.
pub fn snapshot_stream(answers: Arc<dyn Answers>, data: &[u8]) -> bool {
    let Some((&size, data)) = data.split_first() else { return false };
    let (near, far) = duplex(PIPE_BYTES);
    let serve = async {
        let (reader, writer, _, purpose) = answer(far, Purpose::Everything).await?;
        assert_eq!(purpose, Purpose::Stream);
        answer_stream(&Arc::downgrade(&answers), reader, writer, size % 2 == 1).await;
        Ok(())
    };
    let ask = async {
        let connection = Connection::Tls(Box::new(near));
        let node = NodeId::from_random([1; 16]);
        let begun = link::begin(connection, &LABELS[1], Some(&KEYS), Purpose::Stream, Some(node));
        let (mut reader, mut writer) = begun.await?;
        for part in data.chunks(usize::from(size).max(16)) {
            writer.send(part.to_vec()).await?;
        }
        writer.flush().await?;
        // Yield, so that the server can process the input before the connection closes.
        for _ in 0..16 {
            yield_now().await;
        }
        writer.finish().await?;
        let reply = reader.receive().await.unwrap_or_default();
        // Let the server's timeouts expire. Tokio does not advance its paused clock while a
        // blocking thread waits for the rest of an upload, so advance it by hand.
        for _ in 0..16 {
            advance(Duration::from_secs(60)).await;
        }
        io::Result::Ok(reply)
    };
    let ((), reply) = block_on(async { tokio::try_join!(serve, ask) }).expect("a connection");
    let is_failure = reply.starts_with(b"HTTP/1.") && reply.get(9) != Some(&b'2');
    assert!(reply.is_empty() || is_failure, "{}", String::from_utf8_lossy(&reply));
    true
}

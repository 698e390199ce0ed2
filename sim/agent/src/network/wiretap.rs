//! What somebody who listens between the hosts can read.

use std::{collections::BTreeMap, net::SocketAddr};

use quorate_core::wire::{self, Key, Keyring, SALT_BYTES, Salt, StreamCipher, TAG_BYTES};

use super::Datagram;

/// The first byte of a TLS connection, in both directions.
const TLS_HANDSHAKE: u8 = 0x16;
/// How unencrypted and encrypted gossip begins, in datagrams and streams.
const PLAIN_GOSSIP: &[u8] = b"Q\x01\x00";
const ENCRYPTED_GOSSIP: &[u8] = b"Q\x01\x01";

/// The port that has accepted a connection, and what one side has sent, if that is readable.
type Sent = (u16, Option<Vec<u8>>);

/// A recording of the traffic between hosts, without TLS. Encrypted gossip needs a stolen key.
#[derive(Debug, Default)]
pub(crate) struct Wiretap {
    /// By connection and side.
    streams: BTreeMap<(u64, usize), Sent>,
    datagrams: Vec<(u16, Vec<u8>)>,
    /// The port to which the latest readable bytes have gone.
    pub(crate) last_port: Option<u16>,
    stolen_key: Option<Key>,
    /// What each side has sent on the encrypted gossip connections, if a key is stolen.
    encrypted: BTreeMap<(u64, usize), Vec<u8>>,
}

/// Splits one direction of an encrypted gossip stream into the salt in its head, and its frames.
fn split_head(stream: &[u8]) -> Option<(&Salt, &[u8])> {
    const KEY_ID_BYTES: usize = 4;
    let (label_length, rest) = stream.strip_prefix(ENCRYPTED_GOSSIP)?.split_first()?;
    rest.get(usize::from(*label_length) + KEY_ID_BYTES..)?.split_first_chunk::<SALT_BYTES>()
}

/// Appends the messages in `frames` to `out`, as far as `cipher` opens them.
fn decrypt(mut frames: &[u8], mut cipher: StreamCipher, out: &mut Vec<u8>) -> Option<()> {
    loop {
        let (length, rest) = frames.split_first_chunk()?;
        let (body, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        let (tag, rest) = rest.split_at_checked(TAG_BYTES)?;
        let mut body = body.to_vec();
        cipher.decrypt(length, &mut body, tag).then(|| out.extend(body))?;
        frames = rest;
    }
}

impl Wiretap {
    pub(crate) fn with_key(key: Key) -> Self {
        Self { stolen_key: Some(key), ..Self::default() }
    }

    pub(super) fn note_segment(&mut self, to: SocketAddr, end: (u64, usize), bytes: &[u8]) {
        if to.ip().is_loopback() || !(8300..=8302).contains(&to.port()) {
            return;
        }
        if let Some(all) = self.encrypted.get_mut(&end) {
            all.extend(bytes);
        } else if self.stolen_key.is_some() && bytes.starts_with(ENCRYPTED_GOSSIP) {
            self.encrypted.insert(end, bytes.into());
        }
        let is_readable =
            !bytes.starts_with(&[TLS_HANDSHAKE]) && !bytes.starts_with(ENCRYPTED_GOSSIP);
        let new = || (to.port(), is_readable.then(Vec::new));
        if let (_, Some(all)) = self.streams.entry(end).or_insert_with(new) {
            all.extend(bytes);
            self.last_port = Some(to.port());
        }
    }

    pub(super) fn note_datagram(&mut self, datagram: &Datagram) {
        if datagram.bytes.starts_with(PLAIN_GOSSIP) {
            self.datagrams.push((datagram.to.port(), datagram.bytes.clone()));
            self.last_port = Some(datagram.to.port());
        } else if let Some(key) = &self.stolen_key {
            let opened = wire::peek_datagram(Some(&Keyring::new(key.clone())), &datagram.bytes);
            self.datagrams.extend(opened.map(|bytes| (datagram.to.port(), bytes)));
        }
    }

    /// The messages of the gossip connections that the stolen key opens.
    pub(crate) fn opened_streams(&self) -> Vec<u8> {
        let mut all = Vec::new();
        let Some(key) = &self.stolen_key else { return all };
        for ((id, _), call) in self.encrypted.iter().filter(|((_, side), _)| *side == 0) {
            let reply = self.encrypted.get(&(*id, 1)).and_then(|reply| split_head(reply));
            let Some((call, reply)) = split_head(call).zip(reply) else { continue };
            let (opener, acceptor) = StreamCipher::pair(key, call.0, reply.0);
            decrypt(call.1, opener, &mut all);
            decrypt(reply.1, acceptor, &mut all);
        }
        all
    }

    /// All other traffic that was readable.
    pub(crate) fn readable(&self) -> Vec<u8> {
        let streams = self.streams.values().filter_map(|(_, bytes)| bytes.as_deref());
        let datagrams = self.datagrams.iter().map(|(_, bytes)| bytes.as_slice());
        Vec::from_iter(streams.chain(datagrams)).concat()
    }

    /// If `secret` was readable, says where, with the bytes before it.
    pub(crate) fn find(&self, secret: &[u8]) -> Option<String> {
        let streams = self.streams.values().filter_map(|(what, all)| Some((*what, all.as_ref()?)));
        let datagrams = self.datagrams.iter().map(|(port, bytes)| (*port, bytes));
        streams.chain(datagrams).find_map(|(port, bytes)| {
            let at = bytes.windows(secret.len()).position(|part| part == secret)?;
            let (start, before) = (&bytes[..at.min(40)], &bytes[at.saturating_sub(160)..at]);
            Some(format!("port {port}: {} ... {}", start.escape_ascii(), before.escape_ascii()))
        })
    }

    /// What the caller has sent on the first readable connection to `port`.
    pub(crate) fn first_call(&self, port: u16) -> Option<Vec<u8>> {
        let mut calls =
            self.streams.iter().filter(|((_, side), (to, _))| (*side, *to) == (0, port));
        calls.find_map(|(_, (_, bytes))| bytes.clone())
    }
}

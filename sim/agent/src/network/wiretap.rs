//! What somebody who listens between the hosts can read.

use std::{collections::BTreeMap, net::SocketAddr};

use super::Datagram;

/// The first byte of a TLS connection, in both directions.
const TLS_HANDSHAKE: u8 = 0x16;
/// How unencrypted and encrypted gossip begins, in datagrams and streams.
const PLAIN_GOSSIP: &[u8] = b"Q\x01\x00";
const ENCRYPTED_GOSSIP: &[u8] = b"Q\x01\x01";

/// The port that has accepted a connection, and what one side has sent, if that is readable.
type Sent = (u16, Option<Vec<u8>>);

/// A recording of the traffic between hosts, without TLS and encrypted gossip.
#[derive(Debug, Default)]
pub(crate) struct Wiretap {
    /// By connection and side.
    streams: BTreeMap<(u64, usize), Sent>,
    datagrams: Vec<(u16, Vec<u8>)>,
    /// The port to which the latest readable bytes have gone.
    pub(crate) last_port: Option<u16>,
}

impl Wiretap {
    pub(super) fn note_segment(&mut self, to: SocketAddr, end: (u64, usize), bytes: &[u8]) {
        if to.ip().is_loopback() || !(8300..=8302).contains(&to.port()) {
            return;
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
        }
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

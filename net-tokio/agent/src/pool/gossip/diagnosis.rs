//! Lets `quorate doctor` share the gossip port, the only port that all agents have. Its RPC
//! connections and test datagrams are diverted here before they reach the gossip protocol.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::{Mutex, OnceLock, Weak},
    time::Duration,
};

use quorate_base::transport::Udp as _;
use quorate_host::{net::TcpStream, sync::Lock as _};
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::{Gossip, Shared};
use crate::rpc::link;

/// The beginning of a test datagram. A nonce and zeros follow.
const MAGIC: &[u8; 2] = b"Qt";
/// The size of a large test datagram, which equals that of the largest gossip datagram.
const LARGE_BYTES: usize = 1400;
/// A connection that sends nothing for this long is treated as gossip, and not as RPC.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of RPC connections that wait for the task that answers `quorate doctor`.
const MAX_QUEUED: usize = 128;

/// How many small and large test datagrams have arrived.
pub(crate) type Arrivals = [u8; 2];

pub(crate) struct DivertedStream {
    pub(crate) stream: TcpStream,
    /// Until this is dropped, the connection counts against the gossip port's connection limit.
    pub(crate) gossip_slot: oneshot::Sender<()>,
}

#[derive(Debug, Default)]
pub(super) struct Diversion {
    streams: OnceLock<mpsc::Sender<DivertedStream>>,
    expected: Mutex<BTreeMap<u64, Arrivals>>,
}

impl Diversion {
    /// Counts `datagram` if it belongs to a running UDP test of `quorate doctor`. Otherwise returns
    /// `None`, and the caller treats it as gossip.
    pub(super) fn count(&self, datagram: &[u8]) -> Option<()> {
        let nonce = u64::from_le_bytes(*datagram.strip_prefix(MAGIC)?.first_chunk()?);
        let mut all = self.expected.locked();
        let count = &mut all.get_mut(&nonce)?[usize::from(datagram.len() >= LARGE_BYTES)];
        *count = count.checked_add(1)?;
        Some(())
    }
}

/// The handle through which `quorate doctor` uses the gossip sockets. It does not keep them open.
#[derive(Clone, Debug)]
pub struct TestSockets(pub(super) Weak<Shared>);

impl TestSockets {
    /// Starts diverting RPC connections on the gossip port to the returned receiver.
    pub(crate) fn listen(&self) -> mpsc::Receiver<DivertedStream> {
        let (sender, streams) = mpsc::channel(MAX_QUEUED);
        if let Some(shared) = self.0.upgrade() {
            drop(shared.diversion.streams.set(sender));
        }
        streams
    }

    /// Hands a new connection to the task for `quorate doctor` if its first bytes are those of RPC.
    /// Otherwise returns the connection, to be handled as gossip.
    pub(super) async fn divert(self, stream: TcpStream) -> Option<TcpStream> {
        let doctor = self.0.upgrade().and_then(|shared| shared.diversion.streams.get().cloned());
        let Some(doctor) = doctor else { return Some(stream) };
        let mut first = [0; link::MAGIC.len()];
        // Ignore errors here: the node meets them again at its first read, and ends the stream.
        let _ = timeout(FIRST_BYTES_TIMEOUT, stream.peek(&mut first)).await;
        if first != link::MAGIC {
            return Some(stream);
        }
        let (gossip_slot, released) = oneshot::channel();
        let _ = doctor.send(DivertedStream { stream, gossip_slot }).await;
        let _ = released.await;
        None
    }

    /// The source IP address of this agent's gossip packets.
    pub(crate) fn source(&self) -> io::Result<IpAddr> {
        self.0.upgrade().ok_or(io::ErrorKind::NetworkDown)?.bound.load().source()
    }

    /// Sends a test datagram. If the operating system refuses it, it counts as lost.
    pub(crate) fn send(&self, to: SocketAddr, nonce: u64, is_large: bool) {
        let mut bytes = [&MAGIC[..], &nonce.to_le_bytes()].concat();
        if is_large {
            bytes.resize(LARGE_BYTES, 0);
        }
        if let Some(shared) = self.0.upgrade() {
            let _ = Gossip(shared).try_send_to(&bytes, to);
        }
    }

    /// Counts the arriving test datagrams that carry `nonce`, until the returned counter is
    /// dropped.
    pub(crate) fn expect(&self, nonce: u64) -> DatagramCounter {
        if let Some(shared) = self.0.upgrade() {
            shared.diversion.expected.locked().insert(nonce, [0; 2]);
        }
        DatagramCounter(self.0.clone(), nonce)
    }
}

/// Counts the received datagrams of one UDP test. [`TestSockets::expect`] creates it.
pub(crate) struct DatagramCounter(Weak<Shared>, u64);

impl DatagramCounter {
    pub(crate) fn arrivals(&self) -> Arrivals {
        let counted =
            self.0.upgrade().and_then(|s| s.diversion.expected.locked().get(&self.1).copied());
        counted.unwrap_or_default()
    }
}

impl Drop for DatagramCounter {
    fn drop(&mut self) {
        if let Some(shared) = self.0.upgrade() {
            shared.diversion.expected.locked().remove(&self.1);
        }
    }
}

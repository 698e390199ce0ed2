//! What `quorate doctor` does on the gossip port, which is the only one that all agents have: RPC
//! connections, and test datagrams. The node sees neither.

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
/// The size of a large one: that of the largest gossip datagram.
const LARGE_BYTES: usize = 1400;
/// A connection that says nothing for this long goes to the node.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_secs(2);
/// Connections that wait for the doctor's task.
const MAX_QUEUED: usize = 128;

/// How many small and large test datagrams have arrived.
pub(crate) type Arrivals = [u8; 2];

pub(crate) struct DivertedStream {
    pub(crate) stream: TcpStream,
    /// Until this is dropped, the connection counts against the limit of the gossip port.
    pub(crate) gossip_slot: oneshot::Sender<()>,
}

#[derive(Debug, Default)]
pub(super) struct Diversion {
    streams: OnceLock<mpsc::Sender<DivertedStream>>,
    expected: Mutex<BTreeMap<u64, Arrivals>>,
}

impl Diversion {
    /// Counts a datagram, if it belongs to a running test. It is never answered.
    pub(super) fn count(&self, datagram: &[u8]) -> Option<()> {
        let nonce = u64::from_le_bytes(*datagram.strip_prefix(MAGIC)?.first_chunk()?);
        let mut all = self.expected.locked();
        let count = &mut all.get_mut(&nonce)?[usize::from(datagram.len() >= LARGE_BYTES)];
        *count = count.checked_add(1)?;
        Some(())
    }
}

/// The gossip sockets, as the doctor uses them. It does not keep them open.
#[derive(Clone, Debug)]
pub struct TestSockets(pub(super) Weak<Shared>);

impl TestSockets {
    /// From now on, RPC connections come here.
    pub(crate) fn listen(&self) -> mpsc::Receiver<DivertedStream> {
        let (sender, streams) = mpsc::channel(MAX_QUEUED);
        self.0.upgrade().inspect(|shared| drop(shared.diversion.streams.set(sender)));
        streams
    }

    /// Returns a new connection, unless it is for RPC.
    pub(super) async fn divert(self, stream: TcpStream) -> Option<TcpStream> {
        let doctor = self.0.upgrade().and_then(|shared| shared.diversion.streams.get().cloned());
        let Some(doctor) = doctor else { return Some(stream) };
        let mut first = [0; link::MAGIC.len()];
        // After an error, the node's first read ends the stream.
        let _ = timeout(FIRST_BYTES_TIMEOUT, stream.peek(&mut first)).await;
        if first != link::MAGIC {
            return Some(stream);
        }
        let (gossip_slot, released) = oneshot::channel();
        let _ = doctor.send(DivertedStream { stream, gossip_slot }).await;
        let _ = released.await;
        None
    }

    /// The address from which gossip leaves.
    pub(crate) fn source(&self) -> io::Result<IpAddr> {
        self.0.upgrade().ok_or(io::ErrorKind::NetworkDown)?.bound.load().source()
    }

    /// Sends a test datagram. One that the host refuses counts as lost.
    pub(crate) fn send(&self, to: SocketAddr, nonce: u64, is_large: bool) {
        let mut bytes = [&MAGIC[..], &nonce.to_le_bytes()].concat();
        bytes.resize(if is_large { LARGE_BYTES } else { bytes.len() }, 0);
        let _ = self.0.upgrade().map(|shared| Gossip(shared).try_send_to(&bytes, to));
    }

    /// Counts the datagrams with a nonce, until the result is dropped.
    pub(crate) fn expect(&self, nonce: u64) -> DatagramCounter {
        self.0.upgrade().inspect(|s| _ = s.diversion.expected.locked().insert(nonce, [0; 2]));
        DatagramCounter(self.0.clone(), nonce)
    }
}

/// See [`TestSockets::expect`].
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
        self.0.upgrade().inspect(|shared| _ = shared.diversion.expected.locked().remove(&self.1));
    }
}

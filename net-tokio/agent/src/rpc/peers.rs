//! The connections on which a server sends Raft packets.
//!
//! TCP delivers in order, so a heartbeat would wait for all log entries before it. A server
//! therefore has two connections to each other server: one for entries and snapshots, and one for
//! all other packets. The receiver treats both alike, so it may have any version.
//!
//! The two connections open and close together. Otherwise, a leader whose entries cannot get
//! through would stay leader by its heartbeats, and commit nothing.

use std::{collections::BTreeMap, io, sync::Arc};

use arc_swap::ArcSwap;
use quorate_base::task;
use quorate_catalog::view::View;
use quorate_core::NodeId;
use quorate_host::standby::Standby;
use store::replica::{Packet, TICK};
use tokio::{
    sync::{Notify, mpsc},
    time::sleep,
};

use crate::rpc::{
    keys::Keys,
    link::{Purpose, Reader, Writer, invalid},
    message::encode_packet,
    remote::{Links, Route},
};

/// Maximum number of Raft packets queued for sending on one connection.
const MAX_QUEUED_PACKETS: usize = 4096;

type Queue = mpsc::Receiver<Box<Packet>>;

/// The queues of the two connections to one server.
struct Queues {
    control: mpsc::Sender<Box<Packet>>,
    bulk: mpsc::Sender<Box<Packet>>,
    /// Opens the connections although no packet waits.
    wanted: Arc<Notify>,
}

/// The connections to all other servers.
pub(crate) struct Peers {
    links: Links,
    queues: BTreeMap<NodeId, Queues>,
    /// Polls the connections while the event loop is stalled.
    pub(crate) standby: Standby,
}

impl Peers {
    pub(crate) fn new(view: Arc<ArcSwap<View>>, keys: Keys) -> Self {
        Self { links: Links::new(view, keys), queues: BTreeMap::new(), standby: Standby::default() }
    }

    /// Closes the connections to all nodes for which `is_server` is false.
    pub(crate) fn retain(&mut self, is_server: impl Fn(&NodeId) -> bool) {
        self.queues.retain(|id, _| is_server(id));
    }

    fn queues(&mut self, to: NodeId) -> &Queues {
        self.queues.entry(to).or_insert_with(|| {
            let (control, control_queue) = mpsc::channel(MAX_QUEUED_PACKETS);
            let (bulk, bulk_queue) = mpsc::channel(MAX_QUEUED_PACKETS);
            let wanted = Arc::default();
            let feed = feed(self.links.clone(), to, control_queue, bulk_queue, Arc::clone(&wanted));
            task::spawn(self.standby.clone().connection(feed));
            Queues { control, bulk, wanted }
        })
    }

    /// Asks for the connections to a server to be opened, if they are closed. Call it regularly,
    /// because the request can get lost.
    pub(crate) fn connect(&mut self, to: NodeId) {
        self.queues(to).wanted.notify_waiters();
    }

    /// Sends a packet. It is lost if the connection is slow or broken.
    pub(crate) fn send(&mut self, to: NodeId, packet: Box<Packet>) {
        let queues = self.queues(to);
        let queue = if packet.is_bulk() { &queues.bulk } else { &queues.control };
        let _ = queue.try_send(packet);
    }
}

/// Sends packets to a server. Opens the connections again if one breaks.
async fn feed(links: Links, to: NodeId, mut control: Queue, mut bulk: Queue, wanted: Arc<Notify>) {
    loop {
        let (first_control, first_bulk) = tokio::select! {
            biased;
            packet = control.recv() => match packet {
                Some(packet) => (Some(packet), None),
                None => return,
            },
            Some(packet) = bulk.recv() => (None, Some(packet)),
            () = wanted.notified() => (None, None),
        };
        let Some(route) = Route::of(&links.view.load(), to) else { continue };
        let outdated = links.outdated(route);
        let connect = || Box::pin(links.connect(route, Purpose::Raft));
        let Ok((for_control, for_bulk)) = tokio::try_join!(connect(), connect()) else {
            sleep(2 * TICK).await;
            while control.try_recv().is_ok() || bulk.try_recv().is_ok() {}
            continue;
        };
        let sent = tokio::select! {
            biased;
            () = outdated => Ok(()),
            sent = carry(for_control, first_control, &mut control) => sent,
            sent = carry(for_bulk, first_bulk, &mut bulk) => sent,
        };
        if let Err(e) = sent {
            let to = route.to;
            tracing::debug!(
                addr = %to, error = %e,
                "store: connection to server lost: {to} error={e}"
            );
        }
    }
}

/// Sends `first` and then the packets of `queue`, until the queue or the connection is closed.
async fn carry(
    (mut rd, mut wr): (Reader, Writer),
    mut first: Option<Box<Packet>>,
    queue: &mut Queue,
) -> io::Result<()> {
    let send = async {
        if first.is_none() {
            first = queue.recv().await;
        }
        wr.send_all(first, queue, |packet| encode_packet(&packet)).await
    };
    // Nothing arrives on this connection, but reading shows when it ends. A follower's idle
    // connection would otherwise swallow its first packets after an election.
    tokio::select! {
        biased;
        sent = send => sent,
        read = rd.receive_up_to(0) => read.and(Err(invalid("it has answered a Raft packet"))),
    }
}

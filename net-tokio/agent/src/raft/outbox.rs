//! Sends the Raft server's packets, and its keepalives while it is in a long step.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_core::NodeId;
use quorate_host::{
    standby::{Standby, Watch, Window},
    sync::Lock as _,
};
use store::replica::{Packet, Replica, TICK};
use tokio::time::Instant;

use crate::rpc::peers::Peers;

/// The time without a tick after which the Raft server counts as stalled.
const MIN_STALL: Duration = TICK.saturating_add(Duration::from_millis(20));
/// The longest stall through which a leader stays in office. Its clients wait meanwhile.
const MAX_STALL: Duration = Duration::from_secs(10);

pub(super) struct Outbox {
    pub(super) peers: Peers,
    keepalives: Vec<(NodeId, Box<Packet>)>,
    /// When to send `keepalives`, unless they are renewed first.
    due: Instant,
}

impl Outbox {
    pub(super) fn new(peers: Peers) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self { peers, keepalives: Vec::new(), due: Instant::now() }))
    }

    /// Takes the current keepalives of a replica, which is evidently not in a long step.
    pub(super) fn renew(&mut self, replica: Option<&Replica>) {
        self.keepalives = replica.map(Replica::keepalives).unwrap_or_default();
        self.due = Instant::now() + MIN_STALL;
    }

    fn send_keepalives_if_due(&mut self) {
        if Instant::now() < self.due {
            return;
        }
        self.due = Instant::now() + MIN_STALL;
        for (to, packet) in &self.keepalives {
            self.peers.send(*to, packet.clone());
        }
    }
}

/// Starts the threads that keep Raft running during a stall, until the result is dropped.
pub(super) fn watch(standby: &Standby, outbox: Arc<Mutex<Outbox>>) -> Option<Watch> {
    let window = Window { from: MIN_STALL, to: MAX_STALL };
    let watch = standby.watch(window, move || outbox.locked().send_keepalives_if_due());
    if let Err(e) = &watch {
        tracing::warn!(
            error = %e,
            "store: a large request may cause an election, because a thread cannot start: {e}"
        );
    }
    watch.ok()
}

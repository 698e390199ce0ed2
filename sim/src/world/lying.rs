//! Connects the [dishonest program](crate::dishonest) of a host to the simulated network.

use quorate_core::{StreamAction, StreamId, signed::Signer};

use super::{
    World,
    drive::{datagram_hash, label},
    host::OnStream,
    queue::Plan,
};
use crate::{
    dishonest::Liar,
    keyed::{Draws, Purpose},
};

/// Time between two turns of the program. In each, it sends a datagram and may open a stream.
const TURN_NS: u64 = 20_000_000;

impl World {
    /// Starts the program on a running client. When its time is up, the host's agent is killed too,
    /// because nothing is promised to a member that has contradicted itself.
    pub(super) fn begin_lying(&mut self, h: usize, lasts: u64) {
        let host = &self.hosts[h];
        let Some(node) = &host.node else { return };
        if host.is_server || host.liar.is_some() {
            return;
        }
        let signer = Signer { authority_secret: None, ..self.signer(h) };
        let draws = Draws::new(self.scenario.cluster.seed, Purpose::Lie, h as u64);
        let liar = Liar::new(draws, label(), signer, node.record().clone());
        self.checker.distrusts(host.identity);
        self.allowed.liars.insert(host.identity, host.name.clone());
        self.queue.plan(self.now, Plan::Lie(h as u32, host.life));
        self.queue.plan(self.now + lasts, Plan::Exit(h as u32, host.life));
        self.hosts[h].liar = Some(Box::new(liar));
    }

    pub(super) fn lies(&mut self, h: usize, life: u32) {
        if self.hosts[h].life != life {
            return;
        }
        let Some(mut liar) = self.hosts[h].liar.take() else { return };
        liar.keys = self.hosts[h].keys.clone();
        let last = self.hosts.len() as u64 - 1;
        let victim = liar.draws.between(1, last) as usize;
        let sender = if liar.draws.percent(30) { liar.draws.between(1, last) as usize } else { h };
        let to = self.hosts[victim].addr;
        if victim != h {
            if let Some(bytes) = liar.datagram() {
                self.genuine.insert(datagram_hash(&bytes));
                self.travel(h, victim as u32, self.hosts[sender].addr, to, bytes);
            }
            if liar.draws.percent(50) {
                self.stream_action(h, StreamAction::Open { id: liar.open(), to });
            }
        }
        self.hosts[h].liar = Some(liar);
        self.queue.plan(self.now + TURN_NS, Plan::Lie(h as u32, life));
    }

    /// Passes the event of a stream to the dishonest program. Returns `false` if the stream is the
    /// agent's.
    pub(super) fn liar_takes(&mut self, h: usize, id: StreamId, what: &OnStream) -> bool {
        let Some(liar) = &mut self.hosts[h].liar else { return false };
        if matches!(what, OnStream::Accepted) && liar.draws.percent(60) {
            liar.adopt(id);
        }
        if !liar.owns(id) {
            return false;
        }
        let bytes = match what {
            OnStream::Accepted | OnStream::Connected => liar.on_stream(id, &[]),
            OnStream::Data(bytes) => liar.on_stream(id, bytes),
            OnStream::Finished | OnStream::Failed(_) => {
                liar.forget(id);
                self.stream_action(h, StreamAction::Close { id });
                return true;
            }
        };
        if !bytes.is_empty() {
            self.stream_action(h, StreamAction::Write { id, bytes });
        }
        true
    }
}

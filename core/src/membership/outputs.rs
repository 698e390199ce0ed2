//! The outputs of a node: datagrams, stream actions, state to save, events and the next timeout.
//! The code that does the I/O (the driver) polls them after each input.

use alloc::vec::Vec;

use super::{Node, context::Outgoing, detect::REPEATED, sharing, spread::Topic};
use crate::{
    config::Limits,
    durable::Persist,
    event::Event,
    identity::NodeId,
    record::State,
    stats::{Counter, Measurement},
    stream::{StreamAction, Transmit},
    time::Instant,
    wire::{self, Brief, Message, Packed},
};

impl Node {
    /// Writes the next datagram into `buf`, which is cleared first.
    pub fn poll_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        self.cx.now = now;
        while let Some((to, next)) = self.cx.datagrams.pop_front() {
            self.cx.envelope.begin(buf);
            let empty = buf.len();
            let stamp = match next {
                Outgoing::Refusal { .. } => Some(self.admission.refusal_stamp()),
                _ => self.admission.stamp(&self.cx, &self.members, next.receiver()),
            };
            let is_gossip = matches!(next, Outgoing::Gossip { .. });
            self.write(next, buf);
            if buf.len() == empty {
                continue;
            }
            if let Some(stamp) = stamp
                && buf.len() <= self.cx.datagram_room()
                && wire::needs_stamp(&buf[empty..])
            {
                wire::append_message(&stamp, buf);
            }
            self.cx.envelope.finish(buf);
            self.cx.count(Counter::DatagramsOut);
            self.cx.stats.add(Counter::DatagramBytesOut, buf.len() as u64);
            self.cx.stats.activity.gossip_datagrams += u64::from(is_gossip);
            return Some(Transmit { to, len: buf.len() });
        }
        None
    }

    fn write(&mut self, o: Outgoing, buf: &mut Vec<u8>) {
        let cx = &self.cx;
        let members = &self.members;
        match o {
            Outgoing::Ping { target, cookie } => {
                let from = members.sender();
                let mark = wire::Mark::new(cookie, target);
                let ping = wire::Ping { cookie, from, target: mark, root: self.digest() };
                wire::append_message(&Message::Ping(ping), buf);
                let is_brief = cx.enforced().is_some() && cookie & REPEATED != 0;
                let append = |claim: &Packed, buf: &mut Vec<u8>| {
                    if is_brief {
                        Brief::of(claim).append(buf);
                    } else {
                        buf.extend_from_slice(claim.message());
                    }
                };
                if let Some(m) = members.get(target).filter(|m| m.state() != State::Alive)
                    && buf.len() + m.claim.message().len() <= cx.datagram_room()
                {
                    append(&m.claim, buf);
                    let own = members.my_claim();
                    if !m.is_live() && buf.len() + own.message().len() <= cx.datagram_room() {
                        // After a partition, the target may list this node as failed, too, so add
                        // this node's own record and state.
                        append(own, buf);
                    }
                }
                // Each copy of an update counts towards its retransmit limit. After a loss of many
                // hosts, the pings to them would use that up before any survivor has the update.
                let is_doubtful = self.detect.probes.is_for_census(cookie);
                if members.is_alive(target) && !is_doubtful {
                    self.spread.fill(cx, members, target, buf);
                }
                self.append_catalog_digest(target, buf);
            }
            Outgoing::Heartbeat { id, next_ms, steady } => {
                let from = members.sender();
                let root = self.digest();
                let heartbeat = wire::Heartbeat { from, root, next_ms, steady };
                wire::append_message(&Message::Heartbeat(heartbeat), buf);
                self.piggyback(id, buf);
            }
            Outgoing::Message { message, piggyback } => {
                wire::append_message(&message, buf);
                if let Some(id) = piggyback {
                    self.piggyback(id, buf);
                }
            }
            Outgoing::Refusal { not_me } => wire::append_message(&Message::NotMe(not_me), buf),
            Outgoing::Brief(brief) => brief.append(buf),
            Outgoing::Claim { about } => {
                let claim = members.claim(about).or_else(|| members.last_claim(about));
                if let Some(claim) = claim {
                    buf.extend_from_slice(claim.message());
                }
            }
            Outgoing::BootstrapReport { id, echo } => {
                let report = self.bootstrap.report(cx, members, id, echo);
                let report = Message::BootstrapReport(report);
                if let Some(seal) = self.seal_report(id, &report) {
                    seal.append(buf);
                }
                wire::append_message(&report, buf);
            }
            Outgoing::Gossip { id, topic: Topic::Membership } => {
                self.spread.fill(cx, members, id, buf);
            }
            Outgoing::Gossip { id, topic: Topic::Catalog } => {
                if sharing::understands(cx, members, id) {
                    self.catalog_spread.fill(cx, members, id, buf);
                }
            }
        }
    }

    /// Fills the rest of a datagram with updates, and with the digest of the catalog.
    fn piggyback(&mut self, to: NodeId, buf: &mut Vec<u8>) {
        self.spread.fill(&self.cx, &self.members, to, buf);
        self.append_catalog_digest(to, buf);
    }

    fn append_catalog_digest(&mut self, to: NodeId, buf: &mut Vec<u8>) {
        if let Some(d) = self.sharing.digest(&self.cx, &self.members, to)
            && buf.len() + sharing::DIGEST_BYTES <= self.cx.datagram_room()
        {
            wire::append_message(&d, buf);
        }
    }

    /// The limits that the node was created with.
    pub fn limits(&self) -> &Limits {
        &self.cx.config.limits
    }

    /// Encoded size of the member list in bytes. Answering a join writes that much to a stream in
    /// one go.
    pub const fn member_list_bytes(&self) -> usize {
        self.members.bytes()
    }

    /// The next action on a stream, in order.
    pub fn poll_stream(&mut self) -> Option<StreamAction> {
        self.cx.stream_actions.pop_front()
    }

    /// The newest state to write to disk, if it was not taken yet.
    pub const fn poll_persist(&mut self) -> Option<Persist> {
        self.cx.unsaved.take()
    }

    /// The next event, in order.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.cx.next_event()
    }

    /// The next value for the metrics, in any order. A driver need not take them.
    #[doc(hidden)]
    pub fn poll_measurement(&mut self) -> Option<Measurement> {
        self.cx.stats.measurements.pop()
    }

    /// When to call [`Node::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.cx.timers.next()
    }
}

//! What the driver takes from a node after each input.

use alloc::vec::Vec;
use core::net::SocketAddr;

use super::{Node, context::Outgoing, sharing, spread::Topic};
use crate::{
    config::Limits,
    durable::Persist,
    event::Event,
    identity::NodeId,
    record::State,
    stats::Counter,
    stream::{StreamAction, Transmit},
    time::Instant,
    wire::{self, Message},
};

impl Node {
    /// Writes the next datagram into `buf`, which is cleared first.
    pub fn poll_transmit(&mut self, now: Instant, buf: &mut Vec<u8>) -> Option<Transmit> {
        self.cx.now = now;
        while let Some(next) = self.cx.datagrams.pop_front() {
            self.cx.envelope.begin(buf);
            let empty = buf.len();
            let stamp = match next {
                Outgoing::Refusal { .. } => Some(self.admission.refusal_stamp()),
                _ => self.admission.stamp(&self.cx, &self.members, next.receiver()),
            };
            let to = self.write(next, buf);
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
            return Some(Transmit { to, len: buf.len() });
        }
        None
    }

    fn write(&mut self, o: Outgoing, buf: &mut Vec<u8>) -> SocketAddr {
        let (cx, members) = (&self.cx, &self.members);
        match o {
            Outgoing::Ping { to, target, cookie } => {
                let (from, mark) = (members.sender(), wire::Mark::new(cookie, target));
                let ping = wire::Ping { cookie, from, target: mark, root: self.digest() };
                wire::append_message(&Message::Ping(ping), buf);
                if let Some(m) = members.get(target).filter(|m| m.state() != State::Alive)
                    && buf.len() + m.claim.message().len() <= cx.datagram_room()
                {
                    buf.extend_from_slice(m.claim.message());
                    let own = members.my_claim().message();
                    if !m.is_live() && buf.len() + own.len() <= cx.datagram_room() {
                        // The target may hold this node for gone, too.
                        buf.extend_from_slice(own);
                    }
                }
                self.piggyback(target, buf);
                self.append_catalog_digest(target, buf);
                to
            }
            Outgoing::Heartbeat { to, id, next_ms, steady } => {
                let (from, root) = (members.sender(), self.digest());
                let heartbeat = wire::Heartbeat { from, root, next_ms, steady };
                wire::append_message(&Message::Heartbeat(heartbeat), buf);
                self.piggyback(id, buf);
                self.append_catalog_digest(id, buf);
                to
            }
            Outgoing::Message { to, message, piggyback } => {
                wire::append_message(&message, buf);
                if let Some(id) = piggyback {
                    self.piggyback(id, buf);
                    self.append_catalog_digest(id, buf);
                }
                to
            }
            Outgoing::Refusal { to, not_me } => {
                wire::append_message(&Message::NotMe(not_me), buf);
                to
            }
            Outgoing::Claim { to, about } => {
                let claim = members.claim(about).or_else(|| members.last_claim(about));
                claim.into_iter().for_each(|c| buf.extend_from_slice(c.message()));
                to
            }
            Outgoing::BootstrapReport { to, id, echo } => {
                let report = self.bootstrap.report(cx, members, id, echo);
                wire::append_message(&Message::BootstrapReport(report), buf);
                to
            }
            Outgoing::Gossip { to, id, topic: Topic::Membership } => {
                self.piggyback(id, buf);
                to
            }
            Outgoing::Gossip { to, id, topic: Topic::Catalog } => {
                if sharing::understands(cx, members, id) {
                    self.records.fill(cx, members, id, buf);
                }
                to
            }
        }
    }

    fn piggyback(&mut self, to: NodeId, buf: &mut Vec<u8>) {
        self.spread.fill(&self.cx, &self.members, to, buf);
    }

    fn append_catalog_digest(&self, to: NodeId, buf: &mut Vec<u8>) {
        if let Some(d) = self.sharing.digest(&self.cx, &self.members, to)
            && buf.len() + sharing::DIGEST_BYTES <= self.cx.datagram_room()
        {
            wire::append_message(&d, buf);
        }
    }

    /// The limits that it was created with.
    pub fn limits(&self) -> &Limits {
        &self.cx.config.limits
    }

    /// Size of the member list on a stream in bytes. A join writes it at once.
    pub const fn member_list_bytes(&self) -> usize {
        self.members.bytes()
    }

    /// The next action on a stream, in order.
    pub fn poll_stream(&mut self) -> Option<StreamAction> {
        self.cx.stream_actions.pop_front()
    }

    /// The newest state to write to disk, if it was not taken yet.
    pub const fn poll_persist(&mut self) -> Option<Persist> {
        self.cx.next_persist()
    }

    /// The next event, in order.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.cx.next_event()
    }

    /// When to call [`Node::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.cx.timers.next()
    }
}

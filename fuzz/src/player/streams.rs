//! Simulates the peers at the other end of the fuzzed node's TCP streams.

use quorate_core::{
    StreamAction, StreamError, StreamEvent, StreamId,
    wire::{self, FrameReader, Message, Purpose, Salt, StreamCipher},
};
use sim::corpus::tape::{Step, Stream};
use std::{collections::BTreeMap, net::SocketAddr};

use crate::{RECORDED, frames, key, label};

/// A [`StreamEvent`] that owns its bytes.
pub(super) enum Event {
    /// Another host connects.
    Accepted(SocketAddr),
    /// A connection that the node opened is established.
    Connected,
    /// Bytes arrive.
    Data(Vec<u8>),
    /// The other side sends no more.
    Finished,
    /// The stream failed.
    Failed(StreamError),
}

impl Event {
    /// Borrows this event in the form that `Node::handle_stream` takes.
    pub(super) fn as_event(&self) -> StreamEvent<'_> {
        match self {
            Self::Accepted(from) => StreamEvent::Accepted { from: *from },
            Self::Connected => StreamEvent::Connected,
            Self::Data(b) => StreamEvent::Data(b),
            Self::Finished => StreamEvent::Finished,
            Self::Failed(e) => StreamEvent::Failed(*e),
        }
    }
}

/// The other end of one stream.
#[derive(Default)]
struct Peer {
    /// Reads the node's messages.
    reader: FrameReader,
    head_said: bool,
    /// Encrypts the messages to the node.
    seal: Option<StreamCipher>,
    /// The random number in the node's TCP probe, which the ack must echo.
    cookie: Option<u64>,
    /// Number of bytes sent to the node.
    bytes: usize,
}

/// All open streams of a node, and all streams in the order in which they were opened.
#[derive(Default)]
pub(super) struct Streams {
    peers: BTreeMap<StreamId, Peer>,
    accepted: Vec<StreamId>,
    opened: Vec<StreamId>,
}

impl Streams {
    /// Number of open streams.
    pub(super) fn open(&self) -> usize {
        self.peers.len()
    }

    /// Number of bytes sent on open streams. The node may still hold them.
    pub(super) fn waiting_bytes(&self) -> usize {
        self.peers.values().map(|p| p.bytes).sum()
    }

    /// Carries out a stream action that the node has requested, and parses any bytes that it
    /// writes.
    pub(super) fn obey(&mut self, action: StreamAction, sealed: bool) {
        match action {
            StreamAction::Open { id, .. } => {
                self.opened.push(id);
                self.peers.insert(id, Peer::default());
            }
            StreamAction::Write { id, bytes } => {
                if let Some(p) = self.peers.get_mut(&id) {
                    p.read(id, &bytes, sealed);
                }
            }
            StreamAction::Close { id } | StreamAction::Abort { id } => {
                self.peers.remove(&id);
            }
        }
    }

    fn find(&self, s: Stream) -> Option<StreamId> {
        let all = if s.accepted { &self.accepted } else { &self.opened };
        let n = usize::from(s.number);
        // If the numbered stream is closed, use another open one, so that the step is not wasted.
        let named = all.get(n).filter(|id| self.peers.contains_key(id));
        named.copied().or_else(|| {
            let open = self.peers.keys().filter(|id| id.is_accepted() == s.accepted);
            let count = open.clone().count();
            open.copied().nth(n.checked_rem(count)?)
        })
    }

    /// Translates a recorded step into the stream events to deliver to the node.
    pub(super) fn step(&mut self, step: Step<'_>, sealed: bool) -> Option<Vec<(StreamId, Event)>> {
        let one = |id, event| Some(vec![(id, event)]);
        match step {
            Step::Accepted { from } => {
                let id = StreamId::accepted(self.accepted.len() as u64 + 1);
                self.accepted.push(id);
                self.peers.insert(id, Peer::default());
                one(id, Event::Accepted(SocketAddr::from(([10, 0, 0, from], 40_000))))
            }
            Step::Connected(s) => one(self.find(s)?, Event::Connected),
            Step::Said { on, tag, body } => {
                let id = self.find(on)?;
                let p = self.peers.get_mut(&id)?;
                let head = p.head(id, sealed);
                p.bytes += head.len();
                if sealed {
                    return if head.is_empty() { Some(vec![]) } else { one(id, Event::Data(head)) };
                }
                let (tag, body) = p.with_right_cookie(tag, body);
                let bytes = [head, frames::frame(tag, &body)].concat();
                p.bytes += bytes.len();
                one(id, Event::Data(bytes))
            }
            Step::Bytes { on, bytes } => {
                let id = self.find(on)?;
                let p = self.peers.get_mut(&id)?;
                p.bytes += bytes.len();
                p.head_said = true;
                one(id, Event::Data(bytes.to_vec()))
            }
            Step::Finished(s) => one(self.find(s)?, Event::Finished),
            Step::Failed(s, e) => {
                let id = self.find(s)?;
                self.peers.remove(&id);
                let all = [
                    StreamError::Refused,
                    StreamError::Reset,
                    StreamError::Unreachable,
                    StreamError::TimedOut,
                ];
                one(id, Event::Failed(all[usize::from(e) % all.len()]))
            }
            _ => None,
        }
    }

    /// Encrypts a message for the node. Returns `None` until the stream's key is agreed.
    pub(super) fn say_sealed(
        &mut self,
        on: Stream,
        tag: u8,
        body: &[u8],
    ) -> Option<(StreamId, Event)> {
        let id = self.find(on)?;
        let p = self.peers.get_mut(&id)?;
        let (tag, body) = p.with_right_cookie(tag, body);
        let m = Message::decode(tag, &body).ok()??;
        let mut bytes = Vec::new();
        wire::append_encrypted_frame(&m, p.seal.as_mut()?, &mut bytes);
        p.bytes += bytes.len();
        Some((id, Event::Data(bytes)))
    }
}

impl Peer {
    const SALT: Salt = [9; 16];

    /// Returns this end's stream header on the first call, and no bytes afterwards.
    fn head(&mut self, id: StreamId, sealed: bool) -> Vec<u8> {
        if std::mem::replace(&mut self.head_said, true) {
            return Vec::new();
        }
        if !sealed {
            return wire::stream_head(&label());
        }
        self.agree(id);
        wire::encrypted_stream_head(&label(), key(RECORDED).id(), &Self::SALT)
    }

    /// Derives the stream's encryption keys, once the node has sent the header with its salt.
    fn agree(&mut self, id: StreamId) {
        let Some((_, theirs)) = self.reader.key() else { return };
        if self.seal.is_some() {
            return;
        }
        let (opener, acceptor) =
            if id.is_accepted() { (Self::SALT, theirs) } else { (theirs, Self::SALT) };
        let (forth, back) = StreamCipher::pair(&key(RECORDED), &opener, &acceptor);
        let (ours, theirs) = if id.is_accepted() { (forth, back) } else { (back, forth) };
        self.seal = Some(ours);
        self.reader.decrypt_with(theirs);
    }

    /// Parses the bytes that the node has written to this stream.
    fn read(&mut self, id: StreamId, bytes: &[u8], sealed: bool) {
        self.reader.push(bytes);
        let head = self.reader.label().expect("S8: no head of a stream");
        assert!(head.is_some(), "S8: half a head");
        if sealed && self.reader.key().is_some() {
            self.agree(id);
        }
        // Stop at an error, which is normal if the node uses a key that this peer lacks.
        while let Ok(Some(m)) = self.reader.next_message() {
            if let Message::Hello(h) = m
                && let Purpose::Probe { cookie, .. } = h.purpose
            {
                self.cookie = Some(cookie);
            }
        }
    }

    fn with_right_cookie(&self, tag: u8, body: &[u8]) -> (u8, Vec<u8>) {
        if let (Some(cookie), Ok(Some(Message::StreamAck(mut a)))) =
            (self.cookie, Message::decode(tag, body))
        {
            a.cookie = cookie;
            let mut out = Vec::new();
            Message::StreamAck(a).encode_body(&mut out);
            return (tag, out);
        }
        (tag, body.to_vec())
    }
}

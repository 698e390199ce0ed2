//! A test bench with one real gossip node (the agent), which records all that the agent sends.
//! Packets take no time. Times are in milliseconds.
//!
//! The fake peers accept streams and answer pings automatically. A test scripts all other messages.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use quorate_core::{
    BoundedVec, Claim, Command, CommandError, CommandOutcome, Config, Event, Evidence, Instant,
    JoinError, Limits, Node, NodeId, PROTOCOL_VERSIONS, Record, State, Statement, StreamAction,
    StreamError, StreamEvent, StreamId, Tuning, Version,
    catalog::{CatalogCopy, Top},
    wire::{
        self, Ack, ClaimList, FrameReader, Hello, Mark, Message, Packed, Ping, Purpose, Sender,
        Tops, Welcome,
    },
};

use crate::{
    drill::{
        Checked,
        gossip::pool::{Records, client, take_records},
    },
    keyed::Draws,
};

pub(super) type Peer = Arc<Record>;

pub(super) const DONE: Message = Message::Done(());
/// A source address that belongs to no member.
pub(super) const OUTSIDER: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::new(10, 9, 9, 9)), 8301);
/// A node ID that belongs to no member. Tests name it as the reporter of a suspicion or a failure.
pub(super) const WITNESS: NodeId = NodeId::from_random([9; 16]);

/// A message that the agent under test has sent in a datagram.
#[derive(Debug)]
pub(super) struct Sent {
    pub(super) to: SocketAddr,
    pub(super) message: Message,
    pub(super) is_beside_ping: bool,
}

pub(super) struct Stream {
    id: StreamId,
    pub(super) addr: SocketAddr,
    pub(super) began: u64,
    /// What the stream is for, such as a join, from the agent's `Hello`. `None` if a peer opened
    /// it.
    pub(super) purpose: Option<Purpose>,
    pub(super) is_open: bool,
    inbox: Vec<Message>,
    reader: FrameReader,
    has_head: bool,
}

pub(super) struct Bench {
    pub(super) draws: Draws,
    pub(super) now: u64,
    /// The agent's configuration. `config.durable` serves as its disk.
    pub(super) config: Config,
    pub(super) node: Node,
    /// Addresses that answer no ping.
    pub(super) mute: BTreeSet<SocketAddr>,
    /// Addresses that answer no ping and also refuse streams.
    pub(super) dead: BTreeSet<SocketAddr>,
    /// Number of the agent's next connection attempts that get no answer.
    pub(super) lost_connects: usize,
    /// Whether peers put a wrong digest into pings and acks, as if their member lists differed.
    pub(super) differs: bool,
    pub(super) sent: Vec<Sent>,
    pub(super) datagrams: usize,
    /// All streams so far. Tests refer to a stream by its index in this list.
    pub(super) streams: Vec<Stream>,
    pub(super) events: Vec<Event>,
    pub(super) writes: usize,
    pub(super) index: Records,
    /// Number of catalog changes that the node has emitted singly, and not in a compressed set.
    pub(super) changes: usize,
    pub(super) invalid: Option<String>,
    places: BTreeMap<StreamId, usize>,
    hosts: usize,
}

pub(super) fn claim(peer: &Peer, statement: Statement) -> Claim {
    Claim { record: Arc::clone(peer), statement }
}

pub(super) fn alive(peer: &Peer) -> Claim {
    claim(peer, Statement::Alive)
}

pub(super) fn left(peer: &Peer) -> Claim {
    claim(peer, Statement::Left { by: peer.id, prune: false })
}

pub(super) fn pruned(peer: &Peer) -> Claim {
    claim(peer, Statement::Left { by: WITNESS, prune: true })
}

pub(super) const fn suspicion(evidence: Evidence) -> Statement {
    Statement::Suspect { by: WITNESS, evidence, confirmations: 0 }
}

/// A copy of the member record `peer`, with the next incarnation and `change` applied.
pub(super) fn changed(peer: &Peer, change: impl FnOnce(&mut Record)) -> Peer {
    let mut record = Record::clone(peer);
    record.version.incarnation += 1;
    change(&mut record);
    Arc::new(record)
}

pub(super) fn list(claims: impl IntoIterator<Item = Claim>) -> Vec<Message> {
    let packed: Vec<_> = claims.into_iter().map(Packed::new).collect();
    ClaimList::pack(packed.iter().map(|p| &**p)).into_iter().map(Message::Claims).collect()
}

/// The IDs of all members in the member lists that `messages` carry.
pub(super) fn listed(messages: &[Message]) -> BTreeSet<NodeId> {
    let mut ids = BTreeSet::new();
    for message in messages {
        if let Message::Claims(all) = message {
            ids.extend(all.bodies().flatten().filter_map(Packed::peek_id));
        }
    }
    ids
}

pub(super) fn welcome(peer: &Peer) -> Message {
    Message::Welcome(Welcome { record: Record::clone(peer) })
}

/// Builds the `Tops` message of a catalog sync. `items` has the latest change of each member's
/// records. The message says that all hash buckets of the two catalogs differ.
pub(super) fn tops(items: Vec<(NodeId, Top)>, last: bool) -> Message {
    Message::Tops(Tops { bits: [u64::MAX; 4], items: BoundedVec::truncated(items), last })
}

pub(super) fn is_welcome(messages: &[Message]) -> bool {
    matches!(messages, [Message::Welcome(_), ..])
}

impl Bench {
    /// Creates the test bench. A test can adjust the configuration before it calls `start`.
    pub(super) fn new(mut draws: Draws) -> Checked<Self> {
        let tuning = Arc::new(Tuning { observers: 0, ..Tuning::default() });
        let config = client(0, &mut draws, tuning, Arc::default())?;
        let node = Node::new(config.clone(), [0; 32], Instant::ZERO).map_err(|e| e.to_string())?;
        Ok(Self {
            draws,
            now: 10_000,
            config,
            node,
            mute: BTreeSet::new(),
            dead: BTreeSet::new(),
            lost_connects: 0,
            differs: false,
            sent: Vec::new(),
            datagrams: 0,
            streams: Vec::new(),
            events: Vec::new(),
            writes: 0,
            index: Records::new(),
            changes: 0,
            invalid: None,
            places: BTreeMap::new(),
            hosts: 0,
        })
    }

    pub(super) fn tuning(&mut self) -> &mut Tuning {
        Arc::make_mut(&mut self.config.tuning)
    }

    pub(super) fn limits(&mut self) -> &mut Limits {
        Arc::make_mut(&mut self.config.limits)
    }

    pub(super) const fn clock(&self) -> Instant {
        Instant::from_nanos(self.now * 1_000_000)
    }

    pub(super) const fn id(&self) -> NodeId {
        self.config.durable.id
    }

    /// Creates the member record of a new fake peer, which the agent does not know yet.
    pub(super) fn peer(&mut self) -> Checked<Peer> {
        self.hosts += 1;
        let tuning = Arc::clone(&self.config.tuning);
        let limits = Arc::clone(&self.config.limits);
        let Config { durable, name, addr, .. } =
            client(self.hosts, &mut self.draws, tuning, limits)?;
        let version = Version { generation: 3, incarnation: 1 };
        let protocol = PROTOCOL_VERSIONS;
        Ok(Arc::new(Record { version, protocol, ..Record::of_client(durable.id, name, addr) }))
    }

    pub(super) fn peers(&mut self, count: usize) -> Checked<Vec<Peer>> {
        (0..count).map(|_| self.peer()).collect()
    }

    // ---- the agent ----

    pub(super) fn start(&mut self) -> Checked {
        self.start_with(CatalogCopy::default())
    }

    pub(super) fn start_with(&mut self, copy: CatalogCopy) -> Checked {
        self.boot(copy).map(|()| self.drain())
    }

    /// Starts the agent, but leaves its first disk write pending until the next input.
    pub(super) fn boot(&mut self, copy: CatalogCopy) -> Checked {
        let seed = [0; 32].map(|_| self.draws.bits() as u8);
        self.node =
            Node::new(self.config.clone(), seed, self.clock()).map_err(|e| e.to_string())?;
        self.node.restore_catalog(copy);
        (self.streams, self.places, self.index) = Default::default();
        self.measure();
        Ok(())
    }

    /// Lets the agent join through the first of `peers`, which answers with the list of all
    /// `peers`. `promise` is an optional message to send before that list.
    pub(super) fn enter(&mut self, peers: &[Peer], promise: Option<Message>) -> Checked {
        let s = self.join(&peers[0])?;
        self.say(s, [welcome(&peers[0])].into_iter().chain(promise));
        ensure!(self.node.member(peers[0].id).is_some_and(|m| m.verified), "nobody has answered");
        self.say(s, list(peers.iter().map(alive)).into_iter().chain([DONE]));
        ensure_eq!(self.join_result(&peers[0]), Some(Ok(peers.len())), "the join");
        Ok(())
    }

    /// Starts the agent, joins it to `count` new members without services, and waits until gossip
    /// has settled. Returns the members.
    pub(super) fn form(&mut self, count: usize) -> Checked<Vec<Peer>> {
        let peers = self.peers(count)?;
        self.start()?;
        self.enter(&peers, None)?;
        let s = self.only(Purpose::Catalog)?;
        self.say(s, [tops(Vec::new(), true), DONE]);
        self.wait(1500);
        self.measure();
        Ok(peers)
    }

    /// Begins a measurement by clearing the recorded datagrams, events and disk writes.
    pub(super) fn measure(&mut self) {
        (self.sent, self.datagrams, self.events, self.writes) = Default::default();
    }

    pub(super) fn command(&mut self, command: Command) -> Result<CommandOutcome, CommandError> {
        let result = self.node.command(self.clock(), command);
        self.drain();
        result
    }

    pub(super) fn order(&mut self, command: Command) -> Checked {
        self.command(command).map(drop).map_err(|e| e.to_string())
    }

    /// Begins a join, and returns its stream.
    pub(super) fn join(&mut self, via: &Peer) -> Checked<usize> {
        let s = self.streams.len();
        self.order(Command::Join { addr: via.addr })?;
        self.streams.get(s).map(|_| s).ok_or_else(|| "a join opens no stream".into())
    }

    pub(super) fn join_result(&self, via: &Peer) -> Option<Result<usize, JoinError>> {
        self.events.iter().rev().find_map(|event| match event {
            Event::JoinFinished { addr, result, .. } if *addr == via.addr => Some(result.clone()),
            _ => None,
        })
    }

    pub(super) fn state(&self, peer: &Peer) -> Option<State> {
        self.node.member(peer.id).map(|member| member.state)
    }

    pub(super) fn wait(&mut self, time: u64) {
        let end = self.now + time;
        while let Some(due) = self.node.poll_timeout().map(|at| at.as_nanos().div_ceil(1_000_000))
            && due <= end
        {
            self.now = self.now.max(due);
            self.node.handle_timeout(self.clock());
            self.drain();
        }
        self.now = end;
    }

    // ---- datagrams ----

    fn deliver(&mut self, from: SocketAddr, message: &Message) {
        let head = wire::stream_head(&self.config.label);
        let mut bytes = Vec::new();
        wire::begin_datagram(&head, &mut bytes);
        wire::append_message(message, &mut bytes);
        wire::finish_datagram(&head, &mut bytes);
        self.node.handle_datagram(self.clock(), from, &bytes);
    }

    pub(super) fn gossip(&mut self, from: SocketAddr, message: &Message) {
        self.deliver(from, message);
        self.drain();
    }

    pub(super) fn tell(&mut self, claim: Claim) {
        self.gossip(OUTSIDER, &Message::Claim(claim));
    }

    /// Makes the agent declare `peer` failed, by sending it a suspicion that nobody refutes.
    pub(super) fn fail(&mut self, peer: &Peer) -> Checked {
        self.tell(claim(peer, suspicion(Evidence::Refused)));
        self.wait(310);
        ensure!(self.state(peer).is_none_or(|state| state == State::Failed), "nobody fails");
        Ok(())
    }

    fn root(&self) -> u64 {
        self.node.digest() ^ u64::from(self.differs)
    }

    pub(super) fn ping(&mut self, peer: &Peer) {
        let cookie = self.draws.bits();
        let from = Sender { id: peer.id, version: peer.version };
        let ping = Ping { cookie, from, target: Mark::new(cookie, self.id()), root: self.root() };
        self.gossip(peer.addr, &Message::Ping(ping));
    }

    /// The destination of each recorded datagram message for which `matches` returns true.
    pub(super) fn receivers(&self, matches: impl Fn(&Message) -> bool) -> Vec<SocketAddr> {
        self.sent.iter().filter(|sent| matches(&sent.message)).map(|sent| sent.to).collect()
    }

    pub(super) fn pings(&self, peer: &Peer) -> usize {
        let pinged = self.receivers(|m| matches!(m, Message::Ping(_)));
        pinged.into_iter().filter(|to| *to == peer.addr).count()
    }

    /// The version and state of member `about` that the agent last gossiped to the address `to`.
    pub(super) fn told(&self, to: SocketAddr, about: &Peer) -> Option<(Version, State)> {
        self.sent.iter().rev().find_map(|sent| match &sent.message {
            Message::Claim(c) if sent.to == to && c.id() == about.id => Some(c.rank()),
            _ => None,
        })
    }

    // ---- streams ----

    fn add_stream(&mut self, id: StreamId, addr: SocketAddr) -> usize {
        let (purpose, inbox, reader, has_head) = Default::default();
        let s = self.streams.len();
        let began = self.now;
        let is_open = true;
        self.streams.push(Stream { id, addr, began, purpose, is_open, inbox, reader, has_head });
        self.places.insert(id, s);
        s
    }

    /// Lets `peer` open a stream to the agent and send its `Hello`. Returns the stream's index.
    pub(super) fn call(&mut self, peer: &Peer, purpose: Purpose) -> usize {
        self.call_from(peer.addr, peer, purpose)
    }

    pub(super) fn call_from(&mut self, from: SocketAddr, peer: &Peer, purpose: Purpose) -> usize {
        let id = StreamId::accepted(self.streams.len() as u64);
        let s = self.add_stream(id, from);
        self.node.handle_stream(self.clock(), id, StreamEvent::Accepted { from });
        self.say(s, [Message::Hello(Hello { purpose, record: Record::clone(peer) })]);
        s
    }

    pub(super) fn say(&mut self, s: usize, messages: impl IntoIterator<Item = Message>) {
        let mut bytes = Vec::new();
        if !std::mem::replace(&mut self.streams[s].has_head, true) {
            bytes = wire::stream_head(&self.config.label);
        }
        messages.into_iter().for_each(|message| wire::append_frame(&message, &mut bytes));
        self.node.handle_stream(self.clock(), self.streams[s].id, StreamEvent::Data(&bytes));
        self.drain();
    }

    pub(super) fn reset(&mut self, s: usize) {
        self.streams[s].is_open = false;
        let event = StreamEvent::Failed(StreamError::Reset);
        self.node.handle_stream(self.clock(), self.streams[s].id, event);
        self.drain();
    }

    /// Takes the messages that the agent has sent on stream `s`, except its hello and user events.
    pub(super) fn heard(&mut self, s: usize) -> Vec<Message> {
        std::mem::take(&mut self.streams[s].inbox)
    }

    /// How many streams the agent has opened for a purpose.
    pub(super) fn count(&self, purpose: Purpose) -> usize {
        self.streams.iter().filter(|stream| stream.purpose == Some(purpose)).count()
    }

    /// The indexes of the streams that the agent has opened for `purpose` and that are still open.
    pub(super) fn open(&self, purpose: Purpose) -> Vec<usize> {
        let is_open = |stream: &Stream| stream.is_open && stream.purpose == Some(purpose);
        (0..self.streams.len()).filter(|s| is_open(&self.streams[*s])).collect()
    }

    pub(super) fn only(&self, purpose: Purpose) -> Checked<usize> {
        match self.open(purpose)[..] {
            [s] => Ok(s),
            ref all => Err(format!("{} streams for {purpose:?} instead of one", all.len())),
        }
    }

    // ---- what the agent does ----

    /// Handles the agent's disk writes, datagrams and stream actions until it produces no more.
    pub(super) fn drain(&mut self) {
        let mut bytes = Vec::new();
        loop {
            if let Some(write) = self.node.poll_persist() {
                self.config.durable = write.state;
                self.writes += 1;
                self.node.handle_persisted(self.clock(), write.token);
            } else if let Some(sent) = self.node.poll_transmit(self.clock(), &mut bytes) {
                self.invalid = self.receive(sent.to, &bytes).err().or(self.invalid.take());
            } else if let Some(action) = self.node.poll_stream() {
                self.invalid = self.act(action).err().or(self.invalid.take());
            } else {
                break;
            }
        }
        self.events.extend(std::iter::from_fn(|| self.node.poll_event()));
        self.changes += take_records(&mut self.node, &mut self.index, &mut self.draws);
    }

    fn receive(&mut self, to: SocketAddr, bytes: &[u8]) -> Checked {
        ensure!(bytes.len() <= self.config.limits.datagram_bytes, "{} bytes", bytes.len());
        self.datagrams += 1;
        let body = wire::open_datagram(&self.config.label, bytes).map_err(|e| e.to_string())?;
        let mut cookie = None;
        for message in wire::messages(body) {
            let message = message.ok().flatten().ok_or("an invalid message")?;
            if let Message::Ping(ping) = &message {
                cookie = Some(ping.cookie);
            }
            self.sent.push(Sent { to, message, is_beside_ping: cookie.is_some() });
        }
        if let Some(cookie) = cookie
            && !self.mute.contains(&to)
            && !self.dead.contains(&to)
        {
            let ack = Ack { cookie, version: Version::default(), root: self.root() };
            self.deliver(to, &Message::Ack(ack));
        }
        Ok(())
    }

    fn act(&mut self, action: StreamAction) -> Checked {
        let place = |id| self.places.get(&id).copied().ok_or("an unknown stream");
        match action {
            StreamAction::Open { id, to } => {
                let s = self.add_stream(id, to);
                if self.dead.contains(&to) {
                    self.streams[s].is_open = false;
                    let event = StreamEvent::Failed(StreamError::Refused);
                    self.node.handle_stream(self.clock(), id, event);
                } else if self.lost_connects > 0 {
                    self.lost_connects -= 1;
                } else {
                    self.node.handle_stream(self.clock(), id, StreamEvent::Connected);
                }
            }
            StreamAction::Write { id, bytes } => {
                let s = place(id)?;
                self.streams[s].read(&bytes)?;
            }
            StreamAction::Close { id } | StreamAction::Abort { id } => {
                let s = place(id)?;
                self.streams[s].is_open = false;
            }
        }
        Ok(())
    }
}

impl Stream {
    fn read(&mut self, bytes: &[u8]) -> Checked {
        self.reader.push(bytes);
        self.reader.label().map_err(|e| e.to_string())?;
        while let Some(message) = self.reader.next_message().map_err(|e| e.to_string())? {
            match message {
                Message::Hello(hello) => self.purpose = Some(hello.purpose),
                Message::ClusterHello(_) | Message::Events(_) | Message::EventDigest(_) => {}
                message => self.inbox.push(message),
            }
        }
        Ok(())
    }
}

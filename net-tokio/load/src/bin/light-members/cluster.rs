//! The state that all light members (simulated gossip members) share, and the datagrams that they
//! exchange with the real agent.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use quorate_core::{
    BoundedVec, Claim, Config, Durable, Evidence, Instant, Label, Limits, Node, NodeId, Place,
    Record, Statement, StreamAction, StreamEvent, StreamId, Tuning,
    catalog::{Entry, Records, Top},
    signed::Signer,
    wire::{self, Brief, Encryptor, Envelope, Key, Keyring, Message, Purpose},
};
use quorate_host::net::DatagramSocket;
use tokio::{task::spawn_local, time::sleep};

use crate::{
    Result,
    authority::{Authority, credential_entry, signature_entry},
    host,
};

/// Hosts with a number below this never leave or crash. Host 0 is the one real gossip node, which
/// keeps the state for all simulated members.
pub(crate) const STABLE_HOSTS: u32 = 101;
/// A host without a credential, whose number no member ever gets.
const UNSIGNED_HOST: u32 = 10_000_000;
/// The longest random delay, in milliseconds, before an update is gossiped to the real agent.
const SPREAD_MS: u32 = 50;
/// One in this many updates is not gossiped to the agent, which must get it by anti-entropy.
const MISSED_ONE_IN: u32 = 400;
/// Maximum size of the catalog records in one gossip message. For a larger change, the message only
/// says that the records have changed, and the agent then fetches them.
const ANNOUNCED_BYTES: usize = 1200;
/// Once more health checks than this are failing, the next simulated change lets the oldest pass.
const MAX_FAILING: usize = 1000;
/// The value of `cookie`, which an ack echoes, in the pings that measure how long the real agent
/// stops answering gossip.
const PAUSE_COOKIE: u64 = 1;

/// A real agent, with the latest digests that it has sent.
struct Agent {
    id: NodeId,
    member_digest: u64,
    catalog_digest: u64,
}

pub(crate) struct Cluster {
    pub(crate) label: Label,
    pub(crate) key: Key,
    pub(crate) is_churning: bool,
    /// Present if the cluster enforces signatures.
    authority: Option<Authority>,
    node: Node,
    started: tokio::time::Instant,
    socket: Rc<DatagramSocket>,
    /// The real agents that have sent a ping, by gossip address.
    agents: HashMap<SocketAddr, Agent>,
    envelopes: HashMap<u32, Envelope>,
    live: Vec<u32>,
    gone: HashSet<u32>,
    /// The version number and hash of each host's catalog records, indexed by host number.
    tops: Vec<Top>,
    instances: u32,
    /// The failing instances, oldest first: the host's number, and the instance's number on it.
    failing: VecDeque<(u32, u32)>,
    counter: u64,
    /// Brief claims of the agent, which the next datagram sends back to it.
    briefs: Vec<Brief>,
    /// When the real agent last answered one of the pings that measure its stalls, and the longest
    /// gap between two answers.
    pause: (tokio::time::Instant, Duration),
}

impl Cluster {
    pub(crate) fn new(
        socket: Rc<DatagramSocket>,
        members: u32,
        instances: u32,
        authority: Option<Authority>,
    ) -> Result<Self> {
        let own = host::record(0)?;
        let label = Label::new("dc1")?;
        // This program never runs the timers of the gossip node that it creates here. So the node
        // must tolerate overdue timers, and accept a member's failure without a grace period.
        let lateness = Duration::from_secs(1 << 20);
        let tuning = Tuning { lateness, refused_grace: Duration::ZERO, ..Tuning::default() };
        let limits = Limits { members: usize::MAX, catalog_bytes: usize::MAX, ..Limits::default() };
        let config = Config {
            name: own.name,
            addr: own.addr,
            label: label.clone(),
            keys: None,
            role: own.role,
            tags: own.tags,
            meta: own.meta,
            durable: Durable::new(own.id),
            rejoin_after_leave: false,
            tuning: Arc::new(tuning),
            limits: Arc::new(limits),
        };
        let mut cluster = Self {
            label,
            key: Key::new(&[0; 32])?,
            is_churning: false,
            authority,
            node: Node::new(config, [0; 32], Instant::ZERO)?,
            started: tokio::time::Instant::now(),
            socket,
            agents: HashMap::new(),
            envelopes: HashMap::new(),
            live: vec![0],
            gone: HashSet::new(),
            tops: vec![Top::default()],
            instances,
            failing: VecDeque::new(),
            counter: 0,
            briefs: Vec::new(),
            pause: (tokio::time::Instant::now(), Duration::ZERO),
        };
        cluster.node.set_signer(Instant::ZERO, cluster.signer(0)?)?;
        cluster.drain(None);
        // Introduce host 1 over a stream first, because a node that knows nobody ignores gossip.
        let id = StreamId::accepted(0);
        let mut bytes = wire::stream_head(&cluster.label);
        let hello = wire::Hello { purpose: Purpose::Sync, record: cluster.record(1)? };
        wire::append_frame(&Message::Hello(hello), &mut bytes);
        let from = host::addr(1);
        for event in
            [StreamEvent::Accepted { from }, StreamEvent::Data(&bytes), StreamEvent::Finished]
        {
            cluster.on_stream(id, event);
        }
        // An equal digest tells the node that its catalog is complete, unless it enforces.
        cluster.learn(&cluster.catalog_digest(1));
        cluster
            .node
            .set_verifier(cluster.now(), cluster.authority.as_ref().map(Authority::verifier));
        (0..members).try_for_each(|_| cluster.add_host())?;
        Ok(cluster)
    }

    fn signer(&self, host: u32) -> Result<Option<Signer>> {
        self.authority.as_ref().map(|authority| authority.signer(host)).transpose()
    }

    /// The record of a simulated member, as it goes on the wire.
    pub(crate) fn record(&self, host: u32) -> Result<Record> {
        let record = host::record(host)?;
        Ok(self.signer(host)?.map(|signer| signer.sign_record(&record)).unwrap_or(record))
    }

    /// All catalog records of a host, sorted by key.
    fn entries(&self, host: u32, signer: Option<&Signer>) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for slot in 0..self.instances {
            entries.extend(host::instance(host, slot, !self.failing.contains(&(host, slot)))?);
        }
        entries.extend(signer.map(credential_entry).transpose()?);
        entries.sort();
        Ok(entries)
    }

    pub(crate) fn below(&mut self, n: u32) -> u32 {
        self.counter += 1;
        (host::hash(self.counter) % u64::from(n)) as u32
    }

    pub(crate) fn is_live(&self, host: u32) -> bool {
        !self.gone.contains(&host)
    }

    pub(crate) fn agrees(&self) -> bool {
        let agrees = |agent: &Agent| {
            agent.member_digest == self.node.digest()
                && agent.catalog_digest == self.node.catalog().digest()
        };
        !self.agents.is_empty() && self.agents.values().all(agrees)
    }

    pub(crate) fn ack(&self, host: u32, cookie: u64) -> wire::Ack {
        wire::Ack { cookie, version: host::sender(host).version, root: self.node.digest() }
    }

    fn catalog_digest(&self, host: u32) -> Message {
        let root = self.node.catalog().digest();
        Message::CatalogDigest(wire::CatalogDigest { from: host::sender(host).id, root })
    }

    // ---- the real gossip node that keeps the state for all simulated members ----

    fn now(&self) -> Instant {
        Instant::ZERO + self.started.elapsed()
    }

    /// Passes an event of a TCP stream to the gossip node. Returns the bytes that the node writes
    /// in reply, and whether it has closed the stream.
    pub(crate) fn on_stream(&mut self, id: StreamId, event: StreamEvent<'_>) -> (Vec<u8>, bool) {
        self.node.handle_stream(self.now(), id, event);
        self.node.finish_listing(id);
        self.drain(Some(id))
    }

    /// Takes the node's output. Returns what it wrote to `stream` and whether it closed it, and
    /// discards the rest.
    fn drain(&mut self, stream: Option<StreamId>) -> (Vec<u8>, bool) {
        let now = self.now();
        let mut written = Vec::new();
        let mut is_closed = false;
        while let Some(write) = self.node.poll_persist() {
            self.node.handle_persisted(now, write.token);
        }
        while let Some(action) = self.node.poll_stream() {
            match action {
                StreamAction::Write { id, bytes } if Some(id) == stream => written.extend(bytes),
                StreamAction::Close { id } | StreamAction::Abort { id } => {
                    is_closed |= Some(id) == stream;
                }
                StreamAction::Open { .. } | StreamAction::Write { .. } => {}
            }
        }
        while self.node.poll_event().is_some() {}
        (written, is_closed)
    }

    fn learn(&mut self, message: &Message) {
        let head = wire::stream_head(&self.label);
        let mut bytes = Vec::new();
        wire::begin_datagram(&head, &mut bytes);
        wire::append_message(message, &mut bytes);
        wire::finish_datagram(&head, &mut bytes);
        self.node.handle_datagram(self.now(), host::addr(1), &bytes);
        self.drain(None);
    }

    // ---- datagrams ----

    /// Sends a datagram from the simulated member `from` to the real agent. `is_stamped` adds the
    /// cluster ID, which real members leave out of bare acks and heartbeats.
    fn send(
        &mut self,
        agent: SocketAddr,
        from: u32,
        delay_ms: u32,
        messages: &[Message],
        is_stamped: bool,
    ) {
        let envelope = self.envelopes.entry(from).or_insert_with(|| {
            let ring = Keyring::new(self.key.clone());
            let salt = *host::sender(from).id.as_bytes();
            Envelope::new(self.label.clone(), Some(Encryptor::new(ring, salt, 1)))
        });
        let stamp = if is_stamped { self.node.cluster().id() } else { None };
        let stamp =
            stamp.map(|cluster| Message::ClusterStamp(wire::ClusterStamp { cluster, pair: 0 }));
        let socket = Rc::clone(&self.socket);
        let mut bytes = Vec::new();
        envelope.begin(&mut bytes);
        let is_sent = |m: &&Message| !matches!(m, Message::CatalogDigest(d) if d.root == 0);
        messages
            .iter()
            .filter(is_sent)
            .chain(&stamp)
            .for_each(|m| wire::append_message(m, &mut bytes));
        self.briefs.drain(..).for_each(|brief| brief.append(&mut bytes));
        envelope.finish(&mut bytes);
        spawn_local(async move {
            sleep(Duration::from_millis(delay_ms.into())).await;
            socket.send(&bytes, agent, Some(host::addr(from).ip())).await
        });
    }

    fn random_host(&mut self) -> u32 {
        let at = self.below(self.live.len() as u32);
        self.live[at as usize]
    }

    /// Gossips to the agent. Two thirds of the datagrams come from four fixed hosts, which stand
    /// for the few fixed neighbours from which a real member gets most of its gossip.
    fn gossip(&mut self, agent: SocketAddr, delay_ms: u32, messages: &[Message]) {
        let from = if self.below(3) > 0 { 1 + self.below(4) } else { self.random_host() };
        let delay_ms = delay_ms + self.below(SPREAD_MS);
        self.send(agent, from, delay_ms, messages, true);
    }

    /// Handles a datagram that the real agent has sent to the simulated member `to`.
    pub(crate) fn on_datagram(&mut self, agent: SocketAddr, to: u32, bytes: &[u8]) {
        let body = wire::peek_datagram(Some(&Keyring::new(self.key.clone())), bytes);
        let Some(body) = body else { return };
        if !self.is_live(to) {
            return;
        }
        let mut updates = Vec::new();
        for message in wire::messages(&body).flatten().flatten() {
            match message {
                Message::Ping(ping) => {
                    self.note_ping(agent, &ping);
                    let ack = self.ack(to, ping.cookie);
                    let place = Place::from(&self.node.coordinate());
                    let answer = Message::PlacedAck(wire::PlacedAck { ack, place });
                    self.send(agent, to, 0, &[answer, self.catalog_digest(to)], false);
                    let other = self.random_host();
                    let target = wire::Mark::new(ping.cookie, ping.from.id);
                    let ping =
                        wire::Ping { from: host::sender(other), target, root: ack.root, ..ping };
                    self.send(
                        agent,
                        other,
                        5,
                        &[Message::Ping(ping), self.catalog_digest(other)],
                        true,
                    );
                }
                Message::Heartbeat(beat) => {
                    let beat = wire::Heartbeat {
                        from: host::sender(to),
                        root: self.node.digest(),
                        ..beat
                    };
                    self.send(
                        agent,
                        to,
                        5,
                        &[Message::Heartbeat(beat), self.catalog_digest(to)],
                        false,
                    );
                }
                Message::Ack(ack) | Message::PlacedAck(wire::PlacedAck { ack, .. })
                    if ack.cookie == PAUSE_COOKIE =>
                {
                    self.pause.1 = self.take_pause();
                }
                Message::CatalogDigest(digest) => {
                    self.agents.entry(agent).and_modify(|known| known.catalog_digest = digest.root);
                }
                Message::Claim(_) | Message::Records(_) => {
                    self.learn(&message);
                    updates.push(message);
                }
                _ => {}
            }
        }
        let briefs = wire::bodies(&body).flatten().filter(|(tag, _)| *tag == Brief::TAG);
        self.briefs = briefs.flat_map(|(_, body)| Brief::decode(body)).collect();
        if !updates.is_empty() || !self.briefs.is_empty() {
            self.gossip(agent, 0, &updates);
        }
    }

    fn note_ping(&mut self, agent: SocketAddr, ping: &wire::Ping) {
        match self.agents.get_mut(&agent) {
            Some(known) if known.id == ping.from.id => known.member_digest = ping.root,
            _ => {
                let new = Agent { id: ping.from.id, member_digest: ping.root, catalog_digest: 0 };
                self.agents.insert(agent, new);
                self.send_unsigned_member(agent);
            }
        }
    }

    /// Makes sure that no agent is measured that should enforce and does not: it would list this
    /// member, and so never agree with the others.
    fn send_unsigned_member(&mut self, agent: SocketAddr) {
        if self.authority.is_some()
            && let Ok(record) = host::record(UNSIGNED_HOST)
        {
            let claim = Claim { record: Arc::new(record), statement: Statement::Alive };
            self.gossip(agent, 0, &[Message::Claim(claim)]);
        }
    }

    /// Pings the only real agent. The gaps between its acks show how long its gossip stalls.
    pub(crate) fn ping(&mut self) {
        let Some((&agent, known)) = self.agents.iter().next() else { return };
        let target = wire::Mark::new(PAUSE_COOKIE, known.id);
        let cookie = PAUSE_COOKIE;
        let from = host::sender(1);
        let root = self.node.digest();
        self.send(agent, 1, 0, &[Message::Ping(wire::Ping { cookie, from, target, root })], true);
    }

    /// The longest time without an ack for [`Self::ping`] since the last call.
    pub(crate) fn take_pause(&mut self) -> Duration {
        let now = tokio::time::Instant::now();
        let (last, longest) = std::mem::replace(&mut self.pause, (now, Duration::ZERO));
        longest.max(now - last)
    }

    // ---- churn ----

    fn publish(&mut self, delay_ms: u32, mut message: Message) {
        self.learn(&message);
        if let Message::Records(all) = &mut message {
            let sizes =
                all.entries.iter().filter_map(|(k, b)| Some(k.id().len() + b.as_ref()?.len()));
            if sizes.sum::<usize>() > ANNOUNCED_BYTES {
                let signature = all.entries.iter().filter(|(_, body)| body.is_none());
                all.entries = BoundedVec::truncated(signature.cloned().collect());
            }
        }
        for agent in Vec::from_iter(self.agents.keys().copied()) {
            if self.below(MISSED_ONE_IN) > 0 {
                self.gossip(agent, delay_ms, std::slice::from_ref(&message));
            }
        }
    }

    fn claim(&mut self, delay_ms: u32, host: u32, statement: Statement) -> Result {
        let claim = Claim { record: Arc::new(host::record(host)?), statement };
        let claim = self.signer(host)?.map(|signer| signer.sign_claim(&claim)).unwrap_or(claim);
        self.publish(delay_ms, Message::Claim(claim));
        Ok(())
    }

    fn add_host(&mut self) -> Result {
        let host = self.tops.len() as u32;
        self.claim(0, host, Statement::Alive)?;
        let signer = if self.instances > 0 { self.signer(host)? } else { None };
        let mut entries = self.entries(host, signer.as_ref())?;
        let owner = host::sender(host).id;
        let top = Top::of(1 << 28, &entries);
        self.live.push(host);
        self.tops.push(top);
        if !entries.is_empty() {
            entries.extend(signer.map(|signer| signature_entry(&signer, top, &entries)));
            let entries = BoundedVec::new(entries)?;
            let records = Records { owner, top, whole: false, more: false, entries };
            self.publish(SPREAD_MS, Message::Records(records));
        }
        Ok(())
    }

    /// Lets a random simulated host leave or crash, and a new one join.
    pub(crate) fn replace_host(&mut self) -> Result {
        let at = STABLE_HOSTS + self.below(self.live.len() as u32 - STABLE_HOSTS);
        let host = self.live.swap_remove(at as usize);
        let by = host::sender(1).id;
        self.gone.insert(host);
        if self.below(2) == 0 {
            self.claim(0, host, Statement::Left { by: host::sender(host).id, prune: false })?;
        } else {
            self.claim(
                0,
                host,
                Statement::Suspect { by, evidence: Evidence::Refused, confirmations: 1 },
            )?;
            self.claim(300, host, Statement::Failed { by })?;
        }
        self.add_host()
    }

    /// Makes a random check fail or, if more than `MAX_FAILING` fail, lets the oldest pass again.
    pub(crate) fn flip_check(&mut self) -> Result {
        let failing =
            if self.failing.len() > MAX_FAILING { self.failing.pop_front() } else { None };
        let is_passing = failing.is_some();
        let (host, slot) =
            failing.unwrap_or_else(|| (self.random_host().max(1), self.below(self.instances)));
        if self.failing.contains(&(host, slot)) || host < STABLE_HOSTS && slot == 0 {
            return Ok(());
        }
        if !is_passing {
            self.failing.push_back((host, slot));
        }
        let old = host::instance(host, slot, !is_passing)?;
        let new = host::instance(host, slot, is_passing)?;
        let top = &mut self.tops[host as usize];
        // A host's catalog hash is the sum of its records' hashes, so subtract the old records and
        // add the new ones.
        let hash = top.hash.wrapping_sub(Top::of(0, &old).hash).wrapping_add(Top::of(0, &new).hash);
        *top = Top { number: top.number + 1, hash };
        let owner = host::sender(host).id;
        let top = *top;
        let mut entries = new[1..].to_vec();
        if let Some(signer) = self.signer(host)? {
            entries.push(signature_entry(&signer, top, &self.entries(host, Some(&signer))?));
        }
        let entries = BoundedVec::new(entries)?;
        let records = Records { owner, top, whole: false, more: false, entries };
        self.publish(0, Message::Records(records));
        Ok(())
    }
}

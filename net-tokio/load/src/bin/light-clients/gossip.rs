//! Just enough gossip for the real agents to take the simulated clients ("light members") for live
//! members. They answer probes, detect crashes of real agents, and pass each update on to all real
//! agents. One real gossip node keeps the member list and catalog for all clients.

use std::{
    collections::{BTreeMap, HashSet},
    hash::{DefaultHasher, Hash, Hasher},
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use net_tokio::pool::{
    driver::{Disk, Driver, Parts, Publisher},
    gossip::{Allowed, Gossip, GossipStreams},
    node::NodeHandle,
};
use quorate_agent::catalog::published::Published;
use quorate_base::clock::{Clock as _, TokioClock};
use quorate_catalog::view::{AgentInfo, Member, Status, View};
use quorate_core::{
    Claim, Config, Durable, Evidence, Label, Name, Node, NodeId, PROTOCOL_VERSIONS, Record,
    Statement, Version,
    signed::{Signer, Verifier},
    wire::{
        self, Ack, Brief, Encryptor, Envelope, FrameReader, Hello, Key, Keyring, Message, Purpose,
        Sender, StreamCipher,
    },
};
use quorate_host::{clock::since_epoch, net::DatagramSocket, sync::Lock as _, thread::event_loop};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::oneshot,
    time::sleep,
};

use crate::{
    Result, Settings,
    hosts::{Enroller, uuid},
    until,
};

/// The names of the simulated members begin with this.
pub(crate) const PREFIX: &str = "light-";
const FIRST_HOST: u32 = Ipv4Addr::new(10, 1, 0, 0).to_bits();
/// The gossip port of the members that process 0 simulates. Each process adds its number.
const FIRST_PORT: u16 = 9301;
const VERSION: Version = Version { generation: 1, incarnation: 0 };
/// Time in which gossip spreads an update to all of 10,000 members, as measured in the simulator.
const DISSEMINATION: Duration = Duration::from_millis(20);
/// As many signed claims as fit.
const CLAIMS_PER_DATAGRAM: usize = 3;
/// Time between two such datagrams, in which an agent verifies their signatures.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(4);

pub(crate) fn hash(of: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    hasher.finish()
}

/// Bytes that look random, and are the same for the same input.
pub(crate) fn bytes(of: impl Hash + Copy) -> [u8; 16] {
    (u128::from(hash((of, 0))) << 64 | u128::from(hash((of, 1)))).to_be_bytes()
}

pub(crate) fn id(host: u32) -> NodeId {
    NodeId::from_random(bytes(host))
}

pub(crate) fn name(host: u32) -> String {
    format!("{PREFIX}{host}")
}

/// The host token of the one real gossip node of a process.
pub(crate) fn view_token(process: u8) -> String {
    uuid(process.into(), "view").to_string()
}

fn encode(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    wire::append_message(message, &mut bytes);
    bytes
}

fn encode_brief(brief: Brief) -> Vec<u8> {
    let mut bytes = Vec::new();
    brief.append(&mut bytes);
    bytes
}

pub(crate) fn is_light(member: &Member) -> bool {
    member.record.name.as_str().starts_with(PREFIX)
}

pub(crate) fn info(record: &Record) -> AgentInfo {
    let name = record.name.clone();
    let id = record.id;
    let role = record.role;
    let advertise = record.addr;
    AgentInfo { name, id, role, advertise, encrypted: true, ..quorate_catalog::testing::info() }
}

pub(crate) struct Members {
    /// The one real gossip node of this process, whose member list all simulated clients share.
    pub(crate) node: NodeHandle,
    pub(crate) published: Published,
    hosts: Range<u32>,
    port: u16,
    key: Key,
    socket: DatagramSocket,
    envelope: Mutex<Envelope>,
    /// The gossip addresses of the real agents.
    agents: Mutex<BTreeMap<NodeId, SocketAddr>>,
    /// The updates already passed on, so that none is broadcast twice.
    known: Mutex<HashSet<Vec<u8>>>,
}

/// Starts the one real gossip node of this process, whose member list all simulated clients share.
fn start_node(process: u8, keys: Keyring, signer: Signer) -> Result<(NodeHandle, Published)> {
    let addr = ([10, 0, 1, process], 8301).into();
    let terms = &signer.credential.terms;
    let own = Record::of_client(terms.id, terms.name.clone(), addr);
    let info = info(&own);
    let clock = TokioClock::new();
    let label = Label::new("dc1")?;
    let config = Config {
        name: own.name,
        addr,
        label: label.clone(),
        keys: Some(keys),
        role: own.role,
        tags: own.tags,
        meta: own.meta,
        durable: Durable::new(own.id),
        rejoin_after_leave: false,
        tuning: Arc::default(),
        limits: Arc::default(),
    };
    let mut node = Node::new(config, [process; 32], clock.now())?;
    node.set_verifier(clock.now(), Some(Verifier::new(signer.authority, true)));
    node.set_signer(clock.now(), Some(signer))?;
    let publisher = Publisher::new(&mut node, label, since_epoch());
    let published = publisher.published().clone();
    let (handle, requests) = NodeHandle::new(info, published.clone());
    let sockets = Gossip::bind(addr, addr.ip(), Allowed::default()).map_err(|(_, e)| e)?;
    let driver = Driver::new(Parts {
        node,
        clock,
        net: GossipStreams(sockets.clone()),
        udp: sockets.clone(),
        listener: GossipStreams(sockets),
        accepted_max: 128,
        disk: Disk::None,
        publisher,
        requests,
        io: Arc::default(),
        events: Arc::clone(handle.events()),
    });
    tokio::spawn(async {
        let (_stop, stopped) = oneshot::channel();
        driver.run(stopped).await
    });
    Ok((handle, published))
}

impl Members {
    pub(crate) async fn join(settings: &Settings, enroller: &Enroller) -> Result<Arc<Self>> {
        let process = settings.process;
        let hosts = settings.hosts.clone();
        let key = settings.key.clone();
        let id = NodeId::from_random(bytes(("view", process)));
        let signer = enroller.enroll(format!("view-{process}"), id, view_token(process)).await?;
        let start = async move {
            let ring = Keyring::new(key.clone());
            let port = FIRST_PORT + u16::from(process);
            let (node, published) = start_node(process, ring.clone(), signer)?;
            let encryptor = Encryptor::new(ring, bytes(("salt", process)), 1);
            let envelope = Envelope::new(node.info.label.clone(), Some(encryptor)).into();
            let any = SocketAddr::from(([0; 4], port));
            let socket = DatagramSocket::bind(any)?;
            let listener = TcpListener::bind(any).await?;
            let agents = Mutex::default();
            let known = Mutex::default();
            let all = Self { node, published, hosts, port, key, socket, envelope, agents, known };
            let all = Arc::new(all);
            tokio::spawn(Arc::clone(&all).receive());
            tokio::spawn(Arc::clone(&all).accept(listener));
            Result::Ok(all)
        };
        let members = event_loop("gossip")?.spawn(start).await??;
        members.node.join(settings.join).await?;
        until(|| members.node.view().lead().is_some()).await;
        Ok(members)
    }

    pub(crate) fn record(&self, host: u32) -> Record {
        let addr = (Ipv4Addr::from_bits(FIRST_HOST + host), self.port).into();
        let record = Record::of_client(id(host), Name::new(name(host)).expect("a name"), addr);
        Record { version: VERSION, protocol: PROTOCOL_VERSIONS, ..record }
    }

    /// Gossips to all real agents that this process's simulated members are alive. An agent that is
    /// busy verifying drops datagrams, so this repeats the members that have not come back.
    pub(crate) async fn announce(&self, signers: &[(u32, Signer)]) {
        let view = self.node.view();
        let real = view.members().filter(|m| !is_light(m)).map(|m| (m.record.id, m.record.addr));
        *self.agents.locked() = real.collect();
        let alive = |(host, signer): &(u32, Signer)| {
            let record = signer.sign_record(&self.record(*host)).into();
            (id(*host), encode(&Message::Claim(Claim { record, statement: Statement::Alive })))
        };
        let mut claims = Vec::from_iter(signers.iter().map(alive));
        while !claims.is_empty() {
            for some in claims.chunks(CLAIMS_PER_DATAGRAM) {
                let messages = Vec::from_iter(some.iter().flat_map(|(_, claim)| claim).copied());
                self.broadcast(&messages).await;
                sleep(ANNOUNCEMENT_INTERVAL).await;
            }
            sleep(Duration::from_secs(1)).await;
            let view = self.node.view();
            claims.retain(|(id, _)| view.member(*id).is_none());
        }
    }

    /// Sends encoded messages in one datagram.
    async fn send(&self, from: IpAddr, to: SocketAddr, messages: &[u8]) {
        let mut bytes = Vec::new();
        {
            let mut envelope = self.envelope.locked();
            envelope.begin(&mut bytes);
            bytes.extend_from_slice(messages);
            envelope.finish(&mut bytes);
        }
        // Ignore a send error, because gossip tolerates lost datagrams.
        let _ = self.socket.send(&bytes, to, Some(from)).await;
    }

    async fn broadcast(&self, messages: &[u8]) {
        let from = self.record(self.hosts.start).addr;
        let agents = self.agents.locked().clone();
        for agent in agents.into_values() {
            self.send(from.ip(), agent, messages).await;
        }
    }

    async fn receive(self: Arc<Self>) {
        let ring = Keyring::new(self.key.clone());
        let mut buffer = [0; 2048];
        loop {
            let Ok(got) = self.socket.recv(&mut buffer).await else { continue };
            let body = wire::peek_datagram(Some(&ring), &buffer[..got.len]).unwrap_or_default();
            let messages: Vec<_> = wire::messages(&body).flatten().flatten().collect();
            for message in messages {
                match (&message, got.to) {
                    // Echo the sender's own hash of the member list, so that it starts no
                    // anti-entropy exchange.
                    (Message::Ping(ping), Some(to)) => {
                        let ack = Ack { cookie: ping.cookie, version: VERSION, root: ping.root };
                        self.send(to, got.from, &encode(&Message::Ack(ack))).await;
                    }
                    (Message::Claim(claim), _)
                        if claim.record.name.as_str().starts_with(PREFIX) => {}
                    (Message::Claim(_) | Message::Records(_), _) => self.pass_on(encode(&message)),
                    _ => {}
                }
            }
            let briefs = wire::bodies(&body).flatten().filter(|(tag, _)| *tag == Brief::TAG);
            for brief in briefs.flat_map(|(_, body)| Brief::decode(body)) {
                if self.agents.locked().contains_key(&brief.id) {
                    self.pass_on(encode_brief(brief));
                }
            }
        }
    }

    fn pass_on(self: &Arc<Self>, update: Vec<u8>) {
        let members = Arc::clone(self);
        if self.known.locked().insert(update.clone()) {
            tokio::spawn(async move {
                sleep(DISSEMINATION).await;
                members.broadcast(&update).await;
            });
        }
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Ok((socket, _)) = listener.accept().await else { continue };
            let members = Arc::clone(&self);
            tokio::spawn(async move {
                let mut observed = None;
                // Ignore errors, because the agent may end a stream at any time.
                drop(members.serve(socket, &mut observed).await);
                if let Some((observer, agent)) = observed {
                    members.probe(observer, agent).await;
                }
            });
        }
    }

    /// Answers a TCP probe or a liveness connection, which an agent keeps open so that its peer
    /// notices a crash when it closes. For the latter, sets `observed` to the IDs of the simulated
    /// member and the real agent.
    async fn serve(
        &self,
        mut socket: TcpStream,
        observed: &mut Option<(NodeId, NodeId)>,
    ) -> Result {
        let mut reader = FrameReader::default();
        let salt = [0; wire::SALT_BYTES];
        let head = wire::encrypted_stream_head(&self.node.info.label, self.key.id(), &salt);
        socket.write_all(&head).await?;
        while reader.label()?.is_none() {
            fill(&mut socket, &mut reader).await?;
        }
        let (_, theirs) = reader.key().ok_or("the agent does not encrypt")?;
        let (incoming, mut cipher) = StreamCipher::pair(&self.key, &theirs, &salt);
        reader.decrypt_with(incoming);
        loop {
            let answer = match reader.next_message()? {
                Some(Message::Hello(Hello { purpose: Purpose::Liveness { target }, record })) => {
                    *observed = Some((target, record.id));
                    Message::Watching(Sender { id: target, version: VERSION })
                }
                Some(Message::Hello(Hello { purpose: Purpose::Probe { cookie, .. }, .. })) => {
                    Message::StreamAck(Ack { cookie, version: VERSION, root: 0 })
                }
                Some(Message::Hello(_) | Message::Done(())) => return Ok(()),
                Some(_) => continue,
                None => {
                    fill(&mut socket, &mut reader).await?;
                    continue;
                }
            };
            let mut bytes = Vec::new();
            wire::append_encrypted_frame(&answer, &mut cipher, &mut bytes);
            socket.write_all(&bytes).await?;
        }
    }

    /// Connects to a real agent whose long-lived connection to the simulated member `by` has ended.
    /// If the connection is refused, gossips that `by` suspects the agent of having failed.
    async fn probe(self: Arc<Self>, by: NodeId, agent: NodeId) {
        let alive = |view: &View| view.member(agent).filter(|m| m.status == Status::Alive).cloned();
        let Some(Member { record, .. }) = alive(&self.node.view()) else { return };
        // Wait a moment, because an exiting process may not have closed its listener yet.
        sleep(DISSEMINATION).await;
        let refused = TcpStream::connect(record.addr).await.err();
        if refused.is_some_and(|e| e.kind() == io::ErrorKind::ConnectionRefused) {
            let statement =
                Statement::Suspect { by, evidence: Evidence::Refused, confirmations: 1 };
            // The view has the record without its signature, which a brief claim does not need.
            self.broadcast(&encode_brief(Brief::of(&Claim { record, statement }))).await;
        }
    }
}

async fn fill(socket: &mut TcpStream, reader: &mut FrameReader) -> Result {
    let mut buffer = [0; 2048];
    match socket.read(&mut buffer).await? {
        0 => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
        len => reader.push(&buffer[..len]),
    }
    Ok(())
}

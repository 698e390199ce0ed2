//! What the parts of a node share: time, configuration, timers, counters, streams and output
//! queues.
//!
//! A part owns its state and reads the member list. It never calls another part. Whatever another
//! part has to do, it leaves here as an [`Action`], which `Node` carries out as soon as the part
//! returns.

use alloc::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    vec::Vec,
};
use core::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use super::{
    MemberListCopy, connection::Stream, head_start::HeadStart, random::Random, spread::Topic,
    timers::Timers, window::EventKey,
};
use crate::{
    cluster::ClusterStamp,
    config::Config,
    durable::{Durable, Persist, PersistToken},
    error::JoinError,
    event::Event,
    identity::NodeId,
    signed::{Refusals, Signer, Verifier},
    stats::{Counter, Stats},
    stream::{StreamAction, StreamId},
    time::Instant,
    wire::{Brief, Cookie, Envelope, Keyring, Message, NotMe, Packed, Seal},
};

/// The stages of a node's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalState {
    /// The node sends nothing until its new generation, which rises with each start, is on disk.
    Starting,
    /// The node is a member.
    Running,
    /// The node announces that it leaves.
    Leaving,
    /// The node has left.
    Left,
}

/// How this node got a claim (a statement that a member is alive, suspected, failed or has left).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A datagram from this address.
    Datagram(SocketAddr),
    /// An exchange of member lists. `spread` says to gossip the claim, because others may lack it.
    Stream { spread: bool },
    /// What a member says about itself on a stream from its own address.
    Introduction { spread: bool },
    /// A conclusion of this node, or a command of its operator.
    Own,
}

/// Why a member is probed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// It is the member's turn for a regular probe. The result changes the local health score.
    Regular,
    /// Something suggests that the member may have failed.
    Doubt,
    /// To deliver updates to the member and to compare digests. A missing answer causes no
    /// suspicion.
    Contact,
    /// To find out whether this node is cut off. The probe includes indirect pings, but a missing
    /// answer causes no suspicion.
    RollCall,
    /// To find out whether a verdict that the member has failed is true. The probe includes a TCP
    /// connection, but no indirect pings.
    DirectCheck,
    /// To find the next members in the ring that answer, in a census. The probe is a single ping,
    /// and a missing answer causes no suspicion.
    Search,
    /// The member has not answered the search of a census.
    Census,
}

/// Work that one part of the node, such as failure detection, leaves for `Node` to pass to another
/// part.
#[derive(Debug)]
pub(crate) enum Action {
    /// Merge a claim into the member list, if it overrides the known claim about that member.
    Learn(Arc<Packed>, Origin),
    /// Gossip a claim.
    Spread(Arc<Packed>),
    /// Stop spreading what this node said about a member.
    Withdraw(NodeId),
    /// Gossip a user event, which is encoded already.
    SpreadEvent(EventKey, Arc<[u8]>),
    /// Another member sent an event that is known here. That counts towards its retransmit limit.
    EventReceived(EventKey),
    /// A member has answered a probe only over TCP. Its catalog digest, which travels by UDP,
    /// therefore does not reach this node.
    MissDigest(NodeId),
    /// Remove a member from the list. A tombstone keeps old gossip from adding it again.
    Remove(NodeId),
    /// Probe a member.
    Probe(NodeId, Reason),
    /// Exchange member lists with the agent at this address.
    Contact(SocketAddr),
    /// Note that this node has had contact with the member itself, and not only gossip about it.
    Verified(NodeId),
    /// Compare member lists with the member `with`, if its digest `root` differs from this node's.
    Compare { with: NodeId, root: u64 },
    /// Raise this node's incarnation, so that others see that it is alive.
    Raise,
    /// Gossip these encoded catalog records of the given member.
    SpreadRecords(NodeId, Arc<[u8]>),
    /// Gossip has brought catalog records of the given member that this node already has. That
    /// counts towards their retransmit limit.
    RecordsReceived(NodeId),
}

/// A datagram that is written when the driver asks for it, so that the newest state is sent.
#[derive(Debug)]
pub(crate) enum Outgoing {
    /// A ping. If the target is listed as suspected or gone, that claim is attached so that the
    /// target can refute it.
    Ping { target: NodeId, cookie: Cookie },
    /// A heartbeat for the member `id`, which watches this node for failure.
    Heartbeat { id: NodeId, next_ms: u32, steady: bool },
    /// A message. If `piggyback` names the receiver, updates fill the rest of the datagram.
    Message { message: Message, piggyback: Option<NodeId> },
    /// What this node's member list says about the member `about`: its record and its state.
    Claim { about: NodeId },
    /// What this node knows about a member, to get the newer claim that the receiver has.
    Brief(Brief),
    /// This server's state in the bootstrap agreement.
    BootstrapReport { id: NodeId, echo: Cookie },
    /// A datagram that contains nothing but queued updates.
    Gossip { id: NodeId, topic: Topic },
    /// The answer to a ping of another cluster.
    Refusal { not_me: NotMe },
}

impl Outgoing {
    /// The member that the datagram is meant for. `None` if only an address is known.
    pub(super) const fn receiver(&self) -> Option<NodeId> {
        match self {
            Self::Ping { target: id, .. }
            | Self::Heartbeat { id, .. }
            | Self::BootstrapReport { id, .. }
            | Self::Gossip { id, .. } => Some(*id),
            Self::Message { piggyback, .. } => *piggyback,
            Self::Claim { .. } | Self::Brief(_) | Self::Refusal { .. } => None,
        }
    }
}

/// Maximum number of corrections per [`CORRECTIONS_PER`]. A correction answers outdated gossip
/// about a member with its current state. The limit keeps a flood of such gossip from doubling.
const CORRECTIONS: u32 = 32;
/// Minimum time between two reports of a gossip key mismatch, and how long a mismatch is
/// remembered.
const KEYS_PAUSE: Duration = Duration::from_secs(60);
/// Maximum number of addresses for which a gossip key mismatch is remembered.
const KEYS_ADDRS: usize = 128;
const CORRECTIONS_PER: Duration = Duration::from_millis(200);
/// Capacity to which the event queue shrinks when it is empty.
const EVENTS_KEPT: usize = 16;

#[derive(Debug)]
pub(crate) struct Context {
    /// The time of the current input.
    pub(crate) now: Instant,
    pub(crate) config: Config,
    pub(crate) state: LocalState,
    pub(crate) rng: Random,
    pub(crate) timers: Timers,
    pub(crate) stats: Stats,
    /// Rises when state outside the member list changes, such as the bootstrap status. It is part
    /// of `Node::revision`.
    pub(crate) revision: u64,
    pub(crate) envelope: Envelope,
    pub(crate) signer: Option<Signer>,
    pub(crate) verifier: Option<Verifier>,
    pub(crate) refusals: Refusals,
    /// The host that has sent the message that is being handled.
    pub(super) sender: Option<IpAddr>,
    /// The seal that preceded that message. It may be forged: see [`Context::valid_seal`].
    pub(super) seal: Option<Seal>,
    pub(crate) streams: BTreeMap<StreamId, Stream>,
    pub(super) streams_opened: u64,
    /// While a join receives a long member list: the deadline for its next part.
    pub(super) list_expected_until: Instant,
    /// Set while this node waits for the member list from one server.
    pub(crate) head_start: Option<HeadStart>,
    /// The member list of an earlier run, until the exchange with that server begins.
    pub(super) saved_list: Option<MemberListCopy>,
    /// Set if a join was refused because a live member already has this node's ID: the address of
    /// that member.
    pub(super) id_holder: Option<SocketAddr>,
    /// The state to keep on disk. Change it, then call [`Context::persist`].
    pub(crate) durable: Durable,
    tokens: u64,
    pub(super) unsaved: Option<Persist>,
    corrections_left: u32,
    corrections_refill: Instant,
    pub(super) actions: VecDeque<Action>,
    pub(super) datagrams: VecDeque<(SocketAddr, Outgoing)>,
    pub(super) stream_actions: VecDeque<StreamAction>,
    events: VecDeque<Event>,
    events_lost: u64,
    /// When `Event::KeysDiffer` was last emitted, to limit its rate.
    keys_reported: Option<Instant>,
    /// For each address, when its agent last used a gossip key that does not match.
    other_keys: BTreeMap<SocketAddr, Instant>,
}

impl Context {
    /// Derives a new key for outgoing datagrams. Without that, a VM that is resumed from a snapshot
    /// would reuse nonces under the old key.
    pub(crate) fn renew_key(&mut self) {
        if let Some(encryptor) = self.envelope.encryptor_mut() {
            encryptor.restart(self.rng.salt());
        }
    }

    pub(crate) fn new(config: Config, rng: Random, envelope: Envelope, now: Instant) -> Self {
        Self {
            now,
            durable: config.durable.clone(),
            config,
            state: LocalState::Starting,
            rng,
            timers: Timers::default(),
            stats: Stats::default(),
            revision: 0,
            envelope,
            signer: None,
            verifier: None,
            refusals: Refusals::default(),
            sender: None,
            seal: None,
            streams: BTreeMap::new(),
            streams_opened: 0,
            list_expected_until: Instant::ZERO,
            head_start: None,
            saved_list: None,
            id_holder: None,
            tokens: 0,
            unsaved: None,
            corrections_left: 0,
            corrections_refill: Instant::ZERO,
            actions: VecDeque::new(),
            datagrams: VecDeque::new(),
            stream_actions: VecDeque::new(),
            events: VecDeque::new(),
            events_lost: 0,
            keys_reported: None,
            other_keys: BTreeMap::new(),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state == LocalState::Running
    }

    /// Whether a join has delivered only a part of the member list so far. Comparisons wait
    /// meanwhile: one of member lists would fetch the rest twice, and one of catalogs would miss
    /// the services of the remaining members.
    pub(crate) fn has_partial_list(&self) -> bool {
        self.now < self.list_expected_until || self.head_start.is_some()
    }

    pub(crate) const fn count(&mut self, c: Counter) {
        self.stats.count(c);
    }

    /// Counts an invalid message on a stream. Returns the error that ends the stream.
    pub(crate) const fn malformed(&mut self) -> JoinError {
        self.count(Counter::DropMalformed);
        JoinError::NotQuorate
    }

    /// Queues an action, which `Node` carries out as soon as the calling part returns.
    pub(crate) fn act(&mut self, a: Action) {
        self.actions.push_back(a);
    }

    /// Queues a datagram.
    pub(crate) fn send(&mut self, to: SocketAddr, o: Outgoing) {
        if self.datagrams.len() >= self.config.limits.transmits {
            self.count(Counter::QueueOverflow);
        } else {
            self.datagrams.push_back((to, o));
        }
    }

    /// Queues a datagram with this message, and piggybacks no gossip on it.
    pub(crate) fn reply(&mut self, to: SocketAddr, message: Message) {
        self.send(to, Outgoing::Message { message, piggyback: None });
    }

    /// Whether the rate limit allows another answer to an outdated claim. If so, the answer is
    /// counted.
    pub(crate) fn may_correct(&mut self) -> bool {
        if self.now >= self.corrections_refill {
            self.corrections_left = CORRECTIONS;
            self.corrections_refill = self.now + CORRECTIONS_PER;
        }
        if self.corrections_left == 0 {
            self.count(Counter::CorrectionsWithheld);
            return false;
        }
        self.corrections_left -= 1;
        true
    }

    /// Queues an event for `Node::poll_event`, or counts it as lost if the queue is full.
    pub(crate) fn event(&mut self, e: Event) {
        if self.events.len() >= self.config.limits.events {
            self.events_lost += 1;
            self.count(Counter::EventsLost);
        } else {
            self.events.push_back(e);
        }
    }

    /// Notes that the agent at `addr` uses a gossip key that does not match, and reports it at a
    /// limited rate.
    pub(crate) fn report_keys(&mut self, addr: SocketAddr) {
        if self.other_keys.len() >= KEYS_ADDRS {
            // Clearing loses little, because an agent that still sends is added again with its next
            // packet.
            self.other_keys.clear();
        }
        self.other_keys.insert(addr, self.now);
        if self.keys_reported.is_none_or(|at| self.now.since(at) >= KEYS_PAUSE) {
            self.keys_reported = Some(self.now);
            self.event(Event::KeysDiffer { addr });
        }
    }

    /// Whether packets get lost between this node and the one at an address because one of them
    /// lacks the key of the other.
    pub(super) fn keys_differ(&self, addr: SocketAddr) -> bool {
        let shown = self.other_keys.get(&addr);
        shown.is_some_and(|at| self.now.since(*at) < KEYS_PAUSE)
            || self.envelope.encryptor().is_some_and(|e| e.uses_other_key(addr))
    }

    pub(super) fn next_event(&mut self) -> Option<Event> {
        self.events.pop_front().or_else(|| {
            // A join can queue thousands of events at once, so release that memory.
            self.events.shrink_to(EVENTS_KEPT);
            let count = core::mem::take(&mut self.events_lost);
            (count > 0).then_some(Event::Lost { count })
        })
    }

    /// Asks the driver to write the durable state and the keyring to disk. The driver passes the
    /// returned token to `handle_persisted` when that is done.
    pub(crate) fn persist(&mut self) -> PersistToken {
        self.tokens += 1;
        let token = PersistToken(self.tokens);
        self.unsaved =
            Some(Persist { token, state: self.durable.clone(), keys: self.keyring().cloned() });
        token
    }

    pub(crate) fn keyring(&self) -> Option<&Keyring> {
        self.envelope.encryptor().map(|e| e.ring())
    }

    /// Usable bytes of a datagram, after reserving space for the message that identifies the
    /// cluster (`ClusterStamp`) and for what encryption appends.
    pub(crate) fn datagram_room(&self) -> usize {
        self.config
            .limits
            .datagram_bytes
            .saturating_sub(ClusterStamp::BYTES + self.envelope.trailer())
    }

    /// IDs of the streams that match.
    pub(crate) fn streams_where(&self, want: impl Fn(&Stream) -> bool) -> Vec<StreamId> {
        self.streams.iter().filter(|(_, s)| want(s)).map(|(id, _)| *id).collect()
    }
}

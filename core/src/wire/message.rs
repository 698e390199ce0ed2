//! All messages. To add one, define its body and add a line to the table at the end: the codec,
//! traces and fuzzing follow from it.

use alloc::vec::Vec;
use core::{hash::Hasher, net::SocketAddr};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::{
    claims::ClaimList,
    keys::{KeyOp, KeyReply},
    strict::{self, MessageError},
};
use crate::{
    bootstrap::Memory,
    bounded::{BoundedString, BoundedVec},
    catalog::{Records, Top},
    cluster::{ClusterHello, ClusterStamp},
    coordinate::Place,
    identity::{Label, Name, NodeId, Version},
    record::{Claim, Record, State},
    user::{EVENT_WINDOW, EventId, UserEvent},
};

/// A random number that links a reply to its request. Always 8 bytes on the wire.
pub type Cookie = u64;

/// The target of a ping in 8 bytes: SipHash-1-3 of its ID, keyed by the ping's cookie. Another
/// member takes the ping for its own with a probability of 2^-64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark(pub(super) [u8; 8]);

impl Mark {
    /// The mark of a target in a ping with this cookie.
    pub fn new(cookie: Cookie, id: NodeId) -> Self {
        let mut h = SipHasher13::new_with_keys(0x71_75_6f_72_61_74_65, cookie);
        h.write(id.as_bytes());
        Self(h.finish().to_le_bytes())
    }
}

/// The sender of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sender {
    /// The sender's node ID.
    pub id: NodeId,
    /// The sender's current version.
    pub version: Version,
}

/// Probes a member (SWIM §3.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    /// A random number that the answer echoes, so that the sender can match it to this ping.
    #[serde(with = "postcard::fixint::le")]
    pub cookie: Cookie,
    /// The sender.
    pub from: Sender,
    /// The target. Another member at that address answers [`NotMe`].
    pub target: Mark,
    /// Digest of the sender's member list.
    #[serde(with = "postcard::fixint::le")]
    pub root: u64,
}

/// Tells a member that watches the sender (an observer) that it is alive. It gets no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The sender.
    pub from: Sender,
    /// Digest of the sender's member list.
    #[serde(with = "postcard::fixint::le")]
    pub root: u64,
    /// Time until the sender's next heartbeat to this observer, in milliseconds.
    pub next_ms: u32,
    /// Whether the sender has seen no lost or slow packets lately, and was not slow itself.
    pub steady: bool,
}

/// Answers a probe. The cookie identifies the member, since only the target answers with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ack {
    /// The cookie of the `Ping` or `ProbeRequest` that this ack answers.
    #[serde(with = "postcard::fixint::le")]
    pub cookie: Cookie,
    /// The version of the member that answered.
    pub version: Version,
    /// Digest of the answering node's member list; 0 in the relayed ack of an indirect ping.
    #[serde(with = "postcard::fixint::le")]
    pub root: u64,
}

/// Answers a probe and adds the member's network coordinate. Sent to live members only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacedAck {
    /// The answer.
    pub ack: Ack,
    /// The member's coordinate.
    pub place: Place,
}

/// Answers a ping that was meant for another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotMe {
    /// The cookie of the ping.
    #[serde(with = "postcard::fixint::le")]
    pub cookie: Cookie,
    /// The member that is at this address instead.
    pub from: Sender,
}

/// Asks another member, the helper, to probe `target` for the sender (SWIM's indirect ping).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeRequest {
    /// A random number that the helper echoes in its ack or nack.
    #[serde(with = "postcard::fixint::le")]
    pub cookie: Cookie,
    /// The sender.
    pub from: Sender,
    /// The member to probe.
    pub target: NodeId,
    /// The target's gossip address.
    pub addr: SocketAddr,
    /// Time the sender waits for the answer, in milliseconds.
    pub budget_ms: u32,
}

/// What a probe found instead of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NackReason {
    /// No packet came back.
    Unreachable,
    /// The host accepts connections, but the process does not answer.
    Unresponsive,
    /// The host refuses connections.
    Refused,
    /// Another member is at that address.
    NotMe,
}

/// Reports that an indirect ping got no answer either (Lifeguard §IV.A).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nack {
    /// The cookie of the request.
    #[serde(with = "postcard::fixint::le")]
    pub cookie: Cookie,
    /// The helper: the member that was asked for the indirect ping.
    pub from: NodeId,
    /// What the helper's probe found instead of an answer.
    pub reason: NackReason,
}

/// Announces a leave and asks for a confirmation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leave {
    /// A random number that the `LeaveAck` echoes.
    #[serde(with = "postcard::fixint::le")]
    pub cookie: Cookie,
    /// The sender's claim that it has left, for the receiver to gossip.
    pub claim: Claim,
}

/// Confirms a [`Leave`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaveAck {
    /// The cookie of the [`Leave`].
    #[serde(with = "postcard::fixint::le")]
    pub cookie: Cookie,
    /// The member that confirms it.
    pub from: NodeId,
}

/// A server's state in the bootstrap agreement. Clients send it to ask for that state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapReport {
    /// The sender.
    pub from: Sender,
    /// The receiver echoes this cookie, so that the sender knows that both directions work.
    #[serde(with = "postcard::fixint::le")]
    pub cookie: Cookie,
    /// The last cookie that the sender got from the receiver; 0 if there is none yet.
    #[serde(with = "postcard::fixint::le")]
    pub echo: Cookie,
    /// Whether the sender wants an answer.
    pub ask: bool,
    /// The state on the sender's disk.
    pub memory: Memory,
}

/// The purpose of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// Join a cluster by exchanging both complete member lists.
    Join,
    /// Exchange the differences between two member lists (anti-entropy).
    Sync,
    /// Probe a member over a stream.
    Probe {
        /// A random number that the target echoes in its ack.
        #[serde(with = "postcard::fixint::le")]
        cookie: Cookie,
        /// The member that is being probed.
        target: NodeId,
    },
    /// Join two clusters by exchanging only the differences between their member lists.
    Merge,
    /// Stay open, so that each side notices when the other's process exits.
    Liveness {
        /// The member that is asked to observe the sender.
        target: NodeId,
    },
    /// List or change the keyring.
    Keys {
        /// The member whose keyring is meant.
        target: NodeId,
    },
    /// Compare and exchange records of the catalog.
    Catalog,
    /// Fetch the member list for a join that a busy member has redirected here with `Refer`.
    Referred,
}

/// The first message on a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The purpose of the stream.
    pub purpose: Purpose,
    /// The sender's record.
    pub record: Record,
}

/// The answer to a `Hello` that accepts the stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The sender's record.
    pub record: Record,
}

/// Refuses a stream, which closes then.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reject {
    /// The sender belongs to another datacenter.
    Label {
        /// The sender's name.
        name: Name,
        /// The sender's datacenter.
        label: Label,
    },
    /// Another live member has the name, or the ID.
    NameTaken {
        /// The member that has the name or the ID.
        holder: NodeId,
        /// The holder's gossip address.
        addr: SocketAddr,
    },
    /// There is no common protocol version.
    Incompatible {
        /// Oldest version the sender speaks.
        min: u8,
        /// Newest version the sender speaks.
        max: u8,
    },
    /// The sender is leaving, is starting, or has reached a limit.
    Unavailable,
    /// A free-text reason, so that later versions can give reasons that this one has no variant
    /// for.
    Other(BoundedString<256>),
    /// Only one side is encrypted, or there is no common key.
    Key,
    /// The sender belongs to another cluster. Sent only in answer to a [`ClusterHello`].
    Cluster,
}

/// In a comparison of member lists: names the digest buckets whose hashes differ between the two
/// sides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mismatch {
    /// One bit per bucket.
    pub bits: [u64; 4],
}

/// Version and state of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The member.
    pub id: NodeId,
    /// The member's version.
    pub version: Version,
    /// The member's state.
    pub state: State,
}

/// In a comparison of member lists: the sender's members in the digest buckets that differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summaries {
    /// The members in this message. A long list is split over several messages.
    pub items: BoundedVec<Summary, 1024>,
    /// Whether this is the last message of the list.
    pub last: bool,
}

/// Members that the sender removed from its list. The receiver removes them, too, if they are
/// failed or left there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forgotten {
    /// Each member's version and state at the time of its removal.
    pub items: BoundedVec<Summary, 1024>,
}

/// Asks for the records of members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Want {
    /// The members.
    pub ids: BoundedVec<NodeId, 2048>,
}

/// Digest of the sender's catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogDigest {
    /// The sender.
    pub from: NodeId,
    /// The digest.
    #[serde(with = "postcard::fixint::le")]
    pub root: u64,
}

/// In a comparison of catalogs: the newest change of each record owner in the digest buckets that
/// differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tops {
    /// The buckets that differ, one bit each.
    pub bits: [u64; 4],
    /// Owners with their newest changes. A long list is split over several messages.
    pub items: BoundedVec<(NodeId, Top), 1024>,
    /// Whether this is the last message of the list.
    pub last: bool,
}

macro_rules! messages {
    ($($tag:literal $variant:ident($ty:ty) $doc:literal,)+) => {
        /// All messages. `Deserialize` lets a simulator generate them, and is not the wire format.
        #[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
        pub enum Message { $(#[doc = $doc] $variant($ty),)+ }

        /// Tag, name and meaning of every message.
        pub const TAGS: &[(u8, &str, &str)] = &[$(($tag, stringify!($variant), $doc),)+];

        impl Message {
            /// The name, for traces.
            pub const fn name(&self) -> &'static str {
                match self { $(Self::$variant(_) => stringify!($variant),)+ }
            }

            /// The tag on the wire.
            pub const fn tag(&self) -> u8 {
                match self { $(Self::$variant(_) => $tag,)+ }
            }

            /// Decodes a body strictly; `None` for a tag that this version does not know.
            ///
            /// # Errors
            /// Fails if `body` is not the canonical encoding of a message with this tag.
            pub fn decode(tag: u8, body: &[u8]) -> Result<Option<Self>, MessageError> {
                match tag {
                    $($tag => strict::decode(body)
                        .map(|b| Some(Self::$variant(b)))
                        .ok_or(MessageError::Body(tag)),)+
                    _ => Ok(None),
                }
            }

            /// Appends the body.
            pub fn encode_body(&self, out: &mut Vec<u8>) {
                match self { $(Self::$variant(b) => strict::encode(b, out),)+ }
            }
        }
    };
}

// Tags 11, 12, 13, 15 and 34 were used by messages that no longer exist. Do not use them again.
// Tag 43 is that of `Seal`, and 44 that of `Brief`.
messages! {
    1 Ping(Ping) "probes a member",
    2 Ack(Ack) "answers a probe",
    3 NotMe(NotMe) "another member is at that address",
    4 ProbeRequest(ProbeRequest) "asks a helper to probe a member",
    5 Nack(Nack) "a helper's probe got no answer",
    6 Claim(Claim) "says something about a member",
    7 Leave(Leave) "announces a leave",
    8 LeaveAck(LeaveAck) "confirms a leave",
    9 BootstrapReport(BootstrapReport) "a server's state in the bootstrap agreement",
    10 UserEvent(UserEvent) "an event of an application",
    14 PlacedAck(PlacedAck) "answers a probe, with the network coordinate",
    16 Hello(Hello) "opens a stream",
    17 Welcome(Welcome) "accepts an exchange",
    18 Reject(Reject) "refuses a stream",
    19 Claims(ClaimList) "claims about many members",
    20 Buckets(BoundedVec<u64, 256>) "digest of the member list, by bucket",
    21 Mismatch(Mismatch) "names the buckets that differ",
    22 Summaries(Summaries) "versions of the members in those buckets",
    23 Want(Want) "asks for records",
    24 Done(()) "ends an exchange",
    25 StreamAck(Ack) "answers a probe over a stream",
    26 Forgotten(Forgotten) "members that were removed from the list",
    27 Watching(Sender) "accepts a liveness connection",
    28 KeepAlive(()) "keeps a liveness connection open",
    29 EventDigest(u64) "digest of the recent events",
    30 EventKeys(BoundedVec<(u64, EventId), EVENT_WINDOW>) "names the recent events",
    31 Events(BoundedVec<UserEvent, 64>) "events that the other side lacks",
    32 KeyRequest(KeyOp) "lists or changes a keyring",
    33 KeyReply(KeyReply) "answers a keyring request",
    35 Records(Records) "services and checks of an agent",
    36 CatalogDigest(CatalogDigest) "digest of the catalog",
    37 Tops(Tops) "newest changes of the owners of services",
    38 WantRecords(BoundedVec<(NodeId, u64), 64>) "asks for services and checks",
    39 Heartbeat(Heartbeat) "tells an observer that a member is alive",
    40 Refer(SocketAddr) "accepts a join, and names the member that will send the list",
    41 ClusterStamp(ClusterStamp) "names the cluster of a datagram",
    42 ClusterHello(ClusterHello) "names the cluster of a stream",
}

//! Members' records, and the claims that members make about each other.

use alloc::{string::String, sync::Arc, vec::Vec};
use core::{fmt, net::SocketAddr};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::{
    bounded::{BoundedString, BoundedVec},
    identity::{Name, NodeId, Version},
};

/// The tag of a member's record that contains the version of its program.
pub const BUILD_TAG: &str = "build";

/// What a member publishes about itself at one [`Version`].
///
/// Invariant (S4): two records with the same ID and version are equal, because any change raises
/// the version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The member's ID.
    pub id: NodeId,
    /// The version of this record.
    pub version: Version,
    /// The member's name, unique among live members.
    pub name: Name,
    /// The gossip address, UDP and TCP.
    pub addr: SocketAddr,
    /// Client or server.
    pub role: Role,
    /// Oldest and newest protocol version the member speaks.
    pub protocol: (u8, u8),
    /// Tags of the agent (`build`, ...).
    pub tags: Pairs,
    /// Metadata of the operator (`-node-meta`).
    pub meta: Pairs,
    /// Number of earlier members with this name that the member knew of when it joined. In a name
    /// conflict, the lower number wins.
    pub name_epoch: u32,
}

impl Record {
    /// A minimal record: a client with record version zero, protocol version 1 and no tags.
    /// Use it as the base of other records: `Record { role, ..Record::of_client(..) }`.
    pub fn of_client(id: NodeId, name: Name, addr: SocketAddr) -> Self {
        Self {
            id,
            version: Version::default(),
            name,
            addr,
            role: Role::Client,
            protocol: (1, 1),
            tags: Pairs::default(),
            meta: Pairs::default(),
            name_epoch: 0,
        }
    }
}

/// Client or server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Role {
    /// An agent that serves applications on its host.
    Client,
    /// An agent that may become a voter of the bootstrap quorum.
    Server {
        /// TCP port for traffic between servers (8300).
        port: u16,
        /// Number of servers the bootstrap quorum begins with. 0 means that this server only joins
        /// an existing quorum.
        expect: u8,
        /// Whether this server begins a quorum alone (`-bootstrap`).
        bootstrap: bool,
    },
}

impl Role {
    /// Whether the role is that of a server.
    pub const fn is_server(self) -> bool {
        matches!(self, Self::Server { .. })
    }
}

/// Why tags or metadata cannot be published.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PairsError {
    /// A key occurs twice.
    #[error("the key '{0}' occurs twice")]
    Duplicate(String),
    /// A key is empty, or contains spaces or control characters.
    #[error("'{0}' is not a valid key; keys must not be empty or contain spaces")]
    Key(String),
    /// A key or its value is too long.
    #[error(
        "'{0}' is too long; the limit is {key} bytes for a key and {value} bytes for its value",
        key = Pairs::MAX_KEY, value = Pairs::MAX_VALUE
    )]
    TooLong(String),
    /// Too many pairs.
    #[error("{0} pairs, the limit is {max}", max = Pairs::MAX)]
    TooMany(usize),
}

/// Sorted `key = value` pairs, at most [`Pairs::MAX`].
///
/// A member's record must fit into a datagram beside a ping. A record therefore carries only the
/// subset that [`Pairs::fitting`] returns, and other members refuse a record with more.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pairs(
    /// All pairs in one string: their count, then each key and value preceded by its length. Each
    /// number is stored as one `char`. `None` if there are no pairs.
    Option<Arc<str>>,
);

fn push_number(text: &mut String, n: usize) {
    text.push(char::from_u32(n as u32).unwrap_or_default());
}

fn take_number(text: &mut &str) -> usize {
    let mut chars = text.chars();
    let n = chars.next().map_or(0, |c| c as usize);
    *text = chars.as_str();
    n
}

type Key = BoundedString<{ Pairs::MAX_KEY }>;
type Value = BoundedString<{ Pairs::MAX_VALUE }>;

impl Pairs {
    /// Maximum number of pairs.
    pub const MAX: usize = 64;
    /// Maximum length of a key in bytes.
    pub const MAX_KEY: usize = 255;
    /// Maximum length of a value in bytes.
    pub const MAX_VALUE: usize = 512;
    /// Maximum size in a member's record: bytes of all keys and values.
    pub const RECORD_BYTES: usize = 480;

    /// Sorts and checks the pairs.
    ///
    /// # Errors
    /// Fails if a key is invalid, repeated or too long, if a value is too long, or if there are too
    /// many pairs.
    pub fn new<K, V>(pairs: impl IntoIterator<Item = (K, V)>) -> Result<Self, PairsError>
    where
        K: Into<String>,
        V: Into<String>,
    {
        let mut v: Vec<(String, String)> =
            pairs.into_iter().map(|(k, v)| (k.into(), v.into())).collect();
        v.sort();
        if v.len() > Self::MAX {
            return Err(PairsError::TooMany(v.len()));
        }
        let is_long = |(k, v): &&(String, String)| k.len() > Key::MAX || v.len() > Value::MAX;
        if let Some((key, _)) = v.iter().find(is_long) {
            return Err(PairsError::TooLong(key.clone()));
        }
        let out = Self::pack(v.iter().map(|(k, v)| (k.as_str(), v.as_str())));
        out.check()?;
        Ok(out)
    }

    /// Stores pairs in one string. The caller must have checked their count and lengths.
    fn pack<'a>(all: impl ExactSizeIterator<Item = (&'a str, &'a str)>) -> Self {
        debug_assert!(all.len() <= Self::MAX);
        if all.len() == 0 {
            return Self(None);
        }
        let mut text = String::with_capacity(Self::RECORD_BYTES);
        push_number(&mut text, all.len());
        for part in all.flat_map(<[&str; 2]>::from) {
            push_number(&mut text, part.len());
            text.push_str(part);
        }
        Self(Some(text.into()))
    }

    /// Checks that keys are valid, sorted and unique.
    fn check(&self) -> Result<(), PairsError> {
        let mut before = "";
        for (k, _) in self.iter() {
            if k.is_empty() || k.chars().any(|c| c.is_whitespace() || c.is_control()) {
                return Err(PairsError::Key(k.into()));
            }
            if core::mem::replace(&mut before, k) >= k {
                return Err(PairsError::Duplicate(k.into()));
            }
        }
        Ok(())
    }

    /// The pairs that fit into a member's record, in their order.
    #[must_use]
    pub fn fitting(&self) -> Self {
        self.within(Self::RECORD_BYTES, Self::MAX)
    }

    /// At most `count` pairs that fit into `room` bytes, in their order.
    pub(crate) fn within(&self, mut room: usize, count: usize) -> Self {
        let fits = self.iter().filter(|(k, v)| {
            let rest = room.checked_sub(k.len() + v.len());
            room = rest.unwrap_or(room);
            rest.is_some()
        });
        Self::pack(fits.take(count).collect::<Vec<_>>().into_iter())
    }

    /// All pairs except the one with this key.
    pub(crate) fn without(&self, key: &str) -> Self {
        Self::pack(self.iter().filter(|(k, _)| *k != key).collect::<Vec<_>>().into_iter())
    }

    /// All pairs, sorted by key.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        let mut rest = self.0.as_deref().unwrap_or_default();
        let count = take_number(&mut rest);
        let mut next = move || {
            let len = take_number(&mut rest);
            let part = rest;
            rest = &part[len..];
            &part[..len]
        };
        (0..count).map(move |_| (next(), next()))
    }

    /// The value of a key.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.iter().find(|(k, _)| *k == key).map(|(_, v)| v)
    }

    /// Number of pairs.
    pub fn len(&self) -> usize {
        self.iter().len()
    }

    /// Whether there are no pairs.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

impl fmt::Debug for Pairs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl Serialize for Pairs {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.collect_seq(self.iter())
    }
}

impl<'de> Deserialize<'de> for Pairs {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let all = BoundedVec::<(Key, Value), { Self::MAX }>::deserialize(d)?;
        let p = Self::pack(all.iter().map(|(k, v)| (k.as_str(), v.as_str())));
        p.check().map_err(de::Error::custom)?;
        let bytes: usize = p.iter().map(|(k, v)| k.len() + v.len()).sum();
        if bytes > Self::RECORD_BYTES {
            return Err(de::Error::custom("the pairs do not fit into a record"));
        }
        Ok(p)
    }
}

/// The state of a member. Of two claims with the same version, the later variant overrides the
/// earlier one (SWIM §4.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum State {
    /// The member works.
    Alive,
    /// The member did not answer somebody. It can still refute that, and counts as a member.
    Suspect,
    /// The member did not refute a suspicion in time.
    Failed,
    /// The member left, or an operator removed it. It can come back only by raising its start
    /// counter (generation), as a restart does.
    Left,
}

impl State {
    /// Whether the member counts as alive.
    pub const fn is_live(self) -> bool {
        matches!(self, Self::Alive | Self::Suspect)
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Failed => "failed",
            Self::Left => "left",
        })
    }
}

/// What a member found when it probed another one without success. The suspicion timeout depends
/// on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Evidence {
    /// The host accepts connections, but the process does not answer: it is stopped or short of
    /// CPU.
    Unresponsive,
    /// No packet came back: the host, a cable or the network is down.
    Unreachable,
    /// The host refuses connections, and a second member found the same: the process is gone.
    Refused,
}

/// What a claim says about a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Statement {
    /// The member works, as it says itself.
    Alive,
    /// The member did not answer a probe.
    Suspect {
        /// The member that ran the probe.
        by: NodeId,
        /// What the probe found instead of an answer.
        evidence: Evidence,
        /// Number of members whose indirect pings got no answer either, or one of the special
        /// values [`Statement::SILENT`] and [`Statement::EXITED`].
        confirmations: u8,
    },
    /// A suspicion was not refuted in time.
    Failed {
        /// The member whose timeout ran out first.
        by: NodeId,
    },
    /// The member left, or an operator removed it.
    Left {
        /// The member itself, or the agent that was given `force-leave`.
        by: NodeId,
        /// Whether to remove the member from the list at once.
        prune: bool,
    },
}

impl Statement {
    /// A special value of `confirmations`: the member has missed a heartbeat without earlier packet
    /// loss, and no indirect ping reaches it, as after a loss of power. Older versions take the
    /// value for a large number of confirmations.
    pub const SILENT: u8 = u8::MAX;
    /// A special value of `confirmations`: the member's host has closed an open TCP connection and
    /// then refused a new one, so the process has exited. A refusal alone may come from a firewall.
    /// Older versions take the value for a large number of confirmations.
    pub const EXITED: u8 = u8::MAX - 1;

    /// The state that is claimed.
    pub const fn state(self) -> State {
        match self {
            Self::Alive => State::Alive,
            Self::Suspect { .. } => State::Suspect,
            Self::Failed { .. } => State::Failed,
            Self::Left { .. } => State::Left,
        }
    }

    /// The member that made the claim. `None` for `Alive`, which only the member itself claims.
    pub const fn by(self) -> Option<NodeId> {
        match self {
            Self::Alive => None,
            Self::Suspect { by, .. } | Self::Failed { by } | Self::Left { by, .. } => Some(by),
        }
    }
}

/// A statement about a member at one version.
///
/// The record of that version travels with every claim, so all members know the same content for a
/// version, whichever claim arrives first (invariant S4).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The member's record.
    pub record: Arc<Record>,
    /// What is said about the member.
    pub statement: Statement,
}

impl Claim {
    /// The ID of the member.
    pub fn id(&self) -> NodeId {
        self.record.id
    }

    /// The version the claim is about.
    pub fn version(&self) -> Version {
        self.record.version
    }

    /// The state that is claimed.
    pub const fn state(&self) -> State {
        self.statement.state()
    }

    /// Whether the claimed state counts as alive.
    pub const fn is_live(&self) -> bool {
        self.state().is_live()
    }

    /// The claim's version and state, which decide whether it overrides another claim about the
    /// same member.
    pub fn rank(&self) -> (Version, State) {
        (self.version(), self.state())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::string::ToString;

    #[test]
    fn a_record_has_the_pairs_that_fit() {
        let value = "x".repeat(200);
        let all =
            Pairs::new([("a", &*value), ("b", &value), ("c", &value), ("d", "small")]).unwrap();
        let keys: Vec<_> = all.fitting().iter().map(|(k, _)| k.to_string()).collect();
        assert_eq!(keys, ["a", "b", "d"]);
        let sent = |p: &Pairs| postcard::from_bytes::<Pairs>(&postcard::to_allocvec(p).unwrap());
        assert_eq!(sent(&all.fitting()), Ok(all.fitting()));
        assert!(sent(&all).is_err());
        assert_eq!(all.fitting().fitting(), all.fitting());
    }

    #[test]
    fn pairs_have_limits() {
        let full = (0..64).map(|n| (n.to_string(), "x".repeat(512)));
        assert_eq!(Pairs::new(full).unwrap().len(), 64);
        let many = (0..65).map(|n| (n.to_string(), ""));
        assert_eq!(Pairs::new(many), Err(PairsError::TooMany(65)));
        let long = Pairs::new([("k", "x".repeat(513))]);
        assert_eq!(long, Err(PairsError::TooLong("k".into())));
    }
}

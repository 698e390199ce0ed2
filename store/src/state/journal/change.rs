//! What the journal stores: writes, and the changes that each write has made.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::stamp::Stamp;
use crate::{
    journal::{Action, KV, Place},
    state::{own::Key, sessions::SessionId},
};

/// The memory that a change takes besides its texts and values.
pub(super) const CHANGE_OVERHEAD_BYTES: u64 = 320;
/// The memory that a write takes besides its changes and its stamp.
const WRITE_OVERHEAD_BYTES: u64 = 160;
/// The memory that a scope takes besides its names.
const SCOPE_OVERHEAD_BYTES: usize = 96;
/// The name of a record is cut to this length.
const MAX_TITLE_BYTES: usize = 256;
/// The low bits of [`Place::part`] count the changes of a write, and the high bits have its lane.
const PART_BITS: u32 = 24;

/// The parts of the journal that have a budget of their own, so that none can displace another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LaneId {
    Keys,
    /// ACLs, hosts, CAs and what else needs an operator's permissions.
    Access,
    Intentions,
    /// What the owner of any service can change.
    Services,
    /// Tokens from auth methods, which programs create all the time.
    Logins,
    /// Sessions and the TTLs of keys, which programs create and renew all the time.
    Leases,
}

impl LaneId {
    pub(crate) const ALL: [Self; 6] =
        [Self::Keys, Self::Access, Self::Intentions, Self::Services, Self::Logins, Self::Leases];
}

/// The kind of a changed object. Snapshots store the number of the variant, so add kinds at the
/// end. A version that meets an unknown number loses its whole journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Kind {
    Key,
    Token,
    Login,
    Policy,
    Role,
    AuthMethod,
    BindingRule,
    Intention,
    Config,
    Query,
    External,
    Host,
    Invitation,
    Ca,
    Rotation,
    Restore,
    Settings,
    Purge,
    Other,
    Session,
    Ttl,
    VirtualIp,
    Server,
    /// Somebody has saved a snapshot. Stored as `Other`, which version 0.7 can read.
    Snapshot,
}

/// Each kind with its name in the API, its name in a sentence, and its lane, in the order of the
/// variants.
pub(crate) const KINDS: [(Kind, &str, &str, LaneId); 24] = [
    (Kind::Key, KV, "key", LaneId::Keys),
    (Kind::Token, "token", "token", LaneId::Access),
    (Kind::Login, "login", "login token", LaneId::Logins),
    (Kind::Policy, "policy", "policy", LaneId::Access),
    (Kind::Role, "role", "role", LaneId::Access),
    (Kind::AuthMethod, "auth-method", "auth method", LaneId::Access),
    (Kind::BindingRule, "binding-rule", "binding rule", LaneId::Access),
    (Kind::Intention, "intention", "intention", LaneId::Intentions),
    (Kind::Config, "config", "config entry", LaneId::Services),
    (Kind::Query, "query", "prepared query", LaneId::Services),
    (Kind::External, "external", "external", LaneId::Services),
    (Kind::Host, "host", "enrolled host", LaneId::Access),
    (Kind::Invitation, "invitation", "invitation", LaneId::Access),
    (Kind::Ca, "ca", "CA", LaneId::Access),
    (Kind::Rotation, "rotation", "rotation of the gossip key", LaneId::Access),
    (Kind::Restore, "restore", "snapshot", LaneId::Access),
    (Kind::Settings, "settings", "configuration of", LaneId::Access),
    (Kind::Purge, "purge", "every old value of", LaneId::Access),
    (Kind::Other, "other", "internal record", LaneId::Services),
    (Kind::Session, "session", "session", LaneId::Leases),
    (Kind::Ttl, "ttl", "the TTL of key", LaneId::Leases),
    (Kind::VirtualIp, "virtual-ip", "the virtual IP of", LaneId::Services),
    (Kind::Server, "server", "Raft server", LaneId::Access),
    (Kind::Snapshot, "snapshot", "snapshot", LaneId::Access),
];

impl Kind {
    pub(crate) const fn name(self) -> &'static str {
        KINDS[self as usize].1
    }

    pub(crate) const fn noun(self) -> &'static str {
        KINDS[self as usize].2
    }

    pub(crate) const fn lane(self) -> LaneId {
        KINDS[self as usize].3
    }
}

/// Something that a change is about, and that its reader must be allowed to read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Scope {
    /// All data. It needs `acl:write`, like a snapshot.
    Everything,
    Acls,
    Operator,
    Node(String),
    Service(String),
    /// The defaults of all proxies, which everybody may read.
    AllServices,
    Intention {
        source: String,
        destination: String,
    },
    Query(String),
    /// The sessions of this node.
    Session(String),
}

impl Scope {
    const fn bytes(&self) -> usize {
        let names = match self {
            Self::Everything | Self::Acls | Self::Operator | Self::AllServices => 0,
            Self::Node(name) | Self::Service(name) | Self::Query(name) | Self::Session(name) => {
                name.len()
            }
            Self::Intention { source, destination } => source.len() + destination.len(),
        };
        SCOPE_OVERHEAD_BYTES + names
    }
}

/// An object before or after a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Side {
    /// `None` if the value is not kept. A record's value has only the fields that are no secrets.
    pub(crate) value: Option<Bytes>,
    pub(crate) flags: u64,
    pub(crate) session: Option<SessionId>,
    /// When the key was to expire, in milliseconds since 1970.
    pub(crate) expires: Option<u64>,
}

/// The change of one object. With neither side, it stands for many changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub(crate) struct Change {
    pub(crate) kind: Kind,
    /// The KV key, the common prefix of many keys, or the ID of a record.
    pub(crate) id: Key,
    /// The name of a record, or the number of changes that this one stands for.
    pub(crate) title: String,
    /// Empty for a KV key or its TTL, whose `id` says who may read it.
    pub(crate) scopes: Vec<Scope>,
    pub(crate) before: Option<Side>,
    pub(crate) after: Option<Side>,
}

impl Serialize for Change {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        if self.kind == Kind::Snapshot {
            return Self::serialize(&Self { kind: Kind::Other, ..self.clone() }, out);
        }
        Self::serialize(self, out)
    }
}

impl<'de> Deserialize<'de> for Change {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        let mut change = Self::deserialize(source)?;
        // No version gives this scope to a record that is really of the kind `Other`.
        if change.kind == Kind::Other && change.scopes == [Scope::Operator] {
            change.kind = Kind::Snapshot;
        }
        Ok(change)
    }
}

impl Change {
    /// A change that stands for `count` changes.
    pub(super) fn bulk(kind: Kind, prefix: &str, count: usize) -> Self {
        let scopes = if kind == Kind::Key { Vec::new() } else { vec![Scope::Everything] };
        let title = count.to_string();
        Self { kind, id: prefix.into(), title, scopes, before: None, after: None }
    }

    pub(crate) const fn action(&self) -> Action {
        match (&self.before, &self.after) {
            (None, Some(_)) => Action::Created,
            (Some(_), Some(_)) => Action::Changed,
            (Some(_), None) => Action::Deleted,
            (None, None) => Action::Bulk,
        }
    }

    pub(super) fn drop_values(&mut self) {
        for side in self.before.iter_mut().chain(&mut self.after) {
            side.value = None;
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        let sides = self.before.iter().chain(&self.after);
        let values: usize = sides.filter_map(|side| side.value.as_ref()).map(Bytes::len).sum();
        let scopes: usize = self.scopes.iter().map(Scope::bytes).sum();
        CHANGE_OVERHEAD_BYTES + (self.id.len() + self.title.len() + scopes + values) as u64
    }
}

/// The changes that one entry of the Raft log has made in one lane. They are kept and dropped
/// together, so that an undo never has only a part of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Write {
    pub(crate) index: u64,
    pub(crate) lane: LaneId,
    pub(crate) stamp: Stamp,
    /// The journal's age at this write, in milliseconds.
    pub(super) written_at: u64,
    /// KV keys are sorted.
    pub(crate) changes: Vec<Change>,
}

impl Write {
    pub(super) fn bytes(&self) -> u64 {
        let changes: u64 = self.changes.iter().map(Change::bytes).sum();
        WRITE_OVERHEAD_BYTES + self.stamp.bytes() as u64 + changes
    }

    /// The place of the change with this number.
    pub(crate) const fn place(&self, number: usize) -> Place {
        Place { index: self.index, part: ((self.lane as u32) << PART_BITS) | number as u32 }
    }

    pub(crate) const fn last_place(&self) -> Place {
        self.place(self.changes.len().saturating_sub(1))
    }

    /// The longest prefix that all KV keys of this write have. Empty for records.
    pub(crate) fn prefix(&self) -> &str {
        match (self.lane, self.changes.first(), self.changes.last()) {
            (LaneId::Keys, Some(first), Some(last)) => common_prefix(&first.id, &last.id),
            _ => "",
        }
    }

    /// Whose share of a lane this write counts towards: its token, or else the top folder of its
    /// keys.
    pub(super) fn owner(&self) -> &str {
        match self.stamp.accessor() {
            "" => self.prefix().split_once('/').map_or("", |(folder, _)| folder),
            accessor => accessor,
        }
    }

    /// Gives up details until the write has at most `limit` bytes: first its values, and then the
    /// list of its objects.
    pub(super) fn shrink_to(&mut self, limit: u64) {
        if self.bytes() <= limit {
            return;
        }
        self.changes.iter_mut().for_each(Change::drop_values);
        if self.bytes() > limit && self.changes.len() > 1 {
            let kind = self.changes[0].kind;
            self.changes = vec![Change::bulk(kind, self.prefix(), self.changes.len())];
        }
    }
}

pub(super) fn title(mut name: String) -> String {
    name.truncate(name.floor_char_boundary(MAX_TITLE_BYTES));
    name.shrink_to_fit();
    name
}

pub(super) fn common_prefix<'a>(a: &'a str, b: &str) -> &'a str {
    let length = a.bytes().zip(b.bytes()).take_while(|(a, b)| a == b).count();
    &a[..a.floor_char_boundary(length)]
}

//! The queries with which clients read the state, and their answers.

use serde::{Deserialize, Serialize};

use super::{
    keys::{Entry, Found, Op, Refused},
    machine::State,
    own::Key,
    servers::Server,
    sessions::{Session, SessionId},
};
use crate::versions::{NAMES, OWN, RELEASED};

/// A read of the state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// The entry of a key.
    Key(Key),
    /// All entries whose key begins with this text.
    Tree(Key),
    /// The names of keys that begin with this text, cut after the first separator that follows it.
    Names(Key, String),
    /// A read-only KV transaction.
    Ops(Vec<Op>),
    /// One session.
    Session(SessionId),
    /// All sessions, or those of a node.
    Sessions(Option<String>),
    /// The servers in the Raft configuration.
    Servers,
    /// Everything, as a snapshot.
    Snapshot,
    /// The cluster's internal records whose key begins with this text.
    Own(Key),
    /// The records for an agent's ACL replica that have changed after this version.
    Access(u64),
    /// When a key expires.
    Expiry(Key),
}

/// The answer to a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// Entries, sorted by key.
    Entries(Vec<(Key, Entry)>),
    /// Names, sorted.
    Names(Vec<String>),
    /// The results of operations.
    Found(Vec<Found>),
    /// The operations that have failed.
    Refused(Vec<(u32, Refused)>),
    /// Sessions.
    Sessions(Vec<Session>),
    /// The servers with their Raft IDs.
    Servers(Vec<(u64, Server)>),
    /// An encoded snapshot, for agents of version 0.3.0. The server's agent makes it from
    /// [`Answer::Copy`].
    Snapshot(bytes::Bytes),
    /// An update for an agent's ACL replica.
    Access {
        /// Whether `records` replaces the agent's whole replica.
        is_whole: bool,
        /// The entries. An empty value: the entry was deleted.
        records: Vec<(Key, bytes::Bytes)>,
    },
    /// When a key expires, in milliseconds since 1970. `None`: it stays, or does not exist.
    Expiry(Option<u64>),
    /// A copy of the state for a snapshot. It is never sent over the network as it is: the agent
    /// that runs this server encodes it.
    #[serde(skip)]
    Copy(Box<State>),
}

/// The part of the state that a query reads, and whose changes wake it if it blocks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Topic {
    /// One key.
    Key(Key),
    /// All keys that begin with this text.
    Tree(Key),
    /// The sessions.
    Sessions,
    /// The records in the ACL replicas of agents.
    Access,
    /// The whole state, so that any change wakes the query.
    All,
}

impl Query {
    /// The first protocol version that supports this query.
    pub const fn since(&self) -> u8 {
        match self {
            Self::Own(_) | Self::Access(_) => OWN,
            Self::Expiry(_) => NAMES,
            _ => RELEASED,
        }
    }

    /// What the answer depends on.
    pub fn topic(&self) -> Topic {
        match self {
            Self::Key(key) | Self::Expiry(key) => Topic::Key(key.clone()),
            Self::Tree(key) | Self::Names(key, _) => Topic::Tree(key.clone()),
            Self::Session(_) | Self::Sessions(_) => Topic::Sessions,
            Self::Access(_) => Topic::Access,
            Self::Ops(_) | Self::Servers | Self::Snapshot | Self::Own(_) => Topic::All,
        }
    }
}

impl State {
    /// The index at which the part of the state that `topic` names has last changed. At least 1.
    pub fn index_of(&self, topic: &Topic) -> u64 {
        match topic {
            Topic::Key(key) => self.keys.index_of(key),
            Topic::Tree(prefix) => self.keys.index_of_listing(prefix),
            Topic::Sessions => self.sessions.index(),
            Topic::All | Topic::Access => self.index.max(1),
        }
    }

    /// The part of the state whose changes wake a blocking query. For a prefix without keys, that
    /// is the nearest enclosing folder that has some.
    pub(crate) fn waking_topic(&self, query: &Query) -> Topic {
        match query.topic() {
            Topic::Tree(prefix) => Topic::Tree(self.keys.watched_prefix(&prefix).into()),
            topic => topic,
        }
    }

    /// Answers a query.
    pub fn answer(&self, query: &Query) -> Answer {
        match query {
            Query::Key(key) => Answer::Entries(
                self.keys.peek(key).map(|e| (key.clone(), e.to_entry())).into_iter().collect(),
            ),
            Query::Expiry(key) => Answer::Expiry(self.keys.expiry().of(key)),
            Query::Tree(key) => Answer::Entries(self.keys.copy_tree(key)),
            Query::Own(key) => Answer::Entries(self.own.copy_tree(key)),
            // A placeholder: `Server` answers this query from its own history of ACL changes, which
            // the state does not have.
            Query::Access(_) => Answer::Access { is_whole: false, records: Vec::new() },
            Query::Names(key, separator) => Answer::Names(self.names(key, separator, |_| true)),
            Query::Ops(ops) => {
                let mut found = Vec::new();
                let mut refused = Vec::new();
                for (op, place) in ops.iter().zip(0..) {
                    match self.keys.read(op) {
                        Ok(f) => found.push(f),
                        Err(why) => refused.push((place, why)),
                    }
                }
                if refused.is_empty() { Answer::Found(found) } else { Answer::Refused(refused) }
            }
            Query::Session(id) => Answer::Sessions(Vec::from_iter(self.sessions.get(*id).cloned())),
            Query::Sessions(node) => {
                let is_on = |name: &str| node.as_ref().is_none_or(|n| n.eq_ignore_ascii_case(name));
                Answer::Sessions(self.sessions.iter().filter(|s| is_on(&s.node)).cloned().collect())
            }
            Query::Servers => {
                Answer::Servers(self.servers().iter().map(|(id, server)| (id, *server)).collect())
            }
            Query::Snapshot => Answer::Copy(Box::new(self.public())),
        }
    }

    /// Lists the keys with a given prefix that `visible` accepts. Each is cut after the first
    /// separator that follows the prefix, as in `GET /v1/kv/PREFIX?keys&separator=`.
    pub(crate) fn names(
        &self,
        prefix: &str,
        separator: &str,
        visible: impl Fn(&str) -> bool,
    ) -> Vec<String> {
        let mut names: Vec<String> = Vec::new();
        for key in self.keys.scan(prefix).map(|entry| entry.key).filter(|key| visible(key)) {
            let rest = &key[prefix.len()..];
            // `find` begins by reading the whole separator, however short the key is.
            let can_occur = (1..=rest.len()).contains(&separator.len());
            let end = if can_occur { rest.find(separator) } else { None };
            let end = end.map_or(key.len(), |at| prefix.len() + at + separator.len());
            if names.last().is_none_or(|last| last != &key[..end]) {
                names.push(key[..end].to_owned());
            }
        }
        names
    }
}

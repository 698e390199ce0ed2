//! What a node has refused, for diagnosis and metrics.

use alloc::{collections::VecDeque, string::String};
use core::net::IpAddr;

use crate::{
    identity::{Name, NodeId},
    time::Instant,
};

/// Maximum number of different refusals that a node remembers.
const MAX_REFUSALS: usize = 64;

/// The kind of statement that was refused.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Subject {
    /// A member's record.
    Member,
    /// The statement that a member has left.
    Leave,
    /// A user event.
    Event,
    /// An order to list or change the gossip keys.
    Keyring,
    /// A server's state in the bootstrap agreement.
    Bootstrap,
    /// A member's catalog records.
    Records,
    /// An instance of the service with this name.
    Service(String),
    /// A catalog record that belongs to no member.
    Shared,
}

impl Subject {
    /// One word, for the labels of metrics.
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Member => "member",
            Self::Leave => "leave",
            Self::Event => "event",
            Self::Keyring => "keyring",
            Self::Bootstrap => "bootstrap",
            Self::Records => "records",
            Self::Service(_) => "service",
            Self::Shared => "shared",
        }
    }
}

/// Why a statement was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Reason {
    /// The statement has no signature.
    Unsigned,
    /// The signature or the credential does not match the statement, or is another cluster's.
    Forged,
    /// The credential was withdrawn.
    Revoked,
    /// Only servers may make the statement.
    NotServer,
    /// The host's policy does not allow the statement.
    NotAllowed,
    /// The host has used up its share of the catalog.
    Quota,
}

impl Reason {
    /// One word, for the labels of metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unsigned => "unsigned",
            Self::Forged => "forged",
            Self::Revoked => "revoked",
            Self::NotServer => "not_server",
            Self::NotAllowed => "not_allowed",
            Self::Quota => "quota",
        }
    }
}

/// Statements of one kind that a node has refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The member in whose name the statements were made. For a forgery, that is the victim.
    pub node: Option<NodeId>,
    /// The name of that member.
    pub name: Option<Name>,
    /// The host that delivered the latest statement. `None` if this node had stored it earlier.
    pub from: Option<IpAddr>,
    /// What was refused.
    pub subject: Subject,
    /// Why it was refused.
    pub reason: Reason,
    /// How often it was refused.
    pub count: u64,
    /// When it was last refused.
    pub at: Instant,
}

/// The latest refusals, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Refusals {
    latest: VecDeque<Refusal>,
    total: u64,
}

impl Refusals {
    pub(crate) fn add(&mut self, mut new: Refusal) {
        self.total += new.count;
        let is_same = |old: &Refusal| {
            old.node == new.node && old.subject == new.subject && old.reason == new.reason
        };
        let same = self.latest.iter().position(is_same);
        if let Some(old) = same.and_then(|at| self.latest.remove(at)) {
            new.count += old.count;
        } else if self.latest.len() == MAX_REFUSALS {
            self.latest.pop_front();
        }
        self.latest.push_back(new);
    }

    /// Forgets refusals that the member has put right, such as those from before it had a
    /// credential. Forgeries stay, because they were not the member's doing.
    pub(crate) fn forget(&mut self, node: NodeId, subject: &Subject) {
        self.latest.retain(|old| {
            old.node != Some(node) || old.subject != *subject || old.reason == Reason::Forged
        });
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Refusal> {
        self.latest.iter()
    }

    pub(crate) const fn total(&self) -> u64 {
        self.total
    }
}

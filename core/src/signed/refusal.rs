//! What a node has refused, for diagnosis and metrics.

use alloc::{
    collections::{BTreeMap, VecDeque},
    string::String,
};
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

/// Who has caused a refusal. Each source gets a fair share of whatever limits the reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The member that has signed the statement. It sorts first, because that is proven.
    Signer(NodeId),
    /// The address that has delivered the statement, whose node ID and name may be made up.
    Sender(Option<IpAddr>),
}

impl Refusal {
    /// Who has caused this refusal.
    pub const fn source(&self) -> Source {
        match (self.node, self.reason) {
            (Some(node), Reason::NotAllowed | Reason::Quota) => Source::Signer(node),
            _ => Source::Sender(self.from),
        }
    }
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
            old.node == new.node
                && old.subject == new.subject
                && old.reason == new.reason
                && old.source() == new.source()
        };
        let same = self.latest.iter().position(is_same);
        if let Some(old) = same.and_then(|at| self.latest.remove(at)) {
            new.count += old.count;
        }
        self.latest.push_back(new);
        if self.latest.len() > MAX_REFUSALS {
            self.drop_one();
        }
    }

    /// Drops the oldest refusal of the source that has the most for one reason. A flood thus
    /// displaces only itself, and not even one from many addresses displaces a signer's last.
    fn drop_one(&mut self) {
        let share = |one: &Refusal| (one.source(), one.reason);
        let mut sizes = BTreeMap::<_, usize>::new();
        for one in &self.latest {
            *sizes.entry(share(one)).or_default() += 1;
        }
        let rank = |one: &Refusal| (sizes[&share(one)], matches!(one.source(), Source::Sender(_)));
        if let Some(at) = (0..self.latest.len()).rev().max_by_key(|at| rank(&self.latest[*at])) {
            self.latest.remove(at);
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(node: u8, from: u8, reason: Reason) -> Refusal {
        Refusal {
            node: Some(NodeId::from_random([node; 16])),
            name: None,
            from: Some([10, 0, 0, from].into()),
            subject: Subject::Records,
            reason,
            count: 1,
            at: Instant::ZERO,
        }
    }

    #[test]
    fn a_flood_displaces_only_itself() {
        let earlier = [
            refusal(1, 9, Reason::Quota),
            refusal(2, 2, Reason::Unsigned),
            refusal(3, 9, Reason::Forged),
        ];
        let mut all = Refusals::default();
        earlier.iter().for_each(|one| all.add(one.clone()));
        (0..200).for_each(|node| all.add(refusal(node, 9, Reason::Unsigned)));
        assert!(all.iter().take(3).eq(&earlier));
        (0..200).for_each(|from| all.add(refusal(1, from, Reason::Forged)));
        assert_eq!(all.iter().next(), earlier.first());
        assert_eq!(all.iter().count(), MAX_REFUSALS);
    }
}

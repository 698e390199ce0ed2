//! The result of a keyring operation on all members.

use alloc::vec::Vec;
use core::fmt;

use crate::{
    error::JoinError,
    identity::{Name, NodeId},
    wire::{Key, KeyError},
};

/// Names one keyring operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyringId(pub(crate) u64);

/// What a node tells others about its gossip keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeySharing {
    /// Requests and replies contain the keys, so whoever has one key can learn the others.
    #[default]
    Open,
    /// Requests and replies contain *stand-ins*: hashes that only a holder of the key recognizes.
    /// Members must get a new key in another way, and installing it only confirms that they have.
    Concealed,
    /// Like `Concealed`, and no request of another member changes this node's keyring.
    Fixed,
}

impl KeySharing {
    /// What a message contains for `key`.
    pub(crate) fn show(self, key: &Key) -> Key {
        match self {
            Self::Open => key.clone(),
            Self::Concealed | Self::Fixed => key.stand_in(),
        }
    }
}

/// Why a member did not carry out the operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyFailure {
    /// The member refused.
    #[error("{0}")]
    Refused(#[from] KeyError),
    /// The member did not answer.
    #[error("no answer: {0}")]
    NoAnswer(JoinError),
    /// The member does not have the key, so no member was told to use it.
    #[error("the agent does not have this key; install it first")]
    Missing,
    /// The member encrypts with the key, so no member was told to remove it.
    #[error("the agent still encrypts with this key; switch to another one first")]
    Primary,
    /// The agent that runs the operation is leaving.
    #[error("not asked, because this agent is leaving")]
    Leaving,
}

/// The result of a cluster-wide keyring operation, summed up from the answers of all live members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyringReport {
    /// Number of live members, this one included.
    pub members: usize,
    /// The members that did not carry out the operation, sorted by name, each with the reason.
    pub failures: Vec<(Name, NodeId, KeyFailure)>,
    /// Whether the operation was cancelled before any keyring changed.
    pub cancelled: bool,
    /// Number of members that have each key, sorted by key ID.
    pub keys: Vec<(Key, usize)>,
    /// Number of members that encrypt with each key.
    pub primary: Vec<(Key, usize)>,
}

impl fmt::Display for KeyringReport {
    /// One line that says how many members succeeded, and which ones failed and why.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.members;
        let bad = self.failures.len();
        if self.cancelled {
            f.write_str("nothing was changed")?;
        } else {
            write!(f, "{}/{all} nodes reported success", all - bad)?;
        }
        for (i, (name, _, why)) in self.failures.iter().enumerate() {
            write!(f, "{}{name}: {why}", if i == 0 { ": " } else { "; " })?;
        }
        Ok(())
    }
}

impl KeyringReport {
    /// Whether all live members have carried out the operation.
    pub fn is_complete(&self) -> bool {
        self.failures.is_empty()
    }

    /// Adds one member's keys to the counts. The first of `keys` is its primary key.
    pub(crate) fn count(&mut self, keys: &[Key]) {
        let add = |to: &mut Vec<(Key, usize)>, key: &Key| {
            let place = to.binary_search_by_key(&key.id(), |k| k.0.id());
            match place {
                Ok(i) => to[i].1 += 1,
                Err(i) => to.insert(i, (key.clone(), 1)),
            }
        };
        keys.iter().for_each(|k| add(&mut self.keys, k));
        if let Some(primary) = keys.first() {
            add(&mut self.primary, primary);
        }
    }
}

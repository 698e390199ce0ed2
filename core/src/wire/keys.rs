//! Keyring operations between members. Only encrypted streams carry them.

use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

use super::encryption::{Key, KeyError, Keyring};
use crate::bounded::BoundedVec;

/// Length of the longest key in bytes.
const KEY_BYTES: usize = 32;

/// An operation on a keyring. Repeating one changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyOp {
    /// List the keys.
    List,
    /// Accept packets encrypted with this key, too.
    Install(Key),
    /// Encrypt with this key from now on.
    Use(Key),
    /// Stop accepting this key.
    Remove(Key),
}

impl KeyOp {
    /// The key that the operation is about.
    pub(crate) const fn key(&self) -> Option<&Key> {
        match self {
            Self::List => None,
            Self::Install(key) | Self::Use(key) | Self::Remove(key) => Some(key),
        }
    }

    /// The same operation, with its key replaced.
    #[doc(hidden)]
    #[must_use]
    pub fn map(&self, replace: impl FnOnce(&Key) -> Key) -> Self {
        match self {
            Self::List => Self::List,
            Self::Install(key) => Self::Install(replace(key)),
            Self::Use(key) => Self::Use(replace(key)),
            Self::Remove(key) => Self::Remove(replace(key)),
        }
    }
}

/// A member's answer to a [`KeyOp`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyReply {
    /// The operation is done and on disk. These are the member's keys, the primary one first.
    Keys(BoundedVec<Key, { Keyring::MAX }>),
    /// The member refused.
    Refused(KeyError),
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: serde::Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let bytes: Vec<u8> = BoundedVec::<u8, KEY_BYTES>::deserialize(d)?.into_inner();
        Self::new(&bytes).map_err(serde::de::Error::custom)
    }
}

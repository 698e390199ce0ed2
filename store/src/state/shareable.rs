//! A collection that another thread can get without a copy. It is encoded like the collection.

use std::{
    ops::{Deref, DerefMut},
    sync::Arc,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Shareable<T>(Arc<T>);

impl<T> Shareable<T> {
    /// An equal value, in constant time. Whoever changes one of the two first pays for the copy.
    pub(super) fn share(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// A real copy, so that no later write to the original has to make it.
impl<T: Clone> Clone for Shareable<T> {
    fn clone(&self) -> Self {
        Self::from(T::clone(self))
    }
}

impl<T> From<T> for Shareable<T> {
    fn from(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T> Deref for Shareable<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for Shareable<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}

impl<T: Serialize> Serialize for Shareable<T> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        T::serialize(self, out)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Shareable<T> {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        T::deserialize(source).map(Self::from)
    }
}

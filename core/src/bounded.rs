//! Strings and vectors with a maximum length. The length of a vector is checked before memory is
//! allocated, because five bytes of postcard input can announce four billion elements.

use alloc::{string::String, vec::Vec};
use core::{fmt, marker::PhantomData, ops::Deref};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, SeqAccess, Visitor},
};

/// The value is longer than its type allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("length {len} exceeds the limit of {max}")]
pub struct TooLong {
    /// The actual length.
    pub len: usize,
    /// The maximum length.
    pub max: usize,
}

impl TooLong {
    pub(crate) const fn check(len: usize, max: usize) -> Result<(), Self> {
        if len > max { Err(Self { len, max }) } else { Ok(()) }
    }
}

/// At most `N` elements.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct BoundedVec<T, const N: usize>(Vec<T>);

impl<T, const N: usize> BoundedVec<T, N> {
    /// Maximum number of elements.
    pub const MAX: usize = N;

    /// Takes `v` if it has at most `N` elements.
    ///
    /// # Errors
    /// Fails if `v` has more than `N` elements.
    pub fn new(v: Vec<T>) -> Result<Self, TooLong> {
        TooLong::check(v.len(), N).map(|()| Self(v))
    }

    /// Keeps the first `N` elements of `v`, and drops the rest.
    pub fn truncated(mut v: Vec<T>) -> Self {
        v.truncate(N);
        Self(v)
    }

    /// The elements.
    pub fn into_inner(self) -> Vec<T> {
        self.0
    }

    /// Splits a list into chunks of at most `N` elements.
    pub(crate) fn parts(all: &[T]) -> impl Iterator<Item = Self>
    where
        T: Clone,
    {
        all.chunks(N).map(|part| Self(part.to_vec()))
    }

    /// Splits a list like [`Self::parts`], and says for each part whether it is the last one. An
    /// empty list gives one empty part.
    pub(crate) fn parts_with_last(all: &[T]) -> impl Iterator<Item = (Self, bool)>
    where
        T: Clone,
    {
        let count = all.len().div_ceil(N).max(1);
        let parts = Self::parts(all).chain([Self::default()]);
        (1..=count).zip(parts).map(move |(n, part)| (part, n == count))
    }
}

impl<T, const N: usize> Default for BoundedVec<T, N> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T, const N: usize> Deref for BoundedVec<T, N> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<'de, T: Deserialize<'de>, const N: usize> Deserialize<'de> for BoundedVec<T, N> {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        struct V<T, const N: usize>(PhantomData<T>);
        impl<'de, T: Deserialize<'de>, const N: usize> Visitor<'de> for V<T, N> {
            type Value = BoundedVec<T, N>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "at most {N} elements")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
                let announced = seq.size_hint().unwrap_or(0);
                if announced > N {
                    return Err(de::Error::invalid_length(announced, &self));
                }
                // The announced length comes from untrusted input, so reserve little and grow as
                // elements arrive.
                let mut out = Vec::with_capacity(announced.min(64));
                while let Some(x) = seq.next_element()? {
                    if out.len() == N {
                        return Err(de::Error::invalid_length(N + 1, &self));
                    }
                    out.push(x);
                }
                Ok(BoundedVec(out))
            }
        }
        d.deserialize_seq(V::<T, N>(PhantomData))
    }
}

/// At most `N` bytes of UTF-8.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct BoundedString<const N: usize>(String);

impl<const N: usize> BoundedString<N> {
    /// Maximum length in bytes.
    pub const MAX: usize = N;

    /// Takes `s` if it has at most `N` bytes.
    ///
    /// # Errors
    /// Fails if `s` has more than `N` bytes.
    pub fn new(s: impl Into<String>) -> Result<Self, TooLong> {
        let s = s.into();
        TooLong::check(s.len(), N).map(|()| Self(s))
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl<const N: usize> Deref for BoundedString<N> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl<const N: usize> fmt::Display for BoundedString<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<'de, const N: usize> Deserialize<'de> for BoundedString<N> {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        Self::new(String::deserialize(d)?).map_err(de::Error::custom)
    }
}

/// At most `N` bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BoundedBytes<const N: usize>(Vec<u8>);

impl<const N: usize> BoundedBytes<N> {
    /// Maximum length in bytes.
    pub const MAX: usize = N;

    /// Takes `v` if it has at most `N` bytes.
    ///
    /// # Errors
    /// Fails if `v` has more than `N` bytes.
    pub fn new(v: Vec<u8>) -> Result<Self, TooLong> {
        TooLong::check(v.len(), N).map(|()| Self(v))
    }
}

impl<const N: usize> Deref for BoundedBytes<N> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl<const N: usize> Serialize for BoundedBytes<N> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        s.serialize_bytes(&self.0)
    }
}

impl<'de, const N: usize> Deserialize<'de> for BoundedBytes<N> {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        Self::new(<&[u8]>::deserialize(d)?.into()).map_err(de::Error::custom)
    }
}

//! A member's ID, name and version.

use alloc::{boxed::Box, string::String};
use core::{cmp::Ordering, fmt, hash::Hasher, str::FromStr};
use serde::{Deserialize, Deserializer, Serialize, de};
use siphasher::sip::SipHasher13;

/// The ID of a member: a UUID, created once and kept in the data directory.
///
/// It never changes. Name, address and tags may.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NodeId([u8; 16]);

/// Orders IDs by their bytes. Comparing them as big-endian numbers gives that order several times
/// faster.
impl Ord for NodeId {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
    }
}

impl PartialOrd for NodeId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The text is not a UUID in the form `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a UUID (expected 8-4-4-4-12 hexadecimal digits)")]
pub struct NodeIdError;

impl NodeId {
    /// The ID with exactly these bytes.
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// A version 4 UUID made of 16 random bytes (RFC 9562 §5.4).
    pub const fn from_random(mut bytes: [u8; 16]) -> Self {
        bytes[6] = (bytes[6] & 0x0f) | 0x40;
        bytes[8] = (bytes[8] & 0x3f) | 0x80;
        Self(bytes)
    }

    /// The 16 bytes, most significant first.
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, b) in self.0.iter().enumerate() {
            if matches!(i, 4 | 6 | 8 | 10) {
                f.write_str("-")?;
            }
            write!(f, "{b:02x}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for NodeId {
    type Err = NodeIdError;

    fn from_str(s: &str) -> Result<Self, NodeIdError> {
        let is_right = |(i, c): (usize, u8)| match i {
            8 | 13 | 18 | 23 => c == b'-',
            _ => c.is_ascii_hexdigit(),
        };
        if s.len() != 36 || !s.bytes().enumerate().all(is_right) {
            return Err(NodeIdError);
        }
        let number = u128::from_str_radix(&s.replace('-', ""), 16).map_err(|_| NodeIdError)?;
        Ok(Self(number.to_be_bytes()))
    }
}

/// The version of a member's record, ordered by generation, then incarnation.
///
/// Only the member itself raises its version. Neither counter wraps around.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Version {
    /// Raised at every start of the process, and written to disk before the first packet leaves.
    pub generation: u64,
    /// Raised to refute a suspicion or to publish a change. Starts at 0 in each generation.
    pub incarnation: u32,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.generation, self.incarnation)
    }
}

/// Why a text cannot be a member's name or a datacenter's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The text is empty.
    #[error("it is empty")]
    Empty,
    /// The text is too long for the wire format.
    #[error("it is {0} bytes long, the limit is {max}", max = Name::MAX)]
    TooLong(usize),
    /// The text contains a space or control character, which would break tables and logs.
    #[error("it contains the character {0:?}; leave out spaces and control characters")]
    Character(char),
}

fn check(s: &str, max: usize) -> Result<(), NameError> {
    if s.is_empty() {
        return Err(NameError::Empty);
    }
    if s.len() > max {
        return Err(NameError::TooLong(s.len()));
    }
    match s.chars().find(|c| c.is_whitespace() || c.is_control()) {
        Some(c) => Err(NameError::Character(c)),
        None => Ok(()),
    }
}

macro_rules! text_type {
    ($(#[$doc:meta])* $name:ident, $max:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        pub struct $name(Box<str>);

        impl $name {
            /// Maximum length in bytes.
            pub const MAX: usize = $max;

            /// Validates the text, and wraps it in this type.
            ///
            /// # Errors
            /// Fails if the text is empty or too long, or contains a space or control character.
            pub fn new(s: impl Into<String>) -> Result<Self, NameError> {
                let s = s.into();
                check(&s, $max)?;
                Ok(Self(s.into()))
            }

            /// The text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(self.as_str(), f)
            }
        }

        impl FromStr for $name {
            type Err = NameError;

            fn from_str(s: &str) -> Result<Self, NameError> {
                Self::new(s)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                Self::new(String::deserialize(d)?).map_err(de::Error::custom)
            }
        }
    };
}

text_type! {
    /// A member's name: 1 to 128 bytes without spaces and control characters.
    Name, 128
}
impl Name {
    /// A hash that is the same for names that differ only in letter case.
    pub(crate) fn caseless_hash(&self) -> u32 {
        let mut h = SipHasher13::new_with_keys(0x71_75_6f_72_61_74_65, 4);
        self.as_str().bytes().for_each(|b| h.write_u8(b.to_ascii_lowercase()));
        (h.finish() >> 32) as u32
    }

    /// Whether two names are the same in DNS, where letter case does not matter.
    pub fn eq_ignore_case(&self, other: &Self) -> bool {
        self.as_str().eq_ignore_ascii_case(other.as_str())
    }
}

text_type! {
    /// The datacenter's name, 1 to 64 bytes. Packets of other datacenters are ignored.
    Label, 64
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::string::ToString;

    #[test]
    fn node_id_round_trips_and_refuses_other_forms() {
        let id = NodeId::from_random([0xff; 16]);
        assert_eq!(id.to_string(), "ffffffff-ffff-4fff-bfff-ffffffffffff");
        assert_eq!(id.to_string().parse(), Ok(id));
        for bad in
            ["", "ffffffff-ffff-4fff-bfff-fffffffffff", "ffffffffffff-4fff-bfff-ffffffffffffff-ff"]
        {
            assert_eq!(bad.parse::<NodeId>(), Err(NodeIdError), "{bad}");
        }
        assert_eq!("gfffffff-ffff-4fff-bfff-ffffffffffff".parse::<NodeId>(), Err(NodeIdError));
    }

    #[test]
    fn names_refuse_what_breaks_a_table() {
        assert_eq!(Name::new(""), Err(NameError::Empty));
        assert_eq!(Name::new("a b"), Err(NameError::Character(' ')));
        assert_eq!(Name::new("a\u{7}"), Err(NameError::Character('\u{7}')));
        assert_eq!(Name::new("x".repeat(129)), Err(NameError::TooLong(129)));
        assert_eq!(Name::new("x".repeat(128)).unwrap().as_str().len(), 128);
    }

    #[test]
    fn versions_order_by_generation_first() {
        let v = |generation, incarnation| Version { generation, incarnation };
        assert!(v(2, 0) > v(1, u32::MAX));
        assert!(v(1, 2) > v(1, 1));
    }
}

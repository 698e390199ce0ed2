//! postcard with exactly one encoding per value.
//!
//! postcard accepts several encodings of a number (`81 00` is 1) and ignores bytes after a value.
//! Here, a decoded value is encoded again and compared to the bytes it came from. Any difference is
//! an error. The comparison allocates nothing.

use alloc::vec::Vec;
use postcard::ser_flavors::Flavor;
use serde::{Serialize, de::DeserializeOwned};

/// Why a message is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The message is shorter than its length field says.
    #[error("the message is truncated")]
    Truncated,
    /// The body of the message with this tag is invalid, or is not in the canonical encoding.
    #[error("the body of a message with tag {0} is invalid")]
    Body(u8),
    /// An encrypted frame fails authentication: it was changed, or frames were dropped or
    /// reordered.
    #[error("an encrypted frame cannot be decrypted")]
    Encrypted,
}

/// A postcard output that stores nothing, and fails if the encoding differs from these original
/// bytes.
struct Compare<'a>(&'a [u8]);

impl Flavor for Compare<'_> {
    type Output = ();

    fn try_extend(&mut self, data: &[u8]) -> postcard::Result<()> {
        self.0 = self.0.strip_prefix(data).ok_or(postcard::Error::DeserializeBadEncoding)?;
        Ok(())
    }

    fn try_push(&mut self, data: u8) -> postcard::Result<()> {
        // This runs for each byte of an ID, so it avoids the slower slice comparison of
        // `try_extend`.
        match self.0.split_first() {
            Some((first, rest)) if *first == data => {
                self.0 = rest;
                Ok(())
            }
            _ => Err(postcard::Error::DeserializeBadEncoding),
        }
    }

    fn finalize(self) -> postcard::Result<()> {
        if self.0.is_empty() { Ok(()) } else { Err(postcard::Error::DeserializeBadEncoding) }
    }
}

/// Decodes a value that takes up all of `bytes`.
pub(crate) fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let value = postcard::from_bytes::<T>(bytes).ok()?;
    postcard::serialize_with_flavor(&value, Compare(bytes)).ok()?;
    Some(value)
}

/// The encoding of a value.
pub(crate) fn to_vec<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(value, &mut bytes);
    bytes
}

/// Appends the encoding of a value.
pub(super) fn encode<T: Serialize>(value: &T, out: &mut Vec<u8>) {
    struct Append<'a>(&'a mut Vec<u8>);
    impl Flavor for Append<'_> {
        type Output = ();
        fn try_extend(&mut self, data: &[u8]) -> postcard::Result<()> {
            self.0.extend_from_slice(data);
            Ok(())
        }
        fn try_push(&mut self, data: u8) -> postcard::Result<()> {
            self.0.push(data);
            Ok(())
        }
        fn finalize(self) -> postcard::Result<()> {
            Ok(())
        }
    }
    let written = postcard::serialize_with_flavor(value, Append(out));
    debug_assert!(written.is_ok(), "a message of this node does not encode: {written:?}");
}

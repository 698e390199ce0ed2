//! The encoding of everything that is stored or sent, except JSON, and hexadecimal digits.

use serde::{Serialize, de::DeserializeOwned};

/// Encodes a value.
pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let encoded = postcard::to_allocvec(value);
    debug_assert!(encoded.is_ok(), "only types without a length cannot be encoded");
    encoded.unwrap_or_default()
}

/// Decodes a value, and returns the bytes that follow it.
pub(crate) fn decode_start<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, &[u8])> {
    postcard::take_from_bytes(bytes).ok()
}

/// Decodes a value. What follows it belongs to a later version.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    decode_start(bytes).map(|(value, _)| value)
}

/// Decodes a value of which all servers must understand everything. Otherwise, their states would
/// differ.
pub(crate) fn decode_all<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    decode_start(bytes).filter(|(_, rest)| rest.is_empty()).map(|(value, _)| value)
}

/// Bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

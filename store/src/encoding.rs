//! The encodings of what is stored or sent: postcard, JSON, times and hexadecimal digits.

use jiff::{fmt::temporal::Pieces, tz::Offset};
use serde::{Serialize, de::DeserializeOwned};

pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let encoded = postcard::to_allocvec(value);
    debug_assert!(encoded.is_ok(), "only types without a length cannot be encoded");
    encoded.unwrap_or_default()
}

/// The length of what [`encode`] would return. Byte strings are not copied for that.
pub(crate) fn encoded_size<T: Serialize>(value: &T) -> usize {
    postcard::experimental::serialized_size(value).unwrap_or_default()
}

/// Decodes a value, and returns the bytes that follow it.
pub(crate) fn decode_start<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, &[u8])> {
    postcard::take_from_bytes(bytes).ok()
}

/// Decodes a value. Trailing bytes are ignored, because a later version may have appended fields.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    decode_start(bytes).map(|(value, _)| value)
}

/// Decodes a value, and refuses trailing bytes. Use it for log entries: a server that ignored a
/// newer field would diverge from the others.
pub(crate) fn decode_all<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    decode_start(bytes).filter(|(_, rest)| rest.is_empty()).map(|(value, _)| value)
}

pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

pub(crate) fn from_json<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    serde_json::from_slice(bytes).ok()
}

/// Formats milliseconds since 1970 as an RFC 3339 time, as Consul does.
pub(crate) fn rfc3339(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.unwrap_or_default().to_string()
}

/// Like [`rfc3339`], but in the time zone that is `zone` minutes east of UTC.
pub(crate) fn rfc3339_in(ms: u64, zone: Option<i16>) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    // Go's clients cannot read an offset of 24 hours or more.
    let zone = zone.filter(|minutes| minutes.unsigned_abs() < 24 * 60);
    let offset = zone.and_then(|minutes| Offset::from_seconds(i32::from(minutes) * 60).ok());
    match (time, offset) {
        (Some(time), Some(offset)) => time.display_with_offset(offset).to_string(),
        _ => rfc3339(ms),
    }
}

/// The time zone of a time in RFC 3339, in minutes east of UTC. `None` for UTC.
pub(crate) fn zone_of(time: &str) -> Option<i16> {
    let seconds = Pieces::parse(time).ok()?.to_numeric_offset()?.seconds();
    i16::try_from(seconds / 60).ok().filter(|minutes| *minutes != 0)
}

/// Bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

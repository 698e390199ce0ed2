//! Bytes as text, with seven bits in each character.
//!
//! A member's tags must be UTF-8, and Base64 would leave too little room for the other tags. No
//! agent displays a tag that it does not know, so control characters do no harm.

use alloc::{string::String, vec::Vec};

/// Each group of up to seven bytes becomes one character with their highest bits, and one for the
/// rest of each byte.
pub(super) fn encode(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() + bytes.len().div_ceil(7));
    for group in bytes.chunks(7) {
        let high_bits: u8 = group.iter().enumerate().map(|(i, byte)| (byte >> 7) << i).sum();
        text.push(char::from(high_bits));
        text.extend(group.iter().map(|byte| char::from(byte & 0x7f)));
    }
    text
}

/// `None` unless the text is a result of [`encode`].
pub(super) fn decode(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    for group in text.as_bytes().chunks(8) {
        let (high_bits, rest) = group.split_first()?;
        if !group.is_ascii() || rest.is_empty() || high_bits >> rest.len() != 0 {
            return None;
        }
        bytes.extend(rest.iter().enumerate().map(|(i, low)| low | ((high_bits >> i) << 7)));
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn bytes_have_exactly_one_text(bytes: Vec<u8>, text in "[\\x00-\\x0fzé]{0,18}") {
            prop_assert_eq!(decode(&encode(&bytes)), Some(bytes));
            prop_assert!(decode(&text).is_none_or(|bytes| encode(&bytes) == text));
        }
    }
}

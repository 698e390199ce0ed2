//! Text encodings: percent-encoding, Base64 keys, and files in UTF-8 or UTF-16.

use std::borrow::Cow;

use base64::{
    DecodeError as NoBase64, Engine as _, alphabet,
    engine::{GeneralPurpose, GeneralPurposeConfig},
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

pub use quorate_catalog::services::output::gist;

/// The characters to percent-encode in a URL component: all but letters, digits and `-._~:`.
const ESCAPED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b':');

/// Percent-encodes a URL component.
pub fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Decodes a gossip key from Base64. As in Consul, line breaks and the unused bits of the last
/// character are ignored, because hand-typed keys often have those bits set.
///
/// # Errors
/// Fails if the text is not Base64.
pub fn key_bytes(text: &str) -> Result<Vec<u8>, NoBase64> {
    let config = GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true);
    GeneralPurpose::new(&alphabet::STANDARD, config).decode(text.replace(['\r', '\n'], ""))
}

/// The bytes are neither valid UTF-8 nor valid UTF-16.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the text is not valid UTF-8; save it as UTF-8")]
pub struct DecodeError {
    /// The text before the first invalid character.
    pub before: String,
}

/// Decodes UTF-8, and UTF-16 as programs on Windows write it. The result has no byte order mark.
///
/// # Errors
/// Fails if the text has another encoding or is damaged.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    match bytes {
        [0xff, 0xfe, units @ ..] => utf16(units, u16::from_le_bytes),
        [0xfe, 0xff, units @ ..] => utf16(units, u16::from_be_bytes),
        // UTF-16 without a byte order mark shows as a zero byte in the first character, because all
        // formats that quorate reads begin with ASCII.
        [1..=255, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0, 1..=255, ..] => utf16(bytes, u16::from_be_bytes),
        _ => match str::from_utf8(bytes) {
            Ok(text) => Ok(Cow::Borrowed(text.strip_prefix('\u{feff}').unwrap_or(text))),
            Err(e) => {
                let before = String::from_utf8_lossy(&bytes[..e.valid_up_to()]).into_owned();
                Err(DecodeError { before })
            }
        },
    }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<Cow<'_, str>, DecodeError> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(bytes.len());
    for c in char::decode_utf16(pairs.iter().map(|pair| unit(*pair))) {
        let Ok(c) = c else { return Err(DecodeError { before: text }) };
        text.push(c);
    }
    if rest.is_empty() { Ok(Cow::Owned(text)) } else { Err(DecodeError { before: text }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_urls_are_escaped() {
        assert_eq!(escape("a/b c?%"), "a%2Fb%20c%3F%25");
        assert_eq!(escape("10.0.0.1:8301"), "10.0.0.1:8301");
    }

    #[test]
    fn encodings_of_windows_are_read() {
        let text = "{\"node\": \"Zürich 🦀\"}\r\n";
        let marked = format!("\u{feff}{text}");
        for text in [text, &marked] {
            let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.as_bytes(), &little, &big] {
                assert_eq!(decode(bytes).unwrap(), text.trim_start_matches('\u{feff}'));
            }
        }
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn an_error_says_where() {
        for (bytes, before) in [
            (&b"a\nZ\xfcrich"[..], "a\nZ"),
            (b"\xff\xfea\0b\0c", "ab"),
            (b"\xff\xfea\0\x00\xd8b\0", "a"),
        ] {
            assert_eq!(decode(bytes), Err(DecodeError { before: before.into() }));
        }
    }
}

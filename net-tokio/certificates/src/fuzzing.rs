//! Helpers for fuzzing private parsers. This module is not part of the public API.

use rcgen::{KeyPair, SigningKey as _};

/// A parser under fuzzing: its checking function and its seed corpus.
#[derive(Clone, Copy)]
pub struct Parser {
    /// Returns whether the input is accepted. Panics if an invariant is broken.
    pub check: fn(&[u8]) -> bool,
    /// Returns valid inputs, from which the fuzzer starts.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

const OCTET_STRING: u8 = 0x04;
const SEQUENCE: u8 = 0x30;
/// Bit in a DER tag: the content consists of elements.
const CONSTRUCTED: u8 = 0x20;

/// An Ed25519 key that is the same in each run, so that a corpus stays valid.
pub fn fixed_key(n: u8) -> KeyPair {
    let pkcs8 = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    KeyPair::try_from([&pkcs8[..], &[n; 32]].concat()).expect("a key")
}

fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let digits = &length[content.len().leading_zeros() as usize / 8..];
    match content.len() {
        short @ ..0x80 => [&[tag, short as u8], content].concat(),
        _ => [&[tag, 0x80 | digits.len() as u8], digits, content].concat(),
    }
}

/// Builds a certificate or CSR in DER, signed with `key`. The content to sign is given in the form
/// that [`outline`] returns: DER without the lengths of constructed elements.
pub fn signed_der(mut outline: &[u8], key: &KeyPair) -> Vec<u8> {
    let body = with_lengths(&mut outline, 16);
    let signature = [vec![0], key.sign(&body).expect("a signature")].concat();
    let algorithm = b"\x30\x05\x06\x03\x2b\x65\x70".to_vec();
    element(SEQUENCE, &[body, algorithm, element(0x03, &signature)].concat())
}

/// Converts DER to a form in which a constructed element has no length, but ends with a zero. This
/// form stays valid when the fuzzer adds or removes elements. Octet strings that contain a sequence
/// count as constructed.
pub fn outline(mut der: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    while let [tag, first, rest @ ..] = der {
        let (digits, rest) = rest.split_at(usize::from(first.saturating_sub(0x80)));
        let long = digits.iter().map(|digit| usize::from(*digit)).reduce(|n, digit| n << 8 | digit);
        let content;
        (content, der) = rest.split_at(long.unwrap_or(usize::from(*first)));
        if tag & CONSTRUCTED != 0 || *tag == OCTET_STRING && content.starts_with(&[SEQUENCE]) {
            out.extend([vec![tag | CONSTRUCTED], outline(content), vec![0]].concat());
        } else {
            out.extend([&[*tag, content.len() as u8], content].concat());
        }
    }
    out
}

/// Converts the output of [`outline`] back to DER by restoring the lengths. Stops at the zero that
/// ends the enclosing element. `depth` limits the nesting.
fn with_lengths(input: &mut &[u8], depth: u8) -> Vec<u8> {
    let mut out = Vec::new();
    while let Some(&tag @ 1..) = input.split_off_first() {
        let content = if tag & CONSTRUCTED != 0 && depth > 0 {
            with_lengths(input, depth - 1)
        } else {
            let length = input.split_off_first().map_or(0, |length| usize::from(*length));
            input.split_off(..length).unwrap_or_default().to_vec()
        };
        let tag = if tag == OCTET_STRING | CONSTRUCTED { OCTET_STRING } else { tag };
        out.extend(element(tag, &content));
    }
    out
}

/// Whether `bytes` contain `name`, ignoring ASCII case.
pub fn mentions(bytes: &[u8], name: &str) -> bool {
    bytes.windows(name.len()).any(|part| part.eq_ignore_ascii_case(name.as_bytes()))
}

//! Adds valid headers and checksums to arbitrary bytes, so that a mutation reaches the message
//! decoder instead of failing the checksum.

use quorate_core::wire::{self, checksum};

use crate::label;

/// Size of length and checksum at the beginning of a frame.
const FRAME_HEAD: usize = 8;

/// An unencrypted datagram with these messages.
pub fn datagram(body: &[u8]) -> Vec<u8> {
    let head = wire::stream_head(&label());
    let mut out = Vec::new();
    wire::begin_datagram(&head, &mut out);
    out.extend_from_slice(body);
    wire::finish_datagram(&head, &mut out);
    out
}

/// An unencrypted frame with any content.
pub fn frame(tag: u8, body: &[u8]) -> Vec<u8> {
    let mut out = (body.len() as u32 + 1).to_le_bytes().to_vec();
    let said = [&[tag], body].concat();
    out.extend_from_slice(&checksum(&said));
    out.extend_from_slice(&said);
    out
}

/// The offset at which a stream's header ends. `None` if the stream is encrypted.
fn head_end(bytes: &[u8]) -> Option<usize> {
    if bytes.get(2) != Some(&0) {
        return None;
    }
    Some(4 + usize::from(*bytes.get(3)?))
}

/// Corrects the checksums of all frames of an unencrypted stream.
pub fn fix_checksums(stream: &mut [u8]) {
    let Some(mut at) = head_end(stream) else { return };
    while let Some(len) = stream.get(at..at + 4).and_then(|l| l.first_chunk::<4>()) {
        let len = u32::from_le_bytes(*len) as usize;
        let from = at + FRAME_HEAD;
        let Some(said) = stream.get(from..from.saturating_add(len)) else { return };
        let sum = checksum(said);
        stream[at + 4..from].copy_from_slice(&sum);
        at = from + len;
    }
}

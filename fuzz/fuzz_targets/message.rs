//! One message: tag and body. Decoding never panics. A decoded message encodes to the same bytes
//! and respects its limits.
//!
//! One mutation in eight writes a list with about as many elements as a limit allows. Mutations of
//! single bytes do not get there, because the length and the elements must fit together.
#![cfg_attr(any(fuzzing, feature = "link"), no_main)]

use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};
use quorate_core::{
    BoundedVec, Claim, NodeId,
    wire::{ClaimList, Message, Reject, Summary, TAGS},
};

/// Whether a message exceeds its size limit. The limits are repeated here as an independent check.
fn over_cap(m: &Message) -> bool {
    let pairs = |c: &Claim| c.record.tags.len().max(c.record.meta.len()) > 64;
    match m {
        Message::Claims(c) => c.bodies().flatten().map(|b| b.len() + 2).sum::<usize>() > 65_536,
        Message::Buckets(b) => b.len() > 256,
        Message::Summaries(s) => s.items.len() > 1024,
        Message::Forgotten(f) => f.items.len() > 1024,
        Message::Want(w) => w.ids.len() > 2048,
        Message::Claim(c) => pairs(c),
        Message::Reject(Reject::Other(text)) => text.len() > 256,
        _ => false,
    }
}

// Pins the capacities of the bounded types to the numbers that `over_cap` uses.
const _: () = assert!(BoundedVec::<u64, 256>::MAX == 256 && ClaimList::MAX_BYTES == 65_536);
const _: () = assert!(BoundedVec::<Summary, 1024>::MAX == 1024);
const _: () = assert!(BoundedVec::<NodeId, 2048>::MAX == 2048);

fuzz_target!(|data: &[u8]| {
    let [tag, body @ ..] = data else { return };
    let known = TAGS.iter().any(|t| t.0 == *tag);
    // Map most unknown tags to known ones, so that most inputs reach a decoder.
    let tag = if known || tag % 4 == 0 { *tag } else { TAGS[usize::from(*tag) % TAGS.len()].0 };
    let known = TAGS.iter().any(|t| t.0 == tag);
    let Ok(decoded) = Message::decode(tag, body) else { return };
    assert_eq!(decoded.is_some(), known, "tag {tag}");
    let Some(m) = decoded else { return };
    assert_eq!(m.tag(), tag);
    let mut again = Vec::new();
    m.encode_body(&mut again);
    assert_eq!(again, body, "{m:?} has a second encoding");
    assert!(!over_cap(&m), "above its cap: {m:?}");
});

/// List and string lengths at and just above the limits of the wire format.
const LENGTHS: [usize; 14] = [16, 17, 64, 65, 128, 129, 255, 256, 257, 512, 513, 1024, 1025, 2049];

/// A list of `n` equal elements in postcard's encoding.
fn list(n: usize, element: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut count = n;
    while count > 127 {
        out.push(count as u8 | 128);
        count >>= 7;
    }
    out.push(count as u8);
    out.extend(element.iter().copied().cycle().take(n * element.len()));
    out
}

fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    let mut rest = seed as usize;
    let mut draw = |n: usize| {
        let drawn = rest % n;
        rest /= n;
        drawn
    };
    if draw(8) != 0 || size < 2 {
        return fuzzer_mutate(data, size, max_size);
    }
    // Favor a list at the start of the body, and one-byte elements, because both are common.
    let at = if draw(2) == 0 { 1 } else { 1 + draw(64) % (size - 1) };
    let len = if draw(2) == 0 { 1 } else { 1 + draw(32) };
    let element: Vec<u8> =
        data[at..size].iter().copied().skip(1).chain([0; 32]).take(len).collect();
    let list = list(LENGTHS[draw(LENGTHS.len())], &element);
    let behind = if draw(2) == 0 { Vec::new() } else { data[at..size].to_vec() };
    let all = [&list[..], &behind].concat();
    if at + all.len() > max_size {
        return fuzzer_mutate(data, size, max_size);
    }
    data[at..at + all.len()].copy_from_slice(&all);
    at + all.len()
});

quorate_fuzz::main_without_libfuzzer!();

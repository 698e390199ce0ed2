//! The `ContentHash` of a value, computed as in Consul. The hashes must be equal, because clients
//! keep and compare them when quorate replaces a Consul agent.
//!
//! Every simple value has the FNV-1 hash of its bytes. Lists combine the hashes of their elements
//! in their order, and objects those of their fields in any order.

/// The FNV-1 hash of some bytes.
fn fnv(parts: &[&[u8]]) -> u64 {
    let bytes = parts.iter().flat_map(|part| part.iter());
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
        hash.wrapping_mul(0x0000_0100_0000_01b3) ^ u64::from(*byte)
    })
}

fn in_order(a: u64, b: u64) -> u64 {
    fnv(&[&a.to_le_bytes(), &b.to_le_bytes()])
}

pub(crate) fn of_text(text: &str) -> u64 {
    fnv(&[text.as_bytes()])
}

pub(crate) fn of_number(number: impl Into<u64>) -> u64 {
    fnv(&[&number.into().to_le_bytes()])
}

pub(crate) fn of_bool(value: bool) -> u64 {
    fnv(&[&[u8::from(value)]])
}

pub(crate) fn of_list(elements: impl Iterator<Item = u64>) -> u64 {
    elements.fold(0, in_order)
}

pub(crate) fn of_map<'a>(pairs: impl Iterator<Item = (&'a str, u64)>) -> u64 {
    pairs.fold(0, |hash, (key, value)| hash ^ in_order(of_text(key), value))
}

/// The hash of a struct. `kind` is the name of its Go type in Consul.
pub(crate) fn of_object(kind: &str, fields: &[(&str, u64)]) -> u64 {
    of_text(kind) ^ of_map(fields.iter().copied())
}

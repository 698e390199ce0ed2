//! Delta encoding of a record against a similar one, its template: LZ77 (Ziv and Lempel 1977)
//! with the template as a preset dictionary. Deltas exist only in memory.
//!
//! A delta is a sequence of steps. Each step has the number of literal bytes, those bytes, the
//! length of a run to copy, and the position of that run in the concatenation of template and text.
//! A run length of 0 ends the delta. Numbers are LEB128.

use alloc::vec::Vec;

/// Minimum length of a run that is copied, in bytes. Shorter matches are stored as literals.
const MIN_COPY: usize = 4;
/// The encoder's hash table for finding matches has 2 to the power of this many slots.
const TABLE_BITS: u32 = 9;

pub(super) fn write_number(mut n: usize, out: &mut Vec<u8>) {
    while n >= 0x80 {
        out.push(n as u8 | 0x80);
        n >>= 7;
    }
    out.push(n as u8);
}

pub(super) fn read_number(rest: &mut &[u8]) -> usize {
    let mut n = 0;
    let mut shift = 0;
    while let Some(byte) = rest.split_off_first() {
        n |= usize::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            break;
        }
        shift += 7;
    }
    n
}

fn word(bytes: &[u8], at: usize) -> u32 {
    bytes[at..].first_chunk().map_or(0, |word| u32::from_le_bytes(*word))
}

const fn slot(word: u32) -> usize {
    (word.wrapping_mul(0x9e37_79b1) >> (32 - TABLE_BITS)) as usize
}

fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    let mut len = 0;
    for (a, b) in a.as_chunks().0.iter().zip(b.as_chunks().0) {
        let difference = u64::from_le_bytes(*a) ^ u64::from_le_bytes(*b);
        if difference != 0 {
            return len + difference.trailing_zeros() as usize / 8;
        }
        len += 8;
    }
    len + a[len..].iter().zip(&b[len..]).take_while(|(a, b)| a == b).count()
}

/// Appends the delta of the text `window[start..]` against the template `window[..start]` to `out`.
pub fn encode(window: &[u8], start: usize, out: &mut Vec<u8>) {
    // A hash table from four bytes to their position. Each match is verified, so truncating a
    // position to 16 bits does no harm.
    let mut table = [0_u16; 1 << TABLE_BITS];
    for (at, bytes) in window[..start].windows(MIN_COPY).enumerate() {
        table[slot(word(bytes, 0))] = at as u16;
    }
    // Similar records mostly differ in fields of equal length. `aligned` is the position at which
    // the template continues under that assumption, and is tried besides the hint from the table.
    let mut at = start;
    let mut literals = start;
    let mut aligned = 0;
    while at + MIN_COPY <= window.len() {
        let next = word(window, at);
        let copy = |from: usize| match from < at && word(window, from) == next {
            true => {
                common_prefix(&window[from..if from < start { start } else { at }], &window[at..])
            }
            false => 0,
        };
        let hint = usize::from(table[slot(next)]);
        let near = copy(aligned);
        let far = if hint == aligned { 0 } else { copy(hint) };
        let (len, from) = if near >= far { (near, aligned) } else { (far, hint) };
        if len < MIN_COPY {
            table[slot(next)] = at as u16;
            at += 1;
            aligned += 1;
            continue;
        }
        write_number(at - literals, out);
        out.extend_from_slice(&window[literals..at]);
        write_number(len, out);
        write_number(from, out);
        aligned = len + if from < start { from } else { aligned };
        at += len;
        literals = at;
    }
    encode_literally(&window[literals..], out);
}

/// Appends the last step of a delta. By itself, that is a delta which copies nothing.
pub(super) fn encode_literally(text: &[u8], out: &mut Vec<u8>) {
    write_number(text.len(), out);
    out.extend_from_slice(text);
    write_number(0, out);
}

/// Consumes one delta, as [`encode`] wrote it, from the front of `deltas`, and appends the decoded
/// bytes to `out`.
pub fn decode(template: &[u8], deltas: &mut &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    loop {
        let literals = read_number(deltas);
        out.extend_from_slice(deltas.split_off(..literals).unwrap_or_default());
        let len = read_number(deltas);
        if len == 0 {
            return;
        }
        let from = read_number(deltas);
        match from.checked_sub(template.len()) {
            Some(from) => out.extend_from_within(start + from..start + from + len),
            None => out.extend_from_slice(&template[from..from + len]),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Asserts that a text survives encoding and decoding, and returns the size of its delta.
    fn round_trip(template: &[u8], text: &[u8]) -> usize {
        let mut delta = Vec::new();
        let mut out = alloc::vec![7];
        encode(&[template, text].concat(), template.len(), &mut delta);
        let mut rest = &delta[..];
        decode(template, &mut rest, &mut out);
        assert_eq!((&out[1..], rest.len()), (text, 0));
        delta.len()
    }

    #[test]
    fn only_differences_take_memory() {
        let template = b"web-1f3a9c07 HTTP GET http://10.0.0.1:8080/health: 200 OK web-1f3a9c07";
        let text = b"web-77e0b2d4 HTTP GET http://10.0.0.231:8080/health: 200 OK web-77e0b2d4";
        assert!(round_trip(template, text) < 30);
        let long: Vec<u8> = (0..20_000_u32).flat_map(|n| (n / 2).to_le_bytes()).collect();
        round_trip(template, &long);
    }

    /// Bytes in which nothing repeats.
    fn noise(len: usize) -> Vec<u8> {
        (0..len as u64).map(|n| xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()) as u8).collect()
    }

    #[test]
    fn what_is_equal_moved_or_repeated_takes_a_few_bytes() {
        let all = noise(200);
        let (a, b) = all.split_at(100);
        assert!(round_trip(&all, &all) < 10);
        assert!(round_trip(&all, &[b, a].concat()) < 25);
        assert!(round_trip(b"other", &[a, a].concat()) < a.len() + 25);
    }

    /// The hash table has fewer slots than this template has positions, so the delta is only small
    /// if the encoder resumes at the aligned position after each changed byte.
    #[test]
    fn the_template_goes_on_behind_each_changed_field() {
        let template = noise(1600);
        let mut text = template.clone();
        text.iter_mut().skip(100).step_by(15).for_each(|byte| *byte ^= 1);
        // Each of the 100 changed bytes costs under 7 bytes in the delta: the literal byte, two
        // lengths and a position.
        for text in [&text[..], &[b"longer", &text[..]].concat()] {
            let size = round_trip(&template, text);
            assert!(size < 700, "{size} bytes");
        }
    }

    proptest! {
        #[test]
        fn every_text_comes_back(
            template in prop::collection::vec(0u8..3, 0..300),
            text in prop::collection::vec(0u8..3, 0..300),
        ) {
            round_trip(&template, &text);
        }
    }
}

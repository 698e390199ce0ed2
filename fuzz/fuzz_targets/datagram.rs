//! Datagrams with any content. Wrong lengths cause no panic, decoded messages encode to the same
//! bytes, and the checksum detects every changed byte.
#![cfg_attr(any(fuzzing, feature = "link"), no_main)]

use libfuzzer_sys::fuzz_target;
use quorate_core::wire::{self, HeadError};
use quorate_fuzz::{frames, label};

/// Encodes the messages again, up to the first invalid or unknown one.
fn again(body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    for m in wire::messages(body) {
        let Ok(Some(m)) = m else { break };
        wire::append_message(&m, &mut out);
    }
    out
}

fuzz_target!(|data: &[u8]| {
    // First treat the input as a whole datagram.
    let _ = wire::open_datagram(&label(), data);
    wire::describe_datagram(None, data);
    // Then treat it as the body of a datagram with a valid checksum.
    let mut whole = frames::datagram(data);
    assert_eq!(wire::open_datagram(&label(), &whole), Ok(data));
    let mut at = 0;
    for b in wire::bodies(data) {
        let Ok((tag, body)) = b else { break };
        assert_eq!(data[at], tag);
        assert_eq!(&data[at + 3..at + 3 + body.len()], body);
        at += 3 + body.len();
    }
    let said = again(data);
    assert!(data.starts_with(&said), "another encoding is taken: {data:02x?} for {said:02x?}");
    if let [at, bit, ..] = data {
        let at = usize::from(*at) % whole.len();
        whole[at] ^= 1 << (bit % 8);
        let opened = wire::open_datagram(&label(), &whole);
        assert!(matches!(opened, Err(HeadError::Checksum | HeadError::NotOurs | HeadError::Key)));
    }
});

quorate_fuzz::main_without_libfuzzer!();

//! Code that the fuzz targets share: [`frames`] adds valid heads and checksums to arbitrary bytes,
//! [`heap`] measures a node's memory, [`watched`] is a node whose outputs are all checked, and
//! [`player`] passes recorded steps to it. [`parsers`] runs the parsers of one target.
//!
//! The fuzzed nodes have small size limits on purpose. The recorded input would never reach larger
//! limits, so the code that enforces them would go untested.

#[cfg(feature = "whole")]
pub mod agent;
pub mod frames;
#[cfg(feature = "sim")]
pub mod heap;
#[cfg(feature = "whole")]
pub mod http;
#[cfg(feature = "sim")]
pub mod network;
#[cfg(feature = "whole")]
pub mod parsers;
#[cfg(feature = "sim")]
pub mod player;
#[cfg(feature = "sim")]
pub mod watched;

use quorate_core::{
    Label, Limits,
    wire::{Key, Keyring},
};

/// Gives a target of the wire protocol a `main` if libFuzzer does not, so that
/// `cargo build --workspace` needs no C++ compiler.
#[macro_export]
macro_rules! main_without_libfuzzer {
    () => {
        #[cfg(not(any(fuzzing, feature = "link")))]
        fn main() -> Result<(), &'static str> {
            Err("this build has no libFuzzer: run the target with `cargo +nightly fuzz run`")
        }
    };
}

/// The datacenter of all nodes, as in the simulator.
pub fn label() -> Label {
    Label::new("dc1").expect("letters and digits are a label")
}

/// The number of the gossip key (`k1`) with which the simulator has encrypted the packets in the
/// seed corpus.
pub const RECORDED: u8 = 1;

/// The gossip key number `n`, which the simulator's scenarios call `k1`, `k2` and so on.
pub fn key(n: u8) -> Key {
    Key::new(&[n; 32]).expect("32 bytes are a key")
}

/// The keyring of an encrypted node.
pub fn ring() -> Keyring {
    Keyring::new(key(RECORDED))
}

/// Small limits for a gossip node, so that short inputs can reach them. The simulator runs in the
/// seed corpus have up to eight members, so they exceed the `members` limit.
pub fn limits() -> Limits {
    Limits {
        members: 6,
        server_reserve: 0,
        tombstones: 24,
        streams: 12,
        watched: 4,
        joins: 3,
        relays: 4,
        transmits: 64,
        events: 256,
        queued_claims: 8,
        ..Limits::default()
    }
}

//! Runs three gossip nodes on a network that the fuzzer controls, and checks all safety invariants
//! about members: S1 to S9.
#![no_main]

use libfuzzer_sys::fuzz_target;
use quorate_fuzz::network;

fuzz_target!(|data: &[u8]| network::play(data));

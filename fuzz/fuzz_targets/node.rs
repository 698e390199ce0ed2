//! A node with arbitrary packets, streams, timers, commands and restarts. The simulator's
//! invariants and the node's memory are checked. `sim::corpus::tape` describes the input.
//!
//! The invariants are those that hold for any input: S1, S2 and S5 to S8.
//!
//! `scripts/fuzz-seeds` records input in the simulator. The recorded input contains no checksums
//! and no encryption. The target adds them, so mutations change the content of messages instead of
//! only making them invalid. With `FUZZ_REACHED=1`, the target prints each counter of the node that
//! rises above zero. This shows what the recorded input reaches:
//!
//! ```text
//! FUZZ_REACHED=1 "$(scripts/fuzz-build node)/node" -runs=0 fuzz/corpus/node 2>&1 | grep '^reached'
//! ```
#![no_main]

use std::{
    collections::BTreeSet,
    sync::{LazyLock, Mutex, PoisonError},
};

use libfuzzer_sys::fuzz_target;
use quorate_core::Stats;
use quorate_fuzz::{heap, player};

#[global_allocator]
static ALLOCATOR: heap::Counting = heap::Counting;

static REACHED: LazyLock<Option<Mutex<BTreeSet<&str>>>> =
    LazyLock::new(|| std::env::var_os("FUZZ_REACHED").map(|_| Mutex::default()));

fn tell(stats: &Stats) {
    let Some(reached) = &*REACHED else { return };
    let mut reached = reached.lock().unwrap_or_else(PoisonError::into_inner);
    for (name, _) in stats.iter().filter(|(_, n)| *n > 0) {
        if reached.insert(name) {
            eprintln!("reached: {name}");
        }
    }
}

fuzz_target!(|data: &[u8]| {
    if let Some(stats) = player::play(data) {
        tell(&stats);
    }
});

//! `sim`: run, sweep, shrink, render, compare, list. See `docs/internals/simulator.md`.
#![forbid(unsafe_code)]

mod cli;

use std::process::ExitCode;

/// mimalloc uses huge pages, which speeds up runs with thousands of nodes: those spend most of
/// their time waiting for memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    cli::main()
}

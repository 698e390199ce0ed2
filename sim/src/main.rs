//! `sim`: run, sweep, shrink, render, compare, list. See `docs/simulator.md`.
#![forbid(unsafe_code)]

mod cli;

use std::process::ExitCode;

/// It asks for huge pages. With thousands of nodes, most of the time is spent waiting for memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    cli::main()
}

//! The agent's only access to the operating system. Each function here calls the real system,
//! unless the calling thread runs a simulation. `clippy.toml` forbids direct calls in other crates.
//!
//! The monotonic clock and timers are tokio's, which the simulator pauses and advances.
//!
//! A module uses only those below it in this list:
//!
//! - [`net`] has sockets, name resolution and interfaces, and [`fs`] has files.
//! - [`standby`] keeps urgent tasks running while their event loop is busy.
//! - [`service`] talks to the service manager, and [`terminal`] controls the terminal.
//! - [`process`] has signals, the environment and child processes, and [`thread`] has threads.
//! - [`system`] describes the operating system, and [`user`] has its accounts.
//! - [`clock`] is the wall clock, and [`random`] has random bytes.
//! - `sys` has a module for each operating system. No other code knows which one it runs on.
//! - `types` has the types that all platforms share, and `sync` locks mutexes.
//! - [`simulated`] is what a simulator implements.
#![deny(unsafe_code)]

pub mod clock;
pub mod fs;
pub mod net;
pub mod process;
pub mod random;
pub mod service;
pub mod simulated;
#[doc(hidden)]
pub mod standby;
#[doc(hidden)]
pub mod sync;
#[allow(unsafe_code, reason = "system calls")]
mod sys;
pub mod system;
pub mod terminal;
pub mod thread;
mod types;
pub mod user;

//! The seam between the agent and its host. Each function here asks the operating system, unless
//! the calling thread runs a simulation. `clippy.toml` keeps the other crates from going around it.
//!
//! The monotonic clock and timers are tokio's, which the simulator pauses and advances.
//!
//! A module uses only those below it in this list:
//!
//! - [`net`] has sockets, name resolution and interfaces, and [`fs`] has files.
//! - [`process`] has signals, the environment and child processes, and [`thread`] has threads.
//! - [`clock`] is the wall clock, and [`random`] has random bytes.
//! - [`simulated`] is what a simulator implements.
#![forbid(unsafe_code)]

pub mod clock;
pub mod fs;
pub mod net;
pub mod process;
pub mod random;
pub mod simulated;
pub mod thread;

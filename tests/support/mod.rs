//! Support for end-to-end tests with real `quorate` processes.
//!
//! Each test begins with `let Some(lab) = lab!() else { return };`. It then has its own network and
//! mount namespaces, or a machine-wide lock if the system does not allow namespaces ([`place`]),
//! and a temporary directory. Agents ([`Spec`], [`Agent`]) listen on 127.0.0.x with the default
//! ports.
//!
//! No test skips itself. One that needs more than Rust and a C linker is
//! `#[ignore = "needs ..."]`, and fails without it: see `lab!(private)` and [`require`].
//!
//! All processes end with the test, even if it panics or is killed: agents exit when their standard
//! input is closed. The [`watchdog`] stops a test that hangs. Use [`wait`] instead of fixed delays.

pub(crate) mod agent;
pub(crate) mod binary;
pub(crate) mod browser;
pub(crate) mod dns;
pub(crate) mod http;
mod load;
pub(crate) mod place;
pub(crate) mod process;
pub(crate) mod random;
pub(crate) mod terminal;
pub(crate) mod wait;
pub(crate) mod watchdog;

pub(crate) use agent::{Agent, Lab, Spec, lab, quorate};
pub(crate) use browser::Browser;
pub(crate) use place::require;
pub(crate) use process::{Output, Process};
pub(crate) use random::Random;
pub(crate) use wait::{eventually, until};

//! `quorate`: the agent and its command line.
//!
//! A module uses only those below it in this list:
//!
//! - `reference` has the rows of the manual's tables.
//! - `run` runs the command that the arguments name.
//! - `demo` starts three agents on this machine.
//! - `proxy` connects services with certificates.
//! - `agent` runs an agent.
//! - `setup` creates a cluster, or joins one with an invitation.
//! - `client` has the commands that talk to a running agent over HTTP.
//! - `certificates` makes certificates for TLS.
//! - `cli` has the table of commands, the parser and the help.
//! - `config` reads and checks configuration files and flags.
//! - `output` prints, `program` starts other programs, and `pem` has keys for TLS.
//! - `flag` is the type of flags, which the tables of commands and settings share.
//! - `text` has helpers for text.
//!
//! The binary, its tests and the simulator use this library. It is not meant for other programs.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod agent;
#[expect(clippy::disallowed_methods, reason = "commands do not run in the simulator")]
mod certificates;
#[expect(clippy::disallowed_methods, reason = "commands do not run in the simulator")]
mod cli;
#[expect(clippy::disallowed_methods, reason = "only some commands run in the simulator")]
mod client;
mod config;
#[expect(clippy::disallowed_methods, reason = "commands do not run in the simulator")]
mod demo;
mod flag;
mod output;
mod pem;
mod program;
mod proxy;
#[doc(hidden)]
pub mod reference;
mod run;
mod setup;
mod text;

pub use run::{run, serve};

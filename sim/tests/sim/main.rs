//! Integration tests of the simulator, in one binary because each binary takes long to link.

use std::{
    path::Path,
    process::{Command, Output},
};

#[cfg(feature = "turmoil")]
mod agent;
mod bootstrap;
mod clusters;
mod command_line;
mod datacenters;
mod detection;
mod drills;
mod encryption;
mod limits;
mod reproduce;
mod scenarios;
mod signatures;
mod store;

/// A scenario that fails: it expects n3 to be declared failed, but all members stay alive.
const FAILS: &str = "cluster 3 seed 4\nat 0s join all via n1\nat 5s heal\n\
    within 3s n3 failed everywhere\n";

/// Runs the `sim` binary with `folder` as its working directory.
fn sim(folder: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sim"));
    command.args(args).current_dir(folder).output().expect("the program runs")
}

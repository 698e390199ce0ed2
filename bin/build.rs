//! Tells the program from which commit it is built, if it is built in its Git repository.
#![expect(clippy::disallowed_methods, reason = "no part of the agent")]

use std::{path::Path, process::Command};

fn git(what: &[&str]) -> Option<String> {
    let done = Command::new("git").arg("rev-parse").args(what).output().ok()?;
    let text = String::from_utf8(done.stdout).ok()?;
    done.status.success().then(|| text.trim().to_owned())
}

/// The commit ID that Cargo has recorded in a published crate, which has no Git repository.
fn packaged() -> Option<String> {
    let text = std::fs::read_to_string(".cargo_vcs_info.json").ok()?;
    let (_, rest) = text.split_once("\"sha1\": \"")?;
    rest.get(..12).map(str::to_owned)
}

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if let Some(commit) = packaged() {
        println!("cargo::rustc-env=QUORATE_COMMIT={commit}");
        return;
    }
    // Record no commit if the sources lie inside another Git repository, such as that of a Linux
    // distribution: its commit would not be one of quorate.
    if git(&["--show-prefix"]).as_deref() != Some("bin/") {
        return;
    }
    if let Some(commit) = git(&["--short=12", "HEAD"]) {
        println!("cargo::rustc-env=QUORATE_COMMIT={commit}");
    }
    // Run this script again when Git's reflog grows, which it does at each commit and checkout.
    if let Some(log) = git(&["--git-path", "logs/HEAD"]).filter(|log| Path::new(log).exists()) {
        println!("cargo::rerun-if-changed={log}");
    }
}

//! Checks Cargo features: the tests reuse the dependencies that were compiled for README's demo,
//! and the packaged binary has no test features.

use std::{collections::BTreeSet, process::Command};

use super::root;

/// The packages that `cargo tree` lists with these arguments, each with its features.
fn builds(arguments: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--prefix=none", "--format={p} {f}"])
        .args(arguments)
        .current_dir(root())
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8_lossy(&output.stdout);
    text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn the_demo_and_the_tests_share_their_dependencies() {
    let demo = builds(&["--edges=no-dev"]);
    let tests = builds(&["--workspace"]);
    assert!(demo.iter().any(|package| package.starts_with("tokio ")), "{demo:?}");
    let again = Vec::from_iter(demo.difference(&tests));
    assert!(again.is_empty(), "give these more features in bin/features/Cargo.toml: {again:#?}");
}

#[test]
fn the_simulator_alone_shares_the_build_of_all_tests() {
    let simulator = builds(&["--package=sim"]);
    let tests = builds(&["--workspace"]);
    let again = Vec::from_iter(simulator.difference(&tests));
    assert!(again.is_empty(), "give these more features in bin/features/Cargo.toml: {again:#?}");
}

#[test]
fn the_packaged_binary_has_no_features_for_tests() {
    let is_for_tests =
        |package: &&String| package.contains("test-util") || package.contains("testing");
    let packaged = builds(&["--edges=no-dev", "--package=quorate"]);
    assert_eq!(packaged.iter().find(is_for_tests), None);
}

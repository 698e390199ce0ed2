//! Runs the tests of the instrumenter, which is a workspace of its own. They test the switch, too.

use std::process::Command;

#[test]
fn the_instrumenter_passes_its_tests() {
    let output = Command::new(env!("CARGO"))
        .args(["test", "--locked", "--target-dir"])
        .arg(concat!(env!("CARGO_TARGET_TMPDIR"), "/instrumenter"))
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../instrumenter"))
        .output()
        .expect("cargo runs");
    let text = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
}

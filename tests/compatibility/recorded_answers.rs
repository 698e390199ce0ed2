//! Compares quorate with Consul 1.14.11 and 1.8.7. The requests and Consul's answers are in
//! `tests/consul`.

use std::{path::Path, process::Command};

use crate::support::{binary, lab, require};

#[test]
#[ignore = "needs namespaces, Python, and the client libraries of `scripts/setup programs`"]
fn the_answers_are_those_of_consul() {
    let Some(_lab) = lab!() else { return };
    require(&["python3"]);
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/compare-with-consul");
    let mut python = Command::new("python3");
    let out = python.arg(script).arg("--quorate").arg(binary::path()).output().unwrap();
    let shown = String::from_utf8_lossy(&out.stdout);
    println!("{shown}{}", String::from_utf8_lossy(&out.stderr));
    assert!(out.status.success(), "the comparison has failed ({})", out.status);
    assert!(!shown.contains("SKIPPED"), "some files were not compared");
}

//! A data directory with a file that the agent may not read. The test has a process of its own,
//! because it changes the user of all threads.
#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods)]

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, chown},
    path::Path,
};

use nix::unistd::{Uid, seteuid};
use quorate_base::persist::DataDir;

const NOBODY: u32 = 65_534;

/// Gives a directory to the user `nobody`, and switches this process to that user. A child process
/// would not work, because `nobody` may lack the permission to execute the test binary.
fn become_nobody(dir: &Path) {
    for entry in fs::read_dir(dir).unwrap() {
        chown(entry.unwrap().path(), Some(NOBODY), None).unwrap();
    }
    chown(dir, Some(NOBODY), None).unwrap();
    seteuid(Uid::from_raw(NOBODY)).unwrap();
}

#[test]
fn a_file_that_this_user_may_not_read_stops_the_start() {
    // Root can read any file, so the test switches to `nobody`, who may have no access to root's
    // TMPDIR.
    let is_root = Uid::effective().is_root();
    let dir = if is_root { tempfile::tempdir_in("/tmp") } else { tempfile::tempdir() }.unwrap();
    let file = dir.path().join("services.json");
    fs::write(&file, "{}").unwrap();
    DataDir::open(dir.path(), None).unwrap();
    if is_root {
        become_nobody(dir.path());
        DataDir::open(dir.path(), None).unwrap();
    }
    fs::set_permissions(&file, fs::Permissions::from_mode(0o000)).unwrap();
    let error = DataDir::open(dir.path(), None).unwrap_err().to_string();
    assert!(error.contains("services.json") && error.contains("chown"), "{error}");
}

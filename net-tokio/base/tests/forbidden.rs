//! A data directory with a file of another user. The test has a process of its own, because a child
//! would hold the file locks of other tests for a moment.
#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods)]

use std::{
    fs,
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    process::Command,
};

use quorate_base::persist::DataDir;

const NOBODY: u32 = 65_534;

#[test]
fn a_file_that_this_user_may_not_read_stops_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("services.json");
    fs::write(&file, "{}").unwrap();
    DataDir::open(dir.path(), None).unwrap();
    if quorate_host::user::own_id() == Some(0) {
        // Root reads everything, so another user runs this test.
        let mut again = Command::new("/proc/self/exe");
        again.arg("a_file_that_this_user_may_not_read").env_remove("TMPDIR").uid(NOBODY);
        let output = again.output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains("ok. 1 passed"), "{text}");
        return;
    }
    fs::set_permissions(&file, fs::Permissions::from_mode(0o000)).unwrap();
    let error = DataDir::open(dir.path(), None).unwrap_err().to_string();
    assert!(error.contains("services.json") && error.contains("chown"), "{error}");
}

//! Isolates tests from each other, because all of them use the addresses 127.0.0.x.
//!
//! Each test runs in its own network and mount namespaces, if the system allows it (as root on
//! Linux, or with user namespaces). Otherwise a lock file makes sure that only one test runs at a
//! time. In both cases, the test runs in a child process, so that the [`watchdog`] can stop it.

use std::{
    env,
    fs::{File, OpenOptions},
    net::{IpAddr, Ipv4Addr, TcpListener},
    path::PathBuf,
    process::{Command, Stdio},
    sync::OnceLock,
};

use super::{
    load,
    watchdog::{self, Watched},
};

/// Brings up the loopback interface and runs the test.
const SCRIPT: &str = r#"ip link set lo up && exec "$0" "$@""#;
/// Alternative arguments for `unshare`: for root, and for unprivileged users. The first list that
/// works is used.
const WAYS: [&[&str]; 2] =
    [&["--net", "--mount"], &["--user", "--map-root-user", "--net", "--mount"]];

/// The path of the first of these programs that is installed.
pub(crate) fn find(names: &[&str]) -> Option<PathBuf> {
    let path = env::var_os("PATH")?;
    let dirs: Vec<PathBuf> = env::split_paths(&path).collect();
    names.iter().find_map(|name| dirs.iter().map(|d| d.join(name)).find(|p| p.is_file()))
}

/// Fails the test unless all of these programs are installed.
#[track_caller]
pub(crate) fn require(programs: &[&str]) {
    for program in programs {
        assert!(find(&[program]).is_some(), "{program} is not in PATH; run scripts/setup");
    }
}

/// Isolates a test by rerunning it in a child process, if possible with its own namespaces.
/// `marker` is the full path of a function defined inside the test, and yields the test's name.
/// Returns once the test has passed.
///
/// # Panics
/// If the test fails or hangs, or needs namespaces and the system does not allow them.
pub(crate) fn rerun(marker: &str, needs_namespaces: bool) {
    let name = test_name(marker);
    match namespaces() {
        Some(way) => run_in_child(&[&["unshare"], way, &["sh", "-c", SCRIPT]].concat(), &name),
        None if needs_namespaces => {
            panic!("this test needs unshare, ip, and root or unprivileged user namespaces")
        }
        None => {
            let _lock = lock_addresses();
            run_in_child(&[], &name);
        }
    }
}

/// Converts the name of the marker to the name of the test: `krate::module::test::here` becomes
/// `module::test`. The body of an `async` test counts as a closure in that path.
fn test_name(marker: &str) -> String {
    let inner: Vec<&str> = marker.split("::").filter(|part| *part != "{{closure}}").collect();
    inner[1..inner.len() - 1].join("::")
}

/// The arguments of `unshare` that work on this host.
fn namespaces() -> Option<&'static [&'static str]> {
    static WAY: OnceLock<Option<&'static [&'static str]>> = OnceLock::new();
    *WAY.get_or_init(|| {
        WAYS.into_iter().find(|way| {
            let mut probe = Command::new("unshare");
            probe.args(*way).args(["sh", "-c", "ip link set lo up"]);
            let quiet = probe.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            quiet.status().is_ok_and(|s| s.success())
        })
    })
}

/// Runs the test `name` in a child process. `wrapper` is a command that executes its arguments.
fn run_in_child(wrapper: &[&str], name: &str) {
    let exe = env::current_exe().expect("the path of this test").display().to_string();
    let test = [&exe, name, "--exact", "--nocapture", "--test-threads=1", "--include-ignored"];
    let _turn = load::await_turn();
    let child = Watched::start(name, &[wrapper, &test].concat());
    let out = child.finish(watchdog::limit()).unwrap_or_else(|hang| panic!("{hang}"));
    // Pass on the child's output with `print!` and `eprint!`, because the test runner captures only
    // what the printing macros write.
    print!("{}", out.stdout);
    eprint!("{}", out.stderr);
    // If the name were wrong, no test would run and the exit code would still be 0.
    let passed = out.code == Some(0) && out.stdout.contains("test result: ok. 1 passed");
    assert!(passed, "{name} has failed (exit code {:?}), see the output above", out.code);
}

/// Waits until no other test uses the host's addresses 127.0.0.x. Closing the file releases them.
fn lock_addresses() -> File {
    // Some systems, such as macOS, have only the address 127.0.0.1.
    if let Err(e) = TcpListener::bind((IpAddr::V4(Ipv4Addr::new(127, 0, 0, 10)), 0)) {
        panic!(
            "cannot listen on 127.0.0.10 ({e}); docs/reference/platforms.md says how to add \
             such addresses"
        );
    }
    println!("namespaces are not available: waiting for the lock to use the host's 127.0.0.x");
    let path = env::temp_dir().join("quorate-tests.lock");
    let open = || OpenOptions::new().write(true).create(true).truncate(false).open(&path);
    let lock = open().expect("the lock file opens");
    lock.lock().expect("the lock can be waited for");
    lock
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_those_of_the_test_runner() {
        assert_eq!(test_name("e2e::tutorial::two_agents::here"), "tutorial::two_agents");
        assert_eq!(test_name("e2e::http::streams::{{closure}}::here"), "http::streams");
    }
}

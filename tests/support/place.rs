//! Isolates tests from each other, because all of them use the addresses 127.0.0.x.
//!
//! Each test runs in its own network and mount namespaces, if the system allows it (as root on
//! Linux, or with user namespaces). Otherwise a lock file makes sure that only one test runs at a
//! time.

use std::{
    env,
    fs::{File, OpenOptions},
    net::{IpAddr, Ipv4Addr, TcpListener},
    path::PathBuf,
    process::{Command, Stdio},
    sync::OnceLock,
};

/// Environment variable of a test that runs inside its namespaces. Its value is the test's name.
const INSIDE: &str = "QUORATE_TESTS_NAMESPACE";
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

/// How a test is kept from using the same addresses as other tests.
#[derive(Debug)]
pub(crate) enum Place {
    /// The test has its own namespaces.
    Private,
    /// The test uses the host's loopback addresses while it holds the lock.
    Shared {
        /// The lock file.
        _lock: File,
    },
}

/// Isolates a test, if possible by rerunning it in a child process with its own namespaces.
/// `marker` is the full path of a function defined inside the test, and yields the test's name.
///
/// Returns `None` in the parent process, once the test has passed in the child.
///
/// # Panics
/// If the test has failed in its own namespaces, or needs them and the system does not allow them.
pub(crate) fn enter(marker: &str, needs_namespaces: bool) -> Option<Place> {
    if env::var_os(INSIDE).is_some() {
        return Some(Place::Private);
    }
    match namespaces() {
        Some(way) => {
            run_inside(way, &test_name(marker));
            None
        }
        None if needs_namespaces => {
            panic!("this test needs unshare, ip, and root or unprivileged user namespaces")
        }
        None => Some(shared()),
    }
}

/// Converts the name of the marker to the name of the test: `krate::module::test::here` becomes
/// `module::test`.
fn test_name(marker: &str) -> String {
    let inner: Vec<&str> = marker.split("::").collect();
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

fn run_inside(way: &[&str], name: &str) {
    let exe = env::current_exe().expect("the path of this test");
    let out = Command::new("unshare")
        .args(way)
        .args(["sh", "-c", SCRIPT])
        .arg(exe)
        .args([name, "--exact", "--nocapture", "--test-threads=1", "--include-ignored"])
        .env(INSIDE, name)
        .stdin(Stdio::null())
        .output()
        .expect("unshare runs");
    let stdout = String::from_utf8_lossy(&out.stdout);
    let stderr = String::from_utf8_lossy(&out.stderr);
    // Pass on the child's output with `print!` and `eprint!`, because the test runner captures only
    // what the printing macros write.
    print!("{stdout}");
    eprint!("{stderr}");
    // If the name were wrong, no test would run and the exit code would still be 0.
    let passed = out.status.success() && stdout.contains("test result: ok. 1 passed");
    assert!(passed, "{name} has failed in its namespace ({}), see the output above", out.status);
}

fn shared() -> Place {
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
    Place::Shared { _lock: lock }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_those_of_the_test_runner() {
        assert_eq!(test_name("e2e::tutorial::two_agents::here"), "tutorial::two_agents");
    }
}

//! Checks that platform-specific code stays in `net-tokio/host/src/sys`.

use super::{Findings, Source, sources};

const PRODUCT: [&str; 4] = ["bin/src/", "core/src/", "net-tokio/", "store/src/"];
/// The paths that may have platform-specific code. `disk/unix.rs` has `Disk::open` for programs
/// that use only the store; the agent does not call it.
const ALLOWED: [&str; 2] = ["net-tokio/host/src/sys", "store/src/disk/unix.rs"];
/// Crates and modules that differ between systems. `os` is that of std, `signal` that of tokio.
const MODULES: [&str; 10] = [
    "ipconfig",
    "libc",
    "nix",
    "os",
    "rustix",
    "rustls_native_certs",
    "sd_notify",
    "signal",
    "windows_service",
    "windows_sys",
];

fn is_boundary(c: char) -> bool {
    !c.is_alphanumeric() && c != '_'
}

fn find(s: &Source, findings: &mut Findings) {
    // The number of open parentheses in a `cfg` condition, which can span several lines.
    let mut depth = 0_usize;
    for (number, line) in s.code() {
        let mut modules =
            line.rsplit("::").skip(1).flat_map(|path| path.rsplit(is_boundary).next());
        let mut is_wrong = line.contains("cfg_select!") || modules.any(|m| MODULES.contains(&m));
        if depth > 0 || ["cfg(", "cfg!(", "cfg_attr("].iter().any(|cfg| line.contains(cfg)) {
            let names_system =
                |w: &str| matches!(w, "unix" | "windows") || w.starts_with("target_");
            is_wrong |= line.split(is_boundary).any(names_system);
            depth = (depth + line.matches('(').count()).saturating_sub(line.matches(')').count());
        }
        if is_wrong {
            findings.add(
                s,
                number,
                "this depends on the system; move it to net-tokio/host/src/sys",
            );
        }
    }
}

#[test]
fn only_the_seam_knows_the_operating_system() {
    let mut findings = Findings::default();
    for s in sources() {
        let is_in = |dirs: &[&str]| dirs.iter().any(|dir| s.is_in(dir));
        if is_in(&PRODUCT) && !is_in(&ALLOWED) && !s.is_test() {
            find(&s, &mut findings);
        }
    }
    findings.assert_none();
}

#[test]
fn platform_code_is_found() {
    for (text, count) in [
        ("#[cfg(not(unix))]", 1),
        ("#[cfg(any(\n    test,\n    windows\n))]\nall.windows(2)", 1),
        ("if cfg!(target_pointer_width = \"32\") {", 1),
        ("use std::{\n    os::{fd::OwnedFd},\n};", 1),
        ("use tokio::signal::unix;", 1),
        ("(rustix::process::geteuid())", 1),
        ("#[cfg(test)]\nunix::connect(signal)", 0),
    ] {
        let lines = text.lines().map(String::from).collect();
        let mut findings = Findings::default();
        find(&Source { path: "bin/src/a.rs".into(), lines }, &mut findings);
        assert_eq!(findings.0.lines().count(), count, "{text}");
    }
}

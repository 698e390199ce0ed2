//! Checks that no test skips itself, that the patches which inject bugs (in `sim/bugs` and
//! `fuzz/bugs`) still apply, and that CI runs every script except the benchmarks.

use std::fs;

use super::{Findings, Source, functions, root, sources};

/// The only early returns that a test may have. `lab!` returns `None` only after it has rerun the
/// test in a child process, so these skip nothing.
const LABS: [&str; 2] = [" = lab!() else { return };", " = lab!(private) else { return };"];

/// Finds tests that can pass without running, or are ignored without saying what they need.
fn skips(s: &Source, findings: &mut Findings) {
    for (first, length) in functions(s) {
        let above = s.lines[..first - 1].iter().rev().map(|line| line.trim());
        let attributes: Vec<&str> = above.take_while(|line| line.starts_with("#[")).collect();
        if !attributes.iter().any(|a| *a == "#[test]" || a.starts_with("#[tokio::test")) {
            continue;
        }
        let ignore = attributes.iter().find(|a| a.starts_with("#[ignore"));
        if ignore.is_some_and(|a| !a.starts_with("#[ignore = \"needs ")) {
            findings.add(s, first, "begin the reason for `ignore` with \"needs \"");
        }
        for (i, line) in s.lines.iter().enumerate().skip(first).take(length - 1) {
            let line = line.trim();
            // A bare `return;` is reported only in `tests/`, because some unit tests use it to
            // leave a retry loop after a success.
            let returns = line.ends_with("{ return };") || s.is_in("tests/") && line == "return;";
            if returns && !LABS.iter().any(|lab| line.ends_with(lab)) {
                findings.add(s, i + 1, "the test returns early; let it fail, and `ignore` it");
            }
            let needs = line.ends_with(LABS[1]) || line.starts_with("require(&[");
            if needs && ignore.is_none() {
                findings.add(s, i + 1, "add #[ignore = \"needs ...\"] to the test");
            }
        }
    }
}

#[test]
fn no_test_skips_itself() {
    let mut findings = Findings::default();
    sources().iter().for_each(|s| skips(s, &mut findings));
    findings.assert_none();
}

#[test]
fn skips_are_found() {
    let ignored = "#[ignore = \"needs namespaces\"]\n";
    for (attribute, body, count) in [
        ("", "let Some(lab) = lab!() else { return };", 0),
        (ignored, "let Some(lab) = lab!(private) else { return };", 0),
        ("", "let Some(lab) = lab!(private) else { return };", 1),
        ("", "let Some(lab) = lab!().filter(is_root) else { return };", 1),
        ("", "require(&[\"nft\"]);", 1),
        (ignored, "if !is_root() {\n        return;\n    }", 1),
        ("#[ignore]\n", "", 1),
    ] {
        let text = format!("#[test]\n{attribute}fn a() {{\n    {body}\n}}\n");
        let lines = text.lines().map(String::from).collect();
        let mut findings = Findings::default();
        skips(&Source { path: "tests/a.rs".into(), lines }, &mut findings);
        assert_eq!(findings.0.lines().count(), count, "{text}");
    }
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|e| panic!("{path}: {e}"))
}

/// The names of the files in a directory of the repository.
fn files_in(dir: &str) -> Vec<String> {
    let entries = fs::read_dir(root().join(dir)).unwrap().map(Result::unwrap);
    let files = entries.filter(|entry| entry.path().is_file());
    let names: Vec<String> = files.map(|file| file.file_name().into_string().unwrap()).collect();
    assert!(!names.is_empty(), "{dir} is empty");
    names
}

/// The files and original lines of all hunks of a patch.
fn expected(patch: &str) -> Vec<(String, Vec<String>)> {
    let mut file = String::new();
    let mut hunks = Vec::<(String, Vec<String>)>::new();
    for line in patch.lines() {
        if let Some(path) = line.strip_prefix("+++ b/") {
            file = path.to_owned();
        } else if line.starts_with("@@") {
            hunks.push((file.clone(), Vec::new()));
        } else if let Some((_, lines)) = hunks.last_mut()
            && !line.starts_with("---")
            && let Some(old) = line.strip_prefix([' ', '-'])
        {
            lines.push(old.to_owned());
        }
    }
    hunks
}

#[test]
fn all_injected_bugs_apply() {
    let mut stale = Vec::new();
    for dir in ["sim/bugs", "fuzz/bugs"] {
        for path in files_in(dir).iter().map(|name| format!("{dir}/{name}")) {
            let hunks = expected(&read(&path));
            assert!(!hunks.is_empty(), "{path} changes nothing");
            assert!(read(&path).contains("cfg!(true)"), "{path}: guard the bug with cfg!(true)");
            for (file, lines) in hunks {
                let code = read(&file);
                let code: Vec<&str> = code.lines().collect();
                if !code.windows(lines.len()).any(|w| w == lines) {
                    stale.push(format!("{path} does not apply to {file}; update the patch"));
                }
            }
        }
    }
    assert!(stale.is_empty(), "{}", stale.join("\n"));
}

/// Benchmark scripts, which CI need not run.
const BENCHMARKS: [&str; 21] = [
    "access-cost",
    "agent-memory",
    "build-cost",
    "compare-dns",
    "compare-outages",
    "compare-journal",
    "compare-kv",
    "compare-overload",
    "compare-proxies",
    "compare-speed",
    "enroll-many",
    "large-cluster",
    "many-clients",
    "mutation-score",
    "new-agent",
    "register-many",
    "request-cost",
    "route-costs",
    "sim-coverage",
    "tls-cost",
    "write-stalls",
];

/// Scripts that are used in a way that [`started_by`] does not see, and the file that uses each.
const HELPERS: [(&str, &str); 14] = [
    ("cluster.py", "scripts/enroll-many"),
    ("compare-with-consul", "tests/compatibility/recorded_answers.rs"),
    ("debian-packages", "scripts/image"),
    ("guide.py", "scripts/try-federation"),
    ("harness.py", "scripts/agent-memory"),
    ("migration_lab.py", "scripts/try-migrate"),
    ("manual_lab.py", "scripts/try-recipes"),
    ("recipe-stand-ins", "scripts/try-recipes"),
    ("many-envoys", "scripts/try-envoy"),
    ("power_loss.py", "scripts/compare-speed"),
    ("screenshot", "tests/ui/readme_picture.rs"),
    ("systemd_lab.py", "scripts/try-boot"),
    ("traffic.py", "scripts/try-adopt"),
    ("two-hosts", "tests/manual/tours.rs"),
];

/// Adds to `started` each of `scripts` that the Bash script at `path` mentions outside comments,
/// and, recursively, the scripts that those mention.
fn started_by(path: &str, scripts: &[String], started: &mut Vec<String>) {
    let text = read(path);
    if !text.starts_with("#!/usr/bin/env bash") {
        return;
    }
    let code = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    for rest in code.flat_map(|line| line.split("scripts/").skip(1)) {
        let name = rest.split(|c: char| !c.is_alphanumeric() && c != '-').next().unwrap();
        let name = name.to_owned();
        if scripts.contains(&name) && !started.contains(&name) {
            let path = format!("scripts/{name}");
            started.push(name);
            started_by(&path, scripts, started);
        }
    }
}

fn scripts() -> Vec<String> {
    files_in("scripts").into_iter().filter(|name| name != "README.md").collect()
}

#[test]
fn the_index_lists_each_script() {
    let index = read("scripts/README.md");
    let rows = index.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` |"));
    let listed: Vec<&str> = rows.map(|(name, _)| name).collect();
    for name in scripts() {
        assert!(listed.contains(&name.as_str()), "add {name} to scripts/README.md");
    }
    for name in listed {
        assert!(root().join("scripts").join(name).exists(), "scripts/{name} does not exist");
    }
}

#[test]
fn each_script_runs_in_ci_or_is_a_benchmark() {
    let scripts = scripts();
    let mut known = BENCHMARKS.map(String::from).to_vec();
    for (helper, user) in HELPERS {
        assert!(read(user).contains(helper.trim_end_matches(".py")), "{user} lacks {helper}");
        known.push(helper.to_owned());
    }
    for name in &known {
        assert!(scripts.contains(name), "scripts/{name} does not exist");
    }
    started_by(".ci/run", &scripts, &mut known);
    let unused: Vec<&String> = scripts.iter().filter(|name| !known.contains(name)).collect();
    assert!(unused.is_empty(), "nothing runs {unused:?} in scripts; add a step to .ci/run");
}

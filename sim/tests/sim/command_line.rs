//! The command line: errors come before the work begins, and a closed pipe is no error.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use super::{FAILS, sim};

const PASSES: &str = "cluster 3 seed 4\nat 0s join all via n1\nwithin 30s converged\n";
/// Runs `sim` in `folder`, and returns its exit code, standard output and standard error.
fn said(folder: &Path, args: &[&str]) -> (Option<i32>, String, String) {
    let out = sim(folder, args);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (out.status.code(), text(&out.stdout), text(&out.stderr))
}

/// The command must fail with an error that contains `why`, without any output.
fn refuses(folder: &Path, args: &[&str], why: &str) {
    let (code, out, error) = said(folder, args);
    assert!(code == Some(2) && error.contains(why), "{args:?}: {code:?} {error}");
    assert_eq!(out, "", "{args:?}");
}

/// A folder with `ok.scn`, `fails.scn` and `bad.scn`.
fn folder() -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    for (name, text) in [("ok.scn", PASSES), ("fails.scn", FAILS), ("bad.scn", "clutser 3\n")] {
        fs::write(folder.path().join(name), text).expect("it is written");
    }
    folder
}

#[test]
fn an_unwritable_folder_is_reported_before_the_work() {
    let folder = folder();
    // A folder cannot be created below a file.
    let keep = ["--keep", "ok.scn/kept"];
    let sweep = ["sweep", "--seeds", "1", "--jobs", "1"];
    for work in [&sweep[..], &["shrink", "fails.scn"], &["shrink", "ok.scn"]] {
        refuses(folder.path(), &[work, &keep].concat(), "sim: ok.scn/kept: ");
    }
    let kept = [&sweep[..], &["--keep", "a/b"]].concat();
    assert_eq!(sim(folder.path(), &kept).status.code(), Some(0));
    assert_eq!(fs::read_dir(folder.path().join("a/b")).expect("it is there").count(), 0);
}

#[test]
fn an_input_is_never_overwritten() {
    let folder = folder();
    let folder = folder.path();
    fs::hard_link(folder.join("ok.scn"), folder.join("linked")).expect("it is linked");
    let why = "would overwrite the input ";
    for args in [
        &["run", "ok.scn", "--trace", "./ok.scn"][..],
        &["render", "ok.scn", "--trace", "ok.scn"],
        &["render", "ok.scn", "--html", "ok.scn"],
        &["render", "fails.scn", "--scenario", "ok.scn", "--html", "ok.scn"],
        #[cfg(unix)]
        &["run", "ok.scn", "--trace", "linked"],
    ] {
        refuses(folder, args, why);
        assert_eq!(fs::read_to_string(folder.join("ok.scn")).expect("it is there"), PASSES);
    }
    let other = ["run", "ok.scn", "--trace", "out.jsonl"];
    for _ in 0..2 {
        assert_eq!(sim(folder, &other).status.code(), Some(0), "an earlier output is replaced");
    }
    refuses(folder, &["render", "out.jsonl", "--html", "out.jsonl"], why);
    // The protection against overwriting must not refuse a device such as `/dev/null` as the
    // output.
    let null = sim(folder, &["render", "--seed", "1", "--trace", "/dev/null"]);
    assert_eq!(null.status.code(), Some(0));
}

#[test]
fn constants_may_be_set_in_any_order() {
    let folder = folder();
    let min = ["--set", "unreachable.min=50000"];
    let max = ["--set", "unreachable.max=90000"];
    for set in [[min, max], [max, min]] {
        let out = sim(folder.path(), &[&["run", "ok.scn"], &set.concat()[..]].concat());
        assert_eq!(out.status.code(), Some(0), "{set:?}: {out:?}");
    }
    refuses(
        folder.path(),
        &[&["run", "ok.scn"], &min[..]].concat(),
        "sim: unreachable.min=50000: ",
    );
}

#[test]
fn render_recognizes_traces_by_their_content() {
    let folder = folder();
    let folder = folder.path();
    let (_, expected, _) = said(folder, &["render", "ok.scn"]);
    assert!(expected.lines().count() > 100);
    let at = |name: &str| folder.join(name);
    said(folder, &["run", "ok.scn", "--trace", "out.jsonl"]);
    for (from, to) in [("ok.scn", "noext"), ("ok.scn", "OK.SCN"), ("out.jsonl", "trace.txt")] {
        fs::copy(at(from), at(to)).expect("it is copied");
        assert_eq!(said(folder, &["render", to]), (Some(0), expected.clone(), String::new()));
    }
    refuses(folder, &["render", "trace.txt", "--encrypt"], "cannot apply --encrypt to a trace");
    // An empty trace is valid.
    fs::write(at("none.jsonl"), "").expect("it is written");
    assert_eq!(said(folder, &["render", "none.jsonl"]).0, Some(0));
    #[cfg(unix)]
    for from in ["ok.scn", "out.jsonl"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sim"));
        let file = fs::File::open(at(from)).expect("it is there");
        command.args(["render", "/dev/stdin"]).stdin(file);
        let out = command.output().expect("the program runs");
        assert_eq!(String::from_utf8_lossy(&out.stdout), expected, "{out:?}");
    }
}

#[test]
fn help_names_the_list_of_cases() {
    let folder = folder();
    let (_, help, _) = said(folder.path(), &["compare", "--help"]);
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(help.contains("('sim list --faults' names them)"), "{help}");
    let (_, listed, _) = said(folder.path(), &["list", "--faults"]);
    for (case, _) in sim::compare::CASES {
        assert!(listed.contains(&format!("case {case} ")), "{case}: {listed}");
    }
}

#[test]
fn no_flag_is_ignored() {
    let folder = folder();
    for (args, why) in [
        (&["list", "--words", "--faults"][..], "cannot be used with"),
        (&["list", "--words", "--seed", "4"], "cannot be used with"),
        (&["list", "--faults", "--seed", "4"], "cannot be used with"),
        (&["list", "--aim", "keys"], "--seed <SEED>"),
        (&["list", "--words", "--aim", "keys"], "cannot be used with"),
        (&["shrink", "fails.scn", "--aim", "keys"], "cannot be used with"),
        (&["shrink", "--aim", "keys"], "required"),
        (&["shrink"], "required"),
        (&["render", "ok.scn", "--node", "99"], "ok.scn: no event of node 99"),
        (&["render", "ok.scn", "--node", "m2"], "invalid value 'm2'"),
    ] {
        refuses(folder.path(), args, why);
    }
    for args in [&["list"][..], &["list", "--seed", "4", "--aim", "keys"], &["list", "--words"]] {
        assert_eq!(sim(folder.path(), args).status.code(), Some(0), "{args:?}");
    }
    let node = |n: &str| said(folder.path(), &["render", "ok.scn", "--node", n]);
    assert_eq!(node("n2"), node("2"));
    assert!(node("2").1.contains(" n2 ") && node("2").0 == Some(0));
    assert_ne!(node("n2"), node("n3"));
}

#[test]
fn an_invalid_file_does_not_stop_the_others() {
    let folder = folder();
    let files = ["ok.scn", "bad.scn", "fails.scn", "none.scn", "ok.scn"];
    let run = [&["run", "--layer", "world"], &files[..]].concat();
    let (code, out, error) = said(folder.path(), &run);
    let lines = |start: &str| out.lines().filter(|l| l.starts_with(start)).count();
    assert_eq!((lines("pass ok.scn"), lines("FAIL fails.scn")), (2, 1), "{out}");
    let last = out.lines().last().unwrap_or_default();
    assert!(last.starts_with("2 of 5 scenarios pass"));
    let errors: Vec<&str> = error.lines().collect();
    assert!(errors[0].starts_with("sim: bad.scn: line 1, column 1: "), "{error}");
    assert!(errors[1].starts_with("sim: none.scn: "), "{error}");
    assert_eq!(errors[2..], ["sim: 2 of 5 scenarios cannot be run"]);
    assert_eq!(code, Some(2));
    // A single file needs no summary.
    let (code, out, error) = said(folder.path(), &["run", "--layer", "world", "bad.scn"]);
    assert_eq!((code, out.as_str(), error.lines().count()), (Some(2), "", 1));
}

#[test]
fn zero_seeds_are_refused() {
    let folder = folder();
    let why = "invalid value '0' for '--seeds <SEEDS>'";
    refuses(folder.path(), &["sweep", "--seeds", "0"], why);
    refuses(folder.path(), &["compare", "--seeds", "0"], why);
}

#[test]
fn shrink_reports_that_its_budget_was_too_small() {
    let folder = folder();
    let shrink = |budget| {
        let args = ["shrink", "fails.scn", "--keep", "kept", "--budget", budget];
        said(folder.path(), &args).1
    };
    let ended = "stopped after 1 runs; a higher --budget may make it smaller";
    assert!(shrink("1").contains(ended), "{}", shrink("1"));
    assert!(!shrink("5000").contains("--budget may"));
}

/// Runs the program with a closed standard output. Returns exit code and standard error.
fn unread(args: &[&str]) -> (Option<i32>, String) {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let child = Command::new(env!("CARGO_BIN_EXE_sim"))
        .args(args)
        .stdout(writer)
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program starts");
    let out = child.wait_with_output().expect("the program ends");
    (out.status.code(), String::from_utf8_lossy(&out.stderr).into_owned())
}

#[test]
fn a_closed_pipe_ends_every_command_quietly() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios/departures/");
    let scenario = &format!("{folder}leave.scn");
    for args in [
        &["list"][..],
        &["list", "--words"],
        &["run", scenario],
        &["run", scenario, "--events"],
        &["render", scenario],
        &["sweep", "--seeds", "1"],
        &["compare", "--sizes", "3", "--cases", "rest", "--seeds", "1"],
    ] {
        assert_eq!(unread(args), (Some(141), String::new()), "{args:?}");
    }
}

#[test]
fn missing_scenarios_and_events_are_errors() {
    let folder = tempfile::tempdir().expect("a folder");
    let empty = folder.path().to_str().expect("UTF-8");
    let scenario = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios/departures/leave.scn");
    for (args, why) in [
        (&["run", empty][..], "no scenario files (*.scn) in this folder"),
        (&["render", scenario, "--causes-of", "9999999"], "no event 9999999"),
    ] {
        let out = Command::new(env!("CARGO_BIN_EXE_sim")).args(args).output().expect("it runs");
        let said = String::from_utf8_lossy(&out.stderr);
        assert!(said.contains(why), "{args:?}: {said}");
        assert_eq!((out.status.code(), out.stdout.len()), (Some(2), 0), "{args:?}");
    }
}

#[test]
fn fresh_seeds_leave_only_their_failures_behind_and_shrink_them() {
    let folder = folder();
    let folder = folder.path();
    let fresh = ["fresh", "--only", "--aim losses", "--first", "43", "--batches", "1"];
    let kept = || Vec::from_iter(fs::read_dir(folder.join("target/fresh")).unwrap().flatten());
    let (code, out, _) = said(folder, &fresh);
    assert!(code == Some(0) && out.contains("10       0  sweep --aim losses"), "{out}");
    assert_eq!(kept().len(), 0);

    // With this constant, the crashes of the first seed are noticed too late.
    let broken = ["--set", "refused_grace=3000"];
    let (code, out, _) = said(folder, &[&fresh[..], &broken].concat());
    assert!(code == Some(1) && out.contains("kept in target/fresh/"), "{out}");
    let failure = kept().pop().unwrap().path();
    let report = fs::read_to_string(failure.join("report.txt")).unwrap();
    assert!(report.contains("--first 43 --seeds 10") && report.contains(" became "), "{report}");
    let replay = ["run", failure.to_str().unwrap()];
    assert_eq!(said(folder, &[&replay[..], &broken].concat()).0, Some(1));

    refuses(folder, &["fresh", "--only", "nothing"], "no generator's command contains");
    refuses(folder, &["fresh", "--keep", "ok.scn/kept"], "sim: ok.scn/kept: ");
}

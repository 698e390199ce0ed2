//! Instruments an example, compiles it, and runs it with each mutant.

use std::{collections::BTreeSet, env, fs, path::Path, process::Command};

use crate::instrument::instrument;

const EXAMPLE: &str = r#"
macro_rules! warn { ($text:literal) => {}; }
struct Stats { calls: u8 }
const fn limit(n: u8) -> u8 { if n > 9 { 9 } else { n } }
fn is_small(n: u8) -> bool { n > 0 && n < 3 }
fn first_even(all: &[u8]) -> Option<u8> { all.iter().copied().find(|n| n % 2 == 0) }
fn collect(all: &[u8], out: &mut Vec<u8>, stats: &mut Stats) {
    stats.calls += 1;
    if all.is_empty() { warn!("größer"); }
    let last;
    last = limit(all[2]);
    if let Some(even) = first_even(all) { out.push(even); }
    match last {
        n if n == 0 || n == 5 => out.push(n),
        _ => {}
    }
}
#[cfg(not(test))]
fn main() -> std::process::ExitCode {
    let mut out = Vec::new();
    let () = collect(&[1, 2, 5], &mut out, &mut Stats { calls: 0 });
    print!("{out:?} {} {}", is_small(1), is_small(7));
    std::process::ExitCode::SUCCESS
}
fn unused(n: &mut u8) { *n += 1; }
#[cfg(test)]
mod tests { fn helper(n: &mut u8) { *n += 1; } }
"#;
const UNCHANGED: &str = "[2, 5] true false";
const MUTANTS: [(&str, &str); 12] = [
    ("is_small return true", "[2, 5] true true"),
    ("is_small return false", "[2, 5] false false"),
    ("is_small swap && n < 3", "[2, 5] true true"),
    ("first_even return None", "[5] true false"),
    ("first_even negate n % 2 == 0", "[1, 5] true false"),
    ("collect return ()", "[] true false"),
    ("collect skip let Some(even) = first_even(all)", "[5] true false"),
    ("collect drop out.push(even)", "[5] true false"),
    ("collect negate n == 0 || n == 5", "[2] true false"),
    ("collect swap || n == 5", "[2] true false"),
    ("collect drop out.push(n)", "[2] true false"),
    ("unused drop *n += 1", UNCHANGED),
];

fn output(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn each_switch_turns_on_one_mutant_and_records_that_it_was_reached() {
    let (code, mutants) = instrument("example.rs", EXAMPLE, &[]).unwrap();
    assert_eq!(code.lines().count(), EXAMPLE.lines().count());
    let dir = &env::current_exe().unwrap().with_file_name("instrumented");
    let reached = dir.join("reached");
    fs::create_dir_all(dir).unwrap();
    fs::write(dir.join("example.rs"), code).unwrap();
    let switch = Path::new(env!("CARGO_MANIFEST_DIR")).join("../switch/src/lib.rs");
    let rustc = |flags: &str, file: &Path| {
        let mut command = Command::new("rustc");
        output(command.current_dir(dir).arg("--edition=2024").args(flags.split(' ')).arg(file))
    };
    rustc("--crate-type=lib --crate-name=mutant_switch", &switch);
    rustc("--extern=mutant_switch -L.", Path::new("example.rs"));
    let example = || Command::new(dir.join("example"));

    let results = mutants.iter().map(|m| {
        let printed = output(example().env("MUTANT", format!("{:012x}", m.id)));
        (format!("{} {} {}", m.function, m.kind, m.text), printed)
    });
    assert_eq!(results.collect::<Vec<_>>(), MUTANTS.map(|(a, b)| (a.to_owned(), b.to_owned())));

    fs::write(&reached, "").unwrap();
    assert_eq!(output(example().env("MUTANTS_REACHED", &reached)), UNCHANGED);
    let reached: BTreeSet<_> =
        fs::read_to_string(reached).unwrap().lines().map(String::from).collect();
    let used = mutants.iter().filter(|m| m.function != "unused");
    assert_eq!(reached, used.map(|m| format!("{:012x}", m.id)).collect());
}

#[test]
fn ids_are_distinct_and_survive_changes_elsewhere() {
    let ids = |code: &str, skipped: &[&str]| -> Vec<u64> {
        instrument("a.rs", code, skipped).unwrap().1.iter().map(|m| m.id).collect()
    };
    let code = "fn a() { b(); b(); }";
    let longer = format!("fn c() {{ b(); }}\n\n{code}");
    assert_eq!(BTreeSet::from_iter(ids(&longer, &[])).len(), 4);
    assert_eq!(ids(&longer, &[])[1..], ids(code, &[]));
    assert_eq!(ids(&longer, &["c"]), ids(code, &[]));
    assert_eq!(ids(code, &["a drop"]), ids(code, &[])[..1]);
}

#[test]
fn select_and_let_chains_get_mutants() {
    let code = "async fn a() -> u8 { loop { tokio::select! {
        biased;
        Some(x) = next(), if is_open => { if let Ok(y) = x && y > 1 { return y; } }
        () = tick() => save().await,
    } } }";
    let (_, mutants) = instrument("a.rs", code, &[]).unwrap();
    let found: Vec<_> = mutants.iter().map(|m| (m.line, m.kind, &*m.text)).collect();
    assert_eq!(
        found,
        [(3, "negate", "is_open"), (3, "negate", "y > 1"), (4, "drop", "save().await")]
    );
}

//! The commands `sweep`, `shrink`, `compare` and `growth`, which take long.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use indicatif::{ProgressBar, ProgressStyle};
use sim::{
    Scenario,
    aim::Aim,
    compare, constants, growth, regress,
    scenario::MAX_NODES,
    shrink,
    store::{self, Profile},
    sweep::{self, Failed, Sweep},
};

use super::{
    Error, ProgramFlags, RunFlags, SeedFlags, flags::REPEAT, seconds, show, shown, stopwatch,
};

fn bar(length: u64) -> ProgressBar {
    let bar = ProgressBar::new(length);
    let style = "{bar:40} {pos}/{len} {per_sec}, {eta} left  {msg}";
    bar.set_style(
        ProgressStyle::with_template(style).unwrap_or_else(|_| ProgressStyle::default_bar()),
    );
    bar
}

/// Suppresses panic messages, because a panic is already reported as a failure of its run.
pub(super) fn silence_panics() {
    std::panic::set_hook(Box::new(|_| {}));
}

/// Maximum number of runs that `sweep --keep` spends on minimizing one failing scenario.
const KEEP_BUDGET: usize = 5000;

/// Number of threads; 0 means one per processor.
pub(super) fn threads(jobs: usize) -> usize {
    match jobs {
        0 => std::thread::available_parallelism().map_or(1, usize::from),
        n => n,
    }
}

/// Runs the replicated store with many seeds. Returns true if nothing failed.
pub(super) fn store(range: &SeedFlags, profile: Option<Profile>) -> Result<bool, Error> {
    let SeedFlags { seeds, first, jobs, max_failures } = *range;
    let profile_of = |seed| profile.unwrap_or_else(|| Profile::of_released_seed(seed));
    let run = |seed| store::run_with_profile(seed, profile_of(seed), &mut |_, _| {});
    silence_panics();
    let progress = bar(seeds);
    let began = stopwatch();
    let report =
        store::sweep_with(run, (first, seeds), threads(jobs), max_failures, || progress.inc(1));
    progress.finish_and_clear();
    println!(
        "{} seeds from {first}: {} failed; {} requests answered, {} events in {:.1} s",
        report.runs,
        report.failed.len(),
        report.answers,
        report.events,
        began.elapsed().as_secs_f64()
    );
    for (seed, violation) in &report.failed {
        println!("seed {seed}: {}: {}", violation.rule, violation.what);
        println!("  repeat: {REPEAT} {}", store_replay_arguments(*seed, profile_of(*seed)));
    }
    Ok(report.failed.is_empty())
}

/// The arguments of `sim` that replay one run of the store.
fn store_replay_arguments(seed: u64, profile: Profile) -> String {
    format!("store --profile {profile} --first {seed} --events")
}

/// Runs `sim drill`: for each seed, applies one fault at a time to `subject` and checks the
/// outcome. Returns true if nothing failed.
pub(super) fn drill(
    subject: sim::drill::Subject,
    range: &SeedFlags,
    is_strict: bool,
) -> Result<bool, Error> {
    let SeedFlags { seeds, first, jobs, max_failures } = *range;
    silence_panics();
    let progress = bar(seeds);
    let began = stopwatch();
    let run = |seed| {
        subject.run(seed).or_else(|violation| {
            let known = if is_strict { None } else { sim::drill::known_fault(&violation) };
            known.inspect(|fault| println!("known, in seed {seed}: {}: {fault}", violation.rule));
            known.map(|_| Default::default()).ok_or(violation)
        })
    };
    let report =
        store::sweep_with(run, (first, seeds), threads(jobs), max_failures, || progress.inc(1));
    progress.finish_and_clear();
    println!(
        "{} seeds from {first}: {} failed in {:.1} s, hash {:016x}",
        report.runs,
        report.failed.len(),
        began.elapsed().as_secs_f64(),
        report.hash
    );
    let name = format!("{subject:?}").to_lowercase();
    for (seed, violation) in &report.failed {
        println!("seed {seed}: {}: {}", violation.rule, violation.what);
        println!("  repeat: {REPEAT} drill {name} --first {seed} --seeds 1");
    }
    Ok(report.failed.is_empty())
}

/// Prints every event of a run of the replicated store.
pub(super) fn store_events(seed: u64, profile: Option<Profile>) -> Result<bool, Error> {
    let profile = profile.unwrap_or_else(|| Profile::of_released_seed(seed));
    let result = store::run_with_profile(seed, profile, &mut |at, event| {
        println!("{}.{:06} {event:?}", at / 1_000_000, at % 1_000_000);
    });
    match result {
        Ok(report) => println!("{report:?}"),
        Err(violation) => println!("{}: {}", violation.rule, violation.what),
    }
    Ok(true)
}

/// Generates and runs one scenario per seed. Returns true if nothing failed and the runs together
/// met every required coverage goal.
pub(super) fn sweep(
    aim: Aim,
    range: &SeedFlags,
    keep: Option<&Path>,
    program_flags: &ProgramFlags,
) -> Result<bool, Error> {
    let SeedFlags { seeds, first, jobs, max_failures } = *range;
    let jobs = threads(jobs);
    let program = program_flags.program()?;
    let what = Sweep { aim, first, seeds, jobs, program, max_failures };
    keep.map_or(Ok(()), prepare)?;
    silence_panics();
    let progress = bar(what.seeds);
    let began = stopwatch();
    let report = sweep::sweep(&what, || progress.inc(1));
    progress.finish_and_clear();
    let wall = began.elapsed().as_secs_f64();
    println!(
        "{} seeds from {}: {} failed; {:.1} hours virtual, {} occurrences in {:.1} s \
         ({:.0} a second), hash {:016x}",
        report.runs,
        what.first,
        report.failed.len(),
        report.virtual_ns as f64 / 3.6e12,
        report.occurrences,
        wall,
        report.occurrences as f64 / wall.max(1e-9),
        report.hash
    );
    // Defer errors from saving a failed scenario, so that all failures are still printed.
    let mut kept = Ok(());
    for failed in &report.failed {
        print_failed(aim, failed, program_flags);
        if let Some(folder) = keep
            && let Err(e) = shrink_one(failed.scenario.clone(), folder, KEEP_BUDGET, program_flags)
        {
            kept = Err(e);
        }
    }
    // Require no coverage goals with memberlist's constants (`unbounded`), because some of these
    // situations cannot occur there.
    let missed = if what.program.unbounded { Vec::new() } else { report.missed(aim) };
    if !missed.is_empty() {
        println!("goals that no run met: {}", missed.join(", "));
    }
    kept.map(|()| report.failed.is_empty() && missed.is_empty())
}

fn prepare(folder: &Path) -> Result<(), Error> {
    regress::prepare(folder).map_err(|e| format!("{}: {e}", folder.display()))
}

fn print_failed(aim: Aim, f: &Failed, program_flags: &ProgramFlags) {
    let check = &f.failure.check;
    let at = seconds(f.failure.t);
    let node = f.failure.node;
    println!("seed {}: {check} at {at} on n{node}: {}", f.seed, f.failure.message);
    let which = format!("--seed {}{}", f.seed, aim.flag());
    println!("  repeat: {}", program_flags.line(&format!("shrink {which}")));
    println!("{}", program_flags.shown(&which, &format!("seed-{}", f.seed), None));
    println!("  scenario: {REPEAT} -- list {which}");
}

/// Shrinks the scenario of a file or a seed. Returns true if there was a failure to shrink.
pub(super) fn shrink(
    file: Option<&Path>,
    aim: Aim,
    seed: Option<u64>,
    keep: Option<PathBuf>,
    budget: usize,
    program_flags: &ProgramFlags,
) -> Result<bool, Error> {
    let scenario = match (file, seed) {
        (Some(path), _) => show::read(path)?,
        (None, Some(seed)) => aim.draw(seed),
        (None, None) => return Err("no scenario: name a file or use --seed".into()),
    };
    silence_panics();
    let folder = keep.unwrap_or_else(|| Path::new(regress::SCENARIOS).join("regressions"));
    prepare(&folder)?;
    shrink_one(scenario, &folder, budget, program_flags)
}

fn shrink_one(
    scenario: Scenario,
    folder: &Path,
    budget: usize,
    program_flags: &ProgramFlags,
) -> Result<bool, Error> {
    let before = (scenario.lines.len(), scenario.highest_node());
    let progress = bar(budget as u64);
    let program = program_flags.program()?;
    let shrunk = shrink::shrink(scenario, &program, budget, |n| progress.set_position(n as u64));
    progress.finish_and_clear();
    let Some(s) = shrunk else {
        println!("the scenario passes, so there is nothing to shrink");
        return Ok(false);
    };
    let path = regress::keep(folder, &s.failure.check, &s.failure.message, &s.scenario)
        .map_err(|e| format!("{}: {e}", folder.display()))?;
    println!(
        "  {} lines on {} nodes became {} on {}, after {} runs: {}",
        before.0,
        before.1,
        s.scenario.lines.len(),
        s.scenario.highest_node(),
        s.runs,
        shown(&path)
    );
    println!("  {} at {}: {}", s.failure.check, seconds(s.failure.t), s.failure.message);
    if s.cut_short {
        println!("  stopped after {budget} runs; a higher --budget may make it smaller");
    }
    let run_flags = RunFlags { seed: None, program_flags: program_flags.clone() };
    println!("{}", show::failed_lines(&path, None, &run_flags));
    Ok(true)
}

/// The sets of constants to compare: those in `names`, then one for each value of each `--set`.
pub(super) fn profiles(names: &[String], set: &[String]) -> Result<Vec<compare::Profile>, Error> {
    let mut chosen = Vec::new();
    for name in names {
        let known = compare::profiles().into_iter().find(|p| p.name == *name);
        chosen.push(known.ok_or(format!("unknown profile `{name}`; use quorate or memberlist"))?);
    }
    for text in set {
        chosen.extend(constants::parse(text)?);
    }
    Ok(chosen)
}

/// Runs the comparison and prints the table.
pub(super) fn compare(what: &compare::Comparison, csv: Option<&Path>) -> Result<bool, Error> {
    if let Some(c) = what.cases.iter().find(|c| !compare::CASES.iter().any(|x| x.0 == *c)) {
        return Err(format!("unknown case `{c}`; `sim list --faults` lists them"));
    }
    if let Some(n) = what.sizes.iter().find(|n| !(2..=2000).contains(*n)) {
        return Err(format!("cannot compare clusters of {n} nodes; use sizes from 2 to 2000"));
    }
    let unwritten = |path: &Path, e: io::Error| format!("{}: {e}", path.display());
    if let Some(path) = csv {
        // Checks that the file can be written before the work begins.
        fs::File::create(path).map_err(|e| unwritten(path, e))?;
    }
    let progress = bar(compare::runs(what));
    let rows = compare::compare(what, || progress.inc(1));
    progress.finish_and_clear();
    super::out::put(&compare::table(&rows));
    if let Some(path) = csv {
        fs::write(path, compare::csv(&rows)).map_err(|e| unwritten(path, e))?;
        println!("written to {}", path.display());
    }
    Ok(true)
}

/// Runs `sim growth`: measures each cluster size with each profile in `names`, and prints each
/// result as soon as it is ready. Returns true if all runs pass.
pub(super) fn growth(sizes: &[u32], names: &[String]) -> Result<bool, Error> {
    let profiles = profiles(names, &[])?;
    let smallest = growth::SMALLEST;
    if let Some(n) = sizes.iter().find(|n| !(smallest..=MAX_NODES).contains(*n)) {
        return Err(format!("cannot measure {n} hosts; use sizes from {smallest} to {MAX_NODES}"));
    }
    println!("{}", growth::HEAD);
    let mut passes = true;
    for &size in sizes {
        for profile in &profiles {
            let table = growth::measure(size, &profile.name, &profile.program);
            passes &= table.is_ok();
            super::out::put(&table.unwrap_or_else(|table| table));
        }
    }
    Ok(passes)
}

#[cfg(test)]
mod tests {
    use clap::{Parser, ValueEnum};

    use super::*;
    use crate::cli::{Cli, Command};

    #[test]
    fn the_command_after_a_failure_of_the_store_has_its_seed_and_profile() {
        for &wanted in Profile::value_variants() {
            let line = format!("sim {}", store_replay_arguments(7, wanted));
            let command = Cli::try_parse_from(line.split(' ')).unwrap().command;
            let Command::Store { range, profile, events: true } = command else { panic!("{line}") };
            assert_eq!(range.first, 7);
            assert_eq!(profile, Some(wanted));
        }
    }
}

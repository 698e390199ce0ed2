//! The commands for the agent layer: `agent`, and `run`, `shrink` and `render` for its files.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

use sim_agent::{
    CONSUL_GOALS, FIRST_CONSUL_SEED, Failure, INVARIANTS, OPERATOR_INVARIANTS, OUTAGE_GOALS,
    Outcome, SCENARIOS, STEPS, Scenario, generate, generate_diagnosis, generate_drills,
    generate_life, generate_link_fault, generate_outage, generate_recovery, known_failures,
};

use super::{Error, SeedFlags, find, out::print_lines, show, shown, stopwatch};

/// A sweep of this many seeds must reach every step and every invariant.
const COMPLETE_SWEEP: u64 = 100;

/// Whether a file is a scenario of this layer.
pub(super) fn is_scenario(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "agent")
}

fn read(path: &Path) -> Result<Scenario, Error> {
    Scenario::parse(&show::text(path)?).map_err(|e| format!("{}: {e}", path.display()))
}

fn write(path: &Path, text: &str) -> Result<(), Error> {
    fs::write(path, text).map_err(|e| format!("{}: {e}", path.display()))
}

/// Lists the steps of the language.
pub(super) fn words() -> Result<bool, Error> {
    print_lines(STEPS.iter().map(|(word, about)| format!("{word:11} {about}"))).map(|()| true)
}

/// Runs generated scenarios, and saves those that fail. Returns true if none does.
pub(super) fn sweep(
    range: &SeedFlags,
    keep: &Path,
    is_dense: bool,
    (mode, days): (Option<&str>, Option<u64>),
    only: Option<&str>,
    is_strict: bool,
) -> Result<bool, Error> {
    let generate = |seed| match mode {
        Some("drills") => generate_drills(seed),
        Some("links") => generate_link_fault(seed),
        Some("outages") => generate_outage(seed),
        Some("recovered") => generate_recovery(seed),
        Some(mode) => generate_diagnosis(seed, mode == "faults"),
        None => days.map_or_else(|| generate(seed, is_dense), |days| generate_life(seed, days)),
    };
    let SeedFlags { seeds, first, jobs, max_failures } = *range;
    find::silence_panics();
    let (began, next, failures) = (stopwatch(), AtomicU64::new(0), AtomicUsize::new(0));
    let all = Mutex::new(Vec::new());
    let work = || {
        while failures.load(Relaxed) < max_failures
            && let Some(seed) = Some(next.fetch_add(1, Relaxed)).filter(|n| *n < seeds)
        {
            let scenario = generate(first.wrapping_add(seed));
            if only.is_some_and(|feature| !scenario.has(feature)) {
                continue;
            }
            let outcome = judge(sim_agent::run(&scenario, false), is_strict, days.is_some());
            failures.fetch_add(usize::from(outcome.failure.is_some()), Relaxed);
            let mut all = all.lock().unwrap_or_else(PoisonError::into_inner);
            all.push((first.wrapping_add(seed), outcome));
        }
    };
    std::thread::scope(|scope| (0..find::threads(jobs)).for_each(|_| drop(scope.spawn(work))));
    let mut all = all.into_inner().unwrap_or_else(PoisonError::into_inner);
    if let Some(feature) = only.filter(|_| all.is_empty()) {
        return Err(format!("none of these seeds has the feature {feature}"));
    }
    all.sort_by_key(|(seed, _)| *seed);
    let elapsed: f64 = all.iter().map(|(_, outcome)| outcome.elapsed.as_secs_f64()).sum();
    println!(
        "{} seeds from {first}: {} failed; {elapsed:.0} s virtual in {:.1} s, hash {:016x}",
        all.len(),
        failures.load(Relaxed),
        began.elapsed().as_secs_f64(),
        all.iter().fold(0_u64, |hash, (_, outcome)| hash.rotate_left(1) ^ outcome.hash)
    );
    for (seed, failure) in all.iter().filter_map(|(seed, o)| Some((seed, o.failure.as_ref()?))) {
        let path = keep.join(format!("seed-{seed}.agent"));
        write(&path, &generate(*seed).to_string())?;
        println!("seed {seed}: {}: {}", failure.invariant, failure.message);
        println!("  shrink: sim shrink {0}\n  events: sim render {0}", shown(&path));
    }
    print_known(&all);
    let missed = missed_goals(&all, first);
    let is_incomplete = mode.or(only).is_none()
        && days.is_none()
        && all.len() as u64 >= COMPLETE_SWEEP
        && !missed.is_empty();
    if is_incomplete {
        println!("never reached: {}", missed.join(", "));
    }
    Ok(failures.into_inner() == 0 && !is_incomplete)
}

/// Adds the failures that the flags ask for. `needs_end`: the run must get to its last step.
fn judge(mut outcome: Outcome, is_strict: bool, needs_end: bool) -> Outcome {
    if is_strict {
        let first = outcome.all_failures().next().cloned();
        outcome.failure = first;
    }
    if needs_end && outcome.is_cut_short {
        let message = "the model has lost track of the cluster before the last day".into();
        outcome.failure.get_or_insert(Failure { invariant: "procedure", message });
    }
    outcome
}

/// The steps and invariants that a sweep from the seed `first` has not reached.
fn missed_goals(all: &[(u64, Outcome)], first: u64) -> Vec<&'static str> {
    let reached: BTreeSet<_> = all.iter().flat_map(|(_, o)| o.reached.iter().copied()).collect();
    let goals = STEPS
        .iter()
        .map(|(word, _)| *word)
        .filter(|word| !["drill", "lead", "endure"].contains(word))
        .chain(INVARIANTS)
        .filter(|goal| !OUTAGE_GOALS.contains(goal));
    let goals = goals.filter(|goal| first >= FIRST_CONSUL_SEED || !CONSUL_GOALS.contains(goal));
    let goals = goals.filter(|goal| first >= FIRST_CONSUL_SEED || !sim_agent::is_procedure(goal));
    let goals = goals.chain(OPERATOR_INVARIANTS.into_iter().filter(|_| first >= FIRST_CONSUL_SEED));
    goals.filter(|goal| !reached.contains(goal)).collect()
}

/// Prints which seeds have met each known failure.
fn print_known(all: &[(u64, Outcome)]) {
    for known in known_failures() {
        let seeds = all.iter().filter(|(_, outcome)| outcome.known.contains_key(&known));
        if let Some((first, _)) = seeds.clone().next() {
            let (invariant, count) = (known.invariant, seeds.count());
            println!("known, in {count} seeds from {first}: {invariant}: {}", known.fault);
        }
    }
}

/// Prints the result of a run. Returns true if it has passed.
fn summary(path: &Path, outcome: &Outcome) -> bool {
    let verdict = if outcome.failure.is_none() { "pass" } else { "FAIL" };
    let seconds = outcome.elapsed.as_secs_f64();
    println!("{verdict} {}  {seconds:.2}s virtual, hash {:016x}", shown(path), outcome.hash);
    outcome.failure.iter().for_each(|f| println!("  {} at the end: {}", f.invariant, f.message));
    outcome.known.values().for_each(|f| println!("  known: {}: {}", f.invariant, f.message));
    outcome.failure.is_none()
}

/// Runs scenario files, or all of this layer. Returns true if all pass.
pub(super) fn run(files: &[PathBuf], events: bool) -> Result<bool, Error> {
    let mut files = files.to_vec();
    if files.is_empty() {
        let all = fs::read_dir(SCENARIOS).map_err(|e| format!("{SCENARIOS}: {e}"))?;
        files.extend(all.flatten().map(|entry| entry.path()));
        files.sort();
    }
    let mut has_passed = true;
    for path in &files {
        let outcome = sim_agent::run(&read(path)?, events);
        print_lines(outcome.events.iter().map(ToString::to_string))?;
        has_passed &= summary(path, &outcome);
    }
    Ok(has_passed)
}

/// Reduces a failing scenario, and saves it among the regression scenarios.
pub(super) fn shrink(path: &Path, keep: Option<PathBuf>, budget: usize) -> Result<bool, Error> {
    find::silence_panics();
    let scenario = read(path)?;
    let failure = sim_agent::run(&scenario, false).all_failures().next().cloned();
    let failure = failure.ok_or_else(|| format!("{}: it passes", path.display()))?;
    let small = sim_agent::shrink(scenario, failure.invariant, budget);
    let hash = xxhash_rust::xxh3::xxh3_64(small.to_string().as_bytes()) as u32;
    let name = format!("{}-{hash:08x}.agent", failure.invariant);
    let saved = keep.unwrap_or_else(|| SCENARIOS.into()).join(name);
    write(&saved, &format!("# Broke {}.\n{small}", failure.invariant))?;
    println!("{small}saved as {}", shown(&saved));
    Ok(true)
}

/// Prints the events of a scenario, or draws them on a web page.
pub(super) fn render(path: &Path, html: Option<&Path>) -> Result<bool, Error> {
    let Some(html) = html else { return run(&[path.into()], true).map(|_| true) };
    super::files::spare(html, [path])?;
    let scenario = read(path)?;
    write(html, &sim_agent::html(&scenario, &sim_agent::run(&scenario, true))).map(|()| true)
}

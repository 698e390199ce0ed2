//! Runs all scenario files, checks that runs are deterministic, and runs a small sweep.

use std::{fs, path::Path};

use sim::{
    Program, Scenario,
    aim::Aim,
    regress, runner,
    sweep::{Sweep, sweep},
    trace::{Sink, first_difference, render},
    world::{Options, Outcome},
};

/// One in this many scenarios is also run a second time, and once more with encryption.
const SOME: usize = 3;
const REPEAT: &str = "cargo run --release -p sim --";

fn scenarios() -> Vec<(String, Scenario)> {
    let folder = Path::new(regress::SCENARIOS);
    let files = regress::files(folder).unwrap();
    let load = |path: &std::path::PathBuf| {
        let text = fs::read_to_string(path).unwrap();
        let short = path.strip_prefix(folder).unwrap().display().to_string();
        let scenario = Scenario::parse(&text).unwrap_or_else(|e| panic!("{short}: {e}"));
        (short, scenario)
    };
    files.iter().map(load).collect()
}

fn run(s: &Scenario, sink: Sink) -> Outcome {
    runner::run(s.clone(), Options { sink, ..Options::default() }).unwrap()
}

/// Asserts that scenario files pass: with `are_large`, the slow ones whose path begins with
/// `large`, and otherwise all others.
fn all_pass(are_large: bool) {
    let mut failed = Vec::new();
    let chosen = scenarios().into_iter().filter(|(name, _)| name.starts_with("large") == are_large);
    for (n, (name, scenario)) in chosen.enumerate() {
        let first = run(&scenario, Sink::Hash);
        for f in &first.failures {
            let check = &f.check;
            let ms = f.t / 1_000_000;
            let node = f.node;
            failed.push(format!("{name}: {check} at {ms} ms on n{node}: {}", f.message));
            failed.push(format!("  {REPEAT} run sim/scenarios/{name}"));
        }
        let is_repeated = !are_large && n % SOME == 0;
        if is_repeated && run(&scenario, Sink::Hash).hash != first.hash {
            let a = run(&scenario, memory());
            let b = run(&scenario, memory());
            let show = |e: Option<&_>| e.map_or_else(|| "(end)".into(), render);
            let (x, y) = first_difference(&a.trace, &b.trace).unwrap_or_default();
            failed.push(format!("{name}: two runs differ:\n{}\n{}", show(x), show(y)));
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

#[test]
fn large_scenarios_pass() {
    all_pass(true);
}

#[test]
fn all_other_scenarios_pass_and_can_be_repeated() {
    all_pass(false);
}

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_scenarios_with_encryption() {
    let program = Program { encrypted: true, ..Program::default() };
    let chosen = scenarios().into_iter().filter(|(name, _)| !name.starts_with("large"));
    for (name, scenario) in chosen.step_by(SOME) {
        let options = Options { program: program.clone(), ..Options::default() };
        let failures = runner::run(scenario, options).unwrap().failures;
        assert!(failures.is_empty(), "{name}: {failures:?}\n  {REPEAT} run {name} --encrypt");
    }
}

/// Few seeds give two servers the same turn to propose.
#[test]
fn servers_with_different_contacts_bootstrap_with_many_seeds() {
    let text = include_str!("../../scenarios/bootstrap/lowest-sees-too-few.scn");
    for seed in 1..=60 {
        let mut scenario = Scenario::parse(text).unwrap();
        scenario.cluster.seed = seed;
        let failures = run(&scenario, Sink::Hash).failures;
        assert!(failures.is_empty(), "seed {seed}: {failures:?}");
    }
}

#[test]
fn every_scenario_begins_with_a_description() {
    let all = scenarios();
    assert!(all.len() >= 40, "{} scenarios", all.len());
    for (name, scenario) in all {
        let about = scenario.about.join(" ");
        assert!(about.len() > 30, "{name}: {about:?}");
    }
}

#[test]
fn every_scenario_prints_and_parses_to_itself() {
    for (name, s) in scenarios() {
        assert_eq!(Scenario::parse(&s.to_string()).as_ref(), Ok(&s), "{name}");
    }
}

fn memory() -> Sink {
    Sink::Memory(Vec::new())
}

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_runs_with_and_without_a_kept_trace() {
    for (name, scenario) in scenarios().into_iter().step_by(7) {
        let kept = run(&scenario, memory());
        assert_eq!(kept.hash, run(&scenario, Sink::Hash).hash, "{name}");
        assert_eq!(kept.trace.len() as u64, kept.events, "{name}");
        let ordered = kept.trace.windows(2).all(|w| w[0].seq + 1 == w[1].seq && w[0].t <= w[1].t);
        assert!(ordered && kept.trace.iter().all(|e| e.cause < e.seq), "{name}");
    }
}

#[test]
fn threads_do_not_change_a_sweep() {
    let one = sweep(&Sweep { seeds: 40, jobs: 1, ..Sweep::default() }, || {});
    let four = sweep(&Sweep { seeds: 40, jobs: 4, ..Sweep::default() }, || {});
    assert_eq!((one.hash, one.runs), (four.hash, four.runs));
    assert_eq!(one.goals, four.goals);
}

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_a_sweep_that_meets_all_its_goals() {
    let report = sweep(&Sweep { seeds: 300, jobs: 2, ..Sweep::default() }, || {});
    let failed: Vec<String> = report
        .failed
        .iter()
        .map(|f| {
            format!(
                "seed {}: {}: {}\n  {REPEAT} shrink --seed {}",
                f.seed, f.failure.check, f.failure.message, f.seed
            )
        })
        .collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    assert_eq!(report.missed(Aim::Everything), Vec::<&str>::new());
}

//! The command line. After each failure it prints the command that reproduces it.

/// Like `println!` of `std`, but a closed pipe (`| head`) ends the program quietly.
macro_rules! println {
    ($($what:tt)*) => {
        crate::cli::out::put(&format!("{}\n", format_args!($($what)*)))
    };
}

#[cfg(feature = "turmoil")]
mod agent;
mod corpus;
mod files;
mod find;
mod flags;
mod fresh;
mod out;
mod show;
mod trace;

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Parser, Subcommand, ValueEnum};
use flags::{ProgramFlags, RunFlags, SeedFlags};
use sim::{aim::Aim, constants};

/// Deterministic simulator for quorate clusters.
#[derive(Debug, Parser)]
#[command(name = "sim", version, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

/// The simulator that runs a scenario.
#[derive(Clone, Copy, Debug, Default, ValueEnum)]
enum Layer {
    /// The protocol in a discrete-event simulation.
    #[default]
    World,
    /// Whole agents, for files that end in `.agent`.
    #[cfg(feature = "turmoil")]
    Turmoil,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run scenario files, or all scenarios of the project.
    Run {
        /// Scenario files, or folders with scenario files.
        files: Vec<PathBuf>,
        /// Write the trace to this file, as JSON lines.
        #[arg(long, value_name = "FILE")]
        trace: Option<PathBuf>,
        /// Print every event.
        #[arg(long, conflicts_with = "trace")]
        events: bool,
        /// Simulator to use: the gossip protocol alone, or whole agents.
        #[arg(long, value_enum, default_value_t)]
        layer: Layer,
        #[command(flatten)]
        run_flags: RunFlags,
    },
    /// Generate scenarios and run them.
    Sweep {
        /// Kind of scenarios.
        #[arg(long, value_enum, default_value_t)]
        aim: Aim,
        #[command(flatten)]
        range: SeedFlags,
        /// Shrink each failure and write it to this folder.
        #[arg(long, value_name = "FOLDER")]
        keep: Option<PathBuf>,
        #[command(flatten)]
        program_flags: ProgramFlags,
    },
    /// Run the replicated store with faults, and check the histories of its clients.
    Store {
        #[command(flatten)]
        range: SeedFlags,
        /// Features of the runs. Default: the size of the seed selects it, and small seeds have
        /// `basic`.
        #[arg(long, value_enum, value_name = "NAME")]
        profile: Option<sim::store::Profile>,
        /// Print every event of the first seed, and run no other.
        #[arg(long)]
        events: bool,
    },
    /// Apply one fault at a time to a healthy cluster, and check outcomes, times and costs.
    Drill {
        /// Component to test. For whole agents, use `sim agent --drills`.
        #[arg(value_enum)]
        subject: sim::drill::Subject,
        /// Also fail on the known failures listed in tests/known-failures.txt.
        #[arg(long)]
        strict: bool,
        #[command(flatten)]
        range: SeedFlags,
    },
    /// Generate clusters of whole agents with faults, and check what their users see.
    #[cfg(feature = "turmoil")]
    Agent(agent::AgentFlags),
    /// Run unused seeds of all generators for a given time, and keep each failure.
    Fresh(fresh::FreshFlags),
    /// Reduce a failing scenario to a few lines.
    Shrink {
        /// A scenario file.
        #[arg(required_unless_present = "seed")]
        file: Option<PathBuf>,
        /// Use the scenario that a sweep generates for this seed.
        #[arg(long, conflicts_with = "file")]
        seed: Option<u64>,
        /// Kind of the generated scenario.
        #[arg(long, value_enum, default_value_t, conflicts_with = "file")]
        aim: Aim,
        /// Folder for the result. Default: the project's regressions.
        #[arg(long, value_name = "FOLDER")]
        keep: Option<PathBuf>,
        /// Maximum number of runs to spend on shrinking.
        #[arg(long, default_value_t = 5000)]
        budget: usize,
        #[command(flatten)]
        program_flags: ProgramFlags,
    },
    /// Print a trace, or run a scenario and print its trace, one line per event.
    Render {
        /// A trace or a scenario file. Without it, the scenario that a sweep generates for
        /// `--seed`.
        #[arg(required_unless_present = "seed")]
        file: Option<PathBuf>,
        /// Kind of the generated scenario.
        #[arg(long, value_enum, default_value_t, conflicts_with = "file")]
        aim: Aim,
        /// Print only the event with this sequence number and the events that led to it.
        #[arg(long, value_name = "SEQ")]
        causes_of: Option<u64>,
        /// Print only events of this node.
        #[arg(long, value_name = "N", value_parser = node)]
        node: Option<u32>,
        /// Write a web page instead of lines.
        #[arg(long, value_name = "FILE", conflicts_with_all = ["causes_of", "node"])]
        html: Option<PathBuf>,
        /// Write the trace to this file as JSON lines, instead of printing it.
        #[arg(long, value_name = "FILE", conflicts_with_all = ["causes_of", "node", "html"])]
        trace: Option<PathBuf>,
        /// Scenario file of the trace, to show on the page.
        #[arg(long, value_name = "FILE", requires = "html")]
        scenario: Option<PathBuf>,
        /// Highest number of events on the page.
        #[arg(long, value_name = "N", requires = "html", default_value_t = sim::render::MAX_EVENTS)]
        max_events: usize,
        #[command(flatten)]
        run_flags: RunFlags,
    },
    /// Print the trace hashes of all scenarios and of generated ones. They are equal in every
    /// build.
    Hash {
        /// Number of seeds.
        #[arg(long, default_value_t = 100)]
        seeds: u64,
        /// Number of threads.
        #[arg(long, default_value_t = 1)]
        jobs: usize,
    },
    /// Compare our constants with memberlist's, or with other values, on equal seeds.
    #[command(after_long_help = constants::help())]
    Compare {
        /// Cluster sizes.
        #[arg(long, value_delimiter = ',', default_value = "8,32,128")]
        sizes: Vec<u32>,
        /// Cases to run. Default: all ('sim list --faults' names them).
        #[arg(long, value_delimiter = ',')]
        cases: Vec<String>,
        /// Sets of constants: `quorate`, `memberlist`.
        #[arg(long, value_delimiter = ',', default_value = "quorate,memberlist")]
        profiles: Vec<String>,
        /// Add a profile for each value of this constant. May be repeated.
        #[arg(long, value_name = "NAME=V1,V2")]
        set: Vec<String>,
        /// Number of seeds per case.
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
        seeds: u64,
        /// Number of threads. 0 means one per processor.
        #[arg(long, default_value_t = 0)]
        jobs: usize,
        /// Also write the table to this file, as CSV.
        #[arg(long, value_name = "FILE")]
        csv: Option<PathBuf>,
    },
    /// Show how times and traffic grow with the cluster: formation, failures, a rolling upgrade.
    Growth {
        /// Cluster sizes, from 10 to 10,000. The largest needs 16 GB of memory.
        #[arg(long, value_delimiter = ',', default_value = "10,100,1000")]
        sizes: Vec<u32>,
        /// Sets of constants: `quorate`, `memberlist`.
        #[arg(long, value_delimiter = ',', default_value = "quorate")]
        profiles: Vec<String>,
    },
    /// Run scenarios, unencrypted and encrypted, and write what the nodes received as seeds for
    /// fuzzing.
    Corpus {
        /// Folder in which each fuzz target gets a folder of its own.
        folder: PathBuf,
        /// Scenario files, or folders with scenario files. Default: all scenarios of the project.
        files: Vec<PathBuf>,
        /// Number of generated scenarios to run as well.
        #[arg(long, default_value_t = 20)]
        seeds: u64,
    },
    /// List the project's scenarios, the words of the language, or the scenario of a seed.
    List {
        /// List the keywords of the scenario language, and the goals that `sometimes` accepts.
        #[arg(long, group = "what", conflicts_with = "aim")]
        words: bool,
        /// List the fault kinds of sweeps and the cases of compare.
        #[arg(long, group = "what", conflicts_with = "aim")]
        faults: bool,
        /// Print the scenario that a sweep generates for this seed.
        #[arg(long, group = "what")]
        seed: Option<u64>,
        /// Kind of the generated scenario.
        #[arg(long, value_enum, default_value_t, requires = "seed")]
        aim: Aim,
    },
}

/// Parses a node number, written as `2` or `n2`.
fn node(word: &str) -> Result<u32, std::num::ParseIntError> {
    word.strip_prefix('n').unwrap_or(word).parse()
}

/// The text of an error, with the file or flag that it is about.
type Error = String;

/// Parses the command line and runs the command.
pub(crate) fn main() -> ExitCode {
    let command = Cli::parse().command;
    #[cfg(feature = "turmoil")]
    if let Some(result) = for_agents(&command) {
        return exit_code(result);
    }
    exit_code(for_others(command))
}

/// Runs the command if it simulates whole agents. Returns `None` for any other command.
#[cfg(feature = "turmoil")]
fn for_agents(command: &Command) -> Option<Result<bool, Error>> {
    let without = |has_other_flags: bool| match has_other_flags {
        true => Err("scenarios of agents take only --events, --keep, --budget and --html".into()),
        false => Ok(()),
    };
    Some(match command {
        Command::Agent(flags) if flags.words => agent::words(),
        Command::Agent(flags) => agent::sweep(flags),
        Command::Run { files, trace, events, layer, run_flags }
            if matches!(layer, Layer::Turmoil) || files.iter().any(|f| agent::is_scenario(f)) =>
        {
            without(trace.is_some() || !run_flags.flags().is_empty())
                .and_then(|()| agent::run(files, *events))
        }
        Command::Shrink { file: Some(file), keep, budget, program_flags, .. }
            if agent::is_scenario(file) =>
        {
            without(!program_flags.flags().is_empty())
                .and_then(|()| agent::shrink(file, keep.clone(), *budget))
        }
        Command::Render { file: Some(file), html, causes_of, node, trace, run_flags, .. }
            if agent::is_scenario(file) =>
        {
            let filters = causes_of.is_some() || node.is_some() || trace.is_some();
            without(filters || !run_flags.flags().is_empty())
                .and_then(|()| agent::render(file, html.as_deref()))
        }
        _ => return None,
    })
}

fn for_others(command: Command) -> Result<bool, Error> {
    match command {
        Command::Run { files, trace, events, run_flags, .. } => {
            show::run(&files, trace.as_deref(), events, &run_flags)
        }
        #[cfg(feature = "turmoil")]
        Command::Agent(_) => unreachable!("it is for the agent layer"),
        Command::Sweep { aim, range, keep, program_flags } => {
            find::sweep(aim, &range, keep.as_deref(), &program_flags)
        }
        Command::Fresh(flags) => fresh::run(&flags),
        Command::Drill { subject, strict, range } => find::drill(subject, &range, strict),
        Command::Store { range, profile, events: true } => find::store_events(range.first, profile),
        Command::Store { range, profile, events: false } => find::store(&range, profile),
        Command::Shrink { file, seed, aim, keep, budget, program_flags } => {
            find::shrink(file.as_deref(), aim, seed, keep, budget, &program_flags)
        }
        Command::Render {
            file,
            aim,
            causes_of,
            node,
            html,
            trace,
            scenario,
            max_events,
            run_flags,
        } => {
            let inputs = file.iter().chain(&scenario).map(PathBuf::as_path);
            let output = html.as_deref().or(trace.as_deref());
            output
                .map_or(Ok(()), |out| files::spare(out, inputs))
                .and_then(|()| trace::read(file.as_deref(), aim, &run_flags))
                .and_then(|run| match (html, trace) {
                    (Some(out), _) => trace::page(&run, scenario.as_deref(), max_events, &out),
                    (None, Some(out)) => trace::write(&run, &out),
                    (None, None) => trace::print(&run, causes_of, node),
                })
        }
        Command::Hash { seeds, jobs } => show::hash(seeds, jobs),
        Command::Compare { sizes, cases, profiles, set, seeds, jobs, csv } => {
            find::profiles(&profiles, &set).and_then(|profiles| {
                let jobs = find::threads(jobs);
                let what = sim::compare::Comparison { sizes, cases, profiles, seeds, jobs };
                find::compare(&what, csv.as_deref())
            })
        }
        Command::Growth { sizes, profiles } => find::growth(&sizes, &profiles),
        Command::Corpus { folder, files, seeds } => corpus::write(&folder, &files, seeds),
        Command::List { words, faults, seed, aim, .. } => show::list(words, faults, aim, seed),
    }
}

fn exit_code(result: Result<bool, Error>) -> ExitCode {
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(e) => {
            eprintln!("sim: {e}");
            ExitCode::from(2)
        }
    }
}

/// Displays `path` relative to the current folder if it lies inside, and unchanged otherwise.
fn shown(path: &Path) -> std::path::Display<'_> {
    let here = std::env::current_dir().unwrap_or_default();
    path.strip_prefix(here).unwrap_or(path).display()
}

/// Formats a time as 12.345s.
fn seconds(ns: u64) -> String {
    format!("{}.{:03}s", ns / 1_000_000_000, ns / 1_000_000 % 1000)
}

/// A clock for progress reports. No run depends on it.
#[expect(clippy::disallowed_methods, reason = "measures the simulator itself, not the simulated")]
fn stopwatch() -> std::time::Instant {
    std::time::Instant::now()
}

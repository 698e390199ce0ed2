//! `sim fresh` runs seeds that nobody has used, with all generators, for a given time.
//!
//! A generator is a command line of `sim`. Each batch of seeds runs in a process of its own, so a
//! run that aborts or hangs ends only its batch, and the command line repeats a failure.

use std::{
    fs::{self, File},
    hash::{BuildHasher, RandomState},
    io,
    path::{Path, PathBuf},
    process::Command,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use clap::{Args, ValueEnum};
use sim::{aim::Aim, drill::Subject, regress, store};

use super::{Error, find, flags::REPEAT, shown, stopwatch};

/// A batch that takes longer than this, with the shrinking of a failure, counts as hanging.
const BATCH_LIMIT: Duration = Duration::from_secs(1800);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of seeds in a batch of a generator whose runs are too short to be worth a process each.
const SHORT_RUNS: u64 = 10;
/// Maximum number of runs that are spent on shrinking a scenario of whole agents.
const AGENT_SHRINK_BUDGET: &str = "60";
/// Random first seeds are below this, so that they are short enough to read.
const SEED_RANGE: u64 = 1_000_000_000_000;

/// The flags of `sim fresh`.
#[derive(Debug, Args)]
pub(super) struct FreshFlags {
    /// For how long to begin new runs.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    minutes: u32,
    /// Stop earlier, once each generator has had this many batches of seeds.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    batches: Option<u64>,
    /// Use only the generators whose command contains this text, such as `agent`.
    #[arg(long, value_name = "TEXT", default_value = "", allow_hyphen_values = true)]
    only: String,
    /// The first seed of each generator. Default: a random one.
    #[arg(long)]
    first: Option<u64>,
    /// Number of runs at a time. 0 means one per processor.
    #[arg(long, default_value_t = 0)]
    jobs: usize,
    /// Folder in which each failure gets a folder, with its report and its shrunk scenario.
    #[arg(long, value_name = "FOLDER", default_value = "target/fresh")]
    keep: PathBuf,
    /// Set a constant in the sweeps of the gossip protocol. May be repeated.
    #[arg(long, value_name = "NAME=V")]
    set: Vec<String>,
}

/// A generator, and what it has run so far.
#[derive(Clone, Debug)]
struct Generator {
    /// The arguments of `sim` that select it.
    command: String,
    batch_size: u64,
    batches: u64,
    running: usize,
    failures: u64,
    spent: Duration,
}

impl Generator {
    const fn new(command: String, batch_size: u64) -> Self {
        Self { command, batch_size, batches: 0, running: 0, failures: 0, spent: Duration::ZERO }
    }

    /// Whether its runs have scenario files. The others are repeated by their seed alone.
    fn has_scenarios(&self) -> bool {
        self.command.starts_with("sweep") || self.command.starts_with("agent")
    }
}

/// The names of all values of a flag.
fn names<T: ValueEnum>() -> impl Iterator<Item = String> {
    let values: Vec<_> = T::value_variants().iter().filter_map(T::to_possible_value).collect();
    values.into_iter().map(|value| value.get_name().to_owned())
}

/// All generators. A new aim, profile or subject is among them without a change here.
fn generators(constants: &[String]) -> Vec<Generator> {
    let set: String = constants.iter().map(|constant| format!(" --set {constant}")).collect();
    let mut all = Vec::new();
    for aim in Aim::value_variants() {
        let profile = if *aim == Aim::Datacenters { " --profile wan" } else { "" };
        let batch_size = if *aim == Aim::Large { 1 } else { SHORT_RUNS };
        all.push(Generator::new(format!("sweep{}{profile}{set}", aim.flag()), batch_size));
    }
    let variants = ["--encrypt", "--signatures enforce", "--signatures switch"];
    let sweeps = variants.map(|flag| format!("sweep {flag}{set}"));
    let stores = names::<store::Profile>().map(|name| format!("store --profile {name}"));
    let short = sweeps.into_iter().chain(stores);
    all.extend(short.map(|command| Generator::new(command, SHORT_RUNS)));
    all.extend(names::<Subject>().map(|name| Generator::new(format!("drill {name}"), 1)));
    #[cfg(feature = "turmoil")]
    {
        let profiles = names::<sim_agent::Profile>().map(|name| format!("--profile {name}"));
        let doctors = names::<super::agent::DoctorCase>().map(|name| format!("--doctor {name}"));
        let others = ["--dense", "--drills", "--links", "--outages", "--days 20"];
        let flags = profiles.chain(doctors).chain(others.map(String::from));
        all.extend(flags.map(|flags| Generator::new(format!("agent {flags}"), 1)));
    }
    all
}

/// Runs all generators for equal shares of the time. Returns true if nothing has failed.
pub(super) fn run(flags: &FreshFlags) -> Result<bool, Error> {
    sim::constants::change(&mut sim::Program::default().tuning, &flags.set)?;
    let mut all = generators(&flags.set);
    all.retain(|generator| generator.command.contains(&flags.only));
    if all.is_empty() {
        return Err(format!("no generator's command contains `{}`", flags.only));
    }
    let in_folder = |e: io::Error| format!("{}: {e}", flags.keep.display());
    regress::prepare(&flags.keep).map_err(in_folder)?;
    // Everything else on the machine goes first. Without that, the runs are only less polite.
    #[cfg(unix)]
    let _ = rustix::process::nice(19);
    let first = flags.first.unwrap_or_else(|| RandomState::new().hash_one(()) % SEED_RANGE);
    println!("{} generators, with seeds from {first}", all.len());
    let all = Mutex::new(all);
    let duration = Duration::from_secs(60 * u64::from(flags.minutes));
    let began = stopwatch();
    let work = || -> io::Result<()> {
        while began.elapsed() < duration
            && let Some((index, generator)) = take_turn(&all, flags.batches)
        {
            let seed = first.wrapping_add(generator.batches * generator.batch_size);
            let batch_began = stopwatch();
            let has_passed = run_batch(&generator, seed, &flags.keep)?;
            let generator = &mut lock(&all)[index];
            generator.running -= 1;
            generator.failures += u64::from(!has_passed);
            generator.spent += batch_began.elapsed();
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..find::threads(flags.jobs)).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("workers do not panic"))
    })
    .map_err(in_folder)?;
    let all = lock(&all);
    print_table(&all, began.elapsed());
    Ok(all.iter().all(|generator| generator.failures == 0))
}

fn lock(all: &Mutex<Vec<Generator>>) -> MutexGuard<'_, Vec<Generator>> {
    all.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Gives the next batch to the generator that has had the least time. Returns its index, and its
/// state before that batch.
fn take_turn(all: &Mutex<Vec<Generator>>, max_batches: Option<u64>) -> Option<(usize, Generator)> {
    let mut all = lock(all);
    let open = all.iter_mut().enumerate().filter(|(_, g)| max_batches != Some(g.batches));
    let (index, generator) = open.min_by_key(|(_, g)| (g.running, g.spent))?;
    let before = generator.clone();
    generator.batches += 1;
    generator.running += 1;
    Some((index, before))
}

/// Runs a batch of seeds from `first`. If one fails, keeps a folder below `keep` with the report
/// and the shrunk scenario, and returns false.
fn run_batch(generator: &Generator, first: u64, keep: &Path) -> io::Result<bool> {
    let Generator { command, batch_size, .. } = generator;
    let words: Vec<&str> = command.split(' ').map(|word| word.trim_start_matches('-')).collect();
    let folder = keep.join(format!("{}-{first}", words.join("-")));
    fs::create_dir_all(&folder)?;
    let report = folder.join("report.txt");
    let line = format!("{command} --first {first} --seeds {batch_size} --jobs 1 --max-failures 1");
    fs::write(&report, format!("{REPEAT} -- {line}\n"))?;
    let mut batch = sim()?;
    batch.args(line.split(' '));
    if generator.has_scenarios() {
        batch.arg("--keep").arg(&folder);
    }
    if passes(&mut batch, &report)? {
        fs::remove_dir_all(&folder)?;
        return Ok(true);
    }
    let text = fs::read_to_string(&report)?;
    let failure = text.lines().find(|line| line.starts_with("seed ")).or(text.lines().last());
    println!("{command}: {}\n  kept in {}", failure.unwrap_or_default(), shown(&folder));
    // `sim sweep` has shrunk its scenario, but `sim agent` saves it whole.
    let whole = folder.join(format!("seed-{first}.agent"));
    if whole.exists() {
        let mut shrink = sim()?;
        shrink.arg("shrink").arg(&whole).args(["--budget", AGENT_SHRINK_BUDGET, "--keep"]);
        passes(shrink.arg(&folder), &report)?;
    }
    Ok(false)
}

/// A command that runs this program again.
fn sim() -> io::Result<Command> {
    // This name stays valid when a build replaces the file in the middle of a long run.
    let own = Path::new("/proc/self/exe");
    Ok(Command::new(if own.exists() { own.to_owned() } else { std::env::current_exe()? }))
}

/// Runs a command, and appends its output to `report`. Returns whether it has succeeded in time.
fn passes(command: &mut Command, report: &Path) -> io::Result<bool> {
    let mut output = File::options().append(true).open(report)?;
    let mut child = command.stdout(output.try_clone()?).stderr(output.try_clone()?).spawn()?;
    let began = stopwatch();
    while began.elapsed() < BATCH_LIMIT {
        if let Some(status) = child.try_wait()? {
            return Ok(status.success());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    child.kill()?;
    child.wait()?;
    io::Write::write_all(&mut output, format!("stopped after {BATCH_LIMIT:?}\n").as_bytes())?;
    Ok(false)
}

fn print_table(all: &[Generator], elapsed: Duration) {
    let seeds = |generator: &Generator| generator.batches * generator.batch_size;
    println!("{:>8} {:>7}  generator", "seeds", "failed");
    for generator in all {
        println!("{:>8} {:>7}  {}", seeds(generator), generator.failures, generator.command);
    }
    let total: u64 = all.iter().map(seeds).sum();
    let failures: u64 = all.iter().map(|generator| generator.failures).sum();
    println!("{total:>8} {failures:>7}  in all, in {} s", elapsed.as_secs());
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn every_generator_is_a_valid_command() {
        for generator in generators(&["observers=2".into()]) {
            let keep = if generator.has_scenarios() { " --keep a" } else { "" };
            let line = format!("sim {} --first 1 --seeds 1{keep}", generator.command);
            assert!(Cli::try_parse_from(line.split(' ')).is_ok(), "{line}");
        }
    }
}

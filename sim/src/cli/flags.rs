//! The flags that change a run, and the commands that reproduce a failure with the same flags.

use clap::{Args, ValueEnum};
use sim::{Program, constants, program::Signatures};

use super::Error;

/// A set of constants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum Profile {
    /// quorate's default constants.
    #[default]
    Quorate,
    /// memberlist's constants, on the same state machine.
    Memberlist,
    /// The constants of the WAN pool, which connects the servers of several datacenters.
    Wan,
}

impl Profile {
    fn program(self) -> Program {
        match self {
            Self::Quorate => Program::default(),
            Self::Memberlist => Program::memberlist(),
            Self::Wan => Program::wan(),
        }
    }
}

/// Flags about the seeds of a sweep.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct SeedFlags {
    /// Number of seeds.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    pub(super) first: u64,
    /// Number of threads. 0 means one per processor.
    #[arg(long, default_value_t = 0)]
    pub(super) jobs: usize,
    /// Number of failures after which the sweep stops.
    #[arg(long, default_value_t = 10)]
    pub(super) max_failures: usize,
}

/// Flags about the program that the nodes run.
#[derive(Clone, Debug, Args)]
pub(super) struct ProgramFlags {
    /// Set of protocol constants.
    #[arg(long, value_enum, default_value_t)]
    profile: Profile,
    /// Set a constant ('sim compare --help' lists them). May be repeated.
    #[arg(long, value_name = "NAME=V")]
    set: Vec<String>,
    /// Encrypt all packets and streams.
    #[arg(long = "encrypt")]
    encrypted: bool,
    /// Whether nodes sign, and check signatures.
    #[arg(long, value_enum, default_value_t)]
    signatures: Signatures,
}

/// Flags about a single run. All commands that run a scenario take them, so that a failure of one
/// command can be examined with another one.
#[derive(Clone, Debug, Args)]
pub(super) struct RunFlags {
    /// Use this seed instead of the scenario's.
    #[arg(long)]
    pub(super) seed: Option<u64>,
    #[command(flatten)]
    pub(super) program_flags: ProgramFlags,
}

impl RunFlags {
    /// The flags as text, with a space before each.
    pub(super) fn flags(&self) -> String {
        let seed = self.seed.map_or_else(String::new, |s| format!(" --seed {s}"));
        format!("{seed}{}", self.program_flags.flags())
    }
}

impl ProgramFlags {
    /// Builds the configuration of the simulated nodes: protocol constants and encryption.
    pub(super) fn program(&self) -> Result<Program, Error> {
        let mut program = Program {
            encrypted: self.encrypted,
            signatures: self.signatures,
            ..self.profile.program()
        };
        constants::change(&mut program.tuning, &self.set)?;
        Ok(program)
    }

    /// The flags as text, with a space before each.
    pub(super) fn flags(&self) -> String {
        let profile = match self.profile {
            Profile::Quorate => "",
            Profile::Memberlist => " --profile memberlist",
            Profile::Wan => " --profile wan",
        };
        let set: String = self.set.iter().map(|s| format!(" --set {}", quoted(s))).collect();
        let encrypted = if self.encrypted { " --encrypt" } else { "" };
        let signatures = match self.signatures {
            Signatures::Off => "",
            Signatures::Sign => " --signatures sign",
            Signatures::Enforce => " --signatures enforce",
            Signatures::Switch => " --signatures switch",
        };
        format!("{profile}{set}{encrypted}{signatures}")
    }

    /// The shell command that runs the subcommand `what` with these flags.
    pub(super) fn line(&self, what: &str) -> String {
        format!("{REPEAT} -- {what}{}", self.flags())
    }

    /// Formats the commands that write a failed run's trace and its HTML view. `what` selects the
    /// run for `sim render`, and `name` is the stem of the output files. If `trace` names an
    /// existing trace file, that name replaces the first command.
    pub(super) fn shown(&self, what: &str, name: &str, trace: Option<&str>) -> String {
        let render = |flag: &str, end: &str| {
            let file = quoted(&format!("{name}.{end}"));
            self.line(&format!("render {what} --{flag} {file}"))
        };
        let trace = trace.map_or_else(|| render("trace", "jsonl"), str::to_owned);
        format!("  trace:  {trace}\n  page:   {}", render("html", "html"))
    }
}

/// The beginning of each printed command.
pub(super) const REPEAT: &str = "cargo run --release -p sim";

/// Quotes a word for a shell.
pub(super) fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-=+,:@%".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_takes_a_quoted_word_as_it_is() {
        for word in ["a/b-c.scn", "probe_interval=5", "two words", "it's", "$HOME", "", "*é;\n"] {
            let line = format!("printf %s {}", quoted(word));
            let out = std::process::Command::new("sh").args(["-c", &line]).output();
            let said = String::from_utf8(out.expect("a shell").stdout).expect("UTF-8");
            assert_eq!(said, word, "{line}");
        }
        assert_eq!(quoted("sim/a.scn"), "sim/a.scn");
    }
}

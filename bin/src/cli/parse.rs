//! Parses a command's flags as Consul does: one or two dashes, values after `=` or a space,
//! switches with or without `=true`.
//!
//! Arguments are first normalised to `--name=value` and then passed to clap. A flag that takes a
//! value always takes the next argument, even if that starts with a dash.

use clap::{
    Arg, ArgAction, ArgMatches, Command,
    builder::StringValueParser,
    error::{ContextKind, ErrorKind},
};
use store::text::filter::parse_bool;

use super::table::{Action, Ask, Operands, Spec};
use crate::{flag::Takes, text::closest};

const OPERANDS: &str = "operands";

/// A parsed command line.
#[derive(Clone, Debug)]
pub(crate) struct Parsed {
    /// The command.
    pub(crate) spec: &'static Spec,
    matches: ArgMatches,
}

/// Why a command line does not run a command.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ParseError {
    /// Help was requested.
    #[error("help")]
    Help,
    /// The arguments are wrong.
    #[error("{0}")]
    Usage(String),
}

impl Parsed {
    /// Whether a switch is given, and not turned off.
    pub(crate) fn is_on(&self, name: &str) -> bool {
        self.switch(name).unwrap_or(false)
    }

    /// The value of a switch, or `None` if it was not given.
    pub(crate) fn switch(&self, name: &str) -> Option<bool> {
        self.matches.try_get_one::<bool>(name).ok().flatten().copied()
    }

    /// The value of a flag.
    pub(crate) fn one(&self, name: &str) -> Option<&str> {
        self.matches.try_get_one::<String>(name).ok().flatten().map(String::as_str)
    }

    /// The value of a flag. An empty value counts as missing, because scripts pass unset variables.
    pub(crate) fn given(&self, name: &str) -> Option<&str> {
        self.one(name).filter(|value| !value.is_empty())
    }

    /// The values of a flag, in their order.
    pub(crate) fn many(&self, name: &str) -> Vec<&str> {
        let values = self.matches.try_get_many::<String>(name).ok().flatten();
        values.into_iter().flatten().map(String::as_str).collect()
    }

    /// The values of a flag of the form `key=value`. A key alone has an empty value.
    pub(crate) fn pairs(&self, name: &str) -> impl Iterator<Item = (&str, &str)> {
        self.many(name).into_iter().map(|pair| pair.split_once('=').unwrap_or((pair, "")))
    }

    /// The names and values of several flags, in the order of the command line.
    pub(crate) fn interleaved(&self, names: &[&'static str]) -> Vec<(&'static str, &str)> {
        let mut all: Vec<(usize, &'static str, &str)> = Vec::new();
        for &name in names {
            let places = self.matches.indices_of(name).into_iter().flatten();
            all.extend(places.zip(self.many(name)).map(|(i, value)| (i, name, value)));
        }
        all.sort_unstable();
        all.into_iter().map(|(_, name, value)| (name, value)).collect()
    }

    /// The arguments after the flags.
    pub(crate) fn operands(&self) -> Vec<&str> {
        self.many(OPERANDS)
    }
}

/// Parses the arguments after the command's name.
pub(crate) fn parse(spec: &'static Spec, words: &[String]) -> Result<Parsed, ParseError> {
    let words = normalise(spec, words);
    if words.iter().take_while(|w| *w != "--").any(|w| w == "--help") {
        return Err(ParseError::Help);
    }
    let matches = clap_command(spec).no_binary_name(true).try_get_matches_from(words);
    Ok(Parsed { spec, matches: matches.map_err(|e| ParseError::Usage(explain(spec, &e)))? })
}

/// Rewrites each flag as `--name` or `--name=value`.
fn normalise(spec: &Spec, words: &[String]) -> Vec<String> {
    let mut out = Vec::with_capacity(words.len());
    let mut rest = words.iter();
    while let Some(word) = rest.next() {
        if word == "--" {
            out.push(word.clone());
            out.extend(rest.cloned());
            break;
        }
        // A lone `-` is no flag: it stands for the standard input.
        let bare = match word.as_str() {
            "-" => None,
            _ => word.strip_prefix("--").or_else(|| word.strip_prefix('-')),
        };
        let Some(bare) = bare else {
            if matches!(spec.operands, Operands::Verbatim(_)) {
                if wants_help(spec, rest.as_slice()) {
                    out.push("--help".into());
                }
                out.extend(["--".to_owned(), word.clone()]);
                out.extend(rest.cloned());
                break;
            }
            out.push(word.clone());
            continue;
        };
        if matches!(bare, "h" | "help") {
            out.push("--help".into());
            continue;
        }
        // clap reports unknown flags, and missing values.
        let takes_next = spec.flag(bare).is_some_and(|flag| flag.takes != Takes::Switch);
        let value = if takes_next { rest.next() } else { None };
        out.push(value.map_or_else(|| format!("--{bare}"), |value| format!("--{bare}={value}")));
    }
    out
}

/// Whether `later`, the arguments after the first positional one, ask for quorate's help. A `-h`
/// among the arguments of the program that `watch` or `lock` runs belongs to that program.
fn wants_help(spec: &Spec, later: &[String]) -> bool {
    let own = match spec.action {
        Action::Ask(Ask::Watch) => 0,
        Action::Ask(Ask::Lock) => 1,
        _ => later.len(),
    };
    later.iter().take(own).any(|word| matches!(word.as_str(), "-h" | "-help" | "--help"))
}

fn clap_command(spec: &Spec) -> Command {
    let mut cmd = Command::new(spec.name)
        .disable_help_flag(true)
        .disable_version_flag(true)
        .args_override_self(true);
    for flag in spec.flags() {
        let arg = Arg::new(flag.name).long(flag.name).require_equals(true);
        cmd = cmd.arg(match flag.takes {
            Takes::Switch => arg
                .num_args(0..=1)
                .default_missing_value("true")
                .value_parser(|text: &str| parse_bool(text).ok_or("expected true or false")),
            // `-flag=` is an empty value, not a missing one.
            Takes::One(_) => arg.value_parser(StringValueParser::new()),
            Takes::Many(_) => arg.value_parser(StringValueParser::new()).action(ArgAction::Append),
        });
    }
    cmd.arg(Arg::new(OPERANDS).num_args(0..))
}

/// Turns an error of clap into a message that spells flags with one dash, as Consul does.
fn explain(spec: &Spec, e: &clap::Error) -> String {
    let context = |kind| e.get(kind).map(ToString::to_string).unwrap_or_default();
    let arg = context(ContextKind::InvalidArg);
    let value = context(ContextKind::InvalidValue);
    let name = arg.trim_start_matches('-').split(['=', '[', ' ']).next().unwrap_or_default();
    match e.kind() {
        ErrorKind::UnknownArgument => {
            let names = spec.flags().filter(|f| !f.help.is_empty()).map(|f| f.name);
            let hint = closest(name, names).map(|near| format!(" (did you mean -{near}?)"));
            format!("unknown flag -{name}{}", hint.unwrap_or_default())
        }
        ErrorKind::InvalidValue | ErrorKind::NoEquals | ErrorKind::ValueValidation => {
            match value.as_str() {
                "" => format!("-{name} needs a value"),
                value => format!("-{name}: '{value}' is not true or false"),
            }
        }
        _ => e.to_string().lines().next().unwrap_or_default().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::table::{COMMANDS, find};

    fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(String::from).collect()
    }

    fn agent(line: &str) -> Result<Parsed, ParseError> {
        parse(find("agent").unwrap(), &words(line))
    }

    #[test]
    fn one_or_two_dashes_and_equals_or_space_are_the_same() {
        for line in ["-node=x", "-node x", "--node=x", "--node x", "-node=y -node x"] {
            assert_eq!(agent(line).unwrap().one("node"), Some("x"), "{line}");
        }
        assert_eq!(agent("-node=a=b").unwrap().one("node"), Some("a=b"));
        assert_eq!(agent("-node=").unwrap().one("node"), Some(""));
    }

    #[test]
    fn a_flag_takes_the_next_argument_even_with_a_dash() {
        let p = agent("-http-port -1 -node -server").unwrap();
        assert_eq!(p.one("http-port"), Some("-1"));
        assert_eq!(p.one("node"), Some("-server"));
        assert_eq!(p.switch("server"), None);
    }

    #[test]
    fn switches_take_a_value_only_after_equals() {
        assert_eq!(agent("-server").unwrap().switch("server"), Some(true));
        assert_eq!(agent("-server=false").unwrap().switch("server"), Some(false));
        assert_eq!(agent("--server=1").unwrap().switch("server"), Some(true));
        let p = agent("-server false").unwrap();
        assert_eq!((p.switch("server"), p.operands()), (Some(true), vec!["false"]));
        let e = agent("-server=maybe").unwrap_err();
        assert_eq!(e, ParseError::Usage("-server: 'maybe' is not true or false".into()));
    }

    #[test]
    fn repeated_flags_add_up_in_order() {
        let p = agent("-join 1.1.1.1 --join=2.2.2.2 -join=[::1]:8301").unwrap();
        assert_eq!(p.many("join"), ["1.1.1.1", "2.2.2.2", "[::1]:8301"]);
        assert!(p.many("retry-join").is_empty());
        let p = agent("-config-dir=a -config-file=b -config-dir=c").unwrap();
        let files = p.interleaved(&["config-file", "config-dir"]);
        assert_eq!(files, [("config-dir", "a"), ("config-file", "b"), ("config-dir", "c")]);
    }

    #[test]
    fn errors_name_the_flag_and_suggest_a_similar_one() {
        let usage = |line| agent(line).unwrap_err().to_string();
        assert_eq!(usage("-nod=x"), "unknown flag -nod (did you mean -node?)");
        assert_eq!(usage("-zzzzzz"), "unknown flag -zzzzzz");
        assert_eq!(usage("-node"), "-node needs a value");
        assert_eq!(usage("-bootstrap-expect"), "-bootstrap-expect needs a value");
    }

    #[test]
    fn help_flags_are_recognised_unless_they_are_values() {
        for line in ["-h", "-help", "--help", "-node=x --h"] {
            assert_eq!(agent(line).unwrap_err(), ParseError::Help, "{line}");
        }
        assert_eq!(agent("-node -h").unwrap().one("node"), Some("-h"));
        assert_eq!(agent("-- -h").unwrap().operands(), ["-h"]);
    }

    #[test]
    fn programs_and_data_can_have_dashes() {
        let watch = parse(find("watch").unwrap(), &words("-type nodes sh -c true -h")).unwrap();
        assert_eq!(watch.one("type"), Some("nodes"));
        assert_eq!(watch.operands(), ["sh", "-c", "true", "-h"]);
        let operands = |name, line| parse(find(name).unwrap(), &words(line)).unwrap();
        assert_eq!(operands("kv put", "-flags=1 key -5").operands(), ["key", "-5"]);
        assert_eq!(operands("kv import", "-").operands(), ["-"]);
        assert_eq!(operands("kv get", "-").operands(), ["-"]);
    }

    #[test]
    fn help_after_an_operand_runs_no_command() {
        for spec in COMMANDS.iter().filter(|spec| spec.name != "watch") {
            for line in ["a -h", "a -help", "a --help"] {
                let found = parse(spec, &words(line)).err();
                assert_eq!(found, Some(ParseError::Help), "{} {line}", spec.name);
            }
        }
        let parsed = |name, line| parse(find(name).unwrap(), &words(line)).unwrap();
        assert_eq!(parsed("kv put", "-- key -h").operands(), ["key", "-h"]);
        assert_eq!(parsed("lock", "key df -h").operands(), ["key", "df", "-h"]);
        assert_eq!(parsed("watch", "df -h").operands(), ["df", "-h"]);
    }

    #[test]
    fn clap_accepts_the_table() {
        for spec in &*COMMANDS {
            clap_command(spec).debug_assert();
        }
    }
}

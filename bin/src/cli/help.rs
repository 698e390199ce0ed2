//! The help for the CLI, for groups of commands, and for commands.

use std::{fmt::Write as _, path::PathBuf};

use super::{
    table::{Operands, Spec},
    topics::{self, SECTIONS, Topic},
};
use crate::text::wrap;

impl Spec {
    /// An error message followed by the usage line and a pointer to the help.
    pub(crate) fn wrong_usage(&self, what: &str) -> String {
        format!("{what}\n\n{}Run 'quorate {} -h' to see the flags.", usage_line(self), self.name)
    }
}

/// The help for a group of commands, or for the whole CLI if there are no words.
pub(crate) fn usage(group: &[String]) -> String {
    let program = program();
    let Some(topic) = topics::find(&group.join(" ")) else { return overview() };
    let Topic { name, summary, .. } = topic;
    format!(
        "Usage: {program} {name} <command> [flags]\n\n{summary}.\n\nCommands:\n{}{}\n\
         Run '{program} {name} <command> -help' for more.\n",
        summaries(topics::children(name).collect()),
        examples(topic),
    )
}

/// The top-level help: the most common commands with their summaries, and the names of the others.
fn overview() -> String {
    let program = program();
    let [(title, common), others @ ..] = SECTIONS;
    let common = summaries(common.iter().filter_map(|name| topics::find(name)).collect());
    let others = columns(&others.map(|(title, names)| (title, names.join(", "))));
    format!(
        "Usage: {program} [-version] [-help] <command> [flags]\n\n{title}:\n{common}\n\
         More commands:\n{others}\n\
         Run '{program} <command> -help' for its subcommands, flags and examples.\n"
    )
}

fn summaries(topics: Vec<Topic>) -> String {
    columns(&topics.into_iter().map(|t| (t.name, t.summary.to_owned())).collect::<Vec<_>>())
}

fn columns(rows: &[(&str, String)]) -> String {
    let width = rows.iter().map(|(left, _)| left.len()).max().unwrap_or(0);
    rows.iter().map(|(left, right)| format!("    {left:<width$}  {right}\n")).collect()
}

fn examples(topic: Topic) -> String {
    let lines = topic.examples.replace("quorate ", &format!("{} ", program()));
    lines.lines().fold("\nExamples:\n".to_owned(), |out, line| out + "    " + line + "\n")
}

/// The program name for help texts: `consul` if the binary was started under that name, because
/// scripts written for Consul search the help for it.
fn program() -> &'static str {
    let path = std::env::args_os().next().map(PathBuf::from);
    let is_consul = path.is_some_and(|path| path.ends_with("consul"));
    if is_consul { "consul" } else { "quorate" }
}

pub(super) fn usage_line(spec: &Spec) -> String {
    let flags = if spec.flags().next().is_some() { " [flags]" } else { "" };
    let operands = match spec.operands {
        Operands::None => String::new(),
        Operands::Any(names) | Operands::Verbatim(names) => format!(" {names}"),
    };
    format!("Usage: {} {}{flags}{operands}\n", program(), spec.name)
}

pub(crate) fn help(spec: &Spec) -> String {
    const WIDTH: usize = 72;
    let mut out = usage_line(spec);
    if let Some(topic) = topics::find(spec.name) {
        let _ = write!(out, "\n{}.\n{}", topic.summary, examples(topic));
    }
    if spec.flags().next().is_some() {
        out.push_str("\nFlags (two dashes work as well):\n");
    }
    for flag in spec.flags().filter(|f| !f.help.is_empty()) {
        let value = flag.value().map(|v| format!("=<{v}>")).unwrap_or_default();
        let _ = write!(out, "\n  -{}{value}\n", flag.name);
        out += &wrap("     ", flag.help.split_whitespace(), WIDTH);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::table::COMMANDS;

    #[test]
    fn help_shows_every_public_flag_and_no_hidden_one() {
        for spec in &*COMMANDS {
            let text = help(spec);
            for flag in spec.flags() {
                let head = format!("\n  -{}", flag.name);
                let shown = [format!("{head}\n"), format!("{head}=<")];
                let is_shown = shown.iter().any(|s| text.contains(s));
                assert_eq!(is_shown, !flag.help.is_empty(), "{} -{}", spec.name, flag.name);
            }
        }
    }
}

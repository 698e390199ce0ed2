//! The layout of `doctor` and `why` at a terminal: the answer first, in colour, and wrapped so that
//! a command in a repair stays in one piece. Pipes get another layout, which scripts rely on.

use net_tokio::catalog::doctor::{Finding, Severity, listed};
use quorate_host::{
    process::variable,
    simulated::require_os,
    terminal::{Terminal, enable_escapes},
};

use crate::{output, text::printable};

/// The width of a terminal that does not tell its size.
const USUAL_COLUMNS: usize = 80;
/// Longer lines are hard to read, however wide the terminal is.
const MAX_COLUMNS: usize = 100;
const INDENT: &str = "    ";
const FIX: &str = "fix: ";

/// What a text means to its reader, which decides its colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tone {
    Bad,
    Doubtful,
    Good,
    Command,
    Plain,
}

impl Tone {
    /// The parameters of the escape sequence that selects the colour.
    const fn code(self) -> Option<&'static str> {
        match self {
            Self::Bad => Some("1;31"),
            Self::Doubtful => Some("1;33"),
            Self::Good => Some("1;32"),
            Self::Command => Some("1;36"),
            Self::Plain => None,
        }
    }
}

/// Text for a terminal. Every method escapes the control characters in what it is given, so the
/// only escape sequences are the page's own.
#[derive(Clone, Debug)]
pub(super) struct Page {
    columns: usize,
    has_colour: bool,
    text: String,
}

impl Page {
    /// An empty page, if standard output is a terminal.
    pub(super) fn open() -> Option<Self> {
        if require_os().is_err() || !enable_escapes() {
            return None;
        }
        let is_declined = variable("NO_COLOR").is_some_and(|value| !value.is_empty());
        let is_dumb = variable("TERM").is_some_and(|name| name == "dumb");
        let columns = Terminal::size().map(|(columns, _)| columns).filter(|columns| *columns > 0);
        Some(Self {
            columns: columns.unwrap_or(USUAL_COLUMNS).min(MAX_COLUMNS),
            has_colour: !is_declined && !is_dumb,
            text: String::new(),
        })
    }

    /// Adds the answer in one sentence.
    pub(super) fn headline(&mut self, tone: Tone, text: &str) {
        let line = self.painted(tone, text);
        self.text += &format!("{line}\n");
    }

    /// Adds a finding with its repair. Each alternative of the repair begins a line.
    pub(super) fn finding(&mut self, f: &Finding) {
        let (label, tone) = label(f);
        self.with_repair(label, tone, f);
    }

    /// Adds advice that does not affect the exit code.
    pub(super) fn reminder(&mut self, f: &Finding) {
        self.with_repair("reminder", Tone::Plain, f);
    }

    /// Adds a finding without its repair, because another one must be repaired first.
    pub(super) fn mention(&mut self, f: &Finding) {
        let (label, tone) = label(f);
        self.cause(label, tone, f);
    }

    /// Adds lines as they are, after an empty one.
    pub(super) fn details(&mut self, lines: &str) {
        if !lines.is_empty() {
            self.text += &format!("\n{}\n", printable(lines.trim_end(), &['\n', '\t']));
        }
    }

    pub(super) fn print(self) {
        output::put(&self.text);
    }

    fn cause(&mut self, label: &str, tone: Tone, f: &Finding) {
        let label = self.painted(tone, label);
        let place =
            if f.nodes.is_empty() { String::new() } else { format!(" on {}", listed(&f.nodes)) };
        let about = format!("{}{place}", f.id);
        self.text += &format!("\n{label} {}\n", printable(&about, &[]));
        self.fill("", &pieces(&printable(&f.cause, &[])));
    }

    fn with_repair(&mut self, label: &str, tone: Tone, f: &Finding) {
        self.cause(label, tone, f);
        let blank = " ".repeat(FIX.len());
        let all = pieces(&printable(&f.fix, &[]));
        let mut depth = 0_usize;
        let ends_alternative = |piece: &String| {
            depth += piece.matches('(').count();
            depth = depth.saturating_sub(piece.matches(')').count());
            depth == 0 && piece.ends_with(';')
        };
        for (number, alternative) in all.split_inclusive(ends_alternative).enumerate() {
            self.fill(if number == 0 { FIX } else { &blank }, alternative);
        }
    }

    /// Adds an indented paragraph behind `label`. A piece that is wider than the page gets a line
    /// of its own, which the terminal continues, so that it can be copied.
    fn fill(&mut self, label: &str, pieces: &[String]) {
        let margin = INDENT.len() + label.len();
        let tone = if label == FIX { Tone::Good } else { Tone::Plain };
        let mut out = format!("{INDENT}{}", self.painted(tone, label));
        let mut column = margin;
        for piece in pieces {
            let width = piece.chars().count();
            if column > margin && column + 1 + width > self.columns {
                out += &format!("\n{:margin$}", "");
                column = margin;
            } else if column > margin {
                out.push(' ');
                column += 1;
            }
            let is_command = !label.is_empty() && opens_quote(piece);
            out += &self.painted(if is_command { Tone::Command } else { Tone::Plain }, piece);
            column += width;
        }
        self.text += &format!("{out}\n");
    }

    fn painted(&self, tone: Tone, text: &str) -> String {
        let text = printable(text, &[]);
        match tone.code() {
            Some(code) if self.has_colour => format!("\x1b[{code}m{text}\x1b[0m"),
            _ => text.into_owned(),
        }
    }
}

const fn label(f: &Finding) -> (&'static str, Tone) {
    match f.severity {
        Severity::Fault => ("fault", Tone::Bad),
        Severity::Advice => ("advice", Tone::Doubtful),
    }
}

fn opens_quote(word: &str) -> bool {
    word.trim_start_matches('(').starts_with('\'')
}

/// Splits a text where a line may end: between words, except inside single quotes.
fn pieces(text: &str) -> Vec<String> {
    let closes_quote =
        |word: &&str| word.trim_end_matches([',', ';', '.', ':', ')']).ends_with('\'');
    let words = Vec::from_iter(text.split(' '));
    let mut all = Vec::new();
    let mut rest = &words[..];
    while let Some(first) = rest.first() {
        let last = if opens_quote(first) { rest.iter().position(closes_quote) } else { None };
        let (piece, later) = rest.split_at(last.unwrap_or(0) + 1);
        all.push(piece.join(" "));
        rest = later;
    }
    all
}

/// A number with its noun, such as `1 fault` or `2 faults`.
pub(super) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use net_tokio::catalog::doctor::FindingId;

    use super::*;

    #[test]
    fn a_narrow_page_keeps_commands_whole_and_escapes_foreign_text() {
        let fix = "run 'quorate hosts -node=NODE -allow=NAME', or the host's script (a; b); if it \
                   is gone, forget it";
        let mut page = Page { columns: 40, has_colour: false, text: String::new() };
        page.finding(&Finding::new(FindingId::HostLeft, "it says \x1b[2J\nand 'more", fix));
        insta::assert_snapshot!(page.text.trim_start(), @r"
        fault host-left
            it says \u{1b}[2J\nand 'more
            fix: run
                 'quorate hosts -node=NODE -allow=NAME',
                 or the host's script (a; b);
                 if it is gone, forget it
        ");
    }
}

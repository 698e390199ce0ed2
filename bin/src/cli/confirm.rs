//! Tells the user that a command will do harm, and asks whether to go on.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _};

use quorate_host::simulated::require_os;

use super::{parse::Parsed, table::Guard};
use crate::{output, text::printable};

/// Prints warnings about an outage. At a terminal, it then asks. A script goes on.
///
/// # Errors
/// Fails if the user does not agree.
pub(crate) fn outage(p: &Parsed, warnings: &[String]) -> Result<(), &'static str> {
    debug_assert_eq!(p.spec.action.guard(), Guard::Asks, "{} lacks -yes", p.spec.name);
    warn(warnings);
    if warnings.is_empty() { Ok(()) } else { at_terminal(p) }
}

/// Prints warnings about an outage.
pub(crate) fn warn(warnings: &[String]) {
    for warning in warnings {
        output::note(&format!("Warning: {}\n", printable(warning, &[])));
    }
}

/// At a terminal, asks whether to go on with what the command has shown. A script goes on.
///
/// # Errors
/// Fails if the user does not agree.
pub(crate) fn at_terminal(p: &Parsed) -> Result<(), &'static str> {
    // A script that captures or discards the output may still have a terminal as its input.
    let is_watched = can_ask() && io::stdout().is_terminal() && io::stderr().is_terminal();
    if p.is_on("yes") || !is_watched {
        return Ok(());
    }
    ask("Continue?")
}

/// Asks before data is lost that the command's arguments do not name. A script needs `-yes`.
///
/// # Errors
/// Fails if the user does not agree, or cannot be asked.
pub(crate) fn loss(p: &Parsed, question: &str) -> Result<(), &'static str> {
    if p.is_on("yes") {
        return Ok(());
    }
    if !can_ask() {
        return Err("Error: nobody can confirm this without a terminal; add -yes");
    }
    ask(question)
}

/// A simulated command must not read from the terminal of the simulator.
fn can_ask() -> bool {
    require_os().is_ok() && io::stdin().is_terminal()
}

fn ask(question: &str) -> Result<(), &'static str> {
    output::put(&format!("{question} Type 'yes': "));
    let mut answer = String::new();
    match io::stdin().lock().take(1024).read_line(&mut answer) {
        Ok(_) if answer.trim() == "yes" => Ok(()),
        _ => Err("Nothing was changed."),
    }
}

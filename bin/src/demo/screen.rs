//! Shows a table that changes: redrawn in place on a terminal, else printed again at each change.

use crate::output::put;

/// Standard output, with the table that was shown last.
pub(super) struct Screen {
    is_terminal: bool,
    last: String,
}

impl Screen {
    pub(super) fn new() -> Self {
        Self { is_terminal: quorate_host::terminal::enable_escapes(), last: String::new() }
    }

    /// Prints text. The next table appears below it.
    pub(super) fn print(&mut self, text: &str) {
        self.last.clear();
        put(text);
    }

    /// Replaces the last table.
    pub(super) fn table(&mut self, table: &str) {
        put(&frame(self.is_terminal, &self.last, table));
        self.last = table.to_owned();
    }
}

/// The output that replaces the last table with the next one.
fn frame(is_terminal: bool, last: &str, next: &str) -> String {
    if last == next {
        String::new()
    } else if is_terminal && !last.is_empty() {
        // Move the cursor to the first line of the old table, and clear the screen from there.
        format!("\x1b[{}A\r\x1b[J{next}", last.lines().count())
    } else {
        next.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_redrawn_in_place_on_a_terminal_only() {
        assert_eq!(frame(true, "", "a\n"), "a\n");
        assert_eq!(frame(true, "a\nb\n", "c\n"), "\u{1b}[2A\r\u{1b}[Jc\n");
        assert_eq!(frame(false, "a\nb\n", "c\n"), "c\n");
        assert_eq!(frame(true, "c\n", "c\n"), "");
    }
}

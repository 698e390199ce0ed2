//! Known failures: bugs that the simulator finds, and that are not fixed yet.

/// The list of known failures. The file's header describes its format.
const LIST: &str = include_str!("../../../tests/known-failures.txt");

/// A line of `tests/known-failures.txt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KnownFailure {
    /// The invariant that the fault breaks.
    pub invariant: &'static str,
    /// Text that the failure message must contain. It tells this failure from others of the same
    /// invariant.
    pub text: &'static str,
    /// What goes wrong for a user.
    pub fault: &'static str,
}

/// The known failures of the agent simulator: the lines of the list that begin with `sim`.
pub fn known_failures() -> impl Iterator<Item = KnownFailure> {
    parse(LIST)
}

fn parse(list: &'static str) -> impl Iterator<Item = KnownFailure> {
    list.lines().filter_map(|line| line.strip_prefix("sim | ")).map(|line| {
        let [invariant, text, fault] = line.splitn(3, " | ").collect::<Vec<_>>()[..] else {
            panic!("tests/known-failures.txt: expected four columns: {line}");
        };
        KnownFailure { invariant, text, fault }
    })
}

impl KnownFailure {
    pub(crate) fn matches(&self, invariant: &str, message: &str) -> bool {
        self.invariant == invariant && message.contains(self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_matches_only_its_finder_invariant_and_text() {
        let all: Vec<_> =
            parse("# sim | a | b | c\nnemesis | a | b | c\nsim | a | lost | c").collect();
        let [known] = all[..] else { panic!("{all:?}") };
        assert!(known.matches("a", "it is lost now"));
        assert!(!known.matches("a", "it is late") && !known.matches("b", "lost"));
        assert!(known_failures().all(|known| !known.text.trim().is_empty()));
    }
}

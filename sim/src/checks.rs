//! The names under which broken expectations are reported.
//!
//! The shrinker treats two failures with the same name as the same bug. An expectation that no node
//! could observe therefore gets its own name. Otherwise the shrinker could remove all observing
//! nodes and believe that it had kept the failure.

use crate::scenario::{Condition, Expect, Held};

/// The failure name for a scenario's expectation that tests nothing, because no running node can
/// confirm or refute it.
pub const NOBODY: &str = "unobserved";

/// Why a condition does not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Wrong {
    /// The condition is false on the node with this number (0: no particular node). The text says
    /// what the node sees instead.
    On(usize, String),
    /// No live node can tell, so the condition would hold whatever the nodes do.
    Nobody,
    /// The condition refers to a user event of this name, which was never sent.
    Unsent(String),
}

/// The condition does not hold on node `h`.
pub(crate) fn wrong<T>(h: usize, what: String) -> Result<T, Wrong> {
    Err(Wrong::On(h, what))
}

impl Wrong {
    /// The number of the node on which the condition is false, or 0 for no particular node.
    pub(crate) const fn node(&self) -> usize {
        match self {
            Self::On(h, _) => *h,
            Self::Nobody | Self::Unsent(_) => 0,
        }
    }

    /// The name of the check that `expect` fails, and a text with the details.
    pub(crate) fn told(self, expect: &Expect) -> (String, String) {
        match self {
            Self::On(_, what) => (check_of(expect), what),
            Self::Nobody => (NOBODY.to_owned(), "no running node can tell".to_owned()),
            Self::Unsent(name) => ("never-sent".to_owned(), format!("{name} was never sent")),
        }
    }
}

/// The name under which a failure of `e` is reported, such as `within-failed`.
pub(crate) fn check_of(e: &Expect) -> String {
    match e {
        Expect::Within(_, Condition::Converged) => "within-converged".to_owned(),
        Expect::Within(_, Condition::Held { held, .. }) => format!("within-{held}"),
        Expect::Within(_, Condition::Quorum { .. }) => "within-quorum".to_owned(),
        Expect::Within(_, Condition::Event { .. }) => "within-event".to_owned(),
        Expect::Within(_, Condition::Rtt { .. }) => "within-rtt".to_owned(),
        Expect::For { not: true, held, .. } => format!("for-not-{held}"),
        Expect::For { held, .. } => format!("for-{held}"),
        Expect::NeverFalseFailed => "false-failed".to_owned(),
        Expect::NeverQuorum => "never-quorum".to_owned(),
        Expect::Never(goal) => format!("never-{}", goal.name()),
        Expect::Sometimes(goal) => format!("sometimes-{}", goal.name()),
    }
}

/// Whether a running node's view counts as evidence for an expectation about a member's state. For
/// other members it always does. If the member is the node `itself`, its view counts only for
/// `alive` and for negated expectations such as `not failed`.
pub(crate) const fn is_asked(itself: bool, held: Held, not: bool) -> bool {
    !itself || not || matches!(held, Held::Alive)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_no_witness_of_its_own_end() {
        assert!(is_asked(false, Held::Failed, false));
        assert!(is_asked(true, Held::Alive, false) && is_asked(true, Held::Failed, true));
        assert!(!is_asked(true, Held::Failed, false) && !is_asked(true, Held::Left, false));
    }
}
